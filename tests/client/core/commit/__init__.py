"""The tests of two-phase commit and of turns, on the clerk's side."""
