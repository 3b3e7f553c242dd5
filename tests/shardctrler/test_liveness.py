"""Tests that the balancer continues without a group that is long unreachable, and causes no burst when it
returns.
"""

import asyncio
import logging
from dataclasses import replace
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.balance import rules
from shardkv.shardctrler.balance.liveness import ExcludedGroups, Liveness
from shardkv.shardctrler.balance.loads import LoadStatistics, Peak, ShardLoad, Window
from shardkv.shardctrler.balance.modes import DRY_RUN, ON
from shardkv.shardctrler.balance.options import OPTIONS
from shardkv.shardctrler.balance.rules import ClusterStatistics, decide
from shardkv.shardctrler.balance.state import BalancerState, OperationRecord
from shardkv.shardctrler.shard_map import Config, Group, Shard
from tests.helpers.runners import on_a_real_loop
from tests.shardctrler.load_reports import (
    HOUR,
    MB,
    UNEVEN,
    balancer_of,
    four_shards,
    send_reports,
    two_groups,
    windows_of,
)
from tests.sim.models.balance_model import START_MS, BalanceModel, Load
from tests.sim.processes import CONTROLLER
from tests.sim.world import World, in_world

NOBODY = ExcludedGroups()


def silent(*gids: int) -> ExcludedGroups:
    return ExcludedGroups(frozenset(gids))


# ---- Liveness


def test_a_group_is_excluded_after_two_minutes_without_reports_and_included_two_after_its_return() -> None:
    liveness, minute = Liveness(START_MS), 60_000
    liveness.expect([1, 2], START_MS)
    for now_ms in range(START_MS, START_MS + 10 * minute, 10_000):
        liveness.record_report(1, now_ms)
        if now_ms >= START_MS + 5 * minute:
            liveness.record_report(2, now_ms)
        absent = liveness.excluded([1, 2], now_ms)
        passed = now_ms - START_MS
        assert (2 in absent.unreachable) == (OPTIONS.unreachable_after_ms < passed < 5 * minute)
        assert (2 in absent.returning) == (5 * minute <= passed < 5 * minute + OPTIONS.rejoin_after_ms)
        assert (2 in absent.unknown_peaks) == (passed >= 5 * minute)
        assert 1 not in absent.unreachable | absent.returning | absent.unknown_peaks
    assert not liveness.excluded([1], START_MS + 40 * minute).unknown_peaks


def test_a_group_that_joins_has_time_for_its_first_report() -> None:
    liveness = Liveness(START_MS)
    liveness.expect([1], START_MS)
    later = START_MS + 3_600_000
    liveness.record_report(1, later)
    liveness.expect([1, 2], later)
    assert liveness.excluded([1, 2], later + OPTIONS.unreachable_after_ms).unreachable == set()
    assert liveness.excluded([1, 2], later + OPTIONS.unreachable_after_ms + 1).unreachable == {1, 2}
    liveness.record_report(2, later + 5000)
    assert liveness.excluded([1, 2], later + 5000).included([2]) == [2], "the group was never unreachable"
    again = later + 2 * OPTIONS.unreachable_after_ms
    liveness.record_report(2, again)
    assert 2 in liveness.excluded([2], again).returning & liveness.excluded([2], again).unknown_peaks
    liveness.expect([1], again)
    liveness.expect([1, 2], again)
    absent = liveness.excluded([2], again)
    assert 2 not in absent.returning | absent.unknown_peaks, "a group that rejoins starts afresh"


def test_groups_that_join_after_all_others_left_are_new() -> None:
    """They must not be mistaken for groups that predate the leader, which are excluded for two minutes."""
    liveness = Liveness(START_MS)
    liveness.expect([], START_MS)
    liveness.expect([1], START_MS + 600_000)
    liveness.record_report(1, START_MS + 601_000, steady_ms=0)
    assert liveness.excluded([1], START_MS + 601_000) == NOBODY


# ---- Decisions


