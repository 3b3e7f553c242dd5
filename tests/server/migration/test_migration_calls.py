"""What a group replies to the other group of a migration, and how it treats calls meant for a third one."""

import asyncio
from types import SimpleNamespace

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.raft.catch_up.retention import RetentionLeases
from shardkv.raft.errors import Busy, RaftError
from shardkv.server.migration import source
from shardkv.server.migration.options import DEFAULT_OPTIONS
from shardkv.server.migration.service import MigrationService
from shardkv.shardctrler.shard_map import Change, Move
from shardkv.state import commands
from shardkv.state.ownership import DATA, JOURNAL, Cursor, RestoreLock, State
from shardkv.wire.calls import Code, parse_reply
from shardkv.wire.kv.features import MIN_LEVEL
from tests.doubles import replica_double
from tests.server.migration.migration_sources import request_from
from tests.server.migration.scripted_migration import Target, changes, not_ready
from tests.sim.environment.virtual_time import in_virtual_time
from tests.state.expiring_group import Group
from tests.state.one_machine import LOST, ONE, TWO, learn
from tests.state.source_group import Source

EPOCH = LOST.num
RETURNED = Change(3, moves=(Move(1, b"", b"", TWO, ONE),))

# A group cannot tell whether a later join of its id is its own until it has tried to register that join.
for_each_addressee = pytest.mark.parametrize(
    ("addressee", "is_this_group", "is_other_group"),
    [
        pytest.param({}, True, False, id="this group"),
        pytest.param({"joined": 9}, False, False, id="an unclaimed join of its id"),
        pytest.param({"gid": 9}, False, True, id="another id"),
    ],
)


def service_for(machine, tasks=None, **replica_members):
    backlog = SimpleNamespace(leases=RetentionLeases())
    replica = replica_double(
        wall_ms=lambda: 0,
        backlog=backlog,
        last_log_index=lambda: 0,
        unapplied_commands=list,
        machine=machine,
        **replica_members,
    )
    return MigrationService(replica, machine, tasks, DEFAULT_OPTIONS)


# ---- Pulls that get no chunk


def pull(group, **fields):
    return source.pull(group.machine, request_from(Cursor(DATA), **fields), DEFAULT_OPTIONS)


@for_each_addressee
def test_only_the_requested_source_reports_that_a_migration_has_ended(addressee, is_this_group, is_other_group):
    """A target may delete its copy after this reply, while its real source still waits for it."""
    group = Source()
    group.apply([learn(RETURNED), commands.take_back_unfrozen(1, EPOCH)])
    assert pull(group, **addressee) == pb.PullReply(ended=is_this_group, other_group=is_other_group)


@for_each_addressee
def test_only_the_requested_source_sends_a_chunk(addressee, is_this_group, is_other_group):
    reply = pull(Source(), **addressee)
    assert reply.ready == is_this_group
    assert reply.other_group == is_other_group


@pytest.mark.parametrize("unknown", [{"epoch": EPOCH + 1}, {"shard": 9}], ids=str)
def test_a_migration_that_the_source_has_not_learned_is_neither_ready_nor_ended(unknown):
    group = Source()
    group.apply([commands.begin(7)])
    assert pull(group, **unknown) == pb.PullReply(incarnation=7)


def test_a_source_reports_the_restore_that_delays_a_migration():
    group = Group()
    group.machine.ownership.descriptors[1].restore_lock = RestoreLock("run", "backup", 1)
    group.do(learn(LOST))
    reply = pull(group, level=group.machine.level)
    assert reply.restoring and not reply.ready


def test_a_migration_has_a_target_until_the_source_releases_the_shard():
    group, request = Source(), request_from(Cursor(DATA))
    assert source.target_gid(group.machine, request) == TWO.gid
    group.apply([commands.freeze(1, EPOCH)])
    assert source.target_gid(group.machine, request) == TWO.gid
    group.apply([commands.release(1, EPOCH)])
    assert source.target_gid(group.machine, request) is None
    assert not pull(group).ready


# ---- The pull that freezes the shard

LAST_PULL = request_from(Cursor(JOURNAL)).SerializeToString()


@in_virtual_time
async def test_a_follower_redirects_only_the_pulls_of_the_journal():
    group = Source()
    group.apply([commands.raise_level(MIN_LEVEL)])
    service = service_for(group.machine, is_leader=False, leader_address="a:2")
    code, _ = parse_reply(await service.pull(request_from(Cursor(DATA)).SerializeToString()))
    assert code is Code.OK
    assert parse_reply(await service.pull(LAST_PULL)) == (Code.NOT_LEADER, b"a:2")


@pytest.mark.parametrize("excess_bytes", [0, 1])
@in_virtual_time
async def test_a_source_freezes_only_if_the_writes_in_its_log_are_small(excess_bytes, monkeypatch):
    group = Source()

    async def propose(command):
        group.apply([command])

    in_flight = DEFAULT_OPTIONS.freeze_bytes + excess_bytes
    monkeypatch.setattr("shardkv.server.migration.service.cost_in_flight", lambda *_: in_flight)
    _, body = parse_reply(await service_for(group.machine, propose=propose).pull(LAST_PULL))
    assert pb.PullReply.FromString(body).frozen == (not excess_bytes)


