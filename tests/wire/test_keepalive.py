"""Tests keepalive: a stream whose peer is gone is soon closed and redialled, and a malformed address delays
nothing.
"""

import asyncio
import itertools
import socket
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from unittest.mock import patch

import pytest

from shardkv.wire.calls import Unreachable
from shardkv.wire.rpc import server_stream, stream
from shardkv.wire.rpc.dialer import CONNECT_SECONDS, Connection
from shardkv.wire.rpc.handshake import Authenticator
from shardkv.wire.rpc.server_stream import ServerStream
from shardkv.wire.rpc.stream import (
    BACKGROUND_PING_SECONDS,
    DEAD_PEER_SECONDS,
    KERNEL_TIMEOUT_SECONDS,
    MAX_PING_SECONDS,
    MIN_PONG_TIMEOUT_SECONDS,
    PING,
    PING_SECONDS,
    PONG,
    RECORD,
    Keepalive,
)
from shardkv.wire.security.auth import Member
from shardkv.wire.util.address import split_address
from tests.helpers.runners import run_with
from tests.sim.loop import run
from tests.wire.cable import Cable, End
from tests.wire.packet_loss import lose_all
from tests.wire.raw_records import anonymous_hello
from tests.wire.streams import Memory, Server, run_scenario
from tests.wire.untracked import untracked_stream


def on_a_cable(scenario: Callable[[Cable, Connection, list[float]], Awaitable[None]]) -> None:
    async def main() -> None:
        cable, broke = Cable(), list[float]()
        loop = asyncio.get_running_loop()
        loop.create_connection = cable.dial  # type: ignore[method-assign]
        connection = Connection("127.0.0.1:1", lambda: "c", lambda: broke.append(loop.time()))
        try:
            await scenario(cable, connection, broke)
        finally:
            await connection.close()
            for each in cable.streams:
                each.abort()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(stream, "acked_bytes", lambda end: end.accepted)
        # As a proxy does, the machine at the cable acknowledges what is lost behind it.
        patch.setattr(server_stream, "is_peer_kernel_alive", lambda end: True)
        run(main())


def test_both_ends_give_up_a_stream_whose_cable_is_out_and_the_next_message_dials_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The server waits longer than the client, because a machine still acknowledges its data."""
    monkeypatch.setattr(server_stream, "STALLED_CLIENT_SECONDS", DEAD_PEER_SECONDS + PING_SECONDS)

    async def scenario(cable: Cable, connection: Connection, broke: list[float]) -> None:
        loop = asyncio.get_running_loop()
        assert await connection.call("echo", b"1", 1.0) == b"1"
        cable.plugged = False
        pulled = loop.time()
        while not broke or cable.streams[0]._transport is not None:
            await asyncio.sleep(0.05)
        assert broke[0] - pulled < DEAD_PEER_SECONDS + 2 * PING_SECONDS
        cable.plugged = True
        healed = loop.time()
        while True:
            try:
                assert await connection.call("echo", b"2", 1.0) == b"2"
                break
            except Unreachable:
                await asyncio.sleep(0.02)
        assert loop.time() - healed < 1.0, "the stream is reopened at once"

    on_a_cable(scenario)


@run_with(on_a_cable)
async def test_a_stream_without_traffic_and_a_call_that_takes_long_are_kept(
    cable: Cable, connection: Connection, broke: list[float]
) -> None:
    assert await connection.call("slow", b"1", 20.0) == b"1"
    assert not broke and len(cable.streams) == 1


@run_with(on_a_cable)
async def test_the_first_message_after_a_long_idle_time_soon_detects_a_dead_peer(
    cable: Cable, connection: Connection, broke: list[float]
) -> None:
    """An idle stream is pinged rarely, and Raft's one-way messages have no replies whose absence would show."""
    assert await connection.call("echo", b"1", 1.0) == b"1"
    assert connection._stream is not None
    while connection._stream.keepalive.ping_interval < MAX_PING_SECONDS:
        await asyncio.sleep(0.05)
    cable.plugged = False
    pulled = asyncio.get_running_loop().time()
    while not broke:
        connection.send_message("raft", b"mail")
        await asyncio.sleep(0.02)
    assert broke[0] - pulled < MAX_PING_SECONDS / 2


@run_with(on_a_cable)
async def test_an_unanswered_call_closes_a_stream_that_receives_nothing(
    cable: Cable, connection: Connection, broke: list[float]
) -> None:
    assert await connection.call("echo", b"1", 1.0) == b"1"
    cable.plugged = False
    with pytest.raises(Unreachable, match="it has stopped replying"):
        await connection.call("echo", b"2", 10 * PING_SECONDS)
    await asyncio.sleep(0.05)
    assert broke, "the next call dials again, without waiting for the rest of the silence"


