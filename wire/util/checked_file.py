"""A checksummed container format for files that are written as a whole.

    magic 8 bytes · version u32 · length u64 · CRC32C u32 of all other fields · contents

The checksum covers every byte, including the header. Otherwise one flipped bit, such as in the index of a state
file, could make a follower acknowledge entries that it does not have.
"""

import struct
from io import BytesIO

import google_crc32c

from shardkv.wire.util.steps import Steps, feed_bytes, run_at_once

HEADER = struct.Struct("<8sIQ")
CHECKSUM = struct.Struct("<I")
MAX_VERSION = 1000  # A higher version number is treated as corruption.


class UnsupportedVersion(ValueError):
    """The file is probably intact, but has a format version that this program cannot read."""

    def __init__(self, found: int, supported: int) -> None:
        super().__init__(f"format version {found}, this program reads {supported}")
        self.found = found


def pack_file(magic: bytes, version: int, *parts: bytes) -> bytes:
    """Return the bytes of a file whose contents are the concatenated `parts`."""
    return run_at_once(pack_file_in_steps(magic, version, b"".join(parts)))


def pack_file_in_steps(magic: bytes, version: int, *parts: bytes) -> Steps[bytes]:
    """Like `pack_file`, for a large file."""
    header = HEADER.pack(magic, version, sum(len(part) for part in parts))
    checksum = yield from _checksum(header, *parts)
    file = BytesIO()
    yield from feed_bytes(file.write, (header, CHECKSUM.pack(checksum), *parts))
    return file.getvalue()  # This takes over the buffer without a copy.


def unpack_file(magic: bytes, version: int, data: bytes) -> bytes:
    """Return the contents of a packed file. Raises UnsupportedVersion, or ValueError if the file is corrupt."""
    return bytes(run_at_once(unpack_file_in_steps(magic, version, data)))


def unpack_file_in_steps(magic: bytes, version: int, data: bytes) -> Steps[memoryview]:
    """Like `unpack_file`, for a large file."""
    start = HEADER.size + CHECKSUM.size
    if len(data) < start:
        raise ValueError("cut short")
    found_magic, found_version, length = HEADER.unpack_from(data)
    (expected,) = CHECKSUM.unpack_from(data, HEADER.size)
    contents = memoryview(data)[start:]
    # The checksum is computed with our own version number. If it matches, a different number in the file is
    # corruption, not another version.
    checksum = yield from _checksum(HEADER.pack(magic, version, length), contents)
    if checksum != expected or length != len(contents):
        if found_magic == magic and found_version != version and 0 < found_version < MAX_VERSION:
            raise UnsupportedVersion(found_version, version)
        raise ValueError("does not match its checksum")
    if found_magic != magic or found_version != version:
        raise ValueError("the header does not match its checksum")
    return contents


def _checksum(*parts: bytes | memoryview) -> Steps[int]:
    checksum = google_crc32c.Checksum()
    yield from feed_bytes(checksum.update, parts)
    return int.from_bytes(checksum.digest())
