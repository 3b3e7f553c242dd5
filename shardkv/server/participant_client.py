"""The client with which a leader queries and resolves participants of two-phase commit, in any group.

It sends the requests that the transaction's clerk would send. Requests for one group share frames, and so log
entries, even if they belong to different transactions.
"""

import asyncio
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

from shardkv.raft import Replica
from shardkv.server.cluster_time.service import ClusterTime
from shardkv.server.peers import CALL_SECONDS, PeerClient
from shardkv.server.writes.large_writes import LARGE_FRAME_BYTES
from shardkv.shardctrler.client import AccessDenied, BadQuery, ControllerClient, ControllerUnavailable
from shardkv.shardctrler.locating.previous_owners import PreviousOwners
from shardkv.shardctrler.locating.shard_search import ShardSearch, with_voters
from shardkv.shardctrler.queries.shared_map import SharedMap
from shardkv.shardctrler.shard_map import Config, Gid, Shard, ShardId
from shardkv.state import commands
from shardkv.wire.kv import frames
from shardkv.wire.kv.causality import pack_seen_time, pop_log_time
from shardkv.wire.kv.frames import SETTLE, WRITE, SectionReply, SectionStatus, Status, version_for
from shardkv.wire.kv.transactions import (
    ParticipantStatus,
    ResolveAction,
    pack_resolve,
    unpack_participant_reply,
)
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.status import ReplicaStatus
from shardkv.wire.util.backoff import next_delay, with_jitter

# After this many rejected or failed calls, a query is given up, so that other participants get their turn.
MAX_ATTEMPTS = 5
BACKOFF_SECONDS = (0.01, 0.5)  # The first and the maximum delay between the attempts.
SOURCE_ATTEMPTS = 2  # The first attempt at the source of a migration may reach a follower.


class Request(NamedTuple):
    """An action for a participant, at the shard that holds `key`."""

    session: bytes
    number: int
    issued_ms: int
    key: bytes
    action: ResolveAction


Routed = tuple[ShardId, Request]
Route = tuple[Gid, tuple[str, ...]]  # A group and its addresses.


@dataclass(slots=True)
class Replies:
    """The result of some queries. Those that have failed have no status."""

    statuses: dict[Request, tuple[ParticipantStatus, bytes]] = field(default_factory=dict)  # With its details.
    unreachable: set[Gid] = field(default_factory=set)  # The last call to each of these groups has failed.
    reason: str = ""  # Why the last failed attempt has failed.


@dataclass(slots=True)
class _Search:
    """The search for one shard of the map."""

    rounds: ShardSearch
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)  # One round serves all queries that wait for it.
    # The shards with its keys that groups have reported to serve, each with the addresses of its group.
    found: dict[Shard, tuple[str, ...]] = field(default_factory=dict)

    def holders_of(self, key: bytes) -> list[tuple[Shard, tuple[str, ...]]]:
        """There may be several, because a replica that lags reports a shard that has moved on."""
        return [(shard, addresses) for shard, addresses in self.found.items() if shard.contains(key)]


