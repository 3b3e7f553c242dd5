"""The interface of the live view: the cluster and its heat map as JSON, for any number of viewers.

The data is cached, so the cluster gets at most two rounds of status requests per second, however many browsers
show it. The caller must have checked each login that it passes.
"""

import asyncio
import logging
from bisect import bisect_right
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from math import inf
from typing import Any

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import AccessDenied, BadQuery, ControllerUnavailable
from shardkv.shardctrler.queries.visibility import ALL_KEYS, KeyVisibility
from shardkv.wire.security.auth import Login
from shardkv.wire.security.secret_rotation import RETRY_SECONDS
from shardkv.wire.util.steps import Steps, run_in_steps
from shardkv_ops.observe.collecting.controller_view import ShardCounters
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.live.document import encode_steps, filter_steps, key_text, page_steps, shard_rows
from shardkv_ops.observe.live.history import History, HistoryOptions

log = logging.getLogger("shardkv.observe.live.view")

# An overview is cached for this long.
CACHE_SECONDS = 0.5
# That time suits this many replicas or listed shards. With more, it grows in proportion, as the cost does.
CACHE_REPLICAS, CACHE_SHARDS = 50, 2000
# A rejected login is retried for this long, because it may only need a new connection.
LOGIN_RETRY_SECONDS = 3.0
HISTORY = HistoryOptions()
HEAT_CACHE_SECONDS = 1.0  # The heat map is cached for this long, however many browsers show it.

# The argument says whether the overview needs the sizes of the shards.
FetchOverview = Callable[[bool], Awaitable[Overview]]
VisibilityOf = Callable[[Login | None], KeyVisibility]  # It returns the keys that a user may see.


class NoView(Exception):
    """The controllers do not reply, or have rejected the request. The message gives the reason."""


@dataclass
class _Sample:
    """An overview, and the page's JSON for each visibility that has requested it."""

    overview: Overview
    taken_at: float
    counters: ShardCounters | None = None
    bodies: dict[KeyVisibility, bytes] = field(default_factory=dict)

    def is_expired(self, now: float) -> bool:
        replicas = self.overview.replica_count
        shards = len(self.overview.config.by_id) if self.counters else 0
        return now - self.taken_at >= CACHE_SECONDS * max(1, replicas / CACHE_REPLICAS, shards / CACHE_SHARDS)


