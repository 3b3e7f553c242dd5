"""Tests the production transport and streams on a narrow link, in virtual time. The kernel reports no
progress, as behind a proxy.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import pytest

from shardkv.raft.bypass import BYPASS_SECONDS
from shardkv.raft.protocol.messages import AppendEntries, AppendReply, Entry, EntryKind, Envelope, Message
from shardkv.raft.transport import TcpTransport
from shardkv.wire.rpc.dialer import Connection
from shardkv.wire.rpc.handshake import Authenticator
from shardkv.wire.rpc.server_stream import ServerStream
from shardkv.wire.rpc.stream import STALLED_CLIENT_SECONDS
from shardkv.wire.security.auth import Member
from shardkv.wire.security.sealing import seal, unseal
from shardkv.wire.security.secrets import Secrets
from tests.sim.loop import run
from tests.wire.test_keepalive import Cable, End

RATE, TERM = 200_000, 5
LARGE = AppendEntries(0, 0, (Entry(1, TERM, EntryKind.COMMAND, bytes(10 * RATE)),), 0, 0)
RECEIPT = AppendReply(True, 0, 0, is_receipt=True)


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
        stream = ServerStream(Authenticator(Member("c", 1, port)), None, peers[port].transport.on_one_way_rpc)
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
def test_a_large_batch_is_reported_while_it_arrives_and_keeps_its_stream(secrets: tuple[str, ...]) -> None:
    async def scenario() -> None:
        async with two_peers(*secrets) as (leader, follower):
            leader.send(LARGE)
            await asyncio.sleep(11.0)
            assert len(follower.arriving) > 20 and set(follower.arriving) == {(1, TERM)}
            assert follower.messages[-1] == LARGE and not leader.breaks

    run(scenario())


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


def test_an_obsolete_batch_is_discarded_and_the_next_stream_is_announced_again() -> None:
    async def scenario() -> None:
        async with two_peers() as (leader, follower):
            follower.wants_batch = False
            for attempt in (1, 2):
                leader.send(LARGE)
                await asyncio.sleep(2.0)
                assert len(leader.breaks) == len(follower.arriving) == attempt
            assert LARGE not in follower.messages

    run(scenario())


@pytest.mark.parametrize("seconds", [5.0, STALLED_CLIENT_SECONDS + 30])
def test_a_call_and_its_reply_may_each_take_longer_than_any_keepalive_timeout(seconds: float) -> None:
    async def scenario() -> None:
        cable, payload = Cable(), bytes(int(seconds * 100_000))
        cable.bytes_per_second = 100_000
        asyncio.get_running_loop().create_connection = cable.dial
        connection = Connection("127.0.0.1:1", lambda: "c", lambda: None)
        assert await connection.call("echo", payload, 3 * seconds) == payload
        await connection.close()

    run(scenario())