class ParticipantClient:
    """Routes requests by a cached shard map. Its methods raise RaftError and MalformedFrame."""

    def __init__(
        self,
        gid: Gid,
        replica: Replica,
        controller: ControllerClient,
        dialer: Dialer,
        rng: Random,
        time: ClusterTime,
    ) -> None:
        self._gid, self._replica, self._time = gid, replica, time
        self._controller, self._dialer, self._rng = controller, dialer, rng
        self._peers = PeerClient(dialer, rng, controller)
        self._map = SharedMap()
        self._previous_owners = PreviousOwners(controller)
        self._searches: dict[Shard, _Search] = {}

    async def propose(self, requests: Iterable[Routed]) -> None:
        """Apply requests to shards of this group. A shard that it no longer serves ignores them."""
        for batch in _batches(requests):
            await self._call((self._gid, ()), batch)

    async def query(self, requests: Iterable[Request], skipped: Collection[Gid] = ()) -> Replies:
        """Send each query to the group that serves its key, unless that is one of the `skipped` groups."""
        replies = Replies()
        # Each pending request has the route to which its last reply has redirected it, if any.
        pending: dict[Request, Route | None] = dict.fromkeys(requests)
        backoff = BACKOFF_SECONDS[0]
        for failures in range(MAX_ATTEMPTS):
            if failures:
                await asyncio.sleep(with_jitter(backoff, self._rng))
                backoff = next_delay(backoff, BACKOFF_SECONDS)
            config = self._map.config
            if config is None or failures > 1:
                try:
                    config = await self._map.update(self._controller, CALL_SECONDS)
                except (ControllerUnavailable, AccessDenied, BadQuery) as error:
                    replies.reason = replies.reason or f"the shard map is unavailable: {error}"
                    break
            by_route = _by_route(config, pending)
            pending = {}
            for route, routed in by_route.items():
                gid, _ = route
                if gid not in skipped:
                    pending |= await self._query_group(route, routed, replies)
            if not pending:
                break
        return replies

    async def query_source(self, request: Request) -> ParticipantStatus | None:
        """Search for the group that serves the key of a failed query, and send the query there.

        A previous owner still serves the key if a later one has failed during the move, and so gives no
        redirect. A group that has not applied a split or a merge serves the key under another shard id.
        """
        config = self._map.config
        if config is None:
            return None
        shard = config.lookup(request.key)
        search = self._search_for(shard, config)
        async with search.lock:
            if not search.holders_of(request.key):
                await self._run_round(search, shard, config)
        for held, addresses in search.holders_of(request.key):
            for _ in range(SOURCE_ATTEMPTS):
                sections = await self._call((held.gid, addresses), [(held.id, request)])
                if sections and (found := _status_in(sections[0])):
                    return found[0]
            search.found.pop(held, None)
        return None

    def _search_for(self, shard: Shard, config: Config) -> _Search:
        if shard not in self._searches:
            self._previous_owners.drop_outdated(config)
            self._searches = {
                old: each for old, each in self._searches.items() if config.by_id.get(old.id) == old
            }
            self._searches[shard] = _Search(ShardSearch(self._dialer))
        return self._searches[shard]

    async def _run_round(self, search: _Search, shard: Shard, config: Config) -> None:
        def on_status(gid: Gid, address: str, status: ReplicaStatus) -> None:
            addresses = config.groups[gid].addresses if gid in config.groups else with_voters([address], status)
            for id, row in status.shards.items():
                if row.is_served and (row.span or id == shard.id):
                    start, end = row.span or (shard.start, shard.end)
                    if shard.overlaps(held := Shard(id, start, end, gid)):
                        search.found[held] = addresses

        with suppress(ControllerUnavailable, AccessDenied, BadQuery):
            await self._previous_owners.fetch([shard])
            await self._previous_owners.locate([shard], config)
        owner = {shard.gid: config.groups[shard.gid].addresses} if shard.gid in config.groups else {}
        await search.rounds.run_round([shard], self._previous_owners.of([shard], config), owner, on_status)

    async def _query_group(
        self, route: Route, requests: Sequence[Routed], replies: Replies
    ) -> dict[Request, Route | None]:
        """Make one attempt, and add its result to `replies`. Returns the requests that are still pending."""
        gid, _ = route
        redirects: dict[Request, Route] = {}
        replies.unreachable.discard(gid)
        for batch in _batches(requests):
            sections = await self._call(route, batch)
            if sections is None:
                replies.unreachable.add(gid)
                break
            for (_, request), section in zip(batch, sections, strict=False):
                if (status := _status_in(section)) is not None:
                    replies.statuses[request] = status
                elif section.status is SectionStatus.WRONG_GROUP and section.gid and section.addresses:
                    redirects[request] = section.gid, section.addresses
        failed = [(shard, request) for shard, request in requests if request not in replies.statuses]
        if failed:
            shard, _ = failed[0]
            failure = self._peers.describe_failure(gid)
            replies.reason = f"group {gid} {failure} for shard {shard}, where the transaction has keys too"
        return {request: redirects.get(request) for _, request in failed}

    async def _call(self, route: Route, batch: Sequence[Routed]) -> list[SectionReply] | None:
        """Send one frame. Returns its replies, or None if the call to another group has failed."""
        gid, addresses = route
        frame = _pack_frame(batch)
        body: bytes | None
        if gid == self._gid:
            body = await self._replica.propose(commands.frame(frame, 0))
        else:
            body = await self._peers.call(gid, addresses, "shard.settle", frame) if addresses else None
        if body is None:
            return None
        _, sections = frames.unpack_reply(body)
        self._time.observe(pop_log_time(sections))  # This group's next step depends on the statuses.
        return sections


def _by_route(config: Config, pending: dict[Request, Route | None]) -> dict[Route, list[Routed]]:
    by_route: dict[Route, list[Routed]] = {}
    for request, redirect in pending.items():
        shard = config.lookup(request.key)
        group = config.groups.get(shard.gid)
        route = redirect or (shard.gid, group.addresses if group is not None else ())
        by_route.setdefault(route, []).append((shard.id, request))
    return by_route


def _batches(requests: Iterable[Routed]) -> Iterator[list[Routed]]:
    """Divide requests into frames that are too small to count as a clerk's large write."""
    max_key_bytes = LARGE_FRAME_BYTES // 2  # The other half is ample for the sections' headers.
    batch: list[Routed] = []
    key_bytes = 0
    for shard, request in requests:
        is_full = len(batch) == frames.MAX_SECTIONS or key_bytes + len(request.key) > max_key_bytes
        if batch and is_full:
            yield batch
            batch, key_bytes = [], 0
        batch.append((shard, request))
        key_bytes += len(request.key)
    if batch:
        yield batch


def _pack_frame(batch: Sequence[Routed]) -> bytes:
    """Build resolve requests as clerks would send them, using the session ids from the log."""
    kinds = bytes([SETTLE])
    sections = [
        frames.pack_section(shard, session, 0, kinds, [number], [key], [pack_resolve(action, issued_ms)])
        for shard, (session, number, issued_ms, key, action) in batch
    ]
    latest_ms = max(request.issued_ms for _, request in batch)
    return frames.pack_frame(WRITE, pack_seen_time(0), latest_ms, sections, latest_ms, version_for(kinds))


def _status_in(reply: SectionReply) -> tuple[ParticipantStatus, bytes] | None:
    """The participant's status and its details, or None if the query was rejected."""
    if reply.status is not SectionStatus.OK:
        return None
    if reply.statuses == bytes([Status.KEY_SIZE]):
        return ParticipantStatus.ABORTED, b""  # No participant can have such a key.
    return unpack_participant_reply(reply.values[0]) if reply.statuses == bytes([Status.OK]) else None
