"""The handshake of a new stream: mutual authentication with channel binding, without sending a secret.

    1. The client sends its identity, the address that it dialled, and its channel binding.
    2. The server sends its identity, and proves it first.
    3. Only then the client sends its own proof, together with its first calls.

Each end proves that it knows a secret (`wire/security/secrets.py`): a user's token, or the cluster's secret for
processes and operators. Under TLS, processes use their certificates instead (`wire/security/auth.py`), and need
no secret. A client with a login requires the server's proof. So an impostor at one of our addresses learns only
the client's name.

The channel binding defeats relay attacks. Under TLS, both proofs cover the hash of the certificate that the
client sees, so a man in the middle needs the key of the right process. Without TLS, they cover the address that
the client is connected to. The server checks that this is its own address, so it rejects a proof that was made
for another process. But without TLS, an attacker who can modify packets can hijack a stream after the
handshake. Only TLS prevents that.

A process that forwards the calls of a user without a token *asserts* the user's name (`AssertedLogin`). Its
hello is an anonymous one with a name, so a release that ignores the name sees a caller without any login, and
never a process. A server that accepts the assertion says so in its welcome. Otherwise the client sends no call.

Under TLS, a process that forwards a call also names the call's *origin* for the server's audit log. Released
versions reject further fields, so the origin follows the dialled address, which they do not check under TLS.

Clusters with the same certificates have the same name. So the ends also compare their founding ids, if both
have one. The id travels in the nonce, because released versions reject further fields, and accept any nonce.
So does a server's statement that it is reinstated (`abandoned_replicas.py`).
"""

import ipaddress
import secrets as random_bytes
import struct
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from typing import Any

from shardkv.wire.calls import ASSERTION_REJECTED, WRONG_LOGIN
from shardkv.wire.rpc.abandoned_replicas import AbandonedReplicas
from shardkv.wire.rpc.stream import DENIED, PROTOCOL_VERSION, REJECTED, WELCOME, MalformedStream, pack_hello
from shardkv.wire.security.auth import (
    UNAUTHENTICATED_CALLER,
    AssertedLogin,
    Caller,
    Credentials,
    Login,
    LoginKind,
    Member,
    NodeLogin,
    Operator,
    Origin,
    common_name,
    common_names,
    is_valid_for,
    issued_ms,
    may_assert_users,
    node_names_in,
    serial_number,
)
from shardkv.wire.security.secrets import Secrets, Verifier, client_proof, is_server_proof, key_id
from shardkv.wire.security.tls_contexts import certificate_hash
from shardkv.wire.upgrades import OLD_CLERK, UPGRADE_FIRST

# The gRPC caller whose call the current task serves. A stream that the task opens with a user's login names it.
ORIGIN: ContextVar[Origin | None] = ContextVar("ORIGIN", default=None)


class HandshakeRejected(Exception):
    """One end has rejected the other. `denied` means that our login is not accepted, so retries cannot help."""

    def __init__(self, reason: str, denied: bool = False) -> None:
        super().__init__(reason)
        self.denied = denied


@dataclass(slots=True)
class FoundingId:
    """The random id that `shardkv init` has given a cluster. All connections of one program's client share it.

    It is 0 while it is unknown, and in a cluster that was started by hand.
    """

    value: int = 0
    # These replicas have the same id, but are no longer part of the cluster.
    abandoned: AbandonedReplicas = field(default_factory=AbandonedReplicas, compare=False)

    def excludes(self, other: int) -> bool:
        """Whether `other` is the id of another cluster. An unknown id matches every other."""
        both_are_known = self.value != 0 and other != 0
        return both_are_known and self.value != other


_OTHER_CLUSTER_ADVICE = (
    "the cluster was founded anew, or the address is wrong. A clerk stays with its first cluster, so to use "
    "the new one, restart the program or create a new clerk"
)


def _other_cluster(name: str, server: int, client: int) -> str:
    return (
        f"this server belongs to cluster {name!r} with the founding id {server:016x}, not {client:016x}: "
        f"{_OTHER_CLUSTER_ADVICE}"
    )


def _abandoned(server: Member) -> str:
    return (
        f"`shardkv recover` has abandoned {server}, and this client has seen the recovered cluster: turn that "
        "machine off. If you have gone back to the old replicas on purpose, restart this client"
    )


