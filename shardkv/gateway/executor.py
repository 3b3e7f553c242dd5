"""Request routing for gRPC calls: executes a call's operations at this replica, or forwards them, and retries
them until the call's deadline.

Operations are forwarded as frames, as a clerk sends them. A replica never forwards a frame: it executes it or
redirects its sender. So calls cannot loop, and replicas of every release can execute them.

Every attempt at a write has the same session and sequence number, and the session entry moves with the key
through leader changes, migrations, splits and merges. So the write is applied once, at however many replicas
its caller repeats it. A write without an identity borrows a session of this process for the call's duration.

A clerk cannot do this job. It owns its sessions, orders all writes to a key, and abandons the number of a write
that times out. Here the number belongs to the caller, who may still repeat it elsewhere.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import NamedTuple

from shardkv.client.core.operations import MAX_SMALL_CALL_OPERATIONS
from shardkv.client.core.transport.result_sizes import ResultSizes
from shardkv.gateway.errors import CallFailed, ErrorCode, Scope, drop_tracebacks
from shardkv.gateway.forwarding import FOLLOWER_READ, READ, Forwarder
from shardkv.gateway.local_dialer import rejects_assertion
from shardkv.gateway.principal import Principal
from shardkv.gateway.retry_pacing import Obstacle, RetryPacer
from shardkv.raft import RaftError
from shardkv.server.group import GroupServer
from shardkv.server.throttle import MAX_DEADLINE_SHARE, SHORT_WAIT_SECONDS
from shardkv.wire.calls import NOT_CONFIRMED, Code, Unreachable, parse_reply, reject, retry_after
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import FIRST_BUSY, GET, NO_SESSION, RANGE_BACK, Limits, SectionReply, Status
from shardkv.wire.kv.small_frames import MAX_SMALL_BYTES, pack_single, unpack_single_result
from shardkv.wire.kv.versions import frame_version
from shardkv.wire.rpc.fairness import OWNER
from shardkv.wire.sessions import MAX_SEQ_WINDOW
from shardkv.wire.upgrades import NOT_YET_REASON, with_upgrade_hint
from shardkv.wire.util import backoff
from shardkv.wire.util.read_meter import report_read_bytes
from shardkv.wire.util.tasks import resolve

WRITE = "kv.write"
STALE_READ = "kv.stale"
# The errors for the codes with which a replica rejects a whole frame for good.
FINAL_CODES = {Code.BAD_REQUEST: ErrorCode.INVALID, Code.DENIED: ErrorCode.DENIED}
NO_QUORUM = "no quorum replied before the deadline"
TIMED_OUT = reject(Code.RETRY, NO_QUORUM)  # This stands for the reply that this replica did not give in time.
NO_ROUTE = "this replica knows no group that serves the key: check the controllers, and try again"
OTHER_NODE_ADVICE = "If only this node cannot reach it, repeat the write with its identity at another node"


@dataclass(frozen=True, slots=True)
class ExecutorOptions:
    """The tuning values of gRPC calls."""

    default_seconds: float = 10.0  # The timeout of a call that has no deadline.
    max_seconds: float = 600.0  # No call is retried for longer, which is far less than sessions are kept.
    margin_seconds: float = 0.2  # A call gives up this long before its deadline, so that its error arrives.
    # An election takes less than this, so a replica that has no leader for longer is probably partitioned.
    election_seconds: float = 3.0
    backoff_seconds: backoff.BackoffBounds = (0.002, 0.05)
    # The values in one reply. This stays below the 4 MiB that gRPC clients accept by default.
    reply_bytes: int = 15 << 18


OPTIONS = ExecutorOptions()


class WriteIdentity(NamedTuple):
    """The session and the number under which writes are deduplicated. See `Identity` in kv.proto."""

    session: bytes
    seq: int
    issued_ms: int = 0
    acked_below: int = 0


NO_IDENTITY = WriteIdentity(NO_SESSION, 0)
LONG_AGO_MS = 1  # A group never executes a write with this issue time, but returns a recorded reply to it.


@dataclass(slots=True)
class Call:
    """The caller and the limits that all operations of one gRPC call share."""

    principal: Principal
    deadline: float  # By the event loop's clock.
    # From this time on, a replica without a leader stops retrying, so that the caller has time for another one.
    leaderless_deadline: float
    read_bytes: int = 0  # The size of the values that it has read so far.
    max_read_bytes: int = OPTIONS.reply_bytes
    # Only a batch with an identity has this: the keys of its writes that have failed without a record, with
    # their errors. A repetition may still apply such a write, so no later write to its key may be applied now.
    blocked_keys: dict[bytes, CallFailed] | None = None
    # Only a call with an identity has this packed `RequestTag`. It ends each section of writes.
    tag: bytes = b""

    @classmethod
    def begin(cls, principal: Principal, time_remaining: float | None) -> Call:
        seconds = min(time_remaining or OPTIONS.default_seconds, OPTIONS.max_seconds)
        # Without a leader, wait for half of the call's time, within limits, but at least for one election.
        half_of_call = min(seconds / 2, OPTIONS.default_seconds)
        leaderless_seconds = max(OPTIONS.election_seconds, half_of_call)
        seconds -= min(OPTIONS.margin_seconds, seconds / 10)
        now = asyncio.get_running_loop().time()
        return cls(principal, now + seconds, now + leaderless_seconds)

    @property
    def remaining(self) -> float:
        return self.deadline - asyncio.get_running_loop().time()


class KeyOperation:
    """One read or write, and its outcome. When it is done, it has a `result` unless it has an `error`."""

    __slots__ = ("error", "is_done", "key", "kind", "may_be_applied", "result", "seq", "status", "value")

    def __init__(self, kind: int, key: bytes, value: bytes = b"") -> None:  # Hot path: runs per operation.
        self.kind = kind
        self.key = key
        self.value = value
        self.seq = 0  # A write's sequence number, which all of its attempts share.
        self.is_done = False
        self.may_be_applied = False  # Whether an attempt at this write has an unknown outcome.
        self.status: int | None = None  # The group's final status, if there is one.
        self.result = b""
        self.error: CallFailed | None = None  # Before it is done, this is why the last attempt failed.

    def check(self) -> KeyOperation:
        """Return the operation if it has a result. Raises CallFailed."""
        if self.error is not None:
            raise self.error
        return self

    def fail(self, error: CallFailed) -> None:
        """End the operation with an error that the group has not recorded, unlike an earlier attempt."""
        self.is_done = True
        self.error = error.as_unknown() if self.may_be_applied else error


class Target(NamedTuple):
    """Where a frame goes. An empty address stands for the group's presumed leader."""

    gid: int
    address: str = ""
    is_local: bool = False


