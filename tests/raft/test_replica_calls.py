"""How proposals and read barriers end, and when a follower sends its clients elsewhere."""

import asyncio

import pytest

from shardkv.raft.errors import Busy, EntryOverwritten, NotLeader, OutcomeUnknown, Stopped
from shardkv.raft.monitoring.stall import STALL_SECONDS, StallDetector
from shardkv.raft.protocol.messages import AppendEntries, Entry, EntryKind, ReadIndex, ReadIndexReply
from shardkv.raft.protocol.ready import Options
from shardkv.raft.protocol.space import Space
from shardkv.raft.replica import MAX_APPLY_LAG_ENTRIES, CommandEncoder, Hooks
from tests.doubles import double_of
from tests.raft.envelopes import HEARTBEAT
from tests.raft.protocol.bare import TICK, Core
from tests.raft.scripted_replica import (
    Script,
    as_follower,
    as_leader,
    settle,
    snapshot_chunk,
    started,
    without_leader,
)
from tests.sim.environment.virtual_time import in_virtual_time

# ---- Proposals


@pytest.mark.parametrize("is_committed", [True, False])
@in_virtual_time
async def test_a_cancelled_proposal_does_not_affect_the_next(is_committed):
    async with as_leader(replying=()) as script:
        cancelled = await started(script.replica.propose(b"first"))
        waiting = await started(script.replica.propose(b"second"))
        cancelled.cancel()
        if is_committed:
            await script.acknowledge(2)
            assert waiting.result() == b"2"
        else:
            await script.depose()
            assert isinstance(waiting.exception(), OutcomeUnknown)
        assert script.replica.waiting_proposals == 0


@in_virtual_time
async def test_a_proposal_never_gets_the_reply_to_another_leaders_entry():
    async with as_leader() as script:
        proposal = await started(script.replica.propose(b"x"))
        script.replica.apply([Entry(2, script.replica.term + 1, EntryKind.NOOP, b"")])
        await settle()
        assert isinstance(proposal.exception(), EntryOverwritten)


@in_virtual_time
async def test_an_encoder_extends_each_command_and_learns_whether_it_entered_the_log():
    indexes = []
    encoder = double_of(
        CommandEncoder, encode=lambda head, command: (head, b"+", command), proposed=indexes.append
    )
    async with as_leader(hooks=Hooks(encoder)) as script:
        await started(script.replica.propose(b"command", head=b"head"))
        await script.acknowledge(2)
        await script.depose()
        with pytest.raises(NotLeader):
            await script.replica.propose(b"rejected")
        assert script.machine.values == ["head+command"]
        assert indexes == [2, None]


# ---- Read barriers


async def grant_read_index(script: Script, index: int) -> None:
    request = script.take(ReadIndex)[-1]
    await script.deliver(ReadIndexReply(request.seq, index))


async def read_at(script: Script, index: int) -> asyncio.Task:
    """Begin a read at a follower, and give it this read index."""
    read = await started(script.replica.read_barrier())
    await grant_read_index(script, index)
    return read


@in_virtual_time
async def test_reads_share_a_request_only_until_it_is_sent():
    async with as_follower() as script:
        cancelled = asyncio.create_task(script.replica.read_barrier())
        sharing = await started(script.replica.read_barrier())
        later = await started(script.replica.read_barrier())
        assert script.replica.reads.waiting == 2
        cancelled.cancel()
        await grant_read_index(script, 0)
        assert sharing.result() is None
        assert not later.done()
        await script.depose()
        assert isinstance(later.exception(), NotLeader)


@in_virtual_time
async def test_a_read_waits_until_entries_or_a_snapshot_reach_its_index():
    async with as_follower() as script:
        first = await read_at(script, 1)
        second = await read_at(script, 2)
        await script.append(1, commit=1)
        assert first.result() is None
        assert not second.done()
        assert script.replica.reads.waiting == 1
        await script.deliver(snapshot_chunk(2))
        assert second.result() is None


@pytest.mark.parametrize(
    ("space", "index", "fails"), [(Space.LOW, 1, False), (Space.LOW, 2, True), (Space.ENOUGH, 2, False)]
)
@in_virtual_time
async def test_a_follower_that_is_low_on_space_does_not_wait_for_entries_that_it_lacks(space, index, fails):
    async with as_follower() as script:
        await script.append(1)
        script.node.disk_space.update(space, 1)
        read = await read_at(script, index)
        await script.append(1, commit=2)
        assert isinstance(read.exception(), NotLeader) == fails


