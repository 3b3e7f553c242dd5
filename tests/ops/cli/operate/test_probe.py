"""The client of the health probes, against every valid reply and against bad ones."""

import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from shardkv.wire.calls import Code, ok_reply, reject
from shardkv.wire.util import ready_probe
from shardkv_ops.cli.operate import probe

pytestmark = pytest.mark.versions


@pytest.fixture(autouse=True)
def without_a_local_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@contextmanager
def server_that_replies(request: bytes, *replies: bytes) -> Iterator[str]:
    """Yield the address of a server that expects one connection with this request for each reply."""

    def serve() -> None:
        for reply in replies:
            with server.accept()[0] as connection:
                assert connection.recv(100) == request
                connection.sendall(reply)

    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor(1) as threads:
        server.settimeout(30)
        serving = threads.submit(serve)
        yield f"127.0.0.1:{server.getsockname()[1]}"
        serving.result()


@pytest.mark.parametrize(("status", "exit_status"), [("SERVING", 0), ("NO_REPLICAS", 0), ("NOT_SERVING", 1)])
def test_the_probe_prints_each_status_and_exits_accordingly(
    status: str, exit_status: int, capsys: pytest.CaptureFixture[str]
) -> None:
    with server_that_replies(ready_probe.LIVENESS_REQUEST, *[status.encode()] * 2) as address:
        assert probe.run([address, "--alive", "--timeout", "30"]) == 0
        assert capsys.readouterr().out == f"{status}\n"
        assert probe.run([address, "--timeout", "30"]) == exit_status
    assert capsys.readouterr() == (
        ("", f"shardkv: {address} says {status}\n") if exit_status else (f"{status}\n", "")
    )


@pytest.mark.parametrize(
    ("reply", "status", "printed"),
    [
        (ok_reply(b""), 0, "READY\n"),
        (reject(Code.RETRY, "it is \x1bbehind"), 1, "is not ready: it is behind\n"),
        (reject(Code.RETRY), 1, "is not ready: it gives no reason\n"),
    ],
)
def test_a_readiness_probe_prints_the_reason(
    reply: bytes, status: int, printed: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with server_that_replies(ready_probe.REQUEST, reply) as address:
        assert probe.run([address, "--ready"]) == status
    assert "".join(capsys.readouterr()).endswith(printed)
    assert probe.run([address, "--ready"]) == 3, "nothing listens any more"


@pytest.mark.parametrize(
    ("option", "sent"), [("--alive", ready_probe.LIVENESS_REQUEST), ("--ready", ready_probe.REQUEST)]
)
@pytest.mark.parametrize(
    ("reply", "reason"), [(b"", "was closed"), (b"HTTP/1.1 400 \xff", "is not that of a replica or node")]
)
def test_unexpected_replies_count_as_no_reply(
    option: str, sent: bytes, reply: bytes, reason: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with server_that_replies(sent, reply, reply) as address:  # The second request would use TLS files.
        assert probe.run([address, option, "--timeout", "30"]) == 3
    assert capsys.readouterr().err.endswith(f"{reason}\n")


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
