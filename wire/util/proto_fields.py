"""Length-delimited fields of protobuf's wire format: a tag, the length as a varint, and the contents.

A message is the concatenation of its fields. So a large one can be assembled from parts that are encoded
already, and taken apart in steps. If the parts are in the order of their field numbers, the result has the same
bytes as the library's own encoding.
"""

from collections.abc import Mapping
from typing import Any

LENGTH_DELIMITED = 2  # The wire type, which is in the lowest three bits of a tag.
MAX_LENGTH_BITS = 35  # A length has at most five bytes of seven bits each.


def field_tag(number: int) -> int:
    """The first byte of a length-delimited field."""
    assert number < 16, "the tag must fit into one byte"
    return number << 3 | LENGTH_DELIMITED


def field_header(number: int, length: int) -> bytes:
    """The bytes that precede the contents of a field."""
    header = [field_tag(number)]
    while length >= 0x80:
        header.append(length & 0x7F | 0x80)  # The highest bit says that another byte follows.
        length >>= 7
    header.append(length)
    return bytes(header)


def pack_field(number: int, contents: bytes) -> bytes:
    return field_header(number, len(contents)) + contents


def as_field(number: int, parts: list[bytes]) -> list[bytes]:
    """Like `pack_field`, for contents in parts."""
    return [field_header(number, sum(map(len, parts))), *parts]


def encode_with(message: Any, encoded: Mapping[int, list[bytes]]) -> list[bytes]:
    """Encode a message deterministically, in parts. The `encoded` fields, by number, replace its own."""
    fields = {}
    for field, value in message.ListFields():
        alone = type(message)(**{field.name: value})
        fields[field.number] = [alone.SerializeToString(deterministic=True)]
    fields.update(encoded)
    return [part for number in sorted(fields) for part in fields[number]]


def unpack_field(data: bytearray | memoryview, offset: int) -> tuple[bytes, int]:
    """The contents of the field whose tag is at `offset`, and the offset after it. Raises ValueError."""
    length = 0
    for shift in range(0, MAX_LENGTH_BITS, 7):
        offset += 1
        if offset == len(data):
            break
        length |= (data[offset] & 0x7F) << shift
        if data[offset] < 0x80:
            start = offset + 1
            end = start + length
            if end > len(data):
                break
            return bytes(data[start:end]), end
    raise ValueError("a field is longer than its message")
