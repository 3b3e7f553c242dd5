"""An HTTP proxy on a thread of the test's process, with a clock that the test can stop and advance.

So the real time limits can be tested on both sides, without waiting, and however busy the machine is.
"""

import asyncio
import threading
import time
from contextlib import contextmanager

from shardkv_addons.http.proxy import HttpProxy

STEP_SECONDS = 0.1  # The clock advances in such steps, so that periodic timers run at their usual intervals.
ITERATIONS_PER_STEP = 10  # A timer's consequences may take several iterations of the event loop.


class SteppedLoop(asyncio.SelectorEventLoop):
    stopped_at = None
    offset = 0.0

    def time(self):
        return time.monotonic() + self.offset if self.stopped_at is None else self.stopped_at


class SteppedProxy:
    def __init__(self, controllers):
        self._controllers, self._loop = controllers, SteppedLoop()
        self._thread = threading.Thread(target=self._loop.run_forever)
        self._closing = None

    def __enter__(self):
        self._thread.start()
        self._run(self._open())
        return self

    def __exit__(self, *_):
        try:
            self.begin_close().result(60)
        finally:
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()

    def begin_close(self):
        """Do what SIGTERM does. Returns a future for the proxy's end."""
        if self._closing is None:
            self._closing = asyncio.run_coroutine_threadsafe(self.proxy.close(), self._loop)
        return self._closing

    @contextmanager
    def stopped_clock(self):
        """Do not wait for the cluster in this block, because the proxy's clerks cannot end a backoff."""
        self._run(self._stop_clock())
        try:
            yield
        finally:
            self._run(self._start_clock())

    def advance(self, seconds):
        """Advance the stopped clock, and run the timers that are due."""
        self._run(self._advance(seconds))

    def _run(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(60)

    async def _open(self):
        self.proxy = HttpProxy(self._controllers, 10.0)
        await self.proxy.open("127.0.0.1", 0)
        self.port = self.proxy.port

    async def _stop_clock(self):
        self._loop.stopped_at = self._loop.time()

    async def _start_clock(self):
        self._loop.offset = self._loop.time() - time.monotonic()
        self._loop.stopped_at = None

    async def _advance(self, seconds):
        for _ in range(round(seconds / STEP_SECONDS)):
            self._loop.stopped_at += STEP_SECONDS
            for _ in range(ITERATIONS_PER_STEP):
                await asyncio.sleep(0)
