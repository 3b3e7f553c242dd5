"""Tests the planner's rules one by one: what is split, moved, merged or left alone, and how load is
measured.
"""

import asyncio
import math
from array import array
from dataclasses import replace
from random import Random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shardkv.shardctrler import planner
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.balance.balancer import Balancer
from shardkv.shardctrler.balance.loads import LoadStatistics, ShardLoad, Window
from shardkv.shardctrler.balance.modes import DRY_RUN, OFF, ON
from shardkv.shardctrler.balance.options import OPTIONS
from shardkv.shardctrler.balance.rules import (
    BalanceOperation,
    decide,
    find_split_key,
    has_sequential_keys,
    hot_key,
)
from shardkv.shardctrler.balance.state import BalancerState, OperationRecord
from shardkv.shardctrler.machine import (
    ControllerMachine,
    _decode_balancer_state,
    balancer_state_to_pb,
    plan_operation,
)
from shardkv.shardctrler.rejections import AdminRejection
from shardkv.shardctrler.shard_map import Shard, boundary_between, inside, shortest_separator
from shardkv.state import shard_load as measured
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import (
    COUNT,
    GET,
    KEYS_ONLY,
    NO_SESSION,
    PUT,
    SCAN_OP,
    Section,
    last_key,
    pack_range,
    pack_tally,
)
from shardkv.wire.util.steps import run_at_once
from tests.shardctrler.load_reports import MB, Leader, statistics_of, two_groups, windows_of
from tests.sim.environment.disk import SimDisk
from tests.sim.models.balance_model import START_MS, BalanceModel, Load


def test_sequential_keys_are_split_above_the_largest_and_the_end_goes_to_the_group_with_least_data() -> None:
    config = two_groups(b"", b"z")
    windows = {2: windows_of(2, config, {2: ShardLoad(0.0, 0)}), 1: []}
    for at in range(3):
        keys = tuple(b"t%03d" % (100 * at + n) for n in range(100))
        windows[1] += windows_of(1, config, {1: ShardLoad(5000.0, 50 * MB, keys)}, 1)
    verdict = decide(statistics_of(windows, config))
    assert verdict.operation is not None
    assert (verdict.operation.kind, verdict.operation.key, verdict.operation.to) == ("tail", b"t2:", 2)
    assert "t299" not in verdict.operation.reason
    assert "begin the keys with a part that varies" in verdict.notes[0]
    # If the data is spread evenly, the upper shard stays.
    windows[2] = windows_of(2, config, {2: ShardLoad(0.0, 50 * MB)})
    verdict = decide(statistics_of(windows, config))
    assert verdict.operation is None and "begin the keys with a part that varies" in verdict.notes[0]


@pytest.mark.parametrize(("late", "is_sequential"), [(0, True), (100, True), (300, False)])
def test_sequential_keys_are_noticed_even_if_they_begin_late(late: int, is_sequential: bool) -> None:
    """Each write arrives later than its call, by up to this share of a window."""
    rng = Random(1)
    arrived = sorted(range(1000), key=lambda number: number + rng.random() * late)
    windows = [[b"%04d" % number for number in arrived[at : at + 100]] for at in (500, 400, 300)]
    assert has_sequential_keys(windows) == is_sequential
    assert not has_sequential_keys([[b"%04d" % rng.randrange(1000) for _ in range(100)] for _ in range(3)])


def test_a_hot_key_is_reported_and_its_shard_is_not_split() -> None:
    config = two_groups(b"", b"z")
    keys = (b"hot",) * 70 + tuple(b"%02d" % n for n in range(30))
    loads = {1: ShardLoad(5000.0, MB, keys), 2: ShardLoad(0.0, 0)}
    verdict = decide(statistics_of({gid: windows_of(gid, config, loads) for gid in (1, 2)}, config))
    assert verdict.operation is None and "'hot' in shard 1 of group 1 is a hot key" in verdict.notes[0]


