"""The frontend of a process: the main port with its handshake and its gRPC servers, and the other listeners."""

import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from shardkv.access.audit import AuditLog
from shardkv.access.authorizer import AccessControl
from shardkv.gateway.health import Health
from shardkv.gateway.interceptor import AccessInterceptor
from shardkv.gateway.server import GrpcServer
from shardkv.wire.calls import BatchHandler
from shardkv.wire.rpc.abandoned_replicas import announcement_of
from shardkv.wire.rpc.acceptor import UserRules
from shardkv.wire.rpc.listener import GrpcConnections, Listener
from shardkv.wire.rpc.server_stream import timed
from shardkv.wire.security.auth import may_assert_users
from shardkv.wire.util.ready_probe import NOT_SERVING, SERVING
from shardkv_ops.observe.exporting.metrics import acceptor_metrics, quota_metrics
from shardkv_ops.planning.options import REINSTATED
from shardkv_ops.process.serving.listeners import Listeners, build_greeter
from shardkv_ops.process.serving.resources import Resources
from shardkv_ops.process.serving.wiring import Server


@dataclass(frozen=True, slots=True)
class GrpcServices:
    """What a process serves over gRPC, besides health checks and reflection."""

    names: Sequence[str]
    add_to: Callable[[Any], None]  # It adds the services to a gRPC server.
    max_servers: int  # The size of the pool of gRPC servers (`gateway/server.py`).


class Frontend:
    """Passes the calls of all protocols to one server, once the authorizer has admitted them."""

    def __init__(
        self,
        resources: Resources,
        server: Server,
        authorizer: AccessControl,
        audit: AuditLog,
        grpc: GrpcServices,
        batch_handler: BatchHandler | None,
    ) -> None:
        options, metrics, certificates = resources.options, resources.metrics, resources.certificates
        self._resources, self._server, self._authorizer = resources, server, authorizer
        self.health = Health(server.replica, grpc.names, lambda: authorizer.has_users)

        def add_services(grpc_server: Any) -> None:
            self.health.add_to(grpc_server)
            grpc.add_to(grpc_server)

        self._grpc_connections = GrpcConnections()
        may_assert = options.tls is not None and may_assert_users(options.tls.shown(), options.cluster)
        self._interceptor = AccessInterceptor(authorizer, self._grpc_connections, may_assert)
        self._grpc_server = GrpcServer(
            self._interceptor, options.limits.value_bytes, add_services, grpc.max_servers
        )

        quotas = authorizer.quotas
        greeter = build_greeter(options, resources.secrets, authorizer, certificates)
        if options.founding:
            greeter.announcement = self._announce_abandoned
            # The operator may create the file while this replica runs.
            greeter.is_reinstated = lambda: os.path.exists(options.data / REINSTATED)
        self.listener = Listener(
            greeter,
            timed(server.handle, metrics.call_observer),
            resources.transport.on_one_way_rpc,
            self._grpc_server.address,
            authorizer=authorizer,
            descriptors=options.descriptors,
            audit=audit,
            pipes=self._grpc_connections,
            batch_handler=batch_handler,
            users=UserRules(
                has_users=lambda: authorizer.has_users,
                max_connections_of=quotas.max_connections,
                on_over_quota=lambda user: quotas.throttling.record(user, "connections"),
            ),
            serving_status=self._serving_status,
        )
        self._listeners = Listeners(options, options.descriptors, audit)

        acceptor = self.listener.acceptor
        metrics.export(lambda: acceptor_metrics(acceptor.status()))
        metrics.export(partial(quota_metrics, quotas.rejected))
        if certificates is not None:
            certificates.audit = audit
            certificates.on_revocations = lambda: acceptor.evict_all("the revocation list changed")

    async def open(self) -> None:
        """Open all configured listeners. Raises CannotStart."""
        resources, certificates = self._resources, self._resources.certificates
        main_context = certificates.server if certificates is not None else None
        page_context = certificates.browsers if certificates is not None else None
        await self._listeners.open_main(self.listener, main_context)
        self._listeners.open_handoff(self.listener, self._is_usable)
        await self._listeners.open_metrics(resources.metrics)
        await self._listeners.open_page(
            self._server,
            self._authorizer,
            resources.dialer,
            resources.interfaces.rng,
            page_context,
        )

    def _announce_abandoned(self) -> bytes:
        """A client that has seen only one recovered group must avoid the old replicas of the others too."""
        options = self._resources.options
        own = [(options.gid, number) for number in self._server.replica.membership.abandoned]
        return announcement_of([*own, *options.abandoned])

    async def _serving_status(self) -> str:
        return SERVING if self.health.is_serving() else NOT_SERVING

    def _is_usable(self) -> bool:
        return self.health.is_serving() and self._authorizer.admits_clients

    def missing_protections(self) -> list[str]:
        return self._listeners.missing_protections(self._authorizer)

    async def warn_if_open(self) -> None:
        await self._listeners.warn_if_open(self._server.replica, self._authorizer)

    @property
    def has_grpc_clients(self) -> bool:
        return self._grpc_connections.count > 0

    async def drain_grpc(self) -> None:
        """Accept no further connection, send the gRPC clients elsewhere, and wait briefly for their calls."""
        self.listener.acceptor.stop_accepting()
        await self._grpc_server.drain(self._grpc_connections, self._interceptor.calls)

    async def close(self) -> None:
        await self._listeners.close()
        await self._grpc_server.stop()
