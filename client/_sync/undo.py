"""The clerk's call `undo`, for blocking programs: compensating writes from the change log.

It reads the history into a plan, checks that the plan is complete, and then compares and writes the keys page
by page. The plan and the rules are in `client/undo/`.

GENERATED from `client/undo/api.py` by `scripts/unasync.py`: edit that file, not this one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from datetime import datetime, timedelta

from shardkv.client._sync.transactions import Transactions
from shardkv.client.change_history.pager import to_absolute
from shardkv.client.entries import to_entry
from shardkv.client.errors import ChangesLost, ShardKVError
from shardkv.client.operations import READ_TRAFFIC, WRITE_TRAFFIC
from shardkv.client.requests import Key, TtlPager, check_seconds, watch_range
from shardkv.client.undo._expire_warning import expire_warning, ttl_finding
from shardkv.client.undo.checks import (
    added_ttl_warning,
    check_complete,
    check_gap,
    check_no_conflict,
    transaction_warnings,
)
from shardkv.client.undo.pager import TimedChange, UndoPager
from shardkv.client.undo.plan import KeyRecord, UndoPlan, temporary_plan
from shardkv.client.undo.results import UndoOutcome, UndoResult, count_key
from shardkv.client.undo.rules import Decision, UndoRules
from shardkv.wire.kv.entries import FOR_READ
from shardkv.wire.kv.frames import Status
from shardkv.wire.kv.watches import Span

# The search for a key with a TTL gives up after this many locks, which bounds its duration.
_MAX_SKIPPED_LOCKS = 2000
# Only an entry shows whether a key is a lock. It includes the value, so the search reads few at a time.
_ENTRIES_PER_READ = 20


class Undo(Transactions):
    """The method `undo` of `ShardClerk`. It reads entries in the same way as a transaction."""

    def undo(
        self,
        prefix: Key | None = None,
        *,
        since: datetime | timedelta | float,
        until: datetime | timedelta | float | None = None,
        start: Key | None = None,
        end: Key | None = None,
        dry_run: bool = False,
        strict: bool = False,
        partial: bool = False,
        assume_no_ttl: bool = False,
        on_start: Callable[[datetime], object] | None = None,
        on_key: Callable[[bytes, UndoOutcome], object] | None = None,
        timeout: float | None = None,
    ) -> UndoResult[bytes]:
        """Revert the retained changes of the keys that begin with `prefix`, or with start <= key < end.

        Each key that was written from `since` through `until` gets its earlier value and what is left of its
        TTL, or is deleted. Locks, semaphores, registrations and keys that were written later are skipped. The
        call is not atomic. After a failure, repeat it with the same `since` and `until`. A timedelta names a
        later time at each call, so give datetimes if you may have to repeat it.

        Skipping a key may revert only a part of a transaction. The result then has `warnings`. It also has one
        if keys have TTLs or have expired, because a mistaken `expire` is not logged, and so is not reverted.
        Another says that a clock has stepped back, so that the period may lack the last changes.

        - `since`, `until`: times as in `history`. `until` defaults to the start of the call, by the cluster's
          clock. A period that is reversed or in the future raises ValueError.
        - `dry_run`: write nothing, and only report.
        - `strict`: raise UndoConflict before the first write if any key was written later or made
          permanent. A key that is written after this check is still skipped, so stop the writers first.
          Continue an interrupted call without `strict`, because its own writes count as later ones.
        - `partial`: go on if the log has a gap, or lacks an earlier value or TTL. Otherwise that raises
          ChangesLost before the first write.
        - `assume_no_ttl`: below feature level 7, the log records neither TTLs nor registrations. With this,
          keys that changed there are written back without a TTL, even those that have expired.
        - `on_start(until)`: called before the first write.
        - `on_key(key, outcome)`: called for each key, after its write.
        - `timeout`: applies to each page.

        A large undo keeps the earlier values in a temporary file, and raises OSError if that does not fit.
        """
        if prefix is None and start is None and end is None:
            raise ValueError("name the keys to undo: a prefix (an empty one for all keys), or start and end")
        span = watch_range(prefix, start, end)
        since = to_absolute(since)
        until = None if until is None else to_absolute(until, "until")
        seconds = self.timeout if timeout is None else check_seconds(timeout)
        with temporary_plan() as plan:
            gap = None
            pager = UndoPager(span, since, until, allows_gaps=False)
            try:
                until = self._plan_undo(plan, pager, seconds)
            except ChangesLost as error:
                gap = check_gap(str(error), span, pager.retention, partial)
                plan.clear()
                pager = UndoPager(span, since, until, allows_gaps=True)
                until = self._plan_undo(plan, pager, seconds)
            ttl_warning = self._check_ttls(plan, span, seconds)
            rules = UndoRules(assume_no_ttl, gap is not None, self._remaining, strict)
            found: UndoResult[bytes] = UndoResult(until)
            if strict or not partial:
                checked = plan.pages(only_incomplete=not strict)
                written_back = self._undo_pages(checked, rules, found, seconds, dry_run=True)
                if not partial:
                    check_complete(found)
                if strict:
                    check_no_conflict(found, written_back)
            if on_start is not None:
                on_start(until)
            result: UndoResult[bytes] = UndoResult(until, gap)
            self._undo_pages(plan.pages(), rules, result, seconds, dry_run, on_key, ttl_warning)
            if clock_warning := pager.clock_warning():
                result.warnings.append(clock_warning)
            return result

    def _plan_undo(self, plan: UndoPlan, pager: UndoPager, timeout: float) -> datetime:
        """Read the whole history into the plan, and return the end of the period."""
        while True:
            changes = self._on_loop(lambda: self._core.read_history(pager, timeout))
            until = pager.end_of_period()
            for change in changes:
                assert isinstance(change, TimedChange)
                plan.add(change, until)
            if pager.is_done:
                return until

    def _check_ttls(self, plan: UndoPlan, span: Span, timeout: float) -> str:
        """Return a warning if an `expire` in the period may have doomed a key, or else an empty string."""
        key = plan.key_with_ttl()
        if key is not None:
            return expire_warning(ttl_finding(key))
        try:
            finding = self._find_unplanned_ttl(plan, span, timeout)
        except ShardKVError as error:  # The undo does not depend on this read.
            finding = f"The keys' TTLs could not be read ({error})"
        return expire_warning(finding) if finding else ""

    def _find_unplanned_ttl(self, plan: UndoPlan, span: Span, timeout: float) -> str:
        """Describe a key with a TTL that the undo leaves alone and that is no lock, if there is one."""
        pager = TtlPager(*span)
        skipped = 0
        while (request := pager.next_request()) is not None:
            _, page = self._submit(*request, READ_TRAFFIC, timeout)
            keys = [key for key, _ in pager.on_page(page) if not plan.may_revert(key)]
            for first in range(0, len(keys), _ENTRIES_PER_READ):
                if skipped >= _MAX_SKIPPED_LOCKS:
                    return f"The search for keys with a TTL has ended after {skipped} locks"
                entries = self._read_entries(keys[first : first + _ENTRIES_PER_READ], FOR_READ, timeout)
                for key, entry in entries.items():
                    if entry is not None and not entry.is_lock:
                        return ttl_finding(key)
                skipped += len(entries)
        return ""

    def _undo_pages(
        self,
        pages: Iterable[list[KeyRecord]],
        rules: UndoRules,
        result: UndoResult[bytes],
        timeout: float,
        dry_run: bool,
        on_key: Callable[[bytes, UndoOutcome], object] | None = None,
        ttl_warning: str = "",
    ) -> int:
        """Undo these keys, and add their outcomes and any warnings to `result`.

        Returns the number of keys that a later write has returned to their earlier state.
        """
        written_back = added_ttls = 0
        for page in pages:
            decisions = self._undo_page(page, rules, timeout, dry_run)
            for record in page:
                outcome, _, adds_ttl = decisions[record.key]
                added_ttls += adds_ttl
                count_key(result, record.key, outcome)
                if record.is_written_later and outcome is UndoOutcome.UNCHANGED:
                    written_back += 1
                if on_key is not None:
                    on_key(record.key, outcome)
        result.warnings.extend(transaction_warnings(result, written_back))
        ttl_warnings = [added_ttl_warning(added_ttls)] if added_ttls else []
        if ttl_warning:
            ttl_warnings.append(ttl_warning)
        if ttl_warnings:
            result.warnings.append(". ".join(ttl_warnings))
        return written_back

    def _undo_page(
        self, page: list[KeyRecord], rules: UndoRules, timeout: float, dry_run: bool
    ) -> dict[bytes, Decision]:
        """Compare these keys with their records, write those that need it, and return all outcomes."""
        deadline = self._deadline(timeout)
        entries = self._read_entries([record.key for record in page], FOR_READ, timeout)
        decisions = {record.key: rules.decide(record, to_entry(entries[record.key])) for record in page}
        if dry_run:
            return decisions
        writes = [decision.write for decision in decisions.values() if decision.write is not None]
        # With `return_errors`, all writes have ended by the time that one of them raises.
        replies = self._submit_many(writes, WRITE_TRAFFIC, self._remaining(deadline), return_errors=True)
        for (_, key, _), reply in zip(writes, replies, strict=True):
            if isinstance(reply, BaseException):
                raise reply
            status, _ = reply
            if status != Status.OK:
                decisions[key] = Decision(UndoOutcome.WRITTEN_LATER)
        return decisions
