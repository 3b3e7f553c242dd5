"""What a server reports while a large record is still arriving: pongs to the client, the method to a hook."""

import asyncio

import pytest

from shardkv.wire.rpc.handshake import Authenticator
from shardkv.wire.rpc.stream import (
    ARRIVAL_REPORT_SECONDS,
    CALL,
    MAX_METHOD_BYTES,
    MESSAGE,
    PONG,
    RECORD,
    SMALL_PAYLOAD_BYTES,
    Parser,
)
from tests.sim.environment.virtual_time import in_virtual_time
from tests.wire.acceptor_scene import LoginAuthorizer
from tests.wire.raw_records import anonymous_hello
from tests.wire.streams import A, Memory
from tests.wire.untracked import untracked_stream

ONE_PONG = RECORD.pack(PONG, 0, 0, 0)
LARGE = SMALL_PAYLOAD_BYTES + 1
LONGEST_METHOD = "m" * MAX_METHOD_BYTES


def head(method: str = "raft", kind: int = MESSAGE, length: int = LARGE) -> bytes:
    return RECORD.pack(kind, 1, len(method), length) + method.encode()


@pytest.mark.parametrize(
    ("received", "method"),
    [
        (head() + bytes(100), "raft"),
        (head(length=SMALL_PAYLOAD_BYTES) + bytes(100), None),
        (head(kind=CALL) + bytes(100), None),
        (head(LONGEST_METHOD), LONGEST_METHOD),
        (head(LONGEST_METHOD)[:-1], None),
    ],
    ids=["large", "small", "call", "whole method", "part of the method"],
)
def test_only_a_large_message_is_named_and_only_by_its_whole_method(received, method) -> None:
    parser = Parser()
    parser.feed(received)
    assert parser.large_message_method() == method


class Receiver:
    """A server's stream after the handshake."""

    def __init__(self) -> None:
        self.reported: list[str] = []
        self.stream = untracked_stream(Authenticator(A), None, lambda *_: None)
        self.stream.on_arriving = lambda method: self.reported.append(method) or True
        self.socket = Memory(self.stream)
        self.stream.data_received(anonymous_hello("c"))
        self.socket.forget()


@in_virtual_time
async def test_progress_is_reported_at_once_and_then_once_per_interval() -> None:
    receiver, reports = Receiver(), []
    receiver.stream.data_received(head() + bytes(100))
    for _ in range(2):
        reports.append(len(receiver.reported))
        await asyncio.sleep(ARRIVAL_REPORT_SECONDS / 2)
        receiver.stream.data_received(b"x")
    assert reports == [1, 1]
    assert receiver.reported == ["raft"] * 2 and receiver.socket.written == ONE_PONG * 2


@in_virtual_time
async def test_a_whole_record_causes_no_report() -> None:
    receiver = Receiver()
    receiver.stream.data_received(head() + bytes(LARGE))
    assert not receiver.reported and not receiver.socket.written


@in_virtual_time
async def test_a_large_call_causes_pongs_but_does_not_reach_the_hook() -> None:
    receiver = Receiver()
    receiver.stream.data_received(head(kind=CALL) + bytes(100))
    assert not receiver.reported and receiver.socket.written == ONE_PONG


@in_virtual_time
async def test_a_large_message_causes_pongs_also_without_a_hook() -> None:
    receiver = Receiver()
    receiver.stream.on_arriving = None
    receiver.stream.data_received(head() + bytes(100))
    assert receiver.socket.written == ONE_PONG and not receiver.socket.closed


@in_virtual_time
async def test_no_pongs_pile_up_for_a_client_that_does_not_read() -> None:
    receiver = Receiver()
    receiver.stream.pause_writing()
    receiver.stream.data_received(head() + bytes(100))
    receiver.stream.resume_writing()
    assert receiver.reported == ["raft"] and not receiver.socket.written


@in_virtual_time
async def test_bytes_that_are_delivered_after_the_close_are_not_reported() -> None:
    receiver = Receiver()
    receiver.socket.abort()
    receiver.stream.data_received(head() + bytes(100))
    assert not receiver.reported


@in_virtual_time
async def test_a_client_that_has_not_logged_in_gets_no_pong() -> None:
    socket = Memory(stream := untracked_stream(Authenticator(A), None, None, LoginAuthorizer()))
    stream.data_received(anonymous_hello("c")[:-1])
    assert not socket.written
    stream.data_received(anonymous_hello("c")[-1:])
    socket.forget()
    await asyncio.sleep(ARRIVAL_REPORT_SECONDS)
    stream.data_received(head(length=200) + bytes(100))
    assert not socket.written
