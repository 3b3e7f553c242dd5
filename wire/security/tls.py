"""Mutual TLS for running processes: hot reloading of their files (`tls_contexts.py`), and revocations.

New connections use a renewed certificate, CA or revocation list without a restart (`TlsFiles`). If the new
files are unusable (half written, or the key or the CA does not match), the old ones stay in use, and the status
and the audit log report the problem.

A server also rejects the certificates that its cluster has revoked (`TlsFiles.revoke`). That check ends the
handshake itself, so it covers both directions and every protocol, before any login.
"""

from __future__ import annotations

import asyncio
import ssl
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from shardkv.wire.security.auth import Audit, NoAudit, certificate_id
from shardkv.wire.security.client_contexts import ClientContexts, DialContexts
from shardkv.wire.security.reloading import Reloader, Snapshot
from shardkv.wire.security.tls_contexts import BadCertificate as BadCertificate
from shardkv.wire.security.tls_contexts import Tls as Tls
from shardkv.wire.security.tls_contexts import certificate_hash as certificate_hash
from shardkv.wire.security.tls_contexts import summarize as summarize
from shardkv.wire.util.log_throttle import LogThrottle
from shardkv.wire.util.loggers import logger_with_aliases

if TYPE_CHECKING:
    from cryptography.x509 import CertificateRevocationList

    from shardkv.wire.status import Certificates

log = logger_with_aliases(__name__, "shardkv.wire.tls", "shardkv.wire.tls_files")

REVOKED = "its certificate is revoked"
# The interval between two checks for changed files.
POLL_SECONDS = 5.0
# How long before a certificate expires the warnings begin.
CERTIFICATE_WARNING_SECONDS = 30 * 86_400.0
# The same for a revocation list. It is short, because many lists are valid for only a day.
CRL_WARNING_SECONDS = 3600.0
# The interval between repeated warnings about the same file.
WARNING_INTERVAL_SECONDS = 86_400.0

_CRL_BEGIN = b"-----BEGIN X509 CRL-----"


@dataclass(frozen=True, slots=True)
class _Loaded:
    """The contexts and expiry dates from one version of the files."""

    server: ssl.SSLContext
    browsers: ssl.SSLContext
    client: ssl.SSLContext
    certificate_hash: bytes  # The hash of our own certificate.
    certificate_id: bytes
    expires_at: float  # The earliest expiry of our certificate or a CA's, as a Unix time in seconds.
    crl_expires_at: float | None  # When the revocation list must be replaced, if known.
    crl: bytes


class _CheckedConnection(ssl.SSLObject):
    """A TLS connection whose handshake fails if the peer's certificate is revoked."""

    files: TlsFiles

    def do_handshake(self) -> None:
        super().do_handshake()
        if self.files.revoked and certificate_id(self.getpeercert()) in self.files.revoked:
            error = ssl.SSLCertVerificationError(ssl.SSL_ERROR_SSL, REVOKED)
            error.verify_message = REVOKED
            raise error


def abort_when_revoked(stream: Any, transport: asyncio.BaseTransport) -> None:
    """Make `TlsFiles.revoke` abort an outgoing stream. A clerk's streams are left alone."""
    if isinstance(connection := transport.get_extra_info("ssl_object"), _CheckedConnection):
        connection.files.outgoing[stream] = certificate_id(connection.getpeercert())


