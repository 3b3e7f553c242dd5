"""The driver's part of a snapshot: when a stream ends, what fits on the disk, and when it is acknowledged."""

import asyncio
from dataclasses import replace

import pytest

from shardkv.raft.catch_up.snapshot import RECEIVE_TIMEOUT_SECONDS, StreamOptions
from shardkv.raft.errors import CorruptState, NotLeader
from shardkv.raft.integrity.corruption import CorruptionHistory
from shardkv.raft.machine import STATE_FILE
from shardkv.raft.monitoring.status import corruption_status, raft_status
from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.messages import AppendReply, InstallSnapshot, InstallSnapshotReply
from shardkv.raft.protocol.space import Space
from shardkv.raft.wal import Wal
from tests.raft.held_entries import hold_next_entries
from tests.raft.scripted_replica import (
    MEMBERS,
    WALL_MS,
    Script,
    as_follower,
    as_leader,
    hold_calls,
    settle,
    snapshot_chunk,
    without_leader,
)
from tests.sim.environment.disk import SimDisk
from tests.sim.environment.virtual_time import in_virtual_time

RECEIPT = AppendReply(True, 0, 0, is_receipt=True)


# ---- Sending


async def request_snapshot(script: Script) -> None:
    await script.acknowledge(3, state_lost=True)


@in_virtual_time
async def test_the_status_shows_a_snapshot_until_it_is_installed():
    async with as_leader() as script:
        await request_snapshot(script)
        [chunk] = script.take(InstallSnapshot, 3)
        shown = raft_status(script.replica).catching_up["3"]
        assert (shown.is_sending, shown.sent_bytes, shown.snapshot_bytes) == (True, 0, chunk.total)
        done = InstallSnapshotReply(chunk.last_index, 0, chunk.total, True, chunk.stream)
        for _ in range(2):  # The network duplicates the reply.
            await script.deliver(done, sender=3)
        assert len(script.node.snapshots.senders) == 0
        assert not raft_status(script.replica).catching_up


@pytest.mark.parametrize("cause", ["unreachable", "removed", "deposed"])
@in_virtual_time
async def test_a_stream_ends_as_soon_as_it_is_useless(cause):
    members = replace(MEMBERS, voters=frozenset({1, 2}), learners=frozenset({3}))
    async with as_leader(members=members) as script:
        await request_snapshot(script)
        await script.commit()
        assert len(script.node.snapshots.senders) == 1
        if cause == "unreachable":
            script.node.report_unreachable(3)
        elif cause == "removed":
            script.node.change_membership(members.without({3}))
        else:
            await script.depose()
        await settle()
        assert len(script.node.snapshots.senders) == 0


@in_virtual_time
async def test_a_receipt_postpones_the_retransmission_of_a_chunk():
    async with as_leader() as script:
        await request_snapshot(script)
        for _ in range(2):
            await asyncio.sleep(0.75 * StreamOptions().reply_timeout_seconds)
            await script.deliver(RECEIPT, sender=3)
        assert len(script.take(InstallSnapshot, 3)) == 1


@pytest.mark.parametrize("leads_again", [False, True])
@in_virtual_time
async def test_a_snapshot_that_opens_slowly_is_sent_once_and_only_by_a_leader(monkeypatch, leads_again):
    async with as_leader() as script:
        opening = hold_calls(monkeypatch, script.machine, "open_snapshot")
        await request_snapshot(script)
        await script.deliver(RECEIPT, sender=3)
        await script.depose()
        if leads_again:
            await script.win()
            await request_snapshot(script)
        opening.release()
        opening.release()
        await settle()
        assert len(script.take(InstallSnapshot, 3)) == (1 if leads_again else 0)


@in_virtual_time
async def test_a_follower_gets_a_new_snapshot_in_a_later_leadership():
    async with as_leader() as script:
        await request_snapshot(script)
        await script.depose()
        await script.win()
        await request_snapshot(script)
        assert [chunk.last_index for chunk in script.take(InstallSnapshot, 3)] == [1, 2]
        assert script.progress(3).awaited_index == 2


# ---- Receiving


def acknowledged_snapshots(script: Script) -> list[int]:
    return [reply.last_index for reply in script.take(InstallSnapshotReply) if reply.done]


@in_virtual_time
async def test_a_snapshot_is_acknowledged_only_once_the_log_on_disk_begins_after_it(monkeypatch):
    async with as_follower() as script:
        new_bases = hold_calls(monkeypatch, Wal, "set_base")
        await script.append(1, commit=1)
        script.node.compact(await script.machine.flush())
        await script.deliver(snapshot_chunk(5))
        assert script.machine.applied.index == 5
        for expected in ([], [5]):  # The base of the compaction comes first.
            new_bases.release()
            await settle()
            assert acknowledged_snapshots(script) == expected


@in_virtual_time
async def test_a_snapshot_that_the_log_has_overtaken_is_acknowledged_only_once_that_is_durable(monkeypatch):
    async with as_follower() as script:
        appends = hold_calls(monkeypatch, Wal, "append")
        await script.append(5, commit=5)
        await script.deliver(snapshot_chunk(5))
        assert acknowledged_snapshots(script) == []
        appends.release()
        await settle()
        await script.deliver(snapshot_chunk(5))
        assert acknowledged_snapshots(script) == [5]


@in_virtual_time
async def test_a_burst_of_chunks_is_partly_dropped():
    async with as_follower() as script:
        for _ in range(40):
            script.receive(snapshot_chunk(5, missing_bytes=1))
        await settle()
        assert 0 < len(script.take(InstallSnapshotReply)) < 40


