"""Tests the rules of `raft/membership/incarnations.py` one by one, for replica 1 of a group of three.

The registered disk of replica 1 is 11, that of replica 2 is 22, and so on. Disks 10 and 23 are not registered.
"""

import asyncio
from dataclasses import replace

import pytest

from shardkv.raft.errors import PeerFault, WrongMembers
from shardkv.raft.membership.incarnations import (
    ABANDONED,
    ABANDONED_OR_READDED,
    RECORD_DELAY_TICKS,
    IncarnationTracker,
    record_incarnations,
    step,
    tick,
)
from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.messages import AppendEntries, Entry, EntryKind, InstallSnapshot
from tests.raft.envelopes import ASK, HEARTBEAT, THREE, envelope, known
from tests.raft.protocol.bare import TICK, Core
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.raft.group import RaftWorld

RECORDED = known({1: 11, 2: 22, 3: 33})
UNRECORDED = known({})
TERM = 5
MEMBERSHIP_INDEX = 7
APPEND = replace(HEARTBEAT, leader_commit=MEMBERSHIP_INDEX)
EARLIER_APPEND = replace(HEARTBEAT, leader_commit=MEMBERSHIP_INDEX - 1)
CHUNK = InstallSnapshot(MEMBERSHIP_INDEX, TERM, 0, 0, b"", 0)


@pytest.fixture
def tracker():
    return IncarnationTracker(1, 11, UNRECORDED)


def from_two(message=ASK, disk=22, to_disk=11, term=TERM):
    return envelope(2, message, disk, to_disk, term)


def admits(tracker, message, membership=RECORDED):
    return tracker.admits(message, membership, TERM, MEMBERSHIP_INDEX, MEMBERSHIP_INDEX)


def two_abandoned(disk=22):
    return replace(RECORDED.without({2}), abandoned={2: disk})


def leader_of(membership):
    core = Core(1, membership)
    core.win()
    core.acknowledge(2)
    return core


# ---- The sender's disk

SENDERS = {
    "the registered disk": (RECORDED, from_two(), True),
    "the registered disk, not knowing ours": (RECORDED, from_two(to_disk=0), True),
    "another disk": (RECORDED, from_two(disk=23), False),
    "another disk, leading with ours in its log": (RECORDED, from_two(APPEND, disk=23), True),
    "another disk, leading without ours": (RECORDED, from_two(APPEND, disk=23, to_disk=0), False),
    "the abandoned disk, leading with ours": (two_abandoned(), from_two(APPEND), False),
    "abandoned, on a new disk": (two_abandoned(), from_two(disk=23), False),
    "abandoned, without a disk": (two_abandoned(), from_two(disk=0), False),
    "abandoned, leading a new group": (two_abandoned(), from_two(APPEND, disk=23, to_disk=0), False),
    "added again, leading with ours": (two_abandoned(), from_two(CHUNK, disk=23), True),
}


@pytest.mark.parametrize(("membership", "message", "is_admitted"), SENDERS.values(), ids=SENDERS)
def test_a_message_from_the_wrong_disk_is_dropped_and_counted(tracker, membership, message, is_admitted):
    assert admits(tracker, message, membership) == is_admitted
    status = tracker.status(membership)
    assert status.refused_mail == len(status.refuses) == (0 if is_admitted else 1)
    assert status.known_as == ""


def test_the_status_forgets_a_rejected_sender_once_its_disk_is_back(tracker):
    admits(tracker, from_two(disk=23))
    admits(tracker, from_two())
    assert tracker.status(RECORDED).refuses == {}


@pytest.mark.parametrize(
    ("membership", "reason"),
    [(RECORDED, "the group knows disk"), (two_abandoned(), "has given that replica up")],
)
def test_each_rejected_disk_is_logged_once_with_the_reason(tracker, membership, reason, caplog):
    for disk in (23, 23, 23, 24, 24):
        admits(tracker, from_two(disk=disk), membership)
    assert [reason in line for line in caplog.messages] == [True, True]


def test_a_replica_without_an_incarnation_checks_and_records_nothing():
    tracker = IncarnationTracker(1)
    assert admits(tracker, from_two(disk=23, to_disk=10))
    assert tracker.pending_update(known({2: 22, 3: 33})) is None


