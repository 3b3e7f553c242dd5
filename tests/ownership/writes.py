"""Follows the acknowledged writes of each key through the copies, and checks the safety properties.

A group *owns* a key while its state machine serves the key and its gate is open. Each owner writes to the key
in every state.

1. A key has at most one owner.
2. No *protected* write is lost: some group has it in a complete copy, and so does every owner of its key.
3. While no group has a complete copy of a key, a partial one is deleted only after a command with
   `--data-is-lost` has shown that key as lost.

The third property has three exceptions:

- A cancelled move deletes its partial copy at once (`CANCELLATIONS`).
- A task acts on a delayed reply, and a complete copy existed when that was sent (`DelayedReply.copied_keys`).
- A second disaster follows `leave --data-is-lost`. A recovered group that waits for the lost one may then
  delete partial copies without asking. The search excuses every group and every key then, until that key is
  served again (`KeyWrites.has_lost_group`).

A write is protected from its acknowledgement on. That ends in only two ways:

- A disaster destroys the last complete copy that has the write.
- A source releases the last such copy, but it is *outdated*: another group has received or written the key
  since, and only a disaster has taken that group's copy. The source cannot know that. An outdated copy that a
  reassignment has already halted when the disaster strikes counts as released. The exception ends once
  a recovered group has deleted its own copy because of the others, as it has then told them of the disaster.

Two writes that the same copies have will always share their fate. So a write is represented by the set of its
*holders*, as a bit mask. A holder is a group, a group's survivor, or the source's state in a delayed reply.

Each holder has a second bit for its journal, which lists the writes since its copy began to migrate out. A
migration's first chunk carries the other writes, and its final chunk those of the journal. So a target that
misses either chunk lacks a write.
"""

from typing import NamedTuple

from shardkv import shardkv_pb2 as pb
from shardkv.shardctrler.shard_map import inside
from shardkv.state import commands
from shardkv.state.ownership import JOURNAL, START, State
from tests.ownership.memo import memoized

SPLIT_KEY = b"5"
KEYS = (b"1", b"A", b"z")  # One key of each range that two shards and a split at SPLIT_KEY can make.
DELAYED_CHUNK = 0  # This holder takes the place of the controllers, which have no data.
MAX_GROUPS = 8
GROUPS = sum(1 << gid for gid in range(1, MAX_GROUPS + 1))
SURVIVORS = GROUPS << MAX_GROUPS
CANCELLATIONS = (commands.GIVE_UP, commands.ENDED)  # With these entries, a target ends a cancelled move.

TWO_OWNERS = "a key has two owners"
LOST_WRITE = "a write is lost"
LAST_COPY = "the only partial copy is deleted without consent"


class Unsafe(Exception):
    """A safety property is violated. The arguments are the property and the details."""


def survivor_of(gid):
    return MAX_GROUPS + gid


def journal_of(holder):
    return 2 * MAX_GROUPS + 1 + holder


def _copy_bit(holders, source, target):
    """The set of holders once `target` is like `source`. Without a source, `target` is not among them."""
    has_source = source is not None and holders & (1 << source)
    return holders | (1 << target) if has_source else holders & ~(1 << target)


class Copy(NamedTuple):
    """A group's complete copy of one key."""

    gid: int
    is_owned: bool
    is_halted: bool
    is_outgoing: bool


@memoized
def copies_at(state):
    """For each of the KEYS, the group's copy or None."""
    view = state.view
    copies = []
    for key in KEYS:
        held = [each for each in view.ownership.descriptors.values() if each.is_complete and each.contains(key)]
        is_owned = bool(held) and held[0].serves and not view.is_closed
        is_outgoing = bool(held) and held[0].state is not State.SERVING
        copies.append(Copy(state.gid, is_owned, held[0].halted_for > 0, is_outgoing) if held else None)
    return tuple(copies)