@run_with(on_a_cable)
async def test_a_background_call_pings_half_as_often_and_still_detects_a_dead_peer(
    cable: Cable, connection: Connection, broke: list[float]
) -> None:
    """Each process of a cluster always has such a call in flight, and its pings would dominate an idle one's
    wake-ups.
    """
    asked = {}
    for method in ("kv.read", "ctl.accounts"):
        assert await connection.call("echo", b"1", 1.0) == b"1"
        assert connection._stream is not None
        while connection._stream.keepalive.ping_interval < MAX_PING_SECONDS:
            await asyncio.sleep(0.5)
        asked[method] = 0
        with patch.object(connection._stream, "send_record", wraps=connection._stream.send_record) as put:
            await connection.call(method, b"20", 30.0)
        asked[method] = sum(call.args[0] == PING for call in put.mock_calls)
    assert asked["ctl.accounts"] <= asked["kv.read"] / 2
    cable.plugged = False
    pulled = asyncio.get_running_loop().time()
    with pytest.raises(Unreachable, match="it has stopped replying"):
        await connection.call("ctl.accounts", b"20", 30.0)
    assert asyncio.get_running_loop().time() - pulled <= BACKGROUND_PING_SECONDS + 2 * MIN_PONG_TIMEOUT_SECONDS


@run_with(on_a_cable)
async def test_a_late_reply_to_a_background_call_does_not_close_the_stream(
    cable: Cable, connection: Connection, broke: list[float]
) -> None:
    """No ping has been sent when the call times out, so the silence proves nothing. Closing would fail other
    calls too.
    """
    assert await connection.call("echo", b"1", 1.0) == b"1"
    await asyncio.sleep(4 * MAX_PING_SECONDS)
    other = asyncio.create_task(connection.call("ctl.accounts", b"4", 9.0))
    with pytest.raises(Unreachable, match="no reply within 2 s"):
        await connection.call("ctl.report", b"3", 2.0)
    assert await other == b"4"


@run_with(on_a_cable)
async def test_a_slow_link_is_not_mistaken_for_a_dead_peer(
    cable: Cable, connection: Connection, broke: list[float]
) -> None:
    """At 10 Mbit/s, a ping waits behind 8 MB of log. If that closed the stream, the replica would never catch
    up.
    """
    assert await connection.call("echo", b"1", 5.0) == b"1"
    cable.bytes_per_second = 1 << 20
    connection.send_message("raft", bytes(5 << 20))
    assert await connection.call("echo", b"2", 25.0) == b"2"
    assert cable.one_way_messages == [bytes(5 << 20)] and not broke


def test_a_ping_may_take_as_long_as_the_rtt() -> None:
    """With a fixed half second, an intercontinental stream would break whenever a call followed a short idle
    time.
    """

    async def scenario(cable: Cable, connection: Connection, broke: list[float]) -> None:
        cable.delay = 0.05
        assert await connection.call("echo", b"1", 5.0) == b"1"
        assert connection._stream is not None
        assert connection._stream.keepalive.rtt_seconds >= 2 * cable.delay

    on_a_cable(scenario)

    silence, way = Keepalive(0.0, rtt_seconds=0.6), 0.6
    while not silence.check(silence.next_check_at)[0]:
        pass
    asked_at = silence.next_check_at - PING_SECONDS / 2
    assert not silence.is_pong_overdue(asked_at + way)
    assert silence.is_pong_overdue(asked_at + 2 * way)


@pytest.mark.parametrize("ways", [1, 3])
@run_with(on_a_cable)
async def test_a_server_a_second_away_is_reached_and_its_stream_is_kept(
    cable: Cable, connection: Connection, broke: list[float], *, ways: int
) -> None:
    """Neither the connection timeout nor the keepalive of an idle stream may be too short for this RTT."""
    loop, cable.delay, cable.ways = asyncio.get_running_loop(), 1.0, ways
    connection.send_message("raft", b"old")
    with pytest.raises(Unreachable) as raised:
        await connection.call("echo", b"1", 60.0)
    assert not raised.value.was_sent and loop.time() <= CONNECT_SECONDS, "another replica may be nearer"
    while True:
        try:
            assert await connection.call("echo", b"1", 60.0) == b"1"
            break
        except Unreachable:
            await asyncio.sleep(0.05)
    assert loop.time() < 2 * cable.delay * (ways + 2) + 0.1, (
        "this covers the connection, the welcome and the reply"
    )
    broke.clear()
    for pause in (0.5, 5.0, 60.0):
        await asyncio.sleep(pause)
        assert await connection.call("echo", b"2", 60.0) == b"2"
    assert not broke and len(cable.streams) == 1 and not cable.one_way_messages, (
        "a stale one-way message is dropped"
    )
    cable.streams[0].abort()
    await asyncio.sleep(2 * cable.delay)
    assert broke
    while len(cable.streams) == 1:
        connection.send_message("raft", b"new")
        await asyncio.sleep(0.05)
        assert loop.time() < 120, "it is reached again"


