"""A bug counts as found only if the scenario fails because of it."""

from types import SimpleNamespace

import pytest

from tests.mutants.planting import BrokenMutant, FailsWithoutBug, Survived, find

product = SimpleNamespace(double=lambda number: 2 * number)


def squares(patch):
    patch.setattr(product, "double", lambda number: number * number)


def has_an_old_signature(patch):
    patch.setattr(product, "double", lambda: 0)


def imports_a_moved_name(patch):
    def double(number):
        from tests.mutants.planting import moved

        return moved(number)

    patch.setattr(product, "double", double)


def check(seed):
    assert product.double(seed) == seed + seed, f"wrong for {seed}"


def test_the_first_seed_that_fails_is_returned_and_the_bug_is_removed():
    assert find(squares, check, [0, 2, 3, 4]) == 3
    check(3)


def test_a_bug_that_no_seed_shows_survives():
    with pytest.raises(Survived):
        find(squares, check, [0, 2])


def test_a_seed_that_also_fails_without_the_bug_is_rejected_every_time():
    def fails_anyway(seed):
        assert seed != 2

    for _ in range(2):
        with pytest.raises(FailsWithoutBug, match="seed 2"):
            find(squares, fails_anyway, range(5))


@pytest.mark.parametrize("mutant", [has_an_old_signature, imports_a_moved_name])
def test_a_patch_that_no_longer_fits_is_rejected_also_if_its_error_is_wrapped(mutant):
    def check_in_a_task_group(seed):
        try:
            check(seed)
        except Exception as error:
            raise AssertionError("a replica has stopped") from ExceptionGroup("tasks", [error])

    for scenario in check, check_in_a_task_group:
        with pytest.raises(BrokenMutant):
            find(mutant, scenario)


def test_another_violation_ends_the_search_unless_it_is_skipped():
    violation = pytest.RaisesExc(AssertionError, match="wrong for 4")
    with pytest.raises(AssertionError, match="wrong for 3"):
        find(squares, check, [3, 4], violation)
    assert find(squares, check, [3, 4], violation, skipping=(AssertionError,)) == 4
