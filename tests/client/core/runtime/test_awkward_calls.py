"""Tests reentrant calls of a clerk: from signal handlers, finalizers, log handlers and other event loops.

Such a call is either executed or rejected. It never hangs, and never harms the clerk.
"""

import asyncio
import gc
import subprocess
import sys
import threading
from collections.abc import Callable
from math import nan

import pytest

from shardkv.client import AsyncShardClerk, ClerkClosed, ShardClerk
from shardkv.client._sync import driver
from shardkv.client.txn.contention import ContentionLocks
from tests.check.sources import ROOT
from tests.client.one_clerk import against_one_group
from tests.client.one_group import OneGroup
from tests.helpers.runners import on_a_real_loop

EXIT_SECONDS = 30


@pytest.fixture
def clerk(monkeypatch: pytest.MonkeyPatch) -> ShardClerk:
    monkeypatch.setattr(driver, "TcpDialer", lambda **_: OneGroup())
    return ShardClerk(["c:1"])


def test_a_signal_handler_calls_the_clerk_while_its_thread_does(
    clerk: ShardClerk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The interrupted call was about to wake the clerk's thread, and cannot go on before the handler ends."""
    signals = ["the handler's"]

    class Loop:
        time = driver.background_loop().time

        def call_soon_threadsafe(self, call: Callable[[], None]) -> None:
            if signals:
                clerk.append("key", signals.pop())
            driver.background_loop().call_soon_threadsafe(call)

    monkeypatch.setattr(clerk, "_loop", Loop())
    thread = threading.Thread(target=clerk.append, args=("key", " and its own"), daemon=True)
    thread.start()
    thread.join(10)
    assert not thread.is_alive()
    assert clerk.get("key") == b" and its ownthe handler's"


def test_two_signals_come_while_a_thread_wakes_the_clerks_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    """When the first handler returns, it must not clear the flag that shows that this thread is about to wake
    the clerk.
    """
    monkeypatch.setattr(driver, "TcpDialer", lambda **_: OneGroup())
    handlers = ["c", "b"]

    class Interrupted(ShardClerk):
        def __setattr__(self, name: str, value: object) -> None:
            if name == "_woken" and value and len(handlers) == 2:
                self.append("key", handlers.pop())
            super().__setattr__(name, value)

    class Loop:
        time = driver.background_loop().time
        calls = 0

        def call_soon_threadsafe(self, call: Callable[[], None]) -> None:
            self.calls += 1
            if self.calls == 2:  # The first call was that of the first handler.
                waking.append("key", handlers.pop())
            driver.background_loop().call_soon_threadsafe(call)

    waking = Interrupted(["c:1"])
    monkeypatch.setattr(waking, "_loop", Loop())
    thread = threading.Thread(target=waking.append, args=("key", "a"), daemon=True)
    thread.start()
    thread.join(10)
    assert not thread.is_alive()
    assert waking.get("key") == b"abc"


def ends(call: Callable[[], object]) -> bool:
    """Whether the call ends, on a thread of its own."""
    thread = threading.Thread(target=call, daemon=True)
    thread.start()
    thread.join(10)
    return not thread.is_alive()


def test_a_signal_handler_creates_a_clerk_while_its_thread_creates_the_first_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    signals = [driver.background_loop]

    def interrupted() -> asyncio.AbstractEventLoop:
        if signals:
            signals.pop()()
        return asyncio.new_event_loop()

    monkeypatch.setattr(driver, "_background", None)
    monkeypatch.setattr(driver, "new_event_loop", interrupted)
    assert ends(driver.background_loop) and not signals


def test_a_signal_handler_runs_a_transaction_while_its_thread_queues_for_one() -> None:
    signals = [b"key"]

    def interrupted() -> threading.Lock:
        if signals:
            key = signals.pop()
            queues.lock_for(key)
        return threading.Lock()

    queues = ContentionLocks(interrupted)
    assert ends(lambda: queues.lock_for(b"key")) and not signals
    assert queues.first_contended([b"key"]) is None


def test_a_clerk_whose_creation_failed_is_finalized_silently(monkeypatch: pytest.MonkeyPatch) -> None:
    unraisable: list[object] = []
    monkeypatch.setattr(sys, "unraisablehook", unraisable.append)
    with pytest.raises(ValueError, match="timeout"):
        ShardClerk(["c:1"], timeout=-1)
    gc.collect()
    assert not unraisable


def on_the_clerks_thread(call: Callable[[], object]) -> object:
    async def run() -> object:
        return call()

    return asyncio.run_coroutine_threadsafe(run(), driver.background_loop()).result(10)


def test_a_call_on_the_clerks_own_thread_is_rejected(clerk: ShardClerk) -> None:
    """The garbage collector runs finalizers on any thread."""
    for call in (lambda: clerk.put("key", "value"), lambda: ShardClerk(["c:1"])):
        with pytest.raises(RuntimeError, match="own thread"):
            on_the_clerks_thread(call)
    assert clerk.get("key") is None


def test_a_finalizer_on_the_clerks_own_thread_closes_the_clerk(clerk: ShardClerk) -> None:
    on_the_clerks_thread(clerk.close)
    with pytest.raises(ClerkClosed):
        clerk.get("key")


def test_an_unreferenced_clerk_closes_its_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a program that creates a clerk for each request, and closes none, runs out of file descriptors.

    This must work without the cycle collector, which may not examine old objects for a long time.
    """
    closed = threading.Event()

    class Dialer(OneGroup):
        async def close(self) -> None:
            closed.set()

    monkeypatch.setattr(driver, "TcpDialer", lambda **_: Dialer())
    clerk = ShardClerk(["c:1"])
    clerk.put("key", "value")
    assert not closed.is_set()
    gc.disable()
    try:
        del clerk
        assert closed.wait(10)
    finally:
        gc.enable()


@pytest.mark.processes
@pytest.mark.parametrize(
    ("last_call", "expected"), [("put('key', 'value')", "the interpreter is exiting"), ("close()", "")]
)
def test_a_finalizer_at_the_end_of_the_interpreter_does_not_hold_it_up(last_call: str, expected: str) -> None:
    code = f"""
from shardkv import ShardClerk
class Owner:
    def __init__(self):
        self.clerk, self.me = ShardClerk(["127.0.0.1:1"]), self
    def __del__(self):
        self.clerk.{last_call}
owner = Owner()
"""
    command = [sys.executable, "-W", "error", "-c", code]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=EXIT_SECONDS, check=False)
    assert done.returncode == 0
    assert expected in done.stderr and bool(expected) == bool(done.stderr)


@on_a_real_loop
async def test_a_clerk_with_the_callers_dialer_rejects_other_event_loops() -> None:
    async def elsewhere(clerk: AsyncShardClerk) -> None:
        for call in (clerk.get("key"), clerk.put("key", "value"), clerk.read_atomic(["key"]), clerk.close()):
            with pytest.raises(RuntimeError, match="another event loop"):
                await call

    async with AsyncShardClerk(["c:1"], dialer=OneGroup()) as clerk:
        await asyncio.to_thread(asyncio.run, elsewhere(clerk))
        assert await clerk.get("key") is None


def test_a_clerk_with_the_callers_dialer_rejects_a_later_event_loop_of_its_thread() -> None:
    async def create() -> AsyncShardClerk:
        return AsyncShardClerk(["c:1"], dialer=OneGroup())

    async def use(clerk: AsyncShardClerk) -> None:
        with pytest.raises(RuntimeError, match="another event loop"):
            await clerk.get("key")

    asyncio.run(use(asyncio.run(create())))


@against_one_group
async def test_a_timeout_that_is_not_a_number_is_rejected(group: OneGroup, clerk: AsyncShardClerk) -> None:
    with pytest.raises(ValueError, match="nan"):
        await clerk.put("key", "value", timeout=nan)
    with pytest.raises(ValueError, match="nan"):
        AsyncShardClerk(["c:1"], timeout=nan)
    assert await clerk.get("key") is None
