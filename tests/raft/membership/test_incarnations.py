"""A group records the incarnation of each disk, so a replica that lost its disk cannot rejoin unnoticed."""

import asyncio
from itertools import product
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from shardkv.raft.errors import Busy, NotLeader, PeerFault, Stopped, WrongDirectory, WrongMembers
from shardkv.raft.membership.incarnations import RECORD_DELAY_TICKS, IncarnationTracker, tick
from shardkv.raft.membership.reconfigure import reconfigure
from shardkv.raft.protocol.membership import Membership, next_membership
from shardkv.raft.protocol.messages import (
    AppendEntries,
    AppendReply,
    Entry,
    EntryKind,
    Envelope,
    RequestVote,
    RequestVoteReply,
)
from shardkv.raft.protocol.ready import Options
from shardkv_ops.process.directory import identity
from shardkv_ops.process.directory.identity import Identity
from shardkv_ops.process.file_names import IDENTITY
from tests.helpers.cases import cases
from tests.raft.envelopes import ASK, HEARTBEAT, THREE, envelope, known
from tests.sim.environment.disk import SimDisk
from tests.sim.loop import run
from tests.sim.raft.group import RaftWorld, in_world

VOTE = RequestVoteReply(pre=False, granted=True)


# ---- Which messages are accepted


def test_votes_and_acknowledgements_of_another_disk_do_not_count() -> None:
    disks = IncarnationTracker(1, 11, Membership.of(THREE))
    membership = known({1: 11, 2: 22, 3: 33})
    for message in (VOTE, ASK, AppendReply(True, 5, 0), HEARTBEAT):
        assert disks.admits(envelope(2, message, 22), membership, 1)
        assert not disks.admits(envelope(2, message, 99), membership, 1), (
            "this holds even if the sender does not know our disk"
        )
    assert disks.rejected == {2: 99} and disks.rejected_messages == 4
    assert not disks.admits(envelope(2, VOTE, 0), membership, 1), (
        "a disk without an incarnation also counts as another disk"
    )


def test_the_first_disk_seen_counts_until_the_log_records_one() -> None:
    disks = IncarnationTracker(1, 11, Membership.of(THREE))
    assert disks.admits(envelope(2, VOTE, 22), known({}), 1)
    assert not disks.admits(envelope(2, VOTE, 99), known({}), 1)
    assert disks.admits(envelope(2, VOTE, 99), known({2: 99}), 1), "the log overrides the first disk seen"
    other_tracker = IncarnationTracker(1, 11, Membership.of(THREE))
    assert other_tracker.admits(envelope(4, ASK, 44), known({}), 1) and other_tracker.admits(
        envelope(4, ASK, 45), known({}), 1
    )


def test_a_leader_whose_disk_was_replaced_is_accepted_if_its_log_records_ours() -> None:
    """Our log does not have the replacement yet, and only that leader can send it."""
    disks, membership = IncarnationTracker(1, 11), known({1: 11, 2: 22, 3: 33})
    assert disks.admits(envelope(2, HEARTBEAT, 99, addressed=11), membership, 1)
    assert not disks.admits(envelope(2, VOTE, 99, addressed=11), membership, 1), (
        "the new disk's votes do not count for the old one"
    )


def test_an_unregistered_disk_is_excluded_until_a_leader_addresses_it() -> None:
    disks, membership = IncarnationTracker(1, 99, Membership.of(THREE)), known({})
    assert not disks.admits(envelope(2, ASK, 22, addressed=11), membership, 1)
    assert disks.conflicting_incarnation(membership) == 11
    assert not disks.admits(envelope(3, VOTE, 33), membership, 1), "no vote counts meanwhile"
    assert not disks.admits(envelope(3, ASK, 33, addressed=99), membership, 1), (
        "a candidate does not decide which disk is registered"
    )
    assert disks.admits(envelope(3, HEARTBEAT, 33, addressed=99), membership, 2), (
        "the stale leader is sent our newer term"
    )
    assert disks.conflicting_incarnation(membership) == 11, "a stale leader does not decide either"
    assert disks.admits(
        envelope(3, HEARTBEAT, 33, addressed=99), membership, 1
    ) and not disks.conflicting_incarnation(membership)
    assert IncarnationTracker(1, 99).conflicting_incarnation(known({1: 11})) == 11, (
        "our own log can also reveal the conflict"
    )


