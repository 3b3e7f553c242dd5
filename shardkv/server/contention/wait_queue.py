"""Serves `kv.reserve`: a wait queue that orders contending transactions, so that they do not collide.

Transactions are optimistic, and a clerk runs them. One that has lost a conflict joins the leader's queue as a
*waiter*, before it reads again. It sends its *footprint*: the keys and ranges that it reads and writes. The
order is by age, as in wound-wait: each waiter has a ticket, and it gets a *grant* for its keys when no waiter
with a lower ticket needs a conflicting key. The clerk keeps the ticket across attempts, leader changes and
migrations, because the queue is only in the leader's memory.

A grant is advice: the transaction still validates its reads, so safety never depends on this module. A mistake
here can only delay or starve callers. So a change must preserve these invariants, which
`tests/server/contention/test_wait_queue_invariants.py` checks after each step of random walks:

1. The queue is in the order of the tickets, and a waiter's ticket never falls while it is in the queue.
2. A poll returns the grant only if no waiter ahead conflicts, and as soon as it has then settled (`WaitQueue`).
3. Only a waiter that is first has a guard in effect, so two guards never conflict.
4. Every wait is bounded: a poll by its action's `max_poll_seconds`, and a held write by one grant's length.
5. If the clerks fall silent, timers remove every waiter, guard and probation, and free their room.

The rules of `fairness.py` only drop waiters and move them back, so they can be tuned without breaking these
invariants. `tests/server/contention/test_wait_queue_rules.py` has a test for each rule, and
`test_slow_and_wide_grants.py` beside it checks the delays that clients see.

This file handles the requests, which are long polls (`wire/kv/wait_queue.py`). `QueueTicket` in
`client/core/commit/tickets.py` sends them. This file uses five parts, which are all in this directory:

    waiter.py        the records: `Waiter`, its `Needs` and its `Guard`
    waiter_list.py   who waits for whom
    fairness.py      what happens to a *client*, which is one connection, if its grants are slow
    guards.py        how a *guard* protects a grant, by holding back writes that ignore the queue
    reservations.py  `Reservations`: the operations outside the queue that wait for the same keys

An ordinary read or write is rejected if a two-phase commit has locked its key. It does not join the queue. On
its second rejection it *reserves* its keys, until a retry is served or the reservation expires. No grant begins
on reserved keys, so a series of grants cannot starve it.

A request has one of five actions. Each of the first three puts the waiter in the queue if it is not there.

    JOIN     Get a ticket, without waiting. If the grant can begin at once, it does, and the reply is FREE. Only
             a transaction that spans several groups begins with this.
    WAIT     Wait for the grant, for one poll at most.
    GUARD    The same, with a guard. A clerk asks for one if it has lost with a grant, or has many keys.
    COMMIT   Announce the commit, so that it may pass its own guard. The commit itself is a normal write.
    LEAVE    Leave the queue, which ends the grant.

LONG_WAIT is a variant of WAIT whose poll lasts longer while the waiter is blocked. Only a transaction in one
group may send it, because its grants in other groups would run out meanwhile.

A reply has the ticket and one of four outcomes. The reply to COMMIT and LEAVE is always DROPPED, and is unused.

    WAITING  The clerk must ask again.
    GRANTED  The grant has come, after a wait in this poll.
    FREE     The grant has come, without a wait in this poll.
    DROPPED  The waiter is not in the queue, and makes its attempt without a grant.

The clerk treats GRANTED and FREE alike, except that it remembers whether it got any WAITING or GRANTED. If so,
or if it has met a conflict, the keys are contended, and it queues its next transactions on them too.

These are the requests of one transaction that loses twice:

    1. Its first attempt, outside the queue, loses a conflict. It sends WAIT until it has the grant.
    2. It reads again and commits, but loses to a plain write, which ignores the queue.
    3. It stays in the queue, and sends GUARD until it has the grant again. Conflicting writes now wait.
    4. It reads again, sends COMMIT, and commits. Then it sends LEAVE, and the held writes go on.

In step 4, the commit may have to follow an earlier write of the same clerk, which the guard is holding back.
The clerk then sends JOIN after COMMIT. That is the one request which ends a guard without ending the grant.

Across groups, the clerk sends JOIN to each leader, and gets, say, the tickets 4 and 9. It then sends WAIT to
both with the highest, 9, so the first leader moves it back (Skeen's algorithm). Thus all groups agree on one
order, and waiters cannot deadlock. The clerk polls all leaders until all give it the grant at once. So it needs
no WAIT if all have answered its JOIN with FREE.

In this example, client A has the transactions A1 to A3, and client B has B1 and B2. All write the same key. A
poll lasts 250 ms, and a grant runs out after 500 ms. A client goes to the end of the queue once its grants have
taken 250 ms, its *quantum*. The reply to LEAVE is left out. `tests/server/contention/test_wait_queue_rules.py`
replays this.

    ms  | request  | replies                | queue    | why
    0   | A1 WAIT  | A1 FREE                | A1       | Nobody is ahead, so the grant of A1 begins.
    100 | A2 WAIT  |                        | A1 A2    |
    110 | B1 WAIT  |                        | A1 A2 B1 |
    300 | A1 LEAVE | A2 WAITING, B1 GRANTED | B1 A2    | A has used its quantum, so A2 gets a new ticket.
    305 | A2 WAIT  |                        | B1 A2    |
    310 | B1 LEAVE | A2 GRANTED             | A2       |
    320 | B2 WAIT  |                        | A2 B2    |
    570 |          | B2 WAITING             | A2 B2    | The poll has ended.
    575 | B2 WAIT  |                        | A2 B2    |
    810 |          | B2 GRANTED             | B2       | The grant of A2 has run out, which is an overrun.
    820 | A3 WAIT  | A3 DROPPED             | B2       | A is on probation, so A3 first tries without a grant.
"""

