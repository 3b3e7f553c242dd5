"""Predicts which engine keys (*items*) the operations of a frame will read, for `storage/prefetch.py`.

An operation of a frame (`wire/kv/frames.py`) may read these items (`layout.py`):

    d<key>              the value, unless the operation is a put that does not need it
    x<key>              the expiry entry, unless it is a get, or no key of the group has a TTL (`any_ttls`)
    s<shard><session>   the session entry, which a section of writes reads to recognize retries

While the disk is slow, callers prefetch the whole prediction (`items_of_section`). Otherwise they only time a
*sample* of it (`sample_of_reads`, `WriteSampler`), to notice when it becomes slow.

A prediction affects only speed, so it may have too many items or too few. Of a range it has only the start.
"""

from array import array
from collections.abc import Iterable, Iterator

from shardkv.state import layout
from shardkv.storage.prefetch import TRIAL_KEYS
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import (
    ABANDON,
    GET,
    LENGTHS_BYTES,
    PREPARE,
    PUT,
    SETTLE,
    TRANSACT,
    TTL,
    WITH_TTL,
    MalformedFrame,
    Section,
)
from shardkv.wire.kv.transactions import KINDS_WITH_BODY, packed_body_of, unpack
from shardkv.wire.kv.ttl import unpack_with_ttl

# These kinds read no single key. The expiry entries that a SETTLE reads were loaded for its PREPARE.
_NO_POINT_READS = frozenset((ABANDON, SETTLE, frames.SCAN_OP, frames.RANGE, frames.RANGE_BACK))
# A sample has a transaction from each section with this many bytes of them, because each may have many keys.
SAMPLED_TRANSACTION_BYTES = 4 << 10
ITEM_STRIDE = 15  # Of the items of one operation, a sample has one in this many.


def items_of_operation(kind: int, key: bytes, value: bytes, any_ttls: bool) -> list[bytes]:
    """The items that one operation reads. `any_ttls` is `Expiry.any_ttls`."""
    if kind in _NO_POINT_READS:
        return []
    used_keys = read_keys = [key]
    try:
        if kind in KINDS_WITH_BODY:
            body = unpack(packed_body_of(kind, value))
            used_keys = body.keys
            read_keys = [name for name, _ in body.expected] + [start for start, _, _ in body.ranges]
            # The full formats return a result for each write, and so read the keys that they put, too.
            has_blind_puts = kind in (TRANSACT, PREPARE)
            read_keys += [name for write, name, _ in body.writes if write != PUT or not has_blind_puts]
        elif kind == PUT or (kind == WITH_TTL and unpack_with_ttl(value)[1] == PUT):
            read_keys = []
    except MalformedFrame:
        return []
    items = list(map(layout.data_key, read_keys))
    if any_ttls and kind != GET:  # Even a put reads the key's expiry entry, to replace it.
        items += map(layout.expiry_key, used_keys)
    return items


def items_of_section(section: Section, any_ttls: bool, start: int = 0, stop: int | None = None) -> list[bytes]:
    """The items that the section's operations from `start` to `stop` read, without its session entry."""
    kinds = section.kinds[start:stop]
    keys = section.keys[start:stop]
    # Most sections have only one kind, and need no call for each operation.
    count = len(kinds)
    if kinds.count(GET) == count or (not any_ttls and kinds.count(TTL) == count):
        return [b"d" + key for key in keys]
    if kinds.count(PUT) == count:
        return [b"x" + key for key in keys] if any_ttls else []
    operations = zip(kinds, keys, section.values[start:stop], strict=True)
    return [item for operation in operations for item in items_of_operation(*operation, any_ttls)]


def sample_of_reads(sections: Iterable[Section], any_ttls: bool, start: int, count: int) -> Iterator[bytes]:
    """The items of one in `TRIAL_KEYS` of the `count` operations from `start` on."""
    # Both positions count from the current section's first operation.
    at = start + TRIAL_KEYS
    stop = start + count
    for section in sections:
        kinds, keys = section.kinds, section.keys
        while at < len(keys):
            if at >= stop:
                return
            if kinds[at] == GET:
                yield b"d" + keys[at]
            else:
                yield from items_of_operation(kinds[at], keys[at], section.values[at], any_ttls)[::ITEM_STRIDE]
            at += TRIAL_KEYS
        at -= len(keys)
        stop -= len(keys)


class WriteSampler:
    """Picks the items of one operation in `TRIAL_KEYS`, from write frames that it does not unpack."""

    __slots__ = ("_skip",)

    def __init__(self) -> None:
        self._skip = TRIAL_KEYS  # The number of operations before the next pick.

    def items(
        self, frame: bytes, any_ttls: bool, offset: int = 0, retained: tuple[bytes, ...] = ()
    ) -> Iterator[bytes]:  # Hot path.
        """The sample of the frame that begins at `offset`. `check_frame` must have accepted it.

        A put of a key with a `retained` prefix reads its previous value, for the change log. For n operations,
        a section has this layout (`wire/kv/frames.py`):

            header | n kinds | n sequence numbers | n key lengths | n value lengths | each key and its value
        """
        section_count = frames.FRAME.unpack_from(frame, offset)[3]
        end = offset + frames.FRAME.size  # The end of the previous section.
        for _ in range(section_count):
            shard, session, _, count, data_bytes = frames.SECTION.unpack_from(frame, end)
            kinds_at = end + frames.SECTION.size
            data_at = kinds_at + count * frames.WRITE_BYTES
            end = data_at + data_bytes

            # Find the first pick. The stride continues across sections and frames, however small they are.
            has_large_transactions = (
                data_bytes >= SAMPLED_TRANSACTION_BYTES and frame[kinds_at] in KINDS_WITH_BODY
            )
            first = 0 if has_large_transactions else self._skip
            if first >= count:
                self._skip -= count
                continue
            # With a stride of 64, the picks 10 and 74 of 100 operations are followed by pick 38 of the next.
            self._skip = (first - count) % TRIAL_KEYS

            # Without TTLs, a put reads nothing but its session entry, unless its key is retained.
            if not any_ttls and frame.count(PUT, kinds_at, kinds_at + count) == count:
                if count == 1:  # Such sections come from group commit, and each has a session of its own.
                    yield layout.session_key(shard, session)
                if not retained:
                    continue

            # `lengths[at]` is that of an operation's key, and `lengths[count + at]` that of its value.
            lengths = array("I", frame[data_at - LENGTHS_BYTES * count : data_at])
            previous_pick = 0
            key_at = data_at
            for at in range(first, count, TRIAL_KEYS):
                key_at += sum(lengths[previous_pick:at])
                key_at += sum(lengths[count + previous_pick : count + at])
                previous_pick = at
                value_at = key_at + lengths[at]
                key = frame[key_at:value_at]
                value = frame[value_at : value_at + lengths[count + at]]
                if key.startswith(retained):
                    yield layout.data_key(key)
                yield from items_of_operation(frame[kinds_at + at], key, value, any_ttls)[::ITEM_STRIDE]
