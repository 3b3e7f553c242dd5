"""The transport of abandonment notices (`abandonment.py`): streams to a node's own port that have no login.

Without TLS, they are ordinary anonymous streams. Under TLS, the port's listener would reject a revoked
certificate in the handshake. So such a stream offers a protocol of its own by ALPN (RFC 7301), and is diverted
to a second acceptor before anything is read. That acceptor requests no certificate, serves only the two calls
of the notices, and has its own limits.

The asking side verifies the server like any other process does: it needs the certificate of a node of this
cluster that is not revoked. An invitation also goes to a revoked server, whose reply decides nothing.
"""

import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from shardkv.shardctrler.nodes.constants import SUPERVISORS
from shardkv.wire.calls import Code, Handler, reject
from shardkv.wire.rpc.acceptor import OPTIONS, Acceptor, Inbound
from shardkv.wire.rpc.dialer import Connection
from shardkv.wire.rpc.handshake import Authenticator
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.listener import offers_protocol
from shardkv.wire.rpc.server_stream import ServerStream
from shardkv.wire.rpc.stream import SMALL_PAYLOAD_BYTES
from shardkv.wire.security.auth import AllowAll, AuthState, Caller, Member
from shardkv.wire.security.tls import BadCertificate, Tls, TlsFiles
from shardkv_ops.node.abandonment import MAX_CONCURRENT_CALLS, NOTICE_CALLS, QUESTION

ALPN_NOTICES = "shardkv-notices"
SUPERVISOR = (SUPERVISORS, 1)  # The group and the replica as which every node logs in.
# A node makes one call on a stream, and more only if that has timed out.
MAX_CALLS_PER_STREAM = 4
MAX_BYTES_PER_STREAM = MAX_CALLS_PER_STREAM * SMALL_PAYLOAD_BYTES


class _OnlyNotices(AllowAll):
    """Every caller stays unauthenticated, so its connection has a deadline, and its requests a small limit."""

    def auth_state(self, caller: Caller) -> tuple[AuthState, str]:
        return AuthState.UNAUTHENTICATED, ""

    def rejection(self, caller: Caller, method: str, payload: bytes) -> bytes | None:
        return None if method in NOTICE_CALLS else reject(Code.DENIED, "this call needs a certificate")


class _NoticeStream(ServerStream):
    """A stream that closes after a few calls or bytes, so that the rate limit of handshakes bounds all work.

    A call reads files of each replica on the node's event loop, which must also send the heartbeats.
    """

    def __init__(self, authenticator: Authenticator, handler: Handler, inbound: Inbound) -> None:
        super().__init__(authenticator, self._serve, lambda *_: None, _OnlyNotices(), inbound)
        self._notice_handler = handler
        self._calls_left = MAX_CALLS_PER_STREAM
        self._bytes_left = MAX_BYTES_PER_STREAM

    def data_received(self, data: bytes) -> None:
        self._bytes_left -= len(data)
        if self._bytes_left < 0:
            self.abort()
        else:
            super().data_received(data)

    async def _serve(self, method: str, payload: bytes) -> bytes:
        self._calls_left -= 1
        if self._calls_left < 0:
            self.abort()  # A node would take a rejection for a reply without notices, and ask no more.
            return b""
        return await self._notice_handler(method, payload)


class NoticePort:
    """Serves the notices' calls on a TLS port to callers without a certificate."""

    def __init__(self, cluster: str, certificates: TlsFiles, handler: Handler, max_connections: int) -> None:
        new_stream = partial(_NoticeStream, Authenticator(Member(cluster, *SUPERVISOR)), handler)
        self._acceptor = Acceptor("notices", new_stream, max_connections, clients=0)
        self._acceptor.use_tls(certificates.browsers)

    def divert(self, connection: socket.socket) -> bool:
        """Take a connection that is for notices, and return True. Leave any other unread. Raises OSError."""
        first = connection.recv(OPTIONS.max_awaited_bytes, socket.MSG_PEEK)
        if not offers_protocol(first, ALPN_NOTICES.encode()):
            return False
        self._acceptor.adopt(connection.dup())
        return True

    async def close(self) -> None:
        await self._acceptor.close()


class NoticeDialer(Dialer):
    """The `Dialer` for the notices' calls. They are rare, so it closes each connection after its reply."""

    def __init__(self, cluster: Callable[[], str], certificates: TlsFiles | None) -> None:
        """Raises BadCertificate."""
        self._cluster = cluster
        self._contexts = _ClientContexts(certificates) if certificates is not None else None
        # The connections whose last call has failed, by address and method. A slow dial may still succeed.
        self._failed: dict[tuple[str, str], Connection] = {}

    async def call(self, address: str, method: str, payload: bytes, timeout: float) -> bytes:
        connection = self._failed.pop((address, method), None) or self._connect(address, method)
        try:
            reply = await connection.call(method, payload, timeout)
        except BaseException:
            await self._keep(connection, method)
            raise
        await connection.close()
        return reply

    def _connect(self, address: str, method: str) -> Connection:
        tls = partial(self._contexts.for_call, method) if self._contexts is not None else None
        return Connection(address, self._cluster, lambda: None, tls, expected=SUPERVISOR)

    async def _keep(self, connection: Connection, method: str) -> None:
        key = connection.address, method
        if key in self._failed:
            await connection.close()
            return
        self._failed[key] = connection
        if len(self._failed) > MAX_CONCURRENT_CALLS:
            await self._failed.pop(next(iter(self._failed))).close()

    async def close(self) -> None:
        while self._failed:
            await self._failed.popitem()[1].close()


class _ClientContexts:
    """The TLS contexts of `NoticeDialer`. They are built again after the node has accepted new files."""

    def __init__(self, certificates: TlsFiles) -> None:
        self._certificates = certificates
        self._load()

    def _load(self) -> None:
        tls = self._certificates.tls
        for_questions = tls.client()
        # This class of connections rejects the certificates that the cluster has revoked.
        for_questions.sslobject_class = self._certificates.client().sslobject_class
        for_invitations = Tls(tls.cert, tls.key, tls.ca).client()  # It lacks the revocation list too.
        for context in (for_questions, for_invitations):
            context.set_alpn_protocols([ALPN_NOTICES])
        self._for_questions, self._for_invitations = for_questions, for_invitations
        self._reloads = self._certificates.reloads

    def for_call(self, method: str) -> ssl.SSLContext:
        # While the files have a problem, they are not the ones that the node has accepted.
        if self._reloads != self._certificates.reloads and not self._certificates.problem:
            with suppress(BadCertificate):
                self._load()
        return self._for_questions if method == QUESTION else self._for_invitations
