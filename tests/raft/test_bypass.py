"""Tests the production transport and streams on a narrow link, in virtual time. The kernel reports no
progress, as behind a proxy.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import pytest

from shardkv.raft.bypass import BYPASS_SECONDS, Bypasses
from shardkv.raft.protocol.messages import (
    AppendEntries,
    AppendReply,
    Entry,
    EntryKind,
    Envelope,
    InstallSnapshot,
    Message,
)
from shardkv.raft.transport import TcpTransport, encode_batch
from shardkv.wire.calls import RAFT_METHOD
from shardkv.wire.rpc.dialer import Connection
from shardkv.wire.rpc.handshake import Authenticator
from shardkv.wire.rpc.stream import SMALL_PAYLOAD_BYTES, STALLED_CLIENT_SECONDS
from shardkv.wire.security.auth import Member
from shardkv.wire.security.sealing import seal, unseal
from shardkv.wire.security.secrets import Secrets
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import run
from tests.wire.cable import Cable, End
from tests.wire.untracked import untracked_stream

RATE, TERM = 200_000, 5
LARGE = AppendEntries(0, 0, (Entry(1, TERM, EntryKind.COMMAND, bytes(10 * RATE)),), 0, 0)
RECEIPT = AppendReply(True, 0, 0, is_receipt=True)
HEARTBEAT = AppendEntries(0, 0, (), 0, 0)
CHUNK = InstallSnapshot(7, TERM, 1, 0, b"x", 0, 1)


class Peer:
    """A transport that records what it reports."""

    def __init__(self, id: int, secrets: Secrets) -> None:
        self.id, self.other = id, 3 - id
        self.messages: list[Message] = []
        self.arriving: list[tuple[int, int]] = []
        self.breaks: list[int] = []
        self.wants_batch = True
        sealing = partial(seal, secrets, "raft"), partial(unseal, secrets, "raft")
        peers = {self.other: f"127.0.0.1:{self.other}"}
        self.transport = TcpTransport("c", 1, f"127.0.0.1:{id}", peers, sealing=sealing)
        self.transport.on_messages = lambda envelopes: self.messages.extend(e.message for e in envelopes)
        self.transport.on_arriving = lambda *source: self.arriving.append(source) or self.wants_batch
        self.transport.on_unreachable = self.breaks.append

    def send(self, *messages: Message) -> None:
        self.transport.send([Envelope(self.id, self.other, TERM, message) for message in messages])


@asynccontextmanager
async def two_peers(*secrets: str) -> AsyncIterator[tuple[Peer, Peer]]:
    cable = Cable()
    cable.bytes_per_second = RATE

    async def dial(factory, host, port, ssl=None):
        stream = untracked_stream(
            Authenticator(Member("c", 1, port)), None, peers[port].transport.on_one_way_rpc
        )
        client, server = End(cable, factory()), End(cable, stream)
        client.far, server.far = server, client
        for end in (server, client):
            end.protocol.connection_made(end)
        return client, client.protocol

    asyncio.get_running_loop().create_connection = dial
    peers = {id: Peer(id, Secrets(secrets)) for id in (1, 2)}
    yield peers[1], peers[2]
    for peer in peers.values():
        await peer.transport.close()


@pytest.mark.parametrize("secrets", [(), ("a secret",)], ids=["plain", "sealed"])
@in_virtual_time
async def test_a_large_batch_is_reported_while_it_arrives_and_keeps_its_stream(
    secrets: tuple[str, ...],
) -> None:
    async with two_peers(*secrets) as (leader, follower):
        leader.send(LARGE)
        await asyncio.sleep(11.0)
        assert len(follower.arriving) > 20 and set(follower.arriving) == {(1, TERM)}
        assert follower.messages[-1] == LARGE and not leader.breaks


def test_only_messages_that_need_no_order_overtake_and_only_soon_after_a_receipt() -> None:
    unordered, ordered, late = (AppendEntries(prev, prev, (), 0, seq) for prev, seq in [(0, 1), (1, 2), (0, 3)])

    async def scenario() -> None:
        async with two_peers() as (leader, follower):
            leader.send(LARGE)
            await asyncio.sleep(1.0)
            follower.messages.clear()
            follower.send(RECEIPT)
            await asyncio.sleep(0.1)
            leader.send(ordered, unordered)
            await asyncio.sleep(BYPASS_SECONDS)
            leader.send(late)
            await asyncio.sleep(10.0)
            assert follower.messages == [unordered, LARGE, ordered, late]

    run(scenario())


@in_virtual_time
async def test_an_obsolete_batch_is_discarded_and_the_next_stream_is_announced_again() -> None:
    async with two_peers() as (leader, follower):
        follower.wants_batch = False
        for attempt in (1, 2):
            leader.send(LARGE)
            await asyncio.sleep(2.0)
            assert len(leader.breaks) == len(follower.arriving) == attempt
        assert LARGE not in follower.messages


@pytest.mark.parametrize("seconds", [5.0, STALLED_CLIENT_SECONDS + 30])
@in_virtual_time
async def test_a_call_and_its_reply_may_each_take_longer_than_any_keepalive_timeout(seconds: float) -> None:
    cable, payload = Cable(), bytes(int(seconds * 100_000))
    cable.bytes_per_second = 100_000
    asyncio.get_running_loop().create_connection = cable.dial
    connection = Connection("127.0.0.1:1", lambda: "c", lambda: None)
    assert await connection.call("echo", payload, 3 * seconds) == payload
    await connection.close()


def append_in_a_batch_of(size: int) -> AppendEntries:
    def append(data: bytes) -> AppendEntries:
        return AppendEntries(0, 0, (Entry(1, TERM, EntryKind.COMMAND, data),), 0, 0)

    overhead = len(encode_batch("c", 1, "127.0.0.1:1", [Envelope(1, 2, TERM, append(b""))]))
    return append(bytes(size - overhead))


@pytest.mark.parametrize(("size", "announcements"), [(SMALL_PAYLOAD_BYTES, 0), (SMALL_PAYLOAD_BYTES + 1, 1)])
def test_the_first_large_batch_of_each_login_is_announced(size: int, announcements: int) -> None:
    append = append_in_a_batch_of(size)

    async def scenario() -> None:
        async with two_peers() as (leader, follower):
            for _ in range(2):
                follower.messages.clear()
                leader.send(append)
                leader.send(append)
                await asyncio.sleep(0.5)
                assert follower.messages == [HEARTBEAT] * announcements + [append, append]
                leader.transport.log_in_again()

    run(scenario())


@in_virtual_time
async def test_a_message_takes_the_usual_stream_if_the_bypass_has_closed() -> None:
    async with two_peers() as (leader, follower):
        follower.send(RECEIPT)
        await asyncio.sleep(0.1)
        await follower.transport.close()  # This closes only the stream that the follower has dialled.
        await asyncio.sleep(0.1)
        leader.send(HEARTBEAT)
        await asyncio.sleep(0.1)
        assert leader.messages == [RECEIPT] and follower.messages == [HEARTBEAT]


@in_virtual_time
async def test_a_large_message_of_another_method_is_neither_reported_nor_discarded() -> None:
    async with two_peers() as (_, follower):
        follower.wants_batch = False
        stream = untracked_stream(Authenticator(Member("c", 1, 2)), None, None)
        follower.transport.unpack(encode_batch("c", 1, "", [Envelope(1, 2, TERM, HEARTBEAT)]), stream)
        assert stream.on_arriving("other") and not follower.arriving
        assert not stream.on_arriving(RAFT_METHOD) and follower.arriving == [(1, TERM)]


# ---- The rules, without a transport


@pytest.mark.parametrize(
    ("received", "seconds_later", "sent", "takes_bypass"),
    [
        (RECEIPT, 0.0, HEARTBEAT, True),
        (RECEIPT, BYPASS_SECONDS - 0.001, HEARTBEAT, True),
        (RECEIPT, BYPASS_SECONDS, HEARTBEAT, False),
        (RECEIPT, 0.0, AppendReply(True, 1, 0), True),
        (RECEIPT, 0.0, AppendEntries(1, TERM, (), 0, 0), False),
        (RECEIPT, 0.0, append_in_a_batch_of(200), False),
        (RECEIPT, 0.0, CHUNK, False),
        (AppendReply(True, 0, 0), 0.0, HEARTBEAT, False),
        (HEARTBEAT, 0.0, HEARTBEAT, False),
    ],
)
def test_which_messages_take_a_bypass(received, seconds_later, sent, takes_bypass) -> None:
    now = 0.0
    bypasses = Bypasses(lambda: now)
    bypasses.on_batch([Envelope(2, 1, TERM, received)], "the stream from 2")
    now += seconds_later
    assert bypasses.route(Envelope(1, 3, TERM, sent)) is None
    assert bypasses.route(Envelope(1, 2, TERM, sent)) == ("the stream from 2" if takes_bypass else None)


def test_an_expired_bypass_does_not_keep_its_stream_alive() -> None:
    now = 0.0
    bypasses = Bypasses(lambda: now)
    bypasses.on_batch([Envelope(2, 1, TERM, RECEIPT)], "the stream from 2")
    now += BYPASS_SECONDS
    bypasses.route(Envelope(1, 2, TERM, HEARTBEAT))
    assert not bypasses.open


def test_only_a_leader_announces_and_once_for_each_peer_and_term() -> None:
    bypasses = Bypasses(lambda: 0.0)
    assert bypasses.announcement(Envelope(1, 2, TERM, RECEIPT)) is None
    for peer, term in (2, TERM), (3, TERM), (2, TERM + 1):
        chunk = Envelope(1, peer, term, CHUNK)
        assert bypasses.announcement(chunk) == Envelope(1, peer, term, AppendEntries(0, 0, (), 7, 0))
        assert bypasses.announcement(chunk) is None
