"""A long poll's partial replies, over a real stream."""

import asyncio
from unittest import mock

import pytest

from shardkv.wire.calls import Code, reject
from shardkv.wire.rpc.interface import ON_PARTIAL_REPLY
from shardkv.wire.rpc.partial_replies import PartialReplies
from shardkv.wire.security.auth import AllowAll
from tests.wire.streams import Server, dialled, node, run_scenario

DENIAL = reject(Code.DENIED, "no longer")


def poll(method="kv.watch", max_count=9, max_bytes=9, after_first=lambda stream: None):
    """Let a handler offer the replies 0, 1 and 2. Return those that arrive, which all count for the quota."""
    replies = []
    authorizer = AllowAll()
    authorizer.charge_reply = mock.Mock()

    async def scenario():
        server = await Server(authorizer=authorizer).open()

        async def handler(method, payload):
            partial_replies = PartialReplies(max_count, max_bytes)
            if not partial_replies.send(b"0"):
                return b"0"
            after_first(server.streams[0])
            return b"2" if partial_replies.send(b"1") else b"1"

        async with dialled(server.address, node()) as connection:
            await connection.call("echo", b"", 10)
            server.streams[0]._handler = handler
            authorizer.charge_reply.reset_mock()
            with ON_PARTIAL_REPLY.set(replies.append):
                replies.append(await connection.call(method, b"", 10))
            assert not connection._partial_callbacks
        server.close()

    run_scenario(scenario)
    assert authorizer.charge_reply.call_count == len(replies)
    return replies


def test_they_arrive_in_order_and_before_the_reply():
    assert poll() == [b"0", b"1", b"2"]


def test_only_a_long_poll_has_them():
    assert poll("kv.read") == [b"0"]


@pytest.mark.parametrize("limit", ["max_count", "max_bytes"])
def test_the_result_that_exceeds_a_limit_is_the_reply(limit):
    assert poll(**{limit: 0}) == [b"0"]
    assert poll(**{limit: 1}) == [b"0", b"1"]


def test_a_client_that_reads_too_slowly_gets_no_further_one():
    def pause(stream):
        stream.pause_writing()
        asyncio.get_running_loop().call_soon(stream.resume_writing)

    assert poll(after_first=pause) == [b"0", b"1"]


def test_a_caller_that_has_lost_its_permission_gets_no_further_one():
    def revoke(stream):
        stream._authorizer.rejection = lambda *_: DENIAL

    assert poll(after_first=revoke) == [b"0", DENIAL]
