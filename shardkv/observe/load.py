"""Computes the load of each group for `top` and the web page: operation rates, latency percentiles and sizes.

Replicas report counters and histograms that only grow, as for Prometheus. A rate is the difference between two
overviews. A process that is new, or whose counters were reset by a restart, has no rates until the next
overview.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import accumulate

from shardkv.observe.overview import Overview
from shardkv.shardctrler.shard_map import Gid
from shardkv.wire.calls import BUCKETS
from shardkv.wire.status import ReplicaStatus, ShardStatus, reachable

KINDS = ("reads", "writes")
OPERATIONS = -1  # In `Counts`, this pseudo-bucket holds the number of operations.
ALL_SHARDS = -2  # This one holds the sum from a brief status. Those of single shards lie below it.

Counts = Counter[tuple[str, int]]  # The key is a kind and a bucket of the latency histogram.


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


class LoadTracker:
    """Computes loads by comparing each overview with the previous one."""

    def __init__(self) -> None:
        self._counts_by_address: dict[str, Counts] = {}
        self._updated_at = 0.0

    def update(self, overview: Overview, now: float) -> dict[Gid, Load]:
        """Return the load of each group, and under 0 that of the cluster. `now` is monotonic, in seconds."""
        seconds = max(now - self._updated_at, 1e-3)
        self._updated_at = now
        previous = self._counts_by_address
        self._counts_by_address = {}
        loads: dict[Gid, Load] = {}
        cluster_delta = Counts()
        cluster_shards: list[ShardStatus] = []
        owned = overview.config.counts()
        for gid, replicas in overview.groups.items():
            delta = Counts()
            for address, status in reachable(replicas).items():
                counts = _counts_of(status)
                self._counts_by_address[address] = counts
                delta.update(_increase(previous.get(address, Counts()), counts))
            cluster_delta.update(delta)
            leader = overview.leader(gid)
            shards = [shard for shard in overview.shards(gid).values() if shard.state != "PULLING"]
            if leader is None:  # The shards still belong to the group, although their sizes are unknown.
                count = owned.get(gid, 0)
            else:
                count = len(shards) + leader.brief.omitted
                shards += leader.brief.sizes
            load = _load(shards, delta, seconds, leader.locks if leader else 0, leader is None)
            loads[gid] = replace(load, shards=count)
            cluster_shards += shards
        locks = sum(load.locks for load in loads.values())
        lacks_group = any(overview.leader(gid) is None for gid in overview.groups)
        lacks_group |= overview.failure is not None  # Without the map, whole groups may be unknown.
        total = _load(cluster_shards, cluster_delta, seconds, locks, lacks_group)
        return loads | {0: replace(total, shards=sum(load.shards for load in loads.values()))}


def _counts_of(status: ReplicaStatus) -> Counts:
    """The counters of one replica. Writes count only at the leader, because every replica applies them.

    Each served shard has its own pseudo-bucket below `OPERATIONS`. A sum over the shards would shrink when one
    of them leaves, which would look like a restart. The sums in a brief status do not shrink.
    """
    counts = Counts()
    for kind in KINDS if status.is_leader else ("reads",):
        if status.brief:
            counts[kind, ALL_SHARDS] = getattr(status.brief, kind)
            continue
        counts[kind, OPERATIONS] = 0  # The rate of a replica without shards is 0, and not unknown.
        for shard, shard_status in status.shards.items():
            if shard_status.state not in ("PULLING", "FROZEN"):
                counts[kind, ALL_SHARDS - shard] = getattr(shard_status, kind)
    for kind in KINDS:
        for bucket, count in enumerate(status.latency.get(kind, ())):
            counts[kind, bucket] = count
    return counts


def _increase(old: Counts, new: Counts) -> Counts:
    """What a replica's counters have gained, with the operations of all shards added up under `OPERATIONS`."""
    common = old.keys() & new.keys()
    increase = Counts()
    if any(new[key] < old[key] for key in common):
        return increase  # The replica has restarted.
    for kind, index in common:
        increase[kind, max(index, OPERATIONS)] += new[kind, index] - old[kind, index]
    return increase


def _load(shards: Sequence[ShardStatus], delta: Counts, seconds: float, locks: int, lacks_group: bool) -> Load:
    is_partial = lacks_group or any(shard.is_size_partial for shard in shards)
    return Load(
        keys=sum(shard.keys for shard in shards),
        size=sum(shard.bytes for shard in shards),
        reads=_rate(delta, "reads", seconds),
        writes=_rate(delta, "writes", seconds),
        read_ms=_p99_ms(delta, "reads"),
        write_ms=_p99_ms(delta, "writes"),
        partial=is_partial,
        locks=locks,
        estimated=any(shard.estimated for shard in shards),
        unknown=is_partial and not any(shard.has_size for shard in shards),
    )


def _rate(delta: Counts, kind: str, seconds: float) -> float | None:
    return delta[kind, OPERATIONS] / seconds if (kind, OPERATIONS) in delta else None


def _p99_ms(delta: Counts, kind: str) -> float | None:
    histogram = [delta[kind, bucket] for bucket in range(len(BUCKETS) + 1)]
    seconds = percentile(histogram, 0.99)
    return None if seconds is None else seconds * 1000
