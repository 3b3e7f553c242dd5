"""Tests each step of a membership change or a leadership transfer, on a bare leader with scripted followers."""

import asyncio
import logging
from dataclasses import replace

import pytest

from shardkv.raft.errors import Busy, NotLeader, Stopped
from shardkv.raft.membership.reconfigure import (
    MAX_CATCH_UP_ROUND_SECONDS,
    MAX_LEARNER_LAG_ENTRIES,
    reconfigure,
    transfer_before_stop,
    transfer_leadership,
)
from shardkv.raft.node import Node
from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.messages import NO_NODE, AppendEntries, AppendReply, Entry, EntryKind
from shardkv.raft.protocol.pace import Pace, PaceOptions
from shardkv.raft.protocol.replica_waits import ReplicaWaits
from tests.doubles import double_of
from tests.raft.protocol.bare import TICK, Core
from tests.sim.environment.virtual_time import in_virtual_time


def at(*nodes):
    """The usual addresses of these replicas."""
    return {node: f"n{node}" for node in nodes}


def members(*voters, learners=(), disks=None, moved=None):
    addresses = at(*voters, *learners) | (moved or {})
    return Membership(frozenset(voters), frozenset(), frozenset(learners), addresses, disks or {})


THREE = members(1, 2, 3)
WITH_LEARNER = members(1, 2, 3, learners=[4])
DISKS = {1: 11, 2: 22, 3: 33}


class ScriptedLeader:
    """Stands in for the `Replica` of leader 1. It processes a `Ready` only when the test calls `step`."""

    def __init__(self, membership=THREE, core=None):
        """Without a `core`, all members have acknowledged the leader's log."""
        self.core = core or Core(1, membership)
        self.core.win()
        if core is None:
            self.acknowledge(*self.core.peers())
        self.node = double_of(Node, pace=Pace(self.core, PaceOptions(), TICK, double_of(ReplicaWaits)))
        self.node.change_membership = self.core.change_membership
        self.node.transfer_leadership = self.core.transfer_leadership
        self.membership_changes = []
        self.is_stopped = False
        self._ready = asyncio.Event()

    @property
    def leader(self):
        return self.core.leader

    def check_running(self):
        if self.is_stopped:
            raise Stopped

    async def wait_for_ready(self):
        await self._ready.wait()

    def acknowledge(self, *peers, index=None, **flags):
        self.core.work()
        reply = AppendReply(True, index or self.core.log.last_index, 0, **flags)
        for peer in peers:
            self.core.deliver(peer, reply)

    def commit(self, count=1, follower=2):
        """Commit `count` commands with one follower, and return the last index."""
        for _ in range(count):
            self.core.propose(b"x")
        self.acknowledge(follower)
        return self.core.commit_index

    def begin_quorum_interval(self):
        """Pass time until no follower counts as recently active."""
        while self.core.role.progress[2].health.recently_active:
            self.core.pass_time()

    def lose_to(self, successor):
        self.core.deliver(successor, AppendEntries(0, 0, (), 0, 0), self.core.term + 1)

    async def start(self, *request, **options):
        change = asyncio.create_task(reconfigure(self, *request, **options))
        await self.step()
        return change

    async def step(self, *peers, **reply):
        """Deliver acknowledgements from `peers`, and let the waiting tasks react."""
        self.acknowledge(*peers, **reply)
        self._ready.set()
        self._ready.clear()
        await asyncio.sleep(0)

    async def finish(self, change):
        """Let all followers reply until the change ends. Returns the memberships on the way."""
        path = []
        for _ in range(10):
            if change.done():
                break
            path.append(self.core.membership.describe())
            await self.step(*self.core.peers())
        change.result()
        return path


# ---- The steps of a change

