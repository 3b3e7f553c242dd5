"""Applies committed entries in order, without blocking the event loop for long.

The Raft core (`protocol/`) hands out its work in `Ready` batches, as in etcd. One call of `apply` takes a run
of consecutive entries. The runs between two returns to the event loop are one time slice, of about `SLICE_MS`.

Normally the entries of a `Ready` are applied at once. But a service may have them wait while it loads what they
will read, and a slow run of entries is applied in slices of time. Meanwhile the core delivers no further
entries, and everything else goes on: heartbeats, votes, replication and commitment.

A slow sync commits seconds' worth of writes at once. Applying them in one run could outlast an election
timeout, so the length of a run is also limited by the CPU time that the recent ones have taken.
"""

import asyncio
import time
from collections.abc import Callable, Sequence

from shardkv.raft.node import Node
from shardkv.raft.protocol.log import payload_bytes
from shardkv.raft.protocol.messages import Entry, Index
from shardkv.wire.util.time_slice import SLICE_MS

Prepare = Callable[[Sequence[Entry]], tuple[int, asyncio.Future[None] | None]]
"""Given the next entries, returns how many to apply together (at least one), and what to await first."""

# A run of several entries should compute for at most this long. A write needs about ten iterations of the event
# loop, and under overload each of them waits for one run.
MAX_RUN_SECONDS = 0.025
NEGLIGIBLE_SECONDS = 0.001  # A single entry that probably takes less time is not measured.
# With each run, the weight of the earlier ones in the estimate of the cost shrinks by this factor.
COST_DECAY = 0.9


class ApplyCost:
    """Estimates the CPU time per byte of entries from the recent runs."""

    def __init__(self) -> None:
        # These are the sums over the measured runs, in which older runs have less weight.
        self._bytes = 0.0
        self._seconds = 0.0
        self.seconds_per_byte = 0.0  # The estimate, or 0 if nothing has been measured.

    def record(self, run: Sequence[Entry], cpu_seconds: float) -> None:
        self._bytes = COST_DECAY * self._bytes + payload_bytes(run)
        self._seconds = COST_DECAY * self._seconds + cpu_seconds
        self.seconds_per_byte = self._seconds / self._bytes if self._bytes else 0.0

    def next_run(self, entries: Sequence[Entry]) -> Sequence[Entry]:
        """Return as many of the first entries as probably take `MAX_RUN_SECONDS`, but at least one."""
        seconds_per_byte = self.seconds_per_byte
        size = 0
        for count, entry in enumerate(entries):
            size += len(entry.data)
            if size * seconds_per_byte > MAX_RUN_SECONDS:
                return entries[: max(count, 1)]
        return entries


class Applier:
    """Passes the committed entries of one replica to `apply`."""

    def __init__(
        self,
        node: Node,
        apply: Callable[[Sequence[Entry]], None],
        on_applied_later: Callable[[], None],
        now_ms: Callable[[], int],
    ) -> None:
        """`on_applied_later` is called after entries were applied outside the processing of a `Ready`."""
        self._node = node
        self._apply = apply
        self._on_applied_later = on_applied_later
        self._now_ms = now_ms
        # A service that loads data before applying replaces this hook. By default, nothing waits.
        self.prepare: Prepare = lambda entries: (len(entries), None)
        self._waiting: Sequence[Entry] = ()  # The core has delivered these entries, and they are not applied.
        self._prepared = 0  # This many of them need no further preparation.
        self._is_busy = False  # Whether `_continue_later` is running.
        self.cost = ApplyCost()

    def add(self, entries: Sequence[Entry]) -> None:  # Hot path: runs per `Ready`.
        """Apply the next entries, now or later."""
        if self._is_busy:
            self._waiting = (*self._waiting, *entries)
            return
        self._waiting = entries
        loading = self._apply_slice()
        if self._waiting:
            self._is_busy = True
            self._node.block_apply(True)
            self._node.spawn(self._continue_later(loading))

    def skip_through(self, index: Index) -> None:
        """Drop the entries that a snapshot has overtaken."""
        self._waiting = [entry for entry in self._waiting if entry.index > index]
        self._prepared = 0

    def _apply_slice(self) -> asyncio.Future[None] | None:
        """Apply waiting entries until the time is up, or until the next ones need the returned future."""
        began_ms = None
        while self._waiting:
            entries = self._waiting
            # A run whose data was loaded since the last slice is applied without being prepared again.
            count = self._prepared
            self._prepared = 0
            if not count:
                run = entries if len(entries) == 1 else self.cost.next_run(entries)
                count, loading = self.prepare(run)
                if loading is not None:
                    self._prepared = count
                    return loading
            if count == len(entries):
                # This is the usual case: one run covers all entries, and the clock is not read.
                self._waiting = ()
                self._apply_run(entries)
                break
            began_ms = began_ms or self._now_ms()
            self._waiting = entries[count:]
            self._apply_run(entries[:count])
            elapsed_ms = self._now_ms() - began_ms
            # This is a wall clock. If it has been set back, the slice ends too.
            if elapsed_ms < 0 or elapsed_ms >= SLICE_MS:
                break
        return None

    def _apply_run(self, run: Sequence[Entry]) -> None:
        # Measuring each small write of a lone caller would cost more than it is worth. But an entry for which
        # the estimate predicts a long time is measured, or a wrong estimate might never be corrected.
        is_negligible = len(run) == 1 and len(run[0].data) * self.cost.seconds_per_byte < NEGLIGIBLE_SECONDS
        if is_negligible:
            self._apply(run)
            return
        began = time.thread_time()
        self._apply(run)
        self.cost.record(run, time.thread_time() - began)

    async def _continue_later(self, loading: asyncio.Future[None] | None) -> None:
        while self._waiting:
            if loading is None:
                await asyncio.sleep(0)  # The slice's time was up, so let other tasks run.
            else:
                await loading
            loading = self._apply_slice()
            self._on_applied_later()
        self._is_busy = False
        self._node.block_apply(False)
