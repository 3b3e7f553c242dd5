"""Tests that the balancer follows the load and the data, and does not oscillate.

A load model drives the planner for virtual hours (`tests/sim/models/balance_model.py`). The planner's mutants
are here too. Each is a known mistake of other balancers, and one of these tests finds it.
"""

from array import array
from collections import Counter
from collections.abc import Callable, Iterator
from random import Random

import pytest

from shardkv.shardctrler import planner
from shardkv.shardctrler.balance import load_rules, rules
from shardkv.shardctrler.balance.loads import Peak
from shardkv.shardctrler.balance.options import OPTIONS
from shardkv.shardctrler.balance.rules import find_split_key
from shardkv.shardctrler.balance.view import ClusterView
from shardkv.shardctrler.rejections import AdminRejection
from shardkv.shardctrler.shard_map import Group, Shard
from shardkv.state import shard_load as measured
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import NO_SESSION, SCAN_OP, Section
from tests.helpers.cases import cases
from tests.mutants.planting import find
from tests.shardctrler.load_reports import HOUR, MB
from tests.sim.models.balance_model import START_MS, BalanceModel, Load

pytestmark = pytest.mark.costly


def narrow(rng: Random) -> float:
    """All keys lie in a hundredth of the key space, like `user/…`."""
    return 0.455 + 0.01 * rng.random()


SHAPES: dict[str, Callable[[Random], float]] = {
    "narrow": narrow,
    "even": lambda rng: rng.random(),
    "bell": lambda rng: rng.gauss(0.5, 0.03),
    "two": lambda rng: 0.1 + 0.001 * rng.random() if rng.random() < 0.5 else 0.9 + 0.05 * rng.random(),
}


# ---- Scenarios


def a_new_cluster_spreads_its_load(shape: str = "narrow", groups: int = 4) -> None:
    model = BalanceModel(groups, groups)
    load = Load(SHAPES[shape])
    model.run(load, 60)
    assert max(model.shares(load)) <= 1.3
    assert len(model.acts) <= 2 * groups


def a_trickle_comes_before_the_load() -> None:
    """A few keys move at first. All that is written beside them later may go anywhere, back to that group
    too.
    """
    model = BalanceModel(4, 4)
    model.run(Load(lambda rng: 0.25 + 0.25 * rng.random(), work=1500.0, inserted=500.0), 30)
    assert model.acts
    load = Load(SHAPES["narrow"], inserted=1.0 * MB)
    model.run(load, 60)
    assert max(model.shares(load)) <= 1.3, model.acts


