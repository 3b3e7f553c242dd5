"""The leader tasks that release outgoing shards, follow the shard map, and copy session entries."""

import asyncio
import logging
from contextlib import asynccontextmanager
from dataclasses import replace
from unittest import mock

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.raft.errors import Busy
from shardkv.server.migration.options import MigrationOptions
from shardkv.shardctrler.client import AdminRefused
from shardkv.shardctrler.rejections import RejectionCode
from shardkv.shardctrler.shard_map import Change, Split
from shardkv.shardctrler.shardctrler_pb2 import AdminReply
from shardkv.state import commands, deduplication
from shardkv.state.ownership import State
from shardkv.wire.kv import frames
from tests.doubles import controller_double
from tests.server.migration.scripted_migration import COMMIT_MS, PULL_MS, Target, changes, not_ready
from tests.sim.environment.virtual_time import in_virtual_time
from tests.state.one_machine import ONE, TWO, learn

OPTIONS = MigrationOptions(stuck_seconds=0.001, lost_poll_seconds=0.1)  # A stall shows in the status at once.
EPOCH = 3  # The configuration in which the shard moves out.
TAKEN_BACK = [commands.take_back(1, EPOCH), commands.ended(1, EPOCH)]  # The second proves the first's commit.
MAX_RETRIES = 15  # The backoff allows at most this many in the first second.

# ---- Outgoing shards


@asynccontextmanager
async def source_leader(reply, is_frozen=True):
    """A leader whose shard migrates to a group that sends this reply to each poll, or is down if it is None."""

    async def serves(*_):
        await asyncio.sleep(PULL_MS / 1000)
        return None if reply is None else reply.SerializeToString()

    async with Target(OPTIONS) as leader:
        await leader.copy(changes(1, final=True))
        leader.proposals.clear()
        leader.source.call = mock.AsyncMock(side_effect=serves)
        leader.move(1, TWO, ONE)
        if is_frozen:
            leader.apply(commands.freeze(1, EPOCH))
        yield leader


@pytest.mark.parametrize(
    ("reply", "is_returning", "expected"),
    [
        pytest.param(pb.ServesReply(yes=True), False, [commands.release(1, EPOCH)], id="it serves"),
        pytest.param(pb.ServesReply(attempt=1), False, [commands.thaw(1, EPOCH, 1)], id="it starts over"),
        pytest.param(pb.ServesReply(given_up=True), True, TAKEN_BACK, id="it gave up"),
        pytest.param(pb.ServesReply(given_up=True), False, [], id="it has a newer map"),
        pytest.param(pb.ServesReply(), True, [], id="it may still install the shard"),
        pytest.param(None, True, [], id="it is down"),
    ],
)
@in_virtual_time
async def test_a_frozen_source_acts_only_on_a_decision_of_its_target(reply, is_returning, expected):
    async with source_leader(reply) as leader:
        if is_returning:
            leader.move(1, ONE, TWO)
        await asyncio.sleep(1.0)
        assert leader.other_commands() == expected


@in_virtual_time
async def test_a_source_that_has_not_frozen_takes_a_returning_shard_back_without_a_poll():
    async with source_leader(None, is_frozen=False) as leader:
        leader.move(1, ONE, TWO)
        await asyncio.sleep(1.0)
        assert leader.descriptor().state is State.SERVING
        leader.source.call.assert_not_called()


@pytest.mark.parametrize("is_returning", [False, True])
@in_virtual_time
async def test_a_shard_is_taken_back_from_a_lost_target_only_if_the_map_returns_it(is_returning):
    async with source_leader(None) as leader:
        leader.controllers.lost = {(ONE.gid, ONE.joined)}
        if is_returning:
            leader.move(1, ONE, TWO)
        await asyncio.sleep(1.0)
        assert (
            leader.other_commands()
            == [commands.take_back(1, EPOCH, after_loss=True), *TAKEN_BACK[1:]] * is_returning
        )


