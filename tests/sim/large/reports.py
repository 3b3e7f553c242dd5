"""The load reports of a modelled group, with the limits of `shardkv/server/reports/load_reports.py`.

Sizes and median keys are exact as of the start of a window. No group is slow, and every machine is half idle.
"""

import asyncio
from contextlib import suppress
from itertools import count

from shardkv.server.peers import CALL_SECONDS
from shardkv.server.reports.load_reports import OPTIONS
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import ControllerUnavailable
from shardkv.state.shard_load import MAX_SAMPLES, MIN_STRIDE
from tests.sim.large.data import key_at
from tests.sim.loop import world_time

LOAD_NOISE = 0.03  # A group's load varies by up to this fraction from window to window.
SAMPLES = MAX_SAMPLES // 2  # A busy shard reports this many keys.
POOLED_SAMPLES = 6 * SAMPLES  # They come from a pool of this size, since new keys would cost too much.
HEALTH = {"write_us": 3000, "late_us": 100, "busy_percent": 50}


class Reporter:
    """Reports for one term of a group."""

    def __init__(self, cluster, group):
        self._cluster, self._group = cluster, group
        self._data, self._rng = cluster.data, cluster.rng
        self._pools = {}  # The sampled keys, by shard and hot range.

    async def report_forever(self):
        group, data = self._group, self._data
        await asyncio.sleep(self._rng.uniform(0, OPTIONS.first_seconds))
        seconds, began = OPTIONS.first_seconds, world_time()
        for number in count(1):
            report = self._begin_report(number, seconds)
            earlier_partners, _ = data.peers_of(group.gid)
            await asyncio.sleep(seconds)
            partners, waiting = data.peers_of(group.gid)
            report.partners.extend(sorted(partners | earlier_partners))
            report.waiting.extend(sorted(waiting))
            report.settled = not report.partners
            report.steady_ms = round(1000 * (world_time() - began))
            with suppress(ControllerUnavailable):
                seconds = await group.controller.report(report, CALL_SECONDS)

    def _begin_report(self, number, seconds):
        group, data = self._group, self._data
        scale = seconds * (1 + self._rng.uniform(-LOAD_NOISE, LOAD_NOISE))
        works = {shard: int(scale * data.work_on(shard)) for shard in data.held[group.gid].values()}
        machine = self._cluster.machine_at(group.voters[group.leader])
        report = pb.LoadReport(
            gid=group.gid,
            term=group.term,
            number=number,
            num=data.num,
            window_ms=round(1000 * seconds),
            work=sum(works.values()),
            size=data.size_of(group.gid),
            machine=machine.number,
            processors=machine.slots + 1,
            disks=[self._cluster.machine_at(group.voters[each]).disk() for each in group.live_voters],
            **HEALTH,
        )
        listed, add = _choose_listed(works, number), report.shards.add
        for shard in listed:
            size = int(shard.width * data.bytes)
            load = add(shard=shard.id, work=works[shard], size=size)
            if size >= OPTIONS.min_bytes_for_median:
                load.middle = shard.middle
        self._add_samples(listed[: OPTIONS.max_sampled_shards], report)
        return report

    def _add_samples(self, busiest, report):
        earlier, self._pools = self._pools, {}
        for shard, load in zip(busiest, report.shards, strict=False):
            wanted = min(SAMPLES, load.work // MIN_STRIDE)
            pool = self._pools[shard, self._data.hot] = earlier.get((shard, self._data.hot), [])
            if len(pool) < POOLED_SAMPLES:
                first = len(pool)
                pool += self._sample(shard, wanted) if wanted else ()
            else:
                first = self._rng.randrange(len(pool) - wanted)
            load.keys.extend(pool[first : first + wanted])

    def _sample(self, shard, wanted):
        """Random keys of a shard, in proportion to their load."""
        data, rng = self._data, self._rng
        even_share = shard.width * data.even_work / data.work_on(shard)
        all_keys = shard.low, shard.high
        hot_keys = max(shard.low, data.hot.low), min(shard.high, data.hot.high)
        ranges = rng.choices([all_keys, hot_keys], cum_weights=[even_share, 1], k=wanted)
        return [key_at(rng.uniform(low, high)) for low, high in ranges]


def _choose_listed(works, number):
    """The busiest shards, and then some of the others in rotation."""
    by_work = sorted(works, key=works.get, reverse=True)
    busiest, others = by_work[: OPTIONS.max_busy_shards], by_work[OPTIONS.max_busy_shards :]
    first = number * OPTIONS.max_measured_shards % max(1, len(others))
    rotated = others[first:] + others[:first]
    return busiest + rotated[: OPTIONS.max_rotating_shards]
