"""X.509 path building: finds the CAs on which a certificate depends. It needs the package `cryptography`.

Python's `ssl` reveals only a verified chain, and so none for a certificate that has expired. This file
checks only names and signatures. Whether a chain is acceptable is up to OpenSSL (`certificate_checks.py`).
"""

import re
import ssl
from collections.abc import Collection, Iterable
from contextlib import suppress
from datetime import datetime
from hashlib import blake2b

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from shardkv.wire.security.tls_contexts import BadCertificate, Tls, summarize

_PEM = re.compile(rb"-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----", re.DOTALL)
_PARSE_ERRORS = (ValueError, x509.InvalidVersion, x509.DuplicateExtension, x509.UnsupportedGeneralNameType)
FINGERPRINT_BYTES = 16
MAX_CHAIN_LENGTH = 10  # This bounds the search if CAs have signed each other.


def certificates_in(pem: bytes) -> list[x509.Certificate]:
    """The certificates in a PEM file, without those that cannot be parsed."""
    found = []
    for block in _PEM.findall(pem):
        with suppress(*_PARSE_ERRORS):
            certificate = x509.load_pem_x509_certificate(block)
            certificate.subject.rfc4514_string()  # Names are parsed only when they are first used.
            found.append(certificate)
    return found


def authorities_of(context: ssl.SSLContext) -> list[x509.Certificate]:
    """The CAs that a context trusts. A bundle may have old ones that `cryptography` cannot parse."""
    blocks = [ssl.DER_cert_to_PEM_cert(each) for each in context.get_ca_certs(binary_form=True)]
    return certificates_in("".join(blocks).encode())


def chain_of(tls: Tls, context: ssl.SSLContext) -> list[x509.Certificate]:
    """Our own certificate and its CAs. `context` has loaded the CA file. Raises BadCertificate."""
    try:
        pem = tls.cert.read_bytes()
        own = x509.load_pem_x509_certificate(pem)
        summarize(own)  # Extensions are parsed only when they are first used.
    except (OSError, *_PARSE_ERRORS) as error:
        raise BadCertificate(f"certificate {tls.cert}: {error}") from None
    return build_chain(own, certificates_in(pem), authorities_of(context))


def is_authority(certificate: x509.Certificate) -> bool:
    """Whether the certificate is a CA's. A root of X.509 version 1 has no extensions, and counts as one."""
    try:
        constraints = certificate.extensions.get_extension_for_class(x509.BasicConstraints)
        return constraints.value.ca
    except x509.ExtensionNotFound:
        return certificate.version is x509.Version.v1 and certificate.issuer == certificate.subject
    except _PARSE_ERRORS:
        return False


def is_issued_by(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
        return False
    return True


def build_chain(
    certificate: x509.Certificate,
    intermediates: Collection[x509.Certificate],
    trusted: Collection[x509.Certificate],
) -> list[x509.Certificate]:
    """The certificate and its CAs, up to a root or as far as the issuers are known.

    Like OpenSSL, this prefers a `trusted` issuer to one of the `intermediates`, and uses none of those above a
    trusted one. If a CA has several certificates, the one that expires last counts, because OpenSSL turns to it
    once the others have expired.
    """
    chain = [certificate]
    while len(chain) < MAX_CHAIN_LENGTH:
        last = chain[-1]
        if is_issued_by(last, last):
            break  # A root has signed itself.
        issuers = [each for each in trusted if is_issued_by(last, each)]
        if not issuers and last not in trusted:
            issuers = [each for each in intermediates if is_issued_by(last, each)]
        if not issuers:
            break
        chain.append(max(issuers, key=expiry_of))
    return chain


def fingerprint(authority: x509.Certificate) -> str:
    """Identify a CA by its name and key, which stay the same when its certificate is renewed."""
    try:
        key = authority.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    except ValueError, UnsupportedAlgorithm:
        key = authority.tbs_certificate_bytes  # These bytes include the key that cannot be parsed.
    return blake2b(authority.subject.public_bytes() + key, digest_size=FINGERPRINT_BYTES).hexdigest()


def names_by_fingerprint(authorities: Iterable[x509.Certificate]) -> dict[str, str]:
    return {fingerprint(each): each.subject.rfc4514_string() for each in authorities}


def expiry_of(certificate: x509.Certificate) -> datetime:
    return certificate.not_valid_after_utc
