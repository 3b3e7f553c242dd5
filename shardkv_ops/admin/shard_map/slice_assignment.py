"""Splits and moves shards until each slice belongs to the group that `placement.py` has chosen.

`load` uses both modules too, so they must not need the servers' dependencies.
"""

from collections.abc import Sequence
from itertools import groupby

from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.balance.options import OPTIONS as BALANCER_OPTIONS
from shardkv.shardctrler.client import ControllerClient
from shardkv.shardctrler.shard_map import Config, Gid, ShardId
from shardkv.wire.util.tasks import run_each
from shardkv_ops.admin.shard_map.slice_placement import Slice

TIMEOUT_SECONDS = 10.0  # This limits each request to the controllers.
MAX_UNPINS_IN_FLIGHT = 64


def cuts_by_size(config: Config, slices: Sequence[Slice]) -> list[bytes]:
    """The keys that divide each shard that the balancer would split into parts of about half that size."""
    cuts = []
    for _, in_shard in groupby(slices, key=lambda each: config.lookup(each.start).id):
        members = list(in_shard)
        if sum(each.max_bytes for each in members) < BALANCER_OPTIONS.split_bytes:
            continue
        size = 0
        for each in members:
            if size >= BALANCER_OPTIONS.split_bytes / 2:
                cuts.append(each.start)
                size = 0
            size += each.max_bytes
    return cuts


async def assign_slices(controller: ControllerClient, slices: Sequence[Slice], owners: Sequence[Gid]) -> None:
    """Give each slice to its owner, in shards of a normal size. Steps that are already done are skipped."""
    owner_changes = [slices[at].start for at in range(1, len(slices)) if owners[at] != owners[at - 1]]
    config = await _split(controller, await controller.query(None, TIMEOUT_SECONDS), owner_changes)
    targets = {config.lookup(each.start).id: gid for each, gid in zip(slices, owners, strict=True)}
    for shard, gid in targets.items():
        if config.by_id[shard].gid != gid:
            await controller.change(ctl.AdminRequest(move=ctl.MoveShard(shard=shard, gid=gid)), TIMEOUT_SECONDS)
    # These splits follow the moves, so that the number of migrations does not grow with the data.
    config = await _split(controller, config, cuts_by_size(config, slices))
    await unpin_slices(controller, config, slices)


async def unpin_slices(controller: ControllerClient, config: Config, slices: Sequence[Slice]) -> None:
    """The controllers take the splits and moves for an operator's, which the balancer would never revise."""

    async def unpin(shard: ShardId) -> None:
        await controller.admin(ctl.AdminRequest(pin=ctl.Pin(shard=shard, pinned=False)), TIMEOUT_SECONDS)

    with_data = sorted({config.lookup(each.start).id for each in slices})
    await run_each(with_data, unpin, MAX_UNPINS_IN_FLIGHT)


async def _split(controller: ControllerClient, config: Config, keys: Sequence[bytes]) -> Config:
    """Let a shard begin at each of these ascending keys, and return the new map."""
    for key in reversed(keys):  # The lower part keeps the shard's id, so `config` stays valid for the next key.
        shard = config.lookup(key)
        if shard.start != key:
            # Without `force`, a split would wait for the shard's migration, which waits for the lock.
            split = ctl.SplitShard(shard=shard.id, key=key, force=True)
            await controller.change(ctl.AdminRequest(split=split), TIMEOUT_SECONDS)
    return await controller.query(None, TIMEOUT_SECONDS)
