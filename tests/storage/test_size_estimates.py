"""Estimates of a range's bytes, keys and middle, from the boundaries of tables."""

from unittest.mock import Mock

import pytest

from shardkv.storage import tables
from shardkv.storage.tables import (
    RETRY_BOUNDS_SECONDS,
    KeyBounds,
    SizeEstimator,
    TableExtent,
    middle_between,
    overlap_fraction,
    size_between,
)
from tests.storage.table_lists import TableList, table

BOUNDS = KeyBounds(b"d0", b"d8")


def estimator_of(*listed, bounds=BOUNDS):
    return SizeEstimator(TableList(*listed), lambda start, end: bounds)


@pytest.mark.parametrize("prefix", [b"d", b"d/a/prefix/of/over/eight/bytes/"])
def test_a_table_is_prorated_by_the_bytes_after_its_common_prefix(prefix):
    low, high = prefix + b"2", prefix + b"6"
    assert overlap_fraction(low, high, low, high + b"\0") == 1
    assert overlap_fraction(low, high, low, prefix + b"2\x80") == 0.125
    assert overlap_fraction(low, high, b"c9", prefix + b"3") == 0.25
    assert overlap_fraction(low, high, prefix + b"3", b"e0") == 0.75
    assert overlap_fraction(low, high, b"c", low) == 0
    assert overlap_fraction(low, high, prefix + b"7", b"e") == 0


def test_a_tables_first_key_may_be_a_prefix_of_its_last():
    assert overlap_fraction(b"directory", b"directory\x80", b"d", b"directory\x20") == 0.25


def test_a_table_whose_keys_are_too_close_to_prorate_counts_in_full():
    assert overlap_fraction(b"d", b"d\0\0", b"d\0", b"e") == 1


@pytest.mark.parametrize(
    ("start", "end", "is_inside"),
    [(b"d", b"d4", False), (b"d", b"d4\0", True), (b"d4", b"e", True), (b"d4\0", b"e", False)],
)
def test_a_table_with_one_key_counts_at_the_start_of_a_range_but_not_at_its_end(start, end, is_inside):
    size, keys = (100, 1) if is_inside else (0, 0)
    estimator = estimator_of(table(b"d4", b"d4", size=100, entries=1))
    assert estimator.size(start, end) == size
    assert estimator.keys(start, end) == keys
    assert size_between([TableExtent(b"d4", b"d4", 100)], start, end) == size


@pytest.mark.parametrize(("first", "last"), [(b"d0", b"d8"), (b"a", b"d8"), (b"d0", b"e"), (b"a", b"z")])
def test_all_bytes_of_a_mixed_table_count_for_the_requested_kind(first, last):
    estimator = estimator_of(table(first, last, size=800))
    assert estimator.size(b"d", b"d2") == 200
    assert estimator.size(b"d2", b"e") == 600


def test_a_table_that_ends_early_counts_only_up_to_its_last_key():
    estimator = estimator_of(table(b"d0", b"d4", size=800))
    assert estimator.size(b"d2", b"e") == 400


def test_tables_outside_the_live_keys_do_not_count():
    estimator = estimator_of(table(b"a", b"c"), table(b"a", b"d"), table(b"d9", b"z"), table(b"e", b"z"))
    assert estimator.size(b"d", b"e") == 0


def test_a_kind_without_keys_is_empty_although_a_table_spans_it():
    estimator = estimator_of(table(b"a", b"z", entries=10), bounds=None)
    assert estimator.size(b"d", b"e") == 0
    assert estimator.keys(b"d", b"e") == 0
    assert estimator.middle(b"d", b"e") is None


@pytest.mark.parametrize(("tombstones", "keys"), [(0, 10), (9, 1), (10, 0), (11, 0)])
def test_each_tombstone_cancels_a_key_of_another_table(tombstones, keys):
    older = table(b"d0", b"d8", entries=10)
    newer = table(b"d0", b"d8", level=0, entries=tombstones, deletions=tombstones)
    assert estimator_of(older, newer).keys(b"d", b"e") == keys


@pytest.mark.parametrize(
    ("sizes", "middle"),
    [
        ([], None),
        ([100], None),
        ([24, 76], None),
        ([25, 75], b"d1"),
        ([75, 25], b"d1"),
        ([76, 24], None),
        ([10, 35, 20, 35], b"d2"),
        ([10, 25, 20, 45], b"d3"),
    ],
)
def test_the_middle_is_the_best_boundary_that_leaves_a_quarter_on_each_side(sizes, middle):
    listed = [table(b"d%d" % number, b"d%dz" % number, size) for number, size in enumerate(sizes)]
    assert estimator_of(*listed).middle(b"d", b"e") == middle


def test_the_middle_is_never_the_start_or_the_end_of_its_range():
    # Both ranges have an estimate of 0 bytes, which any key would divide evenly.
    extents = [TableExtent(b"d4", b"d8", 100)]
    assert middle_between(extents, b"d4", b"d4\0") is None
    assert middle_between(extents, b"d0", b"d4") is None


def test_tables_are_listed_again_only_after_they_have_changed():
    database = TableList(table(b"d0", b"d3"))
    estimator = SizeEstimator(database, lambda start, end: BOUNDS)
    assert estimator.size(b"d", b"e") == 100
    assert estimator.size(b"d4", b"e") == 0
    assert database.listings == 1
    database.tables.append(table(b"d4", b"d8"))
    database.version += 1
    assert estimator.size(b"d", b"e") == 200


def test_inexact_bounds_are_searched_for_again_after_a_delay_and_exact_ones_are_not(monkeypatch):
    clock = Mock(return_value=0.0)
    monkeypatch.setattr(tables, "monotonic", clock)
    find_bounds = Mock(side_effect=[KeyBounds(b"d0", b"d8", is_exact=False), KeyBounds(b"d0", b"d4")])
    estimator = SizeEstimator(TableList(table(b"a", b"z")), find_bounds)
    for delays, size in (0, 25), (0.99, 25), (1, 50), (100, 50):
        clock.return_value = delays * RETRY_BOUNDS_SECONDS
        assert estimator.size(b"d", b"d2") == size
    assert find_bounds.call_count == 2
