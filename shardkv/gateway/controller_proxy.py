"""The gRPC service `Controller` at a group replica that a node runs, which forwards it to the controllers.

A node's port passes a whole connection to one group replica, so that replica must serve every service.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

from shardkv.gateway.controller import prepare_admin
from shardkv.gateway.errors import CallFailed, ErrorCode
from shardkv.gateway.executor import OPTIONS
from shardkv.gateway.issue_time import send_with_issue_time
from shardkv.gateway.principal import PRINCIPAL
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import AccessDenied, BadQuery, ControllerClient, ControllerUnavailable
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.security.auth import Login
from shardkv.wire.util.shield import shielded

TIME_SHARE = 0.9  # A call gets this share of the caller's time, so that its error arrives before the deadline.


class ControllerProxy:
    """Serves `Controller` by calling the controllers as a client does. Its methods raise CallFailed."""

    def __init__(
        self, client: ControllerClient, encrypted: bool, dial: Callable[[Login | None], Dialer], rng: Random
    ) -> None:
        """`client` logs in as this process. The other arguments are as for `ControllerService`."""
        self._client = client
        self._encrypted = encrypted
        self._dial = dial
        self._rng = rng

    async def Query(self, request: pb.QueryRequest, context: Any) -> bytes:
        """Every user may read the configurations, so this process requests them in its own name."""
        call_seconds = context.time_remaining() or OPTIONS.default_seconds
        timeout = TIME_SHARE * min(call_seconds, OPTIONS.default_seconds)
        try:
            return await self._client.call("ctl.query", request, timeout)
        except BadQuery as error:
            raise CallFailed(ErrorCode.NOT_FOUND, str(error)) from error
        except (AccessDenied, ControllerUnavailable) as error:
            raise CallFailed(ErrorCode.NOT_REACHABLE, str(error)) from error

    async def Admin(self, request: pb.AdminRequest, context: Any) -> pb.AdminReply:
        return await send_with_issue_time(request, partial(self._send_admin, context))

    async def _send_admin(self, context: Any, request: pb.AdminRequest) -> pb.AdminReply:
        """The request has a session, so the controllers apply it once however often it is sent."""
        timeout = TIME_SHARE * prepare_admin(request, self._encrypted, context.time_remaining())
        principal = PRINCIPAL.get()
        login = principal.login or principal.asserted
        if login is None and self._encrypted:  # The request would get the permissions of our own certificate.
            text = "this caller's login cannot be forwarded: call the controllers' leader"
            raise CallFailed(ErrorCode.NOT_LEADER, text, address=self._client.last_address)
        dialer = self._dial(login)
        try:
            client = ControllerClient(self._client.address_list, dialer, self._rng)
            reply = await client.call("ctl.admin", request, timeout, timeout, is_change=True)
        except (AccessDenied, BadQuery, ControllerUnavailable) as error:
            codes = {AccessDenied: ErrorCode.DENIED, BadQuery: ErrorCode.INVALID}
            raise CallFailed(codes.get(type(error), ErrorCode.UNKNOWN), str(error)) from error
        finally:
            await shielded(asyncio.create_task(dialer.close()))
        return pb.AdminReply.FromString(reply)