@in_virtual_time
async def test_concurrent_pulls_share_one_freeze_even_if_the_first_is_cancelled():
    group, proposed = Source(), []

    async def propose(command):
        proposed.append(command)
        await asyncio.sleep(1.0)
        group.apply([command])

    service = service_for(group.machine, propose=propose)
    first, second = (asyncio.create_task(service.pull(LAST_PULL)) for _ in range(2))
    await asyncio.sleep(0.5)
    first.cancel()
    _, body = parse_reply(await second)
    assert pb.PullReply.FromString(body).final
    assert proposed == [commands.freeze(1, EPOCH)]


@in_virtual_time
async def test_the_next_pull_repeats_a_freeze_that_failed():
    group, errors = Source(), [Busy("the log is full")]

    async def propose(command):
        if errors:
            raise errors.pop()
        group.apply([command])

    service = service_for(group.machine, propose=propose)
    with pytest.raises(Busy):
        await service.pull(LAST_PULL)
    await service.pull(LAST_PULL)
    assert group.machine.ownership.descriptors[1].state is State.FROZEN


# ---- The source's polls of the target


async def poll(target, **fields):
    request = pb.ServesRequest(**{"shard": 1, "epoch": EPOCH, "gid": TWO.gid, "joined": TWO.joined} | fields)
    _, body = parse_reply(await service_for(target.machine, target.tasks).serves(request.SerializeToString()))
    reply = pb.ServesReply.FromString(body)
    assert reply.log_time_ms == target.machine.wall_ms > 0
    reply.ClearField("log_time_ms")
    return reply


@for_each_addressee
@in_virtual_time
async def test_only_the_requested_target_confirms_that_it_serves(addressee, is_this_group, is_other_group):
    async with Target() as target:
        assert not (await poll(target, **addressee)).yes
        await target.copy(changes(1, final=True))
        expected = pb.ServesReply(yes=is_this_group, other_group=is_other_group, incarnation=7)
        assert await poll(target, **addressee) == expected


@for_each_addressee
@in_virtual_time
async def test_only_the_requested_target_reports_a_new_attempt(addressee, is_this_group, is_other_group):
    async with Target() as target:
        await target.copy()
        target.apply(commands.abandon(1, EPOCH, 0))
        expected = pb.ServesReply(attempt=int(is_this_group), other_group=is_other_group, incarnation=7)
        assert await poll(target, **addressee) == expected


@for_each_addressee
@in_virtual_time
async def test_only_the_requested_target_reports_that_it_gave_up(addressee, is_this_group, is_other_group):
    async with Target() as target:
        target.move(1, ONE, TWO)
        target.move(1, TWO, ONE)
        await asyncio.sleep(1.0)
        expected = pb.ServesReply(given_up=is_this_group, other_group=is_other_group, incarnation=7)
        assert await poll(target, **addressee) == expected


@pytest.mark.parametrize(
    ("fields", "overdue_seconds", "abandons"),
    [
        pytest.param({}, 0.1, True, id="stalled"),
        pytest.param({}, -0.1, False, id="briefly stalled"),
        pytest.param({"frozen": False}, 0.1, False, id="not frozen"),
        pytest.param({"joined": 9}, 0.1, False, id="another join"),
        pytest.param({"attempt": 1}, 0.1, False, id="another attempt"),
        pytest.param({"epoch": 1}, 0.1, False, id="another migration"),
        pytest.param({"shard": 9}, 0.1, False, id="an unknown shard"),
    ],
)
@in_virtual_time
async def test_a_target_abandons_a_stalled_attempt_if_its_source_is_frozen(fields, overdue_seconds, abandons):
    async with Target() as target:
        await target.copy(not_ready(), seconds=DEFAULT_OPTIONS.abandon_seconds + overdue_seconds)
        await poll(target, **{"frozen": True} | fields)
        await asyncio.sleep(1.0)
        assert target.other_commands() == [commands.abandon(1, EPOCH, 0)] * abandons


@in_virtual_time
async def test_a_migration_stays_stuck_while_one_attempt_after_another_is_abandoned():
    async with Target() as target:
        await target.copy(not_ready(), seconds=DEFAULT_OPTIONS.stuck_seconds)
        for attempt in range(2):
            await poll(target, frozen=True, attempt=attempt)
            await asyncio.sleep(1.0)
        assert target.descriptor().attempt == 2
        assert target.status()["reason"] == "not_learned"


@in_virtual_time
async def test_a_replica_that_cannot_serve_rejects_a_poll():
    service = service_for(Source().machine, check_serving=RaftError("the replica has stopped"))
    with pytest.raises(RaftError):
        await service.serves(b"")


@in_virtual_time
async def test_a_stopped_service_leaves_no_leader_task_running():
    before = asyncio.all_tasks()
    async with Target() as target:
        await target.copy()
        await service_for(target.machine, target.tasks).stop()
        assert asyncio.all_tasks() == before
