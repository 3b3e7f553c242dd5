"""The client side of `history`: a k-way merge of all groups' change logs, by version.

A change stays in the log of the group that made it, so every group is read. Versions ascend within each log,
and those of one key ascend across migrations. The merge therefore yields each key's changes in order, while it
holds only one page per group.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Coroutine
from dataclasses import dataclass, field
from datetime import UTC, datetime
from math import isfinite
from typing import Any, Generic, TypeVar

from shardkv.client.errors import BadRequest, ChangesLost, PermissionDenied, Unavailable
from shardkv.client.generics import KeyT, ValueT
from shardkv.client.snapshots.calls import GroupCalls, Retriable, SnapshotsUnsupported
from shardkv.shardctrler.client import AccessDenied, BadQuery, ControllerClient, ControllerUnavailable
from shardkv.shardctrler.shard_map import Gid
from shardkv.wire.kv.history import NOT_COVERED, HistoryPage, HistoryRequest, LoggedChange
from shardkv.wire.kv.watches import UNKNOWN_PREVIOUS, Span, unpack_previous
from shardkv.wire.upgrades import NO_VERSIONS_REASON

LAST_ENTRY = (1 << 64) - 1  # The page after this entry is empty.
MAX_SKEW_SECONDS = 60  # A time that is further ahead of this machine's clock is taken for a mistake.

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class PastChange(Generic[KeyT, ValueT]):
    """A write or deletion of a key, as `history` lists it."""

    key: KeyT
    """The key that has changed."""
    time: datetime
    """When it changed, in UTC, by the clock of its group's leader."""
    version: int
    """The version that the change gave the key. A deletion has a version too."""
    value: ValueT | None
    """The new value, or None if the key was deleted or has expired."""
    previous: ValueT | None
    """The value before the change, or None if the key was absent."""
    is_previous_known: bool = True
    """False if the log lacks `previous`, because one request replaced more than 16 MiB of values."""


def to_wall_ms(since: datetime | float, name: str = "since") -> int:
    """Convert a datetime or a Unix time in seconds. Raises TypeError or ValueError."""
    if isinstance(since, bool) or not isinstance(since, datetime | int | float):
        raise TypeError(f"`{name}` must be a datetime or a Unix time in seconds, not {since!r}")
    seconds = since.timestamp() if isinstance(since, datetime) else since
    if not isfinite(seconds) or seconds > datetime(9999, 1, 1, tzinfo=UTC).timestamp():
        raise ValueError(f"`{name}` must be a Unix time in seconds before the year 9999, not {since!r}")
    return max(0, int(seconds * 1000))


def describe_future(subject: str, seconds: float, now: float) -> str:
    """Say how a time in the future was read. `subject` names the argument, and the others are Unix times."""
    read, current = (f"{datetime.fromtimestamp(each, UTC):%Y-%m-%d %H:%M:%S} UTC" for each in (seconds, now))
    return f"{subject} was read as {read}, which is in the future: this machine's clock shows {current}"


@dataclass(slots=True)
class _GroupLog:
    """The position of a listing in one group's log."""

    gid: Gid
    request: HistoryRequest | None  # The request for the next page, or None after the last one.
    changes: deque[LoggedChange] = field(default_factory=deque)


