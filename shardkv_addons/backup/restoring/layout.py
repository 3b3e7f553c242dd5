"""Lays out the shard map of an empty cluster for the data of a restore, like pre-splitting in HBase.

The shards are locked while the data is written, so the balancer cannot relieve a group that gets too much.

The map is changed in a run of its own, which writes nothing (`cluster_writer.py`). Its locks prove that the
cluster is empty, exclude other restores, and delete what an interrupted one has written. The groups queue the
changes, and carry them out when the run ends. If it is interrupted, the name in its locks tells the next
restore that the map is half done, and was not prepared by the operator.
"""

from bisect import bisect_left
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from math import inf

from shardkv import shardkv_pb2 as pb
from shardkv.shardctrler.client import ControllerClient
from shardkv.shardctrler.shard_map import Gid
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.status import ReplicaStatus, reachable
from shardkv.wire.util.polling import Polls
from shardkv.wire.util.text import format_size
from shardkv_addons.backup.manifest import BackupError
from shardkv_addons.backup.restoring.cluster_writer import (
    ADD_SPACE,
    LAYOUT_RUN_NAME,
    OPTIONS,
    PairsIn,
    list_all_locks,
    locked_cluster,
)
from shardkv_addons.backup.restoring.slices import measure_slices
from shardkv_ops.admin.shard_map.slice_assignment import assign_slices, cuts_by_size
from shardkv_ops.admin.shard_map.slice_placement import Disks, Slice, sizes_by_group
from shardkv_ops.observe.collecting.overview import Overview, fetch_overview

# An empty replica whose database is larger than this still has the files of an interrupted restore.
MAX_LEFTOVER_BYTES = 16 << 20
MAX_LEFTOVER_SHARE = 0.01  # Files that would add less than this to a disk's free space are not worth a wait.


async def lay_out(
    controller: ControllerClient,
    dialer: Dialer,
    data_in: PairsIn,
    ttls_in: PairsIn,
    warn: Callable[[str], None],
    before_changes: Callable[[], Awaitable[None]],
) -> None:
    """Give the cluster a map that the data fits, and call `warn` first if the space is tight.

    `before_changes` runs once the cluster is locked and known to be empty, if the map must change. The other
    arguments are those of `Installer` and `locked_cluster`.

    Raises BackupError, before it changes anything if the data cannot fit. Also raises AccessDenied,
    AdminRefused and ControllerUnavailable.
    """
    config = await controller.query(None, OPTIONS.query_timeout_seconds)
    measure = partial(measure_slices, config.in_order, data_in, ttls_in)
    slices = await measure(compresses=False)
    overview = await _overview(controller, dialer)
    config = overview.config
    if not slices or not config.groups:
        return
    disks = Disks(overview.groups, config.groups)
    mapped = [config.lookup(each.start).gid for each in slices]
    locks = await list_all_locks(controller, dialer, config)
    actual = _actual_owners(slices, mapped, locks)
    is_half_done = any(lock.fence.name == LAYOUT_RUN_NAME for _, lock in locks)
    # An earlier restore that has filled a disk shows that the replicas do not compress the data in time.
    has_filled_disk = bool(locks) and any(status.space != "ENOUGH" for status in _replicas(overview))

    def fits(owners: Sequence[Gid]) -> bool:
        sizes = [each.max_bytes if has_filled_disk else each.min_bytes for each in slices]
        return disks.fullest_share(sizes_by_group(owners, sizes)) <= 1

    def warn_if_tight(owners: Sequence[Gid]) -> None:
        if advice := _advise_growth(disks, slices, owners):
            warn(f"disk space is tight, so replicas may restart, and the restore may fail. {advice}")

    # Compressing the data takes time, so it is left out if every layout that may be used fits without it.
    candidates = [disks.place([each.max_bytes for each in slices])]
    if locks or (not fits(mapped) and await _is_prepared(controller, overview)):
        candidates += [actual, mapped]
    if not all(map(fits, candidates)):
        slices = await measure(compresses=True)
    if locks and not is_half_done and fits(actual):
        warn_if_tight(actual)
        return  # An interrupted restore is repeated in its shards, so clients stay locked out.
    chosen = _choose_owners(disks, slices, mapped)
    needs_changes = is_half_done or chosen != mapped or bool(cuts_by_size(config, slices))
    if needs_changes and not is_half_done and fits(mapped) and await _is_prepared(controller, overview):
        if len(set(mapped)) == 1 < len(set(chosen)):
            warn(
                f"group {mapped[0]} gets all of the data, because the restore keeps shards that were split or "
                "moved by hand, or by an aborted restore. To spread the data, move shards afterwards, or "
                "restore into a new cluster"
            )
        chosen, needs_changes = mapped, False
    warn_if_tight(chosen)
    if needs_changes or chosen != actual:
        async with locked_cluster(controller, dialer, LAYOUT_RUN_NAME):
            if needs_changes:
                await before_changes()
                await assign_slices(controller, slices, chosen)
            await _wait_for_groups(controller, dialer)


