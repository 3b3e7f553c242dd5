"""A program cancels all other tasks, and goes on using its async clerk, whose background work continues."""

import asyncio
import subprocess
import sys
import textwrap
from contextlib import asynccontextmanager
from math import inf
from unittest import mock

import pytest

from shardkv.client import AsyncShardClerk, ClerkClosed, DeadlineExceeded, OutcomeUnknown, ValueTooLarge
from shardkv.client.core.commit.coordinator import Coordinator
from shardkv.client.core.runtime.restarting import MAX_RESTART_SECONDS, RESTART_SECONDS, RestartingTask
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.testing import ThrowawayCluster
from shardkv.wire.calls import Unreachable
from shardkv.wire.kv.snapshots import IDLE_SECONDS
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv.wire.util.tasks import cancel, cancel_and_wait
from tests.client.one_group import OneGroup
from tests.helpers.runners import on_a_real_loop
from tests.sim.faults.cancellations import cancel_as_they_start, cancel_clerk_tasks
from tests.sim.loop import virtual_loop
from tests.sim.soaks import lease_soak, queue_soak
from tests.sim.world import World, in_world


def run(main) -> None:
    """Run in virtual time, without the outer task that enforces the simulator's time limit."""
    with virtual_loop() as loop:
        loop.run_until_complete(main)


def start_caller(call) -> asyncio.Task:
    """Start a task of the program, which `cancel_clerk_tasks` spares."""

    async def caller():
        return await call

    return asyncio.create_task(caller())


async def cancel_other_tasks() -> None:
    while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


# ---- The supervisor


def test_work_starts_again_until_it_has_a_result() -> None:
    async def main() -> None:
        starts = []

        async def work() -> int:
            starts.append(None)
            await asyncio.sleep(1)
            return len(starts)

        task = RestartingTask(work)
        for _ in range(3):  # The first cancellation comes before the first step.
            await cancel_other_tasks()
            await asyncio.sleep(5 * RESTART_SECONDS)
        assert await task == 3
        assert not task.cancel()

    run(main())


def test_restarts_back_off_until_a_task_has_run_undisturbed() -> None:
    async def main() -> None:
        loop, starts, delays = asyncio.get_running_loop(), asyncio.Queue(), []

        async def work() -> None:
            starts.put_nowait(loop.time())
            await asyncio.Event().wait()

        task = RestartingTask(work)
        await starts.get()
        for seconds in [0] * 7 + [MAX_RESTART_SECONDS - 0.01, MAX_RESTART_SECONDS + 0.01, 0]:
            await asyncio.sleep(seconds)
            await cancel_other_tasks()
            cancelled_at = loop.time()
            delays.append(await starts.get() - cancelled_at)
        assert delays == pytest.approx([0.05, 0.1, 0.2, 0.4, 0.8, 1.6, 2, 2, 0.05, 0.1])
        await cancel_and_wait(task)

    run(main())


@pytest.mark.parametrize("seconds", [0.1, 1.0])
def test_a_program_with_a_mirror_ends_although_it_sleeps_between_its_cancellations(seconds: float) -> None:
    async def main() -> None:
        async with AsyncShardClerk(["c:1"], dialer=OneGroup()) as clerk:
            mirror, rounds = await clerk.mirror("m/"), 0
            while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
                rounds += 1
                assert rounds < 10
                cancel(*tasks)
                await asyncio.sleep(seconds)
            await clerk.put("m/a", "1")
            await asyncio.sleep(MAX_RESTART_SECONDS)
            assert mirror["m/a"] == b"1"

    run(main())


def test_an_error_of_the_work_is_its_result() -> None:
    async def work() -> None:
        raise KeyError

    async def main() -> None:
        with pytest.raises(KeyError):
            await RestartingTask(work)

    run(main())


@pytest.mark.parametrize("is_between_tasks", [False, True])
def test_the_owner_stops_the_work_for_good(is_between_tasks: bool) -> None:
    async def main() -> None:
        events = []

        async def work() -> None:
            try:
                await asyncio.sleep(10)
            finally:
                await asyncio.sleep(1)
                events.append("cleaned up")

        task = RestartingTask(work)
        await asyncio.sleep(1)
        if is_between_tasks:
            await cancel_other_tasks()
        assert task.cancel()
        await asyncio.wait([task])
        assert task.cancelled() and events == ["cleaned up"]
        await asyncio.sleep(20)
        assert events == ["cleaned up"]

    run(main())


