"""The gateway's interface for a proxy, which runs the service `KV` without a replica and without grpcio.

The proxy has a `ServiceClerk` for each login, and makes its calls through a `ProxyCall`. It has no login of its
own, so each clerk refreshes the shared shard map by itself. The removal of a user therefore affects no other.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from hashlib import blake2b
from random import Random
from typing import Any

from shardkv import kv_pb2
from shardkv import shardkv_pb2 as pb
from shardkv.access.unary import BATCH_READS, has_identity, operations_of, permission_for
from shardkv.client.core.operations import READ_TRAFFIC, WRITE_TRAFFIC
from shardkv.client.core.requests import check_key, check_value
from shardkv.client.errors import CounterOverflow, NotANumber, SessionExpired, ShardKVError
from shardkv.client.internal import ClerkInternals, SharingClerk
from shardkv.client.watches.api import AsyncWatch, meter_watch
from shardkv.gateway.clerks import SNAPSHOT_ERROR_CODES, BorrowedDialer, Gateway, as_call_failed
from shardkv.gateway.errors import REJECTIONS, TEMPORARY, CallFailed, ErrorCode, IdentityReused
from shardkv.gateway.executor import LONG_AGO_MS, OPTIONS, Call, KeyOperation
from shardkv.gateway.interceptor import failure_of
from shardkv.gateway.parking import OpenCall
from shardkv.gateway.principal import PRINCIPAL
from shardkv.gateway.replace import replace_value
from shardkv.gateway.server import MAX_REQUEST_BYTES
from shardkv.gateway.service import KVService
from shardkv.gateway.transactions import IMPOSSIBLE_WRITES
from shardkv.shardctrler.queries.shared_map import SharedMap
from shardkv.wire.calls import Permission
from shardkv.wire.kv.frames import (
    CAS_OP,
    DELETE,
    EXPIRE,
    GET,
    IF_VERSION,
    NO_SESSION,
    PUT,
    TTL,
    WITH_TTL,
    Status,
)
from shardkv.wire.kv.request_tags import RequestTag
from shardkv.wire.kv.small_frames import MAX_SMALL_BYTES
from shardkv.wire.kv.ttl import MAX_TTL_MS
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.util.read_meter import READ_METER

SERVICE = kv_pb2.DESCRIPTOR.services_by_name["KV"]
SERVICE_PATH = f"/{SERVICE.full_name}/"
MIN_SECONDS = 0.001  # The service would take a remaining time of 0 for no deadline.
KINDS_WITH_TTL_OR_CONDITION = (WITH_TTL, EXPIRE, IF_VERSION, CAS_OP)

Handler = Callable[[Any, "ProxyCall"], Awaitable[Any]]  # Like a method of the service, it takes a request.


class ServiceClerk(SharingClerk):
    """A clerk whose `service` shares its connections, which count toward the user's quota."""

    def __init__(
        self, controllers: Sequence[str], timeout: float, dialer: Dialer, rng: Random | None = None
    ) -> None:
        super().__init__(controllers, timeout, dialer=dialer, rng=rng)
        internals = ClerkInternals(self)
        internals.clerk_core.operations.disable_write_order()
        self.known_limits = internals.limits  # The clerk updates them when it learns the servers' limits.
        self._gateway = Gateway(
            controllers, internals.limits, lambda _: BorrowedDialer(dialer), rng, clerk=self
        )
        self.service = ProxyService(self._gateway, internals)

    @property
    def max_request_bytes(self) -> int:
        """Three times the size of the largest value leaves room for the two values of a `Cas` in base64."""
        return max(MAX_REQUEST_BYTES, 3 * self.known_limits.value_bytes)

    def share_map(self, shared: SharedMap) -> None:
        super().share_map(shared)
        self._gateway.forwarder.shard_map = shared

    def watch(self, *arguments: Any, **options: Any) -> AsyncWatch[Any]:
        """Begin a watch whose unconsumed events count toward the current request's memory."""
        watch: AsyncWatch[Any] = super().watch(*arguments, **options)
        meter_watch(watch, READ_METER.get())
        return watch

    async def close(self) -> None:
        await self._gateway.close()
        await super().close()


