"""The life of a backlog's files: for whom they are written, how often they are read, and when they go."""

import asyncio
from contextlib import asynccontextmanager
from unittest import mock

import pytest

from shardkv.raft.catch_up.backlog import LAG_FACTOR, PREFIX, REMOVE_BATCH_FILES, TRIM_SECONDS
from shardkv.raft.protocol.messages import AppendEntries, AppendReply, InstallSnapshot
from tests.raft.scripted_replica import (
    ENTRY_BYTES,
    Script,
    as_follower,
    as_leader,
    settle,
    snapshot_chunk,
    started,
)
from tests.sim.environment.virtual_time import in_virtual_time


def files(script: Script) -> list[str]:
    return sorted(name for name in script.disk.names if name.startswith(PREFIX))


async def compact(script: Script, *indexes: int) -> None:
    for index in indexes:
        script.node.compact(await script.replica.backlog.retain(index))
    await settle()


# ---- Followers


@asynccontextmanager
async def with_lagging_follower():
    """The leader of a large state. It has committed seven entries, of which replica 3 has only the first."""
    async with as_leader() as script:
        script.machine.size_bytes = 1 << 30
        await compact(script, 1)
        await script.commit(6)
        script.sent.clear()
        yield script


async def entries_sent_after(script: Script, index: int) -> list[int]:
    """Replica 3 acknowledges an index. Returns the entries that it was sent since the last call."""
    await script.deliver(AppendReply(True, index, 0), sender=3)
    return [entry.index for append in script.take(AppendEntries, 3) for entry in append.entries]


@in_virtual_time
async def test_each_file_is_loaded_once_for_a_follower_and_removed_once_it_is_acknowledged():
    async with with_lagging_follower() as script:
        directory = script.replica.directory
        directory.load = mock.AsyncMock(wraps=directory.load)
        await compact(script, 3, 5)
        first, second = files(script)
        script.node.report_unreachable(3)
        assert await entries_sent_after(script, 1) == [2, 3]
        assert script.replica.backlog.size_bytes == 4 * ENTRY_BYTES

        assert await entries_sent_after(script, 3) == [4, 5, 6, 7]
        assert files(script) == [second]
        assert script.replica.backlog.oldest_index == 3
        assert script.progress(3).retained is None, "entries that were sent must not stay in memory"

        await script.acknowledge(3)
        assert not files(script)
        assert script.replica.backlog.size_bytes == 0
        assert directory.load.await_args_list == [mock.call(first), mock.call(second)]


@in_virtual_time
async def test_a_backlog_that_was_empty_is_used_again():
    async with as_leader() as script:
        script.machine.size_bytes = 1 << 30
        other_tasks = len(asyncio.all_tasks())
        for last in (3, 5):
            await script.commit(2)
            await compact(script, last - 1, last)
            assert len(files(script)) == 2
            assert len(asyncio.all_tasks()) == other_tasks + 1
            await script.acknowledge(3)
            assert not files(script)
            assert len(asyncio.all_tasks()) == other_tasks


@pytest.mark.parametrize(("excess", "count"), [(0, 2), (1, 0)])
@in_virtual_time
async def test_entries_are_kept_for_a_follower_only_while_they_are_cheaper_than_a_snapshot(excess, count):
    async with with_lagging_follower() as script:
        script.machine.size_bytes = (4 * ENTRY_BYTES - excess) / LAG_FACTOR
        await compact(script, 3, 5)
        assert len(files(script)) == count
        assert not script.progress(3).snapshot.lag_reason


@in_virtual_time
async def test_a_follower_that_cannot_catch_up_after_its_snapshot_is_logged_once(caplog):
    async with with_lagging_follower() as script:
        script.progress(3).snapshot.catching_up = True
        script.node.disk_space.spare_bytes = 0
        await compact(script, 3, 5)
        assert "no space" in script.progress(3).snapshot.lag_reason
        assert caplog.text.count("replica 3 cannot catch up") == 1


@in_virtual_time
async def test_a_follower_gets_a_snapshot_instead_of_a_corrupt_file():
    async with with_lagging_follower() as script:
        await compact(script, 3, 5)
        script.disk.add_bad_sector(files(script)[0])
        script.node.report_unreachable(3)
        await settle()
        assert await entries_sent_after(script, 1) == []
        assert script.take(InstallSnapshot, 3)
        assert not files(script)


@in_virtual_time
async def test_the_files_for_followers_end_with_the_leadership():
    async with with_lagging_follower() as script:
        await compact(script, 3)
        await script.depose()
        assert not files(script)


@pytest.mark.parametrize("spare_bytes", [None, 0])
@in_virtual_time
async def test_a_follower_that_has_exactly_the_compacted_entries_needs_no_space(spare_bytes):
    async with with_lagging_follower() as script:
        await entries_sent_after(script, 3)
        script.progress(3).snapshot.catching_up = True
        script.node.disk_space.spare_bytes = spare_bytes
        before = script.disk.version
        assert await script.replica.backlog.retain(3) == 3
        assert script.disk.version == before
        assert not script.progress(3).snapshot.lag_reason


# ---- Readers


@asynccontextmanager
async def with_reader(**options):
    """A follower with six committed entries, all of which a reader needs."""
    async with as_follower(**options) as script:
        script.replica.backlog.leases.renew("reader", 0)
        await script.append(6, commit=6)
        yield script


@in_virtual_time
async def test_a_snapshot_makes_all_files_obsolete_including_one_that_is_being_written():
    async with with_reader() as script:
        await compact(script, 2)
        directory = script.replica.directory
        write = directory.replace

        async def write_slowly(name, data):
            await asyncio.sleep(1.0)
            await write(name, data)

        with mock.patch.object(directory, "replace", write_slowly):
            retaining = await started(script.replica.backlog.retain(4))
        await script.deliver(snapshot_chunk(9))
        await retaining
        await asyncio.sleep(2 * TRIM_SECONDS)
        assert not files(script)
        assert script.replica.backlog.oldest_index == 9


@in_virtual_time
async def test_a_compaction_that_keeps_nothing_ends_the_backlog_at_once():
    async with with_reader() as script:
        await compact(script, 2)
        script.replica.backlog.leases.release("reader")
        await compact(script, 4)
        assert script.replica.backlog.oldest_index == 4


@in_virtual_time
async def test_a_corrupt_file_is_logged_once_and_later_files_stay_readable(caplog):
    async with with_reader() as script:
        backlog = script.replica.backlog
        await compact(script, 2, 4)
        script.disk.add_bad_sector(files(script)[0])
        assert await asyncio.gather(backlog.read(0), backlog.read(1)) == [(), ()]
        assert caplog.text.count("is corrupt") == 1
        assert backlog.oldest_index == 2
        assert [entry.index for entry in await backlog.read(2)] == [3, 4]


@in_virtual_time
async def test_the_files_of_an_earlier_process_are_removed_and_their_names_not_reused():
    disk = Script().disk
    old_names = [f"{PREFIX}{number:016x}" for number in range(1, REMOVE_BATCH_FILES + 2)]
    for name in old_names:
        disk.put(name, b"")
    async with with_reader(disk=disk) as script:
        assert not files(script)
        await compact(script, 2)
        [name] = files(script)
        assert name not in old_names
