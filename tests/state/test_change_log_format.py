"""The exact rules for what the change log stores. Every release must follow them, or replicas would differ."""

import pytest

from shardkv.shardctrler.shard_map import Change, Move, Shard
from shardkv.state import change_log_reader, change_rows, commands, layout
from shardkv.state.change_buffer import ChangesGone, ShardLeft
from shardkv.state.change_log import MINUTE_MS, SLICES
from shardkv.state.machine import ShardMachine
from shardkv.wire.kv.frames import APPEND, PUT
from shardkv.wire.kv.history import NOT_COVERED
from tests.state.logged_writes import RETAINED, RULE, rows, writes
from tests.state.one_machine import LOST, ONE, TWO, learn, value_at
from tests.state.retaining_group import NOTHING, NOW_MS, START_MS, Group, row_bytes


def test_a_key_that_only_contains_a_retained_prefix_gets_no_row():
    group = Group()
    group.put(b"b/a/1")
    assert rows(group.machine) == []


def test_a_row_has_only_the_retained_writes_of_its_entry():
    group = Group()
    group.apply(writes((PUT, b"b", b"1"), (PUT, b"a/1", b"2"), (PUT, b"c", b"3")))
    assert [(list(row.keys), list(row.values)) for row in rows(group.machine)] == [([b"a/1"], [b"2"])]


@pytest.mark.parametrize(("limit", "third"), [(6, b""), (7, b"\x010001")])
def test_previous_values_end_when_they_have_reached_the_limit(monkeypatch, limit, third):
    monkeypatch.setattr(change_rows, "MAX_PREVIOUS_BYTES", limit)
    group = Group()
    group.apply(writes(*[(PUT, b"a/1", b"%04d" % number) for number in range(3)]))
    assert [list(row.previous) for row in rows(group.machine)] == [[b"\0", b"\x010000", third]]


@pytest.mark.parametrize(("level", "limit", "is_kept"), [(13, 23, True), (13, 22, False), (12, 22, True)])
def test_a_row_that_is_too_large_to_store_leaves_a_gap_that_readers_see(monkeypatch, level, limit, is_kept):
    monkeypatch.setattr(change_rows, "MAX_NEW_VALUE_BYTES", limit)
    group = Group(level)
    group.put(b"a/1", 10)
    group.apply(writes((APPEND, b"a/1", b"x"), (APPEND, b"a/1", b"y")), wall_ms=5)
    group.put(b"a/2", wall_ms=6)
    logged_sizes = [len(value) for row in rows(group.machine) for value in row.values]
    assert (logged_sizes, group.stored_rows()) == (([10, 11, 12, 0], 3) if is_kept else ([0], 1))
    assert (group.log.reader.covered_from_ms(RETAINED, NOW_MS) <= START_MS + 5) == is_kept
    assert value_at(group.machine, b"a/1") == bytes(10) + b"xy"


@pytest.mark.parametrize(("missing_bytes", "kept"), [(0, [b"a/2"]), (1, [])])
def test_a_row_that_fills_its_slice_is_trimmed_without_the_next(missing_bytes, kept):
    group = Group(max_bytes=SLICES * (row_bytes(1000) + missing_bytes))
    group.put(b"a/1", 1000)
    group.put(b"a/2")
    group.apply(commands.trim_changes(500))
    assert group.logged_keys() == kept


@pytest.mark.parametrize(("excess_bytes", "kept"), [(0, [b"a/1", b"a/2"]), (1, [b"a/2"])])
def test_even_a_small_row_never_takes_the_log_above_its_size(excess_bytes, kept):
    group = Group(max_bytes=row_bytes(20_000) + row_bytes(0) - excess_bytes)
    group.put(b"a/1", 20_000)
    group.put(b"a/2")
    assert group.logged_keys() == kept


@pytest.mark.parametrize(("pause_ms", "kept"), [(2 * MINUTE_MS - 1, []), (2 * MINUTE_MS, [b"a/1"])])
def test_a_pause_of_two_minutes_is_a_jump_and_counts_as_one(pause_ms, kept):
    group = Group(minutes=1)
    group.put(b"a/1")
    group.apply(NOTHING, at_ms=pause_ms)
    group.apply(NOTHING, at_ms=pause_ms + 1)
    assert group.logged_keys() == kept


def test_a_long_retention_has_long_slices_so_that_their_number_is_bounded():
    group = Group(minutes=5 * SLICES)
    for minute in range(1, 20):
        group.put(b"a/1", at_ms=minute * MINUTE_MS)
    assert [each.minute for each in group.log.state.slices] == [5, 10, 15, 20]


def test_a_trim_keeps_only_the_terms_in_which_a_watch_can_still_resume():
    group = Group()
    group.put(b"a/1", 10_000, term=2)
    group.put(b"a/2", term=3)
    group.apply(commands.trim_changes(500), term=3)
    assert [(each.index, each.term) for each in group.log.state.terms] == [(3, 2), (4, 3)]
    group.log.reader.page_after([RETAINED], 3).check(3, 2)


@pytest.mark.parametrize(("now_ms", "covered_from_ms"), [(49, 101), (50, 51), (99, 51), (100, 101)])
def test_the_date_of_a_trimmed_slice_is_doubted_only_while_it_is_in_the_future(now_ms, covered_from_ms):
    group = Group()
    for key, wall_ms in (b"a/1", 100), (b"a/2", 50), (b"a/3", 60):
        group.put(key, 10_000, wall_ms=wall_ms)
    group.apply(commands.trim_changes(25_000))
    assert group.log.reader.covered_from_ms(RETAINED, START_MS + now_ms) == START_MS + covered_from_ms


