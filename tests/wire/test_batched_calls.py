"""Calls that a stream passes to the batch handler count towards the same limits and quotas as those with a
task.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from shardkv.wire.rpc.acceptor import Inbound
from shardkv.wire.rpc.handshake import Authenticator
from shardkv.wire.rpc.server_stream import MAX_CONCURRENT_CALLS, ServerStream
from shardkv.wire.rpc.stream import RECORD, REPLY
from shardkv.wire.security.auth import AllowAll, Caller
from shardkv.wire.security.secrets import Secrets
from tests.sim.loop import run
from tests.wire.raw_records import anonymous_hello, call
from tests.wire.streams import A, Memory
from tests.wire.untracked import Untracked


class Client(AllowAll):
    """A client of a server whose batch handler accepts every call but number 0. It is also the authorizer."""

    def __init__(self, calls: int) -> None:
        self.batched: list[Callable[[bytes], None]] = []
        self.charged_bytes = 0
        self.inbound = Inbound("a", "a", 0.0, Untracked())
        authenticator = Authenticator(A, Secrets([]))
        stream = ServerStream(
            authenticator, self._serve, lambda *_: None, self, self.inbound, None, self._batch
        )
        self.transport = Memory(stream)
        stream.data_received(anonymous_hello())
        self.transport.forget()
        stream.data_received(b"".join(map(call, range(calls))))

    async def _serve(self, method: str, payload: bytes) -> bytes:
        return b"alone"

    def _batch(self, method: str, payload: bytes, owner: str, on_reply: Callable[[bytes], None]) -> bool:
        if any(payload):
            self.batched.append(on_reply)
        return any(payload)

    def charge_reply(self, caller: Caller, size: int) -> None:
        self.charged_bytes += size

    async def reply_to_all(self) -> None:
        while self.batched:
            self.batched.pop(0)(b"ok")
            await asyncio.sleep(0.001)


def test_batched_calls_are_bounded_counted_in_memory_and_charged() -> None:
    async def scenario() -> None:
        calls = 2 * MAX_CONCURRENT_CALLS
        client = Client(calls)
        await asyncio.sleep(0.1)
        assert len(client.batched) == MAX_CONCURRENT_CALLS and not client.transport.is_read
        unread = calls - 1 - MAX_CONCURRENT_CALLS
        assert client.inbound.buffered_bytes == 4 * MAX_CONCURRENT_CALLS + unread * len(call(0))
        await client.reply_to_all()
        replies = [b"alone", *[b"ok"] * (calls - 1)]
        records = [RECORD.pack(REPLY, number, 0, len(reply)) + reply for number, reply in enumerate(replies)]
        assert client.transport.written == b"".join(records)
        assert client.charged_bytes == sum(map(len, replies))
        assert client.transport.is_read and not client.inbound.buffered_bytes

    run(scenario())


def test_the_reply_for_a_closed_stream_is_dropped() -> None:
    async def scenario() -> None:
        client = Client(3)
        client.transport.abort()
        await client.reply_to_all()
        assert not client.transport.written and not client.charged_bytes

    run(scenario())
