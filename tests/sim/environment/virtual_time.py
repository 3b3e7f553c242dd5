"""Runs an async test in virtual time, without a cluster."""

from functools import wraps

from tests.sim.loop import run


def in_virtual_time(test):
    """Turn an async function into a test. It may have fixtures and parameters."""

    @wraps(test)
    def run_test(**arguments):
        run(test(**arguments), limit=1_000_000.0)  # Some tests let days pass.

    return run_test
