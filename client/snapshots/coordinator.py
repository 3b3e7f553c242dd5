"""Takes a consistent snapshot across groups by stopping their writes for a moment: a stop-and-sync global
checkpoint, which needs neither clocks nor versions of keys.

1. *Probe* the groups, until those that reply serve all of the ranges and it is this clerk's turn at each. A
   probe pauses nothing, so a group that is down costs the healthy ones no time.
2. Raise a write *barrier* in each group (`shardkv/state/barriers.py`). A group reports the ranges that it
   serves once no prepared transaction writes there. They cannot change from then on.
3. When all have reported, *open* the snapshot in each group, by the log entry that releases its barrier.

The attempt counts only if the reports cover the ranges exactly once, and every release found its barrier still
standing. Then no group applied a write to the ranges, or had an undecided transaction there, between the last
report and the first release. That instant lies within the call, so the snapshot is strictly serializable.

If one group serves all of the ranges, a single log entry is such an instant. It needs a barrier only while a
prepared transaction writes there. Callers never share an attempt, but barriers that are raised at the same time
share one pause of the writes.
"""

import asyncio
from collections.abc import AsyncGenerator, Iterable, Mapping
from contextlib import aclosing, suppress
from functools import partial
from itertools import pairwise
from math import ceil

from shardkv.client.errors import ShardKVError, error_for_status
from shardkv.client.snapshots.calls import GroupCalls, Retriable
from shardkv.client.snapshots.handle import SnapshotHandle, SnapshotPart
from shardkv.shardctrler.shard_map import NO_GROUP, Gid
from shardkv.wire.calls import Rejection
from shardkv.wire.kv.frames import MAX_U32, MalformedFrame, Status
from shardkv.wire.kv.key_ranges import EVERY_KEY, Coverage, KeyRanges
from shardkv.wire.kv.snapshots import (
    CONTROL_METHOD,
    ID_BYTES,
    Action,
    Outcome,
    SnapshotReply,
    SnapshotRequest,
)

REASONS = {
    Outcome.PREPARED: "a transaction over several groups holds keys in the range",
    Outcome.RELEASED: "its write barrier timed out, or its leader changed",
    Outcome.NOT_ADMITTED: "its leader changed, or other snapshots have used up the time for write barriers",
}
MIGRATING = "no group serves some of the keys at the moment"


class _Rejected(Retriable):
    def __init__(self, gid: Gid, outcome: Outcome) -> None:
        super().__init__(f"group {gid}: {REASONS[outcome]}")
        self.outcome = outcome


def cover_exactly(reports: Iterable[KeyRanges], ranges: KeyRanges) -> bool:
    """Whether each key of `ranges` is in exactly one of the reports."""
    spans = sorted(span for report in reports for span in report)
    for (_, end), (next_start, _) in pairwise(spans):
        if not end or end > next_start:  # An empty end is unbounded.
            return False
    return KeyRanges.of(spans) == ranges


