"""Paces a crowd that polls for one lock, by delaying the replies to its failed `SET NX` commands.

Thousands of pollers would saturate the proxy, and the holder's release would wait behind their polls. A late
reply delays its client's next poll. The replies are spread evenly, so a free lock soon finds a taker.

A *poll* repeats the key and the value of a `SET NX` that has failed, and each such value is the token of one
poller. So a single attempt at a lock is never delayed, and nor are clients that all set the same value.
"""

from __future__ import annotations

from dataclasses import dataclass, field

MIN_CROWD = 64  # Fewer pollers of one key are not paced.
POLL_INTERVAL_SECONDS = 0.002  # The time between two replies to a crowd, unless that would delay them too long.
DELAY_SHARE = 0.5  # A reply is delayed by at most this share of the timeout.
# All pollers are forgotten after this time, or after so many tokens, because some have given up.
MEMORY_SECONDS, MAX_TOKENS = 10.0, 50_000


@dataclass(slots=True)
class Crowd:
    """The pollers of one key."""

    tokens: set[int] = field(default_factory=set)  # The hashes of their values.
    last_reply_at: float = 0.0


class LockPolls:
    """The pollers of one login."""

    def __init__(self) -> None:
        self.crowds: dict[int, Crowd] = {}  # By the hash of the key, which may be long.
        self._token_count = 0
        self._forget_at = 0.0

    def on_success(self, key: bytes, token: bytes) -> None:
        if (crowd := self.crowds.get(hash(key))) is not None:
            crowd.tokens.discard(hash(token))

    def on_failure(self, key: bytes, token: bytes, now: float, max_seconds: float) -> float:
        """Record a failed `SET NX`, and return the seconds by which its reply should be delayed."""
        if now >= self._forget_at or self._token_count >= MAX_TOKENS:
            self.crowds, self._token_count, self._forget_at = {}, 0, now + MEMORY_SECONDS
        crowd = self.crowds.get(hash(key)) or self.crowds.setdefault(hash(key), Crowd())
        if hash(token) not in crowd.tokens:
            crowd.tokens.add(hash(token))
            self._token_count += 1
            return 0.0
        if len(crowd.tokens) < MIN_CROWD:
            return 0.0
        interval = min(POLL_INTERVAL_SECONDS, max_seconds / len(crowd.tokens))
        crowd.last_reply_at = min(max(now, crowd.last_reply_at + interval), now + max_seconds)
        return crowd.last_reply_at - now
