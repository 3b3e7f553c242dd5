"""The clerk's call `undo`, for blocking programs: compensating writes from the change log.

It reads the history into a plan, checks that nothing is missing or in the way, and then compares and writes the
keys page by page. The plan and the rules are in `client/undo/`.

GENERATED from `client/_async/undo.py` by `scripts/unasync.py`: edit that file, not this one.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime, timedelta

from shardkv.client._sync.transactions import Transactions
from shardkv.client.change_history.pager import shifted, to_absolute
from shardkv.client.core.operations import WRITE_TRAFFIC
from shardkv.client.core.requests import Key, check_seconds, quoted, watch_range
from shardkv.client.entries import to_entry
from shardkv.client.errors import ChangesLost, TransactionTooLarge, UndoConflict
from shardkv.client.txn.atomic import check_body
from shardkv.client.undo.checks import NO_DETAILS_WARNING, check_complete, check_gap, late_commit_warning
from shardkv.client.undo.conflicts import Conflicts
from shardkv.client.undo.pager import TimedChange, UndoPager
from shardkv.client.undo.plan import UndoPlan, temporary_plan
from shardkv.client.undo.records import KeyRecord
from shardkv.client.undo.results import UndoOutcome, UndoResult, count_key
from shardkv.client.undo.rules import Decision, UndoRules
from shardkv.wire.kv.entries import FOR_READ
from shardkv.wire.kv.frames import IF_VERSION, Status
from shardkv.wire.kv.transactions import Body
from shardkv.wire.kv.versions import fingerprint_of_version, pack_if_version
from shardkv.wire.kv.watches import Span
from shardkv.wire.util.text import plural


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
        strict: bool | None = None,
        partial: bool = False,
        assume_no_ttl: bool = False,
        on_start: Callable[[datetime], object] | None = None,
        on_key: Callable[[bytes, UndoOutcome], object] | None = None,
        timeout: float | None = None,
    ) -> UndoResult[bytes]:
        """Revert the retained changes of the keys that begin with `prefix`, or with start <= key < end.

        Each key that was written or got another TTL from `since` through `until` gets its earlier value and
        what is left of its earlier TTL, or is deleted. Locks, semaphores and registrations are skipped.

        It reverts whole transactions, or raises UndoConflict before the first write, and names the keys in the
        way. Those have changed after the period, or share a transaction with keys outside the range. A key that
        changes during the call stops it with that error too, so stop the writers first. After another failure,
        repeat the call with the same `since` and `until`. A timedelta names a later time at each call, so give
        datetimes if you may have to repeat it.

        - `since`, `until`: times as in `history`. `until` defaults to the start of the call, by the cluster's
          clock. A period that is reversed or in the future raises ValueError.
        - `dry_run`: write nothing, and only report.
        - `partial`: revert as much as possible, even if that divides a transaction. The call skips the keys
          that have changed later. It also goes on if the log has a gap, or lacks an earlier value or TTL, which
          otherwise raises ChangesLost before the first write.
        - `strict`: whether keys in the way raise UndoConflict. By default they do, unless `partial` is set.
        - `assume_no_ttl`: below feature level 7, the log records neither TTLs nor registrations. With this,
          keys that changed there are written back without a TTL, even those that have expired.
        - `on_start(until)`: called before the first write.
        - `on_key(key, outcome)`: called for each key, after its write.
        - `timeout`: applies to each page.

        A large undo keeps the history in a temporary file, and raises OSError if that does not fit.
        """
        if prefix is None and start is None and end is None:
            raise ValueError("name the keys to undo: a prefix (an empty one for all keys), or start and end")
        span = watch_range(prefix, start, end)
        seconds = self.timeout if timeout is None else check_seconds(timeout)
        since, until = self._absolute_period(span, since, until, seconds)
        is_strict = not partial if strict is None else strict
        with temporary_plan() as plan:
            gap = None
            pager = UndoPager(span, since, until, allows_gaps=False)
            try:
                self._read_history(plan, pager, seconds)
            except ChangesLost as error:
                gap = check_gap(str(error), span, pager.retention, partial)
                plan.clear()
                pager = UndoPager(span, since, until, allows_gaps=True)
                self._read_history(plan, pager, seconds)
            has_all_transactions = pager.is_detailed and gap is None
            for _ in plan.finish(pager.period_ms(), has_all_transactions):
                time.sleep(0)
            rules = UndoRules(assume_no_ttl, gap is not None, self._remaining, pager.is_detailed, is_strict)

            result: UndoResult[bytes] = UndoResult(pager.end_of_period(), gap)
            if not pager.is_detailed:
                result.warnings.append(NO_DETAILS_WARNING)
            if has_all_transactions and (commit_ms := plan.late_commit_ms(pager.period_ms()[-1])):
                result.warnings.append(late_commit_warning(commit_ms))
            if clock_fault := pager.clock_fault():
                if is_strict:
                    raise UndoConflict(f"nothing was written, because {clock_fault}")
                result.warnings.append(clock_fault)
            if is_strict or not partial:
                self._check_plan(plan, rules, result.until, partial, seconds)
            if on_start is not None:
                on_start(result.until)
            self._revert(plan, rules, result, dry_run, on_key, seconds)
            return result

    def _absolute_period(
        self,
        span: Span,
        since: datetime | timedelta | float,
        until: datetime | timedelta | float | None,
        timeout: float,
    ) -> tuple[datetime | float, datetime | float | None]:
        """Read each timedelta as that long before this call, by the cluster's clock."""
        first = to_absolute(since)
        last = None if until is None else to_absolute(until, "until")
        if isinstance(since, timedelta) or isinstance(until, timedelta):
            lag = read_clock_lag(self, span, timeout)
            if isinstance(since, timedelta):
                first = shifted(first, lag)
            if isinstance(until, timedelta) and last is not None:
                last = shifted(last, lag)
        return first, last

    def _read_history(self, plan: UndoPlan, pager: UndoPager, timeout: float) -> None:
        while not pager.is_done:
            changes = self._on_loop(lambda: self._core.read_history(pager, timeout))
            pager.end_of_period()  # This rejects a bad period before the remaining pages are read.
            plan.add([each for each in changes if isinstance(each, TimedChange)], pager.take_transactions())

    def _check_plan(
        self, plan: UndoPlan, rules: UndoRules, until: datetime, is_partial: bool, timeout: float
    ) -> None:
        """Raise ChangesLost or UndoConflict, as far as the options ask for that. It writes nothing."""
        found: UndoResult[bytes] = UndoResult(until)
        conflicts = Conflicts()
        for page in plan.pages(only_incomplete=not rules.is_strict):
            decisions = self._decide(page, rules, timeout)
            for record in page:
                count_key(found, record.key, decisions[record.key].outcome)
                conflicts.add(record, decisions[record.key])
        if not is_partial:
            check_complete(found)
        if conflicts and rules.is_strict:
            raise UndoConflict(f"nothing was written, because {conflicts.describe()}. {conflicts.advice()}")

    def _revert(
        self,
        plan: UndoPlan,
        rules: UndoRules,
        result: UndoResult[bytes],
        dry_run: bool,
        on_key: Callable[[bytes, UndoOutcome], object] | None,
        timeout: float,
    ) -> None:
        """Compare and write all keys, and add their outcomes to `result`."""
        conflicts = Conflicts()
        for page in plan.pages():
            deadline = self._deadline(timeout)
            decisions = self._decide(page, rules, timeout)
            for record in page:
                conflicts.add(record, decisions[record.key])
            if conflicts and rules.is_strict:
                raise _stopped(conflicts.describe(), result)
            changed: set[bytes] = set()  # These keys have changed since they were compared.
            if not dry_run:
                written = self._write_units(page, decisions, result, deadline) if rules.is_strict else ()
                remaining = {key: decision for key, decision in decisions.items() if key not in written}
                changed = self._write_singly(remaining, deadline)
            for record in page:
                if record.key in changed:
                    decisions[record.key] = Decision(UndoOutcome.WRITTEN_LATER)
                    conflicts.add(record, decisions[record.key])
                count_key(result, record.key, decisions[record.key].outcome)
                if on_key is not None:
                    on_key(record.key, decisions[record.key].outcome)
            if conflicts and rules.is_strict:
                raise _stopped(conflicts.describe(), result)
        if conflicts:
            result.warnings.append(
                f"a transaction may be reverted only in part, because {conflicts.describe()}"
            )

    def _decide(self, page: list[KeyRecord], rules: UndoRules, timeout: float) -> dict[bytes, Decision]:
        entries = self._read_entries([record.key for record in page], FOR_READ, timeout)
        return {record.key: rules.decide(record, to_entry(entries[record.key])) for record in page}

    def _write_units(
        self,
        page: list[KeyRecord],
        decisions: dict[bytes, Decision],
        result: UndoResult[bytes],
        deadline: float,
    ) -> set[bytes]:
        """Revert the page's units of several keys in one transaction, and return their keys."""
        records = [record for record in page if decisions[record.key].outcome is not UndoOutcome.LOCK]
        sizes = Counter(record.unit for record in records)
        units = {record.unit for record in records if decisions[record.key].write and sizes[record.unit] > 1}
        keys = [record.key for record in records if record.unit in units]
        if not keys:
            return set()
        expected = tuple((key, fingerprint_of_version(decisions[key].version)) for key in keys)
        writes = tuple((write[0], key, write[1]) for key in keys if (write := decisions[key].write))
        with suppress(TransactionTooLarge):  # Such keys are written one by one, like those of a huge unit.
            body = check_body(self._limits, Body(expected, (), writes))
            status, unexpected = self._transact(body, self._remaining(deadline))
            if status != Status.OK:
                raise _stopped(f"{quoted(unexpected)} changed after the period", result)
            return set(keys)
        return set()

    def _write_singly(self, decisions: dict[bytes, Decision], deadline: float) -> set[bytes]:
        """Make each write if its key is unchanged, and return the other keys."""
        writes = [
            (IF_VERSION, key, pack_if_version(decision.version, *decision.write))
            for key, decision in decisions.items()
            if decision.write is not None
        ]
        # With `return_errors`, all writes have ended by the time that one of them raises.
        replies = self._submit_many(writes, WRITE_TRAFFIC, self._remaining(deadline), return_errors=True)
        changed = set()
        for (_, key, _), reply in zip(writes, replies, strict=True):
            if isinstance(reply, BaseException):
                raise reply
            status, _ = reply
            if status != Status.OK:
                changed.add(key)
        return changed


def _stopped(cause: str, result: UndoResult[bytes]) -> UndoConflict:
    reverted = result.counts[UndoOutcome.RESTORED] + result.counts[UndoOutcome.DELETED]
    return UndoConflict(
        f"the undo has stopped after {plural(reverted, 'key')}, because {cause}. Stop the writers, and repeat "
        "it with a later --until, or with --partial (in Python, `partial=True`)"
    )


def read_clock_lag(clerk: Undo, span: Span, timeout: float) -> float:
    """The seconds by which this machine's clock is behind the one that dates the changes of these keys."""
    return clerk._on_loop(lambda: clerk._core.clock_lag(span, timeout))
