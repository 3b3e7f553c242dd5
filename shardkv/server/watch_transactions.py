"""Tells a mirror which transactions its changes belong to, so that it can show each of them whole.

A mirror's segments have a *scope*: the mirror's whole range. Their updates get a `TransactionReport`, which
reveals no key outside the scope. `client/mirrors/holds.py` explains how the mirror uses the reports.

The change buffer knows the transactions of its changes. A listing and the change log do not, so their updates
name the committed participants that are still stored. Those include every transaction that is prepared anywhere
(`state/txn/participant.py`).
"""

from bisect import bisect_right
from collections.abc import Container, Iterator, Sequence
from dataclasses import replace
from hashlib import blake2b

from shardkv.server.confirmations import is_plain
from shardkv.state.machine import ShardMachine
from shardkv.state.txn.participant import Participant, ParticipantState
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.kv.transactions import ParticipantList
from shardkv.wire.kv.watches import NamedTransaction, Span, TransactionReport, WatchSegment, WatchUpdate


class TransactionReporter:
    """Adds the reports to the updates of one reply."""

    def __init__(self, machine: ShardMachine, served: KeyRanges) -> None:
        self._machine, self._served = machine, served
        # All participants of the transactions that the reply names.
        self._named: set[tuple[bytes, int]] = set()

    def add_reports(
        self, segments: Sequence[WatchSegment], updates: Sequence[WatchUpdate]
    ) -> list[WatchUpdate]:
        pairs = list(zip(segments, updates, strict=True))
        reports = [self._name_transactions(segment, update) for segment, update in pairs]
        reported = []
        for (segment, update), report in zip(pairs, reports, strict=True):
            if report is None:
                reported.append(update)
                continue
            ranges = update.ranges_of(segment)
            if update.reset is not None or is_plain(update):
                # While a group is down, many participants stay prepared. Only a probe needs them all.
                wanted = None if segment.is_probe else self._named
                prepared = self._writers(ranges, ParticipantState.PREPARED, wanted)
                ids = frozenset(_id_of(each.session, each.participant_list.first) for each in prepared)
                report = report._replace(prepared=ids, unserved=self._unserved(ranges))
            reported.append(replace(update, report=report))
        return reported

    def _unserved(self, ranges: Sequence[Span]) -> tuple[Span, ...]:
        """The parts that no report proves, because a frozen shard's target may already prepare transactions."""
        if all(self._served.covers(*span) for span in ranges):
            return ()
        others = self._served.complement()
        return tuple(part for span in ranges for part in others.clip(*span))

    def _name_transactions(self, segment: WatchSegment, update: WatchUpdate) -> TransactionReport | None:
        if segment.scope is None or segment.is_denied:
            return None
        scope = KeyRanges((segment.scope,))
        # The changes of a listing have the index 0.
        is_page = update.reset is not None or any(
            index <= self._machine.change_buffer.base for index, _, _ in update.changes[:1]
        )
        transactions: list[NamedTransaction] = []
        if is_page or segment.is_arriving:
            for committed in self._writers(update.ranges_of(segment), ParticipantState.COMMITTED, None):
                transactions.append(
                    self._cross_group(committed.session, committed.participant_list, scope, 0, 0)
                )
        if update.reset is None:
            transactions += self._of_changes(update, scope)
        return TransactionReport(transactions, is_page)

    def _of_changes(self, update: WatchUpdate, scope: KeyRanges) -> Iterator[NamedTransaction]:
        """The transactions that the change buffer knows for an update's changes, whose versions ascend."""
        buffer = self._machine.change_buffer
        for index in dict.fromkeys([index for index, _, _ in update.changes]):
            for after, last, session, first, count, packed_spans in buffer.commits_of(index):
                position = bisect_right(update.versions, after)
                changes = bisect_right(update.versions, last) - position
                if not changes:
                    continue
                if session:
                    participants = ParticipantList(first, packed=packed_spans, count=count)
                    yield self._cross_group(session, participants, scope, position, changes)
                    continue
                spans: list[Span] = []
                if changes < last - after:  # It has more changes, perhaps in other segments or other pieces.
                    delivered = {key for _, key, _ in update.changes[position : position + changes]}
                    others = set(buffer.keys_of(index, after, last)) - delivered
                    if missing := list(filter(scope.span_of, others)):
                        spans.append((min(missing), max(missing) + b"\0"))
                if spans or changes > 1:
                    incarnation = self._machine.incarnation.to_bytes(8, "big")
                    yield NamedTransaction(_id_of(incarnation, last), position, changes, spans)

    def _cross_group(
        self, session: bytes, participants: ParticipantList, scope: KeyRanges, position: int, changes: int
    ) -> NamedTransaction:
        self._named.update((session, number) for number in participants.numbers)
        spans = [inside for span in participants.spans for inside in scope.clip(*span)]
        return NamedTransaction(_id_of(session, participants.first), position, changes, spans)

    def _writers(
        self, ranges: Sequence[Span], state: ParticipantState, wanted: Container[tuple[bytes, int]] | None
    ) -> Iterator[Participant]:
        """The participants in this state that write keys in these ranges. `wanted` limits the search."""
        if wanted is not None and not wanted:
            return
        keys = KeyRanges.of(ranges)
        for shard, participants in self._machine.participants.by_shard.items():
            descriptor = self._machine.ownership.descriptors[shard]
            if not keys.overlaps(descriptor.start, descriptor.end):
                continue
            for session, number, its_state in participants.states():
                if its_state is state and (wanted is None or (session, number) in wanted):
                    participant = participants.find(session, number)
                    if participant is not None and any(map(keys.span_of, participant.writes)):
                        yield participant


def mark_probed(segment: WatchSegment, update: WatchUpdate) -> WatchUpdate:
    """The form of an update that was built after its poll had passed a read barrier."""
    if update.report is None or not segment.is_probe:
        return update
    return replace(update, report=update.report._replace(is_probed=True))


def _id_of(name: bytes, number: int) -> int:
    """A transaction's id. It is a hash, which does not reveal a session. It is never 0."""
    digest = blake2b(number.to_bytes(8, "big") + name, digest_size=8).digest()
    return int.from_bytes(digest, "big") or 1
