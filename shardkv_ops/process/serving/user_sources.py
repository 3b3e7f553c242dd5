"""Where the authorizer of a process gets its users: a controller from its own state, and a group from a copy
that follows the controllers.

Both classes take two callbacks. `on_change` runs after each change of the users. `revoke` gets the revoked
certificates: at once from what is stored, and then after each change.
"""

import asyncio
import logging
from collections.abc import Callable, Collection
from functools import partial

from google.protobuf.message import DecodeError

from shardkv.access.accounts import ACCOUNTS, RETRY_SECONDS, AccountsFollower
from shardkv.access.authorizer import AccessControl
from shardkv.access.peer_users import PeerUsers
from shardkv.raft import Busy, Directory, Replica, StorageError, Unreadable
from shardkv.server.group import GroupServer
from shardkv.server.migration.source import target_gid
from shardkv.shardctrler.access.accounts import Accounts
from shardkv.shardctrler.client import (
    AccessDenied,
    BadQuery,
    ControllerClient,
    ControllerUnavailable,
    DataIsLost,
)
from shardkv.shardctrler.server import ControllerServer
from shardkv.wire.calls import USERS_NOT_LOADED
from shardkv.wire.security.auth import Audit
from shardkv.wire.security.sealing import seal, unseal
from shardkv.wire.security.secrets import Secrets
from shardkv_ops.process.options import ProcessOptions
from shardkv_ops.process.serving.wiring import Interfaces

log = logging.getLogger("shardkv.process.serving.user_sources")

# If the controllers do not reply within this time, a group serves clients without their confirmation.
CONFIRM_SECONDS = 2.0


def _load_copy(directory: Directory, is_secured: bool) -> AccountsFollower:
    """Load the stored copy of the users. `is_secured` is whether the process has a secret or a certificate."""
    try:
        stored = directory.read(ACCOUNTS) if ACCOUNTS in directory.names() else None
    except Unreadable as error:
        log.error("%s is corrupt: %s; asking the controllers for the users", ACCOUNTS, error)
        stored = b""  # Treat the file as corrupt. The controllers will send the users again.
    return AccountsFollower(stored, partial(directory.replace, ACCOUNTS), is_secured)


class ControllerUsers:
    """Builds a controller's `authorizer`, and starts the `tasks` that the caller must cancel at the end."""

    def __init__(
        self,
        server: ControllerServer,
        options: ProcessOptions,
        directory: Directory,
        secrets: Secrets,
        audit: Audit,
        on_change: Callable[[], None],
        revoke: Callable[[Collection[bytes]], None],
    ) -> None:
        has_tls = options.tls is not None
        self._server, self._on_change, self._revoke = server, on_change, revoke
        self._is_secured = has_tls or bool(secrets)
        self._copy = _load_copy(directory, self._is_secured)
        self._last_seen = server.machine.accounts  # Each change replaces this object.
        self._has_changed = asyncio.Event()
        revoke(self._copy.revoked)
        revoke(self._last_seen.revoked_certificates())
        server.replica.on_ready.append(self._on_state_change)
        self.authorizer = AccessControl(
            self._accounts,
            options.member,
            secrets,
            has_tls,
            options.limits,
            audit,
            refresh=server.refresh_users,
            users_lost_reason=server.foreign_groups.login_failure_reason,
            outdated_reason=server.outdated_users_reason,
        )
        self.tasks = [asyncio.create_task(self._store_revocations())]

    def _accounts(self) -> Accounts | None:
        """The current users. In a cluster without a secret or TLS, processes must be able to request them
        before this controller is up to date.
        """
        return self._server.accounts if self._is_secured else self._server.machine.accounts

    def _on_state_change(self) -> None:
        accounts = self._server.machine.accounts
        if accounts is not self._last_seen:
            self._last_seen = accounts
            self._revoke(accounts.revoked_certificates())
            self._has_changed.set()
            self._on_change()

    async def _store_revocations(self) -> None:
        """A controller needs a copy too, because it applies no entry after a restart without a majority."""
        while True:
            self._has_changed.clear()
            try:
                if self._last_seen.revoked:
                    await self._copy.update(Accounts(revoked=self._last_seen.revoked))
            except OSError as error:
                log.warning("cannot store the revoked certificates: %s", error)
            await self._has_changed.wait()


