"""What a migration's target does with each reply of its source, and when it pulls and proposes."""

import asyncio
from dataclasses import replace
from itertools import pairwise

import pytest

from shardkv.server.migration.copy_progress import MIN_RATE_CHUNKS
from shardkv.server.migration.options import DEFAULT_OPTIONS
from shardkv.state import commands
from shardkv.state.ownership import DATA, JOURNAL, Cursor, State
from shardkv.wire.kv.features import LEVEL
from shardkv.wire.status import LEASE_SECONDS
from tests.server.migration.scripted_migration import (
    COMMIT_MS,
    LARGE,
    PULL_MS,
    Target,
    changes,
    chunk,
    item,
    not_ready,
    page,
    pages,
    table,
)
from tests.sim.environment.virtual_time import in_virtual_time
from tests.state.one_machine import ONE, TWO

EPOCH = 2  # The configuration in which the first shard moves.
# A stall shows in the status at once.
IMPATIENT = replace(DEFAULT_OPTIONS, stuck_seconds=0.001, lost_poll_seconds=0.1)
LAST_CHANGES = DEFAULT_OPTIONS.chunk_items + DEFAULT_OPTIONS.freeze_items


def times(events):
    return [event.ms for event in events]


def gaps(events):
    return [later - earlier for earlier, later in pairwise(times(events))]


# ---- The pipeline


@in_virtual_time
async def test_the_first_chunk_commits_alone_and_then_a_few_overlap():
    async with Target(replace(DEFAULT_OPTIONS, max_chunks_in_flight=3)) as target:
        await target.copy(*pages(0, 6))
        first, *others = gaps(target.installs())
        assert first == COMMIT_MS + PULL_MS
        assert others == [PULL_MS, PULL_MS, COMMIT_MS - 2 * PULL_MS, PULL_MS]
        assert len(target.pulls()) == 6 + 1, "each chunk is pulled once"


@in_virtual_time
async def test_copies_share_the_limit_for_pages_in_flight():
    async with Target(replace(DEFAULT_OPTIONS, max_chunks_in_flight=4)) as target:
        await target.copy(shard=2)
        await target.copy(*pages(0, 5))
        assert gaps(target.installs())[1:] == [PULL_MS, COMMIT_MS - PULL_MS, PULL_MS]


@pytest.mark.parametrize(("left", "wait_ms"), [(LAST_CHANGES, COMMIT_MS), (LAST_CHANGES + 1, 0)])
@in_virtual_time
async def test_the_pull_that_may_freeze_the_source_waits_for_the_commits_before_it(left, wait_ms):
    async with Target() as target:
        await target.copy(page(0), changes(1, left_changes=left))
        assert target.pulls()[2].ms - target.installs()[1].ms == wait_ms


@in_virtual_time
async def test_a_leader_that_steps_down_leaves_no_pull_or_proposal_running():
    before = asyncio.all_tasks()
    async with Target() as target:
        await target.copy(*pages(0, 3), seconds=(COMMIT_MS + 5 * PULL_MS) / 1000)
        assert len(target.installs()) == 3 and len(target.pulls()) == 4
    await asyncio.sleep(PULL_MS / 1000)
    assert asyncio.all_tasks() == before


@in_virtual_time
async def test_a_copy_starts_over_if_its_attempt_is_abandoned_while_chunks_are_in_flight():
    async with Target() as target:
        await target.copy(*pages(0, 3), not_ready(), seconds=(COMMIT_MS + 2.5 * PULL_MS) / 1000)
        target.apply(commands.abandon(1, EPOCH, 0))
        await asyncio.sleep(1.0)
        assert target.descriptor().attempt == 1 and target.descriptor().cursor == Cursor(DATA, item(3))


@in_virtual_time
async def test_a_stalled_copy_lets_its_chunks_commit_before_it_pulls_again():
    async with Target() as target:
        await target.copy(*pages(0, 2), not_ready())
        assert target.pulls()[3].ms >= target.installs()[1].ms + COMMIT_MS


