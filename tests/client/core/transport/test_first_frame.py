"""The first frame for a group goes to a guessed replica, whose machine may be off."""

import asyncio
from random import Random

import pytest

from shardkv.client import AsyncShardClerk
from shardkv.shardctrler.shard_map import Group
from shardkv.wire.rpc.dialer import CONNECT_SECONDS
from tests.client.one_group import OneGroup
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import world_time


class SlowToConnect(OneGroup):
    def __init__(self, replicas):
        super().__init__()
        self.config.groups[1] = Group(1, tuple(f"g:{number}" for number in range(1, replicas + 1)))
        self.withdrawn_at = []

    def withdraw_unsent(self, address):
        self.withdrawn_at.append(world_time())


@pytest.mark.parametrize(
    ("replicas", "timeout", "withdrawn_at"), [(2, 3, [1]), (1, 3, []), (2, 3 * CONNECT_SECONDS, [])]
)
@in_virtual_time
async def test_a_short_first_call_waits_a_third_of_its_time_for_a_connection_if_there_is_another_replica(
    replicas, timeout, withdrawn_at
):
    group = SlowToConnect(replicas)
    async with AsyncShardClerk(["c:1"], timeout, dialer=group, rng=Random(1)) as clerk:
        for _ in range(2):
            group.gate.clear()
            asyncio.get_running_loop().call_later(2.5, group.gate.set)
            await clerk.put("k", "1")
        assert group.withdrawn_at == withdrawn_at