class ProxyService(KVService):
    """The service `KV` without a replica. The groups check the permissions and quotas of what it sends."""

    def __init__(self, gateway: Gateway, clerk: ClerkInternals) -> None:
        super().__init__(None, gateway)
        self._clerk = clerk

    # The executor sends a frame for each call. The most common calls go through the clerk instead, which puts
    # those of all connections into one frame. It numbers writes itself, so it cannot send one with an identity.

    async def read_one(self, context: Any, operation: KeyOperation, is_stale: bool = False) -> KeyOperation:
        if is_stale or operation.kind not in (GET, TTL):
            return await super().read_one(context, operation, is_stale)
        return await self._submit(context, operation, READ_TRAFFIC)

    async def write_one(self, context: Any, operation: KeyOperation, request: Any) -> KeyOperation:
        if self._may_batch(operation, request):
            return await self._submit(context, operation, WRITE_TRAFFIC)
        write = super().write_one
        try:
            return await write(context, operation, request)
        except IdentityReused as refusal:
            again = KeyOperation(operation.kind, operation.key, operation.value)
            return await _recorded_reply(partial(write, context, again, request), request, refusal)

    def _may_batch(self, write: KeyOperation, request: Any) -> bool:
        if has_identity(request):
            return False
        if write.kind in (PUT, DELETE):
            return True
        # A large write gains nothing from a shared frame. For an invalid one, the executor has gRPC's error.
        limits = self._clerk.limits
        return (
            write.kind in KINDS_WITH_TTL_OR_CONDITION
            and 0 < len(write.key) <= limits.key_bytes
            and len(write.value) <= min(MAX_SMALL_BYTES, limits.value_bytes)
            and getattr(request, "ttl_ms", 0) <= MAX_TTL_MS
        )

    async def _submit(self, context: Any, operation: KeyOperation, traffic_class: int) -> KeyOperation:
        # Hot path: runs per request.
        clerk, key, value = self._clerk, operation.key, operation.value
        try:
            check_key(key, clerk.limits)
            check_value(value, clerk.limits)
            reply = clerk.submit(operation.kind, key, value, traffic_class, _seconds_for(context))
            operation.status, operation.result = await reply
        except (NotANumber, CounterOverflow) as error:
            raise CallFailed.from_status(IMPOSSIBLE_WRITES[type(error)]) from error
        except ShardKVError:
            with as_call_failed(SNAPSHOT_ERROR_CODES):
                raise
        return operation

    async def put_value(self, value: bytes, request: pb.PutRequest, context: Any) -> None:
        """Like `Put`, with the value beside the request, because protobuf would copy it in and out."""
        await self.write_one(context, KeyOperation(PUT, request.key, value), request)

    async def replace_value(self, request: pb.PutIfRequest, context: Any) -> pb.PutIfReply:
        return await replace_value(self, self._gateway.rng, request, context)

    async def Batch(self, request: pb.BatchRequest, context: Any) -> pb.BatchReply:
        if any(each.WhichOneof("what") not in BATCH_READS for each in request.operations):
            await self._reject_forbidden_keys(request, context)
        run = partial(super().Batch, request, context)
        reply = await run()
        if reply.errors and PRINCIPAL.get().idempotency_tag is not None:
            await _fill_in_recorded_results(run, request, reply)
        return reply

    async def Txn(self, request: pb.TxnRequest, context: Any) -> pb.TxnReply:
        await self._reject_forbidden_keys(request, context)
        run = partial(super().Txn, request, context)
        try:
            return await run()
        except IdentityReused as refusal:
            return await _recorded_reply(run, request, refusal)

    async def _reject_forbidden_keys(self, request: pb.BatchRequest | pb.TxnRequest, context: Any) -> None:
        """Raise CallFailed if the user may not use all keys of a request.

        A replica checks a whole gRPC request first, but of a frame it executes every operation that is allowed.
        A batch would then be partly applied, and a transaction might report a failed expectation instead. So
        the proxy asks a group for the user's ranges. It then reads a key outside them, so that the denial and
        its line in the audit log come from the key's group. Only the keys are checked here, so a read-only
        user's `Txn` whose expectation fails gets an ordinary reply, although its writes are forbidden.
        """
        keys = [key for _, key, _ in operations_of(request)]
        if PRINCIPAL.get().login is None or len(set(keys)) < 2:
            return  # The groups allow or deny such a request as a whole.
        with as_call_failed(SNAPSHOT_ERROR_CODES):
            allowed = await self._clerk.clerk_core.snapshots.readable_ranges(_seconds_for(context))
        for key in keys:
            if allowed.span_of(key) is None:
                await self.read_one(context, KeyOperation(TTL, key))


async def _recorded_reply[T](call: Callable[[], Awaitable[T]], request: Any, refusal: IdentityReused) -> T:
    """Return the first reply to a refused request if that was applied all the same, or raise the refusal.

    Below `Feature.REQUEST_TAGS`, a group applied all requests that had the same idempotency key. It still has
    their replies, and a refusal of their repetitions would wrongly say that they had no effect.
    """
    principal = PRINCIPAL.get()
    if principal.idempotency_tag is not None:  # Only then is the session this request's own.
        session = request.identity.session
        unshared_tag = RequestTag.of(principal.tag_scope(session), 1, 0, session)
        PRINCIPAL.set(replace(principal, idempotency_tag=unshared_tag))
        request.identity.issued_ms = LONG_AGO_MS
        try:
            return await call()
        except CallFailed as error:
            if error.code in (*TEMPORARY, ErrorCode.BUSY, ErrorCode.UNKNOWN) and not _is_too_old(error):
                raise error.as_unknown() from error  # The group may have a reply that it could not send.
    raise refusal