def a_steady_load_moves_nothing() -> None:
    model = BalanceModel(4, 4, seconds=20, sampled=128)
    load = Load(SHAPES["bell"])
    model.run(load, HOUR // 4)
    settled = len(model.acts)
    model.run(load, 6 * HOUR)
    assert len(model.acts) - settled <= 6


def bursts_move_nothing() -> None:
    """Every few seconds another group is hot, but in the long run all have the same load."""
    model = BalanceModel(4, 4, sampled=96, held=lambda low, high: int((high - low) * 400 * MB))
    for burst in range(60):
        place = (0.15, 0.3, 0.4, 0.7)[burst % 4]
        model.run(Load(lambda rng, place=place: place + 0.01 * rng.random()), 4)  # type: ignore[misc]
    assert not model.acts


def a_pause_merges_nothing() -> None:
    """Shards that are briefly idle become hot again."""
    model = BalanceModel(2, 12, seconds=20, sampled=96)
    for _ in range(8):
        model.run(Load(lambda rng: rng.random()), 20 * 60)
        model.run(Load(lambda rng: rng.random(), work=0.0), 20 * 60)
    assert not [act for _, act in model.acts if act.kind == "merge"]


def walk_a_hot_range(hours: int, rounds: float) -> Iterator[tuple[BalanceModel, Load]]:
    """Let a hot range walk through the key space, and yield after each tenth of an hour.

    The model asserts that no keys come back within half an hour.
    """
    model = BalanceModel(4, 4, seconds=20, sampled=96, held=lambda low, high: int((high - low) * 2048 * MB))
    for tenth in range(hours * 10):
        at = tenth / (hours * 10) * rounds
        load = Load(lambda rng, at=at: at + 0.05 * rng.random() if rng.random() < 0.8 else rng.random())  # type: ignore[misc]
        model.run(load, 360)
        yield model, load


def no_keys_come_back_behind_a_fast_hot_range() -> None:
    """The range returns every two hours. That is too fast for the bounds of `a_hot_range_walks`."""
    list(walk_a_hot_range(6, rounds=3.0))


def a_hot_range_walks(hours: int) -> None:
    """The hot range needs 30 hours for the whole key space."""
    uneven, max_shards = 0, 0
    for tenth, (model, load) in enumerate(walk_a_hot_range(hours, rounds=hours / 30)):
        uneven += max(model.shares(load)) > 2
        max_shards = max(max_shards, len(model.config.by_id))
        if tenth > 10:
            largest = max(model.size(shard.start, shard.end) for shard in model.config.by_id.values())
            assert largest <= 2 * OPTIONS.split_bytes
    moves = Counter(
        (at_ms - START_MS) // (HOUR * 1000) for at_ms, act in model.acts if act.kind == "move" or act.to
    )
    assert max(moves.values()) <= rules.max_moves_per_hour(4)
    assert max_shards <= 8 * 4 + 2048 // 64
    assert uneven <= hours / 2


@pytest.mark.parametrize("shape", SHAPES)
def test_a_new_cluster_spreads_its_load_within_a_minute(shape: str) -> None:
    a_new_cluster_spreads_its_load(shape)


def test_a_trickle_of_load_beforehand_does_not_keep_a_group_from_its_share() -> None:
    a_trickle_comes_before_the_load()


def test_ten_groups_get_their_share() -> None:
    a_new_cluster_spreads_its_load("narrow", 7)


def test_keys_loaded_in_order_are_balanced_once_all_are_used() -> None:
    """While the data is loaded, one place is hot, and that place moves on."""
    model = BalanceModel(4, 4)
    for second in range(40):
        at = 0.1 + 0.02 * second
        model.run(Load(lambda rng, at=at: at + 0.02 * rng.random(), inserted=1.0 * MB), 1)  # type: ignore[misc]
    load = Load(lambda rng: 0.1 + 0.8 * rng.random())
    model.run(load, 60)
    assert max(model.shares(load)) <= 1.3, model.acts


def test_a_group_that_joins_is_filled_by_load() -> None:
    """The join itself evens out only the number of shards, not their load."""
    model = BalanceModel(3, 3, held=lambda low, high: int((high - low) * 512 * MB))
    load = Load(SHAPES["bell"])
    model.run(load, 90)
    before = len(model.acts)
    change = planner.join(model.config, [Group(4, ("g4:1",))])
    model.change_map(change)
    model.auto.record_manual_change("join", change, model.now_ms)
    model.left.clear()
    model.run(load, 240)
    assert max(model.shares(load)) <= 1.3 and min(model.shares(load)) >= 0.6
    assert len(model.acts) - before <= 8


def test_a_steady_load_moves_nothing_for_hours() -> None:
    a_steady_load_moves_nothing()


def test_bursts_move_nothing() -> None:
    bursts_move_nothing()


def test_shards_that_were_hot_recently_are_not_merged() -> None:
    a_pause_merges_nothing()


@pytest.mark.parametrize("hours", cases([6, 30], fast=1))
def test_a_hot_range_walks_through_the_key_space_for_hours(hours: int) -> None:
    a_hot_range_walks(hours)


# ---- Mutants, each of which one of the scenarios finds


def no_hysteresis(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ClusterView, "has_lasting_overload", lambda self, gid, size: True)


def counts_instead_of_load(patch: pytest.MonkeyPatch) -> None:
    original = ClusterView.__init__

    def init(self: ClusterView, *arguments: object) -> None:
        original(self, *arguments)  # type: ignore[arg-type]
        counts = self.config.counts()
        self.work = {gid: 1000.0 * counts[gid] for gid in self.gids}
        self.mean_work = sum(self.work.values()) / len(self.gids)

    patch.setattr(ClusterView, "__init__", init)


def split_at_a_boundary(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(load_rules, "find_split_key", lambda shard, windows, wanted: (shard.start, wanted))


def merge_of_the_hot(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Peak, "work", property(lambda self: self.works[0]))


def no_wait_for_a_group_to_settle(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ClusterView, "_is_settled", lambda self, gid: len(self.windows[gid]) == 3)


def a_balancer_without_memory(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ClusterView, "may_move", lambda self, shard, to: True)
    patch.setitem(vars(OPTIONS), "move_cooldown_ms", 0)


def scans_load_their_first_key(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(measured, "scan_end_key", lambda kind, asked, answer: b"")


def scans_of_all_keys_can_be_cut() -> None:
    """A client that reads a shard page by page from its start to its end loads all of it."""
    load, shard = measured.ShardWork(), Shard(1, b"", b"")
    for _ in range(200):
        for page in range(4):
            pairs = [(b"%03d" % (100 * page + n), b"") for n in range(100)]
            start = b"" if page < 2 else pairs[0][0]  # Many clients read only the first pages.
            section = Section(1, NO_SESSION, 0, bytes([SCAN_OP]), array("Q"), [start], [b""])
            load.count_reads(section, [frames.pack_page(False, b"x", pairs)], 4000)
    assert find_split_key(shard, [load.keys] * 3, 0.5) is not None


def what_left_empty_counts_for_ever(patch: pytest.MonkeyPatch) -> None:
    patch.setitem(vars(OPTIONS), "nearly_empty_bytes", 0)


MUTANTS: dict[Callable[[pytest.MonkeyPatch], None], Callable[[], None]] = {
    what_left_empty_counts_for_ever: a_trickle_comes_before_the_load,
    no_hysteresis: bursts_move_nothing,
    counts_instead_of_load: a_new_cluster_spreads_its_load,
    split_at_a_boundary: a_new_cluster_spreads_its_load,
    merge_of_the_hot: a_pause_merges_nothing,
    no_wait_for_a_group_to_settle: a_new_cluster_spreads_its_load,
    a_balancer_without_memory: no_keys_come_back_behind_a_fast_hot_range,
    scans_load_their_first_key: scans_of_all_keys_can_be_cut,
}


def test_scans_are_sampled_up_to_the_last_key_read() -> None:
    scans_of_all_keys_can_be_cut()


@pytest.mark.parametrize("mutant", cases(MUTANTS, fast=1), ids=lambda mutant: mutant.__name__)
def test_a_mutant_is_found(mutant: Callable[[pytest.MonkeyPatch], None]) -> None:
    find(mutant, lambda seed: MUTANTS[mutant](), violation=pytest.RaisesExc((AssertionError, AdminRejection)))