async def wait_for_freed_space(controller: ControllerClient, dialer: Dialer) -> None:
    """Wait while the replicas of a locked, empty cluster are compacting away an interrupted restore's data.

    The layout counts on that space. The wait also ends if nothing is freed for a while.
    """
    min_leftover_bytes = inf
    async for _ in (polls := Polls(OPTIONS.leader_timeout_seconds, OPTIONS.heartbeat_seconds)):
        leftover_bytes = sum(
            status.state_bytes
            for status in _replicas(await _overview(controller, dialer))
            if status.state_bytes > max(MAX_LEFTOVER_BYTES, MAX_LEFTOVER_SHARE * status.free_bytes)
        )
        if not leftover_bytes:
            return
        if leftover_bytes < min_leftover_bytes:
            min_leftover_bytes = leftover_bytes
            polls.restart_timeout()


def _replicas(overview: Overview) -> list[ReplicaStatus]:
    """The statuses of the groups' reachable replicas."""
    return [status for replicas in overview.groups.values() for status in reachable(replicas).values()]


async def _overview(controller: ControllerClient, dialer: Dialer) -> Overview:
    timeout = OPTIONS.query_timeout_seconds
    return await fetch_overview(controller, dialer, controller.addresses, timeout, with_sizes=False)


# ---- Choosing the layout


def _actual_owners(
    slices: Sequence[Slice], mapped: Sequence[Gid], locks: Sequence[tuple[Gid, pb.FencedShard]]
) -> list[Gid]:
    """The group that would get each slice now. A locked shard stays at its group, whatever the map says."""
    owners = list(mapped)
    starts = [each.start for each in slices]
    for gid, lock in locks:
        first = bisect_left(starts, lock.start)
        end = bisect_left(starts, lock.end) if lock.end else len(starts)
        owners[first:end] = [gid] * (end - first)
    return owners


def _choose_owners(disks: Disks, slices: Sequence[Slice], mapped: list[Gid]) -> list[Gid]:
    """The group for each slice, which is that in `mapped` unless a change pays. Raises BackupError."""
    compressed = [each.min_bytes for each in slices]
    # RocksDB does not compress recent writes, so a layout that does not depend on compression is preferred.
    for sizes in ([each.max_bytes for each in slices], compressed):
        planned = disks.place(sizes)
        planned_sizes, mapped_sizes = sizes_by_group(planned, sizes), sizes_by_group(mapped, sizes)
        if disks.is_balanced(mapped_sizes, planned_sizes):
            return mapped
        if disks.fullest_share(planned_sizes) <= 1:
            return planned
    if disks.fits_majorities(mapped_sizes, counts_logs=True):
        return mapped
    if disks.fits_majorities(planned_sizes, counts_logs=True):
        return planned
    if disks.fits_majorities(mapped_sizes, counts_logs=False):
        return mapped  # This may succeed if the logs happen to be short, and so is not refused.
    raise BackupError(
        f"the data does not fit into this cluster, so nothing was changed. One copy of it takes about "
        f"{format_size(sum(compressed))}. With the Raft logs, {disks.describe_shortage(planned_sizes)}. "
        f"{_advise_growth(disks, slices, planned)}. {ADD_SPACE}"
    )


def _advise_growth(disks: Disks, slices: Sequence[Slice], owners: Sequence[Gid]) -> str:
    """See `Disks.advise_growth`. It gets the uncompressed sizes, because a compaction may not compress."""
    return disks.advise_growth(sizes_by_group(owners, [each.max_bytes for each in slices]))


async def _is_prepared(controller: ControllerClient, overview: Overview) -> bool:
    """Whether an operator has pinned, moved, merged or split a shard. A move or a merge pins it."""
    if any(status.auto.pinned for status in reachable(overview.controllers).values()):
        return True
    config = overview.config
    if len(config.by_id) <= len(config.groups):
        return False  # `admin join` itself splits shards until each group has one.
    since = 0
    while since < config.num and (page := await controller.history(since, OPTIONS.query_timeout_seconds)):
        if any(change.HasField("split") and not change.reason for change in page):
            return True
        since = page[-1].num
    return False


# ---- Waiting for the map


async def _wait_for_groups(controller: ControllerClient, dialer: Dialer) -> None:
    """Wait until every group has learned the map, or the next run could lock its old shards again."""
    num = (await controller.query(None, OPTIONS.query_timeout_seconds)).num
    async for _ in Polls(OPTIONS.leader_timeout_seconds, OPTIONS.retry_seconds):
        overview = await _overview(controller, dialer)
        informed = {gid for gid, leader in overview.leaders().items() if leader.config_num >= num}
        behind = overview.config.groups.keys() - informed
        if not behind:
            return
    raise BackupError(
        f"group {min(behind)} has not learned the new shard map within "
        f"{OPTIONS.leader_timeout_seconds:.0f} s: `shardkv status` shows why. Then repeat the command"
    )
