"""Tests that a new cluster spreads keys of any shape, and that a sweep through all of them changes nothing.

In each scenario, keys are loaded in order, used at random, and deleted in order.
"""

from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shardkv.shardctrler.balance.view import ClusterView
from shardkv_addons.benchmark.workload import SHAPES, SPREAD
from tests.helpers.cases import examples
from tests.sim.models.balance_keys import KeyModel

shapes = st.sampled_from([name for name in SHAPES if name != SPREAD])


def loaded_used_and_swept(shape: str, seed: int, seconds: int) -> None:
    """`seconds` is the time for one pass through all keys."""
    rng = Random(seed)
    # On a busy machine every frame takes long.
    model = KeyModel(name=SHAPES[shape], seed=seed, write_seconds=0.012)
    model.sweep(seconds, rng)
    model.use(30, rng)
    assert model.busiest <= 1.3, model.acts
    settled = len(model.acts)
    assert settled <= 8
    for _ in range(3):
        model.sweep(seconds, rng)
        model.use(5, rng)
    assert model.busiest <= 1.3, model.acts
    assert len(model.acts) - settled <= 3, model.acts[settled:]


@pytest.mark.costly
@given(shapes, st.integers(0, 999), st.integers(5, 16))
@settings(max_examples=examples(15), deadline=None)
def test_keys_of_any_shape_are_spread_and_stay_so(shape: str, seed: int, seconds: int) -> None:
    loaded_used_and_swept(shape, seed, seconds)


@pytest.mark.costly
def test_a_sweep_through_all_keys_moves_nothing() -> None:
    """The next test shows that this depends on the planner's check of each window."""
    loaded_used_and_swept("big-endian", seed=1, seconds=6)


@pytest.mark.costly
def test_shards_chase_a_sweep_without_the_per_window_check(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ClusterView, "helps", lambda *_: True)
    with pytest.raises(AssertionError):
        loaded_used_and_swept("big-endian", seed=1, seconds=6)


@pytest.mark.parametrize("shape", ["time", "big-endian"])
def test_groups_take_turns_with_keys_that_only_grow(shape: str) -> None:
    """One group at a time gets all inserts, and the data is still spread evenly: no copy is made for that."""
    model = KeyModel(name=SHAPES[shape], pair_bytes=1200)
    model.sweep(40, Random(1))
    assert model.fullest <= 1.4
    assert {act.kind for _, act in model.acts} == {"tail"} and len(model.acts) <= 12
    assert any("gets sequential keys" in note for note in model.notes)
