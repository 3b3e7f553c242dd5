"""Explains why some groups got no operations in a run."""

from __future__ import annotations

from collections import defaultdict

from shardkv.benchmark.results import RunResults
from shardkv.benchmark.workload import SPREAD, Workload
from shardkv.shardctrler.shard_map import Config, Gid


def explain_idle_groups(results: RunResults, workload: Workload, config: Config) -> list[str]:
    """Return one line for each reason why groups were idle. `config` is the map at the start of the run."""
    idle = [gid for gid, share in results.group_shares().items() if not share]
    if not idle or not results.total().operations:
        return []
    key_owners = {config.lookup(key).gid for key in workload.sample_keys()}
    shard_counts = config.counts()
    by_reason = defaultdict[str, list[Gid]](list)
    for gid in idle:
        if not shard_counts.get(gid):
            reason = "no shard was there. `shardkv admin rebalance` gives every group one"
        elif gid in key_owners and results.total().errors:
            reason = "operations have failed. `shardkv status` shows whether a group is down"
        elif gid in key_owners:
            reason = "the run was too short to reach the keys there, or their shards have moved away"
        elif workload.prefix:
            reason = (
                "shards are ranges of keys, and the keys below --prefix all fall into other groups' shards. "
                "`shardkv admin split` and `shardkv admin move` spread them"
            )
        elif workload.shape == SPREAD:
            reason = "no key of the run is in the shards there. `shardkv admin query` shows their ranges"
        else:
            reason = (
                f"shards are ranges of keys, and the keys of --key-shape {workload.shape} all fall into other "
                "groups' shards. Split and move those shards (`shardkv admin split`, `shardkv admin move`), "
                "give `shardkv admin auto on` the time to do so, or use --key-shape spread"
            )
        by_reason[reason].append(gid)
    return [f"{_name(gids)} served no operations: {reason}" for reason, gids in by_reason.items()]


def _name(gids: list[Gid]) -> str:
    return f"group {gids[0]}" if len(gids) == 1 else f"groups {', '.join(map(str, gids))}"
