"""The audit log shows whether and from where a certificate was used."""

import asyncio
import json
import ssl
from contextlib import suppress
from dataclasses import replace

import pytest
import uvloop

from shardkv.access import request_logins
from shardkv.access.authorizer import AccessControl
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.access.accounts import Accounts, Role, User
from shardkv.wire.calls import Code
from shardkv.wire.kv.frames import Limits
from shardkv.wire.rpc.handshake import MAX_TEXT_BYTES, ORIGIN, Hello
from shardkv.wire.security.auth import (
    AssertedLogin,
    Caller,
    Login,
    Member,
    NodeLogin,
    NodeName,
    Origin,
    certificate_id,
)
from shardkv.wire.security.rejected_certificates import PresentedCertificate, first_certificate
from shardkv.wire.security.secrets import Secrets
from shardkv.wire.security.tls import REVOKED, Tls
from shardkv_ops.admin.access.revocations import read_certificates
from shardkv_ops.process import certificates
from shardkv_ops.process.certificates import Authority
from tests.access.audited_replica import HEALTH, MEMBER, USERS, WATCH, run_replica
from tests.helpers.audit_search import lines_with_serial
from tests.wire.acceptor_scene import RecordingAudit
from tests.wire.certificates import certified

SHOP = ("authorization", "Bearer shop:token")
CALLER = Origin("10.0.0.9:1234", "2A")
WITH_NEW_USER = Accounts(2, True, USERS | {"new": User("new", Role.READ_ONLY, (), None)})


def logins(replica, **fields):
    lines = [line for line in replica.lines(**fields) if line["kind"].startswith("login")]
    assert all(line["address"].startswith("127.0.0.1:") for line in lines)
    assert all(line["allowed"] == (line["kind"] == "login") == ("why" not in line) for line in lines)
    return [(line["who"], line["what"], line["allowed"]) for line in lines]


async def shake_hands(replica, tls, source="127.0.0.1"):
    """Connect with a certificate, and close. Returns the connection's own address."""
    own = source, 0
    _, writer = await asyncio.open_connection("127.0.0.1", replica.port, ssl=tls.client(), local_addr=own)
    host, port = writer.get_extra_info("sockname")
    writer.close()
    with suppress(OSError):
        await writer.wait_closed()
    return f"{host}:{port}"


# ---- Streams


def test_each_stream_has_one_line_with_its_certificate(tmp_path):
    expected = {}

    async def scenario(replica):
        for name, login, line in (
            ("app", None, ("app", "certificate login", True)),
            ("app", Login("shop", "token"), ("shop", "login", True)),
            (
                NodeName("c"),
                NodeLogin(Member("c", 1, 2), Secrets()),
                ("replica 2 of group 1", "certificate login", True),
            ),
            (NodeName("c"), AssertedLogin("app", "00"), ("app", "asserted login", True)),
        ):
            tls, serial = replica.certify(name)
            call, expected[serial] = replica.stream(tls, login), [line]
            assert [await call(), await call()] == [Code.OK] * 2

    replica = run_replica(tmp_path, scenario)
    assert {serial: logins(replica, serial=serial, listener="stream") for serial in expected} == expected
    assert len(replica.lines()) == len(expected)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("name", "login", "who", "what"),
    [
        ("nobody", None, "nobody", "certificate login"),
        ("app", Login("shop", "guess"), "shop", "login"),
        ("app", NodeLogin(Member("c", 1, 2), Secrets()), "app", "certificate login"),
        ("app", AssertedLogin("shop", "00"), "shop", "asserted login"),
        (NodeName("c"), AssertedLogin("nobody", "00"), "nobody", "asserted login"),
        (NodeName("c"), AssertedLogin("app", "01"), "app", "asserted login"),
    ],
)
def test_a_rejected_stream_has_a_line_with_its_certificate(tmp_path, name, login, who, what):
    async def scenario(replica):
        replica.accounts = replace(replica.accounts, revoked={b"\1": ctl.Revocation(id=b"\1")})
        tls, serial = replica.certify(name)
        assert await replica.stream(tls, login)() is not Code.OK
        await replica.until_audited(kind="login refused", serial=serial)

    replica = run_replica(tmp_path, scenario)
    assert set(logins(replica)) == {(who, what, False)}
    assert not replica.lines(allowed=True)


@pytest.mark.parametrize("has_users", [True, False])
def test_a_certificate_that_is_accepted_later_gets_a_line_then(tmp_path, has_users):
    async def scenario(replica):
        replica.accounts = replica.accounts if has_users else None
        tls, _ = replica.certify("new")
        on_stream = replica.stream(tls)
        async with replica.grpc(tls) as by_grpc:
            assert await on_stream() is not Code.OK and await by_grpc() != "OK"
            replica.accounts = WITH_NEW_USER
            for _ in range(2):
                assert await on_stream() is Code.OK and await by_grpc() == "OK"

    replica = run_replica(tmp_path, scenario)
    expected = [("new", "certificate login", False)] * has_users + [("new", "certificate login", True)]
    assert logins(replica, listener="stream") == logins(replica, listener="grpc") == expected


