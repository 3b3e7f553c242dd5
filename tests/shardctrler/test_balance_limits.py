"""Tests each condition that blocks a balancer operation, in a case where only that condition prevents it."""

import os
from dataclasses import replace
from pathlib import Path

import pytest

from shardkv.shardctrler import planner
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.balance.balancer import operation_to_pb
from shardkv.shardctrler.balance.loads import Peak, ShardLoad
from shardkv.shardctrler.balance.modes import ON
from shardkv.shardctrler.balance.options import OPTIONS
from shardkv.shardctrler.balance.rules import BalanceOperation, ClusterStatistics, decide
from shardkv.shardctrler.balance.state import BalancerState, OperationRecord
from shardkv.shardctrler.machine import plan_operation
from shardkv.shardctrler.rejections import AdminRejection
from shardkv.shardctrler.shard_map import Config, Group, Shard
from shardkv_ops.process.serving import cpu_usage
from tests.shardctrler.load_reports import MB, statistics_of, two_groups, windows_of
from tests.sim.models.balance_model import START_MS


def cold(auto: BalancerState, hot: float = 0.0) -> BalanceOperation | None:
    """Plan for two small neighbours in one group. `hot` is the peak load of one of them in half an hour."""
    shards = [Shard(1, b"", b"h", 1, 1, 1), Shard(2, b"h", b"", 1, 1, 1)]
    config = Config.of(2, shards, [Group(1, ("a:1",))])
    peaks = {1: Peak(0, [0.0, hot], MB), 2: Peak(0, [0.0], MB)}
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(vars(OPTIONS), "min_shards_per_group", 1)
        return decide(
            ClusterStatistics(START_MS, config, auto, {1: windows_of(1, config, {})}, peaks)
        ).operation


def test_only_cold_old_shards_with_automatic_boundaries_are_merged() -> None:
    act = cold(BalancerState(ON))
    assert act is not None and (act.kind, act.shard, act.to) == ("merge", 1, 1)
    split = OperationRecord(at_ms=START_MS - 50 * 60_000, num=2, kind="split", shard=7, other=2)
    assert cold(BalancerState(ON), hot=OPTIONS.min_load) is None
    assert cold(BalancerState(ON, operations=[split])) is None
    assert cold(BalancerState(ON, manual_boundaries={2})) is None
    assert cold(BalancerState(ON, pinned={2})) is None


def test_shards_with_work_are_not_cold_beside_busier_ones() -> None:
    """A tenth of the others' load is thousands of writes a second in a busy cluster."""
    boundaries = ((1, b"", b"h"), (2, b"h", b"p"), (3, b"p", b""))
    shards = [Shard(*each, 1, 1, 1) for each in boundaries]
    config = Config.of(2, shards, [Group(1, ("a:1",))])
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(vars(OPTIONS), "min_shards_per_group", 1)
        for each, merges in ((1500.0, False), (40.0, True)):
            loads = {1: ShardLoad(each, MB), 2: ShardLoad(each, MB), 3: ShardLoad(90_000.0, MB)}
            peaks = {id: Peak(0, [load.work], MB) for id, load in loads.items()}
            act = decide(
                ClusterStatistics(START_MS, config, BalancerState(ON), {1: windows_of(1, config, loads)}, peaks)
            ).operation
            assert (act is not None and act.kind == "merge") == merges


def test_no_load_moves_between_groups_on_a_machine_without_an_idle_processor() -> None:
    """It would cost both groups the copy, and give neither of them more time."""
    config = two_groups(b"", b"h", b"p", b"t")
    loads = {
        1: ShardLoad(6000.0, 100 * MB),
        3: ShardLoad(6000.0, 100 * MB),
        2: ShardLoad(100.0, 0),
        4: ShardLoad(0.0, 0),
    }
    for machines, busy, processors, moves in (
        ((7, 7), 0.95, 0, False),
        ((7, 7), 0.6, 0, True),
        ((7, 7), 0.6, 2, False),
        ((7, 7), 0.6, 4, True),
        ((7, 8), 0.95, 2, True),
        ((0, 0), 0.95, 2, True),
    ):
        windows = {
            gid: [
                replace(window, machine=machine, busy=busy, processors=processors)
                for window in windows_of(gid, config, loads)
            ]
            for gid, machine in zip((1, 2), machines, strict=True)
        }
        verdict = decide(statistics_of(windows, config))
        assert (verdict.operation is not None) == moves, (machines, busy, processors)
        assert moves or "shares its machine's processors" in verdict.wait_reason


