"""A clerk's queue of operations of one kind (reads or writes) to one group, which it sends in batches.

Operations that queue up while earlier frames are out become the next frame. So there is no
timer, and the frame of a lone caller has one operation. A few frames may be out at a time, so that
a slow answer does not delay the rest. `routing.py` chooses the replica for each frame.

A server limits the bytes of its answer to a read frame. The lane asks for the rest at once, and
sizes the next frames by the recent answers.

A frame stays out until it is answered or the replica is gone, which the dialler notices. To send it again earlier would
double the work of a server that is only slow. Instead the lane does what TCP does (`Pace`): if answers are late, its next
frames are smaller. So the queue of an overloaded group, or of a slow link, forms at the clerks, where each call can still
be ended by its own timeout. A call that would be answered too late is not sent at all.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import count, islice
from math import inf
from operator import attrgetter
from random import Random
from typing import Protocol

from shardkv.client.errors import BadRequest, OutOfSpace, PermissionDenied, ShardKVError, busy, error_of
from shardkv.client.operations import HeardClocks, Operation, Session
from shardkv.client.processors import FEW_OPERATIONS, FRAMES_OUT, FULL_OPERATIONS, Processors, are_here
from shardkv.client.requests import quoted
from shardkv.client.routing import ReplicaChoice
from shardkv.shardctrler.shard_map import Gid
from shardkv.wire import backoff, frames
from shardkv.wire.calls import Ask, Code, Unreachable, busy_text, parse, retry_after
from shardkv.wire.frames import (
    FIRST_BUSY,
    FIRST_UNRECORDED,
    MAX_SECTIONS,
    MalformedFrame,
    SectionReply,
    SectionStatus,
    Status,
    busy_seconds,
)
from shardkv.wire.short_ttls import UNKNOWN_VERSION, has_short_ttl, round_up_frame
from shardkv.wire.upgrades import NOT_YET_REASON, with_upgrade_hint

NO_SHARD = 0
FRAME_OPERATIONS = 1024
# A longer queue is spread over all frames that may be sent. Times the number of lanes with frames out: while several groups
# work for the clerk, nobody idles if each has one frame, and fuller frames cost everybody less.
SPLIT_OPERATIONS = 64
# Where even the quickest answers take long, because replicas are far apart, a frame may be out for each so many seconds of that
# time, up to a limit: an operation that waits for the frame before it loses more than a further frame costs.
FRAME_SECONDS = 0.01
MOST_FRAMES = 8
LEAST_SECONDS = 60.0  # over which the quickest answer counts
FRAME_BYTES = 1 << 20
ANSWER_BYTES = 3 << 20  # expected answer to a read frame, at most; less than the servers' limit
ATTEMPT_SECONDS = 5.0  # a frame waits for its answer for so long at least, or as long as its callers do
LATE_SECONDS = 0.5  # an answer that takes so much longer than usual says that the group, or the way to it, has too much to do
QUICK_SECONDS = (
    LATE_SECONDS / 10
)  # … and one that takes less than this longer says nothing: any process pauses now and then
FAST_GROWTH, SLOW_GROWTH = (
    16.0,
    1.5,
)  # of the frames from one answer to the next, before the first late one and after it
FIRST_SHARE = 1 / 4
LEAST_SHARE = 1 / FRAME_OPERATIONS  # of a full frame, which is always allowed: one operation
MOST_LEFT_SECONDS = 3600.0  # that a frame tells of its callers' time
PATIENCE = 1.5  # times as much time as answers take, which a call has to have left when it is sent
RATE_SECONDS = 1.0  # over which the lane counts how much the group answers
SINGLE_PAUSE = 0.7  # of the rate stays at least, from one count to the next
FORESIGHT = 5  # times as long as there has been a queue, the rate says how long operations wait
REFUSED_AFTER = 0.1  # of a call's time, so that a caller who tries again at once costs little
MOST_REST_SECONDS = 1.0  # of a frame's place, after the group has refused that frame as busy
BACKOFF_SECONDS = (0.002, 0.05)
# The pause before a silent group is asked again: for each operation that was sent in vain, and at most.
IN_VAIN_SECONDS = (5e-5, 0.5)
SILENT_ROUNDS = 2  # a group is silent after this many unanswered frames to each of its replicas
ROUND_UP_SECONDS = 10.0  # After a server of 0.3 has rejected short TTLs, the lane rounds them up for this long.
# Why a server does not do an operation now. The lane sends it again a little later.
DELAYED: dict[int, str] = {
    Status.LOCKED: "a transaction over several groups holds the key",
    Status.NOT_YET: NOT_YET_REASON,
}

Settle = Callable[[], None]  # what an answer means for its operations

_frame_numbers = count(1)


class Pace:
    """How much a lane sends at a time, by how long the last answers took. Pure."""

    def __init__(self) -> None:
        self.share = FIRST_SHARE  # of a full frame, at most
        self._growth = FAST_GROWTH
        self.wait = 0.0  # how long a new frame may wait for its answer
        self.way = 0.0  # the shortest recent time, which is that of the way alone; 0 before the first answer
        self._delay = 0.0  # how much longer the last answer took

    def is_quick(self, took: float) -> bool:  # hot: runs per frame
        """An answer took that long. Returns False if its size matters: then call `answered`."""
        base = self.way
        self._delay = took - base
        self.way = took if took < base or not base else 1.01 * base
        self.wait = took if took > 0.9 * self.wait else 0.9 * self.wait
        return self._delay < QUICK_SECONDS and self.share >= 1.0

    def answered(self, share: float) -> None:
        """`share`: how much of a full frame was the frame whose answer `is_quick` judged last."""
        in_time = share * LATE_SECONDS / self._delay if self._delay > 0.0 else 1.0
        if in_time < self.share:  # a frame as large as is allowed would be late
            # The small constant matters more to a small frame, so that all clerks get the same share in the end.
            self.share = min(1.0, max(in_time + 0.5 / FRAME_OPERATIONS, LEAST_SHARE))
            self._growth = SLOW_GROWTH
        elif self.share < 1.0:
            self.share = min(1.0, self._growth * self.share, in_time)

    def refused(self) -> None:
        """The group was too busy for a frame."""
        self.share = max(self.share / 2, LEAST_SHARE)


class Distance:
    """How long answers take at least, however little there is to do. Pure."""

    def __init__(self) -> None:
        self._before = self._least = inf  # in the last period, and in this one
        self._until = 0.0

    def least(self, took: float, now: float) -> float:  # hot: runs per frame
        """An answer took that long. Returns the shortest recent time."""
        if now >= self._until:
            self._before, self._least, self._until = self._least, took, now + LEAST_SECONDS
        elif took < self._least:
            self._least = took
        return min(self._before, self._least)


class Drain:
    """How fast the group works off a lane's queue, while there is one. Pure."""

    def __init__(self) -> None:
        self.rate = 0.0  # operations a second; 0: unknown
        self.since = 0.0  # when operations began to wait
        self.began, self._answered = 0.0, 0  # when the present count began; 0: nothing waits

    def look(self, now: float, answered: int) -> float:  # hot: runs per frame
        """Operations still wait. `answered`: the lane's answers so far. Returns the rate."""
        seconds = now - self.began
        if not self.began:
            self.since = self.began = now
            self._answered = answered
        elif seconds >= RATE_SECONDS:
            self.rate = max((answered - self._answered) / seconds, SINGLE_PAUSE * self.rate)
            self.began, self._answered = now, answered
        return self.rate

    def stop(self) -> None:
        """Nothing waits, so the rate would say nothing about the group."""
        self.rate = self.began = 0.0