def test_a_large_shard_is_split_in_the_middle_and_stays() -> None:
    config = two_groups(b"", b"z")
    loads = {1: ShardLoad(0.0, 300 * MB, middle=b"m"), 2: ShardLoad(0.0, 290 * MB)}
    act = decide(statistics_of({gid: windows_of(gid, config, loads) for gid in (1, 2)}, config)).operation
    assert act is not None and (act.kind, act.shard, act.key, act.to) == ("split", 1, b"m", 0)


def test_a_group_without_space_gets_no_shards_and_a_late_report_blocks_all_operations() -> None:
    config = two_groups(b"", b"h", b"p", b"t")
    loads = {1: ShardLoad(3000.0, MB), 3: ShardLoad(3000.0, MB), 2: ShardLoad(0.0, 0), 4: ShardLoad(0.0, 0)}
    windows = {gid: windows_of(gid, config, loads) for gid in (1, 2)}
    act = decide(statistics_of(windows, config)).operation
    assert act is not None and (act.kind, act.to) == ("move", 2)
    full = windows | {2: windows_of(2, config, loads, low_on_space=True)}
    assert decide(statistics_of(full, config, BalancerState(ON, pinned={2, 4}))).operation is None
    for wrong in ({"settled": False}, {"num": 1}, {"at_ms": START_MS - 60_000}):
        verdict = decide(statistics_of(windows | {2: windows_of(2, config, loads, **wrong)}, config))
        assert verdict.operation is None and "group 2" in verdict.wait_reason


def test_a_slow_group_gives_some_of_its_work_away_and_no_more() -> None:
    config = two_groups(*(b"%02d" % n if n else b"" for n in range(20)))
    loads = {id: ShardLoad(500.0, MB) for id in config.by_id}
    windows = {gid: windows_of(gid, config, loads, write_seconds=0.002 * gid) for gid in (1, 2)}
    assert decide(statistics_of(windows, config)).operation is None
    windows = {gid: windows_of(gid, config, loads, write_seconds=0.04 if gid == 2 else 0.002) for gid in (1, 2)}
    verdict = decide(statistics_of(windows, config))
    assert verdict.operation is not None and (verdict.operation.kind, verdict.operation.to) == ("move", 1)
    assert [note.partition(" than")[0] for note in verdict.notes] == ["group 2 has been much slower"]
    windows[2][0] = replace(windows[2][0], write_seconds=0.0)
    verdict = decide(statistics_of(windows, config))
    assert (verdict.operation, verdict.notes) == (None, ()), "it may be fast by now"
    few = {id: load for id, load in loads.items() if id not in (2, 4, 6)}
    few |= {id: ShardLoad(0.0, MB) for id in (2, 4, 6)}
    windows = {gid: windows_of(gid, config, few, write_seconds=0.04 if gid == 2 else 0.002) for gid in (1, 2)}
    assert decide(statistics_of(windows, config)).operation is None


def test_a_recently_slow_group_gets_no_shards() -> None:
    """It serves little while it is slow, and so looks like the idlest group."""
    config = two_groups(b"", b"h", b"p", b"t")
    loads = {1: ShardLoad(3000.0, MB), 3: ShardLoad(3000.0, MB), 2: ShardLoad(9.0, 0), 4: ShardLoad(9.0, 0)}
    windows = {gid: windows_of(gid, config, loads, write_seconds=0.002) for gid in (1, 2)}
    act = decide(statistics_of(windows, config)).operation
    assert act is not None and act.to == 2
    windows[2][-2] = replace(windows[2][-2], write_seconds=0.04)
    assert decide(statistics_of(windows, config)).operation is None
    windows[2][-2] = replace(windows[2][-2], settled=False)  # The group was busy with a migration.
    windows[2] += windows_of(2, config, loads, write_seconds=0.002)
    assert decide(statistics_of(windows, config)).operation is not None


