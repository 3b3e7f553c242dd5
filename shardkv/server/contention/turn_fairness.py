"""The fairness policy of the line (`turns.py`): round-robin scheduling among clients, with a time quantum.

A *client* is a connection. It may have many transactions in the line, and if it is slow, their turns must not
add up. The *holder* is the contender that has the turn, and its *followers* are those that wait for it,
directly or through others (`turn_contender.py`). `turns.py` has a timeline of the three rules:

1. **Quantum.** A turn's length is charged to the holder, and to its client's contenders that wait for it. Once
   one of them has been charged `QUANTUM_SECONDS`, they all get new tickets at the end of the line, oldest
   first. Clerks of every release take the highest ticket that they have seen to their other groups, so the
   groups still agree on the order.
2. **Overrun.** When a turn runs out, the contenders of the same client behind it are dropped, and so is every
   contender that has seen this happen before. They all make an attempt without a turn, which favors the fast
   ones. Those that lose return to the line, but a clerk does not return after a slow attempt.
3. **Probation.** For `PROBATION_SECONDS` after an overrun, that client's new transactions on these keys begin
   with such an attempt too.

A change must keep two things true. This module changes the order only by dropping contenders and by giving them
higher tickets, because a clerk ignores a lower one. And it never gives a new ticket to a contender of another
client than the slow one.
"""

import asyncio
from collections.abc import Hashable

from shardkv.server.contention.reservations import MAX_RESERVED_BYTES
from shardkv.server.contention.turn_contender import Contender, Needs, Usage
from shardkv.server.contention.turn_line import ORDER, Line
from shardkv.state.txn.lock_table import LockTable
from shardkv.wire.kv.turns import TURN_SECONDS

# A slow client delays another's contender by less than this plus one turn.
QUANTUM_SECONDS = TURN_SECONDS / 2
# This much of each turn is not charged, so that fast transactions keep their order. It adds up to little,
# because a clerk has only a few contenders for a key.
FREE_SECONDS = 0.02
# With this probation, a client whose turns always run out wastes a tenth of the time.
PROBATION_SECONDS = 9 * TURN_SECONDS
MAX_PROBATION_BYTES = MAX_RESERVED_BYTES // 32  # While the footprints take this much, no probation begins.
# This many tickets are skipped before a move to the end of the line. So the new tickets are also the last in
# groups that have issued more, and those groups can tell that the contender was moved.
TICKET_GAP = 1 << 20


