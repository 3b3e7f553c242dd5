"""Validation of Raft messages: rejects any that a healthy replica cannot have sent, before they take effect.

`find_defect` checks a message in isolation, right after it is decoded. `check_against_state` compares it with
what is certain at this replica: its committed entries, the leader of the term, and what it has sent.

A message that contradicts these comes from a peer with corrupt memory or a corrupt disk. The replica rejects it
without changing any state, logs the peer, and counts the rejection. It does not stop, or one corrupt peer could
stop the whole group.

Rejecting is safe. A leader whose entries contradict ours gets no acknowledgement from us, so it cannot commit
anything with our help, and CheckQuorum deposes it once a majority rejects it. If two replicas lead the same
term, every follower stays with the one that it saw first, so at most one of them reaches a quorum. If our own
log is the wrong one, we follow no leader, and so serve no linearizable read.

This replica's own invariants are assertions in the other modules. If one of those fails, the replica stops.
"""

from typing import assert_never

from shardkv.raft.errors import PeerFault
from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.messages import (
    MAX_NODE,
    NO_NODE,
    AppendEntries,
    AppendReply,
    EntryKind,
    Envelope,
    HeldEntry,
    InstallSnapshot,
    InstallSnapshotReply,
    NodeId,
    ReadIndex,
    ReadIndexReply,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from shardkv.raft.protocol.state import Leader, RaftState

MAX_NUMBER = (1 << 62) - 1  # This bounds terms, indexes, read rounds, sizes and offsets.
# A message's term may exceed ours by at most this. No real group gets that far, since an election takes about a
# second.
MAX_TERM_JUMP = 1 << 32
MAX_MEMBERS = 64


# ---- Checking a message in isolation
#
# Numbers are bounded so that every result computed from them still fits the 64-bit fields of the log on disk.
# The order of terms within a message is checked, because the log asserts it. Each entry is checked against its
# checksum, so corruption in a peer's memory or in transit never reaches our own disk.


def find_defect(envelope: Envelope) -> str | None:
    """Return the reason why no healthy replica can have sent `envelope`, or None if it is plausible."""
    if not 0 < envelope.sender <= MAX_NODE or not 0 < envelope.to <= MAX_NODE:
        return f"a message from replica {envelope.sender} to replica {envelope.to}: replica numbers begin at 1"
    if envelope.term > MAX_NUMBER:
        return f"term {envelope.term} is out of bounds"
    message, term = envelope.message, envelope.term
    numbers: tuple[int, ...] = ()
    match message:
        case AppendEntries():
            return _append_defect(message, term)
        case AppendReply():
            numbers = (message.match_index, message.read_seq, message.rejected_index, message.conflict_index)
            if message.conflict_term > term:
                return f"a reply of term {term} about an entry of term {message.conflict_term}"
        case RequestVote():
            numbers = (message.last_log_index,)
            if message.last_log_term >= term:
                return f"a candidate for term {term} with an entry of term {message.last_log_term}"
            if (message.last_log_index == 0) != (message.last_log_term == 0):
                return f"a last entry {message.last_log_index} of term {message.last_log_term}"
        case InstallSnapshot():
            numbers = (message.last_index, message.total, message.offset)
            if not 0 < message.last_term <= term or not message.last_index:
                return f"a snapshot at {message.last_index} of term {message.last_term}, sent in term {term}"
            if message.offset + len(message.data) > message.total:
                return f"a chunk of {len(message.data)} bytes at {message.offset} of {message.total}"
        case InstallSnapshotReply():
            numbers = (message.last_index, message.chunk_offset, message.offset)
        case ReadIndex():
            numbers = (message.seq,)
        case ReadIndexReply():
            numbers = (message.seq, message.index)
        case HeldEntry():
            numbers = (message.term, message.index)
        case RequestVoteReply() | TimeoutNow():
            pass
        case _ as never:
            assert_never(never)
    if numbers and max(numbers) > MAX_NUMBER:
        return f"a number out of bounds: {max(numbers)}"
    return None


def _append_defect(message: AppendEntries, term: int) -> str | None:
    numbers = (message.prev_log_index, message.prev_log_term, message.leader_commit, message.read_seq)
    if max(numbers) > MAX_NUMBER:
        return f"a number out of bounds: {max(numbers)}"
    if message.prev_log_term > term or (message.prev_log_index == 0) != (message.prev_log_term == 0):
        return f"a previous entry {message.prev_log_index} of term {message.prev_log_term}, sent in term {term}"
    previous_term = message.prev_log_term
    for offset, entry in enumerate(message.entries, 1):
        if entry.index != message.prev_log_index + offset:
            return "entries that do not follow one another"
        if not previous_term <= entry.term <= term or not entry.term:
            return (
                f"entry {entry.index} of term {entry.term} after one of term {previous_term}, sent in term "
                f"{term}"
            )
        if entry.crc != entry.checksum():
            return f"entry {entry.index} does not match its checksum"
        if entry.kind is EntryKind.MEMBERSHIP:
            reason = _membership_defect(entry.data)
            if reason:
                return f"entry {entry.index}: {reason}"
        previous_term = entry.term
    return None


def _membership_defect(data: bytes) -> str | None:
    try:
        membership = Membership.decode(data)
    except ValueError as error:
        return str(error)
    members = membership.members()
    if not membership.voters or len(members) > MAX_MEMBERS:
        return f"a membership of {len(members)} replicas, {len(membership.voters)} of them voters"
    return None


# ---- Checking a message against this replica's state


def check_against_state(core: RaftState, envelope: Envelope) -> None:
    """Raise PeerFault for a message that no healthy peer can have sent to this replica."""
    message = envelope.message
    if core.term and envelope.term > core.term + MAX_TERM_JUMP:
        # Adopting such a term could use up all higher ones, and the group could never elect a leader again.
        raise PeerFault(envelope.sender, f"names term {envelope.term}; this replica is in term {core.term}")
    match message:
        case AppendEntries() | InstallSnapshot():
            if envelope.term == core.term and core.term_leader not in (NO_NODE, envelope.sender):
                raise PeerFault(
                    envelope.sender, f"claims to lead term {core.term}, which replica {core.term_leader} leads"
                )
            if isinstance(message, AppendEntries) and envelope.term >= core.term:
                _check_committed(core, envelope.sender, message)
        case AppendReply() if envelope.term == core.term and isinstance(core.role, Leader):
            _check_reply(core, core.role, envelope.sender, message)
        case InstallSnapshotReply() if envelope.term == core.term and message.last_index > core.log.last_index:
            raise PeerFault(
                envelope.sender,
                f"replies for a snapshot at {message.last_index}; the log ends at {core.log.last_index}",
            )
        case _:
            pass


def _check_committed(core: RaftState, sender: NodeId, message: AppendEntries) -> None:
    """Check that an append agrees with our committed entries (Leader Completeness, State Machine Safety)."""
    if message.prev_log_index >= core.commit_index:
        first = message.prev_log_index == core.commit_index
        claims = [(message.prev_log_index, message.prev_log_term)] if first else []
    else:
        claims = [(message.prev_log_index, message.prev_log_term)]
        claims += [(entry.index, entry.term) for entry in message.entries if entry.index <= core.commit_index]
    for index, term in claims:
        ours = core.log.term_at(index)
        if ours is not None and ours != term:
            raise PeerFault(
                sender, f"sends entry {index} of term {term}; the committed entry is of term {ours}"
            )


def _check_reply(core: RaftState, leader: Leader, sender: NodeId, reply: AppendReply) -> None:
    """Check that a follower is not ahead of its leader, and acknowledges or rejects only what was sent."""
    last = core.log.last_index
    if reply.match_index > last:
        raise PeerFault(
            sender, f"says that it stores entry {reply.match_index}; the leader's log ends at {last}"
        )
    if reply.rejected_index > last:
        raise PeerFault(sender, f"rejects entry {reply.rejected_index}; the leader's log ends at {last}")
    if reply.read_seq > leader.reads.seq:
        raise PeerFault(sender, f"confirms read round {reply.read_seq}; the newest is {leader.reads.seq}")
    if reply.conflict_index > reply.rejected_index or reply.conflict_term > core.term:
        raise PeerFault(
            sender,
            f"explains a rejection at {reply.rejected_index} with entry {reply.conflict_index}"
            f" of term {reply.conflict_term}",
        )
