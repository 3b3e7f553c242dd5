"""Which ranges are compacted after deletions, and in which steps."""

import pytest

from shardkv.storage.reclaim import (
    EVERYTHING,
    MIN_DEAD_BYTES,
    MIN_DEAD_FRACTION,
    SAMPLE_STRIDE,
    UNSAMPLED_KEYS,
    DeadBytes,
    DeletedSpans,
    compaction_steps,
)
from shardkv.wire.kv.key_ranges import KeyRanges
from tests.storage.table_lists import TableList, table

MIN_STEP_BYTES = int(MIN_DEAD_BYTES / MIN_DEAD_FRACTION)
TWO_STEPS = [table(b"c", b"f", MIN_STEP_BYTES), table(b"m", b"p", MIN_STEP_BYTES)]
LOWER_STEP = (b"", b"m")
UPPER_STEP = (b"m", b"\xff")


@pytest.mark.parametrize(
    ("database", "threshold", "step"),
    [
        (TableList(), MIN_DEAD_BYTES, EVERYTHING),
        (TableList(*TWO_STEPS), MIN_DEAD_BYTES, LOWER_STEP),
        (TableList(*TWO_STEPS, memtable_bytes=2 * MIN_STEP_BYTES), 2 * MIN_DEAD_BYTES, LOWER_STEP),
        (TableList(*TWO_STEPS, table(b"e", b"z", 2 * MIN_STEP_BYTES, level=5)), 2 * MIN_DEAD_BYTES, LOWER_STEP),
        (TableList(*(each | {"level": 0} for each in TWO_STEPS)), 2 * MIN_DEAD_BYTES, EVERYTHING),
    ],
    ids=["no tables", "last level", "memtables", "upper level", "only level 0"],
)
def test_a_step_is_due_once_when_its_deleted_bytes_reach_the_threshold(database, threshold, step):
    dead = DeadBytes()
    assert dead.take_due(database, [(b"d", threshold - 1)]) is None
    assert dead.take_due(database, [(b"e", 1)]) == step
    assert dead.take_due(database, []) is None


def test_due_steps_are_taken_one_by_one_in_key_order():
    database = TableList(*TWO_STEPS)
    dead = DeadBytes()
    assert dead.take_due(database, [(b"m", MIN_DEAD_BYTES), (b"l", MIN_DEAD_BYTES)]) == LOWER_STEP
    assert dead.take_due(database, []) == UPPER_STEP


@pytest.mark.parametrize(("size", "step"), [(MIN_STEP_BYTES - 1, EVERYTHING), (MIN_STEP_BYTES, LOWER_STEP)])
def test_neighbours_form_one_step_only_if_both_are_small(size, step):
    database = TableList(table(b"c", b"f", 1), table(b"m", b"p", size))
    assert DeadBytes().take_due(database, [(b"d", MIN_DEAD_BYTES)]) == step


def test_sampling_begins_after_the_first_keys_of_each_sweep_and_continues_across_batches(monkeypatch):
    monkeypatch.setattr("random.randrange", lambda start, stop: (start + stop) // 2)
    keys = [b"d%04d" % number for number in range(UNSAMPLED_KEYS + 3 * SAMPLE_STRIDE)]
    expected = [(key, 1) for key in keys[:UNSAMPLED_KEYS]]
    expected += [(key, SAMPLE_STRIDE) for key in keys[UNSAMPLED_KEYS::SAMPLE_STRIDE]]
    dead = DeadBytes()
    assert list(dead.sample(keys)) == expected
    dead.take_news()
    assert [sample for key in keys for sample in dead.sample([key])] == expected


@pytest.mark.parametrize(("size", "is_kept"), [(MIN_DEAD_BYTES - 1, False), (MIN_DEAD_BYTES, True)])
def test_samples_survive_one_restart_if_they_are_worth_a_compaction(tmp_path, size, is_kept):
    path = tmp_path / "DEAD"
    dead = DeadBytes()
    dead.take_due(TableList(), [(b"old", 1)])
    dead.add(b"new", size - 1)
    dead.save(path)
    restarted = DeadBytes()
    restarted.load(path)
    assert restarted.take_news() == ([(b"old", 1), (b"new", size - 1)] if is_kept else [])
    assert not path.exists()


def test_deletions_form_one_span_for_each_first_byte():
    spans = DeletedSpans()
    assert spans.take(b"b", b"z") == [(b"b", b"z")], "deletions before the start are unknown"
    spans.add([b"e", b"d5", b"c1", b"d"], [(b"c3", b"c7")])
    assert spans.take(b"d", b"e") == [(b"d", b"d5\0")]
    assert sorted(spans.take(b"b", b"z")) == [(b"c1", b"c7"), (b"e", b"e\0")]
    assert spans.take(b"b", b"z") == []


def test_a_range_is_split_only_where_a_table_of_the_last_level_begins_inside_it():
    database = TableList(*TWO_STEPS, table(b"e", b"z", level=5))
    assert compaction_steps(database, b"c", b"m") == [(b"c", b"m")]
    assert compaction_steps(database, b"b", b"n") == [(b"b", b"c"), (b"c", b"m"), (b"m", b"n")]
    assert compaction_steps(TableList(table(b"e", b"z", level=0)), b"b", b"n") == [(b"b", b"n")]


@pytest.mark.parametrize(
    ("other", "merged"),
    [
        ((b"d", b"e"), [(b"c", b"f")]),
        ((b"f", b"h"), [(b"c", b"h")]),
        ((b"f\0", b"h"), [(b"c", b"f"), (b"f\0", b"h")]),
    ],
)
def test_dropped_ranges_are_merged_unless_a_key_fits_between_them(other, merged):
    assert list(KeyRanges.of([other, (b"c", b"f")])) == merged
