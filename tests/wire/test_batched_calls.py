"""Calls that a stream passes to the batch handler count towards the same limits and quotas as those with a
task.
"""

import asyncio

from shardkv.wire.rpc.server_stream import MAX_CONCURRENT_CALLS
from shardkv.wire.rpc.stream import RECORD, REPLY
from tests.sim.environment.virtual_time import in_virtual_time
from tests.wire.batched_client import Client
from tests.wire.raw_records import call


@in_virtual_time
async def test_batched_calls_are_bounded_counted_in_memory_and_charged() -> None:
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


@in_virtual_time
async def test_the_reply_for_a_closed_stream_is_dropped() -> None:
    client = Client(3)
    client.transport.abort()
    await client.reply_to_all()
    assert not client.transport.written and not client.charged_bytes
