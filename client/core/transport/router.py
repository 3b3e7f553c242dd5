"""Routing by a cached shard map with redirects, like the region cache of a TiKV client.

The cache may be stale: a group decides whether it serves a shard when it applies an operation. If it does not,
it redirects the clerk to the group that may. The redirect overrides the cached map until the map changes, or
until that group is unreachable.

A group without a leader gives no redirect. If it stays unavailable, the clerk searches for other groups that
serve its shards (`shardctrler/locating/shard_search.py`). The redirects that a search finds outlast brief
failures and unrelated changes of the map, because each return to the unavailable group would cost the callers
seconds. A search may also find that a group has other shard boundaries than the map (`reported_shards.py`).

Each attempt at a group that hangs takes seconds to fail. So a search also runs in parallel with an attempt that
has no reply, like a hedged request. It only reads statuses: no operation is resent before its attempt ends.

A drained group's machines may be off, so that connections to them hang. So a call that waits for a connection
refreshes the map, and is withdrawn if its replica is no longer in there. A connection that merely closes causes
no refresh, because all clerks would then call the controllers at once.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from functools import partial
from random import Random

from shardkv.client.core.transport.reported_shards import ReportedShards, differing_shards
from shardkv.client.errors import ClusterReplaced
from shardkv.shardctrler.client import AccessDenied, ControllerClient, ControllerUnavailable
from shardkv.shardctrler.locating.previous_owners import PreviousOwners
from shardkv.shardctrler.locating.shard_search import ShardSearch, ask_groups, with_voters
from shardkv.shardctrler.queries.shared_map import SharedMap
from shardkv.shardctrler.shard_map import NO_GROUP, Config, Gid, Shard, ShardId
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.status import ReplicaStatus
from shardkv.wire.util.address import LeaderTracker, host_of
from shardkv.wire.util.tasks import cancel, cancel_and_wait

REFRESH_SECONDS = 0.02  # The minimum interval between two refreshes of the shard map.
# The controllers hold a request for changes this long before they reply that there are none.
LONG_POLL_SECONDS = 1.0
MAX_REJECTIONS = 3  # After this many rejections without a redirect, the clerk searches for the shard.
# A group whose failures go on for this long, which is more than an election takes, causes a search.
OUTAGE_SECONDS = 1.5
# Failures that are further apart belong to different outages. An attempt at a hung replica takes less.
OUTAGE_GAP_SECONDS = 5.0
# A wait of this length for a reply causes a search. An attempt at a hung replica takes longer to fail, so the
# next attempt can use the result.
HEDGE_SECONDS = 1.0
CONNECTION_CHECK_SECONDS = 0.25  # The interval between two checks of calls that wait for a connection.
SEARCH_SECONDS = 0.5  # The minimum interval between two rounds of the search for the shards of one group.
SHARED_MAP_SECONDS = 0.25  # A new router waits this long for the controllers if a shared map is at hand.
STALE_SECONDS = 30.0  # Even an idle clerk refreshes this often, because replicas and controllers may move.
# A group that has left the map may serve shards for hours. After this time, the clerk no longer polls it.
DEPARTED_SECONDS = 24 * 3600.0
MAX_DEPARTED_ADDRESSES = 32  # The limit for the current and earlier addresses of such a group together.


@dataclass(slots=True)
class _Outage:
    """A series of failed attempts at one group or shard, with the times of the first and the last."""

    first_at: float
    last_at: float
    shards: set[ShardId] = field(default_factory=set)  # Attempts at these have failed since the last search.

    @property
    def is_lasting(self) -> bool:
        return self.last_at - self.first_at >= OUTAGE_SECONDS


def _record_failure(outages: dict[int, _Outage], id: int) -> _Outage:
    """Continue the outage of a group or a shard, or begin a new one."""
    now = asyncio.get_running_loop().time()
    outage = outages.get(id)
    if outage is None or now - outage.last_at > OUTAGE_GAP_SECONDS:
        outage = outages[id] = _Outage(first_at=now, last_at=now)
    outage.last_at = now
    return outage


class Router:
    """The clerk's cached shard map, and the redirects that override it."""

    def __init__(self, controller: ControllerClient) -> None:
        self._controller = controller
        self.config: Config | None = None
        self._map = SharedMap()
        self._addresses: dict[Gid, tuple[str, ...]] = {}  # This includes groups that have left recently.
        self._departed_at: dict[Gid, float] = {}  # When each of those was first found to be outside the map.
        # The addresses of earlier groups are only looked up, for example by a watch that was paused.
        self._former_addresses: dict[Gid, tuple[str, ...]] = {}
        self.on_prune: Callable[[Config], None] = lambda config: None  # The clerk then prunes its own state.
        self.on_found: Callable[[Gid], None] = lambda gid: None  # Shards were routed away from `gid`.
        self._seen_num = 0  # The configuration as of our last refresh. A shared map may be ahead of it.
        self._redirects: dict[ShardId, Gid] = {}  # These shards are sent to another group than the map says.
        self._leaders: dict[Gid, LeaderTracker] = {}
        self._refreshing: asyncio.Task[None] | None = None
        self._found: dict[ShardId, Shard] = {}  # The shards whose redirects a search has found, as of then.
        # Each shard's rejections without a redirect, since they last caused a search.
        self._rejections: dict[ShardId, int] = {}
        self._rejected_in: dict[Gid, int] = {}  # The configuration of the last search that they have caused.
        self._hedged_in: dict[Gid, int] = {}  # The same for the last search that a late reply has caused.
        self._reported = ReportedShards()
        self._renewing: asyncio.Task[None] | None = None  # It asks groups again for their shard boundaries.
        self._outages: dict[Gid, _Outage] = {}  # The last outage of each group.
        self._failed_redirects: dict[ShardId, _Outage] = {}  # The last series that did not lead to a shard.
        self._previous_owners = PreviousOwners(controller)
        self._searches: dict[Gid, ShardSearch] = {}  # The search for the shards of each group.
        self._rounds: dict[Gid, asyncio.Task[None]] = {}  # The last round of each search.
        self._connection_checks: dict[tuple[Dialer, str], asyncio.TimerHandle] = {}  # By dialer and address.
        self._timer: asyncio.TimerHandle | None = None  # It starts the next periodic refresh.
        self.error: Exception | None = None  # The error of the last refresh, if it failed.

    def share_map(self, shared: SharedMap) -> None:
        """Use the same map as other routers on this event loop.

        Redirects and learned addresses remain our own. A watch token can name any address, and one user must
        never make another user's clerk log in there.
        """
        assert self.config is None, "the router has already loaded its own map"
        self._map = shared

    @property
    def has_shared_map(self) -> bool:
        """Whether another router has loaded the shared map, so that `load` needs no controller."""
        return self._map.source is not None

    async def load(self, timeout: float) -> None:
        """Load the first shard map. Raises ControllerUnavailable."""
        if self._map.source is None:
            self.config = await self._fetch_map(timeout)
        else:
            try:
                async with asyncio.timeout(min(timeout, SHARED_MAP_SECONDS)):
                    self.config = await self._fetch_map(timeout)
            except TimeoutError, AccessDenied, ControllerUnavailable:
                # Like any cached map, this one may be stale. The groups report a wrong login themselves.
                assert self._map.config is not None
                self._controller.learn_from(self._map.source)
                self.config = self._map.config
                self.refresh()
        self._seen_num = self.config.num
        self._remember_addresses(self.config)
        self._timer = asyncio.get_running_loop().call_later(STALE_SECONDS, self._refresh_periodically)

    async def _fetch_map(self, timeout: float) -> Config:
        await self._controller.changes(0, 0.0, timeout, limit=1)  # This fetches the cluster's id and clock.
        config = await self._map.update(self._controller, timeout)
        self._map.source = self._controller
        return config

    def _refresh_periodically(self) -> None:
        """Request the changes of the map. The reply also has the controllers' current addresses."""
        self._timer = asyncio.get_running_loop().call_later(STALE_SECONDS, self._refresh_periodically)
        self.refresh()
        assert self.config is not None
        self._controller.prefetch(self.config.groups.values())
        if self.error is None:  # Otherwise a group outside the cached map may be a new one.
            self._prune_groups(self.config)
            self.on_prune(self.config)

    def _prune_groups(self, config: Config) -> None:
        """Stop polling the groups that left long ago. A redirect or a join brings a group back."""
        now = asyncio.get_running_loop().time()
        in_use = {*config.groups, *self._redirects.values()}
        departed = [gid for gid in self._addresses if gid not in in_use]
        self._departed_at = {gid: self._departed_at.get(gid, now) for gid in departed}
        for gid in departed:
            if now - self._departed_at[gid] >= DEPARTED_SECONDS and not self._is_searching(gid):
                self._former_addresses[gid] = self._addresses.pop(gid)
                del self._departed_at[gid]
                for by_group in self._outages, self._rejected_in, self._hedged_in, self._searches, self._rounds:
                    by_group.pop(gid, None)

    def is_former(self, gid: Gid) -> bool:
        """Return whether the group left the map long ago, and nothing has led back to it since."""
        return gid in self._former_addresses and gid not in self._addresses

    def lookup(self, key: bytes) -> tuple[Shard, Gid]:  # Hot path: runs per operation.
        """Return the shard that contains `key`, and the group to send to (0 if no group serves it now)."""
        assert self.config is not None
        if self._reported.shards and (reported := self._reported.lookup(key)):
            return reported, reported.gid
        shard = self.config.lookup(key)
        if self._redirects:
            return shard, self._redirects.get(shard.id, shard.gid)
        return shard, shard.gid

    def locate(self, key: bytes) -> tuple[ShardId, Gid]:  # Hot path: runs per operation.
        """Return the shard and the group of a key. Before the shard map is loaded, they are 0 and NO_GROUP."""
        if self.config is None:
            return 0, NO_GROUP
        shard, gid = self.lookup(key)
        return shard.id, gid

    def config_num(self) -> int:
        return self.config.num if self.config else 0

    def peek(self, key: bytes) -> tuple[ShardId, Gid] | None:  # Hot path: runs per operation.
        """Like `lookup`, for any thread. The result is None while the map is being loaded or changed."""
        if self._reported.shards and (reported := self._reported.lookup(key)):
            return reported.id, reported.gid
        shard = None if self.config is None else self.config.peek(key)
        return None if shard is None else (shard.id, self._redirects.get(shard.id, shard.gid))

    def in_one_group(self, keys: Iterable[bytes], ranges: Iterable[tuple[bytes, bytes]]) -> bool:
        """Return whether the map assigns these keys and ranges to one group, ignoring unassigned shards."""
        assert self.config is not None
        lookup = self.config.lookup
        gid = NO_GROUP  # The one group that has been found so far.
        for key in keys:  # Hot path: runs per transaction.
            other = lookup(key).gid
            if other != gid:
                if gid != NO_GROUP and other != NO_GROUP:
                    return False
                gid = other or gid
        for start, end in ranges:
            for shard in self.config.shards(start):
                if end and end <= shard.start:
                    break
                if shard.gid != NO_GROUP and gid not in (NO_GROUP, shard.gid):
                    return False
                gid = shard.gid or gid
        return True

    def lookup_below(self, end: bytes) -> tuple[Shard, Gid]:
        """Return the shard just below `end`, and the group to send to. An empty `end` is unbounded."""
        assert self.config is not None
        if reported := self._reported.lookup_below(end):
            return reported, reported.gid
        shard = self.config.lookup_below(end)
        return shard, self._redirects.get(shard.id, shard.gid)

    def addresses(self, gid: Gid) -> tuple[str, ...]:
        if gid not in self._addresses and self.config is not None and gid in self.config.groups:
            self._remember_addresses(self.config)  # Another router has fetched the group's join.
        return self._addresses.get(gid) or self._former_addresses.get(gid, ())

    def leader(self, gid: Gid, rng: Random) -> LeaderTracker:
        """Return the clerk's one guess of a group's leader.

        All batchers, lock waiters and snapshots share it, so that only the first of them has to find out
        that a leader has become unreachable.
        """
        if gid not in self._leaders:
            self._leaders[gid] = LeaderTracker(self._first_guess(gid), rng)
        return self._leaders[gid]

    def _first_guess(self, gid: Gid) -> str:
        """The group's replica on the machine of the controller that has replied, or "" for a random one.

        That machine is alive. A hung one would cost a new clerk seconds for each group that it begins there.
        """
        host = host_of(self._controller.last_address)
        on_host = [address for address in self.addresses(gid) if host_of(address) == host]
        return on_host[0] if len(on_host) == 1 else ""

    def on_call_failed(
        self, gid: Gid, address: str, hint: str, rng: Random, shards: Iterable[ShardId] = ()
    ) -> None:
        """Choose another presumed leader. For a group in the map, `hint` must name a known replica."""
        if hint and self.config is not None and gid not in self.config.groups:
            self._add_addresses(gid, [hint])
        addresses = self.addresses(gid)
        if addresses:
            known_hint = hint if hint in addresses else ""
            self.leader(gid, rng).on_failure(address, addresses, known_hint)
            if not known_hint:
                self.on_unavailable(gid, shards)

    def learn_addresses(self, gid: Gid, addresses: tuple[str, ...]) -> None:
        """Record a group's addresses as reported by another group. Those in the shard map take precedence."""
        self._addresses.setdefault(gid, addresses)

    def learn_leader(self, gid: Gid, address: str) -> None:
        """Add a new leader of a group, if the group has left or no controller can supply the map.

        Otherwise the map takes precedence, because it may have the only names that work from here.
        """
        group = self.config.groups.get(gid) if self.config is not None else None
        if group is None:
            self._add_addresses(gid, [address])
        elif address not in group.addresses and isinstance(self.error, ControllerUnavailable):
            self._addresses[gid] = (*group.addresses, address)

    def _add_addresses(self, gid: Gid, addresses: Iterable[str]) -> None:
        """Add replicas of a group that has left. The known ones stay, because any report may be outdated."""
        merged = tuple(dict.fromkeys([*self.addresses(gid), *addresses]))
        self._addresses[gid] = merged[-MAX_DEPARTED_ADDRESSES:]

    def on_wrong_group(self, shard: ShardId, gid: Gid, hint: Gid, addresses: tuple[str, ...]) -> None:
        """Record that group `gid` does not serve `shard`, and redirects to group `hint` (0 for none)."""
        self._reported.drop(lambda reported: (reported.id, reported.gid) == (shard, gid))
        if shard in self._found and self._redirects[shard] != gid:
            return  # The call was sent before the search found the shard.
        self._found.pop(shard, None)
        if hint and addresses:
            self._addresses.setdefault(hint, addresses)
            self._redirects[shard] = hint
            self._count_redirect(shard, gid)
        else:
            self._redirects.pop(shard, None)
            self._count_rejection(shard)
        for address in self.addresses(gid):
            self._controller.dialer.confirm_group(address, gid)
        self.refresh()

    def on_key_rejected(self, key: bytes, gid: Gid) -> None:
        """Record that group `gid` does not serve a watch's `key`, and names no other group."""
        shard, routed_gid = self.lookup(key)
        if routed_gid == gid:
            self.on_wrong_group(shard.id, gid, NO_GROUP, ())

    def _count_redirect(self, id: ShardId, gid: Gid) -> None:
        """Search for a shard if its redirects keep leading to further ones.

        They can form a cycle if a previous owner has missed changes of the map.
        """
        shard = self.config.by_id.get(id) if self.config is not None else None
        if shard is None or shard.gid == gid:
            return
        if _record_failure(self._failed_redirects, id).is_lasting and not self._is_searching(shard.gid):
            lasting = {each for each, outage in self._failed_redirects.items() if outage.is_lasting}
            self.search(shard.gid, lasting, failed=lasting)

    def _count_rejection(self, shard: ShardId) -> None:
        """Count a rejection without a redirect, and eventually search for the shard.

        An owner that follows another shard map may never learn of its shard. The previous owner then still
        serves it. And while the controllers are down, the cached map may name a former owner.

        Each split and merge causes a few rejections. So the owner is asked for its boundaries only if they go
        on without a change of the map.
        """
        self._rejections[shard] = self._rejections.get(shard, 0) + 1
        if self._rejections[shard] < MAX_REJECTIONS:
            return
        if self.config is not None and shard in self.config.by_id:
            owner = self.config.by_id[shard].gid
            if not self._is_searching(owner):
                is_repeated = self._rejected_in.get(owner) == self.config.num
                self._rejected_in[owner] = self.config.num
                self.search(owner, set(self._rejections), asks_group=is_repeated)
            self._rejections.clear()

    def drop_redirects_to(self, gid: Gid) -> None:
        """Drop the redirects to this group, because the group that gave one may serve the shard by now.

        If it does not, it redirects again. The addresses in a redirect may be permanently out of date, because
        the shard map does not track the replicas of a group that has left. Those that a search has found stay
        until a rejection or another search replaces them.
        """
        self._redirects = {
            shard: hint for shard, hint in self._redirects.items() if hint != gid or shard in self._found
        }

    # ---- Connections that hang

    def check_connection_later(self, gid: Gid, address: str, dialer: Dialer | None = None) -> None:
        """Record that a call to a replica begins. `dialer` is by default that of the controllers' client."""
        # Hot path: runs per frame.
        link = dialer or self._controller.dialer, address
        if link not in self._connection_checks:
            self._connection_checks[link] = asyncio.get_running_loop().call_later(
                CONNECTION_CHECK_SECONDS, self._check_connection, gid, *link
            )

    def _check_connection(self, gid: Gid, dialer: Dialer, address: str) -> None:
        """Reroute the calls that wait for a connection if the map lacks their replica, or else refresh it.

        A group that has left may still serve shards. The calls then return to it, and its dial has continued.
        """
        del self._connection_checks[dialer, address]
        if self.config is None or not dialer.has_unsent(address):
            return
        if gid in self.config.groups and address in self.addresses(gid):
            self.refresh()
            self.check_connection_later(gid, address, dialer)
        else:
            self.drop_redirects_to(gid)
            self.on_found(gid)  # Otherwise the queued operations would take the place of the withdrawn ones.
            dialer.withdraw_unsent(address)

    # ---- Searching for shards

    def on_unavailable(self, gid: Gid, shards: Iterable[ShardId] = ()) -> None:
        """Record a failed attempt at these shards, at a replica that is unreachable or knows no leader."""
        outage = _record_failure(self._outages, gid)
        outage.shards.update(shards)
        if outage.is_lasting and not self._is_searching(gid):
            self._reported.drop(lambda reported: reported.gid == gid)  # They may have moved on since.
            self.search(gid, outage.shards, failed=outage.shards)
            outage.shards = set()

    def on_reply_overdue(self, gid: Gid, shards: Collection[ShardId] = ()) -> None:
        """Record that an attempt at these shards has waited for `HEDGE_SECONDS`.

        The group may merely be slow, so this starts only one round of the search for each configuration.
        """
        if self.config is not None and self._hedged_in.get(gid) != self.config.num:
            self._hedged_in[gid] = self.config.num
            self.search(gid, shards)

    def start_hedge(self, gid: Gid, hold_seconds: float = 0.0) -> asyncio.TimerHandle:
        """Time a call, which the group may hold for `hold_seconds`. Cancel the timer when the call ends."""
        return asyncio.get_running_loop().call_later(hold_seconds + HEDGE_SECONDS, self.on_reply_overdue, gid)

    def search(
        self, gid: Gid, wanted: Collection[ShardId], failed: Collection[ShardId] = (), asks_group: bool = False
    ) -> None:
        """Start a round of the search for the shards that are routed to `gid`, unless one is running.

        The `wanted` shards come first.

        The search includes the shards that have `failed` at `gid`, even if their redirects have been dropped.
        An owner that has missed changes of the map may give the same outdated redirect for ever.

        With `asks_group`, group `gid` is a candidate itself.
        """
        if self.config is not None and not self._is_searching(gid):
            search = self._run_search(gid, wanted, failed, asks_group)
            self._rounds[gid] = asyncio.get_running_loop().create_task(search)

    async def locate_departed(self, gid: Gid) -> None:
        """If this group has left the map, add the last addresses that the controllers have for it."""
        is_in_map = self.config is not None and gid in self.config.groups
        if not is_in_map and not isinstance(self.error, ControllerUnavailable):
            for group in (await self._controller.locate([gid])).values():
                self._add_addresses(gid, group.addresses)

    def _is_searching(self, gid: Gid) -> bool:
        return gid in self._rounds and not self._rounds[gid].done()

    def _route_of(self, shard: Shard) -> Gid:
        return self._redirects.get(shard.id, shard.gid)

    async def _run_search(
        self, gid: Gid, wanted: Collection[ShardId], failed: Collection[ShardId], asks_group: bool
    ) -> None:
        await self.locate_departed(gid)
        assert self.config is not None
        shards = [shard for shard in self.config.in_order if self._route_of(shard) == gid or shard.id in failed]
        # The latest migrations are the most likely to be still in progress.
        shards.sort(key=lambda shard: (shard.id not in wanted, -shard.epoch))
        if shards:
            await self._fetch_previous_owners(shards, wanted)
            sources = [each for each in self._previous_owners.of(shards, self.config) if each.group.gid != gid]
            others = [shard.gid for shard in shards]
            if isinstance(self.error, ControllerUnavailable):
                self.refresh()  # This clears the error once the controllers are back.
                others += self._addresses
                asks_group = True  # Only the group itself can tell of a split or merge now.
            addresses = {each: self.addresses(each) for each in others if each != gid or asks_group}
            search = self._searches.setdefault(gid, ShardSearch(self._controller.dialer))
            await search.run_round(shards, sources, addresses, partial(self._on_status, gid, shards))
        await asyncio.sleep(SEARCH_SECONDS)  # No other round starts until this task has ended.

    async def _fetch_previous_owners(self, shards: list[Shard], wanted: Collection[ShardId]) -> None:
        assert self.config is not None
        if not isinstance(self.error, ControllerUnavailable):
            try:
                await self._previous_owners.fetch(shards, wanted)
                await self._previous_owners.locate(shards, self.config)
            except Exception as error:  # As in `_refresh`, operations that time out report this error.
                self.error = error

    def _on_status(
        self, gid: Gid, shards: list[Shard], candidate: Gid, address: str, status: ReplicaStatus
    ) -> None:
        """Redirect those of the shards of `gid` that the candidate serves, according to one of its replicas."""
        assert self.config is not None
        if candidate not in self.config.groups:
            self._addresses[candidate] = with_voters([*self.addresses(candidate), address], status)
        reported_before = self._reported.shards
        self._record_boundaries(candidate, address, status)
        has_new_route = False
        for shard in shards:
            is_served = shard.id in status.shards and status.shards[shard.id].is_served
            # A refresh may have changed the shard, or another replica may have reported it, in the meantime.
            is_found = shard.id in self._found and self._route_of(shard) != gid
            if is_served and not is_found and self.config.by_id.get(shard.id) == shard:
                # A group that has not learned of a merge serves only a part under this id. It would reject the
                # other keys, and each rejection would discard its report. So that report alone routes the part.
                start, end = status.shards[shard.id].span or (shard.start, shard.end)
                is_whole = start <= shard.start and (not end or b"" < shard.end <= end)
                if status.leader and not is_whole:
                    has_new_route |= self._reported.shards != reported_before
                    continue
                if self._route_of(shard) != candidate:
                    has_new_route = True
                    self._searches[gid].reset_backoff(candidate)
                    # Another guess might be a hung replica.
                    self.leader(candidate, self._controller.rng).on_reply(address)
                self._redirect_to_found(shard, candidate)
        if has_new_route:
            self.on_found(gid)

    def _record_boundaries(self, gid: Gid, address: str, status: ReplicaStatus) -> None:
        assert self.config is not None
        if status.leader:  # A follower counts too, because the clerk may be cut off from the leader.
            differing = list(differing_shards(gid, status, self.config))
            self._reported.replace(gid, differing, status.applied_index)
            if differing and status.is_leader:
                self.leader(gid, self._controller.rng).on_reply(address)

    async def _renew_reports(self, further_gids: Iterable[Gid]) -> None:
        gids = [*further_gids, *(shard.gid for shard in self._reported.shards)]
        groups = {gid: self.addresses(gid) for gid in gids}
        await ask_groups(self._controller.dialer, groups, self._record_boundaries)
        await asyncio.sleep(SEARCH_SECONDS)  # No other renewal starts until this task has ended.

    def _redirect_to_found(self, shard: Shard, gid: Gid) -> None:
        self._failed_redirects.pop(shard.id, None)
        if gid == shard.gid:
            self._redirects.pop(shard.id, None)
            self._found.pop(shard.id, None)
        else:
            self._redirects[shard.id] = gid
            self._found[shard.id] = shard

    # ---- Refreshing the map

    def refresh(self) -> None:
        """Start to fetch the changes of the map and of boundaries that override it, unless already begun."""
        if self._refreshing is None or self._refreshing.done():
            self._refreshing = asyncio.get_running_loop().create_task(self._refresh())
        if self._reported.shards:
            self._request_reports()

    def replacement_error(self) -> ClusterReplaced | None:
        """The error for a call whose whole group is unreachable, if waiting cannot help it."""
        if not self._controller.is_replaced:
            return None
        return ClusterReplaced(
            f"the servers at {', '.join(self._controller.addresses)} now belong to another cluster, as after a "
            "restore. A clerk stays with its first cluster, so restart the program or create a new clerk"
        )

    def refresh_boundaries(self, key: bytes) -> None:
        """Like `refresh`, but also ask the group of `key`, whose boundaries the controllers may not supply."""
        _, gid = self.lookup(key)
        self._request_reports(gid)
        self.refresh()

    def _request_reports(self, *further_gids: Gid) -> None:
        if self._renewing is None or self._renewing.done():
            self._renewing = asyncio.get_running_loop().create_task(self._renew_reports(further_gids))

    async def _refresh(self) -> None:
        assert self.config is not None
        try:
            while changes := await self._controller.changes(self._seen_num, LONG_POLL_SECONDS, 2.0):
                self._map.apply(changes)
                self._seen_num = self.config.num
                self._remember_addresses(self.config)
                self._drop_outdated_redirects(self.config)
            self._map.source = self._controller
            self.error = None
        except Exception as error:  # Operations keep waiting, and report this error if they time out.
            self.error = error
            if isinstance(error, ControllerUnavailable):
                # The controllers may have moved, and the groups' replicas may know where they are now.
                replicas = [address for group in self._addresses.values() for address in group]
                await self._controller.discover(replicas)
        await asyncio.sleep(REFRESH_SECONDS)  # No other refresh starts until this task has ended.

    def _drop_outdated_redirects(self, config: Config) -> None:
        """After a change of the map, keep only the redirects that a search has found for unchanged shards."""
        self._found = {id: shard for id, shard in self._found.items() if config.by_id.get(id) == shard}
        self._redirects = {id: self._redirects[id] for id in self._found}
        self._reported.drop(lambda shard: config.by_id.get(shard.id) == shard)  # The map has caught up.
        ended_at = asyncio.get_running_loop().time() - OUTAGE_GAP_SECONDS
        self._failed_redirects = {
            id: outage for id, outage in self._failed_redirects.items() if outage.last_at > ended_at
        }
        self._previous_owners.drop_outdated(config)

    def _remember_addresses(self, config: Config) -> None:
        for group in config.groups.values():
            self._addresses[group.gid] = group.addresses
        self._controller.prefetch(config.groups.values())

    async def close(self) -> None:
        cancel(self._timer, *self._connection_checks.values())
        await cancel_and_wait(*self._rounds.values(), self._refreshing, self._renewing)
