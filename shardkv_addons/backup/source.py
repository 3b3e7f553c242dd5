"""Reads a group's data for a backup from any reachable replica: a view (storage snapshot) and the later log."""

import asyncio
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from random import Random
from statistics import median_high
from typing import NamedTuple

from google.protobuf.message import DecodeError

from shardkv import shardkv_pb2 as pb
from shardkv.raft import SnapshotMeta
from shardkv.shardctrler.client import AccessDenied, ControllerClient
from shardkv.state import layout
from shardkv.wire.calls import WITHOUT_SIZES, Code, ConnectionBroken, Unreachable
from shardkv.wire.kv import frames
from shardkv.wire.kv.packed_pairs import PackedPairs
from shardkv.wire.rpc.attempts import attempt
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.retries import CallResult
from shardkv.wire.rpc.status import fetch_status
from shardkv.wire.util.limits import TokenBucket
from shardkv.wire.util.polling import Polls
from shardkv.wire.util.tasks import cancel_and_wait
from shardkv_addons.backup.manifest import BackupError
from shardkv_ops.observe.collecting.consistency_check import (
    CheckNotStarted,
    StartedCheck,
    release_check,
    start_check,
)

# The stall timeout of one call.
CALL_TIMEOUT_SECONDS = 10.0
CLOCK_TIMEOUT_SECONDS = 2.0  # The timeout for reading a clock. A later reply would be useless.
MAX_INDEX = (1 << 63) - 1  # This index is above the end of every log.
OPEN_TIMEOUT_SECONDS = 30.0  # The replicas of a group are retried for this long to open a view.
LEADER_WAIT_SECONDS = 5.0  # A read of the log is retried for this long while its group elects a leader.
RETRY_SECONDS = 0.1
# RTTs are compared in steps of this size. They matter because each page takes one round trip.
RTT_STEP_SECONDS = 0.002
PAGE_RETRIES = 10  # The request for one page is retried this many times.
KEEP_OPEN_SECONDS = 30.0  # This must be well below `server/state_views.py::ViewOptions.idle_seconds`.


class SourceLost(BackupError, kind="SourceLost"):
    """The replica or its view is gone: start again with another replica."""

    def __init__(self, *args: object, lacks_leader: bool = False) -> None:
        super().__init__(*args)
        self.lacks_leader = lacks_leader  # The source runs, but no leader has confirmed its read barrier.


class CallLost(SourceLost, kind="CallLost"):
    """A request or its reply was lost. The view may still exist."""


class Compacted(BackupError, kind="Compacted"):
    """The requested entries are compacted: the log begins after `base_index`."""

    def __init__(self, base_index: int, after: int) -> None:
        super().__init__(f"the log begins after entry {base_index}, but the entries after {after} are needed")
        self.base_index = base_index


class MaybeCompacted(Compacted, kind="MaybeCompacted"):
    """The replicas that reply have compacted the requested entries, but another member may still have them."""

    def __init__(self, base_index: int, after: int, silent: Sequence[str]) -> None:
        super().__init__(base_index, after)
        self.silent = silent  # The addresses of the members that cannot be read.


async def read_clocks(dialer: Dialer, addresses: Sequence[str]) -> list[pb.LogReply]:
    """Read the clocks of all reachable replicas of a group at once. Raises AccessDenied."""
    request = pb.LogRequest(after=MAX_INDEX).SerializeToString()
    deadline = asyncio.get_running_loop().time() + CLOCK_TIMEOUT_SECONDS

    async def read(address: str) -> pb.LogReply | None:
        try:
            body = await call_replica(dialer, address, "kv.log", request, deadline=deadline, replicas=addresses)
            return pb.LogReply.FromString(body)
        except SourceLost, DecodeError:
            return None

    return [each for each in await asyncio.gather(*map(read, addresses)) if each and each.now_ms]


async def wall_clocks(dialer: Dialer, addresses: Sequence[str]) -> list[int]:
    """Read the wall clocks of a group's reachable replicas, in ms. Raises AccessDenied."""
    return [reply.now_ms for reply in await read_clocks(dialer, addresses)]