def test_outdated_addresses_of_a_lagging_replica_do_not_reject_a_disk() -> None:
    disks, membership = IncarnationTracker(1, 99), known({1: 99, 2: 22, 3: 33})
    assert disks.admits(envelope(2, ASK, 22, addressed=11), membership, 5)
    assert disks.admits(envelope(2, HEARTBEAT, 22, addressed=11, term=4), membership, 5), (
        "the sender is a stale leader"
    )
    assert not disks.conflicting_incarnation(membership)
    assert not disks.admits(envelope(2, HEARTBEAT, 22, addressed=77, term=5), membership, 5)
    assert disks.conflicting_incarnation(membership) == 77, (
        "the disk was replaced after the last entry that we have"
    )


def test_the_fast_path_admits_messages_only_where_the_full_check_would() -> None:
    """The full check runs until something is committed."""
    full, rest = (
        known({1: 11, 2: 22, 3: 33}),
        Membership(frozenset({1}), incarnations={1: 11}, abandoned={2: 0}),
    )
    before = (), (envelope(2, VOTE, 99),), (envelope(2, HEARTBEAT, 22, addressed=77),)
    for membership, earlier, disk, addressed, message in product(
        (full, rest), before, (22, 99, 0), (11, 77, 0), (VOTE, HEARTBEAT)
    ):
        found = []
        for commit_index in (0, 1):
            disks = IncarnationTracker(1, 11)
            for each in earlier:
                disks.admits(each, membership, 1)
            is_admitted = disks.admits(envelope(2, message, disk, addressed), membership, 1, commit_index)
            found.append(
                (
                    is_admitted,
                    disks.reported_incarnation,
                    disks.rejected,
                    disks.rejected_messages,
                    disks.has_updates,
                )
            )
        assert found[0] == found[1]


def test_an_id_changes_its_disk_only_after_it_has_left_the_group() -> None:
    """Otherwise a majority of the old members and one of the new might share only a lost disk."""
    now = known({1: 11, 2: 22, 3: 33})
    with pytest.raises(ValueError, match="replica 3 is a member with another disk"):
        next_membership(now, known({3: 99}))
    assert next_membership(now, known({})).incarnations == now.incarnations


def test_a_leader_records_all_learnt_disks_in_one_entry() -> None:
    disks, membership = IncarnationTracker(1, 11, Membership.of(THREE)), known({})
    disks.admits(envelope(2, VOTE, 22), membership, 1)
    assert disks.pending_update(membership) is None, "the leader waits briefly for the missing disk"
    disks.admits(envelope(3, VOTE, 33), membership, 1)
    update = disks.pending_update(membership)
    assert (
        update is not None
        and update.incarnations == {1: 11, 2: 22, 3: 33}
        and disks.pending_update(update) is None
    )
    assert Membership.decode(update.encode()).incarnations == update.incarnations
    late = IncarnationTracker(1, 11, Membership.of(THREE))
    late.admits(envelope(2, VOTE, 22), membership, 1)
    late.waited_ticks = 1000
    update = late.pending_update(membership)
    assert update is not None and update.incarnations == {1: 11, 2: 22}


def test_a_leader_tries_again_to_record_disks_while_another_change_is_under_way() -> None:
    """Each tick may count for many."""
    disks, tried = IncarnationTracker(1, 11, Membership.of(THREE)), list[Membership]()

    def change(target: Membership) -> None:
        tried.append(target)
        raise Busy("another change is under way")

    core: Any = SimpleNamespace(
        is_leader=True, membership=known({}), tick=lambda *_: None, change_membership=change
    )
    disks.admits(envelope(2, VOTE, 22), core.membership, 1)
    for count, tries in ((1, 0), (RECORD_DELAY_TICKS, 1), (1, 2)):
        tick(core, disks, 0.0, count)
        assert len(tried) == tries


