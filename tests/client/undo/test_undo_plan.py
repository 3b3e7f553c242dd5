"""The plan of an undo, and the rules for keys that change while it runs."""

import sqlite3
from datetime import UTC, datetime
from unittest import mock

import pytest

from shardkv import Entry
from shardkv.client.undo import plan as plan_module
from shardkv.client.undo.pager import TimedChange
from shardkv.client.undo.plan import PAGE_BYTES, temporary_plan
from shardkv.client.undo.records import MIN_FENCE
from shardkv.client.undo.rules import UndoRules
from shardkv.wire.kv.history import LoggedTransaction, PreviousTtl

UNTIL, VERSION = datetime(2026, 1, 1, tzinfo=UTC), 2 * MIN_FENCE
UNTIL_MS = int(UNTIL.timestamp() * 1000)
PERIOD = range(UNTIL_MS + 1)
LATER = UNTIL_MS + 1


def change(**fields):
    usual = {"key": b"a", "time": UNTIL, "version": VERSION, "value": b"bad", "previous": b"good"}
    return TimedChange(**usual | {"wall_ms": UNTIL_MS, "previous_ttl": PreviousTtl.NONE} | fields)


def finish(plan):
    """Build the records, and return the number of pauses."""
    return len(list(plan.finish(PERIOD, has_all_transactions=True)))


def outcome(changes, current, has_gap=False, has_ttl_changes=True):
    with temporary_plan() as plan:
        plan.add(changes)
        finish(plan)
        ((record,),) = plan.pages()
    return UndoRules(False, has_gap, lambda deadline: deadline, has_ttl_changes).decide(record, current).outcome


def test_a_write_that_the_log_does_not_have_is_spared():
    assert outcome([change()], None) == "written_later"
    assert outcome([change()], Entry(b"bad", None, version=VERSION + 1)) == "written_later"
    assert outcome([change()], Entry(b"new", None, version=VERSION + 1), has_gap=True) == "written_later"


def test_only_an_expiry_is_no_later_write():
    expiry = change(wall_ms=LATER, value=None, previous_ttl=PreviousTtl.DUE)
    assert outcome([change(), expiry, change(wall_ms=LATER, value=None, previous=None)], None) == "restored"
    assert outcome([change(), change(wall_ms=LATER, previous=None), expiry], None) == "written_later"
    deletion = change(wall_ms=LATER, value=None, previous=None, is_previous_known=False)
    assert outcome([change(), deletion], None) == "written_later"


@pytest.mark.parametrize(
    ("left", "ttl", "expected"),
    [
        (50, 52, "unchanged"),
        (50, 52.1, "restored"),
        (50, 47, "restored"),
        (0.001, 9, "restored"),
        (0, 9, "deleted"),
    ],
)
def test_the_thresholds_of_ttls(left, ttl, expected):
    assert outcome([change(value=b"good", deadline=left)], Entry(b"good", ttl, version=VERSION)) == expected


def test_an_unknown_value_does_not_matter_once_it_would_have_expired():
    unknown = change(previous=None, is_previous_known=False, deadline=-1)
    assert outcome([unknown], Entry(b"bad", 9, version=VERSION)) == "deleted"
    assert outcome([unknown], Entry(b"bad", None, version=VERSION)) == "deleted"
    assert outcome([unknown], Entry(b"bad", None, version=VERSION), has_ttl_changes=False) == "made_permanent"


def test_a_value_counts_as_a_lock_only_in_an_old_row_and_with_an_earlier_token():
    def deleted(previous, ttl=PreviousTtl.UNKNOWN):
        return outcome([change(value=None, previous=previous, previous_ttl=ttl)], None)

    assert deleted(b"%d text" % MIN_FENCE) == "lock"
    assert deleted(b"%d text" % MIN_FENCE, PreviousTtl.NONE) == "restored"
    for value in (b"%d" % MIN_FENCE, b"%d " % (MIN_FENCE - 1), b"%d " % VERSION, b"two words"):
        assert deleted(value) == "unknown_ttl"


