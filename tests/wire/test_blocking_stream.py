"""A blocking stream finds its reply in any sequence of reads, and sends nothing to a peer that has left."""

import socket
import time
from collections.abc import Iterator

import pytest

from shardkv.wire.calls import Unreachable
from shardkv.wire.rpc.blocking_stream import BlockingStream
from shardkv.wire.rpc.stream import CALL, PING, PONG, RECORD, REPLY

Pair = tuple[BlockingStream, socket.socket]


@pytest.fixture
def pair() -> Iterator[Pair]:
    """A stream, and the server's end of it."""
    client, server = socket.socketpair()
    client.setblocking(False)
    with client, server:
        yield BlockingStream("server:1", client, 0.0), server


def record(kind: int, payload: bytes = b"") -> bytes:
    return RECORD.pack(kind, int(kind in (CALL, REPLY)), 0, len(payload)) + payload


def test_a_reply_may_be_split_anywhere_even_if_it_contains_a_record(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    (stream, server), pieces = pair, list[bytes]()
    value = b"value" + record(REPLY, b"not the reply")
    reply = record(REPLY, value)
    monkeypatch.setattr(stream, "_wait", lambda seconds: server.sendall(pieces.pop(0)))
    for split in range(1, len(reply)):
        pieces += reply[:split], reply[split:]
        assert stream.call(b"", b"", time.monotonic() + 60) == value


def test_a_ping_is_answered_before_the_call_and_during_it(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    (stream, server), pieces = pair, [record(PING), record(REPLY, b"done")]
    monkeypatch.setattr(stream, "_wait", lambda seconds: server.sendall(pieces.pop(0)))
    server.sendall(record(PING))
    assert stream.call(b"", b"work", time.monotonic() + 60) == b"done"
    assert server.recv(1024) == record(PONG) + record(CALL, b"work") + record(PONG)


@pytest.mark.parametrize("last_words", [b"", record(PING), record(PONG)])
def test_a_call_to_a_peer_that_has_left_is_not_sent(pair: Pair, last_words: bytes) -> None:
    stream, server = pair
    server.sendall(last_words)
    server.shutdown(socket.SHUT_WR)
    reply = stream.call(b"", b"work", time.monotonic() + 60)
    assert isinstance(reply, Unreachable) and not reply.was_sent
