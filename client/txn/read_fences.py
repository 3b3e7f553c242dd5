"""Read fences make reads in several groups see one instant, with no clock, log entry or write permission.

1. *Open* the fence in all groups at once. Each leader returns its position in the log, and small values.
2. Make any ordinary reads of the fenced keys.
3. *Close* it in all groups at once. Each leader confirms that the keys have not changed since its position, and
   that no prepared transaction is about to change them (`shardkv/server/reads/read_fences.py`).

If all confirm, the keys had the values that were read at every moment between the last opening and the first
close. Safety rests on that alone. A reader that has failed tries again, and each leader then *holds* back the
keys' writes in between. Holds have a budget, so the reader first waits until all of its groups can give one
(`shardkv/server/contention/fence_holds.py`).

Only leaders serve read fences, and only for shards that stay in place. If a fence cannot be opened, its reader
validates its reads by `buffer.py::ReadValidation`. Those ordinary reads also report any error.
"""

import asyncio
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from math import ceil, inf
from typing import NamedTuple

from shardkv.client.errors import BadRequest, ShardKVError
from shardkv.client.snapshots.calls import GroupCalls, Retriable
from shardkv.shardctrler.shard_map import NO_GROUP, Gid
from shardkv.wire.kv.frames import FIRST_KEY, MAX_U32, MalformedFrame
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.kv.read_fences import (
    CLOSES,
    ID_BYTES,
    MAX_KEYS,
    MAX_REQUEST_BYTES,
    METHOD,
    POSITION,
    Action,
    FenceReply,
    FenceRequest,
    Outcome,
    Priority,
)
from shardkv.wire.kv.transactions import Body, Span
from shardkv.wire.kv.versions import conditions_of

# The priority of each attempt. After the last, the reader gives up on read fences.
RETRY_PRIORITIES = (Priority.RETRY,) * 2 + (Priority.URGENT,) * 10  # For a reader that has had a conflict.
PRIORITIES = (Priority.NONE, *RETRY_PRIORITIES)
# A hold lasts this long, plus twice the RTT or the time of the last attempt. That is the delay by a dead clerk.
MIN_HOLD_SECONDS = 0.1
HOLD_SECONDS_PER_KEY = 0.0001
# After this many attempts, the requested hold doubles with each, because slow transactions may lock the keys.
SHORT_ATTEMPTS = 4
# An opening takes at most this share of the caller's time, which leaves enough for a read from a follower.
OPENING_SHARE = 0.3
WAIT_SHARE = 0.5  # The same for the wait before an opening.
# After a leader has not replied, or does not know the call, its group gets no read fences for this long.
SUSPENSION_SECONDS = 2.0
MIN_PATIENCE_SECONDS = 0.1  # A request with less time says nothing about the leader if it times out.

Values = dict[bytes, bytes | None]
Part = tuple[list[bytes], list[Span]]  # The keys and ranges of one group.
NO_REPLY = FenceReply(Outcome.NOT_SERVED)


class ReadSet(NamedTuple):
    """What a read fence covers."""

    keys: Collection[bytes]
    spans: Sequence[Span] = ()
    with_deadlines: bool = False  # Whether a new TTL of one of `keys` counts as a change.

    @classmethod
    def of(cls, body: Body) -> ReadSet:
        """What a body without writes reads. A condition may be on a key's touches, like a deadline."""
        spans = [(start, end) for start, end, _ in body.ranges]
        return cls(frozenset(body.keys), spans, bool(body.deadline_keys or conditions_of(body).expected))

    def covers(self, other: ReadSet) -> bool:
        ranges = KeyRanges.of(self.spans)
        # Only the deadlines of named keys are checked.
        unnamed = set(other.keys).difference(self.keys)
        if other.with_deadlines and (unnamed or not self.with_deadlines):
            return False
        return all(map(ranges.span_of, unnamed)) and all(ranges.covers(*span) for span in other.spans)


