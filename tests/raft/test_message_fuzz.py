"""Fuzzing of Raft messages: arbitrary input from a peer stops no replica, and changes no committed entry."""

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from shardkv.raft import wal
from shardkv.raft.errors import PeerFault, RaftError
from shardkv.raft.protocol.core import Raft
from shardkv.raft.protocol.membership import Membership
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
    ReadIndexReply,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from shardkv.raft.transport import MalformedBatch, decode_batch, encode_batch
from tests.helpers.cases import examples
from tests.raft.protocol.bare import Core

pytestmark = pytest.mark.costly


SMALL = st.integers(0, 6)
NUMBERS = st.one_of(SMALL, st.sampled_from([1 << 40, (1 << 62) - 1, 1 << 62, (1 << 64) - 1]))


@st.composite
def entries_after(draw: st.DrawFn, prev_index: int) -> tuple[Entry, ...]:
    kinds = draw(st.lists(st.sampled_from(list(EntryKind)), max_size=4))
    terms = [draw(SMALL) for _ in kinds]
    if draw(st.booleans()):
        terms.sort()
    others = Membership(draw(st.frozensets(st.integers(1, 5), min_size=1)))
    data = {EntryKind.NOOP: b"", EntryKind.COMMAND: b"x", EntryKind.MEMBERSHIP: others.encode()}
    return tuple(Entry(prev_index + n, terms[n - 1], kind, data[kind]) for n, kind in enumerate(kinds, 1))


@st.composite
def any_message(draw: st.DrawFn) -> Message:
    number = lambda: draw(NUMBERS)  # noqa: E731
    flag = lambda: draw(st.booleans())  # noqa: E731
    match draw(st.integers(0, 8)):
        case 0:
            prev = draw(SMALL)
            return AppendEntries(prev, draw(SMALL), draw(entries_after(prev)), number(), number())
        case 1:
            few = lambda: number() if draw(st.integers(0, 3)) == 0 else 0  # noqa: E731  # a sound reply has few
            return AppendReply(flag(), number(), few(), few(), few(), few(), flag())
        case 2:
            return RequestVote(flag(), number(), number(), flag())
        case 3:
            return RequestVoteReply(flag(), flag())
        case 4:
            return InstallSnapshot(number(), number(), number(), number(), b"abc", 0)
        case 5:
            return InstallSnapshotReply(number(), number(), number(), flag())
        case 6:
            return ReadIndex(number())
        case 7:
            return ReadIndexReply(number(), number())
        case _:
            return TimeoutNow()


def any_envelope(sender: int) -> st.SearchStrategy[Envelope]:
    near = st.builds(Envelope, st.just(sender), st.just(1), SMALL, any_message())
    far = st.builds(Envelope, st.just(sender), NUMBERS, NUMBERS, any_message())
    return st.one_of(near, near, near, far)


def process_ready(raft: Raft) -> None:
    """Simulate an instant disk, whose formats must have room for all values."""
    while True:
        ready = raft.ready(0.0)
        for envelope in ready.messages:
            encode_batch("c", 1, "a:1", [envelope])
        if ready.write is None:
            return
        if ready.write.hard_state is not None:
            wal.HARD_STATE.pack(1, ready.write.hard_state.term, ready.write.hard_state.voted_for)
        for entry in ready.write.entries:
            wal.ENTRY.pack(1, entry.index, entry.term, entry.kind, entry.crc, len(entry.data))
        encode_batch("c", 1, "a:1", ready.write.deferred_messages)
        raft.on_write_durable(ready.write)


@settings(max_examples=examples(400), deadline=None, suppress_health_check=list(HealthCheck))
@given(
    leads=st.booleans(),
    mail=st.lists(
        st.one_of(any_envelope(3), st.just("tick"), st.just("propose"), st.just("read")), max_size=25
    ),
)
def test_no_message_of_one_peer_stops_a_replica_or_changes_what_is_committed(
    leads: bool, mail: list[Envelope | str]
) -> None:
    """The codec drops the message, validation rejects it, or the replica handles it without harm."""
    raft = Core(election_ticks=3, heartbeat_ticks=1)
    if leads:
        raft.deliver(2, TimeoutNow(), 0)
        process_ready(raft)
        raft.deliver(2, RequestVoteReply(False, True), 1)
        raft.propose(b"1")
        process_ready(raft)
        raft.deliver(2, AppendReply(True, 2, 0), 1)
        assert raft.is_leader and raft.commit_index == 2
    else:
        entries = (Entry(1, 1, EntryKind.NOOP, b""), Entry(2, 1, EntryKind.COMMAND, b"1"))
        raft.deliver(2, AppendEntries(0, 0, entries, 2, 0), 1)
    process_ready(raft)
    committed = raft.log.slice(1, raft.commit_index + 1, 1 << 30)
    for number, item in enumerate(mail):
        try:
            if item == "tick":
                raft.tick(number / 20)
            elif item == "propose":
                raft.propose(b"p")
            elif item == "read":
                raft.read(number, number / 20)
            elif isinstance(item, Envelope):
                for envelope in decode_batch("c", 1, encode_batch("c", 1, "a:1", [item]))[1]:
                    raft.step(envelope)
        except MalformedBatch, PeerFault, RaftError, ValueError:
            pass
        process_ready(raft)
        raft.check()
        assert raft.log.slice(1, raft.commit_index + 1, 1 << 30)[: len(committed)] == committed
        committed = raft.log.slice(1, raft.commit_index + 1, 1 << 30)
