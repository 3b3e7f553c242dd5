"""A request or a reply that is too large for a message becomes an error that says so."""

import asyncio
from unittest import mock

import pytest

from shardkv import BadRequest, OutcomeUnknown
from shardkv import shardkv_pb2 as pb
from shardkv.wire.calls import CALLS, Code, ok_reply, parse_reply
from shardkv.wire.rpc import server_stream
from shardkv.wire.rpc.handshake import Authenticator
from shardkv.wire.rpc.message_size import READ_ONLY_CALLS, sendable_reply
from shardkv.wire.rpc.stream import CALL, MAX_PAYLOAD_BYTES, RECORD, Parser
from shardkv.wire.security.secrets import Secrets
from tests.gateway.grpc_world import FrontEnd, RpcFailure, leader, service_at
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import run
from tests.sim.world import in_world
from tests.wire.batched_client import Client
from tests.wire.raw_records import anonymous_hello
from tests.wire.streams import A, Memory
from tests.wire.untracked import untracked_stream

TOO_LARGE = bytes(MAX_PAYLOAD_BYTES + 1)
CAUSE = "has 67,108,865 bytes, but a message may have at most 64 MiB"


def test_only_a_call_that_changes_no_data_is_rejected_for_good():
    assert CALLS.keys() > READ_ONLY_CALLS > {"kv.read", "kv.watch", "kv.history", "ctl.query", "kv.log"}
    writes = {"kv.write", "kv.restore", "kv.restore_chunk", "shard.settle", "ctl.admin", "node.forward", "new"}
    assert {sendable_reply(method, TOO_LARGE)[0] for method in READ_ONLY_CALLS} == {Code.BAD_REQUEST}
    assert {sendable_reply(method, TOO_LARGE)[0] for method in writes} == {Code.RETRY}


@pytest.mark.parametrize(
    ("method", "excess_bytes", "codes"),
    [
        ("kv.history", 0, [Code.OK, Code.OK, Code.BUSY]),
        ("kv.history", 1, [Code.OK, Code.BUSY, Code.BUSY]),
        ("kv.history", 15_000, [Code.OK, Code.BUSY, Code.BUSY]),  # An empty queue takes any reply.
        ("kv.write", 1, [Code.OK] * 3),  # A write has had its effect, which BUSY would deny.
    ],
)
def test_reads_whose_replies_would_overfill_the_queue_are_postponed(monkeypatch, method, excess_bytes, codes):
    large = ok_reply(bytes(10_000))
    limit = 2 * len(large) + RECORD.size - excess_bytes
    monkeypatch.setattr(server_stream, "MAX_QUEUED_READ_BYTES", limit)

    async def scenario():
        stream = untracked_stream(Authenticator(A, Secrets([])), mock.AsyncMock(return_value=large), None)
        transport = Memory(stream)
        stream.data_received(anonymous_hello())
        transport.forget()
        stream.pause_writing()
        name = method.encode()
        stream.data_received(b"".join(RECORD.pack(CALL, number, len(name), 0) + name for number in range(3)))
        await asyncio.sleep(0.1)
        stream.resume_writing()
        parser = Parser()
        parser.feed(transport.written)
        assert [reply[0] for *_, reply in parser.records()] == codes

    run(scenario())


@in_virtual_time
async def test_the_reply_to_a_batched_call_is_limited_too():
    client = Client(2)
    await asyncio.sleep(0.1)
    client.batched.pop()(TOO_LARGE)
    assert CAUSE.encode() in client.transport.written and client.charged_bytes < 1000


def inflate_replies(world, method):
    """Let the group execute the calls of this method, but reply with too many bytes."""
    process = world.network._processes[world.of(1)[0].address]
    serve = process.handler

    async def inflated(called, payload):
        reply = await serve(called, payload)
        return TOO_LARGE if called == method else reply

    return mock.patch.object(process, "handler", inflated)


@in_world(groups=(1,), controllers=1, shards=1, replicas=1)
async def test_a_read_and_a_watch_fail_at_once_and_a_write_has_an_unknown_outcome(world):
    clerk, clock = world.clerk(), asyncio.get_running_loop().time
    await clerk.put("key", "old")
    began = clock()
    with inflate_replies(world, "kv.read"), pytest.raises(BadRequest, match=CAUSE):
        await clerk.get("key")
    with inflate_replies(world, "kv.watch"), pytest.raises(BadRequest, match=CAUSE):
        await clerk.mirror("key")
    assert clock() - began < 1
    with inflate_replies(world, "kv.write"), pytest.raises(OutcomeUnknown, match=CAUSE):
        await clerk.append("key", "!", timeout=2)
    assert await clerk.get("key") == b"old!"


@in_world(groups=(1, 2), controllers=1, shards=1, replicas=1)
async def test_a_grpc_caller_learns_the_cause_and_is_not_told_that_its_write_had_no_effect(world):
    assert (await world.config()).lookup(b"key").gid == 1
    front_end = FrontEnd(service_at(world, leader(world, 2)))
    with inflate_replies(world, "kv.write"), pytest.raises(RpcFailure, match=CAUSE) as failed:
        await front_end.call("Put", pb.PutRequest(key=b"key", value=b"new"), 2)
    assert failed.value.reason == "outcome-unknown"
    with inflate_replies(world, "kv.read"), pytest.raises(RpcFailure, match=CAUSE) as failed:
        await front_end.call("Get", pb.GetRequest(key=b"key"))
    assert failed.value.reason == "invalid"


@in_world(groups=(1,), controllers=1, shards=1, replicas=1)
async def test_the_simulated_network_carries_no_larger_message(world):
    network, address = world.network, world.of(1)[0].address
    code, text = parse_reply(await network.call("caller:1", address, "kv.read", TOO_LARGE, 1))
    assert code is Code.BAD_REQUEST and CAUSE in text.decode()
    network.on_arrival = mock.Mock()
    network.send_one_way("caller:1", address, "raft", TOO_LARGE)
    await asyncio.sleep(0.1)
    assert all(each.args[1] != "caller:1" for each in network.on_arrival.call_args_list)
