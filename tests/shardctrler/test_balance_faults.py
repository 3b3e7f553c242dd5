"""Tests the balancer under lost and duplicate reports, leader changes, unhealthy groups and concurrent admin
changes.
"""

import asyncio
import logging
from dataclasses import replace
from itertools import pairwise

import pytest

from shardkv.shardctrler import planner
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.balance import balancer, rules
from shardkv.shardctrler.balance.balancer import operation_to_pb, window_from_report
from shardkv.shardctrler.balance.loads import LoadStatistics, Peak, ShardLoad, Window
from shardkv.shardctrler.balance.modes import DRY_RUN, OFF, ON
from shardkv.shardctrler.balance.options import OPTIONS
from shardkv.shardctrler.balance.rules import ClusterStatistics, decide
from shardkv.shardctrler.balance.state import BalancerState, OperationRecord
from shardkv.shardctrler.machine import plan_operation
from shardkv.shardctrler.shard_map import Config, Group, Shard
from tests.helpers.cases import cases
from tests.helpers.runners import on_a_real_loop
from tests.shardctrler.load_reports import (
    MB,
    UNEVEN,
    balancer_of,
    four_shards,
    send_reports,
    statistics_of,
    two_groups,
    windows_of,
)
from tests.sim.balance_walk import walk
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.models.balance_model import START_MS, BalanceModel, Load


@pytest.mark.costly
@pytest.mark.parametrize(("seed", "hours"), cases([(0, 3), (0, 10), (1, 10)], fast=1))
def test_a_hot_range_walks_for_hours_amid_all_faults(seed: int, hours: int) -> None:
    walk(seed, hours)


# ---- Reports


def test_a_duplicate_or_late_report_does_not_count_as_a_window() -> None:
    """Otherwise retries after a lost reply make one busy second look like several."""
    loads, window = LoadStatistics(0), Window(1, 1.0, 5.0, 0, term=4, number=7)
    for number in (7, 7, 8, 7, 9):
        loads.add_report(1, replace(window, number=number), 0)
    assert [each.number for each in loads.windows[1]] == [7, 8, 9]
    loads.add_report(1, replace(window, term=5, number=1), 0)
    assert len(loads.windows[1]) == 1, "a new leader starts with new windows"
    for _ in range(2):
        loads.add_report(2, replace(window, number=0), 0)  # A group of an older version sends no report number.
    assert len(loads.windows[2]) == 2


def test_reports_from_before_an_outage_do_not_count() -> None:
    config = four_shards()
    windows = {gid: windows_of(gid, config, UNEVEN) for gid in (1, 2)}
    assert decide(statistics_of(windows, config)).operation is not None
    old = [replace(window, at_ms=START_MS - 10 * 60_000) for window in windows[1][:2]]
    verdict = decide(statistics_of(windows | {1: [*old, windows[1][2]]}, config))
    assert verdict.operation is None and "load reports from group 1" in verdict.wait_reason


@pytest.mark.costly
def test_a_broken_group_reports_for_its_own_shards_alone_and_no_more_than_others() -> None:
    config = four_shards()
    report = pb.LoadReport(gid=1, num=2, window_ms=0, work=5)
    for shard in (1, 2, 99):
        report.shards.add(shard=shard, work=5, size=1 << 63, keys=[b"x" * 9999] * 9999, middle=b"x" * 9999)
    window = window_from_report(report, config, START_MS)
    assert list(window.shards) == [1]
    load = window.shards[1]
    assert sum(map(len, load.keys)) <= 128 * 4096 and len(load.middle) <= 4096


# ---- Leader changes


@on_a_real_loop
async def test_a_reelected_leader_starts_without_statistics() -> None:
    """Its reports from the earlier leadership are stale, even if nothing called the balancer in between."""
    config = four_shards()
    made, leader, _ = balancer_of(config, OFF)
    send_reports(made, leader, config, 1)
    first = made._loads
    leader.term, leader.at_ms = 3, leader.at_ms + 3_600_000
    send_reports(made, leader, config, 2)
    assert made._loads is not None and made._loads is not first
    assert made._loads.since_ms == leader.at_ms and len(made._loads.windows[1]) == 1
    await made.stop()


def test_a_dry_run_logs_an_operation_once(caplog: pytest.LogCaptureFixture) -> None:
    """The reason has different numbers in each window, which must not cause another line."""

    async def look_on() -> None:
        config = four_shards()
        made, leader, machine = balancer_of(config, DRY_RUN)
        for number in range(1, 40):
            made._decided_at = -100.0
            send_reports(made, leader, config, number, 3000 + 500 * (number % 3))
        assert made.status().would
        machine.auto.mode = OFF
        assert not made.status().would and not made.status().notes and not made.status().waits
        await made.stop()

    with caplog.at_level(logging.INFO, balancer.__name__):
        asyncio.run(look_on())
    assert len([record for record in caplog.records if "would" in record.message]) == 1