# ---- Messages

NONCE_BYTES = 32
# A nonce that begins with these bytes continues with a founding id, and then with 16 random bytes.
_FOUNDING_PREFIX = b"founding"
_REINSTATED_SUFFIX = b"back"  # In the nonce of a reinstated server, this replaces the last random bytes.
MAX_TEXT_BYTES = 300  # The size limit of each name and address.
RELOAD_USERS = 1  # A flag in a user's hello: the server must reload the users before it rejects the login.
_ASSERTION_ACCEPTED = b"asserted"  # It takes the place of the proof in a welcome.
_ORIGIN_SEPARATOR = " for "  # No address contains a space.
_HELLO = struct.Struct("<B32sQQ")  # The fields are the kind of login, nonce, group and replica.
_WELCOME = struct.Struct("<32sQQ")  # The fields are nonce, group and replica.
_LENGTH = struct.Struct("<H")  # The variable fields follow those, each preceded by its length.


def _new_nonce(founding: int, is_reinstated: bool = False) -> bytes:
    head = _FOUNDING_PREFIX + founding.to_bytes(8, "little") if founding else b""
    tail = _REINSTATED_SUFFIX if is_reinstated else b""
    return head + random_bytes.token_bytes(NONCE_BYTES - len(head) - len(tail)) + tail


def _founding_in(nonce: bytes) -> int:
    """Return the founding id in a nonce, or 0 if it has none."""
    if not nonce.startswith(_FOUNDING_PREFIX):
        return 0
    rest = nonce.removeprefix(_FOUNDING_PREFIX)
    return int.from_bytes(rest[:8], "little")


@dataclass(frozen=True, slots=True)
class Hello:
    """The client's first message."""

    nonce: bytes
    kind: LoginKind = LoginKind.ANONYMOUS
    cluster: str = ""  # Empty if the client does not have the cluster id yet.
    group: int = 0  # For a process of the cluster, `group` and `replica` identify it.
    # For a user, this field is `RELOAD_USERS` if the server rejected the login on the first attempt.
    replica: int = 0
    name: str = ""  # The user's name.
    key: bytes = b""  # The id of the secret that the client will prove, or of an asserted user's certificate.
    dialled: str = ""  # The host:port that the client dialled. Under TLS, an origin may follow.
    # The hash of the server's certificate or, without TLS, the address that the client's socket is connected
    # to.
    channel_binding: bytes = b""

    @property
    def origin(self) -> Origin | None:
        """The origin that the client claims, if any."""
        _, separator, origin = self.dialled.partition(_ORIGIN_SEPARATOR)
        address, _, serial = origin.partition(" ")
        return Origin(address, serial) if separator else None

    def with_origin(self, origin: Origin) -> Hello:
        """Return this hello with an origin, or unchanged if that does not fit."""
        dialled = f"{self.dialled}{_ORIGIN_SEPARATOR}{origin.address} {origin.serial}"
        return replace(self, dialled=dialled) if len(dialled.encode()) <= MAX_TEXT_BYTES else self

    def encode(self) -> bytes:
        head = _HELLO.pack(self.kind, self.nonce, self.group, self.replica)
        return head + pack_fields(
            self.cluster.encode(), self.name.encode(), self.key, self.dialled.encode(), self.channel_binding
        )

    @classmethod
    def decode(cls, data: bytes) -> Hello:
        if len(data) < _HELLO.size:
            raise MalformedStream(f"a hello of {len(data)} bytes")
        number, nonce, group, replica = _HELLO.unpack_from(data)
        try:
            kind = LoginKind(number)
        except ValueError:
            raise MalformedStream(f"a hello of kind {number}") from None
        cluster, name, key, dialled, channel_binding = _unpack_fields(data[_HELLO.size :], 5)
        return cls(
            nonce=nonce,
            kind=kind,
            cluster=_decode_name(cluster),
            group=group,
            replica=replica,
            name=_decode_name(name),
            key=key,
            dialled=_decode_name(dialled),
            channel_binding=channel_binding,
        )


