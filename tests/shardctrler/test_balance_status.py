"""Tests the balancer's part of `admin status`."""

import asyncio

from shardkv.shardctrler.balance.modes import ON
from shardkv.shardctrler.balance.state import OperationRecord
from tests.shardctrler.load_reports import START_MS, balancer_of, four_shards


def test_the_status_lists_the_balancers_operations_but_not_those_of_an_operator():
    async def status():
        balancer, _, machine = balancer_of(four_shards(), ON)
        machine.auto.record(OperationRecord(START_MS, 3, "split", 1))
        machine.auto.record(OperationRecord(START_MS, 4, "shed", 2, reason="its group is slow"))
        return balancer.status()

    (done,) = asyncio.run(status()).done
    assert (done.num, done.kind, done.shard, done.reason) == (4, "move", 2, "its group is slow")
