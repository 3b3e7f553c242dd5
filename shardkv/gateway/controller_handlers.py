"""The gRPC handlers of the service `Controller`, in place of the generated ones.

A large shard map has megabytes. So `Query` passes it on in its encoded form, and limits its concurrent calls,
because gRPC keeps a copy of each reply until its caller has read it.
"""

import asyncio
from random import Random
from typing import Any, Protocol

import grpc

from shardkv.gateway.errors import CallFailed
from shardkv.gateway.executor import OPTIONS
from shardkv.gateway.health import CONTROLLER
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import BACKOFF_SECONDS
from shardkv.wire.rpc.fairness import OWNER, FairSlots
from shardkv.wire.rpc.retries import Retries

QUERY_SLOTS = 32  # One user gets half of them. Further queries wait.


class ControllerCalls(Protocol):
    """An implementation of the service. Its methods raise CallFailed."""

    async def Admin(self, request: pb.AdminRequest, context: Any) -> pb.AdminReply: ...

    async def Query(self, request: pb.QueryRequest, context: Any) -> bytes:
        """Return an encoded `pb.Config`."""


class ControllerHandlers:
    """Serves `calls` at a gRPC server."""

    def __init__(self, calls: ControllerCalls, rng: Random) -> None:
        self._calls = calls
        self._rng = rng
        self._slots = FairSlots(QUERY_SLOTS)

    def add_to(self, grpc_server: Any) -> None:
        unary = grpc.unary_unary_rpc_method_handler
        handlers = {
            "Admin": unary(self._calls.Admin, pb.AdminRequest.FromString, pb.AdminReply.SerializeToString),
            "Query": unary(self.query, pb.QueryRequest.FromString),
        }
        grpc_server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(CONTROLLER, handlers),))

    async def query(self, request: pb.QueryRequest, context: Any) -> bytes:
        owner = OWNER.get()
        deadline = asyncio.get_running_loop().time() + (context.time_remaining() or OPTIONS.default_seconds)
        retries = Retries(deadline, BACKOFF_SECONDS, self._rng)
        while not self._slots.try_acquire(owner):
            if not await retries.pause():
                raise CallFailed.busy("other callers are still reading the shard map", BACKOFF_SECONDS[1])
        # gRPC sends the reply in the task of the call, so that task ends only when the copy is gone.
        call = asyncio.current_task()
        assert call is not None
        call.add_done_callback(lambda _: self._slots.release(owner))
        return await self._calls.Query(request, context)
