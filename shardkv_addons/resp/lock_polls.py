"""Paces a crowd that polls for one lock with `SET NX`, and sends only a few of its polls to the cluster.

Thousands of pollers would saturate the proxy and the group, and the holder's release would wait behind them.
So each poll waits, which delays its client's next one. The waits end at even intervals, so a free lock soon
finds a taker. If another `SET NX` of the key was sent and has failed during the wait, the key has existed at
that instant. The poll can then fail at the same instant, without being sent.

A *poll* repeats the key and the value of a `SET NX` that has failed, and each such value is the token of one
poller. So a single attempt at a lock is never delayed, and nor are clients that all set the same value.
"""

from dataclasses import dataclass, field
from math import inf

MIN_CROWD = 64  # Fewer pollers of one key are not paced.
POLL_INTERVAL_SECONDS = 0.002  # The time between two polls of a crowd, unless that would delay them too long.
SEND_INTERVAL_SECONDS = 0.005  # One of them is sent after each such time, in case the lock has become free.
DELAY_SHARE = 0.5  # A poll is delayed by at most this share of the timeout.
# All pollers are forgotten after this time, or once they take this much memory, because some have given up.
MEMORY_SECONDS, MAX_BYTES = 30.0, 16 << 20
TOKEN_OVERHEAD_BYTES = 256  # The approximate memory that a poller takes beside its key.


@dataclass(slots=True)
class Crowd:
    """The pollers of one key."""

    tokens: set[int] = field(default_factory=set)  # The hashes of their values.
    last_due_at: float = -inf  # When the wait of the last poll ends.
    next_send_at: float = -inf
    existed_after: float = -inf  # The key is known to have existed at some instant after this time.


class LockPolls:
    """The pollers of one login."""

    def __init__(self) -> None:
        self.crowds: dict[bytes, Crowd] = {}
        self._size = 0
        self._forget_at = -inf

    def delay_of(self, key: bytes, token: bytes, now: float, max_seconds: float) -> float:
        """The seconds for which a command must wait. They are 0 unless it is a poll of a crowd."""
        crowd = self.crowds.get(key)
        if crowd is None or len(crowd.tokens) < MIN_CROWD or hash(token) not in crowd.tokens:
            return 0.0
        interval = min(POLL_INTERVAL_SECONDS, max_seconds / len(crowd.tokens))
        crowd.last_due_at = min(max(now, crowd.last_due_at + interval), now + max_seconds)
        return crowd.last_due_at - now

    def has_failed(self, key: bytes, began_at: float) -> bool:
        """Whether a poll that has waited since `began_at` may fail without being sent."""
        return key in self.crowds and self.crowds[key].existed_after > began_at

    def take_send(self, key: bytes, now: float) -> bool:
        """Whether the poll whose wait ends now is the next one to send."""
        crowd = self.crowds.get(key)
        if crowd is not None and now >= crowd.next_send_at:
            crowd.next_send_at = now + SEND_INTERVAL_SECONDS
            return True
        return False

    def on_success(self, key: bytes, token: bytes) -> None:
        if (crowd := self.crowds.get(key)) is not None:
            crowd.tokens.discard(hash(token))

    def on_failure(self, key: bytes, token: bytes, sent_at: float) -> None:
        if sent_at >= self._forget_at or self._size >= MAX_BYTES:
            self.crowds, self._size, self._forget_at = {}, 0, sent_at + MEMORY_SECONDS
        crowd = self.crowds.get(key) or self.crowds.setdefault(key, Crowd())
        crowd.existed_after = max(crowd.existed_after, sent_at)
        if hash(token) not in crowd.tokens:
            crowd.tokens.add(hash(token))
            self._size += len(key) + TOKEN_OVERHEAD_BYTES
