"""The write throttle's meter for expiry: bulk writers create TTLs no faster than the group can expire them.

In a large batch, a key takes less time to write than to expire. `pacing.py` slows the writers only once their
keys are due. With a TTL of an hour, the group would by then have accepted more than an hour's work.

So each new timer is charged the time that its expiry will take, whatever has created it. But only frames that
set TTLs and are too large for group commit wait for that debt (`server/throttle.py`). A frame with a lock
operation or a transaction never does, because it may renew a lock or a claim. Those writes, like small frames,
take the leader longer than their expiry.
"""

from dataclasses import dataclass

from shardkv.server.throttle import MAX_WAIT_SECONDS, Bill, Bucket, ThrottleReason
from shardkv.state.machine import ShardMachine
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import FrameHeader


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
    # Any further debt is forgiven. It comes from writes that are not throttled, such as a restore's.
    max_debt_seconds: float = 2 * MAX_WAIT_SECONDS


OPTIONS = ThrottleOptions()


def count_ttls(frame: bytes) -> int:
    """The operations of a well-formed frame that set a TTL. It is 0 if the frame may renew a lock or claim."""
    if frames.has_kind(frame, frames.LEASE_KINDS):
        return 0
    kinds = b"".join(frame[start:end] for start, end in frames.section_spans(frame))
    return kinds.count(frames.WITH_TTL) + kinds.count(frames.EXPIRE)


class ExpiryMeter(Bucket):
    """Prices frames by their TTLs. It is its own bucket, because only the state tells which TTLs are new."""

    def __init__(self, machine: ShardMachine) -> None:
        super().__init__(ThrottleReason.EXPIRY, credit_seconds=OPTIONS.credit_seconds)
        self._machine = machine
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

    def bills(self, frame: bytes, header: FrameHeader) -> list[Bill]:
        ttls = count_ttls(frame) if header.version >= frames.TTL_VERSION else 0
        if not ttls:
            return []
        self._charge_new_timers()
        return [Bill(self, ttls * self._timer_price())]

    def charge(self, price: float) -> None:
        """Charge nothing yet. A key whose TTL is extended needs no new timer, so the price only sets a frame's
        share of the rate. The timers that it has really created are charged before the next frame.
        """

    def _charge_new_timers(self) -> None:
        total = self._machine.expiry.new_timers
        timers = max(0, total - self._charged_timers)  # A snapshot resets the counter.
        self._charged_timers = total
        # The timers may be from any time since the last call, so they are charged before the credit is limited.
        self._paid_until += timers * self._timer_price()
        self._paid_until = self._now() + min(self.debt_seconds(), OPTIONS.max_debt_seconds)

    def _timer_price(self) -> float:
        """The seconds that a new timer is charged: the estimated time to expire it, at the allowed share."""
        self._decay()
        assumed_seconds = OPTIONS.assumed_keys * OPTIONS.assumed_key_seconds
        key_seconds = (self._seconds + assumed_seconds) / (self._keys + OPTIONS.assumed_keys)
        return key_seconds / OPTIONS.max_share

    def _decay(self) -> None:
        now = self._now()
        weight = 0.5 ** ((now - self._decayed_at) / OPTIONS.half_life_seconds)
        self._keys *= weight
        self._seconds *= weight
        self._decayed_at = now
