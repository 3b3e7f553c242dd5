"""Callers of the blocking clerk wake each other, and none waits for a caller that cannot run."""

import asyncio
import threading
import time
from collections import deque
from collections.abc import Callable
from unittest import mock

import pytest

from shardkv.client import AsyncShardClerk, ShardClerk
from shardkv.client._sync import driver as link
from shardkv.client._sync.driver import Relay, ThreadWaiter
from shardkv.wire.kv import frames
from tests.client.one_clerk import against_one_group
from tests.client.one_group import OneGroup
from tests.helpers.runners import on_a_real_loop

THREADS, TURNS = 16, 20


class Waiting(ThreadWaiter):
    """A caller that records whether it was woken, in place of a sleeping thread."""

    __slots__ = ("woken",)

    def __init__(self, relay: Relay) -> None:
        super().__init__(relay)
        self.is_blocked, self.woken = True, False

    def wake(self) -> None:
        self.woken = True
        super().wake()


@on_a_real_loop
async def test_each_caller_wakes_the_next_one_and_the_last_ends_the_relay() -> None:
    ends: list[int] = []
    relay = Relay(asyncio.get_running_loop(), lambda: ends.append(1))
    callers = [Waiting(relay) for _ in range(4)]
    for number, caller in enumerate(callers):
        caller.set_result((0, b"%d" % number))
    for number, caller in enumerate(callers):  # The first caller may be the only one, so it wakes no other.
        assert [each.woken for each in callers] == [at <= max(1, number) for at in range(4)]
        assert not ends
        assert caller.wait() == (0, b"%d" % number)
    assert ends == [1]
    assert not relay.chain


@on_a_real_loop
async def test_a_caller_that_never_runs_blocks_no_other() -> None:
    ended = asyncio.Event()
    relay = Relay(asyncio.get_running_loop(), ended.set)
    callers = [Waiting(relay) for _ in range(3)]
    for caller in callers:
        caller.set_result((0, b""))
    while not all(caller.woken for caller in callers):  # The first caller never waits for its reply.
        ended.clear()
        await asyncio.wait_for(ended.wait(), 10)
    assert not relay.chain


@on_a_real_loop
async def test_a_caller_that_joins_the_queue_as_the_last_one_leaves_is_woken() -> None:
    """The threads interleave between two steps: one sees a non-empty queue, and the other an empty one."""
    relay = Relay(asyncio.get_running_loop(), lambda: None)

    class Line(deque[ThreadWaiter]):
        def append(self, caller: ThreadWaiter) -> None:
            if len(self) == 1:
                relay.wake_next(self[0])
            super().append(caller)

    relay.chain = Line()
    callers = [Waiting(relay) for _ in range(3)]
    for caller in callers:
        caller.set_result((0, b""))
    assert all(caller.woken for caller in callers)


@on_a_real_loop
async def test_a_caller_that_leaves_before_the_relay_checks_does_no_harm() -> None:
    """The later replies of its frame are still delivered. This race is frequent on Python without the GIL."""
    relay = Relay(asyncio.get_running_loop(), lambda: None)

    class Line(deque[ThreadWaiter]):
        def append(self, caller: ThreadWaiter) -> None:
            super().append(caller)
            while caller is callers[2] and self:
                relay.wake_next(self[0])

    relay.chain = Line()
    callers = [Waiting(relay) for _ in range(4)]
    for caller in callers:
        caller.set_result((0, b""))
    assert all(caller.woken for caller in callers)


@on_a_real_loop
async def test_sequential_callers_need_no_queue() -> None:
    ends: list[int] = []
    relay = Relay(asyncio.get_running_loop(), lambda: ends.append(1))
    for _ in range(3):
        caller = ThreadWaiter(relay)
        caller.is_blocked = True
        caller.set_result((0, b""))
        caller.wait()
    assert not ends


@on_a_real_loop
async def test_a_caller_joins_the_relay_while_it_sleeps_and_withdraws_after_a_signal() -> None:
    caller = ThreadWaiter(Relay(asyncio.get_running_loop(), lambda: None))

    def block(_: ThreadWaiter) -> None:
        assert caller.is_blocked and not caller.done()
        raise KeyboardInterrupt

    with mock.patch.object(ThreadWaiter, "block", block), pytest.raises(KeyboardInterrupt):
        caller.wait()
    assert caller.done()


