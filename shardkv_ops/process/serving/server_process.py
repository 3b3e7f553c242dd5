"""What the processes of controllers and groups share: serving until a signal or a fault, and shutting down.

`controller_process.py` and `group_process.py` assemble the two kinds. Each creates its server, and is that
server's *host*: it supplies what needs the operating system, such as secrets, quotas and connection counts.
"""

import asyncio
import gc
import signal
import time
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from importlib.metadata import version

from shardkv.access.audit import AUDIT_FILE, AuditLog
from shardkv.access.authorizer import AccessControl
from shardkv.raft import Replica, transfer_before_stop
from shardkv.wire.security.secret_rotation import SecretRotation, reject_rotation
from shardkv.wire.status import ReplicaStatus, Throttling
from shardkv.wire.util.tasks import cancel, resolve
from shardkv_ops.observe.exporting.certificates import certificate_metrics
from shardkv_ops.process.options import STDERR
from shardkv_ops.process.secret_file import SecretFile
from shardkv_ops.process.serving.frontend import Frontend
from shardkv_ops.process.serving.resources import Resources
from shardkv_ops.process.serving.wiring import Server

# The timeout of the leadership transfer at shutdown. It takes about 10 ms, unless the other replicas are
# stopping too.
LEADER_TRANSFER_SECONDS = 0.5
LAST_FLUSH_SECONDS = 3.0  # The timeout for saving the state at shutdown, in case the disk hangs.


class ServerProcess:
    """The base class of both kinds of process. Construct one, and then await `serve`.

    The server, the authorizer and the frontend each need the one before, and the server's status needs them
    all. That works because nothing calls the host before the constructors have returned, and they never await.
    """

    # The constructor of a subclass creates these, in this order.
    server: Server
    _authorizer: AccessControl
    _frontend: Frontend

    def __init__(self, resources: Resources, replica: Replica) -> None:
        options, secrets = resources.options, resources.secrets
        self._resources, self._replica = resources, replica
        self._version = version("shardkv")
        self._started_at = time.monotonic()
        self._audit = AuditLog(None if options.audit == STDERR else options.data / AUDIT_FILE)
        self._tasks: list[asyncio.Task[None]] = []  # These run in the background until the shutdown.
        # A signal resolves this future, and the fault that stops the replica fails it.
        self._ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._spared: list[bytes] = []  # Connections with these certificates stay open after a revocation.
        self._rotation: SecretRotation | None = None  # Without a file, a new secret could not be kept.
        if options.secret_file is not None:
            secret_file = SecretFile(options.secret_file, secrets)
            self._rotation = SecretRotation(secrets, secret_file.write, resources.dialer)
            self._tasks.append(asyncio.create_task(secret_file.watch()))
            secrets.on_change.append(self._recheck_logins)

    # ---- Lifecycle

    async def serve(self) -> None:
        """Listen until SIGTERM or SIGINT, and shut down. Raises CannotStart, or the replica's fault."""
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, resolve, self._ended)
        if self._resources.certificates is not None:
            self._resources.metrics.export(partial(certificate_metrics, self._resources.certificates))
        try:
            await self._frontend.open()
            self._tasks.append(asyncio.create_task(self._frontend.warn_if_open()))
            # The objects so far live forever. Scanning them in each full collection blocks the loop for 28 ms.
            gc.freeze()
            await self._ended
            await self._hand_off()
        finally:
            cancel(*self._tasks)
            await self._frontend.close()
            await self._stop_server()
            await self._resources.transport.close()
            await self._resources.dialer.close()
            await asyncio.to_thread(self._audit.close)

    def on_fault(self, error: BaseException) -> None:
        """Let `serve` raise the fault that has stopped the replica."""
        if not self._ended.done():
            self._ended.set_exception(error)

    async def _hand_off(self) -> None:
        """Move the leadership and the gRPC clients elsewhere, so that the shutdown fails no call."""
        self._frontend.health.begin_shutdown()
        await transfer_before_stop(self._replica, LEADER_TRANSFER_SECONDS)
        if self._frontend.has_grpc_clients:
            await self._frontend.drain_grpc()
            # The replica may have been elected meanwhile.
            await transfer_before_stop(self._replica, LEADER_TRANSFER_SECONDS)

    async def _stop_server(self) -> None:
        # Unlike a group's database, a controller's state is not saved when it is closed.
        with suppress(OSError):  # This includes the timeout. The log has all that the state lacks.
            await asyncio.wait_for(self._replica.compactor.shorten_replay(), LAST_FLUSH_SECONDS)
        await self.server.stop()

    # ---- Changes of users, secrets and certificates

    def _recheck_logins(self) -> None:
        self._frontend.listener.recheck()

    def _revoke(self, certificate_ids: Collection[bytes], grace_seconds: float) -> None:
        """Reject these certificates from now on, and close their connections after `grace_seconds`."""
        certificates = self._resources.certificates
        if certificates is None or not certificates.revoke(certificate_ids):
            return

        asyncio.get_running_loop().call_later(grace_seconds, self._evict_revoked)

    def _evict_revoked(self) -> None:
        certificates = self._resources.certificates
        if certificates is not None:
            self._frontend.listener.acceptor.evict_revoked(set(certificates.revoked) - set(self._spared))

    # ---- The methods that `GroupHost` and `ControllerHost` have in common

    def status(self) -> ReplicaStatus:
        secrets, certificates = self._resources.secrets, self._resources.certificates
        lacks = self._frontend.missing_protections()
        if secrets.any_guessable:
            lacks.append("strong secret")
        accounts = self._authorizer.accounts
        if accounts is not None and accounts.withdrawn_secrets.intersection(secrets.ids):
            lacks.append("renewed secret")
        status = ReplicaStatus(
            cluster=self._resources.options.cluster,
            knows_processes=self._authorizer.authenticates_processes,
            version=self._version,
            uptime_seconds=int(time.monotonic() - self._started_at),
            secrets=secrets.ids,
            connections=self._frontend.listener.acceptor.status(),
            latency=self._resources.metrics.latency(),
            knows_users=self._authorizer.has_users,
            revoked_certificates=len(certificates.revoked) if certificates is not None else 0,
            lacks=lacks,
        )
        status |= self._status_of_kind()
        if certificates is not None:
            status.certificates = certificates.status()
        return status

    def _status_of_kind(self) -> ReplicaStatus:
        """The fields that only this kind of process reports."""
        return ReplicaStatus()

    def throttled(self) -> list[Throttling]:
        return self._authorizer.quotas.throttling.status()

    async def handle_secret_step(self, payload: bytes) -> bytes:
        if self._rotation is None:
            return await reject_rotation(payload)
        return await self._rotation.handle(payload)
