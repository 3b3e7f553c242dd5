"""The decorators that tie a test to a row of `docs/guide/limits.md`, which they name by its first cell.

They leave the test as it is. `test_rows.py` finds them in the source, because the quick tier does not import
the files of slow tests. So a row must be a string, or a constant of the test's module.
"""


def below(row):
    """Declare that a test makes calls just within the limit of `row`, and that they work."""
    return lambda test: test


def above(row):
    """Declare that a test makes calls just beyond the limit of `row`, and checks what the manual promises."""
    return lambda test: test
