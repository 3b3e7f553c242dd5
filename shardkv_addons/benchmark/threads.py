"""The threads that call a blocking clerk: a pool that grows while some of its threads are stalled.

If one group stops replying, all threads of a fixed pool soon wait for that group, and the healthy groups seem
to have stopped too. But thousands of running threads compete for the GIL, which lowers the rate. So the pool
has extra threads only while operations are stalled.
"""

import threading
from collections import deque
from collections.abc import Callable
from math import inf

CHECK_SECONDS = 0.05  # The interval at which the stalled operations are counted.
# An operation is stalled once it has run for this long, and for this many times as long as the fastest recent
# one. The factor excludes an overload, in which all operations are slow and more threads would not help.
MIN_STALL_SECONDS = 0.2
STALL_FACTOR = 10
# Each stalled thread is replaced, and also gets a spare for the operations that have stalled too recently to
# count. This many spares suffice if about 2,000 operations stall in each second.
MAX_SPARE_THREADS = 500


class CallerThreads:
    """Threads that repeat `call_once` until it returns False. Up to `max_extra` are added during a stall."""

    def __init__(self, call_once: Callable[[], bool], max_extra: int, clock: Callable[[], float]) -> None:
        self._call_once, self._max_extra, self._clock = call_once, max_extra, clock
        self.failures: list[BaseException] = []
        # A thread appends those that it starts before it ends, so all have ended once this is empty.
        self._unjoined: deque[threading.Thread] = deque()
        self._resizing = threading.Lock()
        self._extra = 0  # How many threads there are beyond those of `add`.
        self._wanted_extra = 0
        self._has_plan_ended = False
        self._began_at: dict[int, float] = {}  # When each running operation began, by the id of its thread.
        self._min_seconds = inf  # The duration of the fastest operation that succeeded since the last check.
        self._stall_seconds = MIN_STALL_SECONDS

    def add(self) -> None:
        """Start one more thread."""
        thread = threading.Thread(target=self._run)
        thread.start()
        self._unjoined.append(thread)

    def run_timed(self, operation: Callable[[bytes], object], key: bytes) -> object:
        """Run an operation on the calling thread, so that the pool notices if it stalls."""
        # Hot path: runs per operation.
        thread = threading.get_ident()
        self._began_at[thread] = self._clock()
        try:
            result = operation(key)
        finally:
            began_at = self._began_at.pop(thread)
        self._min_seconds = min(self._min_seconds, self._clock() - began_at)
        return result

    def supervise(self, until: float) -> bool:
        """Adjust the number of threads until that time. Returns False as soon as all threads have ended."""
        while self._unjoined:
            remaining = until - self._clock()
            if remaining <= 0:
                return True
            self._unjoined[0].join(min(remaining, CHECK_SECONDS))
            if self._unjoined[0].is_alive():
                self._resize(until)
            else:
                self._unjoined.popleft()
        return False

    def _count_stalled(self) -> int:
        min_seconds, self._min_seconds = self._min_seconds, inf
        if min_seconds < inf:
            self._stall_seconds = max(MIN_STALL_SECONDS, STALL_FACTOR * min_seconds)
        stalled_before = self._clock() - self._stall_seconds
        return sum(began_at < stalled_before for began_at in self._began_at.copy().values())

    def _resize(self, until: float) -> None:
        """Start the missing threads, or as many as there is time for. Surplus threads end by themselves."""
        stalled = self._count_stalled()
        self._wanted_extra = min(self._max_extra, stalled + min(stalled, MAX_SPARE_THREADS))
        while self._extra < self._wanted_extra and not self._has_plan_ended and self._clock() < until:
            try:
                self.add()
            except RuntimeError:  # The operating system allows no more threads.
                self._max_extra = self._extra
                return
            with self._resizing:
                self._extra += 1

    def _try_retire(self) -> bool:  # Hot path: runs per operation.
        """Return whether the calling thread is surplus, in which case it no longer counts and must end."""
        if self._extra <= self._wanted_extra:
            return False
        with self._resizing:
            is_surplus = self._extra > self._wanted_extra
            if is_surplus:
                self._extra -= 1
        return is_surplus

    def _run(self) -> None:
        try:
            while self._call_once():
                if self._try_retire():
                    return
            self._has_plan_ended = True
        except BaseException as error:
            self.failures.append(error)