def test_a_group_is_not_slow_compared_with_groups_without_writes() -> None:
    """If an idle group counted as fast, the others would look slow, and their load would count twice."""
    config = two_groups(*(b"%02d" % n if n else b"" for n in range(20)))
    loads = {id: ShardLoad(500.0 if id % 2 else 450.0, MB) for id in config.by_id}
    windows = {gid: windows_of(gid, config, loads, write_seconds=0.02) for gid in (1, 2)}
    windows[2][0] = replace(windows[2][0], write_seconds=0.0)
    assert decide(statistics_of(windows, config)).operation is None


def test_a_shard_does_not_come_back_soon_except_after_a_manual_rebalance() -> None:
    config = two_groups(b"", b"h", b"p", b"t")
    loads = {1: ShardLoad(3000.0, MB), 3: ShardLoad(3000.0, MB), 2: ShardLoad(0.0, 0), 4: ShardLoad(0.0, 0)}
    windows = {gid: windows_of(gid, config, loads) for gid in (1, 2)}
    done = [OperationRecord(START_MS, 2, "move", shard, source=2) for shard in (1, 3)]
    assert decide(statistics_of(windows, config, BalancerState(ON, operations=done))).operation is None
    assert (
        decide(
            statistics_of(windows, config, BalancerState(ON, operations=done, redistributed_num=2))
        ).operation
        is not None
    )


def test_a_rejected_operation_is_not_retried_at_once() -> None:
    """There is no reason to expect that the next attempt succeeds."""

    async def propose(request: pb.AdminRequest) -> bytes:
        return pb.AdminReply(refusal="TheRefusal", message="why").SerializeToString()

    async def act() -> float:
        replica: Any = Leader()
        balancer = Balancer(replica, ControllerMachine(SimDisk(Random(1)).open()), propose)
        await balancer._propose_operation(BalanceOperation("move", 1, "", to=2), 1)
        return balancer._decided_at

    assert asyncio.run(act()) == OPTIONS.rejection_backoff_seconds


def test_no_operation_changes_a_pinned_shard() -> None:
    config = two_groups(b"", b"h", b"p", b"t")
    loads = {1: ShardLoad(3000.0, MB), 3: ShardLoad(3000.0, MB), 2: ShardLoad(0.0, 0), 4: ShardLoad(0.0, 0)}
    windows = {gid: windows_of(gid, config, loads) for gid in (1, 2)}
    assert decide(statistics_of(windows, config, BalancerState(ON, {1, 3}))).operation is None
    auto = BalancerState(ON)
    auto.record_manual_change("move", planner.move(config, 1, 2), START_MS)
    assert auto.pinned == {1}


@pytest.mark.parametrize(
    ("auto", "act", "why"),
    [
        (BalancerState(OFF), pb.Act(num=2, split=pb.SplitShard(shard=1, key=b"c")), "AutoOff"),
        (BalancerState(DRY_RUN), pb.Act(num=2, split=pb.SplitShard(shard=1, key=b"c")), "AutoOff"),
        (BalancerState(ON), pb.Act(num=1, split=pb.SplitShard(shard=1, key=b"c")), "Outdated"),
        (BalancerState(ON, {1}), pb.Act(num=2, split=pb.SplitShard(shard=1, key=b"c")), "Pinned"),
        (BalancerState(ON, {2}), pb.Act(num=2, merge=pb.MergeShard(shard=1), to=1), "Pinned"),
        (BalancerState(ON), pb.Act(num=2, split=pb.SplitShard(shard=1, key=b"c"), to=7), "UnknownGroup"),
        (BalancerState(ON), pb.Act(num=2, split=pb.SplitShard(shard=1, key=b"x"), to=2), "KeyOutsideShard"),
        (BalancerState(ON), pb.Act(num=2, move=pb.MoveShard(shard=9, gid=2)), "UnknownShard"),
        (BalancerState(ON), pb.Act(num=2), "BadRequest"),
    ],
)
def test_balancer_operations_yield_to_operators_and_newer_maps(
    auto: BalancerState, act: pb.Act, why: str
) -> None:
    with pytest.raises(AdminRejection) as refused:
        plan_operation(two_groups(b"", b"h"), act, auto, 3, START_MS)
    assert refused.value.kind == why


