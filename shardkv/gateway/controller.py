"""The gRPC service `Controller`. Any controller serves `Query`, and forwards `Admin` to the leader."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, TypeVar

from shardkv.gateway.errors import CallFailed, ErrorCode, Scope
from shardkv.gateway.executor import FINAL_CODES, OPTIONS
from shardkv.gateway.issue_time import send_with_issue_time
from shardkv.gateway.principal import PRINCIPAL
from shardkv.raft import Busy, NotLeader, OutOfSpace, RaftError
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.server import ControllerServer
from shardkv.wire.calls import Code, Reason, parse_reply
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.retries import call_once
from shardkv.wire.security.auth import Login
from shardkv.wire.util import backoff
from shardkv.wire.util.shield import shielded

T = TypeVar("T")

WAIT_MS = 60_000  # How long a split or merge waits for a migration. gRPC callers do not retry by themselves.
IN_CLEAR = (
    "without TLS, anyone on the network path could read the token's verifier: use TLS, or `shardkv admin "
    "user`, which encrypts it"
)


class ControllerService:
    """The gRPC interface to a `ControllerServer`. Its methods raise CallFailed."""

    def __init__(
        self, server: ControllerServer, encrypted: bool, dial: Callable[[Login | None], Dialer] | None = None
    ) -> None:
        """`encrypted` says whether clients use TLS. `dial` creates a dialer with a user's login, or with none:
        a request must never reach the leader with this process's own permissions.
        """
        self._server = server
        self._encrypted = encrypted
        self._dial = dial

    async def Admin(self, request: pb.AdminRequest, context: Any) -> pb.AdminReply:
        return await send_with_issue_time(request, partial(self._send_admin, context))

    async def Query(self, request: pb.QueryRequest, context: Any) -> bytes:
        attempt = partial(self._server.query, request, may_shed=False)  # gRPC callers do not retry.
        reply = await self._with_leader(attempt, context.time_remaining(), ErrorCode.NOT_REACHABLE)
        if reply is None:
            raise CallFailed(ErrorCode.NOT_FOUND, f"there is no configuration {request.num} yet")
        _, config = parse_reply(reply)
        return config

    async def _send_admin(self, context: Any, request: pb.AdminRequest) -> pb.AdminReply:
        time_remaining = context.time_remaining()
        timeout = prepare_admin(request, self._encrypted, time_remaining)
        attempt = partial(self._admin, request, timeout)
        reply = await self._with_leader(attempt, time_remaining, ErrorCode.UNKNOWN)
        return pb.AdminReply.FromString(reply)

    async def _with_leader(
        self, attempt: Callable[[], Awaitable[T]], time_remaining: float | None, otherwise: ErrorCode
    ) -> T:
        """Repeat an attempt during an election. `otherwise` is the reason if the replica fails in it."""
        clock = asyncio.get_running_loop().time
        delay = OPTIONS.backoff_seconds[0]
        # The caller keeps at least half of its time, in which it can try another replica.
        call_seconds = time_remaining or OPTIONS.default_seconds
        deadline = clock() + min(OPTIONS.election_seconds, call_seconds / 2)
        while True:
            try:
                return await attempt()
            except NotLeader as error:
                if clock() + delay >= deadline:
                    raise _not_leader(self._server.replica.leader_address) from error
            except (ValueError, RaftError) as error:
                raise _failure(error, otherwise) from error
            await asyncio.sleep(delay)
            delay = backoff.next_delay(delay, OPTIONS.backoff_seconds)

    async def _admin(self, request: pb.AdminRequest, timeout: float) -> bytes:
        try:
            return await self._server.admin(request)
        except NotLeader:
            return await self._forward(request, timeout)

    async def _forward(self, request: pb.AdminRequest, timeout: float) -> bytes:
        """Send a request to the leader, which never forwards it again, and return its reply. Raises NotLeader
        if no leader has got it.
        """
        leader = self._server.replica.leader_address
        principal = PRINCIPAL.get()
        login = principal.login or principal.asserted
        if not leader:
            raise NotLeader
        if self._dial is None or (login is None and self._encrypted):  # The caller cannot be forwarded.
            raise _not_leader(leader)
        dialer = self._dial(login)
        try:
            result = await call_once(dialer, leader, "ctl.admin", request.SerializeToString(), timeout)
        finally:
            await shielded(asyncio.create_task(dialer.close()))
        if result.error is not None:
            if not result.error.was_sent:
                raise NotLeader from result.error
            raise CallFailed(ErrorCode.UNKNOWN, f"the leader did not reply: {result.error}") from result.error
        if result.code is Code.OK:
            return result.body
        code, text = result.code, result.text
        if code is Code.NOT_LEADER:
            raise NotLeader
        if result.rejection.reason is Reason.ASSERTION_REJECTED:
            raise _not_leader(leader)
        # The caller gets the same error as from the leader itself.
        if code is Code.BUSY:
            raise Busy(text, retry_after=result.rejection.retry_after)
        if code is Code.OUT_OF_SPACE:
            raise OutOfSpace(text)
        # A leader of another release may have accepted the same request.
        raise CallFailed(FINAL_CODES.get(code, ErrorCode.UNKNOWN), text, scope=Scope.CALL)


def prepare_admin(request: pb.AdminRequest, encrypted: bool, time_remaining: float | None) -> float:
    """Check a request and complete it. Returns the timeout for forwarding it. Raises CallFailed."""
    if (request.set_user.verifier or request.import_state or request.restore_accounts) and not encrypted:
        # Encrypting the verifiers would not help, because the admin's own token is in the call's metadata.
        raise CallFailed(ErrorCode.INVALID, IN_CLEAR)
    if not request.wait_ms:
        request.wait_ms = WAIT_MS if time_remaining is None else min(WAIT_MS, int(1000 * time_remaining))
    return time_remaining or request.wait_ms / 1000 + OPTIONS.default_seconds


def _not_leader(leader: str) -> CallFailed:
    return CallFailed(
        ErrorCode.NOT_LEADER, f"not the leader; try {leader or 'another replica'}", address=leader
    )


def _failure(error: ValueError | RaftError, otherwise: ErrorCode) -> CallFailed:
    if isinstance(error, ValueError):
        return CallFailed(ErrorCode.INVALID, f"malformed request: {error}")
    if isinstance(error, Busy):
        seconds = error.retry_after or OPTIONS.backoff_seconds[1]
        return CallFailed.not_queued(ErrorCode.BUSY, str(error), seconds)
    if isinstance(error, OutOfSpace):
        return CallFailed.not_queued(ErrorCode.OUT_OF_SPACE, str(error))
    return CallFailed(otherwise, str(error))