def _overloaded(wait: float) -> str:
    return busy_text(f"overloaded: the group answers after {wait:.2g} s, which is too late for this call", wait)


class Owner(Protocol):
    """What a lane needs of its clerk (`ClerkCore`)."""

    heard: HeardClocks
    lanes_out: int  # lanes with frames out

    def config_num(self) -> int: ...

    def addresses(self, gid: Gid) -> tuple[str, ...]: ...

    def session_of(self, shard: int) -> Session:
        """The session for new writes to this shard."""

    def refused(self, shard: int, gid: Gid, hint: Gid, addresses: tuple[str, ...]) -> None: ...

    def has_no_answer(self, gid: Gid, silent: Sequence[Operation]) -> None:
        """No known replica of this group answers: drop hints that point to it, and ask whether the map has changed.

        `silent`: operations for which no replica has answered for several rounds.
        """

    def route_again(self, operations: list[Operation], pause: float) -> None:
        """These operations were not done here: route them again after `pause` seconds."""

    def answered(self, members: list[Operation], statuses: bytes, values: list[bytes]) -> None: ...

    def ended(self, operation: Operation, error: Exception) -> None:
        """The operation failed with this error, for good."""

    def abandoned(self, operation: Operation) -> None:
        """The write with this number was not done and will not be."""

    def scattered(self, operation: Operation) -> None:
        """The group does not serve all keys of the transaction."""

    def refused_now(self, operation: Operation, error: ShardKVError) -> None:
        """This attempt did nothing, and a retry would not either."""

    def refused_later(self, operation: Operation, why: str, at: float) -> None:
        """The operation was never sent, and is over. Its caller hears at the time `at` why."""

    def is_wanted(self, operation: Operation) -> bool:
        """Whether to send an operation whose caller was cancelled."""

    def after_callers(self, send: Callable[[], None], /) -> object:
        """Call `send` once the callers that were just answered have had time to submit their next operations."""