def test_neighbours_on_two_groups_come_together_and_merge() -> None:
    config = two_groups(b"", b"h", b"p")
    plan = plan_operation(
        config, pb.Act(num=2, merge=pb.MergeShard(shard=1), to=2), BalancerState(ON), 4, START_MS
    )
    for step in plan.steps:
        config.apply(step(config))
    config.check()
    assert (config.num, config.by_id[1].gid, config.by_id[1].end) == (4, 2, b"p")


def test_the_operation_history_survives_a_snapshot() -> None:
    auto = BalancerState(ON, {1, 5}, {3}, [OperationRecord(7, 8, "split", 1, 2, 3, "why", 9)], 4)
    assert run_at_once(_decode_balancer_state(balancer_state_to_pb(auto))) == auto
    assert run_at_once(_decode_balancer_state(pb.AutoState())) == BalancerState()


# ---- Measuring load


@given(st.lists(st.integers(1, 300), min_size=1, max_size=200), st.integers(0, 5000))
def test_sampled_keys_are_few_and_cover_the_whole_load(counts: list[int], size: int) -> None:
    load, written = measured.ShardWork(), 0
    for at, count in enumerate(counts):
        keys = [b"%06d" % (written + n) for n in range(count)]
        written += count
        load.count_writes(Section(1, NO_SESSION, 0, bytes([PUT]) * count, array("Q"), keys, keys, size))
        assert 0 < len(load.keys) <= measured.MAX_SAMPLES
        if at == len(counts) // 2:
            load.begin_window()
            load.count_writes(Section(1, NO_SESSION, 0, bytes([PUT]), array("Q"), [b"x"], [b""], MB))
    assert load.writes == written + 1


@pytest.mark.costly
def test_a_window_has_enough_keys_whatever_the_load_is() -> None:
    for sections, count in ((40, 1), (1000, 3), (50, 2000), (20_000, 1)):
        load = measured.ShardWork()
        for turn in range(3):
            load.begin_window()
            for at in range(sections):
                keys = [b"%05d" % (at % 1000)] * count
                load.count_writes(Section(1, NO_SESSION, 0, bytes([PUT]) * count, array("Q"), keys, keys, 0))
            places = [int(key) for key in load.keys]
            if sections * count > 1000 and turn:
                assert 40 <= len(places) <= measured.MAX_SAMPLES
                assert math.isclose(sum(places) / len(places), min(sections, 1000) / 2, rel_tol=0.35)


def test_long_keys_with_a_common_prefix_are_not_confused() -> None:
    """Truncated samples would look like one hot key, and would offer no split key between them."""
    load, windows = measured.ShardWork(), []
    for _ in range(3):
        load.begin_window()
        for at in range(3000):
            key = b"x" * 4000 + b"%05d" % at
            load.count_writes(Section(1, NO_SESSION, 0, bytes([PUT]), array("Q"), [key], [b""], 0))
        assert sum(map(len, load.keys)) <= measured.MAX_SAMPLE_BYTES
        windows.append(load.keys)
    assert hot_key(windows) is None
    cut = find_split_key(Shard(1, b"", b"", 1, 1, 1), windows, 0.5)
    assert cut is not None and b"x" * 4000 + b"00500" < cut[0] < b"x" * 4000 + b"02500"


@given(
    st.lists(st.tuples(st.binary(min_size=1, max_size=9), st.binary(max_size=9)), max_size=5),
    st.binary(max_size=5),
)
def test_the_last_key_of_a_page_is_found_without_unpacking_it(
    pairs: list[tuple[bytes, bytes]], cursor: bytes
) -> None:
    assert last_key(frames.pack_page(False, cursor, pairs)) == (pairs[-1][0] if pairs else b"")


