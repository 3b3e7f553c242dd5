"""Checks that peers would accept a certificate, by TLS handshakes in memory.

OpenSSL judges the chain, the dates, the usages, the host names and the revocation list, exactly as it does on a
real connection. This file explains its verdict, and adds the checks that come after a handshake, and those of
gRPC's TLS library. `client_defect` needs only the standard library, so clients can use it.

    client_defect   Would a server accept this client's files?
    server_defect   Would peers accept this process's files? It is both a server and a client to them.
    switch_defect   May a running process replace its files? `TlsFiles` in `tls.py` asks this when they change.

The *files* are a certificate, its key, the trusted CAs and an optional revocation list (`Tls` in
`tls_contexts.py`). A user's certificate has the user as its common name. A process's certificate has a URI
among its subject alternative names (`NodeName` in `auth.py`):

    shardkv://CLUSTER                    Any process. A node needs this.
    shardkv://CLUSTER/group/1            Any replica of Raft group 1.
    shardkv://CLUSTER/group/1/replica/2  Only that replica.

A *Redis proxy* is a server to Redis clients, but only a client to the cluster.
"""

import ssl
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING, Any

from shardkv.wire.security.auth import (
    Member,
    NodeName,
    certificate_id,
    common_name,
    is_valid_for,
    node_names_in,
)
from shardkv.wire.security.tls_contexts import Tls, summarize

if TYPE_CHECKING:
    from cryptography.x509 import Certificate


class DefectKind(Enum):
    """The kinds of `Defect`. Programs decide by these, and people read the text."""

    UNTRUSTED = auto()  # The CA file or the revocation list does not cover the certificate's issuer.
    EXPIRED = auto()
    NOT_YET_VALID = auto()
    USAGE = auto()
    HOST = auto()
    IDENTITY = auto()  # The certificate names another process, or a user.
    REVOKED = auto()
    REVOCATION_LIST = auto()  # The list has expired, or is not valid yet.
    GRPC = auto()  # Only gRPC clients reject the certificate.
    OTHER = auto()


@dataclass(frozen=True, slots=True)
class Defect:
    """The reason why peers would reject a certificate. The text names the file, and says what to do."""

    kind: DefectKind
    text: str

    def __str__(self) -> str:
        return self.text


# OpenSSL's verification errors (X509_V_ERR_* in x509_vfy.h), which `ssl` does not export.
_KINDS = {
    2: DefectKind.UNTRUSTED,  # UNABLE_TO_GET_ISSUER_CERT
    3: DefectKind.UNTRUSTED,  # UNABLE_TO_GET_CRL
    7: DefectKind.UNTRUSTED,  # CERT_SIGNATURE_FAILURE
    9: DefectKind.NOT_YET_VALID,  # CERT_NOT_YET_VALID
    10: DefectKind.EXPIRED,  # CERT_HAS_EXPIRED
    11: DefectKind.REVOCATION_LIST,  # CRL_NOT_YET_VALID
    12: DefectKind.REVOCATION_LIST,  # CRL_HAS_EXPIRED
    18: DefectKind.UNTRUSTED,  # DEPTH_ZERO_SELF_SIGNED_CERT
    19: DefectKind.UNTRUSTED,  # SELF_SIGNED_CERT_IN_CHAIN
    20: DefectKind.UNTRUSTED,  # UNABLE_TO_GET_ISSUER_CERT_LOCALLY
    21: DefectKind.UNTRUSTED,  # UNABLE_TO_VERIFY_LEAF_SIGNATURE
    23: DefectKind.REVOKED,  # CERT_REVOKED
    26: DefectKind.USAGE,  # INVALID_PURPOSE
    62: DefectKind.HOST,  # HOSTNAME_MISMATCH
    64: DefectKind.HOST,  # IP_ADDRESS_MISMATCH
}
_NO_REVOCATION_LIST = 3  # UNABLE_TO_GET_CRL
# With these defects, a process still serves some of its callers.
_PARTLY_USABLE = (DefectKind.USAGE, DefectKind.GRPC)
_RSA_PSS = "1.2.840.113549.1.1.10"  # The object identifier of a key that is limited to RSASSA-PSS.
_GRPC_CURVES = ("secp256r1", "secp384r1")
# This is how an operator overrules a `continuity_defect`.
_RESTART = "stop the process, and start it with these files"

