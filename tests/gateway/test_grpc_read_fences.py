"""A `Txn` without writes reads several groups under a read fence."""

import asyncio
from unittest import mock

from shardkv import shardkv_pb2 as pb
from shardkv.gateway.transactions import Transaction
from tests.client.txn.fencing import now, with_two_groups
from tests.gateway.grpc_world import HERE, THERE, FrontEnd, leader, service_at


@with_two_groups
async def test_a_txn_that_only_reads_is_quick_and_whole_amid_transfers(world):
    front_end, writer = FrontEnd(service_at(world, leader(world, 1))), world.clerk()
    request, end = pb.TxnRequest(read=[HERE, THERE]), now() + 0.3

    async def transfer():
        while now() < end:
            await writer.atomic().add(HERE, 1).add(THERE, -1).commit()

    await front_end.call("Txn", request)
    transfers = asyncio.create_task(transfer())
    with mock.patch.object(Transaction, "_read") as read_separately:
        while now() < end:
            reply = await front_end.call("Txn", request, seconds=1)
            assert sum(int(each.value or 0) for each in reply.read) == 0
    read_separately.assert_not_called()
    await transfers
