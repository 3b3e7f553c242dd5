"""A group's stored session entries: their cache, their sweep, and their copy after a split or merge."""

import pytest

from shardkv.shardctrler.shard_map import Merge, Split
from shardkv.state import commands, deduplication, layout
from shardkv.state.machine import SWEEP_INTERVAL_MS
from shardkv.wire.kv.features import Feature
from shardkv.wire.kv.frames import APPEND, Status
from shardkv.wire.sessions import DEFAULT_TTL_MS, SessionEntry
from tests.state.driven_machine import GAIN_LEFT, LOSE_LEFT, SESSION, DrivenMachine, put

PAGE = 4
UNPACED = Feature.SESSION_SWEEP.level - 1
SPLIT = Split(1, b"g", 3, holder=1)
MERGE = Merge(1, 2, holder=1)


@pytest.fixture(autouse=True)
def small_pages(monkeypatch) -> None:
    monkeypatch.setattr(deduplication, "SWEEP_PAGE_SESSIONS", PAGE)
    monkeypatch.setattr(deduplication, "COPY_PAGE_SESSIONS", PAGE)


def session(number: int) -> bytes:
    """These sessions sort before `SESSION`."""
    return b"%016d" % number


def store_sessions(group: DrivenMachine, count: int, shard: int = 1) -> None:
    """Put entries into the engine that were last used at time 0."""
    entries = {layout.session_key(shard, session(number)): SessionEntry().encode() for number in range(count)}
    group.engine.write([], entries, group.engine.applied)


def stored(group: DrivenMachine, shard: int = 1) -> int:
    return len(list(group.engine.keys(*layout.session_range(shard))))


def pass_time(group: DrivenMachine, ms: int) -> None:
    group.now_ms += ms
    group.log(commands.tick(0, 1))


