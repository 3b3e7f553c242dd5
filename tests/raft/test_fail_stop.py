"""A replica that has stopped, on request or after a fault, ends all waiting calls and does nothing more."""

import asyncio
import errno
import weakref
from operator import attrgetter
from unittest import mock

import pytest

from shardkv.raft.errors import CorruptState, NotLeader, Stopped
from shardkv.raft.membership.incarnations import IncarnationTracker
from shardkv.raft.monitoring.readiness import ReplicaReadiness
from shardkv.raft.protocol.messages import Envelope, ReadIndex, ReadIndexReply
from shardkv.raft.replica import Hooks
from tests.raft.envelopes import HEARTBEAT
from tests.raft.protocol.bare import TICK
from tests.raft.scripted_replica import (
    Script,
    as_follower,
    as_leader,
    settle,
    snapshot_chunk,
    started,
)
from tests.sim.environment.disk import SimFile
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import Deadlock, virtual_loop


async def stop(script: Script) -> None:
    await script.replica.stop()


async def fail(script: Script) -> None:
    script.node.fail(OSError("the disk has failed"))


@pytest.mark.parametrize("end", [stop, fail])
@in_virtual_time
async def test_all_calls_and_tasks_end_with_the_replica(end):
    other_tasks = asyncio.all_tasks()
    async with as_leader(may_fail=True) as script:
        replica = script.replica
        calls = [await started(replica.propose(b"x")), await started(replica.read_barrier())]
        waiting = await started(replica.wait_until_current())
        await started(replica.wait_for_ready())
        await end(script)
        await settle()
        assert [type(call.exception()) for call in calls] == [Stopped, Stopped]
        assert waiting.result() is False
        assert (replica.waiting_proposals, replica.reads.waiting) == (0, 0)
        assert asyncio.all_tasks() == other_tasks
        assert replica.is_stalled
        assert b"has stopped" in await ReplicaReadiness(replica).handle()
        with pytest.raises(NotLeader):
            replica.check_leader()
        with pytest.raises(Stopped):
            replica.check_serving()
        with pytest.raises(Stopped):
            script.node.transfer_leadership(2)


@pytest.mark.parametrize("end", [stop, fail])
@in_virtual_time
async def test_a_read_that_has_its_read_index_ends_with_the_replica(end):
    async with as_follower(may_fail=True) as script:
        read = await started(script.replica.read_barrier())
        [request] = script.take(ReadIndex)
        await script.deliver(ReadIndexReply(request.seq, 1))
        await end(script)
        await settle()
        assert isinstance(read.exception(), Stopped)
        assert script.replica.reads.waiting == 0


@pytest.mark.parametrize("end", [stop, fail])
@pytest.mark.parametrize("is_write_issued", [False, True])
@in_virtual_time
async def test_work_that_was_pending_at_the_end_is_dropped(end, is_write_issued):
    async with as_follower(may_fail=True) as script:
        await script.append(1)
        script.receive(HEARTBEAT)
        script.receive(script.next_append(1, commit=1))
        if is_write_issued:
            await asyncio.sleep(0)
        script.sent.clear()
        await end(script)
        await script.deliver(HEARTBEAT)
        assert not script.sent
        assert not script.applied_indexes


@in_virtual_time
async def test_stopping_releases_the_log_the_state_machine_and_an_incomplete_snapshot():
    async with as_follower() as script:
        await script.deliver(snapshot_chunk(5, missing_bytes=1))
        script.machine.close = mock.Mock()
        with mock.patch.object(SimFile, "close") as close_file:
            await script.replica.stop()
        close_file.assert_called_once()
        script.machine.close.assert_called_once()
        assert script.node.snapshots.receiver.received is None


def test_a_stopped_replica_leaves_no_timer():
    async def stop_while_applying_is_paused():
        async with as_follower() as script:
            script.node.is_apply_awaited = lambda: False
            await script.append(1, commit=1)

    with virtual_loop() as loop:
        loop.run_until_complete(stop_while_applying_is_paused())
        stopped_at = loop.time()
        with pytest.raises(Deadlock):
            loop.run_forever()
        assert loop.time() == stopped_at


@in_virtual_time
async def test_a_finished_background_task_is_released():
    tasks = weakref.WeakSet()

    async def work():
        tasks.add(asyncio.current_task())

    async with as_follower() as script:
        script.node.spawn(work())
        await settle()
        assert not tasks


@in_virtual_time
async def test_only_the_first_fault_is_reported():
    faults = []
    async with as_follower(may_fail=True, hooks=Hooks(on_fault=faults.append)) as script:
        first = OSError("first")
        script.node.fail(first)
        script.node.fail(OSError("second"))
        assert faults == [first]


@in_virtual_time
async def test_hooks_are_attached_once_and_get_an_earlier_fault():
    async with as_follower(may_fail=True) as script:
        faults, error = [], OSError("early")
        script.node.fail(error)
        script.replica.attach(Hooks(on_fault=faults.append))
        assert faults == [error]
        with pytest.raises(AssertionError, match="only once"):
            script.replica.attach(Hooks())


@in_virtual_time
async def test_an_error_after_stopping_is_no_fault():
    async with as_follower() as script:
        await stop(script)
        await fail(script)
        assert script.node.fault is None


@pytest.mark.parametrize(
    ("part", "method", "further_entries"),
    [
        ("core", "step", 0),
        ("machine", "apply", 0),
        ("machine", "apply", 1),
        ("machine", "flush", 0),
        ("node.writer", "before_append", 1),
    ],
)
@in_virtual_time
async def test_an_unexpected_error_in_any_part_stops_the_replica(part, method, further_entries):
    async with as_follower(may_fail=True, compact_bytes=1) as script:
        await script.append(1)
        error = RuntimeError("a bug")
        with mock.patch.object(attrgetter(part)(script), method, side_effect=error):
            await script.append(further_entries, commit=1)
        assert script.node.fault is error


@in_virtual_time
async def test_a_callers_mistake_does_not_stop_the_replica():
    async with as_leader() as script:
        with pytest.raises(ValueError, match="cannot lead"):
            script.node.transfer_leadership(9)
        await script.depose()
        with pytest.raises(NotLeader):
            script.node.transfer_leadership(2)


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (CorruptState("state", "a bit flipped"), "is corrupt"),
        (OSError(errno.EIO, "Input/output error"), "disk may have failed"),
        (OSError(errno.EMFILE, "Too many open files"), "stopped: Too many open files. Raise the limit"),
    ],
)
@in_virtual_time
async def test_a_failed_read_of_the_state_stops_the_replica(error, reason):
    async with as_follower(may_fail=True) as script:
        with pytest.raises(Stopped, match=reason), script.replica.guard_read():
            raise error
        assert script.node.fault is error
        with pytest.raises(Stopped), script.replica.guard_read():
            pytest.fail("the state must not be read again")


@in_virtual_time
async def test_an_excluded_replica_rejects_calls_and_sends_no_receipts():
    async with as_follower(disks=IncarnationTracker(1, 11), tick_seconds=TICK) as script:
        await asyncio.sleep(0.3)  # A heartbeat is overdue, so arriving bytes would get a receipt.
        script.node.receive([Envelope(2, 1, 1, HEARTBEAT, 22, to_incarnation=99)])
        with pytest.raises(Stopped, match="excluded"):
            await script.replica.propose(b"x")
        with pytest.raises(Stopped, match="excluded"):
            await script.replica.read_barrier()
        script.node.report_arriving(2, 1)
        await asyncio.sleep(3.0)
        assert not script.sent
