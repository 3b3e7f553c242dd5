"""Learners and joint consensus: membership changes while the group is serving (thesis §4, etcd's suites)."""

import asyncio
from collections.abc import Sequence
from random import Random

import pytest

from shardkv.raft.errors import Busy, NotLeader, Stopped
from shardkv.raft.machine import InMemoryMachine
from shardkv.raft.membership.reconfigure import MAX_LEARNER_LAG_ENTRIES, reconfigure
from shardkv.raft.membership.recover import force_single_voter
from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.message_checks import MAX_MEMBERS
from shardkv.raft.protocol.messages import (
    AppendEntries,
    Entry,
    EntryKind,
    HardState,
    RequestVote,
    SnapshotMeta,
    TimeoutNow,
)
from shardkv.raft.protocol.ready import Options
from shardkv.raft.protocol.state import Leader
from shardkv.raft.replica import ReplicaOptions, open_replica
from shardkv.raft.wal import open_wal
from tests.helpers.cases import cases
from tests.raft.protocol.bare import Core
from tests.sim.environment.disk import SimDirectory, SimDisk
from tests.sim.environment.network import NetworkFaults, SimNetwork, SimTransport
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import Host
from tests.sim.raft import operators
from tests.sim.raft.group import RaftWorld, in_world


async def change(
    world: RaftWorld, voters: set[int], learners: frozenset[int] = frozenset(), timeout: float = 60.0
) -> None:
    """Change the members as an operator does: retry at the leader until the change is done."""
    addresses = {node: f"n{node}" for node in voters}
    learning = {node: f"n{node}" for node in learners}
    async with asyncio.timeout(timeout):
        while True:
            node = await world.leader()
            try:
                await reconfigure(world.replicas[node], addresses, learning)
                return
            except NotLeader, Stopped:
                await asyncio.sleep(0.05)


@in_world(3)
async def test_a_new_member_is_a_learner_first_and_then_votes(world: RaftWorld) -> None:
    for n in range(20):
        await world.propose(f"{n}")
    await world.add(4)
    await asyncio.sleep(3.0)
    assert world.core(4).term == 0, "a replica without a membership does not campaign"
    await change(world, {1, 2, 3, 4})
    await world.converge()
    assert world.core(4).membership.voters == {1, 2, 3, 4}
    await world.crash([1])
    await world.propose("three of four")
    await world.crash([2])
    with pytest.raises(TimeoutError):
        await world.propose("two of four", timeout=5.0)
    await world.start([1, 2])
    await world.converge()


@in_world(3)
async def test_a_permanent_learner_does_not_vote_until_it_is_promoted(world: RaftWorld) -> None:
    await world.add(4)
    await change(world, {1, 2, 3}, frozenset({4}))
    for n in range(20):
        await world.propose(f"{n}")
    await world.converge()
    assert world.core(4).membership.learners == {4} and world.values(4)[-1] == "19"
    await change(world, {1, 2, 3}, frozenset({4}))  # Repeating the request does nothing.
    with pytest.raises(ValueError, match="cannot become a learner"):
        await reconfigure(world.replicas[await world.leader()], {1: "n1", 2: "n2"}, {3: "n3"})
    await world.add(5)
    # It stays a learner while another replica becomes a voter.
    await change(world, {1, 2, 3, 5}, frozenset({4}))
    assert world.core(5).membership.learners == {4}
    await change(world, {1, 2, 3, 4, 5})
    await world.crash([1, 2])
    await world.propose("three of five, both newcomers among them")
    await world.start([1, 2])
    await world.converge()


@pytest.mark.costly
@in_world(3, compact_bytes=100)
async def test_a_new_member_catches_up_by_a_snapshot_that_includes_the_membership(world: RaftWorld) -> None:
    for n in range(100):
        await world.propose(f"{n:010}")
    await world.add(4)
    await change(world, {1, 2, 3, 4})
    for n in range(100):
        await world.propose(f"{n:010}")
    await world.add(5)
    await change(world, {3, 4, 5})
    await world.crash([1, 2])
    await world.converge([3, 4, 5])
    await world.restart(3, 4, 5)
    await world.propose("after a restart")
    assert all(world.core(node).membership.voters == {3, 4, 5} for node in (3, 4, 5))


@in_world(3)
async def test_all_voters_change_at_once_under_load(world: RaftWorld) -> None:
    for node in (4, 5, 6):
        await world.add(node)
    acknowledged: list[str] = []
    stop = False

    async def client() -> None:
        while not stop:
            value = f"{len(acknowledged)}"
            await world.propose(value)
            acknowledged.append(value)

    task = asyncio.ensure_future(client())
    await change(world, {4, 5, 6})
    stop = True
    await task
    await world.crash([1, 2, 3])
    await world.propose("by the new ones alone")
    await world.converge()
    assert world.values(4) == [*acknowledged, "by the new ones alone"]


