"""Keeps the promise that a small reply to single-key reads shows one instant, even if its frame has paused.

A reply does not say whether its frame has paused. Clerks of every release assume that it has not, if the reply
is smaller than a slice (`client/core/transport/replies.py`). But on a slow disk, a slice also has a time limit.

So after each pause, a frame validates what it has read, like an optimistic transaction. If none of those keys
was written meanwhile, their results hold at the new instant too. Otherwise the reply must end, and the clerk
sends the other operations in a new frame. Ending it after every write would be simpler, but a long read in a
busy group would then lose its prefetched keys again and again.
"""

from collections.abc import Sequence

from shardkv.server.reads.budget import REPLY_BYTES, REPLY_PAIRS
from shardkv.server.reads.operations import FrameRead
from shardkv.server.reads.validation import LogAfter, writes_any
from shardkv.state.machine import ShardMachine
from shardkv.wire.kv.frames import GET, SLICE_BYTES, SLICE_PAIRS, TTL, Section
from shardkv.wire.kv.transactions import Body


class SliceInstant:
    """The instant at which a slice has read the state."""

    def __init__(self, machine: ShardMachine, log_after: LogAfter) -> None:
        self._machine = machine
        self._log_after = log_after
        self._index = machine.applied.index
        self._expired = machine.expiry.expired

    def must_end_reply(self, read: FrameRead, sections: Sequence[Section]) -> bool:
        """Whether a further slice could tear the reply. `sections` are all those of the frame."""
        if self._machine.applied.index == self._index or not _looks_like_one_slice(read, sections):
            return False
        entries = self._log_after(self._index)
        # The log does not say which keys have expired.
        if entries is None or self._machine.expiry.expired != self._expired:
            return True
        keys = [key for section in sections[: len(read.replies)] for key in section.keys]
        keys += read.unread[0].keys[: len(read.statuses)]
        return writes_any(entries, Body(tuple((key, None) for key in keys)))


def _looks_like_one_slice(read: FrameRead, sections: Sequence[Section]) -> bool:
    budget = read.budget
    if budget.is_reply_empty:
        return False  # No result can be outdated, and each frame must make progress.
    is_small = REPLY_PAIRS - budget.reply_pairs < SLICE_PAIRS and REPLY_BYTES - budget.reply_bytes < SLICE_BYTES
    return is_small and all(set(section.kinds) <= {GET, TTL} for section in sections)
