"""The writes of one frame: retries, routing, locks, the work budget, and the order in which they apply."""

import pytest

from shardkv.state import commands, layout, writes
from shardkv.state.txn.lock_table import deadline_range
from shardkv.wire.kv import frames
from shardkv.wire.kv.features import Feature
from shardkv.wire.kv.frames import APPEND, CAS_OP, DELETE_RANGE, EXPIRE, NO_SESSION, SectionStatus, Status
from shardkv.wire.kv.transactions import Body, fingerprint_of_pairs
from shardkv.wire.kv.ttl import pack_ttl
from shardkv.wire.sessions import DEFAULT_TTL_MS, MAX_SEQ_WINDOW
from tests.state.driven_machine import (
    LOSE_LEFT,
    MAX_VALUE_BYTES,
    SESSION,
    DrivenMachine,
    put,
    put_with_ttl,
    transaction,
)
from tests.state.expiring_group import prepared
from tests.state.one_machine import TWO

OK = Status.OK

# Each of these sections takes another path through the state machine. All of them set "a" to "1".
SECTIONS = {
    "one put": [put(b"a")],
    "puts": [put(b"a"), put(b"b")],
    "puts with TTLs": [put_with_ttl(b"a"), put_with_ttl(b"b")],
    "transactions": [transaction(put(b"a")), transaction(put(b"b"))],
    "mixed": [put(b"a"), (APPEND, b"b", b"1")],
}
each_section = pytest.mark.parametrize("operations", SECTIONS.values(), ids=SECTIONS)


@pytest.fixture
def group() -> DrivenMachine:
    return DrivenMachine()


# ---- Retries


@each_section
def test_a_retry_does_not_overwrite_a_later_write(group, operations) -> None:
    section = group.section(*operations)
    group.send(section)
    assert group.value(b"a") == b"1"
    group.write(put(b"a", b"later"))
    group.restart()
    assert set(group.send(section)) == {OK}
    assert group.value(b"a") == b"later"


@pytest.mark.parametrize(
    "write", [transaction(put(b"a"), expected=((b"a", b"0"),)), (CAS_OP, b"a", frames.pack_cas(b"0", b"1"))]
)
def test_the_retry_of_a_failed_comparison_fails_although_it_would_now_hold(group, write) -> None:
    section = group.section(write)
    assert group.send(section) == [Status.CAS_FAILED]
    group.write(put(b"a", b"0"))
    assert group.send(section) == [Status.CAS_FAILED]


@pytest.mark.parametrize("write", [put(b"a"), put_with_ttl(b"a"), (APPEND, b"a", b"1")])
@pytest.mark.parametrize(
    ("distance", "status"),
    [(-1, Status.SESSION_EXPIRED), (0, OK), (MAX_SEQ_WINDOW - 1, OK), (MAX_SEQ_WINDOW, Status.NOT_ANSWERED)],
)
def test_a_write_must_lie_in_the_window_above_the_low_water_mark(group, write, distance, status) -> None:
    assert group.write(write, acked_below=10, seqs=[10 + distance]) == [status]
    assert group.keys() == ([b"a"] if status is OK else [])


@each_section
def test_a_late_write_is_rejected_and_creates_no_session(group, operations) -> None:
    group.now_ms += DEFAULT_TTL_MS
    assert set(group.send(group.section(*operations), issued_ms=1000)) == {Status.SESSION_EXPIRED}
    assert not list(group.engine.keys(*layout.ALL_SESSIONS))


def test_a_late_frame_gets_its_recorded_replies_but_begins_no_write(group) -> None:
    retry = group.section(put(b"a"))
    group.send(retry)
    group.now_ms += DEFAULT_TTL_MS
    assert group.send(retry, group.section(put(b"b")), issued_ms=1000) == [OK, Status.SESSION_EXPIRED]


def test_a_write_without_a_session_is_never_late_and_never_deduplicated(group) -> None:
    section = group.section((APPEND, b"a", b"1"), session=NO_SESSION)
    group.now_ms += DEFAULT_TTL_MS
    assert group.send(section, section, issued_ms=1000) == [OK, OK]
    assert group.value(b"a") == b"11"


# ---- Routing and limits


