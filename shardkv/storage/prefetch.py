"""Prefetching: threads load cold keys into the block cache, so that the event loop does not wait for the disk.

A key is *cold* if reading it would miss RocksDB's block cache. `Prefetcher` decides when to load such keys, and
`RocksBlockCache` runs the threads. `state/read_sets.py` predicts which keys an operation will read.

A prefetch returns no values, and so changes no result. Its caller waits for it, then checks that its group
still serves the keys and that no transaction has locked them, and reads as usual. If the prefetch was
incomplete or has failed, that read is merely slow, and it is the one that reports a fault.

A key that misses the block cache is usually in the operating system's page cache, and then a thread costs more
than the read. Only a clock can tell the two apart. So the prefetcher is in one of three modes:

    idle        Callers read directly. They report slow reads, and take a sample before a long run of reads.
    on trial    A read was slow, but the process may only have lost the processor. The next keys are timed.
    offloading  Two of those were slow too, so all cache misses go to the threads. Later, another trial follows.

The mode is not stored. It is idle unless `is_active`, offloading until `_offload_until`, and else on trial.
"""

import asyncio
import heapq
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from math import ceil, inf
from queue import SimpleQueue
from time import perf_counter
from typing import Any, Protocol

# A read counts as slow if it takes this much longer than its keys and bytes would take from the page cache.
SLOW_READ_SECONDS = 200e-6
SECONDS_PER_KEY, SECONDS_PER_BYTE = 20e-6, 2e-9
# A trial lasts for this many keys, and a sample times one key out of this many. When the data turns cold, the
# event loop therefore waits for roughly this number of disk reads at most, before the threads take over.
TRIAL_KEYS = 64
# Offloading lasts for this many times a slow read, so that trials take 1% of the event loop's time. For
# example, a trial that ends after two reads of 5 ms is followed by 1 s of offloading.
OFFLOAD_FACTOR = 200
GOLDEN_RATIO = (1 + 5**0.5) / 2  # The fractions of its multiples are spread evenly, and have no period.

THREADS = 32  # This many reads of one database may wait for the disk at once.
# A thread takes up to this many keys at a time, because each call has to win back the GIL. After a value of
# over `LARGE_VALUE_BYTES` it takes one, to bound memory.
MAX_KEYS_PER_READ = 4
LARGE_VALUE_BYTES = 16 << 10
# A request lets later ones pass for this long per key. So short ones go first, and long ones do not starve.
YIELD_SECONDS_PER_KEY = 0.001
# The interval of the check for a hanging disk. If no read has ended between two checks, which is one to two
# intervals after the hang began, clients' reads stop waiting for their prefetch. They then hang the replica, so
# that another one takes over. Committed entries keep waiting, which `raft/protocol/pace.py` notices.
HANG_SECONDS = 2.0


class BlockCache(Protocol):
    """What a prefetcher needs of a database. No method raises, and none changes the database's contents."""

    def cached_bytes(self, key: bytes) -> int | None:
        """The size of the key's value (0 if it is absent), or None if a read would miss the cache."""

    def load_now(self, key: bytes) -> int:
        """Read a key on this thread, and return the size of its value."""

    def load(self, keys: Sequence[bytes], max_bytes: float, is_urgent: bool) -> asyncio.Future[None]:
        """Read the first keys, up to about `max_bytes`, in the background. Cancel the future to give up."""