@in_virtual_time
async def test_a_reply_for_a_migration_that_has_ended_meanwhile_is_dropped():
    async with Target(IMPATIENT) as target:
        await target.copy(page(0, has_log_readers=True), seconds=PULL_MS / 2000)
        target.apply(commands.empty(1, EPOCH))
        await asyncio.sleep(1.0)
        assert [each.command for each in target.proposals] == [commands.ended(1, EPOCH)]
        assert not target.backlog.leases.positions()


# ---- Checks


@pytest.mark.parametrize(
    ("reply", "is_logged"),
    [
        pytest.param(chunk(Cursor(JOURNAL, b"", 1)), False, id="nothing new"),
        pytest.param(chunk(Cursor(JOURNAL, b"", 2)), True, id="only a new cursor"),
        pytest.param(changes(1), True, id="only items"),
        pytest.param(chunk(Cursor(JOURNAL, b"", 1), final=True), True, id="only the end"),
        pytest.param(chunk(Cursor(JOURNAL, b"", 2), [item(0), item(0, shard=2)]), False, id="a foreign key"),
    ],
)
@in_virtual_time
async def test_a_chunk_is_logged_only_if_it_is_valid_and_brings_something(reply, is_logged):
    async with Target() as target:
        await target.copy(changes(1), reply, seconds=0.2)
        assert len(target.installs()) == 1 + is_logged


@pytest.mark.parametrize(
    ("reply", "is_logged"),
    [
        pytest.param(chunk(Cursor(JOURNAL)), False, id="more will follow"),
        pytest.param(changes(1, final=True), False, id="the last items"),
        pytest.param(table(1, end=Cursor(JOURNAL), final=True), False, id="the last table"),
        pytest.param(chunk(Cursor(JOURNAL), final=True), True, id="only the end"),
    ],
)
@in_virtual_time
async def test_a_target_without_space_takes_only_a_chunk_that_ends_the_copy_without_data(reply, is_logged):
    async with Target(IMPATIENT) as target:
        await target.copy(page(0, **LARGE), reply, seconds=COMMIT_MS / 1000)
        target.has_space = False
        await asyncio.sleep(0.3)
        assert len(target.installs()) == 1 + is_logged and not target.pulls()[1].request.can_finish
        assert target.status().get("reason") == (None if is_logged else "no_space")


@pytest.mark.parametrize("is_frozen", [False, True])
@in_virtual_time
async def test_a_target_without_space_abandons_its_attempt_only_if_the_source_is_frozen(is_frozen):
    async with Target() as target:
        target.has_space = False
        await target.copy(page(0, frozen=is_frozen), seconds=COMMIT_MS / 1000)
        assert target.other_commands() == [commands.abandon(1, EPOCH, 0)] * is_frozen


@pytest.mark.parametrize("has_readers", [False, True])
@in_virtual_time
async def test_the_log_is_kept_for_the_sources_readers_for_one_lease_however_long_the_copy_takes(has_readers):
    async with Target() as target:
        await target.copy(page(0, has_log_readers=has_readers), not_ready())
        assert bool(target.backlog.leases.positions()) == has_readers
        target.source.pull_ms = 1000 * LEASE_SECONDS
        target.source.scripts[1][1] = page(1, has_log_readers=has_readers)
        await asyncio.sleep(LEASE_SECONDS + 2)
        assert len(target.installs()) == 2 and not target.backlog.leases.positions()


# ---- Replies without a chunk


@pytest.mark.parametrize("is_reachable", [False, True])
@in_virtual_time
async def test_a_source_that_replies_without_a_chunk_may_lag_so_another_replica_is_tried(is_reachable):
    async with Target(IMPATIENT) as target:
        target.source.unreachable_shards = set() if is_reachable else {1}
        await target.copy(not_ready(), seconds=0.1)
        assert bool(target.source.replica_changes) == is_reachable, "a failed call changes the replica itself"
        assert target.status()["reason"] == ("not_learned" if is_reachable else "unreachable")
        assert not target.proposals


