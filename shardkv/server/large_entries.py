"""Divides the changes of a log entry that are too large for one message, for watches and `kv.history`.

An entry's changes have the whole new value of each key. So a small transaction that appends to many large
values can have changes of any size.
"""

from collections.abc import Iterable

from shardkv.wire.rpc.stream import MAX_PAYLOAD_BYTES

# The largest change always fits: it has a key and two values of 16 MiB. The limit is high because each piece
# reads the entry's whole row again. The remainder of a message is left for a poll's other segments.
MAX_PIECE_BYTES = MAX_PAYLOAD_BYTES * 3 // 4
ENCODING_BYTES = 48  # An upper bound for what a reply adds to the key and the values of a change.


def count_that_fits(changes: Iterable[tuple[bytes, bytes | None, bytes]]) -> int:
    """How many of these changes fit into one reply. Each is a key, its value and its packed previous value."""
    count = size = 0
    for key, value, previous in changes:
        size += ENCODING_BYTES + len(key) + len(value or b"") + len(previous)
        if size > MAX_PIECE_BYTES:
            break
        count += 1
    return count
