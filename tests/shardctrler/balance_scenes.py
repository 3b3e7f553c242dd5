"""Clusters of any size with steady load reports, for the tests of single decisions of the balancer."""

from dataclasses import replace

from shardkv.shardctrler.balance.balancer import operation_to_pb
from shardkv.shardctrler.balance.disks import Disk
from shardkv.shardctrler.balance.loads import ShardLoad, Window
from shardkv.shardctrler.balance.modes import ON
from shardkv.shardctrler.balance.rules import ClusterStatistics, decide
from shardkv.shardctrler.balance.state import BalancerState
from shardkv.shardctrler.machine import plan_operation
from shardkv.shardctrler.shard_map import Config, Group, Shard
from tests.shardctrler.load_reports import MB, START_MS


def disk_at(percent, id):
    return Disk(id, 10_000 * MB, (100 - percent) * 100 * MB, 0)


class Scene:
    """Each argument has the loads of one group's shards. Groups and shards are numbered from 1."""

    def __init__(self, *groups, size=MB):
        owned = [(gid, work) for gid, works in enumerate(groups, 1) for work in works]
        bounds = [b"", *(b"%05d" % id for id in range(2, len(owned) + 1)), b""]
        shards = [Shard(id, bounds[id - 1], bounds[id], gid, 1, gid) for id, (gid, _) in enumerate(owned, 1)]
        gids = range(1, len(groups) + 1)
        self.config = Config.of(2, shards, [Group(gid, (f"g{gid}:1",)) for gid in gids])
        self.loads = {id: ShardLoad(work, size, (), b"%05d5" % id) for id, (_, work) in enumerate(owned, 1)}
        self.auto = BalancerState(ON)
        self.fields = {gid: {} for gid in gids}  # These replace fields of each group's windows.
        self.arriving = set()  # No report lists these shards.
        self.now_ms = START_MS

    def change(self, id, **fields):
        self.loads[id] = replace(self.loads[id], **fields)

    def sample(self, id):
        """Give the shard sampled keys that divide its load."""
        self.change(id, keys=tuple(b"%05d%02d" % (id, n) for n in range(100)))

    def migrate(self, source, target):
        for gid, partner in ((source, target), (target, source)):
            partners = self.fields[gid].get("partners", frozenset()) | {partner}
            self.fields[gid].update(settled=False, partners=partners)

    def windows(self):
        listed = {gid: {} for gid in self.fields}
        for id in sorted(self.loads.keys() - self.arriving):
            listed[self.config.by_id[id].gid][id] = self.loads[id]
        windows = {}
        for gid, loads in listed.items():
            work = sum(load.work for load in loads.values())
            size = sum(load.size for load in loads.values())
            window = Window(self.config.num, 10.0, work, size, loads, at_ms=self.now_ms)
            windows[gid] = [replace(window, **self.fields[gid])] * 3
        return windows

    def statistics(self, **fields):
        return replace(ClusterStatistics(self.now_ms, self.config, self.auto, self.windows()), **fields)

    def decide(self, **fields):
        return decide(self.statistics(**fields))

    def routes(self, **fields):
        """The source and the target of each operation of a decision."""
        return [(self.config.by_id[each.shard].gid, each.to) for each in self.decide(**fields).operations]

    def move(self, operation, arrives=True):
        assert operation.kind == "move"
        plan = plan_operation(
            self.config, operation_to_pb(operation, self.config.num), self.auto, 0, self.now_ms
        )
        self.config.apply(plan.steps[0](self.config))
        self.auto.record(replace(plan.record, num=self.config.num))
        if not arrives:
            self.arriving.add(operation.shard)
            self.migrate(plan.record.source, operation.to)

    def converge(self):
        """Carry out moves until there are none. Returns their number."""
        while operations := self.decide().operations:
            for operation in operations:
                self.move(operation)
        return len(self.auto.operations)

    @property
    def busiest(self):
        """The highest load of a group, as a multiple of the mean."""
        works = [windows[0].work for windows in self.windows().values()]
        return max(works) * len(works) / sum(works)
