"""Rolling restarts under load. `workload.py` has the actors and the client, for simulated nodes and for real processes."""
