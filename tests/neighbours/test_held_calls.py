"""The calls that a server holds back do not block the other calls of their stream."""

import asyncio
import gc
import weakref
from types import SimpleNamespace

import pytest

from shardkv.server.contention.guards import Guards
from shardkv.server.contention.reservations import Reservations
from shardkv.server.throttle import Bucket, ThrottleReason, WriteDelay, WriteThrottle
from shardkv.wire.kv import frames
from shardkv.wire.rpc import held_calls
from shardkv.wire.rpc.handshake import Authenticator
from shardkv.wire.rpc.server_stream import MAX_CONCURRENT_CALLS
from shardkv.wire.security.secrets import Secrets
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import run
from tests.wire.raw_records import anonymous_hello, call
from tests.wire.streams import A, Memory
from tests.wire.untracked import untracked_stream

HOLD_SECONDS = 1.0


async def throttled():
    until = asyncio.get_running_loop().time() + HOLD_SECONDS
    await WriteThrottle([]).delay_reply([WriteDelay(Bucket(ThrottleReason.MIGRATION), until)])


async def guarded():
    guards = Guards(Reservations(lambda _: None))
    holder = SimpleNamespace(guard=SimpleNamespace(held_writes={}), grant_seconds=HOLD_SECONDS)
    guards._holder_that_stops = lambda *_: holder
    section = frames.pack_section(1, bytes(16), 0, bytes([frames.PUT]), [1], [b"k"], [b"v"])
    await guards.hold_back(frames.pack_frame(frames.WRITE, 0, 0, [section]))


def stream_of(serve):
    stream = untracked_stream(Authenticator(A, Secrets([])), serve, lambda *_: None)
    Memory(stream)
    stream.data_received(anonymous_hello())
    return stream


@pytest.mark.parametrize("hold", [throttled, guarded])
@in_virtual_time
async def test_held_calls_have_a_limit_of_their_own(hold, monkeypatch):
    monkeypatch.setattr(held_calls, "MAX_HELD_CALLS", 50)
    limit, begun = MAX_CONCURRENT_CALLS + 50, []

    async def serve(method, payload):
        begun.append(payload)
        await asyncio.sleep(0.01)  # By now the server has stopped reading.
        await hold()
        return b""

    stream = stream_of(serve)
    for _ in range(2):
        begun.clear()
        stream.data_received(b"".join(map(call, range(limit + 1))))
        await asyncio.sleep(0.005)
        assert len(begun) == MAX_CONCURRENT_CALLS
        await asyncio.sleep(HOLD_SECONDS / 2)
        assert len(begun) == limit
        await asyncio.sleep(2 * HOLD_SECONDS)
        assert len(begun) == limit + 1


def test_a_handler_that_remembers_a_closed_connection_does_not_keep_its_stream():
    async def scenario():
        stream = stream_of(None)
        stream.connection_lost(None)
        return stream._held, weakref.ref(stream)

    _connection, stream = run(scenario())
    gc.collect()
    assert stream() is None