class KeyWrites(NamedTuple):
    """The protected writes of one key."""

    writes: frozenset = frozenset()
    last_owner: int = 0  # The group that has last received the key, or written to it.
    current: int = 0  # The holders that have that owner's copy. All other copies are outdated.
    may_lose: bool = False  # The step that is being taken may end the protection of writes.
    consent: int = 0  # The holders whose partial copies the operator has given up with `--data-is-lost`.
    has_lost_group: bool = False  # The operator has declared a group lost.
    is_relied_on: bool = False  # Since the last disaster, a recovered group has left the key to other copies.

    def owned_by(self, gid):
        return self._replace(last_owner=gid, current=1 << gid)

    def written_by(self, gid, is_journaled):
        """A survivor of the owner lacks this write too. But once it is recovered, its copy is the owner's."""
        is_same_owner = gid == self.last_owner and self.current & (1 << gid)
        survivor = self.current & (1 << survivor_of(gid)) if is_same_owner else 0
        write = (1 << gid) | (is_journaled << journal_of(gid))
        return self._replace(writes=self.writes | {write}, last_owner=gid, current=(1 << gid) | survivor)


NO_WRITES = (KeyWrites(),) * len(KEYS)


# ---- What can happen to the writes. Each event has `apply`, which takes the position of a key and its writes.


class Copied(NamedTuple):
    """The holder `target` gets what `source` has of some keys. Without a source, it deletes them."""

    source: int | None
    target: int
    keys: tuple = KEYS

    def apply(self, position, before):
        if KEYS[position] not in self.keys:
            return before
        source, target = self.source, self.target
        journal = None if source is None else journal_of(source)
        writes = (_copy_bit(write, source, target) for write in before.writes)
        writes = frozenset(_copy_bit(write, journal, journal_of(target)) for write in writes)
        current, consent = _copy_bit(before.current, source, target), _copy_bit(before.consent, source, target)
        return before._replace(writes=writes, current=current, consent=consent)


class Chunk(NamedTuple):
    """The holder `target` adds a chunk of these keys to its copy."""

    source: int
    target: int
    keys: tuple
    has_data: bool  # It has the source's writes from before the migration.
    has_journal: bool  # It has those since.

    def apply(self, position, before):
        if KEYS[position] not in self.keys:
            return before
        writes = frozenset(write | (self._carries(write) << self.target) for write in before.writes)
        return before._replace(writes=writes, current=_copy_bit(before.current, self.source, self.target))

    def _carries(self, write):
        if not write & (1 << self.source):
            return False
        return self.has_journal if write & (1 << journal_of(self.source)) else self.has_data


class Deleted(NamedTuple):
    """A group, or the operator, deletes the group's data of these keys."""

    gid: int
    keys: tuple = KEYS
    is_release: bool = False
    is_recovering: bool = False

    def apply(self, position, before):
        if KEYS[position] not in self.keys:
            return before
        is_outdated = not before.current & (1 << self.gid)
        may_lose = self.is_release and is_outdated and (self.is_recovering or not before.is_relied_on)
        is_relied_on = before.is_relied_on or (self.is_release and self.is_recovering)
        return (
            Copied(None, self.gid)
            .apply(position, before)
            ._replace(may_lose=may_lose, is_relied_on=is_relied_on)
        )


class Installed(NamedTuple):
    """A group has committed the final chunk of these keys."""

    gid: int
    keys: tuple

    def apply(self, position, before):
        return before.owned_by(self.gid) if KEYS[position] in self.keys else before


class Consented(NamedTuple):
    """The operator has confirmed a plan with `--data-is-lost`, which showed these keys as lost."""

    keys: tuple
    is_leave: bool  # It has declared a group lost.

    def apply(self, position, before):
        consent = GROUPS | SURVIVORS if KEYS[position] in self.keys else before.consent
        return before._replace(consent=consent, has_lost_group=before.has_lost_group or self.is_leave)


class Discarded(NamedTuple):
    """A group has deleted its partial copy of these keys, of which no group has a complete one."""

    gid: int
    keys: tuple

    def apply(self, position, before):
        if KEYS[position] in self.keys and not before.consent & (1 << self.gid):
            raise Unsafe(LAST_COPY, f"group {self.gid} had it, for {KEYS[position]}")
        return before


