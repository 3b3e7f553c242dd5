"""Tests that a replica rejects messages that contradict its state, and stops if an invariant of its own is
violated.
"""

import asyncio
from dataclasses import replace

import pytest

from shardkv.raft.errors import PeerFault, Stopped
from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.message_checks import MAX_NUMBER, MAX_TERM_JUMP
from shardkv.raft.protocol.messages import (
    AppendEntries,
    AppendReply,
    Entry,
    EntryKind,
    Envelope,
    InstallSnapshot,
    InstallSnapshotReply,
    Message,
    ReadIndex,
    RequestVote,
    TimeoutNow,
)
from shardkv.raft.transport import MalformedBatch, decode_batch, encode_batch
from tests.raft.protocol.bare import Core
from tests.sim.raft.group import RaftWorld, in_world


def leader() -> Core:
    """Replica 1 leads term 1. It has committed its no-op and one command with replica 2."""
    raft = Core()
    raft.win()
    raft.propose(b"command")
    raft.work()
    raft.deliver(2, AppendReply(True, 2, 0))
    raft.work()
    assert raft.commit_index == 2
    return raft


def follower() -> Core:
    """Replica 1 follows replica 2 in term 2. It has two entries, of which the first is committed."""
    raft = Core()
    entries = (Entry(1, 2, EntryKind.NOOP, b""), Entry(2, 2, EntryKind.COMMAND, b"x"))
    raft.deliver(2, AppendEntries(0, 0, entries, 1, 0), 2)
    raft.work()
    assert raft.commit_index == 1
    return raft


def visible_state(raft: Core) -> tuple[object, ...]:
    """Everything that a message could change about the log and the leader."""
    progress = str(getattr(raft.role, "progress", ""))
    log = raft.log.slice(1, raft.log.last_index + 1, 1 << 30)
    return raft.term, raft.voted_for, raft.leader, raft.commit_index, log, raft.log.durable_index, progress


def assert_rejected(raft: Core, envelope: Envelope, why: str) -> None:
    before = visible_state(raft)
    with pytest.raises(PeerFault, match=why) as caught:
        raft.step(envelope)
    assert caught.value.sender == envelope.sender
    assert visible_state(raft) == before and not raft.work(), (
        "a rejected message changes nothing, and gets no reply"
    )


@pytest.mark.parametrize(
    ("reply", "why"),
    [
        (AppendReply(True, 65592, 0), "replica 3 says that it stores entry 65592; the leader's log ends at 2"),
        (AppendReply(False, 0, 0, 3, 0, 3), "rejects entry 3"),
        (AppendReply(True, 1, 7), "confirms read round 7"),
        (AppendReply(False, 0, 0, 1, 0, 2), "explains a rejection"),
        (InstallSnapshotReply(9, 0, 0, True), "replies for a snapshot at 9"),
        (AppendEntries(2, 1, (), 0, 0), "claims to lead term 1, which replica 1 leads"),
        (InstallSnapshot(9, 1, 3, 0, b"abc", 0), "claims to lead term 1"),
    ],
)
def test_a_leader_rejects_replies_that_no_healthy_follower_sends(reply: Message, why: str) -> None:
    raft = leader()
    assert_rejected(raft, Envelope(3, 1, raft.term, reply), why)
    assert raft.is_leader, "one corrupt peer does not depose a leader"


def test_a_follower_sticks_to_the_first_leader_of_a_term() -> None:
    """So if a term had two leaders, at most one would get a quorum's acknowledgements."""
    raft = follower()
    assert_rejected(raft, Envelope(3, 1, 2, AppendEntries(2, 2, (), 2, 0)), "claims to lead term 2")
    raft.report_unreachable(2)
    assert_rejected(raft, Envelope(3, 1, 2, AppendEntries(2, 2, (), 2, 0)), "claims to lead term 2")
    raft.deliver(3, TimeoutNow(), 2)
    assert raft.term == 2, "only the leader of the term may transfer leadership"
    raft.deliver(3, AppendEntries(2, 2, (), 2, 0), 3)
    assert raft.leader == 3 and raft.commit_index == 2, "a newer term has a leader of its own"


@pytest.mark.parametrize(
    "append",
    [
        AppendEntries(1, 1, (Entry(2, 3, EntryKind.COMMAND, b"y"),), 2, 0),
        AppendEntries(0, 0, (Entry(1, 3, EntryKind.NOOP, b""),), 1, 0),
    ],
)
def test_committed_entries_are_not_replaced_by_a_leader_that_lacks_them(append: AppendEntries) -> None:
    assert_rejected(follower(), Envelope(3, 1, 3, append), "the committed entry is of term 2")


def test_a_stale_reply_of_a_healthy_peer_is_no_fault() -> None:
    raft = leader()
    raft.deliver(2, AppendReply(False, 0, 0, 1, 0, 1), 1)
    raft.deliver(3, AppendReply(True, 50, 9), 0)
    assert raft.is_leader