@st.composite
def any_statistics(draw: st.DrawFn) -> ClusterStatistics:
    """Build a map with up to 8 groups, some of them excluded, and loads that call for operations of each
    kind.
    """
    count = draw(st.integers(1, 8))
    gids = range(1, count + 1)
    starts = [b"", *(b"%02d" % at for at in range(1, draw(st.integers(count, 6 * count))))]
    owners = [draw(st.integers(1, count)) for _ in starts]
    shards = [
        Shard(id, start, end, gid, 1, gid)
        for id, (start, end, gid) in enumerate(zip(starts, [*starts[1:], b""], owners, strict=True), 1)
    ]
    config = Config.of(2, shards, [Group(gid, (f"g{gid}:1",)) for gid in gids])
    sizes = st.sampled_from([0, MB, 90 * MB, 300 * MB])
    loads = {}
    for shard in shards:
        size, work = draw(sizes), draw(st.sampled_from([0.0, 0.0, 100.0, 5000.0]))
        keys = tuple(shard.start + b"%03d" % at for at in range(100)) if draw(st.booleans()) else ()
        loads[shard.id] = ShardLoad(work, size, keys, shard.start + b"5")
    windows = {gid: windows_of(gid, config, loads, 4) for gid in gids}
    peaks = {id: Peak(0, [load.work], load.size) for id, load in loads.items()}
    away = frozenset(draw(st.sets(st.sampled_from(gids), max_size=count)))
    back = frozenset(gid for gid in away if draw(st.booleans()))
    busy = frozenset(draw(st.sets(st.sampled_from(gids), max_size=1))) - away
    absent = ExcludedGroups(away - back, back, busy, back)
    return ClusterStatistics(START_MS, config, BalancerState(ON), windows, peaks, excluded=absent)


@given(any_statistics())
def test_no_operation_involves_an_excluded_group(picture: ClusterStatistics) -> None:
    verdict, config = decide(picture), picture.config
    away = picture.excluded.unreachable | picture.excluded.returning
    assert all(str(gid) in verdict.notes[0] for gid in away)
    if 2 * len(away) >= len(config.groups):
        assert verdict.operation is None and "are left out" in verdict.wait_reason
    for operation in verdict.operations:
        shard = config.by_id[operation.shard]
        right = config.right_neighbour(shard) if operation.kind == "merge" else None
        assert away.isdisjoint({shard.gid, operation.to, right.gid if right else shard.gid})


@given(any_statistics())
def test_the_others_do_what_they_would_do_alone(picture: ClusterStatistics) -> None:
    """An unreachable group affects no mean, whatever it reported last."""
    lost = picture.excluded.unreachable
    alone = {gid: windows for gid, windows in picture.windows.items() if gid not in lost}
    other = {gid: [replace(window, work=1e9, size=1 << 50) for window in picture.windows[gid]] for gid in lost}
    assert (
        decide(picture)
        == decide(replace(picture, windows=alone))
        == decide(replace(picture, windows=alone | other))
    )


def three_groups() -> Config:
    """Groups 1 and 2 have two shards each, and group 3 has one."""
    shards = [*four_shards().by_id.values()]
    shards[3] = replace(shards[3], end=b"x")
    return Config.of(
        2, [*shards, Shard(5, b"x", b"", 3, 1, 3)], [Group(gid, (f"g{gid}:1",)) for gid in (1, 2, 3)]
    )


def test_a_migration_with_an_unreachable_group_does_not_block_the_others() -> None:
    config = three_groups()
    others = windows_of(2, config, UNEVEN)

    def stuck(*partners: int) -> dict[int, list[Window]]:
        return {1: windows_of(1, config, UNEVEN, settled=False, partners=frozenset(partners)), 2: others}

    for windows, acts in ((stuck(3), True), (stuck(2, 3), False), (stuck(), False)):
        act = decide(
            ClusterStatistics(START_MS, config, BalancerState(ON), windows, excluded=silent(3))
        ).operation
        assert (act is not None) == acts


@pytest.mark.costly
@in_world(groups=(1, 2, 3, 4), replicas=1, controllers=1, shards=12, auto=DRY_RUN)
async def test_changes_that_wait_for_an_unreachable_group_do_not_block_the_others(world: World) -> None:
    """Such a change is a merge, a split or the next move of a shard that cannot arrive."""
    await world.crash(*world.of(2))
    config = await world.config()
    first, second, third = (shard for shard in config.in_order if shard.gid == 2)
    left = config.in_order[config.in_order.index(first) - 1]
    await world.move(first.id, left.gid)
    await world.merge(left.id, force=True)
    await world.move(second.id, 3)
    await world.move(second.id, 4)
    await world.move(third.id, 3)
    await world.split(third.id, third.start + b"0", force=True)
    await asyncio.sleep(OPTIONS.unreachable_after_ms / 1000 + 30)
    leader = await world.leader(CONTROLLER)
    assert leader.controller.status().auto.waits == "the load is too low to need balancing"