class Prefetcher:
    """Decides which keys of one database are worth loading in the background. Use it on the event loop."""

    def __init__(self, cache: BlockCache | None = None, clock: Callable[[], float] = perf_counter) -> None:
        """Without `cache`, all data is in memory, and the prefetcher stays idle. `clock` counts seconds."""
        self._cache = cache
        self.clock = clock
        self.is_active = False  # While it is idle, callers need not even list their keys.
        self._trial_keys = 0  # The number of keys until the trial ends.
        self._trial_seconds = 0.0  # The time of the trial's first slow read, or 0.
        self._offload_until = -inf  # It is offloading until this time, and then on trial again.
        self._skipped_samples = 0  # This many of the next samples are not taken.

    def observe(self, seconds: float, values: Sequence[bytes | None]) -> None:
        """Report how long the read of these values took. Reads below `SLOW_READ_SECONDS` need no report."""
        if not self.is_active and _is_slow(seconds, len(values), _size_of(values)):
            self._begin_trial()

    def sample(self, keys: Iterable[bytes]) -> None:
        """Time some keys of a long run of reads that cannot be interrupted. A slow one begins a trial."""
        if self._skipped_samples:
            self._skipped_samples -= 1
            return
        if self._cache is None:
            return
        for key in keys:
            slow_seconds, size = self._time_read(key)
            if slow_seconds:
                self._begin_trial()
            # It is costly to read a large value twice.
            self._skipped_samples = size // LARGE_VALUE_BYTES
            if slow_seconds or self._skipped_samples:
                return

    def cold_keys(self, keys: Sequence[bytes], max_bytes: float = inf) -> list[bytes]:
        """The keys to `load` before the first `max_bytes` of these are read. Empty if reads are fast."""
        if self.is_active and self.clock() >= self._offload_until:
            self._continue_trial(keys)
        if self._cache is None or self.clock() >= self._offload_until:  # The trial may have begun offloading.
            return []
        cold = []
        cached_bytes = self._cache.cached_bytes
        for key in dict.fromkeys(keys):
            size = cached_bytes(key)
            if size is None:
                cold.append(key)
                continue
            max_bytes -= size
            if max_bytes < 0:
                break
        return cold

    def load(
        self, keys: Sequence[bytes], max_bytes: float = inf, is_urgent: bool = False
    ) -> asyncio.Future[None] | None:
        """Begin to load keys from `cold_keys`. Returns a future that never fails, or None if there is no work.

        The caller cancels the future if it gives up. An urgent request is one for committed entries. It lets
        no later one pass, and lasts for as long as the disk hangs.
        """
        return self._cache.load(keys, max_bytes, is_urgent) if keys and self._cache is not None else None

    async def prefetch(self, keys: Sequence[bytes], max_bytes: float) -> None:
        """Wait until the first `max_bytes` of these keys can be read quickly. If they can now, do not yield."""
        loading = self.load(self.cold_keys(keys, max_bytes), max_bytes)
        if loading is not None:
            await loading

    def _begin_trial(self) -> None:
        self.is_active = self._cache is not None
        self._trial_keys = TRIAL_KEYS
        self._trial_seconds = 0.0

    def _continue_trial(self, keys: Sequence[bytes]) -> None:
        """Time some of these keys. A second slow read begins offloading, and many fast ones end the trial.

        `_trial_keys` is reduced in two places. The loop subtracts an extra amount for each large value, so that
        it stops after a few of them. Afterwards, every key of the call counts once, whether timed or not.
        """
        for key in _spread_sample(keys):
            slow_seconds, size = self._time_read(key)
            if slow_seconds and self._trial_seconds:
                self._offload_until = self.clock() + OFFLOAD_FACTOR * min(slow_seconds, self._trial_seconds)
                self._begin_trial()  # This trial runs when the offloading has ended.
                return
            self._trial_seconds = self._trial_seconds or slow_seconds
            self._trial_keys -= size // LARGE_VALUE_BYTES  # A large value counts as several keys.
            # After a slow read, the call's next key is timed even beyond the limit: it may be the second one.
            if self._trial_keys <= 0 and not slow_seconds:
                break
        self._trial_keys -= len(keys) or 1  # Calls without keys must end the trial too.
        self.is_active = self._trial_keys > 0

    def _time_read(self, key: bytes) -> tuple[float, int]:
        """Read a key. Returns the time if the read was slow or else 0, and the size of the value."""
        assert self._cache is not None
        began = self.clock()
        size = self._cache.load_now(key)
        seconds = self.clock() - began
        slow_seconds = seconds if _is_slow(seconds, 1, size) else 0.0
        return slow_seconds, size


def _spread_sample(keys: Sequence[bytes]) -> Sequence[bytes]:
    """At most `TRIAL_KEYS` keys. A fixed stride could pick only one kind of key, since kinds alternate."""
    if len(keys) <= TRIAL_KEYS:
        return keys
    fractions = (number * GOLDEN_RATIO % 1 for number in range(TRIAL_KEYS))
    return [keys[int(fraction * len(keys))] for fraction in fractions]


def _size_of(values: Iterable[bytes | None]) -> int:
    return sum(map(len, filter(None, values)))


def _is_slow(seconds: float, keys: int, size: int) -> bool:
    return seconds > SLOW_READ_SECONDS + keys * SECONDS_PER_KEY + size * SECONDS_PER_BYTE


# ---- RocksDB's block cache


@dataclass(slots=True)
class _Request:
    """One call of `load`."""

    keys: Sequence[bytes]
    bytes_left: float  # Once this is negative, the remaining keys are skipped.
    done: asyncio.Future[None]
    taken: int = 0  # Threads have taken this many of the keys.
    reading: int = 0  # This many threads are reading them.