@run_with(on_a_cable)
async def test_a_server_is_reached_soon_after_its_cable_is_in_again(
    cable: Cable, connection: Connection, broke: list[float]
) -> None:
    """An older pending attempt must not block a new one for ten seconds, during which no leader could be
    elected.
    """
    loop, cable.plugged = asyncio.get_running_loop(), False
    for _ in range(3):
        with pytest.raises(Unreachable):
            await connection.call("echo", b"1", 60.0)
        await asyncio.sleep(0.1)
    cable.plugged, since = True, loop.time()
    while True:
        try:
            assert await connection.call("echo", b"1", 60.0) == b"1"
            break
        except Unreachable:
            await asyncio.sleep(0.05)
    assert loop.time() - since < CONNECT_SECONDS + 0.2


@run_with(on_a_cable)
async def test_a_connection_that_comes_after_a_quicker_one_is_closed(
    cable: Cable, connection: Connection, broke: list[float]
) -> None:
    """Otherwise it would replace the connection in use, which would never be closed."""
    cable.delay = 1.5
    with pytest.raises(Unreachable):
        await connection.call("echo", b"1", 60.0)
    cable.delay = 0.01
    await asyncio.sleep(0.1)
    assert await connection.call("slow", b"2", 60.0) == b"2"
    used, spare = cable.streams
    assert used._transport is not None and spare._transport is None


@run_with(on_a_cable)
async def test_the_delay_of_a_busy_server_in_greeting_does_not_count_as_rtt(
    cable: Cable, connection: Connection, broke: list[float]
) -> None:
    """Otherwise a clerk would turn to replicas that are farther away, and wait long for this one if it dies."""

    async def dial(factory, host, port, ssl=None):  # type: ignore[no-untyped-def]
        made = await cable.dial(factory, host, port)
        cable.delay = 1.0
        return made

    asyncio.get_running_loop().create_connection, cable.delay = dial, 0.01  # type: ignore[method-assign]
    asked = asyncio.create_task(connection.call("echo", b"1", 60.0))
    await asyncio.sleep(0.5)
    cable.delay = 0.01
    assert await asked == b"1" and connection.rtt() < 0.03
    stream = connection._stream
    assert stream is not None and stream.keepalive.pong_timeout > 1.0, "it may still be busy"
    await asyncio.sleep(60.0)
    assert stream.keepalive.pong_timeout == MIN_PONG_TIMEOUT_SECONDS


@run_with(on_a_cable)
async def test_a_connection_that_comes_at_the_last_moment_is_used(
    cable: Cable, connection: Connection, broke: list[float]
) -> None:
    """uvloop runs its timers before it resumes the task that has connected. That stream must not leak."""

    async def dial(factory, host, port, ssl=None):  # type: ignore[no-untyped-def]
        made = await cable.dial(factory, host, port)
        await asyncio.sleep(CONNECT_SECONDS)
        return made

    asyncio.get_running_loop().create_connection = dial  # type: ignore[method-assign]
    assert await connection.call("slow", b"1", 60.0) == b"1"
    assert not broke and len(cable.streams) == 1


@pytest.mark.parametrize("is_closed", [False, True])
@run_with(on_a_cable)
async def test_an_attempt_that_is_cancelled_as_it_succeeds_leaves_no_keepalive_timer(
    cable: Cable, connection: Connection, broke: list[float], *, is_closed: bool
) -> None:
    """uvloop closes such a connection without a callback, so its timer would raise every half second."""
    made = list[asyncio.Protocol]()

    class Closed(End):
        def abort(self) -> None: ...

    async def dial(factory, host, port, ssl=None):  # type: ignore[no-untyped-def]
        made.append(factory())
        made[0].connection_made(Closed(cable, made[0]))
        if is_closed:
            await asyncio.get_running_loop().create_future()
        raise TimeoutError

    asyncio.get_running_loop().create_connection = dial  # type: ignore[method-assign]
    asked = asyncio.create_task(connection.call("echo", b"1", 60.0))
    await asyncio.sleep(0.1)
    if is_closed:
        await connection.close()
    with pytest.raises(Unreachable):
        await asked
    assert made[0]._keepalive_timer.cancelled()  # type: ignore[attr-defined]