PATHS = {
    "no change": (THREE, THREE, []),
    "add a learner": (THREE, WITH_LEARNER, ["1, 2, 3; 4 learns"]),
    "remove a learner": (WITH_LEARNER, THREE, ["1, 2, 3"]),
    "remove a voter": (THREE, members(1, 2), ["1, 2; 3 leaves", "1, 2"]),
    "replace a voter": (THREE, members(1, 2, 4), ["1, 2, 3; 4 learns", "1, 2, 4; 3 leaves", "1, 2, 4"]),
    "move a voter": (THREE, members(1, 2, 3, moved={3: "new"}), ["1, 2, 3"]),
    "replace a disk": (
        members(1, 2, 3, disks=DISKS),
        members(1, 2, 3, disks=DISKS | {3: 34}),
        ["1, 2; 3 leaves", "1, 2", "1, 2; 3 learns", "1, 2, 3", "1, 2, 3"],
    ),
    "replace an unknown disk": (
        WITH_LEARNER,
        replace(WITH_LEARNER, incarnations={4: 44}),
        ["1, 2, 3", "1, 2, 3; 4 learns"],
    ),
}


@pytest.mark.parametrize(("before", "after", "path"), PATHS.values(), ids=PATHS)
@in_virtual_time
async def test_a_change_takes_only_the_necessary_steps_and_ends_once_they_are_committed(before, after, path):
    leader = ScriptedLeader(before)
    voters = {node: after.addresses[node] for node in after.voters}
    change = await leader.start(voters, at(*after.learners), after.incarnations)
    assert await leader.finish(change) == path
    assert leader.core.membership == after
    assert leader.core.commit_index == leader.core.log.last_index == 1 + len(path)


@pytest.mark.parametrize(
    ("voters", "learners", "disks", "reason"),
    [
        ({}, {}, {}, "at least one voter"),
        (at(1, 2, 3, 4), at(4), {}, "both a voter and a learner"),
        (at(1, 2), at(3), {}, "a voter cannot become a learner"),
        (at(1, 2, 3), {}, DISKS, "no voter while the disk is replaced"),
    ],
)
@in_virtual_time
async def test_an_impossible_change_is_rejected_before_its_first_step(voters, learners, disks, reason):
    leader = ScriptedLeader()
    with pytest.raises(ValueError, match=reason):
        await reconfigure(leader, voters, learners, disks)
    assert leader.core.membership == THREE


@in_virtual_time
async def test_a_new_leader_changes_nothing_before_it_has_committed_an_entry():
    leader = ScriptedLeader(core=Core(1, THREE, [Entry(5, 1, EntryKind.NOOP, b"")], term=1))
    change = await leader.start(at(1, 2))
    assert await leader.finish(change) == ["1, 2, 3", "1, 2; 3 leaves", "1, 2"]


@in_virtual_time
async def test_a_change_ends_when_its_replica_stops():
    leader = ScriptedLeader()
    change = await leader.start(at(1, 2))
    leader.is_stopped = True
    with pytest.raises(Stopped):
        await leader.finish(change)


@pytest.mark.parametrize(("repaired", "voters"), [(2, {1, 2, 3}), (3, {1, 2})])
@in_virtual_time
async def test_a_removal_waits_only_for_the_repair_of_a_voter_that_stays(repaired, voters):
    leader = ScriptedLeader()
    leader.acknowledge(repaired, state_lost=True)
    change = await leader.start(at(1, 2))
    assert leader.core.membership.voters == voters
    await leader.finish(change)


@in_virtual_time
async def test_a_change_of_addresses_does_not_wait_for_a_repair():
    leader = ScriptedLeader()
    leader.acknowledge(3, state_lost=True)
    await leader.start(at(1, 2) | {3: "new"})
    assert leader.core.membership.addresses[3] == "new"


# ---- Concurrent changes


@in_virtual_time
async def test_a_running_change_may_be_repeated_but_excludes_other_changes():
    leader = ScriptedLeader()
    change = await leader.start(at(1, 2))
    repeated = await leader.start(at(1, 2), {}, {})
    with pytest.raises(Busy):
        await reconfigure(leader, at(1))
    await leader.finish(change)
    await leader.finish(repeated)
    await leader.finish(await leader.start(at(1)))


SEEN = members(1, 2, 3, disks=DISKS)
# Each case has the group's membership, and the voters and disks of a request that was made for SEEN.
CONFLICTS = {
    "a voter was added": (members(1, 2, 4), at(1, 2), {}),
    "a learner was added": (WITH_LEARNER, at(1, 2), {}),
    "a voter was removed": (members(1, 2), at(1, 2, 3, 4), {}),
    "a voter that keeps its disk was removed": (members(1, 2), at(1, 2, 3, 4), {3: 33}),
    "the leaving voter was added again": (members(1, 2, learners=[3]), at(1, 2), {}),
    "a third disk": (members(1, 2, 3, disks={3: 35}), at(1, 2, 3), {3: 34}),
    "a third address": (members(1, 2, 3, moved={3: "theirs"}), at(1, 2) | {3: "ours"}, {}),
}