# ---- Each kind of task, in virtual time


@asynccontextmanager
async def cancelling(name: str, steps: int, times: int = 3):
    """Cancel the first tasks of this name that the block starts, and check that there were that many."""
    fault = asyncio.create_task(cancel_as_they_start(name, steps, times))
    await asyncio.sleep(0)
    async with asyncio.timeout(300):
        yield
    await asyncio.sleep(0)
    assert fault.done()


async def loads_the_map(world: World, steps: int) -> None:
    async with cancelling("_run_load", steps):
        await world.clerk(5).put("a", "1")


async def learns_the_limits(world: World, steps: int) -> None:
    clerk = world.clerk(20)
    await clerk.get("a")
    async with cancelling("_refresh", steps):
        with pytest.raises(ValueTooLarge):
            await clerk.put("large", bytes(7 << 20))


async def renews_a_claim(world: World, steps: int) -> None:
    queue = world.clerk().queue("q", ttl=2)
    await queue.put("job")
    async with cancelling("_renew", steps):
        (job,) = await queue.take()
        assert await world.clerk().queue("q", ttl=2).take(wait=6) == []
    await queue.finish(job)


async def gives_a_job_back(world: World, steps: int) -> None:
    queue = world.clerk().queue("q", ttl=600)
    await queue.put("job")
    jobs = await queue.take()
    async with cancelling("_try_to_end", steps):
        await queue.close()
    (again,) = await world.clerk().queue("q").take(wait=0)
    assert again.attempt == jobs[0].attempt


async def waits_for_a_job(world: World, steps: int) -> None:
    queue = world.clerk().queue("q", ttl=600)
    async with cancelling("_watch", steps):
        taking = start_caller(queue.take(wait=10))
        await asyncio.sleep(2)
        await world.clerk().queue("q").put("job")
        assert await asyncio.wait_for(taking, 2)


async def stands_by_for_a_job(world: World, steps: int) -> None:
    first = start_caller(world.clerk().queue("q", ttl=600).take(wait=3))
    await asyncio.sleep(1)
    second = start_caller(world.clerk().queue("q", ttl=600).take(wait=30))
    await asyncio.sleep(1)
    cancel_clerk_tasks()
    assert await first == []
    await asyncio.sleep(2)
    await world.clerk().queue("q").put("job")
    assert await asyncio.wait_for(second, 2)


async def starts_a_mirror(world: World, steps: int) -> None:
    clerk = world.clerk()
    await clerk.put("m/a", "1")
    async with cancelling("_register", steps):
        mirror = await clerk.mirror("m/")
    assert mirror["m/a"] == b"1"


async def follows_changes(world: World, steps: int) -> None:
    clerk = world.clerk()
    async with cancelling("_follow", steps):
        mirror = await clerk.mirror("m/")
    await asyncio.gather(*cancel_clerk_tasks(), return_exceptions=True)
    await world.clerk().put("m/a", "1")
    await asyncio.sleep(1)
    assert mirror["m/a"] == b"1"


async def closes_a_snapshot(world: World, steps: int) -> None:
    snapshot = await world.clerk().snapshot()
    async with cancelling("close_snapshot", steps):
        await snapshot.close()
    await asyncio.sleep(1)
    assert not any(process.server.status().read_snapshots.open for process in world.of(1))


async def closes(world: World, steps: int) -> None:
    clerk = world.clerk()
    lock = clerk.lock("a", ttl=600)
    await lock.acquire()
    async with cancelling("_close", steps):
        await clerk.close()
    assert lock.lost.is_set() and await world.clerk().holder("a") is None


KINDS = [
    loads_the_map,
    learns_the_limits,
    renews_a_claim,
    gives_a_job_back,
    waits_for_a_job,
    stands_by_for_a_job,
    starts_a_mirror,
    follows_changes,
    closes_a_snapshot,
    closes,
]


@pytest.mark.costly
@pytest.mark.parametrize("steps", [0, 1, 3])
@pytest.mark.parametrize("kind", KINDS)
@in_world(groups=[1], shards=1, controllers=1)
async def test_work_continues_after_its_task_is_cancelled(world: World, *, kind, steps: int) -> None:
    await world.wait_for_levels()
    await kind(world, steps)


