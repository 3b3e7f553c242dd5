"""Several callers that wait for one shared task."""

import asyncio
import gc

import pytest

from shardkv.wire.util.shield import shielded

pytestmark = pytest.mark.versions


@pytest.mark.parametrize("others", [0, 1])
def test_an_error_after_a_caller_was_cancelled_is_not_logged(others: int) -> None:
    """Otherwise Python would log a traceback for each read whose client has left when the replica stops."""
    reported = []

    async def scenario() -> None:
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda loop, context: reported.append(context))
        work = loop.create_future()
        callers = [loop.create_task(shielded(work)) for _ in range(1 + others)]
        await asyncio.sleep(0)
        callers[0].cancel()
        await asyncio.sleep(0)
        assert callers[0].cancelled() and not work.done()
        work.set_exception(OSError("stopped"))
        for error in await asyncio.gather(*callers[1:], return_exceptions=True):
            assert isinstance(error, OSError)
        del work, callers
        await asyncio.sleep(0)
        gc.collect()

    asyncio.run(scenario())
    assert not reported


def test_an_error_just_before_the_caller_is_cancelled_is_not_logged() -> None:
    reported = []

    async def scenario() -> None:
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda loop, context: reported.append(context))
        work = loop.create_future()
        caller = loop.create_task(shielded(work))
        await asyncio.sleep(0)
        work.set_exception(OSError("stopped"))
        loop.call_soon(caller.cancel)  # This runs after the caller was woken, and before it resumes.
        await asyncio.wait([caller])
        assert caller.cancelled()
        del work, caller
        await asyncio.sleep(0)
        gc.collect()

    asyncio.run(scenario())
    assert not reported
