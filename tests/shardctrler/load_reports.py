"""Shard maps and load reports for the tests of the balancer."""

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

from shardkv.raft.errors import NotLeader
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.balance.balancer import Balancer
from shardkv.shardctrler.balance.loads import ShardLoad, Window
from shardkv.shardctrler.balance.modes import ON
from shardkv.shardctrler.balance.rules import ClusterStatistics
from shardkv.shardctrler.balance.state import BalancerState
from shardkv.shardctrler.features import LEVEL
from shardkv.shardctrler.locating.split_merge_gate import SplitMergeGate
from shardkv.shardctrler.shard_map import Config, Group, Shard
from tests.sim.models.balance_model import START_MS

MB = 1 << 20
HOUR = 3600


def statistics_of(
    windows: dict[int, list[Window]], config: Config, auto: BalancerState | None = None
) -> ClusterStatistics:
    return ClusterStatistics(START_MS, config, auto or BalancerState(ON), windows)


def two_groups(*starts: bytes) -> Config:
    """Shards that begin at these keys, alternately on groups 1 and 2."""
    ends = [*starts[1:], b""]
    shards = [
        Shard(n, start, end, 1 + (n - 1) % 2, 1, 1 + (n - 1) % 2)
        for n, (start, end) in enumerate(zip(starts, ends, strict=True), 1)
    ]
    return Config.of(2, shards, [Group(1, ("a:1",)), Group(2, ("b:1",))])


def windows_of(
    gid: int, config: Config, loads: dict[int, ShardLoad], count: int = 3, **more: object
) -> list[Window]:
    own = {id: load for id, load in loads.items() if config.by_id[id].gid == gid}
    work, size = sum(each.work for each in own.values()), sum(each.size for each in own.values())
    window = Window(config.num, 10.0, work, size, own, at_ms=START_MS)
    return [replace(window, **more)] * count  # type: ignore[arg-type]


# Two shards of group 1 have all the load, so one of them will move.
UNEVEN = {1: ShardLoad(3000.0, MB), 3: ShardLoad(3000.0, MB), 2: ShardLoad(0.0, 0), 4: ShardLoad(0.0, 0)}


def four_shards() -> Config:
    return two_groups(b"", b"h", b"p", b"t")


class Leader:
    """The part of a replica that the balancer uses."""

    def __init__(self) -> None:
        self.term, self.is_leader, self.leader, self.at_ms = 1, True, 1, START_MS

    def check_leader(self) -> None:
        if not self.is_leader:
            raise NotLeader(self.leader)

    def now_ms(self) -> int:
        return self.at_ms

    def wall_ms(self) -> int:
        return self.at_ms


def balancer_of(config: Config, mode: str) -> tuple[Balancer, Leader, Any]:
    leader = Leader()
    machine = SimpleNamespace(
        config=config,
        auto=BalancerState(mode),
        known_groups=config.groups,
        level=LEVEL,
        joined_since=lambda at_ms: set(),
        changes_since=lambda num, limit: [],
    )
    replica: Any = leader
    made: Any = machine
    return Balancer(replica, made, SplitMergeGate(replica, made, replica).propose), leader, made


def send_reports(made: Balancer, leader: Leader, config: Config, number: int, load: int = 3000) -> None:
    """Both groups report a window."""
    leader.at_ms += 1000
    for gid in (1, 2):
        report = pb.LoadReport(gid=gid, num=config.num, window_ms=1000, settled=True, term=1, number=number)
        report.steady_ms = 3_600_000
        for shard in config.by_id.values():
            if shard.gid == gid:
                report.shards.add(shard=shard.id, work=load + 7 * number if gid == 1 else 0, size=MB)
        report.work = sum(each.work for each in report.shards)
        made.report(report)
