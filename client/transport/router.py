"""Routing by a cached shard map with redirects, like the region cache of a TiKV client.

The cache may be stale: a group decides whether it serves a shard when it applies an operation. If it does not,
it redirects the clerk to the group that may. The redirect overrides the cached map until the map changes, or
until that group is unreachable.

A group whose replicas are all unreachable gives no redirect. The shard may not have migrated there yet, so that
its previous owner still serves it. The clerk therefore looks up that owner in the configuration that moved the
shard.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from random import Random

from shardkv.shardctrler.client import ControllerClient, ControllerUnavailable
from shardkv.shardctrler.shard_map import NO_GROUP, Change, Config, Gid, Group, Shard, ShardId
from shardkv.shardctrler.shared_map import SharedMap
from shardkv.wire.util.address import LeaderTracker, host_of
from shardkv.wire.util.tasks import cancel, cancel_and_wait

REFRESH_SECONDS = 0.02  # The minimum interval between two refreshes of the shard map.
# The controllers hold a request for changes this long before they reply that there are none.
LONG_POLL_SECONDS = 1.0
MAX_REJECTIONS = 3  # After this many rejections without a redirect, the clerk tries the previous owner.
PREVIOUS_OWNER_SEARCH_SECONDS = 0.5  # The minimum interval between two searches for previous owners.
MAX_EPOCHS = 64  # One such search fetches at most this many configurations, and at most this many are cached.
STALE_SECONDS = 30.0  # Even an idle clerk refreshes this often, because replicas and controllers may move.


class Router:
    """The clerk's cached shard map, and the redirects that override it."""

    def __init__(self, controller: ControllerClient) -> None:
        self._controller = controller
        self.config: Config | None = None
        self._map = SharedMap()
        self._addresses: dict[Gid, tuple[str, ...]] = {}  # This includes groups that have left the cluster.
        self._seen_num = 0  # The configuration as of our last refresh. A shared map may be ahead of it.
        self._redirects: dict[ShardId, Gid] = {}  # These shards are sent to another group than the map says.
        self._leaders: dict[Gid, LeaderTracker] = {}
        self._refreshing: asyncio.Task[None] | None = None
        # Each shard's rejections without a redirect, since they last caused a search for previous owners.
        self._rejections: dict[ShardId, int] = {}
        self._owner_search: asyncio.Task[None] | None = None
        # The configuration changes that moved shards to unreachable groups, by number.
        self._moved_by: dict[int, Change] = {}
        self._timer: asyncio.TimerHandle | None = None  # It starts the next periodic refresh.
        self.error: Exception | None = None  # The error of the last refresh, if it failed.

    def share_map(self, shared: SharedMap) -> None:
        """Use the same map as other routers on this event loop.

        Redirects and learned addresses remain our own. A watch token can name any address, and one user must
        never make another user's clerk log in there.
        """
        assert self.config is None, "the router has already loaded its own map"
        self._map = shared

    async def load(self, timeout: float) -> None:
        """Load the first shard map. Raises ControllerUnavailable."""
        await self._controller.changes(0, 0.0, timeout, limit=1)  # This fetches the cluster's id and clock.
        self.config = await self._map.update(self._controller, timeout)
        self._seen_num = self.config.num
        self._remember_addresses(self.config)
        self._timer = asyncio.get_running_loop().call_later(STALE_SECONDS, self._refresh_periodically)

    def _refresh_periodically(self) -> None:
        """Request the changes of the map. The reply also has the controllers' current addresses."""
        self._timer = asyncio.get_running_loop().call_later(STALE_SECONDS, self._refresh_periodically)
        self.refresh()
        assert self.config is not None
        self._controller.prefetch(self.config.groups.values())

    def lookup(self, key: bytes) -> tuple[Shard, Gid]:  # Hot path: runs per operation.
        """Return the shard that contains `key`, and the group to send to (0 if no group serves it now)."""
        assert self.config is not None
        shard = self.config.lookup(key)
        if self._redirects:
            return shard, self._redirects.get(shard.id, shard.gid)
        return shard, shard.gid

    def peek(self, key: bytes) -> tuple[ShardId, Gid] | None:  # Hot path: runs per operation.
        """Like `lookup`, for any thread. The result is None while the map is being loaded or changed."""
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
        shard = self.config.lookup_below(end)
        return shard, self._redirects.get(shard.id, shard.gid)

    def addresses(self, gid: Gid) -> tuple[str, ...]:
        if gid not in self._addresses and self.config is not None and gid in self.config.groups:
            self._remember_addresses(self.config)  # Another router has fetched the group's join.
        return self._addresses.get(gid, ())

    def leader(self, gid: Gid, rng: Random) -> LeaderTracker:
        """Return the clerk's one guess of a group's leader.

        All traffic classes, lock queues and snapshots share it, so that only the first of them has to find out
        that a leader has become unreachable.
        """
        if gid not in self._leaders:
            self._leaders[gid] = LeaderTracker(self._first_guess(gid), rng)
        return self._leaders[gid]

    def _first_guess(self, gid: Gid) -> str:
        """The group's replica on the machine of the controller that has replied, or "" for a random one.

        That machine is alive. A frozen one would cost a new clerk seconds for each group that it begins there.
        """
        host = host_of(self._controller.last_address)
        on_host = [address for address in self.addresses(gid) if host_of(address) == host]
        return on_host[0] if len(on_host) == 1 else ""

    def on_call_failed(self, gid: Gid, address: str, hint: str, rng: Random) -> None:
        """Choose another presumed leader. A `hint` counts only if it names a known replica of the group."""
        addresses = self.addresses(gid)
        if addresses:
            known_hint = hint if hint in addresses else ""
            self.leader(gid, rng).on_failure(address, addresses, known_hint)

    def learn_addresses(self, gid: Gid, addresses: tuple[str, ...]) -> None:
        """Record a group's addresses as reported by another group. Those in the shard map take precedence."""
        self._addresses.setdefault(gid, addresses)

    def learn_leader(self, gid: Gid, address: str) -> None:
        """Add a leader that has joined its group since the last refresh, if no controller can supply the map.

        Otherwise the map takes precedence, because it may have the only names that work from here.
        """
        group = self.config.groups.get(gid) if self.config is not None else None
        if (
            group is not None
            and address not in group.addresses
            and isinstance(self.error, ControllerUnavailable)
        ):
            self._addresses[gid] = (*group.addresses, address)

    def on_wrong_group(self, shard: ShardId, gid: Gid, hint: Gid, addresses: tuple[str, ...]) -> None:
        """Record that group `gid` does not serve `shard`, and redirects to group `hint` (0 for none)."""
        if hint and addresses:
            self._addresses.setdefault(hint, addresses)
            self._redirects[shard] = hint
        else:
            self._redirects.pop(shard, None)
            self._count_rejection(shard)
        self.refresh()

    def _count_rejection(self, shard: ShardId) -> None:
        """Count a rejection without a redirect, and eventually try the previous owner.

        An owner that follows another shard map may never learn of its shard. The previous owner then still
        serves it.
        """
        self._rejections[shard] = self._rejections.get(shard, 0) + 1
        if self._rejections[shard] < MAX_REJECTIONS:
            return
        if self.config is not None and shard in self.config.by_id:
            owner = self.config.by_id[shard].gid
            self.find_previous_owners(owner, set(self._rejections))
            self._rejections.clear()

    def drop_redirects_to(self, gid: Gid) -> None:
        """Drop all redirects to this group, because the group that gave one may serve the shard by now.

        If it does not, it redirects again. The addresses in a redirect may be permanently out of date, because
        the shard map does not track the replicas of a group that has left.
        """
        self._redirects = {shard: hint for shard, hint in self._redirects.items() if hint != gid}

    def find_previous_owners(self, gid: Gid, shards: set[ShardId]) -> None:
        """Start to search for the previous owners of these shards of `gid`, unless a search is already running.

        An owner that has left the shard map is not found if all its members have been replaced since.
        """
        if self._owner_search is None or self._owner_search.done():
            self._owner_search = asyncio.get_running_loop().create_task(self._find_previous_owners(gid, shards))

    async def _find_previous_owners(self, gid: Gid, shards: set[ShardId]) -> None:
        assert self.config is not None
        config = self.config
        in_map = [config.by_id[shard] for shard in sorted(shards) if shard in config.by_id]
        # A shard's epoch is the number of the configuration in which its last migration began.
        moved = [shard for shard in in_map if shard.gid == gid and shard.epoch]
        try:
            await self._fetch_changes({shard.epoch for shard in moved})
        except Exception as error:  # As in `_refresh`, operations that time out report this error.
            self.error = error
        for shard in moved:
            source = _migration_source(self._moved_by.get(shard.epoch), shard)
            # A refresh may have changed the shard while the controllers were replying.
            if source is None or source.gid == gid or config.by_id.get(shard.id) != shard:
                continue
            addresses = self._addresses.get(source.gid, source.addresses)
            if addresses and shard.id not in self._redirects:
                self._addresses.setdefault(source.gid, addresses)
                self._redirects[shard.id] = source.gid
        await asyncio.sleep(PREVIOUS_OWNER_SEARCH_SECONDS)  # No other search starts until this task has ended.

    async def _fetch_changes(self, epochs: set[int]) -> None:
        """Add the configuration changes with these numbers to `_moved_by`."""
        missing = sorted(epochs - self._moved_by.keys())
        for epoch in missing[:MAX_EPOCHS]:
            for change in await self._controller.changes(epoch - 1, 0.0, 2.0, limit=1):
                if len(self._moved_by) >= MAX_EPOCHS:
                    self._moved_by.clear()
                self._moved_by[change.num] = change

    def refresh(self) -> None:
        """Start to fetch the changes of the shard map, unless a refresh is already running."""
        if self._refreshing is None or self._refreshing.done():
            self._refreshing = asyncio.get_running_loop().create_task(self._refresh())

    async def _refresh(self) -> None:
        assert self.config is not None
        try:
            while changes := await self._controller.changes(self._seen_num, LONG_POLL_SECONDS, 2.0):
                self._map.apply(changes)
                self._seen_num = self.config.num
                self._remember_addresses(self.config)
                self._redirects.clear()
            self.error = None
        except Exception as error:  # Operations keep waiting, and report this error if they time out.
            self.error = error
            if isinstance(error, ControllerUnavailable):
                # The controllers may have moved, and the groups' replicas may know where they are now.
                replicas = [address for group in self._addresses.values() for address in group]
                await self._controller.discover(replicas)
        await asyncio.sleep(REFRESH_SECONDS)  # No other refresh starts until this task has ended.

    def _remember_addresses(self, config: Config) -> None:
        for group in config.groups.values():
            self._addresses[group.gid] = group.addresses
        self._controller.prefetch(config.groups.values())

    async def close(self) -> None:
        cancel(self._timer)
        await cancel_and_wait(self._refreshing, self._owner_search)


def _migration_source(change: Change | None, shard: Shard) -> Group | None:
    """Return the group from which `change` migrated the shard. The shard may have been split since."""
    if change is None:
        return None
    for move in change.moves:
        if move.contains(shard.start):
            return move.source
    return None
