"""The backup format: a JSON manifest with a checksum, which lists content-defined chunks for each group.

The field names of the dataclasses are the manifest's keys. This module does no I/O.
"""

import hashlib
import json
import re
import zlib
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from dataclasses import asdict, dataclass, field
from typing import Any

from shardkv.state.digests import Digest, DigestFormat, ShardRange
from shardkv.wire.kv import frames
from shardkv.wire.kv.packed_pairs import PackedPairs, PairRun, join_runs
from shardkv.wire.util.bounded_json import parse_json
from shardkv.wire.util.text import MAX_TIME_MS
from shardkv_ops.errors import ExplainedError

# ---- Errors of backups and restores

NEWER_COMMAND_ADVICE = "use the command of a newer version"


class BackupError(ExplainedError, kind="BackupError"):
    """A backup cannot be made or used. The message gives the reason, and names the object if there is one."""


class Damaged(BackupError, kind="Damaged"):
    """An object is corrupt: it has changed since it was written."""


class Missing(Damaged, kind="Missing"):
    """An object is missing."""


def first_error(failed: ExceptionGroup[Exception]) -> Exception:
    """The error that caused the other tasks of a task group to be cancelled."""
    error: Exception = failed
    while isinstance(error, ExceptionGroup):
        error = error.exceptions[0]
    return error


# ---- Validators for fields of untrusted documents
#
# Each returns its argument, or raises ValueError.


# These bound the integers and the length of the strings in a document.
MAX_INTEGER = (1 << 63) - 1
MAX_TEXT_CHARS = 1 << 20
DIGEST = re.compile("[0-9a-f]{64}")


def check_integer(value: Any) -> int:
    """Validate an integer from 0 to 2^63 - 1."""
    if type(value) is not int or not 0 <= value <= MAX_INTEGER:
        raise ValueError(f"{str(value)[:40]!r} is not a number from 0 to {MAX_INTEGER}")
    return value


def check_text(value: Any) -> str:
    if not isinstance(value, str) or len(value) > MAX_TEXT_CHARS:
        raise ValueError("a text is missing or too long")
    return value


def check_hex(value: Any, digits: int = 0) -> str:
    """Validate a hexadecimal string of `digits` digits, or of any even length if `digits` is 0."""
    found = check_text(value)
    bytes.fromhex(found)
    if digits and len(found) != digits:
        raise ValueError(f"{found[:40]!r} does not have {digits} hexadecimal digits")
    return found


def check_digests(value: Any) -> list[str]:
    """Validate a list of digests. They become parts of object names, so they must be hexadecimal."""
    if not isinstance(value, list) or not all(
        isinstance(item, str) and DIGEST.fullmatch(item) for item in value
    ):
        raise ValueError("a chunk is not named by its digest")
    return value


def check_texts(value: Any) -> list[str]:
    if not isinstance(value, list):
        raise ValueError("a list is missing")
    return [check_text(item) for item in value]


# ---- The manifest


# A manifest of this size describes several terabytes.
MAX_MANIFEST_BYTES = 512 << 20
FIRST_FORMAT = 1  # The format of shardkv 0.1, whose groups release_0_1.py converts.
FORMAT = 4  # Format 2 added a group's incarnation, 3 the counts and digests of its shards, and 4 its time.
# Format 5 is format 4 with keys that expire. Older releases must reject it, because they would drop the TTLs.
FORMAT_WITH_TTLS = 5
# Format 6 has a group with versions. Older releases must reject it, because they would keep the headers.
FORMAT_WITH_VERSIONS = 6
# Format 7 has two groups with the same number. Older releases must reject it, because they would read only one.
FORMAT_WITH_PREDECESSORS = 7
# Format 8 may have zstd chunks, and digests of columns. Older releases would report both as corruption.
FORMAT_WITH_ZSTD = 8


@dataclass(frozen=True)
class ShardDigest:
    """One shard in a group's backup, with the count and digest of its pairs (`shardkv/state/digests.py`)."""

    shard: int
    start: str  # The bounds are user keys in hexadecimal, because JSON has no bytes.
    end: str
    pairs: int = 0
    digest: str = ""

    @property
    def key_range(self) -> ShardRange:
        return ShardRange(self.shard, bytes.fromhex(self.start), bytes.fromhex(self.end))

    @classmethod
    def of(cls, key_range: ShardRange, digest: Digest) -> ShardDigest:
        return cls(
            key_range.shard, key_range.start.hex(), key_range.end.hex(), digest.pairs, digest.value.hex()
        )


@dataclass
class GroupBackup:
    """The backup of one group: its state after entry `index`, and its log from there to the backup's time."""

    index: int
    term: int
    incarnation: str  # These 16 hexadecimal digits distinguish groups that had the same number.
    chunks: list[str] = field(default_factory=list)  # The chunks' digests, in key order.
    pairs: int = 0
    bytes: int = 0
    log: list[str] = field(default_factory=list)  # The digests of the chunks of log entries.
    last: int = 0  # The last entry at the backup's time.
    ranges: list[ShardDigest] = field(default_factory=list)  # The shards' digests, in key order.
    rest_pairs: int = 0  # The "rest" is the group's metadata: all but the shards' data.
    rest_digest: str = ""
    replicas: list[str] = field(default_factory=list)  # These replicas confirmed the counts and digests.
    clock_ms: int = 0  # The group's replicated time at the backup's time.
    digest_format: int = DigestFormat.PAIRS


