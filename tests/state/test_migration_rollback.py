"""The rule for rolling back a migration, in isolation: chains of groups, with replies that may be delayed
arbitrarily.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from itertools import pairwise

import pytest

from shardkv.shardctrler.shard_map import Change, Group, Move
from shardkv.state.ownership import Ownership, State
from tests.helpers.cases import cases
from tests.sim.models import migration_chain

ONE, TWO = Group(1, ("a:1",), 1), Group(2, ("b:1",), 1)


@pytest.mark.costly
@pytest.mark.parametrize(("groups", "seeds"), cases([(2, 100), (3, 200)], fast=1))
def test_one_group_serves_the_newest_data_whichever_migrations_are_rolled_back(groups: int, seeds: int) -> None:
    totals = sum((migration_chain.walk(seed, groups) for seed in range(seeds)), Counter[str]())
    kinds = ["closed", "installed", "released", "kept", "given up", "ended", "thawed", "taken back"]
    assert min(totals[kind] for kind in kinds) > 5, totals


def test_a_shard_that_comes_back_through_a_third_group_is_not_kept() -> None:
    """The moves 1 → 2 → 3 → 2 → 1 come before group 2 has the shard. If 1 kept it, 3 and then 2 would wait
    forever.
    """
    three = Group(3, ("c:1",), 1)
    source_group = Ownership(1, joins=(1, 1))
    owners = [None, ONE, TWO, three, TWO, ONE]
    for num, (source, target) in enumerate(pairwise(owners), 1):
        source_group.learn(Change(num, moves=(Move(1, b"", b"", source, target),)))
    descriptor = source_group.descriptors[1]
    assert (
        descriptor.state is State.LENDING
        and not descriptor.is_returning
        and not source_group.take_back(1, 2, target_confirmed=False)
    )


def test_a_source_that_rejoined_reports_that_it_has_rolled_back() -> None:
    """Otherwise the target, in whose view the shard moves on to another group, would pull forever."""
    again = Group(1, ("a:1",), 3)
    source, target = Ownership(1, joins=(1, 1)), Ownership(2, joins=(1, 1))
    there = Change(2, moves=(Move(1, b"", b"", ONE, TWO),), left=(1,))
    back = Change(3, moves=(Move(1, b"", b"", TWO, again),), joined=(again,))
    source.learn(Change(1, moves=(Move(1, b"", b"", None, ONE),)))
    target.learn(Change(1))
    source.learn(there)
    source.record_registration(3)
    target.learn(there)
    assert not target.give_up(1, 2, is_ended=True), "it does not know yet where the shard goes next"
    for group in (source, target):
        group.learn(back)
    assert not target.descriptors[1].is_returning and not target.give_up(1, 2)
    assert not source.has_ended(1, 2)
    assert source.take_back(1, 2, target_confirmed=False) and source.descriptors[1].state is State.SERVING
    assert source.has_ended(1, 2)
    assert target.give_up(1, 2, is_ended=True) and target.descriptors[1].state is State.ABSENT


def _always_thaws(patch: pytest.MonkeyPatch) -> None:
    """The source serves again after some time, without querying the target."""

    def thawed(self: Ownership, shard: int, epoch: int, attempt: int) -> bool:
        descriptor = self.descriptors[shard]
        return original(self, shard, epoch, descriptor.attempt + 1)

    original = Ownership.thaw
    patch.setattr(Ownership, "thaw", thawed)


def _abandons_after_it_installed(patch: pytest.MonkeyPatch) -> None:
    """The target replies that it has given up, and still installs the data."""
    patch.setattr(Ownership, "attempt_at", lambda self, shard, epoch: self.descriptors[shard].attempt + 1)


def _installs_any_attempt(patch: pytest.MonkeyPatch) -> None:
    def install(self: migration_chain.Chain, mine: Ownership, epoch: int, attempt: int, version: int) -> None:
        original(self, mine, epoch, mine.descriptors[1].attempt, version)

    original = migration_chain.Chain._install
    patch.setattr(migration_chain.Chain, "_install", install)


def _rolls_back_without_querying(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Ownership, "has_given_up", lambda self, shard, epoch: True)


def _keeps_what_it_closed(patch: pytest.MonkeyPatch) -> None:
    """The leader saw that the shard was not closed, but a log entry has closed it meanwhile."""

    def took_back(self: Ownership, shard: int, epoch: int, was_asked: bool) -> object:
        return original(self, shard, epoch, True)

    original = Ownership.take_back
    patch.setattr(Ownership, "take_back", took_back)


def _gives_up_what_goes_on(patch: pytest.MonkeyPatch) -> None:
    """The target replies that it has given up, but keeps its shard descriptor."""

    def gave_up(self: Ownership, shard: int, epoch: int, is_ended: bool = False) -> list[object]:
        self.descriptors[shard].given_up += (epoch,)
        return []

    patch.setattr(Ownership, "give_up", gave_up)


def _keeps_what_the_target_splits(patch: pytest.MonkeyPatch) -> None:
    """The target waits for the shard in order to split it, but never receives it."""
    patch.setattr(Ownership, "_mark_foreign_changes", lambda self, change: None)


def _keeps_what_the_target_passes_on(patch: pytest.MonkeyPatch) -> None:
    """A third group waits for the shard."""
    original = Ownership._mark_foreign_changes
    patch.setattr(
        Ownership, "_mark_foreign_changes", lambda self, change: original(self, replace(change, moves=()))
    )


def _never_reports_a_rollback(patch: pytest.MonkeyPatch) -> None:
    """A target waits forever if its source has rejoined."""
    patch.setattr(Ownership, "has_ended", lambda self, shard, epoch: False)


@pytest.mark.parametrize(
    "mutant",
    cases(
        [
            _keeps_what_the_target_splits,
            _keeps_what_the_target_passes_on,
            _never_reports_a_rollback,
            _always_thaws,
            _abandons_after_it_installed,
            _installs_any_attempt,
            _rolls_back_without_querying,
            _keeps_what_it_closed,
            _gives_up_what_goes_on,
        ],
        fast=1,
    ),
)
def test_the_random_walk_finds_unsafe_rollbacks(
    mutant: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    def walk_on() -> None:
        for seed in range(1500):
            migration_chain.walk(seed, 2 + seed % 2)

    mutant(monkeypatch)
    with pytest.raises(AssertionError):
        walk_on()