@pytest.mark.costly
@in_world(3, core=Options(max_append_bytes=1, window_messages=1))
async def test_a_new_member_with_a_small_constant_lag_is_promoted(
    world: RaftWorld,
) -> None:
    """The newcomer always lags by the same number of entries, which takes little time to send."""
    stop = False

    async def client(number: int) -> None:
        while not stop:
            await world.propose(f"{number}")

    clients = [asyncio.ensure_future(client(number)) for number in range(100)]
    leader = world.core(await world.leader())
    await world.until(lambda: leader.commit_index >= 2 * MAX_LEARNER_LAG_ENTRIES)
    await world.add(4)
    await change(world, {1, 2, 3, 4}, timeout=20.0)
    stop = True
    await asyncio.gather(*clients)
    await world.converge()


@pytest.mark.costly
@in_world(3, core=Options(max_append_bytes=1, window_messages=1), compact_bytes=1 << 15)
async def test_a_leader_without_a_current_commit_index_does_not_promote_a_new_member_early(
    world: RaftWorld,
) -> None:
    """After all restart, the leader's commit index is only that of its state machine, which the new member has
    too.
    """
    await world.add(4)
    await change(world, {1, 2, 3}, frozenset({4}))
    await world.propose("x" * (1 << 15))
    await world.until(lambda: world.core(4).log.base_index > 0)
    await world.converge()
    await world.crash([4])
    await asyncio.gather(*(world.propose(f"{n}") for n in range(4 * MAX_LEARNER_LAG_ENTRIES)))
    await world.restart(1, 2, 3)
    await world.start([4])
    await world.until(world.leaders_now)
    (node,) = world.leaders_now()
    leader = world.core(node)
    assert isinstance(leader.role, Leader) and leader.commit_index < leader.role.term_start, (
        "the test needs a leader without a current commit index"
    )
    task = asyncio.ensure_future(reconfigure(world.replicas[node], {n: f"n{n}" for n in (1, 2, 3, 4)}))
    await world.until(lambda: 4 in leader.membership.voters)
    assert leader.role.progress[4].match_index >= leader.commit_index - MAX_LEARNER_LAG_ENTRIES
    await task


@in_world(3)
async def test_a_removed_leader_transfers_leadership_first(world: RaftWorld) -> None:
    await world.propose("x")
    leader = await world.leader()
    others = set(world.ids) - {leader}
    await change(world, others)
    assert not world.core(leader).is_leader
    term = world.core(await world.leader(others)).term
    await asyncio.sleep(10.0)
    assert world.core(await world.leader(others)).term == term, "a removed replica causes no election"


@in_world(3)
async def test_a_repeated_change_excludes_others_until_its_last_caller_leaves(
    world: RaftWorld,
) -> None:
    leader = world.replicas[await world.leader()]
    # Neither of the two replicas runs, so both changes wait.
    four, five = ({n: f"n{n}" for n in (1, 2, 3, new)} for new in (4, 5))
    first, again = (asyncio.ensure_future(reconfigure(leader, four)) for _ in range(2))
    await asyncio.sleep(0.1)
    first.cancel()
    await asyncio.sleep(0.1)
    with pytest.raises(Busy):
        await reconfigure(leader, five)
    again.cancel()
    await asyncio.sleep(0.1)
    with pytest.raises(TimeoutError):  # The change begins.
        async with asyncio.timeout(1.0):
            await reconfigure(leader, five)


@in_world(3)
async def test_of_two_concurrent_changes_one_succeeds_and_the_other_is_rejected(world: RaftWorld) -> None:
    leader = world.replicas[await world.leader()]
    seen = leader.core.membership
    for node in (4, 5):
        await world.add(node)
    first = asyncio.ensure_future(reconfigure(leader, {n: f"n{n}" for n in (1, 2, 3, 4)}))
    await asyncio.sleep(0)
    with pytest.raises(Busy):
        await reconfigure(leader, {n: f"n{n}" for n in (1, 2, 3, 5)})
    await first
    for _ in range(2):  # A retry that is based on the outdated membership is rejected too.
        with pytest.raises(ValueError, match="Now the replicas are 1, 2, 3, 4"):
            await reconfigure(leader, {n: f"n{n}" for n in (1, 2, 3, 5)}, made_for=seen)
    assert leader.core.membership.voters == {1, 2, 3, 4}
    # The caller retries after a lost reply.
    await reconfigure(leader, {n: f"n{n}" for n in (1, 2, 3, 4)}, made_for=seen)


