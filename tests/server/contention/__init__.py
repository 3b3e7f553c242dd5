"""The tests of grants and reservations at a leader."""
