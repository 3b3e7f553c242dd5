"""The wire format of `kv.history`, which reads one page of a group's change log. This module is pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from shardkv.wire.kv.watches import Packer, Span, Unpacker

NOT_COVERED = (1 << 64) - 1  # As `covered_from_ms`, this means that the log covers no period.


class HistoryRequest(NamedTuple):
    span: Span
    since_ms: int
    config_num: int  # The group waits until it has learned this configuration, and so its retention rule.
    # The id of each group that the caller reads, once with its first join and once with its last.
    joins: Sequence[tuple[int, int]]
    after: int = 0  # The page has the entries after this one. It is 0 for the first page.
    through: int = 0  # The last entry to read, as reported by the first page.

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


class LoggedChange(NamedTuple):
    version: int
    wall_ms: int
    key: bytes
    value: bytes | None
    previous: bytes  # See `watches.pack_previous`.


class HistoryPage(NamedTuple):
    changes: Sequence[LoggedChange]  # Their versions ascend, also from page to page.
    upto: int  # The last entry that this page covers.
    through: int  # The last entry that the last page will cover.
    covered_from_ms: int  # The log has all changes of the requested keys from this wall time on.
    is_trimmed: bool = False  # Whether entries were trimmed between the previous page and this one.
    first_join: int = 0  # The configuration in which the group first joined. It is 0 if the server omits it.

    def pack(self) -> bytes:
        packer = Packer()
        packer.numbers += (self.upto, self.through, self.covered_from_ms, self.is_trimmed, len(self.changes))
        for version, wall_ms, key, value, previous in self.changes:
            packer.numbers += (version, wall_ms, value is None)
            packer.strings += (key, value or b"", previous)
        packer.numbers.append(self.first_join)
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
        return cls(changes, upto, through, covered_from_ms, bool(is_trimmed), first_join)
