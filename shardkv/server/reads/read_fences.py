"""The group's side of read fences (`client/txn/read_fences.py`): opening, and the closing check.

An opening returns a position in the group's history. The close confirms that the keys have not changed after
that position. This follows from the applied state alone, so it is right whatever became of the fence's hold
(`contention/fence_holds.py`) or of the leader that opened it.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from math import ceil

from shardkv.raft import Replica
from shardkv.server.contention.fence_holds import FenceHolds
from shardkv.server.recovery.gate import RecoveryGate
from shardkv.server.service import CallHandler, Service
from shardkv.server.transaction_recovery import TransactionResolver
from shardkv.state import layout
from shardkv.state.change_buffer import ChangesGone
from shardkv.state.machine import ShardMachine
from shardkv.state.values import value_in
from shardkv.wire.calls import ok_reply
from shardkv.wire.kv.frames import Limits
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.kv.read_fences import (
    CLOSES,
    MAX_READ_BYTES,
    MAX_READ_KEYS,
    METHOD,
    POSITION,
    Action,
    FenceReply,
    FenceRequest,
    Outcome,
)

# An opening waits for prepared transactions for this share of the hold that it requests.
LOCK_WAIT_SHARE = 0.2


class ReadFenceService(Service):
    """Serves `kv.read_fence` at the leader."""

    def __init__(
        self,
        replica: Replica,
        machine: ShardMachine,
        limits: Limits,
        holds: FenceHolds,
        resolver: TransactionResolver,
        gate: RecoveryGate,
        is_full: Callable[[], bool],
    ) -> None:
        """`is_full` returns whether full disks keep the group from committing anything."""
        self._replica, self._machine, self._limits = replica, machine, limits
        self._holds, self._resolver, self._gate, self._is_full = holds, resolver, gate, is_full
        self._now = asyncio.get_running_loop().time

    def handlers(self) -> dict[str, CallHandler]:
        return {METHOD: self._on_request}

    async def stop(self) -> None:
        self._holds.stop()

    async def _on_request(self, payload: bytes) -> bytes:
        request = FenceRequest.unpack(payload)
        self._replica.check_running()
        self._replica.check_leader()
        ranges = request.ranges()
        if request.action in CLOSES:
            reply = FenceReply(await self._close(request, ranges))
        else:
            reply = await self._open(request, ranges, len(payload))
        return ok_reply(reply._replace(wait_ms=ceil(1000 * self._holds.wait_seconds())).pack())

    # ---- Opening

    async def _open(self, request: FenceRequest, ranges: KeyRanges, size: int) -> FenceReply:
        if max(map(len, request.keys), default=0) > self._limits.key_bytes:
            return FenceReply(Outcome.NOT_SERVED)  # An ordinary read reports the key.
        if self._resolver.is_stalled and self._is_locked(ranges):
            return FenceReply(Outcome.NOT_SERVED)  # A hold would delay the writers of the other keys in vain.
        if request.action is Action.READ_ALONE:
            await self._replica.read_barrier()
            if self._serves(ranges) and not self._is_locked(ranges) and (values := self._values(request.keys)):
                return FenceReply(Outcome.UNCHANGED, values=values)
        is_held = self._holds.begin(request, ranges, size) and await self._drain(request, ranges)
        if not self._serves(ranges):
            self._holds.end(request.id)
            return FenceReply(Outcome.NOT_SERVED)
        machine = self._machine
        applied = machine.applied
        position = POSITION.pack(
            machine.incarnation, applied.index, applied.term, machine.touches.position or b""
        )
        if is_held:
            self._holds.standing[request.id].position = position
        values = [] if request.action is Action.OPEN else self._values(request.keys)
        return FenceReply(Outcome.HELD if is_held else Outcome.OPENED, position=position, values=values)

    async def _drain(self, request: FenceRequest, ranges: KeyRanges) -> bool:
        """Wait for the writes that began before the hold. Returns False if the hold or the term ends first.

        A transaction that is prepared here may be held back in another group, by the same read fence. To end
        that deadlock, the reader soon gives way, so that it never makes a transaction abort.
        """
        replica = self._replica
        proposed_index, term = replica.last_log_index(), replica.term
        give_way_at = self._now() + LOCK_WAIT_SHARE * request.hold_ms / 1000
        while request.id in self._holds.standing and replica.is_leader and replica.term == term:
            is_applied = self._machine.applied.index >= proposed_index
            if is_applied and not self._is_locked(ranges):
                return True
            if self._is_full() or (is_applied and self._now() >= give_way_at):
                break
            with suppress(TimeoutError):
                async with asyncio.timeout_at(give_way_at if is_applied else None):
                    await replica.wait_for_ready()
        return False

    def _values(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """The values of served keys in the applied state, or none if reading them could take long."""
        machine = self._machine
        if len(keys) > MAX_READ_KEYS or machine.engine.prefetcher.is_active:
            return []
        values: list[bytes | None] = []
        size = 0
        with self._replica.guard_read():
            for key in keys:
                value = value_in(machine.engine.get(layout.data_key(key)), machine.has_versions)
                size += len(value or b"")
                if size > MAX_READ_BYTES:
                    return []
                values.append(value)
        for key, value in zip(keys, values, strict=True):
            descriptor = machine.served_descriptor(key)
            assert descriptor is not None
            machine.loads[descriptor.shard].count_get(key, len(value or b""))
        return values

    # ---- Closing

    async def _close(self, request: FenceRequest, ranges: KeyRanges) -> Outcome:
        """Check the keys in a state that has every write which was acknowledged before this call."""
        replica, term = self._replica, self._replica.term
        # A leader that has applied all that it has committed checks first, and proves afterwards that it was
        # still leading. So the writers need not wait for the round of heartbeats.
        is_current = replica.is_current_leader()
        try:
            if not is_current:
                await replica.read_barrier()
            if not self._serves(ranges):
                return Outcome.NOT_SERVED
            has_passed = (
                self._is_unchanged(request, ranges)
                if request.action is Action.CLOSE
                else self._has_stood(request)
            )
            if not has_passed:
                return Outcome.CHANGED
        finally:
            self._holds.end(request.id)
        if is_current:
            await replica.read_barrier()
            if replica.term != term:
                return Outcome.CHANGED
        return Outcome.UNCHANGED

    def _is_unchanged(self, request: FenceRequest, ranges: KeyRanges) -> bool:
        """Whether the ranges have had no write, move or restore after the position."""
        machine = self._machine
        incarnation, index, term, touches = POSITION.unpack(request.position)
        if incarnation != machine.incarnation:
            return False
        if self._is_locked(ranges):
            return False  # A transaction is acknowledged as soon as all of its participants have prepared.
        try:
            machine.change_buffer.check(index, term)
            if machine.change_buffer.summary_after(index).affects(ranges):
                return False
        except ChangesGone:
            return False
        if not request.with_deadlines or touches == machine.touches.position:
            return True
        return all(machine.touches.is_untouched(key, touches) for key in request.keys)

    def _has_stood(self, request: FenceRequest) -> bool:
        """Whether every write after the position has had to pass the hold, because no other replica has led."""
        hold = self._holds.standing.get(request.id)
        _, _, term, _ = POSITION.unpack(request.position)
        return hold is not None and hold.position == request.position and term == self._replica.term

    def _serves(self, ranges: KeyRanges) -> bool:
        """Whether the group serves all of the ranges. Raises RaftError if this replica may not read at all."""
        self._gate.check()
        self._replica.check_serving()
        return self._machine.snapshot_steps.served(ranges).ranges == ranges

    def _is_locked(self, ranges: KeyRanges) -> bool:
        return next(self._machine.snapshot_steps.shards_with_prepared_writes(ranges), None) is not None
