"""`admin query --key` names a key's shard, its group and their addresses."""

import asyncio
import json

import pytest

from tests.sim.workloads.console import Console
from tests.sim.world import in_world

pytestmark = pytest.mark.costly

two_groups = in_world(groups=(1, 2), replicas=1, controllers=1, shards=2)


async def admin(world, *words):
    result = await Console(world).type("admin", *words)
    assert result.exit_code == 0, result.output
    return result


async def query(world, *words):
    return json.loads((await admin(world, "query", *words, "-o", "json")).stdout)


@two_groups
async def test_only_the_keys_shard_and_group_are_shown(world):
    await world.settle()
    whole = await query(world)
    first, second = whole["shards"]
    for key, shard in (("", first), ("\x01", first), (second["start"], second), ("\U0010ffff", second)):
        gid = str(shard["gid"])
        of_group = {name: {gid: whole[name][gid]} for name in ("groups", "incarnations", "joined")}
        assert await query(world, "--key", key) == whole | of_group | {"shards": [shard], "moving_from": None}
    table = (await admin(world, "query", "--key", "")).stdout
    assert [line.split() for line in table.splitlines()[2:]] == [
        [str(first["id"]), "-", second["start"], str(first["gid"])],
        ["group", "addresses"],
        [str(first["gid"]), world.of(first["gid"])[0].address],
    ]


@two_groups
async def test_a_binary_key_is_read_as_by_other_commands(world):
    await world.settle()
    last = (await world.config()).lookup(b"\xff")
    await admin(world, "split", str(last.id), r"\xff\x00", "--escaped", "--wait")
    found = await admin(world, "query", "--key", r"\xff\x00", "--escaped")
    assert found.stdout == f"3\t\\xff\\x00\t\t{last.gid}\t{world.of(last.gid)[0].address}\n"
    assert (await query(world, "--key", r"\xff", "--escaped"))["shards"][0]["id"] == last.id
    assert "add --escaped" in (await admin(world, "query", "--key", r"\xff")).stderr
    assert (await Console(world).type("admin", "query", "--key", r"\q", "--escaped")).exit_code == 2


@pytest.mark.parametrize("leaves", [False, True])
@two_groups
async def test_a_moving_shard_is_shown_with_both_groups(world, *, leaves):
    await world.settle()
    before = await world.config()
    shard = before.lookup(b"")
    source, target = world.of(shard.gid)[0].address, world.of(3 - shard.gid)[0].address
    world.network.blocked_links = {(source, target), (target, source)}
    change = ["leave", shard.gid] if leaves else ["move", shard.id, 3 - shard.gid]
    await admin(world, *map(str, change))
    await asyncio.sleep(1)
    moving = await query(world, "--key", "")
    assert moving["groups"] == {str(3 - shard.gid): [target]}
    assert moving["moving_from"] == {"gid": shard.gid, "addresses": [source]}
    line = f"shard {shard.id} is still moving from group {shard.gid} at {source}\n"
    assert (await admin(world, "query", "--key", "")).stdout.endswith(line)
    assert (await admin(world, "query", "--key", "", "--escaped")).stderr == line
    earlier = await query(world, str(before.num), "--key", "")
    assert earlier["groups"] == {str(shard.gid): [source]} and "moving_from" not in earlier
    world.network.blocked_links = set()
    await world.settle()
    assert (await query(world, "--key", ""))["moving_from"] is None


@two_groups
async def test_a_key_without_a_group_has_no_addresses(world):
    await world.settle()
    await admin(world, "leave", "1", "2", "--force")
    found = await query(world, "--key", "a")
    assert (found["shards"][0]["gid"], found["groups"], found["moving_from"]) == (0, {}, None)
    assert (await admin(world, "query", "--key", "a", "--escaped")).stdout.endswith("\t0\t\n")


@two_groups
async def test_a_source_that_is_down_is_named_too(world):
    await world.settle()
    shard = (await world.config()).lookup(b"")
    (source,) = world.of(shard.gid)
    world.kill(source)
    await admin(world, "move", str(shard.id), str(3 - shard.gid))
    await asyncio.sleep(1)
    assert (await query(world, "--key", ""))["moving_from"] == {"gid": shard.gid, "addresses": [source.address]}
