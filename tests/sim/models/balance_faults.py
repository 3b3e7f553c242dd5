"""The balancer's model with fault injection, all drawn from one seed: `python -m tests.sim.balance_walk --seeds
N`.

Load reports are lost, delayed, duplicated and reordered. The controller's leader changes, also in the middle of
an operation. The next leader has no windows and no peaks, and its clock is minutes off, as far as the
replicated clock allows. Operations are applied late, or find that an admin has changed the map. Groups are
slow, very slow, full or unreachable for a while, and they join and leave. Migrations take minutes.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Set
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import accumulate
from random import Random

from shardkv.shardctrler import planner
from shardkv.shardctrler.balance import rules
from shardkv.shardctrler.balance.liveness import are_too_many_excluded
from shardkv.shardctrler.balance.loads import LoadStatistics, ShardLoad, Window
from shardkv.shardctrler.balance.options import OPTIONS
from shardkv.shardctrler.balance.rules import BalanceOperation, ClusterStatistics
from shardkv.shardctrler.rejections import AdminRejection
from shardkv.shardctrler.shard_map import Change, Gid, Group
from tests.sim.models.balance_model import COPY_BYTES_A_SECOND, BalanceModel, key_at, position_of

MINUTE = 60_000
BUCKETS = 1000  # Inserted bytes are counted in this many buckets of the key space.
MAX_GROUPS = 6


@dataclass
class GroupFaults:
    """The fault state of one group."""

    term: int = 1  # The term of the group's leader.
    number: int = 0  # The number of the group's last report.
    learns_map_ms: int = 0  # The group learns of the newest configuration at this time.
    known_num: int = 0  # Until then, it knows this configuration.
    busy_ms: int = 0  # Its migrations last until this time.
    partners: frozenset[Gid] = frozenset()  # The other groups in this group's migrations.
    silent_ms: int = 0
    quiet_ms: int = 0  # The group became unreachable at this time.
    full_ms: int = 0
    full_since_ms: int = 0
    slow_ms: int = 0
    weak_ms: int = 0  # Until this time, the group is slow under high load.
    sick_ms: int = 0  # Until this time, the group is so slow that its clients get little done.
    reports_ms: int = -(1 << 40)  # Its leader has reported without interruption since this time.


@dataclass
class FaultyModel(BalanceModel):
    """A `BalanceModel` with faults. `real_ms` is the true time, and `now_ms` the time at the controller's
    leader.
    """

    sampled: int = 96
    seconds: float = 10.0  # The longest possible window.
    base_bytes: int = 2 << 30  # These bytes are spread evenly before anything is inserted.
    real_ms: int = field(init=False)
    counts: Counter[str] = field(default_factory=Counter)

    def __post_init__(self) -> None:
        super().__post_init__()
        self.faults = Random(self.seed * 7919 + 1)
        self.real_ms = self.stamped_ms = self.now_ms
        self.places: defaultdict[Gid, GroupFaults] = defaultdict(GroupFaults)
        # These reports are in flight, each with its arrival time.
        self.reports_in_flight: list[tuple[int, Gid, Window]] = []
        self.arriving: set[int] = set()  # These shards are still migrating to their groups.
        # A chain of operations, with the time when it is applied and the map that it is for.
        self.proposed: tuple[int, tuple[BalanceOperation, ...], int] | None = None
        self.cooldown_until_ms = 0  # The controller decides nothing until this time.
        self.grown = [0] * BUCKETS  # The bytes inserted into each bucket.
        self.below = [0] * (BUCKETS + 1)  # The prefix sums of `grown`.
        self.report_fault_rate = self.faults.choice([0.0, 0.02, 0.2])
        self.fault_rate = self.faults.choice([0.3, 1.0, 3.0])  # This factor scales the frequency of all faults.
        self.blocked_bytes = 0  # These bytes were inserted while no operation was possible.
        self.free_ms = 0  # Operations have been possible since this time.

    def statistics(self) -> ClusterStatistics:
        # This includes groups that have left.
        absent = self.loads.liveness.excluded(list(self.places), self.now_ms)
        return replace(super().statistics(), excluded=absent)

    def change_map(self, change: Change) -> None:
        super().change_map(change)
        self.arriving.update(move.shard for move in change.moves)

    # ---- Data

    def insert(self, places: list[float], size: int) -> None:
        for place in places:
            group = self.places[self.config.lookup(key_at(place)).gid]
            if group.silent_ms <= self.real_ms:  # No client can write to an unreachable group.
                self.grown[int(place * BUCKETS)] += size // len(places)
        self.below = [0, *accumulate(self.grown)]
        if self.is_blocked:
            self.blocked_bytes += size
            self.free_ms = max(self.free_ms, self.real_ms)
        elif stuck := self._stuck_large_shards():
            into_stuck = sum(self.config.lookup(key_at(place)).id in stuck for place in places)
            self.blocked_bytes += into_stuck * size // len(places)
            self.free_ms = max(self.free_ms, self.real_ms)
        elif self.real_ms - self.free_ms > (10 + 3 * self.blocked_bytes // OPTIONS.split_bytes) * MINUTE:
            self.blocked_bytes = 0

    def _stuck_large_shards(self) -> set[int]:
        """The shards that need a split, but are migrating or belong to an unreachable group."""
        return {
            shard.id
            for shard in self.config.by_id.values()
            if shard.id in self.arriving or self.is_away(shard.gid)
            if self.size(shard.start, shard.end) >= OPTIONS.split_bytes
        }

    def bytes_below(self, place: float) -> float:
        at = place * BUCKETS
        whole = int(at)
        part = (at - whole) * (self.below[whole + 1] - self.below[whole]) if whole < BUCKETS else 0.0
        return place * self.base_bytes + self.below[whole] + part

    def size(self, start: bytes, end: bytes) -> int:
        return int(self.bytes_below(position_of(end) if end else 1.0) - self.bytes_below(position_of(start)))

    def middle(self, start: bytes, end: bytes) -> bytes:
        low, high = position_of(start), position_of(end) if end else 1.0
        half = (self.bytes_below(low) + self.bytes_below(high)) / 2
        for _ in range(20):
            middle = (low + high) / 2
            low, high = (middle, high) if self.bytes_below(middle) < half else (low, middle)
        return key_at(low)

    def has_keys(self, position: int) -> bool:
        return True

    @property
    def is_blocked(self) -> bool:
        """Whether the planner is blocked: it waits for migrations, and for reports of all groups that are not
        long unreachable.
        """
        away = {gid for gid in self.config.groups if self.is_away(gid)}
        return are_too_many_excluded(len(away), len(self.config.groups)) or any(
            max(self.places[gid].silent_ms, self.places[gid].learns_map_ms) > self.real_ms
            or self.is_busy(gid, away)
            for gid in self.config.groups.keys() - away
        )

    def is_away(self, gid: Gid) -> bool:
        """Return whether the group has been unreachable long enough for the controller to notice, even with
        late reports.
        """
        place = self.places[gid]
        return place.silent_ms > self.real_ms > place.quiet_ms + OPTIONS.unreachable_after_ms + 2 * MINUTE

    def _is_just_back(self, gid: Gid) -> bool:
        """Return whether a group reports again after an outage that was long enough to be noticed, even with
        late reports.
        """
        place = self.places[gid]
        was_away = place.silent_ms - place.quiet_ms > OPTIONS.unreachable_after_ms + 2 * MINUTE
        return was_away and self.real_ms - OPTIONS.rejoin_after_ms < place.silent_ms <= self.real_ms

    def is_busy(self, gid: Gid, without: Set[Gid]) -> bool:
        """Return whether the group is in a migration that can finish, which is one with a group not in
        `without`.
        """
        place = self.places[gid]
        return place.busy_ms > self.real_ms and not (place.partners and place.partners <= without)

    # ---- One window

    def report(self, measured: dict[int, ShardLoad]) -> None:
        began_ms, passed_ms = self.real_ms, int(self.seconds * 1000)
        self.real_ms += passed_ms
        self.now_ms += passed_ms
        self._inject_faults()
        for place in self.places.values():
            stuck = frozenset(each for each in place.partners if self.places[each].silent_ms > self.real_ms)
            if began_ms < place.busy_ms <= self.real_ms and (stuck or place.silent_ms > self.real_ms):
                place.partners = stuck or place.partners  # A migration needs both groups to work.
                place.busy_ms = self.real_ms + passed_ms
        by_group: defaultdict[Gid, dict[int, ShardLoad]] = defaultdict(dict)
        for shard in self.config.by_id.values():
            if shard.id in measured:  # Otherwise the shard is younger than the window.
                by_group[shard.gid][shard.id] = measured[shard.id]
        mean = sum(load.work for load in measured.values()) / len(self.config.groups)
        for gid in self.config.groups:
            self._send(gid, self._window(gid, by_group[gid], mean, began_ms))
        for gid in self.places.keys() - self.config.groups.keys():
            if self.places[gid].silent_ms <= self.real_ms:
                # The group has left, but may still be migrating shards out.
                self.loads.liveness.record_report(gid, self.now_ms)
        self._finish_act()
        due = [letter for letter in self.reports_in_flight if letter[0] <= self.real_ms]
        self.reports_in_flight = [letter for letter in self.reports_in_flight if letter[0] > self.real_ms]
        self.faults.shuffle(due)
        decides_at = self.faults.randrange(len(due)) if due else 0
        for at, (_, gid, window) in enumerate(due):
            if gid in self.config.groups:
                self.loads.add_report(gid, replace(window, at_ms=self.now_ms), self.now_ms)
            if at == decides_at:
                self._consider()

    def _window(self, gid: Gid, shards: dict[int, ShardLoad], mean: float, began_ms: int) -> Window:
        place = self.places[gid]
        place.number += 1
        if place.learns_map_ms <= began_ms:
            place.known_num = self.config.num
        if place.busy_ms <= began_ms:
            self.arriving -= shards.keys()
        is_sick = place.sick_ms > began_ms
        if is_sick:
            shards = {id: replace(load, work=load.work / 50) for id, load in shards.items()}
        work, size = sum(load.work for load in shards.values()), sum(load.size for load in shards.values())
        is_slow = place.slow_ms > began_ms or (place.weak_ms > began_ms and work > 1.1 * mean)
        return Window(
            place.known_num,
            self.seconds,
            work,
            size,
            {id: load for id, load in shards.items() if id not in self.arriving},
            place.busy_ms <= began_ms,
            place.full_ms > began_ms,
            write_seconds=(0.5 if is_sick else 0.02 if is_slow else 0.002) if work else 0.0,
            steady_ms=max(0, self.real_ms - max(place.reports_ms, place.silent_ms)),
            term=place.term,
            number=place.number,
            partners=place.partners if place.busy_ms > began_ms else frozenset(),
        )

    def _send(self, gid: Gid, window: Window) -> None:
        for _ in range(2 if self.faults.random() < self.report_fault_rate else 1):
            late = self.faults.random() < self.report_fault_rate
            at_ms = self.real_ms + (self.faults.randrange(MINUTE) if late else 0)
            if self.places[gid].silent_ms <= self.real_ms and self.faults.random() >= self.report_fault_rate:
                self.reports_in_flight.append((at_ms, gid, window))

    def _consider(self) -> None:
        if self.proposed is not None or self.real_ms < self.cooldown_until_ms:
            return
        self.loads.prune(self.config.groups, self.config.by_id, self.now_ms)
        self.verdict = rules.decide(self.statistics())
        acts = self.verdict.operations
        if not acts:
            return
        for act in acts:
            self._check(act)
        wait_ms = self.faults.choice([0, 0, 0, 0, self.faults.randrange(5 * MINUTE)])
        self.proposed = self.real_ms + wait_ms, acts, self.config.num
        self._finish_act()

    def _check(self, act: BalanceOperation) -> None:
        just_back = {
            gid for gid in self.places if self.places[gid].silent_ms > max(0, self.real_ms - 2 * MINUTE)
        }
        busy = {gid for gid in self.config.groups.keys() - just_back if self.is_busy(gid, just_back)}
        self.counts["acts beside a migration"] += bool(busy)
        is_urgent = "too large" in act.reason or "of its disk space" in act.reason
        assert is_urgent or busy.isdisjoint(self.groups_of(act)), f"while {busy} are migrating: {act}"
        assert act.shard not in self.arriving, f"the shard is migrating: {act}"
        gives = self.config.by_id[act.shard]
        neighbour = self.config.right_neighbour(gives)
        involved = {gives.gid, act.to} | ({neighbour.gid} if act.kind == "merge" and neighbour else set())
        away = [gid for gid in involved if gid and self.is_away(gid)]
        assert not away, f"group {away} is silent: {act}"
        self.counts["acts beside a silent group"] += any(map(self.is_away, self.config.groups))
        fresh = [gid for gid in involved if gid and self._is_just_back(gid)]
        assert not fresh, f"group {fresh} has only just begun to report again: {act}"
        if act.kind == "shed":
            assert self.places[gives.gid].sick_ms > self.real_ms - MINUTE, f"the group is well: {act}"
        stays = act.kind == "merge" and neighbour is not None and neighbour.gid == gives.gid
        target = self.places[0 if stays else act.to]
        assert target.full_ms <= self.real_ms or target.full_since_ms > self.real_ms - 5 * MINUTE, (
            f"no space: {act}"
        )

    def _finish_act(self) -> None:
        if self.proposed is None or self.proposed[0] > self.real_ms:
            return
        (_, acts, num), self.proposed = self.proposed, None
        for act in acts:
            if not self._try_act(act, num):
                return
            num = self.config.num

    def _try_act(self, act: BalanceOperation, num: int) -> bool:
        source = self.config.by_id[act.shard].gid if act.shard in self.config.by_id else 0
        try:
            moved = self.apply(act, num)
        except AdminRejection as refused:
            self.counts["refused"] += 1
            if num == self.config.num:
                raise AssertionError(f"{act} cannot be done: {refused}") from None
            self.cooldown_until_ms = self.real_ms + int(OPTIONS.rejection_backoff_seconds * 1000)
            return False
        self.counts[act.kind] += 1
        self.stamped_ms = self.now_ms
        groups = {source, act.to} if act.kind != "merge" else set(self.config.groups)
        self._start_migrations(groups if moved else set(), moved)
        return True

    def _start_migrations(self, gids: set[Gid], moved: int) -> None:
        """Start migrations. Groups learn of the new map, some late, and sources and targets stay busy while the
        bytes move.
        """
        late = self.faults.random() < 0.1
        for gid in self.config.groups:
            self.places[gid].learns_map_ms = self.real_ms + (self.faults.randrange(2 * MINUTE) if late else 0)
        if not gids:
            return
        begin_ms = max(self.places[gid].learns_map_ms for gid in self.config.groups)
        slowness = self.faults.choice([1, 1, 4, 20])
        end_ms = begin_ms + 100 + 1000 * slowness * moved // COPY_BYTES_A_SECOND
        for gid in gids & self.config.groups.keys():
            place = self.places[gid]
            place.partners = frozenset(gids - {gid}) | (
                place.partners if place.busy_ms > self.real_ms else set()
            )
            place.busy_ms = max(place.busy_ms, end_ms)

    # ---- Faults

    def _inject_faults(self) -> None:
        kinds: dict[Callable[[], None], float] = {  # The values are occurrences per hour.
            self._change_controllers: 1.0,
            self._change_leader: 2.0,
            self._trouble_group: 1.0,
            self._change_by_hand: 0.3,
            self._change_groups: 0.15,
            self._change_report_faults: 0.5,
        }
        for kind, often in kinds.items():
            if self.faults.random() < often * self.fault_rate * self.seconds / 3600:
                self.counts[kind.__name__.strip("_")] += 1
                kind()

    def _change_controllers(self) -> None:
        """Change the controller's leader. The new one starts without statistics, and a pending operation
        applies now or never.
        """
        if self.proposed is not None:
            self.counts["leader lost in an act"] += 1
            self.proposed = (self.real_ms, *self.proposed[1:]) if self.faults.random() < 0.5 else None
            self._finish_act()
        jump_ms = self.faults.choice([0, 0, -1, 1]) * self.faults.randrange(10 * MINUTE)
        self.now_ms = max(self.stamped_ms, self.now_ms + jump_ms)
        self.loads, self.cooldown_until_ms = LoadStatistics(self.now_ms), 0

    def _change_leader(self) -> None:
        place = self.places[self._any_group()]
        place.term, place.number, place.reports_ms = place.term + 1, 0, self.real_ms

    def _trouble_group(self) -> None:
        place, lasts_ms = self.places[self._any_group()], self.faults.choice([2, 10, 40]) * MINUTE
        match self.faults.choice(["silent", "full", "slow", "sick", "weak", "weak"]):
            case "silent":
                lasts_ms = self.faults.choice([lasts_ms, 5 * 60 * MINUTE])
                if place.silent_ms <= self.real_ms:
                    place.quiet_ms = self.real_ms
                place.silent_ms = self.real_ms + lasts_ms
            case "full":
                place.full_since_ms, place.full_ms = self.real_ms, self.real_ms + lasts_ms
            case "slow":
                place.slow_ms = self.real_ms + lasts_ms
            case "sick":
                place.sick_ms = self.real_ms + lasts_ms
            case _:
                place.weak_ms = self.real_ms + 5 * lasts_ms

    def _change_report_faults(self) -> None:
        self.report_fault_rate = self.faults.choice([0.0, 0.0, 0.02, 0.2])

    def _any_group(self) -> Gid:
        return self.faults.choice(sorted(self.config.groups))

    # ---- Admin operations

    def _change_by_hand(self) -> None:
        shard = self.faults.choice(sorted(self.config.by_id))
        kind = self.faults.choice(["move", "split", "merge", "unpin"])
        if kind == "unpin":
            for pinned in sorted(self.auto.pinned):
                self.blocked_bytes += self.size(self.config.by_id[pinned].start, self.config.by_id[pinned].end)
                self.auto.pin(self.config, pinned, False)
            # Data that grew while the shard was pinned needs several splits.
            self.free_ms = self.real_ms + 50 * MINUTE
            return
        with suppress(AdminRejection):
            if kind == "move":
                change = planner.move(self.config, shard, self._any_group())
            elif kind == "split":
                found = self.config.by_id[shard]
                change = planner.split(self.config, shard, self.middle(found.start, found.end), self.next_shard)
                self.next_shard += 1
            else:
                change = planner.merge(self.config, shard)
            self._by_hand(kind, change)

    def _change_groups(self) -> None:
        """Let one group join or leave."""
        gone = sorted(set(range(1, MAX_GROUPS + 1)) - self.config.groups.keys())
        if gone and (len(self.config.groups) <= 3 or self.faults.random() < 0.5):
            gid = gone[0]
            self.places[gid] = GroupFaults()
            self._by_hand("join", planner.join(self.config, [Group(gid, (f"g{gid}:1",))]))
        else:
            self._by_hand("leave", planner.leave(self.config, [self._any_group()]))
        self.left.clear()  # Shards may now have to return to a group that they left.

    def _by_hand(self, kind: str, change: Change) -> None:
        moved = sum(self.size(move.start, move.end) for move in change.moves)
        gids = {group.gid for move in change.moves for group in (move.source, move.target) if group is not None}
        self.change_map(change)
        self.config.check()
        self.stamped_ms = self.now_ms
        self.auto.record_manual_change(kind, change, self.now_ms)
        self._start_migrations(gids, moved // max(1, len(self.config.groups)))