class SnapshotCoordinator:
    """Takes one snapshot, in as many attempts as its deadline allows."""

    def __init__(self, calls: GroupCalls, deadline: float) -> None:
        self._calls, self._options, self._deadline = calls, calls.options, deadline
        self._id = calls.rng.randbytes(ID_BYTES)
        self._involved: list[Gid] = []  # The groups that may have a barrier or a snapshot under this id.
        self._peers: set[Gid] = set()  # Groups outside the shard map's assignment that may serve the ranges.
        self._hold_factor = 1  # It doubles whenever a barrier times out.

    async def take(self, ranges: KeyRanges | None) -> SnapshotHandle:
        """Take a snapshot of `ranges`, or of all that the user may read. Raises ShardKVError."""
        is_whole_scope = ranges is None
        failure: Retriable | None = None
        retries = self._calls.retries(self._deadline)
        while True:
            try:
                if ranges is None:
                    ranges = await self._scope()
                parts = await self._attempt(ranges) if ranges else ()
                self._involved = []
                return SnapshotHandle(self._id, parts, is_whole_scope)
            except Retriable as error:
                # An attempt that the deadline has cut short says less about the cause than the one before.
                if failure is None or self._calls.now() < self._deadline:
                    failure = error
            finally:
                self._abort()
            if not await retries.pause(failure.retry_after):
                raise failure.as_timeout("no snapshot was taken")

    async def readable_ranges(self) -> KeyRanges:
        """The ranges that `take` would use without any, but with no snapshot. Raises ShardKVError."""
        retries = self._calls.retries(self._deadline)
        while True:
            try:
                return await self._scope()
            except Retriable as failure:
                if not await retries.pause(failure.retry_after):
                    raise failure.as_timeout("no group reported the user's prefixes") from None

    def _abort(self) -> None:
        """Release what a failed attempt has left in the groups, in the background."""
        if self._involved and not self._calls.is_closed:
            self._calls.start_clean_up(partial(close_snapshot, self._calls, self._id, self._involved))
            self._id = self._calls.rng.randbytes(ID_BYTES)  # The close must not affect the next attempt.
            self._involved = []

    async def _scope(self) -> KeyRanges:
        """The ranges that the user may read, according to the first group that replies."""
        request = SnapshotRequest(Action.SCOPE, self._id, EVERY_KEY)
        failure = Retriable("the cluster has no group")
        async with aclosing(self._replies(dict.fromkeys(self._candidates(EVERY_KEY), request))) as replies:
            async for _, reply in replies:
                if isinstance(reply, SnapshotReply):
                    return reply.ranges
                failure = reply
        raise failure

    async def _attempt(self, ranges: KeyRanges) -> tuple[SnapshotPart, ...]:
        while True:
            started_at = self._calls.now()
            probes = await self._probe(ranges)
            probe_seconds = self._calls.now() - started_at
            if len(probes) == 1:
                (gid,) = probes
                parts = await self._open_alone(gid, ranges)
                if parts:
                    return parts
            wait = max(probe.wait_ms for probe in probes.values()) / 1000
            if not wait:
                return await self._open_behind_barriers(list(probes), ranges, probe_seconds)
            if self._calls.now() + wait >= self._deadline:
                reason = "other snapshots have used up the time for which a group may pause its writes"
                raise Retriable(reason, Rejection(reason, retry_after=wait))
            await asyncio.sleep(min(wait, self._options.max_wait_seconds))

    async def _probe(self, ranges: KeyRanges) -> dict[Gid, SnapshotReply]:
        """Return the replies of groups that together serve `ranges`. It does not wait for any other group."""
        router = self._calls.router
        request = SnapshotRequest(Action.PROBE, self._id, ranges)
        serving: dict[Gid, SnapshotReply] = {}
        coverage = Coverage(ranges)
        failure = Retriable(MIGRATING)
        async with aclosing(self._replies(dict.fromkeys(self._candidates(ranges), request))) as replies:
            async for gid, reply in replies:
                if isinstance(reply, Retriable):
                    failure = reply
                    if not isinstance(reply, _Rejected) and not reply.retry_after:
                        self._find_previous_owners(gid, ranges)
                    continue
                for peer, addresses in reply.peers:
                    router.learn_addresses(peer, addresses)
                    self._peers.add(peer)
                if reply.ranges:
                    serving[gid] = reply
                    coverage.add(reply.ranges)
                    if coverage.is_complete:
                        return serving
                else:
                    self._find_previous_owners(gid, ranges)
        router.refresh()
        raise failure

    def _candidates(self, ranges: KeyRanges) -> list[Gid]:
        """The groups that may serve the ranges: their owners, the targets of redirects, and the peers."""
        router = self._calls.router
        gids = set(self._peers)
        assert router.config is not None
        for shard in router.config.shards(ranges.spans[0][0]):
            if ranges.overlaps(shard.start, shard.end):
                _, routed_gid = router.lookup(shard.start)
                gids |= {shard.gid, routed_gid}
        return sorted(gids - {NO_GROUP})

    def _find_previous_owners(self, gid: Gid, ranges: KeyRanges) -> None:
        """Look up the previous owners of a group's shards: if it is down or lags, they may still serve them."""
        router = self._calls.router
        assert router.config is not None
        shards = router.config.shards(ranges.spans[0][0])
        router.search(gid, {each.id for each in shards if ranges.overlaps(each.start, each.end)})

    async def _open_alone(self, gid: Gid, ranges: KeyRanges) -> tuple[SnapshotPart, ...]:
        """Open the snapshot without a barrier. Returns nothing if a prepared transaction prevents that."""
        self._involved = [gid]
        try:
            reply = await self._request(gid, SnapshotRequest(Action.OPEN, self._id, ranges))
        except _Rejected as rejected:
            if rejected.outcome is not Outcome.PREPARED:
                raise
            self._involved = []
            return ()
        if reply.ranges != ranges:
            raise Retriable(MIGRATING)
        return (SnapshotPart(gid, reply.index, ranges),)

    async def _open_behind_barriers(
        self, gids: list[Gid], ranges: KeyRanges, probe_seconds: float
    ) -> tuple[SnapshotPart, ...]:
        hold = self._hold_factor * (self._options.min_hold_seconds + self._options.hold_rtts * probe_seconds)
        barrier = SnapshotRequest(Action.BARRIER, self._id, ranges, hold_ms=min(ceil(hold * 1000), MAX_U32))
        self._involved = gids
        try:
            reports = await self._request_all(dict.fromkeys(gids, barrier))
            if not cover_exactly((report.ranges for report in reports.values()), ranges):
                raise Retriable(MIGRATING)
            opened = await self._release(reports)
        except _Rejected as rejected:
            if rejected.outcome is Outcome.RELEASED:
                self._hold_factor *= 2
            raise
        return tuple(SnapshotPart(gid, opened[gid].index, reports[gid].ranges) for gid in sorted(gids))

    async def _release(self, reports: Mapping[Gid, SnapshotReply]) -> dict[Gid, SnapshotReply]:
        """Release the barriers and open the snapshot. Raises Retriable unless all were still standing."""
        return await self._request_all(
            {gid: SnapshotRequest(Action.OPEN, self._id, barrier=each.index) for gid, each in reports.items()}
        )

    # ---- Requests

    async def _request_all(self, requests: Mapping[Gid, SnapshotRequest]) -> dict[Gid, SnapshotReply]:
        """Send the requests in parallel, and raise the first failure as soon as it arrives."""
        found = {}
        async with aclosing(self._replies(requests)) as replies:
            async for gid, reply in replies:
                if isinstance(reply, Retriable):
                    raise reply
                found[gid] = reply
        return found

    async def _replies(
        self, requests: Mapping[Gid, SnapshotRequest]
    ) -> AsyncGenerator[tuple[Gid, SnapshotReply | Retriable]]:
        """Send the requests in parallel, and yield the replies as they arrive. Raises ShardKVError."""
        self._calls.check_open()
        pending = {gid: self._calls.spawn(self._request(gid, request)) for gid, request in requests.items()}
        while pending:
            await asyncio.wait(pending.values(), return_when=asyncio.FIRST_COMPLETED)
            for gid in [gid for gid, task in pending.items() if task.done()]:
                self._calls.check_open()
                try:
                    reply = pending.pop(gid).result()
                except Retriable as error:
                    reply = error
                yield gid, reply

    async def _request(self, gid: Gid, request: SnapshotRequest) -> SnapshotReply:
        """Return a successful reply. Raises Retriable or ShardKVError."""
        body = await self._calls.call_leader(gid, CONTROL_METHOD, request.pack(), self._deadline)
        try:
            reply = SnapshotReply.unpack(body)
        except MalformedFrame as error:
            raise Retriable(f"group {gid}: {error}") from None
        if reply.outcome is Outcome.OK:
            return reply
        if reply.outcome is Outcome.RESTORING:
            raise error_for_status(Status.RESTORING)
        raise _Rejected(gid, reply.outcome)


async def close_snapshot(calls: GroupCalls, id: bytes, gids: Iterable[Gid]) -> bool:
    """Release a snapshot's barriers and views, and return False if they are another user's.

    In a group that does not reply, they time out by themselves.
    """
    payload = SnapshotRequest(Action.CLOSE, id).pack()
    deadline = calls.now() + calls.options.close_seconds

    async def close(gid: Gid) -> bool:
        with suppress(Retriable, ShardKVError, MalformedFrame):
            reply = SnapshotReply.unpack(await calls.call_leader(gid, CONTROL_METHOD, payload, deadline))
            return reply.outcome is not Outcome.NOT_OWNER
        return True

    return all(await asyncio.gather(*map(close, gids)))
