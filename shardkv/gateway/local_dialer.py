"""The dialer for gRPC callers that authenticated only with a client certificate.

If this process may assert users' names, it calls other replicas as the user. If it may not, or the other
replica is too old, the caller can only use the keys of this process's own group, which this replica serves
in-process with the caller's permissions. The shard map contains no data, and comes from the controllers.
"""

import asyncio
from collections.abc import Callable, Collection
from copy import copy
from functools import cached_property
from math import inf

from shardkv.gateway.bulk_frames import BulkDialer
from shardkv.wire.calls import (
    CALLS,
    LONG_POLLS,
    Code,
    Handler,
    Reason,
    Rejection,
    ReplyCallback,
    ServerKind,
    Unreachable,
    WatchStalled,
    ok_reply,
    reject,
)
from shardkv.wire.kv.frames import as_retry
from shardkv.wire.kv.watches import WatchUpdate, pack_updates, unpack_poll
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.resolver import Resolver
from shardkv.wire.security.auth import Authorizer, Caller, UnvalidatedLogin, recheck_permissions

# After this time without progress a watch ends, so that the gRPC caller can watch at another replica, because
# this one may be cut off. An election takes less time.
MAX_STALL_SECONDS = 5.0
STALLED = "this replica cannot reach the keys' leader: watch again at another one, with the last token"


def rejects_assertion(reply: bytes) -> bool:
    """Whether a replica does not let this process call in the name of a user."""
    if not reply or reply[0] != Code.DENIED:
        return False
    return Rejection.parse(Code.DENIED, reply[1:].decode(errors="replace")).reason is Reason.ASSERTION_REJECTED


class CertificateLogin(UnvalidatedLogin):
    """A user who has presented a certificate but no token, and whose name this process may not assert."""

    __slots__ = ()


class LocalDialer(Dialer):
    """Serves the calls that it cannot forward in-process, or rejects them.

    It reports no state of streams, because an address alone does not say which dialer a call takes, if any.
    """

    def __init__(
        self,
        user: str,
        controllers: Dialer,
        own_addresses: Callable[[], Collection[str]],
        handler: Handler,
        authorizer: Authorizer,
        asserting: Dialer | None = None,
    ) -> None:
        """`own_addresses` returns the addresses of this process's group. `handler` serves calls in-process.
        `asserting` logs in with the user's `AssertedLogin`.
        """
        self._caller = Caller(user=user)
        self._controllers = controllers
        self._asserting = asserting
        self._own_addresses = own_addresses
        self._handler = handler
        self._authorizer = authorizer
        # These are the times of the first and the last of a series of failed polls. A success ends the series.
        self._stalled_at = -inf
        self._rejected_at = -inf

    async def call(self, address: str, method: str, payload: bytes, timeout: float) -> bytes:
        if CALLS[method].server is ServerKind.CONTROLLER:
            return await self._controllers.call(address, method, payload, timeout)
        if method != "kv.watch":
            return await self._call_group(address, method, payload, timeout)
        try:
            reply = await self._call_group(address, method, payload, timeout)
        except Unreachable:
            self._record_failed_poll()
            raise
        if reply[0] in (Code.RETRY, Code.STOPPED, Code.NOT_LEADER):
            self._record_failed_poll()
        else:
            self._rejected_at = -inf
        return reply

    def start_bulk_call(
        self, address: str, method: str, payload: bytes, timeout: float, done: ReplyCallback
    ) -> None:
        self._bulk_twin.start_call(address, method, payload, timeout, done)

    @cached_property
    def _bulk_twin(self) -> LocalDialer:
        twin = copy(self)
        twin._asserting = None if self._asserting is None else BulkDialer(self._asserting)
        return twin

    @property
    def resolver(self) -> Resolver | None:
        return self._controllers.resolver

    def has_unsent(self, address: str) -> bool:
        return self._asserting is not None and self._asserting.has_unsent(address)

    def withdraw_unsent(self, address: str) -> None:
        if self._asserting is not None:
            self._asserting.withdraw_unsent(address)

    def confirm_group(self, address: str, group: int) -> None:
        if self._asserting is not None:
            self._asserting.confirm_group(address, group)

    async def _call_group(self, address: str, method: str, payload: bytes, timeout: float) -> bytes:
        """Call a replica in the user's name. If that is impossible, fall back to this process's own replica."""
        if self._asserting is None:
            return await self._call_locally(address, method, payload, timeout)
        reply = await self._asserting.call(address, method, payload, timeout)
        if not rejects_assertion(reply):
            return reply
        if method != "kv.watch" and address not in self._own_addresses():
            return reply  # This replica cannot stand in for another group.
        local_reply = await self._call_locally(address, method, payload, timeout)
        if local_reply[0] == Code.NOT_LEADER and method != "kv.watch":
            return reply  # A redirect would only lead back to the replica that rejects the assertion.
        return local_reply

    async def _call_locally(self, address: str, method: str, payload: bytes, timeout: float) -> bytes:
        if address not in self._own_addresses():
            segments = unpack_poll(payload).segments if method == "kv.watch" else []
            if segments and all(segment.cursor is not None for segment in segments):
                # The keys may have migrated here since. A lost position makes the watcher look them up again.
                return ok_reply(pack_updates([WatchUpdate(is_lost=True)] * len(segments)))
            return reject(
                Code.DENIED,
                "with a certificate alone, a server reports only the changes of its own group: watch these "
                f"keys at {address}, or send a token as well (`authorization: Bearer NAME:TOKEN`; an admin "
                "makes one with `shardkv admin user token`)",
            )
        if method == "kv.read":
            method = "kv.any"  # This replica need not be the leader.
        if method == "kv.any":
            payload = as_retry(payload)  # Even a slow follower must serve it, because no other replica can.
        try:
            async with asyncio.timeout(timeout):
                return await self._serve(method, payload)
        except TimeoutError:
            raise Unreachable("this process did not reply in time") from None

    def _record_failed_poll(self) -> None:
        """Record that a poll of a watch has failed. Raises WatchStalled once that has lasted too long."""
        now = asyncio.get_running_loop().time()
        if now - self._rejected_at > MAX_STALL_SECONDS:
            self._stalled_at = now  # This failure begins a new series.
        self._rejected_at = now
        if now - self._stalled_at >= MAX_STALL_SECONDS:
            raise WatchStalled(STALLED)

    async def _serve(self, method: str, payload: bytes) -> bytes:
        rejection = self._authorizer.rejection(self._caller, method, payload)
        if rejection is not None:
            return rejection
        admitted = self._authorizer.admit(self._caller, method, payload)
        reply = await self._handler(method, admitted)
        if method in LONG_POLLS:
            return recheck_permissions(self._authorizer, self._caller, method, admitted) or reply
        return reply

    async def close(self) -> None:
        if self._asserting is not None:
            await self._asserting.close()
