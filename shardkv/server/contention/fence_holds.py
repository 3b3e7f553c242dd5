"""The holds of read fences (`reads/read_fences.py`): short shared locks in the leader's memory, which make it
likely that the keys do not change before a fence is closed. Safety never needs a hold to last. But while one
is `standing`, no write to its keys may be proposed, because `Action.CLOSE_HOLD` confirms that.

A held write does not wait here. It is rejected with `LOCKED` and retried by its clerk, so that it delays no
other write of its frame or its connection. That retry passes all younger holds, because a distant clerk may
never arrive between two.

Writers go first: a token bucket limits the time for which holds delay any write. Holds that delay nothing are
free, and overlapping ones are charged once. Without tokens, a fence gets no hold, and its reader learns when
there will be some. So waiting readers return together, and share one *round*. Who gets a hold depends on the
opening's `Priority`:

    NONE    never. A first attempt is optimistic, so readers of quiet keys never delay a write.
    RETRY   if the next round is due, which begins it, or if no hold has ended since it began.
    URGENT  also with a small debt, because the rounds of a reader's groups need not coincide.
"""

import asyncio
from collections.abc import Hashable, Iterable
from dataclasses import dataclass
from functools import partial
from itertools import starmap
from math import inf

from shardkv.server.contention.reservations import footprint
from shardkv.state.txn.lock_table import LockTable
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import ABANDON, DELETE_RANGE, RENEW, SETTLE, WRITE, MalformedFrame
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.kv.read_fences import MAX_HOLD_SECONDS, FenceRequest, Priority
from shardkv.wire.kv.transactions import KINDS_WITH_BODY, Span
from shardkv.wire.rpc.fairness import CONNECTION
from shardkv.wire.util.limits import TokenBucket
from shardkv.wire.util.tasks import cancel

# A fence may be waiting for the first, and the other two change no value.
NEVER_HELD = frozenset((SETTLE, ABANDON, RENEW))

Write = tuple[int, bytes, bytes]  # The kind, the key and the argument of an operation.


@dataclass(frozen=True, slots=True)
class HoldOptions:
    """The tuning values of the holds of read fences."""

    # The share of the time for which holds may delay writes. A write loses somewhat more, until its next retry.
    share: float = 0.25
    # A delay is charged this much beyond its duration, for a clerk's shortest backoff and its second request.
    # On a fast network, those cost a writer more than the hold itself.
    retry_seconds: float = 0.0045
    # An idle group saves up this much time.
    burst_seconds: float = 0.01
    # With more debt than this, not even an urgent opening gets a hold.
    max_debt_seconds: float = 0.05
    # Once writes have been delayed for this long, they go before all further holds.
    join_seconds: float = 0.005
    # If a hold has delayed writes until its time was up, its connection gets none for this multiple of that
    # time, unless it still closes the fence.
    probation_factor: float = 10.0
    # Beyond these limits, further fences get no hold. The second is for their requests together.
    max_holds: int = 1024
    max_bytes: int = 8 << 20
    # A retried write passes an urgent hold only after this long. Otherwise retries could starve a reader.
    urgent_seconds: float = 0.15
    # A rejected write is remembered for at least this long, unless there are too many.
    memory_seconds: float = 3.0
    max_rejected: int = 8192


OPTIONS = HoldOptions()


@dataclass(slots=True)
class _Hold:
    request: FenceRequest
    ranges: KeyRanges
    size: int
    began_at: float
    timer: asyncio.TimerHandle
    position: bytes = b""  # The opening sets it once the earlier writes have ended.


