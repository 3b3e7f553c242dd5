"""Large write frames in flight, which may take minutes to commit over narrow links.

Each write of a frame (`wire/kv/frames.py`) has a session and a sequence number, by which its shard recognizes a
retry. A transaction over several shards has one *part* for each, which is such a write. *Recovery* resolves a
transaction whose clerk seems to be dead.

Single flight: a clerk resends a frame if its connection breaks. Its session would discard the second copy, but
only after that has crossed the links too. So a resent frame waits for the result of the first copy instead.
Equal sections mean the same operations under the same sequence numbers, so that result is the right one.

A large transaction arrives in several such frames. While they make progress, its clerk is alive, and recovery
must not abort it, in this group or from another (`transaction_recovery.py`). All transactions of a clerk share
one session, so only the numbers of the parts tell that a frame belongs to a later transaction.
"""

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Any

from shardkv.wire.kv.frames import FRAME, NO_SESSION, SECTION, SEQ_BYTES
from shardkv.wire.kv.transactions import MAX_PARTS
from shardkv.wire.util.shield import shielded

MIN_BYTES_PER_SECOND = 125_000  # A clerk's link is assumed to carry at least 1 Mbit/s.
LARGE_FRAME_BYTES = 64 << 10  # A smaller frame crosses such a link in half a second.
# After a frame has ended, the clerk has this multiple of its duration, from its issue time on, to deliver the
# next one, which may be larger, or be rejected as busy once. So a frame that took 10 s to upload and commit
# keeps its transaction active for another 30 s.
GRACE_FACTOR = 3.0


def first_write_of(frame: bytes) -> tuple[bytes, int]:
    """Return the session and the sequence number of a well-formed frame's first write."""
    _, session, _, count, _ = SECTION.unpack_from(frame, FRAME.size)
    offset = FRAME.size + SECTION.size + count  # The sequence numbers follow one byte for each kind.
    return session, int.from_bytes(frame[offset : offset + SEQ_BYTES], "little")


@dataclass(slots=True, eq=False)
class _Write:
    """A large frame in flight."""

    frame: bytes
    first_seq: int
    task: asyncio.Task[bytes]  # It commits the frame, and outlives the connection that has brought it.
    began_at: float  # When the clerk began to send it, as estimated on the event loop's clock.

    def has_sections_of(self, frame: bytes) -> bool:
        """Whether the frame is a copy of this one. Their headers may differ, and comparing copies no bytes."""
        sections = memoryview(self.frame)[FRAME.size :]
        return len(frame) == len(self.frame) and frame.endswith(sections)


class LargeWrites:
    """Tracks a leader's large write frames by the session of their first section."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._in_flight: dict[bytes, list[_Write]] = {}
        # For each frame that has ended, until when its successor may be on its way. See `first_write_of`.
        self._active_until: dict[tuple[bytes, int], float] = {}

    async def write(self, frame: bytes, age: float, commit: Callable[[], Coroutine[Any, Any, bytes]]) -> bytes:
        """Return the result of `commit`, or that of an equal frame in flight.

        The frame must be well-formed. `age` is the time since it was issued, in seconds.
        """
        session, seq = first_write_of(frame)
        if session == NO_SESSION:
            return await commit()  # Such a write is never resent, so an equal frame is another write.
        writes = self._in_flight.setdefault(session, [])
        for earlier in writes:
            if earlier.has_sections_of(frame):
                return await shielded(earlier.task)
        # The age comes from the clerk's issue time, so it counts only as far as a slow link explains it.
        max_upload_seconds = len(frame) / MIN_BYTES_PER_SECOND
        upload_seconds = min(max(0.0, age), max_upload_seconds)
        task = self._loop.create_task(commit())
        write = _Write(frame, seq, task, began_at=self._loop.time() - upload_seconds)
        writes.append(write)
        task.add_done_callback(partial(self._on_done, session, write))
        return await shielded(task)

    def _on_done(self, session: bytes, write: _Write, _: object) -> None:
        self._in_flight[session].remove(write)
        if not self._in_flight[session]:
            del self._in_flight[session]
        now = self._loop.time()
        key = (session, write.first_seq)
        grace_seconds = GRACE_FACTOR * (now - write.began_at)
        until = max(now + grace_seconds, self._active_until.get(key, -inf))
        # Nothing else removes the times that have passed.
        self._active_until = {other: at for other, at in self._active_until.items() if at > now}
        self._active_until[key] = until

    def is_active(self, session: bytes, number: int) -> bool:
        """Return whether the transaction with this part may have a large frame in flight or on its way."""
        # The parts of a transaction have consecutive numbers, so a frame from here on belongs to a later one.
        later_seq = number + MAX_PARTS
        if any(write.first_seq < later_seq for write in self._in_flight.get(session, ())):
            return True
        now = self._loop.time()
        return any(
            other_session == session and first_seq < later_seq and now < until
            for (other_session, first_seq), until in self._active_until.items()
        )
