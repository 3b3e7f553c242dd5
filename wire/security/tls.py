"""Mutual TLS for running processes: hot reloading of their files (`tls_contexts.py`), and revocations.

New connections use a renewed certificate, CA or revocation list without a restart (`TlsFiles`). If the new
files are half written, or if peers would reject them (`certificate_checks.py`), the old ones stay in use, and
the status and the audit log report the problem.

A server also rejects the certificates that its cluster has revoked (`TlsFiles.revoke`). That check ends the
handshake itself, so it covers both directions and every protocol, before any login. The file of its own
certificate may list some of them, which it then rejects from its start.
`shardkv_ops/process/revocation_records.py` writes that list.
"""

import asyncio
import logging
import re
import ssl
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from shardkv.wire.security.auth import Audit, NoAudit, certificate_id
from shardkv.wire.security.certificate_checks import DefectKind, Holder, Presented, server_defect, switch_defect
from shardkv.wire.security.client_contexts import ClientContexts, RefreshingContexts
from shardkv.wire.security.rejected_certificates import ObservedConnection, PresentedCertificate
from shardkv.wire.security.reloading import Reloader, Snapshot
from shardkv.wire.security.renewal_advice import (
    LIST_ADVICE,
    REVOCATION_LIST,
    WARNING_INTERVAL_SECONDS,
    expiry_warnings,
    warning_time,
)
from shardkv.wire.security.tls_contexts import BadCertificate as BadCertificate
from shardkv.wire.security.tls_contexts import Tls as Tls
from shardkv.wire.security.tls_contexts import certificate_hash as certificate_hash
from shardkv.wire.security.tls_contexts import summarize as summarize
from shardkv.wire.util.address import split_address
from shardkv.wire.util.log_throttle import LogThrottle

if TYPE_CHECKING:
    from cryptography.x509 import Certificate, CertificateRevocationList

    from shardkv.wire.status import Certificates, Expiry

log = logging.getLogger(__name__)

REVOKED = "its certificate is revoked"
# The interval between two checks for changed files.
POLL_SECONDS = 5.0
# A process remembers at most this many of the hosts that its clients have dialled.
MAX_DIALLED_HOSTS = 32
# A status names the trusted CAs only if there are at most this many.
MAX_REPORTED_AUTHORITIES = 32

REVOKED_PREFIX = b"# revoked: "  # In a certificate's file, the id of a revoked certificate follows this.

_REVOKED_LINE = re.compile(REVOKED_PREFIX + rb"([0-9a-f]{32})")
_CRL_BEGIN = b"-----BEGIN X509 CRL-----"


@dataclass(frozen=True, slots=True)
class _Loaded:
    """The contexts and expiry dates from one version of the files."""

    presented: Presented
    browsers: ssl.SSLContext  # The context for clients that need no certificate.
    certificate_hash: bytes  # The hash of our own certificate.
    certificate_id: bytes  # The id by which the cluster would revoke it.
    expires_at: float  # The earliest expiry in our certificate's chain, as a Unix time in seconds.
    expiring_ca: str  # The subject of the CA that expires then, or "" if our own certificate does.
    crl_expires_at: float | None  # When the revocation list must be replaced, if known.
    expiries: list[Expiry]
    crl: bytes  # The content of the revocation list, by which a reload notices that it has changed.
    authorities: dict[str, str]  # See `Certificates.authorities`.
    revoked: set[bytes]  # The ids that the certificate's file lists.


class _CheckedConnection(ObservedConnection):
    """A TLS connection whose handshake fails if the peer's certificate is revoked."""

    files: TlsFiles

    def do_handshake(self) -> None:
        super().do_handshake()
        if self.files.revoked and certificate_id(self.getpeercert()) in self.files.revoked:
            error = ssl.SSLCertVerificationError(ssl.SSL_ERROR_SSL, REVOKED)
            error.verify_message = REVOKED
            encoded = self.getpeercert(binary_form=True) or b""
            PresentedCertificate(encoded, is_verified=True).attach_to(error)
            raise error