BAD = {
    "term": Envelope(2, 1, MAX_NUMBER + 1, TimeoutNow()),
    "sender": Envelope(0, 1, 1, TimeoutNow()),
    "receiver": Envelope(2, 0, 1, TimeoutNow()),
    "match": Envelope(2, 1, 1, AppendReply(True, MAX_NUMBER + 1, 0)),
    "seq": Envelope(2, 1, 1, ReadIndex(MAX_NUMBER + 1)),
    "conflict": Envelope(2, 1, 1, AppendReply(False, 0, 0, 1, 2, 1)),
    "candidate": Envelope(2, 1, 5, RequestVote(False, 9, 5)),
    "chunk": Envelope(2, 1, 5, InstallSnapshot(9, 5, 3, 1, b"abc", 0)),
    "snapshot": Envelope(2, 1, 5, InstallSnapshot(9, 6, 3, 0, b"abc", 0)),
    "falling terms": Envelope(2, 1, 5, AppendEntries(4, 3, (Entry(5, 2, EntryKind.NOOP, b""),), 0, 0)),
    "entry of the future": Envelope(2, 1, 5, AppendEntries(4, 3, (Entry(5, 6, EntryKind.NOOP, b""),), 0, 0)),
    "gap": Envelope(2, 1, 5, AppendEntries(4, 3, (Entry(6, 5, EntryKind.NOOP, b""),), 0, 0)),
    "no voters": Envelope(
        2,
        1,
        5,
        AppendEntries(4, 3, (Entry(5, 5, EntryKind.MEMBERSHIP, Membership(frozenset()).encode()),), 0, 0),
    ),
    "no numbers": Envelope(
        2,
        1,
        5,
        AppendEntries(
            0,
            0,
            (
                Entry(
                    1,
                    5,
                    EntryKind.MEMBERSHIP,
                    b'{"voters": [1, "x"], "outgoing": [], "learners": [], "addresses": {}}',
                ),
            ),
            0,
            0,
        ),
    ),
}


@pytest.mark.parametrize("name", BAD)
def test_a_self_contradictory_message_is_malformed(name: str) -> None:
    sound = Envelope(2, 1, 5, AppendEntries(4, 3, (Entry(5, 5, EntryKind.NOOP, b""),), 4, 0))
    assert decode_batch("c", 1, encode_batch("c", 1, "a:1", [sound]))[1] == [sound]
    with pytest.raises(MalformedBatch) as caught:
        decode_batch("c", 1, encode_batch("c", 1, "a:1", [sound, BAD[name]]))
    assert caught.value.sender == BAD[name].sender


@in_world(3)
async def test_a_replica_stops_on_an_internal_assertion(world: RaftWorld) -> None:
    """If the event loop swallowed an assertion on an incoming message, the replica would keep voting."""
    node = await world.leader()
    replica = world.replicas[node]
    sound = replica.core.step

    def broken(envelope: Envelope) -> None:
        raise AssertionError("planted")

    replica.core.step = broken  # type: ignore[method-assign]
    waiting = asyncio.create_task(replica.propose(b"never"))
    await world.until(lambda: replica.node.stopped)
    assert str(replica.node.fault) == "planted"
    with pytest.raises((Stopped,)):
        await waiting
    with pytest.raises(Stopped):
        replica.node.propose(b"x")
    replica.core.step = sound  # type: ignore[method-assign]
    term = replica.core.term
    replica.node.receive([Envelope(3, node, term + 5, RequestVote(False, 99, term + 4, True))])
    await world.propose("the others go on", [other for other in world.ids if other != node])
    assert replica.core.term == term, "a stopped replica does not vote"
    del world.replicas[node]  # This test expects the replica's fault.
    await replica.stop()


@pytest.mark.parametrize(
    "entry",
    ["tick", "propose", "read", "on_write_durable", "compact", "transfer_leadership", "report_unreachable"],
)
@in_world(1)
async def test_a_fault_in_any_core_call_stops_the_replica(world: RaftWorld, *, entry: str) -> None:
    await world.propose("1")
    replica = world.replicas[1]

    def broken(*arguments: object) -> None:
        raise AssertionError("planted")

    setattr(replica.core, entry, broken)
    calls = {
        "propose": lambda: replica.node.propose(b"x"),
        "read": lambda: replica.node.read(1),
        "compact": lambda: replica.node.compact(1),
        "transfer_leadership": lambda: replica.node.transfer_leadership(2),
        "on_write_durable": lambda: replica.node.propose(b"x"),
    }
    if entry in ("propose", "read", "compact", "transfer_leadership"):
        with pytest.raises(Stopped):
            calls[entry]()
    elif entry == "on_write_durable":
        calls[entry]()
    elif entry == "report_unreachable":
        replica.node.report_unreachable(2)
    await world.until(lambda: replica.node.stopped)
    assert str(replica.node.fault) == "planted"
    world.replicas.clear()
    await replica.stop()


@in_world(3)
async def test_rejected_messages_are_counted_by_sender(world: RaftWorld) -> None:
    node = await world.leader()
    replica = world.replicas[node]
    other = next(n for n in world.ids if n != node)
    disk = world.replicas[other].node.disks.own
    lie = Envelope(other, node, replica.core.term, AppendReply(True, 1 << 40, 0), disk)
    for _ in range(3):
        replica.node.receive([lie, replace(lie, message=ReadIndex(1))])
    assert replica.node.monitor.rejections == {other: 3}
    replica.node.monitor.rejections.clear()
    assert not replica.node.stopped and replica.core.is_leader
    await world.propose("goes on")


def test_a_term_that_is_far_ahead_is_rejected_and_the_group_keeps_working() -> None:
    """If a replica accepted a term near the bound, no term would be left for the next election."""
    raft = Core()
    raft.deliver(2, RequestVote(False, 9, 4, False), 5)
    assert raft.term == 5
    for term in (MAX_NUMBER, 6 + MAX_TERM_JUMP):
        for message in (RequestVote(False, 9, 4, True), AppendEntries(0, 0, (), 0, 0), TimeoutNow()):
            with pytest.raises(PeerFault, match="names term"):
                raft.deliver(2, message, term)
    assert raft.term == 5
    raft.deliver(2, AppendEntries(0, 0, (), 0, 0), 5 + MAX_TERM_JUMP)
    assert raft.term == 5 + MAX_TERM_JUMP