class RocksBlockCache:
    """The `BlockCache` of one RocksDB database. Close it before the database.

    Of rocksdict's reads, only a get with a list of keys releases the GIL. The threads start when they are first
    needed, and take their work from a shared queue, so they go on while the event loop is busy.

    A *worker* is a thread that has been woken. `_reading <= _workers <= THREADS` always holds. A request leaves
    the queue when all its keys are taken, and is done when the last of their reads has ended.
    """

    def __init__(self, database: Any) -> None:
        self._database = database
        # An executor would cost about as much for each wake-up as the read itself.
        self._threads: list[threading.Thread] = []
        self._wake_ups: SimpleQueue[bool] = SimpleQueue()  # False ends a thread.
        self._unfinished: set[asyncio.Future[None]] = set()  # The requests that are released if the disk hangs.
        self._hang_timer: asyncio.TimerHandle | None = None
        self._lock = threading.Lock()  # It guards the requests, and the attributes below.
        self._queue: list[tuple[float, int, _Request]] = []  # A heap, by the time until which each yields.
        self._requests = 0  # The requests so far. Their numbers break ties in the heap.
        self._reads = 0  # The finished reads so far. If this stands still, the disk hangs.
        self._queued_keys = 0  # The keys in the queue that no thread has taken.
        self._workers = 0  # The threads that were woken, and have not found the queue empty yet.
        self._reading = 0  # The workers that are in a read.
        self._max_keys_per_read = 1  # It depends on the size of the last values.
        self._is_closed = False

    def cached_bytes(self, key: bytes) -> int | None:  # Hot path: runs per key while the disk is slow.
        try:
            may_exist, value = self._database.key_may_exist(key, True)
        except Exception:
            return 0
        if value is not None:
            return len(value)
        return None if may_exist else 0  # RocksDB says "may exist" if it would have to read the disk to know.

    def load_now(self, key: bytes) -> int:
        try:
            return len(self._database.get(key) or b"")
        except Exception:
            return 0

    def load(self, keys: Sequence[bytes], max_bytes: float, is_urgent: bool) -> asyncio.Future[None]:
        loop = asyncio.get_running_loop()
        request = _Request(keys, max_bytes, loop.create_future())
        if self._is_closed:
            request.done.set_result(None)
            return request.done
        due = loop.time() + (0 if is_urgent else YIELD_SECONDS_PER_KEY * len(keys))
        with self._lock:
            self._requests += 1
            self._queued_keys += len(keys)
            heapq.heappush(self._queue, (due, self._requests, request))
            added = min(len(keys), THREADS - self._workers)
            self._workers += added
        if not is_urgent:
            self._unfinished.add(request.done)
            request.done.add_done_callback(self._unfinished.discard)
            if self._hang_timer is None:
                self._watch_for_hang(None)
        with suppress(RuntimeError):  # The system has no more threads, so the present ones do the work.
            while len(self._threads) < self._workers:
                thread = threading.Thread(target=self._run, name="prefetch", daemon=True)
                thread.start()
                self._threads.append(thread)
        for _ in range(added):
            self._wake_ups.put(True)
        if not self._threads:
            _resolve(request.done)
        return request.done

    def close(self) -> None:
        """Release the callers, and wait for the reads in progress. Once `load` is no longer called, any thread
        may call this.
        """
        self._is_closed = True
        for _ in self._threads:
            self._wake_ups.put(False)
        for thread in self._threads:
            thread.join()

    def _run(self) -> None:
        while self._wake_ups.get():
            self._work()

    def _watch_for_hang(self, reads_before: int | None) -> None:
        """Release the waiting requests if no read has ended since the last check. The first check gets None."""
        self._hang_timer = None
        if self._reads == reads_before:
            for done in list(self._unfinished):
                _resolve(done)
        elif self._unfinished:
            loop = asyncio.get_running_loop()
            self._hang_timer = loop.call_later(HANG_SECONDS, self._watch_for_hang, self._reads)

    def _work(self) -> None:
        """Read keys until the queue is empty. This runs on a thread."""
        while (taken := self._take()) is not None:
            request, keys = taken
            try:
                size = _size_of(self._database.get(keys))
            except Exception:
                size = 0
            with self._lock:
                self._reads += 1
                self._max_keys_per_read = MAX_KEYS_PER_READ if size <= LARGE_VALUE_BYTES * len(keys) else 1
                request.bytes_left -= size
                request.reading -= 1
                self._reading -= 1
                _finish_if_done(request)

    def _take(self) -> tuple[_Request, list[bytes]] | None:
        """The next keys to read. After None, the calling thread no longer counts as a worker."""
        with self._lock:
            while self._queue:
                _, _, request = self._queue[0]
                first = request.taken
                keys: list[bytes] = []
                is_abandoned = self._is_closed or request.bytes_left < 0 or request.done.done()
                if not is_abandoned:
                    # Spread the keys over the idle threads, so that as many reads as possible wait at once.
                    fair_share = ceil(self._queued_keys / (THREADS - self._reading))
                    count = min(self._max_keys_per_read, fair_share)
                    keys += request.keys[first : first + count]
                    request.reading += 1
                    self._reading += 1
                # All remaining keys of an abandoned request count as taken, which removes it from the queue.
                request.taken = first + len(keys) if keys else len(request.keys)
                self._queued_keys -= request.taken - first
                if request.taken == len(request.keys):
                    heapq.heappop(self._queue)
                    _finish_if_done(request)
                if keys:
                    return request, keys
            self._workers -= 1
            return None


def _finish_if_done(request: _Request) -> None:
    if request.taken == len(request.keys) and not request.reading:
        with suppress(RuntimeError):  # The event loop has ended.
            request.done.get_loop().call_soon_threadsafe(_resolve, request.done)


def _resolve(done: asyncio.Future[None]) -> None:
    if not done.done():
        done.set_result(None)
