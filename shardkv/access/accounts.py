"""The local copy of the users and the revoked certificates.

Each replica of a group keeps a copy on its disk. So a replica that starts while no controller is reachable
can still check logins. A replica that has never had a copy accepts only processes of the cluster.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection

from google.protobuf.message import DecodeError

from shardkv.shardctrler.access.accounts import Accounts
from shardkv.shardctrler.client import (
    AccessDenied,
    BadQuery,
    ControllerClient,
    ControllerUnavailable,
    DataIsLost,
)
from shardkv.wire.util.checked_file import pack_file, unpack_file

log = logging.getLogger(__name__)

# The duration of one long poll for changed users.
POLL_SECONDS = 20.0
CALL_SECONDS = 2.0
RETRY_SECONDS = 1.0
# The timeout of a refresh, for which a login waits.
REFRESH_SECONDS = 1.0
# The name of the file with a process's copy of the users, and the purpose under which they are sealed.
ACCOUNTS = "accounts"
ACCOUNTS_MAGIC = b"SKVUSERS"  # The file is a protobuf message inside the format of `wire/util/checked_file.py`.
ACCOUNTS_VERSION = 2  # Version 2 stores verifiers, which cannot be used to log in, instead of tokens.


class AccountsFollower:
    """A replica's copy of the users. It is loaded from disk, and follows the controllers by long polling."""

    def __init__(
        self, stored_file: bytes | None, store: Callable[[bytes], Awaitable[None]], secured: bool
    ) -> None:
        """`stored_file` is the content of the file on disk, if any. `secured` is whether this process can prove
        that it belongs to the cluster.

        If it cannot, and there is no file, the cluster does not use access control. If the file is corrupt, no
        login succeeds until a controller has sent the users again.
        """
        self.accounts: Accounts | None = None if secured else Accounts()
        if stored_file is not None:
            try:
                self.accounts = Accounts.decode(unpack_file(ACCOUNTS_MAGIC, ACCOUNTS_VERSION, stored_file))
            except (ValueError, DecodeError) as error:
                self.accounts = None
                log.error(
                    "the local copy of the users is corrupt: %s; requesting a new one from the controllers",
                    error,
                )
        self._store = store
        self._stored = self.accounts  # The copy that is on the disk.
        self._store_lock = asyncio.Lock()  # Otherwise an older copy could overwrite a newer one.
        self._refresh_lock = asyncio.Lock()
        self._rounds = 0  # The number of requests that `refresh` has started.
        self.on_change: Callable[[], None] = lambda: None
        self.on_stored: Callable[[int], None] = lambda version: None

    async def follow(self, controller: ControllerClient) -> None:
        """Keep the copy up to date while this process runs. Raises DataIsLost, or OSError from the disk."""
        was_rejected = False  # Whether a request was denied since the last success.
        was_logged = False  # Whether the present outage of the controllers is in the log.
        is_connected = False
        while True:
            since = self.accounts.version if self.accounts is not None else 0
            try:  # The first request does not wait, so that unreachable controllers show up in the log soon.
                received = await controller.accounts(since, POLL_SECONDS if is_connected else 0.0, CALL_SECONDS)
            except AccessDenied as error:
                if was_rejected:  # A single rejection is normal while the secret is being rotated.
                    log.error(
                        "the controllers reject this process: %s; start it with the cluster's --secret-file, "
                        "or with --tls-…",
                        error,
                    )
                was_rejected = True
                await asyncio.sleep(RETRY_SECONDS)
                continue
            except DataIsLost:
                raise  # This process must exit.
            except (DecodeError, ValueError, BadQuery) as error:
                log.error("cannot get the users from the controllers: %s", error)
                await asyncio.sleep(RETRY_SECONDS)
                continue
            except ControllerUnavailable as error:
                if not was_logged:
                    log.warning("cannot get the users from the controllers: %s", error)
                was_logged, is_connected = True, False
                # Without users, this replica rejects every client, so retry at once. The call itself has backed
                # off between its attempts.
                await asyncio.sleep(RETRY_SECONDS if self.accounts is not None else 0)
                continue
            was_rejected, was_logged, is_connected = False, False, True
            await self.update(received)

    async def update(self, received: Accounts) -> None:
        """Use and store whatever is new in this copy. Raises OSError."""
        # An older release may have stored this version without its revocations.
        newest = received if self.accounts is None else self.accounts.united(received)
        if newest is not self.accounts:
            self.accounts = newest  # Use them at once, and then store them for the next start.
            self.on_change()
        async with self._store_lock:
            storing = self.accounts
            if storing is not None and storing is not self._stored:
                await self._store(pack_file(ACCOUNTS_MAGIC, ACCOUNTS_VERSION, storing.encode()))
                self._stored = storing
                self.on_stored(storing.version)

    async def refresh(self, controller: ControllerClient) -> None:
        """Fetch the latest users, if a controller is reachable. Concurrent callers share the next request."""
        wanted = self._rounds + 1
        async with self._refresh_lock:
            if self._rounds >= wanted:
                return  # That request was sent after this call started.
            self._rounds += 1
            try:
                await self.update(await controller.accounts(0, 0.0, REFRESH_SECONDS, latest=True))
            except (AccessDenied, BadQuery, ControllerUnavailable, DecodeError, ValueError) as error:
                log.debug("cannot get the current users from the controllers: %s", error)
            except OSError as error:
                # The caller only needs to log in. `follow` stores them again, and raises if that fails.
                log.warning("cannot store the users yet: %s", error)

    def version(self) -> int | None:
        """The version that is in force and survives a restart, or None if there is no copy."""
        return self._stored.version if self._stored is not None else None

    @property
    def revoked(self) -> Collection[bytes]:
        """The ids of the revoked certificates. There are none without a copy."""
        return self.accounts.revoked_certificates() if self.accounts is not None else ()