def pass_session_ttl(group: DrivenMachine) -> None:
    for _ in range(2):  # One step would count as a jump of the clock.
        pass_time(group, DEFAULT_TTL_MS // 2)


def with_expired_sessions(count: int, level: int = UNPACED) -> DrivenMachine:
    group = DrivenMachine(level=level)
    pass_session_ttl(group)
    store_sessions(group, count)
    return group


def copy_page(group: DrivenMachine, shard: int) -> None:
    assert group.log(commands.copy_sessions(shard, group.descriptor(shard).session_cursor))


def write_hits_cache(group: DrivenMachine) -> bool:
    group.engine.clear_records()
    group.write(put(b"a"))
    return not group.engine.reads_of(layout.session_key(1, SESSION))


# ---- The cache


def test_the_cache_is_cleared_when_it_exceeds_its_limit(monkeypatch) -> None:
    monkeypatch.setattr(deduplication, "MAX_CACHED_SESSIONS", 2)
    group = DrivenMachine()
    group.write(put(b"a"))
    group.write(put(b"a"), session=session(1))
    assert write_hits_cache(group)
    group.write(put(b"a"), session=session(2))
    assert not write_hits_cache(group)


def test_dropping_the_caches_frees_the_session_entries() -> None:
    group = DrivenMachine()
    group.write(put(b"a"))
    group.machine.drop_caches()
    assert not write_hits_cache(group)
    assert write_hits_cache(group)


def test_only_the_last_page_of_a_session_copy_clears_the_cache() -> None:
    group = DrivenMachine()
    store_sessions(group, 2 * PAGE)
    group.learn(split=SPLIT)
    group.write(put(b"a"))
    copy_page(group, 3)
    assert write_hits_cache(group)
    copy_page(group, 3)
    assert not write_hits_cache(group)


def test_a_shard_that_returns_deduplicates_the_writes_that_it_took_elsewhere() -> None:
    group = DrivenMachine()
    group.write(put(b"a"))
    group.learn(moves=(LOSE_LEFT,))
    group.log_together(commands.freeze(1, 2), commands.release(1, 2))
    group.learn(moves=(GAIN_LEFT,))
    elsewhere = SessionEntry(replies={7: bytes([Status.ABANDONED])})
    group.install([(layout.session_key(1, SESSION), elsewhere.encode())], epoch=3, final=True)
    assert group.write(put(b"a"), seqs=[7]) == [Status.ABANDONED]


# ---- The sweep


def test_the_sweep_takes_one_page_in_each_interval() -> None:
    group = with_expired_sessions(3 * PAGE)
    pass_time(group, SWEEP_INTERVAL_MS - 1)
    assert stored(group) == 3 * PAGE
    pass_time(group, 1)
    assert stored(group) == 2 * PAGE


def test_the_sweep_continues_after_a_page_of_sessions_that_are_in_use() -> None:
    group = with_expired_sessions(PAGE + 1)
    for number in range(PAGE):
        group.write(put(b"a"), session=session(number))
    pass_time(group, SWEEP_INTERVAL_MS)
    pass_time(group, SWEEP_INTERVAL_MS)
    assert stored(group) == PAGE


def test_a_swept_entry_leaves_the_cache_too() -> None:
    """Otherwise a replica that has restarted would reply differently."""
    group = DrivenMachine()
    section = group.section(put(b"a"))
    group.send(section)
    pass_session_ttl(group)
    pass_time(group, SWEEP_INTERVAL_MS)
    assert group.send(section, issued_ms=1000) == [Status.SESSION_EXPIRED]


@pytest.mark.parametrize(("level", "swept"), [(UNPACED, 0), (Feature.SESSION_SWEEP.level, PAGE)])
def test_new_sessions_pay_for_a_sweep_even_across_a_restart(level, swept) -> None:
    group = with_expired_sessions(3 * PAGE, level)
    for number in range(PAGE // deduplication.CHECKS_PER_NEW_SESSION):
        group.write(put(b"x"), shard=2, session=session(number))
        group.restart()
    pass_time(group, 0)
    assert stored(group) == 3 * PAGE - swept


def test_the_sweep_spares_a_session_that_an_earlier_entry_of_its_batch_has_used() -> None:
    group = with_expired_sessions(PAGE, Feature.SESSION_SWEEP.level)
    revival = group.section(put(b"a"), session=session(0))
    new_sessions = [group.section(put(b"x"), shard=2, session=session(number)) for number in range(PAGE)]
    group.log_together(group.frame(revival, *new_sessions), group.frame(group.section(put(b"x"), shard=2)))
    assert stored(group) == 1


@pytest.mark.parametrize("deleted_by", ["sweep", "merge"])
@pytest.mark.parametrize(
    ("count", "compacted"), [(2, []), (3, [(0, 2)]), (10, [(0, 7)]), (11, [(0, 7), (8, 10)])]
)
def test_only_long_runs_of_deleted_entries_are_compacted(monkeypatch, deleted_by, count, compacted) -> None:
    monkeypatch.setattr(deduplication, "MAX_TOMBSTONES", PAGE)
    monkeypatch.setattr(deduplication, "MAX_FINAL_TOMBSTONES", 2)
    group = with_expired_sessions(0)
    store_sessions(group, count, shard=2)
    if deleted_by == "merge":
        group.learn(merge=MERGE)
        for _ in range(count // PAGE):
            copy_page(group, 1)
    else:
        for _ in range(count // PAGE + 1):
            pass_time(group, SWEEP_INTERVAL_MS)
    assert stored(group, 2) == 0
    items = [layout.session_key(2, session(number)) for number in range(count)]
    assert group.engine.reclaimed == [(items[first], items[last] + b"\0") for first, last in compacted]


# ---- Splits and merges


def test_the_entries_that_a_split_copies_pay_for_a_sweep() -> None:
    group = with_expired_sessions(2, Feature.SESSION_SWEEP.level)
    group.learn(split=SPLIT)
    pass_time(group, 0)
    assert stored(group, 1) == stored(group, 3) == 0


@pytest.mark.parametrize("is_copied", [False, True])
def test_a_merged_shard_deduplicates_the_writes_of_both_halves(is_copied) -> None:
    group = DrivenMachine()
    store_sessions(group, PAGE, shard=2)
    left, right = (APPEND, b"a", b"1"), (APPEND, b"x", b"1")
    group.send(group.section(left, shard=1), group.section(right, shard=2))
    group.learn(merge=MERGE)
    if is_copied:
        copy_page(group, 1)
    assert group.write(left, right, seqs=[0, 1]) == [Status.OK, Status.OK]
    assert group.value(b"a") == group.value(b"x") == b"1"


def test_a_new_shard_deduplicates_old_and_new_writes_during_and_after_its_copy() -> None:
    group = DrivenMachine()
    store_sessions(group, PAGE)
    old, new = (APPEND, b"h", b"old "), (APPEND, b"h", b"new")
    group.write(old)
    group.learn(split=SPLIT)
    both = group.section(old, new, shard=3, seqs=[0, 1])
    group.send(both, both)
    copy_page(group, 3)
    group.send(both)
    assert group.value(b"h") == b"old new"


def test_the_halves_of_a_split_stop_sharing_a_session_once_each_has_an_entry() -> None:
    group = DrivenMachine()
    store_sessions(group, PAGE)
    group.learn(split=SPLIT)
    group.write(put(b"h"), shard=3)
    group.write(put(b"a"), shard=1)
    group.write(put(b"h"), shard=3)
    session_entry = SessionEntry.decode(group.engine.get(layout.session_key(3, SESSION)))
    assert list(session_entry.empty_seqs) == [0, 2]
