"""Scenarios that tests run with many parameters or seeds, and that have no command."""