@dataclass(frozen=True, slots=True)
class Welcome:
    """The server's reply to a hello."""

    nonce: bytes
    member: Member
    proof: bytes = b""

    def encode(self) -> bytes:
        head = _WELCOME.pack(self.nonce, self.member.group, self.member.replica)
        return head + pack_fields(self.member.cluster.encode(), self.proof)

    @classmethod
    def decode(cls, data: bytes) -> Welcome:
        if len(data) < _WELCOME.size:
            raise MalformedStream(f"a welcome of {len(data)} bytes")
        nonce, group, replica = _WELCOME.unpack_from(data)
        cluster, proof = _unpack_fields(data[_WELCOME.size :], 2)
        return cls(nonce, Member(_decode_name(cluster), group, replica), proof)


def transcript(hello: Hello, welcome: Welcome) -> bytes:
    """Return all that both ends have sent before the first proof. Each proof covers exactly these bytes."""
    return pack_fields(b"shardkv stream 3", hello.encode(), replace(welcome, proof=b"").encode())


def pack_fields(*fields: bytes) -> bytes:
    return b"".join(_LENGTH.pack(len(field)) + field for field in fields)


def _unpack_fields(data: bytes, count: int) -> list[bytes]:
    fields = []
    offset = 0
    for _ in range(count):
        end = offset + _LENGTH.size
        if end > len(data):
            raise MalformedStream("a handshake message is cut short")
        (length,) = _LENGTH.unpack_from(data, offset)
        if length > MAX_TEXT_BYTES or end + length > len(data):
            raise MalformedStream(f"a handshake message has a field of {length} bytes")
        fields.append(data[end : end + length])
        offset = end + length
    if offset != len(data):
        raise MalformedStream(f"there are {len(data) - offset} bytes after a handshake message")
    return fields


def _decode_name(data: bytes) -> str:
    try:
        text = data.decode()
    except UnicodeDecodeError:
        raise MalformedStream("a name in a handshake message is not UTF-8") from None
    if not text.isprintable():  # The name may be logged.
        raise MalformedStream("a name in a handshake message has an unprintable character")
    return text


# ---- Properties of the connection


@dataclass(frozen=True, slots=True)
class Channel:
    """The addresses and the TLS properties of a connection."""

    peer: str = "?"
    own: str = "?"
    tls: bool = False
    certificate: Mapping[str, Any] | None = None  # The peer's certificate.
    certificate_hash: bytes = b""

    @classmethod
    def of(cls, transport: Any) -> Channel:
        ssl_object = transport.get_extra_info("ssl_object")
        encoded = ssl_object.getpeercert(True) if ssl_object is not None else None
        return cls(
            peer=_address(transport.get_extra_info("peername")),
            own=_address(transport.get_extra_info("sockname")),
            tls=ssl_object is not None,
            certificate=transport.get_extra_info("peercert"),
            certificate_hash=certificate_hash(encoded) if encoded else b"",
        )


def _address(name: Any) -> str:
    if not isinstance(name, tuple):  # The socket is closed, or is not an internet socket.
        return "?"
    ip, port = name[:2]
    if ":" not in ip:
        return f"{ip}:{port}"  # The kernel reports an IPv4 address in only one form.
    # Both ends must get the same text for the channel binding. So drop the zone of an IPv6 address, which is
    # local to a machine, and unwrap an IPv4 address that a dual-stack socket reports as ::ffff:10.0.0.1.
    ip_without_zone, _, _ = ip.partition("%")
    try:
        host = ipaddress.ip_address(ip_without_zone)
    except ValueError:
        return "?"
    mapped = getattr(host, "ipv4_mapped", None)
    return f"{mapped or host}:{port}"


# ---- The client's side


