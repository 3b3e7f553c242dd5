"""Puts the reservations of contending transactions in order, so that they take turns instead of colliding.

`reservations.py` reserves keys for a blocked operation. A transaction that has lost a conflict requests a
reservation itself, before it reads again, and the ordering is by age, as in wound-wait. Each waiter has a
ticket, and it has its *turn* when no waiter with a lower ticket needs a conflicting key. Across groups it uses
the highest of the tickets that their leaders have proposed (Skeen's algorithm). So all groups agree on one
order, and waiters cannot deadlock. A waiter keeps its ticket across attempts, leader changes and migrations.

A turn is advice: the transaction still validates its reads, so safety never depends on this module. Plain
writes and the transactions of older clerks ignore turns. If one of them makes the holder of a turn fail, the
holder requests a *guard* for its next attempt. The leader then holds back conflicting writes until the holder
has committed, and aborts conflicting prepares, which must never wait. Held writes go before the next turn.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left, insort
from dataclasses import dataclass, field
from itertools import islice
from operator import attrgetter

from shardkv.raft.replica import Replica
from shardkv.server.writes.reservations import MAX_RESERVED_BYTES, MAX_WAITERS, Footprint, Waiters, footprint
from shardkv.state.machine import ShardMachine
from shardkv.state.txn.lock_table import LockTable
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import ABANDON, RENEW, TRANSACT, TRANSACTIONS, WRITE, MalformedFrame
from shardkv.wire.kv.reservations import POLL_SECONDS, TURN_SECONDS, Action, Outcome, Request
from shardkv.wire.kv.transactions import TWO_PHASE_KINDS
from shardkv.wire.rpc.fairness import OWNER, FairSlots
from shardkv.wire.util.tasks import cancel, resolve

NEVER_HELD = TWO_PHASE_KINDS | {ABANDON, RENEW}


@dataclass(slots=True, eq=False)
class Contender:
    """A transaction that waits for its turn, or has it."""

    id: bytes
    owner: str  # The user whose share of `MAX_WAITERS` it takes.
    ticket: int
    packed: bytes
    needs: Footprint
    keys: frozenset[bytes]
    locks: LockTable  # The locks that it would hold.
    blocker: Contender | None = None  # The nearest conflicting contender ahead of it.
    blocked: dict[Contender, None] = field(default_factory=dict)  # Those whose blocker it is.
    is_guarded: bool = False  # Whether its guard stops transactions too, and not only plain writes.
    guarded_index: int = 0  # The writes up to this log index were proposed before its guard began.
    held_writes: list[asyncio.Future[None]] = field(default_factory=list)
    poll: asyncio.Future[None] | None = None
    expiry: asyncio.TimerHandle | None = None

    def conflicts_with(self, other: Contender) -> bool:
        may_overlap = self.needs.ranges or other.needs.ranges or not self.keys.isdisjoint(other.keys)
        return bool(may_overlap) and not self.locks.allows(*other.needs)


ORDER = attrgetter("ticket", "id")


class Turns:
    """Serves `kv.reserve`. While there are `settling` contenders, call `on_state_change`."""

    def __init__(self, replica: Replica, machine: ShardMachine, waiters: Waiters) -> None:
        self._replica, self._machine, self._waiters = replica, machine, waiters
        self._loop = asyncio.get_running_loop()
        self._by_id: dict[bytes, Contender] = {}
        self._line: list[Contender] = []
        self._slots, self._bytes, self._highest_ticket = FairSlots(MAX_WAITERS), 0, 0
        # The contenders that are first, but wait for locks, for blocked operations or for earlier writes.
        self.settling: dict[Contender, None] = {}
        self.guarded: dict[Contender, None] = {}
        waiters.on_release = self.on_state_change

    def __len__(self) -> int:
        return len(self._line)

    def stop(self) -> None:
        for contender in self._line[::-1]:
            self._drop(contender)

    # ---- Requests

    async def serve(self, request: Request) -> tuple[Outcome, int]:
        """Return the outcome and the ticket. Raises MalformedFrame or NotLeader."""
        contender = self._by_id.get(request.waiter)
        if request.action in (Action.COMMIT, Action.LEAVE):
            if contender is not None and request.action is Action.LEAVE:
                self._drop(contender)
            elif contender is not None:
                self._admit_transactions(contender)
            return Outcome.DROPPED, request.ticket
        self._replica.check_leader()
        if contender is None or (contender.ticket, contender.packed) != (request.ticket, request.footprint):
            contender = self._join(request, contender)
        if contender is None:
            return Outcome.DROPPED, request.ticket
        return await self._wait(contender, request.action), contender.ticket

    async def _wait(self, contender: Contender, action: Action) -> Outcome:
        outcome, was_first = Outcome.FREE, contender.blocker is None
        deadline = self._loop.time() + POLL_SECONDS
        self._drop_after(contender, POLL_SECONDS + TURN_SECONDS)
        while not self._is_ready(contender, action is Action.GUARD):
            outcome = Outcome.TURN
            if action is Action.JOIN or self._loop.time() >= deadline:
                outcome = Outcome.WAITING
                if action is not Action.JOIN and was_first and contender.blocker is None:
                    self._drop_locked()
                break
            poll = contender.poll = self._loop.create_future()
            timer = self._loop.call_at(deadline, resolve, poll)
            try:
                await poll
            except asyncio.CancelledError:  # The connection has closed.
                self._drop(contender)
                raise
            finally:
                timer.cancel()
            if self._by_id.get(contender.id) is not contender:
                break
        if self._by_id.get(contender.id) is not contender:
            return Outcome.DROPPED
        self.settling.pop(contender, None)
        self._drop_after(contender, TURN_SECONDS)
        return outcome

    def _is_ready(self, contender: Contender, wants_guard: bool) -> bool:
        """Whether the contender may begin its turn. Its guard begins as soon as it is first."""
        if not wants_guard:
            self._end_guard(contender)
        if contender.blocker is not None:
            return False
        if wants_guard and not contender.is_guarded:
            contender.is_guarded = True
            contender.guarded_index = self._machine.applied.index + self._replica.waiting_proposals
            self.guarded[contender] = None
            self._waiters.guards.add(*contender.needs)
        self._waiters.expire()
        self.settling[contender] = None
        return self._is_settled(contender)

    def _is_settled(self, contender: Contender) -> bool:
        is_applied = self._machine.applied.index >= contender.guarded_index
        return is_applied and not self._is_locked(contender) and self._waiters.allows(contender.needs)

    def _is_locked(self, contender: Contender) -> bool:
        """Whether the contender would find a key locked.

        Its writes normally do not count, because they will follow its predecessor's decision in the log.
        """
        writes, reads, ranges = contender.needs
        return not all(
            shard.lock_table.allows(writes if contender.is_guarded else (), reads, ranges)
            for shard in self._machine.participants.by_shard.values()
        )

    def _drop_locked(self) -> None:
        """Drop the contenders whose keys stay locked, so that they do not hold up others in other groups."""
        for contender in self._line[::-1]:
            if self._is_locked(contender):
                self._drop(contender)

    def on_state_change(self) -> None:
        for contender in self.settling:
            if self._is_settled(contender):
                resolve(contender.poll)

    # ---- The line

    def _join(self, request: Request, previous: Contender | None) -> Contender | None:
        """Put a contender in line, in place of its previous entry. Returns None if the line is full."""
        needs, owner = footprint(WRITE, TRANSACT, b"", request.footprint), OWNER.get()
        # The previous entry leaves last, so that nobody behind it gets a turn in between.
        is_accepted = self._bytes + needs.size <= MAX_RESERVED_BYTES and self._slots.try_acquire(owner)
        contender = None
        if is_accepted:
            ticket = request.ticket or self._highest_ticket + 1
            self._highest_ticket, self._bytes = max(self._highest_ticket, ticket), self._bytes + needs.size
            keys, locks = frozenset(needs.writes + needs.reads), LockTable()
            locks.add(*needs)
            contender = Contender(request.waiter, owner, ticket, request.footprint, needs, keys, locks)
            insort(self._line, contender, key=ORDER)
            self._find_blocker(contender)
            for later in islice(self._line, self._position(contender) + 1, None):
                if later.blocker is None and contender.conflicts_with(later):
                    later.blocker, contender.blocked[later] = contender, None
                    self._end_guard(later)
        if previous is not None:
            self._drop(previous)
        if contender is not None:
            self._by_id[contender.id] = contender
        return contender

    def _position(self, contender: Contender) -> int:
        return self._line.index(contender, bisect_left(self._line, ORDER(contender), key=ORDER))

    def _find_blocker(self, contender: Contender) -> None:
        ahead = (self._line[at] for at in range(self._position(contender) - 1, -1, -1))
        contender.blocker = next(filter(contender.conflicts_with, ahead), None)
        if contender.blocker is None:
            resolve(contender.poll)
        else:
            contender.blocker.blocked[contender] = None

    def _drop_after(self, contender: Contender, seconds: float) -> None:
        cancel(contender.expiry)
        contender.expiry = self._loop.call_later(seconds, self._drop, contender)

    def _drop(self, contender: Contender) -> None:
        if self._by_id.get(contender.id) is not contender:
            return
        del self._by_id[contender.id], self._line[self._position(contender)]
        self._slots.release(contender.owner)
        self._bytes -= contender.needs.size
        self.settling.pop(contender, None)
        self._end_guard(contender)
        cancel(contender.expiry)
        if contender.blocker is not None:
            del contender.blocker.blocked[contender]
        resolve(contender.poll)
        for later in contender.blocked:
            self._find_blocker(later)

    # ---- Guards

    def _admit_transactions(self, contender: Contender) -> None:
        """Let transactions pass a guard, because the leader cannot tell which one is the holder's."""
        if contender.is_guarded:
            contender.is_guarded = False
            self._waiters.guards.remove(*contender.needs)

    def _end_guard(self, contender: Contender) -> None:
        self._admit_transactions(contender)
        self.guarded.pop(contender, None)
        for write in contender.held_writes:
            resolve(write)

    async def wait_for_guards(self, frame: bytes) -> None:
        """Hold back a write frame that conflicts with a guard, for one turn at most."""
        written, has_transaction = list[bytes](), False
        try:
            for section in frames.unpack_sections(frame):
                for kind, key, value in zip(section.kinds, section.keys, section.values, strict=True):
                    has_transaction |= kind in TRANSACTIONS
                    if kind in frames.OPERATIONS and kind not in NEVER_HELD:
                        written += footprint(WRITE, kind, key, value).writes
        except MalformedFrame:
            return  # The state machine rejects it.
        guards = (each for each in self.guarded if each.is_guarded or not has_transaction)
        guard = next((each for each in guards if not each.locks.allows_write(written)), None)
        # A write that has a reservation of its own goes first, since the holder cannot prepare before it.
        if guard is not None and self._waiters.allows(Footprint(written, [], [])):
            write: asyncio.Future[None] = self._loop.create_future()
            guard.held_writes.append(write)
            timer = self._loop.call_later(TURN_SECONDS, resolve, write)
            try:
                await write
            finally:
                timer.cancel()
                guard.held_writes.remove(write)
