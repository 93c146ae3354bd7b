"""Kept values in the memory of a cluster: `ClusterMemory`."""