async def _fill_in_recorded_results(
    run: Callable[[], Awaitable[pb.BatchReply]], request: pb.BatchRequest, reply: pb.BatchReply
) -> None:
    """Like `_recorded_reply`, for the refused writes of a batch, each of which has its own result."""
    refused = [at for at, result in enumerate(reply.results) if result.error.reason == ErrorCode.REFUSED.value]
    if not refused:
        return
    with suppress(IdentityReused):
        recorded = await _recorded_reply(run, request, IdentityReused(*REJECTIONS[Status.IDENTITY_REUSED]))
        for at in refused:
            if recorded.results[at].error.reason != ErrorCode.SESSION_EXPIRED.value:
                reply.results[at].CopyFrom(recorded.results[at])
        reply.errors = sum(result.HasField("error") for result in reply.results)


def _is_too_old(error: BaseException | None) -> bool:
    """Whether a group has no reply to a write of long ago. `Txn` reports that as an unknown outcome."""
    if isinstance(error, CallFailed):
        return error.code is ErrorCode.SESSION_EXPIRED or _is_too_old(error.__cause__)
    return isinstance(error, SessionExpired)


class ProxyCall(ABC):
    """Calls the service for one request, and takes the place of grpcio's context. It raises CallFailed."""

    open_call: OpenCall  # The proxy sets this when it admits the request.
    requested_timeout: float | None = None  # In seconds.
    has_sent_write = False
    _timeout: float  # In seconds, for each call, unless the request has a timeout itself.
    _waited_seconds = 0.0  # The waits for the cluster before the first call count toward its timeout.
    _deadline = 0.0  # That of the current call, by the event loop's clock.

    @property
    @abstractmethod
    def clerk(self) -> ServiceClerk:
        """The clerk of the request's login."""

    @abstractmethod
    def header(self, name: str) -> str | None:
        """The value of a header of the request."""

    @abstractmethod
    def _count_results(self, size: int) -> None:
        """Record how many bytes of results the current call holds."""

    @abstractmethod
    def _release_results(self) -> None:
        """Record that the current call has ended."""

    @abstractmethod
    def _backlog_meter(self) -> Callable[[int], None]:
        """The function that records how many bytes of events a stream has not sent yet."""

    @property
    def timeout(self) -> float:
        return self.requested_timeout or self._timeout

    @contextmanager
    def waiting(self) -> Iterator[float]:
        """Count the time of a block as part of the first call. The block gets the seconds that are left."""
        clock = asyncio.get_running_loop().time
        started_at = clock()
        yield max(self.timeout - self._waited_seconds, MIN_SECONDS)
        self._waited_seconds += clock() - started_at

    async def call(self, method: str, request: Any, handler: Handler | None = None) -> Any:
        """Call a unary method of `KV`, or a `handler` that takes its place, and return the reply."""
        handler = handler or getattr(self.clerk.service, method)
        path = SERVICE_PATH + method
        self._deadline = asyncio.get_running_loop().time() + self.timeout - self._waited_seconds
        self._waited_seconds = 0.0
        if permission_for(path, request) is Permission.WRITE:
            self._set_identity(method, request)
            self.has_sent_write = True
        metering = READ_METER.set(self._count_results)
        try:
            with self.open_call.executing():
                return await handler(request, self)
        except Exception as error:
            raise failure_of(path, error, request, is_repeated=False) from None
        finally:
            READ_METER.reset(metering)
            self._release_results()

    def call_stream(self, method: str, request: Any) -> AsyncGenerator[Any]:
        """Call a method of `KV` that streams its replies."""
        READ_METER.set(self._backlog_meter())
        return getattr(self.clerk.service, method)(request, self)

    def _set_identity(self, method: str, request: Any) -> None:
        """Derive a write's identity from the header Idempotency-Key, if there is one.

        The session depends on the whole request, so a key that is used again never makes a different write be
        skipped. The groups keep each user's sessions apart. Proxies of all releases must derive the same one.

        The tag lets a shard reject such a write.
        """
        key = self.header("Idempotency-Key")
        if key is None:
            return
        if not key or has_identity(request):
            raise CallFailed(
                ErrorCode.INVALID, "Idempotency-Key must not be empty, and cannot be combined with `identity`"
            )
        request.ClearField("identity")
        digest = blake2b(digest_size=len(NO_SESSION), person=b"shardkv http")
        digest.update(f"{method}\n{key}\n".encode(errors="surrogateescape"))  # Neither has a line break.
        digest.update(request.SerializeToString(deterministic=True))
        request.identity.session = digest.digest()
        request.identity.seq = 1
        principal = PRINCIPAL.get()
        scope = principal.tag_scope(key.encode(errors="surrogateescape"))
        tag = RequestTag.of(scope, 1, 0, request.identity.session)
        PRINCIPAL.set(replace(principal, idempotency_tag=tag))

    def time_remaining(self) -> float:
        return max(self._deadline - asyncio.get_running_loop().time(), MIN_SECONDS)

    def invocation_metadata(self) -> tuple[()]:
        return ()


def _seconds_for(context: Any) -> float:
    """The time for a step of a call, which leaves the same margin for the error's way back as in gRPC."""
    return max(Call.begin(PRINCIPAL.get(), context.time_remaining()).remaining, OPTIONS.backoff_seconds[0])
