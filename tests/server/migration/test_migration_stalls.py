"""How a leader reports a stalled or cancelled migration, and when it checks whether the peer group is lost."""

import asyncio
import logging
from dataclasses import replace

import pytest

from shardkv.server.migration.options import MigrationOptions
from shardkv.server.migration.progress import MigrationLog, StallReason, StallTracker
from shardkv.server.peers import PeerClient
from shardkv.shardctrler.client import ControllerUnavailable
from shardkv.state import commands
from shardkv.state.ownership import ShardDescriptor, State
from tests.doubles import controller_double, double_of
from tests.server.migration.scripted_migration import PULL_MS, Target, changes, not_ready
from tests.sim.environment.virtual_time import in_virtual_time
from tests.state.one_machine import ONE, TWO

OPTIONS = MigrationOptions(stuck_seconds=10.0, lost_poll_seconds=2.0)
SHARD = ShardDescriptor(1, State.PULLING, epoch=2, peer=ONE)


def stalled(controller=None):
    """A tracker for which the migration of `SHARD` has just stalled."""
    tracker = StallTracker(controller, None, OPTIONS)
    tracker.record(1, 2, StallReason.ERROR, "the log is full")
    return tracker


@in_virtual_time
async def test_a_stuck_migration_shows_its_whole_age_and_its_latest_reason():
    tracker = stalled()
    await asyncio.sleep(9.5)
    tracker.record(1, 2, StallReason.NO_SPACE, "no space")
    assert tracker.status(1, 2).as_json() == {}
    await asyncio.sleep(0.5)
    assert tracker.status(1, 2).as_json() == {"stuck_seconds": 10.0, "why": "no space", "reason": "no_space"}
    assert tracker.status(1, 3).as_json() == {}


@in_virtual_time
async def test_a_stuck_migration_is_logged_each_time_its_age_doubles(caplog):
    tracker = stalled()
    for _ in range(50):
        await asyncio.sleep(1.0)
        tracker.record(1, 2, StallReason.NO_SPACE, "no space")
    assert caplog.messages == [
        f"shard 1 (configuration 2) has been stuck for {age} s: no space" for age in (10, 20, 40)
    ]


@pytest.mark.parametrize(
    ("reason", "rejecting_login", "lookup", "shown"),
    [
        (StallReason.UNREACHABLE, {9}, "", "unreachable"),
        (StallReason.UNREACHABLE, {ONE.gid}, "", "login_rejected"),
        (StallReason.UNREACHABLE, set(), "timed out", "lookup_failed"),
        (StallReason.UNREACHABLE, {ONE.gid}, "timed out", "login_rejected"),
        (StallReason.NOT_LEARNED, {ONE.gid}, "timed out", "not_learned"),
    ],
)
@in_virtual_time
async def test_a_failed_login_or_lookup_explains_only_a_missing_reply(reason, rejecting_login, lookup, shown):
    peers = double_of(PeerClient, rejecting_login=rejecting_login, unanswered_lookup=lambda _: lookup)
    tracker = StallTracker(None, peers, OPTIONS)
    tracker.record_peer(SHARD, reason, 0)
    await asyncio.sleep(OPTIONS.stuck_seconds)
    assert tracker.status(1, 2).reason == shown


@pytest.mark.parametrize(
    ("reply", "is_lost", "polls_by_second"),
    [
        pytest.param({(ONE.gid, ONE.joined)}, True, [0, 0, 1, 1, 1], id="lost"),
        pytest.param({(ONE.gid, 9)}, False, [0, 0, 1, 1, 2], id="another join is lost"),
        pytest.param(ControllerUnavailable("no reply"), False, [0, 0, 1, 1, 2], id="no reply"),
    ],
)
@in_virtual_time
async def test_the_controllers_are_polled_at_intervals_until_the_peer_is_lost(reply, is_lost, polls_by_second):
    controller = controller_double(lost_joins=[reply, reply])
    tracker = stalled(controller)
    for polls in polls_by_second:
        assert await tracker.is_peer_lost(SHARD) == (is_lost and polls > 0)
        assert controller.lost_joins.call_count == polls
        await asyncio.sleep(1.0)


@pytest.mark.parametrize(
    ("before", "after", "outcome"),
    [
        (State.PULLING, State.ABSENT, "did not arrive from group 1, because the map has changed"),
        (State.LENDING, State.SERVING, "stays here and does not move to group 1"),
    ],
)
def test_a_cancelled_migration_is_not_logged_as_complete(before, after, outcome, caplog):
    caplog.set_level(logging.INFO)
    log, migrating = MigrationLog(lambda: 0.0), replace(SHARD, state=before)
    log.update([migrating], {1: migrating})
    log.update([], {1: ShardDescriptor(1, after)})
    log.update([], {1: ShardDescriptor(1, after)})  # The end is logged only once.
    assert ("moves here" in caplog.messages[0]) == (before is State.PULLING)
    assert caplog.messages[1:] == [f"shard 1 {outcome} (configuration 2)"]


# ---- At the target

IMPATIENT = MigrationOptions(stuck_seconds=0.001)  # A stall shows in the status at once.


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"ended": True}, "taken_back"),
        ({"needs_level": 1}, "not_learned"),
        ({"needs_level": 2}, "needs_upgrade"),
    ],
)
@in_virtual_time
async def test_a_target_shows_the_reason_for_a_stall_until_a_chunk_arrives(fields, reason):
    async with Target(IMPATIENT, level=1) as target:
        await target.copy(not_ready(**fields))
        assert target.status()["reason"] == reason
        assert target.source.replica_changes and not target.proposals
        target.source.scripts[1] = [changes(1)]
        await asyncio.sleep(1.0)
        assert "reason" not in target.status()


@in_virtual_time
async def test_a_target_abandons_an_attempt_for_which_the_source_is_frozen_before_the_first_chunk():
    async with Target() as target:
        await target.copy(changes(1, frozen=True, final=True), seconds=0.1)
        assert [each.command for each in target.proposals] == [commands.abandon(1, 2, 0)]


@pytest.mark.parametrize(("joined", "gives_up"), [(2, True), (3, False), (4, False)])
@in_virtual_time
async def test_a_target_that_has_joined_again_leaves_the_cancellation_to_the_source(joined, gives_up):
    async with Target() as target:
        await target.copy(not_ready())
        target.machine.ownership.record_registration(joined)
        target.move(1, TWO, ONE)
        await asyncio.sleep(2.0)
        assert target.other_commands() == [commands.give_up(1, 2)] * gives_up


@pytest.mark.parametrize("has_ended", [False, True])
@in_virtual_time
async def test_a_target_gives_up_only_once_a_rejoined_source_has_taken_the_shard_back(has_ended):
    async with Target() as target:
        await target.copy(not_ready(ended=has_ended))
        target.move(1, TWO, replace(ONE, joined=3))
        await asyncio.sleep(1.0)
        assert target.other_commands() == [commands.ended(1, 2)] * has_ended


@in_virtual_time
async def test_the_copy_of_a_cancelled_migration_does_not_continue_in_the_next_one():
    async with Target() as target:
        await target.copy(changes(1), seconds=PULL_MS / 2000)
        target.move(1, TWO, ONE)
        target.move(1, ONE, TWO)
        target.apply(commands.give_up(1, 2))
        await asyncio.sleep(1.0)
        assert [each.install.epoch for each in target.installs()] == [4]
