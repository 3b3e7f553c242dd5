"""The server of the Redis proxy: it accepts Redis clients, and hosts their sessions."""

import logging
from collections.abc import Sequence
from itertools import count
from typing import Any, ClassVar, Unpack
from weakref import WeakSet

from shardkv import Login
from shardkv.wire.rpc.acceptor import Inbound
from shardkv_addons.proxy.logins import NotVerified
from shardkv_addons.proxy.server import Proxy, Security
from shardkv_addons.resp import PREFIX
from shardkv_addons.resp.clerk import ProxyClerk
from shardkv_addons.resp.commands.database import KeyPrefix
from shardkv_addons.resp.connection import Connection
from shardkv_addons.resp.info import Statistics
from shardkv_addons.resp.stopping import drain

log = logging.getLogger("shardkv.resp.proxy")

# The idle timeout is long, because clients keep unused connections, and treat it as an error if one is closed.
IDLE_SECONDS = 7 * 86_400.0


class RedisProxy(Proxy[ProxyClerk]):
    """Listens for Redis clients, and hosts their sessions (`SessionHost`)."""

    clerk_type = ProxyClerk
    listener_options: ClassVar[dict[str, Any]] = {
        "name": "redis",
        "idle_seconds": IDLE_SECONDS,
        "hello_seconds": IDLE_SECONDS,  # Pools connect long before their first command, and people type slowly.
        "head_bytes": 1,
    }

    def __init__(
        self, controllers: Sequence[str], timeout: float, prefix: str = PREFIX, **security: Unpack[Security]
    ) -> None:
        """`timeout` is in seconds per operation. Every key begins with `prefix`, then the database's number."""
        self._prefix = prefix.encode()
        self._connection_ids = count(1)
        self._connections = WeakSet[Connection]()
        super().__init__(controllers, timeout, **security)
        self.statistics = Statistics(max_clients=self.max_clients)

    def _create_connection(self, inbound: Inbound) -> Connection:
        connection = Connection(self, inbound, next(self._connection_ids))
        self._connections.add(connection)
        return connection

    async def open(self, host: str, port: int, is_plaintext: bool = False, is_open: bool = False) -> None:
        await super().open(host, port, is_plaintext, is_open)
        self.statistics.port = self.port

    async def close(self) -> None:
        """Reply to the commands that have arrived, and then close. Clients resend those without a reply."""
        self.monitoring.is_stopping = True
        self._acceptor.stop_accepting()
        await drain(self._connections)
        for connection in list(self._connections):
            connection.abort()  # If it only lost its transport, it would go on with its commands.
        await super().close()

    def prefix_of(self, database: int) -> KeyPrefix:
        return KeyPrefix(self._prefix, database)

    async def allows_anonymous(self) -> bool:
        """Whether the cluster admits clients without a login."""
        clerk = await self._admit(None)
        if clerk is not None:
            self.release_clerk(clerk)
        return clerk is not None

    async def confirm(self, clerk: ProxyClerk) -> bool:
        """Whether a server accepts the clerk's login now."""
        return await self._logins.confirm(clerk.acts_for)

    async def check_may_write(self, clerk: ProxyClerk) -> None:
        await self._logins.check_may_write(clerk)

    async def log_in(self, name: bytes, token: bytes) -> ProxyClerk | None:
        """The clerk of this user, which the caller must release, or None if the name or token is wrong."""
        try:
            login = Login(name.decode(), token.decode())
        except ValueError:
            return None
        return await self._admit(login)

    async def _admit(self, login: Login | None) -> ProxyClerk | None:
        """Admit a login that cannot be verified, because clients do not retry one. The groups check it."""
        try:
            return await self._logins.log_in(login, self._timeout)
        except NotVerified as error:
            log.warning("cannot verify a client's login, because the cluster does not reply: %s", error)
            return self.acquire_clerk(login)