def test_certificates_are_recorded_while_access_control_is_off(tmp_path):
    async def scenario(replica):
        replica.accounts = Accounts()
        tls, _ = replica.certify("anyone")
        async with replica.grpc(tls) as call:
            assert await replica.stream(tls)() is Code.OK and await call() == "OK"

    assert logins(run_replica(tmp_path, scenario)) == [("anyone", "certificate login", True)] * 2


# ---- Forwarding


@pytest.mark.parametrize(
    ("name", "login", "origins"),
    [
        (NodeName("c"), AssertedLogin("app", "00"), [CALLER]),
        (NodeName("c", 1, 2), Login("shop", "token"), [CALLER]),
        (NodeName("c"), NodeLogin(Member("c", 1, 2), Secrets()), []),
        ("app", Login("shop", "token"), []),
    ],
)
def test_only_a_process_that_acts_for_a_user_names_an_origin(tmp_path, name, login, origins):
    async def scenario(replica):
        ORIGIN.set(CALLER)
        tls, serial = replica.certify(name)
        assert await replica.stream(tls, login)() is Code.OK
        await replica.until_audited(kind="login", serial=serial)

    lines = [line for line in run_replica(tmp_path, scenario).lines() if "origin_address" in line]
    assert [Origin(line["origin_address"], line["origin_serial"]) for line in lines] == origins


@pytest.mark.parametrize(("excess", "origin"), [(0, CALLER), (1, None)])
def test_an_origin_that_does_not_fit_is_left_out(excess, origin):
    room = MAX_TEXT_BYTES - len(Hello(b"").with_origin(CALLER).dialled)
    hello = Hello(bytes(32), dialled="a" * (room + excess)).with_origin(CALLER)
    assert Hello.decode(hello.encode()).origin == origin


# ---- gRPC and the web page


def test_a_grpc_connection_has_one_line_for_each_login(tmp_path):
    async def scenario(replica):
        tls, replica.serial = replica.certify("app")
        async with replica.grpc(tls) as call:
            for _ in range(3):
                assert [await call(), await call(SHOP), await call(path=WATCH)] == ["OK"] * 3
                for wrong in ("Bearer shop:guess", "Bearer misplaced:shop", "Bearer misplaced"):
                    assert await call(("authorization", wrong)) != "OK"
        async with replica.grpc(tls) as call:
            assert await call() == "OK"

    replica = run_replica(tmp_path, scenario)
    assert logins(replica, listener="grpc") == [
        ("app", "certificate login", True),
        ("shop", "login", True),
        ("shop", "login", False),
        ("", "login", False),
        ("app", "login", False),
        ("app", "certificate login", True),
    ]
    assert replica.lines(kind="denied") and not replica.lines(kind="tls")
    assert {line["serial"] for line in replica.lines()} == {replica.serial}
    assert "misplaced" not in replica.path.read_text()


def test_a_grpc_call_with_the_certificate_of_a_node_is_recorded(tmp_path):
    async def scenario(replica):
        tls, replica.serial = replica.certify(NodeName("c"))
        async with replica.grpc(tls) as call:
            assert [await call(), await call(SHOP)] == ["PERMISSION_DENIED", "OK"]

    replica = run_replica(tmp_path, scenario)
    assert logins(replica, serial=replica.serial) == [("", "certificate login", False), ("shop", "login", True)]


@pytest.mark.parametrize("is_enabled", [True, False])
def test_without_tls_only_the_grpc_calls_with_a_token_are_logins(is_enabled):
    audit, accounts = RecordingAudit(), Accounts(1, is_enabled, USERS)
    access = AccessControl(lambda: accounts, MEMBER, Secrets(), False, Limits(), audit)
    for login in (None, Login("shop", "token"), Login("shop", "guess")):
        access.audit_grpc_login("connection", access.grpc_caller(login, "10.0.0.9:1"), login)
    assert [line["allowed"] for line in audit.lines] == [True, False][: 1 + is_enabled]


def test_a_browser_has_one_line_for_each_connection():
    audit, accounts = RecordingAudit(), Accounts(1, True, USERS)
    access = AccessControl(lambda: accounts, MEMBER, Secrets(), False, Limits(), audit)
    for address in ("10.0.0.9:1", "10.0.0.9:1", "10.0.0.9:2"):
        assert access.login_rejection(None, address)
        assert not access.login_rejection(Login("shop", "token"), address)
    lines = [(line["who"], line["listener"], line["address"]) for line in audit.lines]
    assert lines == [("shop", "page", "10.0.0.9:1"), ("shop", "page", "10.0.0.9:2")]


