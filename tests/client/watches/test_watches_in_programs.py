"""Watches and mirrors with a real cluster: threads, signals, forks and event loops that end."""

import asyncio
import gc
import os
import signal
import sys
import threading
import traceback
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor

import pytest

from shardkv import AsyncShardClerk, DeadlineExceeded, Mirror, Reset, ShardClerk, ShardKVError, Stale, Synced
from shardkv.testing import ThrowawayCluster
from tests.helpers.waiting import until

pytestmark = pytest.mark.processes


def test_another_thread_can_close_a_watch(shardkv_clerk: ShardClerk) -> None:
    watch = shardkv_clerk.watch("a/")
    assert isinstance(watch, Generator) and isinstance(watch.send(None), Reset)
    with ThreadPoolExecutor() as pool:
        rest = pool.submit(list, watch)
        until(lambda: bool(watch._feed._waiters), seconds=15)
        watch.close()
        assert rest.result(15) == []


def test_a_watch_survives_a_timeout_and_ctrl_c(shardkv_clerk: ShardClerk) -> None:
    def interrupt() -> None:
        until(lambda: bool(watch._feed._waiters), seconds=15)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    before = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    with shardkv_clerk.watch("a/") as watch:
        next(watch)
        with pytest.raises(DeadlineExceeded):
            watch.next(timeout=0.05)
        with pytest.raises(KeyboardInterrupt):
            threading.Thread(target=interrupt).start()
            next(watch)
        signal.signal(signal.SIGUSR1, before)
        shardkv_clerk.put("a/1", "v")
        assert next(watch).value == b"v"


def test_a_mirror_keeps_its_clerk_alive(shardkv_cluster: ThrowawayCluster, shardkv_clerk: ShardClerk) -> None:
    with shardkv_cluster.clerk().mirror("a/") as mirror:
        gc.collect()
        shardkv_clerk.put("a/1", "v")
        until(lambda: "a/1" in mirror, seconds=15)


def test_a_copy_of_a_mirror_has_whole_transactions(
    shardkv_clerk: ShardClerk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shardkv.client.mirrors.api.NORMAL_LAG_SECONDS", 60)  # The machine may stall.

    def write() -> None:
        for n in range(30):
            with shardkv_clerk.transaction() as tx:
                for key in range(100):
                    del tx[f"a/{n - 1}/{key}"]
                    tx[f"a/{n}/{key}"] = str(n)

    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-4)
    try:
        with shardkv_clerk.mirror("a/") as mirror, ThreadPoolExecutor() as pool:
            writing = pool.submit(write)
            while "a/29/0" not in mirror and not (writing.done() and writing.exception()):
                for values in (list(mirror.values()), list(dict(mirror).values())):
                    assert values in ([], values[:1] * 100)
            writing.result()
    finally:
        sys.setswitchinterval(interval)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_watches_and_mirrors_resume_in_a_forked_child(shardkv_clerk: ShardClerk) -> None:
    clerk = shardkv_clerk
    mirror, unused, watch = clerk.mirror("a/"), clerk.mirror("a/"), clerk.watch("a/", synced=True)
    assert [type(next(watch)) for _ in range(2)] == [Reset, Synced]
    for value in "12":
        clerk.put("a/1", value)
    assert next(watch).value == b"1"
    child = os.fork()
    if not child:
        try:
            unused.close()
            clerk.put("a/1", "3")
            assert mirror["a/1"] == b"3", "the first read waits for the reload"
            changes = (event.value for event in watch if not isinstance(event, Synced))
            assert [next(changes), next(changes)] == [b"2", b"3"]
            clerk.put("a/1", "4")
            until(lambda: mirror["a/1"] == b"4", seconds=15)
            os._exit(0)
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0
    assert [next(watch).value for _ in range(3)] == [b"2", b"3", b"4"]
    until(lambda: mirror["a/1"] == unused["a/1"] == b"4", seconds=15)


def test_a_mirror_whose_loop_has_stopped_raises(shardkv_cluster: ThrowawayCluster) -> None:
    def is_stale() -> bool:
        try:
            return len(mirror) < 0
        except Stale:
            return True

    async def begin() -> tuple[AsyncShardClerk, Mirror]:
        clerk = shardkv_cluster.async_clerk()
        return clerk, await clerk.mirror("a/")

    async def read() -> int:
        return len(mirror)

    with asyncio.Runner() as runner:
        clerk, mirror = runner.run(begin())
        until(is_stale, seconds=15)
        assert runner.run(read()) == 0
        runner.run(clerk.close())


def test_watches_and_mirrors_resume_on_a_new_loop(
    shardkv_cluster: ThrowawayCluster, shardkv_clerk: ShardClerk
) -> None:
    clerk = shardkv_cluster.async_clerk()
    watch = clerk.watch("a/")

    async def first() -> Mirror:
        assert isinstance(await watch.next(), Reset)
        return await clerk.mirror("a/")

    async def second() -> None:
        with pytest.raises(Stale, match="reloading"):
            mirror.get("a/1")
        assert (await mirror.begin(15))["a/1"] == (await watch.next(15)).value == b"v"
        await clerk.close()

    mirror = asyncio.run(first())
    shardkv_clerk.put("a/1", "v")
    with pytest.raises(ShardKVError):
        mirror.get("a/1")
    asyncio.run(second())