@on_a_real_loop
async def test_one_operation_is_proposed_at_a_time() -> None:
    config = four_shards()
    made, leader, _ = balancer_of(config, ON)
    proposed: list[bytes] = []

    async def propose(request: bytes) -> bytes:
        proposed.append(request)
        await asyncio.sleep(3600)  # The commit takes long.
        return b""

    leader.propose = propose  # type: ignore[attr-defined]
    for number in range(1, 9):
        made._decided_at = -100.0
        send_reports(made, leader, config, number)
        await asyncio.sleep(0)
    assert len(proposed) == 1
    await made.stop()


@in_virtual_time(limit=100.0)
async def test_a_rejected_operation_is_not_proposed_again_at_once() -> None:
    config = four_shards()
    made, leader, _ = balancer_of(config, ON)
    proposed: list[float] = []

    async def propose(request: bytes) -> bytes:
        proposed.append(asyncio.get_running_loop().time())
        return pb.AdminReply(refusal="Outdated").SerializeToString()

    leader.propose = propose  # type: ignore[attr-defined]
    for number in range(1, 60):
        send_reports(made, leader, config, number)
        await asyncio.sleep(1.0)
    assert len(proposed) >= 3 and all(after - before >= 10 for before, after in pairwise(proposed))
    await made.stop()


@on_a_real_loop
async def test_each_search_for_cold_shards_begins_where_the_last_one_ended() -> None:
    config = two_groups(b"", *(b"%05d" % number for number in range(1, 2500)))
    made, leader, _ = balancer_of(config, ON)
    looked = []
    for number in range(1, 5):
        made._decided_at = -100.0
        send_reports(made, leader, config, number)
        looked.append(made._merge_cursor)
    assert b"" < looked[0] < looked[1]
    assert b"" in looked, "it begins again after the last shard"
    await made.stop()


# ---- Decisions


def test_large_shards_are_still_split_at_the_move_limit() -> None:
    """Otherwise shards grow unchecked for up to an hour."""
    config = four_shards()
    loads = UNEVEN | {2: ShardLoad(0.0, 300 * MB, middle=b"k")}
    windows = {gid: windows_of(gid, config, loads) for gid in (1, 2)}
    done = [OperationRecord(START_MS, 2, "move", 77, source=2)] * rules.max_moves_per_hour(2)
    verdict = decide(statistics_of(windows, config, BalancerState(ON, operations=done)))
    assert verdict.operation is not None and (
        verdict.operation.kind,
        verdict.operation.shard,
        verdict.operation.to,
    ) == ("split", 2, 0)
    assert "which is the limit" in verdict.wait_reason


def test_a_busy_group_that_cannot_shed_load_does_not_block_others() -> None:
    """The busiest group has a hot key. The second busiest must still move load to the idle ones."""
    starts = [b"", b"b", b"c", b"d", b"e"]
    shards = [
        Shard(n, start, end, gid, 1, gid)
        for n, (start, end, gid) in enumerate(zip(starts, [*starts[1:], b""], [1, 2, 2, 3, 4], strict=True), 1)
    ]
    config = Config.of(2, shards, [Group(gid, (f"g{gid}:1",)) for gid in range(1, 5)])
    loads = {1: ShardLoad(9000.0, MB, (b"a",) * 64), 2: ShardLoad(4000.0, MB), 3: ShardLoad(4000.0, MB)}
    loads |= {4: ShardLoad(0.0, 400 * MB), 5: ShardLoad(0.0, 0)}
    windows = {gid: windows_of(gid, config, loads) for gid in range(1, 5)}
    verdict = decide(statistics_of(windows, config))
    assert verdict.operation is not None and (verdict.operation.kind, verdict.operation.shard) == ("move", 2)
    assert "is a hot key" in verdict.notes[0]


def test_a_full_group_that_cannot_shed_data_does_not_block_others() -> None:
    """The same for data: shard 1 is pinned, and group 3 cannot do more work."""
    starts = [b"", b"b", b"c", b"d", b"e"]
    shards = [
        Shard(n, start, end, gid, 1, gid)
        for n, (start, end, gid) in enumerate(zip(starts, [*starts[1:], b""], [1, 2, 2, 3, 4], strict=True), 1)
    ]
    config = Config.of(2, shards, [Group(gid, (f"g{gid}:1",)) for gid in range(1, 5)])
    loads = {1: ShardLoad(0.0, 999 * MB), 2: ShardLoad(0.0, 200 * MB), 3: ShardLoad(0.0, 600 * MB)}
    loads |= {4: ShardLoad(250.0, 0), 5: ShardLoad(0.0, MB)}
    windows = {gid: windows_of(gid, config, loads) for gid in range(1, 5)}
    act = decide(statistics_of(windows, config, BalancerState(ON, {1}))).operation
    assert act is not None and (act.kind, act.shard, act.to) == ("move", 2, 3)


