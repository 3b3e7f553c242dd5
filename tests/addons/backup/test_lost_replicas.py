"""A backup repeats as little as possible when replicas restart or are lost."""

import asyncio
from collections import Counter
from dataclasses import replace
from unittest import mock

import pytest

from shardkv.server import state_views
from shardkv.wire.util.tasks import cancel_and_wait
from shardkv_addons.backup import source
from shardkv_addons.backup.creation import create, group_copy, log_tail
from shardkv_addons.backup.creation.copy_set import MAX_ATTEMPTS
from shardkv_addons.backup.manifest import BackupError
from shardkv_addons.backup.source import GroupView, SourceLost
from tests.addons.backup.busy_cluster import Run, check_writes, fill, keep_writing, simulated_backups
from tests.addons.backup.in_memory import InMemory
from tests.helpers.cases import cases
from tests.helpers.waiting import eventually
from tests.sim.world import in_world

one_group = in_world(groups=(1,), controllers=1, shards=1)


@pytest.fixture(autouse=True)
def small_pages_and_chunks(monkeypatch):
    monkeypatch.setattr(state_views, "OPTIONS", replace(state_views.OPTIONS, page_bytes=1000, log_bytes=1000))
    monkeypatch.setattr(log_tail, "LOG_CHUNK_BYTES", 500)
    with simulated_backups():
        yield


async def restart(world, process):
    """Restart a replica cleanly, so that it does not open its views again while it replays its log."""
    await process.group.machine.flush()
    await world.restart(process)


async def begin(world, rate):
    run = Run(world, rate)
    await eventually(lambda: run.work.progress.read)
    return run


async def source_of(world, gid):
    statuses = (await world.overview()).groups[gid]
    (address,) = [address for address, status in statuses.items() if status and status.backup_views]
    return world.processes[address]


@pytest.mark.costly
@pytest.mark.parametrize("fault", ["killed", "frozen", "restarted twice"])
def test_another_replica_continues_where_the_source_was_lost(fault, monkeypatch):
    monkeypatch.setattr(state_views, "OPTIONS", replace(state_views.OPTIONS, idle_seconds=20))
    monkeypatch.setattr(source, "KEEP_OPEN_SECONDS", 5)

    @one_group
    async def scenario(world):
        pairs = await fill(world, size=1000)
        run = await begin(world, rate=1000)
        await asyncio.sleep(25)  # The other replicas would have closed an idle view by now.
        lost = await source_of(world, 1)
        if fault == "killed":
            world.kill(lost)
        elif fault == "frozen":
            lost.host.pause()
        else:
            await restart(world, lost)
            await eventually(lambda: run.notes)
            await restart(world, await source_of(world, 1))
        manifest = await run
        assert "group 1: continuing at" in run.notes[0] and not run.repeated
        assert run.work.progress.read == manifest.size and await run.restore() == pairs
        assert run.ended - run.began < 60 and not run.work.warnings

    scenario()


@pytest.mark.costly
@pytest.mark.parametrize("groups", cases([3, 30], fast=1))
def test_a_rolling_restart_reads_no_group_more_than_twice(groups):
    @in_world(groups=range(1, groups + 1), controllers=1, replicas=1, shards=groups)
    async def scenario(world):
        pairs, writes = await fill(world, keys=10 * groups, size=1000), []
        writing = asyncio.create_task(keep_writing(world, writes, pause_seconds=0.5))
        run = await begin(world, rate=5000)
        for gid in range(1, groups + 1):
            await restart(world, world.of(gid)[0])
            await asyncio.sleep(0.5)
        await run
        await cancel_and_wait(writing)
        repeats = Counter(run.repeated)
        assert len(repeats) > groups / 2 and set(repeats.values()) == {1}
        found = await run.restore()
        assert pairs.items() <= found.items()
        check_writes(found, writes, run)

    scenario()


@in_world(controllers=1, replicas=1, shards=2)
async def test_the_other_groups_only_add_their_logs_when_one_loses_its_view(world):
    pairs = await fill(world, size=1000)
    run = await begin(world, rate=5000)
    pairs |= await fill(world, keys=7, size=600)
    await restart(world, world.of(2)[0])
    await run
    assert run.repeated == ["group 2"] and await run.restore() == pairs
    for statuses in (await world.overview()).groups.values():
        assert not any(status.backup_views for status in statuses.values())


@pytest.mark.costly
@in_world(controllers=1, replicas=1, shards=2)
async def test_the_logs_are_followed_but_the_backup_keeps_its_time(world):
    pairs = await fill(world, size=1000)
    run = await begin(world, rate=1000)
    await asyncio.sleep(6)
    await fill(world, keys=7, size=600)
    manifest = await run
    assert run.work.progress.written > len(manifest.digests()) and await run.restore() == pairs


