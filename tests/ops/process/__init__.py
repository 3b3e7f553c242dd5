"""The tests of one server process: its listeners, its limits and its files."""
