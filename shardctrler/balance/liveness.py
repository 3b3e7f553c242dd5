"""A timeout-based failure detector that decides which groups the balancer excludes. Pure.

One group may be down for a day, and the others still split, merge and move their shards. A group can be:

    late          It has not reported for twice its last window plus 5 s. It is left alone. If a tenth of the
                  groups are late, no load is balanced, because most groups are back soon.
    unreachable   It has not reported for 2 minutes. It is neither source nor target, and its shards are not
                  split or merged. Means are taken over the groups that report. Its last known load would
                  distort them, because its clients are blocked now and do less everywhere.
    returning     It reports again, and takes part after another 2 minutes. At first it looks idle, because
                  its clients return one by one, so it would be filled with shards. Its shards are not merged
                  for half an hour, because their earlier load is unknown.
    busy          It has had moves, splits, merges or a restore under way for half an hour. Some do not end
                  without an operator, for example if the target has no space. So operators are notified, and
                  the load is spread over the other groups. It is not excluded: a join may keep all groups busy
                  for hours, while their shards grow and their disks fill.

If half of the groups or more are excluded, nothing is decided, because the fault is then not that of one group.

A new leader of the controllers has no reports. It treats every group as late, so none is unreachable in its
first 2 minutes. A group that joins gets the same time. Each report states for how long the group has reported
without a gap, so the new leader can recognize returning groups. A group's own new leader does not have that
figure, so its group counts as returning.

A migration with an unreachable group does not end either. It does not count as under way, so its other group
still takes part. The same holds for a migration that is queued behind such a one because the map has moved the
shard again. Shards with a pending change are left alone.
"""

from collections.abc import Collection, Iterable, Mapping, Set
from dataclasses import dataclass, field

from shardkv.shardctrler.balance.options import OPTIONS
from shardkv.shardctrler.shard_map import Gid

MAX_NAMED_GROUPS = 8  # A message names at most this many groups.


@dataclass(frozen=True, slots=True)
class ExcludedGroups:
    """The groups that are not, or not fully, part of a decision."""

    unreachable: frozenset[Gid] = frozenset()
    returning: frozenset[Gid] = frozenset()  # These report again, but not yet for long enough.
    busy: frozenset[Gid] = frozenset()  # These report, but have had changes under way for half an hour.
    unknown_peaks: frozenset[Gid] = frozenset()  # These were unreachable within the last half hour.
    waiting: Mapping[Gid, Set[Gid]] = field(default_factory=dict)  # Each group's last `Window.waiting`.

    def included(self, gids: Iterable[Gid]) -> list[Gid]:
        """The groups among `gids` that take part in balancing."""
        return sorted(set(gids) - self.unreachable - self.returning)

    def stuck_with(self, gid: Gid) -> Set[Gid]:
        """The groups whose migrations with this one make no progress: they are unreachable, or must finish
        other migrations first.
        """
        return self.unreachable | {other for other, waiting in self.waiting.items() if gid in waiting}

    def describe(self, gids: Collection[Gid]) -> list[str]:
        """Lines for operators about the excluded and the busy groups among `gids`."""
        lines = self._describe_excluded(gids)
        busy = self.busy.intersection(gids) - self.returning
        if busy:
            lines.append(
                f"{_groups_have(busy)} been busy with moves, splits, merges or a restore for half an hour: no "
                "load is balanced there until they end"
            )
        return lines

    def _describe_excluded(self, gids: Collection[Gid]) -> list[str]:
        unreachable, returning = self.unreachable.intersection(gids), self.returning.intersection(gids)
        count = len(unreachable | returning)
        if not count:
            return []
        whose = "its" if count == 1 else "their"
        consequence = (
            "balancing waits, because this affects at least half of the groups"
            if are_too_many_excluded(count, len(gids))
            else f"{whose} shards stay as they are, and the cluster balances the other groups"
        )
        clauses = [f"{_groups_have(unreachable)} not reported any load for 2 minutes"] if unreachable else []
        clauses += [f"{_groups_have(returning)} only just begun to report again"] if returning else []
        return [f"{', and '.join(clauses)}: {consequence}"]


def are_too_many_excluded(excluded: int, groups: int) -> bool:
    """Whether so many groups are excluded that nothing should be decided."""
    return 2 * excluded >= groups


def describe_slow(gids: Collection[Gid]) -> list[str]:
    """A line for operators about groups that report, but are slow."""
    if not gids:
        return []
    predicate = "been much slower than the others (a slow disk or a busy machine), so no shard moves there"
    return [f"{_groups_have(gids)} {predicate}"]


