"""Computes the load of each group for `top` and the web page: operation rates, latency percentiles and sizes.

Replicas report counters and histograms that only grow, as for Prometheus. A rate is the difference between two
overviews. A process that is new, or whose counters were reset by a restart, has no rates until the next
overview.
"""

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, zip_longest
from operator import sub
from typing import NamedTuple

from shardkv.shardctrler.shard_map import Gid
from shardkv.wire.brief_status import total_size
from shardkv.wire.calls import BUCKETS
from shardkv.wire.status import ReplicaStatus, ShardStatus, reachable
from shardkv.wire.util.steps import Steps, run_at_once
from shardkv_ops.observe.collecting.overview import Overview

KINDS = ("reads", "writes")


@dataclass(frozen=True, slots=True)
class Load:
    """The load of one group, or of the whole cluster. The field names are JSON keys of the web page.

    A rate is None until there are two overviews. A latency is None if there were no calls.
    """

    shards: int = 0
    keys: int = 0
    size: int = 0  # The bytes of all keys and values.
    # The rates of reads and writes, in operations per second.
    reads: float | None = None
    writes: float | None = None
    # The 99th percentiles of call latency. A call has one or more operations.
    read_ms: float | None = None
    write_ms: float | None = None
    partial: bool = False  # Some shards are not fully measured, so `keys` and `size` are lower bounds.
    locks: int = 0  # The number of held locks, including registrations and semaphore slots.
    estimated: bool = False  # `keys` and `size` include estimates.
    unknown: bool = False  # No size is known, so `keys` and `size` mean nothing.


def percentile(counts: Sequence[int], quantile: float) -> float | None:
    """Estimate a latency quantile in seconds from a histogram, by linear interpolation within a bucket.

    `counts` has one count for each of `BUCKETS`, followed by the count above the last bound.
    """
    total = sum(counts)
    if not total:
        return None
    bucket = bisect_left(list(accumulate(counts)), total * quantile)
    if bucket >= len(BUCKETS):
        return BUCKETS[-1]
    below = sum(counts[:bucket])
    low = BUCKETS[bucket - 1] if bucket else 0.0
    return low + (BUCKETS[bucket] - low) * (total * quantile - below) / counts[bucket]


class _Counters(NamedTuple):
    """The counters of one replica, by kind."""

    operations: dict[str, int]
    latency: dict[str, list[int]]


class _Increase(NamedTuple):
    """What the counters of one replica have gained for one kind."""

    kind: str
    operations: int | None  # It is None unless both overviews have counted this kind at the replica.
    latency: list[int]


class LoadTracker:
    """Computes loads by comparing each overview with the previous one."""

    def __init__(self) -> None:
        self._counters_by_address: dict[str, _Counters] = {}
        self._updated_at = 0.0
        self._gids: set[Gid] | None = None  # The groups of the previous overview, if that had the map.
        self._total = Load()  # The cluster's load over the last interval that had the same groups at both ends.

    def update(self, overview: Overview, now: float) -> dict[Gid, Load]:
        """Return the load of each group, and under 0 that of the cluster. `now` is monotonic, in seconds."""
        return run_at_once(self.update_steps(overview, now))

    def update_steps(self, overview: Overview, now: float) -> Steps[dict[Gid, Load]]:
        seconds = max(now - self._updated_at, 1e-3)
        self._updated_at = now
        previous = self._counters_by_address
        self._counters_by_address = {}
        loads: dict[Gid, Load] = {}
        cluster_increases: list[_Increase] = []
        group_sizes: list[ShardStatus] = []
        owned = overview.config.counts()
        for gid, replicas in overview.groups.items():
            yield
            increases = []
            for address, status in reachable(replicas).items():
                counters = self._counters_by_address[address] = _counters_of(status)
                if address in previous:
                    increases += _increases(previous[address], counters)
            cluster_increases += increases
            leader = overview.leader(gid)
            shards = [shard for shard in overview.shards(gid).values() if shard.state != "PULLING"]
            if leader is None:  # The shards still belong to the group, although their sizes are unknown.
                count = owned.get(gid, 0)
            else:
                count = len(shards) + leader.brief.omitted
                shards += leader.brief.sizes
            load = _load(shards, increases, seconds, leader.locks if leader else 0, leader is None)
            loads[gid] = replace(load, shards=count)
            if shards:
                group_sizes.append(total_size(shards))
        locks = sum(load.locks for load in loads.values())
        lacks_group = any(overview.leader(gid) is None for gid in overview.groups)
        lacks_group |= overview.failure is not None  # Without the map, whole groups may be unknown.
        total = _load(group_sizes, cluster_increases, seconds, locks, lacks_group)
        total = self._bridge_change_of_groups(overview, total)
        return loads | {0: replace(total, shards=sum(load.shards for load in loads.values()))}

    def _bridge_change_of_groups(self, overview: Overview, total: Load) -> Load:
        """Repeat the last rates of the cluster if a group has come or gone.

        Such a group is in only one of the two overviews, so the sum lacks its operations, and would show a dip.
        """
        previous, self._gids = self._gids, set(overview.groups) if overview.failure is None else None
        if previous is None or self._gids in (None, previous):
            self._total = total
        return replace(total, reads=self._total.reads, writes=self._total.writes)


def _counters_of(status: ReplicaStatus) -> _Counters:
    """Writes count only at the leader, because every replica applies them."""
    kinds = KINDS if status.is_leader else ("reads",)
    totals = {"reads": status.total_reads, "writes": status.total_writes}
    return _Counters({kind: totals[kind] for kind in kinds}, status.latency)


def _increases(old: _Counters, new: _Counters) -> list[_Increase]:
    increases = []
    for kind in KINDS:
        is_counted = kind in old.operations and kind in new.operations
        operations = new.operations[kind] - old.operations[kind] if is_counted else None
        latency = list(map(sub, new.latency.get(kind, ()), old.latency.get(kind, ())))
        if min([operations or 0, *latency]) < 0:
            return []  # The replica has restarted.
        increases.append(_Increase(kind, operations, latency))
    return increases


def _load(
    shards: Sequence[ShardStatus], increases: Sequence[_Increase], seconds: float, locks: int, lacks_group: bool
) -> Load:
    is_partial = lacks_group or any(shard.is_size_partial for shard in shards)
    return Load(
        keys=sum(shard.keys for shard in shards),
        size=sum(shard.bytes for shard in shards),
        reads=_rate(increases, "reads", seconds),
        writes=_rate(increases, "writes", seconds),
        read_ms=_p99_ms(increases, "reads"),
        write_ms=_p99_ms(increases, "writes"),
        partial=is_partial,
        locks=locks,
        estimated=any(shard.estimated for shard in shards),
        unknown=is_partial and not any(shard.has_size for shard in shards),
    )


def _rate(increases: Sequence[_Increase], kind: str, seconds: float) -> float | None:
    counts = [each.operations for each in increases if each.kind == kind and each.operations is not None]
    return sum(counts) / seconds if counts else None


def _p99_ms(increases: Sequence[_Increase], kind: str) -> float | None:
    histograms = [each.latency for each in increases if each.kind == kind]
    total = [sum(bucket) for bucket in zip_longest(*histograms, fillvalue=0)]
    seconds = percentile(total, 0.99)
    return None if seconds is None else seconds * 1000