def abort_when_revoked(stream: Any, transport: asyncio.BaseTransport) -> None:
    """Make `TlsFiles.revoke` abort an outgoing stream. A clerk's streams are left alone."""
    connection = transport.get_extra_info("ssl_object")
    if isinstance(connection, _CheckedConnection):
        connection.files.outgoing[stream] = certificate_id(connection.getpeercert())


class TlsFiles:
    """Provides the current SSL contexts for new connections, and reloads them when the files change.

    After construction, only `reload_if_changed` and `watch` read the files: every few seconds, and at once
    after SIGHUP. They do so on a thread, because the file system may hang.
    """

    # A server loads a shortened file at once (see `Reloader`), because a removed CA must not stay trusted.
    _truncation_seconds = 0.0

    def __init__(self, tls: Tls, *, holder: Holder | None = None) -> None:
        """Load the files. Raises BadCertificate."""
        self.tls = tls
        self.holder = holder or Holder()
        self.dialled_hosts: set[str] = set()  # The names and addresses under which clients have reached us.
        self.defect = ""  # The reason why peers reject the files that are in use, or "".
        self._is_rejected = False  # The defect keeps out all clients, and not only those of gRPC.
        # The files and the number of revoked certificates from which `defect` was last computed.
        self._checked: tuple[_Loaded, int] | None = None
        self.audit: Audit = NoAudit()  # A server replaces it once it has opened its audit log.
        self.revoked: set[bytes] = set()  # The ids of the certificates that the cluster has revoked.
        self.outgoing: WeakKeyDictionary[Any, bytes] = WeakKeyDictionary()  # Each stream's peer certificate.
        # `ssl` creates connections from a class, and passes no arguments of ours. So each `TlsFiles` has a
        # subclass of its own, through which a connection finds the revoked certificates.
        self._connection_class = type("Connection", (_CheckedConnection,), {"files": self})
        self._reloader = Reloader(
            tls,
            lambda: _load(tls, self._connection_class),
            self._reload,
            self._on_reloaded,
            self._on_problem,
            self._truncation_seconds,
        )
        self.revoke(self._loaded.revoked)
        # A login may be bound to these certificates: the current one and, after a reload, the previous one.
        self.certificate_hashes: tuple[bytes, ...] = (self._loaded.certificate_hash,)
        self._woken = asyncio.Event()  # `wake` sets this.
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

    @property
    def presented(self) -> Presented:
        return self._loaded.presented

    def server(self) -> ssl.SSLContext:
        return self.presented.server

    def browsers(self) -> ssl.SSLContext:
        return self._loaded.browsers

    def client(self) -> ssl.SSLContext:
        return self.presented.client

    def dial_contexts(self) -> Callable[[], ssl.SSLContext]:
        """The source of contexts for this process's dialers."""
        return self.client

    def browser_contexts(self) -> Callable[[], ssl.SSLContext]:
        """The source of contexts for a listener whose clients need no certificate."""
        return self.browsers

    def revoke(self, ids: Iterable[bytes]) -> bool:
        """Reject these certificates from now on, and abort the outgoing streams to them. Returns whether any of
        them is new, in which case the caller must close their incoming connections.
        """
        new = set(ids) - self.revoked
        if not new:
            return False
        self.revoked |= new
        affected = [stream for stream, peer in self.outgoing.items() if peer in new]
        for stream in affected:
            stream.abort()
        return True

    def record_dialled(self, address: str) -> None:
        """Remember the host that a client says it has dialled. A renewal must stay valid for it."""
        if len(self.dialled_hosts) < MAX_DIALLED_HOSTS:
            with suppress(ValueError):
                host, _ = split_address(address)
                self.dialled_hosts.add(host)

    def check_revocation_lists(self) -> None:
        """Raise BadCertificate if a running process would not switch to these lists."""
        _check_revocation_lists(self.tls, self._loaded)

    def seconds_until_rejected(self) -> float:
        """For how much longer clients can connect with the files in use. It is 0 or less if they cannot."""
        loaded = self._loaded
        now = time.time()
        # A clock that is set back can make a certificate invalid after its check.
        is_too_early = now < loaded.presented.certificate.not_valid_before_utc.timestamp()
        if self._is_rejected or is_too_early:
            return 0.0
        # With an expired revocation list, we reject every client.
        return min(loaded.expires_at, loaded.crl_expires_at or inf) - now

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
            defect=self.defect,
            expiring_ca=loaded.expiring_ca,
            expiries=loaded.expiries,
            authorities=loaded.authorities,
        )

    async def watch(self) -> None:
        """Check the files for as long as this process runs."""
        while True:
            await self.reload_if_changed()
            await self._check_files_in_use()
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
        if self.revoke(self._loaded.revoked) or self._loaded.crl != replaced.crl:
            self.on_revocations()

    def _on_problem(self, problem: str) -> None:
        log.error("cannot use the changed TLS files, so the old ones stay in use: %s", problem)
        self._audit_reload(False, problem)

    def _reload(self, in_use: Snapshot, found: Snapshot) -> _Loaded:
        """Load the files. Raises BadCertificate, also if peers or clients would reject them."""
        loaded = _load(self.tls, self._connection_class)
        _check_revocation_lists(self.tls, loaded)
        dialled = tuple(self.dialled_hosts)  # The event loop may add to the set meanwhile.
        defect = switch_defect(self.presented, loaded.presented, self.holder, self.revoked, dialled)
        if defect is not None:
            raise BadCertificate(defect.text)
        return loaded

    def _audit_reload(self, allowed: bool, reason: str) -> None:
        self.audit.record(
            "certificate", listener="main", what="read the TLS files", allowed=allowed, why=reason
        )

    async def _check_files_in_use(self) -> None:
        """Find out whether peers reject the files in use, with which the process may have started."""
        checked = (self._loaded, len(self.revoked))  # The set only grows, so its size shows any change.
        if checked == self._checked and not self.defect:  # A defect may pass with time, so it is checked again.
            return
        self._checked = checked
        found = await asyncio.to_thread(server_defect, self.presented, self.holder, self.revoked)
        # Expiries have warnings of their own.
        is_expiry = found is not None and found.kind is DefectKind.EXPIRED
        defect = "" if found is None or is_expiry else found.text
        if defect and defect != self.defect:
            log.error("peers or clients reject the TLS files in use: %s", defect)
        self.defect = defect
        self._is_rejected = found is not None and found.kind not in (DefectKind.EXPIRED, DefectKind.GRPC)

    def _warn_of_expiry(self) -> None:
        """Log a warning, at most daily, for each file that has expired or is about to."""
        now = time.time()
        for what, expires_at, advice in expiry_warnings(self.status(), now):
            has_expired = expires_at <= now
            if self._expiry_warnings.allows(time.monotonic(), (what, has_expired)):
                subject = f"{what} {self.tls.crl}" if what == REVOCATION_LIST else what
                expiry = "has EXPIRED" if has_expired else "expires"
                log.warning("the %s %s on %s: %s", subject, expiry, _day(expires_at), advice)