def describe_drained(gids: Collection[Gid]) -> list[str]:
    """A line for operators about groups that were drained because they were very slow."""
    if not gids:
        return []
    return [
        f"{_groups_have(gids)} given shards away because of slow calls, so no shard moves there for half an "
        "hour"
    ]


def _groups_have(gids: Collection[Gid]) -> str:
    """The subject and verb of a sentence about these groups, such as "group 3 has"."""
    names = ", ".join(map(str, sorted(gids)[:MAX_NAMED_GROUPS])) + (
        ", …" if len(gids) > MAX_NAMED_GROUPS else ""
    )
    return f"group {names} has" if len(gids) == 1 else f"{len(gids)} groups ({names}) have"


class Liveness:
    """Tracks when each group last reported, and since when it has been busy."""

    def __init__(self, now_ms: int, new: Collection[Gid] = ()) -> None:
        self._since_ms = now_ms
        # When each group last reported, or when the wait for its first report began.
        self._last_seen_ms: dict[Gid, int] = {}
        self._busy_since_ms: dict[Gid, int] = {}  # When each busy group became busy.
        self._returned_ms: dict[Gid, int] = {}  # When each group's last outage ended.
        # The groups in the map. It is None before the first `expect`.
        self._members: frozenset[Gid] | None = None
        # The groups that have reported to this leader, or are too new to have had an outage.
        self._known = set(new)
        self._waiting: dict[Gid, Set[Gid]] = {}

    def record_report(
        self,
        gid: Gid,
        now_ms: int,
        is_busy: bool = False,
        waiting: Set[Gid] = frozenset(),
        steady_ms: int = OPTIONS.peaks_unknown_ms,
    ) -> None:
        """Record a report. Groups that have left the map also report, while they still migrate shards out.

        `steady_ms` is the time for which the group has reported without a gap, according to the report.
        """
        self._waiting[gid] = waiting
        if self._is_unreachable(gid, now_ms):
            self._returned_ms[gid] = now_ms
        elif gid not in self._known:
            self._returned_ms[gid] = now_ms - steady_ms
        self._known.add(gid)
        if is_busy:
            self._busy_since_ms.setdefault(gid, now_ms)
        else:
            self._busy_since_ms.pop(gid, None)
        self._last_seen_ms[gid] = now_ms

    def expect(self, gids: Collection[Gid], now_ms: int) -> None:
        """Record which groups are in the map. Those that have just joined get time for their first report."""
        for gid in frozenset(gids) - (self._members or frozenset()):
            if self._members is not None:
                self._last_seen_ms[gid] = now_ms
                self._returned_ms.pop(gid, None)
                self._known.add(gid)
            else:
                # On a new leader's first call, the groups are not new.
                self._last_seen_ms.setdefault(gid, now_ms)
        self._members = frozenset(gids)

    def forget_departed(self, members: Collection[Gid], now_ms: int) -> None:
        """Forget the unreachable groups that are not in the map. Without a record, they stay unreachable."""
        gone = [gid for gid in self._last_seen_ms if gid not in members and self._is_unreachable(gid, now_ms)]
        for gid in gone:
            self._known.discard(gid)
            for by_group in self._last_seen_ms, self._busy_since_ms, self._returned_ms, self._waiting:
                by_group.pop(gid, None)

    def excluded(self, gids: Iterable[Gid], now_ms: int) -> ExcludedGroups:
        """Classify the groups as of `now_ms`."""
        unreachable = frozenset(gid for gid in gids if self._is_unreachable(gid, now_ms))
        ago = {gid: now_ms - at_ms for gid, at_ms in self._returned_ms.items()}
        return ExcludedGroups(
            unreachable,
            frozenset(gid for gid, ms in ago.items() if ms < OPTIONS.rejoin_after_ms) - unreachable,
            frozenset(
                gid for gid, at_ms in self._busy_since_ms.items() if now_ms - at_ms >= OPTIONS.max_busy_ms
            )
            - unreachable,
            frozenset(gid for gid, ms in ago.items() if ms < OPTIONS.peaks_unknown_ms),
            {gid: waiting for gid, waiting in self._waiting.items() if waiting},
        )

    def is_stuck(self, gid: Gid, other: Gid, now_ms: int) -> bool:
        """Whether `gid` keeps a migration with `other` from making progress (`ExcludedGroups.stuck_with`)."""
        return self._is_unreachable(gid, now_ms) or other in self._waiting.get(gid, ())

    def _is_unreachable(self, gid: Gid, now_ms: int) -> bool:
        return now_ms - self._last_seen_ms.get(gid, self._since_ms) > OPTIONS.unreachable_after_ms
