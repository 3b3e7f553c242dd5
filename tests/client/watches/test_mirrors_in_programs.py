"""Writes and waits of mirrors with a real cluster: threads, signals, forks and several event loops."""

import asyncio
import os
import signal
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from random import Random

import pytest

from shardkv import ANY_VERSION, JSON, ClerkClosed, Mirror, ShardClerk
from shardkv.testing import ThrowawayCluster
from tests.helpers.waiting import until

pytestmark = pytest.mark.processes


def increment(mirror: Mirror) -> None:
    while True:
        entry = mirror.get_entry("n")
        version = mirror.put_if("n", entry.value + 1, entry.version)
        if version is not None:
            assert mirror.get_entry("n").version >= version
            return
        assert mirror.wait(lambda: mirror.get_entry("n").version > entry.version, 15)  # noqa: B023


def test_threads_share_a_mirror(shardkv_clerk: ShardClerk) -> None:
    numbers = shardkv_clerk.namespace("a/", codec=JSON)
    numbers.put("n", 0)
    with numbers.mirror() as one, numbers.mirror() as other, ThreadPoolExecutor(6) as pool:
        list(pool.map(increment, [one, other] * 50))
        assert numbers.get("n") == 100 and one.wait(lambda: one["n"] == 100, 15)


def test_a_condition_that_blocks_delays_no_update(shardkv_clerk: ShardClerk) -> None:
    def condition() -> bool:
        assert threading.current_thread() is threading.main_thread()
        shardkv_clerk.put("a/1", "v")
        until(lambda: "a/1" in mirror, seconds=15)
        return mirror.put_if("a/2", "v", 0)

    with shardkv_clerk.mirror("a/") as mirror:
        assert mirror.wait(condition, 0) is True
        assert not mirror.wait(lambda: "a/3" in mirror, 0.01)


def test_another_thread_can_close_a_mirror(shardkv_clerk: ShardClerk) -> None:
    with ThreadPoolExecutor() as pool, shardkv_clerk.mirror("a/") as mirror:
        waiting = pool.submit(mirror.wait, bool)
        until(lambda: bool(mirror._feed._waiters), seconds=15)
    assert isinstance(waiting.exception(15), ClerkClosed)


class Interrupted(BaseException):
    pass


@pytest.mark.timeout(method="thread")
def test_a_mirror_stays_correct_when_signals_interrupt_its_calls(shardkv_clerk: ShardClerk) -> None:
    def interrupt(*_: object) -> None:
        raise Interrupted

    rng, before = Random(1), signal.signal(signal.SIGALRM, interrupt)
    with shardkv_clerk.mirror("a/") as mirror:
        try:
            for _ in range(300):
                with suppress(Interrupted):
                    signal.setitimer(signal.ITIMER_REAL, rng.uniform(0.00001, 0.006))
                    key = f"a/{rng.randrange(3)}"
                    mirror.put_if(key, rng.randbytes(4), ANY_VERSION)
                    mirror.delete_if(key, ANY_VERSION)
                    mirror.wait(bool)
        finally:
            signal.signal(signal.SIGALRM, before)
        until(lambda: dict(mirror) == dict(shardkv_clerk.scan(prefix="a/")), seconds=15)
        until(lambda: not mirror._feed.own_writes.ahead, seconds=15)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_writes_and_waits(shardkv_clerk: ShardClerk) -> None:
    with shardkv_clerk.mirror("a/") as mirror, ThreadPoolExecutor() as pool:
        version = mirror.put_if("a/1", "parent", 0)
        waiting = pool.submit(mirror.wait, lambda: mirror["a/1"] == b"child", 15)
        until(lambda: bool(mirror._feed._waiters), seconds=15)
        child = os.fork()
        if not child:
            try:
                assert mirror.put_if("a/1", "child", version) == mirror.get_entry("a/1").version
                assert mirror.wait(lambda: "a/2" in mirror, 15)
                os._exit(0)
            except BaseException:
                traceback.print_exc()
            finally:
                os._exit(1)
        assert waiting.result()
        shardkv_clerk.put("a/2", "v")
        assert os.waitpid(child, 0)[1] == 0


def test_an_async_mirror_serves_other_loops(shardkv_cluster: ThrowawayCluster) -> None:
    clerk = shardkv_cluster.async_clerk()
    mirror = asyncio.run(clerk.mirror("loops/"))

    async def write(value: bytes) -> None:
        await mirror.put_if("loops/1", value, ANY_VERSION)
        assert await mirror.wait(lambda: mirror["loops/1"] == value, 0)

    async def main() -> None:
        await write(b"on a new loop")
        await asyncio.to_thread(asyncio.run, write(b"on another thread's loop"))
        assert await mirror.delete_if("loops/1", ANY_VERSION)
        await clerk.close()

    asyncio.run(main())
