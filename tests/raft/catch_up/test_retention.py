"""A replica keeps its log for readers outside the group: their leases, and the exact bounds of their lag."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random
from types import SimpleNamespace

import pytest

from shardkv.raft.catch_up import backlog
from shardkv.raft.catch_up.backlog import Backlog
from shardkv.raft.catch_up.retention import ACTIVE_SECONDS, MAX_LEASES, RetentionLeases
from shardkv.raft.protocol.messages import Entry, EntryKind, Index
from shardkv.wire.status import LEASE_SECONDS
from shardkv.wire.util.tasks import cancel_and_wait
from tests.raft.protocol.bare import Core
from tests.sim.environment.disk import SimDisk
from tests.sim.environment.virtual_time import in_virtual_time

# ---- Leases


@pytest.mark.parametrize(("only_active", "seconds"), [(False, LEASE_SECONDS), (True, ACTIVE_SECONDS)])
@in_virtual_time
async def test_a_lease_counts_for_a_fixed_time_after_its_last_renewal(
    only_active: bool, seconds: float
) -> None:
    leases = RetentionLeases()
    leases.renew("reader", 5)
    await asyncio.sleep(1.0)
    leases.renew("reader", 7)
    await asyncio.sleep(seconds - 0.25)
    assert leases.positions(only_active) == {"reader": 7}
    await asyncio.sleep(0.25)
    assert leases.positions(only_active) == {}


@in_virtual_time
async def test_one_lease_too_many_ends_the_one_that_was_renewed_least_recently() -> None:
    leases, readers = RetentionLeases(), range(MAX_LEASES)
    for reader in (*readers, 0):
        leases.renew(reader, 5)
    assert leases.positions().keys() == set(readers)
    leases.renew("new", 5)
    assert leases.positions().keys() == {*readers, "new"} - {1}


# ---- The backlog


class Replica:
    """A backlog beside a log of ten entries, each of 100 bytes."""

    def __init__(self, max_lag_bytes: int, spare_bytes: int | None) -> None:
        self.core = Core(entries=[Entry(n, 1, EntryKind.COMMAND, bytes(100)) for n in range(1, 11)], term=1)
        self.disk, self.tasks = SimDisk(Random(1)), []
        self.node = SimpleNamespace(
            core=self.core,
            disk_space=SimpleNamespace(spare_bytes=spare_bytes),
            stopped=False,
            spawn=self._spawn,
        )
        self.backlog = Backlog(self.disk.open(), self.node, lambda: 0, max_lag_bytes, asyncio.Event().wait)

    def _spawn(self, work) -> None:
        self.tasks.append(asyncio.create_task(work))

    async def compact(self, index: Index) -> None:
        self.core.log.compact(await self.backlog.retain(index))

    async def read(self, after: Index) -> list[Index]:
        return [entry.index for entry in await self.backlog.read(after)]


@asynccontextmanager
async def replica_with_reader(
    after: Index, max_lag_bytes: int = 10_000, spare_bytes: int | None = None
) -> AsyncIterator[Replica]:
    replica = Replica(max_lag_bytes, spare_bytes)
    replica.backlog.leases.renew("reader", after)
    try:
        yield replica
    finally:
        await cancel_and_wait(*replica.tasks)


@pytest.mark.parametrize(
    ("compacted", "after", "lag_bytes"), [(0, 0, 1000), (0, 4, 600), (0, 9, 100), (4, 0, 1000), (4, 4, 600)]
)
@pytest.mark.parametrize("excess", [0, 1])
@in_virtual_time
async def test_writers_wait_once_a_reader_lags_by_more_than_half_of_its_bound(
    compacted, after, lag_bytes, excess
):
    async with replica_with_reader(after, max_lag_bytes=2 * lag_bytes - excess) as replica:
        replica.backlog.leases.renew("a reader that keeps up", 10)
        if compacted:
            await replica.compact(compacted)
        assert replica.backlog.has_lagging_reader == bool(excess)


@pytest.mark.parametrize(("after", "is_lagging"), [(9, True), (10, False), (11, False)])
@in_virtual_time
async def test_on_a_full_disk_writers_wait_only_for_a_reader_that_lacks_an_entry(after, is_lagging) -> None:
    async with replica_with_reader(after, spare_bytes=-1000) as replica:
        assert replica.backlog.has_lagging_reader == is_lagging


@in_virtual_time
async def test_a_silent_reader_delays_no_writer_and_keeps_its_entries_until_its_lease_ends() -> None:
    async with replica_with_reader(0, max_lag_bytes=1000) as replica:
        await replica.compact(2)
        assert replica.backlog.has_lagging_reader
        await asyncio.sleep(ACTIVE_SECONDS)
        assert not replica.backlog.has_lagging_reader and await replica.read(0) == [1, 2]
        await asyncio.sleep(LEASE_SECONDS - ACTIVE_SECONDS + 1.0)
        assert not replica.disk.names and all(task.done() for task in replica.tasks)


@pytest.mark.parametrize(
    ("bounds", "is_kept"),
    [
        ({"max_lag_bytes": 400}, True),
        ({"max_lag_bytes": 399}, False),
        ({"spare_bytes": 800}, True),
        ({"spare_bytes": 799}, False),
    ],
)
@in_virtual_time
async def test_entries_are_kept_up_to_the_bound_of_the_lag_and_half_of_the_spare_space(bounds, is_kept) -> None:
    async with replica_with_reader(0, **bounds) as replica:
        await replica.compact(4)
        assert await replica.read(0) == ([1, 2, 3, 4] if is_kept else [])


@in_virtual_time
async def test_a_read_returns_the_rest_of_one_file_and_nothing_outside_the_backlog() -> None:
    async with replica_with_reader(2) as replica:
        for index in (2, 4, 6):
            await replica.compact(index)
        reads = {after: await replica.read(after) for after in range(1, 8)}
        assert reads == {1: [], 2: [3, 4], 3: [4], 4: [5, 6], 5: [6], 6: [], 7: []}


@pytest.mark.parametrize("position", [4, 6])
@pytest.mark.parametrize("who", ["reader", "follower"])
@in_virtual_time
async def test_entries_that_somebody_already_has_do_not_count_as_its_lag(who, position, monkeypatch) -> None:
    """The first file would exceed every bound. The compaction must still stop before what is needed next."""
    monkeypatch.setattr(backlog, "FILE_BYTES", 400)

    async with replica_with_reader(position, max_lag_bytes=300) as replica:
        if who == "follower":
            replica.backlog.leases.release("reader")
            replica.core.win()
            replica.core.acknowledge(2)
            replica.core.acknowledge(3, position)
        assert await replica.backlog.retain(8) == position