# Takes a certificate as `summarize` returns it. Returns why it is not the holder's, or "".
IdentityCheck = Callable[[Mapping[str, Any]], str]


@dataclass(frozen=True, slots=True)
class Holder:
    """What a server's certificate must say about the process that presents it."""

    hosts: tuple[str, ...] = ()  # The names or addresses that peers dial.
    identity_problem: IdentityCheck = lambda certificate: ""
    # Whether other processes of the cluster and gRPC clients connect to it. That is false for a Redis proxy.
    is_member: bool = True

    @classmethod
    def replica(cls, member: Member, host: str) -> Holder:
        def identity_problem(certificate: Mapping[str, Any]) -> str:
            if is_valid_for(certificate, member):
                return ""
            uri = NodeName(member.cluster, member.group, member.replica).uri
            return f"is not for {member}: it needs the URI {uri} or {NodeName(member.cluster).uri}"

        return cls((host,), identity_problem)

    @classmethod
    def node(cls, cluster: str, host: str) -> Holder:
        def identity_problem(certificate: Mapping[str, Any]) -> str:
            if NodeName(cluster) in node_names_in(certificate):
                return ""
            return f"is not for a node of cluster {cluster!r}: it needs the URI {NodeName(cluster).uri}"

        return cls((host,), identity_problem)

    @classmethod
    def redis_proxy(cls) -> Holder:
        def identity_problem(certificate: Mapping[str, Any]) -> str:
            user = common_name(certificate)
            if not user:
                return ""
            return (
                f"is a certificate of the user {user!r}, whose permissions every client would have: "
                "give one that has no permissions, from `shardkv certs DIR --redis` or `--http`"
            )

        return cls((), identity_problem, is_member=False)


@dataclass(frozen=True, slots=True)
class Presented:
    """One version of a server's files, as its peers see it."""

    tls: Tls
    server: ssl.SSLContext  # The process accepts connections with this context, and dials with `client`.
    client: ssl.SSLContext
    certificate: Certificate


def client_defect(tls: Tls) -> Defect | None:
    """Why a server would reject this client, or None. Raises BadCertificate if the files cannot be loaded.

    UNTRUSTED is only a suspicion: a client's CA file need not contain its own issuer, if the servers have
    another one. So that kind is returned only if nothing else is wrong.
    """
    client = tls.client()
    defect = loaded_client_defect(tls, client)
    if defect is None or defect.kind is not DefectKind.UNTRUSTED:
        return defect
    # A server that trusts the certificate itself still checks its dates and usages.
    trusting = Tls(tls.cert, tls.key, ca=tls.cert).server()
    trusting.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return _client_auth_defect(tls, client, trusting) or defect


def loaded_client_defect(tls: Tls, client: ssl.SSLContext) -> Defect | None:
    """Why a server with the same CAs and revocation list would reject this context, or None.

    This reads no file, so it also works after the files `tls` have been replaced.
    """
    # The client's context plays the server too, because it holds the CAs and the revocation list. Only those
    # and its certificate are used: `_borrowing_end` supplies the settings of a server.
    return _client_auth_defect(tls, client, server=client)


def _client_auth_defect(tls: Tls, client: ssl.SSLContext, server: ssl.SSLContext) -> Defect | None:
    """Like `_handshake_defect`, but only the client's certificate is verified."""
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    # The server presents the client's certificate too, which need not be valid for a server.
    client_end = _borrowing_end(client, to_client, to_server, ssl.CERT_NONE, is_server=False)
    server_end = _borrowing_end(server, to_server, to_client, ssl.CERT_REQUIRED, is_server=True)
    return _shake_hands(tls, client_end, server_end)