def client_context_factory(
    tls: Tls | TlsFiles | RefreshingContexts | None,
) -> Callable[[], ssl.SSLContext] | None:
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
    # The import is local because only servers have the package `cryptography`.
    from shardkv.wire.security.certificate_chains import (
        authorities_of,
        chain_of,
        expiry_of,
        names_by_fingerprint,
    )

    client = tls.client()
    server = tls.server()
    client.sslobject_class = connection_class
    server.sslobject_class = connection_class
    chain = chain_of(tls, client)
    own = chain[0]
    first_to_expire = min(chain, key=expiry_of)
    authorities = names_by_fingerprint([*authorities_of(client), *chain[1:]])
    list_expiries = _list_expiries(tls, chain)
    return _Loaded(
        presented=Presented(tls, server, client, own),
        browsers=tls.browsers(),
        certificate_hash=tls.certificate_hash(),
        certificate_id=certificate_id(summarize(own)),
        expires_at=expiry_of(first_to_expire).timestamp(),
        expiring_ca="" if first_to_expire is own else first_to_expire.subject.rfc4514_string(),
        crl_expires_at=min((each.expires_at for each in list_expiries), default=None),
        expiries=_chain_expiries(chain) + list_expiries,
        crl=_read_crl(tls.crl),
        authorities=authorities if len(authorities) <= MAX_REPORTED_AUTHORITIES else {},
        revoked=_listed_revocations(tls.cert),
    )


