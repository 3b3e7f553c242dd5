"""The tests of `load` and `dump`, and of their file formats."""