@in_virtual_time
async def test_a_shard_that_needs_a_higher_level_says_so():
    async with Target(IMPATIENT) as target:
        await target.copy(not_ready(needs_level=LEVEL + 1), seconds=0.1)
        assert f"needs feature level {LEVEL + 1}" in target.status()["why"]


# ---- Pacing


@pytest.mark.parametrize(
    ("script", "is_paced"),
    [
        pytest.param(pages(0, 3), True, id="data"),
        pytest.param([page(0), *pages(1, 3, frozen=True)], False, id="frozen"),
        pytest.param([changes(1), changes(2), changes(3)], False, id="journal"),
    ],
)
@in_virtual_time
async def test_only_data_for_which_no_client_waits_is_held_to_the_operators_limit(script, is_paced):
    async with Target() as target:
        target.controllers.max_move_rate = len(script[0]) // 10
        await target.copy(*script)
        assert len(target.installs()) == (1 if is_paced else 3)


@pytest.mark.parametrize("work", [0, 1000])
@in_virtual_time
async def test_the_source_is_told_whether_clients_are_busy(work):
    async with Target() as target:
        target.source.pull_ms = 1000
        await target.copy(*(page(number, work=work * number) for number in range(3)), seconds=5.0)
        assert target.pulls()[0].request.is_busy, "an unknown load may be high"
        assert target.pulls()[-1].request.is_busy == bool(work)


@in_virtual_time
async def test_a_copy_waits_for_a_lagging_archiver_and_says_so_only_while_it_waits():
    async with Target(IMPATIENT) as target:
        target.backlog.has_lagging_reader = True
        await target.copy(page(0))
        assert not target.proposals and target.status()["reason"] == "archiver_lags"
        target.backlog.has_lagging_reader = False
        await asyncio.sleep(2 * IMPATIENT.archiver_poll_seconds)
        assert len(target.installs()) == 1 and "reason" not in target.status()


@in_virtual_time
async def test_a_move_that_waits_for_an_archiver_can_be_cancelled():
    async with Target() as target:
        target.backlog.has_lagging_reader = True
        await target.copy(page(0))
        target.move(1, TWO, ONE)
        await asyncio.sleep(1.0)
        assert [each.command for each in target.proposals] == [commands.give_up(1, EPOCH)]


# ---- Tables


@in_virtual_time
async def test_tables_are_requested_only_once_their_announcement_is_applied():
    async with Target() as target:
        await target.copy(page(0), page(1, **LARGE), table(2), table(3))
        installs, pulls = target.installs(), target.pulls()
        assert [each.install.announces_tables for each in installs] == [False, True, False, False]
        assert [bool(pull.request.table_pages) for pull in pulls] == [False, False, True, True, True]
        assert pulls[2].ms == installs[1].ms + COMMIT_MS
        assert list(target.machine.engine.keys(b"d", b"e")) == [item(number) for number in range(4)]


@pytest.mark.parametrize(("pull_ms", "max_pages"), [(200, DEFAULT_OPTIONS.table_pages), (300, 0)])
@in_virtual_time
async def test_tables_grow_if_the_source_would_build_twice_the_pages_in_time(pull_ms, max_pages):
    async with Target(replace(DEFAULT_OPTIONS, max_chunks_in_flight=1)) as target:
        target.source.pull_ms = pull_ms
        await target.copy(page(0, **LARGE), *map(table, range(1, 5)), seconds=3.0)
        assert max(pull.request.table_pages for pull in target.pulls()) == max_pages


