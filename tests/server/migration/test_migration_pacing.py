"""When the chunks of a migration may start: the pacer, the slots of a source, and the backoff."""

import asyncio
from math import inf

import pytest

from shardkv.server.migration.options import MigrationOptions
from shardkv.server.migration.pacing import Pacer
from tests.server.migration.scripted_migration import (
    COMMIT_MS,
    LARGE,
    PULL_MS,
    Target,
    changes,
    not_ready,
    page,
    pages,
    table,
)
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import world_time

OPTIONS = MigrationOptions(load_sample_seconds=0.25, chunk_bytes=1000, chunk_items=10, min_bytes_per_second=500)
ONE_SLOT = MigrationOptions(max_copies_per_source=1)


@in_virtual_time
async def test_the_load_is_sampled_once_per_interval_and_survives_a_drop_of_the_count():
    pacer = Pacer(OPTIONS, lambda: 0)
    for work, load in [(0, inf), (10, inf), (100, 400), (5, 400), (5, 400), (5, 0)]:
        pacer.observe(1, work)
        assert pacer.client_load(1) == load
        await asyncio.sleep(OPTIONS.load_sample_seconds / 2)
    assert pacer.client_load(1, 2) == inf, "the load of the second group is unknown"


@pytest.mark.parametrize(
    ("size", "items", "limit", "seconds"),
    [
        pytest.param(500, 1, 0, 1.0, id="half a chunk"),
        pytest.param(500, 10, 0, 2.0, id="many small items"),
        pytest.param(500, 1, 100, 5.0, id="a limit"),
    ],
)
@in_virtual_time
async def test_only_the_operator_can_slow_a_copy_below_the_minimum_rate(size, items, limit, seconds):
    pacer, starts = Pacer(OPTIONS, lambda: limit), []
    for _ in range(3):
        await pacer.admit(size, items, latency_seconds=60.0, load=inf)
        starts.append(world_time())
    assert starts[2] - starts[1] == seconds


@in_virtual_time
async def test_lifting_the_limit_admits_the_waiting_chunk_and_the_next_one():
    limit = 1
    pacer = Pacer(OPTIONS, lambda: limit)
    await pacer.admit(100, 1, 0.0, 0.0)
    waiting = asyncio.create_task(pacer.admit(100, 1, 0.0, 0.0))
    await asyncio.sleep(1.0)
    assert not waiting.done()
    limit = 0
    await waiting
    await pacer.admit(100, 1, 0.0, 0.0)
    assert world_time() <= 1.0 + OPTIONS.load_sample_seconds


@pytest.mark.parametrize("is_stalled", [False, True])
@in_virtual_time
async def test_a_copy_keeps_its_slot_unless_it_stalls(is_stalled):
    async with Target(ONE_SLOT) as target:
        await target.copy(not_ready() if is_stalled else page(0))
        await target.copy(page(0, shard=2), shard=2)
        assert bool(target.pulls(2)) == is_stalled


@pytest.mark.parametrize(("first", "resumes"), [(page(0), False), (changes(1), True)], ids=["data", "journal"])
@in_virtual_time
async def test_only_a_copy_of_the_journal_resumes_without_a_slot(first, resumes):
    async with Target(ONE_SLOT) as target:
        await target.copy(first, not_ready())
        await target.copy(shard=2)
        target.source.scripts[1][1] = changes(2, final=True)
        await asyncio.sleep(1.0)
        assert target.descriptor().serves == resumes


@in_virtual_time
async def test_the_backoff_grows_during_a_stall_and_starts_anew_after_progress():
    async with Target() as target:
        await target.copy(not_ready(), seconds=3.0)
        assert len(target.pulls()) < 20
        target.source.scripts[1] = [page(0), not_ready()]
        await asyncio.sleep(2.0)
        (install,) = target.installs()
        stalled_ms, retried_ms, *_ = (pull.ms for pull in target.pulls() if pull.ms > install.ms)
        assert retried_ms - stalled_ms < COMMIT_MS


@in_virtual_time
async def test_the_replica_is_notified_of_a_chunk_before_and_after_its_commit():
    """A chunk may fill the uplink, which the replica must not take for a fault."""
    async with Target() as target:
        notified_ms = []
        target.on_chunk_sent = lambda: notified_ms.append(target.now_ms())
        await target.copy(page(0))
        assert notified_ms == [PULL_MS, PULL_MS + COMMIT_MS]


@in_virtual_time
async def test_a_full_pipeline_prefetches_during_each_commit_but_the_first():
    async with Target(MigrationOptions(max_chunks_in_flight=1)) as target:
        await target.copy(*pages(0, 2))
        first, second = target.installs()
        assert [pull.ms for pull in target.pulls()] == [0, first.ms + COMMIT_MS, second.ms]


@in_virtual_time
async def test_tables_do_not_share_the_limit_for_chunks_in_flight_with_other_copies():
    async with Target(MigrationOptions(max_chunks_in_flight=2, load_sample_seconds=0.001)) as target:
        await target.copy(shard=2)
        await target.copy(page(0, **LARGE), *map(table, range(1, 5)))
        installs = target.installs()
        assert installs[-1].ms - installs[-3].ms < 2 * COMMIT_MS


@in_virtual_time
async def test_a_lagging_archiver_does_not_delay_the_journal():
    async with Target() as target:
        await target.copy(changes(1), changes(2), seconds=COMMIT_MS / 1000)
        target.backlog.has_lagging_reader = True
        await asyncio.sleep(1.0)
        assert len(target.installs()) == 2


@pytest.mark.parametrize(("work", "is_slowed"), [(0, False), (10**6, True)])
@in_virtual_time
async def test_a_copy_idles_between_its_chunks_only_while_the_source_has_busy_clients(work, is_slowed):
    async with Target(MigrationOptions(load_sample_seconds=0.001, min_bytes_per_second=1)) as target:
        await target.copy(*(page(number, work=work * number) for number in range(4)), seconds=5.0)
        *_, previous, last = target.installs()
        assert (last.ms - previous.ms > PULL_MS + COMMIT_MS) == is_slowed
