"""Creates certificates and revocation lists for tests."""

import datetime
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from bench.live import SHARDKV
from shardkv.client import Tls
from shardkv.wire.security.auth import NodeName
from shardkv_ops.process.certificates import Authority


def certify(directory: Path, name: str, *hosts: str, options: Sequence[str] = ()) -> Tls:
    arguments = [*options, *(part for host in hosts for part in ("--host", host))]
    subprocess.run(
        [*SHARDKV, "certs", str(directory), "--name", name, *arguments], check=True, capture_output=True
    )
    return Tls(directory / f"{name}.pem", directory / f"{name}.key", directory / "ca.pem")


def flags(tls: Tls) -> list[str]:
    return ["--tls-cert", str(tls.cert), "--tls-key", str(tls.key), "--tls-ca", str(tls.ca)]


def authority(directory: Path) -> tuple[x509.Certificate, Any]:
    certificate = x509.load_pem_x509_certificate((directory / "ca.pem").read_bytes())
    return certificate, serialization.load_pem_private_key((directory / "ca.key").read_bytes(), None)


def write_revocations(path: Path, directory: Path, *serials: int, days: float = 7) -> None:
    """Replace the file by rename, as tools do that renew files."""
    ca, key = authority(directory)
    now = datetime.datetime.now(datetime.UTC)
    builder = x509.CertificateRevocationListBuilder().issuer_name(ca.subject)
    builder = builder.last_update(now - datetime.timedelta(days=9))
    builder = builder.next_update(now + datetime.timedelta(days=days))
    for serial in serials:
        revoked = x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(now).build()
        builder = builder.add_revoked_certificate(revoked)
    fresh = path.with_suffix(".new")
    fresh.write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))
    fresh.rename(path)


def serial_of(certificate: Path) -> int:
    return x509.load_pem_x509_certificate(certificate.read_bytes()).serial_number


def certified(authority: Authority, name: NodeName | str) -> Tls:
    if isinstance(name, str):
        path = authority.directory / name
        authority.ensure()
        authority.for_user(name, path)
    else:
        path = authority.directory / f"{name.cluster}-{name.group}-{name.replica}"
        authority.ensure()
        authority.for_process(name, ["127.0.0.1"], path)
    return Tls(Path(f"{path}.pem"), Path(f"{path}.key"), authority.certificate)


def signed_again(tls: Tls, days: float) -> bytes:
    """The same certificate, with the same key and CA, but another serial number and end."""
    ca, key = authority(tls.ca.parent)
    old = x509.load_pem_x509_certificate(tls.cert.read_bytes())
    now = datetime.datetime.now(datetime.UTC)
    builder = (
        x509.CertificateBuilder()
        .subject_name(old.subject)
        .issuer_name(ca.subject)
        .public_key(old.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(days=300))
        .not_valid_after(now + datetime.timedelta(days=days))
    )
    for extension in old.extensions:
        builder = builder.add_extension(extension.value, extension.critical)
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def expire(file, pki):
    """Sign a certificate again, so that it has expired yesterday."""
    key = serialization.load_pem_private_key((pki / "ca.key").read_bytes(), None)
    old, now = x509.load_pem_x509_certificate(file.read_bytes()), datetime.datetime.now(datetime.UTC)
    dates = now - datetime.timedelta(days=2), now - datetime.timedelta(days=1)
    new = x509.CertificateBuilder(old.issuer, old.subject, old.public_key(), 1, *dates, list(old.extensions))
    file.write_bytes(new.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))