@dataclass
class Manifest:
    """Describes one backup. The backup exists once its manifest is stored."""

    id: str
    cluster: str
    config_num: int
    time_ms: int  # The time that the backup shows, by the groups' clocks.
    shards: int = 0
    groups: dict[int, GroupBackup] = field(default_factory=dict)
    # The digest of the chunk with users, quotas, settings and the map, or empty if there is no such chunk.
    controllers: str = ""
    format: int = FORMAT
    # The total size of the backup's chunks in the store (`creation/chunk_writer.py`). It is 0 up to release
    # 0.9.
    stored_bytes: int = 0
    # These groups had left but still had shards, while one in `groups` already had their number.
    predecessors: list[tuple[int, GroupBackup]] = field(default_factory=list)

    def all_groups(self) -> list[tuple[int, GroupBackup]]:
        """The number and the backup of each group, including the predecessors."""
        return [*sorted(self.groups.items()), *self.predecessors]

    def find_group(self, gid: int, incarnation: str) -> GroupBackup | None:
        for number, group_backup in self.all_groups():
            if (number, group_backup.incarnation) == (gid, incarnation):
                return group_backup
        return None

    @property
    def size(self) -> int:
        """The bytes of keys and values, and of the groups' metadata."""
        return sum(group_backup.bytes for _, group_backup in self.all_groups())

    @property
    def key_count(self) -> int:
        """The number of user keys when the copy began. Backups of 0.1 recorded only the number of all pairs."""
        if self.format == FIRST_FORMAT:
            return sum(group_backup.pairs for _, group_backup in self.all_groups())
        return _count_keys([shard for _, group_backup in self.all_groups() for shard in group_backup.ranges])

    def digests(self) -> set[str]:
        """The digests of all chunks that this backup needs."""
        of_groups = {
            digest
            for _, group_backup in self.all_groups()
            for digest in (*group_backup.chunks, *group_backup.log)
        }
        return of_groups | ({self.controllers} if self.controllers else set())

    def encode(self) -> bytes:
        body = asdict(self)
        if not self.predecessors:
            del body["predecessors"]  # Older releases reject unknown keys.
        if self.format < FORMAT_WITH_ZSTD:
            for _, fields in (*body["groups"].items(), *body.get("predecessors", ())):
                del fields["digest_format"]
        # These keys go outside the body, where older releases ignore them.
        extra = {name: body.pop(name) for name in ("controllers", "stored_bytes")}
        # A reader gets the groups' numbers as strings, so the checksum must sort them as strings too.
        body["groups"] = {str(gid): fields for gid, fields in body["groups"].items()}
        outer = {"sha256": _checksum(body), "backup": body, **extra}
        return json.dumps(outer).encode()

    @classmethod
    def decode(cls, name: str, data: bytes) -> Manifest:
        """Parse and validate a manifest. Raises only Damaged, with `name` in the message."""
        try:
            outer = parse_json(data, MAX_MANIFEST_BYTES)
            body = outer["backup"]
            if not _has_checksum(body, outer["sha256"]):
                raise ValueError("the manifest does not match its checksum")
            version = body.pop("format")
            if version == FIRST_FORMAT:
                for group_backup in body["groups"].values():
                    group_backup |= {"incarnation": f"{0:016x}", "ranges": []}
            elif version not in range(FORMAT, FORMAT_WITH_ZSTD + 1):
                advice = f": {NEWER_COMMAND_ADVICE}" if version > FORMAT_WITH_ZSTD else ""
                raise Damaged(
                    f"{name} has format {version}, but this version of shardkv reads only formats {FORMAT} "
                    f"to {FORMAT_WITH_ZSTD}{advice}"
                )
            groups = {_parse_gid(gid): _parse_group(fields) for gid, fields in body.pop("groups").items()}
            predecessors = [
                (check_integer(gid), _parse_group(fields)) for gid, fields in body.pop("predecessors", [])
            ]
            checked = {name: MANIFEST_CHECKS[name](value) for name, value in body.items()}
            checked["stored_bytes"] = check_integer(outer.get("stored_bytes", 0))
            (controllers,) = check_digests([outer["controllers"]]) if outer.get("controllers") else [""]
            return cls(
                **checked, groups=groups, predecessors=predecessors, controllers=controllers, format=version
            )
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise Damaged(f"{name} is corrupt: {error}") from None


def _count_keys(shards: list[ShardDigest]) -> int:
    """The largest number of keys in any shards that do not overlap (weighted interval scheduling).

    Both groups of a migration have keys of its shard, and the target may have split or merged it since.
    """
    ordered = sorted(shards, key=lambda shard: shard.start)  # Hexadecimal keys sort like their bytes.
    starts = [shard.start for shard in ordered]
    best_from = [0] * (len(ordered) + 1)  # The result for the shards from each position on.
    for position, shard in reversed(list(enumerate(ordered))):
        following = bisect_left(starts, shard.end) if shard.end else len(ordered)
        best_from[position] = max(best_from[position + 1], shard.pairs + best_from[following])
    return best_from[0]


