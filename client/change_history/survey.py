"""Finds the groups that held some keys during a period, by following their migrations backwards.

The client's call `history` lists the changes of a key range in a *period*: from the wall time `since_ms` until
now. A *shard* (a range of keys) can migrate from one Raft group, its *source*, to another, its *target*. But
each change stays in the change log of the group that made it. So `plan.py` runs a `Survey` to learn
which logs to read. The replies are defined in `wire/kv/log_summary.py` and `wire/kv/history.py`.

Every group is asked for a summary of its log, but only those on the *trail* are awaited. The trail begins at
the groups that serve the keys. Each one has recorded when its keys came, and from where: an *arrival*. If that
was within the period, the trail continues at the source. So no other group can cause a gap. There are two
bounded waits for other groups: 0.5 s for the source of an older arrival, whose clock is checked, and 5 s for
all groups if the trail is broken (see below).

For example, a shard has moved from group 1 to 2 before the period, and from 2 to 3 during it. The trail begins
at group 3, whose arrival leads to group 2. The arrival at group 2 is older than the period, so the trail ends
there, and group 1 may be down.

A *gap* is a time for which a group's log lacks changes of the keys. The trail is *broken* if it is also unknown
which groups held the keys then, for example because the source of a migration has left and was stopped. Only
the period matters: a gap or a break that ends before `since_ms` is ignored.

There are three kinds of `Arrival`:

    source  entry  meaning
    a gid   > 0    A migration from that group, which this log entry completed.
    a gid   0      A migration that is not complete.
    0       > 0    The keys' earlier changes are lost: by a restore, a recovery or the loss of a shard.

A *gid* is a group's id. A *configuration* is a numbered version of the shard map. These are such numbers: the
*epoch* of a migration (in which it began), and the *first join* of a group (in which it was first added).
"""

import asyncio
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

from shardkv.client.errors import BadRequest
from shardkv.client.snapshots.calls import GroupCalls, Retriable
from shardkv.client.snapshots.coordinator import MIGRATING
from shardkv.shardctrler.shard_map import Config, Gid, overlap
from shardkv.wire.kv.frames import MalformedFrame
from shardkv.wire.kv.history import LAST_ENTRY, HistoryPage, HistoryRequest
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.kv.log_summary import Arrival, LogSummary
from shardkv.wire.kv.watches import Span
from shardkv.wire.upgrades import UPGRADE_FIRST
from shardkv.wire.util.tasks import cancel

NOT_READ = "the history was not read"

# A group that is not known to have held the keys is skipped unless it replies within these times.
CLOCK_CHECK_SECONDS = 0.5  # It gave the keys away before the period, unless its clock is ahead.
BROKEN_TRAIL_SECONDS = 5.0  # Any group may have held the keys. This outlasts an election.


@dataclass
class Trail:
    """The groups that held the keys during the period."""

    summaries: dict[Gid, LogSummary] = field(default_factory=dict)
    # The index of the log entry after which each group first held some of the keys. 0 means from the start.
    held_after: dict[Gid, int] = field(default_factory=dict)
    gaps: dict[Gid, int] = field(default_factory=dict)  # The wall time at which each group's last gap ends.
    is_broken: bool = False  # Whether a gap may hide further groups.
    leaving: set[Gid] = field(default_factory=set)  # These have left the map, and were not asked.


class _Reply(NamedTuple):
    page: HistoryPage
    summary: LogSummary
    # The group's wall clock is ahead of the event loop's clock by an amount between these.
    min_offset_ms: float
    max_offset_ms: float


class _Tenure(NamedTuple):
    """A stretch of time for which one group held some keys. It lasts until now, or until they migrated away."""

    gid: Gid
    keys: KeyRanges
    until_epoch: float = inf  # The epoch of that migration. It is `inf` if the group still serves the keys.


