"""A request or a reply that is too large for a message becomes an error that says so."""

from __future__ import annotations

import asyncio
from contextlib import closing
from unittest import mock

import pytest

from shardkv import BadRequest, OutcomeUnknown
from shardkv import shardkv_pb2 as pb
from shardkv.wire.calls import CALLS, Code, parse_reply
from shardkv.wire.rpc._message_size import READ_ONLY_CALLS, sendable_reply
from shardkv.wire.rpc.stream import MAX_PAYLOAD_BYTES
from tests.cluster.grpc_world import FrontEnd, RpcFailure, leader, service_at
from tests.sim.loop import run
from tests.sim.world import in_world
from tests.wire.batched_client import Client
from tests.wire.streams import Server, dialled, node, run_scenario

TOO_LARGE = bytes(MAX_PAYLOAD_BYTES + 1)
CAUSE = "has 67,108,865 bytes, but a message may have at most 64 MiB"


def test_only_a_call_that_changes_no_data_is_rejected_for_good():
    assert CALLS.keys() > READ_ONLY_CALLS > {"kv.read", "kv.watch", "kv.history", "ctl.query", "kv.log"}
    writes = {"kv.write", "kv.restore", "kv.restore_chunk", "shard.settle", "ctl.admin", "node.forward", "new"}
    assert {sendable_reply(method, TOO_LARGE)[0] for method in READ_ONLY_CALLS} == {Code.BAD_REQUEST}
    assert {sendable_reply(method, TOO_LARGE)[0] for method in writes} == {Code.RETRY}


@pytest.mark.costly
def test_a_stream_carries_the_largest_message_and_survives_larger_ones():
    async def scenario():
        with closing(await Server().open()) as server:  # Its reply has one byte more than the request.
            async with dialled(server.address, node()) as connection:
                replies = [
                    parse_reply(await connection.call("kv.read", bytes(MAX_PAYLOAD_BYTES + excess), 30))
                    for excess in (-1, 0, 1)
                ]
        assert [code for code, _ in replies] == [Code.OK, Code.BAD_REQUEST, Code.BAD_REQUEST]
        assert replies[1][1].decode().startswith(f"the reply to kv.read {CAUSE}")
        assert replies[2][1].decode().startswith(f"the request of kv.read {CAUSE}")
        assert (len(server.calls), len(server.streams)) == (2, 1)

    run_scenario(scenario)


def test_the_reply_to_a_batched_call_is_limited_too():
    async def scenario():
        client = Client(2)
        await asyncio.sleep(0.1)
        client.batched.pop()(TOO_LARGE)
        assert CAUSE.encode() in client.transport.written and client.charged_bytes < 1000

    run(scenario())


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