def test_initial_replicas_started_with_different_member_lists_detect_it() -> None:
    first = Entry(1, 1, EntryKind.MEMBERSHIP, Membership.of({1: "n1", 2: "n2"}).encode())
    with pytest.raises(WrongMembers, match=r"1 at n1, 2 at n2, 3 at n3.*leader 2 with 1 at n1, 2 at n2:"):
        IncarnationTracker(1, 11, Membership.of(THREE)).admits(
            envelope(2, AppendEntries(0, 0, (first,), 0, 0), 22), known({}), 1
        )
    joined = IncarnationTracker(1, 11, Membership(frozenset()))
    assert joined.admits(envelope(2, AppendEntries(0, 0, (first,), 0, 0), 22), Membership(frozenset()), 1)


def test_a_foreign_replica_with_another_member_list_cannot_stop_a_running_group() -> None:
    """Three new replicas were started with our addresses in --peers. Our replicas reject their leader, and
    report it.
    """
    first = Entry(1, 1, EntryKind.MEMBERSHIP, Membership.of({1: "n1", 9: "n9"}).encode())
    word = AppendEntries(0, 0, (first,), 0, 0)
    disks = IncarnationTracker(1, 11, Membership.of(THREE))
    for term, commit_index in ((1, 40), (51, 40), (1, 0)):
        with pytest.raises(PeerFault, match="begins with the members 1 at n1, 9 at n9"):
            disks.admits(envelope(9, word, 99, term=term), known({}), 50, commit_index)


def test_a_message_for_the_previous_replica_at_our_address_does_not_affect_our_disk() -> None:
    disks = IncarnationTracker(4, 44)
    # This message is addressed to replica 1.
    disks.admits(envelope(2, HEARTBEAT, 22, addressed=11), known({1: 11, 2: 22}), 1)
    assert not disks.conflicting_incarnation(known({}))


# ---- The identity of a directory


def adopted(disk: SimDisk, replica: int = 1, first: dict[int, str] | None = None, seed: int = 1) -> Identity:
    wanted = Identity(
        "c", 1, replica, "memory", Random(seed).getrandbits(64), THREE if first is None else first
    )
    found: list[Identity] = []

    async def scenario() -> None:
        found.append(await identity.adopt_directory(disk.open(), wanted, "/data"))

    run(scenario())
    return found[0]


def test_a_restart_keeps_the_incarnation_and_the_first_members() -> None:
    disk = SimDisk(Random(1))
    first = adopted(disk)
    assert adopted(disk, seed=2) == first
    moved = {1: "m1", 2: "n2", 3: "n3"}
    again = adopted(disk, first=moved, seed=3)
    assert again == first, "addresses may change, and the log says where they are"
    assert again.disks(moved).addresses(known({})) == moved
    elsewhere = Membership(frozenset(THREE), addresses={**THREE, 1: "z1"})
    assert again.disks(moved).addresses(elsewhere)[1] == "z1", "a command may have changed the address since"
    assert adopted(disk, first={}, seed=4) == first, "--join gives only this replica's address"


@pytest.mark.parametrize("other", [{1: "n1"}, {1: "n1", 2: "n2"}, {**THREE, 4: "n4"}])
def test_a_different_member_list_is_rejected_with_both_lists(other: dict[int, str]) -> None:
    disk = SimDisk(Random(1))
    adopted(disk)
    before = dict(disk.files)
    with pytest.raises(WrongDirectory) as refused:
        adopted(disk, first=other)
    for members in (THREE, other):
        assert ", ".join(f"{node} at {at}" for node, at in members.items()) in str(refused.value)
    assert disk.files == before


def test_a_replica_that_joined_later_does_not_become_a_first_member() -> None:
    disk = SimDisk(Random(1))
    adopted(disk, replica=4, first={})
    with pytest.raises(WrongDirectory, match="--join"):
        adopted(disk, replica=4, first={**THREE, 4: "n4"})