@pytest.mark.parametrize(
    ("reply", "reason"),
    [
        (None, "unreachable"),
        (pb.ServesReply(), "not_serving"),
        (pb.ServesReply(other_group=True), "other_group"),
    ],
)
@in_virtual_time
async def test_a_source_backs_off_and_reports_the_reason_for_as_long_as_it_is_frozen(reply, reason):
    async with source_leader(reply) as leader:
        await asyncio.sleep(1.0)
        assert leader.status()["reason"] == reason
        assert 1 < leader.source.call.call_count <= MAX_RETRIES
        assert bool(leader.source.replica_changes) == (reply is not None)
        leader.apply(commands.thaw(1, EPOCH, 1))
        await asyncio.sleep(1.0)
        assert leader.status() == {}


@in_virtual_time
async def test_a_shard_that_is_released_during_a_poll_is_not_released_again():
    async with source_leader(pb.ServesReply(yes=True)) as leader:
        await asyncio.sleep(PULL_MS / 2000)
        leader.apply(commands.release(1, EPOCH))
        await asyncio.sleep(1.0)
        assert leader.other_commands() == []


@in_virtual_time
async def test_a_late_reply_does_not_count_for_the_next_migration_of_the_shard():
    async with source_leader(pb.ServesReply(yes=True)) as leader:
        await asyncio.sleep(PULL_MS / 2000)
        leader.move(1, ONE, TWO)
        leader.apply(commands.take_back(1, EPOCH))
        leader.move(1, TWO, ONE)
        leader.apply(commands.freeze(1, EPOCH + 2))
        await asyncio.sleep(1.0)
        assert leader.other_commands() == [commands.release(1, EPOCH + 2)]


# ---- Errors and leadership


@in_virtual_time
async def test_a_leader_logs_the_duration_of_a_migration_from_its_latest_election(caplog):
    caplog.set_level(logging.INFO)
    async with Target() as leader:
        await leader.copy(seconds=60.0)
        leader.source.scripts[1] = [changes(1, final=True)]
        for is_leader in False, True:
            leader.is_leader = is_leader
            leader.tasks.reconcile()
        await asyncio.sleep(1.0)
    assert "shard 1 arrived from group 1 after 0.1 s (configuration 2)" in caplog.messages


@in_virtual_time
async def test_a_task_reports_a_full_log_and_retries_until_it_succeeds():
    async with source_leader(pb.ServesReply(yes=True)) as leader:
        with mock.patch.object(leader, "propose", side_effect=Busy("the log is full")) as propose:
            await asyncio.sleep(0.2)
        assert propose.call_count <= 10, "it backs off between the attempts"
        assert "the log is full" in leader.status()["why"]
        await asyncio.sleep(1.0)
        assert leader.descriptor().state is State.ABSENT


@in_virtual_time
async def test_a_deposed_leader_forgets_its_copy_and_resumes_it_when_it_leads_again():
    async with Target(OPTIONS) as leader:
        await leader.copy(not_ready())
        leader.is_leader = False
        leader.tasks.reconcile()
        leader.source.scripts[1] = [changes(1, final=True)]
        await asyncio.sleep(1.0)
        assert leader.status() == {}
        assert not leader.proposals
        leader.is_leader = True
        leader.tasks.reconcile()
        await asyncio.sleep(1.0)
        assert leader.descriptor().state is State.SERVING


@in_virtual_time
async def test_a_leader_that_is_reelected_before_its_tasks_have_ended_runs_one_copy():
    async with Target() as leader:
        await leader.copy()
        for is_leader in False, True:
            leader.is_leader = is_leader
            leader.tasks.reconcile()
        await asyncio.sleep(1.0)
        assert "copied_bytes" in leader.status()
        leader.tasks.reconcile()
        await asyncio.sleep(1.0)
        assert len(leader.pulls()) == 2, "each term has one pull"