def test_a_scan_counts_up_to_the_last_key_that_it_reached() -> None:
    page = frames.pack_page(True, b"", [(b"a", b"1"), (b"b", b"")])
    assert measured.scan_end_key(GET, b"", b"value") == b"" == measured.scan_end_key(SCAN_OP, b"", b"")
    assert measured.scan_end_key(SCAN_OP, frames.pack_scan(b"", 0), page) == b"b"
    assert measured.scan_end_key(frames.RANGE, pack_range(b"", 0, KEYS_ONLY), page) == b"b"
    assert measured.scan_end_key(frames.RANGE, pack_range(b"", 0, COUNT), pack_tally(False, b"c", 9)) == b"c"


@given(st.binary(max_size=6), st.binary(max_size=6))
def test_the_shortest_separator_is_a_short_key_in_the_range(low: bytes, high: bytes) -> None:
    if low < high:
        found = shortest_separator(low, high)
        assert low < found <= high and len(found) <= len(high)


@given(st.binary(max_size=6), st.binary(max_size=6))
def test_a_boundary_between_two_keys_contains_neither(low: bytes, high: bytes) -> None:
    if found := boundary_between(low, high):
        assert low < found < high and not found.startswith((low, high))


@pytest.mark.parametrize(
    ("low", "high", "boundary"),
    [(b"k/4fe", b"k/5a1", b"k/5"), (b"k109", b"k11", b"k10~"), (b"k1", b"k2", b""), (b"k", b"k/data", b"")],
)
def test_only_siblings_and_prefixes_have_no_boundary(low: bytes, high: bytes, boundary: bytes) -> None:
    assert boundary_between(low, high) == boundary


@given(
    st.lists(st.binary(min_size=1, max_size=4), min_size=30, max_size=120),
    st.binary(max_size=2),
    st.floats(0, 1),
)
def test_a_split_key_lies_inside_the_shard_and_leaves_load_on_both_sides(
    keys: list[bytes], start: bytes, wanted: float
) -> None:
    shard = Shard(1, start, b"")
    windows = [[key for key in keys[at::3] if shard.contains(key)] for at in range(3)]
    found = find_split_key(shard, windows, wanted)
    if found is not None:
        key, part = found
        assert inside(key, start, b"") and key != start
        inner = [each for window in windows for each in window]
        assert math.isclose(part, sum(each >= key for each in inner) / len(inner))
        assert OPTIONS.min_split_fraction <= part <= 1 - OPTIONS.min_split_fraction


def test_the_peak_load_is_kept_for_half_an_hour_and_reports_are_bounded() -> None:
    kept = LoadStatistics(0)
    for minute in range(61):
        work = 100.0 if minute == 0 else 1.0
        kept.add_report(1, Window(1, 60.0, work, 0, {7: ShardLoad(work, 5)}), minute * 60_000)
        assert (kept.peaks[7].work == 100.0) == (minute < 40)
        assert minute >= 30 or kept.peaks[7].work == 100.0
    assert len(kept.windows[1]) == OPTIONS.max_windows
    assert sum(bool(window.shards) for window in kept.windows[1]) == OPTIONS.decision_windows
    kept.peaks |= dict.fromkeys(range(200), kept.peaks[7])
    kept.prune([], {7: None}, 0)
    assert not kept.windows and list(kept.peaks) == [7]


def test_operators_see_why_the_cluster_changes_nothing() -> None:
    model = BalanceModel(2, 2)
    model.run(Load(lambda rng: 0.1, work=100.0), 5)
    assert "load is too low" in model.verdict.wait_reason
    model = BalanceModel(2, 2)
    model.auto.pinned = set(model.config.by_id)
    model.run(Load(lambda rng: 0.4 * rng.random()), 60)
    assert not model.acts and "its shards are pinned" in model.verdict.wait_reason