@each_section
def test_keys_of_another_shard_are_rejected(group, operations) -> None:
    assert set(group.write(*operations, shard=2)) == {Status.WRONG_SHARD}
    assert group.keys() == []


def test_each_section_is_checked_against_its_own_shard(group) -> None:
    sections = group.section(put(b"a")), group.section(put(b"b"), shard=2)
    assert group.send(*sections) == [OK, Status.WRONG_SHARD]


def test_a_rejected_section_names_the_other_group_of_a_migration(group) -> None:
    def redirection(shard: int):
        (reply,) = group.replies(group.section(put(b"a"), shard=shard))
        assert reply.status is SectionStatus.WRONG_GROUP
        return reply.gid, reply.addresses

    assert redirection(9) == (0, ())
    group.learn(moves=(LOSE_LEFT,))
    group.log(commands.freeze(1, 2))
    assert redirection(1) == (TWO.gid, TWO.addresses)
    group.log(commands.release(1, 2))
    assert redirection(1) == (TWO.gid, TWO.addresses), "a clerk may be unable to refresh its map"


@pytest.mark.parametrize(
    ("write", "first_version"),
    [
        (transaction(put(b"a")), frames.BASE_VERSION),
        (put_with_ttl(b"a"), frames.TTL_VERSION),
        ((frames.PREPARE, b"a", prepared(1, Body(writes=(put(b"a"),)))), frames.BASE_VERSION),
    ],
    ids=["transaction", "TTL", "prepare"],
)
def test_a_write_needs_a_frame_version_that_has_its_kind(write, first_version) -> None:
    for version, status in ((first_version - 1, Status.BAD_OPERATION), (first_version, OK)):
        group = DrivenMachine()
        assert group.send(group.section(write, seqs=[1]), version=version) == [status]


def test_a_swap_may_write_a_value_up_to_the_limit(group) -> None:
    too_large = CAS_OP, b"a", frames.pack_cas(None, bytes(MAX_VALUE_BYTES + 1))
    largest = CAS_OP, b"a", frames.pack_cas(None, bytes(MAX_VALUE_BYTES))
    assert group.write(too_large, largest) == [Status.VALUE_TOO_LARGE, OK]


def test_writes_are_left_to_a_retry_once_appends_exceed_the_work_budget(group, monkeypatch) -> None:
    monkeypatch.setattr(writes, "FRAME_BYTES", 10)
    section = group.section((APPEND, b"a", bytes(10)), (APPEND, b"b", b"1"), put(b"c"))
    assert group.send(section) == [OK, OK, Status.NOT_ANSWERED]
    assert group.send(section) == [OK, OK, OK]


@each_section
def test_each_write_counts_once_for_the_status_and_the_load(group, operations) -> None:
    group.write(*operations)
    assert group.machine.operations == len(operations)
    assert group.machine.loads[1].writes == len(operations)


@each_section
def test_writes_are_journaled_only_while_their_shard_migrates_out(group, operations) -> None:
    group.write(*operations)
    assert group.journaled() == []
    group.learn(moves=(LOSE_LEFT,))
    group.write(*operations)
    data = {layout.data_key(key) for _, key, _ in operations}
    assert set(group.journaled()) == data | {layout.session_key(1, SESSION)}


@pytest.mark.parametrize("name", ["one put", "puts", "transactions", "mixed"])
def test_a_plain_put_removes_the_ttl(group, name) -> None:
    group.write(put_with_ttl(b"a"))
    group.write(*SECTIONS[name])
    assert not group.has_ttl(b"a")


@pytest.mark.parametrize("name", ["puts", "puts with TTLs"])
def test_the_puts_of_a_section_share_one_read_of_their_ttls(group, name) -> None:
    group.prepare(Body(writes=(put(b"d"),)))  # The lock on another key makes no difference.
    group.write(put_with_ttl(b"c"))
    group.write(*SECTIONS[name], acked_below=1)
    assert [layout.expiry_key(b"a"), layout.expiry_key(b"b")] in group.engine.reads


def test_simple_transactions_share_one_read_of_their_values(group) -> None:
    group.write(put(b"a"), put(b"b"))
    swaps = [transaction(put(key, b"2"), expected=((key, b"1"),)) for key in (b"a", b"b")]
    assert group.write(*swaps) == [OK, OK]
    assert [layout.data_key(b"a"), layout.data_key(b"b")] in group.engine.reads