class HistoryPager:
    """The state of one listing. Its coroutines run on the clerk's event loop."""

    def __init__(self, span: Span, since: datetime | float, allows_gaps: bool) -> None:
        self._span, self._since_ms, self._allows_gaps = span, to_wall_ms(since), allows_gaps
        self._logs: list[_GroupLog] | None = None

    @property
    def is_done(self) -> bool:
        return self._logs == []

    async def next_page(
        self, controller: ControllerClient, calls: GroupCalls, timeout: float
    ) -> list[PastChange]:
        """Return the next changes, which may be none. Raises ShardKVError."""
        deadline = calls.now() + timeout
        if self._logs is None:
            self._logs = await self._find_logs(controller, calls, deadline)
        await _gather(calls, [self._read(calls, log, deadline) for log in self._logs if not log.changes])
        found = list[PastChange]()
        while True:
            self._logs = [log for log in self._logs if log.changes or log.request is not None]
            if not self._logs or not all(log.changes for log in self._logs):
                return found
            first = min(self._logs, key=lambda log: log.changes[0].version)
            found.append(self._to_change(first.gid, first.changes.popleft()))

    def _on_page(self, gid: Gid, page: HistoryPage) -> None:
        """A subclass may inspect each page here, before its changes are converted."""

    def _to_change(self, gid: Gid, logged: LoggedChange) -> PastChange:
        """Convert a change from the log of this group."""
        version, wall_ms, key, value, previous, _ = logged
        is_known = previous != UNKNOWN_PREVIOUS
        return PastChange(key, _time(wall_ms), version, value, unpack_previous(previous), is_known)

    async def _find_logs(
        self, controller: ControllerClient, calls: GroupCalls, deadline: float
    ) -> list[_GroupLog]:
        """The logs of all groups, by the latest shard map. The clerk's cached map may lack a group."""
        try:
            config = await controller.query(None, deadline - calls.now(), is_firm=True)
        except AccessDenied as error:
            raise PermissionDenied(str(error)) from None
        except (BadQuery, ControllerUnavailable) as error:
            raise Unavailable(f"the shard map was not loaded: {error}") from None
        if not config.groups:
            raise Unavailable("the history was not read, because the cluster has no groups")
        for group in config.groups.values():
            calls.router.learn_addresses(group.gid, group.addresses)
        joins = [(group.gid, group.joined) for group in config.groups.values()]
        request = HistoryRequest(self._span, self._since_ms, config.num, joins)
        # A group keeps its log when it joins again, as all do in `rebuild-map`. Any page has its first join.
        empty = request._replace(after=LAST_ENTRY, through=LAST_ENTRY).pack()
        pages = await _gather(calls, [_call(calls, gid, empty, deadline) for gid in config.groups])
        firsts = zip(config.groups, [HistoryPage.unpack(page).first_join for page in pages], strict=True)
        request = request._replace(joins=joins + [(gid, first) for gid, first in firsts if first])
        return [_GroupLog(gid, request) for gid in config.groups]

    async def _read(self, calls: GroupCalls, log: _GroupLog, deadline: float) -> None:
        """Read the next page of a group's log."""
        request = log.request
        assert request is not None
        page = HistoryPage.unpack(await _call(calls, log.gid, request.pack(), deadline))
        has_gap = page.is_trimmed or (not request.through and page.covered_from_ms > self._since_ms)
        if has_gap and not self._allows_gaps:
            raise ChangesLost(_describe_gap(log.gid, page))
        self._on_page(log.gid, page)
        log.changes.extend(page.changes)
        is_last = page.upto >= page.through
        log.request = None if is_last else request._replace(after=page.upto, through=page.through)


async def _gather(calls: GroupCalls, work: list[Coroutine[Any, Any, T]]) -> list[T]:
    """Run the coroutines concurrently. The first failure cancels the others."""
    tasks = [calls.spawn(each) for each in work]
    try:
        return await asyncio.gather(*tasks)
    except asyncio.CancelledError:
        calls.check_open()
        raise
    finally:
        for task in tasks:
            task.cancel()


async def _call(calls: GroupCalls, gid: Gid, payload: bytes, deadline: float) -> bytes:
    retries = calls.retries(deadline)
    while True:
        try:
            return await calls.call_leader(gid, "kv.history", payload, deadline)
        except SnapshotsUnsupported:  # `GroupCalls` raises this for any call that the server does not know.
            raise BadRequest(f"group {gid} has no history: {NO_VERSIONS_REASON}") from None
        except Retriable as error:
            if not await retries.pause(error.retry_after):
                raise error.as_timeout("the history was not read") from None


def _time(wall_ms: int) -> datetime:
    return datetime.fromtimestamp(wall_ms / 1000, UTC)


def _describe_gap(gid: Gid, page: HistoryPage) -> str:
    if page.is_trimmed:
        return f"the history is incomplete: group {gid} has trimmed its change log during the listing"
    if page.covered_from_ms == NOT_COVERED:
        return (
            f"the history is incomplete: group {gid} does not retain the changes of all these keys "
            "(`shardkv admin retain` shows the retained prefixes)"
        )
    return (
        f"the history is incomplete: the change log of group {gid} covers these keys only from "
        f"{_time(page.covered_from_ms).isoformat(timespec='milliseconds')} on"
    )
