"""The server of the Redis proxy: it accepts Redis clients, and keeps a clerk for each login.

Each clerk uses its client's login, so the groups themselves enforce the permissions, prefixes and quotas of
each user. The proxy is stateless: it keeps nothing on disk, and any number of proxies may serve the same
cluster. The HTTP proxy (`shardkv/http/`) builds on the same `Proxy`.
"""

from __future__ import annotations

import asyncio
import resource
from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import suppress
from itertools import count
from math import inf
from random import Random

from shardkv.client.errors import PermissionDenied, ShardKVError, reason_of
from shardkv.resp import PREFIX
from shardkv.resp.clerk import ProxyClerk
from shardkv.resp.commands.database import KeyPrefix
from shardkv.resp.connection import Connection
from shardkv.resp.info import Statistics
from shardkv.shardctrler.addresses import ControllerAddresses
from shardkv.shardctrler.client import AccessDenied, BadQuery, ControllerClient, ControllerUnavailable
from shardkv.wire.calls import Reason
from shardkv.wire.rpc.acceptor import Acceptor
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv.wire.rpc.handshake import FoundingId
from shardkv.wire.security.auth import Login
from shardkv.wire.security.tls import TlsFiles
from shardkv.wire.util.loggers import logger_with_aliases
from shardkv.wire.util.pool import ClerkPool
from shardkv.wire.util.shield import shielded

log = logger_with_aliases(__name__, "shardkv.resp.door")

MAX_IDLE_CLERKS = 16  # This many clerks are kept for logins that have no connection.
# The idle timeout is long, because clients keep unused connections, and treat it as an error if one is closed.
IDLE_SECONDS = 7 * 86_400.0
CACHE_SECONDS = 1.0  # How long the result of a login check is reused. The groups still check every operation.
CHECK_SECONDS = 1.0  # How long a login check waits for the controllers before it tries a group.


