"""Authentication and authorization: credentials, callers' identities, and the interfaces for checks and audit.

A caller authenticates in the handshake (`wire/rpc/handshake.py`), before its first request, and under TLS also
by its certificate. An `Authorizer` checks each request separately, because permissions can change while a
stream is open. If a decision does not depend on the payload, the stream caches it until the permissions change.
The default authorizer allows everything. An `Audit` records who was accepted or rejected.
"""

import os
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import Enum, IntEnum
from hashlib import blake2b
from ssl import cert_time_to_seconds
from typing import Any, Protocol

from shardkv.wire.calls import Code, reject
from shardkv.wire.security.secrets import Secrets, Verifier, parse_secret_file
from shardkv.wire.util.text_files import read_text

MAX_USER_NAME_LENGTH = 128  # The limit is in characters.
# The size limit of a secret file.
SECRET_FILE_BYTES = 16 << 10
CERTIFICATE_ID_BYTES = 16
VALIDITY_DAYS = 365  # The lifetime of the certificates of `shardkv certs`.
BACKDATING_SECONDS = 300  # They are valid from this long before their creation, because a clock may be behind.
LOGIN = "login"  # The method name of the record that contains the client's proof.
PROCESS_NAME_PREFIX = "replica "  # In the audit log, the names of the cluster's processes begin with this.
# In the audit log, a login is one of these two, or `LOGIN` if it uses a token or the secret.
CERTIFICATE_LOGIN, ASSERTED_LOGIN = "certificate login", "asserted login"


# ---- Credentials


class LoginKind(IntEnum):
    """The kind of credentials that a caller presents in the handshake."""

    ANONYMOUS = 0
    USER = 1  # A user with a token.
    NODE = 2  # A process of the cluster, with the secret or, under TLS, with its certificate.
    OPERATOR = 3  # A person or command that can read the cluster's secret file.


@dataclass(frozen=True, slots=True)
class Login:
    """A user's name and token. The token never appears in a repr, so it cannot leak into a log.

    Raises ValueError for a name or token that cannot be valid in any cluster, and TypeError if one is not a
    str.
    """

    name: str
    token: str = field(repr=False)

    def __post_init__(self) -> None:
        # No error message includes the name, because people pass the token in its place by mistake.
        for label, text in (("name", self.name), ("token", self.token)):
            if not isinstance(text, str):
                raise TypeError(f"the user's {label} must be a str")
        if not 0 < len(self.name) <= MAX_USER_NAME_LENGTH or not self.name.isprintable():
            raise ValueError(
                f"no user has such a name: names have 1 to {MAX_USER_NAME_LENGTH} printable characters"
            )
        if not self.token:
            raise ValueError("the user's token is empty")
        if not self.token.isascii() or not self.token.isprintable():
            is_line = self.token.isascii() and self.token.strip().isprintable()
            reason = (
                "ends in a line break: remove it with strip()"
                if is_line
                else "has characters that no token has"
            )
            raise ValueError(f"the user's token {reason}")


class UnvalidatedLogin(Login):
    """A login from a browser or a gRPC client. It is not validated, only compared with the known ones."""

    __slots__ = ()

    def __post_init__(self) -> None:
        pass


class AssertedLogin(UnvalidatedLogin):
    """A user whose certificate this process has verified, and whose name it asserts to other processes.

    In place of a token, it has the id of that certificate in hex. Only a process that `may_assert_users` has
    such logins.
    """

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class Operator:
    """A login with the cluster's secret, which gives the permissions of an admin."""

    secret: str = field(repr=False)
    """The cluster's secret."""
    file: str | os.PathLike[str] | None = field(default=None, compare=False)
    """The path of the secret file. With it, the login keeps working when the secret is renewed."""

    @property
    def newest_secret(self) -> str:
        """The secret for a new connection. It is read from the file again, because it may have been rotated."""
        if self.file is None:
            return self.secret
        try:
            return parse_secret_file(read_text(self.file, SECRET_FILE_BYTES))[0]
        except ValueError:  # The file is missing or corrupt.
            return self.secret


@dataclass(frozen=True, slots=True)
class NodeLogin:
    """The login of a process of the cluster."""

    member: Member
    secrets: Secrets


# The credentials of a client. None is an anonymous client.
Credentials = Login | Operator | NodeLogin | None


# ---- Identities in certificates
#
# The certificate of a process has the URI `shardkv://CLUSTER/group/G/replica/N`. Group 0 is the controllers.
#
# Without the replica, the certificate is valid for every replica of the group. Without the group too, it is
# valid for every process of the cluster. That is convenient for a trial, but then one stolen key can
# impersonate any process. A certificate without such a URI is a user's, whatever its subject says.

_URI = re.compile(r"shardkv://([^/\s]{1,128})(?:/group/(\d{1,19})(?:/replica/(\d{1,19}))?)?")


