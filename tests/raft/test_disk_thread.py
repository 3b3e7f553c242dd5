"""The thread for appends (`raft/disk.py`): it keeps the order, reports errors, and never blocks the event
loop.
"""

import asyncio
import os
import threading
from contextlib import closing

import pytest

from shardkv.raft import disk
from shardkv.raft.disk import DiskJob, DiskThread


def fail() -> None:
    raise OSError("the disk failed")


def test_work_is_done_in_order_and_close_waits_for_it() -> None:
    thread, done, gate = DiskThread("disk-test"), list[int](), threading.Event()
    first = thread.submit(gate.wait)
    works = [thread.submit(lambda n=n: done.append(n)) for n in range(10)]  # type: ignore[misc]
    assert not first.is_done_within(0.001) and not done
    gate.set()
    thread.close()
    assert done == list(range(10)) and all(work.is_done_within(0) for work in works)
    thread.close()  # A second close does nothing.
    with pytest.raises(RuntimeError):
        thread.submit(gate.wait)


def test_an_error_is_raised_where_the_result_is_awaited() -> None:
    thread = DiskThread("disk-test")
    failed, good = thread.submit(fail), thread.submit(lambda: 7)
    assert failed.is_done_within(5) and good.is_done_within(5)
    with pytest.raises(OSError, match="the disk failed"):
        failed.result()
    assert good.result() == 7

    async def awaited() -> int:
        with pytest.raises(OSError, match="the disk failed"):
            await thread.submit(fail).wait()
        return await thread.submit(lambda: 8).wait()

    assert asyncio.run(awaited()) == 8
    thread.close()


def test_the_event_loop_keeps_running_while_the_disk_is_slow() -> None:
    async def scenario() -> int:
        thread, gate, turns = DiskThread("disk-test"), threading.Event(), 0
        waiting = asyncio.create_task(thread.submit(gate.wait).wait())
        while turns < 50:
            await asyncio.sleep(0)
            turns += 1
        assert not waiting.done()
        gate.set()
        assert await waiting
        thread.close()
        return turns

    assert asyncio.run(scenario()) == 50


def test_a_job_that_outlives_its_loop_is_harmless() -> None:
    thread, gate = DiskThread("disk-test"), threading.Event()

    async def gives_up() -> None:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.001):
                await thread.submit(gate.wait).wait()

    asyncio.run(gives_up())
    gate.set()
    assert thread.submit(lambda: 1).is_done_within(5), "the thread is still running"
    thread.close()


def test_a_waiter_is_notified_of_a_job_that_ends_while_it_begins_to_wait(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    thread, gate, look = DiskThread("disk-test"), threading.Event(), DiskJob.is_done_within

    def ends_after_the_check(work: DiskJob[object], seconds: float) -> bool:
        is_done = look(work, seconds)
        gate.set()
        assert look(thread.submit(gate.is_set), 5), "the earlier job has finished"
        return is_done

    monkeypatch.setattr(DiskJob, "is_done_within", ends_after_the_check)

    async def scenario() -> bool:
        async with asyncio.timeout(5):
            return await thread.submit(gate.wait).wait()

    assert asyncio.run(scenario())
    thread.close()


def test_a_write_begins_before_the_event_loop_does_anything_else(tmp_path, monkeypatch):
    """Otherwise the loop's other work would hold the GIL while the disk is idle."""
    monkeypatch.setattr(disk, "MAX_BLOCKING_SECONDS", 30.0)
    happened, write = [], os.pwrite

    def pwrite(*arguments):
        happened.append("write")
        return write(*arguments)

    async def scenario():
        directory = disk.RealDirectory(tmp_path / "data")
        file = await directory.create("log", b"")
        monkeypatch.setattr(os, "pwrite", pwrite)
        appending = asyncio.create_task(file.append(bytes(disk.MAX_BLOCKING_BYTES + 1)))
        asyncio.get_running_loop().call_soon(happened.append, "other work")
        await appending
        directory.close()

    asyncio.run(scenario())
    assert happened == ["write", "other work"]


def test_the_padding_starts_small_after_a_large_append_and_doubles_up_to_its_limit(
    tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr(disk, "SMALL_APPEND_BYTES", 10)
    monkeypatch.setattr(disk, "PREALLOCATE_BYTES", 30)
    sizes = [1, 31, 1, 11, *[10] * 10]

    async def paddings() -> list[int]:
        found = []
        directory = disk.RealDirectory(tmp_path)
        with closing(directory), closing(await directory.create("log", b"")) as file:
            for size in sizes:
                await file.append(b"x" * size)
                found.append(directory.read("log").count(0))
        return found

    assert asyncio.run(paddings()) == [30, 0, 10, 0, 10, 0, 20, 10, 0, 30, 20, 10, 0, 30]
    assert (tmp_path / "log").read_bytes().rstrip(b"\0") == b"x" * sum(sizes)
