"""The invariants of the replicas, which the simulator checks from the inside."""