@run_with(on_a_cable)
async def test_an_unanswered_call_keeps_a_stream_on_which_other_calls_get_replies(
    cable: Cable, connection: Connection, broke: list[float]
) -> None:
    slow = asyncio.create_task(connection.call("slow", b"1", 2 * PING_SECONDS))
    while not slow.done():
        assert await connection.call("echo", b"2", 5.0) == b"2"
        await asyncio.sleep(0.05)
    with pytest.raises(Unreachable, match="no reply within"):
        slow.result()
    assert await connection.call("echo", b"3", 5.0) == b"3"
    assert not broke and len(cable.streams) == 1


@pytest.mark.costly
def test_a_stalled_client_keeps_its_stream_and_gets_its_reply() -> None:
    """Otherwise `backup create` on a busy machine would never finish, since it loses its streams while it waits
    for the CPU.
    """
    answer = bytes(16 << 20)  # This exceeds the buffers between the two ends.
    is_asked, is_held_up = threading.Event(), threading.Event()

    async def handler(method: str, payload: bytes) -> bytes:
        is_asked.set()
        await asyncio.to_thread(is_held_up.wait)
        return answer

    def stand_still() -> None:
        """Block the whole loop, as if the process got no processor time."""
        is_held_up.set()
        time.sleep(KERNEL_TIMEOUT_SECONDS + DEAD_PEER_SECONDS)

    async def client(address: str) -> int:
        broke = list[str]()
        connection = Connection(address, lambda: "c", lambda: broke.append("the stream broke"))
        asked = asyncio.create_task(connection.call("page", b"", 60.0))
        await asyncio.to_thread(is_asked.wait)
        stand_still()
        size = len(await asked)
        await connection.close()
        assert broke == ["the stream broke"], "the stream broke only when it was closed"
        return size

    async def main() -> None:
        def accept() -> ServerStream:
            return untracked_stream(
                Authenticator(Member("c", 1, 1)), handler, lambda method, payload, stream: None
            )

        server = await asyncio.get_running_loop().create_server(accept, "127.0.0.1", 0)
        port = server.sockets[0].getsockname()[1]
        assert await asyncio.to_thread(asyncio.run, client(f"127.0.0.1:{port}")) == len(answer)
        server.close()

    asyncio.run(main())


@pytest.mark.costly
@pytest.mark.skipif(sys.platform != "linux", reason="Linux tells what the other end has acknowledged")
def test_a_server_does_not_wait_long_for_a_machine_that_is_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    """It waits a minute only if the peer's machine still acknowledges. Ten thousand dead connections must go
    sooner.
    """
    monkeypatch.setattr(stream, "PING_SECONDS", 0.2)
    monkeypatch.setattr(stream, "DEAD_PEER_SECONDS", 0.6)

    async def scenario() -> None:
        server = await Server().open()
        connection = Connection(server.address, lambda: "c", lambda: None)
        assert await connection.call("echo", b"1", 5.0) == b"\0" + b"1"
        assert connection._stream is not None and connection._stream._transport is not None
        assert connection._stream._keepalive_timer is not None
        connection._stream._keepalive_timer.cancel()  # A machine that is gone closes nothing.
        lose_all(connection._stream._transport.get_extra_info("socket"))
        while server.streams[0].is_open:
            await asyncio.sleep(0.05)
        await connection.close()
        server.close()

    run_scenario(scenario)


def test_a_paused_process_does_not_count_its_pause_as_silence() -> None:
    silence = Keepalive(0.0)
    assert silence.check(0.5) == (False, False)
    assert silence.check(60.0) == (True, False), "the process pings, and checks again"
    for now in (60.5, 61.0, 61.5):
        assert silence.check(now) == (True, False)
    assert silence.check(62.0) == (True, True)


def test_a_delayed_check_pings_before_it_gives_up() -> None:
    silence = Keepalive(0.0)
    silence.ping_interval = MAX_PING_SECONDS
    assert silence.check(silence.next_check_at) == (False, False)
    asked_at = silence.next_check_at + 2.0
    assert silence.check(asked_at) == (True, False)
    while not silence.check(now := silence.next_check_at)[1]:
        pass
    assert now - asked_at == DEAD_PEER_SECONDS - PING_SECONDS