async def read_cluster_time(controller: ControllerClient, dialer: Dialer) -> int:
    """The median of the times at the replicas of all groups, in ms. This machine's clock has no part in it.

    Raises SourceLost, AccessDenied, ControllerUnavailable.
    """
    config = await controller.query(None, CALL_TIMEOUT_SECONDS)
    by_group = await asyncio.gather(*(wall_clocks(dialer, group.addresses) for group in config.groups.values()))
    times_ms = [time_ms for of_group in by_group for time_ms in of_group]
    if not times_ms:
        raise SourceLost("no replica has replied with its time: check the cluster with `shardkv status`")
    return median_high(times_ms)


class Throttle:
    """A rate limiter for the bytes per second of all tasks that share it. A rate of 0 means no limit."""

    def __init__(self, bytes_per_second: float) -> None:
        self._bucket = TokenBucket(bytes_per_second, 0, 0.0) if bytes_per_second > 0 else None

    async def take(self, count: int) -> None:
        if self._bucket is not None:
            now = asyncio.get_running_loop().time()
            delay = self._bucket.wait(now)
            self._bucket.take(count, now)
            if delay:
                await asyncio.sleep(delay)


async def call_replica(
    dialer: Dialer,
    address: str,
    method: str,
    payload: bytes,
    timeout: float = CALL_TIMEOUT_SECONDS,
    deadline: float = inf,
    replicas: Sequence[str] = (),
) -> bytes:
    """Make an `attempt` at a replica, and return the body of its reply. Raises SourceLost, AccessDenied.

    The call must be safe to repeat: it is sent once more if its connection breaks, as after a revocation.
    Repeating the opening of a view may leave an unused one, which the replica closes after its idle timeout.
    """
    send = partial(attempt, dialer, address, method, payload, timeout, deadline=deadline, replicas=replicas)
    try:
        try:
            reply = await send()
        except ConnectionBroken:
            reply = await send()
    except Unreachable as error:
        raise CallLost(str(error)) from None
    result = CallResult.of(address, reply)
    if result.error is not None:
        raise CallLost(result.detail)
    if result.code is Code.DENIED:
        raise AccessDenied(result.text)
    if result.code is not Code.OK:
        message = f"{address}: {result.code.name} {result.text}".strip()
        raise SourceLost(message, lacks_leader=result.code is Code.NOT_LEADER)
    return result.body