@in_virtual_time
async def test_a_late_chunk_of_a_replaced_stream_gets_no_reply():
    async with as_follower() as script:
        for index in (5, 6, 5):
            await script.deliver(snapshot_chunk(index, missing_bytes=1))
        assert [envelope.message.last_index for envelope in script.sent] == [5, 6]


@in_virtual_time
async def test_an_incomplete_snapshot_is_dropped_when_no_more_chunks_arrive():
    async with as_follower() as script:
        await script.deliver(snapshot_chunk(5, missing_bytes=1))
        await asyncio.sleep(RECEIVE_TIMEOUT_SECONDS - 1)
        assert script.node.snapshots.receiver.received is not None
        await asyncio.sleep(1)
        assert script.node.snapshots.receiver.received is None


@pytest.mark.parametrize(("left_bytes", "fits"), [(1100, True), (1099, False)])
@in_virtual_time
async def test_a_snapshot_must_not_make_the_disk_full(left_bytes, fits):
    """With a reserve of 4000 bytes, a disk stops being FULL at 1100 free bytes."""
    async with as_follower() as script:
        chunk = snapshot_chunk(5)
        script.node.disk_space.update(Space.LOW, chunk.total + left_bytes)
        script.node.disk_space.spare_bytes = script.node.disk_space.free_bytes - 4000
        await script.deliver(chunk)
        assert acknowledged_snapshots(script) == ([5] if fits else [])
        assert ("must stay free" in raft_status(script.replica).snapshot_rejection) != fits


@in_virtual_time
async def test_a_snapshot_replaces_the_entries_that_wait_to_be_applied():
    async with as_follower() as script:
        loading = hold_next_entries(script.replica)
        await script.append(2, commit=2)
        await script.deliver(snapshot_chunk(5))
        loading.set_result(None)
        await script.append(1, commit=6)
        assert script.applied_indexes == [6]


# ---- Restarts and repairs


async def disk_with_snapshot() -> SimDisk:
    async with as_follower() as script:
        await script.deliver(snapshot_chunk(5))
    return script.disk


@in_virtual_time
async def test_a_restart_completes_an_installation_that_reached_only_the_state():
    async with as_follower() as script:
        await script.append(2)
    script.disk.put(STATE_FILE, snapshot_chunk(5, term=3).data)
    async with without_leader(script.disk) as restarted:
        assert restarted.replica.term == 3
        await restarted.append(1)
    async with without_leader(script.disk) as restarted:
        assert [entry.index for entry in restarted.replica.stored_entries()] == [6]


@in_virtual_time
async def test_a_state_that_ends_before_the_log_is_corrupt():
    disk = await disk_with_snapshot()
    disk.put(STATE_FILE, snapshot_chunk(4).data)
    with pytest.raises(CorruptState, match="ends at entry 4"):
        await Script(disk).open()


@in_virtual_time
async def test_a_lost_state_needs_no_snapshot_if_the_log_is_complete():
    async with as_follower(state_lost=True) as script:
        assert not script.replica.state_lost


@in_virtual_time
async def test_a_replica_without_its_state_serves_again_after_the_first_snapshot():
    async with as_follower(disk=await disk_with_snapshot(), state_lost=True) as script:
        with pytest.raises(NotLeader):
            script.replica.check_serving()
        await script.deliver(snapshot_chunk(6))
        script.replica.check_serving()
        await script.deliver(snapshot_chunk(7))
        script.on_repaired.assert_awaited_once_with(2)


@in_virtual_time
async def test_a_state_that_is_missing_without_a_recorded_corruption_is_an_error():
    disk = await disk_with_snapshot()
    await disk.open().remove([STATE_FILE])
    with pytest.raises(CorruptState, match="ends at entry 0"):
        await Script(disk).open()


async def record_corruption(script: Script) -> None:
    assert corruption_status(script.replica) is None
    script.replica.corruption_history = CorruptionHistory(script.replica.directory)
    assert corruption_status(script.replica) is None
    await script.replica.corruption_history.record_found(CorruptState(STATE_FILE, "a bit flipped"), WALL_MS)


@pytest.mark.parametrize(("state_lost", "progress"), [(True, (2, 25)), (False, (0, None))])
@in_virtual_time
async def test_a_snapshot_is_shown_as_a_repair_only_while_the_state_is_lost(state_lost, progress):
    async with as_follower(disk=await disk_with_snapshot(), state_lost=state_lost) as script:
        await record_corruption(script)
        await script.deliver(snapshot_chunk(6, missing_bytes=3 * snapshot_chunk(6).total))
        report = corruption_status(script.replica)
        assert (report.state_lost, report.leader, report.alone) == (state_lost, 2, False)
        assert (report.repairing_from, report.percent) == progress


@in_virtual_time
async def test_the_status_says_why_a_repair_was_rejected():
    async with as_follower(disk=await disk_with_snapshot(), state_lost=True) as script:
        await record_corruption(script)
        script.node.disk_space.spare_bytes = 0
        await script.deliver(snapshot_chunk(6))
        assert "must stay free" in corruption_status(script.replica).refused
        script.node.disk_space.spare_bytes = None
        await script.deliver(snapshot_chunk(6))
        assert not corruption_status(script.replica).refused


@in_virtual_time
async def test_the_status_says_that_a_single_replica_has_nobody_to_repair_it():
    alone = Membership.of({1: "n1:1"})
    async with without_leader(await disk_with_snapshot(), members=alone, state_lost=True) as script:
        await record_corruption(script)
        assert corruption_status(script.replica).alone
