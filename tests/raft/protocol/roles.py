"""Bare cores (`bare.py`) that are already in a role and have no work left. Each is replica 1."""

from shardkv.raft.protocol import elections
from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.messages import AppendEntries, Entry, EntryKind, Index, RequestVoteReply, Term
from tests.raft.protocol.bare import Core

FIVE = (1, 2, 3, 4, 5)
HEARTBEAT = AppendEntries(0, 0, (), 0, 0)  # It matches every log.


def group(voters=(1, 2, 3), outgoing=(), learners=(), **fields) -> Membership:
    return Membership(frozenset(voters), frozenset(outgoing), frozenset(learners), **fields)


def commands(*terms: Term, first: Index = 1) -> tuple[Entry, ...]:
    """Return consecutive entries of these terms, with 10 bytes each."""
    return tuple(Entry(index, term, EntryKind.COMMAND, bytes(10)) for index, term in enumerate(terms, first))


def membership_entry(index: Index, membership: Membership) -> Entry:
    return Entry(index, 1, EntryKind.MEMBERSHIP, membership.encode())


def sent(core: Core, kind: type = object) -> list:
    """Process all work. Of the messages since the last call, return those of `kind` as (receiver, message)."""
    core.work()
    envelopes, core.sent = core.sent, []
    return [(each.to, each.message) for each in envelopes if isinstance(each.message, kind)]


def receivers(core: Core, kind: type = object) -> list[int]:
    """Like `sent`, but return only the receivers."""
    return [to for to, _ in sent(core, kind)]


def follower(term: Term = 1, **arguments) -> Core:
    """Return a follower that has just received a heartbeat from replica 2."""
    core = Core(term=term, **arguments)
    core.deliver(2, HEARTBEAT)
    sent(core)
    return core


def candidate(pre: bool = False, **arguments) -> Core:
    core = Core(**arguments)
    elections.campaign(core, pre)
    sent(core)
    return core


def new_leader(**arguments) -> Core:
    """Return a leader whose first entry no follower has acknowledged yet."""
    core = candidate(**arguments)
    for peer in core.peers():
        core.deliver(peer, RequestVoteReply(pre=False, granted=True))
    sent(core)
    return core


def leader(**arguments) -> Core:
    """Return a leader whose whole log is on all replicas."""
    core = new_leader(**arguments)
    acknowledge_all(core)
    return core


def acknowledge_all(core: Core) -> None:
    """Let all followers acknowledge the whole log and the newest broadcast, and discard the messages."""
    core.work()
    for peer in core.peers():
        core.acknowledge(peer, read_seq=core.role.reads.seq)
    sent(core)


def idle_for(core: Core, heartbeats: int) -> None:
    """Let a leader send this many heartbeats, to which all followers reply."""
    last_seq = core.role.reads.seq + heartbeats
    while core.role.reads.seq < last_seq:
        core.pass_time()
        acknowledge_all(core)


def quiescent_leader(**arguments) -> Core:
    """Return a leader that has just sent its first quiescent heartbeat."""
    core = leader(**arguments)
    while not core.role.quiescent:
        idle_for(core, heartbeats=1)
    return core


def stall_disk(core: Core, ticks: int) -> None:
    """Make it seem that a write has been in flight for this many ticks."""
    core.log.take_unwritten()
    core.disk_stalled_ticks += ticks