@pytest.mark.parametrize(("connections", "lines"), [("aba", 2), ("abca", 4)])
def test_a_bounded_number_of_logins_is_remembered(monkeypatch, connections, lines):
    monkeypatch.setattr(request_logins, "MAX_REMEMBERED_LOGINS", 2)
    audit = RecordingAudit()
    recorder = request_logins.RequestLogins(audit, "grpc")
    for connection in connections:
        recorder.record(Accounts(), connection, Caller(serial="2A"), None)
    assert len(audit.lines) == lines


# ---- Certificates without a login


def test_a_connection_without_a_login_leaves_its_certificate(tmp_path):
    async def scenario(replica):
        tls, serial = replica.certify("app")
        async with replica.grpc(tls) as call:
            assert await call(path=HEALTH) == "OK"
        await replica.until_audited(kind="tls", serial=serial, who="app", allowed=True)
        address = await shake_hands(replica, tls)
        await replica.until_audited(kind="tls", serial=serial, address=address, allowed=True)

    assert len(run_replica(tmp_path, scenario).lines()) == 2


@pytest.mark.versions
@pytest.mark.parametrize("loop_factory", [uvloop.new_event_loop, asyncio.new_event_loop])
def test_a_certificate_that_tls_rejects_is_recorded(tmp_path, monkeypatch, loop_factory):
    async def scenario(replica):
        revoked, _ = replica.certify("revoked")
        replica.files.revoke([certificate_id(revoked.shown())])
        (tmp_path / "other").mkdir()
        other = certified(Authority(tmp_path / "other"), "foreign")
        foreign = Tls(other.cert, other.key, revoked.ca)
        monkeypatch.setattr(certificates, "VALIDITY_DAYS", -1 / 1440)
        expired, _ = replica.certify("expired")
        for who, tls, why, is_verified in (
            ("revoked", revoked, REVOKED, True),
            ("expired", expired, "expired", False),
            ("foreign", foreign, "issuer", False),
        ):
            address = await shake_hands(replica, tls)
            await replica.until_audited(address=address)
            (line,) = replica.lines(address=address, kind="tls", allowed=False, who=who)
            assert line["serial"] == tls.shown()["serialNumber"] and why in line["why"]
            assert line.get("verified", True) is is_verified
        assert replica.files.server()._msg_callback is None, "the hook would slow down every record"

    run_replica(tmp_path, scenario, loop_factory)


def test_a_client_without_a_certificate_is_recorded_without_a_serial_number(tmp_path):
    async def scenario(replica):
        context = ssl.create_default_context(cafile=replica.authority.certificate)
        _, writer = await asyncio.open_connection("127.0.0.1", replica.port, ssl=context)
        await replica.until_audited(kind="tls", allowed=False)
        writer.transport.abort()

    (line,) = run_replica(tmp_path, scenario).lines()
    assert line.keys().isdisjoint({"serial", "verified"})


@pytest.mark.parametrize(
    "message", [b"", b"\x0b\0\0\4\0\0\0\0", b"\x0b\0\0\x09\0\0\0\5\0\0\x09ab", b"\xff" * 9]
)
def test_a_malformed_certificate_has_no_summary(message):
    assert PresentedCertificate(first_certificate(message), is_verified=False).summary() is None


def test_a_connection_that_a_revocation_closes_is_recorded(tmp_path):
    async def scenario(replica):
        tls, serial = replica.certify("app")
        assert await replica.stream(tls)() is Code.OK
        replica.listener.acceptor.evict_revoked({certificate_id(tls.shown())})
        await replica.until_audited(kind="connection", serial=serial, why=REVOKED)

    run_replica(tmp_path, scenario)


# ---- The manual's recipe


@pytest.mark.processes
def test_the_serial_number_of_revoke_or_openssl_finds_the_uses_of_that_certificate_alone(tmp_path, monkeypatch):
    directory = tmp_path / "replica"
    directory.mkdir()

    async def scenario(replica):
        for number, name in ((0xABC0, "shop"), (0xABC, "app")):  # OpenSSL writes the second one as 0ABC.
            monkeypatch.setattr(certificates, "_serial_number", lambda _, number=number: number)
            tls, _ = replica.certify(name)
            assert await replica.stream(tls)() is Code.OK

    run_replica(directory, scenario)
    (issued,) = read_certificates(directory / "app.pem")
    for serial in (issued.revocation.serial, "0ABC", "serial=0ABC"):
        assert [json.loads(line)["who"] for line in lines_with_serial(tmp_path, serial)] == ["app"]
