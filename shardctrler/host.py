"""What a controller needs from the process that hosts it."""

from collections.abc import Iterable
from contextlib import AbstractContextManager
from typing import Protocol

from shardkv.shardctrler import nodes_pb2
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.draft import Draft
from shardkv.wire.status import BackupStatus, ReplicaStatus, Throttling


class ControllerHost(Protocol):
    """`process/serving/controller_process.py::ControllerProcess` implements this. The simulator has its
    own.

    A server does not call its host from its constructor, so the host may be the object that creates it.
    """

    def status(self) -> ReplicaStatus:
        """The process's fields of the status, such as its version and its connections."""

    def throttled(self) -> list[Throttling]:
        """The callers that this process's quotas throttle."""

    async def preflight(self, request: pb.AdminRequest, draft: Draft | None = None) -> str:
        """Raise AdminRejection if the request could do harm. Otherwise return a warning, which may be empty.

        This may first cancel some moves: in the `draft` if there is one, and otherwise in the real map.
        """

    async def wait_for_users(
        self, request: pb.AdminRequest, timeout: float, groups_timeout: float
    ) -> pb.AdminReply:
        """Wait until the cluster enforces the committed accounts. The reply names the processes that have not
        confirmed them within `timeout`, and the groups that lack a majority after a `groups_timeout` above 0.
        """

    def keeping_connected(self, request: pb.AdminRequest) -> AbstractContextManager[None]:
        """Within this context, the caller stays connected even if the request revokes its certificate."""

    async def record_backup(self, payload: bytes) -> None:
        """Record that a backup was made. Raises ValueError if the payload is malformed."""

    def archive_status(self) -> BackupStatus | None:
        """What archivers have reported to this controller, if anything."""

    def on_node_event(self, event: nodes_pb2.NodeEvent) -> None:
        """Take note of a committed step of the nodes' planner."""

    def on_accounts_current(self) -> None:
        """Take note that `ControllerServer.accounts` is no longer None."""

    def seal_accounts(self, accounts: bytes) -> bytes:
        """Encrypt the encoded accounts before they are sent, if the connection does not."""

    def unseal_accounts(self, sealed: bytes) -> bytes:
        """Decrypt a group's copy of the accounts. Raises ValueError."""

    def secrets(self) -> Iterable[str]:
        """The cluster secrets that this process has now."""

    async def renew_secret(self) -> bytes:
        """Rotate the secret at all processes, and return the reply to `ctl.renew_secret`."""

    async def handle_secret_step(self, payload: bytes) -> bytes:
        """Reply to one step of a secret rotation (`wire/security/secret_rotation.py`)."""