def _parse_gid(text: str) -> int:
    if not text.isdecimal() or len(text) > 10:
        raise ValueError(f"{text[:40]!r} is not a group's number")
    return int(text)


def _checksum(body: dict[str, Any]) -> str:
    return hashlib.sha256(json.dumps(body, sort_keys=True).encode()).hexdigest()


def _has_checksum(body: dict[str, Any], checksum: str) -> bool:
    if _checksum(body) == checksum:
        return True
    # Versions up to 0.9 sorted the groups by number for the checksum, so that group 2 came before group 10.
    by_number = {_parse_gid(gid): fields for gid, fields in body["groups"].items()}
    return _checksum(body | {"groups": by_number}) == checksum


def _check_time(value: Any) -> int:
    if check_integer(value) > MAX_TIME_MS:
        raise ValueError(f"{value} is not a time")
    return check_integer(value)


# Every field is checked, because anyone who can write to the store may have written it.
MANIFEST_CHECKS: dict[str, Callable[[Any], Any]] = {
    "id": check_text,
    "cluster": check_text,
    "config_num": check_integer,
    "time_ms": _check_time,
    "shards": check_integer,
}
GROUP_CHECKS: dict[str, Callable[[Any], Any]] = {
    "index": check_integer,
    "term": check_integer,
    "incarnation": lambda value: check_hex(value, 16),
    "chunks": check_digests,
    "pairs": check_integer,
    "bytes": check_integer,
    "log": check_digests,
    "last": check_integer,
    "rest_pairs": check_integer,
    "rest_digest": check_hex,
    "replicas": check_texts,
    "clock_ms": check_integer,
    "digest_format": lambda value: DigestFormat(check_integer(value)),
}
SHARD_CHECKS: dict[str, Callable[[Any], Any]] = {
    "shard": check_integer,
    "start": check_hex,
    "end": check_hex,
    "pairs": check_integer,
    "digest": check_hex,
}


def _parse_group(fields: dict[str, Any]) -> GroupBackup:
    ranges = [
        ShardDigest(**{name: SHARD_CHECKS[name](value) for name, value in shard.items()})
        for shard in fields.pop("ranges")
    ]
    return GroupBackup(**{name: GROUP_CHECKS[name](value) for name, value in fields.items()}, ranges=ranges)


def manifest_name(backup: str) -> str:
    return f"backups/{backup}.json"


# ---- Content-defined chunking
#
# Chunk boundaries depend only on the keys and sizes of the pairs. A chunk ends after a pair whose key has a
# small hash, relative to the pair's size. So a change of one pair changes only one chunk, every replica
# produces the same chunks for the same data, and chunks have about the same size however large the values are.
# The idea comes from LBFS (Muthitacharoen et al., SOSP 2001).


# The average size of a chunk, and the size at which it ends regardless of the hash.
TARGET_BYTES = 1 << 20
MAX_CHUNK_BYTES = 8 << 20
# The number of possible CRC-32 values.
HASH_SPACE = 1 << 32


class Chunker:
    """Divides pairs, which are added in key order, into chunks."""

    def __init__(self, target_bytes: int = TARGET_BYTES, max_bytes: int = MAX_CHUNK_BYTES) -> None:
        self._target, self._max = target_bytes, max_bytes
        self._runs: list[PairRun] = []  # The pairs of the next chunk. No run is empty.
        self._size = 0

    def add(self, pairs: Iterable[tuple[bytes, bytes]]) -> Iterator[bytes]:
        return self.add_packed(PackedPairs.of(list(pairs)))

    def add_packed(self, pairs: PackedPairs) -> Iterator[bytes]:  # Hot path: runs per pair.
        """Add pairs, and yield the chunks that they complete."""
        page = pairs.page
        start = 0  # The pairs before this position are in finished chunks.
        places = zip(pairs.offsets, pairs.key_lengths, pairs.sizes, strict=False)
        for end, (offset, key_length, size) in enumerate(places, 1):
            self._size += size
            key_hash = zlib.crc32(page[offset : offset + key_length])
            # The first test holds with the probability size / target, so chunks average the target size.
            if key_hash * self._target < size * HASH_SPACE or self._size >= self._max:
                self._runs.append(pairs.run(start, end))
                start = end
                yield self._finish_chunk()
        if start < len(pairs):
            self._runs.append(pairs.run(start, len(pairs)))

    def flush(self) -> Iterator[bytes]:
        if self._runs:
            yield self._finish_chunk()

    def _finish_chunk(self) -> bytes:
        chunk = join_runs(self._runs)
        self._runs, self._size = [], 0
        return chunk


def pairs_of(chunk: bytes) -> list[tuple[bytes, bytes]]:
    """Decode a chunk. Raises MalformedFrame."""
    return frames.unpack_page(chunk)[2]
