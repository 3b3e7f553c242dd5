"""The assembly of a process that hosts one replica of a group."""

from functools import partial
from typing import Any

from shardkv import kv_pb2_grpc as kv_grpc
from shardkv.gateway.clerks import BorrowedDialer, Gateway
from shardkv.gateway.controller_handlers import ControllerHandlers
from shardkv.gateway.controller_proxy import ControllerProxy
from shardkv.gateway.health import CONTROLLER, KV
from shardkv.gateway.local_dialer import CertificateLogin, LocalDialer
from shardkv.gateway.logins import max_logins
from shardkv.gateway.server import pool_size
from shardkv.gateway.service import KVService
from shardkv.raft import Replica
from shardkv.server.group import GroupServer
from shardkv.shardctrler.client import ControllerClient
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.server_stream import timed_batches
from shardkv.wire.security.auth import AssertedLogin, Login
from shardkv_ops.observe.exporting.metrics import (
    batching_metrics,
    read_snapshot_metrics,
    resolver_metrics,
    throttle_metrics,
    watch_metrics,
)
from shardkv_ops.process.serving.cpu_usage import CpuSampler
from shardkv_ops.process.serving.frontend import Frontend, GrpcServices
from shardkv_ops.process.serving.resources import Resources
from shardkv_ops.process.serving.server_process import ServerProcess
from shardkv_ops.process.serving.user_sources import GroupUsers
from shardkv_ops.process.serving.wiring import build_group_server


class GroupProcess(ServerProcess):
    """Creates a `GroupServer` with its access control, its gRPC gateway and its metrics. Implements
    `GroupHost`.
    """

    server: GroupServer

    def __init__(self, resources: Resources, replica: Replica) -> None:
        super().__init__(resources, replica)
        options, interfaces, metrics = resources.options, resources.interfaces, resources.metrics
        self._cpu = CpuSampler()
        self.server = server = build_group_server(replica, interfaces, resources.settings, host=self)

        self._users = GroupUsers(
            server,
            options,
            interfaces,
            resources.secrets,
            self._audit,
            on_change=self._recheck_logins,
            revoke=partial(self._revoke, grace_seconds=0),
        )
        self._authorizer = self._users.authorizer
        self._tasks += self._users.tasks

        max_descriptors = options.descriptors.limit
        self._gateway = Gateway(
            server.controllers, options.limits, self._dialer_of, interfaces.rng, max_logins(max_descriptors)
        )
        # A node hands the gRPC connections of its port to its groups, so these must serve admin calls too.
        self._is_controller_proxy = options.handoff is not None
        names = [KV, CONTROLLER] if self._is_controller_proxy else [KV]
        self._frontend = Frontend(
            resources,
            server,
            self._authorizer,
            self._audit,
            GrpcServices(names, self._add_grpc_services, pool_size(max_descriptors)),
            batch_handler=timed_batches(server.start_call, metrics.call_observer),
        )

        metrics.export(partial(resolver_metrics, server.resolver.decided))
        metrics.export(partial(batching_metrics, server.group_commit, server.batched_gets))
        metrics.export(partial(throttle_metrics, server.throttle))
        metrics.export(partial(watch_metrics, server.watches))
        metrics.export(partial(read_snapshot_metrics, server.snapshots))

    def _add_grpc_services(self, grpc_server: Any) -> None:
        access = self._authorizer
        kv = KVService(
            self.server, self._gateway, lambda: access.admits_clients and not access.outdated_reason()
        )
        kv_grpc.add_KVServicer_to_server(kv, grpc_server)
        if self._is_controller_proxy:
            resources, rng = self._resources, self._resources.interfaces.rng
            client = ControllerClient(self.server.controllers, resources.dialer, rng)
            proxy = ControllerProxy(client, resources.options.tls is not None, resources.dial_as, rng)
            ControllerHandlers(proxy, rng).add_to(grpc_server)

    def _dialer_of(self, login: Login | None) -> Dialer:
        """The dialer with which the gateway acts for a gRPC caller."""
        resources = self._resources
        if login is None:
            return BorrowedDialer(resources.dialer)
        if not isinstance(login, CertificateLogin | AssertedLogin):
            return resources.dial_as(login)
        # The caller has no token to forward. Other processes serve it only if this one may assert its name.
        asserting = resources.dial_as(login) if isinstance(login, AssertedLogin) else None
        own_addresses = self._replica.all_addresses
        return LocalDialer(
            login.name, resources.dialer, own_addresses, self.server.handle, self._authorizer, asserting
        )

    async def _stop_server(self) -> None:
        await self._gateway.close()
        await self.server.stop()

    # ---- The rest of `GroupHost`

    def users_version(self) -> int | None:
        return self._users.version()

    async def refresh_users(self) -> None:
        await self._authorizer.refresh()

    def users_copy(self, may_be_behind: bool = False) -> bytes:
        return self._users.sealed_copy(may_be_behind)

    def sample_cpu(self) -> tuple[int, int, int]:
        return self._cpu.sample()
