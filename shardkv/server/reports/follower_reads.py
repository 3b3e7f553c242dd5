"""Adds the reads that followers serve to the leader's load, so that the balancer and the heat map see them.

A follower that has served reads sends their work and sampled keys to its leader at the end of its own window.
An idle one sends nothing, and a lost report is not retried. The leader's windows have another length, so it
spreads each report evenly over as much time as the report covers. Otherwise a steady load would seem to come in
bursts, and the balancer acts only on a load that lasts.
"""

import heapq
from dataclasses import dataclass

from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.state.machine import ShardMachine


def report_reads(machine: ShardMachine, seconds: float, max_sampled_shards: int) -> ctl.LoadReport:
    """The reads of this replica's window, which has lasted `seconds`. Only the busiest shards have keys."""
    loads = {shard: load for shard, load in machine.loads.items() if load.read_work}
    sampled = heapq.nlargest(max_sampled_shards, loads, key=lambda shard: loads[shard].read_work)
    report = ctl.LoadReport(window_ms=round(seconds * 1000))
    for shard, load in loads.items():
        report.shards.add(shard=shard, work=load.read_work, keys=load.read_keys() if shard in sampled else ())
    return report


@dataclass(slots=True)
class _Pending:
    report: ctl.LoadReport
    received_at: float
    counted: float = 0.0  # The fraction of the report that the shards' loads include.


class FollowerReads:
    """The followers' reports that the leader has not fully counted yet."""

    def __init__(self, machine: ShardMachine) -> None:
        self._machine = machine
        self._pending: list[_Pending] = []

    def add(self, report: ctl.LoadReport, now: float) -> None:
        self.count_until(now)  # This bounds the list while the leader waits for the controllers.
        self._pending.append(_Pending(report, now))

    def count_until(self, now: float) -> None:
        """Add the part of each report that has become due to the loads of the shards."""
        for each in self._pending:
            before = each.counted
            each.counted = min(1.0, (now - each.received_at) * 1000 / max(1, each.report.window_ms))
            for load in each.report.shards:
                descriptor = self._machine.ownership.descriptors.get(load.shard)
                if descriptor is not None and descriptor.serves:
                    work = int(each.counted * load.work) - int(before * load.work)
                    keys = load.keys[int(before * len(load.keys)) : int(each.counted * len(load.keys))]
                    self._machine.loads[load.shard].count_follower_reads(work, keys)
        self._pending = [each for each in self._pending if each.counted < 1]