def test_a_group_leader_measures_the_cpu_load_of_its_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stat = tmp_path / "stat"
    monkeypatch.setattr(cpu_usage, "STAT", stat)
    stat.write_text("cpu  100 0 100 700 100 0 0 0 50 0\ncpu0 1 1 1 1\n")
    here = cpu_usage.CpuSampler()
    stat.write_text("cpu  180 0 110 705 105 0 0 0 50 0\ncpu0 1 1 1 1\n")
    assert here.sample() == (cpu_usage.CpuSampler().sample()[0], 90, os.cpu_count())
    stat.unlink()
    assert here.sample()[1] == 0, "the CPU load is not known yet"


def test_neighbours_on_two_groups_merge_only_when_the_smaller_one_has_moved() -> None:
    config = two_groups(b"", b"h")
    peaks = {1: Peak(0, [0.0], MB), 2: Peak(0, [0.0], 2 * MB)}
    auto, kinds = BalancerState(ON), []
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(vars(OPTIONS), "min_shards_per_group", 0)
        for _ in range(2):
            windows = {gid: windows_of(gid, config, {}) for gid in (1, 2)}
            act = decide(ClusterStatistics(START_MS, config, auto, windows, peaks)).operation
            assert act is not None and act.to == 2
            plan = plan_operation(config, operation_to_pb(act, config.num), auto, 9, START_MS)
            assert len(plan.steps) == 1, (
                "one change at a time, so that no key waits for a move that it does not need"
            )
            config.apply(plan.steps[0](config))
            auto.record(replace(plan.record, num=config.num))
            kinds.append((act.kind, act.shard))
    assert kinds == [("move", 1), ("merge", 1)]


def test_data_does_not_move_to_a_group_that_would_become_too_busy() -> None:
    config = two_groups(b"", b"h", b"p", b"t")
    for work, moves in ((0.0, True), (290.0, False)):
        loads = {
            1: ShardLoad(work, 100 * MB),
            3: ShardLoad(work, 100 * MB),
            2: ShardLoad(290.0, 0),
            4: ShardLoad(0.0, 0),
        }
        windows = {gid: windows_of(gid, config, loads) for gid in (1, 2)}
        assert (decide(statistics_of(windows, config)).operation is not None) == moves


def test_an_operation_records_its_source_group() -> None:
    """That record keeps keys from returning, and counts the moves per hour."""
    config = two_groups(b"", b"h")
    split = pb.Act(num=2, split=pb.SplitShard(shard=1, key=b"c"))
    merge = pb.Act(num=2, merge=pb.MergeShard(shard=1), to=1)
    assert plan_operation(config, merge, BalancerState(ON), 3, START_MS).record.source == 2
    assert plan_operation(config, split, BalancerState(ON), 3, START_MS).record.source == 0
    split.to = 2
    assert plan_operation(config, split, BalancerState(ON), 3, START_MS).record.source == 1
    split.tail = True
    assert plan_operation(config, split, BalancerState(ON), 3, START_MS).record.source == 0, (
        "its keys were written after the operation"
    )


def test_a_map_with_enough_shards_gets_no_more_for_the_load() -> None:
    keys = tuple(b"%03d" % number for number in range(100))
    for few, cuts in ((8, True), (1, False)):
        config = two_groups(b"", b"h")
        windows = {
            gid: windows_of(gid, config, {1: ShardLoad(5000.0, MB, keys), 2: ShardLoad(0.0, 0)})
            for gid in (1, 2)
        }
        with pytest.MonkeyPatch.context() as patch:
            patch.setitem(vars(OPTIONS), "min_shards_per_group", 0)
            patch.setitem(vars(OPTIONS), "max_shards_per_group", few)
            assert (decide(statistics_of(windows, config)).operation is not None) == cuts


def test_after_a_manual_rebalance_shards_may_come_back() -> None:
    config = two_groups(b"", b"h")
    auto = BalancerState(ON)
    change = planner.join(config, [Group(3, ("c:1",))])
    config.apply(change)
    auto.record_manual_change("join", change, START_MS)
    assert auto.redistributed_num == config.num