class Lane:
    def __init__(
        self,
        owner: Owner,
        gid: Gid,
        kind: int,
        ask: Ask,
        rng: Random,
        replicas: ReplicaChoice,
        processors: Processors | None = None,
    ) -> None:
        """`processors`: those of this machine, which the lane shares with others if its group runs here."""
        self._owner, self._gid, self._kind = owner, gid, kind
        self._ask, self._rng, self._replicas = ask, rng, replicas
        self._clock = asyncio.get_running_loop().time
        # Reads are not numbered, but they name a session, so that a server recognizes a blocked read's retry.
        self._reader_id = owner.session_of(NO_SHARD).id if kind == frames.READ else frames.NO_SESSION
        self._processors = processors
        self._addresses: tuple[str, ...] = ()  # of the group at the last frame
        self._shared: Processors | None = None  # if the group runs on this machine
        self.queue: deque[Operation] = deque()
        self.answered = 0  # operations, for statistics
        self._frames = 0  # out, or answered but not settled yet
        self._operations_out = 0
        self._most_frames = FRAMES_OUT  # times the number of replicas that get them
        self._distance = Distance()
        self._far_frames = 0  # that may be out because answers take long from afar
        self._pace = Pace()
        self._drain = Drain()
        self._sent_at = self._heard_at = 0.0  # the last frame, and the last answer
        self._room: float = inf  # how many operations may wait without a look at whether they will be in time
        self._unheard = 0  # frames without an answer since the last answer
        self._in_vain = 0  # … and the operations in them
        self._answer_bytes = 0.0  # recent bytes of answer for each operation
        # Answers that wait to be settled, one after the other:
        self._answers: deque[tuple[tuple[Operation, ...], Settle]] = deque()
        self._settling = False
        self._rest = 0.0  # how long the place of the frame that is being settled stays taken
        self._round_up_until = -inf
        self._scheduled = False
        self._closed = False

    def enqueue(self, operation: Operation) -> None:  # hot: runs per operation
        if len(self.queue) >= self._room and self._is_too_late(operation):
            return
        self.queue.append(operation)
        if self._shared is not None and self._shared.are_shared:
            waiting = len(self.queue)
            if waiting == 1 or not waiting % FULL_OPERATIONS:
                self._shared.enqueued()
        elif not self._scheduled and self._may_send():
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._send_frames)

    def _is_too_late(self, operation: Operation) -> bool:
        """Whether the operation would wait for too long behind the others. Then it is over, and was never sent."""
        now = self._clock()
        wait = len(self.queue) / self._drain.rate + PATIENCE * self._pace.wait
        left = operation.deadline - now
        if wait <= left or operation.session is not None:
            return False
        if left > FORESIGHT * (now - self._drain.since):
            return False  # it has time to see whether the group was only slow for a moment
        self._owner.refused_later(operation, _overloaded(wait), now + REFUSED_AFTER * left)
        return True

    def _shorten(self) -> None:
        """End the last operations of the queue that would wait for too long, for instance because the group has become slower."""
        while len(self.queue) > self._room:
            last = self.queue.pop()
            if last.waiter is not None and not self._is_too_late(last):
                self.queue.append(last)
                break

    def _may_send(self) -> bool:  # hot: runs per operation
        """Whether to send the queue now, rather than wait for the frame that is out.

        A second frame pays if it is large, because the group works on it while we process the answer to
        the first. It also pays if nearly no other caller is waiting. In between, fewer and fuller frames cost less: with 64
        callers, two frames of 32 operations do fewer puts than one of 64.
        """
        if self._frames < self._far_frames or self._frames == 0:
            return True
        worth = (
            len(self.queue) >= SPLIT_OPERATIONS * self._owner.lanes_out
            or self._operations_out <= FEW_OPERATIONS
        )
        return worth and self._frames < self._most_frames

    def _send_frames(self) -> None:
        """Runs once per loop turn, so that all operations of that turn share a frame."""
        self._scheduled = False
        self._plan()
        while self.queue and self._may_send():
            operations = self._take()
            if operations:
                self._attempt(operations)

    def _plan(self) -> None:
        if not self._replicas.is_fixed:
            now, known = self._clock(), len(self._owner.addresses(self._gid))
            self._most_frames = FRAMES_OUT * self._replicas.plan(known, now, self.answered)

    # ---- for `Processors`

    def load(self, since: float) -> tuple[int, int, int]:
        waiting = len(self.queue) if self.queue and self._may_send() else 0
        if self._unheard or self._rest or self._sent_at < since:
            return waiting, 0, 0
        return waiting, self._frames, self._operations_out

    def send(self, whole: bool) -> None:
        self._plan()
        operations = self._take(whole)
        if operations:
            self._attempt(operations)

    # ---- a frame

    def _take(self, whole: bool = False) -> tuple[Operation, ...]:
        """Take the next frame's operations from the queue. Drops those that are over; those that must wait are held.

        `whole`: take all if possible, because there are other lanes to send the next frame.
        """
        taken: list[Operation] = []
        queue, frame, soonest = self.queue, next(_frame_numbers), 0.0
        most, most_bytes = self._frame_size(len(queue), whole) if len(queue) > 1 else (1, FRAME_BYTES)
        size, wait = 0, self._pace.wait
        if wait > LATE_SECONDS / 2 or self._drain.rate:
            now = self._clock()
            if (
                self._frames == 0 and now - self._heard_at > wait
            ):  # nothing was out for so long that the group may be idle
                wait = self._pace.wait = 0.0
            soonest = now + PATIENCE * wait
            if queue[0].deadline >= soonest:
                soonest = 0.0
            elif self._frames == 0:  # one frame is always out, to see whether answers still take so long
                soonest = min(soonest, max(operation.deadline for operation in queue))
        while queue and len(taken) < most and size < most_bytes:  # hot: runs per operation
            operation = queue.popleft()
            waiter = operation.waiter
            if waiter is None or (waiter.done() and not self._owner.is_wanted(operation)):
                continue
            if soonest and operation.deadline < soonest and operation.session is None:  # and never sent
                # It would be answered too late. It ends now, because later writes to its key wait for it.
                left = max(0.0, operation.deadline - now)
                self._owner.refused_later(operation, _overloaded(wait), now + REFUSED_AFTER * left)
                continue
            if operation.after is not None and not operation.may_go(frame):
                continue
            operation.frame = frame
            operation.sent = True
            taken.append(operation)
            size += len(operation.key) + len(operation.value)
        if queue:
            self._room = LATE_SECONDS * self._drain.look(self._clock(), self.answered) or inf
            if len(queue) > self._room:
                self._shorten()
        elif self._drain.began:
            self._drain.stop()
            self._room = inf
        return tuple(taken)

    def _frame_size(self, waiting: int, whole: bool) -> tuple[int, int]:
        """How many operations and bytes the next frame may have, while so many operations wait."""
        # All frames get about the same size. Otherwise a short one and a long one might alternate for ever, which costs a
        # third of the rate. But the last few of a queue do not wait for the next frame.
        share = -(-(waiting + self._operations_out) // max(self._most_frames, self._far_frames))
        fair = waiting if whole or waiting <= share * 9 // 8 else share
        lanes_out = self._owner.lanes_out + (not self._frames)
        most = min(FRAME_OPERATIONS, max(SPLIT_OPERATIONS * lanes_out, fair))
        if self._answer_bytes * most > ANSWER_BYTES:
            most = max(1, int(ANSWER_BYTES / self._answer_bytes))
        allowed = self._pace.share
        if allowed >= 1.0:
            return most, FRAME_BYTES
        return min(most, int(FRAME_OPERATIONS * allowed)), int(FRAME_BYTES * allowed)

    def _settle_next(self) -> None:
        """Settle one answer at a time: the next requests of its callers leave before the next answer wakes others.

        Otherwise frames that were once answered together would stay together.
        """
        while self._answers and not self._settling:
            operations, settle = self._answers.popleft()
            self._settling, self._rest = True, 0.0
            try:
                settle()
            finally:
                if self._rest:
                    self._settling = False
                    asyncio.get_running_loop().call_later(self._rest, self._settled, operations)
                elif self._frames > 1:
                    asyncio.get_running_loop().call_soon(self._settled, operations)
                else:
                    self._settled(operations)

    def _settled(self, operations: tuple[Operation, ...]) -> None:
        self._settling = False
        self._frames -= 1
        self._owner.lanes_out -= not self._frames
        self._operations_out -= len(operations)
        if self._shared is not None and self._shared.are_shared:
            self._shared.answered(self._owner.after_callers)
            self._settle_next()
        elif self._frames:
            self._send_frames()
            self._settle_next()
        elif self.queue and not self._scheduled:
            # Otherwise these callers and those in the queue would alternate for ever, in half-full frames.
            self._scheduled = True
            self._owner.after_callers(self._send_frames)

    def _attempt(self, operations: tuple[Operation, ...]) -> None:
        """Send one frame. Its answer says for each operation whether it was done, was refused, or is to be retried."""
        addresses = self._owner.addresses(self._gid)
        if not addresses:
            self._again(operations, f"the clerk knows no address of group {self._gid}")
            return
        if addresses != self._addresses:
            self._look_where(addresses)
        sections = sections_of(operations)
        if len(sections) > MAX_SECTIONS:
            operations = self._put_back(sections)
        if self._kind == frames.WRITE:
            sections = self._numbered(sections)
        self._owner.lanes_out += not self._frames
        self._frames += 1
        self._operations_out += len(operations)
        # Without a recent time, use that of a retry: a frame without any would make the retry look expired.
        issued_ms = least_ms = self._owner.heard.issue_ms(self._gid) or min(
            (each.issued_ms for each in operations if each.issued_ms), default=0
        )
        for operation in operations:  # hot: runs per operation
            if not operation.issued_ms:
                operation.issued_ms = issued_ms
            elif operation.issued_ms < least_ms:
                least_ms = operation.issued_ms
        began = self._sent_at = self._clock()
        first, last = operations[0], operations[-1]
        latest = max(first.deadline, last.deadline)
        # What was refused before hears that reason in the end, and not that its last attempt came too late.
        # A stalled replica also relies on this to recognize the retry of a stale read, which it serves.
        left_ms = 0
        if not first.refusals and not last.refusals:
            left_ms = max(1, int(1000 * min(latest - began - self._pace.way, MOST_LEFT_SECONDS)))
        kinds = bytes(map(_kind_of, operations))
        version = frames.version_for(kinds)
        if version == frames.TTL_VERSION and any(map(has_short_ttl, kinds, map(_value_of, operations))):
            version = frames.SHORT_TTL_VERSION
        frame = frames.pack_frame(
            self._kind,
            self._owner.config_num(),
            least_ms,
            [pack(key, members, self._reader_id) for key, members in sections.items()],
            self._owner.heard.highest_ms,
            version,
            left_ms,
        )
        if version == frames.SHORT_TTL_VERSION and began < self._round_up_until:
            frame = round_up_frame(frame)
        address, method = self._replicas.next(addresses)
        patience = max(latest - began, ATTEMPT_SECONDS)
        done = partial(self._hear, operations, sections, addresses, address, began, len(frame))
        self._ask(address, method, frame, patience, done)
        for excluded in self._replicas.due_probes(addresses):
            self._ask(excluded, method, frame, ATTEMPT_SECONDS, partial(self._probed, excluded))

    def _probed(self, address: str, answer: bytes | Unreachable) -> None:
        """Take the reply to a copy of a read frame. It only shows whether the replica serves reads again."""
        if isinstance(answer, bytes) and answer[:1] == bytes([Code.OK]):
            self._replicas.readmit(address)

    def _look_where(self, addresses: tuple[str, ...]) -> None:
        self._addresses = addresses
        if self._shared is not None:
            self._shared.leave(self)
        self._shared = self._processors if are_here(addresses) else None
        if self._shared is not None:
            self._shared.join(self)

    def _share(self, operations: int, size: int) -> float:
        """How much of a full frame this one was, by the limit that it came closest to."""
        return max(
            operations / FRAME_OPERATIONS, size / FRAME_BYTES, operations * self._answer_bytes / ANSWER_BYTES
        )

    def _hear(
        self,
        operations: tuple[Operation, ...],
        sections: Sections,
        addresses: tuple[str, ...],
        address: str,
        began: float,
        size: int,
        answer: bytes | Unreachable,
    ) -> None:
        if not self._closed:
            if isinstance(answer, Unreachable) and not answer.has_left:
                # Before the answer waits for its turn, because the callers may give up meanwhile.
                for operation in operations:
                    operation.sent, operation.why = operation.doubt, str(answer)
            settle = self._judge(operations, sections, addresses, address, began, size, answer)
            self._answers.append((operations, settle))
            self._settle_next()

    def _judge(
        self,
        operations: tuple[Operation, ...],
        sections: Sections,
        addresses: tuple[str, ...],
        address: str,
        began: float,
        size: int,
        answer: bytes | Unreachable,
    ) -> Settle:
        """Read the answer to a frame of `size` bytes. The result settles its operations when it is called."""
        try:
            if isinstance(answer, Unreachable):
                raise answer
            code, body = parse(answer)
            if code is Code.OK:
                clock_ms, replies = frames.unpack_reply(body)
                check_shape(sections, replies)
        except (Unreachable, MalformedFrame, ValueError) as error:
            has_left = error.has_left if isinstance(error, Unreachable) else True
            return partial(self._unanswered, operations, str(error), addresses, address, has_left)
        self._unheard = self._in_vain = 0
        if code is not Code.OK:
            return partial(
                self._refused_whole, operations, code, body.decode(errors="replace"), addresses, address
            )
        self._heard_at = self._clock()
        least = self._distance.least(self._heard_at - began, self._heard_at)
        self._far_frames = min(int(least / FRAME_SECONDS), MOST_FRAMES)
        if not self._pace.is_quick(self._heard_at - began):
            self._pace.answered(self._share(len(operations), size))
        self._replicas.answered(address)
        self._owner.heard.hear(self._gid, clock_ms, self._kind == frames.WRITE)
        return partial(self._answered, sections, len(body), replies)

    def _answered(self, sections: Sections, size: int, replies: list[SectionReply]) -> None:
        if self._kind == frames.READ:
            self._learn_size(size, replies)
        for (key, members), reply in zip(sections.items(), replies, strict=True):
            self._settle(key[0], members, reply)

    def _learn_size(self, size: int, replies: list[SectionReply]) -> None:
        answered = sum(len(reply.statuses) - reply.statuses.count(Status.NOT_ANSWERED) for reply in replies)
        self._answer_bytes = max(size / max(1, answered), self._answer_bytes / 2)

    def _unanswered(
        self,
        operations: tuple[Operation, ...],
        why: str,
        addresses: tuple[str, ...],
        address: str,
        has_left: bool,
    ) -> None:
        self._replicas.pass_over(addresses, address, is_silent=True)
        self._unheard += 1
        self._in_vain += len(operations)
        is_silent = self._unheard >= SILENT_ROUNDS * len(addresses)
        self._owner.has_no_answer(self._gid, operations if is_silent else ())
        for operation in operations:
            operation.unheard = True
        # If thousands of callers kept asking a dead group, the clerk would have no time for the other groups.
        each, most = IN_VAIN_SECONDS
        rest = min(each * self._in_vain, most) if is_silent else 0.0
        self._again(operations, why, doubt=has_left, at_least=rest)

    def _numbered(self, sections: Sections) -> Sections:
        """Number the writes that have no number yet. They join the section of writes from their session, if there is one."""
        numbered: Sections = {}
        for (shard, session), members in sections.items():
            if session is None:
                session = self._owner.session_of(shard)
                session.number(members)
            if len(sections) == 1:
                return {(shard, session): members}
            numbered.setdefault((shard, session), []).extend(members)
        return numbered

    def _put_back(self, sections: Sections) -> tuple[Operation, ...]:
        """Put the operations back into the queue whose sections exceed the limit of a frame. Returns the others."""
        kept = [operation for members in islice(sections.values(), MAX_SECTIONS) for operation in members]
        for key in reversed(list(sections)[MAX_SECTIONS:]):
            for operation in reversed(sections.pop(key)):
                operation.sent = operation.doubt
                self.queue.appendleft(operation)
        return tuple(kept)

    def _refused_whole(
        self, operations: tuple[Operation, ...], code: Code, text: str, addresses: tuple[str, ...], address: str
    ) -> None:
        match code:
            case Code.NOT_LEADER if text in addresses and text != address:
                self._replicas.leads(text, by=address)
                self._again(operations, f"{address}: not the leader", at_once=True)
            case Code.BAD_REQUEST if UNKNOWN_VERSION in text:
                self._round_up_until = self._clock() + ROUND_UP_SECONDS
                self._again(operations, f"{address} does not support TTLs under 1 s", at_once=True)
            case Code.BAD_REQUEST:
                self._refuse(
                    operations, BadRequest, f"{address} refused the request: {with_upgrade_hint(text)}"
                )
            case Code.OUT_OF_SPACE:
                self._refuse(operations, OutOfSpace, f"{address}: {text}")
            case Code.DENIED:
                self._refuse(operations, PermissionDenied, text)
            case Code.BUSY:
                self._pace.refused()
                wait, left = retry_after(text), max(map(_deadline_of, operations)) - self._clock()
                # If that is too late for these operations, others may be in time before.
                self._rest = min(wait if wait < left else wait - max(left, 0.0), MOST_REST_SECONDS)
                self._come_back(operations, f"{address}: {code.name} {text}", wait)
            case Code.RETRY:
                self._again(operations, f"{address}: {code.name} {text}", doubt=True)
            case _:
                self._replicas.pass_over(addresses, address, is_silent=False)
                self._owner.has_no_answer(self._gid, ())
                self._again(operations, f"{address}: {code.name} {text}", doubt=code is Code.STOPPED)

    def _settle(self, shard: int, members: list[Operation], reply: SectionReply) -> None:  # hot
        if reply.status is not SectionStatus.OK:
            self._owner.refused(shard, self._gid, reply.gid, reply.addresses)
            for operation in members:
                if not operation.unheard:  # else the owner did not answer, and this is only a previous one
                    operation.why = f"group {self._gid} does not serve shard {shard}"
            self._again(tuple(members))
            return
        self.answered += len(members)
        if max(reply.statuses) <= Status.CAS_FAILED:  # the usual case, checked at C speed
            self._owner.answered(members, reply.statuses, reply.values)
            return
        moved: list[Operation] = []
        late: list[Operation] = []
        rest: list[Operation] = []
        scattered: list[Operation] = []
        delayed: dict[int, list[Operation]] = {}
        early: dict[int, list[Operation]] = {}
        for operation, status, value in zip(members, reply.statuses, reply.values, strict=True):
            if status <= Status.CAS_FAILED:
                self._owner.answered([operation], bytes([status]), [value])
            elif status == Status.WRONG_SHARD:
                moved.append(operation)
            elif status == Status.NOT_ANSWERED:
                rest.append(operation)
            elif status == Status.SESSION_EXPIRED and not (operation.doubt and operation.issued_ms):
                late.append(operation)
            elif status in DELAYED:
                delayed.setdefault(status, []).append(operation)
            elif status == Status.SCATTERED:
                self._owner.scattered(operation)
                scattered.append(operation)
            elif status == Status.ABANDONED:
                self._owner.abandoned(operation)
            elif status >= FIRST_BUSY:
                early.setdefault(status, []).append(operation)
            elif status < FIRST_UNRECORDED:
                # The servers have recorded this answer: the operation will not be done later either.
                self._owner.ended(operation, self._judged(operation, status, value))
            else:
                operation.doubt |= status > max(Status)  # from a newer server: the status may mean anything
                self._owner.refused_now(operation, self._judged(operation, status, value))
        if rest:
            self.answered -= len(rest)
            self._again(
                tuple(rest),
                "the answers before it used up the limit of one reply"
                if self._kind == frames.READ
                else "an earlier write of this clerk was not done yet",
                at_once=True,
                progress=len(rest) < len(members),
            )
        for status, refused in early.items():
            self.answered -= len(refused)
            wait = busy_seconds(status)
            self._come_back(tuple(refused), busy_text("the quota of its key prefix is used up", wait), wait)
        if late:
            # No attempt of these was applied: they were sent only once, or never with a time of issue. The reply
            # has corrected the clerk's time.
            self._again(tuple(late), f"the clerk's time was behind that of group {self._gid}")
        for status, waiting in delayed.items():
            self._again(tuple(waiting), DELAYED[status])
        if scattered:
            self._owner.refused(shard, self._gid, 0, ())
            self._again(
                tuple(scattered), f"group {self._gid} does not serve all keys of the transaction", at_once=True
            )
        if moved:
            self._owner.refused(shard, self._gid, 0, ())
            self._again(tuple(moved), f"shard {shard} was split")

    def _refuse(
        self, operations: Iterable[Operation], refusal: Callable[[str], ShardKVError], text: str
    ) -> None:
        for operation in operations:
            self._owner.refused_now(operation, refusal(f"{self._named(operation)}: {text}"))

    def _named(self, operation: Operation) -> str:
        return f"key {quoted(operation.key)} (shard {operation.shard}, group {self._gid})"

    def _judged(self, operation: Operation, status: int, key: bytes) -> ShardKVError:
        """The error for a refusal. `key`: the key of a transaction that the refusal is about, if any."""
        error = error_of(status, operation.kind)
        named = f"key {quoted(key)}, in a transaction" if key else self._named(operation)
        return type(error)(f"{named}: {error}")

    def _come_back(self, operations: tuple[Operation, ...], why: str, wait: float) -> None:
        """The server is busy for `wait` seconds (0: unknown). Operations whose deadline is earlier fail at once."""
        pause = wait * self._rng.uniform(1.0, 1.1)  # so that clerks do not all return at once
        late = self._clock() + pause
        hurried = [each for each in operations if wait and each.deadline <= late]
        self._refuse(hurried, lambda text: busy(text, wait), why)
        if later := tuple(each for each in operations if not wait or each.deadline > late):
            self._again(later, why, at_least=pause)

    def _again(
        self,
        operations: tuple[Operation, ...],
        why: str = "",
        at_once: bool = False,
        doubt: bool = False,
        progress: bool = False,
        at_least: float = 0.0,
    ) -> None:
        """Return operations to the clerk, which routes them again. They were not done, or (`doubt`) may have been.

        `why`: by default, the reason of an earlier attempt stays. `progress`: other operations of the frame were answered,
        so retrying at once cannot go on for ever.
        """
        refusals = 0
        for operation in operations:
            operation.why = why or operation.why
            operation.doubt = operation.doubt or doubt
            operation.sent = operation.doubt
            if not operation.doubt:  # certainly not done: the next attempt counts as the first
                operation.issued_ms = 0
                if operation.waiter is not None and operation.session is not None and operation.session.in_line:
                    # The number is free: a write that has to wait does not hold back the low-water mark.
                    operation.session.over((operation.seq,))
                    operation.session = None
            operation.refusals = 0 if progress else operation.refusals + 1
            refusals = max(refusals, operation.refusals)
        pause = 0.0
        if not (at_once and refusals <= 2):
            pause = backoff.spread(backoff.after(refusals - 1, BACKOFF_SECONDS), self._rng)
        self._owner.route_again(list(operations), max(pause, at_least))

    def close(self) -> None:
        """Ignore all further answers."""
        self._closed = True
        if self._shared is not None:
            self._shared.leave(self)
            self._shared = None


# ---- sections
#
# A frame has one section for each session and shard.


SectionKey = tuple[int, Session | None]
Sections = dict[SectionKey, list[Operation]]

_kind_of, _number_of, _key_of, _value_of = map(attrgetter, ("kind", "seq", "key", "value"))
_deadline_of = attrgetter("deadline")


def sections_of(operations: tuple[Operation, ...]) -> Sections:
    sections: Sections = {}
    for operation in operations:  # hot: runs per operation
        key = operation.shard, operation.session
        members = sections.get(key)
        if members is None:
            sections[key] = [operation]
        else:
            members.append(operation)
    return sections


def pack(key: SectionKey, members: list[Operation], reader_id: bytes) -> bytes:  # hot: runs per operation
    shard, session = key
    id, acked_below = (session.id, session.acked_below) if session else (reader_id, 0)
    return frames.pack_section(
        shard,
        id,
        acked_below,
        bytes(map(_kind_of, members)),
        list(map(_number_of, members)) if session else (),
        list(map(_key_of, members)),
        list(map(_value_of, members)),
    )


def check_shape(sections: Sections, replies: list[SectionReply]) -> None:
    """Raises MalformedFrame if the replies do not match the sections."""
    fits = len(sections) == len(replies)
    for members, reply in zip(sections.values(), replies, strict=False):  # hot: runs per section
        if len(members) != len(reply.statuses) and reply.status is SectionStatus.OK:
            fits = False
    if not fits:
        raise MalformedFrame("the reply does not match the request")