class ClientHandshake:
    """The client's side of one handshake with `address`.

    `expected` is the group and replica that must be there, or None for any process.
    """

    def __init__(
        self,
        credentials: Credentials,
        cluster: str,
        address: str,
        expected: tuple[int, int] | None,
        reload_users: bool = False,
        founding: FoundingId | None = None,
    ) -> None:
        """With `reload_users`, the server reloads its users before it rejects the login."""
        self._credentials = credentials
        self._expected = expected
        self._reload_users = reload_users
        self._secret = ""  # The token or the secret that we will prove, if any. `_make_hello` sets it.
        self._founding = founding or FoundingId()
        self.server_founding = 0  # The founding id in the server's welcome.
        self.server = Member("", 0, 0)  # The server's identity, once its welcome has arrived.
        self.is_server_reinstated = False
        self._hello = self._make_hello(credentials, cluster, address)
        # A process's own streams serve all callers, so they have no origin.
        self._origin = ORIGIN.get() if isinstance(credentials, Login) else None

    def _make_hello(self, credentials: Credentials, cluster: str, address: str) -> Hello:
        hello = Hello(_new_nonce(self._founding.value), cluster=cluster, dialled=address)
        match credentials:
            case AssertedLogin():
                return replace(hello, name=credentials.name, key=bytes.fromhex(credentials.token))
            case Login():
                self._secret = credentials.token
                return replace(
                    hello,
                    kind=LoginKind.USER,
                    name=credentials.name,
                    replica=RELOAD_USERS if self._reload_users else 0,
                )
            case Operator():
                self._secret = credentials.newest_secret
                return replace(hello, kind=LoginKind.OPERATOR, key=key_id(self._secret))
            case NodeLogin():
                member = credentials.member
                self._secret = credentials.secrets.first
                key = key_id(self._secret) if self._secret else b""
                return replace(hello, kind=LoginKind.NODE, group=member.group, replica=member.replica, key=key)
            case None:
                return hello

    def begin(self, channel: Channel) -> bytes:
        """Return the hello that opens the stream."""
        if channel.tls and self._hello.kind is LoginKind.NODE:
            self._secret = ""  # Both ends use certificates.
            self._hello = replace(self._hello, key=b"")
        binding = channel.certificate_hash if channel.tls else channel.peer.encode()
        self._hello = replace(self._hello, channel_binding=binding)
        if channel.tls and self._origin is not None and self._hello.origin is None:
            self._hello = self._hello.with_origin(self._origin)
        return pack_hello(PROTOCOL_VERSION, self._hello.encode())

    def verify_welcome(self, status: int, body: bytes, channel: Channel) -> bytes:
        """Verify the server's welcome and proof. Returns our proof, which is empty if none is needed.

        Raises HandshakeRejected or MalformedStream.
        """
        if status != WELCOME:
            raise HandshakeRejected(body.decode(errors="replace")[:512], denied=status == DENIED)
        welcome = Welcome.decode(body)
        server = self.server = welcome.member
        if self._hello.cluster and server.cluster != self._hello.cluster:
            raise HandshakeRejected(f"{server} replied, which belongs to another cluster: check the address")
        self.server_founding = _founding_in(welcome.nonce)
        self.is_server_reinstated = welcome.nonce.endswith(_REINSTATED_SUFFIX)
        if self._founding.excludes(self.server_founding):  # We have learned our id since the hello.
            raise HandshakeRejected(_other_cluster(server.cluster, self.server_founding, self._founding.value))
        if self._founding.abandoned.contains(self.server_founding, server):
            raise HandshakeRejected(_abandoned(server))
        if self._expected is not None and (server.group, server.replica) != self._expected:
            group, replica = self._expected
            raise HandshakeRejected(
                f"{server} replied, not replica {replica} of group {group}: check the address"
            )
        if channel.tls and not is_valid_for(channel.certificate, server):
            raise HandshakeRejected(f"the server's certificate is not valid for {server}")
        if isinstance(self._credentials, AssertedLogin) and welcome.proof != _ASSERTION_ACCEPTED:
            raise HandshakeRejected(ASSERTION_REJECTED, denied=True)
        if not self._secret:
            return b""
        exchanged = transcript(self._hello, welcome)
        if not is_server_proof(self._secret, exchanged, welcome.proof):
            if self._hello.kind is LoginKind.USER:
                # A server that does not have the token cannot compute the right proof, and neither can an
                # impostor.
                raise HandshakeRejected(WRONG_LOGIN, denied=True)
            raise HandshakeRejected(
                "the server could not prove that it has the cluster's secret: check the secret file"
            )
        return client_proof(self._secret, exchanged)


# ---- The server's side