class TlsFiles:
    """Provides the current SSL contexts for new connections, and reloads them when the files change.

    After construction, only `reload_if_changed` and `watch` read the files: every few seconds, and at once
    after SIGHUP. They do so on a thread, because the file system may hang.
    """

    _truncation_seconds = 0.0  # See `Reloader`. A CA that is removed from a server must not stay trusted.

    def __init__(self, tls: Tls, audit: Audit | None = None) -> None:
        """Load the files. Raises BadCertificate."""
        self.tls = tls
        self.audit: Audit = audit or NoAudit()
        self.revoked: set[bytes] = set()  # The ids of the certificates that the cluster has revoked.
        self.outgoing: WeakKeyDictionary[Any, bytes] = WeakKeyDictionary()  # Each stream's peer certificate.
        self._connection_class = type("Connection", (_CheckedConnection,), {"files": self})
        self._reloader = Reloader(
            tls,
            lambda: _load(tls, self._connection_class),
            self._reload,
            self._on_reloaded,
            self._on_problem,
            self._truncation_seconds,
        )
        self.certificate_hashes: tuple[bytes, ...] = (self._loaded.certificate_hash,)
        self._woken = asyncio.Event()
        self._expiry_warnings = LogThrottle(WARNING_INTERVAL_SECONDS)
        # This callback runs when the revocation list has changed.
        self.on_revocations: Callable[[], None] = lambda: None
        self.reloads = 0

    @property
    def _loaded(self) -> _Loaded:
        return self._reloader.loaded

    @property
    def problem(self) -> str:
        """The reason why the files on disk are not in use, or ""."""
        return self._reloader.problem

    def server(self) -> ssl.SSLContext:
        return self._loaded.server

    def browsers(self) -> ssl.SSLContext:
        return self._loaded.browsers

    def client(self) -> ssl.SSLContext:
        return self._loaded.client

    def dial_contexts(self) -> Callable[[], ssl.SSLContext]:
        """The source of contexts for this process's dialers."""
        return self.client

    def revoke(self, ids: Iterable[bytes]) -> bool:
        """Reject these certificates from now on, and abort the outgoing streams to them. Returns whether any of
        them is new, in which case the caller must close their incoming connections.
        """
        new = set(ids) - self.revoked
        self.revoked |= new
        for stream in [stream for stream, peer in self.outgoing.items() if peer in new] if new else ():
            stream.abort()
        return bool(new)

    def status(self) -> Certificates:
        from shardkv.wire.status import Certificates  # Only servers need it, so clients do not load it.

        loaded = self._loaded
        return Certificates(
            id=loaded.certificate_id.hex(),
            expires_at=loaded.expires_at,
            expires_in_seconds=loaded.expires_at - time.time(),
            revocations_until=loaded.crl_expires_at,
            reloads=self.reloads,
            problem=self.problem,
        )

    async def watch(self) -> None:
        """Check the files for as long as this process runs."""
        while True:
            await self.reload_if_changed()
            self._warn_of_expiry()
            try:
                async with asyncio.timeout(POLL_SECONDS):
                    await self._woken.wait()
            except TimeoutError:
                continue
            self._woken.clear()
            self._reloader.force_next_check()

    def wake(self) -> None:
        """Make `watch` read the files now."""
        self._woken.set()

    async def reload_if_changed(self) -> None:
        """Load the files if they have changed since the last check."""
        await self._reloader.refresh()

    def _on_reloaded(self, replaced: _Loaded) -> None:
        # A handshake that is in progress may still present the previous certificate.
        self.certificate_hashes = (self._loaded.certificate_hash, replaced.certificate_hash)
        self.reloads += 1
        self._expiry_warnings.reset()
        log.info("reloaded the TLS files")
        self._audit_reload(True, "")
        if self._loaded.crl != replaced.crl:
            self.on_revocations()

    def _on_problem(self, problem: str) -> None:
        log.error("cannot use the changed TLS files, so the old ones stay in use: %s", problem)
        self._audit_reload(False, problem)

    def _reload(self, in_use: Snapshot, found: Snapshot) -> _Loaded:
        self._check_renewal()
        return self._read()

    def _check_renewal(self) -> None:
        """A subclass raises BadCertificate here if it has further reasons not to use changed files."""

    def _read(self) -> _Loaded:
        """Load the files. Raises BadCertificate, also if no peer would accept the certificate."""
        self.tls.check_signed()
        loaded = _load(self.tls, self._connection_class)
        _check_lists_differ(self.tls)
        if loaded.crl_expires_at is not None and loaded.crl_expires_at <= time.time():
            # With an expired list, no handshake succeeds.
            raise BadCertificate(
                f"revocation list {self.tls.crl}: it has expired on {_day(loaded.crl_expires_at)}: renew it"
            )
        return loaded

    def _audit_reload(self, allowed: bool, reason: str) -> None:
        self.audit.record(
            "certificate", listener="main", what="read the TLS files", allowed=allowed, why=reason
        )

    def _warn_of_expiry(self) -> None:
        """Log a warning, at most daily, for each file that has expired or is about to."""
        now = time.monotonic()
        for what, expires_at, lead_seconds in (
            ("TLS certificate or its CA", self._loaded.expires_at, CERTIFICATE_WARNING_SECONDS),
            # Lists are short-lived, and renewed late. With an expired one, no handshake succeeds.
            (f"revocation list {self.tls.crl}", self._loaded.crl_expires_at, CRL_WARNING_SECONDS),
        ):
            if expires_at is None or expires_at - time.time() >= lead_seconds:
                continue
            if not self._expiry_warnings.allows(now, what):
                continue
            day = _day(expires_at)
            when = (
                f"has EXPIRED on {day}: renew it"
                if expires_at <= time.time()
                else f"expires on {day}: renew it before"
            )
            log.warning("the %s %s", what, when)


