"""The write throttle of a leader: it slows the writers whose writes cause more background work than gets done.

Some writes leave work behind, which may take longer than the write did. Each kind of such work is a *reason*,
and has a *meter* that says how many seconds of it a frame causes:

    expiry       deleting the keys that get a TTL            `expiry/throttle.py`
    compaction   merging the tables of RocksDB's level 0     `writes/compaction_throttle.py`
    migration    copying the changes of a shard that moves   `migration/catch_up.py`

The rest is the same for all reasons. Those seconds are the frame's *price*, and go into a leaky bucket, whose
*debt* shrinks as time passes. The frame is committed at once, and its reply is held while there is debt.
Holding a reply, unlike holding a request, cannot reorder writes. A clerk has few frames in flight, and makes
them smaller if the replies are late. If a frame would still have to wait too long, it is rejected as busy.
Its writer then keeps a place in a line, so that retries are admitted in order, and none starves.

The held frames share the bucket's rate equally, as in processor sharing. So a cheap frame hardly waits for
somebody else's bulk load.

A migration holds no vote of two-phase commit, because the transaction's keys would stay locked in all its
shards. The reply has the length of the delay instead. The clerk unlocks the keys, and then holds its caller.
"""

import asyncio
import heapq
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from enum import StrEnum
from itertools import takewhile
from math import inf
from typing import NamedTuple
from zlib import crc32

from shardkv.raft import Busy
from shardkv.server.service import Service, StatusRequest
from shardkv.wire.calls import OUTRUNS_MOVE
from shardkv.wire.kv.frames import FRAME, NO_SESSION, SECTION, FrameHeader
from shardkv.wire.rpc.held_calls import holding_call
from shardkv.wire.status import ReplicaStatus, SlowedWrites

# A frame that would have to wait longer is rejected. Each rejection costs another upload, and halves the frames
# of its clerk, so this is a large part of the default timeout.
MAX_WAIT_SECONDS = 4.0
# This limits a retry-after, and the hold of a frame whose deadline is unknown. Early clients retry after a
# second.
SHORT_WAIT_SECONDS = 0.5
# A reply is held for at most this share of the time that its callers have left, because the write is done.
MAX_DEADLINE_SHARE = 0.5
# A rejected writer keeps its place in line for this long. A clerk retries much sooner.
PLACE_SECONDS = 3.0
# The status names a reason for this long after it has last slowed a frame.
REPORT_SECONDS = 3.0


class ThrottleReason(StrEnum):
    """Why writers are slowed. The values appear in the status and in metrics, so they must not change."""

    EXPIRY = "expiry"
    COMPACTION = "compaction"
    MIGRATION = "migration"


REJECTIONS = {
    ThrottleReason.EXPIRY: "keys get TTLs faster than this group can expire them",
    ThrottleReason.COMPACTION: "data arrives faster than this replica can compact it",
    ThrottleReason.MIGRATION: "shard {shard} " + OUTRUNS_MOVE,
}


class _Place(NamedTuple):
    """The place of a writer whose latest frame was rejected."""

    price: float
    expires_at: float


class Bucket:
    """A leaky bucket, kept as the time until which the charged frames have used up its rate."""

    def __init__(self, reason: ThrottleReason, shard: int = 0, credit_seconds: float = 0.0) -> None:
        """After a quiet time, writers may be `credit_seconds` ahead of the rate. `shard` is 0 for all."""
        self.reason, self.shard = reason, shard
        self.lifted = asyncio.Event()  # Setting this ends all holds. It is for a reason that has gone.
        self._credit_seconds = credit_seconds
        self._now = asyncio.get_running_loop().time
        self._paid_until = -inf
        # A heap of the times at which the waits end. A frame counts until then even if its reply has left, or
        # else callers with short timeouts would exceed the rate.
        self._waits: list[float] = []
        self._line: dict[bytes, _Place] = {}  # The rejected writers, in the order of their first rejections.

    def debt_seconds(self) -> float:
        """The charged work that is not paid yet. It is negative for credit."""
        return max(self._paid_until - self._now(), -self._credit_seconds)

    def charge(self, price: float) -> None:
        """Add the work of an admitted frame."""
        self._paid_until = self._now() + self.debt_seconds() + price

    def wait_seconds(self, price: float, ahead_seconds: float = 0.0) -> float:
        """How long a frame of this price has to wait now: for its fair share, but only while there is debt.

        `ahead_seconds` is the price of the frames that are to be admitted before it.
        """
        debt_seconds = self.debt_seconds() + ahead_seconds
        if debt_seconds <= 0 or self.lifted.is_set():
            return 0.0
        while self._waits and self._waits[0] <= self._now():
            heapq.heappop(self._waits)
        # Each frame gets an equal part of the rate, and there may be more frames before this wait has ended.
        # So the shares shrink as the debt grows, which keeps that bounded.
        sharing_frames = len(self._waits) + 1
        pressure = 1 + debt_seconds / MAX_WAIT_SECONDS
        return min(debt_seconds, price * sharing_frames * pressure)

    def excess_seconds(self, price: float, writer: bytes) -> float:
        """By how much a frame's wait would exceed the limit. If that is positive, its writer is put in line."""
        now = self._now()
        self._line = {each: place for each, place in self._line.items() if now < place.expires_at}
        ahead = takewhile(lambda each: each != writer, self._line)
        ahead_seconds = sum(self._line[each].price for each in ahead)
        excess_seconds = self.wait_seconds(price, ahead_seconds) - MAX_WAIT_SECONDS
        if excess_seconds > 0:
            self._line[writer] = _Place(price, now + PLACE_SECONDS)
        return excess_seconds

    def begin_wait(self, price: float, writer: bytes) -> float:
        """Charge an admitted frame, and return for how many seconds its reply has to wait."""
        self._line.pop(writer, None)
        self.charge(price)
        seconds = self.wait_seconds(price)
        if seconds:
            heapq.heappush(self._waits, self._now() + seconds)
        return min(seconds, MAX_WAIT_SECONDS)


