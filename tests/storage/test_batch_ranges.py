"""Range reads through a write batch, on so few keys that every boundary meets one."""

from itertools import combinations
from random import Random
from unittest.mock import Mock

import pytest

from shardkv.storage.engine import MAX_INSORT_KEYS, WriteBatch
from shardkv.storage.memory import MemoryEngine
from tests.sim.environment.disk import SimDisk
from tests.storage.rocks_files import META

KEYS = [b"b", b"c", b"c\0", b"d", b"e"]
RANGES = list(combinations([*KEYS, b"z"], 2))


@pytest.fixture
def engine():
    engine = MemoryEngine(SimDisk(Random(1)).open())
    engine.write([], dict.fromkeys(KEYS, b"old"), META)
    return engine


def test_every_read_of_every_range_agrees_with_a_dict(engine):
    random = Random(1)
    batch = WriteBatch(engine)
    model = dict.fromkeys(KEYS, b"old")
    for step in range(200):
        key, stop = random.choice(RANGES)
        match random.choice(["put", "put", "put", "delete", "delete range", "commit"]):
            case "put":
                model[key] = b"%d" % step
                batch.put(key, model[key])
            case "delete":
                model.pop(key, None)
                batch.delete(key)
            case "delete range":
                model = {kept: value for kept, value in model.items() if not key <= kept < stop}
                batch.delete_range(key, stop)
            case "commit":
                batch.commit(META)
        values = list(map(model.get, KEYS))
        assert list(map(batch.get, KEYS)) == values
        assert batch.get_many(KEYS) == values
        for start, end in RANGES:
            pairs = sorted(pair for pair in model.items() if start <= pair[0] < end)
            assert batch.scan(start, end) == pairs
            assert list(batch.walk(start, end)) == pairs
            assert batch.first_keys(start, end, 2) == [key for key, _ in pairs[:2]]


@pytest.mark.parametrize("count", [MAX_INSORT_KEYS, MAX_INSORT_KEYS + 1])
def test_many_new_keys_are_read_in_order(engine, count):
    batch = WriteBatch(engine)
    keys = [b"k%03d" % number for number in range(count)]
    for key in reversed(keys):
        batch.put(key, b"new")
    assert batch.first_keys(b"k", b"l", count) == keys


def test_keys_between_deleted_ranges_are_listed_without_reading_values(engine):
    spy = Mock(wraps=engine)
    batch = WriteBatch(spy)
    batch.delete_range(b"b", b"c")
    batch.delete_range(b"d", b"e")
    assert batch.first_keys(b"c", b"d", 10) == [b"c", b"c\0"]
    spy.scan.assert_not_called()


def test_a_single_delete_cancels_a_put_that_was_already_read(engine):
    batch = WriteBatch(engine)
    batch.put(b"k", b"new")
    assert not batch.is_empty()
    assert batch.first_keys(b"k", b"l", 1) == [b"k"]
    batch.single_delete(b"k")
    assert batch.is_empty()
    assert batch.first_keys(b"k", b"l", 1) == []


def test_a_deleted_page_ends_with_its_last_key_and_is_reported(engine):
    engine.on_deleted = Mock()
    batch = WriteBatch(engine)
    batch.delete_page([b"b", b"c"], 8)
    assert not batch.is_empty()
    assert batch.first_keys(b"b", b"z", 10) == [b"c\0", b"d", b"e"]
    engine.on_deleted.assert_called_once_with(b"c", 2, 8)


def test_a_commit_empties_the_batch(engine):
    batch = WriteBatch(engine)
    batch.put(b"k", b"new")
    batch.delete_range(b"b", b"c")
    batch.commit(META)
    assert batch.is_empty()