class GroupUsers:
    """Builds a group's `authorizer`, and starts the `tasks` that the caller must cancel at the end."""

    def __init__(
        self,
        server: GroupServer,
        options: ProcessOptions,
        interfaces: Interfaces,
        secrets: Secrets,
        audit: Audit,
        on_change: Callable[[], None],
        revoke: Callable[[Collection[bytes]], None],
    ) -> None:
        self._secrets, self._has_tls = secrets, options.tls is not None
        self._copy = copy = _load_copy(interfaces.directory, self._has_tls or bool(secrets))
        revoke(copy.revoked)

        def on_update() -> None:
            revoke(copy.revoked)
            on_change()

        copy.on_change = on_update
        client = ControllerClient(server.controllers, server.outward_dialer, interfaces.rng)
        client.member = server.last_join
        if not self._has_tls:
            client.unseal = partial(unseal, secrets, ACCOUNTS)
        self._peers = PeerUsers(copy, server.replica, interfaces.dialer, client.unseal)
        if self._has_tls or secrets:  # Otherwise there is no access control, and anybody could pose as a peer.
            piggyback = interfaces.transport.piggyback
            piggyback.announce(copy.version() or 0)
            piggyback.on_newer, copy.on_stored = self._peers.on_announcement, piggyback.announce
        self._gate, self._was_recovered = server.gate, server.gate.is_recovering
        self.authorizer = AccessControl(
            lambda: copy.accounts,
            options.member,
            secrets,
            self._has_tls,
            options.limits,
            audit,
            refresh=partial(copy.refresh, client),
            outdated_reason=self._outdated_reason,
            migration_target=partial(target_gid, server.machine),
            admits_clients=False,
        )
        self.tasks = [
            asyncio.create_task(copy.follow(client)),
            asyncio.create_task(self._peers.follow()),
            asyncio.create_task(_confirm_membership(self.authorizer, server.replica, client, copy)),
        ]
        for task in self.tasks:
            task.add_done_callback(partial(_on_task_done, server.replica))

    def _outdated_reason(self) -> str:
        # The survivor of a recovery may have missed a change, and has no peer that would announce it.
        is_in_doubt = self._was_recovered and not self.authorizer.admits_clients and not self._gate.is_closed
        return USERS_NOT_LOADED if is_in_doubt or self._peers.is_behind else ""

    def version(self) -> int | None:
        """The version of the stored copy, or None if there is none."""
        return self._copy.version()

    def sealed_copy(self, may_be_behind: bool = False) -> bytes:
        """The encoded copy, which is encrypted unless TLS protects it on its way. Empty if there is none.

        Raises Busy if a peer has a newer one.
        """
        if self._peers.is_behind and not may_be_behind:
            raise Busy(USERS_NOT_LOADED)
        if self._copy.accounts is None:
            return b""
        encoded = self._copy.accounts.encode()
        return encoded if self._has_tls else seal(self._secrets, ACCOUNTS, encoded)


async def _confirm_membership(
    authorizer: AccessControl, replica: Replica, client: ControllerClient, copy: AccountsFollower
) -> None:
    """Admit clients once the controllers confirm that the group is in the cluster, or cannot be reached.

    A group's disks may come back after an admin has declared its data lost (`shardctrler/recovery/loss.py`). By
    then other groups have its shards, but clients with an old map would still be routed to this one. In that
    case this raises DataIsLost. A recovered group waits for the controllers, because it needs their users.
    """
    was_recovered = replica.membership.is_recovering
    if not await replica.wait_until_current():  # The group's last join may be in the log but not yet applied.
        return
    while True:
        try:
            await copy.update(await client.accounts(0, 0.0, CONFIRM_SECONDS, latest=True))
            break
        except DataIsLost:
            raise
        except (AccessDenied, BadQuery, ControllerUnavailable, DecodeError, ValueError) as error:
            if not was_recovered:
                log.warning(
                    "no controller says whether this group is still in the cluster, so it serves: %s", error
                )
                break
            await asyncio.sleep(RETRY_SECONDS)
    authorizer.admits_clients = True


def _on_task_done(replica: Replica, task: asyncio.Task[None]) -> None:
    """Stop the replica if a task has failed: the users could not be stored, or the group must not serve."""
    if not task.cancelled() and (error := task.exception()) is not None:
        replica.fail(StorageError(str(error)) if isinstance(error, DataIsLost) else error)