@pytest.mark.costly
@in_world(groups=[1], shards=1, controllers=1)
async def test_leases_and_snapshots_outlast_repeated_cancellations(world: World) -> None:
    await world.wait_for_levels()
    clerk, other = world.clerk(), world.clerk()
    await clerk.put("a", "1")
    async with (
        clerk.lock("lock", ttl=4) as lock,
        clerk.semaphore("slots", 1, ttl=4) as slot,
        clerk.register("service", "here", ttl=4) as registration,
        await clerk.snapshot() as snapshot,
    ):
        for _ in range(int(2.5 * IDLE_SECONDS)):
            cancel_clerk_tasks()
            await asyncio.sleep(1)
        assert (await other.holder("lock")).fence == lock.fence
        assert (await other.holder("slots/0")).fence == slot.fence
        assert await other.get("service") == b"here" and not registration.lost.is_set()
        assert await snapshot.get("a") == b"1"


@pytest.mark.costly
@in_world(groups=[1], shards=1, controllers=1)
async def test_a_page_is_read_again_if_reading_ahead_was_cancelled(world: World) -> None:
    await world.wait_for_levels()
    clerk, keys, read, cancelled = world.clerk(), [b"%04d" % number for number in range(2500)], [], []
    await asyncio.gather(*[clerk.put(key, bytes(1000)) for key in keys])
    async with await clerk.snapshot() as snapshot:
        async for key, _ in snapshot._scan_entries():
            read.append(key)
            if len(read) == 1:
                cancelled = [task.get_coro().__name__ for task in cancel_clerk_tasks()]
    assert "_read" in cancelled and read == keys


@pytest.mark.costly
@pytest.mark.parametrize("steps", [0, 1, 3])
@in_world(shards=2, controllers=1)
async def test_a_commit_whose_task_is_cancelled_reports_it_and_frees_its_keys(
    world: World, *, steps: int
) -> None:
    await world.wait_for_levels()
    clerk, keys = world.clerk(), [b"\x01", b"\xfe"]
    await clerk.put(keys[0], "old")
    async with cancelling("_commit", steps, times=1):
        with (
            mock.patch.object(Coordinator, "_try_fast_path", return_value=False),  # That path has no task.
            pytest.raises(DeadlineExceeded, match="the program has cancelled") as raised,
        ):
            await clerk.atomic().put(keys[0], "new").put(keys[1], "new").commit()
    assert isinstance(raised.value, OutcomeUnknown) == (steps > 0)
    values = [await clerk.get(key) for key in keys]
    assert values == [b"old", None] or (steps > 0 and values == [b"new", b"new"])
    await clerk.atomic().put(keys[0], "later").put(keys[1], "later").commit()


@pytest.mark.costly
@pytest.mark.parametrize("soak", [lease_soak, queue_soak])
def test_a_soak_passes_while_tasks_are_cancelled(soak) -> None:
    counts = soak.run_seed(26)
    assert counts["cancelled tasks"] > 0 and counts["seconds of connected holders"] > 0


def test_a_second_close_waits_for_one_whose_caller_was_cancelled() -> None:
    async def main() -> None:
        group = OneGroup()
        clerk = AsyncShardClerk(["c:1"], dialer=group)
        await clerk.lock("a").acquire()
        closing = asyncio.create_task(clerk.close())
        await asyncio.sleep(0)
        await cancel_other_tasks()
        assert closing.cancelled() and group.value(b"a") is not None
        await clerk.close()
        assert group.value(b"a") is None

    run(main())


def test_closing_the_clerk_ends_a_mirror_whose_start_awaits_its_restart() -> None:
    async def main() -> None:
        clerk = AsyncShardClerk(["c:1"], dialer=OneGroup())
        await clerk.put("a", "1")
        starting = start_caller(clerk.mirror("m/"))
        await cancel_as_they_start("_register", steps=0, times=1)
        await clerk.close()
        with pytest.raises(ClerkClosed, match="closed during the watch"):
            await starting

    run(main())


def test_a_call_through_a_custom_dialer_is_answered_if_its_task_is_cancelled() -> None:
    async def main() -> None:
        replies = []
        OneGroup().start_call("g:1", "kv.status", b"", 1.0, replies.append)
        await cancel_other_tasks()
        (reply,) = replies
        assert isinstance(reply, Unreachable) and reply.was_sent

    run(main())


# ---- On real event loops