@pytest.mark.parametrize(("work", "overlap"), [(0, True), (1, False)])
@in_virtual_time
async def test_tables_do_not_queue_up_in_the_log_while_clients_are_busy(work, overlap):
    async with Target(replace(DEFAULT_OPTIONS, load_sample_seconds=0.001)) as target:
        await target.copy(page(0, **LARGE), *(table(number, work=work * number) for number in range(1, 5)))
        assert (gaps(target.installs())[-1] < COMMIT_MS) == overlap


@in_virtual_time
async def test_the_next_table_is_requested_before_this_one_is_checked():
    async with Target() as target:
        engine, pulls_at_check = target.machine.engine, []

        async def check_table(table):
            pulls_at_check.append(len(target.pulls()))
            return b"hash"

        async def is_ready_at_once(seconds):
            pass

        engine.check_table, engine.wait_for_ingest = check_table, is_ready_at_once
        await target.copy(page(0, **LARGE), table(1), table(2))
        assert pulls_at_check == [3, 4]


@in_virtual_time
async def test_a_corrupt_table_is_not_logged_and_another_replica_is_tried():
    async with Target() as target:
        await target.copy(page(0, **LARGE), table(1).replace(b"value", b"vAlue"), seconds=0.2)
        assert len(target.installs()) == 1 and target.source.replica_changes


@pytest.mark.parametrize("how", ["its data ends", "it stalls", "it is cancelled", "its source is lost"])
@in_virtual_time
async def test_a_large_shard_waits_without_pulling_until_the_other_needs_no_more_tables(how):
    async with Target() as target:
        target.source.pull_ms = 200
        await target.copy(
            page(0, **LARGE), *map(table, range(1, 8)), table(8, end=Cursor(JOURNAL)), seconds=0.3
        )
        await target.copy(page(0, shard=2, **LARGE), shard=2, seconds=0.6)
        assert len(target.pulls(2)) == 1 and not target.installs(2)
        assert target.status(2)["copying"] == "waiting for its turn" and "copying" not in target.status(1)
        if how == "it stalls":
            target.source.unreachable_shards = {1}
        elif how == "it is cancelled":
            target.move(1, TWO, ONE)
        elif how == "its source is lost":
            target.apply(commands.empty(1, EPOCH))
        await asyncio.sleep(3.0)
        assert [each.install.announces_tables for each in target.installs(2)] == [True]
        assert "copying" not in target.status(2)


@in_virtual_time
async def test_a_small_shard_does_not_wait_for_the_tables_of_a_large_one():
    async with Target() as target:
        await target.copy(page(0, **LARGE))
        await target.copy(page(0, shard=2), page(1, shard=2), shard=2)
        assert len(target.installs(2)) == 2 and not any(pull.request.table_pages for pull in target.pulls(2))


# ---- The status


@in_virtual_time
async def test_the_progress_counts_the_bytes_of_a_table_before_compression():
    async with Target() as target:
        await target.copy(page(0, **LARGE), table(1, table_bytes=5000))
        assert target.status()["copied_bytes"] == len(page(0, **LARGE)) + 5000


@pytest.mark.parametrize(
    ("then", "has_rate"),
    [(page(MIN_RATE_CHUNKS), True), (not_ready(), False), (page(MIN_RATE_CHUNKS, **LARGE), False)],
    ids=["page", "stall", "tables"],
)
@in_virtual_time
async def test_the_rate_is_measured_anew_after_a_stall_and_when_tables_begin(then, has_rate):
    async with Target() as target:
        await target.copy(*pages(0, MIN_RATE_CHUNKS), then)
        assert bool(target.status()["bytes_per_second"]) == has_rate


@in_virtual_time
async def test_a_shard_shows_no_progress_from_the_moment_when_it_is_served():
    async with Target() as target:
        shown = []
        target.on_applied = lambda: shown.append((target.descriptor().state, "copied_bytes" in target.status()))
        await target.copy(page(0), changes(1, final=True))
        assert shown == [(State.PULLING, False), (State.PULLING, True), *[(State.SERVING, False)] * 2]
