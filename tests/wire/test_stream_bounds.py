"""Backpressure on streams: a client that sends too many calls, or does not read its replies, does not affect
other clients.
"""

import asyncio
from collections import Counter

from shardkv.wire.calls import Code, reject
from shardkv.wire.rpc.acceptor import Inbound
from shardkv.wire.rpc.handshake import NONCE_BYTES, RELOAD_USERS, Authenticator, Hello
from shardkv.wire.rpc.server_stream import (
    MAX_CALLS_PER_ITERATION,
    MAX_CONCURRENT_CALLS,
    MAX_UNREAD_BYTES,
    ServerStream,
)
from shardkv.wire.rpc.stream import (
    CALL,
    MESSAGE,
    PING,
    PONG,
    PROTOCOL_VERSION,
    RECORD,
    SMALL_PAYLOAD_BYTES,
    pack_hello,
)
from shardkv.wire.security.auth import AllowAll, AuthState, Caller, LoginKind
from shardkv.wire.security.secrets import Secrets
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import run
from tests.wire.raw_records import anonymous_hello, call
from tests.wire.streams import A, Memory
from tests.wire.untracked import Untracked, untracked_stream

CALLS = 3_000
ANSWER_BYTES = 20_000


class Greedy:
    """A client that has sent `CALLS` calls at once, and counts those that were begun."""

    def __init__(self, answer_bytes: int = 1, waits: bool = False) -> None:
        self.turn, self.begun, self.answers_now = 0, Counter[int](), asyncio.Event()
        self.order: list[int] = []
        if not waits:
            self.answers_now.set()
        self._answer = bytes(answer_bytes)
        self.stream = untracked_stream(Authenticator(A, Secrets([])), self._serve, lambda *_: None)
        self.transport = Memory(self.stream)

    async def _serve(self, method: str, payload: bytes) -> bytes:
        self.begun[self.turn] += 1
        self.order.append(int.from_bytes(payload))
        await self.answers_now.wait()
        return self._answer

    def send(self) -> None:
        self.stream.data_received(anonymous_hello() + b"".join(map(call, range(CALLS))))

    async def turns(self, count: int) -> None:
        for _ in range(count):
            self.turn += 1
            await asyncio.sleep(0)


@in_virtual_time
async def test_thousands_of_calls_in_one_read_do_not_starve_other_clients() -> None:
    client = Greedy()
    client.send()
    await client.turns(CALLS)
    assert client.order == list(range(CALLS))
    assert max(client.begun.values()) <= MAX_CALLS_PER_ITERATION


@in_virtual_time
async def test_pending_calls_are_bounded_and_the_others_start_when_they_end() -> None:
    client = Greedy(waits=True)
    client.send()
    await client.turns(CALLS)
    assert len(client.order) == MAX_CONCURRENT_CALLS
    client.answers_now.set()
    await client.turns(CALLS)
    assert client.order == list(range(CALLS))


@in_virtual_time
async def test_a_client_that_does_not_read_is_not_read_from() -> None:
    client = Greedy(ANSWER_BYTES)
    client.stream.pause_writing()
    client.send()
    await client.turns(CALLS)
    assert client.stream.queued_bytes < MAX_UNREAD_BYTES + 2 * MAX_CALLS_PER_ITERATION * ANSWER_BYTES
    assert not client.transport.closed
    client.stream.resume_writing()
    await client.turns(CALLS)
    assert client.order == list(range(CALLS))


@in_virtual_time
async def test_many_pings_in_one_read_get_one_reply() -> None:
    """A process that was paused finds many. The other end may be gone, and the loop would log each failed
    write.
    """
    client = Greedy()
    client.stream.data_received(anonymous_hello() + RECORD.pack(PING, 0, 0, 0) * 40)
    assert client.transport.written.count(RECORD.pack(PONG, 0, 0, 0)) == 1


@in_virtual_time
async def test_a_client_that_waits_for_its_login_is_not_read_from():
    """An unauthenticated client could otherwise fill the server's memory while the server refreshes its
    users.
    """
    refreshed = asyncio.Event()
    greeter = Authenticator(A, Secrets([]), refresh=refreshed.wait)
    stream = untracked_stream(greeter, None, None)
    transport = Memory(stream)
    hello = Hello(
        bytes(NONCE_BYTES), LoginKind.USER, replica=RELOAD_USERS, name="app", channel_binding=b"127.0.0.1:1"
    )
    stream.data_received(pack_hello(PROTOCOL_VERSION, hello.encode()))
    assert not transport.is_read
    stream.resume_writing()
    assert not transport.is_read
    refreshed.set()
    while not transport.written:
        await asyncio.sleep(0)
    assert transport.is_read


def test_a_client_that_is_admitted_later_may_send_large_records_at_once() -> None:
    """This happens when access control is switched off."""

    class Gate(AllowAll):
        is_open = False

        def auth_state(self, caller: Caller) -> tuple[AuthState, str]:
            return (AuthState.KNOWN if self.is_open else AuthState.UNAUTHENTICATED), ""

        def rejection(self, caller: Caller, method: str, payload: bytes) -> bytes | None:
            return None if self.is_open else reject(Code.DENIED, "closed")

    async def scenario() -> None:
        taken, gate = list[int](), Gate()

        async def serve(method: str, payload: bytes) -> bytes:
            taken.append(len(payload))
            return b""

        stream = untracked_stream(Authenticator(A, Secrets([])), serve, lambda *_: None, gate)
        Memory(stream)
        size = 2 * SMALL_PAYLOAD_BYTES
        large = RECORD.pack(CALL, 1, 3, size) + b"ask" + bytes(size)
        stream.data_received(anonymous_hello() + large)
        gate.is_open = True
        for _ in range(2):  # The first call is rejected, and has to be sent again.
            stream.data_received(large)
        await asyncio.sleep(0)
        assert taken == [size]

    run(scenario())


def test_a_user_with_too_many_connections_is_rejected_even_on_an_already_admitted_stream() -> None:
    """This happens when access control is switched on: from then on, the user's connections count."""

    class Settled(AllowAll):
        def fast_path(self, caller, method):
            return bytes

    class Full(Untracked):
        is_full = False

        def set_auth_state(self, inbound: Inbound, auth_state: AuthState, owner: str) -> None:
            inbound.over_quota = self.is_full

    async def scenario() -> None:
        served, full = list[str](), Full()

        async def serve(method: str, payload: bytes) -> bytes:
            served.append(method)
            return b""

        inbound = Inbound("a", "a", 0.0, full)
        stream = ServerStream(Authenticator(A, Secrets([])), serve, lambda *_: None, Settled(), inbound)
        Memory(stream)
        stream.data_received(anonymous_hello() + call(1))
        await asyncio.sleep(0)
        full.is_full = True
        assert inbound.recheck is not None
        inbound.recheck()
        for kind in (MESSAGE, CALL):
            stream.data_received(bytes([kind]) + call(2)[1:])
            await asyncio.sleep(1)
        assert served == ["ask"]

    run(scenario())