def _listed_revocations(path: Path) -> set[bytes]:
    """Raises BadCertificate."""
    try:
        return {bytes.fromhex(id.decode()) for id in _REVOKED_LINE.findall(path.read_bytes())}
    except OSError as error:
        raise BadCertificate(f"certificate {path}: {error}") from None


def _chain_expiries(chain: Sequence[Certificate]) -> list[Expiry]:
    """Return the expiries of our own certificate, which comes first, and of its CAs."""
    from shardkv.wire.status import Expiry

    expiries = []
    for certificate in chain:
        expires_at = certificate.not_valid_after_utc.timestamp()
        warn_at = warning_time(certificate.not_valid_before_utc.timestamp(), expires_at)
        ca = "" if certificate is chain[0] else certificate.subject.rfc4514_string()
        expiries.append(Expiry(expires_at=expires_at, warn_at=warn_at, ca=ca))
    return expiries


def _check_revocation_lists(tls: Tls, loaded: _Loaded) -> None:
    """Raise BadCertificate if the revocation lists would make OpenSSL reject valid certificates."""
    _check_lists_differ(tls)
    if loaded.crl_expires_at is not None and loaded.crl_expires_at <= time.time():
        day = _day(loaded.crl_expires_at)
        raise BadCertificate(f"revocation list {tls.crl}: it has expired on {day}: {LIST_ADVICE}")


def _revocation_lists(path: Path) -> list[CertificateRevocationList]:
    """Parse all revocation lists in a file. Raises BadCertificate or ValueError."""
    from cryptography import x509

    # `cryptography` parses only one list at a time. The first part is the text before the first list.
    _, *parts = _read_crl(path).split(_CRL_BEGIN)
    return [x509.load_pem_x509_crl(_CRL_BEGIN + part) for part in parts]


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
        # This list is identified only by its issuer's name. That is ambiguous if another CA of the same name
        # has signed a list too.
        keys: list[Any] = [ca.public_key() for ca in authorities if ca.subject == crl.issuer]
        namesake_keys = [key for key in keys if not crl.is_signature_valid(key)]
        if any(other.is_signature_valid(key) for key in namesake_keys for other in lists):
            raise BadCertificate(
                f"revocation list {tls.crl}: two CAs are named {crl.issuer.rfc4514_string()!r}, so their "
                "lists cannot be told apart. Create the new CA again with this version of `shardkv certs`, "
                "or give both lists the extension authorityKeyIdentifier"
            )


def _list_expiries(tls: Tls, chain: Sequence[Certificate]) -> list[Expiry]:
    """Return the expiries of the revocation lists. Raises BadCertificate if none is from our CA.

    OpenSSL accepts any list that it can parse, and then rejects every certificate.
    """
    from cryptography import x509

    from shardkv.wire.status import Expiry

    if tls.crl is None:
        return []
    try:
        lists = _revocation_lists(tls.crl)
        trusted = x509.load_pem_x509_certificates(tls.ca.read_bytes())
    except (OSError, ValueError) as error:
        raise BadCertificate(f"revocation list {tls.crl}: {error}") from None
    own, *issuers = chain
    authorities = [*trusted, *issuers]  # An intermediate CA may be only in the certificate's file.
    signed = [crl for crl in lists if _is_signed_by_any(crl, authorities)]
    if all(crl.issuer != own.issuer for crl in signed):
        raise BadCertificate(f"revocation list {tls.crl}: the CA that signed {tls.cert} has not signed it")
    expiries = []
    for crl in signed:
        if crl.next_update_utc is not None:
            expires_at = crl.next_update_utc.timestamp()
            warn_at = warning_time(crl.last_update_utc.timestamp(), expires_at)
            expiries.append(Expiry(expires_at=expires_at, warn_at=warn_at, is_revocation_list=True))
    return expiries


def _is_signed_by_any(crl: CertificateRevocationList, authorities: Iterable[Certificate]) -> bool:
    for authority in authorities:
        if crl.issuer == authority.subject:
            key: Any = authority.public_key()
            if crl.is_signature_valid(key):
                return True
    return False
