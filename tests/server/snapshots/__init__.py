"""The tests of read snapshots and their write barriers."""
