"""Gives a gRPC admin request whose `issued_ms` is 0 the controllers' current time, as `ControllerClient` does.

The controllers never execute a request without an issue time. They return the recorded reply if it is a
repetition, and otherwise a rejection that has their time. That must not change: such requests are in their
logs, `ControllerClient` counts on their having no effect, and the audit log omits them except at the gRPC port.
So the gateway sends the request a second time, which works with controllers of any release.

Each repetition by the caller may get a later issue time. It is still applied only once while its session lasts,
because the controllers look for the recorded reply first. After that it counts as new, as a write without an
issue time does (`wire/sessions.py`).
"""

from collections.abc import Awaitable, Callable
from copy import deepcopy

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.rejections import RejectionCode


async def send_with_issue_time(
    request: pb.AdminRequest, send: Callable[[pb.AdminRequest], Awaitable[pb.AdminReply]]
) -> pb.AdminReply:
    """Send a request, and return its reply. `send` may change its argument."""
    if request.issued_ms:
        return await send(request)
    reply = await send(deepcopy(request))
    if reply.refusal != RejectionCode.SESSION_EXPIRED:
        return reply
    request.issued_ms = reply.clock_ms
    return await send(request)
