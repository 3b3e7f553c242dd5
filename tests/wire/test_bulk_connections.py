"""A dialer's second connection, which carries the bulk calls."""

import asyncio

from shardkv.wire.rpc.dialer import BULK_SUFFIX
from shardkv.wire.rpc.stream import HAS_CONNECTION_QUOTA
from tests.helpers.runners import on_a_real_loop
from tests.wire.founded_controllers import call, dialer_and_servers


async def uses_second_connection(dialer, server) -> bool:
    reply = asyncio.get_running_loop().create_future()
    dialer.start_bulk_call(server.address, "echo", b"", 10.0, reply.set_result)
    uses_first = dialer._connections[server.address].has_calls
    assert isinstance(await reply, bytes)
    return not uses_first


@on_a_real_loop
async def test_it_opens_on_demand_and_closes_for_a_quota():
    async with dialer_and_servers(1) as (dialer, server), asyncio.timeout(60):
        assert not await uses_second_connection(dialer, server)
        await call(dialer, server)
        assert list(dialer._connections) == [server.address]
        assert not await uses_second_connection(dialer, server), "no call waits for the handshake"
        while not await uses_second_connection(dialer, server):
            pass

        server.streams[0].send_message("", HAS_CONNECTION_QUOTA)
        await call(dialer, server)
        assert not await uses_second_connection(dialer, server)
        assert dialer._connections[server.address + BULK_SUFFIX].connected_replica is None
        assert not dialer.may_open_blocking(server.address)
