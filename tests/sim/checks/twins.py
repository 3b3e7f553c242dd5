"""Checks that a restart changes no state.

A replica must reach the same state whether or not it was restarted on the way. But a machine that has just
loaded its state has empty caches, and its dictionaries have another order. A bug of this kind shows only if a
replica restarts shortly before one particular entry, which random crashes rarely achieve.

So each group, and the controllers, have a *twin*: a further state machine, which applies each entry when the
first replica does, and is reopened from its storage before many of them. It takes the entries one by one,
whereas replicas batch them. The replies of all replicas must equal the twin's, and so must their stored state.

A twin sends nothing and has its own random generator, so it does not change the course of a seed. The soaks of
whole clusters have twins, and a scenario gets them with `in_world(twins=True)`.

- After a recovery, or the loss of all disks, a new twin begins with the state of the first replica that applies
  an entry.
- A reply may lack the redirect to a shard's new group, because replicas do not store that hint. Any other
  difference fails the seed.
- That includes the order in which a merge commits transactions below feature level 12, so a scenario at the
  levels 6 to 11 can fail. Below level 6, keys have no versions, and the order has no effect.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from random import Random

from shardkv.raft.machine import STAMP, STATE_FILE, InMemoryMachine
from shardkv.raft.protocol.messages import Entry, EntryKind, Index
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.machine import ControllerMachine
from shardkv.state import commands
from shardkv.state.machine import ShardMachine
from shardkv.storage.memory import MemoryEngine
from shardkv.wire.kv.frames import SectionStatus, unpack_reply
from tests.sim.checks.raft_files import pack_state

Gid = int
Machine = ControllerMachine | ShardMachine
Apply = Callable[[Sequence[Entry]], list[bytes]]

# Each twin draws one probability from each list. With a low one, the twin also keeps its memory for long, so
# that it differs from a replica that has just restarted. Client frames and ticks are by far the most entries.
REOPEN_BEFORE_FREQUENT_ENTRY = (0.01, 0.05, 0.2)
REOPEN_BEFORE_OTHER_ENTRY = (0.2, 0.7, 1.0)
# After a frame or a tick, a state with more pairs than this is compared only at random, so that the average
# cost stays at this many pairs. After any other entry, it is always compared.
PAIRS_PER_COMPARISON = 200
MAX_DIFFERENCES = 3  # A failure shows this many of the pairs that differ.


class SavedState:
    """A directory with only the state file of a machine or an engine, as of now."""

    def __init__(self, source: InMemoryMachine) -> None:
        self._packed = pack_state(source.applied, source.dump())

    def names(self) -> list[str]:
        return [STATE_FILE]

    def read(self, name: str) -> bytes:
        return self._packed


OpenEngine = Callable[[SavedState], MemoryEngine]


def _command_of(entry: Entry) -> int | None:
    return entry.data[STAMP.size] if entry.kind is EntryKind.COMMAND else None


class GroupTwin:
    """The twin of a group. Its engine is its storage, and so outlives each machine."""

    def __init__(self, replica: ShardMachine, open_engine: OpenEngine) -> None:
        self.machine = ShardMachine(replica.gid, open_engine(SavedState(replica.engine)), replica.clock.ttl_ms)

    def reopen(self) -> None:
        self.machine = ShardMachine(self.machine.gid, self.machine.engine, self.machine.clock.ttl_ms)

    def is_frequent(self, entry: Entry) -> bool:
        return _command_of(entry) in (commands.FRAME, commands.TICK)

    def comparison_rate(self, entries: Sequence[Entry]) -> float:
        if not all(map(self.is_frequent, entries)):
            return 1.0
        return PAIRS_PER_COMPARISON / max(1, len(self.machine.engine._pairs))

    def may_differ(self, entry: Entry, reply: bytes, other: bytes) -> bool:
        """Whether two replies differ only in that one lacks a redirect.

        Where a shard has gone is a hint for clerks, which a replica does not store (`Ownership.redirect_for`).
        """
        if _command_of(entry) != commands.FRAME:
            return False
        (clock_ms, sections), (other_clock_ms, other_sections) = unpack_reply(reply), unpack_reply(other)
        if clock_ms != other_clock_ms or len(sections) != len(other_sections):
            return False
        for one, another in zip(sections, other_sections, strict=True):
            are_rejected = one.status == another.status == SectionStatus.WRONG_GROUP
            lacks_redirect = are_rejected and not (one.gid and another.gid)
            if one != another and not lacks_redirect:
                return False
        return True

    def differences_from(self, replica: ShardMachine) -> list[str]:
        """Compare all pairs. That covers what the digests of `admin check` do, and is much faster."""
        ours, theirs = self.machine.engine._pairs, replica.engine._pairs
        if ours == theirs:
            return []
        keys = sorted(key for key in {*ours, *theirs} if ours.get(key) != theirs.get(key))
        return [f"{key!r} is {theirs.get(key)!r}, and {ours.get(key)!r} in the twin" for key in keys]


class ControllerTwin:
    """The twin of the controllers, whose storage is a state file."""

    def __init__(self, replica: ControllerMachine) -> None:
        self.machine = replica
        self.reopen()

    def reopen(self) -> None:
        self.machine = ControllerMachine(SavedState(self.machine), self.machine.clock.ttl_ms)
        self.machine.recover()

    def is_frequent(self, entry: Entry) -> bool:
        return False

    def comparison_rate(self, entries: Sequence[Entry]) -> float:
        return 1.0

    def may_differ(self, entry: Entry, reply: bytes, other: bytes) -> bool:
        return False

    def differences_from(self, replica: ControllerMachine) -> list[str]:
        ours, theirs = self.machine.dump(), replica.dump()
        if ours == theirs:
            return []
        ours, theirs = pb.State.FromString(ours), pb.State.FromString(theirs)
        names = [field.name for field in pb.State.DESCRIPTOR.fields]
        fields = [f"the field {name} differs" for name in names if getattr(ours, name) != getattr(theirs, name)]
        return fields or ["the same fields are encoded differently"]


class History:
    """One twin, and its replies since it began."""

    def __init__(self, twin: GroupTwin | ControllerTwin, rng: Random) -> None:
        self.twin, self._rng = twin, rng
        self.replies: dict[Index, bytes] = {}
        self._frequent_rate = rng.choice(REOPEN_BEFORE_FREQUENT_ENTRY)
        self._other_rate = rng.choice(REOPEN_BEFORE_OTHER_ENTRY)
        self.reopened_before: Index = self.applied_index + 1

    @property
    def applied_index(self) -> Index:
        return self.twin.machine.applied.index

    def apply(self, entry: Entry, counts: Counter[str]) -> None:
        rate = self._frequent_rate if self.twin.is_frequent(entry) else self._other_rate
        if self._rng.random() < rate:
            self.twin.reopen()
            self.reopened_before = entry.index
            counts["twins: reopenings"] += 1
        (self.replies[entry.index],) = self.twin.machine.apply([entry])


class Twins:
    """The twins of one world. `open_engine` opens the engine of a group's twin."""

    def __init__(self, seed: int, open_engine: OpenEngine) -> None:
        self._rng, self._open_engine = Random(f"twins {seed}"), open_engine
        self._histories: dict[Gid, History] = {}
        self.counts = Counter[str]()

    def forget(self, gid: Gid) -> None:
        """The group's history ends, or a recovery rewrites it. The next twin begins with a replica's state."""
        self._histories.pop(gid, None)

    def comparing(self, gid: Gid, replica: Machine, is_current: Callable[[], bool]) -> Apply:
        """Return the replica's method `apply`, with a comparison for as long as it belongs to the group."""
        apply = replica.apply

        def compared(entries: Sequence[Entry]) -> list[bytes]:
            if not is_current():
                return apply(entries)
            self._begin_if_needed(gid, replica)
            replies = apply(entries)
            self._compare(gid, replica, entries, replies)
            return replies

        return compared

    def _begin_if_needed(self, gid: Gid, replica: Machine) -> None:
        """Give the group a twin that can follow this replica, unless it has one.

        A replica is ahead of the twin only after `forget`, if a replica with an older state has come first.
        """
        history = self._histories.get(gid)
        if history is not None and history.applied_index >= replica.applied.index:
            return
        is_group = isinstance(replica, ShardMachine)
        twin = GroupTwin(replica, self._open_engine) if is_group else ControllerTwin(replica)
        self._histories[gid] = History(twin, self._rng)
        self.counts["twins: begun from a replica's state"] += replica.applied.index > 0

    def _compare(self, gid: Gid, replica: Machine, entries: Sequence[Entry], replies: list[bytes]) -> None:
        """Compare a replica's replies with the twin's, and also its state if both are at the same entry."""
        history = self._histories[gid]
        for entry, reply in zip(entries, replies, strict=True):
            if entry.index > history.applied_index:
                history.apply(entry, self.counts)
            expected = history.replies.get(entry.index)
            if expected is None:
                continue  # The replica replays an entry from before the twin's beginning.
            if reply != expected and not history.twin.may_differ(entry, reply, expected):
                self._fail(gid, entry.index, [f"it replies {reply!r}, and the twin {expected!r}"])
            self.counts["twins: compared replies"] += 1
        is_at_same_entry = replica.applied.index == history.applied_index
        if is_at_same_entry and self._rng.random() < history.twin.comparison_rate(entries):
            if differences := history.twin.differences_from(replica):
                self._fail(gid, replica.applied.index, differences)
            self.counts[f"twins: compared states of {'groups' if gid else 'controllers'}"] += 1

    def _fail(self, gid: Gid, index: Index, differences: list[str]) -> None:
        owner = f"group {gid}" if gid else "the controllers"
        summary = (
            f"a replica of {owner} differs at entry {index} from the twin, "
            f"which was last reopened before entry {self._histories[gid].reopened_before}:"
        )
        raise AssertionError("\n".join([summary, *differences[:MAX_DIFFERENCES]]))