def test_a_shard_that_waits_is_left_alone() -> None:
    """Its next change would wait too, and its load would stay where it is."""
    config = three_groups()
    for loads, kind in ((UNEVEN, "move"), ({1: ShardLoad(0.0, 300 * MB, middle=b"a")}, "split")):
        for waits in (False, True):
            reported_loads = {shard: replace(load, has_pending_change=waits) for shard, load in loads.items()}
            windows = {gid: windows_of(gid, config, reported_loads) for gid in (1, 2, 3)}
            act = decide(ClusterStatistics(START_MS, config, BalancerState(ON), windows)).operation
            assert act is None if waits else act is not None and act.kind == kind


@on_a_real_loop
async def test_a_migration_waits_for_another_one_at_a_group_that_has_left() -> None:
    config = three_groups()
    made, leader, machine = balancer_of(config, DRY_RUN)
    machine.known_groups = config.groups | {9: Group(9, ("g9:1",))}
    send_reports(made, leader, config, 1)
    for partners, stuck in (([3], {9}), ([3, 1], set()), ([], {9})):
        made.report(pb.LoadReport(gid=9, num=2, window_ms=1000, partners=partners, waiting=[1]))
        assert made._loads is not None
        absent = made._loads.liveness.excluded(machine.known_groups, leader.at_ms)
        assert absent.stuck_with(1) == stuck and not absent.stuck_with(2)
    await made.stop()


def test_a_group_that_waits_for_another_is_not_busy() -> None:
    """It must not be excluded after half an hour just because one of its shards cannot arrive."""
    for waiting, busy in (({1}, set()), (set(), {1})):
        loads, window = (
            LoadStatistics(START_MS),
            Window(2, 10.0, 0.0, 0, settled=False, partners=frozenset({2})),
        )
        for now_ms in range(START_MS, START_MS + OPTIONS.max_busy_ms + 20_000, 10_000):
            loads.add_report(2, replace(window, partners=frozenset({3}), waiting=frozenset(waiting)), now_ms)
            loads.add_report(1, window, now_ms)
        assert loads.liveness.excluded([1, 2], now_ms).busy - {2} == busy


def test_a_shard_merges_only_if_its_load_is_known() -> None:
    """After an outage of 40 minutes its load history has expired, so hot shards would look cold."""
    config = two_groups(b"", b"h")
    peaks = {id: Peak(0, [0.0], MB) for id in config.by_id}
    windows = {gid: windows_of(gid, config, {}) for gid in (1, 2)}
    statistics = ClusterStatistics(START_MS, config, BalancerState(ON), windows, peaks)
    stuck = windows_of(2, config, {}, settled=False, partners=frozenset({9}))
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(vars(OPTIONS), "min_shards_per_group", 0)
        assert decide(statistics).operation is not None
        assert (
            decide(replace(statistics, excluded=ExcludedGroups(unknown_peaks=frozenset({2})))).operation is None
        )
        # Shard 2 may be one that never arrived.
        assert (
            decide(replace(statistics, windows={1: windows[1], 2: stuck}, excluded=silent(9))).operation is None
        )


def test_the_limit_of_moves_does_not_depend_on_who_reports() -> None:
    config = three_groups()
    windows = {gid: windows_of(gid, config, UNEVEN) for gid in (1, 2)}
    for count, moves in ((rules.max_moves_per_hour(3) - 1, True), (rules.max_moves_per_hour(3), False)):
        auto = BalancerState(
            ON, operations=[OperationRecord(START_MS, 2, "move", 77 + n, source=2) for n in range(count)]
        )
        act = decide(ClusterStatistics(START_MS, config, auto, windows, excluded=silent(3))).operation
        assert (act is not None) == moves


def test_merges_do_not_depend_on_the_shards_of_an_unreachable_group() -> None:
    """Its many shards are no reason to merge the few of the others. The limit for an hour counts all groups."""
    shards = [*two_groups(b"", b"h").by_id.values()]
    shards[1] = replace(shards[1], end=b"p")
    starts = [b"p%02d" % at for at in range(20)]
    shards += [
        Shard(10 + at, key, end, 3, 1, 3)
        for at, (key, end) in enumerate(zip(starts, [*starts[1:], b""], strict=True))
    ]
    shards[2] = replace(shards[2], start=b"p")
    config = Config.of(2, shards, [Group(gid, (f"g{gid}:1",)) for gid in (1, 2, 3)])
    peaks = {id: Peak(0, [0.0], MB) for id in config.by_id}
    windows = {gid: windows_of(gid, config, {}) for gid in (1, 2)}
    statistics = ClusterStatistics(START_MS, config, BalancerState(ON), windows, peaks, excluded=silent(3))
    assert decide(statistics).operation is None
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(vars(OPTIONS), "min_shards_per_group", 0)
        for count, merges in ((rules.max_moves_per_hour(3) - 1, True), (rules.max_moves_per_hour(3), False)):
            auto = BalancerState(ON, operations=[OperationRecord(START_MS, 2, "merge", 77)] * count)
            assert (decide(replace(statistics, auto=auto)).operation is not None) == merges


