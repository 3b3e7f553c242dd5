"""A token bucket that keeps bulk writers from creating TTLs faster than the group will be able to expire them.

In a large batch, a key takes less time to write than to expire. `pacing.py` slows the writers only once their
keys are due. With a TTL of an hour, the group would by then have accepted more than an hour's work.

So each new timer is charged the time that its expiry will take. While the bucket is in debt, the leader holds
the replies to *bulk frames*, which set TTLs and are too large for group commit. Holding a reply, unlike holding
a request, cannot reorder writes. If the debt grows nevertheless, further bulk frames are rejected.

A frame with few TTLs waits for only a part of the debt. It may come from a clerk that many callers share, as in
the Redis proxy, and their other writes must not pay for somebody else's bulk load.

A frame with a lock operation or a transaction is never held, because it may renew a lock or a claim. Those
writes, like small frames, take the leader longer than their expiry.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from shardkv.raft.errors import Busy
from shardkv.state.machine import ShardMachine
from shardkv.wire.calls import busy_text
from shardkv.wire.kv import frames


@dataclass(frozen=True, slots=True)
class ThrottleOptions:
    """The price of a new TTL, and the size of the bucket."""

    # Expiry may need this share of the leader's time. The rest is for the writes, and for catching up.
    max_share: float = 0.6
    # The assumed time to expire a key. Measurements outweigh it once they cover more than `assumed_keys`.
    assumed_key_seconds: float = 30e-6
    assumed_keys: int = 10_000
    # Measurements lose half their weight in this time, so that a slow moment does not limit writers for ever.
    half_life_seconds: float = 10.0
    # After a quiet time, writers may be this far ahead of the rate.
    credit_seconds: float = 1.0
    # A reply is held for at most this long, because early clients retry after a second.
    max_hold_seconds: float = 0.5
    # A frame with this many TTLs waits for the whole debt, and one with fewer for a proportional part.
    full_weight_ttls: int = 256
    # Any further debt is forgiven. It comes from writes that are not throttled, such as a restore's.
    max_debt_seconds: float = 2.0


OPTIONS = ThrottleOptions()


def weight_of(frame: bytes) -> float:
    """The part of the debt for which a well-formed frame waits. It is 0 if it may renew a lock or a claim."""
    if frames.has_kind(frame, frames.LEASE_KINDS):
        return 0.0
    kinds = b"".join(frame[start:end] for start, end in frames.section_spans(frame))
    ttls = kinds.count(frames.WITH_TTL) + kinds.count(frames.EXPIRE)
    return min(ttls / OPTIONS.full_weight_ttls, 1.0)


class TtlThrottle:
    """The bucket of one replica, kept as the time until which the new timers have used up the rate."""

    def __init__(self, machine: ShardMachine) -> None:
        self._machine = machine
        self._now = asyncio.get_running_loop().time
        self._paid_until = self._now() - OPTIONS.credit_seconds
        self._charged_timers = machine.expiry.new_timers
        # The sums over the recent full rounds of ticks, with the weights that they had at `_decayed_at`.
        self._keys = 0.0
        self._seconds = 0.0
        self._decayed_at = self._now()

    def record_expiry(self, keys: int, seconds: float) -> None:
        """Record how long ticks have taken for so many keys."""
        self._decay()
        self._keys += keys
        self._seconds += seconds

    def admit(self, weight: float) -> None:
        """Raise Busy if holding the reply to a frame of this weight would not be enough."""
        excess_seconds = self._charge() - OPTIONS.max_hold_seconds / weight
        if excess_seconds > 0:
            reason = "overloaded: keys get TTLs faster than this group can expire them"
            raise Busy(busy_text(reason, excess_seconds))

    async def hold_reply(self, weight: float) -> None:
        """Wait for its part of the debt to be paid, after a frame of this weight was applied."""
        debt_seconds = self._charge()
        if debt_seconds > 0:
            await asyncio.sleep(min(weight * debt_seconds, OPTIONS.max_hold_seconds))

    def _charge(self) -> float:
        """Charge the timers since the last call. Returns the debt in seconds, which is negative for credit."""
        total = self._machine.expiry.new_timers
        timers = max(0, total - self._charged_timers)  # A snapshot resets the counter.
        self._charged_timers = total
        # The timers may be from any time since the last call, so they are charged before the credit is limited.
        now = self._now()
        debt_seconds = self._paid_until + timers * self._key_seconds() / OPTIONS.max_share - now
        debt_seconds = min(max(debt_seconds, -OPTIONS.credit_seconds), OPTIONS.max_debt_seconds)
        self._paid_until = now + debt_seconds
        return debt_seconds

    def _key_seconds(self) -> float:
        """The estimated time to expire a key."""
        self._decay()
        assumed_seconds = OPTIONS.assumed_keys * OPTIONS.assumed_key_seconds
        return (self._seconds + assumed_seconds) / (self._keys + OPTIONS.assumed_keys)

    def _decay(self) -> None:
        now = self._now()
        weight = 0.5 ** ((now - self._decayed_at) / OPTIONS.half_life_seconds)
        self._keys *= weight
        self._seconds *= weight
        self._decayed_at = now