RELAYED_WITHOUT_TLS = (
    "the connection came through a forwarded port, a proxy or NAT, and without TLS a login is valid only for "
    "the address that was dialled. Connect to the process's address in --peers, or use TLS"
)
WRONG_SECRET = (
    "this process does not accept the caller's secret: check the secret file. If the secret has been renewed, "
    "copy that file from a machine that has the new one"
)
RELAYED_WITH_TLS = "the caller saw another certificate. A proxy must pass TLS through, and not terminate it"


class UsersNotLoaded(Exception):
    """This server has not loaded the users yet."""


@dataclass(frozen=True, slots=True)
class Greeting:
    """The server's decision about a hello: the reply to send, and the caller's identity."""

    reply: bytes
    rejection: str = ""  # The reason why the stream is rejected and closed, or "".
    # This identity is only a claim after a rejection, and until the proof is verified if `awaits_proof` is set.
    caller: Caller = UNAUTHENTICATED_CALLER
    # If the client still owes a proof, it must cover this transcript and satisfy this verifier.
    transcript: bytes = b""
    verifier: Verifier | None = field(default=None, repr=False)

    @property
    def awaits_proof(self) -> bool:
        return self.verifier is not None

    def verify_proof(self, proof: bytes) -> Caller:
        """Verify the client's proof, and return the authenticated caller. Raises MalformedStream."""
        if self.verifier is None or not self.verifier.accepts(self.transcript, proof):
            raise MalformedStream("the login failed: wrong token or secret")
        return self.caller


