"""The tests of the built package, and of the pytest fixtures that it offers."""
