"""When a replica trims retained changes or compacts for disk space, and what it knows of the other disks."""

import asyncio
from math import inf
from types import SimpleNamespace

import pytest

from shardkv.raft.monitoring.disk_monitor import MAX_SPACE_POLL_SECONDS
from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.space import Space
from shardkv.server.reports.disks import DiskSurvey
from shardkv.server.space import DOWN_SECONDS, TRIM_RESERVES, TRIM_SECONDS, ChangeLogTrimmer, SpaceReclaimer
from shardkv.state import commands
from shardkv.state.change_log import MINUTE_MS
from shardkv.wire.calls import Unreachable, ok_reply
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.status import Members, ReplicaStatus, VolumeStatus
from tests.doubles import disk_space, replica_double
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import world_time

LOG_BYTES, RESERVE_BYTES = 1000, 100
TRIM, NO_OP = commands.trim_changes(LOG_BYTES // 2), commands.learn([])


def with_free_bytes(free_bytes):
    volume = VolumeStatus(id="a", total_bytes=10_000, reserve_bytes=RESERVE_BYTES)
    return ReplicaStatus(free_bytes=free_bytes, volume=volume)


ENOUGH, SHORT = (with_free_bytes(TRIM_RESERVES * RESERVE_BYTES - missing) for missing in (0, 1))
UNMONITORED, DOWN = ReplicaStatus(), None


class Leader(Dialer):
    """Replica 1 of three, with the status of each. It is its own dialer, and its proposals have no effect."""

    id, is_leader, has_space = 1, True, True
    membership = Membership(frozenset({1, 2, 3}))

    def __init__(self, own, *followers):
        self.disk_space = SimpleNamespace(status=own)
        self._statuses = dict(zip(("b:1", "c:1"), followers, strict=True))
        self.members = Members(voters={"1": "a:1", "2": "b:1", "3": "c:1"}, outgoing={})
        self.spawn = asyncio.ensure_future
        self.log = SimpleNamespace(size_bytes=LOG_BYTES, state=SimpleNamespace(minute_ms=0))
        self.trimmer = ChangeLogTrimmer(self, SimpleNamespace(change_log=self.log), self)
        self.clock_ms, self.proposals, self.calls = 0, [], []

    def now_ms(self):
        return self.clock_ms

    async def propose(self, command):
        self.proposals.append((world_time(), command))

    async def call(self, address, method, payload, timeout):
        self.calls.append(address)
        if self._statuses[address] is DOWN:
            raise Unreachable("it is down")
        return ok_reply(self._statuses[address].encode())

    async def run(self, seconds):
        self.trimmer.on_state_change()
        await asyncio.sleep(seconds)


@pytest.mark.parametrize(
    ("disks", "trimmed_at"),
    [
        ((SHORT, ENOUGH, ENOUGH), None),
        ((SHORT, UNMONITORED, UNMONITORED), None),
        ((SHORT, SHORT, ENOUGH), 0),
        ((ENOUGH, SHORT, SHORT), 0),
        ((SHORT, DOWN, ENOUGH), DOWN_SECONDS),
        ((ENOUGH, DOWN, DOWN), None),
    ],
)
@in_virtual_time
async def test_the_log_is_halved_only_when_short_disks_keep_a_quorum_from_writing(disks, trimmed_at):
    leader = Leader(*disks)
    await leader.run(DOWN_SECONDS + 2 * TRIM_SECONDS)
    assert leader.proposals[:1] == ([] if trimmed_at is None else [(trimmed_at, TRIM)])


@pytest.mark.parametrize(
    ("disks", "rejects_writes", "interval"),
    [((SHORT,) * 3, False, MAX_SPACE_POLL_SECONDS), ((UNMONITORED,) * 3, True, TRIM_SECONDS)],
)
@in_virtual_time
async def test_the_next_trim_waits_for_the_compaction_unless_writes_are_rejected(
    disks, rejects_writes, interval
):
    leader = Leader(*disks)
    leader.has_space = not rejects_writes
    await leader.run(1.5 * interval)
    assert leader.proposals == [(0, TRIM), (interval, TRIM)]


@pytest.mark.parametrize(
    ("clock_ms", "log_bytes", "seconds"), [(MINUTE_MS - 1, 1, 0.001), (MINUTE_MS, 1, 0), (MINUTE_MS, 0, inf)]
)
@in_virtual_time
async def test_a_no_op_is_due_as_soon_as_a_log_with_changes_is_a_minute_older(clock_ms, log_bytes, seconds):
    leader = Leader(ENOUGH, ENOUGH, ENOUGH)
    leader.clock_ms, leader.log.size_bytes = clock_ms, log_bytes
    assert leader.trimmer.wait_seconds() == seconds
    await leader.trimmer.log_time()
    assert leader.proposals == [(0, NO_OP)]


@pytest.mark.parametrize("reason", ["it is deposed", "the log is empty"])
@in_virtual_time
async def test_the_followers_are_polled_once_per_interval_and_only_while_a_trim_is_possible(reason):
    leader = Leader(ENOUGH, ENOUGH, ENOUGH)
    for _ in range(3):
        await leader.run(TRIM_SECONDS / 4)
    assert leader.calls == ["b:1", "c:1"]
    leader.is_leader, leader.log.size_bytes = (False, LOG_BYTES) if reason == "it is deposed" else (True, 0)
    await leader.run(5 * TRIM_SECONDS)
    assert len(leader.calls) == 2
    leader.is_leader, leader.log.size_bytes = True, LOG_BYTES
    await leader.run(TRIM_SECONDS / 4)
    assert len(leader.calls) == 4


@in_virtual_time
async def test_a_change_of_state_at_a_follower_starts_no_task():
    follower, tasks = Leader(SHORT, SHORT, SHORT), asyncio.all_tasks()
    follower.is_leader = False
    follower.trimmer.on_state_change()
    assert asyncio.all_tasks() == tasks


@pytest.mark.parametrize("unknown", [DOWN, UNMONITORED], ids=["down", "unmonitored"])
@in_virtual_time
async def test_a_load_report_has_the_disks_that_are_known(unknown):
    leader = Leader(with_free_bytes(1), unknown, with_free_bytes(3))
    survey = DiskSurvey(leader, leader)
    assert [disk.free_bytes for disk in survey.disks(0)] == [1]
    await asyncio.sleep(1)
    assert [disk.free_bytes for disk in survey.disks(1)] == [1, 3]


class Engine:
    """It has one range of deleted keys, until that is compacted."""

    def __init__(self):
        self.deleted, self._untaken = {(b"da", b"db")}, [(b"da", b"db")]

    def take_deleted(self, start, end):
        taken, self._untaken = self._untaken, []
        return taken

    async def free_space(self, step, free_bytes):
        self.deleted.remove(step)
        return True


@pytest.mark.parametrize(("space", "is_compacted"), [(Space.LOW, True), (Space.ENOUGH, False)])
@in_virtual_time
async def test_deleted_keys_are_compacted_at_once_only_while_the_disk_is_low(space, is_compacted):
    replica = replica_double(
        disk_space=disk_space(space, free_bytes=1000),
        is_disk_full=False,
        is_stopped=False,
        spawn=asyncio.ensure_future,
    )
    SpaceReclaimer(replica, engine := Engine()).start()
    await asyncio.sleep(1)
    assert bool(engine.deleted) != is_compacted
