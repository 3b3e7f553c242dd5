"""Guards: they protect a transaction during its grant (`wait_queue.py`) from writes that do not queue.

Plain writes and transactions without a ticket ignore the queue. If one of them makes the holder of a grant
fail, the holder requests a guard for its next attempt. The guard (`waiter.py::Guard`) goes through three steps:

1. It is *closed* as soon as the holder is first in the queue. The leader now holds back conflicting writes
   before it proposes them. It aborts conflicting prepares instead, which must never wait (`reservations.py`).
2. The holder announces its commit with `Action.COMMIT`. A commit does not name its waiter, so the guard now
   lets every transaction pass that may be that commit. It still holds back the other writes.
3. It ends when the holder loses its place, or no longer asks for it. Held writes go before the next grant.

A guard must never hold back what its holder's grant needs in order to begin, or both would wait for a timer.
That is why the steps of a two-phase commit, and writes to reserved keys, are never held.
"""

import asyncio

from shardkv.server.contention.reservations import Footprint, Reservations, footprint
from shardkv.server.contention.waiter import Guard, Waiter
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import ABANDON, RENEW, TRANSACTIONS, WRITE, MalformedFrame
from shardkv.wire.kv.transactions import TWO_PHASE_KINDS, Body, unpack
from shardkv.wire.kv.wait_queue import unpack_checksums
from shardkv.wire.rpc.held_calls import holding_call
from shardkv.wire.util.tasks import resolve

# Two-phase commit must never wait, and the other two kinds change no value.
NEVER_HELD = TWO_PHASE_KINDS | {ABANDON, RENEW}


class Guards:
    """The guards that are in effect at one leader."""

    def __init__(self, reservations: Reservations) -> None:
        self._reservations = reservations
        self._loop = asyncio.get_running_loop()
        self.holders: dict[Guard, Waiter] = {}

    def close(self, holder: Waiter, proposed_index: int) -> None:
        """Begin to stop conflicting writes. Those up to `proposed_index` have passed already."""
        holder.guard.is_closed = True
        holder.guard.proposed_index = proposed_index
        self.holders[holder.guard] = holder

    def let_commit_pass(self, holder: Waiter, packed_checksums: bytes) -> None:
        """Handle `Action.COMMIT`. Raises MalformedFrame."""
        guard = holder.guard
        if guard.is_closed:
            guard.checksums = unpack_checksums(packed_checksums) if packed_checksums else None
            guard.is_closed = False

    def end(self, waiter: Waiter) -> float | None:
        """End the waiter's guard, if it has one. If it was holding writes back, returns since when."""
        guard = waiter.guard
        guard.is_closed = False
        guard.checksums = None
        self.holders.pop(guard, None)
        held_since = min(guard.held_writes.values(), default=None)
        for write in guard.held_writes:
            resolve(write)
        guard.held_writes.clear()
        return held_since

    async def hold_back(self, frame: bytes) -> None:
        """If a write frame conflicts with a guard, wait until that ends, for one grant at most."""
        try:
            written, transactions = _writes_in(frame)
        except MalformedFrame:
            return  # The state machine rejects it.
        holder = self._holder_that_stops(written, transactions)
        if holder is None:
            return
        # A write that has a reservation of its own goes first, since the holder cannot prepare before it.
        if not self._reservations.allows(Footprint(written, [], [])):
            return
        write: asyncio.Future[None] = self._loop.create_future()
        holder.guard.held_writes[write] = self._loop.time()
        timer = self._loop.call_later(holder.grant_seconds, resolve, write)
        try:
            with holding_call():
                await write
        finally:
            timer.cancel()
            holder.guard.held_writes.pop(write, None)

    def _holder_that_stops(self, written: list[bytes], transactions: list[Body]) -> Waiter | None:
        for guard, holder in self.holders.items():
            if guard.needs.locks.allows_write(written):
                continue
            if not any(guard.may_be_committing(body) for body in transactions):
                return holder
        return None


def _writes_in(frame: bytes) -> tuple[list[bytes], list[Body]]:
    """The keys that a frame writes, and its single-group transactions. Raises MalformedFrame."""
    written: list[bytes] = []
    transactions: list[Body] = []
    for section in frames.unpack_sections(frame):
        for kind, key, value in zip(section.kinds, section.keys, section.values, strict=True):
            if kind in TRANSACTIONS:
                body = unpack(value)
                transactions.append(body)
                written += [written_key for _, written_key, _ in body.writes]
            elif kind in frames.OPERATIONS and kind not in NEVER_HELD:
                written += footprint(WRITE, kind, key, value).writes
    return written, transactions