# ---- The shard map

REJOINED = Change(2, joined=(replace(TWO, joined=2),))


@in_virtual_time
async def test_a_group_registers_a_new_join_of_its_id_before_it_learns_it():
    async with Target() as leader:
        leader.controllers.register_join = controller_double(
            register_join=[AdminReply(num=REJOINED.num)]
        ).register_join
        leader.controllers.log.append(REJOINED)
        await asyncio.sleep(1.0)
        claim = commands.registered(leader.machine.incarnation, REJOINED.num)
        assert leader.other_commands() == [claim, learn(REJOINED)]


@pytest.mark.parametrize("is_known", [False, True])
@in_virtual_time
async def test_the_join_of_another_incarnation_is_recorded_once_and_never_learned(is_known):
    async with Target() as leader:
        record = commands.registered(leader.machine.incarnation, 0, REJOINED.num)
        if is_known:
            leader.apply(record)
        rejection = AdminRefused(RejectionCode.OTHER_INCARNATION, "it is claimed", REJOINED.num)
        leader.controllers.register_join = controller_double(register_join=rejection).register_join
        leader.controllers.log.append(REJOINED)
        await asyncio.sleep(1.0)
        assert leader.other_commands() == ([] if is_known else [record])
        assert leader.controllers.register_join.call_count == 1, (
            "the next claim waits for another configuration"
        )


@in_virtual_time
async def test_a_group_registers_its_voters_until_the_map_has_them_and_logs_a_rejection_once(caplog):
    async with Target() as leader:
        admin = controller_double(admin=AdminRefused(RejectionCode.BAD_REQUEST, "the address is in use")).admin
        leader.controllers.admin = admin
        await asyncio.sleep(1.0)
        assert not admin.called, "the map does not list the group yet"
        leader.apply(learn(Change(2, readdressed=(replace(TWO, addresses=("old:1",)),))))
        await asyncio.sleep(1.0)
        calls = admin.call_count
        assert 1 < calls <= MAX_RETRIES
        assert tuple(admin.call_args.args[0].readdress.addresses) == TWO.addresses
        assert caplog.text.count("the address is in use") == 1
        leader.apply(learn(Change(3, readdressed=(TWO,))))
        await asyncio.sleep(1.0)
        assert admin.call_count == calls


@in_virtual_time
async def test_a_registration_that_is_rejected_for_another_reason_records_nothing():
    async with Target() as leader:
        rejection = AdminRefused(RejectionCode.BAD_REQUEST, "the group has left", REJOINED.num)
        leader.controllers.register_join = controller_double(register_join=rejection).register_join
        leader.controllers.log.append(REJOINED)
        await asyncio.sleep(1.0)
        assert leader.controllers.register_join.called and not leader.proposals


# ---- Session entries


@in_virtual_time
async def test_a_session_copy_recovers_from_an_error_and_leaves_half_of_the_time_to_clients(monkeypatch):
    monkeypatch.setattr(deduplication, "COPY_PAGE_SESSIONS", 1)
    async with Target(OPTIONS) as leader:
        await leader.copy(changes(1, final=True))
        for number in range(6):
            section = frames.pack_section(1, b"%016d" % number, 0, bytes([frames.PUT]), [1], [b"a"], [b"1"])
            leader.apply(commands.frame(frames.pack_frame(frames.WRITE, 0, 1000, [section]), 1 << 20))
        with mock.patch.object(leader, "propose", side_effect=Busy("the log is full")):
            leader.apply(learn(Change(3, split=Split(1, b"f", 3, holder=TWO.gid))))
            await asyncio.sleep(0.05)
        assert leader.status(3)["reason"] == "error"
        await asyncio.sleep(3 * COMMIT_MS / 1000)
        assert leader.descriptor(3).session_source and leader.status(3) == {}
        assert leader.proposals[-1].ms - leader.proposals[-2].ms == 2 * COMMIT_MS
