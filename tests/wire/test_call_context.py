"""What a handler learns about the connection of the call that it serves."""

import asyncio

from shardkv.wire.rpc.fairness import CONNECTION
from shardkv.wire.rpc.handshake import Authenticator
from tests.sim.loop import run
from tests.wire.raw_records import anonymous_hello, call
from tests.wire.streams import A, Memory
from tests.wire.untracked import untracked_stream


def test_the_calls_of_one_stream_share_an_identity_that_no_other_stream_has() -> None:
    identities = []

    async def handle(method: str, payload: bytes) -> bytes:
        identities.append(CONNECTION.get())
        return b""

    async def scenario() -> None:
        for _ in range(2):
            socket = Memory(stream := untracked_stream(Authenticator(A), handle, None))
            stream.data_received(anonymous_hello("c") + call(1) + call(2))
            await asyncio.sleep(0.01)
            socket.close()

    run(scenario())
    first, also_first, second, also_second = identities
    assert first == also_first != second == also_second
