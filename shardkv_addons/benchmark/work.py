"""Counts the work that operations have really done, and explains how it differs from what the options imply."""

from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from shardkv.wire.util.text import plural
from shardkv_addons.benchmark.workload import (
    COUNT,
    DELETE_RANGE,
    INCR,
    INSERT,
    KINDS,
    MODIFY,
    PUT_IF_ABSENT,
    READ,
    REVERSE_SCAN,
    SCAN,
    TRANSACT,
    TRANSACT_ACROSS,
    TRANSFER,
    UPDATE,
    Workload,
)


class Work(NamedTuple):
    """The work of one or more operations. Bytes are those of values."""

    misses: int = 0  # Operations that did not find their key, or the values that they compare.
    other_sizes: int = 0  # Operations that found a value whose size is not the workload's.
    bytes_read: int = 0
    bytes_written: int = 0


def total_work(parts: Iterable[Work]) -> Work:
    """Most operations do the same work, so counting equal parts is faster than adding each one."""
    products = ([amount * count for amount in part] for part, count in Counter(parts).items())
    return Work(*map(sum, zip(*products, strict=True)))


def work_functions(value_bytes: int) -> list[Callable[[bytes, Any], Work]]:
    """For each of `KINDS`, the function from an operation's key and result to its work."""
    # Hot path: the usual results are created in advance.
    nothing, miss = Work(), Work(misses=1)
    one_read, one_write = Work(bytes_read=value_bytes), Work(bytes_written=value_bytes)
    two_writes = Work(bytes_written=2 * value_bytes)

    def read(key: bytes, value: bytes | None) -> Work:
        if value is None:
            return miss
        return one_read if len(value) == value_bytes else Work(other_sizes=1, bytes_read=len(value))

    def scan(key: bytes, sizes: list[tuple[bytes, int]]) -> Work:
        """A scan keeps only the size of each value, because those of all callers may not fit in memory."""
        bytes_read = sum([size for _, size in sizes])
        if not sizes or sizes[0][0] != key:
            return Work(misses=1, bytes_read=bytes_read)
        return Work(other_sizes=int(sizes[0][1] != value_bytes), bytes_read=bytes_read)

    def transfer(key: bytes, balances: tuple[dict[bytes, bytes | None], dict[bytes, bytes]]) -> Work:
        old, new = (sum(len(value or b"") for value in each.values()) for each in balances)
        return Work(bytes_read=old, bytes_written=new)

    by_kind: dict[int, Callable[[bytes, Any], Work]] = {
        READ: read,
        UPDATE: lambda key, _: one_write,
        INSERT: lambda key, _: one_write,
        SCAN: scan,
        REVERSE_SCAN: scan,
        MODIFY: lambda key, value: read(key, value)._replace(bytes_written=value_bytes),
        INCR: lambda key, number: Work(bytes_written=len(str(number))),
        PUT_IF_ABSENT: lambda key, was_set: one_write if was_set else nothing,
        COUNT: lambda key, counted: nothing if counted else miss,
        DELETE_RANGE: lambda key, deleted: nothing if deleted else miss,
        TRANSACT: lambda key, has_committed: two_writes if has_committed else miss,
        TRANSACT_ACROSS: lambda key, has_committed: two_writes if has_committed else miss,
        TRANSFER: transfer,
    }
    return [by_kind[kind] for kind in range(len(KINDS))]


def explain_work(work: Work, workload: Workload, has_loaded: bool) -> list[str]:
    """Return a warning for each way in which the work is not what the options imply."""
    warnings = []
    removes_keys = workload.ttl is not None or workload.mix[DELETE_RANGE] > 0
    if work.misses and not (has_loaded and removes_keys):
        if has_loaded:
            reason = "another program has removed keys of this run, or a stale replica did not have them yet"
        elif workload.is_kept:
            reason = (
                f"check the name in --keep {workload.name}, or run this command once with --load. Another "
                "--key-shape, a larger --keys and transactions need keys that earlier runs may not have loaded"
            )
        else:
            reason = "without --keep, --no-load finds no keys of earlier runs"
        warnings.append(f"{plural(work.misses, 'operation')} did not find the expected data: {reason}")
    if work.other_sizes:
        warnings.append(
            f"{plural(work.other_sizes, 'operation')} found a value whose size is not --value-size "
            f"{workload.value_bytes}: another run wrote it. Use that run's size, or --load"
        )
    return warnings
