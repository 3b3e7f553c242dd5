"""Exceptions that arrive from outside: from a signal handler, from gevent, or as the cancellation of a task.

Wherever one arrives, a write is applied at most once, and the caller can run its next transaction. If it
interrupts a wait, it also reaches the caller, and the clerk keeps no lock, turn or snapshot.
"""

import asyncio
import gc
import signal
import subprocess
import sys
import threading
from contextlib import ExitStack, suppress
from itertools import count

import pytest

from shardkv.client import OutcomeUnknown, ShardClerk, TransactionConflict, TransactionMisused
from shardkv.client._sync import driver, transactions
from shardkv.client.core.transport.options import DirectOptions
from shardkv.testing import ThrowawayCluster
from tests.check.sources import ROOT
from tests.client.core.runtime.interrupted_calls import (
    AT_MOST_ONCE,
    HIGH,
    LOCK,
    LOW,
    NAMES,
    Calls,
    take_counters,
)
from tests.client.core.runtime.interrupter import (
    EVERY_LINE,
    EVERY_STACK,
    EVERY_WAIT,
    Interrupter,
    TimeLimit,
    holds_nothing,
    interrupt_everywhere,
    unused_objects_allowed,
)
from tests.client.one_group import DONE, MUTE, OneGroup
from tests.client.timed_calls import CALLS
from tests.helpers.cases import cases
from tests.helpers.waiting import until
from tests.sim.world import in_world

ERRORS = TimeLimit, TimeoutError, KeyboardInterrupt


@pytest.fixture(autouse=True)
def _quiet(monkeypatch):
    monkeypatch.setattr(sys, "unraisablehook", lambda _: None)  # Some of the lines are in finalizers.
    with unused_objects_allowed():
        yield


@pytest.fixture
def group(monkeypatch):
    group = OneGroup()
    # This group gives no turns, so callers share a local lock. A traceback can keep an abandoned one alive.
    monkeypatch.setattr(transactions, "MAX_LOCAL_WAIT_SECONDS", 0.001)
    monkeypatch.setattr(driver, "TcpDialer", lambda **_: group)
    return group


@pytest.fixture(scope="module")
def cluster():
    with ThrowawayCluster(groups=2, shards=2) as started:
        yield started


def test_every_call_of_the_clerk_is_interrupted():
    public = {name.removeprefix("clerk.") for name in CALLS if name.startswith("clerk.")}
    assert public - {"get_entries"} <= set(NAMES), "`get_entry` calls `get_entries`"


# ---- Blocking calls


@pytest.mark.parametrize("error", [TimeLimit(), TransactionConflict("of the handler's own transaction")])
def test_a_function_does_not_run_again_after_a_signal_during_its_commit(group, error):
    runs = []

    def on_signal(*_):
        clerk._loop.call_soon_threadsafe(group.gate.set)
        raise error

    def interrupt_the_commit(frame):
        group.fate = lambda frame: DONE
        group.gate.clear()  # The caller gets no reply before it has handled the signal.
        group.arrive(frame)
        until(
            lambda: clerk._core.operations.outstanding and not clerk._waking,
            seconds=15,
            poll_seconds=0.0005,
            describe=lambda: "the caller does not wait",
        )
        signal.pthread_kill(threading.main_thread().ident, signal.SIGTERM)
        return MUTE

    def transfer(tx):
        tx["ada"], tx["bob"] = str(int(tx["ada"]) - 30), str(int(tx["bob"]) + 30)
        runs.append(tx)
        if len(runs) == 1:
            group.fate = interrupt_the_commit

    with ShardClerk(["c:1"]) as clerk:
        clerk.atomic().put("ada", "100").put("bob", "0").commit()
        signal.signal(signal.SIGTERM, on_signal)
        # One of the clerk's own errors would tell the caller that nothing was applied.
        with pytest.raises(TimeLimit if isinstance(error, TimeLimit) else OutcomeUnknown) as raised:
            clerk.transact(transfer)
        assert error in (raised.value, raised.value.__cause__)
        assert (len(runs), clerk.get("bob")) == (1, b"30")


@pytest.mark.costly
@pytest.mark.parametrize(
    ("name", "places"),
    cases([("transaction", EVERY_LINE), ("transactional", EVERY_LINE), ("transact", EVERY_STACK)], fast=2),
)
def test_a_transaction_is_applied_at_most_once_wherever_it_is_interrupted(group, name, places):
    with ShardClerk(["c:1"]) as clerk, ShardClerk(["c:1"]) as other:
        assert interrupt_everywhere(clerk, other, name, TimeLimit, places) > 200


@pytest.mark.processes
@pytest.mark.parametrize("name", NAMES)
def test_each_call_survives_an_exception_at_every_line(cluster, name, monkeypatch):
    """The calls share most lines, so each tries one type of exception at every line, and all at every wait."""
    monkeypatch.setattr(driver, "DIRECT_OPTIONS", DirectOptions(0, route_seconds=600, redial_seconds=0))
    with cluster.clerk() as clerk, cluster.clerk() as other:
        for number, error in enumerate(ERRORS):
            places = EVERY_LINE if number == NAMES.index(name) % len(ERRORS) else EVERY_WAIT
            interrupt_everywhere(clerk, other, name, error, places)


