"""Serves `kv.reserve`: a ticket queue in which contending transactions take turns instead of colliding.

Transactions are optimistic, and a clerk runs them. One that has lost a conflict joins the leader's *line* as a
*contender*, before it reads again. It sends its *footprint*: the keys and ranges that it reads and writes. The
order is by age, as in wound-wait: each contender has a ticket, and it is that transaction's turn when no
contender with a lower ticket needs a conflicting key. The clerk keeps the ticket across attempts, leader
changes and migrations, because the line is only in the leader's memory.

A turn is advice: the transaction still validates its reads, so safety never depends on this module. A mistake
here can only delay or starve callers. So a change must preserve these invariants, which
`tests/server/contention/test_turn_invariants.py` checks after each step of random walks:

1. The line is in the order of the tickets, and a contender's ticket never falls while it is in line.
2. A poll returns the turn only if no contender ahead conflicts, and as soon as it has then settled (`Turns`).
3. Only a contender that is first has a guard in effect, so two guards never conflict.
4. Every wait is bounded: a poll by its action's `max_poll_seconds`, and a held write by the length of one turn.
5. If the clerks fall silent, timers remove every contender, guard and probation, and free their room.

The rules of `turn_fairness.py` only drop contenders and move them back, so they can be tuned without breaking
these invariants. `tests/server/contention/test_turn_rules.py` has a test for each rule, and
`test_slow_and_wide_turns.py` beside it checks the delays that clients see.

This file handles the requests, which are long polls (`wire/kv/turns.py`). `Reservation` in
`client/core/commit/turns.py` sends them. This file uses five parts, which are all in this directory:

    turn_contender.py   the records: `Contender`, its `Needs` and its `Guard`
    turn_line.py        who waits for whom
    turn_fairness.py    what happens to a *client*, which is one connection, if its turns are slow
    turn_guards.py      how a *guard* protects a turn, by holding back writes that ignore the line
    reservations.py     `Waiters`: the operations outside the line that wait for the same keys

A *waiter* is an ordinary read or write that was rejected because a two-phase commit has locked its key. It is
not a contender. On its second rejection it *reserves* its keys, until a retry is served or the reservation
expires. No turn begins on reserved keys, so a series of turns cannot starve it.

A request has one of five actions. Each of the first three puts the contender in line if it is not there.

    JOIN     Get a ticket, without waiting. If the turn can begin at once, it does, and the reply is FREE. Only
             a transaction that spans several groups begins with this.
    WAIT     Wait for the turn, for one poll at most.
    GUARD    The same, with a guard. A clerk asks for one after losing in its turn, or if it has very many keys.
    COMMIT   Announce the commit, so that it may pass its own guard. The commit itself is a normal write.
    LEAVE    Leave the line, which ends the turn.

LONG_WAIT is a variant of WAIT whose poll lasts longer while the contender is blocked. Only a transaction in one
group may send it, because its turns in other groups would run out meanwhile.

A reply has the ticket and one of four outcomes. The reply to COMMIT and LEAVE is always DROPPED, and is unused.

    WAITING  The clerk must ask again.
    TURN     The turn has come, after a wait in this poll.
    FREE     The turn has come, without a wait in this poll.
    DROPPED  The contender is not in line, and makes its attempt without a turn.

The clerk treats TURN and FREE alike, except that it remembers whether it got any WAITING or TURN. If so, or if
it has met a conflict, the keys are contended, and it queues its next transactions on them too.

These are the requests of one transaction that loses twice:

    1. Its first attempt, outside the line, loses a conflict. It sends WAIT until it has the turn.
    2. It reads again and commits, but loses to a plain write, which ignores the line.
    3. It stays in line, and sends GUARD until it has the turn again. Conflicting writes are now held back.
    4. It reads again, sends COMMIT, and commits. Then it sends LEAVE, and the held writes go on.

In step 4, the commit may have to follow an earlier write of the same clerk, which the guard is holding back.
The clerk then sends JOIN after COMMIT. That is the one request which ends a guard without ending the turn.

Across groups, the clerk sends JOIN to each leader, and gets, say, the tickets 4 and 9. It then sends WAIT to
both with the highest, 9, so the first leader moves it back (Skeen's algorithm). Thus all groups agree on one
order, and contenders cannot deadlock. The clerk polls all leaders until all give it the turn at once. So
it needs no WAIT if all have answered its JOIN with FREE.

In this example, client A has the transactions A1 to A3, and client B has B1 and B2. All write the same key. A
poll lasts 250 ms, and a turn runs out after 500 ms. A client goes to the end of the line once its turns have
taken 250 ms, its *quantum*. The reply to LEAVE is left out. `tests/server/contention/test_turn_rules.py`
replays this.

    ms  | request  | replies             | line     | why
    0   | A1 WAIT  | A1 FREE             | A1       | Nobody is ahead, so the turn of A1 begins.
    100 | A2 WAIT  |                     | A1 A2    |
    110 | B1 WAIT  |                     | A1 A2 B1 |
    300 | A1 LEAVE | A2 WAITING, B1 TURN | B1 A2    | A has used its quantum, so A2 gets a new ticket.
    305 | A2 WAIT  |                     | B1 A2    |
    310 | B1 LEAVE | A2 TURN             | A2       |
    320 | B2 WAIT  |                     | A2 B2    |
    570 |          | B2 WAITING          | A2 B2    | The poll has ended.
    575 | B2 WAIT  |                     | A2 B2    |
    810 |          | B2 TURN             | B2       | The turn of A2 has run out, which is an overrun.
    820 | A3 WAIT  | A3 DROPPED          | B2       | A is on probation, so A3 first tries without a turn.
"""