class FenceHolds:
    """A leader's holds. While any is `standing` or a write is `rejected`, frames must pass `held_writes`."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.standing: dict[bytes, _Hold] = {}  # By the fence's id.
        # When each held write that has not come back was first rejected, by its session and key.
        self.rejected: dict[tuple[bytes, bytes], float] = {}
        self._forgetting: asyncio.TimerHandle | None = None
        self._locks = LockTable()  # The keys and ranges of all holds.
        self._bytes = 0
        self._delaying: set[bytes] = set()  # The ids of the standing holds that have rejected a write.
        self._charged_until = self._loop.time()
        self._delay_began_at = 0.0  # When `_delaying` last ceased to be empty.
        self._budget = TokenBucket(OPTIONS.share, OPTIONS.burst_seconds, self._charged_until)
        self._last_delay_seconds = 0.0  # How long the previous delay lasted, up to `burst_seconds`.
        self._is_round_open = False
        self._next_round_at: float | None = None  # All waiting readers are told this one time.
        # For each connection on probation, the fence that it has not closed, and the end of the probation.
        self._probations: dict[Hashable, tuple[bytes, float]] = {}

    # ---- Readers

    def begin(self, request: FenceRequest, ranges: KeyRanges, size: int) -> bool:
        """Give an opening a hold if it may have one, and return whether it has one."""
        if request.id in self.standing:
            return True  # The request is a repetition.
        is_full = len(self.standing) >= OPTIONS.max_holds or self._bytes + size > OPTIONS.max_bytes
        if is_full or self._probation_seconds() or not self._admit(request.priority):
            return False
        seconds = min(request.hold_ms / 1000, MAX_HOLD_SECONDS)
        timer = self._loop.call_later(seconds, partial(self._expire, request.id, CONNECTION.get(), seconds))
        self.standing[request.id] = _Hold(request, ranges, size, self._loop.time(), timer)
        self._locks.add((), request.keys, request.spans)
        self._bytes += size
        return True

    def _admit(self, priority: Priority) -> bool:
        balance = self._charge()
        is_too_late = self._delaying and self._loop.time() > self._delay_began_at + OPTIONS.join_seconds
        if priority is Priority.NONE or is_too_late or balance < -OPTIONS.max_debt_seconds:
            return False
        is_due = balance >= 0 if self._next_round_at is None else self._loop.time() >= self._next_round_at
        if is_due:
            self._is_round_open, self._next_round_at = True, None
        return self._is_round_open or priority is Priority.URGENT

    def end(self, id: bytes) -> None:
        """End the hold of a fence that its reader has closed, if it has one."""
        unclosed_id, _ = self._probations.get(CONNECTION.get(), (None, 0.0))
        if unclosed_id == id:
            del self._probations[CONNECTION.get()]
        self._release(id)

    def wait_seconds(self) -> float:
        """The time until the caller's next attempt can expect a hold."""
        now, debt = self._loop.time(), -self._charge()
        if self._next_round_at is None or debt > OPTIONS.max_debt_seconds:
            if self._delaying:  # This delay probably lasts as long as the previous one.
                debt += max(0.0, self._delay_began_at + self._last_delay_seconds - now)
            self._next_round_at = now + debt / OPTIONS.share if debt > 0 else None
        return max((self._next_round_at or now) - now, self._probation_seconds())

    def stop(self) -> None:
        cancel(self._forgetting)
        for id in list(self.standing):
            self._release(id)

    def _release(self, id: bytes) -> None:
        hold = self.standing.pop(id, None)
        if hold is None:
            return
        hold.timer.cancel()
        self._locks.remove((), hold.request.keys, hold.request.spans)
        self._bytes -= hold.size
        self._charge()
        if self._delaying == {id}:
            self._last_delay_seconds = min(self._loop.time() - self._delay_began_at, OPTIONS.burst_seconds)
        self._delaying.discard(id)
        self._is_round_open = False

    def _expire(self, id: bytes, connection: Hashable, seconds: float) -> None:
        if id in self._delaying:
            now = self._loop.time()
            self._probations = {each: entry for each, entry in self._probations.items() if entry[1] > now}
            self._probations[connection] = id, now + OPTIONS.probation_factor * seconds
        self._release(id)

    def _probation_seconds(self) -> float:
        _, ends_at = self._probations.get(CONNECTION.get(), (None, 0.0))
        return max(0.0, ends_at - self._loop.time())

    def _charge(self) -> float:
        """Charge the time for which writes have been delayed since the last call, and return the balance."""
        now = self._loop.time()
        if self._delaying:
            self._budget.take(now - self._charged_until, now)
        self._charged_until = now
        return self._budget.balance(now)

    # ---- Writers

    def held_writes(self, frame: bytes) -> set[Write]:
        """The operations of a well-formed write frame that must be retried later. This charges their delay."""
        held: set[Write] = set()
        delayed: list[Span] = []  # Where those would write.
        overtaken: list[Span] = []  # Where earlier writes pass younger holds.
        passes_before = self._passing_time()
        for section in frames.unpack_sections(frame):
            rejected_at = {
                key: self.rejected.pop((section.session, key))
                for key in section.keys
                if (section.session, key) in self.rejected
            }
            for write in self._candidates(section):
                spans, key = self._conflicts(*write), write[1]
                if spans and rejected_at.get(key, inf) < passes_before:
                    overtaken += spans
                elif spans:
                    held.add(write)
                    delayed += spans
                    self._remember(section.session, key, rejected_at.get(key, self._loop.time()))
        if held:
            self._charge()
            if not self._delaying:
                self._delay_began_at = self._charged_until
                self._budget.take(OPTIONS.retry_seconds, self._charged_until)
            self._delaying.update(self._holds_at(delayed))
        for id in self._holds_at(overtaken):
            self._release(id)  # Its close must not confirm that it has stood.
        return held

    def _passing_time(self) -> float:
        """The writes that were first rejected before this time pass all standing holds."""
        oldest_at = min((hold.began_at for hold in self.standing.values()), default=inf)
        if any(hold.request.priority is Priority.URGENT for hold in self.standing.values()):
            return min(oldest_at, self._loop.time() - OPTIONS.urgent_seconds)
        return oldest_at

    def _remember(self, session: bytes, key: bytes, rejected_at: float) -> None:
        if len(self.rejected) < OPTIONS.max_rejected:
            self.rejected[session, key] = rejected_at
        if self._forgetting is None:
            self._forgetting = self._loop.call_later(OPTIONS.memory_seconds, self._forget)

    def _forget(self) -> None:
        """Drop the rejected writes that have not come back."""
        oldest_at = self._loop.time() - OPTIONS.memory_seconds
        self.rejected = {write: at for write, at in self.rejected.items() if at > oldest_at}
        self._forgetting = (
            self._loop.call_later(OPTIONS.memory_seconds, self._forget) if self.rejected else None
        )

    def _holds_at(self, spans: list[Span]) -> list[bytes]:
        return [id for id, hold in self.standing.items() if any(starmap(hold.ranges.overlaps, spans))]

    def _candidates(self, section: frames.Section) -> Iterable[Write]:
        """The operations of a section, unless its column of keys shows that none is held."""
        has_other_keys = DELETE_RANGE in section.kinds or not set(section.kinds).isdisjoint(KINDS_WITH_BODY)
        if self.standing and (has_other_keys or not self._locks.allows_write(section.keys)):
            return zip(section.kinds, section.keys, section.values, strict=True)
        return ()

    def _conflicts(self, kind: int, key: bytes, value: bytes) -> list[Span]:
        """The ranges in which an operation would write held keys."""
        if kind in NEVER_HELD or kind not in frames.OPERATIONS:
            return []
        try:
            if kind == DELETE_RANGE:
                span = key, frames.unpack_range(value)[0]
                return [] if self._locks.first_locked(*span) is None else [span]
            written = footprint(WRITE, kind, key, value).writes
        except MalformedFrame:
            return []  # The state machine rejects it.
        return [(each, each + b"\0") for each in written if not self._locks.allows_write([each])]
