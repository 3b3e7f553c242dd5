"""The HTTP proxy's clerk for one login, with the gRPC service `KV` that acts for that login.

The proxy has no login of its own, so each clerk refreshes the shared shard map by itself. The removal of a
user therefore affects no other user.
"""

from collections.abc import Sequence
from random import Random
from typing import Any

from shardkv import shardkv_pb2 as pb
from shardkv.access.unary import BATCH_READS, has_identity, operations_of
from shardkv.client.core.operations import READ_TRAFFIC, WRITE_TRAFFIC
from shardkv.client.core.requests import check_key, check_value
from shardkv.client.errors import CounterOverflow, NotANumber, ShardKVError
from shardkv.client.internal import ClerkInternals
from shardkv.client.watches.api import AsyncWatch, meter_watch
from shardkv.gateway.clerks import SNAPSHOT_ERROR_CODES, BorrowedDialer, Gateway, as_call_failed
from shardkv.gateway.dispatch import OPTIONS, Call, KeyOperation
from shardkv.gateway.errors import CallFailed
from shardkv.gateway.principal import PRINCIPAL
from shardkv.gateway.service import KVService
from shardkv.gateway.transactions import IMPOSSIBLE_WRITES
from shardkv.shardctrler.queries.shared_map import SharedMap
from shardkv.wire.kv.frames import CAS_OP, DELETE, EXPIRE, GET, IF_VERSION, PUT, TTL, WITH_TTL
from shardkv.wire.kv.small_frames import MAX_SMALL_BYTES
from shardkv.wire.kv.ttl import MAX_TTL_MS
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.util.read_meter import READ_METER
from shardkv_addons.http.replace import replace_value
from shardkv_addons.proxy.clerk import LoginClerk

KINDS_WITH_TTL_OR_CONDITION = (WITH_TTL, EXPIRE, IF_VERSION, CAS_OP)


class HttpClerk(LoginClerk):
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

    # The dispatcher sends a frame for each call. The most common calls go through the clerk instead, which puts
    # those of all connections into one frame. It numbers writes itself, so it cannot send one with an identity.

    async def read_one(self, context: Any, operation: KeyOperation, is_stale: bool = False) -> KeyOperation:
        if is_stale or operation.kind not in (GET, TTL):
            return await super().read_one(context, operation, is_stale)
        return await self._submit(context, operation, READ_TRAFFIC)

    async def write_one(self, context: Any, operation: KeyOperation, request: Any) -> KeyOperation:
        if not self._may_batch(operation, request):
            return await super().write_one(context, operation, request)
        return await self._submit(context, operation, WRITE_TRAFFIC)

    def _may_batch(self, write: KeyOperation, request: Any) -> bool:
        if has_identity(request):
            return False
        if write.kind in (PUT, DELETE):
            return True
        # A large write gains nothing from a shared frame. For an invalid one, the dispatcher has gRPC's error.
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

    async def replace_value(self, request: pb.PutIfRequest, context: Any) -> pb.PutIfReply:
        return await replace_value(self, self._gateway.rng, request, context)

    async def Batch(self, request: pb.BatchRequest, context: Any) -> pb.BatchReply:
        if any(each.WhichOneof("what") not in BATCH_READS for each in request.operations):
            await self._reject_forbidden_keys(request, context)
        return await super().Batch(request, context)

    async def Txn(self, request: pb.TxnRequest, context: Any) -> pb.TxnReply:
        await self._reject_forbidden_keys(request, context)
        return await super().Txn(request, context)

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


def _seconds_for(context: Any) -> float:
    """The time for a step of a call, which leaves the same margin for the error's way back as in gRPC."""
    return max(Call.begin(PRINCIPAL.get(), context.time_remaining()).remaining, OPTIONS.backoff_seconds[0])
