"""An async clerk binds to each event loop that uses it, and cleans up when that loop ends."""

import asyncio
import subprocess
import sys
import textwrap
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from math import inf

import pytest

from shardkv import AsyncShardClerk, ClerkClosed, Limits, ShardClerk, ValueTooLarge
from shardkv.testing import ThrowawayCluster

pytestmark = pytest.mark.versions

COMMON = """
import asyncio, gc, os, signal, uvloop
from shardkv import AsyncShardClerk

signal.alarm(50)
clerk = AsyncShardClerk.from_env()

def sockets():
    names = [f"/proc/self/fd/{number}" for number in os.listdir("/proc/self/fd")]
    return sum(os.path.exists(name) and os.readlink(name).startswith("socket:") for name in names)
"""
PROGRAMS = {
    "one loop after another": """
        assert asyncio.run(clerk.incr("n")) == 1 and sockets() == 0
        assert uvloop.run(clerk.incr("n")) == 2
        before = sockets()
        assert [run(clerk.incr("n")) for run in (asyncio.run, uvloop.run)] == [3, 4] and sockets() == before
        assert sum(clerk.answered_by_group().values()) >= 4
        gc.collect()
    """,
    "a fork while the parent's loop is open": """
        with asyncio.Runner() as runner:
            runner.run(clerk.incr("n"))
            for _ in range(2):
                if os.fork() == 0:
                    signal.alarm(50)
                    asyncio.run(clerk.incr("n"))
                    asyncio.run(clerk.close())
                    del clerk
                    gc.collect()
                    os._exit(0)
                assert os.wait()[1] == 0
            assert runner.run(clerk.incr("n")) == 4
    """,
    "a generator calls the clerk while the loop shuts down": """
        other, generators = AsyncShardClerk.from_env(), []
        async def generate():
            try:
                yield
            finally:
                await clerk.incr("n", await other.incr("m") + 1)
        async def main():
            await asyncio.gather(clerk.incr("n"), other.incr("m"))
            generators.append(generate())
            await anext(generators[0])
        asyncio.run(main())
        assert asyncio.run(clerk.get("n")) == b"4" and sockets() == 0
    """,
    "a clerk is dropped just before its loop ends": """
        async def main(steps):
            await AsyncShardClerk.from_env().incr("n")
            for _ in range(steps):
                await asyncio.sleep(0)
        for steps in range(16):
            asyncio.run(main(steps))
            assert sockets() == 0, steps
    """,
    "the clerk is closed while another loop is stopped": """
        with asyncio.Runner() as runner:
            runner.run(clerk.incr("n"))
            asyncio.run(clerk.close())
            del clerk
        gc.collect()
        assert sockets() == 0
    """,
}


@pytest.mark.processes
@pytest.mark.parametrize("program", PROGRAMS)
def test_a_clerk_at_module_level(program: str, shardkv_cluster: ThrowawayCluster) -> None:
    code = COMMON + textwrap.dedent(PROGRAMS[program])
    command = [sys.executable, "-W", "error::ResourceWarning", "-c", code]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0 and not done.stderr, done.stderr


@pytest.mark.processes
def test_loops_on_several_threads_share_a_clerk(shardkv_async_clerk: AsyncShardClerk) -> None:
    async def add_one(tx) -> None:
        tx["total"] = str(int(await tx.get("total", b"0")) + 1)

    async def work() -> list[int]:
        await asyncio.gather(*(shardkv_async_clerk.transact(add_one) for _ in range(2)))
        return [await shardkv_async_clerk.incr("n") for _ in range(10)]

    with ThreadPoolExecutor(3) as pool:
        results = list(pool.map(lambda _: asyncio.run(work()), range(3)))
    assert sorted(number for numbers in results for number in numbers) == list(range(1, 31))
    assert asyncio.run(shardkv_async_clerk.get("total")) == b"6"


@pytest.mark.processes
def test_a_closed_clerk_stays_closed_on_every_loop(shardkv_async_clerk: AsyncShardClerk) -> None:
    clerk = shardkv_async_clerk

    async def close_from_another_thread() -> None:
        await clerk.put("k", "v")
        await asyncio.to_thread(asyncio.run, clerk.close())
        with pytest.raises(ClerkClosed):
            await clerk.get("k")

    asyncio.run(close_from_another_thread())
    with pytest.raises(ClerkClosed):
        asyncio.run(clerk.get("k"))


@pytest.mark.processes
def test_the_end_of_a_loop_leaves_its_locks_to_expire_and_ends_its_registrations(
    shardkv_async_clerk: AsyncShardClerk, shardkv_clerk: ShardClerk
) -> None:
    lock = shardkv_async_clerk.lock("job", ttl=600)

    async def take() -> None:
        await lock.acquire()
        await shardkv_async_clerk.lock("brief", ttl=2).acquire()
        await shardkv_async_clerk.register("service", "here", ttl=600).acquire()

    asyncio.run(take())
    assert lock.lost.is_set() and not lock.held
    assert shardkv_clerk.holder("job") is not None
    assert shardkv_clerk.get("service") is None
    with shardkv_clerk.lock("brief", wait=30):
        pass


@pytest.mark.processes
def test_a_loop_that_ends_releases_the_locks_of_its_blocks_and_of_a_closed_clerk(
    shardkv_async_clerk: AsyncShardClerk, shardkv_clerk: ShardClerk
) -> None:
    async def hold(is_held: asyncio.Event) -> None:
        async with shardkv_async_clerk.lock("block", ttl=600):
            is_held.set()
            await asyncio.Event().wait()

    async def leave_a_task_behind() -> asyncio.Task[None]:
        task = asyncio.create_task(hold(is_held := asyncio.Event()))
        await is_held.wait()
        return task

    async def close() -> None:
        await shardkv_async_clerk.lock("closed", ttl=600).acquire()
        await shardkv_async_clerk.close()

    asyncio.run(leave_a_task_behind())
    asyncio.run(close())
    assert shardkv_clerk.count() == 0


@pytest.mark.processes
def test_a_lock_that_was_created_outside_a_loop_works_on_each_loop(
    shardkv_async_clerk: AsyncShardClerk,
) -> None:
    lock = shardkv_async_clerk.lock("job", ttl=timedelta(minutes=10), wait=30)

    async def hold() -> int:
        async with lock:
            assert 500 < await shardkv_async_clerk.ttl("job") < 700
            return lock.fence

    assert asyncio.run(hold()) < asyncio.run(hold())


def test_a_later_loop_knows_the_limits_that_an_earlier_one_learned() -> None:
    clerk = AsyncShardClerk(["127.0.0.1:1"])
    large = bytes(2 << 20)
    with pytest.raises(ValueTooLarge, match=r"clerk\.limits"):
        clerk.batch().put("k", large)

    async def learn() -> None:
        clerk._core.limits._adopt(Limits(value_bytes=len(large)))

    async def use() -> None:
        assert clerk._core.limits.max_operation_bytes < inf
        clerk.atomic().put("k", large).close()

    asyncio.run(learn())
    asyncio.run(use())
