"""The plan of an undo, and the rules for keys that change while it runs."""

import sqlite3
from datetime import UTC, datetime, timedelta

import pytest

from shardkv import Entry
from shardkv.client.legacy import MIN_FENCE
from shardkv.client.undo.pager import TimedChange
from shardkv.client.undo.plan import PAGE_BYTES, temporary_plan
from shardkv.client.undo.rules import UndoRules
from shardkv.wire.kv.history import PreviousTtl

UNTIL, VERSION = datetime(2026, 1, 1, tzinfo=UTC), 2 * MIN_FENCE
LATER = UNTIL + timedelta(milliseconds=1)


def change(**fields):
    usual = {"key": b"a", "time": UNTIL, "version": VERSION, "value": b"bad", "previous": b"good"}
    return TimedChange(**usual | {"previous_ttl": PreviousTtl.NONE} | fields)


def outcome(changes, current, has_gap=False):
    with temporary_plan() as plan:
        for each in changes:
            plan.add(each, UNTIL)
        ((record,),) = plan.pages()
    return UndoRules(False, has_gap, lambda deadline: deadline).decide(record, current).outcome


def test_a_write_that_the_log_does_not_have_is_spared():
    assert outcome([change()], None) == "written_later"
    assert outcome([change()], Entry(b"bad", None, version=VERSION + 1)) == "written_later"
    assert outcome([change()], Entry(b"new", None, version=VERSION + 1), has_gap=True) == "written_later"


def test_only_an_expiry_is_no_later_write():
    expiry = change(time=LATER, value=None, previous_ttl=PreviousTtl.DUE)
    assert outcome([change(), expiry, change(time=LATER, value=None, previous=None)], None) == "restored"
    assert outcome([change(), change(time=LATER, previous=None), expiry], None) == "written_later"
    deletion = change(time=LATER, value=None, previous=None, is_previous_known=False)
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
    assert outcome([unknown], Entry(b"bad", None, version=VERSION)) == "made_permanent"


def test_a_value_counts_as_a_lock_only_in_an_old_row_and_with_an_earlier_token():
    def deleted(previous, ttl=PreviousTtl.UNKNOWN):
        return outcome([change(value=None, previous=previous, previous_ttl=ttl)], None)

    assert deleted(b"%d text" % MIN_FENCE) == "lock"
    assert deleted(b"%d text" % MIN_FENCE, PreviousTtl.NONE) == "restored"
    for value in (b"%d" % MIN_FENCE, b"%d " % (MIN_FENCE - 1), b"%d " % VERSION, b"two words"):
        assert deleted(value) == "unknown_ttl"


def test_pages_are_limited_by_the_earlier_and_the_current_values():
    with temporary_plan() as plan:
        plan.add(change(previous=b"forgotten", previous_ttl=PreviousTtl.LOCK), UNTIL)
        plan.clear()
        for key in (b"d", b"c", b"b", b"a"):
            plan.add(change(key=key, value=bytes(PAGE_BYTES // 4), previous=bytes(PAGE_BYTES // 4 - 1)), UNTIL)
        plan.add(change(key=b"e", previous=None, previous_ttl=PreviousTtl.UNKNOWN), UNTIL)
        pages = [[each.key for each in page if not each.was_lock] for page in plan.pages()]
        assert pages == [[b"a", b"b"], [b"c", b"d"], [b"e"]] and not list(plan.pages(only_incomplete=True))


def test_a_full_temporary_file_names_the_remedy_and_other_errors_pass():
    with pytest.raises(OSError, match=r"full.*TMPDIR"), temporary_plan() as plan:
        plan._execute("PRAGMA max_page_count = 10")
        plan.add(change(previous=bytes(100_000)), UNTIL)
    with pytest.raises(sqlite3.OperationalError), temporary_plan() as plan:
        plan._execute("SELECT * FROM absent")
