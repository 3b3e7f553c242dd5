"""From level 7 on, the change log says whether a replaced value was a lock or had a TTL."""

import pytest

from shardkv.shardctrler.shard_map import Change, Retention
from shardkv.state import commands
from shardkv.state.change_rows import previous_ttls_of
from shardkv.state.expiry import MAX_TICK_MS
from shardkv.wire.kv import frames
from shardkv.wire.kv.history import HistoryPage, LoggedChange, PreviousTtl
from shardkv.wire.kv.transactions import Body, pack
from shardkv.wire.kv.ttl import TAKES_OVER, pack_hold, pack_with_ttl
from tests.state.expiring_group import Group, commit, votes_yes
from tests.state.one_machine import learn

PUT = Body(writes=((frames.PUT, b"a", b"2"),))
WRITES = {
    "put": lambda group: group.write(frames.PUT, b"a", b"2"),
    "put with a TTL": lambda group: group.put(b"a", 90_000, b"2"),
    "append": lambda group: group.write(frames.APPEND, b"a", b"2"),
    "delete": lambda group: group.write(frames.DELETE, b"a"),
    "delete_range": lambda group: group.write(frames.DELETE_RANGE, b"a", frames.pack_range(b"b", 0, 0)),
    "cas": lambda group: group.write(frames.CAS_OP, b"a", frames.pack_cas(b"1", b"2")),
    "register": lambda group: register(group),
    "transaction": lambda group: group.write(frames.TRANSACT, b"a", pack(PUT)),
    "two-phase commit": lambda group: votes_yes(group, 1, PUT) and commit(group, 1),
}


def retaining(level=7):
    group = Group(level)
    group.do(learn(Change(2, retention=Retention((b"a",), 60, 1 << 20))))
    return group


def register(group):
    group.write(frames.HOLD, b"a", pack_hold(5000, TAKES_OVER, b"1"))


def recorded(group):
    return [ttl for _, row in group.machine.change_log.reader.rows_after(0)[0] for ttl in previous_ttls_of(row)]


@pytest.mark.parametrize("name", WRITES)
def test_each_kind_of_write_records_the_lifetime_of_the_value_that_it_replaces(name):
    for create, expected in (
        (lambda group: group.write(frames.PUT, b"a", b"1"), PreviousTtl.NONE),
        (lambda group: group.put(b"a", 5000), PreviousTtl.DUE + 4500 + MAX_TICK_MS),
        (register, PreviousTtl.LOCK),
    ):
        group = retaining()
        create(group)
        group.pass_time(500)
        WRITES[name](group)
        assert recorded(group) == [PreviousTtl.NONE, expected]


def test_an_expiry_records_that_the_key_was_due_or_was_a_lock():
    group = retaining()
    group.put(b"a", 100)
    group.pass_time(2000)
    register(group)
    group.pass_time(10_000)
    assert recorded(group) == [PreviousTtl.NONE, PreviousTtl.DUE, PreviousTtl.NONE, PreviousTtl.LOCK]


def test_only_the_first_write_of_a_key_in_an_entry_has_a_record():
    group, kinds = retaining(), bytes([frames.WITH_TTL] * 3)
    values = [pack_with_ttl(5000, frames.PUT, b"1")] * 3
    section = frames.pack_section(1, b"s" * 16, 0, kinds, [1, 2, 3], [b"a", b"a", b"a2"], values)
    group.do(commands.frame(frames.pack_frame(frames.WRITE, 0, 1000, [section], version=frames.VERSION), 100))
    assert recorded(group) == [PreviousTtl.NONE, PreviousTtl.UNKNOWN, PreviousTtl.NONE]


def test_level_6_stores_no_lifetimes_and_raising_it_keeps_the_log_and_the_versions():
    group = retaining(6)
    register(group)
    ((_, row),), _ = group.machine.change_log.reader.rows_after(0)
    assert not row.previous_ttls
    group.do(commands.raise_level(7))
    assert [group.machine.version_of(b"a")] == row.versions
    register(group)
    assert recorded(group) == [PreviousTtl.UNKNOWN, PreviousTtl.LOCK]


def test_a_page_carries_the_lifetimes():
    change = LoggedChange(5, 6, b"a", b"1", b"\0")
    page = HistoryPage([change._replace(previous_ttl=99)], 1, 2, 3, False, 4, now_ms=7)
    assert HistoryPage.unpack(page.pack()) == page
