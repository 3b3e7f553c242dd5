"""Reads of a real database at the boundaries of a range, which includes its start and excludes its end."""

from contextlib import closing, nullcontext
from itertools import combinations_with_replacement

import pytest

from shardkv.raft.errors import CorruptState
from shardkv.storage.database import RocksOptions, open_database, rocks_options
from shardkv.storage.tables import (
    APPLIED,
    APPLIED_KEY,
    Interrupted,
    RocksView,
    has_ended,
    live_tables,
    open_iterator,
    opened_read_only,
    read_back,
    read_keys_to_end,
    read_to_end,
    size_of_tables,
    tables_in,
    unchecked_key_batches,
    verify_range,
)
from tests.storage.rocks_files import META, filled, flip, reopened_after, table_of

LOWEST_KEY = APPLIED_KEY + b"\0"
KEYS = [LOWEST_KEY, b"c", b"c\0", b"e", b"g"]
BOUNDS = sorted([*KEYS, b"b", b"c\0\0", b"d\xff", b"g\0", b"z"])
RANGES = list(combinations_with_replacement(BOUNDS, 2))


def pairs_in(start, end):
    return [(key, key.upper()) for key in KEYS if start <= key < end]


def drain(generator):
    """What the generator yields, and what it returns."""
    items = []
    while True:
        try:
            items.append(next(generator))
        except StopIteration as stop:
            return items, stop.value


@pytest.fixture
def empty(tmp_path):
    with open_database(tmp_path, rocks_options(RocksOptions(), None)) as database:
        yield database


@pytest.fixture
def database(empty):
    empty[APPLIED_KEY] = APPLIED.pack(META.index, META.term)
    for key in KEYS:
        empty[key] = key.upper()
    return empty


def test_a_table_overlaps_a_range_that_starts_at_its_last_key_but_not_one_that_ends_at_its_first(empty):
    empty[b"c"] = empty[b"g"] = b"value"
    empty.flush()
    (name,) = live_tables(empty)
    assert tables_in(empty, b"a", b"c") == set()
    assert tables_in(empty, b"a", b"c\0") == {name}
    assert tables_in(empty, b"d", b"e") == {name}
    assert tables_in(empty, b"g", b"z") == {name}
    assert tables_in(empty, b"g\0", b"z") == set()


def test_only_named_tables_that_are_in_use_count_for_a_size(empty, tmp_path):
    for size in 10, 1000:
        empty[b"key"] = bytes(size)
        empty.flush()
    name = min(live_tables(empty))
    assert size_of_tables(empty, {name, "999999.sst"}) == (tmp_path / name).stat().st_size


def test_a_forward_read_covers_its_range_and_returns_its_last_key(database):
    for start, end in RANGES:
        pairs = pairs_in(start, end)
        keys = [key for key, _ in pairs]
        last = max(keys, default=b"")
        iterator = open_iterator(database, end)
        iterator.seek(start)
        assert drain(read_to_end(iterator)) == (pairs, last)
        iterator.seek(start)
        assert drain(read_keys_to_end(iterator)) == (keys, last)


def test_a_backward_read_covers_its_range_and_returns_its_lowest_key(database):
    for start, end in RANGES:
        pairs = pairs_in(start, end)
        lowest = min(dict(pairs), default=b"")
        iterator = open_iterator(database, end)
        iterator.seek_to_last()
        assert drain(read_back(iterator, start)) == (pairs[::-1], lowest)


def test_an_iterator_keeps_a_bound_that_its_caller_drops(database):
    def bound(first):
        return first + bytes(100)

    iterator = open_iterator(database, bound(b"e"))
    reusing_its_memory = [bound(b"a") for _ in range(1000)]
    iterator.seek(LOWEST_KEY)
    assert list(read_keys_to_end(iterator)) == KEYS[:-1]

    batches = unchecked_key_batches(database, LOWEST_KEY, bound(b"e"), 0, lambda: 1)
    first = next(batches)
    reusing_its_memory += [bound(b"a") for _ in range(1000)]
    assert [first, *batches] == [[key] for key in KEYS[:-1]]


def test_a_view_divides_its_keys_at_any_bound_and_hides_the_applied_index(database):
    with closing(RocksView(META, database, lambda error: error)) as view:
        for bound in [b"", APPLIED_KEY, *BOUNDS, *reversed(BOUNDS)]:
            assert list(view.scan(bound)) == pairs_in(bound, b"\xff")
            assert list(view.scan_back(bound)) == pairs_in(b"", bound)[::-1]


@pytest.mark.parametrize(("max_tombstones", "reaches_end"), [(0, True), (5, False), (50, True)])
def test_a_stop_among_tombstones_is_not_the_end_of_a_range(empty, max_tombstones, reaches_end):
    for number in range(10):
        empty.delete(b"d%d" % number)
    iterator = open_iterator(empty, b"e", max_tombstones)
    iterator.seek(b"d")
    assert not iterator.valid()
    assert has_ended(iterator) is reaches_end


def test_a_verification_has_work_only_if_a_key_is_in_its_range(database):
    def cancel(count):
        raise Interrupted

    for start, end in RANGES:
        with pytest.raises(Interrupted) if pairs_in(start, end) else nullcontext():
            verify_range(database, start, end, cancel)


def corrupt_middle(path):
    flip(path, path.stat().st_size // 2)


def test_a_verification_finds_corruption_only_within_its_range(tmp_path):
    filled(tmp_path).close()
    path = table_of(tmp_path)
    corrupt_middle(path)
    with opened_read_only(path.parent, RocksOptions()) as database:
        verify_range(database, b"", b"d000010")
        verify_range(database, b"d003990", None)
    with pytest.raises(CorruptState), opened_read_only(path.parent, RocksOptions()) as database:
        verify_range(database, b"d000010", b"d003990")


def test_a_backward_scan_of_a_view_does_not_take_corruption_for_its_end(tmp_path):
    with closing(reopened_after(tmp_path, corrupt_middle)) as engine, pytest.raises(CorruptState):
        list(engine.view().scan_back(b"e"))


def test_a_scan_below_the_furthest_one_of_a_view_has_an_iterator_of_its_own(database):
    with closing(RocksView(META, database, lambda error: error)) as view:
        ahead = view.scan(b"e")
        assert next(ahead) == (b"e", b"E")
        assert next(view.scan(b"c")) == (b"c", b"C")
        assert next(ahead) == (b"g", b"G")