@in_virtual_time
async def test_the_reads_that_wait_for_entries_are_bounded():
    async with as_follower(core=Options(max_waiting_reads=2)) as script:
        for _ in range(2):
            assert not script.replica.is_behind
            await read_at(script, 1)
        assert script.replica.is_behind
        with pytest.raises(Busy):
            await script.replica.read_barrier()
        await script.append(1, commit=1)
        assert not script.replica.is_behind


@in_virtual_time
async def test_waiting_until_current_outlasts_an_election():
    async with without_leader() as script:
        waiting = await started(script.replica.wait_until_current())
        await script.deliver(HEARTBEAT, term=1)
        assert not waiting.done()
        await grant_read_index(script, 0)
        assert waiting.result() is True


# ---- Followers that cannot serve


@pytest.mark.parametrize("has_read_index", [False, True])
@in_virtual_time
async def test_a_stalled_follower_fails_its_reads_until_it_makes_progress(has_read_index):
    async with as_follower() as script:
        await script.append(0, commit=1)
        read = await started(script.replica.read_barrier())
        if has_read_index:
            await grant_read_index(script, 1)
        await asyncio.sleep(STALL_SECONDS)
        script.replica.on_tick()
        await settle()
        assert isinstance(read.exception(), NotLeader)
        assert script.replica.is_behind
        with pytest.raises(NotLeader):
            await script.replica.read_barrier()
        assert script.replica.reads.waiting == (0 if has_read_index else 1)
        await script.append(1, commit=1)
        if not has_read_index:
            await grant_read_index(script, 1)
        assert not script.replica.is_stalled


@in_virtual_time
async def test_a_stalled_follower_that_has_stopped_says_so():
    async with as_follower() as script:
        await script.append(0, commit=1)
        await asyncio.sleep(STALL_SECONDS)
        script.replica.on_tick()
    with pytest.raises(Stopped):
        await script.replica.read_barrier()


@in_virtual_time
async def test_a_replica_is_stalled_until_it_has_a_leader():
    async with without_leader() as script:
        assert script.replica.is_stalled
        await script.deliver(HEARTBEAT, term=1)
        assert not script.replica.is_stalled


@in_virtual_time
async def test_a_follower_is_behind_beyond_a_fixed_lag_and_a_leader_never():
    async with as_follower() as script:
        await script.append(0, commit=MAX_APPLY_LAG_ENTRIES)
        assert not script.replica.is_behind
        await script.append(0, commit=MAX_APPLY_LAG_ENTRIES + 1)
        assert script.replica.is_behind
        await script.win()
        assert not script.replica.is_behind


@in_virtual_time
async def test_a_follower_with_a_stalled_disk_is_behind():
    async with as_follower(tick_seconds=TICK) as script:
        script.disk.faults.hang = True
        await script.append(1)
        for _ in range(Options().election_ticks):
            await asyncio.sleep(TICK)
            await script.deliver(HEARTBEAT)
        assert script.replica.is_behind
        assert not script.replica.is_stalled


@pytest.mark.parametrize(
    ("has_slow_syncs", "commit", "leads", "is_slow"),
    [(True, 2, False, True), (False, 2, False, False), (True, 1, False, False), (True, 9, True, False)],
)
@in_virtual_time
async def test_a_follower_is_slow_while_committed_entries_wait_for_slow_syncs(
    has_slow_syncs, commit, leads, is_slow
):
    async with as_follower() as script:
        await script.append(1, commit)
        if leads:
            await script.win()
        script.node.pace.has_slow_syncs = has_slow_syncs
        assert script.replica.is_slow_follower == is_slow


def stalls_from(began: float, detector: StallDetector, core: Core, applied: int) -> list[bool]:
    """Whether the follower is stalled at this time, just before the threshold, and at the threshold."""
    stalls = []
    for share in (0, 0.99, 1):
        detector.update(core, applied, began + share * STALL_SECONDS)
        stalls.append(detector.is_stalled)
    return stalls


def test_each_committed_entry_gets_the_same_time_before_a_stall():
    core = Core()
    detector = StallDetector()
    core.deliver(2, AppendEntries(0, 0, (), leader_commit=2, read_seq=0), term=1)
    assert stalls_from(10, detector, core, applied=0) == [False, False, True]
    assert stalls_from(20, detector, core, applied=1) == [False, False, True]
    assert stalls_from(30, detector, core, applied=2) == [False, False, False]


def test_each_read_request_gets_the_same_time_before_a_stall():
    core = Core()
    detector = StallDetector()
    core.deliver(2, HEARTBEAT, term=1)
    for began in (10, 20):
        core.read(began, began)
        assert stalls_from(began, detector, core, applied=0) == [False, False, True]
        core.deliver(2, ReadIndexReply(core.work()[-1].message.seq, 0))
    assert stalls_from(30, detector, core, applied=0) == [False, False, False]
