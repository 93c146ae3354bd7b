"""Leases in PostgreSQL, etcd and Kubernetes, for singletons and for the downing strategy `KeepLease`."""

from casty_trio._cluster.leases import EtcdLease, KubernetesLease, PostgresLease, from_text

__all__ = ["EtcdLease", "KubernetesLease", "PostgresLease", "from_text"]
