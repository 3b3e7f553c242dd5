"""Lists the history for `undo`, with the lifetimes of previous values and the cluster's time.

An undo reverts the changes of a *period*, from `since` to `until`. `client/change_history/pager.py` reads them
from the groups' change logs, and `plan.py` collects them.

The change log is dated with the cluster time. So the end of the period and the ages of TTLs come from that
too, and a wrong clock on the caller's machine neither misses a recent mistake nor expires a key.
"""

import asyncio
from contextlib import closing
from dataclasses import dataclass
from datetime import datetime, timedelta

from shardkv.client.change_history.pager import (
    MAX_SKEW_SECONDS,
    HistoryPager,
    PastChange,
    to_datetime,
    to_wall_ms,
)
from shardkv.client.change_history.plan import Plan
from shardkv.client.change_history.survey import Survey
from shardkv.client.snapshots.calls import GroupCalls
from shardkv.shardctrler.shard_map import Config, Gid
from shardkv.wire.kv.history import Detail, HistoryPage, LoggedChange, LoggedTransaction, PreviousTtl
from shardkv.wire.kv.watches import UNKNOWN_PREVIOUS, Span, unpack_previous
from shardkv.wire.util.text import format_time

MIN_UNIX_SECONDS = 10**8  # As a Unix time this is in 1973, and as a duration it is three years.


class BadPeriod(ValueError):
    """The period of an undo is reversed, lies in the future, or begins with a duration."""


@dataclass(frozen=True, slots=True)
class TimedChange(PastChange[bytes, bytes]):
    """A change with the lifetime of its previous value. See `LoggedChange` for its other fields."""

    wall_ms: int = 0
    transaction: int = 0
    kept_version: int = 0
    kept_bytes: int = 0
    previous_ttl: int = PreviousTtl.UNKNOWN
    deadline: float | None = None  # When that value would expire, by the clerk's monotonic clock.