class LiveView:
    """The state of the cluster, and its recent load."""

    def __init__(
        self,
        cluster: str,
        fetch_overview: FetchOverview,
        visibility_of: VisibilityOf = lambda login: ALL_KEYS,
        fetch_counters: Callable[[Overview], Awaitable[ShardCounters]] | None = None,
    ) -> None:
        """`fetch_counters` gets the shards that a brief overview omits."""
        self._cluster, self._fetch_overview, self._visibility_of = cluster, fetch_overview, visibility_of
        self._history = History(HISTORY)
        self._fetch_counters = fetch_counters
        self._latest: _Sample | None = None
        self._with_counters: _Sample | None = None  # Only a cluster with many shards needs this second sample.
        self._fetch_lock = asyncio.Lock()
        # The key is `with_shards`. A summary does not wait while all shards are being listed.
        self._route_locks = {False: asyncio.Lock(), True: asyncio.Lock()}

    async def encode(self, login: Login | None, with_shards: bool) -> tuple[bytes, bool]:
        """The JSON for this user, and whether it shows an outage of the controllers. Raises NoView."""
        # Look this up before waiting, so that a user who is removed meanwhile does not see more.
        visibility = self._visibility_of(login)
        async with self._route_locks[with_shards]:  # Requests that arrive meanwhile share the result.
            try:
                sample = await (self._sample_with_shards() if with_shards else self._sample())
            except (ControllerUnavailable, AccessDenied) as error:
                raise NoView(str(error)) from error
            if visibility not in sample.bodies:
                sample.bodies[visibility] = await run_in_steps(self._encode(sample, visibility))
        return sample.bodies[visibility], bool(sample.overview.failure)

    async def _sample(self) -> _Sample:
        """The cached sample, or a new one. Raises ControllerUnavailable, AccessDenied."""
        clock = asyncio.get_running_loop().time
        async with self._fetch_lock:
            if self._latest is None or self._latest.is_expired(clock()):
                self._latest = _Sample(await self._fetch_with_retry(), clock())
                await run_in_steps(self._history.record_steps(self._latest.overview, clock()))
            return self._latest

    async def _sample_with_shards(self) -> _Sample:
        """Like `_sample`, but adds the counters of all shards if the overview lacks them."""
        clock = asyncio.get_running_loop().time
        if self._with_counters is None or self._with_counters.is_expired(clock()):
            self._with_counters = None
            sample = await self._sample()
            if not sample.overview.is_brief or self._fetch_counters is None or sample.overview.failure:
                return sample
            counters = await self._fetch_counters(sample.overview)
            self._with_counters = _Sample(sample.overview, clock(), counters)
        return self._with_counters

    def _encode(self, sample: _Sample, visibility: KeyVisibility) -> Steps[bytes]:
        loads = yield from self._history.load_steps(sample.overview)
        overview, loads = yield from filter_steps(sample.overview, loads, visibility)
        history = self._history.points(visibility)
        document = yield from page_steps(self._cluster, overview, sample.taken_at, loads, history, visibility)
        if sample.counters is not None:
            document["shards"] = shard_rows(overview.config, sample.counters, document["moves"], visibility)
        if overview.failure:
            document["error"] = str(overview.failure)
        return (yield from encode_steps(document))

    async def _fetch_with_retry(self) -> Overview:
        """Fetch an overview, retrying a rejected login briefly. Raises ControllerUnavailable, AccessDenied."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + LOGIN_RETRY_SECONDS
        while True:
            try:
                return await self._fetch_overview(True)
            except AccessDenied:
                # After a rotation of the cluster secret, old connections are rejected until they are replaced.
                if loop.time() >= deadline:
                    raise
            await asyncio.sleep(RETRY_SECONDS)

    async def sample_forever(self) -> None:
        """Record the load while no browser does, so that the charts have a history when the page opens."""
        loop = asyncio.get_running_loop()
        while True:
            delay = self._history.seconds_until_sample(loop.time())
            if delay > 0:
                await asyncio.sleep(delay)
                continue
            try:
                async with self._fetch_lock:
                    self._latest = self._with_counters = None  # No browser needs them, and they may be large.
                    overview = await self._fetch_overview(False)
                    await run_in_steps(self._history.record_steps(overview, loop.time()))
                continue
            except (ControllerUnavailable, AccessDenied) as error:
                log.debug("the history of the web page has a gap: %s", error)
            except Exception:
                log.exception("cannot sample the load for the web page")
            await asyncio.sleep(HISTORY.idle_interval_seconds)


class HeatView:
    """The heat map of the load, by key range and time."""

    def __init__(
        self, fetch: Callable[[], Awaitable[pb.HeatReply]], visibility_of: VisibilityOf = lambda login: ALL_KEYS
    ) -> None:
        self._fetch, self._visibility_of = fetch, visibility_of
        self._lock = asyncio.Lock()  # Requests that arrive during a fetch share its result.
        self._cached, self._cached_at = pb.HeatReply(), -inf

    async def document(self, login: Login | None) -> dict[str, Any]:
        """The JSON document for this user. Raises NoView."""
        clock, visibility = asyncio.get_running_loop().time, self._visibility_of(login)
        async with self._lock:
            if clock() - self._cached_at >= HEAT_CACHE_SECONDS:
                try:
                    self._cached = await self._fetch()
                except (ControllerUnavailable, AccessDenied, BadQuery) as error:
                    raise NoView(str(error)) from error
                self._cached_at = clock()
        return heat_json(self._cached, visibility)


def heat_json(heat: pb.HeatReply, visibility: KeyVisibility = ALL_KEYS) -> dict[str, Any]:
    """Build the JSON document of the heat map, reduced to what a user may see."""
    rows, works = visibility.redact_heat(heat.rows, [column.work for column in heat.columns], heat.public_rows)
    return {
        "rows": list(map(key_text, rows)),
        "columns": [
            {
                "at_ms": column.at_ms,
                "work": [round(item, 1) for item in work],
                "unknown_rows": sorted({bisect_right(rows, heat.rows[row]) - 1 for row in column.unknown_rows}),
            }
            for column, work in zip(heat.columns, works, strict=True)
        ],
    }
