"""The decorators that tie a test to a row of `docs/limits.md`, which they name by its first cell."""

from collections import defaultdict

TESTS = {"below": defaultdict(list), "above": defaultdict(list)}  # The tests' names, by side and by row.


def below(row):
    """Declare that a test makes calls just within the limit of `row`, and that they work."""
    return _register("below", row)


def above(row):
    """Declare that a test makes calls just beyond the limit of `row`, and that they are refused."""
    return _register("above", row)


def _register(side, row):
    def decorate(test):
        TESTS[side][row].append(f"{test.__module__}::{test.__name__}")
        return test

    return decorate