def test_a_merge_does_not_return_keys_to_a_group_that_they_left() -> None:
    config = two_groups(b"", b"h")
    peaks = {1: Peak(0, [0.0], MB), 2: Peak(0, [0.0], 2 * MB)}
    windows = {gid: windows_of(gid, config, {}) for gid in (1, 2)}
    left = OperationRecord(at_ms=START_MS - 20 * 60_000, num=2, kind="move", shard=1, source=2)
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(vars(OPTIONS), "min_shards_per_group", 0)
        assert (
            decide(ClusterStatistics(START_MS, config, BalancerState(ON), windows, peaks)).operation is not None
        )
        assert (
            decide(
                ClusterStatistics(START_MS, config, BalancerState(ON, operations=[left]), windows, peaks)
            ).operation
            is None
        )
    # Shard 7 left group 2, and is a part of shard 1 now.
    config = two_groups(b"", b"h", b"p", b"t")
    done = [
        OperationRecord(at_ms=START_MS - 60_000, num=2, kind="move", shard=7, source=2),
        OperationRecord(at_ms=START_MS, num=2, kind="merge", shard=1, other=7),
    ]
    loads = {1: ShardLoad(3000.0, MB), 3: ShardLoad(2900.0, MB), 2: ShardLoad(0.0, 0), 4: ShardLoad(0.0, 0)}
    windows = {gid: windows_of(gid, config, loads) for gid in (1, 2)}
    assert decide(statistics_of(windows, config, BalancerState(ON, pinned={3}))).operation is not None
    assert (
        decide(statistics_of(windows, config, BalancerState(ON, pinned={3}, operations=done))).operation is None
    )
    # Shard 1 left that group too, but with a few bytes, before or after: most keys are still the old ones.
    done[0] = replace(done[0], size=MB)
    little = OperationRecord(at_ms=START_MS - 15 * 60_000, num=2, kind="move", shard=1, source=2, size=9)
    assert (
        decide(statistics_of(windows, config, BalancerState(ON, pinned={3}, operations=[little]))).operation
        is not None
    )
    for moves in ([little, *done], [*done, little]):
        assert (
            decide(statistics_of(windows, config, BalancerState(ON, pinned={3}, operations=moves))).operation
            is None
        )


def test_shards_whose_data_lies_in_two_groups_do_not_merge() -> None:
    """All groups have left, and each still has what it had."""
    shards = [Shard(1, b"", b"h", 0, 1, 1), Shard(2, b"h", b"", 0, 1, 2)]
    with pytest.raises(AdminRejection, match="neighbour 2"):
        planner.merge(Config.of(2, shards, []), 1)


def test_a_large_shard_that_was_split_off_and_moved_gets_the_normal_cooldown() -> None:
    """Its keys have just been copied, so it must not move again at once."""
    starts = [b"", b"h", b"p", b"t"]
    shards = [
        Shard(n, start, end, gid, 1, gid)
        for n, (start, end, gid) in enumerate(zip(starts, [*starts[1:], b""], [1, 1, 2, 3], strict=True), 1)
    ]
    config = Config.of(2, shards, [Group(gid, (f"g{gid}:1",)) for gid in (1, 2, 3)])
    loads = {1: ShardLoad(3000.0, MB), 2: ShardLoad(2900.0, MB), 3: ShardLoad(0.0, 0), 4: ShardLoad(0.0, 0)}
    windows = {gid: windows_of(gid, config, loads) for gid in (1, 2, 3)}

    def goes(*done: OperationRecord) -> bool:
        act = decide(
            statistics_of(windows, config, BalancerState(ON, pinned={2}, operations=list(done)))
        ).operation
        return act is not None and act.shard == 1

    def split(minutes: int, source: int = 0, size: int = 8 * MB) -> OperationRecord:
        """Shard 1 was the upper part of shard 9."""
        return OperationRecord(
            START_MS - minutes * 60_000, 2, "split", shard=9, other=1, source=source, size=size
        )

    assert not goes(split(9, source=2)) and goes(split(11, source=2))
    assert goes(split(9, source=2, size=7 * MB)), "a copy costs little"
    assert goes(split(9)), "it did not move"
    moved = OperationRecord(START_MS - 9 * 60_000, 2, "move", shard=9, source=2)
    assert not goes(moved, split(1)) and goes(split(10), moved)