def sort_by_rtt(dialer: Dialer, addresses: Sequence[str]) -> list[str]:
    """Sort replicas by RTT. Replicas at about the same distance keep their order.

    Those without a connection come last, because each call to a dead or frozen machine takes seconds.
    """
    rtt = dialer.rtt
    return sorted(
        addresses, key=lambda address: (not dialer.is_connected(address), rtt(address) // RTT_STEP_SECONDS)
    )


class Metadata(NamedTuple):
    """The records of a group at one entry that include its shard descriptors (`layout.ALL_METADATA`)."""

    pairs: dict[bytes, bytes]
    applied: SnapshotMeta


class GroupView:
    """A snapshot of one replica's data at one entry, at which the other members run a consistency check."""

    def __init__(
        self,
        dialer: Dialer,
        address: str,
        first: pb.ViewReply,
        check: StartedCheck,
        candidates: Sequence[str] = (),
    ) -> None:
        """`candidates` are the members that may take over from the one at `address`."""
        self.address, self.check = address, check
        self.sources = {address}  # All replicas that have sent pages.
        self.id, self.index, self.term = first.id, first.applied_index, first.applied_term
        self.incarnation = first.incarnation
        self._dialer, self._first, self._candidates = dialer, first, candidates
        self._cursor = b""  # `pages` has yielded the pairs below this key.
        self._next_page: asyncio.Task[pb.ViewReply] | None = None

    async def pages(self) -> AsyncIterator[PackedPairs]:
        """All pairs in key order, page by page, or after `fail_over` the remaining ones. Raises SourceLost."""
        reply = self._first
        while True:
            pairs = PackedPairs(reply.page)
            self._cursor = pairs.cursor
            if pairs.is_finished:
                yield pairs
                return
            # The replica reads the next page while the caller works on this one.
            self._next_page = asyncio.create_task(self._page(self._cursor))
            await asyncio.sleep(0)  # This lets the task send its request.
            yield pairs
            reply = await self._next_page

    async def fail_over(self) -> None:
        """Open the same view again, at any replica that still has it. Raises SourceLost."""
        self.address, self._first = await _open_at_any(self._dialer, self.check, self._candidates, self._cursor)
        self.id = self._first.id
        self.sources.add(self.address)

    async def keep_open(self) -> None:
        """Keep the view at all members, until this task is cancelled. Raises AccessDenied."""
        while True:
            cursor = self._cursor
            await asyncio.sleep(KEEP_OPEN_SECONDS)
            await _poll_check(self._dialer, self.check, self.check.members)
            if cursor == self._cursor:  # The copy is waiting, so the source would close the view as idle.
                with suppress(SourceLost):  # The copy finds that out by itself.
                    await self._page(cursor)

    async def later_metadata(self) -> Metadata:
        """Read the group's current metadata from the same replica. Raises SourceLost.

        It takes a view of its own, because a jump in this one would end its read-ahead (`storage/tables.py`).
        """
        start, end = layout.ALL_METADATA
        reply = await self._request(pb.ViewRequest(cursor=start))
        later = GroupView(self._dialer, self.address, reply, self.check)
        found: dict[bytes, bytes] = {}
        try:
            while True:
                finished, cursor, pairs = frames.unpack_page(reply.page)
                found |= {key: value for key, value in pairs if key < end}
                if finished or cursor >= end:
                    return Metadata(found, SnapshotMeta(later.index, later.term))
                reply = await later._page(cursor)
        finally:
            await later.close()

    async def _page(self, cursor: bytes) -> pb.ViewReply:
        """Read one page. Raises SourceLost."""
        reply = await self._request(pb.ViewRequest(id=self.id, cursor=cursor))
        if (reply.applied_index, reply.applied_term) != (self.index, self.term):
            raise SourceLost(f"{self.address} has restarted, so its view is gone")
        return reply

    async def _request(self, request: pb.ViewRequest) -> pb.ViewReply:
        """Call the source, with retries, because a view survives a lost connection. Raises SourceLost."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + CALL_TIMEOUT_SECONDS  # A call that has stalled is not repeated.
        for _ in range(PAGE_RETRIES):
            try:
                return await _request_view(self._dialer, self.address, request)
            except CallLost:
                if loop.time() >= deadline:
                    raise
            await asyncio.sleep(RETRY_SECONDS)
        return await _request_view(self._dialer, self.address, request)

    async def close(self) -> None:
        """Close the view. A replica that does not get the call closes it later by itself."""
        await cancel_and_wait(self._next_page)
        try:
            await _request_view(self._dialer, self.address, pb.ViewRequest(id=self.id, close=True))
        except BackupError:
            pass

    async def release(self) -> None:
        """Close the view, and end its check at all members."""
        await self.close()
        await release_check(self._dialer, self.check.members, self.check.id)


async def _request_view(dialer: Dialer, address: str, request: pb.ViewRequest) -> pb.ViewReply:
    try:
        return pb.ViewReply.FromString(
            await call_replica(dialer, address, "kv.view", request.SerializeToString())
        )
    except DecodeError as error:
        raise SourceLost(f"{address}: {error}") from None


async def open_view(
    dialer: Dialer, addresses: Sequence[str], rng: Random, excluded: Collection[str] = ()
) -> GroupView:
    """Start a consistency check, and open a view at its entry, at a near replica that is not in `excluded`.

    Raises SourceLost, AccessDenied.
    """
    # Connect to the followers meanwhile, or `sort_by_rtt` would know only the leader, and choose it.
    connecting = asyncio.create_task(read_clocks(dialer, addresses))
    try:
        check = await start_check(dialer, addresses)
    except CheckNotStarted as error:
        raise SourceLost(f"no leader among {', '.join(addresses)} could begin a view: {error}") from None
    finally:
        await cancel_and_wait(connecting)
    candidates = [address for address in check.members if address not in excluded]
    # The leader comes last, because it serves the clients, and is already computing its digests.
    candidates = sorted(rng.sample(candidates, len(candidates)), key=lambda address: address == check.leader)
    try:
        address, first = await _open_at_any(dialer, check, candidates, b"")
    except SourceLost:
        await release_check(dialer, check.members, check.id)
        raise
    return GroupView(dialer, address, first, check, candidates)


async def _open_at_any(
    dialer: Dialer, check: StartedCheck, candidates: Sequence[str], cursor: bytes
) -> tuple[str, pb.ViewReply]:
    """Open a check's view at a near replica. Returns that, and the page at `cursor`. Raises SourceLost."""
    request = pb.ViewRequest(check=check.id, cursor=cursor)
    reason = "every replica that replies has a problem"
    async for _ in Polls(OPEN_TIMEOUT_SECONDS, RETRY_SECONDS):
        for address in sort_by_rtt(dialer, candidates):
            try:
                return address, await _request_view(dialer, address, request)
            except SourceLost as error:
                reason = str(error)
        replies = await _poll_check(dialer, check, candidates)
        # A replica that lags, or replays its log after a restart, gets the view once it reaches the entry.
        lost = [reply for reply in replies if reply.state == pb.GONE and reply.applied_index >= check.index]
        if len(lost) == len(candidates):
            break
    raise SourceLost(f"no replica of {', '.join(check.members)} can open a view: {reason}")


async def _poll_check(dialer: Dialer, check: StartedCheck, addresses: Sequence[str]) -> list[pb.CheckReply]:
    """The state of a check at those replicas that reply. The request restarts its idle timeout."""
    request = pb.CheckRequest(id=check.id).SerializeToString()

    async def poll(address: str) -> pb.CheckReply | None:
        try:
            return pb.CheckReply.FromString(await call_replica(dialer, address, "kv.check", request))
        except SourceLost, DecodeError:
            return None

    return [reply for reply in await asyncio.gather(*map(poll, addresses)) if reply is not None]


async def read_log(
    dialer: Dialer, addresses: Sequence[str], after: int, wait: float, barrier: bool = False
) -> pb.LogReply:
    """Read the entries that a group has applied after an index, from any replica that has them.

    This waits for an election, unless too few replicas reply to hold one. Raises BackupError, and Compacted
    if the replicas that reply lack the entries. That is a MaybeCompacted unless every member has replied.
    """
    async for _ in Polls(LEADER_WAIT_SECONDS, RETRY_SECONDS):
        try:
            return await _read_log_once(dialer, addresses, after, wait, barrier)
        except SourceLost as error:
            if not error.lacks_leader:
                raise
            last_error = error
    raise last_error


async def _read_log_once(
    dialer: Dialer, addresses: Sequence[str], after: int, wait: float, barrier: bool
) -> pb.LogReply:
    """Try each replica once. Raises like `read_log`, with `lacks_leader` if that holds for a majority."""
    request = pb.LogRequest(after=after, wait_ms=int(wait * 1000), barrier=barrier).SerializeToString()
    reason = "no replica is known"
    leaderless_replicas = 0
    bases: dict[str, int] = {}  # The logs of the replicas that have compacted the entries begin after these.
    # A replica that is slow to connect may have the only log with these entries, so it must not be skipped.
    skippable = addresses if after == MAX_INDEX else ()
    for address in sort_by_rtt(dialer, addresses):
        try:
            reply = pb.LogReply.FromString(
                await call_replica(
                    dialer, address, "kv.log", request, CALL_TIMEOUT_SECONDS + wait, replicas=skippable
                )
            )
        except (SourceLost, DecodeError) as error:
            reason = str(error)
            if isinstance(error, SourceLost) and error.lacks_leader:
                leaderless_replicas += 1
            continue
        if reply.base_index <= after:
            return reply
        bases[address] = reply.base_index
    if not bases:
        raise SourceLost(reason, lacks_leader=leaderless_replicas > len(addresses) / 2)
    silent = [address for address in addresses if address not in bases]
    # The addresses may include former members, which will never reply.
    if silent and (status := await fetch_status(dialer, min(bases), "kv.status", payload=WITHOUT_SIZES)):
        silent = [address for _, address in status.members.everyone() if address in silent]
    base_index = min(bases.values())  # Report the replica with the longest log.
    if silent:
        raise MaybeCompacted(base_index, after, silent)
    raise Compacted(base_index, after)
