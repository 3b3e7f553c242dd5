"""The wire format of a Raft group's summary of its change log. This module is pure.

`server/history.py` builds it. From these summaries, a client chooses the logs that `history` reads
(`client/change_history/survey.py`). An *entry* is a Raft log index, and a *configuration* is the number of a
version of the shard map. The *period* lasts from the request's `since_ms` until now.
"""

from collections.abc import Sequence
from typing import NamedTuple

from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.kv.watches import Packer, Span, Unpacker


class Arrival(NamedTuple):
    """A range that has migrated to the group, or is about to. Its earlier changes are in the source's log."""

    span: Span
    # The id of the group that had the range. It is 0 if the earlier changes are lost: after a restore, a
    # recovery or the loss of a shard. Then `joined` and `epoch` are 0 too.
    source: int
    joined: int  # The configuration in which the source joined.
    epoch: int  # The configuration in which the migration began.
    entry: int  # The entry that completed it, or 0 if it is not complete.
    wall_ms: int  # The wall time of that entry, or 0 if there is none.


class LogSummary(NamedTuple):
    """What a group knows about the requested keys and period, apart from their changes."""

    served: KeyRanges  # The requested keys that the group serves.
    arrivals: Sequence[Arrival]  # Those that overlap the requested keys. Complete ones are in log order.
    after: int  # The changes of the period come after this entry.
    through: int  # The last applied entry.
    trimmed_ms: int  # The log drops its oldest changes and arrivals, but none from this wall time on.
    tail: tuple[int, int]  # The log's size and the time of its last change, which show whether it has grown.
    has_prepared: bool  # Whether an unresolved transaction writes one of the served keys.

    def pack(self) -> bytes:
        packer = Packer()
        packer.numbers += (self.after, self.through, self.trimmed_ms, *self.tail, self.has_prepared)
        packer.strings.append(self.served.pack())
        packer.numbers.append(len(self.arrivals))
        for each in self.arrivals:
            packer.numbers += (each.source, each.joined, each.epoch, each.entry, each.wall_ms)
            packer.strings += each.span
        return packer.packed()

    @classmethod
    def unpack(cls, data: bytes) -> LogSummary:
        """Raises MalformedFrame."""
        unpacker = Unpacker(data)
        after, through, trimmed_ms, size_bytes, newest_ms, has_prepared, count = unpacker.numbers(7)
        (packed_ranges,) = unpacker.strings(1)
        served = KeyRanges.unpack(packed_ranges)
        arrivals = []
        for span in unpacker.spans(count):
            source, joined, epoch, entry, wall_ms = unpacker.numbers(5)
            arrivals.append(Arrival(span, source, joined, epoch, entry, wall_ms))
        tail = (size_bytes, newest_ms)
        return cls(
            served=served,
            arrivals=arrivals,
            after=after,
            through=through,
            trimmed_ms=trimmed_ms,
            tail=tail,
            has_prepared=bool(has_prepared),
        )
