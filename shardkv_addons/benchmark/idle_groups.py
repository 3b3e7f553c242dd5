"""Explains why some groups got no operations in a run, or fewer than others."""

import math
from collections import Counter, defaultdict
from collections.abc import Mapping

from shardkv import ShardMap
from shardkv_addons.benchmark.results import RunResults
from shardkv_addons.benchmark.workload import SPREAD, Workload

MAX_EXCESS = 0.15  # A load is uneven if a group has this much more than an equal share.
NOISE_DEVIATIONS = 4  # In a short run, the excess must also be this many standard deviations.


def explain_uneven_load(results: RunResults, workload: Workload, shard_map: ShardMap) -> list[str]:
    """Return a line if the groups that served operations had different shares of them."""
    shares = {gid: share for gid, share in results.group_shares().items() if share}
    operations = results.total().operations
    if not shares or not operations:
        return []
    noise = NOISE_DEVIATIONS * math.sqrt((len(shares) - 1) / operations)
    if _excess(shares) <= max(MAX_EXCESS, noise):
        return []
    key_counts = Counter(shard_map.shard_for(key).gid for key in workload.sample_keys())
    if _excess(key_counts) <= MAX_EXCESS:
        reason = "Either the map has changed during the run, or a group has failed"
        if workload.distribution != "uniform":
            reason += f", or the {workload.distribution} distribution favours a few keys"
    elif workload.shape != SPREAD:
        reason = (
            f"The keys of --key-shape {workload.shape} do not follow the map: spread them with "
            "`shardkv admin scatter`, or use --key-shape spread"
        )
    elif workload.is_kept:
        reason = (
            "The keys of a kept series do not follow the map: spread them with `shardkv admin scatter`, or "
            "omit --keep"
        )
    else:
        reason = "There are too few keys to spread: raise --keys"
    listed = ", ".join(f"group {gid}: {share:.0%}" for gid, share in shares.items())
    return [f"the load was uneven ({listed}), so the figures may understate what the groups can do. {reason}"]


def _excess(amounts: Mapping[int, float]) -> float:
    """By which fraction the largest amount exceeds the mean."""
    return max(amounts.values()) * len(amounts) / sum(amounts.values()) - 1


def explain_idle_groups(results: RunResults, workload: Workload, shard_map: ShardMap) -> list[str]:
    """Return one line for each reason why groups were idle. `shard_map` is from the start of the run."""
    idle = [gid for gid, share in results.group_shares().items() if not share]
    if not idle or not results.total().operations:
        return []
    key_owners = {shard_map.shard_for(key).gid for key in workload.sample_keys()}
    shard_owners = {shard.gid for shard in shard_map.shards}
    by_reason = defaultdict[str, list[int]](list)
    for gid in idle:
        if gid not in shard_owners:
            reason = "no shard was there. `shardkv admin rebalance` gives every group one"
        elif gid in key_owners and results.total().errors:
            reason = "operations have failed. `shardkv status` shows whether a group is down"
        elif gid in key_owners:
            reason = "the run was too short to reach the keys there, or their shards have moved away"
        elif workload.prefix:
            reason = (
                "shards are ranges of keys, and the keys below --prefix all fall into other groups' shards. "
                "`shardkv admin scatter` spreads them"
            )
        elif workload.shape == SPREAD:
            reason = "no key of the run is in the shards there. `shardkv admin query` shows their ranges"
        else:
            reason = (
                f"shards are ranges of keys, and the keys of --key-shape {workload.shape} all fall into other "
                "groups' shards. Spread those shards with `shardkv admin scatter`, "
                "give `shardkv admin auto on` the time to do so, or use --key-shape spread"
            )
        by_reason[reason].append(gid)
    return [f"{_name(gids)} served no operations: {reason}" for reason, gids in by_reason.items()]


def _name(gids: list[int]) -> str:
    return f"group {gids[0]}" if len(gids) == 1 else f"groups {', '.join(map(str, gids))}"
