"""Which locks of transactions conflict with each other, and where a range lock begins and ends."""

import pytest

from shardkv.state.txn.lock_table import LockTable


@pytest.mark.parametrize(
    ("key", "may_read", "may_write"),
    [
        (b"exclusive", False, False),
        (b"shared", True, False),
        (b"l", True, True),
        (b"m", True, False),
        (b"n", True, True),
    ],
)
def test_an_attempt_locks_all_of_its_keys_unless_one_conflicts(key, may_read, may_write):
    for writes, reads, succeeds in ([b"a"], [key], may_read), ([b"a", key], [], may_write):
        table = LockTable()
        table.add([b"exclusive"], [b"shared"], [(b"m", b"n")])
        assert table.try_lock(writes, reads) == succeeds
        assert table.allows_read([b"a"]) == (not succeeds)


@pytest.mark.parametrize(
    ("ranges", "start", "end", "first_locked"),
    [
        ([(b"c", b"e")], b"a", b"c", None),
        ([(b"c", b"e")], b"a", b"d", b"c"),
        ([(b"c", b"e")], b"d", b"", b"d"),
        ([(b"c", b"e")], b"e", b"", None),
        ([(b"c", b"c")], b"a", b"", None),
        ([(b"c", b"e"), (b"e", b"g")], b"e", b"", b"e"),
        ([(b"c", b""), (b"e", b"g")], b"f", b"", b"f"),
    ],
)
def test_range_locks_protect_exactly_the_keys_of_their_union(ranges, start, end, first_locked):
    table = LockTable()
    table.add([], [], ranges)
    assert table.first_locked(start, end) == first_locked