class Survey:
    """One round of requests to all groups. Its coroutines raise ShardKVError. Call `close` at the end."""

    def __init__(self, calls: GroupCalls, config: Config, request: HistoryRequest, deadline: float) -> None:
        calls.check_open()
        self._calls = calls
        self._config = config
        self._request = request
        self._started_at = calls.now()
        self._deadline = deadline
        self._keys = KeyRanges.of([request.span])
        self._tasks: dict[Gid, asyncio.Task[_Reply]] = {
            gid: calls.spawn(self._ask(gid)) for gid in config.groups
        }
        self._trail = Trail()

    def close(self) -> None:
        cancel(*self._tasks.values())

    async def follow_trail(self, listed_upto: Mapping[Gid, int] | None = None) -> Trail:
        """Raises Retriable if some keys are between two groups.

        `listed_upto` has the last entries of an earlier listing, which the caller continues. That listing has
        dealt with the sources of the arrivals up to those entries, so the trail does not wait for them again.
        """
        tenures = await self._current_tenures()
        while tenures:  # This ends, because the epochs fall with each step.
            tenure = tenures.pop()
            tenures += await self._visit(tenure, (listed_upto or {}).get(tenure.gid, 0))
        return self._trail

    async def present_ms(self) -> int:
        """The latest time at the groups that serve the keys, or slightly less. Raises like `follow_trail`."""
        gids = [tenure.gid for tenure in await self._current_tenures()] or list(self._trail.summaries)
        replies = [await self._reply(gid) for gid in gids]
        return int(max(reply.min_offset_ms for reply in replies) + 1000 * self._calls.now())

    async def responsive_groups(self) -> list[Gid]:
        """The groups that reply in time for a listing with a broken trail."""
        return [gid for gid in self._tasks if await self._reply_within(gid, BROKEN_TRAIL_SECONDS)]

    # ---- The trail

    async def _current_tenures(self) -> list[_Tenure]:
        """Wait until the groups that have replied account for all keys.

        The shard map alone cannot name them: a source serves a shard until the target, which may be down, has
        copied it.
        """
        shards = self._config.in_order
        # The groups that may serve some of the keys: their owners, and the sources of running migrations.
        expected = {shard.gid for shard in shards if overlap(shard.start, shard.end, *self._request.span)}
        while True:
            tenures: list[_Tenure] = []
            orphans: list[tuple[Gid, Span]] = []  # The keys that a group awaits from a source that has left.
            for gid, summary in self._summaries_so_far().items():
                if summary.served:
                    tenures.append(_Tenure(gid, summary.served))
                incomplete = [arrival for arrival in summary.arrivals if not arrival.entry]
                for arrival in incomplete:
                    expected.add(arrival.source)
                    if arrival.source not in self._tasks:
                        self._trail.leaving.add(arrival.source)
                    if self._has_left(arrival):
                        orphans += [(gid, span) for span in self._keys.clip(*arrival.span)]
            served = [span for tenure in tenures for span in tenure.keys]
            orphaned = [span for _, span in orphans]
            if KeyRanges.of(served + orphaned) == self._keys:
                for gid, _ in orphans:  # These keys are still at a group whose log cannot be read.
                    self._trail.summaries[gid] = await self._summary(gid)
                    # The target has not received them, but it reports the gap, so it is on the trail. The
                    # planner needs a `held_after` for each such group, and 0 excludes none of its log.
                    self._add_holder(gid, 0)
                    reply = await self._reply(gid)
                    self._break_trail(gid, reply.page.now_ms)
                return tenures
            await self._wait_for_more(sorted(expected & self._tasks.keys()))

    async def _wait_for_more(self, expected: list[Gid]) -> None:
        """Wait for any further reply, unless the groups that should have the keys are all done."""
        if all(self._tasks[gid].done() for gid in expected):
            for gid in expected:
                await self._summary(gid)  # This raises the group's error, if it had one.
            raise Retriable(MIGRATING)
        await self._wait(task for task in self._tasks.values() if not task.done())

    async def _visit(self, tenure: _Tenure, listed_upto: int) -> list[_Tenure]:
        """Add a tenure to the trail, and return those just before it that reach into the period."""
        gid = tenure.gid
        summary = await self._summary(gid)
        self._trail.summaries[gid] = summary
        reply = await self._reply(gid)
        # From this wall time on, the log has every change that this group has made to the keys.
        covered_from_ms = reply.page.covered_from_ms
        keys = tenure.keys  # The keys whose arrival has not been found yet, going backwards in the log.
        earlier: list[_Tenure] = []
        for arrival in reversed(summary.arrivals):
            if not arrival.source:
                # A *recovery* restarts a group that has lost its quorum from one replica, which may lack the
                # last entries. In those, the keys may have arrived, changed and left again. So this checks all
                # of `tenure.keys`, even those whose later arrival has been found. It ignores `until_epoch`,
                # because such an arrival has no epoch. That is right for a restore or a lost shard too: only
                # the keys' owner records those. If one follows this tenure, the keys had come back by then,
                # and the break in their history is just as real.
                if tenure.keys.overlaps(*arrival.span):
                    self._break_trail(gid, arrival.wall_ms)
            elif arrival.entry and arrival.epoch < tenure.until_epoch and keys.overlaps(*arrival.span):
                self._add_holder(gid, arrival.entry - 1)
                if covered_from_ms > arrival.wall_ms:
                    self._add_gap(gid, covered_from_ms)
                if arrival.entry > listed_upto and await self._leads_to_source(gid, arrival):
                    arrived_keys = KeyRanges.of(keys.clip(*arrival.span))
                    earlier.append(_Tenure(arrival.source, arrived_keys, arrival.epoch))
                keys = _without(keys, arrival.span)
        if keys:  # The group had these before its log begins.
            self._add_holder(gid, 0)
            self._add_gap(gid, covered_from_ms)
            # The log drops (*trims*) its oldest part, so an arrival before `trimmed_ms` may be missing, and
            # with it the source. If `covered_from_ms` is later, changes are missing but no arrivals: a mere
            # gap. It is earlier only if `trimmed_ms` is in the future, and so comes from a clock that ran
            # ahead. The server corrects `covered_from_ms` for that (`complete_from_ms` in
            # `state/change_log_reader.py`).
            self._break_trail(gid, min(summary.trimmed_ms, covered_from_ms))
        return earlier

    async def _leads_to_source(self, gid: Gid, arrival: Arrival) -> bool:
        """Whether the source has a log that may have changes of the period. If that is gone, record the gap."""
        source = None
        is_in_period = arrival.wall_ms >= self._request.since_ms
        if arrival.source in self._tasks and is_in_period:
            source = await self._reply(arrival.source)
        elif is_in_period:
            self._trail.leaving.add(arrival.source)
        elif arrival.source in self._tasks:
            source = await self._reply_within(arrival.source, CLOCK_CHECK_SECONDS)
        if source is None or self._has_left(arrival):
            # This does nothing if the arrival is older than the period, so a slow source of it does no harm.
            self._break_trail(gid, arrival.wall_ms)
            return False
        # The source has dated its changes by its own clock. If that is 60 s ahead of the target's, an arrival
        # 10 s before the period may follow changes that are dated within it. Only the lead that the replies
        # prove counts: by the upper bound, their latency would make even an equal clock seem ahead.
        target = await self._reply(gid)
        proven_lead_ms = source.min_offset_ms - target.max_offset_ms
        return is_in_period or arrival.wall_ms + proven_lead_ms >= self._request.since_ms

    def _has_left(self, arrival: Arrival) -> bool:
        """Whether the source is known to have left the cluster.

        Its gid may have been reused. If the source joined in configuration 3, and the group with that gid first
        joined in 8, then that is another group, without the source's log.
        """
        if arrival.source not in self._tasks:
            return True
        reply = self._reply_so_far(arrival.source)
        return reply is not None and arrival.joined < reply.page.first_join

    def _add_holder(self, gid: Gid, after: int) -> None:
        """Record that the group held some of the keys after this log entry."""
        self._trail.held_after[gid] = min(after, self._trail.held_after.get(gid, after))

    def _add_gap(self, gid: Gid, until_ms: int) -> None:
        """Record that changes before this time may be missing, unless that is before the period."""
        if until_ms > self._trail.gaps.get(gid, self._request.since_ms):
            self._trail.gaps[gid] = until_ms

    def _break_trail(self, gid: Gid, until_ms: int) -> None:
        """Like `_add_gap`, but it is also unknown which groups held the keys before this time."""
        self._add_gap(gid, until_ms)
        if until_ms > self._request.since_ms:
            self._trail.is_broken = True

    # ---- Replies

    async def _ask(self, gid: Gid) -> _Reply:
        """Request a group's summary, with a page that has no changes."""
        request = self._request._replace(after=LAST_ENTRY, through=LAST_ENTRY)
        page = await read_page(self._calls, gid, request, self._deadline)
        summary = LogSummary.unpack(page.summary)
        # The group has read its clock at some time between the start of the survey and now.
        min_offset_ms = page.now_ms - 1000 * self._calls.now()
        max_offset_ms = page.now_ms - 1000 * self._started_at
        return _Reply(page, summary, min_offset_ms, max_offset_ms)

    async def _summary(self, gid: Gid) -> LogSummary:
        return (await self._reply(gid)).summary

    async def _reply(self, gid: Gid) -> _Reply:
        await self._wait([self._tasks[gid]])
        return self._tasks[gid].result()

    async def _reply_within(self, gid: Gid, seconds: float) -> _Reply | None:
        """The reply, if it comes this soon after the request. Most of the timeout is kept for the listing."""
        timeout = self._deadline - self._started_at
        until = self._started_at + min(seconds, timeout / 3)
        await self._wait([self._tasks[gid]], until - self._calls.now())
        return self._reply_so_far(gid)

    def _reply_so_far(self, gid: Gid) -> _Reply | None:
        task = self._tasks[gid]
        return task.result() if task.done() and task.exception() is None else None

    def _summaries_so_far(self) -> dict[Gid, LogSummary]:
        replies = {gid: self._reply_so_far(gid) for gid in self._tasks}
        return {gid: reply.summary for gid, reply in replies.items() if reply}

    async def _wait(self, tasks: Iterable[asyncio.Task[_Reply]], seconds: float | None = None) -> None:
        await asyncio.wait(list(tasks), timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        self._calls.check_open()  # Closing the client cancels the tasks.


async def read_page(calls: GroupCalls, gid: Gid, request: HistoryRequest, deadline: float) -> HistoryPage:
    """Call `kv.history` until the group's leader replies. Raises ShardKVError."""
    retries = calls.retries(deadline)
    while True:
        try:
            return HistoryPage.unpack(await calls.call_leader(gid, "kv.history", request.pack(), deadline))
        except MalformedFrame as error:
            raise BadRequest(f"the history of group {gid} cannot be read ({error}): {UPGRADE_FIRST}") from None
        except Retriable as error:
            if not await retries.pause(error.retry_after):
                raise error.as_timeout(NOT_READ) from None


def _without(keys: KeyRanges, span: Span) -> KeyRanges:
    start, end = span
    below = keys.clip(b"", start) if start else ()
    above = keys.clip(end, b"") if end else ()
    return KeyRanges.of([*below, *above])
