"""The standard gRPC health checking and reflection services, for load balancers, probes and grpcurl.

A replica is SERVING while it has a known leader, because it can then reply or redirect the caller. It is
NOT_SERVING without a leader, until it has received the users, after a fault, during a repair of its state,
while it cannot follow its leader's log, and while it is stopping.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection, reflection_pb2_grpc

from shardkv import kv_pb2
from shardkv.gateway.errors import CallFailed, ErrorCode, abort
from shardkv.raft import Replica
from shardkv.shardctrler import controller_pb2

KV = kv_pb2.DESCRIPTOR.services_by_name["KV"].full_name
CONTROLLER = controller_pb2.DESCRIPTOR.services_by_name["Controller"].full_name


class Health(health_pb2_grpc.HealthServicer):  # type: ignore[misc]
    """Serves health checks from the replica's current state, for the whole process ("") and for its services.

    The servicer of grpcio-health-checking is not used, because it drops all watchers of a service when one of
    them disconnects.
    """

    def __init__(self, replica: Replica, services: Sequence[str], knows_users: Callable[[], bool]) -> None:
        self._replica, self._knows_users = replica, knows_users
        self._services = ("", *services)
        self._is_stopping = False
        self._reported_serving, self._changed = False, asyncio.Event()
        self._watchers = 0

    def add_to(self, server: Any) -> None:
        """Add the health service and reflection to a gRPC server."""
        health_pb2_grpc.add_HealthServicer_to_server(self, server)
        names = [*self._services[1:], health.SERVICE_NAME, reflection.SERVICE_NAME]
        servicer = reflection.aio.ReflectionServicer(names)
        reflection_pb2_grpc.add_ServerReflectionServicer_to_server(servicer, server)

    def begin_shutdown(self) -> None:
        """Report NOT_SERVING from now on."""
        self._is_stopping = True
        self._notify_if_changed()

    def is_serving(self) -> bool:
        replica = self._replica
        is_healthy = not replica.is_stalled and not replica.state_lost
        return not self._is_stopping and is_healthy and replica.leader != 0 and self._knows_users()

    def _notify_if_changed(self) -> None:
        """Wake the watchers if the serving state has changed."""
        if self.is_serving() != self._reported_serving:
            self._reported_serving = not self._reported_serving
            self._changed.set()
            self._changed = asyncio.Event()

    def _status(self) -> Any:
        status = health_pb2.HealthCheckResponse
        return status(status=status.SERVING if self.is_serving() else status.NOT_SERVING)

    async def Check(self, request: Any, context: Any) -> Any:  # The protocol defines the method names.
        if request.service not in self._services:
            text = f"this process has no service {request.service[:64]!r}"
            await abort(context, CallFailed(ErrorCode.NOT_FOUND, text))
        return self._status()

    async def List(self, request: Any, context: Any) -> Any:
        return health_pb2.HealthListResponse(statuses=dict.fromkeys(self._services, self._status()))

    async def Watch(self, request: Any, context: Any) -> None:
        if request.service not in self._services:
            unknown = health_pb2.HealthCheckResponse.SERVICE_UNKNOWN
            await context.write(health_pb2.HealthCheckResponse(status=unknown))
            # This process never gains the service, so wait until the client disconnects.
            await asyncio.Future()
        if not self._watchers:
            self._replica.on_ready.append(self._notify_if_changed)
        self._watchers += 1
        try:
            while True:
                self._notify_if_changed()
                changed = self._changed
                await context.write(self._status())
                await changed.wait()
        finally:
            self._watchers -= 1
            if not self._watchers:
                self._replica.on_ready.remove(self._notify_if_changed)