@dataclass(slots=True)
class _Frame:
    """The operations for one target, by shard."""

    sections: dict[int, list[KeyOperation]] = field(default_factory=dict)
    size: int = 0  # The bytes of their keys and values. `_route` sets it to the limit to close the frame.

    @property
    def operations(self) -> list[KeyOperation]:
        return [operation for members in self.sections.values() for operation in members]


class CallExecutor:
    """Executes the operations of the calls that reach one replica. A proxy has none, and forwards them all."""

    def __init__(
        self,
        server: GroupServer | None,
        forwarder: Forwarder,
        limits: Limits,
        rng: Random,
        admits_clients: Callable[[], bool],
    ) -> None:
        """`admits_clients` returns whether this replica may serve its group's keys yet (`AccessControl`)."""
        self._server = server
        self.has_replica = server is not None
        self.forwarder = forwarder
        self.limits = limits
        self.rng = rng
        self.admits_clients = admits_clients
        # Sessions that no call has borrowed, with their next numbers. One call at a time uses a session, so
        # each write acknowledges all earlier ones, and the session entries stay minimal.
        self._idle_sessions: list[WriteIdentity] = []
        self.result_sizes: dict[int, ResultSizes] = {}  # For each kind of read that has had a large result.
        self.pacer = RetryPacer(OPTIONS.backoff_seconds, OPTIONS.election_seconds / 2)

    @property
    def server(self) -> GroupServer:
        assert self._server is not None, "a proxy has no replica"
        return self._server

    def now_ms(self) -> int:
        """The time at which a write is issued. A group that finds it too old replies with its own."""
        return self.server.now_ms() if self.has_replica else int(time.time() * 1000)

    async def read(self, call: Call, operations: Sequence[KeyOperation], is_stale: bool = False) -> None:
        """Execute reads. Each ends with a result or an error."""
        method = STALE_READ if is_stale else READ
        await _Execution(self, call, method, NO_IDENTITY).run(operations)

    async def get(self, call: Call, get: KeyOperation) -> None:  # Hot path: runs per call.
        """A fast path of `read` for a call that is one linearizable get. Raises CallFailed.

        If this replica serves the key, the first attempt is packed as a lone clerk's, and needs no routing.
        """
        descriptor = self.server.machine.served_descriptor(get.key) if self.is_serving() else None
        if descriptor is None or not self.admits_clients():
            return await self.read(call, [get])
        call.principal.recheck()
        loop = asyncio.get_running_loop()
        replied: asyncio.Future[bytes] = loop.create_future()
        frame = _pack_get(descriptor.shard, get.key)
        if not self.server.start_call(FOLLOWER_READ, frame, OWNER.get(), partial(resolve, replied)):
            return await self.read(call, [get])
        timer = loop.call_at(call.deadline, resolve, replied, TIMED_OUT)
        try:
            reply = await replied
        finally:
            timer.cancel()
        result = unpack_single_result(reply)
        if result is None:
            return await _Execution(self, call, READ, NO_IDENTITY).resume(descriptor.shard, get, reply)
        get.is_done = True
        _, (get.status, get.result) = result

    def is_serving(self) -> bool:
        """Whether this process has a replica whose state shows which keys its group serves."""
        if self._server is None:
            return False
        try:
            self._server.replica.check_serving()
        except RaftError:
            return False
        return True

    async def write(
        self, call: Call, operations: Sequence[KeyOperation], identity: WriteIdentity | None
    ) -> None:
        """Execute writes under consecutive numbers from the identity's. Each ends with a result or an error.

        Writes of the same kind to the same key are applied in order.
        """
        numbers = identity or self.borrow_session()
        for seq, operation in enumerate(operations, numbers.seq):
            operation.seq = seq
        try:
            await _Execution(self, call, WRITE, numbers).run(operations)
        finally:
            if identity is None:
                self.return_session(numbers, len(operations))

    def borrow_session(self) -> WriteIdentity:
        """Take a session for the writes of one call. The caller must pass it to `return_session` afterwards."""
        if self._idle_sessions:
            return self._idle_sessions.pop()
        return WriteIdentity(session=self.rng.randbytes(16), seq=1, acked_below=1)

    def return_session(self, identity: WriteIdentity, used_numbers: int) -> None:
        seq = identity.seq + used_numbers
        self._idle_sessions.append(WriteIdentity(identity.session, seq, 0, seq))

    def spans_groups(self, keys: Sequence[bytes]) -> bool:
        """Whether the keys are known to lie in several groups. It is a hint that saves a futile attempt."""
        if self.has_replica:
            is_served = [self.server.machine.served_descriptor(key) is not None for key in keys]
            if any(is_served):
                return not all(is_served)
        # None of the keys is in this replica's group, so only the cached shard map can tell.
        gids = set()
        for key in keys:
            location = self.forwarder.locate(key)
            if location is not None:
                _, gid = location
                gids.add(gid)
        return len(gids) > 1