def test_a_shard_of_sequential_keys_of_any_length_can_be_split() -> None:
    """The split key must stay within the key size limit, or the rejected split would block all other
    operations.
    """
    config = two_groups(b"", b"z")
    windows = {2: windows_of(2, config, {2: ShardLoad(0.0, 0)}), 1: []}
    for at in range(3):
        keys = tuple(b"t%03d".ljust(4097, b"\xff") % (100 * at + n) for n in range(100))
        windows[1] += windows_of(1, config, {1: ShardLoad(5000.0, 50 * MB, keys)}, 1)
    act = decide(statistics_of(windows, config)).operation
    assert act is not None and act.kind == "tail" and act.key > keys[-1]
    plan_operation(config, operation_to_pb(act, config.num), BalancerState(ON), 3, START_MS)


def test_moved_work_counts_twice_at_a_slow_group() -> None:
    """Group 2 is slow: with half of the difference it would have as much too much as group 1 has now."""
    config = two_groups(*(b"%02d" % n if n else b"" for n in range(8)))
    loads = {id: ShardLoad(300.0 if id % 2 else 0.0, MB) for id in config.by_id} | {2: ShardLoad(300.0, MB)}
    loads[1] = ShardLoad(600.0, MB)
    windows = {gid: windows_of(gid, config, loads, write_seconds=0.04 if gid == 2 else 0.002) for gid in (1, 2)}
    act = decide(statistics_of(windows, config)).operation
    assert act is None or act.shard != 1, act


@pytest.mark.costly
@pytest.mark.parametrize("hours", cases([2, 6], fast=1))
def test_a_group_that_is_slow_under_load_is_not_filled_again_and_again(hours: int) -> None:
    """It is fast once it has shed shards, and so could receive others. The shards' cooldown ends that cycle."""

    class Weak(BalanceModel):
        def write_seconds_of(self, gid: int, work: float) -> float:
            return 0.03 if gid == 1 and work > 2300 else 0.002

    model = Weak(4, 32, seconds=10, sampled=96)
    model.run(Load(lambda rng: rng.random()), hours * 3600)
    assert len(model.acts) <= hours * 4, len(model.acts)


@pytest.mark.costly
def test_merges_per_hour_are_bounded() -> None:
    """Otherwise a map that starts with hundreds of shards changes every few seconds for a long time."""
    model = BalanceModel(2, 400, seconds=10, sampled=96)
    model.run(Load(lambda rng: rng.random(), work=0.0), 3600)
    merges = [act for _, act in model.acts if act.kind == "merge"]
    assert 0 < len(merges) <= rules.max_moves_per_hour(2)


def test_shards_that_operators_merged_or_pinned_stay_pinned() -> None:
    """A shard that was split for its load and then merged manually must not be split again."""
    config = two_groups(b"", b"h")
    config.apply(planner.split(config, 1, b"c", 3))
    auto = BalancerState(ON)
    change = planner.merge(config, 1)
    config.apply(change)
    auto.record_manual_change("merge", change, START_MS)
    assert auto.pinned == {1}
    change = planner.split(config, 1, b"d", 4)
    config.apply(change)
    auto.record_manual_change("split", change, START_MS)
    assert auto.pinned == {1, 4} and auto.manual_boundaries == {4}


def test_keys_do_not_come_back_after_a_manual_split() -> None:
    """The new shard inherits the history of its parent, so keys that just left group 2 cannot return."""
    config = four_shards()
    change = planner.split(config, 1, b"c", 5)
    config.apply(change)
    auto = BalancerState(ON, operations=[OperationRecord(START_MS, 2, "move", 1, source=2, reason="why")])
    auto.record_manual_change("split", change, START_MS)
    loads = {5: ShardLoad(3000.0, MB), 3: ShardLoad(2900.0, MB), 1: ShardLoad(0.0, 0), 2: ShardLoad(0.0, 0)}
    auto.pinned = {3}
    windows = {gid: windows_of(gid, config, loads) for gid in (1, 2)}
    assert decide(statistics_of(windows, config, auto)).operation is None
    assert decide(statistics_of(windows, config, replace(auto, operations=[]))).operation is not None


def test_a_new_leader_merges_nothing_before_it_has_peak_loads() -> None:
    config = four_shards()
    windows = {gid: windows_of(gid, config, {}) for gid in (1, 2)}
    peaks = {id: Peak(0, [0.0], 0) for id in config.by_id}
    many = Config.of(2, [*config.by_id.values()], list(config.groups.values()))
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(vars(OPTIONS), "min_shards_per_group", 1)
        for since_ms, merges in ((START_MS - 60_000, False), (START_MS - 1_800_000, True)):
            verdict = decide(ClusterStatistics(START_MS, many, BalancerState(ON), windows, peaks, since_ms))
            assert (verdict.operation is not None and "merge" in verdict.operation.reason) == merges


def test_a_merge_moves_nothing_to_a_group_without_space() -> None:
    config = two_groups(b"", b"h")
    peaks = {1: Peak(0, [0.0], MB), 2: Peak(0, [0.0], 2 * MB)}
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(vars(OPTIONS), "min_shards_per_group", 0)
        for low in (False, True):
            windows = {1: windows_of(1, config, {}), 2: windows_of(2, config, {}, low_on_space=low)}
            verdict = decide(ClusterStatistics(START_MS, config, BalancerState(ON), windows, peaks))
            assert (verdict.operation is None) == low
