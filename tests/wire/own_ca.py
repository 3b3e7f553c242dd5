"""Certificates of any shape, as a CA other than `shardkv certs` may issue them."""

import datetime
import ipaddress
from dataclasses import dataclass
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from shardkv.wire.security.tls import Tls

SERVER, CLIENT = ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH
KEY_USAGES = (
    *("digital_signature", "content_commitment", "key_encipherment", "data_encipherment", "key_agreement"),
    *("key_cert_sign", "crl_sign", "encipher_only", "decipher_only"),
)


@dataclass(frozen=True)
class Signed:
    certificate: x509.Certificate
    key: Any

    @property
    def pem(self):
        return self.certificate.public_bytes(serialization.Encoding.PEM)


def sign(name, issuer, extensions, begins=-1, days=90, key=None):
    """`begins` and `days` are the certificate's dates in days from now. Without an issuer, it signs itself."""
    key, now = key or ec.generate_private_key(ec.SECP256R1()), datetime.datetime.now(datetime.UTC)
    subject = x509.Name(
        [x509.NameAttribute(NameOID.COMMON_NAME if name else NameOID.LOCALITY_NAME, name or "x")]
    )
    dates = [now + datetime.timedelta(days=each) for each in (begins, days)]
    issuer_name, issuer_key = (issuer.certificate.subject, issuer.key) if issuer else (subject, key)
    builder = x509.CertificateBuilder(
        issuer_name, subject, key.public_key(), x509.random_serial_number(), *dates
    )
    for extension in extensions:
        builder = builder.add_extension(extension, critical=False)
    return Signed(builder.sign(issuer_key, hashes.SHA256()), key)


def new_ca(name, issuer=None, days=3650, usages=None, **options):
    extensions = [x509.BasicConstraints(ca=True, path_length=None)]
    extensions += [x509.ExtendedKeyUsage(usages)] if usages else []
    return sign(name, issuer, extensions, days=days, **options)


def new_leaf(issuer, name="node", hosts=("127.0.0.1",), uri="shardkv://c", usages=(SERVER, CLIENT), **options):
    names = [x509.IPAddress(ipaddress.ip_address(h)) if h[0].isdigit() else x509.DNSName(h) for h in hosts]
    names += [x509.UniformResourceIdentifier(uri)] if uri else []
    extensions = [x509.SubjectAlternativeName(names)] if names else []
    extensions += [x509.ExtendedKeyUsage(usages)] if usages else []
    if key_usage := options.pop("key_usage", None):
        extensions.append(x509.KeyUsage(**{each: each == key_usage for each in KEY_USAGES}))
    return sign(name, issuer, extensions, **options)


def new_user(issuer, name, usages=(CLIENT,), **options):
    return new_leaf(issuer, name, hosts=(), uri=None, usages=usages, **options)


def revocation_list(issuer, *revoked, begins=-9, days=7):
    now = datetime.datetime.now(datetime.UTC)
    dates = [now + datetime.timedelta(days=each) for each in (begins, days)]
    entries = [x509.RevokedCertificateBuilder(each.certificate.serial_number, now).build() for each in revoked]
    builder = x509.CertificateRevocationListBuilder(issuer.certificate.subject, *dates, [], entries)
    return builder.sign(issuer.key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def write_files(directory, chain, trusted, crl=None):
    """Replace the files in a directory. `chain` begins with the holder's own certificate."""
    directory.mkdir(parents=True, exist_ok=True)
    key_format = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    contents = {
        "node.pem": b"".join(each.pem for each in chain),
        "node.key": chain[0].key.private_bytes(*key_format),
        "ca.pem": b"".join(each.pem for each in trusted),
    }
    contents |= {"crl.pem": crl} if crl else {}
    for name, content in contents.items():
        (directory / f"{name}.new").write_bytes(content)
    for name in contents:
        (directory / f"{name}.new").replace(directory / name)
    return Tls(*(directory / name for name in contents))
