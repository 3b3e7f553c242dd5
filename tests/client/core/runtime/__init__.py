"""The tests of clerks in a Python process: threads, signals, forks and the exit."""