def server_defect(files: Presented, holder: Holder, revoked: Collection[bytes] = ()) -> Defect | None:
    """Why a peer with the same CA file would reject this process as a server or as a client, or None.

    `revoked` has the ids of the certificates that the cluster has revoked.
    """
    path = files.tls.cert
    summary = summarize(files.certificate)
    problem = holder.identity_problem(summary)
    if problem:
        return Defect(DefectKind.IDENTITY, f"{path} {problem}")
    if certificate_id(summary) in revoked:
        return Defect(DefectKind.REVOKED, f"certificate {path}: the cluster has revoked it: get a new one")
    # If the hosts that peers dial are unknown, one handshake checks everything but the name.
    for host in holder.hosts or (None,):
        defect = _handshake_defect(files.tls, files.client, files.server, host)
        if defect is not None:
            return defect
    if not holder.hosts and not hosts_of(files.certificate):
        return Defect(DefectKind.HOST, f"certificate {path} names no host: add the one that clients dial")
    if holder.is_member:
        problem = _grpc_problem(files.certificate)
        if problem:
            return Defect(DefectKind.GRPC, f"certificate {path}: gRPC clients reject it, because {problem}")
    return None


def switch_defect(
    old: Presented,
    new: Presented,
    holder: Holder,
    revoked: Collection[bytes] = (),
    dialled: Iterable[str] = (),
) -> Defect | None:
    """Why a running process must keep its `old` files, or None if it may switch to the `new` ones.

    `dialled` are the hosts under which clients have reached the process.
    """
    new_defect = server_defect(new, holder, revoked)
    if new_defect is not None:
        # If the old files have the same defect, keeping them would only delay a new CA or revocation list.
        is_no_worse = new_defect == server_defect(old, holder, revoked)
        # A new revocation list applies even if it revokes the certificate in use, which may have been stolen.
        revokes_own = new_defect.kind is DefectKind.REVOKED and new.certificate == old.certificate
        if not (is_no_worse or revokes_own):
            return new_defect
    return continuity_defect(old, new, holder, revoked, dialled)


def continuity_defect(
    old: Presented, new: Presented, holder: Holder, revoked: Collection[bytes], dialled: Iterable[str]
) -> Defect | None:
    """Why those who accept the `old` files would reject the `new` ones, although these are valid. None if not.

    A process cannot be sure of that, so the operator can overrule it with a restart.
    """
    old_defect = server_defect(old, holder, revoked)
    if old_defect is not None and old_defect.kind not in _PARTLY_USABLE:
        return None  # Nobody accepts the old files, so there is nothing to lose.
    defect = _lost_dialled_host(old, new, dialled)
    if defect is not None:
        return defect
    if not holder.is_member:
        # The issuer is not checked for a Redis proxy. Its own old CA file may differ from that of the servers,
        # so it does not show whether they trust the new issuer.
        return _lost_all_hosts(old, new)
    if _is_for_all_processes(old) and not _is_for_all_processes(new):
        # A process needs such a certificate to forward the gRPC calls of a user who has no token
        # (`may_assert_users` in `auth.py`). It checks that only when it starts.
        text = f"certificate {new.tls.cert} is no longer valid for every process of the cluster: {_RESTART}"
        return Defect(DefectKind.IDENTITY, text)
    return _issuer_unknown_to_peers(old, new)


def _lost_dialled_host(old: Presented, new: Presented, dialled: Iterable[str]) -> Defect | None:
    """The defect of a renewal that drops a host under which clients have reached the process."""
    for host in sorted(dialled):
        if not _is_valid_for_host(new, host) and _is_valid_for_host(old, host):
            text = (
                f"certificate {new.tls.cert} lacks the host {host}, which clients use: add it "
                f"(`shardkv certs --host`). If they no longer do, {_RESTART}"
            )
            return Defect(DefectKind.HOST, text)
    return None