class Proxy(ABC):
    """What the Redis proxy and the HTTP proxy share: a listener, the check of logins, and a clerk for each."""

    def __init__(
        self, controllers: Sequence[str], timeout: float, certificates: TlsFiles | None, probe_key: bytes
    ) -> None:
        """`timeout` is in seconds per operation. Without controllers, a login check reads `probe_key`."""
        self._controllers = ControllerAddresses(controllers)  # Shared by the clerks of all logins.
        self._timeout, self._probe_key = timeout, probe_key
        self._follow_task: asyncio.Task[None] | None = None
        self._certificates = certificates
        self._founding = FoundingId()  # A later login must not get a clerk of another cluster.
        self._loop = asyncio.get_running_loop()
        self._pool = ClerkPool(self._create_clerk)
        self._anonymous_check: asyncio.Task[bool] | None = None
        self._anonymous_checked_at = 0.0
        limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        limit = 1 << 20 if limit == resource.RLIM_INFINITY else limit
        self.max_clients = limit // 2
        self._acceptor = self._create_acceptor(unauthenticated=limit // 4, clients=self.max_clients)

    @abstractmethod
    def _create_acceptor(self, unauthenticated: int, clients: int) -> Acceptor:
        """The listener, with these limits of connections before and after their login."""

    async def open(self, host: str, port: int) -> None:
        """Raises OSError if the address cannot be used."""
        context = self._certificates.browser_contexts() if self._certificates is not None else None
        await self._acceptor.open(host, port, context)
        self._follow_task = self._loop.create_task(self._follow_controllers())

    async def _follow_controllers(self) -> None:
        """Keep the controllers' addresses up to date, also while no client is connected.

        With access control the proxy has no login of its own, so its users' clerks refresh the list.
        """
        dialer = self._create_dialer(None)
        try:
            with suppress(AccessDenied):
                await ControllerClient(self._controllers, dialer, Random()).follow_addresses(retry_denied=False)
        finally:
            await dialer.close()

    @property
    def port(self) -> int:
        return self._acceptor.port

    async def close(self) -> None:
        await self._acceptor.close()
        if self._anonymous_check is not None:
            self._anonymous_check.cancel()
        if self._follow_task is not None:
            self._follow_task.cancel()
            await asyncio.wait([self._follow_task])
        await self._pool.close()

    # ---- Logins and their clerks

    def acquire_clerk(self, login: Login | None) -> ProxyClerk:
        """The clerk of a login, or the anonymous one for None. The caller must release it."""
        return self._pool.acquire(login)

    def release_clerk(self, clerk: ProxyClerk) -> None:
        """Release a clerk, and close the least recently used idle ones beyond `MAX_IDLE_CLERKS`."""
        self._pool.release(clerk)
        for login in self._pool.idle_logins()[:-MAX_IDLE_CLERKS]:
            self._pool.evict(login)

    def _create_clerk(self, login: Login | None) -> ProxyClerk:
        return ProxyClerk(self._controllers, self._timeout, dialer=self._create_dialer(login))

    def _create_dialer(self, login: Login | None) -> TcpDialer:
        return TcpDialer(tls=self._certificates, login=login, founding=self._founding)

    async def allows_anonymous(self) -> bool:
        """Whether the cluster admits clients without a login. If it does not reply, assume that it does."""
        now = self._loop.time()
        check = self._anonymous_check  # Concurrent callers share one check, and its result is cached.
        if check is None or (check.done() and now - self._anonymous_checked_at > CACHE_SECONDS):
            self._anonymous_checked_at = now
            self._anonymous_check = check = self._loop.create_task(self._is_login_valid(None))
        return check.result() if check.done() else await shielded(check)

    async def log_in(self, name: bytes, token: bytes) -> ProxyClerk | None:
        """The clerk of this user, which the caller must release, or None if the name or token is wrong."""
        try:
            login = Login(name.decode(), token.decode())
        except ValueError:
            return None
        if await self._is_login_valid(login):
            return self.acquire_clerk(login)
        if login in self._pool.idle_logins():
            self._pool.evict(login)
        return None

    def was_verified(self, login: Login | None) -> bool:
        """Whether the login has a clerk, and has passed its latest complete check."""
        clerk = self._pool.clerks.get(login)
        return clerk is not None and clerk.verified_at > -inf

    async def _is_login_valid(self, login: Login | None) -> bool:
        """Whether the cluster accepts this login. A positive result is cached briefly."""
        clerk = self.acquire_clerk(login)
        try:
            if self._loop.time() - clerk.verified_at > CACHE_SECONDS:
                deadline = self._loop.time() + self._timeout
                if not await self._check_login(clerk, login, deadline):
                    clerk.verified_at = -inf
                    return False
                remaining = deadline - self._loop.time()
                if remaining > 0:
                    with suppress(ShardKVError):  # Transactions use the default limits until a group replies.
                        await clerk.limits(timeout=min(CHECK_SECONDS, remaining))
                clerk.verified_at = self._loop.time()
            return True
        finally:
            self.release_clerk(clerk)

    async def _check_login(self, clerk: ProxyClerk, login: Login | None, deadline: float) -> bool:
        """Verify a login with a call that every user may make, so that a correct one is not audited as denied.

        If the controllers are unavailable, a read from a group is used instead. If that gets no reply either,
        the login is accepted: the groups still check every operation.
        """
        try:
            await clerk.check_login(min(CHECK_SECONDS, self._timeout / 2))
            return True
        except AccessDenied:
            return False
        except (BadQuery, ControllerUnavailable):
            pass  # The groups keep serving without the controllers.
        try:
            await clerk.get(self._probe_key, timeout=deadline - self._loop.time())
        except PermissionDenied as error:  # A valid user may be denied this particular key.
            return login is not None and reason_of(error) is not Reason.WRONG_LOGIN
        except ShardKVError as error:
            log.warning("cannot verify a client's login, because the cluster does not reply: %s", error)
        return True


class RedisProxy(Proxy):
    """Listens for Redis clients, and hosts their sessions (`SessionHost`)."""

    def __init__(
        self,
        controllers: Sequence[str],
        timeout: float,
        prefix: str = PREFIX,
        certificates: TlsFiles | None = None,
    ) -> None:
        """`timeout` is in seconds per operation. Every key begins with `prefix`, then the database's number."""
        self._prefix = prefix.encode()
        self._connection_ids = count(1)
        super().__init__(controllers, timeout, certificates, probe_key=self.prefix_of(0))
        self.statistics = Statistics(max_clients=self.max_clients)

    def _create_acceptor(self, unauthenticated: int, clients: int) -> Acceptor:
        return Acceptor(
            "redis",
            lambda inbound: Connection(self, inbound, next(self._connection_ids)),
            unauthenticated=unauthenticated,
            clients=clients,
            idle_seconds=IDLE_SECONDS,
            # Pools connect long before their first command, and people type slowly.
            hello_seconds=IDLE_SECONDS,
            head_bytes=1,
        )

    async def open(self, host: str, port: int) -> None:
        await super().open(host, port)
        self.statistics.port = self.port

    def prefix_of(self, database: int) -> KeyPrefix:
        return KeyPrefix(self._prefix, database)