@pytest.mark.processes
@pytest.mark.parametrize("steps", range(8))
@on_a_real_loop
async def test_a_cancelled_dial_is_repeated(steps: int, shardkv_cluster: ThrowawayCluster) -> None:
    dialer, address = TcpDialer(), shardkv_cluster.controllers[0]
    dialer.is_connected(address)  # This dials.
    for _ in range(steps):
        await asyncio.sleep(0)
    await cancel_other_tasks()
    async with asyncio.timeout(30):
        while not dialer.is_connected(address):
            await asyncio.sleep(0.01)
    await dialer.close()


PROGRAM = """
import asyncio, signal, uvloop
from shardkv import AsyncShardClerk

signal.alarm(50)
clerk, kept = AsyncShardClerk.from_env(), []

async def cancel_other_tasks():
    while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

async def start_everything(name):
    lock, queue = clerk.lock(name), clerk.queue(name + "-jobs")
    await lock.acquire()
    await queue.put("job")
    mirror = await clerk.mirror(name + "/")
    idle = asyncio.create_task(clerk.queue(name + "-idle").take())
    kept.extend([lock, await queue.take(), await clerk.snapshot(), mirror, idle])
    return mirror

async def work_after_cancelling(name):
    mirror = await start_everything(name)
    await cancel_other_tasks()
    async with AsyncShardClerk.from_env() as other:
        await other.put(name + "/key", "new")
    while name + "/key" not in mirror:
        await asyncio.sleep(0.01)

async def cancel_a_close(name):
    await start_everything(name)
    kept.append(asyncio.create_task(clerk.close()))
    await asyncio.sleep(0)

async def is_held(name):
    async with AsyncShardClerk.from_env() as other:
        return await other.holder(name) is not None
"""
ENDINGS = {
    "the loop ends with everything open": """
        for name, run in ("a", asyncio.run), ("b", uvloop.run):
            run(start_everything(name))
            assert run(is_held(name))
    """,
    "the program cancels all tasks and goes on": """
        for name, run in ("c", asyncio.run), ("d", uvloop.run):
            run(work_after_cancelling(name))
            assert run(is_held(name))
    """,
    "the loop ends during close": """
        asyncio.run(cancel_a_close("e"))
        assert not asyncio.run(is_held("e"))
    """,
}


@pytest.mark.processes
@pytest.mark.parametrize("ending", ENDINGS)
def test_a_program_exits_without_warnings(ending: str, shardkv_cluster: ThrowawayCluster) -> None:
    command = [sys.executable, "-W", "error", "-c", PROGRAM + textwrap.dedent(ENDINGS[ending])]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert (result.returncode, result.stderr) == (0, "")


# ---- The calls of a task that is not cancelled


async def read_snapshot(clerk, queue):
    async with clerk.snapshot() as snapshot:
        assert await snapshot.multi_get([b"0", b"\xf0"]) == {b"0": b"1", b"\xf0": b"1"}
        assert await snapshot.count(b"\xe0", None) == 1


async def end_jobs(clerk, queue):
    await queue.put("job")
    await queue.release(*await queue.take())
    await queue.finish(*await queue.take())
    assert await queue.take(wait=0) == []


async def list_history(clerk, queue):
    changes = clerk.history(start=b"2", since=1, allow_gaps=True)  # The first group's page is empty.
    assert [change.value async for change in changes] == [b"1"]


async def learn_limits(clerk, queue):
    clerk._core.limits._learned_at = -inf
    assert (await clerk.limits()).key_bytes


async def read_slots(clerk, queue):
    assert await clerk._core.keep_alive._holders([b"0/slot", b"\xf0/slot"], 10) == [None, None]


@pytest.mark.costly
@pytest.mark.parametrize("call", [read_snapshot, end_jobs, list_history, learn_limits, read_slots])
@in_world(shards=2, controllers=1, replicas=1)
async def test_a_call_succeeds_wherever_the_tasks_that_it_has_started_are_cancelled(
    world: World, *, call
) -> None:
    await world.wait_for_levels()
    retention = pb.Retention(prefixes=[b""], minutes=60, max_bytes=1 << 30)
    await world.controller.admin(pb.AdminRequest(retain=retention), 60)
    await asyncio.sleep(5)
    clerk, loop = world.clerk(), asyncio.get_running_loop()
    await clerk.atomic().put(b"0", "1").put(b"\xf0", "1").commit()
    async with clerk.queue("1/queue") as queue:
        for delay in [0.0002 * step for step in range(60)]:
            timer = loop.call_later(delay, cancel_clerk_tasks, "shardkv.shardctrler.client")
            await call(clerk, queue)
            timer.cancel()