def _lost_all_hosts(old: Presented, new: Presented) -> Defect | None:
    """The defect of a renewal that keeps none of the hosts. Redis clients do not say which one they dial."""
    old_hosts = hosts_of(old.certificate)
    if not old_hosts:
        return None
    new_hosts = hosts_of(new.certificate)
    for host in old_hosts:
        if host in new_hosts or _is_valid_for_host(new, host):
            return None
    text = f"certificate {new.tls.cert} has none of the hosts {', '.join(old_hosts)}: add one, or {_RESTART}"
    return Defect(DefectKind.HOST, text)


def _issuer_unknown_to_peers(old: Presented, new: Presented) -> Defect | None:
    """The defect of a renewal by a CA that the other processes may not trust yet."""
    # We cannot see the peers' CA files, so assume that they equal our old one.
    defect = _handshake_defect(new.tls, old.client, new.server)
    if defect is None or defect.kind is not DefectKind.UNTRUSTED:
        return None
    lists = " and its list to their --tls-crl" if new.tls.crl is not None else ""
    text = (
        f"certificate {new.tls.cert} is from a CA that this process has not trusted so far, so its peers may "
        "not either: keep the old certificate until you have added the new CA to the CA file of all "
        f"processes{lists}. If they trust it already, {_RESTART}"
    )
    return Defect(DefectKind.UNTRUSTED, text)


def _is_for_all_processes(files: Presented) -> bool:
    """Whether the certificate has a URI without a group: `shardkv://CLUSTER`."""
    names = node_names_in(summarize(files.certificate))
    return any(name.group is None for name in names)


def _is_valid_for_host(files: Presented, host: str) -> bool:
    defect = _handshake_defect(files.tls, files.client, files.server, host)
    return defect is None or defect.kind is not DefectKind.HOST


def _handshake_defect(
    tls: Tls, client: ssl.SSLContext, server: ssl.SSLContext, host: str | None = None
) -> Defect | None:
    """Do a handshake in memory, and describe its failure as a defect of the files `tls`.

    Without a `host`, the client checks everything but the server's name.
    """
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    if host is None:
        # Recent Python versions demand a host name from a context that checks names.
        client_end = _borrowing_end(client, to_client, to_server, ssl.CERT_REQUIRED, is_server=False)
    else:
        try:
            client_end = client.wrap_bio(to_client, to_server, server_hostname=host)
        except ValueError, ssl.SSLError:
            text = f"no certificate can be valid for the host {host!r}: use another name"
            return Defect(DefectKind.HOST, text)
    server_end = server.wrap_bio(to_server, to_client, server_side=True)
    return _shake_hands(tls, client_end, server_end, host)


def _borrowing_end(
    context: ssl.SSLContext,
    incoming: ssl.MemoryBIO,
    outgoing: ssl.MemoryBIO,
    verify_mode: ssl.VerifyMode,
    *,
    is_server: bool,
) -> ssl.SSLObject:
    """One end of a connection that has the certificate and the CAs of `context`, but checks no host name.

    `context` must not be changed, because real connections use it. So the connection takes its settings from an
    empty context, and then switches to `context` as a server does for SNI (Server Name Indication).
    The switch replaces the certificate and the CAs, and keeps those settings.
    """
    settings = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    settings.check_hostname = False
    settings.verify_mode = verify_mode
    settings.verify_flags = context.verify_flags
    settings.minimum_version = context.minimum_version
    end = settings.wrap_bio(incoming, outgoing, server_side=is_server)
    end.context = context
    return end