@pytest.mark.parametrize(("current", "voters", "disks"), CONFLICTS.values(), ids=CONFLICTS)
@in_virtual_time
async def test_a_request_does_not_undo_a_change_that_came_first(current, voters, disks):
    leader = ScriptedLeader(current)
    with pytest.raises(ValueError, match="another change of the members came first"):
        await reconfigure(leader, voters, disks=disks, made_for=SEEN)
    assert leader.core.membership == current


@in_virtual_time
async def test_a_request_keeps_the_disks_and_addresses_that_only_another_change_has_set():
    leader = ScriptedLeader(members(1, 2, 3, disks={2: 23}, moved={2: "new2", 3: "new3"}))
    await leader.finish(await leader.start(at(1, 2), made_for=SEEN))
    assert leader.core.membership == members(1, 2, disks={2: 23}, moved={2: "new2"})


@in_virtual_time
async def test_a_request_replaces_a_disk_that_was_first_recorded_after_it_was_made():
    leader = ScriptedLeader(SEEN)
    await leader.finish(await leader.start(at(1, 2, 3), disks={3: 34}, made_for=THREE))
    assert leader.core.membership.incarnations == DISKS | {3: 34}


@in_virtual_time
async def test_a_change_stops_if_another_one_comes_between_its_steps():
    leader = ScriptedLeader(WITH_LEARNER)

    async def add_another_learner(newcomers):
        leader.core.change_membership(members(1, 2, 3, learners=[4, 5]))

    change = await leader.start(at(1, 2, 3, 4), check_promotion=add_another_learner)
    with pytest.raises(ValueError, match="came first"):
        await leader.finish(change)


# ---- Promoting learners


@pytest.mark.parametrize(("excess", "is_promoted"), [(0, True), (1, False)])
@in_virtual_time
async def test_a_learner_is_promoted_if_it_lags_little(excess, is_promoted):
    leader = ScriptedLeader(WITH_LEARNER)
    leader.commit(MAX_LEARNER_LAG_ENTRIES + excess)
    await leader.start(at(1, 2, 3, 4))
    assert leader.core.membership.is_voter(4) == is_promoted


@pytest.mark.parametrize("long_rounds", [0, 2])
@in_virtual_time
async def test_a_learner_that_always_lags_is_promoted_after_its_first_short_round(long_rounds):
    leader = ScriptedLeader(WITH_LEARNER)
    goal = leader.commit(MAX_LEARNER_LAG_ENTRIES + 1)
    await leader.start(at(1, 2, 3, 4))
    for excess_seconds in [0.125] * long_rounds + [0]:
        next_goal = leader.commit(MAX_LEARNER_LAG_ENTRIES + 1)
        await leader.step(4, index=goal - 1)
        assert not leader.core.membership.is_voter(4)
        await asyncio.sleep(MAX_CATCH_UP_ROUND_SECONDS + excess_seconds)
        await leader.step(4, index=goal)
        goal = next_goal
    assert leader.core.membership.is_voter(4)


@in_virtual_time
async def test_learners_are_promoted_only_once_all_have_the_newest_membership():
    leader = ScriptedLeader(WITH_LEARNER)
    await leader.start(at(1, 2, 3, 4, 5))
    await leader.step(2, 3, 5)
    assert leader.core.membership.learners == {4, 5}
    await leader.step(4)
    assert leader.core.membership.voters == {1, 2, 3, 4, 5}


@in_virtual_time
async def test_a_learner_is_not_promoted_while_its_connection_is_broken():
    leader = ScriptedLeader(WITH_LEARNER)
    leader.core.report_unreachable(4)
    await leader.start(at(1, 2, 3, 4))
    assert not leader.core.membership.is_voter(4)
    await leader.step(4)
    assert leader.core.membership.is_voter(4)


