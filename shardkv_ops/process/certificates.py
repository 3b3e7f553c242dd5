"""A minimal X.509 certificate authority (CA), which certifies processes and users.

A process's certificate has a URI that names the process (`wire/security/auth.py`), and is valid for both
servers and clients. A user's certificate has the user's name, and is only valid for clients (clientAuth).

The CA keeps a copy of each certificate, without its key, so that it can be revoked after a renewal.
"""

import datetime
import ipaddress
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.wire.security.auth import BACKDATING_SECONDS, VALIDITY_DAYS, NodeName, certificate_id, common_name
from shardkv.wire.security.certificate_checks import hosts_of
from shardkv.wire.security.renewal_advice import AUTHORITY_DAYS as AUTHORITY_DAYS
from shardkv.wire.security.tls import BadCertificate, summarize
from shardkv.wire.util.files import replace_file
from shardkv_ops.process.revocation_records import RECORDS, read_revocations, with_revocations

CLOCK_MARGIN = datetime.timedelta(seconds=BACKDATING_SECONDS)
AUTHORITY_NAME = "shardkv CA"
# This subject has no common name, because servers of every release would take that for a user's name.
_REDIS_PROXY = x509.Name([x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, "Redis proxy")])


@dataclass(frozen=True)
class Authority:
    """A CA, stored in a directory together with its unencrypted key. It is created when it is first needed."""

    directory: Path

    @property
    def certificate(self) -> Path:
        return self.directory / "ca.pem"

    @property
    def _key(self) -> Path:
        return self.directory / "ca.key"

    def ensure(self, days: int = AUTHORITY_DAYS) -> Any:
        """Return the CA's key. If there is none, create a CA that lasts for `days`. Raises BadCertificate."""
        if self.certificate.exists():
            return serialization.load_pem_private_key(self._key.read_bytes(), None)
        if self._key.exists():
            raise BadCertificate(
                f"{self._key} exists without {self.certificate}, and a new CA would overwrite it: copy the "
                "CA's ca.pem back from any node or client, or choose another directory"
            )
        self.directory.mkdir(parents=True, exist_ok=True)
        key = ec.generate_private_key(ec.SECP256R1())
        constraints = x509.BasicConstraints(ca=True, path_length=0)
        # OpenSSL finds a revocation list by its issuer's name, so no two CAs may have the same name.
        key_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key()).digest
        name = _name(f"{AUTHORITY_NAME} {key_id[:8].hex()}")
        builder = _builder(name, key, name, key, days).add_extension(constraints, critical=True)
        builder = builder.add_extension(_ca_key_usage(), critical=True)
        signed = builder.sign(key, hashes.SHA256())
        _write_key(self._key, key)
        replace_file(self.certificate, signed.public_bytes(serialization.Encoding.PEM), 0o644)
        return key

    def renew_if_expired(self, days: int = AUTHORITY_DAYS, within_days: int = 0) -> bool:
        """Sign the CA again for `days` if it has expired, or will `within_days`. Returns whether it did so.

        The CA keeps its name and key, so the certificates that it has signed work with the new ca.pem. Raises
        BadCertificate.
        """
        key = self.ensure()
        name = self._name_of(key)
        now = datetime.datetime.now(datetime.UTC)
        # The file may also have other CAs, while the cluster changes from one to another.
        certificates = x509.load_pem_x509_certificates(self.certificate.read_bytes())
        own = [each for each in certificates if each.public_key() == key.public_key()]
        others = [each for each in certificates if each not in own]
        expires = max(each.not_valid_after_utc for each in own)
        if expires > now + datetime.timedelta(days=within_days):
            return False
        is_self_signed = own[0].issuer == name
        if not is_self_signed:
            if expires > now:
                return False
            raise BadCertificate(f"the CA in {self.certificate} has expired: let its issuer renew it")
        builder = x509.CertificateBuilder(
            issuer_name=name,
            subject_name=name,
            public_key=key.public_key(),
            serial_number=x509.random_serial_number(),
            not_valid_before=now - CLOCK_MARGIN,
            not_valid_after=now + datetime.timedelta(days=days),
            extensions=list(own[0].extensions),
        )
        kept = [builder.sign(key, hashes.SHA256()), *others]
        pem = b"".join(each.public_bytes(serialization.Encoding.PEM) for each in kept)
        replace_file(self.certificate, pem, 0o644)
        return True

    def for_process(self, name: NodeName, hosts: Sequence[str], to: Path) -> None:
        """Create TO.pem and TO.key for the processes that `name` covers, which others reach at `hosts`."""
        names: list[Any] = [_host(host) for host in hosts]
        names.append(x509.UniformResourceIdentifier(name.uri))
        usages = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        self._sign(to, "node", usages, names, read_revocations(self.directory))

    def for_node(self, cluster: str, hosts: Sequence[str]) -> Path:
        """Create a folder with all TLS files of a node, which is named after its first host, and return it."""
        folder = self.directory / hosts[0]
        folder.mkdir(exist_ok=True)
        self.for_process(NodeName(cluster), hosts, folder / "node")
        replace_file(folder / self.certificate.name, self.certificate.read_bytes(), 0o644)
        return folder

    def for_user(self, user: str, to: Path) -> None:
        """Create TO.pem and TO.key for a user."""
        self._sign(to, user, [ExtendedKeyUsageOID.CLIENT_AUTH], [])

    def for_redis_proxy(self, hosts: Sequence[str], to: Path) -> None:
        """Create TO.pem and TO.key for a Redis proxy. They name neither a process nor a user."""
        usages = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        self._sign(to, None, usages, [_host(host) for host in hosts])

    def _name_of(self, key: Any) -> x509.Name:
        """The subject of the CA with this key. While a CA is being changed, ca.pem may hold both."""
        for certificate in x509.load_pem_x509_certificates(self.certificate.read_bytes()):
            if certificate.public_key() == key.public_key():
                return certificate.subject
        raise BadCertificate(f"{self._key} is not the key of any certificate in {self.certificate}")

    def _sign(
        self,
        to: Path,
        subject: str | None,
        usages: Sequence[Any],
        names: Sequence[Any],
        revoked: Sequence[pb.Revocation] = (),
    ) -> None:
        authority = self.ensure()
        key = ec.generate_private_key(ec.SECP256R1())
        name = _REDIS_PROXY if subject is None else _name(subject)
        builder = _builder(name, key, self._name_of(authority), authority, VALIDITY_DAYS)
        builder = builder.add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        if names:
            builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        signed = builder.sign(authority, hashes.SHA256())
        file = to.with_name(to.name + ".pem")
        with suppress(FileNotFoundError, ValueError):  # An older release has not recorded its certificate.
            self._record(x509.load_pem_x509_certificate(file.read_bytes()))
        self._record(signed)  # This comes first, so that a crash leaves no certificate without a record.
        _write_key(to.with_name(to.name + ".key"), key)
        replace_file(file, with_revocations(signed.public_bytes(serialization.Encoding.PEM), revoked), 0o644)

    def _record(self, certificate: x509.Certificate) -> None:
        record = self.directory / RECORDS / f"{certificate.serial_number:X}.pem"
        record.parent.mkdir(exist_ok=True)
        if not record.exists():
            replace_file(record, certificate.public_bytes(serialization.Encoding.PEM), 0o644)


