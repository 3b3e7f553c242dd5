"""A bulk write of one prefix spreads its shards first, or is refused before it fills a group."""

import asyncio
import subprocess
import sys
from contextlib import nullcontext
from unittest import mock

import pytest

from shardkv.raft.replica import ReplicaOptions
from shardkv.shardctrler.client import AccessDenied, AdminRefused, ControllerClient
from shardkv.shardctrler.rejections import RejectionCode
from shardkv_ops.admin.data.key_sample import KeySample
from shardkv_ops.admin.data.pre_split import make_room
from shardkv_ops.admin.errors import Failed
from shardkv_ops.admin.session import Session
from shardkv_ops.admin.shard_map.slice_placement import MAX_LOG_BYTES
from tests.addons.backup.busy_cluster import simulated_backups
from tests.addons.backup.restoring import everything
from tests.addons.backup.small_disks import keys_by_group, separate_disks, small_cluster, user_pairs
from tests.sim import loop
from tests.sim.environment.network import SimDialer
from tests.sim.processes import CONTROLLER
from tests.sim.workloads.console import Console

pytestmark = pytest.mark.costly

PAIRS = user_pairs(400)  # About 410 KB.


def run_in(cluster, scenario, **settings):
    async def main():
        async with small_cluster(*cluster, **{"auto": "on"} | settings) as world:
            await scenario(world)

    with simulated_backups():
        loop.run(main(), 5000.0)


async def prepare(world):
    sample = KeySample()
    for key, value in reversed(PAIRS):
        sample.add(key, len(key) + len(value))
    session = Session(tuple(world.controllers), SimDialer(world.network, "loader:1"))
    await make_room(session, sample, lambda note: None)


async def write(world, pairs):
    await asyncio.gather(*map(world.clerk().put, *zip(*pairs, strict=True)))


def test_the_shards_are_spread_by_the_free_space_and_stay_unpinned():
    async def scenario(world):
        await prepare(world)
        counts = await keys_by_group(world, PAIRS)
        assert [counts[gid] for gid in (1, 2, 3)] == pytest.approx([80, 160, 160], abs=20)
        assert not world.of(CONTROLLER)[0].controller.machine.auto.pinned
        config = await world.config()
        assert not any(shard.start.startswith(key) for shard in config.in_order for key, _ in PAIRS)
        await write(world, PAIRS)
        assert await everything(world) == dict(PAIRS)

    run_in(({1: "A", 2: "B", 3: "C"}, {"A": 150_000, "B": 300_000, "C": 300_000}), scenario)


@pytest.mark.parametrize(
    "cluster",
    [separate_disks(3, 900_000), separate_disks(1, 200_000), ({1: "A", 2: "A"}, {"A": 200_000})],
    ids=["enough room", "one group", "one disk"],
)
def test_nothing_changes_unless_another_layout_helps(cluster):
    async def scenario(world):
        before = await world.config()
        await prepare(world)
        assert await world.config() == before

    run_in(cluster, scenario)


@pytest.mark.parametrize(("disk_bytes", "fits"), [(200_000, False), (600_000, True)])
@pytest.mark.parametrize("obstacle", ["balancer is not on", "is pinned", "only an admin"])
def test_shards_that_may_not_change_get_only_data_that_fits(obstacle, disk_bytes, fits, monkeypatch):
    async def scenario(world):
        before = await world.config()
        if obstacle == "is pinned":
            await Console(world).type("admin", "pin", str(before.lookup(PAIRS[0][0]).id))
        elif obstacle == "only an admin":
            monkeypatch.setattr(ControllerClient, "change", mock.AsyncMock(side_effect=AccessDenied("no")))
        else:
            await world.set_auto("off")
        if fits:
            await prepare(world)
        else:
            with pytest.raises(Failed, match=f"would fill a group.*{obstacle}"):
                await prepare(world)
        assert await world.config() == before

    run_in(separate_disks(3, disk_bytes), scenario)


def test_two_loads_may_spread_the_same_shard_at_once():
    async def scenario(world):
        await asyncio.gather(prepare(world), prepare(world))
        assert len(await keys_by_group(world, PAIRS)) == 3

    run_in(separate_disks(3, 700_000), scenario)


@pytest.mark.parametrize(("disk_bytes", "fits"), [(300_000, False), (700_000, True)])
def test_a_refused_move_is_an_obstacle_and_leaves_no_shard_pinned(disk_bytes, fits, monkeypatch):
    change, moves = ControllerClient.change, []

    async def refuse_later_moves(self, request, timeout):
        if request.HasField("move"):
            moves.append(request)
            if len(moves) > 1:
                raise AdminRefused(RejectionCode.MOVING, "not now")
        return await change(self, request, timeout)

    async def scenario(world):
        monkeypatch.setattr(ControllerClient, "change", refuse_later_moves)
        with nullcontext() if fits else pytest.raises(Failed, match=r"would fill a group.*not now"):
            await prepare(world)
        assert len(moves) == 2 and not world.of(CONTROLLER)[0].controller.machine.auto.pinned

    run_in(separate_disks(3, disk_bytes), scenario)


def test_a_shard_stays_if_its_existing_data_would_fill_another_group():
    async def scenario(world):
        shard = (await world.config()).lookup(PAIRS[0][0])
        assert shard.gid == 2
        await write(world, user_pairs(600, b"user/old/"))
        await asyncio.sleep(10)  # The leader measures its shards and its disk in the background.
        before = await world.config()
        with pytest.raises(Failed, match="the data that they already hold"):
            await prepare(world)
        assert await world.config() == before

    run_in(({1: "A", 2: "B"}, {"A": 450_000, "B": 900_000}), scenario, shards=2)


def test_put_back_makes_room_for_the_missing_keys_only(tmp_path):
    async def back_up(world):
        await write(world, PAIRS)
        assert (await Console(world).type("backup", "create", str(tmp_path))).exit_code == 0
        done = await Console(world).type("backup", "put-back", str(tmp_path))
        assert done.exit_code == 0, done.output

    async def put_back(world):
        refused = await Console(world).type("backup", "put-back", str(tmp_path))
        assert refused.exit_code == 1 and "would fill a group" in refused.output
        assert not await everything(world)
        await world.set_auto("on")
        done = await Console(world).type("backup", "put-back", str(tmp_path))
        assert done.exit_code == 0, done.output
        assert await everything(world) == dict(PAIRS)

    run_in(separate_disks(3, 600_000), back_up, auto="off")
    run_in(separate_disks(3, 200_000), put_back, seed=1, auto="off")


def test_the_plan_allows_for_the_default_size_of_a_log():
    assert ReplicaOptions().compact_bytes == MAX_LOG_BYTES


@pytest.mark.processes
def test_it_needs_no_dependency_of_the_servers():
    blocked = "import sys; sys.modules.update(rocksdict=None, google_crc32c=None, grpc=None, obstore=None)"
    subprocess.run([sys.executable, "-c", f"{blocked}; import shardkv_ops.admin.data.pre_split"], check=True)