@pytest.mark.costly
@mock.patch.object(group_copy, "MAX_CONCURRENT_GROUPS", 1)
@in_world(controllers=1, replicas=1, shards=2)
async def test_a_finished_group_is_read_again_for_a_later_cut_if_it_was_recovered(world):
    pairs = await fill(world, size=1000)
    run = await begin(world, rate=2000)
    await eventually(lambda: run.work.progress.read > 25_000)
    for gid in (1, 2):
        await world.of(gid)[0].group.machine.flush()
        await world.recover(world.of(gid)[0])
    await run
    assert sorted(run.repeated) == ["group 1", "group 2"] and await run.restore() == pairs
    assert sum("`shardkv recover` has replaced" in note for note in run.notes) == 1


@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_a_group_that_always_loses_its_view_ends_the_backup(world):
    lose = mock.Mock(side_effect=SourceLost("gone"))
    with mock.patch.multiple(GroupView, pages=lose, fail_over=lose):
        run = Run(world)
        with pytest.raises(BackupError, match=f"failed after {MAX_ATTEMPTS} attempts: gone"):
            await run
    assert len(run.repeated) == MAX_ATTEMPTS - 1


@pytest.mark.costly
@mock.patch.object(group_copy, "MAX_CONCURRENT_GROUPS", 1)
@mock.patch.object(source, "KEEP_OPEN_SECONDS", 1)
@in_world(controllers=1, replicas=1, shards=2)
async def test_a_group_that_waits_for_its_turn_keeps_its_view(world):
    await fill(world, size=1000)
    with mock.patch.object(state_views, "OPTIONS", replace(state_views.OPTIONS, idle_seconds=2)):
        run = Run(world, rate=5000)
        await run
    assert not run.notes


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_a_cut_is_chosen_while_the_log_grows_faster_than_the_store_accepts_it(world):
    class Slow(InMemory):
        async def put(self, name, data):
            await asyncio.sleep(0.2)
            await super().put(name, data)

    async def write():
        clerk = world.clerk()
        while True:
            await clerk.put("k", "x" * 1000)
            await asyncio.sleep(0.05)

    writing = asyncio.create_task(write())
    run = Run(world, store=Slow())
    manifest = await run
    await cancel_and_wait(writing)
    assert len(manifest.groups[1].log) < 25 and await run.restore() == {"k": "x" * 1000}


@pytest.mark.costly
@pytest.mark.parametrize(("size", "repeated"), [(200, ["group 2"]), (3000, ["group 1", "group 2"])])
def test_a_group_with_a_compacted_log_is_read_again_only_if_that_is_cheaper(size, repeated, monkeypatch):
    monkeypatch.setattr("shardkv.raft.catch_up.retention.LEASE_SECONDS", 3)
    monkeypatch.setattr(create, "MAX_CHUNK_BYTES", 2000)

    @in_world(controllers=1, replicas=1, shards=2, compact_bytes=1000, segment_bytes=1000)
    async def scenario(world):
        pairs, clerk = await fill(world, size=1000), world.clerk()
        key = min(pairs)
        assert (await world.config()).lookup(key.encode()).gid == 1
        run = await begin(world, rate=2500)
        for n in range(24):
            pairs[key] = f"{n}".ljust(size)
            await clerk.put(key, pairs[key])
            await asyncio.sleep(0.5)
        await restart(world, world.of(2)[0])
        await run
        assert sorted(run.repeated) == repeated and await run.restore() == pairs

    scenario()


@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_a_cut_is_tried_again_however_long_its_first_attempt_took(world):
    async def fail_slowly_once(*arguments, choose=create.choose_cut):
        if run.notes:
            return await choose(*arguments)
        await asyncio.sleep(4)
        raise create.NoCut("not now")

    with mock.patch.multiple(create, choose_cut=fail_slowly_once, READY_TIMEOUT_SECONDS=3):
        run = Run(world)
        await run
    assert "not now" in run.notes[0]


@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_a_log_that_has_become_shorter_does_not_continue_the_view(world):
    replies = []

    async def shorten_the_second(*arguments, **options):
        replies.append(await source.read_log(*arguments, **options))
        if len(replies) == 2:
            replies[-1].applied_index = 1
        return replies[-1]

    with mock.patch.object(log_tail, "read_log", shorten_the_second):
        run = Run(world)
        await run
    assert run.repeated == ["group 1"]


@one_group
async def test_the_tail_outlasts_a_short_silence_of_the_only_replica_with_its_entries(world):
    await fill(world)
    failures = [source.MaybeCompacted(1 << 20, 1, ["silent:1"])] * 3

    async def fail_at_first(*arguments, **options):
        if failures:
            raise failures.pop()
        return await source.read_log(*arguments, **options)

    with mock.patch.object(log_tail, "read_log", fail_at_first):
        run = Run(world)
        await run
    assert not failures and run.repeated == []
