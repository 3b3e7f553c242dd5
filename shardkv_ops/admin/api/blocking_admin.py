"""`ShardAdmin`: reads and changes the shard map, for blocking programs.
GENERATED from `shardkv_ops/admin/api/async_admin.py` by `scripts/unasync.py`: edit that file, not this one.
"""

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Literal, Self, cast

from shardkv.client.core.requests import Key, check_keys, to_bytes
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.balance.modes import MODES
from shardkv.wire.util.address import split_addresses
from shardkv_ops.admin.api.calls import (
    ChangeCall,
    query_map,
    set_balancer_mode,
    set_group_count,
    set_pinned,
    summarize_status,
)
from shardkv_ops.admin.api.drivers import AdminDriver
from shardkv_ops.admin.api.results import ClusterStatus, MapChange, ShardMap
from shardkv_ops.admin.shard_map.layouts import Assignment, Layout, Scattering
from shardkv_ops.planning.client import MAX_GROUPS


class ShardAdmin(AdminDriver):
    """Reads and changes the shard map, as `shardkv admin` does.

    It takes the `controllers`, `tls` and `login` of a clerk. With access control, a change needs the role
    `admin`. `timeout` limits each request of a call. Each call opens its own connections, so threads, event
    loops and forked processes may share the object. Calls are not traced.

    The changes have the options of their commands:

    - `wait`: return only once the shards are served by their new groups. This implies `if_needed`.
    - `wait_timeout`: the seconds that the wait may take. By default, it ends after 600 seconds without
      progress.
    - `if_needed`: succeed if the map has this change already.
    - `dry_run`: change nothing, and return the plan, or raise the refusal that the change would get.

    A call's retries never apply a change twice. MapChangeRefused, PermissionDenied and Unavailable mean that
    the map is unchanged, and MapChangeUnfinished that it has changed. After OutcomeUnknown, or if the call is
    interrupted, either may be true: repeat the call with `if_needed` or `wait`. The calls that name keys
    instead of shards need neither option, and their repetition takes the steps that are missing.
    """

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def close(self) -> None:
        """Make later calls raise ClerkClosed. Calls in progress go on, and close their own connections."""
        self._is_closed = True

    def query(self) -> ShardMap:
        """Return the current shard map. The read is linearizable."""
        return self._run(query_map)

    def status(self) -> ClusterStatus:
        """Poll all replicas, and return the cluster's health. Raises Unavailable without the controllers."""
        return self._run(summarize_status)

    def join(
        self,
        gid: int,
        addresses: str | Sequence[str],
        *,
        wait: bool = False,
        wait_timeout: float | None = None,
        if_needed: bool = False,
        dry_run: bool = False,
    ) -> MapChange:
        """Add a group, and give it an even share of the shards. Start its replicas at `addresses` first.

        If there are fewer shards than groups, the largest shards are split.
        """
        parsed = split_addresses(addresses if isinstance(addresses, str) else ",".join(addresses))
        request = pb.AdminRequest(join=pb.Join(groups=[pb.Group(gid=gid, addresses=parsed)]))
        return self._run(ChangeCall(request, wait, wait_timeout, if_needed, dry_run))

    def leave(
        self,
        *gids: int,
        force: bool = False,
        wait: bool = False,
        wait_timeout: float | None = None,
        if_needed: bool = False,
        dry_run: bool = False,
    ) -> MapChange:
        """Remove groups, whose shards move to the others. Stop one only once it is in `status().can_stop`.

        `wait` also waits for the snapshots, backups and archiver that still read from the groups.
        `force` removes even the last group, one that is down while a shard moves to it, or one whose data does
        not fit elsewhere.
        """
        request = pb.AdminRequest(leave=pb.Leave(gids=gids, force=force))
        return self._run(ChangeCall(request, wait, wait_timeout, if_needed, dry_run))

    def move(
        self,
        shard: int,
        gid: int,
        *,
        wait: bool = False,
        wait_timeout: float | None = None,
        if_needed: bool = False,
        dry_run: bool = False,
    ) -> MapChange:
        """Move a shard to a group, and pin it there."""
        request = pb.AdminRequest(move=pb.MoveShard(shard=shard, gid=gid))
        return self._run(ChangeCall(request, wait, wait_timeout, if_needed, dry_run))

    def assign(
        self,
        gid: int,
        *,
        prefix: Key | None = None,
        start: Key | None = None,
        end: Key | None = None,
        wait: bool = False,
        wait_timeout: float | None = None,
        dry_run: bool = False,
    ) -> MapChange:
        """Give a group the keys with `prefix`, or those with `start <= key < end`, and pin them there.

        This splits at both ends of the range, as `split` does, and moves the shards between them.
        """
        layout = Assignment(gid, start, end, prefix)
        return self._run(ChangeCall(layout, wait, wait_timeout, if_needed=True, dry_run=dry_run))

    def scatter(
        self,
        keys: Iterable[Key],
        *,
        wait: bool = False,
        wait_timeout: float | None = None,
        dry_run: bool = False,
    ) -> MapChange:
        """Split at these keys, as `split` does, and give the pieces to the groups in turn.

        Each key begins a piece, and the last piece ends where its shard does. The keys below the first piece
        stay, and the turns begin after their group. The pieces end up unpinned, even if they were pinned: the
        balancer may move or split them, but does not merge them.
        """
        layout = Scattering(map(to_bytes, check_keys(keys)))
        return self._run(ChangeCall(layout, wait, wait_timeout, if_needed=True, dry_run=dry_run))

    def split(
        self,
        shard: int | Key | None = None,
        key: Key | None = None,
        *,
        force: bool = False,
        wait: bool = False,
        wait_timeout: float | None = None,
        if_needed: bool = False,
        dry_run: bool = False,
    ) -> MapChange:
        """Split a shard in two. The new shard begins at `key`.

        `split(key)` splits whichever shard has the key, and succeeds if one begins there already.
        `split(shard, key)` is refused unless the key is inside that shard.

        A moving shard is split once it has arrived. Without `wait`, the call waits for that only within the
        timeout, and is then refused. `force` splits it at once, and its keys are unavailable until it arrives.
        """
        if key is None and not isinstance(shard, int):
            shard, key = None, shard  # The only argument is the key.
        if key is None:
            raise TypeError("split needs a key")
        request: pb.AdminRequest | Layout
        if shard is None:
            request = Layout((to_bytes(key),), force)
        else:
            request = pb.AdminRequest(
                split=pb.SplitShard(shard=cast(int, shard), key=to_bytes(key), force=force)
            )
        return self._run(ChangeCall(request, wait, wait_timeout, if_needed, dry_run))

    def merge(
        self,
        shard: int,
        right: int,
        *,
        force: bool = False,
        wait: bool = False,
        wait_timeout: float | None = None,
        if_needed: bool = False,
        dry_run: bool = False,
    ) -> MapChange:
        """Merge a shard with its right neighbour `right`, and pin it. Both must belong to the same group.

        Moving shards and `force` are treated as in `split`.
        """
        if not right:  # The controllers would take any neighbour, so a repeated call would merge two.
            raise ValueError(f"right must be the number of a shard, not {right!r}")
        request = pb.AdminRequest(merge=pb.MergeShard(shard=shard, right=right, force=force))
        return self._run(ChangeCall(request, wait, wait_timeout, if_needed, dry_run))

    def rebalance(
        self, *, wait: bool = False, wait_timeout: float | None = None, dry_run: bool = False
    ) -> MapChange:
        """Give each group about the same number of shards, with as few moves as possible."""
        request = pb.AdminRequest(rebalance=pb.Rebalance())
        return self._run(ChangeCall(request, wait, wait_timeout, if_needed=False, dry_run=dry_run))

    def pin(self, shard: int) -> None:
        """Protect a shard from automatic splits, merges and moves."""
        self._run(partial(set_pinned, shard, True))

    def unpin(self, shard: int) -> None:
        """Allow automatic changes of a shard again."""
        self._run(partial(set_pinned, shard, False))

    def set_balancer(self, mode: Literal["on", "dry-run", "off"]) -> None:
        """Set the mode of automatic balancing, as `shardkv admin auto` does."""
        if mode not in MODES:
            raise ValueError(f"mode must be one of {', '.join(map(repr, MODES))}, not {mode!r}")
        self._run(partial(set_balancer_mode, mode))

    def set_group_count(self, count: int) -> None:
        """Fix the number of groups in a cluster of nodes, as `shardkv admin node groups` does.

        With 0, it follows the slots again. The planner adds groups after the call has returned. It removes
        none, so a lower number is refused: use `leave`.
        """
        if not isinstance(count, int) or not 0 <= count <= MAX_GROUPS:
            raise ValueError(f"count must be an int from 0 to {MAX_GROUPS:,}, not {count!r}")
        self._run(partial(set_group_count, count))
