"""The assembly of a process that hosts one controller."""

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from shardkv.access.accounts import ACCOUNTS
from shardkv.access.payloads import parse
from shardkv.gateway.controller import ControllerService
from shardkv.gateway.controller_handlers import ControllerHandlers
from shardkv.gateway.health import CONTROLLER
from shardkv.raft import Replica
from shardkv.shardctrler import nodes_pb2
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import POLL_SECONDS, ControllerClient
from shardkv.shardctrler.draft import Draft
from shardkv.shardctrler.server import ControllerServer
from shardkv.wire.rpc.server_stream import REVOCATION_GRACE_SECONDS
from shardkv.wire.security.sealing import seal, unseal
from shardkv.wire.security.secret_rotation import reject_rotation
from shardkv.wire.status import BackupStatus, ReplicaStatus
from shardkv_ops.observe.collecting.backup_times import BackupTimes, inherit_from_peers
from shardkv_ops.observe.collecting.controller_view import ControllerView
from shardkv_ops.observe.exporting.metrics import backup_metrics, placement_metrics
from shardkv_ops.process.cluster_wide.level_raiser import LevelRaiser
from shardkv_ops.process.cluster_wide.lingering_access import LingeringAccess
from shardkv_ops.process.cluster_wide.preflight import PreflightChecks
from shardkv_ops.process.cluster_wide.problem_metrics import ProblemExporter
from shardkv_ops.process.cluster_wide.secret_renewal import renew
from shardkv_ops.process.cluster_wide.users_wait import UsersWait
from shardkv_ops.process.serving.frontend import Frontend, GrpcServices
from shardkv_ops.process.serving.resources import Resources
from shardkv_ops.process.serving.server_process import ServerProcess
from shardkv_ops.process.serving.user_sources import ControllerUsers
from shardkv_ops.process.serving.wiring import build_controller_server

# A controller closes the connections of a revoked certificate after this time, so that replies still leave.
GRACE_SECONDS = REVOCATION_GRACE_SECONDS[0]


class ControllerProcess(ServerProcess):
    """Creates a `ControllerServer` with its access control, its preflight checks and its metrics. Implements
    `ControllerHost`.
    """

    server: ControllerServer

    def __init__(self, resources: Resources, replica: Replica) -> None:
        super().__init__(resources, replica)
        options, interfaces = resources.options, resources.interfaces
        self._has_tls = options.tls is not None
        self.server = server = build_controller_server(
            replica, options.cluster, interfaces, resources.settings, host=self
        )

        users = ControllerUsers(
            server,
            options,
            interfaces.directory,
            resources.secrets,
            self._audit,
            on_change=self._recheck_logins,
            revoke=partial(self._revoke, grace_seconds=GRACE_SECONDS),
        )
        self._authorizer = users.authorizer
        self._tasks += users.tasks

        self._backups = BackupTimes(options.data)
        if options.address not in replica.voters():  # This controller is joining the others.
            self._tasks.append(asyncio.create_task(self._inherit_archive_record()))
        self._client = ControllerClient(server.controllers, resources.dialer, interfaces.rng)
        self._view = ControllerView(
            self._client, resources.dialer, lambda: server.machine.config, replica.voters
        )
        self._preflight = PreflightChecks(server, server.outward_dialer, self._view.overview)
        raiser = LevelRaiser(server, resources.dialer, partial(self._view.overview, with_sizes=False))
        self._tasks.append(asyncio.create_task(raiser.run()))
        self._export_metrics()
        self._tasks.append(asyncio.create_task(self._prefetch_hosts()))
        self._tasks.append(asyncio.create_task(LingeringAccess(server, resources.dialer).run()))

        self._frontend = Frontend(
            resources,
            server,
            self._authorizer,
            self._audit,
            GrpcServices([CONTROLLER], self._add_grpc_services, max_servers=1),
            batch_handler=None,
        )

    async def _inherit_archive_record(self) -> None:
        def peers() -> set[str]:
            return set(self._replica.voters()) - {self._resources.options.address}

        await inherit_from_peers(self._backups, self._resources.dialer, peers)

    async def _prefetch_hosts(self) -> None:
        """Keep the groups' addresses at hand, since this replica may become the leader during a DNS outage."""
        while True:
            self._client.prefetch(self.server.machine.config.groups.values())
            await asyncio.sleep(POLL_SECONDS)

    def _export_metrics(self) -> None:
        metrics, replica, nodes = self._resources.metrics, self._replica, self.server.nodes
        metrics.export(partial(backup_metrics, self._backups))
        metrics.export(lambda: placement_metrics(replica, nodes.node_list()) if replica.is_leader else ())
        problems = ProblemExporter(replica, partial(self._view.checked_overview, with_sizes=False))
        metrics.export(problems.gather)
        self._tasks.append(asyncio.create_task(problems.diagnose_on_demand()))

    def _add_grpc_services(self, grpc_server: Any) -> None:
        service = ControllerService(self.server, self._has_tls, self._resources.dial_as)
        ControllerHandlers(service, self._resources.interfaces.rng).add_to(grpc_server)

    def _status_of_kind(self) -> ReplicaStatus:
        return ReplicaStatus(backup_ms=self._backups.until_ms["backup"], backups=self._backups.status())

    # ---- The rest of `ControllerHost`

    async def preflight(self, request: pb.AdminRequest, draft: Draft | None = None) -> str:
        return await self._preflight.check(request, draft)

    async def wait_for_users(
        self, request: pb.AdminRequest, timeout: float, groups_timeout: float
    ) -> pb.AdminReply:
        unconfirmed = await UsersWait(self.server, self.server.outward_dialer, timeout).run(groups_timeout)
        if request.HasField("revoke"):
            await asyncio.sleep(min(GRACE_SECONDS, timeout))  # The controllers close the connections only now.
        return unconfirmed

    @contextmanager
    def keeping_connected(self, request: pb.AdminRequest) -> Iterator[None]:
        revoke = parse(pb.Revoke, request.revoke) or pb.Revoke()
        # Otherwise a thief could stay connected for ever, by revoking the stolen certificate again and again.
        is_valid = revoke.caller not in self.server.machine.accounts.revoked
        if not (is_valid and any(each.id == revoke.caller for each in revoke.certificates)):
            yield
            return
        self._spared.append(revoke.caller)
        try:
            yield
        finally:
            asyncio.get_running_loop().call_later(GRACE_SECONDS, self._stop_sparing, revoke.caller)

    def _stop_sparing(self, certificate_id: bytes) -> None:
        self._spared.remove(certificate_id)
        self._evict_revoked()

    async def record_backup(self, payload: bytes) -> None:
        await self._backups.record(payload)

    def archive_status(self) -> BackupStatus | None:
        return self._backups.status().get("archive")

    def on_node_event(self, event: nodes_pb2.NodeEvent) -> None:
        self._audit.record("admin", who=event.user, what=event.what, allowed=True, why=event.reason)

    def on_accounts_current(self) -> None:
        self._recheck_logins()

    def seal_accounts(self, accounts: bytes) -> bytes:
        return accounts if self._has_tls else seal(self._resources.secrets, ACCOUNTS, accounts)

    def unseal_accounts(self, sealed: bytes) -> bytes:
        return sealed if self._has_tls else unseal(self._resources.secrets, ACCOUNTS, sealed)

    def secrets(self) -> Iterable[str]:
        return self._resources.secrets

    async def renew_secret(self) -> bytes:
        if self._rotation is None:
            return await reject_rotation(b"")
        return await renew(self._rotation, self.server, self._resources.dialer, self._resources.options.address)