class ReadFenceClient:
    """Sends the requests of one clerk's read fences. It belongs to the clerk's event loop."""

    def __init__(
        self,
        calls: GroupCalls,
        unreachable: Collection[Gid] = (),
        rtt_of: Callable[[str], float] = lambda address: 0.0,
    ) -> None:
        """The clerk keeps the set of `unreachable` groups up to date."""
        self.calls, self._unreachable = calls, unreachable
        self._rtt_of = rtt_of
        self._suspended_until: dict[Gid, float] = {}

    def divide(self, keys: Sequence[bytes], ranges: KeyRanges) -> dict[Gid, Part]:
        """Divide sorted keys and ranges by group. Returns nothing if some group cannot take its part.

        So a group that is known to be down does not delay the writers of the others.
        """
        router = self.calls.router
        if router.config is None:
            return {}
        parts = defaultdict[Gid, Part](lambda: ([], []))
        at = 0
        while at < len(keys):
            shard, gid = router.lookup(keys[at])
            after = bisect_left(keys, shard.end) if shard.end else len(keys)
            parts[gid][0].extend(keys[at:after])
            at = after
        for start, end in ranges:
            while True:
                shard, gid = router.lookup(start or FIRST_KEY)
                is_last = not shard.end or b"" < end <= shard.end
                parts[gid][1].append((start, end if is_last else shard.end))
                if is_last:
                    break
                start = shard.end
        return parts if all(self._can_take(gid, *part) for gid, part in parts.items()) else {}

    def _can_take(self, gid: Gid, keys: list[bytes], spans: list[Span]) -> bool:
        is_suspended = self.calls.now() < self._suspended_until.get(gid, -inf)
        if gid == NO_GROUP or gid in self._unreachable or is_suspended or b"" in keys[:1]:
            return False
        size = sum(map(len, keys)) + sum(len(start) + len(end) for start, end in spans)
        # The other half leaves room for the header and the lengths.
        return len(keys) + len(spans) <= MAX_KEYS and size <= MAX_REQUEST_BYTES // 2

    def rtt(self, gid: Gid) -> float:
        """The round trip to the group's presumed leader, or 0 if it is unknown."""
        return self._rtt_of(self.calls.leader_of(gid)) if self.calls.router.addresses(gid) else 0.0

    async def send_all(self, requests: Mapping[Gid, FenceRequest], deadline: float) -> list[FenceReply]:
        """Send the requests in parallel. The reply for one that fails is `NO_REPLY`."""
        self.calls.check_open()
        tasks = [self.calls.spawn(self._send(gid, request, deadline)) for gid, request in requests.items()]
        await asyncio.wait(tasks)
        self.calls.check_open()
        return [task.result() for task in tasks]

    async def _send(self, gid: Gid, request: FenceRequest, deadline: float) -> FenceReply:
        is_hasty = deadline - self.calls.now() < MIN_PATIENCE_SECONDS
        try:
            reply = FenceReply.unpack(await self.calls.call_leader(gid, METHOD, request.pack(), deadline))
        except (Retriable, BadRequest, MalformedFrame) as error:
            is_busy = isinstance(error, Retriable) and error.retry_after > 0
            was_cut_short = is_hasty and self.calls.now() >= deadline
            if not (is_busy or was_cut_short) and request.action not in CLOSES:
                self._suspended_until[gid] = self.calls.now() + SUSPENSION_SECONDS
            return NO_REPLY
        except ShardKVError:
            return NO_REPLY
        return reply if len(reply.values) in (0, len(request.keys)) else NO_REPLY