@dataclass(frozen=True, slots=True)
class Member:
    """One process of a cluster: replica `replica` of group `group`."""

    cluster: str
    group: int
    replica: int

    def __str__(self) -> str:
        return f"replica {self.replica} of group {self.group} of cluster {self.cluster!r}"


@dataclass(frozen=True, slots=True)
class NodeName:
    """The set of processes that one certificate URI is valid for. A field that is None matches any value."""

    cluster: str
    group: int | None = None
    replica: int | None = None

    def covers(self, member: Member) -> bool:
        return (
            self.cluster == member.cluster
            and self.group in (None, member.group)
            and self.replica in (None, member.replica)
        )

    @property
    def uri(self) -> str:
        group = "" if self.group is None else f"/group/{self.group}"
        replica = "" if self.replica is None else f"/replica/{self.replica}"
        return f"shardkv://{self.cluster}{group}{replica}"

    @classmethod
    def parse(cls, uri: str) -> NodeName | None:
        """Parse a `shardkv://` URI. Returns None for any other URI."""
        match = _URI.fullmatch(uri)
        if match is None:
            return None
        cluster, group, replica = match.groups()
        return cls(cluster, int(group) if group else None, int(replica) if replica else None)


def node_names_in(certificate: Mapping[str, Any] | None) -> tuple[NodeName, ...]:
    """Return the process identities in a certificate from `ssl.SSLSocket.getpeercert`. Empty for a user's."""
    alternatives = (certificate or {}).get("subjectAltName", ())
    names = (NodeName.parse(value) for kind, value in alternatives if kind == "URI")
    return tuple(name for name in names if name is not None)


def certificate_id(certificate: Mapping[str, Any] | None) -> bytes:
    """Return a digest of a certificate's issuer and serial number, or b"" for None. Revocations store it.

    It covers only the values of the issuer's attributes, because libraries differ in their names and order.
    """
    if not certificate:
        return b""
    issuer = sorted(str(value) for group in certificate.get("issuer", ()) for _, value in group)
    serial = int(certificate.get("serialNumber", "0"), 16)  # Parsing removes leading zeros.
    text = "\0".join([f"{serial:x}", *issuer])
    return blake2b(text.encode(), digest_size=CERTIFICATE_ID_BYTES).digest()


def serial_number(certificate: Mapping[str, Any] | None) -> str:
    """Return a certificate's serial number as `admin revoke` prints it, or "" if there is none."""
    serial = (certificate or {}).get("serialNumber")
    return f"{int(serial, 16):X}" if serial else ""  # OpenSSL may have added a leading zero.


def issued_ms(certificate: Mapping[str, Any] | None) -> int:
    """The earliest Unix time at which a certificate can have been issued, or 0 if there is none.

    Most CAs backdate certificates by an unknown time. Those of `shardkv certs` are recognized by their exact
    lifetime. Their dates have whole seconds, so their serial numbers end in the milliseconds.
    """
    if not certificate or "notBefore" not in certificate:
        return 0
    try:
        start, end = (cert_time_to_seconds(certificate[name]) for name in ("notBefore", "notAfter"))
    except ValueError:  # A CA may leave the start at the year 1, which this function cannot parse.
        return 0
    if end - start != BACKDATING_SECONDS + VALIDITY_DAYS * 86_400:
        return max(0, 1000 * start)
    return 1000 * (start + BACKDATING_SECONDS) + int(certificate["serialNumber"], 16) % 1000


def is_valid_for(certificate: Mapping[str, Any] | None, member: Member) -> bool:
    return any(name.covers(member) for name in node_names_in(certificate))


def may_assert_users(certificate: Mapping[str, Any] | None, cluster: str) -> bool:
    """Whether the certificate's holder may assert users' names. It must be valid for every process.

    That gives it no further power, because it could already pose as the controllers, which define the users.
    """
    return NodeName(cluster) in node_names_in(certificate)


def common_names(certificate: Mapping[str, Any] | None) -> tuple[str, ...]:
    """Return the user names in a certificate. Empty for a process's certificate, or for None."""
    if node_names_in(certificate):
        return ()
    subject = (name for group in (certificate or {}).get("subject", ()) for name in group)
    return tuple(str(value) for kind, value in subject if kind == "commonName")


def common_name(certificate: Mapping[str, Any] | None) -> str:
    """Return the user that a certificate identifies, or "".

    A certificate with several common names identifies no user, because other programs might pick a different
    one.
    """
    names = common_names(certificate)
    return names[0] if len(names) == 1 else ""


# ---- Authorization and audit


@dataclass(frozen=True, slots=True)
class Origin:
    """The gRPC caller for which a process has opened a stream, as that process reports it."""

    address: str
    serial: str  # The serial number of the caller's certificate.


