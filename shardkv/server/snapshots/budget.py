"""Admission control for write barriers: a token bucket limits the time for which they pause writes. No I/O.

Overlapping barriers are charged only once, so they are admitted in rounds. A clerk first takes a *ticket*.
Whenever the bucket's balance is not negative, all tickets issued so far become valid at once. They stay valid
when the first barrier of that round overdraws the bucket again, up to `max_debt_seconds`. So a clerk can
collect valid tickets from several groups, and neither a nearer clerk nor one with fewer groups can starve it.
"""

from dataclasses import dataclass

from shardkv.server.snapshots.options import SnapshotOptions


@dataclass(slots=True)
class _Ticket:
    issued_at: float
    expires_at: float


class BarrierBudget:
    """Decides when a leader may raise the barrier of a snapshot. Times are seconds of a monotonic clock."""

    def __init__(self, options: SnapshotOptions, now: float) -> None:
        self._options = options
        self._balance = options.burst_seconds
        self._updated_at = self._solvent_at = now  # The second is the last time at which there was no debt.
        self._tickets: dict[bytes, _Ticket] = {}  # By snapshot id. The first one expires first.
        self._charged_until: dict[bytes, float] = {}  # This has an entry for each standing barrier.

    def enqueue(self, id: bytes, now: float) -> bool:
        """Issue a ticket, or extend it. Returns False if there are too many."""
        tickets = self._tickets
        while tickets and tickets[first := next(iter(tickets))].expires_at < now:
            del tickets[first]
        known = tickets.pop(id, None)
        if len(tickets) >= self._options.max_tickets:
            return False
        tickets[id] = _Ticket(known.issued_at if known else now, now + self._options.ticket_seconds)
        return True

    def has_ticket(self, id: bytes) -> bool:
        return id in self._tickets

    def discard(self, id: bytes) -> None:
        self._tickets.pop(id, None)

    def wait_seconds(self, id: bytes, now: float) -> float:
        """How long the holder of a ticket must wait at least, or 0 if its barrier may be raised now."""
        self._update(now)
        allowed_debt = self._options.max_debt_seconds if self._tickets[id].issued_at <= self._solvent_at else 0
        return max(0.0, -self._balance - allowed_debt) / self._options.barrier_share

    def begin(self, id: bytes, now: float, max_seconds: float) -> None:
        """Use up the ticket, and charge the time from now until `end`.

        At most `max_seconds` are charged. A barrier stands longer only if the group cannot commit, and then it
        is not what delays the writes.
        """
        self._update(now)
        self.discard(id)
        self._charged_until[id] = now + max_seconds

    def end(self, id: bytes, now: float) -> None:
        self._update(now)
        del self._charged_until[id]

    def _update(self, now: float) -> None:
        options, since = self._options, self._updated_at
        paused = max(0.0, min(now, max(self._charged_until.values(), default=since)) - since)
        earned = (now - since) * options.barrier_share
        self._balance, self._updated_at = min(options.burst_seconds, self._balance + earned - paused), now
        if self._balance >= 0:
            self._solvent_at = now