class Bill(NamedTuple):
    """What one frame owes to one bucket."""

    bucket: Bucket
    price: float  # In seconds.


class WriteDelay(NamedTuple):
    """Until when a reply waits for one bucket."""

    bucket: Bucket
    until: float


Meter = Callable[[bytes, FrameHeader], Iterable[Bill]]
"""Prices a well-formed write frame. A frame without a bill is never slowed."""


def _writer_of(frame: bytes) -> bytes:
    """Identify the retries of a frame: by its first session, or without one by its operations."""
    session: bytes = SECTION.unpack_from(frame, FRAME.size)[1]
    return session if session != NO_SESSION else b"%d" % crc32(memoryview(frame)[FRAME.size :])


class WriteThrottle(Service):
    """Rejects frames and holds their replies, according to the bills of all meters."""

    def __init__(self, meters: Sequence[Meter]) -> None:
        self._meters = meters
        self._now = asyncio.get_running_loop().time
        # For each reason and shard that has slowed a frame recently, when that wait ends.
        self._slowed_until: dict[tuple[ThrottleReason, int], float] = {}
        # These are for the metrics.
        self.held_seconds = dict.fromkeys(ThrottleReason, 0.0)
        self.rejections = dict.fromkeys(ThrottleReason, 0)

    # Hot path: runs per unmerged frame.
    def admit(self, frame: bytes, header: FrameHeader) -> list[WriteDelay]:
        """Charge a well-formed frame, and return the delays of its reply. Raises Busy instead of charging."""
        bills = [bill for meter in self._meters for bill in meter(frame, header)]
        if not bills:
            return []
        writer = _writer_of(frame)
        for bucket, price in bills:
            if (excess_seconds := bucket.excess_seconds(price, writer)) > 0:
                raise self._rejection(bucket, excess_seconds)
        # Most retries do not report their remaining time, and gRPC calls report it only if it is short.
        max_seconds = MAX_DEADLINE_SHARE * header.remaining_ms / 1000 or SHORT_WAIT_SECONDS
        waits = [(bucket, bucket.begin_wait(price, writer)) for bucket, price in bills]
        return [WriteDelay(bucket, self._now() + min(seconds, max_seconds)) for bucket, seconds in waits]

    def _rejection(self, bucket: Bucket, excess_seconds: float) -> Busy:
        self.rejections[bucket.reason] += 1
        self._slowed_until[bucket.reason, bucket.shard] = self._now()
        text = "overloaded: " + REJECTIONS[bucket.reason].format(shard=bucket.shard)
        # The reason may end at any moment, so a long retry-after would fail calls needlessly.
        return Busy.after(text, min(excess_seconds, SHORT_WAIT_SECONDS))

    async def delay_reply(self, delays: Iterable[WriteDelay]) -> None:
        """Wait after the frame's commit. The delays overlap with it and with each other."""
        for bucket, until in delays:
            began = self._now()
            if until <= began:
                continue
            self._slowed_until[bucket.reason, bucket.shard] = until
            with suppress(TimeoutError), holding_call():
                async with asyncio.timeout_at(until):
                    await bucket.lifted.wait()
            self.held_seconds[bucket.reason] += self._now() - began

    def delegate(self, delay: WriteDelay) -> float:
        """Count a delay that the clerk will perform, and return its remaining seconds."""
        bucket, until = delay
        seconds = max(0.0, until - self._now())
        if seconds:
            self._slowed_until[bucket.reason, bucket.shard] = until
            self.held_seconds[bucket.reason] += seconds
        return seconds

    def status(self, request: StatusRequest) -> ReplicaStatus:
        oldest = self._now() - REPORT_SECONDS
        self._slowed_until = {cause: until for cause, until in self._slowed_until.items() if until > oldest}
        if not self._slowed_until:
            return ReplicaStatus()
        causes = sorted(self._slowed_until)
        slowed = [SlowedWrites(reason=reason.value, shard=shard) for reason, shard in causes]
        return ReplicaStatus(slowed_writes=slowed)
