"""The primitives with which blocking calls wait for the background thread."""

import asyncio
from concurrent.futures import CancelledError, ThreadPoolExecutor

import pytest

from shardkv.client._sync.driver import background_loop
from shardkv.client.core.runtime.waiting import Event, LoopCall


def test_a_call_that_is_cancelled_too_late_is_undone() -> None:
    """Otherwise a lock that is granted just before Ctrl-C would be renewed forever."""
    undone = list[str]()
    late = LoopCall(background_loop(), lambda: asyncio.sleep(0, "granted")).start()
    assert late.ended.block(60)
    late.cancel(undo=undone.append)

    has_begun = Event()

    async def wait_forever() -> None:
        has_begun.set()
        await asyncio.Future()

    early = LoopCall(background_loop(), wait_forever).start()
    assert has_begun.wait(60)
    early.cancel(undo=undone.append)
    with pytest.raises(CancelledError):
        early.result()
    assert undone == ["granted"]


def test_an_event_wakes_all_threads_and_can_be_cleared() -> None:
    event = Event()
    with ThreadPoolExecutor(2) as pool:
        waits = [pool.submit(event.wait, timeout) for timeout in (None, 60)]
        assert not event.wait(0.01)
        event.set()
        event.set()
        assert [wait.result(60) for wait in waits] == [True, True]
    event.clear()
    assert not event.is_set() and not event.wait(0)
