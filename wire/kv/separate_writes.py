"""Separate writes: many independent writes and small transactions that share one commit. This module is pure.

The commit is validated and decided as a whole, like any transaction. But from `Feature.SEPARATE_WRITES` on, it
takes effect as its members would one after the other. Each gives its keys new versions, watch events and
changes in the change log. An ordinary transaction leaves only the last value of each key.

A bit in its kind marks each write of such a body (`transactions.py`):

    ALONE     the write is a member by itself
    LABELLED  the writes with the same label are one member; the value is: label length u32, label, argument

Members that write a common key are *linked*, also through others. A *label* has the member's number, and the
range of the keys that it and its linked members write. A participant of a two-phase commit may have only some
of those keys. The change log of such a commit identifies a transaction by that range, so linked members have
one time there. If each had the time of its own participants' votes, a key's changes could be dated out of
order. An undo reverts linked transactions together in any case.
"""

import struct
from collections.abc import Iterable, Sequence

from shardkv.wire.kv.frames import MalformedFrame, unpack_fields

ALONE, LABELLED = 0x40, 0x20
MARKS = ALONE | LABELLED
NO_LABEL = b""  # It stands for the label of a write that is alone.
LENGTH = struct.Struct("<I")
LABEL_HEADER = struct.Struct("<II")  # The number, and the length of the first key. The last key follows that.

Write = tuple[int, bytes, bytes]  # The kind, the key and the argument.


def pack_label(number: int, first_key: bytes, last_key: bytes) -> bytes:
    return LABEL_HEADER.pack(number, len(first_key)) + first_key + last_key


def span_of_label(label: bytes) -> tuple[bytes, bytes]:
    """The range [start, end) that covers the written keys of linked members. Raises MalformedFrame."""
    _, length = unpack_fields(LABEL_HEADER, label, "a label without its header", has_tail=True)
    keys = label[LABEL_HEADER.size :]
    return keys[:length], keys[length:] + b"\0"


def name_of_label(label: bytes) -> bytes:
    """The label without its number. Only linked members have the same name."""
    return label[LENGTH.size :]


def labelled(write: Write, label: bytes) -> Write:
    kind, key, argument = write
    return kind | LABELLED, key, LENGTH.pack(len(label)) + label + argument


def mark_members(members: Sequence[Sequence[Write]]) -> list[Write]:  # Hot path: runs per write.
    """The marked writes of a commit with these members."""
    bounds = _bounds_of_linked_keys([writes for writes in members if len(writes) > 1])
    marked: list[Write] = []
    for number, writes in enumerate(members):
        kind, key, argument = writes[0]
        if key in bounds:
            label = pack_label(number, *bounds[key])
            marked += [labelled(write, label) for write in writes]
        else:
            marked.append((kind | ALONE, key, argument))
    return marked


def _bounds_of_linked_keys(members: Iterable[Sequence[Write]]) -> dict[bytes, tuple[bytes, bytes]]:
    """For each key of these members, the first and the last key of its linked members."""
    linked: dict[bytes, list[bytes]] = {}  # Linked keys share one list.
    for writes in members:
        largest = max([linked.setdefault(key, [key]) for _, key, _ in writes], key=len)
        for _, key, _ in writes:
            if (others := linked[key]) is not largest:
                largest += others
                linked.update(dict.fromkeys(others, largest))
    bounds: dict[bytes, tuple[bytes, bytes]] = {}
    for key, keys in linked.items():
        if key not in bounds:
            bounds |= dict.fromkeys(keys, (min(keys), max(keys)))
    return bounds


def strip_marks(marked: Iterable[Write]) -> tuple[tuple[Write, ...], tuple[bytes, ...]]:  # Hot path.
    """The plain form of marked writes, and the label of each. Raises MalformedFrame."""
    writes: list[Write] = []
    labels: list[bytes] = []
    for kind, key, argument in marked:
        label = NO_LABEL
        if kind & MARKS == LABELLED:
            (length,) = unpack_fields(LENGTH, argument, "a write without its label", has_tail=True)
            end = LENGTH.size + length
            label, argument = argument[LENGTH.size : end], argument[end:]
            if not LABEL_HEADER.size <= len(label) == length:
                raise MalformedFrame("a write with a truncated label")
        elif kind & MARKS != ALONE:
            raise MalformedFrame("a transaction has both separate writes and others")
        writes.append((kind & ~MARKS, key, argument))
        labels.append(label)
    return tuple(writes), tuple(labels)