# ---- Hours of virtual time


def hot(rng: Random, at: float) -> float:
    return at + 0.05 * rng.random() if rng.random() < 0.8 else rng.random()


@pytest.mark.costly
def test_twenty_groups_are_balanced_while_one_is_down_for_half_a_day() -> None:
    model = BalanceModel(20, 20, seconds=20, held=lambda low, high: int((high - low) * 4096 * MB))
    model.run(Load(lambda rng: hot(rng, 0.1)), 2 * HOUR)
    model.silent, before = {7}, len(model.acts)
    own = {shard for shard in model.config.by_id.values() if shard.gid == 7}
    for place in (0.3, 0.5, 0.7, 0.9):
        load = Load(lambda rng, place=place: hot(rng, place))  # type: ignore[misc]
        model.run(load, 3 * HOUR)
        shares = dict(zip(model.config.groups, model.shares(load), strict=True))
        del shares[7]
        assert max(shares.values()) <= 1.35 * sum(shares.values()) / 19, (place, shares)
    assert {act.kind for _, act in model.acts[before:]} == {"split", "move", "merge"}
    assert {shard for shard in model.config.by_id.values() if shard.gid == 7} == own
    assert "group 7 has not reported" in model.verdict.notes[0]
    # It comes back. The model asserts that no keys go back to a group that they left within half an hour.
    model.silent, before = set(), len(model.acts)
    model.run(load, OPTIONS.rejoin_after_ms // 1000 - 20)
    assert {shard for shard in model.config.by_id.values() if shard.gid == 7} == own
    model.run(load, HOUR)
    # A merge may need a move first.
    own_ends = [act for _, act in model.acts[before:] if "will merge" not in act.reason]
    assert len(own_ends) <= 8, model.acts[before:]


@pytest.mark.costly
def test_a_flapping_group_does_not_block_the_balancer() -> None:
    model = BalanceModel(4, 4, seconds=10, sampled=96)
    for turn in range(20):
        model.silent = {4}
        model.run(Load(lambda rng, turn=turn: hot(rng, turn / 40)), 160)  # type: ignore[misc]
        model.silent = set()
        model.run(Load(lambda rng, turn=turn: hot(rng, turn / 40)), 10)  # type: ignore[misc]
    assert len(model.acts) >= 5


@pytest.mark.costly
def test_a_stuck_migration_blocks_only_its_two_groups() -> None:
    """For example, the target's disks are full, while both groups keep reporting."""
    model = BalanceModel(6, 6, seconds=10, sampled=96)
    model.stuck = {5, 6}
    load = Load(lambda rng: 0.3 * rng.random())
    model.run(load, 120)
    assert min(model.shares(load)[:4]) > 0.5
    model.run(load, HOUR / 2)
    own = {shard.id for shard in model.config.by_id.values() if shard.gid in model.stuck}
    assert model.acts and own == {5, 6}
    assert "2 groups (5, 6) have been busy" in model.verdict.notes[0]
    model.stuck = set()
    model.run(load, HOUR / 2)
    assert min(model.shares(load)) > 0.5, "both groups are balanced again as soon as the migration ends"


def test_a_new_leader_waits_for_all_groups() -> None:
    model = BalanceModel(4, 4)
    model.silent = {4}
    model.loads = LoadStatistics(model.now_ms)
    model.run(Load(lambda rng: 0.25 * rng.random()), OPTIONS.unreachable_after_ms / 1000)
    assert not model.acts and "load reports from group 4" in model.verdict.wait_reason
    model.run(Load(lambda rng: 0.25 * rng.random()), 30)
    assert model.acts


# ---- The controller's leader


def test_the_log_and_the_status_name_the_groups(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> None:
        config = three_groups()
        made, leader, machine = balancer_of(config, DRY_RUN)
        machine.known_groups = config.groups | {9: Group(9, ("g9:1",))}
        assert made.status().waits == "", "the balancer has not tried to decide yet"
        for number in range(1, 140):
            made._decided_at = -100.0
            send_reports(made, leader, config, number)
            if number == 50:
                made.report(pb.LoadReport(gid=9, num=2, window_ms=1000, settled=True))
        status = made.status()
        assert status.would and "group 3 has not reported" in str(status.notes)
        assert made._loads is not None and list(made._loads.windows) == [1, 2], "group 9 has left"
        assert made._loads.liveness.excluded([3, 9], leader.at_ms).unreachable == {3}
        made._last_report_at -= OPTIONS.no_reports_seconds + 1
        assert made.status().waits == "no group reports its load"
        await made.stop()

    with caplog.at_level(logging.INFO, "shardkv.shardctrler.balance.balancer"):
        asyncio.run(scenario())
    messages = [record.message for record in caplog.records if "reported" in record.message]
    assert len(messages) == 1 and messages[0].startswith(
        "auto: group 3 has not reported any load for 2 minutes"
    )


def test_a_reelected_leader_does_not_log_that_all_groups_are_back(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """It has received no report yet in its new term."""

    async def scenario() -> None:
        config = three_groups()
        made, leader, machine = balancer_of(config, DRY_RUN)
        for number in range(1, 300):
            made._decided_at = -100.0
            if number == 140:
                leader.term = 3
            if number == 299:
                machine.config = Config.of(3, [*config.in_order], [*config.groups.values()])
            send_reports(made, leader, config, number)
        assert made._loads is not None
        assert made._loads.liveness.excluded([3], leader.at_ms).unreachable, (
            "a new configuration does not make a group reachable"
        )
        await made.stop()

    with caplog.at_level(logging.INFO, "shardkv.shardctrler.balance.balancer"):
        asyncio.run(scenario())
    assert not [record.message for record in caplog.records if "again" in record.message]
    assert len([record.message for record in caplog.records if "not reported" in record.message]) == 2


@on_a_real_loop
async def test_an_unreachable_group_that_has_left_does_not_block_the_balancer() -> None:
    """It was removed because it is down, and its shards cannot arrive."""
    config = four_shards()
    made, leader, machine = balancer_of(config, DRY_RUN)
    machine.known_groups = config.groups | {9: Group(9, ("g9:1",))}
    for number in range(1, 140):
        made._decided_at = -100.0
        leader.at_ms += 1000
        for gid, partners in ((1, [9]), (2, [])):
            made.report(
                pb.LoadReport(
                    gid=gid,
                    num=2,
                    window_ms=1000,
                    settled=gid == 2,
                    partners=partners,
                    term=1,
                    number=number,
                    steady_ms=3_600_000,
                )
            )
        assert ("load reports from group" in str(made.status().waits)) == (
            number <= OPTIONS.unreachable_after_ms // 1000 + 1
        )
    await made.stop()


def test_a_group_that_has_just_stopped_gets_nothing() -> None:
    """Until it counts as unreachable, its missing reports must not make it look like the idlest group."""
    config = three_groups()
    windows = {gid: windows_of(gid, config, UNEVEN, seconds=1.0) for gid in (1, 2, 3)}
    statistics = ClusterStatistics(START_MS, config, BalancerState(ON), windows)
    assert decide(statistics).operation is not None
    windows[2] = [replace(window, at_ms=START_MS - 8000) for window in windows[2]]
    verdict = decide(statistics)
    assert verdict.operation is None and verdict.wait_reason == "waiting for group 2, whose load report is late"


def test_unreachable_groups_are_named_while_the_balancer_waits_for_another() -> None:
    config = three_groups()
    windows = {gid: windows_of(gid, config, UNEVEN, seconds=1.0) for gid in (1, 2)}
    late = [replace(window, at_ms=START_MS - 8000) for window in windows[2]]
    for reported in (late, windows[2][:1]):
        verdict = decide(
            ClusterStatistics(START_MS, config, BalancerState(ON), windows | {2: reported}, excluded=silent(3))
        )
        assert "group 2" in verdict.wait_reason and "group 3 has not reported" in verdict.notes[0]


def test_one_lost_report_is_not_late() -> None:
    for seconds, late_ms in ((1.0, 7000), (10.0, 25_000)):
        window = Window(1, seconds, 0.0, 0, at_ms=START_MS)
        assert not window.is_late(START_MS + late_ms) and window.is_late(START_MS + late_ms + 1)


def test_windows_list_their_migration_partners() -> None:
    window = Window(1, 1.0, 0.0, 0, settled=False, partners=frozenset({3, 4}))
    assert window.is_settled({3, 4, 5}) and not window.is_settled({3})
    assert not replace(window, partners=frozenset()).is_settled({3})
