"""The read path of one replica: limits the reads in progress, awaits the ReadIndex barrier, and passes the
admitted operations to `reader.py`. Frames with a single get share a barrier (`batched_gets.py`).
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from math import inf

from shardkv.raft import Busy, Entry, NotLeader, Replica
from shardkv.server.contention.reservations import Reservations
from shardkv.server.reads.batched_gets import BatchedGets
from shardkv.server.reads.reader import Reader
from shardkv.server.recovery.gate import RecoveryGate
from shardkv.server.service import CallHandler, Service
from shardkv.server.snapshots.store import SnapshotStore
from shardkv.server.writes.admission import Admission, not_served
from shardkv.server.writes.group_commit import resolve_future
from shardkv.shardctrler.upgrades.feature_levels import LevelUpgrader
from shardkv.state.machine import ShardMachine
from shardkv.wire.calls import Code, ok_reply, reject
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import (
    FrameHeader,
    Limits,
)
from shardkv.wire.rpc.fairness import OWNER, FairSlots

# The number of read frames in progress, shared fairly among users. Further ones are rejected with BUSY.
MAX_READS = 8192
# The retry-after of a read that is rejected for that reason.
BUSY_SECONDS = 0.1
TAIL_BYTES = 1 << 20  # Read-set validation searches at most this much of the log's tail for writes.


class ReadPath(Service):
    """Serves read frames: linearizable ones, stale ones, and those of clients' snapshots."""

    def __init__(
        self,
        replica: Replica,
        machine: ShardMachine,
        limits: Limits,
        levels: LevelUpgrader,
        reservations: Reservations,
        snapshots: SnapshotStore,
        reply_with_latency: Callable[[bytes], bytes],
        gate: RecoveryGate,
    ) -> None:
        """`reply_with_latency` is `WritePath.ok_reply`, which adds the commit latency without load."""
        self._reply_with_latency = reply_with_latency
        self._replica, self._machine, self._limits = replica, machine, limits
        self._reservations, self._snapshots, self._gate = reservations, snapshots, gate
        self._read_slots = FairSlots(MAX_READS)
        self._reader = Reader(
            machine, self._guard_read, replica.wall_ms, self._log_after, levels.is_below_min_level
        )
        self.batched_gets = BatchedGets(replica, machine, limits, self._read_slots, self._get)

    def handlers(self) -> dict[str, CallHandler]:
        return {
            "kv.read": self._on_read,
            "kv.any": self._on_any,
            "kv.stale": self._on_stale,
            "kv.snapshot_read": self._on_snapshot_read,
        }

    async def stop(self) -> None:
        await self.batched_gets.stop()

    async def _on_read(self, frame: bytes) -> bytes:
        # A follower could serve the read too, but would need a ReadIndex round trip to the leader each time.
        if not self._replica.is_leader:
            return reject(Code.NOT_LEADER, self._replica.leader_address)
        return self._reply_with_latency(await self.read(frame))

    async def _on_any(self, frame: bytes) -> bytes:
        if not self.serves_any(frame):
            return reject(Code.NOT_LEADER, self._replica.leader_address)
        return self._reply_with_latency(await self.read(frame))

    async def _on_stale(self, frame: bytes) -> bytes:
        return ok_reply(await self.read_stale(frame))

    async def _on_snapshot_read(self, frame: bytes) -> bytes:
        return ok_reply(await self.read_snapshot(frame))

    def serves_any(self, frame: bytes) -> bool:  # Hot path: runs per frame.
        """Whether to serve a linearizable read that any replica may serve, or redirect it to the leader."""
        if self._replica.is_behind:
            return False
        # A retry is served however slowly, because its caller may be unable to reach the leader.
        return not self._replica.is_slow_follower or not frames.is_first_attempt(frame)

    def _guard_read(self) -> AbstractContextManager[None]:
        """The guard for each time slice of a read. After `shardkv recover`, service may stop between two."""
        self._gate.check()
        return self._replica.guard_read()

    def _log_after(self, index: int) -> Sequence[Entry] | None:
        """The entries applied after `index`, or None if there are too many or some have been compacted."""
        _, entries = self._replica.log_after(index, TAIL_BYTES)
        applied = self._machine.applied.index
        is_complete = index == applied or (entries and entries[-1].index == applied)
        return entries if is_complete else None

    async def read(self, frame: bytes) -> bytes:
        """Serve a read frame linearizably on any replica, by ReadIndex. Raises MalformedFrame, RaftError."""
        batched: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        if self.batched_gets.submit(frame, OWNER.get(), partial(resolve_future, batched)):
            return await batched
        header = frames.check_frame(frame, frames.READ, self._limits)
        owner = self._begin_read()
        deadline = _deadline(header)
        try:
            await self._replica.read_barrier()
            return await self._read(frame, header, deadline)
        finally:
            self._read_slots.release(owner)

    async def read_stale(self, frame: bytes) -> bytes:
        """Serve a read frame from the local state, however old it is. Raises MalformedFrame, RaftError.

        A replica that cannot follow the log redirects the caller. But if it has no leader, the whole group may
        have none, and stale reads must still work. In that case it rejects only a first attempt. It recognizes
        a retry by its `remaining_ms`, which a clerk sets to 0.
        """
        header = frames.check_frame(frame, frames.READ, self._limits)
        self._replica.check_running()
        if self._replica.is_stalled and (header.remaining_ms or self._replica.leader):
            raise NotLeader(self._replica.leader)
        owner = self._begin_read()
        try:
            return await self._read(frame, header, _deadline(header), is_stale=True)
        finally:
            self._read_slots.release(owner)

    async def read_snapshot(self, frame: bytes) -> bytes:
        """Serve a read frame from a client's open snapshot. Raises MalformedFrame, RaftError, ViewGone."""
        header = frames.check_frame(frame, frames.READ, self._limits)
        owner = self._begin_read()
        try:
            if header.plain:
                return await self._snapshots.read(frame)
            admission = Admission(frame, header, self._limits, True)
            reply = await self._snapshots.read(admission.frame) if admission.frame is not None else None
            return admission.reply(self._machine.clock_ms, reply, lambda shard: None)
        finally:
            self._read_slots.release(owner)

    def _begin_read(self) -> str:
        """Take a slot for a read. Returns the user that owns the slot. Raises Busy."""
        owner = OWNER.get()
        if not self._read_slots.try_acquire(owner):
            raise Busy.after(f"this replica is busy with {self._read_slots.used} reads", BUSY_SECONDS)
        return owner

    async def _read(self, frame: bytes, header: FrameHeader, deadline: float, is_stale: bool = False) -> bytes:
        if header.plain:
            return await self._read_admitted(frame, header, deadline, is_stale)
        admission = Admission(frame, header, self._limits, True)
        accepted = admission.frame  # It is None if every operation was rejected.
        reply = None
        if accepted is not None:
            reply = await self._read_admitted(accepted, header, deadline, is_stale)
        return admission.reply(self._machine.clock_ms, reply, partial(not_served, self._machine))

    async def _read_admitted(self, frame: bytes, header: FrameHeader, deadline: float, is_stale: bool) -> bytes:
        reply = await self._reader.read(frame, is_stale, deadline)
        if not is_stale and (self._machine.participants.by_shard or self._reservations):
            self._reservations.observe(frame, header, reply)
        return reply

    def _get(self, frame: bytes, shard: int, key: bytes) -> bytes:  # Hot path: runs per frame.
        """The reply to a frame with a single get, after its read barrier."""
        self._gate.check()
        reply = self._reader.get(shard, key)
        if self._machine.participants.by_shard or self._reservations:
            self._reservations.observe(frame, frames.read_header(frame), reply)
        return reply


def _deadline(header: FrameHeader) -> float:
    """The deadline of the frame's callers, by the event loop's clock."""
    return asyncio.get_running_loop().time() + header.remaining_ms / 1000 if header.remaining_ms else inf
