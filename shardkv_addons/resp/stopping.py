"""Graceful shutdown: when a connection of a stopping proxy may send its replies, and when it may close.

A connection must not close between a write and its reply, or in the middle of a pipeline, because its client
would send everything again. RESP does not mark the end of a pipeline, but a client that waits for a reply sends
nothing. So the connection holds its replies back until the client is quiet, and closes together with them.
"""

import asyncio
from collections.abc import Collection, Sequence
from enum import IntEnum
from typing import Protocol

# A client that has sent nothing for this long has ended its pipeline. That leaves time for one retransmission.
QUIET_SECONDS = 0.25
# A client that many callers share may never be quiet, so replies are held back only up to this age and size.
MAX_HOLD_SECONDS, MAX_HELD_BYTES = 2 * QUIET_SECONDS, 64 << 10
POLL_SECONDS = 0.02
INTERRUPTED = "the proxy has stopped before the cluster replied"
STOPPING = "UNAVAILABLE nothing was done: the proxy is stopping"


class Stage(IntEnum):
    """The stages of a planned stop, in order."""

    SERVING = 0
    DRAINING = 1  # Commands run normally, but their replies are held back.
    REJECTING = 2  # No command begins. Those that wait get errors once the client is quiet.
    INTERRUPTING = 3  # The commands in flight get the error that their outcome is unknown.


# The seconds after which each stage ends. Supervisors kill the process after ten.
STAGE_ENDS = ((Stage.DRAINING, 6.0), (Stage.REJECTING, 7.5), (Stage.INTERRUPTING, 8.0))


class Stoppable(Protocol):
    """What a stop needs of `connection.py::Connection`."""

    @property
    def is_open(self) -> bool: ...

    def stop(self, stage: Stage) -> None: ...


class ReplyHold:
    """Decides which replies a draining connection may send before its client is quiet."""

    def __init__(self, now: float) -> None:
        self._released_at = now

    def count_releasable(self, replies: Sequence[bytes], now: float) -> int:
        """How many of the first replies may be sent. The client always keeps waiting for the last."""
        if now - self._released_at < MAX_HOLD_SECONDS and sum(map(len, replies)) < MAX_HELD_BYTES:
            return 0
        self._released_at = now
        return len(replies) - 1


async def drain(connections: Collection[Stoppable]) -> None:
    """Take the connections through the stages, until all have closed. The collection may change meanwhile."""
    loop = asyncio.get_running_loop()
    began_at = loop.time()
    for stage, seconds in STAGE_ENDS:
        while loop.time() - began_at < seconds:
            remaining = [each for each in connections if each.is_open]
            if not remaining:
                return
            for connection in remaining:
                connection.stop(stage)
            await asyncio.sleep(POLL_SECONDS)
