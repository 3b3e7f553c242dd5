"""Runs an async test in virtual time, without a cluster."""

from functools import partial, wraps

from tests.sim.loop import run


def in_virtual_time(test=None, /, **options):
    """Turn an async function into a test. It may have fixtures and parameters.

    The options are those of `run`, as in `@in_virtual_time(limit=DAY)`.
    """
    if test is None:
        return partial(in_virtual_time, **options)

    @wraps(test)
    def run_test(*arguments, **named):
        run(test(*arguments, **named), **options)

    return run_test