class Checked(NamedTuple):
    """The groups now have these copies. The properties must hold, and then the owners write."""

    copies: tuple  # By key.
    is_disaster: bool
    pulled_keys: frozenset = frozenset()  # Some group is still copying these.

    def apply(self, position, before):
        copies, key = self.copies[position], KEYS[position]
        owners = [copy for copy in copies if copy.is_owned]
        if len(owners) > 1:
            raise Unsafe(TWO_OWNERS, f"groups {owners[0].gid} and {owners[1].gid} serve {key}")
        complete = sum(1 << copy.gid for copy in copies)
        if self.is_disaster:
            halted = sum(1 << copy.gid for copy in copies if copy.is_halted)
            complete &= before.current | ~halted
        writes = frozenset(write for write in before.writes if write & complete)
        if writes != before.writes and not (self.is_disaster or before.may_lose):
            raise Unsafe(LOST_WRITE, f"the last copy of a write to {key} is deleted")
        ended_journals = sum(1 << journal_of(copy.gid) for copy in copies if not copy.is_outgoing)
        after = before._replace(writes=frozenset(write & ~ended_journals for write in writes), may_lose=False)
        if self.is_disaster or owners:
            after = after._replace(is_relied_on=False)
        if self.is_disaster and before.has_lost_group:
            after = after._replace(consent=GROUPS | SURVIVORS)
        if not owners:
            return after
        (owner,) = owners
        if not all(write & (1 << owner.gid) for write in writes):
            raise Unsafe(LOST_WRITE, f"group {owner.gid} serves {key} without a write that another group has")
        if key not in self.pulled_keys:
            after = after._replace(consent=after.consent & SURVIVORS)  # A later loss needs new consent.
        return after.written_by(owner.gid, owner.is_outgoing)


class Effect:
    """A sequence of events. Equal ones are the same object."""

    def __init__(self, events):
        self.events = events
        self._results = {}

    def apply(self, ledger):
        """The writes of all keys afterwards. Raises Unsafe."""
        if ledger not in self._results:
            self._results[ledger] = tuple(
                self._apply_to(position, each) for position, each in enumerate(ledger)
            )
        return self._results[ledger]

    def _apply_to(self, position, writes):
        for event in self.events:
            writes = event.apply(position, writes)
        return writes


@memoized
def _effect(events, kinds):
    return Effect(events)


def effect_of(events):
    return _effect(events, tuple(map(type, events)))  # Named tuples of different classes can be equal.


# ---- From the changes of the groups to events


def check(states, is_disaster=False):
    groups = [state for state in states[1:] if state]
    pulled_keys = frozenset().union(*map(_pulled_keys, groups))
    return Checked(_by_key(tuple(map(copies_at, groups))), is_disaster, pulled_keys)


def copied_keys(states):
    """The keys of which some group has a complete copy."""
    return frozenset(key for key, copies in zip(KEYS, check(states).copies, strict=True) if copies)


@memoized
def _pulled_keys(state):
    return keys_in([(each.start, each.end) for each in state.view.ownership.in_state(State.PULLING)])


@memoized
def _by_key(by_group):
    return tuple(tuple(each[position] for each in by_group if each[position]) for position in range(len(KEYS)))


@memoized
def data_events(before, change, holder, has_delayed_chunk):
    """What a change of a group does to the data of `holder`, which is that group or its survivor."""
    events = []
    if change.entry and change.entry[0] == commands.INSTALL:
        chunk = pb.Install.FromString(change.entry[1:])
        descriptor = before.view.ownership.descriptors[chunk.shard]
        keys = tuple(filter(descriptor.contains, KEYS))
        source = DELAYED_CHUNK if has_delayed_chunk else descriptor.peer.gid
        has_data = getattr(chunk, "from").phase != JOURNAL
        events.append(Chunk(source, holder, keys, has_data, has_journal=chunk.final))
        if chunk.final and holder == before.gid:
            events.append(Installed(holder, keys))
    if keys := keys_in(change.dropped):
        is_release = change.entry[0] == commands.RELEASE
        deleted = Deleted(holder, keys, is_release, is_recovering=before.memory is not None)
        events.append(deleted if holder == before.gid else Copied(None, holder, keys))
    return tuple(events)


def discards(before, change, copied):
    """The event for a change that deletes a partial copy of keys that are not `copied`, if it does."""
    if change.entry[0] in CANCELLATIONS:
        return ()
    partial = [each for each in before.view.ownership.in_state(State.PULLING) if each.cursor != START]
    uncopied = [key for key in keys_in(change.dropped) if key not in copied]
    keys = [key for key in uncopied if any(each.contains(key) for each in partial)]
    return (Discarded(before.gid, tuple(keys)),) if keys else ()


def keys_in(spans):
    return tuple(key for key in KEYS if any(inside(key, *span) for span in spans))