@pytest.mark.parametrize(
    ("abandoned_disk", "disk", "notice"),
    [(22, 22, ABANDONED), (0, 23, ABANDONED), (22, 23, ABANDONED_OR_READDED)],
)
def test_an_abandoned_sender_is_notified(tracker, abandoned_disk, disk, notice):
    core = Core(1, two_abandoned(abandoned_disk))
    reply = step(core, tracker, from_two(disk=disk))
    assert (reply.to, reply.to_incarnation) == (2, notice)
    assert core.work() == []
    assert tracker.status(core.membership).given_up == [2]


def test_neither_a_wiped_member_nor_a_readded_leader_is_notified(tracker):
    core = Core(1, two_abandoned())
    assert step(core, tracker, envelope(3, ASK, disk=34)) is None
    assert step(core, tracker, from_two(HEARTBEAT, disk=23)) is None
    assert core.leader == 2


# ---- Our own disk

# Each case has our membership, a message, and the incarnation that excludes us, or 0.
ADDRESSEES = {
    "our log lacks our disk": (known({2: 22}), from_two(to_disk=10), 10),
    "our log lacks the sender's disk": (known({1: 11}), from_two(to_disk=10), 10),
    "a lagging candidate": (RECORDED, from_two(to_disk=10), 0),
    "an append of our leader": (RECORDED, from_two(APPEND, to_disk=10), 10),
    "a snapshot of our leader": (RECORDED, from_two(CHUNK, to_disk=10), 10),
    "a stale leader": (RECORDED, from_two(APPEND, to_disk=10, term=TERM - 1), 0),
    "a delayed append": (RECORDED, from_two(EARLIER_APPEND, to_disk=10), 0),
    "a certain notice": (RECORDED, from_two(to_disk=ABANDONED), ABANDONED),
    "an uncertain notice to a new disk": (UNRECORDED, from_two(to_disk=ABANDONED_OR_READDED), ABANDONED),
    "an uncertain notice to a readded disk": (RECORDED, from_two(to_disk=ABANDONED_OR_READDED), 0),
}


@pytest.mark.parametrize(("membership", "message", "conflict"), ADDRESSEES.values(), ids=ADDRESSEES)
def test_a_message_for_another_disk_excludes_us_unless_it_may_be_stale(tracker, membership, message, conflict):
    assert admits(tracker, message, membership) == (conflict == 0)
    assert tracker.conflicting_incarnation(membership) == conflict
    status = tracker.status(membership)
    assert status.known_as == (f"{conflict:016x}" if conflict else "")
    assert status.is_given_up == (conflict == ABANDONED)


@pytest.mark.parametrize(("to_disk", "advice"), [(10, "member replace"), (ABANDONED, "member add")])
def test_an_exclusion_is_logged_once_with_its_remedy(tracker, to_disk, advice, caplog):
    for _ in range(3):
        admits(tracker, from_two(APPEND, to_disk=to_disk))
    (line,) = caplog.messages
    assert advice in line


def test_only_a_current_leader_ends_an_exclusion(tracker):
    admits(tracker, from_two(APPEND, to_disk=10))
    assert not admits(tracker, from_two(ASK))
    assert admits(tracker, from_two(APPEND, term=TERM - 1)), "a stale leader must learn our term"
    assert tracker.conflicting_incarnation(RECORDED) == 10
    assert admits(tracker, from_two(APPEND))
    assert tracker.conflicting_incarnation(RECORDED) == 0


def test_only_a_leader_that_addresses_no_disk_of_an_excluded_replica_needs_a_newer_term(tracker):
    unaddressed = from_two(APPEND, to_disk=0)
    assert tracker.min_trusted_term(unaddressed) == 0
    admits(tracker, from_two(APPEND, to_disk=10))
    assert tracker.min_trusted_term(unaddressed) == TERM + 1
    assert tracker.min_trusted_term(from_two(APPEND)) == 0
    assert tracker.min_trusted_term(from_two(ASK, to_disk=0)) == 0
    assert tracker.min_trusted_term(replace(unaddressed, to=3)) == 0


def test_a_leader_steps_down_as_soon_as_a_message_excludes_it(tracker):
    core = leader_of(RECORDED)
    step(core, tracker, from_two(to_disk=ABANDONED))
    assert not core.is_leader


def test_a_replica_whose_log_records_another_disk_neither_leads_nor_campaigns(tracker):
    core = leader_of(known({1: 10}))
    for count in range(3 * core.options.election_ticks):
        tick(core, tracker, core.now + count * TICK)
        assert not core.is_leader
    assert core.work() == []


# ---- The first members