def client_context_factory(tls: Tls | TlsFiles | DialContexts | None) -> Callable[[], ssl.SSLContext] | None:
    """Return a function that provides the SSL context for each outgoing connection. Raises BadCertificate."""
    if isinstance(tls, TlsFiles):
        return tls.dial_contexts()
    return ClientContexts(tls) if isinstance(tls, Tls) else tls


def _day(timestamp: float) -> str:
    return time.strftime("%Y-%m-%d", time.gmtime(timestamp))


def _read_crl(path: Path | None) -> bytes:
    """Read the revocation list, if there is one. Raises BadCertificate."""
    try:
        return path.read_bytes() if path is not None else b""
    except OSError as error:
        raise BadCertificate(f"revocation list {path}: {error}") from None


def _load(tls: Tls, connection_class: type[ssl.SSLObject]) -> _Loaded:
    """Build the contexts from the files. Raises BadCertificate."""
    client, server = tls.client(), tls.server()
    client.sslobject_class = server.sslobject_class = connection_class
    expiries = [
        tls.expires_at(),
        *(ssl.cert_time_to_seconds(str(authority["notAfter"])) for authority in client.get_ca_certs()),
    ]
    own = tls.certificate_hash(), certificate_id(tls.shown())
    return _Loaded(server, tls.browsers(), client, *own, min(expiries), _crl_expiry(tls), _read_crl(tls.crl))


def _revocation_lists(path: Path) -> list[CertificateRevocationList]:
    """Parse all revocation lists in a file. Raises BadCertificate or ValueError."""
    from cryptography import x509

    return [x509.load_pem_x509_crl(_CRL_BEGIN + part) for part in _read_crl(path).split(_CRL_BEGIN)[1:]]


def _check_lists_differ(tls: Tls) -> None:
    """Raises BadCertificate if OpenSSL could take one CA's revocation list for another's.

    It picks a list by the issuer's name and, if the list has one, by the authority key identifier. With the
    wrong list it rejects every certificate. All CAs that 0.2 and 0.3 created have the same name.
    """
    if tls.crl is None:
        return
    try:
        from cryptography import x509
    except ImportError:
        return
    try:
        lists = _revocation_lists(tls.crl)
        authorities = x509.load_pem_x509_certificates(tls.ca.read_bytes())
    except (OSError, ValueError) as error:
        raise BadCertificate(f"revocation list {tls.crl}: {error}") from None
    for crl in lists:
        if any(isinstance(extension.value, x509.AuthorityKeyIdentifier) for extension in crl.extensions):
            continue
        keys: list[Any] = [ca.public_key() for ca in authorities if ca.subject == crl.issuer]
        others = [key for key in keys if not crl.is_signature_valid(key)]
        if any(other.is_signature_valid(key) for key in others for other in lists):
            raise BadCertificate(
                f"revocation list {tls.crl}: two CAs are named {crl.issuer.rfc4514_string()!r}, so their "
                "lists cannot be told apart. Create the new CA again with this version of `shardkv certs`, "
                "or give both lists the extension authorityKeyIdentifier"
            )


def _crl_expiry(tls: Tls) -> float | None:
    """Return when the first revocation list expires. Raises BadCertificate if none is from our CA.

    OpenSSL accepts any list that it can parse, and then rejects every certificate.
    """
    if tls.crl is None:
        return None
    try:
        from cryptography import x509
    except ImportError:  # Client installations lack `cryptography`, and the standard library cannot read CRLs.
        return None
    try:
        lists = _revocation_lists(tls.crl)
        authorities = x509.load_pem_x509_certificates(tls.ca.read_bytes())
        own = x509.load_pem_x509_certificate(tls.cert.read_bytes())
    except (OSError, ValueError) as error:
        raise BadCertificate(f"revocation list {tls.crl}: {error}") from None
    signed = [
        crl
        for crl in lists
        if any(
            crl.issuer == authority.subject and crl.is_signature_valid(authority.public_key())  # type: ignore[arg-type]
            for authority in authorities
        )
    ]
    if all(crl.issuer != own.issuer for crl in signed):
        raise BadCertificate(f"revocation list {tls.crl}: the CA that signed {tls.cert} has not signed it")
    ends = [crl.next_update_utc.timestamp() for crl in signed if crl.next_update_utc is not None]
    return min(ends, default=None)
