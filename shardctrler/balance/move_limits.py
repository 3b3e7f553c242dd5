"""Limits on the balancer's moves for each group and machine, like the store limits of TiKV. Pure.

    group      It receives one shard at a time, and sends at most four. Its moves per hour are limited too.
    machine    It takes part in one move at a time for every three processors or groups, but in at least two.

A report names only the machine of the group's leader. So each replica's disk counts as a machine too.

An operator who has set a `move-rate` may be protecting a narrow link. Then each group and machine takes part in
only one move at a time, so that the balancer does not multiply that rate.

The moves under way are derived from the replicated records and the groups' reports, so a new leader of the
controllers enforces the same limits. Moves that an operator or a join has started do not count. They may take
hours, and must not keep a full disk from being relieved.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping

from shardkv.shardctrler.balance.decision import ClusterStatistics
from shardkv.shardctrler.balance.loads import Window
from shardkv.shardctrler.balance.options import OPTIONS
from shardkv.shardctrler.balance.state import OperationRecord
from shardkv.shardctrler.shard_map import NO_GROUP, Gid, ShardId


def max_moves_per_hour(groups: int, shards: int = 0) -> int:
    """The limit on the moves from and to a group per hour in a cluster of `groups`.

    It lets a group hand a part of its load to each of the others, and move that many `shards` besides.
    """
    return 12 + 4 * groups + shards


class MoveLimits:
    """Counts the moves of each group and machine, and says whether another one may begin."""

    def __init__(self, statistics: ClusterStatistics, newest: Mapping[Gid, Window]) -> None:
        """`newest` has the last report of each group that takes part in the decision."""
        self._statistics = statistics
        self._newest = newest
        self._is_rate_limited = statistics.auto.max_move_rate > 0
        self._machines = {gid: _machines_of(window) for gid, window in newest.items()}
        self._free_slots = self._slots_of_machines()
        self._routes: set[tuple[Gid, Gid]] = set()  # The source and the target of each move under way.
        self._sending = Counter[Gid]()
        self._receiving = Counter[Gid]()
        self.last_hour = Counter[Gid]()  # The moves from and to each group.
        self._lost_shards = Counter[Gid]()  # By how many shards those moves have made each group smaller.
        # The bytes that each group gains or loses by moves that its reported disks do not show yet.
        self.unreported_bytes = Counter[Gid]()
        self._count_recorded_moves()

    def _slots_of_machines(self) -> dict[int, int]:
        sizes = Counter(machine for machines in self._machines.values() for machine in machines)
        if self._is_rate_limited:
            return dict.fromkeys(sizes, 1)
        for window in self._newest.values():
            sizes[window.machine] = max(sizes[window.machine], window.processors)
        return {
            machine: max(OPTIONS.min_moves_per_machine, size // OPTIONS.processors_per_move)
            for machine, size in sizes.items()
        }

    def _count_recorded_moves(self) -> None:
        statistics = self._statistics
        moves = [record for record in statistics.auto.operations if record.source]
        later_routes: set[tuple[Gid, Gid]] = set()
        next_source: dict[ShardId, Gid] = {}
        for record in reversed(moves):
            # A record names no target. That is the group which still has the shard, or which it left next.
            shard = statistics.config.by_id.get(record.moved_shard)
            owner = shard.gid if shard is not None and shard.epoch <= record.num else NO_GROUP
            target = owner or next_source.get(record.moved_shard, NO_GROUP)
            next_source[record.moved_shard] = record.source
            age_ms = statistics.now_ms - record.at_ms
            if age_ms < OPTIONS.rate_limit_window_ms:
                self.last_hour[record.source] += 1
                self.last_hour[target] += 1
                if target and record.kind == "move":
                    self._lost_shards[record.source] += 1
                    self._lost_shards[target] -= 1
            # A route has one move at a time, so only its last move can be under way.
            route = (record.source, target)
            is_under_way = route not in later_routes and self._is_under_way(record, owner)
            later_routes.add(route)
            if is_under_way:
                # A move that is stuck, or has a very low `move-rate`, must not block its machines for ever.
                self._occupy(*route, loads_machines=age_ms < OPTIONS.max_busy_ms)
            if is_under_way or age_ms < OPTIONS.disk_delay_ms:
                self.unreported_bytes[record.source] -= record.size
                self.unreported_bytes[target] += record.size

    def _is_under_way(self, record: OperationRecord, target: Gid) -> bool:
        window = self._newest.get(target)
        if window is None or record.source not in self._newest:
            return False  # The shard has been moved again, or one of the groups is unreachable.
        if window.num < record.num:
            return True
        if window.settled or record.moved_shard in window.shards:
            return False
        # A report names no partners while a split or a merge is under way too.
        return record.source in window.partners or not window.partners

    def _occupy(self, source: Gid, target: Gid, loads_machines: bool = True) -> None:
        self._routes.add((source, target))
        self._sending[source] += 1
        self._receiving[target] += 1
        if loads_machines:
            for machine in self._machines[source] | self._machines[target]:
                self._free_slots[machine] -= 1

    def add(self, source: Gid, target: Gid) -> None:
        """Count a move that this decision begins."""
        self._occupy(source, target)
        self.last_hour.update((source, target))

    def has_reached_hourly_limit(self, gid: Gid) -> bool:
        config = self._statistics.config
        window = self._newest[gid]
        # The limit must not shrink while a group gives its shards away.
        own_shards = len(window.shards) + self._lost_shards[gid]
        mean_shards = len(config.by_id) // len(config.groups)
        # The few shards that splits by load create do not raise it.
        extra_shards = max(own_shards, mean_shards) - OPTIONS.max_shards_per_group
        shards = max(extra_shards, window.size // OPTIONS.split_bytes)
        return self.last_hour[gid] >= max_moves_per_hour(len(config.groups), shards)

    def may_send(self, gid: Gid, is_urgent: bool = False) -> bool:
        return self._has_slot(gid, OPTIONS.max_moves_per_source - self._sending[gid], is_urgent)

    def targets_for(self, source: Gid, gids: Iterable[Gid], is_urgent: bool = False) -> Iterator[Gid]:
        """The groups among `gids` to which the source may begin a move now."""
        if not self.may_send(source, is_urgent):
            return
        for gid in gids:
            is_new_route = gid != source and (source, gid) not in self._routes
            if is_new_route and self._has_slot(gid, 1 - self._receiving[gid], is_urgent):
                yield gid

    def _has_slot(self, gid: Gid, own_slots: int, is_urgent: bool) -> bool:
        """An urgent move has no hourly limit, and without a `move-rate` it has one more slot everywhere."""
        free = min([own_slots, *(self._free_slots[machine] for machine in self._machines[gid])])
        if self._is_rate_limited:
            free = min(free, 1 - self._sending[gid] - self._receiving[gid])
        elif is_urgent:
            free += 1
        return free > 0 and (is_urgent or not self.has_reached_hourly_limit(gid))


def _machines_of(window: Window) -> set[int]:
    """The ids of the leader's machine and of the replicas' disks, as far as they are known."""
    return {window.machine, *(disk.id for disk in window.disks)} - {0}