@pytest.mark.processes
def test_each_call_survives_a_timeout_of_gevent(cluster):
    command = [sys.executable, "-m", "tests.client.core.runtime.interrupter", *cluster.controllers]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=110)
    assert (done.returncode, done.stdout.split()[::2]) == (0, NAMES), done.stderr


@pytest.mark.processes
def test_interrupted_snapshots_do_not_use_up_the_limit_of_open_ones(cluster):
    def take():
        with clerk.snapshot():
            pass

    gc.disable()  # The snapshots must not have to wait for a collection.
    try:
        with cluster.clerk() as clerk:
            interrupter = Interrupter(EVERY_LINE)
            while (error := interrupter.run(take, TimeLimit)) is not None:
                error.__traceback__ = interrupter.caught = None
                clerk.get(LOW)
                until(
                    lambda: not clerk._core.snapshots._owned,
                    seconds=15,
                    poll_seconds=0.0005,
                    describe=lambda: "a snapshot has stayed open",
                )
    finally:
        gc.enable()


@pytest.mark.costly
def test_a_clerk_whose_closing_was_interrupted_can_be_closed(group):
    interrupter = Interrupter(EVERY_LINE)
    with ShardClerk(["c:1"]) as other:
        while True:
            clerk = ShardClerk(["c:1"])
            clerk.lock(LOCK).acquire()
            error = interrupter.run(clerk.close, TimeLimit)
            clerk.close()
            until(
                lambda: other.holder(LOCK) is None,
                seconds=15,
                poll_seconds=0.0005,
                describe=lambda: "the lock was not released",
            )
            if error is None:
                break


def test_a_transaction_that_is_opened_without_a_with_statement_rejects_at_most_one_other(group):
    with ShardClerk(["c:1"]) as clerk:
        with ExitStack() as stack:
            stack.enter_context(clerk.transaction())
            with pytest.raises(TransactionMisused):
                clerk.transact(lambda tx: None)
        never_closed = clerk.transaction().__enter__()
        with pytest.raises(TransactionMisused):
            clerk.transact(lambda tx: None)
        clerk.transact(lambda tx: None)
        del never_closed
        clerk.transaction().__enter__()
        clerk.transact(lambda tx: tx.put(LOW, "1"))
        assert clerk.get(LOW) == b"1"


# ---- Async calls


class CancelledAt:
    """Awaits a coroutine, and has `cancel` cancel the task at one of the coroutine's waits."""

    def __init__(self, coroutine, number, cancel):
        self._coroutine, self._number, self._cancel, self.has_happened = coroutine, number, cancel, False

    def __await__(self):
        task, steps = asyncio.current_task(), self._coroutine.__await__()

        def cancel(*_):
            self.has_happened |= task.cancel()

        with suppress(StopIteration):
            future = next(steps)
            for number in count():
                if number == self._number:
                    self._cancel(future, cancel)
                try:
                    yield future
                except BaseException as error:
                    future = steps.throw(error)
                else:
                    future = next(steps)


def at_once(future, cancel):
    cancel()


def in_flight(future, cancel):
    asyncio.get_running_loop().call_later(0.0005, cancel)


def with_the_reply(future, cancel):
    cancel() if future is None else future.add_done_callback(cancel)


async def is_cancelled(call, number, cancel):
    """Make the call, and return whether it had that wait."""
    cancelled = CancelledAt(call, number, cancel)
    (result,) = await asyncio.gather(cancelled_task := asyncio.ensure_future(cancelled), return_exceptions=True)
    assert cancelled_task.cancelled() if cancelled.has_happened else result is None, result
    return cancelled.has_happened


@pytest.mark.costly
@pytest.mark.parametrize("cancel", cases([in_flight, at_once, with_the_reply], fast=1))
@in_world(controllers=1, replicas=1, shards=2)
async def test_each_call_survives_a_cancellation_at_every_wait(world, *, cancel):
    clerk, other = world.clerk(), world.clerk()
    for name in NAMES:
        await clerk.atomic().put(LOW, "0").put(HIGH, "0").commit()
        for number in count():
            clerk._core.wait_queue.hot.clear()
            uses = Calls(clerk, other)
            has_happened = await is_cancelled(getattr(uses, name)(), number, cancel)
            assert await clerk.transact(take_counters, name) in AT_MOST_ONCE, (name, number)
            await asyncio.sleep(0.1)
            assert holds_nothing(clerk), (name, number)
            assert await other.count(prefix=LOCK) == 0, (name, number)
            assert not any(each.server.snapshots.store.open for each in [*world.of(1), *world.of(2)]), number
            if not has_happened:
                assert number, f"{name} has never waited"
                break


@pytest.mark.parametrize("cancel", [at_once, with_the_reply])
@in_world(controllers=1, replicas=1, shards=2)
async def test_a_clerk_releases_its_locks_although_its_closing_is_cancelled(world, *, cancel):
    other = world.clerk()
    for number in count():
        clerk = world.clerk()
        await clerk.lock(LOCK).acquire()
        await clerk.snapshot()
        has_happened = await is_cancelled(clerk.close(), number, cancel)
        await asyncio.sleep(1)
        assert await other.holder(LOCK) is None
        if not has_happened:
            break
