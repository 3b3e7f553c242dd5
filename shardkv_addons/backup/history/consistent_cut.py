"""Computes a consistent cut of the groups' logs, which divides no transaction and no migration.

Each log is first cut off at a time. With the cluster time (`server/cluster_time/`), that cut is consistent.

Earlier entries have the times of their own leaders, which differ a little. So one participant of a two-phase
commit may have committed before the chosen time, while the log of another ends before its vote. The other log
is then extended up to the vote. The vote preceded the commit, so an extension never goes beyond what another
group already depends on, and the iteration terminates.

A migration ends with a *handover*: the source freezes the shard, the target installs its last chunk, and the
source releases it. Each phase depends on the one before in the same way. Without the install, a released shard
would have no holder. Without the freeze, the target would have the effects of transactions that the source
logged after its cutoff. An install also depends on the freezes of the shard's earlier migrations. That matters
if the shard has passed through a group whose log is not archived.

Some participants may have voted but still wait for the decision. They are resolved when the groups are rebuilt
(restore.py). If an archive ends before a vote, it lacks a participant of the transaction, and the restore
goes back a little (`restoring/cut_window.py`). This module does no I/O.
"""

import re
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import NamedTuple

from shardkv import shardkv_pb2 as pb
from shardkv.raft import STAMP, EntryKind, Index
from shardkv.state import commands
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import SETTLE, MalformedFrame
from shardkv.wire.kv.transactions import (
    PREPARES,
    TWO_PHASE_KINDS,
    ParticipantList,
    ResolveAction,
    unpack_prepare,
    unpack_resolve,
)
from shardkv_addons.backup.known_levels import check_command_level

# This matches the operation kinds of two-phase commit.
TWO_PHASE_PATTERN = re.compile(b"[" + bytes(TWO_PHASE_KINDS) + b"]")

ParticipantId = tuple[bytes, int]  # A participant is identified by a session and a sequence number.


class Phase(IntEnum):
    """The phases of a handover, in order."""

    FREEZE = 0
    INSTALL = 1
    RELEASE = 2


class Handover(NamedTuple):
    """One phase of the handover that ends a migration."""

    shard: int
    epoch: int
    phase: Phase


@dataclass(slots=True)
class EntryEvents:
    """The events of two-phase commits or of a handover in one log entry."""

    index: Index
    voted: list[tuple[ParticipantId, ParticipantList]] = field(default_factory=list)
    resolved: list[ParticipantId] = field(default_factory=list)
    committed: list[ParticipantId] = field(default_factory=list)
    # All participants of the session below this number are resolved everywhere.
    acked_below: list[ParticipantId] = field(default_factory=list)
    handover: Handover | None = None


def events_in(entries: Iterable[pb.LoggedEntry]) -> list[EntryEvents]:
    """Extract the events of all entries that have any. Raises BackupError at a level that is too new."""
    found = []
    for logged in entries:
        if logged.kind != EntryKind.COMMAND:
            continue
        data = logged.data
        if data[STAMP.size] != commands.FRAME:
            check_command_level(data)
            if handover := handover_in(data):
                found.append(EntryEvents(logged.index, handover=handover))
            continue
        frame = data[STAMP.size + commands.FRAME_HEADER.size :]
        if frames.has_kind(frame, TWO_PHASE_PATTERN):
            events = EntryEvents(logged.index)
            for section in frames.unpack_sections(frame):
                _add_events(section, events)
            found.append(events)
    return found


def handover_in(data: bytes) -> Handover | None:
    """The phase of a handover that a stamped command is, if any. It may be a repetition without effect."""
    _, command = commands.split_table(data, STAMP.size)
    kind = command[0]
    if kind == commands.INSTALL:
        chunk = pb.Install.FromString(command[1:])
        return Handover(chunk.shard, chunk.epoch, Phase.INSTALL) if chunk.final else None
    if kind in (commands.FREEZE, commands.RELEASE):
        step = pb.Step.FromString(command[1:])
        return Handover(step.shard, step.epoch, Phase.FREEZE if kind == commands.FREEZE else Phase.RELEASE)
    return None