# ---- Locks and order


@pytest.mark.parametrize("write", [put(b"a"), (APPEND, b"a", b"1"), (EXPIRE, b"a", pack_ttl(5000))])
def test_a_prepared_write_locks_only_its_key(group, write) -> None:
    group.prepare(Body(writes=(put(b"a"),)))
    assert group.write(write) == [Status.LOCKED]
    assert group.write(write, put(b"b")) == [Status.LOCKED, OK]


@pytest.mark.parametrize(
    ("level", "status"),
    [(Feature.EXACT_DEADLINES.level - 1, OK), (Feature.EXACT_DEADLINES.level, Status.LOCKED)],
)
def test_a_deadline_can_be_locked_once_deadlines_are_exact(level, status) -> None:
    group = DrivenMachine(level=level)
    group.write(put(b"a"))
    read = (*deadline_range(b"a"), fingerprint_of_pairs([(b"a", b"1")]))
    group.prepare(Body(ranges=(read,), writes=(put(b"b"),)))
    assert group.write((EXPIRE, b"a", pack_ttl(5000))) == [status]


def test_a_transaction_does_not_overtake_a_misrouted_write(group) -> None:
    group.write(put(b"x"), shard=2)
    misrouted = group.section(put(b"x", b"2"), shard=1)
    following = group.section(transaction(put(b"x", b"3"), expected=((b"x", b"1"),)), shard=2)
    assert group.send(misrouted, following) == [Status.WRONG_SHARD, Status.NOT_ANSWERED]


def test_a_failed_comparison_does_not_delay_later_writes(group) -> None:
    failing = transaction(put(b"a"), expected=((b"a", b"0"),))
    assert group.write(failing, put(b"b")) == [Status.CAS_FAILED, OK]


# ---- Range deletions


def delete_range(group: DrivenMachine, start: bytes, end: bytes) -> tuple[bool, bytes, int]:
    """Returns whether the range is finished, the cursor, and the number of deleted keys."""
    (reply,) = group.replies(group.section((DELETE_RANGE, start, frames.pack_range(end, 0))))
    return frames.unpack_tally(reply.values[0])


@pytest.mark.parametrize(
    ("end", "tally"),
    [
        (b"a", (True, b"", 0)),
        (b"b", (True, b"", 0)),
        (b"c", (True, b"", 1)),
        (b"m", (True, b"", 2)),
        (b"x", (False, b"m", 2)),
        (b"", (False, b"m", 2)),
    ],
)
def test_a_range_deletion_has_a_cursor_only_if_it_reaches_beyond_the_shard(group, end, tally) -> None:
    group.write(put(b"a"), put(b"b"), put(b"c"))
    assert delete_range(group, b"b", end) == tally


@pytest.mark.parametrize(("page_bytes", "tally"), [(10, (False, b"b", 1)), (11, (True, b"", 2))])
def test_a_range_deletion_stops_when_it_has_read_a_page(monkeypatch, page_bytes, tally) -> None:
    monkeypatch.setattr(writes, "DELETE_PAGE_BYTES", page_bytes)
    group = DrivenMachine(level=0)
    group.write(put(b"a", bytes(8)), put(b"b"))  # The first pair has 10 bytes in the engine.
    assert delete_range(group, b"a", b"c") == tally


def test_a_range_deletion_removes_ttls(group) -> None:
    group.write(put_with_ttl(b"b"))
    delete_range(group, b"a", b"c")
    assert not group.has_ttl(b"b")


def test_a_migrating_shard_journals_only_its_own_keys_of_a_range_deletion(group) -> None:
    group.write(put(b"b"))
    group.write(put(b"x"), shard=2)
    group.learn(moves=(LOSE_LEFT,))
    to_the_end = frames.pack_range(b"", 0)
    right = group.section((DELETE_RANGE, b"m", to_the_end), shard=2)
    left = group.section((DELETE_RANGE, b"a", to_the_end), shard=1)
    group.send(right, left)
    assert layout.data_key(b"b") in group.journaled(1)
    assert layout.data_key(b"x") not in group.journaled(1)
    assert group.journaled(2) == []
