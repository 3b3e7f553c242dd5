"""Compaction of a leader's log: it keeps what live followers still need, within limits."""

from itertools import pairwise

import pytest

from shardkv.raft.compaction import COMPACT_RETRY_SECONDS, LAGGING_RETENTION_FACTOR, compact_to, should_compact
from shardkv.raft.protocol.log import Log
from shardkv.raft.protocol.messages import Entry, EntryKind, Index
from shardkv.raft.protocol.progress import Mode, Progress
from tests.sim.raft.group import RaftWorld, in_world

UNIT = 1000  # The bytes of log after which the state is flushed.


def follower(match: int, mode: Mode = Mode.REPLICATE) -> Progress:
    return Progress(next_index=match + 1, match_index=match, mode=mode)


def sent_a_snapshot(index: int) -> Progress:
    peer = follower(0, Mode.PROBE)
    peer.become_snapshot(index)
    assert peer.begin_snapshot()
    return peer


def log_of(size: int) -> Log:
    """A log that begins after entry 20."""
    return Log(20, 1, [Entry(21, 1, EntryKind.COMMAND, bytes(size))])


def test_a_follower_that_is_a_little_behind_gets_its_entries_from_memory() -> None:
    assert compact_to(90, log_of(2 * UNIT), UNIT, [follower(70), follower(80)]) == 70
    assert compact_to(90, log_of(2 * UNIT), UNIT, [follower(95)]) == 90, (
        "only entries that are durable in the state are compacted"
    )


def test_the_log_in_memory_is_bounded() -> None:
    large = log_of(LAGGING_RETENTION_FACTOR * UNIT)
    assert compact_to(90, large, UNIT, [follower(70), sent_a_snapshot(50)]) == 90


def test_a_follower_that_is_dead_or_reads_the_backlog_does_not_block_compaction() -> None:
    assert compact_to(90, log_of(2 * UNIT), UNIT, [follower(30, Mode.PROBE), follower(10)]) == 90


def test_the_log_after_a_snapshot_is_needed_until_its_receiver_has_caught_up() -> None:
    """Otherwise, under load, the log would repeatedly be deleted before the snapshot has arrived."""
    peer, log = sent_a_snapshot(50), log_of(2 * UNIT)
    assert compact_to(90, log, UNIT, [peer]) == 50, "nothing was sent yet: the leader still reads its snapshot"
    peer.snapshot_opened(60)
    assert compact_to(90, log, UNIT, [peer]) == 60
    peer.snapshot_ended(60)
    peer.on_disconnect()
    assert compact_to(90, log, UNIT, [peer]) == 60, "a broken connection does not void the snapshot"
    peer.update_match(80)
    assert compact_to(90, log, UNIT, [peer]) == 80
    peer.update_match(95)
    peer.snapshot.on_caught_up()
    assert compact_to(99, log, UNIT, [peer]) == 99, "the follower has caught up, and gets no special treatment"


def test_a_failed_snapshot_does_not_block_compaction() -> None:
    peer = sent_a_snapshot(50)
    peer.snapshot_ended(0)
    assert compact_to(90, log_of(UNIT), UNIT, [peer]) == 90


def test_a_log_kept_for_followers_is_checked_again_after_growth_or_a_delay() -> None:
    assert not should_compact(UNIT, UNIT, 0, COMPACT_RETRY_SECONDS)
    assert should_compact(UNIT + 1, UNIT, 0, 0.0)
    assert not should_compact(3 * UNIT, UNIT, 3 * UNIT - 1, 0.0)
    assert should_compact(3 * UNIT, UNIT, 3 * UNIT - 1, COMPACT_RETRY_SECONDS)
    assert should_compact(3 * UNIT, UNIT, 2 * UNIT, 0.0)


@in_world(1, compact_bytes=4000)
async def test_a_log_kept_for_followers_does_not_flush_the_state_on_every_write(world: RaftWorld) -> None:
    machine, flushes = world.machine(await world.leader()), 0
    flush = machine.flush

    async def counted() -> Index:
        nonlocal flushes
        flushes += 1
        return await flush()

    machine.flush = counted  # type: ignore[method-assign]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("shardkv.raft.compaction.compact_to", lambda *_: 0)
        for n in range(100):
            await world.propose(f"{n:0100}")
        assert 5 < flushes < 10, "there is one flush for each quarter of `compact_bytes`"
    await world.propose("x" * 1000)
    await world.until(lambda: world.core(1).log.size_bytes < 4000)


@in_world(3, compact_bytes=4000)
async def test_replicas_flush_at_different_entries(world: RaftWorld) -> None:
    """If all flushed at once, no majority would have an idle disk, and all writes would stall."""
    first = dict[int, Index]()
    for id in world.replicas:
        machine = world.machine(id)

        def noted(id=id, machine=machine, flush=machine.flush):
            first.setdefault(id, machine.applied.index)
            return flush()

        machine.flush = noted  # type: ignore[method-assign]
    await world.leader()
    while len(first) < 3:
        await world.propose("x" * 100)
    entries = sorted(first.values())
    assert all(later - earlier > 1 for earlier, later in pairwise(entries)), (
        "the difference must exceed a follower's normal lag"
    )


@in_world(1, compact_bytes=1000)
async def test_a_long_log_is_compacted_in_steps(world: RaftWorld) -> None:
    """Compacting 600,000 entries at once would block the event loop for 140 ms."""
    replica, steps = world.replicas[await world.leader()], list[Index]()
    compact = replica.core.compact

    def noted(to: Index) -> None:
        steps.append(to)
        compact(to)

    replica.core.compact = noted  # type: ignore[method-assign]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("shardkv.raft.compaction.COMPACT_BATCH_ENTRIES", 4)
        for n in range(20):
            await world.propose(f"{n:0100}")
        await world.until(lambda: replica.core.log.base_index >= 8)
    assert steps[0] == 4
    assert all(0 < step - before <= 4 for before, step in zip([0, *steps], steps, strict=False))
