"""The tests of turns and reservations at a leader."""