@in_world(3)
async def test_a_concurrently_changed_address_is_kept(world: RaftWorld) -> None:
    leader = world.replicas[await world.leader()]
    seen, members = leader.core.membership, {n: f"n{n}" for n in (1, 2, 3)}
    await reconfigure(leader, members | {2: "there"}, made_for=seen)
    with pytest.raises(ValueError, match="another change of the members came first"):
        await reconfigure(leader, members | {2: "elsewhere"}, made_for=seen)
    assert leader.core.membership.addresses[2] == "there"


@pytest.mark.costly
@pytest.mark.parametrize("seed", cases(range(10), fast=3))
def test_two_operators_never_undo_each_others_changes(seed: int) -> None:
    operators.run_seed(seed)


@pytest.mark.costly
@in_world(5, seed=31, compact_bytes=1000, network_faults=NetworkFaults(loss=0.05, repeat=0.05, long_delay=0.1))
async def test_voters_come_and_go_while_everything_fails(world: RaftWorld) -> None:
    rng, voters, acknowledged = Random(31), {1, 2, 3, 4, 5}, []
    for turn in range(15):
        new = 6 + turn
        await world.add(new)
        old = rng.choice(sorted(voters))
        task = asyncio.ensure_future(change(world, voters | {new} - {old}))
        for _ in range(4):
            victim = rng.choice(sorted(world.replicas))
            await world.restart(victim)
            await world.propose(f"{turn}.{_}")
            acknowledged.append(f"{turn}.{_}")
        await task
        voters = voters | {new} - {old}
        await change(world, voters - {old})
        voters -= {old}
        await world.crash([old])
        world.ids.remove(old)
    world.network.faults = NetworkFaults()
    await world.converge()
    for value in acknowledged:
        assert world.values(await world.leader()).count(value) == 1


# ---- The bare core


def lone_leader() -> Core:
    raft = Core(voters=(1,))
    raft.win()
    return raft


def test_while_joint_both_majorities_must_store_an_entry() -> None:
    raft = lone_leader()
    raft.change_membership(Membership(frozenset({1}), learners=frozenset({2, 3})))
    raft.work()
    index, _ = raft.change_membership(Membership(frozenset({1, 2, 3})))
    raft.work()
    assert raft.membership.is_joint and raft.commit_index < index, "the old majority alone is not enough"
    raft.acknowledge(2, index)
    raft.work()
    assert raft.commit_index >= index
    assert not raft.membership.is_joint, "the leader then leaves the joint configuration by itself"
    assert raft.commit_index < raft.log.last_index, "leaving the joint configuration needs the new majority"
    raft.acknowledge(3)
    raft.work()
    assert raft.commit_index == raft.log.last_index


def test_a_leader_logs_no_membership_that_its_followers_would_reject_as_too_large() -> None:
    raft, learners = lone_leader(), frozenset(range(2, MAX_MEMBERS + 1))
    last_index = raft.log.last_index
    with pytest.raises(ValueError, match="at most 64 replicas"):
        raft.change_membership(Membership(frozenset({1}), learners=learners | {MAX_MEMBERS + 1}))
    assert raft.log.last_index == last_index
    raft.change_membership(Membership(frozenset({1}), learners=learners))
    assert len(raft.membership.members()) == MAX_MEMBERS


def test_a_learner_neither_votes_nor_counts() -> None:
    raft = lone_leader()
    raft.change_membership(Membership(frozenset({1}), learners=frozenset({2})))
    raft.work()
    index, _ = raft.propose(b"x")
    raft.work()
    assert raft.commit_index == index
    learner = Core(2, Membership(frozenset({1}), learners=frozenset({2})), term=1)
    for _ in range(200):
        learner.tick(0.0)
    learner.deliver(1, TimeoutNow(), 1)
    assert learner.term == 1, "a learner never campaigns"


def test_members_change_one_step_at_a_time_and_only_by_valid_steps() -> None:
    raft = lone_leader()
    with pytest.raises(ValueError, match="must be learners before"):
        raft.change_membership(Membership(frozenset({1, 2})))
    with pytest.raises(ValueError, match="must not be joint"):
        raft.change_membership(Membership(frozenset()))
    raft.change_membership(Membership(frozenset({1}), learners=frozenset({2})))
    raft.work()
    raft.change_membership(Membership(frozenset({1, 2})))
    with pytest.raises(Busy):
        raft.change_membership(Membership(frozenset({1})))
    follower = Core(2, (1, 2))
    with pytest.raises(NotLeader):
        follower.change_membership(Membership(frozenset({1})))


def test_a_truncated_change_is_reverted() -> None:
    """A membership takes effect when it is appended. Here another leader's entry replaces it."""
    raft = Core(2, term=1)
    joint = Membership(frozenset({1, 2, 4}), frozenset({1, 2, 3}))
    entry = Entry(1, 1, EntryKind.MEMBERSHIP, joint.encode())
    raft.deliver(1, AppendEntries(0, 0, (entry,), 0, 0), 1)
    assert raft.membership == joint
    raft.deliver(3, AppendEntries(0, 0, (Entry(1, 2, EntryKind.NOOP, b""),), 0, 0), 2)
    assert raft.membership.voters == {1, 2, 3} and not raft.membership.is_joint


