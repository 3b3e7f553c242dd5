"""A readiness probe against a real listener. `tests/ops/node/test_readiness.py` has one with TLS."""

import asyncio
from functools import partial
from unittest import mock

import pytest

from shardkv.wire.calls import Code, ok_reply, reject
from shardkv.wire.rpc.handshake import Authenticator
from shardkv.wire.rpc.listener import Listener
from shardkv.wire.rpc.ready_connection import ProbeConnection
from shardkv.wire.security.auth import Member
from shardkv.wire.util.ready_probe import MAX_REPLY_BYTES
from shardkv_ops.cli.operate import probe
from shardkv_ops.local.ports import free_port_base


def test_a_listener_passes_a_probe_to_its_handler_and_bounds_the_reason():
    replies = [ok_reply(b""), reject(Code.RETRY, "it is behind"), reject(Code.RETRY, "x" * MAX_REPLY_BYTES)]

    async def handle(method, payload):
        assert method == "node.ready"
        return replies.pop(0)

    async def main():
        listener, port = Listener(Authenticator(Member("c", 1, 1)), handle, None, None), free_port_base(1)
        await listener.open("127.0.0.1", port)
        try:
            request = partial(probe._request_readiness, f"127.0.0.1:{port}", 10.0, None)
            return [await asyncio.to_thread(request) for _ in range(3)]
        finally:
            await listener.close()

    assert asyncio.run(main()) == ["", "it is behind", "x" * (MAX_REPLY_BYTES - 1)]


@pytest.mark.parametrize("has_reply", [False, True])
def test_a_closed_probe_frees_its_slot_and_leaves_no_check_running(has_reply):
    inbound, transport = mock.Mock(), mock.Mock()

    async def main():
        reply = asyncio.get_running_loop().create_future()
        connection = ProbeConnection(lambda: reply, inbound)
        if has_reply:
            reply.set_result(ok_reply(b""))
        connection.connection_made(transport)
        await asyncio.sleep(0)
        assert transport.write.called == transport.close.called == has_reply
        inbound.on_closed.assert_not_called()

        connection.connection_lost(None)
        inbound.on_closed.assert_called_once()
        assert reply.cancelled() != has_reply

    asyncio.run(main())