def test_a_signal_to_a_caller_that_wakes_the_next_one_loses_no_wake_up() -> None:
    class Interrupting(Waiting):
        """The signal arrives when the previous caller is about to wake this one."""

        __slots__ = ("signals",)
        signals: list[BaseException]

        def wake(self) -> None:
            if self.signals:
                raise self.signals.pop()
            super().wake()

    async def scenario() -> None:
        ended = asyncio.Event()
        relay = Relay(asyncio.get_running_loop(), ended.set)
        alone, first, third, fourth = (Waiting(relay) for _ in range(4))
        second = Interrupting(relay)
        second.signals = [KeyboardInterrupt()]
        for caller in (alone, first, second, third, fourth):
            caller.set_result((0, b""))
        alone.wait()
        with pytest.raises(KeyboardInterrupt):
            first.wait()
        while not (second.woken and third.woken and fourth.woken):
            ended.clear()
            await asyncio.wait_for(ended.wait(), 10)

    asyncio.run(scenario())


@on_a_real_loop
async def test_a_caller_with_other_calls_in_flight_is_not_part_of_the_relay() -> None:
    relay = Relay(asyncio.get_running_loop(), lambda: None)
    busy, waiting = ThreadWaiter(relay), Waiting(relay)
    busy.set_result((0, b""))
    assert not relay.chain
    waiting.set_result((0, b""))
    assert waiting.woken


def test_threads_of_one_clerk_lose_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    group = OneGroup()
    monkeypatch.setattr(link, "TcpDialer", lambda **_: group)
    with ShardClerk(["c:1"]) as clerk:
        together = threading.Barrier(THREADS)

        def call(number: int) -> None:
            together.wait()
            for turn in range(TURNS):
                clerk.append(f"key {number}", f"{turn};")

        threads = [threading.Thread(target=call, args=(number,)) for number in range(THREADS)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        wanted = "".join(f"{turn};" for turn in range(TURNS)).encode()
        assert clerk.multi_get([f"key {number}" for number in range(THREADS)]) == {
            f"key {number}": wanted for number in range(THREADS)
        }


class TimeIsUp(Exception):
    """The error that a program's own handler of SIGALRM raises."""


@pytest.mark.parametrize("interrupt", [KeyboardInterrupt, SystemExit, TimeIsUp])
def test_a_signal_while_the_clerk_is_woken_loses_no_call(
    interrupt: type[BaseException], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Other threads see that the clerk's thread is being woken, so they do not wake it again."""
    monkeypatch.setattr(link, "TcpDialer", lambda **_: OneGroup())
    with ShardClerk(["c:1"]) as clerk:
        interrupts = [interrupt()]

        class Loop:
            def call_soon_threadsafe(self, call: Callable[[], None]) -> None:
                if interrupts:
                    raise interrupts.pop()
                link.background_loop().call_soon_threadsafe(call)

        with monkeypatch.context() as patch:
            patch.setattr(clerk, "_loop", Loop())
            with pytest.raises(interrupt):
                clerk.put("key", "value")
        thread = threading.Thread(target=clerk.put, args=("key", "next"), daemon=True)
        thread.start()
        thread.join(10)
        assert not thread.is_alive()


def test_a_write_that_a_signal_has_interrupted_is_not_applied_much_later(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The write must not stay queued until the next call wakes the clerk's thread."""
    monkeypatch.setattr(link, "TcpDialer", lambda **_: OneGroup())
    with ShardClerk(["c:1"]) as clerk:

        def interrupted() -> None:
            raise KeyboardInterrupt

        with monkeypatch.context() as patch:
            patch.setattr(clerk, "_wake", interrupted)
            with pytest.raises(KeyboardInterrupt):
                clerk.put("key", "old", timeout=0.01)
        time.sleep(0.02)
        assert clerk.get("key") is None


@against_one_group
async def test_callers_that_drift_apart_share_frames_again(group: OneGroup, clerk: AsyncShardClerk) -> None:
    async def call(number: int) -> None:
        for turn in range(4):
            await clerk.put(f"key {number}", f"{turn}")

    async with asyncio.TaskGroup() as tasks:
        group.gate.clear()
        group.frames.clear()
        for number in range(10):
            tasks.create_task(call(number))
        while not group.frames:
            await asyncio.sleep(0)
        for number in range(10, 20):  # The first frame of the other callers is in flight.
            tasks.create_task(call(number))
        await asyncio.sleep(0)
        group.gate.set()
    assert [frames.count_operations(frame) for frame in group.frames] == [10, 20, 20, 20, 10]
