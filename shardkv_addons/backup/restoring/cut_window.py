"""Follows transactions and migrations around a restore's time, and finds a complete cut at the archive's end.

The archiver reads the groups at slightly different moments. So an entry of one group can depend on an entry
that another group logged after its archive ends, and a lagging clock can date the first entry before that end:

    archived entry              missing entry       remedy
    forgets a committed         the decision        The participant list is in `committed_earlier`, or else the
    participant                                     commit is in `events`. So the decision is known.
    commits a participant       another's vote      Its writes are unknown, so the restore goes back.
    installs a migrated shard   the freeze          The source's other shards may lack their parts of the
                                                    transactions in that shard, so the restore goes back.
    freezes a shard for a       the target's log    The target may have served writes, so the restore goes back.
    new group

Such an entry was written after the end of an archive, so going back costs at most the error of its clock.
This module does no I/O.
"""

from bisect import bisect_left
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from shardkv.raft import Index
from shardkv.shardctrler.shard_map import overlap
from shardkv.wire.kv.transactions import ParticipantList, ParticipantStatus
from shardkv.wire.util.text import format_time
from shardkv_addons.backup.history.archive import ArchivedGroup
from shardkv_addons.backup.history.consistent_cut import EntryEvents, ParticipantId, consistent_cut
from shardkv_addons.backup.history.entry_times import WINDOW_MS
from shardkv_addons.backup.history.log_reader import History
from shardkv_addons.backup.manifest import BackupError
from shardkv_addons.backup.restoring.rebuilt_group import RebuiltGroup

EntryId = tuple[ArchivedGroup, Index]
Transaction = tuple[bytes, ParticipantList]  # A session and a participant list.


class IncompleteCut(BackupError, kind="IncompleteCut"):
    """The archive lacks an entry that the requested time depends on. The time `earlier_ms` does not need it."""

    def __init__(self, at_ms: int, earlier_ms: int) -> None:
        self.earlier_ms = earlier_ms
        self.reason = (
            f"at {format_time(at_ms)} one group had done its part of a transaction or a move, and the archive "
            "of another group ends before that"
        )
        super().__init__(f"{self.reason}: choose {format_time(earlier_ms)}")


@dataclass(slots=True)
class CutWindow:
    """What the groups' logs show within `WINDOW_MS` of a restore's time."""

    histories: Mapping[ArchivedGroup, History] = field(default_factory=dict)
    events: dict[ArchivedGroup, list[EntryEvents]] = field(default_factory=dict)
    # These two have the participants whose votes or commits may be too old for `events`.
    waiting: dict[ParticipantId, ParticipantList] = field(default_factory=dict)
    committed_earlier: set[Transaction] = field(default_factory=set)

    def check_clocks(self, at_ms: int) -> None:
        """Raise BackupError if a clock was set near this time, while the groups depended on each other.

        The error of such an entry's time is unknown, so what it depends on may lie outside the window.
        """
        if not (any(self.events.values()) or self.waiting):
            return
        for name, history in self.histories.items():
            if near_ms := history.contradictions_near(at_ms):
                raise BackupError(
                    f"the clock of group {name.gid} was set at about {format_time(min(near_ms))}, so a restore "
                    f"of {format_time(at_ms)} could divide a transaction or a move: choose a time before "
                    f"{format_time(min(near_ms) - WINDOW_MS)} or after {format_time(max(near_ms) + WINDOW_MS)}"
                )

    def note_participants(self, group: RebuiltGroup) -> None:
        """Record the participants that a group has now, because later entries may make it forget them."""
        self.waiting |= group.participants()
        self.committed_earlier |= group.committed_transactions()

    def add_inherited_events(
        self, install: EntryEvents, target: RebuiltGroup, key_range: tuple[bytes, bytes]
    ) -> None:
        """Add the commits and acknowledgements that a shard has just brought along to its install's events.

        They stand in for the source's unread log, so that the cut includes the steps on which they depend.
        """
        # The install may have set off a split or a merge, so the shard is found by its keys.
        descriptors = target.machine.ownership.descriptors.values()
        holders = [each for each in descriptors if each.serves and overlap(each.start, each.end, *key_range)]
        all_entries = [entry for entries in self.events.values() for entry in entries]
        votes = [vote for entry in all_entries for vote in entry.voted]
        # A shard may know very many sessions, but only those with a step in the window can extend the cut.
        sessions = {session for (session, _), _ in votes}
        sessions |= {session for entry in all_entries for session, _ in entry.resolved}
        for holder in holders:
            install.acked_below += target.acknowledgements(holder, sessions)
        for session, listed in {(session, listed) for (session, _), listed in votes}:
            for number in listed.numbers:
                first_key, _ = listed.span(number)
                descriptor = next((each for each in holders if each.contains(first_key)), None)
                if descriptor is None:
                    continue
                status = target.machine.participants.status(descriptor, session, number)
                if status is ParticipantStatus.COMMITTED:
                    install.committed.append((session, number))

    def commits_of(self, transactions: Collection[Transaction]) -> list[EntryId]:
        """The entries that commit any participant of these transactions."""
        participants = {(session, number) for session, listed in transactions for number in listed.numbers}
        return [
            (name, entry.index)
            for name, entries in self.events.items()
            for entry in entries
            if not participants.isdisjoint(entry.committed)
        ]

    def last_time_without(self, unwanted: Collection[EntryId], earliest_ms: int, until_ms: int) -> int:
        """The last time before `until_ms` whose consistent cut has none of these entries, or `earliest_ms`."""

        def has_unwanted(at_ms: int) -> bool:
            by_clocks = {name: history.cutoff(at_ms).last for name, history in self.histories.items()}
            cutoffs = consistent_cut(by_clocks, self.events)
            return any(index <= cutoffs[name] for name, index in unwanted)

        # A later time has all entries of an earlier one, so the usable times come first.
        usable = bisect_left(range(earliest_ms + 1, until_ms), True, key=has_unwanted)
        return earliest_ms + usable
