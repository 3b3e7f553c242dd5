"""Tests that controllers derive the same state from the same log while the feature level rises, under any
fault.
"""

from __future__ import annotations

import asyncio
import contextlib
from random import Random

import pytest

from shardkv.shardctrler import server
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import AdminRefused, ControllerUnavailable
from shardkv.shardctrler.machine import AUTOMATIC_LEVEL, LEVEL, MOVE_RATE_LEVEL
from shardkv.shardctrler.upgrades import feature_levels
from shardkv.wire.status import ReplicaStatus
from tests.helpers.cases import cases
from tests.shardctrler.older_controllers import once_old
from tests.sim.processes import CONTROLLER
from tests.sim.world import World, in_world

TURNS, UPGRADED = 12, 3  # After the third step, all controllers report that they support the level.


async def split_again_and_again(world: World, rng: Random) -> None:
    while True:
        with contextlib.suppress(AdminRefused, ControllerUnavailable):
            key = b"%04d" % rng.randrange(10_000)
            shard = (await world.controller.query(None, 20.0)).lookup(key).id
            request = pb.AdminRequest(split=pb.SplitShard(shard=shard, key=key), user="ada")
            await world.controller.admin(request, 20.0)
        await asyncio.sleep(rng.random())


@pytest.mark.costly
def test_a_level_starts_when_all_controllers_support_it() -> None:
    """One of three is upgraded last. An entry that it does not understand would give it another state."""
    known = dict.fromkeys(("ctl-1:1", "ctl-2:1", "ctl-3:1"), 0)
    status = server.ControllerServer.status

    def patched_status(self, *visibility):
        address = self.replica.core.membership.addresses[self.replica.core.id]
        return status(self, *visibility) | ReplicaStatus(knows_level=known[address])

    @in_world(groups=(1,), controllers=3, replicas=1)
    async def scenario(world: World) -> None:
        async def split(key: bytes) -> list[tuple[int, str]]:
            shard = (await world.config()).lookup(key).id
            await world.split(shard, key)
            return [(change.at_ms, change.user) for change in await world.controller.history(0, 60.0)]

        def levels_now() -> set[int]:
            return {process.controller.machine.level for process in world.of(CONTROLLER)}

        assert levels_now() == {0}
        known.update({"ctl-1:1": LEVEL, "ctl-2:1": LEVEL})
        await asyncio.sleep(3 * feature_levels.MAX_BACKOFF_SECONDS)
        assert (await split(b"a"))[-1] == (0, "") and levels_now() == {0}
        known["ctl-3:1"] = LEVEL
        await world.crash(world.processes["ctl-3:1"])
        await asyncio.sleep(3 * feature_levels.MAX_BACKOFF_SECONDS)
        assert (await split(b"b"))[-1] == (0, ""), "the version of a controller that is down is unknown"
        await world.start(world.processes["ctl-3:1"])
        await asyncio.sleep(3 * feature_levels.MAX_BACKOFF_SECONDS)
        assert levels_now() == {AUTOMATIC_LEVEL}
        assert (await split(b"c"))[-1][0] > 0
        with pytest.raises(AdminRefused) as refused:
            await world.controller.admin(pb.AdminRequest(level=LEVEL + 1), 60.0)
        assert refused.value.kind == "BadRequest"
        while len({process.controller.machine.applied for process in world.of(CONTROLLER)}) > 1:
            await asyncio.sleep(0.1)
        dumps = {process.controller.machine.dump() for process in world.of(CONTROLLER)}
        assert len(dumps) == 1

    with once_old(patched_status):
        scenario()


@pytest.mark.costly
def test_only_a_valid_limit_on_moves_raises_the_level_and_only_if_all_controllers_support_it() -> None:
    known, status = [AUTOMATIC_LEVEL], server.ControllerServer.status

    def patched_status(self, *visibility):
        return status(self, *visibility) | ReplicaStatus(
            knows_level=known[0] if self.replica.id == 3 else LEVEL
        )

    @in_world(groups=(1,), controllers=3, replicas=1, compact_bytes=200)
    async def scenario(world: World) -> None:
        async def set_rate(rate: int) -> None:
            await world.controller.admin(
                pb.AdminRequest(set_move_rate=pb.SetMoveRate(bytes_per_second=rate)), 60.0
            )

        async def states() -> set[tuple[int, int]]:
            await asyncio.sleep(3 * feature_levels.MAX_BACKOFF_SECONDS)
            machines = [process.controller.machine for process in world.of(CONTROLLER)]
            return {(machine.level, machine.auto.max_move_rate) for machine in machines}

        with pytest.raises(AdminRefused, match="upgrade all servers first"):
            await set_rate(10**6)
        known[0] = LEVEL
        with pytest.raises(AdminRefused, match="at least 100,000"):
            await set_rate(5)
        await set_rate(0)
        assert await states() == {(AUTOMATIC_LEVEL, 0)}
        await set_rate(10**6)
        await world.crash_all()
        await world.start_all()
        assert await states() == {(MOVE_RATE_LEVEL, 10**6)}

    with once_old(patched_status):
        scenario()


@pytest.mark.costly
@pytest.mark.parametrize("seed", cases(range(3), fast=1))
def test_controllers_agree_while_the_level_rises_amid_crashes_and_new_members(seed: int) -> None:
    known, status = [0], server.ControllerServer.status

    def patched_status(self, *visibility):
        return status(self, *visibility) | ReplicaStatus(knows_level=known[0])

    # Snapshots are frequent, so that replicas come to the new level by the log and by a snapshot.
    @in_world(groups=(1,), controllers=3, replicas=1, seed=seed, compact_bytes=2000)
    async def scenario(world: World) -> None:
        rng = Random(seed)
        splitting = asyncio.create_task(split_again_and_again(world, rng))
        for turn in range(TURNS):
            known[0] = LEVEL if turn >= UPGRADED else 0
            process, what = rng.choice(world.of(CONTROLLER)), rng.random()
            if what < 0.3:
                await world.replace_disk(process, 60.0)
            elif what < 0.8:
                world.kill(process)
                await asyncio.sleep(3 * rng.random())
                await world.start(process)
            await asyncio.sleep(4 * rng.random())
        await asyncio.sleep(20.0)
        splitting.cancel()
        await asyncio.gather(splitting, return_exceptions=True)
        await asyncio.sleep(5.0)
        machines = [process.controller.machine for process in world.of(CONTROLLER)]
        assert len({machine.applied for machine in machines}) == 1
        assert len({machine.dump() for machine in machines}) == 1
        users = [change.user for change in machines[0].changes_since(0, 10_000, for_people=True)]
        assert machines[0].level == AUTOMATIC_LEVEL and not users[2] and users[-1] == "ada"

    with once_old(patched_status):
        scenario()
