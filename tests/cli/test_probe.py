"""The health probe's own small gRPC client, tested against grpcio's health service and against bad replies."""

from __future__ import annotations

import socket
import struct
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

from shardkv.cli import probe
from shardkv.cli.probe import DATA, END_STREAM, HEADERS, RST_STREAM, SETTINGS
from shardkv.wire.calls import Code, ok_reply, reject
from shardkv.wire.util import ready_probe

pytestmark = pytest.mark.versions


@pytest.fixture
def servicer() -> Iterator[tuple[health.HealthServicer, str]]:
    """A health service of grpcio, and its address."""
    answers = health.HealthServicer()
    with ThreadPoolExecutor(2) as threads:
        server = grpc.server(threads)
        health_pb2_grpc.add_HealthServicer_to_server(answers, server)
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        yield answers, f"127.0.0.1:{port}"
        server.stop(None).wait()


def test_every_status_of_a_grpc_server_is_understood(
    servicer: tuple[health.HealthServicer, str],
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(tmp_path)
    answers, address = servicer
    for name, value in health_pb2.HealthCheckResponse.ServingStatus.items():
        answers.set("", value)
        assert probe.check(address, 5.0) == name
        assert probe.run([address]) == (0 if name == "SERVING" else 1)
        assert probe.run([address, "--alive", "--timeout", "5"]) == 0
    captured = capsys.readouterr()
    assert f"shardkv: {address} says NOT_SERVING\n" in captured.err and "SERVING\n" in captured.out


def test_a_server_that_cannot_report_its_readiness_is_not_ready(
    servicer: tuple[health.HealthServicer, str],
) -> None:
    assert probe._request_readiness(servicer[1], 5.0, None) == probe.NO_READINESS


@pytest.mark.parametrize(
    ("reply", "status", "printed"),
    [
        (ok_reply(b""), 0, "READY\n"),
        (reject(Code.RETRY, "it is \x1bbehind"), 1, "is not ready: it is behind\n"),
        (reject(Code.RETRY), 1, "is not ready: it gives no reason\n"),
    ],
)
def test_a_readiness_probe_prints_the_reason(
    reply: bytes,
    status: int,
    printed: str,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def serve() -> None:
        with server.accept()[0] as connection:
            assert connection.recv(100) == ready_probe.REQUEST
            connection.sendall(reply)

    monkeypatch.chdir(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor(1) as threads:
        address, serving = f"127.0.0.1:{server.getsockname()[1]}", threads.submit(serve)
        assert probe.run([address, "--ready"]) == status
        serving.result()
    assert "".join(capsys.readouterr()).endswith(printed)
    assert probe.run([address, "--ready"]) == 3, "nothing listens any more"


def test_a_server_without_a_health_service_is_unhealthy() -> None:
    with ThreadPoolExecutor(1) as threads:
        server = grpc.server(threads)
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        with pytest.raises(probe.NoReply, match="refused the health check"):
            probe.check(f"127.0.0.1:{port}", 5.0)
        server.stop(None).wait()


@pytest.mark.parametrize(
    "frames",
    [
        [],
        [(HEADERS, END_STREAM, b"")],
        [(RST_STREAM, 0, bytes(4))],
        [(SETTINGS, 0, b""), (DATA, END_STREAM, b"")],
        [(DATA, 0, struct.pack(">BI", 0, 2) + b"\x08\x09")],  # An unknown status.
        # Compressed, although the client did not offer that.
        [(DATA, 0, struct.pack(">BI", 1, 2) + b"\x08\x01")],
        [(DATA, 0, struct.pack(">BI", 0, 3) + b"\x10\x01\x01")],
    ],
)
def test_unexpected_replies_count_as_no_reply(frames: list[tuple[int, int, bytes]]) -> None:
    with pytest.raises(ValueError, match="health check"):
        probe._read_status(iter(frames))


def test_a_status_may_come_in_pieces_and_padded() -> None:
    pieces = [(DATA, 0, bytes(3)), (DATA, 0, b"\0\x02\x08"), (DATA, probe.PADDED, b"\x02\x01\0\0")]
    assert probe._read_status(iter(pieces)) == "SERVING"


@pytest.mark.parametrize(
    "arguments",
    [
        [],
        ["--help"],
        ["x"],
        ["a:1", "b:2"],
        ["a:1", "-o", "json"],
        ["a:1", "--timeout", "soon"],
        ["a:1", "--tls-key"],
        ["a:1", "--alive", "--ready"],
    ],
)
def test_other_arguments_fall_through_to_the_full_command(arguments: list[str]) -> None:
    assert probe.run(arguments) is None


def test_a_probe_ends_in_time_whatever_it_waits_for(monkeypatch: pytest.MonkeyPatch) -> None:
    """The timeout covers the whole probe, including name resolution and a TLS handshake that arrives in small
    pieces.
    """
    never = threading.Event()
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: never.wait(60))
    began = time.monotonic()
    with pytest.raises(probe.NoReply, match=r"does not answer within 0\.1 s: .* name server for some\.where"):
        probe.check("some.where:1", 0.1)
    never.set()
    assert time.monotonic() - began < 30