import asyncio

from shardkv.raft import Replica
from shardkv.server.contention.fairness import Fairness
from shardkv.server.contention.guards import Guards
from shardkv.server.contention.reservations import Reservations
from shardkv.server.contention.waiter import Guard, Needs, Usage, Waiter
from shardkv.server.contention.waiter_list import WaiterList
from shardkv.state.machine import ShardMachine
from shardkv.wire.kv.transactions import unpack
from shardkv.wire.kv.wait_queue import GRANT_SECONDS, NO_TICKET, POLL_SECONDS, Action, Outcome, Request
from shardkv.wire.rpc.fairness import CONNECTION, OWNER
from shardkv.wire.util.tasks import cancel, resolve


class WaitQueue:
    """The wait queue of one leader.

    While there are `settling` waiters, `GroupServer` calls `on_state_change` after entries were applied.
    Nothing is cleared when the leadership is lost: new polls are rejected, and the waiters expire.

    A waiter is *first* if none ahead conflicts with it, so that its `blocker` is None. That is not enough
    for a grant, because an attempt would fail while a two-phase commit has locked its keys. So a waiter that
    is first *settles* before its grant begins: see `_is_settled`. A waiter goes through these states:

        state      how it is recorded                  it ends when
        blocked    `blocker` is set                    all conflicting waiters ahead have left
        settling   it is in `settling` during a poll   `_is_settled` holds, and the poll returns the grant
        granted    `usage.grant_began` is set          it sends WAIT or GUARD, or it is dropped
        dropped    `is_dropped`                        never: a later request creates a new waiter

    A waiter with a lower ticket can overtake it, by arriving from another group or by changing its own keys.
    It is then blocked again, and loses its guard. But it stays in `settling` until its poll ends, and a grant
    that has begun goes on until its clerk polls again. A guard can be in effect from settling on.

    Until it is dropped, a waiter always has an `expiry` timer, so a dead clerk cannot hold up the queue. A
    clerk sends one poll at a time. If two overlap nevertheless, the older one is no longer woken, and ends at
    its deadline.
    """

    def __init__(self, replica: Replica, machine: ShardMachine, reservations: Reservations) -> None:
        self._replica = replica
        self._machine = machine
        # It is shared with the read and write paths, which record the rejections.
        self._reservations = reservations
        self._loop = asyncio.get_running_loop()
        self._queue = WaiterList(on_overtaken=self._end_guard, on_removed=self._on_removed)
        self._fairness = Fairness(self._queue)
        self._guards = Guards(reservations)
        # The callers on the hot path test these two collections, and skip their call if one is empty.
        self.settling: dict[Waiter, None] = {}  # An ordered set of the waiters that wait to settle.
        self.guarded = self._guards.holders  # The guards in effect. Without any, writes skip `wait_for_guards`.
        # The prepare of a two-phase commit must never wait, so a guard cannot hold it back. `Reservations`
        # aborts the prepares that conflict with a reservation, and with this live dict it does so for the
        # guards too.
        reservations.guards = self.guarded
        reservations.on_release = self.on_state_change  # The end of a reservation may let a waiter settle.

    def __len__(self) -> int:
        return len(self._queue)

    def stop(self) -> None:
        """Drop all waiters, because the replica is stopping."""
        for waiter in self._queue.last_to_first():
            self._queue.drop(waiter)

    def on_state_change(self) -> None:
        """Wake the waiters that have settled."""
        for waiter in self.settling:
            if self._is_settled(waiter):
                resolve(waiter.poll)

    async def wait_for_guards(self, frame: bytes) -> None:
        """Hold back a write frame that conflicts with a guard, for one grant at most."""
        await self._guards.hold_back(frame)

    # ---- Requests

    async def serve(self, request: Request) -> tuple[Outcome, int]:
        """Return the outcome and the ticket. Raises MalformedFrame or NotLeader."""
        waiter = self._queue.find(request.waiter)
        if request.action in (Action.COMMIT, Action.LEAVE):
            if waiter is not None:
                self._commit_or_leave(waiter, request)
            return Outcome.DROPPED, request.ticket

        self._replica.check_leader()
        # WAIT and GUARD ask for a new grant, and so end the present one. JOIN keeps it (step 4 at the top).
        if waiter is not None and request.action is not Action.JOIN:
            self._give_up_grant(waiter, request.action)
        if waiter is None or _is_outdated(waiter, request):
            needs = Needs(unpack(request.footprint))
            is_first_request = waiter is None and request.ticket == NO_TICKET
            if is_first_request and self._fairness.is_on_probation(CONNECTION.get(), needs):
                # The clerk keeps this ticket. If the attempt without a grant loses, its next request therefore
                # is not a first one, and joins the queue despite the probation.
                return Outcome.DROPPED, self._queue.new_ticket()
            waiter = self._join(request, needs, previous=waiter)
            if waiter is None:
                return Outcome.DROPPED, request.ticket

        # The poll ends early if the ticket is no longer this one, because the other groups need the new one.
        known_ticket = waiter.ticket if request.ticket == NO_TICKET else request.ticket
        outcome = await self._wait(waiter, request.action, known_ticket)
        return outcome, waiter.ticket

    def _commit_or_leave(self, waiter: Waiter, request: Request) -> None:
        if request.action is Action.COMMIT:
            # A COMMIT has no footprint. That field is empty, or has a checksum of each key and value that the
            # transaction writes, by which the guard tells its commit from those of others.
            self._guards.let_commit_pass(waiter, packed_checksums=request.footprint)
        else:
            self._fairness.end_grant(waiter, is_leaving=True)
            self._queue.drop(waiter)

    def _give_up_grant(self, waiter: Waiter, action: Action) -> None:
        """End the grant of a waiter that waits again, if it has one, and perhaps charge it to the quantum.

        A grant should be charged if the clerk has made an attempt in it, and not if the clerk was still waiting
        in another group. The request does not say which, so this guesses from the action and the guard. A guard
        is *closed*, and so stops conflicting writes, from when its waiter is first until the COMMIT.

            the waiter has                   is_closed   on WAIT       on GUARD
            no grant                         either      no effect     no effect
            a grant without a guard          False       not charged   charged: it has lost, so it wants a guard
            a guarded grant, before COMMIT   True        not charged   not charged: it is only polling again
            a guarded grant, after COMMIT    False       not charged   charged: its commit has failed

        A wrong guess affects only fairness. An unused grant is charged if GUARD follows a JOIN that got FREE,
        or if the waiter has lost its guard by being overtaken. A used grant is not charged if WAIT follows it,
        or if a guarded attempt has failed before its COMMIT.
        """
        if action is Action.GUARD and not waiter.guard.is_closed:
            self._fairness.end_grant(waiter, is_leaving=False)
        else:
            self._fairness.cancel_grant(waiter)

    def _join(self, request: Request, needs: Needs, previous: Waiter | None) -> Waiter | None:
        """Put a waiter in the queue, in place of its previous entry. Returns None if the queue is full."""
        waiter = None
        if self._queue.try_reserve(OWNER.get(), needs):
            waiter = self._new_waiter(request, needs, previous)
            self._queue.add(waiter)
        # The previous entry leaves last, so that nobody behind it gets a grant in between.
        if previous is not None:
            self._fairness.drop_replaced(previous, request.ticket)
        return waiter

    def _new_waiter(self, request: Request, needs: Needs, previous: Waiter | None) -> Waiter:
        if previous is None:
            ticket = self._queue.new_ticket() if request.ticket == NO_TICKET else request.ticket
            joined_at = self._loop.time()
            # Only such transactions begin with JOIN. After a drop it may be wrong, at a cost in fairness.
            usage = Usage(spans_groups=request.action is Action.JOIN)
        else:
            ticket = max(request.ticket, previous.ticket)
            joined_at = previous.joined_at
            usage = self._fairness.carry_over(previous, ticket)
        return Waiter(
            id=request.waiter,
            # The room in the queue is shared fairly among users, and the time of the grants among connections.
            owner=OWNER.get(),  # The user who has sent the request.
            client=CONNECTION.get() or request.waiter,  # Without a connection, it is a client of its own.
            packed_footprint=request.footprint,
            needs=needs,
            usage=usage,
            guard=Guard(needs),
            ticket=ticket,
            joined_at=joined_at,
        )

    # ---- Waiting

    async def _wait(self, waiter: Waiter, action: Action, known_ticket: int) -> Outcome:
        """Run one poll, and then give the clerk a limited time for its next request, or drop the waiter."""
        self._expire_after(waiter, action.max_poll_seconds + GRANT_SECONDS)
        outcome = await self._poll(waiter, action, known_ticket)
        if waiter.is_dropped:
            return Outcome.DROPPED
        self.settling.pop(waiter, None)
        if outcome is Outcome.WAITING:
            self._expire_after(waiter, GRANT_SECONDS)
        else:
            self._expire_after(waiter, waiter.grant_seconds)  # It is longer for one with very many keys.
            self._fairness.begin_grant(waiter)
        return outcome

    async def _poll(self, waiter: Waiter, action: Action, known_ticket: int) -> Outcome:
        """Wait for the grant, for the end of the poll, or for a new ticket, which the other groups need."""
        began = self._loop.time()
        was_first = waiter.blocker is None
        has_waited = False
        while not self._try_to_settle(waiter, wants_guard=action is Action.GUARD):
            deadline = began + (POLL_SECONDS if waiter.blocker is None else action.max_poll_seconds)
            if self._loop.time() >= deadline:
                if was_first and waiter.blocker is None:  # It has been first for a whole poll.
                    self._drop_locked()
                return Outcome.WAITING
            if action is Action.JOIN or waiter.ticket != known_ticket:
                return Outcome.WAITING
            await self._sleep_until_woken(waiter, deadline)
            if waiter.is_dropped:
                return Outcome.DROPPED
            has_waited = True
        return Outcome.GRANTED if has_waited else Outcome.FREE

    async def _sleep_until_woken(self, waiter: Waiter, deadline: float) -> None:
        poll = waiter.poll = self._loop.create_future()
        timer = self._loop.call_at(deadline, resolve, poll)
        try:
            await poll
        except asyncio.CancelledError:  # The connection has closed.
            self._queue.drop(waiter)
            raise
        finally:
            timer.cancel()

    def _expire_after(self, waiter: Waiter, seconds: float) -> None:
        cancel(waiter.expiry)
        waiter.expiry = self._loop.call_later(seconds, self._expire, waiter)

    def _expire(self, waiter: Waiter) -> None:
        self._fairness.on_expiry(waiter)
        self._queue.drop(waiter)

    # ---- Settling

    def _try_to_settle(self, waiter: Waiter, wants_guard: bool) -> bool:
        """Return whether the waiter may begin its grant. Once it is first, its guard closes at once."""
        if not wants_guard:
            self._end_guard(waiter)
        if waiter.blocker is not None:
            return False
        if wants_guard and not waiter.guard.is_closed:
            # The guard cannot stop the writes that are proposed already, so the grant waits for them.
            # This index is a lower bound: `waiting_proposals` counts only the commands that this leader has
            # proposed, and not, for example, an earlier leader's entries that are still to be applied. Just
            # after an election the grant may thus begin too early, which at worst makes its attempt fail.
            proposed_index = self._machine.applied.index + self._replica.waiting_proposals
            self._guards.close(waiter, proposed_index)
        # Reservations have no timers, so those that have run out are released here.
        self._reservations.expire()
        self.settling[waiter] = None
        return self._is_settled(waiter)

    def _is_settled(self, waiter: Waiter) -> bool:
        """Whether its guard's `proposed_index` (or 0) is applied, and its keys are not locked or reserved."""
        return (
            self._machine.applied.index >= waiter.guard.proposed_index
            and not self._is_locked(waiter)
            and self._reservations.allows(waiter.needs.footprint)
        )

    def _is_locked(self, waiter: Waiter) -> bool:
        """Whether a transaction that is prepared in a two-phase commit has locked one of the waiter's keys.

        Such a lock usually belongs to the holder of the previous grant, and ends when its decision to commit or
        abort is applied. The waiter reads at once, so the keys that it reads must be free. It writes only
        later, behind that decision in the log, so the keys that it only writes count only if it has a guard.
        """
        needs = waiter.needs
        writes, reads, ranges = needs.footprint
        has_guard = waiter.guard.is_closed
        for participants in self._machine.participants.by_shard.values():
            locks = participants.lock_table
            if not locks.allows(writes if has_guard else (), reads, ranges):
                return True
            # A waiter with very many keys names ranges that cover them. These are the ranges that it writes.
            if has_guard and needs.covers_lock_in(locks):
                return True
        return False

    def _drop_locked(self) -> None:
        """Drop all waiters with a key that is locked, or reserved by a write that waits for a lock.

        They would hold up others in other groups, and their clerks would take each WAITING for progress.

        This runs when one waiter has failed to settle for a whole poll, which is taken as the sign of a lock
        that lasts. The others are not timed one by one. If one is dropped needlessly, it only loses its grant.
        """
        for waiter in self._queue.last_to_first():
            if self._is_locked(waiter) or not self._reservations.allows(waiter.needs.footprint):
                self._queue.drop(waiter)

    # ---- Losing the first place

    def _on_removed(self, waiter: Waiter) -> None:
        self.settling.pop(waiter, None)
        self._end_guard(waiter)

    def _end_guard(self, waiter: Waiter) -> None:
        held_since = self._guards.end(waiter)
        if held_since is not None:
            self._fairness.excuse_other_grants(waiter.client, held_since)


def _is_outdated(waiter: Waiter, request: Request) -> bool:
    """Whether the request brings a higher ticket from another group, or the other keys of a new attempt."""
    return waiter.ticket < request.ticket or waiter.packed_footprint != request.footprint
