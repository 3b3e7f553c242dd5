"""A replica that restarts without leases keeps the promise of its last run, and makes no new one."""

import asyncio

import pytest

from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.messages import AppendEntries, Entry, EntryKind, RequestVote
from shardkv.raft.protocol.ready import Options
from shardkv.raft.protocol.state import LeasePromise
from shardkv.raft.replica import LEASE_SECONDS, ReplicaOptions
from tests.raft.protocol.bare import Core
from tests.sim.raft.group import in_world

PROMISE_SECONDS = LeasePromise.MARGIN * LEASE_SECONDS
STARTED_AT = 100.0


def started(**state) -> Core:
    core = Core(earlier_lease_seconds=LEASE_SECONDS, **state)
    core.keep_earlier_promise(STARTED_AT)
    return core


@in_world(3, core=Options(lease_seconds=LEASE_SECONDS))
async def test_a_leader_serves_no_stale_read_after_a_follower_has_turned_leases_off(world):
    old = await world.propose("old")
    candidate, voter = (node for node in world.ids if node != old)
    world.options = ReplicaOptions()  # A server has these without --read-lease.
    await world.restart(candidate)
    await asyncio.sleep(2)  # From here on, the lease relies on the voter alone.
    world.isolate(old)
    await world.restart(voter)
    world.replicas[candidate].node.report_unreachable(old)  # The candidate campaigns without the usual wait.
    await world.propose("new", [candidate, voter])

    read = asyncio.wait_for(world.replicas[old].read_barrier(), 5)
    (outcome,) = await asyncio.gather(read, return_exceptions=True)
    assert isinstance(outcome, Exception), f"the old leader has served a read from {world.values(old)}"


@pytest.mark.parametrize(("seconds", "votes"), [(PROMISE_SECONDS - 0.01, False), (PROMISE_SECONDS, True)])
def test_votes_are_withheld_for_one_promise_from_the_start(seconds, votes):
    core = started(term=1)
    core.tick(STARTED_AT + seconds)
    core.deliver(2, RequestVote(False, 0, 0), 2)
    assert (core.voted_for == 2) == votes


def test_the_earlier_promise_does_not_shorten_that_of_a_longer_lease():
    core = started(term=1, lease_seconds=1.1 * LEASE_SECONDS)
    core.tick(STARTED_AT)
    core.tick(STARTED_AT + PROMISE_SECONDS)
    assert core.lease_promise.holds


def test_a_new_replica_votes_at_once():
    core = started()
    core.deliver(2, RequestVote(False, 0, 0), 1)
    assert core.voted_for == 2


def test_no_new_lease_relies_on_the_earlier_promise():
    core = started(term=1)
    core.deliver(2, AppendEntries(0, 0, (), 0, 1))
    (reply,) = (envelope.message for envelope in core.work())
    assert core.lease_promise.holds
    assert reply.success and not reply.lease_promised


ALONE = Membership(frozenset({1}))
PAIR = Membership(frozenset({1, 2}))
SHRINKING = Membership(frozenset({1}), frozenset({1, 2}))


@pytest.mark.parametrize(
    ("before", "waits"),
    [(ALONE, False), (PAIR, False), (SHRINKING, True)],
    ids=["alone", "recovered", "shrunk"],
)
def test_a_sole_voter_waits_only_if_a_removed_one_may_still_lead(before, waits):
    core = started(voters=before, entries=[Entry(1, 1, EntryKind.MEMBERSHIP, ALONE.encode())], term=1)
    core.pass_time()
    assert core.is_leader != waits
    core.pass_time(core.options.election_ticks)
    assert core.is_leader