def test_pages_are_limited_by_the_earlier_and_the_current_values():
    with temporary_plan() as plan:
        plan.add([change(previous=b"forgotten", previous_ttl=PreviousTtl.LOCK)])
        plan.clear()
        for key in (b"d", b"c", b"b", b"a"):
            plan.add([change(key=key, value=bytes(PAGE_BYTES // 4), previous=bytes(PAGE_BYTES // 4 - 1))])
        plan.add([change(key=b"e", previous=None, previous_ttl=PreviousTtl.UNKNOWN)])
        finish(plan)
        pages = [[each.key for each in page if not each.was_lock] for page in plan.pages()]
        assert pages == [[b"a", b"b"], [b"c", b"d"], [b"e"]] and not list(plan.pages(only_incomplete=True))


def test_a_key_whose_ttl_alone_has_changed_needs_its_logged_version():
    expire = change(value=None, previous=None, kept_version=VERSION - 5)
    assert outcome([expire], Entry(b"good", 9, version=VERSION - 5)) == "restored"
    assert outcome([expire], Entry(b"good", None, version=VERSION - 5)) == "unchanged"
    assert outcome([expire], Entry(b"new", None, version=VERSION + 1)) == "written_later"
    assert outcome([expire], None) == "written_later"


@mock.patch.multiple(plan_module, PAGE_KEYS=2, MAX_PAGE_KEYS=4)
def test_a_page_divides_only_a_unit_that_exceeds_the_limit():
    writers = {1: "af", 2: "cf", 3: "ghijk"}
    with temporary_plan() as plan:
        for transaction, keys in writers.items():
            changes = [change(key=key.encode(), transaction=transaction) for key in keys]
            plan.add(changes, [LoggedTransaction(transaction, UNTIL_MS, False, b"")])
        plan.add([change(key=b"b"), change(key=b"d")])
        finish(plan)
        assert [b"".join(each.key for each in page) for page in plan.pages()] == [b"acf", b"bd", b"ghij", b"k"]


def test_a_page_counts_the_values_of_keys_whose_ttl_alone_has_changed():
    with temporary_plan() as plan:
        expire = {"value": None, "previous": None, "kept_version": VERSION, "kept_bytes": PAGE_BYTES}
        plan.add([change(key=b"a", **expire), change(key=b"b", **expire)])
        finish(plan)
        assert len(list(plan.pages())) == 2


@pytest.mark.parametrize(("transaction", "first_in_period"), [(0, 0), (1, 0), (2, 1)])
def test_a_key_that_is_rewritten_often_needs_room_for_one_large_value(transaction, first_in_period):
    """Only the transaction 1 has voted in the period."""
    with temporary_plan() as plan:
        plan.add([change(previous=bytes(2000))])
        plan.clear()
        plan._execute("PRAGMA max_page_count = 100")
        values = [bytes([number]) * 100_000 for number in range(30)]
        changes = [change(previous=each, transaction=0 if each[0] else transaction) for each in values]
        plan.add(changes, [LoggedTransaction(1, UNTIL_MS, False, b"")])
        finish(plan)
        ((record,),) = plan.pages()
        assert record.is_value_known and record.previous == values[first_in_period]


def test_an_omitted_value_is_unknown_if_a_clock_has_stepped_back():
    with temporary_plan() as plan:
        plan.add([change(previous=bytes(2000), wall_ms=LATER), change(previous=bytes(2000))])
        finish(plan)
        ((record,),) = plan.pages()
        assert not record.is_value_known


@mock.patch.object(plan_module, "STEP_CHANGES", 10)
@pytest.mark.parametrize(("keys", "transaction", "pauses"), [(1, 0, 5), (50, 0, 5), (1, 1, 10)])
def test_a_large_plan_is_built_in_steps(keys, transaction, pauses):
    with temporary_plan() as plan:
        changes = [change(key=b"%d" % (number % keys), transaction=transaction) for number in range(50)]
        plan.add(changes, [LoggedTransaction(1, UNTIL_MS, False, b"")])
        assert finish(plan) == pauses


def test_a_full_temporary_file_names_the_remedy_and_other_errors_pass():
    with pytest.raises(OSError, match=r"full.*TMPDIR"), temporary_plan() as plan:
        plan._execute("PRAGMA max_page_count = 10")
        plan.add([change(previous=bytes(100_000))])
    with pytest.raises(sqlite3.OperationalError), temporary_plan() as plan:
        plan._execute("SELECT * FROM absent")