class Fairness:
    """Times the turns, and moves or drops the contenders of slow clients. It owns each contender's `usage`."""

    def __init__(self, line: Line) -> None:
        self._line = line
        self._loop = asyncio.get_running_loop()
        self._on_probation: dict[Hashable, list[Needs]] = {}  # The needs of a client's turns that have run out.
        self._probation_bytes = 0

    # ---- The quantum

    def begin_turn(self, contender: Contender) -> None:
        if contender.usage.turn_began is None:
            contender.usage.turn_began = self._loop.time()

    def cancel_turn(self, contender: Contender) -> None:
        """Stop timing a turn, without charging it."""
        contender.usage.turn_began = None

    def end_turn(self, holder: Contender, is_leaving: bool) -> None:
        """Charge a turn to its client, whose contenders go to the end once it has used its quantum."""
        began = holder.usage.turn_began
        if began is None:
            return
        holder.usage.turn_began = None
        seconds = self._loop.time() - began - FREE_SECONDS
        if seconds <= 0:  # A fast turn earns no credit for a later slow one.
            return
        charged = self._own_followers(holder)
        if not is_leaving:
            charged.append(holder)
        for contender in charged:
            contender.usage.client_seconds += seconds

        has_used_quantum = any(each.usage.client_seconds >= QUANTUM_SECONDS for each in charged)
        # Other clients may also wait in another group, behind a contender that is held up here.
        delays_others = len(self._line.clients) > 1 or any(each.usage.spans_groups for each in charged)
        if has_used_quantum and delays_others:
            self._line.skip_tickets(TICKET_GAP)
            self._move_to_end(charged)

    def excuse_other_turns(self, client: Hashable, since: float) -> None:
        """Do not charge other clients for the time in which this one's guard has held writes back.

        Their commits may have waited behind those writes, because a clerk keeps its writes in order. A fast
        client would otherwise count as slow, and lose its place to the client that has delayed it.
        """
        now = self._loop.time()
        for contender in self._line:
            usage = contender.usage
            if usage.turn_began is not None and contender.client != client:
                excused_seconds = now - max(since, usage.turn_began)
                usage.turn_began += excused_seconds

    def _own_followers(self, contender: Contender) -> list[Contender]:
        """The contenders of the same client that wait for this one."""
        return [each for each in contender.followers() if each.client == contender.client]

    def _move_to_end(self, contenders: list[Contender]) -> None:
        """Move contenders of one client, and its later ones on the same keys, which must not overtake them."""
        if not contenders:
            return
        first = min(contenders, key=ORDER)
        given = set(contenders)
        moved: list[Contender] = []
        moved_locks = LockTable()
        for each in self._line.starting_at(first):
            if each in given or (each.client == first.client and not moved_locks.allows(*each.needs.footprint)):
                moved.append(each)
                moved_locks.add(*each.needs.footprint)
        self._line.move_to_end(moved)
        for each in moved:
            each.usage.client_seconds = 0.0  # A new ticket begins a new quantum.

    # ---- A new entry for the same transaction

    def carry_over(self, previous: Contender, ticket: int) -> Usage:
        """The usage of the entry with this ticket that replaces `previous`."""
        usage = Usage(previous.usage.spans_groups, has_seen_overrun=previous.usage.has_seen_overrun)
        if ticket == previous.ticket:
            usage.client_seconds = previous.usage.client_seconds
        return usage

    def drop_replaced(self, previous: Contender, requested_ticket: int) -> None:
        """Drop an entry that was replaced. If another group has moved the transaction to the end of its line,
        the contenders of its client that it has held up here go along.
        """
        was_moved = requested_ticket - previous.ticket > TICKET_GAP // 2
        held_up = self._own_followers(previous) if was_moved else []
        self._line.drop(previous)
        self._move_to_end([each for each in held_up if each.ticket < requested_ticket])

    # ---- Overruns and probation

    def on_expiry(self, contender: Contender) -> None:
        """Handle a contender that has not come back in time, before it is dropped."""
        is_overrun = contender.usage.turn_began is not None
        if not is_overrun or not contender.blocked:
            return
        followers = sorted(contender.followers(), key=ORDER)
        for follower in reversed(followers):
            if follower.client == contender.client or follower.usage.has_seen_overrun:
                self._line.drop(follower)
            follower.usage.has_seen_overrun = True
        # The reply to a dropped contender's poll carries its ticket. With a new one, the slow client's
        # transactions cannot return ahead of those that stay.
        for follower in followers:
            if follower.client == contender.client:
                follower.ticket = self._line.new_ticket()
        self._begin_probation(contender.client, contender.needs)

    def is_on_probation(self, client: Hashable, needs: Needs) -> bool:
        return any(needs.conflicts_with(overrun) for overrun in self._on_probation.get(client, ()))

    def _begin_probation(self, client: Hashable, needs: Needs) -> None:
        size = needs.footprint.size
        if self._probation_bytes + size <= MAX_PROBATION_BYTES:
            self._probation_bytes += size
            self._on_probation.setdefault(client, []).append(needs)
            self._loop.call_later(PROBATION_SECONDS, self._end_probation, client, needs)

    def _end_probation(self, client: Hashable, needs: Needs) -> None:
        self._probation_bytes -= needs.footprint.size
        self._on_probation[client].remove(needs)
        if not self._on_probation[client]:
            del self._on_probation[client]
