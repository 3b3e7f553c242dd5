"""The in-memory Raft log: slices, searches by term, and which entries count as durable."""

import pytest

from shardkv.raft.protocol.log import Log
from tests.raft.protocol.roles import commands


def compacted_log():
    """Entries 3 to 7, after a snapshot that ends with entry 2 of term 1."""
    return Log(2, 1, commands(2, 2, 4, 4, 4, first=3))


def test_terms_are_known_from_the_base_to_the_last_entry():
    log = compacted_log()
    assert [log.term_at(index) for index in range(1, 9)] == [None, 1, 2, 2, 4, 4, 4, None]


@pytest.mark.parametrize(("max_bytes", "count"), [(0, 1), (19, 1), (20, 2), (29, 2), (49, 4), (50, 5)])
def test_a_slice_stays_within_its_limit_but_has_at_least_one_entry(max_bytes, count):
    assert len(compacted_log().slice(3, 100, max_bytes)) == count


@pytest.mark.parametrize(("index", "hint"), [(2, (1, 2)), (4, (2, 3)), (7, (4, 5)), (20, (0, 8))])
def test_a_conflict_hint_names_the_start_of_the_term_or_the_first_missing_entry(index, hint):
    assert compacted_log().conflict_hint(index) == hint


@pytest.mark.parametrize(
    ("term", "below", "index"), [(2, 7, 4), (4, 6, 6), (4, 20, 7), (3, 7, None), (4, 4, None), (4, 2, None)]
)
def test_the_last_entry_of_a_term_is_searched_up_to_an_index(term, below, index):
    assert compacted_log().last_index_of_term(term, below) == index


def test_an_entry_that_replaces_one_in_flight_is_durable_only_after_its_own_write():
    log = Log(entries=commands(1, 1))
    log.append(commands(1, first=3))
    log.take_unwritten()
    log.truncate(2)
    log.append(commands(2, 2, first=2))
    assert log.take_unwritten() == commands(2, 2, first=2)
    log.on_write_durable()
    assert log.durable_index == 1
    log.on_write_durable()
    assert (log.durable_index, log.size_bytes) == (3, 30)


@pytest.mark.parametrize(("index", "base", "size"), [(1, (2, 1), 50), (2, (2, 1), 50), (5, (5, 4), 20)])
def test_compaction_frees_memory_and_never_moves_the_base_back(index, base, size):
    log = compacted_log()
    log.compact(index)
    assert (log.base_index, log.base_term) == base
    assert log.size_bytes == size


@pytest.mark.parametrize("index", [5, 20])
def test_a_reset_leaves_nothing_of_the_old_log_or_its_writes_in_flight(index):
    log = compacted_log()
    log.retained_index = 1
    log.take_unwritten()
    log.reset(index, 6)
    assert log.oldest_index == log.durable_index == log.last_index == index
    assert (log.last_term, log.size_bytes, log.issued_index) == (6, 0, log.last_index)
    log.on_write_durable()
    assert log.durable_index == index


def test_a_log_with_a_gap_cannot_be_created():
    with pytest.raises(AssertionError, match="no gap"):
        Log(entries=commands(1, first=2))
