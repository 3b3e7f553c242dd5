"""Large write frames in flight, which may take minutes to commit over narrow links.

Single flight: a clerk resends a frame if its connection breaks. Its session would discard the second copy, but
only after that has crossed the links too. So a resent frame waits for the result of the first copy instead.
Equal sections mean the same operations under the same sequence numbers, so that result is the right one.

A large transaction arrives in several such frames. While they make progress, its clerk is alive, and recovery
must not abort it, in this group or from another (`transaction_recovery.py`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Any

from shardkv.wire.kv.frames import FRAME, SECTION
from shardkv.wire.util.shield import shielded

MIN_BYTES_PER_SECOND = 125_000  # A clerk's link is assumed to carry at least 1 Mbit/s.
LARGE_FRAME_BYTES = 64 << 10  # A smaller frame crosses such a link in half a second.
# After a frame has ended, the clerk has this multiple of its duration, from its issue time on, to deliver the
# next one, which may be larger, or be rejected as busy once.
GRACE_FACTOR = 3.0


def session_of(frame: bytes) -> bytes:
    """Return the session of a frame's first section, or b"" if it has none."""
    return SECTION.unpack_from(frame, FRAME.size)[1] if len(frame) >= FRAME.size + SECTION.size else b""


@dataclass(slots=True, eq=False)
class _Write:
    frame: bytes
    task: asyncio.Task[bytes]
    began_at: float


class LargeWrites:
    """Tracks a leader's large write frames by the session of their first section."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._in_flight: dict[bytes, list[_Write]] = {}
        self._active_until: dict[bytes, float] = {}

    async def write(self, frame: bytes, age: float, commit: Callable[[], Coroutine[Any, Any, bytes]]) -> bytes:
        """Return the result of `commit`, or that of an equal frame in flight.

        The frame must be well-formed. `age` is the time since it was issued, in seconds.
        """
        session = session_of(frame)
        writes = self._in_flight.setdefault(session, [])
        for write in writes:
            if len(write.frame) == len(frame) and frame.endswith(memoryview(write.frame)[FRAME.size :]):
                break
        else:
            upload_seconds = min(max(0.0, age), len(frame) / MIN_BYTES_PER_SECOND)
            write = _Write(frame, self._loop.create_task(commit()), self._loop.time() - upload_seconds)
            writes.append(write)
            write.task.add_done_callback(partial(self._on_done, session, write))
        return await shielded(write.task)

    def _on_done(self, session: bytes, write: _Write, _: object) -> None:
        self._in_flight[session].remove(write)
        if not self._in_flight[session]:
            del self._in_flight[session]
        now = self._loop.time()
        until = max(now + GRACE_FACTOR * (now - write.began_at), self._active_until.get(session, -inf))
        self._active_until = {other: at for other, at in self._active_until.items() if at > now}
        self._active_until[session] = until

    def is_active(self, session: bytes) -> bool:
        """Return whether a large frame of this session is in flight, or the next one may be on its way."""
        return session in self._in_flight or self._loop.time() < self._active_until.get(session, -inf)
