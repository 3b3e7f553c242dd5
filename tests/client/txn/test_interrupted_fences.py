"""A signal that interrupts the opening of a blocking clerk's read fence leaves no hold behind."""

import asyncio
import threading

import pytest

from shardkv.client import ShardClerk
from shardkv.client._sync import driver
from shardkv.client.txn.read_fences import ReadFence
from tests.client.one_group import OneGroup

HANG_SECONDS = 10


def read_atomic(clerk):
    clerk.read_atomic([f"key/{number}" for number in range(300)])  # These are too many for a shared read.


def rerun_a_reader(clerk):
    def read(tx):
        tx.get("a")
        tx.get("b")
        clerk.incr("a")

    clerk.transact(read)


@pytest.mark.parametrize("call", [read_atomic, rerun_a_reader])
def test_an_interrupted_opening_is_cancelled_and_then_released(call, monkeypatch):
    steps, is_opening, result = [], threading.Event(), driver.LoopCall.result

    async def wait_for_admission(fence, deadline):
        is_opening.set()
        try:
            await asyncio.sleep(HANG_SECONDS)
        finally:
            steps.append("ended")

    def interrupt_the_opening(loop_call):
        if getattr(getattr(loop_call._work, "func", None), "__name__", "") == "open":
            assert is_opening.wait(HANG_SECONDS)
            raise KeyboardInterrupt
        return result(loop_call)

    monkeypatch.setattr(driver, "TcpDialer", lambda **_: OneGroup())
    monkeypatch.setattr(driver.LoopCall, "result", interrupt_the_opening)
    monkeypatch.setattr(ReadFence, "wait_for_admission", wait_for_admission)
    monkeypatch.setattr(ReadFence, "release", lambda fence: steps.append("released"))
    with ShardClerk(["c:1"]) as clerk:
        with pytest.raises(KeyboardInterrupt):
            call(clerk)
        assert steps == ["ended", "released"]
