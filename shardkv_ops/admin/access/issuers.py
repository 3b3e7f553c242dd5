"""Finds out whether a certificate is from a CA that the cluster trusts. Revoking any other has no effect."""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path

from cryptography import x509

from shardkv.wire.rpc.status import fetch_status
from shardkv.wire.security.certificate_chains import (
    authorities_of,
    build_chain,
    certificates_in,
    fingerprint,
    is_authority,
    is_issued_by,
    names_by_fingerprint,
)
from shardkv.wire.security.tls import Tls
from shardkv_ops.admin.session import Session


class Trust(Enum):
    """Whether the cluster trusts the CA that has issued a certificate."""

    TRUSTED = auto()
    FOREIGN = auto()  # Its chain leads to a CA that the cluster does not trust.
    # The command lacks the issuer's certificate. The issuer may be an intermediate CA under a trusted one.
    UNKNOWN = auto()


class Issuers:
    """The CAs that the cluster trusts, and the CA certificates in the files of this command."""

    def __init__(self, tls: Tls, reported: Mapping[str, str], paths: Iterable[Path]) -> None:
        """`reported` is a server's `Certificates.authorities`. The files and directories in `paths` may have
        further CAs. Raises BadCertificate, OSError.
        """
        in_ca_file = authorities_of(tls.client())
        own, *intermediates = certificates_in(tls.cert.read_bytes())
        in_paths = [each for path in paths for each in _certificates_at(path)]
        known = {*in_ca_file, *intermediates, *in_paths}
        # Chains are built from these CAs, whether the cluster trusts them or not.
        self._known = [each for each in known if is_authority(each)]
        # This has the names of the trusted CAs by their fingerprints. The caller's CA file may differ from the
        # servers'. It counts only if they report none.
        self._trusted = dict(reported or names_by_fingerprint(in_ca_file))
        # The servers have accepted the caller's certificate, so they trust its issuer.
        own_chain = build_chain(own, intermediates, in_ca_file)
        own_issuer = own_chain[1:2]  # This is empty if no file has the issuer's certificate.
        self._trusted |= names_by_fingerprint(own_issuer)
        self._trusted_names = {*self._trusted.values(), own.issuer.rfc4514_string()}

    def trust_in(self, certificate: x509.Certificate) -> Trust:
        trusted = [each for each in self._known if fingerprint(each) in self._trusted]
        chain = build_chain(certificate, self._known, trusted)
        if any(fingerprint(each) in self._trusted for each in chain):
            return Trust.TRUSTED
        last = chain[-1]
        if is_issued_by(last, last):
            return Trust.FOREIGN  # The chain is complete, and its root is not trusted.
        if any(each.subject == last.issuer for each in trusted):
            return Trust.UNKNOWN  # The issuer has the name of a trusted CA, but another key.
        # Without the issuer's certificate, only its name can be compared.
        return Trust.TRUSTED if last.issuer.rfc4514_string() in self._trusted_names else Trust.UNKNOWN


async def fetch_issuers(session: Session, tls: Tls, paths: Iterable[Path], timeout: float) -> Issuers:
    """Ask the controller that has replied last for its CAs. Raises BadCertificate, OSError."""
    status = await fetch_status(session.dialer, session.controller.last_address, "ctl.status", timeout)
    return Issuers(tls, status.certificates.authorities if status else {}, paths)


def _certificates_at(path: Path) -> list[x509.Certificate]:
    found = []
    files = [*path.glob("*.pem"), *path.glob("*/node.pem")] if path.is_dir() else [path]
    for file in files:
        with suppress(OSError):
            found += certificates_in(file.read_bytes())
    return found