import asyncio

from shardkv.raft.replica import Replica
from shardkv.server.contention.reservations import Waiters
from shardkv.server.contention.turn_contender import Contender, Guard, Needs, Usage
from shardkv.server.contention.turn_fairness import Fairness
from shardkv.server.contention.turn_guards import Guards
from shardkv.server.contention.turn_line import Line
from shardkv.state.machine import ShardMachine
from shardkv.wire.kv.transactions import unpack
from shardkv.wire.kv.turns import NO_TICKET, POLL_SECONDS, TURN_SECONDS, Action, Outcome, Request
from shardkv.wire.rpc.fairness import CONNECTION, OWNER
from shardkv.wire.util.tasks import cancel, resolve


class Turns:
    """The turns at one leader.

    While there are `settling` contenders, `GroupServer` calls `on_state_change` after entries were applied.
    Nothing is cleared when the leadership is lost: new polls are rejected, and the contenders expire.

    A contender is *first* if none ahead conflicts with it, so that its `blocker` is None. That is not enough
    for a turn, because an attempt would fail while a two-phase commit has locked its keys. So a contender that
    is first *settles* before its turn begins: see `_is_settled`. A contender goes through these states:

        state      how it is recorded                  it ends when
        blocked    `blocker` is set                    all conflicting contenders ahead have left
        settling   it is in `settling` during a poll   `_is_settled` holds, and the poll returns the turn
        in turn    `usage.turn_began` is set           it sends WAIT or GUARD, or it is dropped
        dropped    `is_dropped`                        never: a later request creates a new contender

    A contender with a lower ticket can overtake it, by arriving from another group or by changing its own keys.
    It is then blocked again, and loses its guard. But it stays in `settling` until its poll ends, and a turn
    that has begun goes on until its clerk polls again. A guard can be in effect from settling on.

    Until it is dropped, a contender always has an `expiry` timer, so a dead clerk cannot hold up the line. A
    clerk sends one poll at a time. If two overlap nevertheless, the older one is no longer woken, and ends at
    its deadline.
    """

    def __init__(self, replica: Replica, machine: ShardMachine, waiters: Waiters) -> None:
        self._replica = replica
        self._machine = machine
        self._waiters = waiters  # It is shared with the read and write paths, which record the rejections.
        self._loop = asyncio.get_running_loop()
        self._line = Line(on_overtaken=self._end_guard, on_removed=self._on_removed)
        self._fairness = Fairness(self._line)
        self._guards = Guards(waiters)
        # The callers on the hot path test these two collections, and skip their call if one is empty.
        self.settling: dict[Contender, None] = {}  # An ordered set of the contenders that wait to settle.
        self.guarded = self._guards.holders  # The guards in effect. Without any, writes skip `wait_for_guards`.
        # The prepare of a two-phase commit must never wait, so a guard cannot hold it back. `Waiters` aborts
        # the prepares that conflict with a reservation, and with this live dict it does so for the guards too.
        waiters.guards = self.guarded
        waiters.on_release = self.on_state_change  # The end of a reservation may let a contender settle.

    def __len__(self) -> int:
        return len(self._line)

    def stop(self) -> None:
        """Drop all contenders, because the replica is stopping."""
        for contender in self._line.last_to_first():
            self._line.drop(contender)

    def on_state_change(self) -> None:
        """Wake the contenders that have settled."""
        for contender in self.settling:
            if self._is_settled(contender):
                resolve(contender.poll)

    async def wait_for_guards(self, frame: bytes) -> None:
        """Hold back a write frame that conflicts with a guard, for one turn at most."""
        await self._guards.hold_back(frame)

    # ---- Requests

    async def serve(self, request: Request) -> tuple[Outcome, int]:
        """Return the outcome and the ticket. Raises MalformedFrame or NotLeader."""
        contender = self._line.find(request.contender)
        if request.action in (Action.COMMIT, Action.LEAVE):
            if contender is not None:
                self._commit_or_leave(contender, request)
            return Outcome.DROPPED, request.ticket

        self._replica.check_leader()
        # WAIT and GUARD ask for a new turn, and so end the present one. JOIN keeps it (step 4 at the top).
        if contender is not None and request.action is not Action.JOIN:
            self._give_up_turn(contender, request.action)
        if contender is None or _is_outdated(contender, request):
            needs = Needs(unpack(request.footprint))
            is_first_request = contender is None and request.ticket == NO_TICKET
            if is_first_request and self._fairness.is_on_probation(CONNECTION.get(), needs):
                # The clerk keeps this ticket. If the attempt without a turn loses, its next request therefore
                # is not a first one, and joins the line despite the probation.
                return Outcome.DROPPED, self._line.new_ticket()
            contender = self._join(request, needs, previous=contender)
            if contender is None:
                return Outcome.DROPPED, request.ticket

        # The poll ends early if the ticket is no longer this one, because the other groups need the new one.
        known_ticket = contender.ticket if request.ticket == NO_TICKET else request.ticket
        outcome = await self._wait(contender, request.action, known_ticket)
        return outcome, contender.ticket

    def _commit_or_leave(self, contender: Contender, request: Request) -> None:
        if request.action is Action.COMMIT:
            # A COMMIT has no footprint. That field is empty, or has a checksum of each key and value that the
            # transaction writes, by which the guard tells its commit from those of others.
            self._guards.let_commit_pass(contender, packed_checksums=request.footprint)
        else:
            self._fairness.end_turn(contender, is_leaving=True)
            self._line.drop(contender)

    def _give_up_turn(self, contender: Contender, action: Action) -> None:
        """End the turn of a contender that waits again, if it has one, and perhaps charge it to the quantum.

        A turn should be charged if the clerk has made an attempt in it, and not if the clerk was still waiting
        in another group. The request does not say which, so this guesses from the action and the guard. A guard
        is *closed*, and so stops conflicting writes, from when its contender is first until the COMMIT.

            the contender has               is_closed   on WAIT       on GUARD
            no turn                         either      no effect     no effect
            a turn without a guard          False       not charged   charged: it has lost, so it wants a guard
            a guarded turn, before COMMIT   True        not charged   not charged: it is only polling again
            a guarded turn, after COMMIT    False       not charged   charged: its commit has failed

        A wrong guess affects only fairness. An unused turn is charged if GUARD follows a JOIN that got FREE, or
        if the contender has lost its guard by being overtaken. A used turn is not charged if WAIT follows it,
        or if a guarded attempt has failed before its COMMIT.
        """
        if action is Action.GUARD and not contender.guard.is_closed:
            self._fairness.end_turn(contender, is_leaving=False)
        else:
            self._fairness.cancel_turn(contender)

    def _join(self, request: Request, needs: Needs, previous: Contender | None) -> Contender | None:
        """Put a contender in line, in place of its previous entry. Returns None if the line is full."""
        contender = None
        if self._line.try_reserve(OWNER.get(), needs):
            contender = self._new_contender(request, needs, previous)
            self._line.add(contender)
        # The previous entry leaves last, so that nobody behind it gets a turn in between.
        if previous is not None:
            self._fairness.drop_replaced(previous, request.ticket)
        return contender

    def _new_contender(self, request: Request, needs: Needs, previous: Contender | None) -> Contender:
        if previous is None:
            ticket = self._line.new_ticket() if request.ticket == NO_TICKET else request.ticket
            joined_at = self._loop.time()
            # Only such transactions begin with JOIN. After a drop it may be wrong, at a cost in fairness.
            usage = Usage(spans_groups=request.action is Action.JOIN)
        else:
            ticket = max(request.ticket, previous.ticket)
            joined_at = previous.joined_at
            usage = self._fairness.carry_over(previous, ticket)
        return Contender(
            id=request.contender,
            # The room in the line is shared fairly among users, and the time of the turns among connections.
            owner=OWNER.get(),  # The user who has sent the request.
            client=CONNECTION.get() or request.contender,  # Without a connection, it is a client of its own.
            packed_footprint=request.footprint,
            needs=needs,
            usage=usage,
            guard=Guard(needs),
            ticket=ticket,
            joined_at=joined_at,
        )

    # ---- Waiting

    async def _wait(self, contender: Contender, action: Action, known_ticket: int) -> Outcome:
        """Run one poll, and then give the clerk a limited time for its next request, or drop the contender."""
        self._expire_after(contender, action.max_poll_seconds + TURN_SECONDS)
        outcome = await self._poll(contender, action, known_ticket)
        if contender.is_dropped:
            return Outcome.DROPPED
        self.settling.pop(contender, None)
        if outcome is Outcome.WAITING:
            self._expire_after(contender, TURN_SECONDS)
        else:
            self._expire_after(contender, contender.turn_seconds)  # It is longer for one with very many keys.
            self._fairness.begin_turn(contender)
        return outcome

    async def _poll(self, contender: Contender, action: Action, known_ticket: int) -> Outcome:
        """Wait for the turn, for the end of the poll, or for a new ticket, which the other groups need."""
        began = self._loop.time()
        was_first = contender.blocker is None
        has_waited = False
        while not self._try_to_settle(contender, wants_guard=action is Action.GUARD):
            deadline = began + (POLL_SECONDS if contender.blocker is None else action.max_poll_seconds)
            if self._loop.time() >= deadline:
                if was_first and contender.blocker is None:  # It has been first for a whole poll.
                    self._drop_locked()
                return Outcome.WAITING
            if action is Action.JOIN or contender.ticket != known_ticket:
                return Outcome.WAITING
            await self._sleep_until_woken(contender, deadline)
            if contender.is_dropped:
                return Outcome.DROPPED
            has_waited = True
        return Outcome.TURN if has_waited else Outcome.FREE

    async def _sleep_until_woken(self, contender: Contender, deadline: float) -> None:
        poll = contender.poll = self._loop.create_future()
        timer = self._loop.call_at(deadline, resolve, poll)
        try:
            await poll
        except asyncio.CancelledError:  # The connection has closed.
            self._line.drop(contender)
            raise
        finally:
            timer.cancel()

    def _expire_after(self, contender: Contender, seconds: float) -> None:
        cancel(contender.expiry)
        contender.expiry = self._loop.call_later(seconds, self._expire, contender)

    def _expire(self, contender: Contender) -> None:
        self._fairness.on_expiry(contender)
        self._line.drop(contender)

    # ---- Settling

    def _try_to_settle(self, contender: Contender, wants_guard: bool) -> bool:
        """Return whether the contender may begin its turn. Once it is first, its guard closes at once."""
        if not wants_guard:
            self._end_guard(contender)
        if contender.blocker is not None:
            return False
        if wants_guard and not contender.guard.is_closed:
            # The guard cannot stop the writes that are proposed already, so the turn waits for them.
            # This index is a lower bound: `waiting_proposals` counts only the commands that this leader has
            # proposed, and not, for example, an earlier leader's entries that are still to be applied. Just
            # after an election the turn may thus begin too early, which at worst makes its attempt fail.
            proposed_index = self._machine.applied.index + self._replica.waiting_proposals
            self._guards.close(contender, proposed_index)
        self._waiters.expire()  # Reservations have no timers, so those that have run out are released here.
        self.settling[contender] = None
        return self._is_settled(contender)

    def _is_settled(self, contender: Contender) -> bool:
        """Whether its guard's `proposed_index` (or 0) is applied, and its keys are not locked or reserved."""
        return (
            self._machine.applied.index >= contender.guard.proposed_index
            and not self._is_locked(contender)
            and self._waiters.allows(contender.needs.footprint)
        )

    def _is_locked(self, contender: Contender) -> bool:
        """Whether a transaction that is prepared in a two-phase commit has locked one of the contender's keys.

        Such a lock usually belongs to the holder of the previous turn, and ends when its decision to commit or
        abort is applied. The contender reads at once, so the keys that it reads must be free. It writes only
        later, behind that decision in the log, so the keys that it only writes count only if it has a guard.
        """
        needs = contender.needs
        writes, reads, ranges = needs.footprint
        has_guard = contender.guard.is_closed
        for participants in self._machine.participants.by_shard.values():
            locks = participants.lock_table
            if not locks.allows(writes if has_guard else (), reads, ranges):
                return True
            # A contender with very many keys names ranges that cover them. These are the ranges that it writes.
            if has_guard and needs.covers_lock_in(locks):
                return True
        return False

    def _drop_locked(self) -> None:
        """Drop all contenders with a key that is locked, or reserved by a write that waits for a lock.

        They would hold up others in other groups, and their clerks would take each WAITING for progress.

        This runs when one contender has failed to settle for a whole poll, which is taken as the sign of a lock
        that lasts. The others are not timed one by one. If one is dropped needlessly, it only loses its turn.
        """
        for contender in self._line.last_to_first():
            if self._is_locked(contender) or not self._waiters.allows(contender.needs.footprint):
                self._line.drop(contender)

    # ---- Losing the first place

    def _on_removed(self, contender: Contender) -> None:
        self.settling.pop(contender, None)
        self._end_guard(contender)

    def _end_guard(self, contender: Contender) -> None:
        held_since = self._guards.end(contender)
        if held_since is not None:
            self._fairness.excuse_other_turns(contender.client, held_since)


def _is_outdated(contender: Contender, request: Request) -> bool:
    """Whether the request brings a higher ticket from another group, or the other keys of a new attempt."""
    return contender.ticket < request.ticket or contender.packed_footprint != request.footprint
