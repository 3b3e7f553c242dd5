"""Pre-splits a running cluster for a bulk write, which could fill a group before the balancer reacts.

It plans like a restore (`slice_placement.py`), but for the free space, and from a sample of the
keys. The sizes are uncompressed, because RocksDB does not compress recent writes.
"""

from collections import Counter
from collections.abc import Callable, Sequence

from shardkv.shardctrler.balance.options import OPTIONS as BALANCER_OPTIONS
from shardkv.shardctrler.client import AccessDenied, AdminRefused, ControllerUnavailable
from shardkv.shardctrler.planner import MAX_SPLIT_KEY_BYTES
from shardkv.shardctrler.shard_map import Config, Gid, Shard, boundary_between
from shardkv.wire.status import leader_among
from shardkv.wire.util.text import format_size
from shardkv_ops.admin.data.key_sample import KeySample
from shardkv_ops.admin.errors import UNREACHABLE, Failed
from shardkv_ops.admin.session import Session
from shardkv_ops.admin.shard_map.map_wait import WAIT_SECONDS, MapWait
from shardkv_ops.admin.shard_map.slice_assignment import TIMEOUT_SECONDS, assign_slices, unpin_slices
from shardkv_ops.admin.shard_map.slice_placement import COMFORTABLE_SHARE, Disks, Slice, sizes_by_group
from shardkv_ops.observe.collecting.overview import AwaitedShards, Overview


async def make_room(session: Session, sample: KeySample, notify: Callable[[str], None]) -> None:
    """Spread the sample's shards if a disk would get tight while others have room.

    Raises Failed if they may not be spread, and the data does not fit as they are.
    """
    try:
        overview = await session.overview(TIMEOUT_SECONDS)
    except ControllerUnavailable:
        return  # The groups accept writes without the controllers.
    slices = _slices_of(sample, overview.config)
    targets = overview.leaders().keys() & overview.config.groups.keys()
    if not slices or not targets:
        return
    disks = Disks(overview.groups, targets, keeps_data=True)
    sizes = [each.max_bytes for each in slices]
    shards = [overview.config.lookup(each.start) for each in slices]
    owners = disks.place(sizes)
    mapped = sizes_by_group([shard.gid for shard in shards], sizes)
    planned = sizes_by_group(owners, sizes)
    share = disks.fullest_share(mapped)
    if share <= max(COMFORTABLE_SHARE, BALANCER_OPTIONS.overload_ratio * disks.fullest_share(planned)):
        return
    obstacle = _find_obstacle(overview, shards)
    if not obstacle and disks.fullest_share(planned + _moved_bytes(overview, shards, owners)) >= share:
        obstacle = "the data that they already hold would fill another group"
    if not obstacle:
        try:
            await assign_slices(session.controller, slices, owners)
        except AccessDenied:
            obstacle = "only an admin may change them"
        except AdminRefused as error:  # The balancer or another load may have changed the same shards.
            obstacle = f"the controllers refused a change ({error})"
            config = await session.controller.query(None, TIMEOUT_SECONDS)
            await unpin_slices(session.controller, config, slices)
        else:
            notify(f"spreading the shards first, to make room for about {format_size(sample.total_bytes)}")
            return await _wait_for_moves(session, slices)
    if not disks.fits_majorities(mapped, counts_logs=True):
        raise Failed(
            f"the data would fill a group, so it was not written: {disks.describe_shortage(mapped)}. Other "
            f"groups have room, but the shards were not spread, because {obstacle}. Divide them among the "
            "groups with `shardkv admin scatter`, or write the data in smaller parts"
        )


def _slices_of(sample: KeySample, config: Config) -> list[Slice]:
    sizes = Counter[bytes]()  # By the start of each slice, in ascending order.
    start = previous = b""
    for key in sorted(sample.keys):
        shard_start = config.lookup(key).start
        if not sizes or shard_start > previous:
            start = shard_start
        elif 0 < len(boundary := boundary_between(previous, key)) <= MAX_SPLIT_KEY_BYTES:
            start = boundary
        sizes[start] += sample.step_bytes
        previous = key
    return [Slice(start, size, size) for start, size in sizes.items()]


def _find_obstacle(overview: Overview, shards: Sequence[Shard]) -> str:
    """Why the balancer would not change these shards either. It is empty if nothing prevents that."""
    leader = leader_among(overview.controllers.values())
    if leader is None or leader.auto.mode != "on":
        return "the balancer is not on"
    ids = {shard.id for shard in shards}
    if pinned := ids.intersection(leader.auto.pinned):
        return f"shard {min(pinned)} is pinned"
    if any(shard in ids and status.restoring for _, shard, status in overview.all_shards()):
        return "a restore has locked them"
    if down := ids & overview.held_up_shards():
        return f"a fault holds up shard {min(down)}"
    return ""


def _moved_bytes(overview: Overview, shards: Sequence[Shard], owners: Sequence[Gid]) -> Counter[Gid]:
    """The most existing data that each group would get. Any part of a shard may have all of its data."""
    moved = Counter[Gid]()
    for shard, gid in set(zip(shards, owners, strict=True)):
        if gid != shard.gid and (status := overview.shards(shard.gid).get(shard.id)):
            moved[gid] += status.bytes
    return moved


async def _wait_for_moves(session: Session, slices: Sequence[Slice]) -> None:
    """Until a shard has arrived, its writes go to its old group."""
    config = await session.controller.query(None, TIMEOUT_SECONDS)
    ids = {config.lookup(each.start).id for each in slices}
    awaited = AwaitedShards(lambda shard: shard.id in ids, only_own=True)
    wait = MapWait(session, awaited, TIMEOUT_SECONDS, WAIT_SECONDS, is_limited=False)
    outcome = await wait.until_served((), on_overview=lambda _: None, on_progress=lambda _: None)
    if outcome.failure:
        raise Failed(f"the data was not written, because {outcome.failure}", UNREACHABLE)
