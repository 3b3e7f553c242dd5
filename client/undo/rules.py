"""Decides what an undo does with each key, from its record and its current entry. This module is pure.

The *record* (`records.py`) has the key's *earlier* state, from before the period that is undone, and its
version after the last logged change. The *entry* is the key's present value, version and TTL, or None if it is
absent. `results.py` explains the outcomes. `decide` returns the first that applies, and only two of them need a
write: `DELETED` and `RESTORED`.

Each write depends on the version that was read, so it never replaces a concurrent write or a new lock. A key
in its earlier state is left alone, so a repetition continues where an interrupted run has stopped.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from shardkv.client.core.requests import with_ttl
from shardkv.client.undo.records import KeyRecord
from shardkv.client.undo.results import UndoOutcome
from shardkv.wire.kv.entries import WireEntry
from shardkv.wire.kv.frames import DELETE, PUT
from shardkv.wire.kv.ttl import MAX_TTL_MS, MIN_TTL_MS
from shardkv.wire.kv.versions import ABSENT

# TTLs that differ by at most this count as equal, because a restored TTL starts only when its write commits.
TTL_TOLERANCE_SECONDS = 2.0


class Decision(NamedTuple):
    outcome: UndoOutcome
    version: int = ABSENT  # The version of the entry on which the decision rests.
    write: tuple[int, bytes] | None = None  # The kind and the argument of the write that reverts the key.
    is_written_back: bool = False  # Whether a change after the period has left the key in its earlier state.


@dataclass(frozen=True, slots=True)
class UndoRules:
    """The rules of one run."""

    assumes_no_ttl: bool  # Whether an earlier value whose TTL is unknown counts as permanent.
    has_gap: bool  # Whether the change log lacks a part of the period.
    remaining: Callable[[float], float]  # It returns the seconds until a deadline.
    has_ttl_changes: bool = True  # Whether the log has all changes of TTLs since the period began.
    is_strict: bool = False  # Whether a key that was made permanent is spared even before its earlier deadline.

    def decide(self, record: KeyRecord, current: WireEntry | None) -> Decision:
        if record.was_lock or (current is not None and current.is_lock):
            return Decision(UndoOutcome.LOCK)
        version = ABSENT if current is None else current.version or ABSENT
        ttl = None if record.deadline is None else min(self.remaining(record.deadline), MAX_TTL_MS / 1000)
        has_expired = ttl is not None and ttl * 1000 < MIN_TTL_MS
        if has_expired and current is None:
            return Decision(UndoOutcome.EXPIRED)
        is_as_logged = self._is_as_logged(record, current)
        previous = record.previous
        if not record.first_write:  # Only its TTL has changed, so the log lacks its value.
            if current is None or not is_as_logged:
                return Decision(UndoOutcome.WRITTEN_LATER)
            previous = current.value
        is_written_later = record.is_written_later or not is_as_logged
        if self._is_as_before(record, previous, ttl, current, is_written_later):
            return Decision(UndoOutcome.UNCHANGED, version, is_written_back=is_written_later)
        if is_written_later:
            return Decision(UndoOutcome.WRITTEN_LATER)
        # In a log without changes of TTLs, either the mistake or a later `expire` may have removed the TTL. No
        # key is deleted on that guess.
        is_made_permanent = ttl is not None and current is not None and current.ttl is None
        if is_made_permanent and not self.has_ttl_changes and (has_expired or self.is_strict):
            return Decision(UndoOutcome.MADE_PERMANENT)
        if not record.is_value_known and not has_expired:
            return Decision(UndoOutcome.UNKNOWN_VALUE, version)
        if previous is None or has_expired:
            return Decision(UndoOutcome.DELETED, version, (DELETE, b""))
        if not self._knows_ttl(record):
            return Decision(UndoOutcome.UNKNOWN_TTL, version)
        return Decision(UndoOutcome.RESTORED, version, with_ttl(PUT, previous, ttl))

    def _knows_ttl(self, record: KeyRecord) -> bool:
        return record.is_ttl_known or self.assumes_no_ttl

    def _is_as_before(
        self,
        record: KeyRecord,
        previous: bytes | None,
        ttl: float | None,
        current: WireEntry | None,
        is_written_later: bool,
    ) -> bool:
        """Whether the key has its earlier value, and `ttl` if the earlier TTL is known."""
        value = None if current is None else current.value
        if not record.is_value_known or value != previous:
            return False
        if current is None or not self._knows_ttl(record):
            return True
        if ttl is None or current.ttl is None:
            return ttl == current.ttl
        max_ttl = ttl
        if is_written_later and record.max_restored_ttl is not None:
            # An earlier undo may have made that write. `ttl` counts wall time, but the key's TTL has since
            # paused whenever its group had no leader. A key that was written later is spared in any case.
            max_ttl = record.max_restored_ttl
        return ttl - TTL_TOLERANCE_SECONDS <= current.ttl <= max_ttl + TTL_TOLERANCE_SECONDS

    def _is_as_logged(self, record: KeyRecord, current: WireEntry | None) -> bool:
        """Whether nobody has written the key since its last logged change."""
        if current is None:
            return record.version == ABSENT
        if current.version == record.version:
            return True
        # A recovery leaves a gap, and gives all keys new versions. Then only the value can tell.
        return self.has_gap and hash(current.value) == record.value_hash