def _pack_get(shard: int, key: bytes) -> bytes:  # Hot path: runs per call.
    """The frame that `_Execution._pack` makes for one get. It has no times, and no sequence number."""
    return pack_single(frames.FIRST_VERSION, 0, 0, 0, 0, shard, NO_SESSION, 0, GET, key, b"")


class _Execution:
    """The attempts at the reads or the writes of one call. Each round sends one frame to each target."""

    def __init__(self, executor: CallExecutor, call: Call, method: str, identity: WriteIdentity) -> None:
        self._executor = executor
        self._forwarder = executor.forwarder
        self._call = call
        self._method = method
        self._identity = identity
        self._tag = call.tag if method == WRITE else b""
        # Unless the caller has stated when it issued its writes, they are issued now (`wire/sessions.py`).
        self._issued_ms = identity.issued_ms
        if not self._issued_ms and method == WRITE:
            self._issued_ms = executor.now_ms()
        self._reissued_for: set[tuple[int, int]] = set()  # The groups and shards that found it too old.
        # A replica that lags may route wrongly. So after its route has failed, one round follows the shard map.
        self._local_route_failed = False
        self._retry_after = 0.0  # The longest wait that a replica has requested in this round.
        self._unavailable_frames = 0  # The frames of this round that have found their groups unavailable.

    @property
    def _server(self) -> GroupServer:
        return self._executor.server

    async def run(self, operations: Sequence[KeyOperation]) -> None:
        """Send rounds until each operation has a result or an error."""
        max_bytes = self._executor.limits.frame_bytes - frames.SINGLE_WRITE_BYTES
        for operation in operations:
            tag_bytes = frames.WRITE_BYTES + len(operation.key) + len(self._tag) if self._tag else 0
            if len(operation.key) + len(operation.value) + tag_bytes > max_bytes:
                operation.fail(CallFailed.from_status(Status.VALUE_SIZE))
        pending = self._still_pending(operations)
        failures = 0  # This counts the consecutive rounds that have completed no operation.
        awaited: Obstacle | None = None  # Why it has slept before this round.
        while pending:
            routed = self._route(pending)
            self._unavailable_frames = 0
            sends = [self._send(target, frame) for target, frame in routed.items()]
            if len(sends) == 1:
                await sends[0]  # This saves the task that `gather` would create.
            else:
                await asyncio.gather(*sends)
            count_before = len(pending)
            pending = self._still_pending(pending)
            failures = 0 if len(pending) < count_before else failures + 1
            if awaited is not None and not failures:
                self._executor.pacer.on_success(awaited)
            if not pending:
                return
            # A single failure may only be a redirect to the leader.
            is_outage = failures > 1 and 0 < self._unavailable_frames == len(routed)
            awaited = Obstacle(frozenset(target.gid for target in routed), is_outage) if failures else None
            if not await self._back_off(failures, awaited):
                break
        for operation in pending:
            operation.fail(operation.error or CallFailed(ErrorCode.NOT_REACHABLE, "the deadline has passed"))

    async def resume(self, shard: int, get: KeyOperation, reply: bytes) -> None:
        """Like `run`, after this replica's reply to a first attempt has brought no result."""
        await self._send(Target(self._server.machine.gid, is_local=True), _Frame({shard: [get]}), reply)
        if not get.is_done and await self._back_off(0, None):
            await self.run([get])
        if not get.is_done:
            get.fail(get.error or CallFailed(ErrorCode.NOT_REACHABLE, "the deadline has passed"))

    def _still_pending(self, operations: Sequence[KeyOperation]) -> list[KeyOperation]:
        """The operations that need another round. A write to one of the call's `blocked_keys` fails instead."""
        blocked_keys = self._call.blocked_keys
        if blocked_keys is not None and self._method == WRITE:
            for write in operations:
                if not write.is_done and write.key in blocked_keys:
                    write.fail(blocked_keys[write.key])
                elif write.is_done and write.error is not None and write.error.scope is Scope.CALL:
                    blocked_keys[write.key] = write.error
        return [operation for operation in operations if not operation.is_done]

    async def _back_off(self, failures: int, awaited: Obstacle | None) -> bool:
        """Wait for the next round. Returns False at once if there is to be none."""
        pacer, call = self._executor.pacer, self._call
        requested, self._retry_after = self._retry_after, 0.0
        jitter = backoff.with_jitter(1.0, self._executor.rng)
        min_delay = jitter * backoff.delay_after(failures - 1, OPTIONS.backoff_seconds) if failures else 0.0
        # Leave time for the attempt itself, because one that is cut off has an unknown outcome.
        if 2 * (requested + min_delay) >= call.remaining or (failures and self._is_probably_partitioned()):
            return False
        if requested or awaited is None:
            await asyncio.sleep(requested)
        if awaited is not None:
            # However many calls wait, each makes an attempt when it would otherwise have to give up.
            max_delay = call.remaining - 2 * OPTIONS.backoff_seconds[1]
            if (leaderless_in := call.leaderless_deadline - asyncio.get_running_loop().time()) > 0:
                max_delay = min(max_delay, leaderless_in)
            delay = jitter * pacer.delay_after(failures - 1, awaited)
            await pacer.sleep(max(min_delay, min(delay, max_delay)), awaited)
        return True

    def _is_probably_partitioned(self) -> bool:
        is_overdue = asyncio.get_running_loop().time() >= self._call.leaderless_deadline
        return is_overdue and self._executor.has_replica and self._server.replica.is_stalled

    # ---- Routing

    def _route(self, operations: Sequence[KeyOperation]) -> dict[Target, _Frame]:
        """Form this round's frames. Operations without a route, or without space in their frame, wait."""
        own = None if self._local_route_failed else self._own_group_target()
        self._local_route_failed = False
        machine = self._server.machine if self._executor.has_replica else None
        max_bytes = self._executor.limits.frame_bytes // 8
        routed: dict[Target, _Frame] = {}
        for operation in operations:  # Hot path: runs per operation.
            key = operation.key
            # The key of a backward scan is the exclusive end of its range.
            is_end = operation.kind == RANGE_BACK
            descriptor = None
            if own is not None and machine is not None:
                descriptor = machine.ownership.find_below(key) if is_end else machine.served_descriptor(key)
            if own is not None and descriptor is not None:
                shard = descriptor.shard
                target = own
            else:
                location = self._forwarder.locate(key, is_end)
                if location is None:
                    self._on_no_route(operation)
                    continue
                shard, gid = location
                is_own_group = machine is not None and gid == machine.gid
                target = Target(gid, is_local=is_own_group and not self._call.principal.can_forward)
            frame = routed.get(target)
            if frame is None:
                frame = _Frame()
                routed[target] = frame
            if frame.size >= max_bytes:
                continue
            size = len(key) + len(operation.value)
            is_too_wide = shard not in frame.sections and len(frame.sections) == frames.MAX_SECTIONS
            if is_too_wide or (frame.sections and frame.size + size > max_bytes):
                frame.size = max_bytes  # No later operation may overtake this one.
                continue
            frame.sections.setdefault(shard, []).append(operation)
            frame.size += size
        return routed

    def _on_no_route(self, operation: KeyOperation) -> None:
        # A proxy loads the shard map with the caller's login, so a denial concerns the caller.
        if self._forwarder.denial and not self._executor.has_replica:
            operation.fail(CallFailed(ErrorCode.DENIED, self._forwarder.denial))
        else:
            operation.error = operation.error or CallFailed(ErrorCode.NOT_REACHABLE, NO_ROUTE)

    def _own_group_target(self) -> Target | None:
        """The target for the keys that this replica's group serves, or None if this replica cannot tell."""
        if not self._executor.is_serving():
            return None
        replica = self._server.replica
        gid = self._server.machine.gid
        # Any replica serves reads. A write that cannot be forwarded is tried here too, and gets a redirect.
        if self._method != WRITE or replica.is_leader or not self._call.principal.can_forward:
            return Target(gid, is_local=True)
        # A replica without a leader may have missed a move, so the shard map decides.
        return Target(gid, replica.leader_address) if replica.leader_address else None

    # ---- Sending

    async def _send(self, target: Target, frame: _Frame, received: bytes = b"") -> None:
        """Make one attempt at the operations of a frame, or record the reply that one has `received`."""
        try:
            code, body = parse_reply(received or await self._exchange(target, frame))
            if code is Code.OK:
                clock_ms, replies = frames.unpack_reply(body)
                for (shard, members), reply in zip(frame.sections.items(), replies, strict=True):
                    if self._tag:  # The result of the tag means nothing.
                        reply.statuses = reply.statuses[: len(members)]
                        del reply.values[len(members) :]
                    self._on_section(target, shard, members, reply, clock_ms)
            else:
                self._on_rejection(target, frame, code, body.decode(errors="replace"))
        except (Unreachable, ValueError) as error:  # A ValueError stands for a malformed reply.
            was_sent = not isinstance(error, Unreachable) or error.was_sent
            advice = f". {OTHER_NODE_ADVICE}" if self._method == WRITE and not target.is_local else ""
            self._on_unavailable(target, frame, f"{error}{advice}", was_sent)
            drop_tracebacks(error)  # They would keep the operations, and the results of later attempts.
        except CallFailed as error:
            for operation in frame.operations:
                operation.fail(error)

    async def _exchange(self, target: Target, frame: _Frame) -> bytes:
        """Return the target's reply. Raises Unreachable, CallFailed."""
        principal = self._call.principal
        session = self._identity.session
        remaining = self._call.remaining
        if remaining <= 0:
            raise Unreachable("the deadline has passed", was_sent=False)
        principal.recheck()
        if target.is_local:
            if self._method != STALE_READ and not self._executor.admits_clients():
                raise Unreachable(NOT_CONFIRMED, was_sent=False)
            method = FOLLOWER_READ if self._method == READ else self._method
            packed = self._pack(frame, principal.logged_session(session))
            try:
                async with asyncio.timeout(remaining):
                    return await self._server.handle(method, packed)
            except TimeoutError:
                raise Unreachable(NO_QUORUM) from None
        if principal.can_forward:
            packed = self._pack(frame, principal.forwarded_session(session))
            reply = await self._forwarder.call(
                principal,
                target.gid,
                target.address,
                self._method,
                packed,
                remaining,
                self._expects_large_reply(frame),
            )
            if not rejects_assertion(reply):
                return reply
        # The call cannot be forwarded, so tell the caller which replica to call itself.
        leader = target.address or await self._forwarder.leader_of(target.gid)
        if not leader:
            raise Unreachable("it has no leader", was_sent=False)
        if target.gid == self._server.machine.gid:
            raise CallFailed(ErrorCode.NOT_LEADER, f"not the leader; try {leader}", address=leader)
        text = f"group {self._server.machine.gid} does not serve this key; try {leader}"
        raise CallFailed(ErrorCode.WRONG_GROUP, text, address=leader)

    def _expects_large_reply(self, frame: _Frame) -> bool:
        if self._method == WRITE:
            return False
        reads, sizes = frame.operations, self._executor.result_sizes
        if len(reads) > MAX_SMALL_CALL_OPERATIONS:
            return True
        return any(read.kind in sizes and sizes[read.kind].is_large(read.key) for read in reads)

    def _pack(self, frame: _Frame, session: bytes) -> bytes:
        is_write = self._method == WRITE
        sections = []
        all_kinds = b""
        for shard, members in frame.sections.items():
            kinds = bytes([operation.kind for operation in members])
            seqs = [operation.seq for operation in members] if is_write else []
            keys = [operation.key for operation in members]
            values = [operation.value for operation in members]
            all_kinds += kinds
            if self._tag:
                kinds += bytes([frames.ABANDON])
                seqs.append(frames.TAG_SEQ)
                # A group rejects a tag with an invalid key. This key is valid if any of them is.
                keys.append(min(filter(None, keys), key=len, default=b""))
                values.append(self._tag)
            acked_below = self._identity.acked_below
            sections.append(frames.pack_section(shard, session, acked_below, kinds, seqs, keys, values))
        kind = frames.WRITE if is_write else frames.READ
        # This stays a generator, because `frame_version` reads the values only if there is a transaction.
        all_values = (operation.value for members in frame.sections.values() for operation in members)
        version = frame_version(all_kinds, all_values)
        # The write throttle's hold for an unknown deadline would use up too much of a short one.
        remaining = self._call.remaining
        is_short_write = is_write and MAX_DEADLINE_SHARE * remaining < SHORT_WAIT_SECONDS
        remaining_ms = max(1, int(1000 * remaining)) if is_short_write else 0
        return frames.pack_frame(kind, 0, self._issued_ms, sections, version=version, remaining_ms=remaining_ms)

    # ---- Replies

    def _on_rejection(self, target: Target, frame: _Frame, code: Code, text: str) -> None:
        """Handle the rejection of a whole frame. Raises CallFailed if a retry would not help."""
        if code in FINAL_CODES:
            # A replica of another release may have accepted the same request.
            raise CallFailed(FINAL_CODES[code], with_upgrade_hint(text), scope=Scope.CALL)
        if code is Code.OUT_OF_SPACE:
            raise CallFailed.not_queued(ErrorCode.OUT_OF_SPACE, text)
        if code is Code.NOT_LEADER and text and not self._call.principal.can_forward:
            raise CallFailed(ErrorCode.NOT_LEADER, f"not the leader; try {text}", address=text)
        if code is Code.BUSY:
            seconds = retry_after(text)
            error = CallFailed.not_queued(ErrorCode.BUSY, text, seconds or OPTIONS.backoff_seconds[1])
            self._postpone(frame.operations, error, seconds)
        elif code is Code.NOT_LEADER:
            self._on_unavailable(target, frame, "it has no reachable leader", was_sent=False)
        else:
            self._on_unavailable(target, frame, text, was_sent=True)

    def _on_unavailable(self, target: Target, frame: _Frame, reason: str, was_sent: bool) -> None:
        self._unavailable_frames += 1
        self._on_route_failed(target)
        error = CallFailed(
            ErrorCode.NOT_REACHABLE, f"group {target.gid} did not serve the call in time: {reason}"
        )
        for operation in frame.operations:
            if not operation.is_done:
                operation.error = error
                if was_sent and self._method == WRITE:
                    operation.may_be_applied = True

    def _on_route_failed(self, target: Target) -> None:
        # A target with neither of these has come from the shard map, and not from this replica's own state.
        if target.is_local or target.address:
            self._local_route_failed = True

    def _postpone(self, operations: Sequence[KeyOperation], error: CallFailed, seconds: float) -> None:
        self._retry_after = max(self._retry_after, seconds)
        for operation in operations:
            operation.error = error

    def _on_section(
        self, target: Target, shard: int, members: list[KeyOperation], reply: SectionReply, clock_ms: int
    ) -> None:
        """Record the outcomes of one shard's operations. Those that are not done go into the next round."""
        if reply.status is not frames.SectionStatus.OK or Status.WRONG_SHARD in reply.statuses:
            self._forwarder.on_wrong_group(shard, target.gid, reply.gid, reply.addresses)
            self._on_route_failed(target)
            error = CallFailed(
                ErrorCode.NOT_REACHABLE, f"shard {shard} is moving, and no group served it in time"
            )
            for operation in members:
                operation.error = error
            if not reply.statuses:
                return
        may_reissue = Status.SESSION_EXPIRED in reply.statuses and self._reissue(target.gid, shard, clock_ms)
        # Hot path: runs per operation.
        for operation, status, value in zip(members, reply.statuses, reply.values, strict=True):
            if status <= frames.LAST_RESULT:  # OK, NOT_FOUND and CAS_FAILED are results, and not errors.
                operation.is_done = True
                operation.error = None
                operation.status = status
                operation.result = value
            elif status == Status.WRONG_SHARD or (status == Status.SESSION_EXPIRED and may_reissue):
                pass  # The next round sends it again.
            else:
                self._on_status(operation, status)
        if self._method != WRITE:
            if not target.is_local and len(members) <= MAX_SMALL_CALL_OPERATIONS:
                self._learn_sizes(members)
            self._limit_reply(members, reply)
            report_read_bytes(min(self._call.read_bytes, self._call.max_read_bytes))

    def _learn_sizes(self, reads: list[KeyOperation]) -> None:
        by_kind = self._executor.result_sizes
        for read in reads:
            is_large = len(read.result) > MAX_SMALL_BYTES
            was_expected = read.kind in by_kind and by_kind[read.kind].is_large(read.key)
            if read.is_done and is_large != was_expected:
                by_kind.setdefault(read.kind, ResultSizes()).record(read.key, is_large)

    def _reissue(self, gid: int, shard: int, clock_ms: int) -> bool:
        """Adopt the time of a group that has rejected this replica's as too old. Returns whether to retry.

        That is safe, because this call's earlier attempts are so recent that the group still has their replies.
        """
        if self._identity.issued_ms or (gid, shard) in self._reissued_for:
            return False
        self._reissued_for.add((gid, shard))
        self._issued_ms = max(self._issued_ms, clock_ms)
        return True

    def _on_status(self, operation: KeyOperation, status: int) -> None:
        """Handle the rejection of a single operation."""
        if status >= FIRST_BUSY:
            seconds = frames.busy_seconds(status)
            error = CallFailed.busy("the quota of the key's prefix is used up", seconds)
            self._postpone([operation], error, seconds)
        elif status == Status.LOCKED:
            operation.error = CallFailed.from_status(status)
        elif status == Status.NOT_YET:
            operation.error = CallFailed(ErrorCode.NOT_REACHABLE, f"{NOT_YET_REASON}, or try again")
        elif status == Status.NOT_ANSWERED and operation.seq < self._identity.acked_below + MAX_SEQ_WINDOW:
            pass  # The frame has used up its budget, and the next round continues.
        elif status in frames.UNRECORDED_STATUSES or status > max(Status):
            operation.status = status
            if status > max(Status) and self._method == WRITE:
                operation.may_be_applied = True  # A status from a newer server may mean anything.
            operation.fail(CallFailed.from_status(status))
        else:
            # The group has recorded this status, so it is the outcome of all attempts, and none is in doubt.
            operation.is_done = True
            operation.status = status
            operation.error = CallFailed.from_status(status)

    def _limit_reply(self, members: list[KeyOperation], reply: SectionReply) -> None:
        """Fail the reads whose values do not fit into the call's reply. The first value always fits."""
        call = self._call
        size = call.read_bytes + sum(map(len, reply.values))
        if size <= call.max_read_bytes:
            call.read_bytes = size
            return
        error = CallFailed(ErrorCode.TOO_LARGE, "the values do not fit into one reply: read fewer keys at once")
        for operation in members:
            is_first = not call.read_bytes
            call.read_bytes += len(operation.result)
            if not is_first and call.read_bytes > call.max_read_bytes:
                operation.result = b""
                operation.fail(error)