@dataclass(frozen=True, slots=True)
class Caller:
    """The authenticated identity of a stream's peer. With only an address, the peer is unauthenticated."""

    address: str = "?"
    user: str = ""
    # The verifier of the user's token, if the user logged in with one.
    verifier: Verifier | None = field(default=None, repr=False)
    member: Member | None = None
    operator: bool = False
    key: bytes = b""  # The id of the secret that a process or operator proved. Empty if it used a certificate.
    wrong_login: bool = False  # True if a gRPC or HTTP request had a name and a token that do not match.
    # If another process has asserted the user's name, this is the id of the user's certificate.
    asserted_certificate: bytes | None = None
    # If the user has logged in with the certificate of this connection, this is its `issued_ms`.
    certified_ms: int | None = None
    # True if a gRPC call had a login that is not understood. Access control rejects it, whatever `user` is.
    unreadable_login: bool = False
    # These two are only for the audit log. The serial number is that of the connection's certificate.
    serial: str = ""
    origin: Origin | None = None

    @property
    def name(self) -> str:
        """The caller's name for the audit log."""
        if self.member is not None:
            return f"{PROCESS_NAME_PREFIX}{self.member.replica} of group {self.member.group}"
        return "operator" if self.operator else self.user


UNAUTHENTICATED_CALLER = Caller()


class AuthState(Enum):
    """A caller's authentication state. It determines which connection slots the caller may use.

    The audit log contains the members' values, so they must not change.
    """

    UNAUTHENTICATED = "stranger"  # The caller has not logged in.
    KNOWN = "known"  # The caller is a user. While access control is off, every client counts as one.
    NODE = "node"  # The caller is a process of the cluster.


FastPath = Callable[[bytes], bytes | None]
"""Takes a payload, and returns what `Authorizer.admit` would, or None if the payload needs the full check."""


class Authorizer(Protocol):
    """Decides which requests a caller may make, and enforces quotas."""

    def auth_state(self, caller: Caller) -> tuple[AuthState, str]:
        """Return the caller's authentication state and user name. The name is empty without access control."""

    def rejection(self, caller: Caller, method: str, payload: bytes) -> bytes | None:
        """Return the rejection (`calls.reject`) if the caller may not make this request, or None if it may."""

    def admit(self, caller: Caller, method: str, payload: bytes) -> bytes:
        """Return the payload to pass to the server, with the operations that the caller may not do marked."""

    def charge_request(self, caller: Caller, method: str, payload: bytes) -> str:
        """Charge the request to the caller's quota.

        Returns a `busy_text` if the caller must wait, and otherwise an empty string.
        """

    def charge_reply(self, caller: Caller, size: int) -> None:
        """Charge the bytes of a reply to the caller's quota."""

    def fast_path(self, caller: Caller, method: str) -> FastPath | None:
        """Return a function that replaces the methods above for the caller's further calls of this method, or
        None if each of them needs the full check. A caller that has a quota never gets one.

        It is called right after such a request was allowed. The result stays valid until users or secrets
        change (`ServerStream.recheck`).
        """

    def is_login_valid(self, caller: Caller) -> bool:
        """Whether the caller's login would still succeed now. If not, the server closes its streams."""


def recheck_permissions(authorizer: Authorizer, caller: Caller, method: str, payload: bytes) -> bytes | None:
    """Authorize a long poll again after its wait. Returns a rejection if the permissions have changed.

    `payload` is the result of the first `Authorizer.admit`.
    """
    rejection = authorizer.rejection(caller, method, payload)
    if rejection is None and authorizer.admit(caller, method, payload) != payload:
        return reject(Code.RETRY, "the caller's rights have changed")
    return rejection


class AllowAll:
    """The default authorizer, which allows every request."""

    def auth_state(self, caller: Caller) -> tuple[AuthState, str]:
        return AuthState.KNOWN, ""

    def rejection(self, caller: Caller, method: str, payload: bytes) -> bytes | None:
        return None

    def admit(self, caller: Caller, method: str, payload: bytes) -> bytes:
        return payload

    def charge_request(self, caller: Caller, method: str, payload: bytes) -> str:
        return ""

    def charge_reply(self, caller: Caller, size: int) -> None:
        pass

    def fast_path(self, caller: Caller, method: str) -> FastPath | None:
        return None  # Subclasses must get to check every request.

    def is_login_valid(self, caller: Caller) -> bool:
        return True


class Audit(Protocol):
    """Records who was accepted or rejected. `shardkv/access/audit.py` writes the audit log."""

    def record(
        self,
        kind: str,
        *,
        who: str = "",
        address: str = "",
        listener: str = "",
        what: str = "",
        allowed: bool,
        why: str = "",
        serial: str = "",
        is_verified: bool = True,
        origin: Origin | None = None,
    ) -> None:
        """Record an event without blocking. `kind` is one of a few fixed words; other texts are untrusted.

        `serial` identifies the connection's certificate. Unless that `is_verified`, anybody may have made it.
        """
        return  # `NoAudit` inherits this body.


class NoAudit(Audit):
    """Records nothing. For tests, and for processes without an audit log."""