class UndoPager(HistoryPager):
    """A listing of `TimedChange`s. It continues past `until`, because later writes must be spared."""

    _detail = Detail.FULL
    _lists_ttl_changes = True
    _dates_transactions = False  # The plan does that, because it has all votes.

    def __init__(
        self, span: Span, since: datetime | float, until: datetime | float | None, allows_gaps: bool
    ) -> None:
        super().__init__(span, since, allows_gaps)
        # Read as a Unix time, "60 seconds ago" would revert the whole log. Only 0 asks for that.
        if not isinstance(since, datetime) and since != 0 and since < MIN_UNIX_SECONDS:
            raise BadPeriod(
                f"`since` must be a datetime or a recent Unix time, but {since:g} looks like a duration: "
                f"give `time.time() - {abs(since):g}`"
            )
        self._since = to_datetime(to_wall_ms(since))
        self._until = None if until is None else to_datetime(to_wall_ms(until, "until"))
        if self._until is not None and self._until < self._since:
            end, start = (format_time(to_wall_ms(each)) for each in (self._until, self._since))
            raise BadPeriod(f"the period ends at {end}, before it begins at {start}")
        # For each group, the wall time of its first page, and the monotonic time at which that arrived.
        self._clocks: dict[Gid, tuple[int, float]] = {}
        self._groups_with_ttls: set[Gid] = set()  # The logs that have begun to record previous TTLs.
        self._newest_date = self._since  # The latest date of a listed change, except for those after `until`.
        self._transactions: list[LoggedTransaction] = []
        self._read_upto: dict[Gid, int] = {}  # The last entry of each log that was read completely.
        self._first_cut: dict[Gid, int] | None = None  # A copy of `_read_upto` from the first `resume`.

    def resume(self) -> None:
        """Let a finished listing continue with the changes that the groups have applied since its end.

        A gap in those raises no error, so check `has_gap`.
        """
        assert self.is_done
        self._logs = None
        self._allows_gaps = True
        # Later listings end at no consistent cut, so they may have a migration without its source's changes.
        if self._first_cut is None:
            self._first_cut = dict(self._read_upto)

    def take_transactions(self) -> list[LoggedTransaction]:
        """The transactions of the pages that were read since the last call."""
        taken, self._transactions = self._transactions, []
        return taken

    def period_ms(self) -> range:
        """The wall times that are reverted. See `end_of_period`."""
        return range(self._since_ms, to_wall_ms(self.end_of_period()) + 1)

    def end_of_period(self) -> datetime:
        """Return `until`, but at most the start of the run. Call it after the first page. Raises BadPeriod.

        A group sends its first page once its committed transactions are in the log. So the newest of those
        pages' times is not before any write that was acknowledged before the call.
        """
        start = self._start_of_run()
        until = self._until or start
        if self._since > start:
            raise _in_future("begins", self._since, start)
        # A local time that was read as UTC would revert the writes that `until` is meant to spare.
        if until > start + timedelta(seconds=MAX_SKEW_SECONDS):
            raise _in_future("ends", until, start)
        return min(until, start)

    def clock_fault(self) -> str:
        """An explanation if changes are dated after the run's start, or else "". Call it after the last page.

        The listing ends at that start, so a clock has then stepped back, which takes several wrong clocks
        from level 14 on. Such a change may be the mistake, or much older. Reverting it would be a guess.
        """
        if self._newest_date <= self._start_of_run():
            return ""
        return (
            "the cluster's clock has stepped back, so some earlier changes are dated in the future, and count "
            "as later writes. Check them with `history`. To revert them too, repeat the undo after "
            f"{format_time(to_wall_ms(self._newest_date))}, with that time as the period's end"
        )

    def _start_of_run(self) -> datetime:
        return to_datetime(max(wall_ms for wall_ms, _ in self._clocks.values()))

    async def _plan_with(self, config: Config, min_num: int, calls: GroupCalls, deadline: float) -> Plan:
        if self._first_cut is None:
            return await super()._plan_with(config, min_num, calls, deadline)
        # Newer changes are only spared, and never reverted. So they need no consistent cut, and pause no write.
        request = self._first_request(config, min_num)
        with closing(Survey(calls, config, request, deadline)) as survey:
            trail = await survey.follow_trail(self._first_cut)
        requests = {
            gid: request._replace(after=self._read_upto.get(gid, summary.after), through=summary.through)
            for gid, summary in trail.summaries.items()
        }
        # The undo's own writes may have pushed older changes out of a log, but those were read before.
        listed_ms = min(wall_ms for wall_ms, _ in self._clocks.values())
        gaps = {gid: until_ms for gid, until_ms in trail.gaps.items() if until_ms > listed_ms}
        return Plan(requests, gaps, frozenset(trail.leaving))

    def _on_page(self, gid: Gid, page: HistoryPage) -> None:
        self._clocks.setdefault(gid, (page.now_ms, asyncio.get_running_loop().time()))
        self._transactions += page.transactions
        self._read_upto[gid] = min(page.upto, page.through)

    def _to_change(self, gid: Gid, logged: LoggedChange) -> TimedChange:
        deadline = None
        if logged.previous_ttl >= PreviousTtl.DUE:
            # `DUE + N` means N ms to live. If a value with 60 s to live was replaced 45 s before the group sent
            # its first page, it would expire 15 s after that page arrived.
            wall_ms, arrived = self._clocks[gid]
            age_ms = max(0, wall_ms - logged.wall_ms)
            ttl_ms = logged.previous_ttl - PreviousTtl.DUE  # The value had this long to live at the change.
            deadline = arrived + (ttl_ms - age_ms) / 1000
        time = to_datetime(logged.wall_ms)
        if self._until is None or time <= self._until:
            self._newest_date = max(self._newest_date, time)
        return TimedChange(
            key=logged.key,
            time=time,
            version=logged.version,
            value=logged.value,
            previous=unpack_previous(logged.previous),
            is_previous_known=logged.previous != UNKNOWN_PREVIOUS,
            wall_ms=logged.wall_ms,
            transaction=logged.transaction,
            kept_version=logged.kept_version,
            kept_bytes=logged.kept_bytes,
            previous_ttl=self._previous_ttl(gid, logged),
            deadline=deadline,
        )

    def _previous_ttl(self, gid: Gid, logged: LoggedChange) -> int:
        """The change's `PreviousTtl`. It stays `UNKNOWN` only below level 7, where the plan guesses locks.

        A group's level never falls. So once its log has TTLs, a change without one replaces a value that its
        own entry has written. Nobody has held that value as a lock, and an undo never restores it.
        """
        if logged.previous_ttl != PreviousTtl.UNKNOWN:
            self._groups_with_ttls.add(gid)
        elif gid in self._groups_with_ttls:
            return PreviousTtl.NONE
        return logged.previous_ttl


def _in_future(verb: str, when: datetime, now: datetime) -> BadPeriod:
    return BadPeriod(
        f"the period {verb} at {format_time(to_wall_ms(when))}, which is in the future: the cluster's "
        f"clock shows {format_time(to_wall_ms(now))}. Both times are in UTC, so check the time zone"
    )