@run_with(on_a_cable)
async def test_a_one_way_message_that_can_wait_triggers_no_pings(
    cable: Cable, connection: Connection, broke: list[float]
) -> None:
    assert await connection.call("echo", b"1", 1.0) == b"1"
    assert connection._stream is not None
    while connection._stream.keepalive.ping_interval < MAX_PING_SECONDS:
        await asyncio.sleep(0.05)
    for can_wait in (True, False):
        connection.send_message("raft", b"mail", can_wait=can_wait)
        assert (connection._stream.keepalive.ping_interval == MAX_PING_SECONDS) is can_wait


def test_an_idle_stream_is_pinged_less_and_less_often() -> None:
    silence, now, asked = Keepalive(0.0), 0.0, list[float]()
    while now < 100:
        now = silence.next_check_at
        ask, gone = silence.check(now)
        assert not gone
        if ask:
            asked.append(now)
            silence.last_received_at = now + 0.01
    pauses = [round(after - before) for before, after in itertools.pairwise([0.0, *asked])]
    assert pauses == [1, 2, 4, 8, *[int(MAX_PING_SECONDS)] * (len(pauses) - 4)]
    last = silence.last_received_at
    while not silence.check(silence.next_check_at)[1]:
        pass
    assert silence.next_check_at - last <= MAX_PING_SECONDS + DEAD_PEER_SECONDS, (
        "a dead peer is still detected in time"
    )


def test_ten_thousand_idle_streams_hardly_wake_the_loop_of_their_server() -> None:
    class Idle(Memory):
        """A client that only replies to pings."""

        def write(self, data: bytes) -> None:
            if data == RECORD.pack(PING, 0, 0, 0):
                here = RECORD.pack(PONG, 0, 0, 0)
                asyncio.get_running_loop().call_soon(self._protocol.data_received, here)  # type: ignore[attr-defined]

    async def scenario() -> None:
        loop = asyncio.get_running_loop()
        # The stream needs no handlers, because its client makes no calls.
        stream = untracked_stream(Authenticator(Member("c", 1, 1)), None, None)  # type: ignore[arg-type]
        Idle(stream)
        stream.data_received(anonymous_hello())
        await asyncio.sleep(10 * MAX_PING_SECONDS)  # By now the streams are pinged rarely.
        before = loop._made_timers  # type: ignore[attr-defined]
        await asyncio.sleep(100 * MAX_PING_SECONDS)
        assert stream.is_open and loop._made_timers - before <= 1 + 2 * 100  # type: ignore[attr-defined]
        stream.abort()

    run(scenario())


@pytest.mark.costly
@pytest.mark.parametrize("address", ["", "host", "host:", ":1", "host:0", "host:65536", "host:x", "a b:1"])
def test_a_malformed_address_ends_its_stream_and_queues_nothing(address: str) -> None:
    """Otherwise the stream would try to connect forever, with up to 64 MiB queued."""
    with pytest.raises(ValueError, match="is not host:port"):
        split_address(address)

    async def main() -> None:
        connection = Connection(address, lambda: "c", lambda: None)
        for _ in range(50):
            connection.send_message("raft", bytes(1 << 20))
            await asyncio.sleep(0.001)
            assert connection._stream is None or connection._stream.queued_bytes <= 2 << 20
        with pytest.raises(Unreachable):
            await connection.call("echo", b"", 1.0)
        await connection.close()

    asyncio.run(main())


@pytest.mark.parametrize(
    ("address", "parts"),
    [("127.0.0.1:1", ("127.0.0.1", 1)), ("[::1]:65535", ("::1", 65535)), ("kv-0.kv:7400", ("kv-0.kv", 7400))],
)
def test_a_valid_address_is_split_into_host_and_port(address: str, parts: tuple[str, int]) -> None:
    assert split_address(address) == parts
    assert len(address) < 300
    with pytest.raises(ValueError, match="is not host:port"):
        split_address("h" * 256 + ":1")


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="Linux has it")
@run_with(run_scenario)
async def test_the_kernel_watches_both_ends() -> None:
    server = await Server().open()
    connection = Connection(server.address, lambda: "c", lambda: None)
    await connection.call("echo", b"1", 5.0)
    assert connection._stream is not None
    for end in (connection._stream, server.streams[0]):
        assert end._transport is not None
        found = end._transport.get_extra_info("socket")
        assert found.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) > 0
        assert found.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) > 0
    await connection.close()
    server.close()
