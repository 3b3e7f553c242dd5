"""Batched ReadIndex across connections: the frames with a single get share one read barrier and one task.

The gets that arrive while one barrier is pending wait for the next, because that barrier's round may have been
sent before they began. This adds no latency, since Raft has only one read round in flight anyway. Each get is
then executed on its own, so one caller's key never affects another's result.

While the disk is slow, a get whose key is not cached waits in a second queue for its prefetch. It may be
executed at any time after its barrier, so it holds up neither the other gets nor the next barrier.
"""

import asyncio
from collections import deque
from collections.abc import Callable

from shardkv.raft import RaftError, Replica
from shardkv.server.writes.group_commit import OnResult, as_raft_error, deliver
from shardkv.state.machine import ShardMachine
from shardkv.storage.prefetch import THREADS
from shardkv.wire.kv.frames import Limits
from shardkv.wire.kv.small_frames import parse_single_get
from shardkv.wire.rpc.fairness import FairSlots
from shardkv.wire.util.time_slice import TimeSlice

_Get = tuple[bytes, int, bytes, str, OnResult]  # The frame, its shard and key, its owner, and the callback.

# Uncached gets are loaded and served in groups of this size. A few groups load at once: enough to keep the
# threads busy, and too few to push each other out of the cache.
COLD_GROUP_GETS = THREADS
MAX_LOADING_GROUPS = 8


class BatchedGets:
    """Serves the linearizable read frames that consist of one get, on any replica."""

    def __init__(
        self,
        replica: Replica,
        machine: ShardMachine,
        limits: Limits,
        slots: FairSlots,
        get: Callable[[bytes, int, bytes], bytes],
    ) -> None:
        """`slots` limits all reads in progress. `get` returns the reply to a frame, given its shard and key."""
        self._replica = replica
        self._machine = machine
        self._limits = limits
        self._slots = slots
        self._get = get
        self._waiting: list[_Get] = []  # These wait for the next barrier.
        self._cold: deque[_Get] = deque()  # These have passed their barrier, and their prefetch has not begun.
        # The groups of cold gets whose prefetch has begun, oldest first, each with the future of that.
        self._loading: deque[tuple[asyncio.Future[None] | None, deque[_Get]]] = deque()
        self._task: asyncio.Task[None] | None = None  # This runs while `_waiting` has gets.
        self._cold_task: asyncio.Task[None] | None = None  # This runs while `_loading` has groups.
        self.frames = self.barriers = 0  # The gets that were served, and their barriers, for metrics.

    def submit(self, frame: bytes, owner: str, on_result: OnResult) -> bool:  # Hot path: runs per frame.
        """Add an unchecked frame to the next batch. Returns False, and does nothing, if it is not a single get
        or if its owner gets no slot.
        """
        parsed = parse_single_get(frame, self._limits)
        if parsed is None or not self._slots.try_acquire(owner):
            return False
        self._waiting.append((frame, *parsed, owner, on_result))
        if self._task is None:
            self._task = asyncio.get_running_loop().create_task(self._serve_waiting())
        return True

    async def stop(self) -> None:
        """Wait until every get has its result. Call this after the replica has stopped."""
        if self._task is not None:
            await asyncio.wait([self._task])
        if self._cold_task is not None:
            await asyncio.wait([self._cold_task])

    async def _serve_waiting(self) -> None:
        try:
            while self._waiting:
                batch = deque(self._waiting)
                self._waiting = []
                try:
                    await self._replica.read_barrier()
                    self.barriers += 1
                    self.frames += len(batch)
                    self._serve(batch, may_defer=True)
                except Exception as error:
                    self._fail(batch, error)
                if self._cold:  # Gets that were deferred before a failure need their results too.
                    self._load_cold()
        finally:
            self._task = None

    def _serve(self, batch: deque[_Get], may_defer: bool) -> None:
        """Execute gets that have passed their barrier. Raises RaftError."""
        prefetcher = self._machine.engine.prefetcher
        with self._replica.guard_read():
            # Each reply leaves before the next value is read, so large values do not pile up here.
            while batch:
                frame, shard, key, _, _ = batch[0]
                if prefetcher.is_active and may_defer and prefetcher.cold_keys([b"d" + key]):
                    self._cold.append(batch.popleft())
                else:
                    self._finish(batch, self._get(frame, shard, key))

    def _load_cold(self) -> None:
        """Begin the prefetch of as many cold gets as may load at once."""
        while self._cold and len(self._loading) < MAX_LOADING_GROUPS:
            count = min(len(self._cold), COLD_GROUP_GETS)
            group = deque(self._cold.popleft() for _ in range(count))
            items = [b"d" + key for _, _, key, _, _ in group]
            loaded = self._machine.engine.prefetcher.load(items)
            self._loading.append((loaded, group))
        if self._cold_task is None:
            self._cold_task = asyncio.get_running_loop().create_task(self._serve_cold())

    async def _serve_cold(self) -> None:
        """Serve each group once it is loaded. If many are loaded already, yield after each time slice."""
        time = TimeSlice(self._replica.wall_ms)
        try:
            while self._loading:
                loaded, group = self._loading[0]
                if loaded is not None and not loaded.done():
                    await loaded
                    time = TimeSlice(self._replica.wall_ms)
                elif time.is_up():
                    await asyncio.sleep(0)
                    time = TimeSlice(self._replica.wall_ms)
                self._loading.popleft()
                self._load_cold()
                try:
                    self._serve(group, may_defer=False)
                except Exception as error:
                    self._fail(group, error)
        finally:
            self._cold_task = None

    def _fail(self, batch: deque[_Get], error: Exception) -> None:
        failure = as_raft_error(error)
        while batch:
            self._finish(batch, failure)

    def _finish(self, batch: deque[_Get], result: bytes | RaftError) -> None:
        """End the first get of the batch."""
        _, _, _, owner, on_result = batch.popleft()
        self._slots.release(owner)
        deliver(on_result, result)