class ReadFence:
    """The attempts of one reader. Its methods run on the clerk's event loop, and deadlines are times of that.

    Call `open`, read, and call `close`. If that fails, begin again. In any case, call `release` in the end.
    """

    def __init__(self, client: ReadFenceClient, priorities: Sequence[Priority] = PRIORITIES) -> None:
        """The reader has one attempt for each of `priorities`."""
        self._client, self._now = client, client.calls.now
        self._priorities, self._attempts = priorities, 0
        self._requests: dict[Gid, FenceRequest] = {}  # Those of the open attempt.
        self._opened_at = 0.0
        self._retry_at = -inf  # The time at which all groups expect to give a hold.
        self._is_confirmed = False  # Whether the opening was also the close (`Action.READ_ALONE`).
        self.attempt_seconds = 0.0  # How long the last attempt took. A caller may set an estimate.
        self.read_set = ReadSet(())  # That of the last attempt.
        self.is_held = False  # Whether all groups hold back the writes.
        self.values: Values | None = None  # Those of all keys, if the opening has brought them.

    @property
    def is_open(self) -> bool:
        return bool(self._requests)

    @property
    def wait_seconds(self) -> float:
        """The time until the next attempt can expect a hold."""
        return max(0.0, self._retry_at - self._now())

    @property
    def log_indexes(self) -> dict[Gid, int]:
        """The entry at which each group has opened the present attempt."""
        return {gid: POSITION.unpack(request.position)[1] for gid, request in self._requests.items()}

    async def open(
        self,
        read_set: ReadSet,
        deadline: float,
        *,
        action: Action = Action.OPEN,
        needs_hold: bool = False,
    ) -> bool:
        """Begin the next attempt, once it is admitted. Returns False if the reader must do without a fence.

        `needs_hold` skips the attempts that get no hold, for a reader whose reads are costly to repeat.
        """
        if needs_hold and not self._attempts and self._priorities[0] is Priority.NONE:
            self._attempts = 1
        self.read_set = read_set
        keys, spans, with_deadlines = read_set
        request = FenceRequest(action, b"", sorted(set(keys)), spans, with_deadlines)
        while await self.wait_for_admission(deadline) and await self._open_once(request, deadline):
            if self.is_held or not needs_hold:
                return True
            self.attempt_seconds = max(self.attempt_seconds, self._now() - self._opened_at)
            self.release()
        return False

    async def wait_for_admission(self, deadline: float) -> bool:
        """Wait until the next attempt can expect a hold. Returns False if there is none, or no time for it."""
        wait = self.wait_seconds
        if self._attempts == len(self._priorities) or wait >= WAIT_SHARE * (deadline - self._now()):
            return False
        if wait:
            await asyncio.sleep(wait)
        self._retry_at = -inf
        return True

    async def _open_once(self, whole: FenceRequest, deadline: float) -> bool:
        assert not self.is_open
        parts = self._client.divide(whole.keys, KeyRanges.of(whole.spans))
        if not parts:
            return False

        expected_seconds = max(self.attempt_seconds, *map(self._client.rtt, parts))
        hold_seconds = MIN_HOLD_SECONDS + HOLD_SECONDS_PER_KEY * len(whole.keys) + 2 * expected_seconds
        hold_seconds *= 2 ** max(0, self._attempts + 1 - SHORT_ATTEMPTS)
        common = whole._replace(
            action=Action.READ if whole.action is Action.READ_ALONE and len(parts) > 1 else whole.action,
            id=self._client.calls.rng.randbytes(ID_BYTES),
            priority=self._priorities[self._attempts],
            hold_ms=min(ceil(1000 * hold_seconds), MAX_U32),
        )
        self._attempts += 1
        self._opened_at = self._now()
        requests = {gid: common._replace(keys=keys, spans=spans) for gid, (keys, spans) in parts.items()}
        self._requests, self._is_confirmed = requests, False
        replies = await self._send_all(requests, self._now() + OPENING_SHARE * (deadline - self._now()))

        values: Values = {}
        for (gid, request), reply in zip(list(requests.items()), replies, strict=True):
            requests[gid] = request._replace(position=reply.position)
            values.update(zip(request.keys, reply.values, strict=False))
        outcomes = {reply.outcome for reply in replies}
        self._is_confirmed = outcomes == {Outcome.UNCHANGED}
        self.is_held = outcomes == {Outcome.HELD}
        self.values = values if len(values) == len(whole.keys) else None
        if Outcome.NOT_SERVED in outcomes:
            self.release()
        return self.is_open

    async def close(self, deadline: float, action: Action = Action.CLOSE) -> bool:
        """End the open attempt, and return whether the keys have stayed unchanged since its opening."""
        assert self.is_open
        closes = self._take_closes(action)
        if self._is_confirmed:
            return True
        replies = await self._send_all(closes, deadline)
        self.attempt_seconds = self._now() - self._opened_at
        return all(reply.outcome is Outcome.UNCHANGED for reply in replies)

    def release(self) -> None:
        """End the open attempt, if there is one, without waiting."""
        calls = self._client.calls
        if self.is_open and not calls.is_closed:
            deadline = self._now() + calls.options.close_seconds
            calls.start_clean_up(partial(self._client.send_all, self._take_closes(), deadline))

    def _take_closes(self, action: Action = Action.CLOSE) -> dict[Gid, FenceRequest]:
        requests, self._requests = self._requests, {}
        return {gid: request._replace(action=action) for gid, request in requests.items()}

    async def _send_all(self, requests: Mapping[Gid, FenceRequest], deadline: float) -> list[FenceReply]:
        replies = await self._client.send_all(requests, deadline)
        self._retry_at = self._now() + max(reply.wait_ms for reply in replies) / 1000
        return replies
