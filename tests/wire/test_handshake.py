"""Tests the handshake in isolation: no modified, truncated or replayed message authenticates anything."""

from collections.abc import Callable
from dataclasses import fields, replace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shardkv.wire.rpc.handshake import (
    NONCE_BYTES,
    Authenticator,
    Channel,
    ClientHandshake,
    Greeting,
    HandshakeRejected,
    Hello,
    UsersNotLoaded,
    Welcome,
    transcript,
)
from shardkv.wire.rpc.stream import PROTOCOL_VERSION, MalformedStream
from shardkv.wire.security.auth import (
    UNAUTHENTICATED_CALLER,
    Caller,
    Credentials,
    Login,
    LoginKind,
    Member,
    NodeName,
    common_name,
    is_valid_for,
    node_names_in,
)
from shardkv.wire.security.secrets import Secrets, Verifier, client_proof
from tests.helpers.cases import examples
from tests.wire.streams import EVERYBODY, SECRET, TOKEN, USERS, A, B, cut


@pytest.mark.parametrize(
    ("uri", "name"),
    [
        ("shardkv://c", NodeName("c")),
        ("shardkv://c/group/0", NodeName("c", 0)),
        ("shardkv://c/group/7/replica/3", NodeName("c", 7, 3)),
        ("shardkv://c/replica/3", None),
        ("shardkv://c/group/x", None),
        ("shardkv://", None),
        ("https://c/group/1", None),
        ("shardkv://c/group/1/replica/2/more", None),
    ],
)
def test_a_process_name_is_read_from_its_certificate(uri: str, name: NodeName | None) -> None:
    assert NodeName.parse(uri) == name
    if name is not None:
        assert name.uri == uri
    certificate = {"subject": ((("commonName", "root"),),), "subjectAltName": (("DNS", "h"), ("URI", uri))}
    assert node_names_in(certificate) == ((name,) if name is not None else ())
    assert common_name(certificate) == ("" if name is not None else "root")
    assert is_valid_for(certificate, Member("c", 7, 3)) == (name in (NodeName("c"), NodeName("c", 7, 3)))


@pytest.mark.parametrize(
    "subject",
    [
        ((("commonName", "guest"),), (("commonName", "root"),)),
        ((("commonName", "guest"), ("commonName", "root")),),
    ],
)
def test_a_certificate_that_names_two_users_is_rejected(subject: Any) -> None:
    certificate = {"subject": subject}
    assert common_name(certificate) == ""
    hello = Hello(bytes(NONCE_BYTES), LoginKind.ANONYMOUS)
    greeting = Authenticator(A).greet(
        PROTOCOL_VERSION, hello.encode(), Channel(tls=True, certificate=certificate)
    )
    assert "names 2 users" in greeting.rejection


def meet(
    who: Credentials,
    expected: tuple[int, int] | None,
    damage: Callable[[int, bytes], bytes],
    users: Any = USERS.get,
) -> Caller:
    """Do the whole handshake, and apply `damage` to each of its three messages. Raises HandshakeRejected,
    MalformedStream.
    """
    greeter = Authenticator(A, Secrets([SECRET]), (), users)
    dialling = ClientHandshake(who, "c", "127.0.0.1:1", expected)
    hello = damage(0, dialling.begin(Channel(peer="127.0.0.1:1")))
    greeting: Greeting = greeter.greet(*cut(hello), Channel(own="127.0.0.1:1"))
    proof = damage(2, dialling.verify_welcome(*cut(damage(1, greeting.reply)), Channel(peer="127.0.0.1:1")))
    return greeting.verify_proof(proof)


@pytest.mark.costly
@pytest.mark.parametrize("who", EVERYBODY, ids=lambda who: type(who).__name__)
@settings(deadline=None, max_examples=examples(150))
@given(data=st.data())
def test_no_handshake_that_was_tampered_with_proves_anything(who: Credentials, data: st.DataObject) -> None:
    """A byte of any of the three messages is changed, added or removed, and neither end accepts the other."""
    assert meet(who, (1, 1), lambda number, message: message) != UNAUTHENTICATED_CALLER
    which = data.draw(st.integers(0, 2))

    def damage(number: int, message: bytes) -> bytes:
        if number != which:
            return message
        at = data.draw(st.integers(0, len(message) - 1))
        new = data.draw(st.one_of(st.just(b""), st.binary(min_size=1, max_size=40)))
        width = data.draw(st.integers(0, 8))
        changed = message[:at] + new + message[at + width :]
        if changed == message:
            changed = message[:at] + bytes([message[at] ^ 1]) + message[at + 1 :]
        return changed

    with pytest.raises((HandshakeRejected, MalformedStream)):
        meet(who, (1, 1), damage)


def test_a_proof_covers_the_whole_transcript() -> None:
    """If a relay writes into a hello what the other process expects, the transcript changes."""
    hello = Hello(bytes(NONCE_BYTES), LoginKind.NODE, "c", 1, 2, "app", b"key", "h:1", b"seen")
    welcome = Welcome(bytes(NONCE_BYTES), A, b"")
    other = bytes([1]) * NONCE_BYTES
    hellos = [
        replace(hello, **change)
        for change in (
            {"nonce": other},
            {"kind": LoginKind.OPERATOR},
            {"cluster": "d"},
            {"group": 2},
            {"replica": 3},
            {"name": "root"},
            {"key": b"other"},
            {"dialled": "h:2"},
            {"channel_binding": b"what the other process wants to see"},
        )
    ]
    assert len(hellos) == len(fields(Hello)), "a field that is not in the transcript is not proven"
    transcripts = {transcript(each, welcome) for each in (hello, *hellos)}
    transcripts |= {
        transcript(hello, replace(welcome, nonce=other)),
        transcript(hello, replace(welcome, member=B)),
    }
    assert len(transcripts) == 1 + len(hellos) + 2


@settings(deadline=None, max_examples=examples(300))
@given(version=st.integers(0, 255), body=st.binary(max_size=400))
def test_an_authenticator_replies_to_any_bytes_or_rejects_them_as_malformed(version: int, body: bytes) -> None:
    greeter = Authenticator(A, Secrets([SECRET]), (), USERS.get)
    try:
        greeting = greeter.greet(version, body, Channel())
    except MalformedStream:
        return
    assert len(greeting.reply) < 1024
    if not greeting.rejection:
        with pytest.raises(MalformedStream):
            greeting.verify_proof(body[:32])


def test_a_server_that_has_not_received_the_users_tells_a_user_to_retry() -> None:
    def unknown(name: str) -> Verifier | None:
        raise UsersNotLoaded("this server has not received the users yet")

    with pytest.raises(HandshakeRejected, match="has not received the users") as refused:
        meet(Login("app", TOKEN), None, lambda number, message: message, unknown)
    assert not refused.value.denied


def test_a_verifier_proves_no_login_elsewhere() -> None:
    verifier = Verifier.of(TOKEN)
    assert TOKEN.encode() not in verifier.encode() and repr(verifier.stored_key) not in repr(verifier)
    proof = client_proof(TOKEN, b"one stream")
    assert verifier.accepts(b"one stream", proof) and not verifier.accepts(b"another", proof)
    for guess in (verifier.stored_key, verifier.server_key, verifier.server_proof(b"another"), b"", bytes(31)):
        assert not verifier.accepts(b"another", guess)
    assert (
        Verifier.decode(verifier.encode()) == verifier and verifier.matches(TOKEN) and not verifier.matches("x")
    )
    with pytest.raises(ValueError, match="a verifier cannot have 32"):
        Verifier.decode(bytes(32))