def revocation_of(certificate: x509.Certificate) -> pb.Revocation:
    """The entry that would revoke this certificate."""
    hosts, shown = hosts_of(certificate), summarize(certificate)
    return pb.Revocation(
        id=certificate_id(shown),
        serial=shown["serialNumber"],
        issuer=certificate.issuer.rfc4514_string(),
        user=common_name(shown),
        host=hosts[0] if hosts else "",  # The other hosts are names that all nodes share.
    )


def _name(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _builder(subject: x509.Name, key: Any, issuer_name: x509.Name, authority: Any, days: int) -> Any:
    """Start a certificate with the subject and authority key identifiers, which Python requires."""
    now = datetime.datetime.now(datetime.UTC)
    issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.public_key())
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer_name)
        .public_key(key.public_key())
        .serial_number(_serial_number(now))
        .not_valid_before(now - CLOCK_MARGIN)
        .not_valid_after(now + datetime.timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(issuer, critical=False)
    )


def _serial_number(now: datetime.datetime) -> int:
    """A random number that ends in the milliseconds of `now`, from which `issued_ms` gets them."""
    return x509.random_serial_number() // 1000 * 1000 + now.microsecond // 1000


def _ca_key_usage() -> Any:
    return x509.KeyUsage(
        key_cert_sign=True,
        crl_sign=True,
        digital_signature=False,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _host(host: str) -> Any:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _write_key(path: Path, key: Any) -> None:
    plain = serialization.NoEncryption()
    pem = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, plain)
    replace_file(path, pem)
