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

The turns of a slow client must not add up, however many callers it has. A *client* is a connection.

- Clients share the line as in round-robin scheduling. Once a client has used `QUANTUM_SECONDS`, its waiters get
  new tickets at the end of the line, oldest first. Clerks of every release take the highest ticket that
  they have seen to their other groups, so the groups still agree.
- When a turn runs out, the waiters of the same client behind it are dropped, and so is every waiter that has
  seen this happen before. They all make an attempt without a turn, which favors the fast ones. Those that lose
  return to the line, but a clerk does not return after a slow attempt.
- For the next `PROBATION_SECONDS`, that client's new transactions on these keys begin with such an attempt too.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Hashable
from dataclasses import dataclass, field
from itertools import islice
from operator import attrgetter

from shardkv.raft.replica import Replica
from shardkv.server.writes.reservations import MAX_RESERVED_BYTES, MAX_WAITERS, Footprint, Waiters, footprint
from shardkv.state.machine import ShardMachine
from shardkv.state.txn.lock_table import LockTable
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import ABANDON, RENEW, TRANSACTIONS, WRITE, MalformedFrame
from shardkv.wire.kv.reservations import (
    MAX_TICKET,
    NO_TICKET,
    POLL_SECONDS,
    TURN_SECONDS,
    WIDE_TURN_SECONDS,
    WRITE_COVER,
    Action,
    Outcome,
    Request,
    unpack_checksums,
    write_checksum,
)
from shardkv.wire.kv.transactions import TWO_PHASE_KINDS, Body, unpack
from shardkv.wire.rpc.fairness import CONNECTION, OWNER, FairSlots
from shardkv.wire.util.tasks import cancel, resolve

NEVER_HELD = TWO_PHASE_KINDS | {ABANDON, RENEW}
# A slow client delays a waiter by less than this plus one turn.
QUANTUM_SECONDS = TURN_SECONDS / 2
# This much of each turn is not charged, so that fast transactions keep their order. A clerk has at most 32
# waiters for a key.
FREE_SECONDS = 0.02
# A client whose turns always run out wastes a tenth of the time.
PROBATION_SECONDS = 9 * TURN_SECONDS
MAX_PROBATION_BYTES = MAX_RESERVED_BYTES // 32
# The end of the line is this far ahead, so that it is also the end in groups that have issued more tickets.
TICKET_GAP = 1 << 20


class Needs:
    """The locks that a transaction would hold, in a form that finds conflicts quickly."""

    __slots__ = ("footprint", "is_wide", "keys", "locks", "written_ranges")

    def __init__(self, body: Body) -> None:
        self.footprint, self.locks = Footprint.of(body), LockTable()
        self.keys = frozenset(self.footprint.writes + self.footprint.reads)
        self.is_wide = any(tag for _, _, tag in body.ranges)
        self.written_ranges = [(start, end) for start, end, tag in body.ranges if tag == WRITE_COVER]
        self.locks.add(*self.footprint)

    def conflicts_with(self, other: Needs) -> bool:
        if not (self.footprint.ranges or other.footprint.ranges) and self.keys.isdisjoint(other.keys):
            return False
        narrow, wide = (self, other) if len(self.keys) < len(other.keys) else (other, self)
        return (
            not wide.locks.allows(*narrow.footprint)
            or self.covers_lock_in(other.locks)
            or other.covers_lock_in(self.locks)
        )

    def covers_lock_in(self, locks: LockTable) -> bool:
        """Whether a range that the transaction writes has one of these locks."""
        return any(locks.first_locked(start, end) is not None for start, end in self.written_ranges)


