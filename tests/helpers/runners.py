"""Decorators that turn an `async def` into a test. Without one, pytest fails such a test.

The decorators for virtual time are `tests/sim/environment/virtual_time.py::in_virtual_time` and
`tests/sim/world.py::in_world`.
"""

import asyncio
from functools import partial, wraps
from inspect import Parameter, Signature, signature


def on_a_real_loop(test):
    """Run the test with `asyncio.run`. It may have fixtures and parameters."""

    @wraps(test)
    def run_test(*arguments, **named):
        asyncio.run(test(*arguments, **named))

    return run_test


def run_with(runner, *arguments, **options):
    """Run the test as `runner(test, *arguments, **options)`, which sets up what the test needs.

    The runner supplies the test's positional parameters. Its fixtures and pytest parameters follow a `*`:

        @pytest.mark.parametrize("size", [1, 1000])
        @run_with(simulate, replicas=3)
        async def test_a_value_survives_a_crash(group, *, size, monkeypatch): ...
    """

    def decorate(test):
        from_pytest = Signature(
            Parameter(each.name, Parameter.POSITIONAL_OR_KEYWORD)
            for each in signature(test).parameters.values()
            if each.kind is Parameter.KEYWORD_ONLY and each.default is Parameter.empty
        )

        @wraps(test)
        def run_test(*values, **named):
            runner(partial(test, **from_pytest.bind(*values, **named).arguments), *arguments, **options)

        run_test.__signature__ = from_pytest
        return run_test

    return decorate