@pytest.mark.parametrize("stride", cases([9, 1], fast=1))
def test_a_flipped_bit_in_the_identity_is_found(stride: int) -> None:
    disk = SimDisk(Random(1))
    adopted(disk)
    whole = disk.files[IDENTITY]
    for bit in range(0, 8 * len(whole), stride):
        damaged = bytearray(whole)
        damaged[bit // 8] ^= 1 << bit % 8
        disk.put(IDENTITY, bytes(damaged))
        try:
            found = adopted(disk)
        except WrongDirectory:
            continue
        assert found == Identity.decode(whole), f"bit {bit} changed what it says"
    disk.put(IDENTITY, whole[:-20])
    with pytest.raises(WrongDirectory, match=f"/data/{IDENTITY}"):
        adopted(disk)


# ---- Groups that lose disks


async def recorded(world: RaftWorld, nodes: list[int] | None = None) -> None:
    nodes = nodes or list(world.replicas)
    want = {node: world.incarnations[node] for node in nodes}
    await world.until(lambda: all(world.core(n).membership.incarnations == want for n in nodes))


def rejection(world: RaftWorld, node: int) -> int:
    return world.replicas[node].node.disks.conflicting_incarnation(world.core(node).membership)


def allow_two_incarnations(world: RaftWorld) -> None:
    """Disable the checks of figure 3 of the Raft paper: the logs of two incarnations of a group need not
    agree.
    """
    world.check = world.applied = lambda _: None  # type: ignore[method-assign, assignment]


@in_world(3)
async def test_the_log_records_the_disks_of_all_members(world: RaftWorld) -> None:
    leader = await world.propose("x")
    await recorded(world)
    entries = world.core(leader).log.slice(1, world.core(leader).log.last_index + 1, 1 << 30)
    assert [entry.kind for entry in entries].count(EntryKind.MEMBERSHIP) == 2, (
        "one entry has the first members, and one has all disks"
    )
    assert entries[0].kind is EntryKind.MEMBERSHIP and Membership.decode(entries[0].data).voters == {1, 2, 3}


@in_world(3, compact_bytes=200)
async def test_a_wiped_disk_does_not_vote_or_count(world: RaftWorld) -> None:
    """Two replicas acknowledged a write, and one of them loses its disk. Its vote must not elect the third,
    which lags.
    """
    for n in range(3):
        await world.propose(f"{n}")
    await recorded(world)
    leader = await world.leader()
    lagging, lost = [node for node in (1, 2, 3) if node != leader]
    world.isolate(lagging)
    await world.propose("acknowledged", among=[leader, lost])
    await world.crash([leader])
    await world.wipe(lost)
    world.network.heal()
    await asyncio.sleep(20.0)
    assert not world.leaders_now(), "two of three replicas run, but one has lost its votes"
    assert rejection(world, lost) and world.core(lost).log.last_index == 0
    asked: list[Envelope] = []
    world.network.on_messages = lambda source, target, letters: asked.extend(
        e for e in letters if e.sender == lost and isinstance(e.message, RequestVote)
    )
    await asyncio.sleep(20.0)
    assert not asked, "it does not campaign"
    with pytest.raises(Stopped, match="is excluded"):
        await world.replicas[lost].read_barrier()
    await world.start([leader])
    await world.propose("by the two that have their disks", among=[leader, lagging])
    await asyncio.sleep(5.0)
    assert world.core(lost).log.last_index == 0, "no entries are sent to it"
    assert "acknowledged" in world.values(lagging)


@in_world(3)
async def test_two_wiped_disks_of_three_yield_to_the_intact_one(world: RaftWorld) -> None:
    await world.propose("acknowledged")
    await recorded(world)
    await world.converge()
    whole = await world.leader()
    lost = [node for node in (1, 2, 3) if node != whole]
    allow_two_incarnations(world)
    await world.wipe(*lost)
    await asyncio.sleep(20.0)
    assert world.values(whole) == ["acknowledged"] and not world.leaders_now()
    assert rejection(world, whole) == 0
    assert all(rejection(world, node) for node in lost), "both wiped disks are identified and excluded"


@in_world(3)
async def test_a_wiped_disk_that_led_a_new_group_steps_down(world: RaftWorld) -> None:
    """The replica with the old data was partitioned, and the other two held an election. They stop on its first
    message.
    """
    await world.propose("acknowledged")
    await recorded(world)
    await world.converge()
    world.isolate(3)
    allow_two_incarnations(world)
    await world.wipe(1, 2)
    await world.leader([1, 2])
    world.network.heal()
    await world.until(lambda: not world.leaders_now())
    await asyncio.sleep(5.0)
    assert not world.leaders_now() and world.values(3) == ["acknowledged"]
    assert rejection(world, 1) and rejection(world, 2)


@in_world(3)
async def test_a_group_whose_disks_were_all_replaced_admits_the_replica_that_its_predecessor_rejected(
    world: RaftWorld,
) -> None:
    """An operator empties the directories one by one. The first replica still gets messages from the old
    group.
    """
    await world.propose("old")
    await recorded(world)
    allow_two_incarnations(world)
    await world.wipe(1)
    await world.until(lambda: bool(rejection(world, 1)))
    world.isolate(1)  # Otherwise it would refuse to vote for the others too.
    await world.wipe(2, 3)
    await world.propose("new", among=[2, 3])
    world.network.heal()
    await world.until(lambda: not rejection(world, 1))
    await recorded(world)
    await world.until(lambda: world.values(1) == ["new"])


@pytest.mark.costly
@in_world(3, compact_bytes=100)
async def test_a_snapshot_includes_the_incarnations_of_the_members(world: RaftWorld) -> None:
    for n in range(100):
        await world.propose(f"{n:010}")
    await recorded(world)
    leader = await world.leader()
    lagging = leader % 3 + 1
    await world.crash([lagging])
    for n in range(100):
        await world.propose(f"{n:010}")
    await world.start([lagging])
    await world.converge()
    await world.restart(1, 2, 3)
    await world.leader()
    assert all(world.core(node).membership.incarnations.keys() == {1, 2, 3} for node in (1, 2, 3))


async def replaced(world: RaftWorld, node: int, address: str = "") -> None:
    """Replace the disk of a replica ID, as the operator's command does."""
    addresses = {n: f"n{n}" for n in (1, 2, 3)} | {node: address or f"n{node}"}
    async with asyncio.timeout(60):
        while True:
            leader = await world.leader([n for n in (1, 2, 3) if n != node])
            try:
                await reconfigure(world.replicas[leader], addresses, {}, {node: world.incarnations[node]})
                return
            except NotLeader, Stopped:
                await asyncio.sleep(0.05)


@in_world(3, compact_bytes=200)
async def test_one_command_readmits_a_wiped_disk_under_its_id(world: RaftWorld) -> None:
    for n in range(30):
        await world.propose(f"{n:010}")
    await recorded(world)
    lost = await world.leader() % 3 + 1
    await world.wipe(lost)
    await world.until(lambda: rejection(world, lost))
    await replaced(world, lost)
    await replaced(world, lost)  # Repeating the request does nothing.
    await world.converge()
    await recorded(world)
    assert not rejection(world, lost)
    await world.crash([await world.leader()])
    await world.propose("the new disk counts")
    await world.restart(*world.replicas)
    await world.propose("and after a restart")


@in_world(3, core=Options(max_append_bytes=1, window_messages=1, lease_seconds=0.5))
async def test_a_new_disk_votes_only_once_its_log_records_it(world: RaftWorld) -> None:
    """The replica catches up, and neither votes nor counts before its log names its disk. No election may need
    it earlier.
    """
    for n in range(40):
        await world.propose(f"{n}")
    await recorded(world)
    lost = await world.leader() % 3 + 1
    await world.wipe(lost)
    await replaced(world, lost)
    await world.crash([await world.leader()])
    await world.propose("elected with the new disk", among=[n for n in (1, 2, 3) if n in world.replicas])


@in_world(3)
async def test_a_replica_that_moved_gets_its_new_address(world: RaftWorld) -> None:
    await world.propose("x")
    await recorded(world)
    moved = await world.leader() % 3 + 1
    before = world.core(moved).log.last_index
    await replaced(world, moved, "elsewhere")
    leader = await world.leader([n for n in (1, 2, 3) if n != moved])
    membership = world.core(leader).membership
    assert membership.addresses[moved] == "elsewhere" and membership.voters == {1, 2, 3}
    assert world.core(leader).log.last_index == before + 1, (
        "its disk is the same, so it stays a voter throughout"
    )