@dataclass(slots=True, eq=False)
class Contender:
    """A transaction that waits for its turn, or has it."""

    id: bytes
    owner: str  # The user whose share of `MAX_WAITERS` it takes.
    client: Hashable  # The connection on which it has joined.
    ticket: int
    packed: bytes
    needs: Needs
    joined_at: float
    spans_groups: bool
    blocker: Contender | None = None  # The nearest conflicting contender ahead of it.
    blocked: dict[Contender, None] = field(default_factory=dict)  # Those whose blocker it is.
    turn_began: float | None = None  # When it was last told that it has the turn, while that turn lasts.
    # The total length of its client's turns since it got its ticket, counting its own and those it waited for.
    client_seconds: float = 0.0
    has_seen_overrun: bool = False  # Whether it has waited for a turn that ran out.
    is_guarded: bool = False  # Whether it has a guard, and has not begun to commit.
    checksums: frozenset[int] | None = None  # Those of the writes that it is committing, if they are known.
    guarded_index: int = 0  # The writes up to this log index were proposed before its guard began.
    # The writes that its guard holds back, each with the time at which it arrived.
    held_writes: dict[asyncio.Future[None], float] = field(default_factory=dict)
    poll: asyncio.Future[None] | None = None
    expiry: asyncio.TimerHandle | None = None

    def conflicts_with(self, other: Contender) -> bool:
        return self.needs.conflicts_with(other.needs)

    @property
    def turn_seconds(self) -> float:
        """The length of its turn. A wide turn includes what its client has used of the quantum."""
        return max(TURN_SECONDS, WIDE_TURN_SECONDS - self.client_seconds if self.needs.is_wide else 0.0)

    def followers(self) -> list[Contender]:
        """The contenders that wait for this one, directly or through others."""
        found = list(self.blocked)
        for each in found:
            found += each.blocked
        return found

    def may_be_committing(self, body: Body) -> bool:
        """Whether the body may be its commit or a part of that, and so must pass its guard."""
        if self.is_guarded or self.checksums is None:
            return not self.is_guarded
        return all(write_checksum(*write) in self.checksums for write in body.writes)

    def stops(self, prepared: Body) -> bool:
        """Whether its guard aborts the prepare of this body."""
        if self.needs.written_ranges:
            conflicts = self.needs.conflicts_with(Needs(prepared))
        else:
            conflicts = not self.needs.locks.allows(*Footprint.of(prepared))
        return conflicts and not self.may_be_committing(prepared)


ORDER = attrgetter("ticket", "id")