@pytest.mark.parametrize(("voters", "expected"), [(at(1, 2, 4), [{4}]), (at(1, 2), [])])
@in_virtual_time
async def test_new_voters_are_checked_once_while_they_are_still_learners(voters, expected):
    leader = ScriptedLeader()
    checked = []

    async def check(newcomers):
        assert newcomers == leader.core.membership.learners
        checked.append(newcomers)

    await leader.finish(await leader.start(voters, check_promotion=check))
    assert checked == expected


# ---- Transferring the leadership


@pytest.mark.parametrize(
    ("voters", "disks", "successor"), [(at(2, 3), {}, 3), (at(2, 4), {}, 2), (at(1, 2, 3), {1: 12}, 3)]
)
@in_virtual_time
async def test_a_leader_leaves_its_own_removal_to_the_best_voter_that_stays(voters, disks, successor):
    leader = ScriptedLeader()
    leader.commit(follower=3)
    change = await leader.start(voters, disks=disks)
    assert leader.core.role.transferee == successor
    assert leader.core.membership == THREE
    leader.lose_to(successor)
    with pytest.raises(NotLeader, match=f"try replica {successor}"):
        await leader.finish(change)


@in_virtual_time
async def test_a_leader_makes_the_change_itself_if_no_voter_stays():
    leader = ScriptedLeader()
    await leader.start(at(4))
    for _ in range(3):
        await leader.step(2, 3, 4)
    assert leader.core.membership == members(4)
    assert not leader.core.is_leader


@in_virtual_time
async def test_a_stopping_leader_chooses_the_first_voter_that_replies_and_keeps_that_choice(caplog):
    caplog.set_level(logging.INFO, "shardkv.raft.membership.reconfigure")
    leader = ScriptedLeader()
    leader.commit(follower=2)
    leader.begin_quorum_interval()
    stopping = asyncio.create_task(transfer_before_stop(leader, 5))
    await leader.step()
    assert leader.core.role.transferee == NO_NODE
    await leader.step(3, index=1)
    await leader.step(2)
    assert leader.core.role.transferee == 3
    leader.lose_to(3)
    await leader.finish(stopping)
    assert caplog.messages == ["replica 1 has transferred the leadership"]


@pytest.mark.parametrize(("membership", "seconds"), [(THREE, 5), (members(1, learners=[2]), 0)])
@in_virtual_time
async def test_a_stopping_leader_waits_until_the_timeout_only_if_another_could_lead(
    membership, seconds, caplog
):
    caplog.set_level(logging.INFO, "shardkv.raft.membership.reconfigure")
    await transfer_before_stop(ScriptedLeader(membership), 5)
    assert asyncio.get_running_loop().time() == seconds
    assert caplog.messages == ["replica 1 stops without a successor for its leadership"]


@in_virtual_time
async def test_a_follower_has_no_leadership_to_transfer(caplog):
    caplog.set_level(logging.INFO, "shardkv.raft.membership.reconfigure")
    follower = ScriptedLeader()
    follower.lose_to(2)
    with pytest.raises(NotLeader, match="try replica 2"):
        transfer_leadership(follower, NO_NODE)
    await transfer_before_stop(follower, 5)
    assert not caplog.records


@pytest.mark.parametrize(
    ("requested", "active", "successor"),
    [(NO_NODE, [], 3), (NO_NODE, [2], 2), (NO_NODE, [2, 3], 3), (2, [3], 2)],
)
def test_a_transfer_prefers_the_named_replica_then_an_active_one_then_the_longest_log(
    requested, active, successor
):
    leader = ScriptedLeader()
    leader.commit(follower=3)
    leader.begin_quorum_interval()
    leader.acknowledge(*active, index=1)
    transfer_leadership(leader, requested)
    assert leader.core.role.transferee == successor


@pytest.mark.parametrize(
    ("handicap", "reason"),
    [("state_lost", "no other replica can lead"), ("closed_to_clients", "clients cannot connect to replica 2")],
)
def test_a_transfer_without_a_fit_successor_is_rejected_with_the_reason(handicap, reason):
    leader = ScriptedLeader()
    leader.acknowledge(2, 3, **{handicap: True})
    with pytest.raises(ValueError, match=reason):
        transfer_leadership(leader, NO_NODE)
    assert leader.core.role.transferee == NO_NODE
