"""The TLS files of a Redis or HTTP proxy, which is a server to its own clients, and a client of the cluster."""

import ssl
from collections.abc import Callable

from shardkv.wire.security import client_contexts
from shardkv.wire.security.certificate_checks import Holder
from shardkv.wire.security.client_contexts import RefreshingContexts
from shardkv.wire.security.tls import Tls, TlsFiles

# These have forward secrecy and authenticated encryption, as all ciphers of TLS 1.3 do.
TLS_1_2_CIPHERS = "ECDHE+AESGCM:ECDHE+CHACHA20"


class ProxyTlsFiles(TlsFiles):
    """Besides polling its files like a server, the proxy checks them for each new connection like a clerk.

    Otherwise its clients would get errors if the old certificate were revoked right after a renewal.
    """

    _truncation_seconds = client_contexts.OPTIONS.truncation_seconds

    def __init__(self, tls: Tls) -> None:
        super().__init__(tls, holder=Holder.redis_proxy())

    @staticmethod
    def describe_user_certificate(tls: Tls) -> str:
        """Why the proxy must not use this certificate, or "" if it names no user. Raises BadCertificate."""
        problem = Holder.redis_proxy().identity_problem(tls.shown())
        return f"{tls.cert} {problem}" if problem else ""

    def browsers(self) -> ssl.SSLContext:
        """The context for the proxy's clients. It allows TLS 1.2, because many load balancers offer no more."""
        context = super().browsers()
        if context.minimum_version is not ssl.TLSVersion.TLSv1_2:  # Each reload creates a new context.
            context.set_ciphers(TLS_1_2_CIPHERS)
            context.options |= ssl.OP_NO_RENEGOTIATION
            context.minimum_version = ssl.TLSVersion.TLSv1_2
        return context

    def dial_contexts(self) -> Callable[[], ssl.SSLContext]:
        return RefreshingContexts(self.client, self._reloader)

    def browser_contexts(self) -> Callable[[], ssl.SSLContext]:
        return RefreshingContexts(self.browsers, self._reloader)
