"""The lock table of transactions, compared with a simple model, and how few locks each lookup reads."""

from random import Random

import pytest

from shardkv.shardctrler.shard_map import inside, overlap
from shardkv.state.txn.lock_table import LockTable, Range

Held = tuple[list[bytes], list[bytes], list[Range]]


@pytest.mark.costly
@pytest.mark.parametrize("seed", range(20))
def test_the_lock_table_agrees_with_a_linear_search(seed: int) -> None:
    rng, marks, held = Random(seed), LockTable(), list[Held]()

    def key() -> bytes:
        return rng.randbytes(1)

    def an_end() -> bytes:
        return b"" if rng.random() < 0.1 else key()

    for _ in range(200):
        writes, reads, ranges = {key() for _ in range(3)}, [key()], [(key(), an_end())]
        if marks.allows(writes, reads, ranges):
            one: Held = (sorted(writes), reads, ranges[: rng.randrange(2)])
            marks.add(*one)
            held.append(one)
        while held and rng.random() < 0.5:
            marks.remove(*held.pop(rng.randrange(len(held))))
        assert bool(marks) == bool(held)

        written = sorted(key for keys, _, _ in held for key in keys)
        read = sorted(key for _, keys, _ in held for key in keys)
        scanned = [each for _, _, ranges in held for each in ranges]
        for one_key in (key() for _ in range(9)):
            may_read = one_key not in written
            assert marks.allows_read([one_key]) == may_read
            free = may_read and one_key not in read and not any(inside(one_key, *each) for each in scanned)
            assert marks.allows_write([one_key]) == free
        start, end = key(), an_end()
        if not end or start < end:
            there = [key for key in written if inside(key, start, end)]
            assert marks.allows_range_read(start, end) == (not there)
            assert marks.first_exclusive(start, end) == min(there, default=None)
            assert marks.last_exclusive(start, end) == max(there, default=None)
            closed = there + [key for key in read if inside(key, start, end)]
            closed += [
                max(start, low)
                for low, high in scanned
                if (low < high or not high) and overlap(start, end, low, high)
            ]
            assert marks.first_locked(start, end) == min(closed, default=None)


class Counted(bytes):
    """A key that counts how often it is compared."""

    looks = 0

    def _compared(name):  # type: ignore[no-untyped-def]
        compare = getattr(bytes, name)

        def counted(self, other):  # type: ignore[no-untyped-def]
            Counted.looks += 1
            return compare(self, other)

        return counted

    __lt__, __le__, __gt__, __ge__, __eq__ = map(_compared, ("__lt__", "__le__", "__gt__", "__ge__", "__eq__"))
    __hash__ = bytes.__hash__


def test_no_lookup_scans_all_locks_that_a_dead_group_leaves() -> None:
    """A dead group may leave 100,000 locked keys and ranges, and every replica checks each operation against
    them.
    """
    marks = LockTable()
    keys = [Counted(b"%08d" % (7919 * n % 1_000_003)) for n in range(8000)]
    ranges = [(Counted(key + b"s"), Counted(key + b"t")) for key in keys]
    marks.add(keys, [Counted(key + b"r") for key in keys], ranges)
    others = [key + b"x" for key in keys[:100]]

    def comparisons() -> int:
        Counted.looks = 0
        marks.add([b"w"], [b"r"], [])
        assert marks.allows_write(others) and marks.allows_range_read(b"x", b"")
        assert marks.first_locked(b"a", b"") == b"r"
        marks.remove([b"w"], [b"r"], [])
        return Counted.looks

    assert comparisons() > len(keys), "the first lookup sorts all locks"
    assert comparisons() < 20 * len(others)
