"""Stands in for cert-manager: it issues the cluster's Certificates once, when a test calls it.

It knows only the fields that our manifests use, and fails on any other. As cert-manager does, it leaves the
subject empty without a common name, writes the key in its traditional format, and puts the root into ca.crt.
"""

import datetime
import json

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.wire.own_ca import CLIENT, KEY_USAGES, SERVER, Signed

FIELDS = {"secretName", "issuerRef", "commonName", "dnsNames", "uris", "usages", "privateKey"}
EXTENDED_USAGES = {"server auth": SERVER, "client auth": CLIENT}
# This lets the API server store Certificates, without checking them.
DEFINITION = {
    "apiVersion": "apiextensions.k8s.io/v1",
    "kind": "CustomResourceDefinition",
    "metadata": {"name": "certificates.cert-manager.io"},
    "spec": {
        "group": "cert-manager.io",
        "scope": "Namespaced",
        "names": {"kind": "Certificate", "plural": "certificates"},
        "versions": [
            {
                "name": "v1",
                "served": True,
                "storage": True,
                "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}},
            }
        ],
    },
}


def install(reader):
    reader.type(f"echo '{json.dumps(DEFINITION)}' | kubectl create -f -")
    reader.type("kubectl wait --for condition=Established crd/certificates.cert-manager.io")


def issue_all(reader, issuer, root):
    """Create or replace the Secret of each Certificate."""
    for certificate in reader.get("certificates").values():
        secret = {
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": certificate["spec"]["secretName"]},
            "type": "kubernetes.io/tls",
            "stringData": issued_files(certificate["spec"], issuer, root),
        }
        reader.type(f"echo '{json.dumps(secret)}' | kubectl apply -f -")


def issued_files(spec, issuer, root):
    """The texts in the Secret of a Certificate, by their file names. `root` has signed the CA `issuer`."""
    assert spec.keys() <= FIELDS, spec
    assert spec["privateKey"] == {"algorithm": "ECDSA", "size": 256, "rotationPolicy": "Always"}
    key = ec.generate_private_key(ec.SECP256R1())
    chain = _sign(spec, key, issuer).pem + issuer.pem
    traditional = serialization.PrivateFormat.TraditionalOpenSSL
    key_pem = key.private_bytes(serialization.Encoding.PEM, traditional, serialization.NoEncryption())
    return {"tls.crt": chain.decode(), "tls.key": key_pem.decode(), "ca.crt": root.pem.decode()}


def _sign(spec, key, issuer):
    user = spec.get("commonName")
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, user)] if user else [])
    now = datetime.datetime.now(datetime.UTC)
    dates = now, now + datetime.timedelta(days=90)
    serial = x509.random_serial_number()
    builder = x509.CertificateBuilder(issuer.certificate.subject, subject, key.public_key(), serial, *dates)

    key_usages = {each.replace(" ", "_") for each in spec["usages"] if each not in EXTENDED_USAGES}
    assert key_usages <= set(KEY_USAGES), spec
    builder = builder.add_extension(x509.KeyUsage(**{each: each in key_usages for each in KEY_USAGES}), True)
    extended = [EXTENDED_USAGES[each] for each in spec["usages"] if each in EXTENDED_USAGES]
    builder = builder.add_extension(x509.ExtendedKeyUsage(extended), critical=False)
    names = [
        *map(x509.DNSName, spec.get("dnsNames", ())),
        *map(x509.UniformResourceIdentifier, spec.get("uris", ())),
    ]
    if names:
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=not user)
    return Signed(builder.sign(issuer.key, hashes.SHA256()), key)
