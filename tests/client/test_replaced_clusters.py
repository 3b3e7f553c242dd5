"""A clerk whose addresses now belong to another cluster fails with a final error, and serves no old values."""

import asyncio

import pytest

from shardkv import AsyncShardClerk, ClusterReplaced, DeadlineExceeded
from shardkv.wire.calls import HandshakeFailed, Unreachable
from shardkv.wire.rpc.handshake import _other_cluster
from tests.client.one_group import OneGroup
from tests.sim.environment.virtual_time import in_virtual_time


class ReplaceableGroup(OneGroup):
    """The addresses in `foreign` belong to another cluster, and those in `down` refuse connections."""

    foreign = down = ()

    async def call(self, address, method, payload, timeout):
        if address in self.foreign:
            raise HandshakeFailed(f"{address}: {_other_cluster('c', 1, 2)}", was_sent=False)
        if address in self.down:
            raise Unreachable(f"{address}: connection refused", was_sent=False)
        return await super().call(address, method, payload, timeout)


async def drain(watch):
    async for _ in watch:
        pass


@in_virtual_time
async def test_each_kind_of_call_ends_with_a_final_error():
    group = ReplaceableGroup()
    async with AsyncShardClerk(["c:1"], dialer=group) as clerk:
        await clerk.put("config/mode", "lost")
        mirrors = [await clerk.mirror("config/"), await clerk.mirror("config/", max_age=60)]
        held, queue = clerk.lock("lock", ttl=10), clerk.queue("queue")
        await held.acquire()
        waits = [drain(clerk.watch("config/")), clerk.lock("lock").acquire(), queue.take()]
        waiting = [asyncio.create_task(wait) for wait in waits]
        await asyncio.sleep(1)
        group.foreign = ("c:1", "g:1")
        await asyncio.sleep(30)
        assert [type(task.exception()) for task in waiting] == [ClusterReplaced] * 3
        assert held.lost.is_set()
        for mirror in mirrors:
            with pytest.raises(ClusterReplaced, match="create a new clerk"):
                mirror["config/mode"]
        for call in clerk.get("a"), clerk.put("a", "1"), clerk.pop("a"), anext(clerk.history("a", since=0)):
            with pytest.raises(ClusterReplaced):
                await call


@pytest.mark.parametrize("foreign", [("c:1", "g:1"), ("c:1", "c:2", "c:3")], ids=["a minority", "no replica"])
@in_virtual_time
async def test_a_stranger_at_some_addresses_ends_nothing(foreign):
    group = ReplaceableGroup()
    async with AsyncShardClerk(["c:1", "c:2", "c:3"], dialer=group) as clerk:
        mirror = await clerk.mirror("config/")
        group.foreign, group.down = foreign, ("c:2", "c:3")
        if "g:1" in foreign:
            with pytest.raises(DeadlineExceeded):
                await clerk.get("a")
        await asyncio.sleep(30)
        group.foreign = group.down = ()
        await clerk.put("config/mode", "kept")
        await asyncio.sleep(5)
        assert mirror["config/mode"] == b"kept"
