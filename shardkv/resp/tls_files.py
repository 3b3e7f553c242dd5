"""The TLS files of a Redis proxy, which is a server to Redis clients, and a client of the cluster."""

from __future__ import annotations

import ssl
from collections.abc import Callable

from shardkv.wire.security import client_contexts
from shardkv.wire.security.auth import common_name
from shardkv.wire.security.client_contexts import DialContexts
from shardkv.wire.security.tls import BadCertificate, Tls, TlsFiles


def describe_user_certificate(tls: Tls) -> str:
    """Why the proxy must not use this certificate, or "" if it names no user. Raises BadCertificate."""
    user = common_name(tls.shown())
    if not user:
        return ""
    return (
        f"{tls.cert} is a certificate of the user {user!r}, whose permissions every Redis client would "
        "have: give one that has no permissions, from `shardkv certs DIR --redis`"
    )


class ProxyTlsFiles(TlsFiles):
    """Besides polling its files like a server, the proxy checks them before each dial like a clerk.

    Otherwise its clients would get errors if the old certificate were revoked right after a renewal.
    """

    _truncation_seconds = client_contexts.OPTIONS.truncation_seconds

    def dial_contexts(self) -> Callable[[], ssl.SSLContext]:
        return DialContexts(self.client, self._reloader)

    def _check_renewal(self) -> None:
        if problem := describe_user_certificate(self.tls):
            raise BadCertificate(problem)