def is_command(entry: pb.LoggedEntry, kind: int) -> bool:
    return entry.kind == EntryKind.COMMAND and entry.data[STAMP.size : STAMP.size + 1] == bytes([kind])


def is_freeze(entry: pb.LoggedEntry) -> bool:
    """Whether this entry may begin a handover, after which another group serves the shard."""
    return is_command(entry, commands.FREEZE)


def _add_events(section: frames.Section, events: EntryEvents) -> None:
    events.acked_below.append((section.session, section.acked_below))
    for number, kind, value in zip(section.seqs, section.kinds, section.values, strict=True):
        participant = section.session, number
        try:
            if kind in PREPARES:
                events.voted.append((participant, unpack_prepare(value).participants))
            elif kind == SETTLE:
                action = unpack_resolve(value)[0]
                if action is ResolveAction.COMMIT or action is ResolveAction.ABORT:
                    events.resolved.append(participant)
                if action is ResolveAction.COMMIT:
                    events.committed.append(participant)
        except MalformedFrame:
            pass  # The operation had no effect.


def consistent_cut[G: Hashable](
    cutoffs: Mapping[G, Index], events: Mapping[G, Sequence[EntryEvents]]
) -> dict[G, Index]:
    """Extend the cutoffs until no group depends on an entry that another group lacks.

    `events` has the events of each log around its cutoff, in order.
    """
    extended, has_changed = dict(cutoffs), True
    while has_changed:
        included = _IncludedEvents()
        for group, entries in events.items():
            for entry in entries:
                if entry.index <= extended[group]:
                    included.add(entry)
        has_changed = False
        for group, entries in events.items():
            for entry in entries:
                if entry.index > extended[group] and included.depend_on(entry):
                    extended[group], has_changed = entry.index, True
    return extended


def committed_transactions[G: Hashable](
    cutoffs: Mapping[G, Index],
    events: Mapping[G, Sequence[EntryEvents]],
    waiting: Mapping[ParticipantId, ParticipantList],
) -> set[tuple[bytes, ParticipantList]]:
    """The transactions that were committed just before one of the cutoffs, each as (session, participant list).

    `waiting` has the participants that had voted before the entries in `events`.
    """
    voted = {
        participant: participants
        for entries in events.values()
        for entry in entries
        for participant, participants in entry.voted
    }
    participant_lists = {**waiting, **voted}
    committed = {
        participant
        for group, entries in events.items()
        for entry in entries
        if entry.index <= cutoffs[group]
        for participant in entry.committed
    }
    return {
        (session, participant_lists[session, number])
        for session, number in committed & participant_lists.keys()
    }


class _IncludedEvents:
    """The events up to the cutoffs of all groups."""

    def __init__(self) -> None:
        self._committed = set[ParticipantId]()
        self._acked_below: dict[bytes, int] = {}
        self._handovers = set[Handover]()
        self._installed_epochs: dict[int, int] = {}  # The epoch of each shard's last install.

    def add(self, events: EntryEvents) -> None:
        self._committed.update(events.committed)
        for session, below in events.acked_below:
            self._acked_below[session] = max(below, self._acked_below.get(session, 0))
        if events.handover is not None:
            self._handovers.add(events.handover)
            shard, epoch, phase = events.handover
            if phase is Phase.INSTALL:
                self._installed_epochs[shard] = max(epoch, self._installed_epochs.get(shard, 0))

    def depend_on(self, events: EntryEvents) -> bool:
        """Whether the state of a group already depends on this entry."""
        if events.handover is not None:
            shard, epoch, phase = events.handover
            if phase is Phase.FREEZE and epoch < self._installed_epochs.get(shard, 0):
                return True
            return any(Handover(shard, epoch, later) in self._handovers for later in Phase if later > phase)
        for (session, _), participants in events.voted:
            if any((session, other) in self._committed for other in participants.numbers):
                return True
        voters = [participant for participant, _ in events.voted]
        return any(number < self._acked_below.get(session, 0) for session, number in voters + events.resolved)
