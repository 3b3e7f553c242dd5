"""The clerk's call `undo`, for asyncio programs: compensating writes from the change log.

It reads the history into a plan, checks that nothing is missing or in the way, and then compares and writes the
keys page by page. The plan and the rules are in `client/undo/`.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime, timedelta

from shardkv.client._async.transactions import AsyncTransactions
from shardkv.client.change_history.pager import shifted, to_absolute
from shardkv.client.core.operations import WRITE_TRAFFIC
from shardkv.client.core.requests import Key, check_seconds, quoted, watch_range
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
from shardkv.wire.kv.versions import ABSENT, fingerprint_of_version, pack_if_version
from shardkv.wire.kv.watches import Span
from shardkv.wire.util.text import plural


@dataclass(frozen=True, slots=True)
class _Run:
    """What the steps of one call share once the history is read."""

    plan: UndoPlan
    pager: UndoPager
    rules: UndoRules
    timeout: float


class AsyncUndo(AsyncTransactions):
    """The method `undo` of `AsyncShardClerk`. It reads entries in the same way as a transaction."""

    async def undo(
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
        is written during the call stops it with that error too, so stop the writers first. An expiry is no
        write. After another failure, repeat the call with the same `since` and `until`. A timedelta names a
        later time at each call, so give datetimes if you may have to repeat it.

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
        since, until = await self._absolute_period(span, since, until, seconds)
        is_strict = not partial if strict is None else strict
        with temporary_plan() as plan:
            gap = None
            pager = UndoPager(span, since, until, allows_gaps=False)
            try:
                await self._read_history(plan, pager, seconds)
            except ChangesLost as error:
                gap = check_gap(str(error), span, pager.retention, partial)
                plan.clear()
                pager = UndoPager(span, since, until, allows_gaps=True)
                await self._read_history(plan, pager, seconds)
            has_all_transactions = pager.is_detailed and gap is None
            for _ in plan.finish(pager.period_ms(), has_all_transactions):
                await asyncio.sleep(0)
            rules = UndoRules(assume_no_ttl, gap is not None, self._remaining, pager.is_detailed, is_strict)
            run = _Run(plan, pager, rules, seconds)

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
                await self._check_plan(run, result.until, partial)
            if on_start is not None:
                on_start(result.until)
            await self._revert(run, result, dry_run, on_key)
            return result

    async def _absolute_period(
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
            lag = await read_clock_lag(self, span, timeout)
            if isinstance(since, timedelta):
                first = shifted(first, lag)
            if isinstance(until, timedelta) and last is not None:
                last = shifted(last, lag)
        return first, last

    async def _read_history(self, plan: UndoPlan, pager: UndoPager, timeout: float) -> None:
        while not pager.is_done:
            changes = await self._on_loop(lambda: self._core.read_history(pager, timeout))
            pager.end_of_period()  # This rejects a bad period before the remaining pages are read.
            plan.add([each for each in changes if isinstance(each, TimedChange)], pager.take_transactions())

    async def _check_plan(self, run: _Run, until: datetime, is_partial: bool) -> None:
        """Raise ChangesLost or UndoConflict, as far as the options ask for that. It writes nothing."""
        found: UndoResult[bytes] = UndoResult(until)
        conflicts = Conflicts()
        for page in run.plan.pages(only_incomplete=not run.rules.is_strict):
            decisions, _ = await self._decide(run, page)
            for record in page:
                count_key(found, record.key, decisions[record.key].outcome)
                conflicts.add(record, decisions[record.key])
        if not is_partial:
            check_complete(found)
        if conflicts and run.rules.is_strict:
            raise UndoConflict(f"nothing was written, because {conflicts.describe()}. {conflicts.advice()}")

    async def _revert(
        self,
        run: _Run,
        result: UndoResult[bytes],
        dry_run: bool,
        on_key: Callable[[bytes, UndoOutcome], object] | None,
    ) -> None:
        """Compare and write all keys, and add their outcomes to `result`."""
        rules, conflicts = run.rules, Conflicts()
        for page in run.plan.pages():
            decisions, deadline = await self._decide(run, page)
            for record in page:
                conflicts.add(record, decisions[record.key])
            if conflicts and rules.is_strict:
                raise _stopped(conflicts.describe(), result)
            changed: set[bytes] = set()  # These keys have changed since they were compared.
            if not dry_run:
                changed = await self._write_page(run, page, decisions, result, deadline)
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

    async def _decide(self, run: _Run, records: list[KeyRecord]) -> tuple[dict[bytes, Decision], float]:
        """Compare these keys. Returns the decisions, and the deadline that their writes share with the read."""
        deadline = self._deadline(run.timeout)
        entries = await self._read_entries([record.key for record in records], FOR_READ, run.timeout)
        vanished = [record for record in records if entries[record.key] is None and record.version != ABSENT]
        if vanished:
            # Only the log says whether these keys have expired, or somebody has written or deleted them.
            spent = run.timeout - self._remaining(deadline)
            run.pager.resume()
            await self._read_history(run.plan, run.pager, run.timeout)
            if run.rules.has_gap or not run.pager.has_gap:  # A new gap may hide a write.
                for record in vanished:
                    run.plan.catch_up(record)
            deadline = self._deadline(run.timeout) - spent  # The pages of the log had timeouts of their own.
        decisions = {record.key: run.rules.decide(record, entries[record.key]) for record in records}
        return decisions, deadline

    async def _write_page(
        self,
        run: _Run,
        page: list[KeyRecord],
        decisions: dict[bytes, Decision],
        result: UndoResult[bytes],
        deadline: float,
    ) -> set[bytes]:
        """Make the writes of a page, and return the keys that somebody has changed since their comparison.

        A write also fails if its key has just expired. The key then gets a new decision, and the write is
        repeated. Both loops end, because each round needs an expiry, and an absent key cannot expire again.
        """
        while run.rules.is_strict and (linked := _linked_records(page, decisions)):
            try:
                unexpected = await self._write_together(linked, decisions, deadline)
            except TransactionTooLarge:  # Such keys are written one by one, like those of a huge unit.
                break
            if unexpected is None:
                written = {record.key for record in linked}
                page = [record for record in page if record.key not in written]
                break
            expired, deadline = await self._decide_again(run, linked, decisions)
            if unexpected not in expired:
                raise _stopped(f"{quoted(unexpected)} changed after the period", result)
        changed: set[bytes] = set()
        while failed := await self._write_singly({each.key: decisions[each.key] for each in page}, deadline):
            expired, deadline = await self._decide_again(
                run, [each for each in page if each.key in failed], decisions
            )
            changed |= failed - expired
            page = [each for each in page if each.key in expired]
        return changed

    async def _decide_again(
        self, run: _Run, records: list[KeyRecord], decisions: dict[bytes, Decision]
    ) -> tuple[set[bytes], float]:
        """Update the decisions of the keys that nobody has written. Returns those that have expired since."""
        newer, deadline = await self._decide(run, records)
        expired = set()
        for record in records:
            old, new = decisions[record.key], newer[record.key]
            if old.version != ABSENT and record.version == ABSENT and not record.is_written_later:
                expired.add(record.key)
            # An unchanged key needs the new write too, because its earlier TTL has less time left by now.
            if record.key in expired or (new.version == old.version and old.write and new.write):
                decisions[record.key] = new
        return expired, deadline

    async def _write_together(
        self, records: list[KeyRecord], decisions: dict[bytes, Decision], deadline: float
    ) -> bytes | None:
        """Revert these keys in one transaction, or return one that has changed. Raises TransactionTooLarge."""
        keys = [record.key for record in records]
        expected = tuple((key, fingerprint_of_version(decisions[key].version)) for key in keys)
        writes = tuple((write[0], key, write[1]) for key in keys if (write := decisions[key].write))
        body = check_body(self._limits, Body(expected, (), writes))
        status, unexpected = await self._transact(body, self._remaining(deadline))
        return None if status == Status.OK else unexpected

    async def _write_singly(self, decisions: dict[bytes, Decision], deadline: float) -> set[bytes]:
        """Make each write if its key is unchanged, and return the other keys."""
        writes = [
            (IF_VERSION, key, pack_if_version(decision.version, *decision.write))
            for key, decision in decisions.items()
            if decision.write is not None
        ]
        # With `return_errors`, all writes have ended by the time that one of them raises.
        replies = await self._submit_many(writes, WRITE_TRAFFIC, self._remaining(deadline), return_errors=True)
        changed = set()
        for (_, key, _), reply in zip(writes, replies, strict=True):
            if isinstance(reply, BaseException):
                raise reply
            status, _ = reply
            if status != Status.OK:
                changed.add(key)
        return changed


def _linked_records(page: list[KeyRecord], decisions: dict[bytes, Decision]) -> list[KeyRecord]:
    """The records of those units that have several keys, and need a write."""
    records = [record for record in page if decisions[record.key].outcome is not UndoOutcome.LOCK]
    sizes = Counter(record.unit for record in records)
    units = {record.unit for record in records if decisions[record.key].write and sizes[record.unit] > 1}
    return [record for record in records if record.unit in units]


def _stopped(cause: str, result: UndoResult[bytes]) -> UndoConflict:
    reverted = result.counts[UndoOutcome.RESTORED] + result.counts[UndoOutcome.DELETED]
    return UndoConflict(
        f"the undo has stopped after {plural(reverted, 'key')}, because {cause}. Stop the writers, and repeat "
        "it with a later --until, or with --partial (in Python, `partial=True`)"
    )


async def read_clock_lag(clerk: AsyncUndo, span: Span, timeout: float) -> float:
    """The seconds by which this machine's clock is behind the one that dates the changes of these keys."""
    return await clerk._on_loop(lambda: clerk._core.clock_lag(span, timeout))