def _shake_hands(
    tls: Tls, client_end: ssl.SSLObject, server_end: ssl.SSLObject, host: str | None = None
) -> Defect | None:
    """Let the two ends take turns. Each raises SSLWantReadError when it needs the other's next message."""
    # TLS 1.3 has three flights, or five if the server asks for another key share.
    for end in (client_end, server_end) * 3:
        try:
            with suppress(ssl.SSLWantReadError):
                # The contexts from `tls.py` make a subclass of `SSLObject`, whose `do_handshake` also checks
                # for revoked peers. That is meant for real connections, so call the base class's method.
                ssl.SSLObject.do_handshake(end)
        except ssl.SSLCertVerificationError as error:
            usage = "serverAuth" if end is client_end else "clientAuth"
            return _explain(error, tls, usage, host)
        except ssl.SSLError as error:
            reason = (error.reason or str(error)).replace("_", " ").lower()
            text = f"certificate {tls.cert}: a TLS 1.3 handshake with it fails ({reason}): get another one"
            return Defect(DefectKind.OTHER, text)
    return None


def _explain(error: ssl.SSLCertVerificationError, tls: Tls, usage: str, host: str | None) -> Defect:
    """Describe a failed verification. `usage` is the extended key usage that the verifying end has required."""
    kind = _KINDS.get(error.verify_code, DefectKind.OTHER)
    cause = error.verify_message
    if error.verify_code == _NO_REVOCATION_LIST:
        return Defect(kind, f"revocation list {tls.crl}: the CA that signed {tls.cert} has not signed it")
    if kind is DefectKind.REVOCATION_LIST:
        return Defect(kind, f"revocation list {tls.crl}: it is not valid now ({cause}): renew it")
    reasons = {
        DefectKind.UNTRUSTED: (
            f"no CA in {tls.ca} has signed it ({cause}): put one of its CAs there, and nothing but CAs. Then "
            "append any intermediate CAs below that one to the certificate"
        ),
        DefectKind.EXPIRED: "it or one of its CAs has expired by this machine's clock: renew it",
        DefectKind.NOT_YET_VALID: "it or one of its CAs is not valid yet by this machine's clock: wait",
        DefectKind.USAGE: (
            f"it or one of its CAs does not allow {usage}: get one with that extended key usage, and with the "
            "key usage digitalSignature"
        ),
        DefectKind.HOST: f"it is not valid for the host {host}: get one with that subject alternative name",
        DefectKind.REVOKED: f"{tls.crl} lists it as revoked: get a new one",
    }
    reason = reasons.get(kind, f"peers reject it ({cause}): get another one")
    return Defect(kind, f"certificate {tls.cert}: {reason}")


def hosts_of(certificate: Certificate) -> list[str]:
    """The host names and IP addresses among a certificate's subject alternative names, in their order."""
    from cryptography import x509

    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return []
    return [str(name.value) for name in names if isinstance(name, x509.DNSName | x509.IPAddress)]


def _grpc_problem(certificate: Certificate) -> str:
    """Why BoringSSL, which gRPC uses in Python and C++, rejects a server that OpenSSL accepts. Empty if not."""
    from cryptography import x509  # The import is local because only servers need this package.

    with suppress(x509.ExtensionNotFound):
        key_usage = certificate.extensions.get_extension_for_class(x509.KeyUsage).value
        if not key_usage.digital_signature:
            return "it lacks the key usage digitalSignature: get one with it"
    if not _has_key_for_grpc(certificate):
        return "of its type of key: get one with plain RSA, or with ECDSA on P-256 or P-384"
    return ""


def _has_key_for_grpc(certificate: Certificate) -> bool:
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.asymmetric import ec, rsa

    try:
        key = certificate.public_key()
    except ValueError, UnsupportedAlgorithm:
        return False
    if isinstance(key, ec.EllipticCurvePublicKey):
        return key.curve.name in _GRPC_CURVES
    # `cryptography` loads an RSA-PSS key as a plain one. Its oldest supported version cannot tell them apart.
    algorithm = getattr(certificate, "public_key_algorithm_oid", None)
    is_pss = algorithm is not None and algorithm.dotted_string == _RSA_PSS
    return isinstance(key, rsa.RSAPublicKey) and not is_pss