@pytest.mark.parametrize(("missing_bytes", "indexes"), [(0, [3]), (1, [3, 4])])
def test_a_page_ends_with_the_row_that_fills_it(monkeypatch, missing_bytes, indexes):
    monkeypatch.setattr(change_log_reader, "PAGE_BYTES", row_bytes(0) + missing_bytes)
    group = Group()
    for key in b"a/1", b"a/2", b"a/3":
        group.put(key)
    page, last = group.log.reader.rows_after(0)
    assert [index for index, _ in page] == indexes and last == indexes[-1]


@pytest.mark.parametrize(("target", "gaps"), [(ONE, [(b"a/m", b"")]), (TWO, []), (None, [])])
def test_only_the_group_that_gets_a_lost_shard_records_its_gap(target, gaps):
    group = Group(created=Change(1, moves=(Move(1, b"", b"a/m", None, ONE),)))
    shards = Shard(1, b"", b"a/m", 1, 1, 1), Shard(2, b"a/m", b"")
    group.apply(learn(Change(2, moves=(Move(2, b"a/m", b"", None, target),), initial=shards)))
    assert [(each.start, each.end) for each in group.log.state.arrivals] == gaps


def test_a_repeated_rule_takes_effect_once_and_only_from_level_6_on():
    group, repeated = Group(level=5), learn(Change(1, retention=RULE))
    assert not group.apply(repeated) and group.machine.engine.get(layout.CHANGE_LOG) is None
    group.apply(commands.raise_level(6))
    assert group.log.may_have_ignored_rule, "so the leader repeats it"
    assert not group.apply(learn(Change(3, retention=RULE))), "this is not the current configuration"
    assert not group.apply(learn(Change(1))), "this repetition has no rule"
    assert [group.apply(repeated), group.apply(repeated)] == [b"1", b""]
    group.put(b"a/1")
    assert group.logged_keys() == [b"a/1"]
    assert not group.log.may_have_ignored_rule, "otherwise the leader would repeat it for ever"


def test_a_new_term_begins_at_its_first_entry_also_if_that_is_a_step():
    group = Group()
    group.put(b"a/1")
    group.apply(NOTHING, term=2)
    page = group.log.reader.page_after([RETAINED], 2)
    assert [page.term_of(index) for index in (2, 3, 4)] == [1, 1, 2]


def test_a_minute_that_begins_right_after_a_slice_adds_no_empty_one():
    group = Group()
    group.put(b"a/1", 10_000)
    group.apply(NOTHING, at_ms=MINUTE_MS)
    assert [each.last for each in group.log.state.slices] == [3]


@pytest.mark.parametrize(("value_bytes", "slices"), [(0, 0), (10_000, 1)])
def test_a_trim_deletes_rows_only_if_the_log_is_larger_than_requested(value_bytes, slices):
    group = Group()
    group.put(b"a/1", value_bytes)
    group.apply(commands.trim_changes(group.log.size_bytes))
    assert group.stored_rows() == 1 and len(group.log.state.slices) == slices
    group.apply(commands.trim_changes(group.log.size_bytes - 1))
    assert group.stored_rows() == group.log.size_bytes == 0


def test_a_trim_forgets_the_arrivals_before_it():
    group = Group(created=Change(1, moves=(Move(1, b"", b"", TWO, ONE),)))
    group.apply(commands.empty(1, 1))
    group.put(b"a/1")
    assert len(group.log.state.arrivals) == 1
    group.apply(commands.trim_changes(0))
    assert not group.log.state.arrivals


def test_an_empty_rule_deletes_the_log_and_a_later_rule_begins_a_new_one():
    group = Group()
    group.put(b"a/1", 10_000)
    group.put(b"a/2")
    group.retain()
    assert group.stored_rows() == group.log.size_bytes == 0
    assert ShardMachine(1, group.machine.engine).change_log.size_bytes == 0
    assert group.log.reader.covered_from_ms(RETAINED, NOW_MS) == NOT_COVERED and not group.log.state.slices
    group.retain(b"a/", wall_ms=50)
    assert group.log.reader.covered_from_ms(RETAINED, NOW_MS) == START_MS + 50
    with pytest.raises(ChangesGone):
        group.log.reader.page_after([RETAINED], 4)


def test_a_narrower_rule_keeps_the_history_of_its_own_keys_only():
    group = Group()
    group.retain(b"a/1", wall_ms=50)
    assert [group.log.reader.covered_from_ms(span, NOW_MS) for span in [(b"a/1", b"a/2"), RETAINED]] == [
        0,
        NOT_COVERED,
    ]


@pytest.mark.parametrize(
    ("dates", "since_ms", "after"),
    [([10, 20, 30], 31, 4), ([10, 20, 30], 30, 3), ([10, 20, 20], 21, 4), ([10, 20, 19], 31, 3)],
)
def test_a_search_skips_a_slice_if_the_next_is_in_order_and_too_old_as_well(dates, since_ms, after):
    group = Group()
    for wall_ms in dates:
        group.put(b"a/1", 10_000, wall_ms=wall_ms)
    assert group.log.reader.index_before(START_MS + since_ms) == after


def test_a_watch_that_resumes_from_the_log_learns_where_its_shard_has_gone():
    group = Group()
    for step in learn(LOST), commands.freeze(1, 2), commands.release(1, 2):
        group.apply(step)
    page = group.log.reader.page_after([RETAINED], 2).changes_after([RETAINED], 2, 0, 1000)
    assert page.ended == [(RETAINED, ShardLeft(b"", b"", 1, 2, TWO))]