class Authenticator:
    """The server's side of all handshakes of one process."""

    def __init__(
        self,
        member: Member,
        secrets: Secrets | None = None,
        addresses: Collection[str] = (),
        user_verifier: Callable[[str], Verifier | None] = lambda name: None,
        certificate_hashes: Callable[[], Collection[bytes]] = tuple,
        refresh: Callable[[], Awaitable[None]] | None = None,
        founding: FoundingId | None = None,
    ) -> None:
        """`addresses` are those that clients dial to reach us. `user_verifier` may raise UsersNotLoaded.

        `refresh` reloads the users.
        """
        self.refresh = refresh
        self._founding = founding or FoundingId()
        self.member = member
        self._secrets = secrets or Secrets()
        self._addresses = frozenset(addresses)
        self._user_verifier = user_verifier
        self._certificate_hashes = certificate_hashes
        self._decoy_secret = random_bytes.token_hex()  # Unknown users get a made-up token, derived from this.
        self.on_dialled: Callable[[str], None] = lambda address: None  # It gets the address in each hello.
        # It returns the message that each client gets before its first reply, if any (`abandoned_replicas.py`).
        self.announcement: Callable[[], bytes] = bytes
        self.is_reinstated: Callable[[], bool] = bool  # Whether an operator has overridden its abandonment.

    def needs_refresh(self, version: int, body: bytes) -> bool:
        """Whether to call `refresh` before replying to this hello. Raises MalformedStream.

        The result depends on the client's request, and not on the user's name. Otherwise the reply's timing
        would reveal whether the user exists.
        """
        if self.refresh is None or version != PROTOCOL_VERSION:
            return False
        hello = Hello.decode(body)
        return hello.kind is LoginKind.USER and hello.replica == RELOAD_USERS

    def greet(self, version: int, body: bytes, channel: Channel) -> Greeting:
        """Process a hello. Raises MalformedStream."""
        if version != PROTOCOL_VERSION:
            remedy = OLD_CLERK if version < PROTOCOL_VERSION else UPGRADE_FIRST
            return _reject(f"protocol version {version}, this server speaks {PROTOCOL_VERSION}: {remedy}")
        hello = Hello.decode(body)
        greeting = self._greet(hello, channel)
        # Only a process may name an origin. Otherwise any user could put others' certificates into the log.
        origin = hello.origin if node_names_in(channel.certificate) else None
        caller = replace(greeting.caller, serial=serial_number(channel.certificate), origin=origin)
        return replace(greeting, caller=caller)

    def _greet(self, hello: Hello, channel: Channel) -> Greeting:
        if hello.cluster and hello.cluster != self.member.cluster:
            mismatch = f"this server belongs to cluster {self.member.cluster!r}, not {hello.cluster!r}"
            return _reject(mismatch if hello.kind is LoginKind.NODE else f"{mismatch}: {_OTHER_CLUSTER_ADVICE}")
        self.on_dialled(hello.dialled)
        expected = _founding_in(hello.nonce)
        if self._founding.excludes(expected):
            return _reject(_other_cluster(self.member.cluster, self._founding.value, expected))
        welcome = Welcome(_new_nonce(self._founding.value, self.is_reinstated()), self.member)
        names = common_names(channel.certificate)
        if len(names) > 1:
            return _reject(
                f"the caller's certificate names {len(names)} users: it must have one common name", DENIED
            )
        user = common_name(channel.certificate)
        caller = Caller(channel.peer, user=user, certified_ms=issued_ms(channel.certificate) if user else None)
        match hello.kind:
            case LoginKind.ANONYMOUS if hello.name:  # Another process asserts this user's name.
                caller = Caller(channel.peer, user=hello.name, asserted_certificate=hello.key)
                if not may_assert_users(channel.certificate, self.member.cluster):
                    return replace(_reject(ASSERTION_REJECTED, DENIED), caller=caller)
                return _accept(replace(welcome, proof=_ASSERTION_ACCEPTED), caller)
            case LoginKind.ANONYMOUS:
                return _accept(welcome, caller)
            case LoginKind.NODE if channel.tls:
                member = Member(self.member.cluster, hello.group, hello.replica)
                if not is_valid_for(channel.certificate, member):
                    return _reject(f"the caller's certificate is not valid for {member}", DENIED)
                return _accept(welcome, Caller(channel.peer, member=member))
            case LoginKind.NODE if not self._secrets or not hello.key:
                # One end has no secret. The caller stays unauthenticated, and decides itself whether to
                # continue.
                return _accept(welcome, caller)
            case _:
                return self._challenge(hello, welcome, channel)

    def _challenge(self, hello: Hello, welcome: Welcome, channel: Channel) -> Greeting:
        """Reply with the server proof, and require a client proof."""
        if not self._is_bound_to_us(hello, channel):
            problem = f"the process at {hello.dialled} is {self.member}, not the one that the caller expects"
            return _reject(f"{problem}: {RELAYED_WITH_TLS if channel.tls else RELAYED_WITHOUT_TLS}", DENIED)
        try:
            verifier, caller = self._unverified_identity(hello, channel.peer)
        except UsersNotLoaded as error:
            return _reject(str(error))
        if verifier is None:
            return _reject(WRONG_SECRET, DENIED)
        exchanged = transcript(hello, welcome)
        greeting = _accept(replace(welcome, proof=verifier.server_proof(exchanged)), caller)
        return replace(greeting, transcript=exchanged, verifier=verifier)

    def _is_bound_to_us(self, hello: Hello, channel: Channel) -> bool:
        """Check the channel binding: whether the client is connected to this process, and not to a relay."""
        if channel.tls:
            return hello.channel_binding in self._certificate_hashes()
        # A proxy that we run has one of our addresses. An attacker's proxy has another.
        return hello.channel_binding == channel.own.encode() or hello.dialled in self._addresses

    def _unverified_identity(self, hello: Hello, peer: str) -> tuple[Verifier | None, Caller]:
        """Return the verifier for the client's proof, and its claimed identity. Raises UsersNotLoaded."""
        if hello.kind is LoginKind.USER:
            known = self._user_verifier(hello.name)
            # The reply must not reveal whether the user exists, so an unknown user fails like a wrong token.
            verifier = known or Verifier.of(f"{self._decoy_secret}{hello.name}")
            return verifier, Caller(peer, user=hello.name, verifier=verifier)
        verifier_of_key = self._secrets.verifier(hello.key)
        if hello.kind is LoginKind.OPERATOR:
            return verifier_of_key, Caller(peer, operator=True, key=hello.key)
        member = Member(self.member.cluster, hello.group, hello.replica)
        return verifier_of_key, Caller(peer, member=member, key=hello.key)


def _accept(welcome: Welcome, caller: Caller) -> Greeting:
    return Greeting(pack_hello(WELCOME, welcome.encode()), caller=caller)


def _reject(reason: str, status: int = REJECTED) -> Greeting:
    return Greeting(pack_hello(status, reason.encode()), rejection=reason)