def test_a_removed_leader_leads_until_its_removal_is_committed() -> None:
    raft = lone_leader()
    raft.change_membership(Membership(frozenset({1}), learners=frozenset({2})))
    raft.work()
    index, _ = raft.change_membership(Membership(frozenset({2})))
    raft.work()
    raft.acknowledge(2, index)
    raft.work()
    assert raft.is_leader and raft.membership.voters == {2}
    raft.acknowledge(2)
    raft.work()
    assert not raft.is_leader


def test_a_removed_replica_may_lead_until_its_removal_is_committed() -> None:
    """Only the replica that the newest membership omits has a log with which it can lead (thesis, figure
    4.6).
    """
    left = Entry(1, 1, EntryKind.MEMBERSHIP, Membership(frozenset({2})).encode())
    raft = Core(voters=(1, 2), entries=[left], term=1, voted_for=1)
    assert raft.memberships.may_campaign(1, commit_index=0)
    assert not raft.memberships.may_campaign(1, commit_index=1)
    for _ in range(2 * raft.options.election_ticks):
        raft.tick(0.0)
    assert [e.to for e in raft.ready(0.0).messages if isinstance(e.message, RequestVote)] == [2]


# ---- A crash after a snapshot was installed, and before the log recorded it


THREE = Membership.of({1: "n1", 2: "n2", 3: "n3"})
# This membership is uncommitted, in the part of the log that conflicts with the snapshot.
DROPPED = Membership.of({1: "n1"})


async def installed_and_crashed(directory: SimDirectory) -> OneState:
    """A log that ends with an uncommitted membership, and a state machine whose entry 3 is of a newer term."""
    wal, _ = await open_wal(directory, Random(1))
    entries = [Entry(index, 1, EntryKind.NOOP, b"") for index in (1, 2, 3)]
    await wal.append(HardState(1, 1), [*entries, Entry(4, 1, EntryKind.MEMBERSHIP, DROPPED.encode())])
    wal.close()
    return OneState(directory, SnapshotMeta(3, 2), THREE.encode())


class OneState(InMemoryMachine):
    """The state that a snapshot left. Only its membership matters here."""

    def __init__(self, directory: SimDirectory, applied: SnapshotMeta, membership: bytes) -> None:
        super().__init__(directory)
        self._applied, self.membership = applied, membership
        self.clock_ms = 0

    def apply(self, entries: Sequence[Entry]) -> list[bytes]:
        self._applied = SnapshotMeta(entries[-1].index, entries[-1].term)
        for entry in entries:
            if entry.kind is EntryKind.MEMBERSHIP:
                self.membership = entry.data
        return [b""] * len(entries)

    def dump(self) -> bytes:
        return self.membership

    def load(self, data: bytes) -> None:
        self.membership = data


async def opened(directory: SimDirectory, machine: OneState) -> tuple[Membership, int]:
    """The membership with which the replica starts, and the last index of its log."""
    host = Host("n1")
    transport = SimTransport(SimNetwork(Random(1)), "c", 1, host, {2: "n2", 3: "n3"})
    replica = await open_replica(
        1, THREE, directory, transport, machine, Random(1), lambda: 0, ReplicaOptions()
    )
    try:
        return replica.core.membership, replica.core.log.last_index
    finally:
        await replica.stop()


@in_virtual_time
async def test_a_membership_in_a_dropped_log_is_ignored() -> None:
    directory = SimDisk(Random(1)).open()
    machine = await installed_and_crashed(directory)
    for _ in range(2):  # The next start finds the same state.
        assert await opened(directory, machine) == (THREE, 3)


@in_virtual_time
async def test_a_replica_forced_to_be_the_only_voter_on_a_dropped_log_leads_at_every_start() -> None:
    directory = SimDisk(Random(1)).open()
    machine = await installed_and_crashed(directory)
    index, before = await force_single_voter(directory, Random(2), 1, 77, "", machine.applied, THREE)
    assert (index, before) == (4, THREE), "the dropped log does not count"
    wal, recovered = await open_wal(directory, Random(3))
    wal.close()
    assert recovered.entries[0].term > machine.applied.term + 1000, "the lost replicas may know later terms"
    for _ in range(2):
        membership, last = await opened(directory, machine)
        assert membership.incarnations == {1: 77} and membership.abandoned == {2: 0, 3: 0}
        assert membership.voters == {1} and last >= 4, "it led alone on its first start, but not on its second"
