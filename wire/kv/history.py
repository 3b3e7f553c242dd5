"""The wire format of `kv.history`, which reads one page of a group's change log. This module is pure.

As in `watches.py`, a message is a list of numbers and a list of byte strings. Newer fields come at the end of
their list, where older releases ignore them.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from typing import NamedTuple

from shardkv.wire.kv.watches import Packer, Span, Unpacker

NOT_COVERED = (1 << 64) - 1  # As `covered_from_ms`, this means that the log covers no period.
LAST_ENTRY = (1 << 64) - 1  # The page after this entry has a summary instead of changes.


class HistoryRequest(NamedTuple):
    """A request for one page of the changes in a key range since a wall time."""

    span: Span
    since_ms: int
    config_num: int  # The group waits until it has learned this configuration, and so its retention rule.
    # The id of each group that the caller reads, once with its first join and once with its last.
    joins: Sequence[tuple[int, int]]
    after: int = 0  # The page has the entries after this one. It counts only together with `through`.
    through: int = 0  # The last entry to read, or 0 to let the group choose both.
    # The page omits the changes up to this version. None means that the caller, like those before 0.17, cannot
    # continue a page that ends inside an entry.
    after_version: int | None = None

    def pack(self) -> bytes:
        packer = Packer()
        packer.numbers += (self.since_ms, self.config_num, self.after, self.through, len(self.joins))
        for gid, config_num in self.joins:
            packer.numbers += (gid, config_num)
        if self.after_version is not None:
            packer.numbers.append(self.after_version)
        packer.strings += self.span
        return packer.packed()

    @classmethod
    def unpack(cls, data: bytes) -> HistoryRequest:
        """Raises MalformedFrame."""
        unpacker = Unpacker(data)
        since_ms, config_num, after, through, join_count = unpacker.numbers(5)
        numbers = unpacker.numbers(2 * join_count)
        joins = list(zip(numbers[::2], numbers[1::2], strict=True))
        start, end = unpacker.strings(2)
        after_version = None if unpacker.is_exhausted else unpacker.numbers(1)[0]
        return cls((start, end), since_ms, config_num, joins, after, through, after_version)


class PreviousTtl(IntEnum):
    """The lifetime of the value that a change has replaced. Rows store these numbers.

    A value that had N more milliseconds to live has the number `DUE + N`.
    """

    UNKNOWN = 0  # The row is from below level 7, or the same log entry has written the key before.
    NONE = 1  # The key was permanent or absent.
    LOCK = 2  # The key was a lock, a slot of a semaphore or a registration.
    DUE = 3  # The key's time was up.


class LoggedChange(NamedTuple):
    """One retained change of a key. Its value is None if the key was deleted."""

    version: int
    wall_ms: int
    key: bytes
    value: bytes | None
    previous: bytes  # See `watches.pack_previous`.
    previous_ttl: int = PreviousTtl.UNKNOWN


class HistoryPage(NamedTuple):
    """The reply to a `HistoryRequest`."""

    changes: Sequence[LoggedChange]  # Their versions ascend, also from page to page.
    upto: int  # The last entry that this page covers.
    through: int  # The last entry that the last page will cover.
    covered_from_ms: int  # The log has all changes of the requested keys from this wall time on.
    is_trimmed: bool = False  # Whether entries were trimmed between the previous page and this one.
    first_join: int = 0  # The configuration in which the group first joined. It is 0 if the server omits it.
    now_ms: int = 0  # The server's wall time. Version 0.8 omits it, and the changes' `previous_ttl`.
    summary: bytes = b""  # A packed `LogSummary`, in the page after `LAST_ENTRY`. Version 0.8 omits it.
    ends_inside_entry: bool = False  # Whether the page also has the first changes of the entry after `upto`.

    def pack(self) -> bytes:
        packer = Packer()
        packer.numbers += (self.upto, self.through, self.covered_from_ms, self.is_trimmed, len(self.changes))
        for version, wall_ms, key, value, previous, _ in self.changes:
            packer.numbers += (version, wall_ms, value is None)
            packer.strings += (key, value or b"", previous)
        # These fields were added later, so they follow all changes. That includes each change's `previous_ttl`.
        packer.numbers += (self.first_join, self.now_ms)
        packer.numbers += [change.previous_ttl for change in self.changes]
        packer.numbers.append(self.ends_inside_entry)
        packer.strings.append(self.summary)
        return packer.packed()

    @classmethod
    def unpack(cls, data: bytes) -> HistoryPage:
        """Raises MalformedFrame."""
        unpacker = Unpacker(data)
        upto, through, covered_from_ms, is_trimmed, count = unpacker.numbers(5)
        changes = []
        for _ in range(count):
            version, wall_ms, is_deleted = unpacker.numbers(3)
            key, value, previous = unpacker.strings(3)
            changes.append(LoggedChange(version, wall_ms, key, None if is_deleted else value, previous))
        # The message of an older server ends before any of the following fields.
        first_join = 0
        if not unpacker.is_exhausted:
            (first_join,) = unpacker.numbers(1)
        now_ms = 0
        if not unpacker.is_exhausted:
            (now_ms,) = unpacker.numbers(1)
            ttls = unpacker.numbers(count)
            changes = [change._replace(previous_ttl=ttl) for change, ttl in zip(changes, ttls, strict=True)]
        ends_inside_entry = not unpacker.is_exhausted and bool(unpacker.numbers(1)[0])
        summary = b""
        if unpacker.has_strings:
            (summary,) = unpacker.strings(1)
        return cls(
            changes=changes,
            upto=upto,
            through=through,
            covered_from_ms=covered_from_ms,
            is_trimmed=bool(is_trimmed),
            first_join=first_join,
            now_ms=now_ms,
            summary=summary,
            ends_inside_entry=ends_inside_entry,
        )
