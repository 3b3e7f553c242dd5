"""The wire format of `kv.history`, which reads one page of a group's change log. This module is pure."""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from typing import NamedTuple

from shardkv.wire.kv.watches import Packer, Span, Unpacker

NOT_COVERED = (1 << 64) - 1  # As `covered_from_ms`, this means that the log covers no period.
LAST_ENTRY = (1 << 64) - 1  # The page after this entry has a summary instead of changes.


class HistoryRequest(NamedTuple):
    span: Span
    since_ms: int
    config_num: int  # The group waits until it has learned this configuration, and so its retention rule.
    # The id of each group that the caller reads, once with its first join and once with its last.
    joins: Sequence[tuple[int, int]]
    after: int = 0  # The page has the entries after this one. It counts only together with `through`.
    through: int = 0  # The last entry to read, or 0 to let the group choose both.

    def pack(self) -> bytes:
        packer = Packer()
        packer.numbers += (self.since_ms, self.config_num, self.after, self.through, len(self.joins))
        packer.numbers += [number for join in self.joins for number in join]
        packer.strings += self.span
        return packer.packed()

    @classmethod
    def unpack(cls, data: bytes) -> HistoryRequest:
        """Raises MalformedFrame."""
        unpacker = Unpacker(data)
        since_ms, config_num, after, through, groups = unpacker.numbers(5)
        numbers = unpacker.numbers(2 * groups)
        joins = list(zip(numbers[::2], numbers[1::2], strict=True))
        return cls(unpacker.spans(1)[0], since_ms, config_num, joins, after, through)


class PreviousTtl(IntEnum):
    """The lifetime of the value that a change has replaced. Rows store these numbers.

    A value that had N more milliseconds to live has the number `DUE + N`.
    """

    UNKNOWN = 0  # The row is from below level 7, or the same log entry has written the key before.
    NONE = 1  # The key was permanent or absent.
    LOCK = 2  # The key was a lock, a slot of a semaphore or a registration.
    DUE = 3  # The key's time was up.


class LoggedChange(NamedTuple):
    version: int
    wall_ms: int
    key: bytes
    value: bytes | None
    previous: bytes  # See `watches.pack_previous`.
    previous_ttl: int = PreviousTtl.UNKNOWN


class HistoryPage(NamedTuple):
    changes: Sequence[LoggedChange]  # Their versions ascend, also from page to page.
    upto: int  # The last entry that this page covers.
    through: int  # The last entry that the last page will cover.
    covered_from_ms: int  # The log has all changes of the requested keys from this wall time on.
    is_trimmed: bool = False  # Whether entries were trimmed between the previous page and this one.
    first_join: int = 0  # The configuration in which the group first joined. It is 0 if the server omits it.
    now_ms: int = 0  # The server's wall time. Version 0.8 omits it, and the changes' `previous_ttl`.
    summary: bytes = b""  # A packed `LogSummary`, in the page after `LAST_ENTRY`. Version 0.8 omits it.

    def pack(self) -> bytes:
        packer = Packer()
        packer.numbers += (self.upto, self.through, self.covered_from_ms, self.is_trimmed, len(self.changes))
        for version, wall_ms, key, value, previous, _ in self.changes:
            packer.numbers += (version, wall_ms, value is None)
            packer.strings += (key, value or b"", previous)
        packer.numbers += (self.first_join, self.now_ms)
        packer.numbers += [change.previous_ttl for change in self.changes]
        packer.strings.append(self.summary)
        return packer.packed()

    @classmethod
    def unpack(cls, data: bytes) -> HistoryPage:
        """Raises MalformedFrame."""
        unpacker, changes = Unpacker(data), list[LoggedChange]()
        upto, through, covered_from_ms, is_trimmed, count = unpacker.numbers(5)
        for _ in range(count):
            (version, wall_ms, is_deleted), (key, value, previous) = unpacker.numbers(3), unpacker.strings(3)
            changes.append(LoggedChange(version, wall_ms, key, None if is_deleted else value, previous))
        first_join = 0 if unpacker.is_exhausted else unpacker.numbers(1)[0]
        now_ms = 0
        if not unpacker.is_exhausted:
            now_ms, *ttls = unpacker.numbers(1 + count)
            changes = [change._replace(previous_ttl=ttl) for change, ttl in zip(changes, ttls, strict=True)]
        summary = unpacker.strings(1)[0] if unpacker.has_strings else b""
        return cls(changes, upto, through, covered_from_ms, bool(is_trimmed), first_join, now_ms, summary)