OTHER_MEMBERS = Entry(1, 1, EntryKind.MEMBERSHIP, UNRECORDED.without({3}).encode())


@pytest.mark.parametrize(
    ("membership", "commit_index", "term", "error"),
    [
        (UNRECORDED, 0, TERM, WrongMembers),
        (RECORDED, 0, TERM, WrongMembers),
        (UNRECORDED, 0, TERM - 1, PeerFault),
        (UNRECORDED, 1, TERM, PeerFault),
    ],
)
def test_other_first_members_are_fatal_only_from_our_first_leader(
    tracker, membership, commit_index, term, error
):
    message = from_two(AppendEntries(0, 0, (OTHER_MEMBERS,), 0, 0), term=term)
    with pytest.raises(error, match="1 at n1, 2 at n2"):
        tracker.admits(message, membership, TERM, commit_index)


@pytest.mark.parametrize(
    ("bootstrap", "entry"),
    [
        (None, OTHER_MEMBERS),
        (UNRECORDED, Entry(2, 1, EntryKind.MEMBERSHIP, OTHER_MEMBERS.data)),
        (UNRECORDED, Entry(1, 1, EntryKind.NOOP, b"")),
    ],
    ids=["we joined later", "a later entry", "not a membership"],
)
def test_only_a_first_member_compares_and_only_the_first_membership(bootstrap, entry):
    message = from_two(AppendEntries(entry.index - 1, 0, (entry,), 0, 0))
    assert IncarnationTracker(1, 11, bootstrap).admits(message, UNRECORDED, TERM)


# ---- Recording disks and addresses


def test_only_the_first_disk_of_an_unrecorded_member_is_an_update(tracker):
    membership = known({1: 11, 3: 33})
    assert tracker.pending_update(membership) is None
    for sender, disk in [(3, 33), (4, 44), (2, 0)]:
        assert admits(tracker, envelope(sender, ASK, disk), membership)
        assert not tracker.has_updates
    admits(tracker, from_two(), membership)
    assert tracker.has_updates
    assert tracker.pending_update(membership) == RECORDED
    assert not tracker.has_updates
    assert tracker.pending_update(RECORDED) is None


def test_a_removed_member_may_return_with_another_disk(tracker):
    admits(tracker, from_two(), UNRECORDED)
    assert tracker.pending_update(RECORDED.without({2})) is None
    assert admits(tracker, from_two(disk=23), UNRECORDED)


def test_a_removed_leader_does_not_record_its_own_disk(tracker):
    assert tracker.pending_update(RECORDED.without({1})) is None


def test_a_new_address_is_recorded_unless_the_group_has_changed_it_since_the_bootstrap():
    tracker = IncarnationTracker(1, 11, Membership.of(THREE), moved={2: "moved2", 3: "moved3"})
    membership = replace(RECORDED, addresses=THREE | {3: "changed3"})
    assert tracker.pending_update(membership).addresses == {1: "n1", 2: "moved2", 3: "changed3"}


@pytest.mark.parametrize("idle_ticks", [1, 5])
def test_a_leader_waits_a_fixed_time_for_unreachable_members_before_it_records_a_disk(tracker, idle_ticks):
    core = leader_of(known({1: 11}))

    def pass_time(ticks):
        for _ in range(ticks):
            tick(core, tracker, core.now + TICK)
            core.acknowledge(2)

    pass_time(idle_ticks)
    admits(tracker, from_two(), core.membership)
    pass_time(RECORD_DELAY_TICKS - 1)
    assert core.membership.incarnations == {1: 11}
    pass_time(1)
    assert core.membership.incarnations == {1: 11, 2: 22}


def test_a_follower_keeps_the_disks_that_it_has_seen_for_when_it_leads(tracker):
    core = Core(1, UNRECORDED)
    admits(tracker, from_two(), UNRECORDED)
    record_incarnations(core, tracker)
    assert tracker.has_updates
    assert core.log.last_index == 0


@in_virtual_time
async def test_the_disk_of_a_late_member_is_recorded_although_another_member_never_starts():
    world = RaftWorld(5)
    await world.start([1, 2, 3])
    core = world.core(await world.leader())
    await asyncio.sleep(2 * RECORD_DELAY_TICKS * TICK)
    assert core.membership.incarnations.keys() == {1, 2, 3}
    await world.start([4])
    await world.until(lambda: 4 in core.membership.incarnations)
    await world.crash([1, 2, 3, 4])