class Turns:
    """Serves `kv.reserve`. While there are `settling` contenders, call `on_state_change`."""

    def __init__(self, replica: Replica, machine: ShardMachine, waiters: Waiters) -> None:
        self._replica, self._machine, self._waiters = replica, machine, waiters
        self._loop = asyncio.get_running_loop()
        self._by_id: dict[bytes, Contender] = {}
        self._line: list[Contender] = []
        self._slots, self._bytes, self._highest_ticket = FairSlots(MAX_WAITERS), 0, 0
        self._clients = Counter[Hashable]()  # The number of contenders of each client.
        self._on_probation: dict[Hashable, list[Needs]] = {}  # The needs of a client's turns that have run out.
        self._probation_bytes = 0
        # The contenders that are first, but wait for locks, for blocked operations or for earlier writes.
        self.settling: dict[Contender, None] = {}
        self.guarded: dict[Contender, None] = {}
        waiters.guards, waiters.on_release = self.guarded, self.on_state_change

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
                self._end_turn(contender, is_leaving=True)
                self._drop(contender)
            elif contender is not None and contender.is_guarded:
                contender.checksums = unpack_checksums(request.footprint) if request.footprint else None
                contender.is_guarded = False
            return Outcome.DROPPED, request.ticket
        self._replica.check_leader()
        if contender is not None and request.action is not Action.JOIN:
            # An attempt that has failed in its turn asks for a new guard. Any other request means that the
            # contender could not use the turn, because it still waits in another group.
            if request.action is Action.GUARD and not contender.is_guarded:
                self._end_turn(contender)
            contender.turn_began = None
        if contender is None or contender.ticket < request.ticket or contender.packed != request.footprint:
            needs = Needs(unpack(request.footprint))
            if contender is None and request.ticket == NO_TICKET and self._is_on_probation(needs):
                return Outcome.DROPPED, self._new_ticket()
            contender = self._join(request, needs, contender)
        if contender is None:
            return Outcome.DROPPED, request.ticket
        outcome = await self._wait(contender, request.action, request.ticket or contender.ticket)
        return outcome, contender.ticket

    async def _wait(self, contender: Contender, action: Action, known_ticket: int) -> Outcome:
        """Wait for the turn, for the end of the poll, or for a new ticket, which the other groups need."""
        outcome, was_first = Outcome.FREE, contender.blocker is None
        deadline = self._loop.time() + POLL_SECONDS
        self._drop_after(contender, POLL_SECONDS + TURN_SECONDS)
        while not self._is_ready(contender, action is Action.GUARD):
            outcome = Outcome.TURN
            is_late = self._loop.time() >= deadline
            if action is Action.JOIN or is_late or contender.ticket != known_ticket:
                outcome = Outcome.WAITING
                if is_late and was_first and contender.blocker is None:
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
        self._drop_after(contender, TURN_SECONDS if outcome is Outcome.WAITING else contender.turn_seconds)
        if outcome is not Outcome.WAITING and contender.turn_began is None:
            contender.turn_began = self._loop.time()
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
        self._waiters.expire()
        self.settling[contender] = None
        return self._is_settled(contender)

    def _is_settled(self, contender: Contender) -> bool:
        is_applied = self._machine.applied.index >= contender.guarded_index
        return is_applied and not self._is_locked(contender) and self._waiters.allows(contender.needs.footprint)

    def _is_locked(self, contender: Contender) -> bool:
        """Whether the contender would find a key locked.

        Its writes normally do not count, because they will follow its predecessor's decision in the log.
        """
        writes, reads, ranges = contender.needs.footprint
        return any(
            not shard.lock_table.allows(writes if contender.is_guarded else (), reads, ranges)
            or (contender.is_guarded and contender.needs.covers_lock_in(shard.lock_table))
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

    def _join(self, request: Request, needs: Needs, previous: Contender | None) -> Contender | None:
        """Put a contender in line, in place of its previous entry. Returns None if the line is full."""
        owner, size, contender = OWNER.get(), needs.footprint.size, None
        # The previous entry leaves last, so that nobody behind it gets a turn in between.
        if self._bytes + size <= MAX_RESERVED_BYTES and self._slots.try_acquire(owner):
            ticket = max(request.ticket, previous.ticket if previous else NO_TICKET) or self._new_ticket()
            self._highest_ticket, self._bytes = max(self._highest_ticket, ticket), self._bytes + size
            # Only a transaction that spans groups begins with JOIN.
            client, is_join = CONNECTION.get() or request.waiter, request.action is Action.JOIN
            contender = Contender(
                request.waiter, owner, client, ticket, request.footprint, needs, self._loop.time(), is_join
            )
            if previous is not None:
                contender.joined_at, contender.spans_groups = previous.joined_at, previous.spans_groups
                contender.has_seen_overrun = previous.has_seen_overrun
                contender.client_seconds = previous.client_seconds if ticket == previous.ticket else 0.0
            self._clients[client] += 1
            self._insert(contender)
        if previous is not None:
            # If another group has sent it to the end, the waiters of its client that it has held up go along.
            was_moved = request.ticket - previous.ticket > TICKET_GAP // 2
            held_up = self._own_followers(previous) if was_moved else []
            self._drop(previous)
            self._move_to_end([each for each in held_up if each.ticket < request.ticket])
        if contender is not None:
            self._by_id[contender.id] = contender
        return contender

    def _new_ticket(self) -> int:
        self._highest_ticket = min(self._highest_ticket + 1, MAX_TICKET)
        return self._highest_ticket

    def _insert(self, contender: Contender) -> None:
        insort(self._line, contender, key=ORDER)
        self._find_blocker(contender)
        for later in islice(self._line, self._position(contender) + 1, None):
            if later.blocker is None and contender.conflicts_with(later):
                later.blocker, contender.blocked[later] = contender, None
                self._end_guard(later)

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
        contender.expiry = self._loop.call_later(seconds, self._expire, contender)

    def _drop(self, contender: Contender) -> None:
        if self._by_id.get(contender.id) is not contender:
            return
        del self._by_id[contender.id]
        self._slots.release(contender.owner)
        self._bytes -= contender.needs.footprint.size
        self._clients[contender.client] -= 1
        if not self._clients[contender.client]:
            del self._clients[contender.client]
        cancel(contender.expiry)
        self._remove(contender)

    def _remove(self, contender: Contender) -> None:
        del self._line[self._position(contender)]
        self.settling.pop(contender, None)
        self._end_guard(contender)
        if contender.blocker is not None:
            del contender.blocker.blocked[contender]
        resolve(contender.poll)
        blocked, contender.blocked = contender.blocked, {}
        for later in blocked:
            self._find_blocker(later)

    # ---- Slow clients

    def _end_turn(self, holder: Contender, is_leaving: bool = False) -> None:
        """Charge a turn to its client, whose waiters go to the end of the line once it has used its quantum."""
        began, holder.turn_began = holder.turn_began, None
        if began is None or (seconds := self._loop.time() - began - FREE_SECONDS) <= 0:
            return
        own = self._own_followers(holder) + ([] if is_leaving else [holder])
        for each in own:
            each.client_seconds += seconds
        # Other clients may also wait in another group, behind a contender that is held up here.
        delays_others = len(self._clients) > 1 or any(each.spans_groups for each in own)
        if delays_others and any(each.client_seconds >= QUANTUM_SECONDS for each in own):
            self._highest_ticket += TICKET_GAP
            self._move_to_end(own)

    def _own_followers(self, contender: Contender) -> list[Contender]:
        if self._clients[contender.client] == 1:
            return []
        return [each for each in contender.followers() if each.client == contender.client]

    def _move_to_end(self, contenders: list[Contender]) -> None:
        """Move contenders of one client, and its later ones on the same keys, which must not overtake them."""
        if not contenders:
            return
        first, given = min(contenders, key=ORDER), set(contenders)
        moved, locks = list[Contender](), LockTable()
        for each in islice(self._line, self._position(first), None):
            is_waiting = each.client == first.client and each.blocker is not None
            if each in given or (is_waiting and not locks.allows(*each.needs.footprint)):
                moved.append(each)
                locks.add(*each.needs.footprint)
        for each in reversed(moved):
            self._remove(each)
        # Their tickets may be out of order, because another group has moved only some of them.
        for each in sorted(moved, key=attrgetter("joined_at")):
            each.ticket, each.client_seconds = self._new_ticket(), 0.0
            self._insert(each)

    def _expire(self, contender: Contender) -> None:
        """Drop a contender that has not come back in time. If its turn has run out, its client is slow."""
        if contender.turn_began is not None and contender.blocked:
            followers = sorted(contender.followers(), key=ORDER)
            for each in reversed(followers):
                if each.client == contender.client or each.has_seen_overrun:
                    self._drop(each)
                each.has_seen_overrun = True
            for each in followers:
                if each.client == contender.client:  # It must not return ahead of those that stay.
                    each.ticket = self._new_ticket()
            self._begin_probation(contender.client, contender.needs)
        self._drop(contender)

    def _begin_probation(self, client: Hashable, needs: Needs) -> None:
        def end() -> None:
            self._probation_bytes -= size
            self._on_probation[client].remove(needs)
            if not self._on_probation[client]:
                del self._on_probation[client]

        size = needs.footprint.size
        if self._probation_bytes + size <= MAX_PROBATION_BYTES:
            self._probation_bytes += size
            self._on_probation.setdefault(client, []).append(needs)
            self._loop.call_later(PROBATION_SECONDS, end)

    def _is_on_probation(self, needs: Needs) -> bool:
        return any(map(needs.conflicts_with, self._on_probation.get(CONNECTION.get(), ())))

    # ---- Guards

    def _end_guard(self, contender: Contender) -> None:
        contender.is_guarded, contender.checksums = False, None
        self.guarded.pop(contender, None)
        for write in contender.held_writes:
            resolve(write)
        if contender.held_writes:
            self._excuse_other_turns(contender.client, since=min(contender.held_writes.values()))
            contender.held_writes.clear()

    def _excuse_other_turns(self, client: Hashable, since: float) -> None:
        """Do not charge other clients for the time in which this one's guard has held writes back.

        Their commits may have waited behind those writes, because a clerk keeps its writes in order. A fast
        client would otherwise count as slow, and lose its place to the client that has delayed it.
        """
        now = self._loop.time()
        for each in self._line:
            if each.turn_began is not None and each.client != client:
                each.turn_began += now - max(since, each.turn_began)

    async def wait_for_guards(self, frame: bytes) -> None:
        """Hold back a write frame that conflicts with a guard, for one turn at most."""
        written, bodies = list[bytes](), list[Body]()
        try:
            for section in frames.unpack_sections(frame):
                for kind, key, value in zip(section.kinds, section.keys, section.values, strict=True):
                    if kind in TRANSACTIONS:
                        bodies.append(unpack(value))
                        written += [key for _, key, _ in bodies[-1].writes]
                    elif kind in frames.OPERATIONS and kind not in NEVER_HELD:
                        written += footprint(WRITE, kind, key, value).writes
        except MalformedFrame:
            return  # The state machine rejects it.
        guards = (each for each in self.guarded if not each.needs.locks.allows_write(written))
        guard = next((each for each in guards if not any(map(each.may_be_committing, bodies))), None)
        # A write that has a reservation of its own goes first, since the holder cannot prepare before it.
        if guard is not None and self._waiters.allows(Footprint(written, [], [])):
            write: asyncio.Future[None] = self._loop.create_future()
            guard.held_writes[write] = self._loop.time()
            timer = self._loop.call_later(guard.turn_seconds, resolve, write)
            try:
                await write
            finally:
                timer.cancel()
                guard.held_writes.pop(write, None)
