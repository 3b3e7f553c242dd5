"""A clerk logs once that its watches get no changes from a group, and once that they do again."""

import asyncio
import subprocess

import pytest

from bench.live import SHARDKV, LiveCluster
from tests.helpers.waiting import eventually
from tests.sim.world import in_world

pytestmark = pytest.mark.costly


def warnings(caplog):
    return [each.getMessage() for each in caplog.records if each.getMessage().startswith("a watch gets")]


async def open_watches(world, count=3):
    clerk = world.clerk()
    watches = [clerk.watch("") for _ in range(count)]
    await asyncio.sleep(1)
    return watches


@pytest.mark.parametrize("is_open_before", [True, False])
@pytest.mark.parametrize("fault", ["dead", "frozen", "no majority"])
@in_world(groups=(1, 2), replicas=3, controllers=1, shards=2)
async def test_an_outage_of_a_group_and_its_end_are_logged_once(world, *, fault, is_open_before, caplog):
    gid = (await world.config()).lookup(b"z").gid
    watches = await open_watches(world) if is_open_before else []
    for process in world.of(gid)[fault == "no majority" :]:
        process.host.pause() if fault == "frozen" else world.kill(process)
    watches = watches or await open_watches(world)
    await eventually(lambda: warnings(caplog), seconds=30, poll_seconds=0.5)
    await asyncio.sleep(20)
    (warning,) = warnings(caplog)
    assert f"no replica of group {gid} serves it" in warning
    for process in world.of(gid) if fault == "frozen" else ():
        process.host.resume()
    await world.start_all()
    await asyncio.sleep(15)
    assert warnings(caplog)[1:] == [f"a watch gets the changes of the keys of group {gid} again"]


@in_world(groups=(1, 2), replicas=3, controllers=1, shards=2)
async def test_an_election_a_dead_minority_and_a_move_are_not_logged(world, *, caplog):
    watches = await open_watches(world)
    world.kill(await world.leader(1))
    (await world.leader(2)).host.pause()
    await asyncio.sleep(20)
    shard = (await world.config()).lookup(b"z")
    await world.move(shard.id, 3 - shard.gid)
    await asyncio.sleep(20)
    assert not warnings(caplog) and all(watch.age < 15 for watch in watches)


@pytest.mark.parametrize("fault", ["dead source", "lost disks"])
@in_world(groups=(1, 2), replicas=1, controllers=1, shards=2)
async def test_keys_that_their_owner_does_not_serve_are_logged(world, *, fault, caplog):
    shard = (await world.config()).lookup(b"z")
    if fault == "dead source":
        world.kill(world.of(shard.gid)[0])
        await world.move(shard.id, 3 - shard.gid)
    else:
        world.wipe_group(shard.gid)
        await world.start_all()
    (watch,) = await open_watches(world, 1)
    await asyncio.sleep(20)
    assert len(warnings(caplog)) == 1 and watch.age > 20


@pytest.mark.processes
def test_the_command_reports_a_dead_group_on_stderr():
    with LiveCluster(groups=1, replicas=1, controllers=1, shards=1) as live:
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        with subprocess.Popen([*SHARDKV, "watch", ""], env=live.environment, **pipes) as watch:
            try:
                assert watch.stdout.readline().startswith("reset")
                plan = live.cluster()
                plan.kill(next(process for process in plan.processes if process.role == "group"))
                assert "no replica of group 1 serves it" in watch.stderr.readline()
                live.up()
                assert "keys of group 1 again" in watch.stderr.readline()
            finally:
                watch.kill()
