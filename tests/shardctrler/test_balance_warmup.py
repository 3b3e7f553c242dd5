"""Tests that the balancer counts as idle only the time in which it has observed a shard."""

import pytest

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.balance.modes import DRY_RUN
from shardkv.shardctrler.balance.options import OPTIONS
from shardkv.shardctrler.shard_map import Config, Group, Shard
from tests.helpers.runners import on_a_real_loop
from tests.shardctrler.load_reports import START_MS, balancer_of

STEP_MS = 10_000
SHARDS = [Shard(n + 1, bytes([n]) if n else b"", bytes([n + 1]) if n < 7 else b"", 1, 1, 1) for n in range(8)]
CONFIG = Config.of(2, SHARDS, [Group(1, ("g:1",))])


class Cluster:
    """One idle group with eight small shards, whose controllers have a new leader."""

    def __init__(self):
        self.balancer, self.leader, self.machine = balancer_of(CONFIG, DRY_RUN)

    def report(self, **fields):
        report = pb.LoadReport(gid=1, num=2, window_ms=STEP_MS, settled=True, steady_ms=1 << 30, **fields)
        report.shards.extend(pb.ShardLoad(shard=shard.id, size=1) for shard in SHARDS)
        self.balancer._decided_at = float("-inf")
        self.balancer.report(report)

    def time_until_merge(self, limit_ms=3 * OPTIONS.merge_warmup_ms, **fields):
        for waited in range(0, limit_ms, STEP_MS):
            self.leader.at_ms += STEP_MS
            self.report(**fields)
            if self.balancer._decision.operation is not None:
                return waited
        return None


def before_the_first_entry(cluster):
    cluster.leader.at_ms, cluster.machine.config, cluster.machine.known_groups = 0, Config(), {}
    cluster.report()
    cluster.leader.at_ms = START_MS


def long_before_the_map_is_rebuilt(cluster):
    cluster.machine.config, cluster.machine.known_groups = Config(), {}
    assert cluster.time_until_merge() is None


def before_the_clock_catches_up(cluster):
    cluster.report()
    cluster.leader.at_ms += 24 * 3_600_000


@pytest.mark.parametrize(
    "begin", [before_the_first_entry, long_before_the_map_is_rebuilt, before_the_clock_catches_up]
)
@on_a_real_loop
async def test_no_merge_follows_from_time_without_reports_of_the_shards(begin):
    begin(cluster := Cluster())
    cluster.machine.config, cluster.machine.known_groups = CONFIG, CONFIG.groups
    assert cluster.time_until_merge() == OPTIONS.merge_warmup_ms
    await cluster.balancer.stop()


@on_a_real_loop
async def test_the_time_before_a_restore_does_not_count():
    cluster = Cluster()
    assert cluster.time_until_merge(OPTIONS.merge_warmup_ms) is None
    assert cluster.time_until_merge(restore_generation=1) == OPTIONS.merge_warmup_ms
    await cluster.balancer.stop()
