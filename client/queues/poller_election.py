"""The Leader/Followers pattern for idle workers, which avoids a thundering herd: they elect one *poller*.

Idle workers wait in a *line*: the ticket queue of a lock that nobody ever acquires
(`shardkv/server/contention/lock_queues.py`). It lives in the memory of the group's leader, so it costs no
writes. The worker that has the lock's turn is the poller, and watches for jobs (`search.py`). It leaves when it
has taken some, and the next one looks for more. So jobs go round the idle workers, and a burst wakes one after
the other.

A worker watches until it learns that another one is ahead of it. So a lone worker never waits for the line, and
neither does one whose servers cannot serve the line.

The leader drops a worker that does not confirm its turn for a second, so a dead or paused one delays jobs by
that long. Safety never depends on the line: any worker may take a job at any time.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from shardkv.client.coordination.lock_queue import OPTIONS as LOCK_QUEUES
from shardkv.client.coordination.lock_queue import Place, QueueClient
from shardkv.client.errors import ShardKVError
from shardkv.client.queues.options import SEARCH
from shardkv.wire.kv.lock_queue import Action, Outcome
from shardkv.wire.util.tasks import cancel


class PollerElection:
    """One worker's part in the election. It runs on the core's event loop."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, client: QueueClient, key: bytes, on_change: Callable[[], None]
    ) -> None:
        """`key` names the line. `on_change` is called whenever `is_standing_by` has changed."""
        self._loop, self._client, self._key, self._on_change = loop, client, key, on_change
        self.is_standing_by = False  # Whether this worker leaves the watching to another one.
        self._in_line: asyncio.Task[None] | None = None
        self._has_rivals = False  # Whether another worker has been ahead of this one since it joined.
        self._callers = 0
        self._absence_timer: asyncio.TimerHandle | None = None

    @contextmanager
    def attending(self) -> Iterator[None]:
        """Enclose a call that wants jobs. Soon after the last one, the worker counts as busy, and leaves."""
        cancel(self._absence_timer)
        self._callers += 1
        try:
            yield
        finally:
            self._callers -= 1
            if not self._callers and self._in_line is not None and not self._loop.is_closed():
                self._absence_timer = self._loop.call_later(SEARCH.absence_seconds, self.leave)

    def join(self) -> None:
        """Go to the end of the line, unless this worker is in it."""
        if self._in_line is None:
            self._has_rivals = False
            self._in_line = self._loop.create_task(self._stay_in_line())
            self._in_line.add_done_callback(self._on_out_of_line)

    def _on_out_of_line(self, task: asyncio.Task[None]) -> None:
        """If the program has cancelled the task, watch for jobs, and let the next wait join the line again."""
        if task is self._in_line and task.cancelled():
            self._in_line = None
            self._set_standing_by(False)

    def leave(self) -> None:
        """Give up the place or the turn. A lone worker goes on watching, because it will be first again."""
        cancel(self._in_line)
        self._in_line = None
        if self._has_rivals:
            self._set_standing_by(True)

    async def _stay_in_line(self) -> None:
        place = Place(self._client, self._key, 0, self._key)
        try:
            await self._campaign(place, grace_seconds=0.0)
            while not self._client.is_closed:
                await asyncio.sleep(SEARCH.confirm_poller_seconds)
                # A new leader gives no turns at first. The grace keeps this worker watching meanwhile.
                await self._campaign(place, grace_seconds=LOCK_QUEUES.poll_seconds)
        finally:
            place.leave()

    async def _campaign(self, place: Place, grace_seconds: float) -> None:
        """Get or confirm the turn, and stand by if that takes longer than `grace_seconds`."""
        try:
            reply = await place.request(Action.WAIT, SEARCH.line_timeout_seconds, grace_seconds)
            if reply.outcome is Outcome.WAITING:
                self._has_rivals = True
                self._set_standing_by(True)
                await place.wait(SEARCH.line_timeout_seconds)
        except ShardKVError:
            pass  # Without a line, every worker watches. If the error affects jobs too, a scan raises it.
        self._set_standing_by(False)

    def _set_standing_by(self, is_standing_by: bool) -> None:
        if is_standing_by != self.is_standing_by:
            self.is_standing_by = is_standing_by
            self._on_change()
