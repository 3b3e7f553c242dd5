"""`split KEY`, `assign` and `scatter` need no shard's number, and a program can follow their moves."""

import asyncio
import json
from unittest import mock

import pytest

from shardkv import AsyncShardAdmin, MapChangeRefused, MapChangeUnfinished
from shardkv.shardctrler.client import ControllerUnavailable
from shardkv.shardctrler.shard_map import Shard
from shardkv_ops.admin.shard_map import arranger
from shardkv_ops.admin.shard_map.arranger import Arranger
from shardkv_ops.admin.shard_map.layouts import Piece
from tests.sim.environment.network import SimDialer
from tests.sim.nodes.node_world import with_nodes
from tests.sim.workloads.console import Console
from tests.sim.world import in_world

pytestmark = pytest.mark.costly

# Group `n` begins with shard `n`, and group 3 has all keys of lowercase letters.
three_groups = in_world(groups=(1, 2, 3), shards=3, replicas=1, controllers=1, preflight=True)
KEYS = [b"u/2", b"u/4", b"u/6"]


async def new_admin(world):
    await world.wait_for_levels()
    return connect(world)


def connect(world):
    admin = AsyncShardAdmin(world.controllers)
    admin._dialer = mock.Mock(clone=lambda: SimDialer(world.network, "admin:1"))
    return admin


def balancer(world):
    return world.of(0)[0].controller.machine.auto


async def owners(world):
    """The groups of the shards that begin with a lowercase letter."""
    return {shard.start: shard.gid for shard in (await world.config()).in_order if shard.start >= b"a"}


async def starts(world, ids):
    config = await world.config()
    return sorted(config.by_id[id].start for id in ids)


async def fill(world, count=80, size=1000):
    async with world.clerk().batch() as batch:
        for number in range(count):
            batch.put(f"u/{number:02}", bytes(size))
    await asyncio.sleep(10)  # The groups measure their shards once the load has ended.


def before_first(method, work):
    """Run `work` once, after the arranger has planned a step, and before it sends that."""
    original, pending = getattr(Arranger, method), [work]

    async def delayed(self, *arguments):
        if pending:
            await pending.pop()()
        return await original(self, *arguments)

    return mock.patch.object(Arranger, method, delayed)


@three_groups
async def test_concurrent_splits_all_succeed_and_report_only_their_own_shards(world):
    admin, keys = await new_admin(world), [b"u/%02d" % number for number in range(25)]
    results = await asyncio.gather(*(admin.split(key) for key in keys + keys))
    assert list(await owners(world)) == keys
    assert await starts(world, [id for result in results for id in result.new_shards]) == keys
    assert sum(result.changed for result in results) == len(keys)
    assert not (await admin.split(key="u/00")).changed and not (await admin.split("")).changed


@three_groups
async def test_a_split_protects_a_boundary_that_exists_and_leaves_its_pin(world):
    admin = await new_admin(world)
    before = await admin.query()
    await admin.pin(2)
    for shard in before.shards[1:]:
        await admin.split(shard.start)
    assert (balancer(world).manual_boundaries, balancer(world).pinned) == ({2, 3}, {2})
    assert await admin.query() == before


@three_groups
async def test_assign_moves_and_pins_exactly_its_range(world):
    admin = await new_admin(world)
    await fill(world)
    await admin.assign(1, prefix="u/3", wait=True)
    await admin.unpin((await admin.query()).shard_for("u/3").id)
    assert len((await admin.assign(1, start="u/2", end="u/6", wait=True)).moves) == 2
    assert await owners(world) == {b"u/2": 1, b"u/3": 1, b"u/4": 1, b"u/6": 3}
    assert await starts(world, balancer(world).pinned) == [b"u/2", b"u/3", b"u/4"]
    assert not (await admin.assign(1, start="u/2", end="u/6")).changed
    await admin.assign(2, start="u/4", wait=True)
    await admin.assign(3, end="u/2", wait=True)
    assert [shard.gid for shard in (await admin.query()).shards] == [3, 3, 3, 1, 1, 2, 2]
    assert await world.clerk().count() == 80


@three_groups
async def test_scatter_leaves_unpinned_pieces_with_protected_boundaries(world):
    admin = await new_admin(world)
    await admin.assign(3, start="u/3", end="u/8")
    await admin.scatter([*reversed(KEYS), KEYS[0]], wait=True)
    assert await owners(world) == {b"u/2": 1, b"u/3": 1, b"u/4": 2, b"u/6": 3, b"u/8": 3}
    assert not balancer(world).pinned
    assert await starts(world, balancer(world).manual_boundaries) == list(await owners(world))
    assert not (await admin.scatter(KEYS)).changed
    await admin.scatter(["", "u/4"], wait=True)
    assert [shard.gid for shard in (await admin.query()).shards] == [1, 1, 1, 1, 1, 2, 3, 3]


@three_groups
async def test_a_scatter_that_only_unpins_does_not_claim_that_nothing_was_left_to_do(world):
    admin = await new_admin(world)
    await admin.scatter(KEYS, wait=True)
    assert (await admin.scatter(KEYS)).warnings == (arranger.ALREADY_MADE,)
    await admin.assign(2, start="u/4", end="u/6")
    assert (await admin.scatter(KEYS)).warnings == ()
    assert not balancer(world).pinned


@three_groups
async def test_controllers_of_the_previous_level_scatter_with_a_warning(world):
    admin = await new_admin(world)
    with mock.patch("shardkv.shardctrler.machine.PROTECTION_LEVEL", 1000):
        assert (await admin.scatter(KEYS)).warnings == (arranger.UNPROTECTED,)
        assert not (await admin.scatter(KEYS)).changed
    assert await owners(world) == {b"u/2": 1, b"u/4": 2, b"u/6": 3}
    assert not balancer(world).pinned


@three_groups
async def test_a_repetition_finishes_a_scatter_that_has_failed_after_a_move(world):
    admin = await new_admin(world)
    with (
        mock.patch.object(Arranger, "_pin", side_effect=ControllerUnavailable("no controller replied")),
        pytest.raises(MapChangeUnfinished, match="only a part") as unfinished,
    ):
        await admin.scatter(KEYS)
    assert unfinished.value.num == (await world.config()).num and balancer(world).pinned
    await admin.scatter(KEYS, wait=True)
    assert await owners(world) == {b"u/2": 1, b"u/4": 2, b"u/6": 3}
    assert not balancer(world).pinned
    assert await starts(world, balancer(world).manual_boundaries) == KEYS


@three_groups
async def test_assign_follows_changes_that_come_before_its_pin(world):
    admin = await new_admin(world)

    async def split_and_move():
        await world.split(4, b"u/4")
        await world.move(4, 1)

    with before_first("_pin", split_and_move):
        await admin.assign(3, start="u/2", end="u/6", wait=True)
    assert await owners(world) == dict.fromkeys(KEYS, 3)
    assert await starts(world, balancer(world).pinned) == KEYS[:2]


@three_groups
async def test_keys_that_are_merged_into_the_range_meanwhile_do_not_move(world):
    admin = await new_admin(world)
    await world.split(3, b"u/2")
    await world.split(4, b"u/4")
    with before_first("_change", lambda: world.merge(3)):
        await admin.assign(1, start="u/2", end="u/4", wait=True)
    assert await owners(world) == {b"u/2": 1, b"u/4": 3}
    assert (await world.config()).by_id[3].gid == 3


@three_groups
async def test_the_attempts_of_a_step_are_limited(world):
    admin = await new_admin(world)
    with (
        mock.patch.object(arranger, "MAX_ATTEMPTS", 1),
        before_first("_change", lambda: world.split(3, b"a")),
        pytest.raises(MapChangeRefused, match="others keep changing"),
    ):
        await admin.split("u/2")


@three_groups
async def test_a_dry_run_shows_the_changes_of_the_command_with_their_sizes(world):
    await fill(world)

    async def run(line):
        done = await Console(world).type("admin", *line.split(), "-o", "json")
        assert done.exit_code == 0, done.output
        return json.loads(done.stdout)

    for line, sizes in {
        "scatter u/2 u/4 u/6": [20, 20],
        "assign 2 --prefix u/7": [10],
        "split u/1": [],
    }.items():
        before = await world.config()
        plan = await run(f"{line} --dry-run")
        assert await world.config() == before
        assert [(move.pop("bytes") // 1000, move.pop("partial")) for move in plan["moves"]] == [
            (size, False) for size in sizes
        ]
        done = await run(f"{line} --wait")
        assert done["changed"] and (done["splits"], done["moves"]) == (plan["splits"], plan["moves"])
        assert not (await run(line))["changed"]


@three_groups
async def test_a_repetition_and_its_dry_run_say_that_nothing_is_left_to_do(world):
    admin = await new_admin(world)
    assert (await admin.assign(1, prefix="u/", dry_run=True)).warnings == ()
    first = await admin.assign(1, prefix="u/", wait=True)
    for is_dry_run in (False, True):
        repeated = await admin.assign(1, prefix="u/", dry_run=is_dry_run)
        assert (repeated.num, repeated.warnings) == (first.num, (arranger.ALREADY_MADE,))


@pytest.mark.parametrize(
    ("start", "end", "overlaps"),
    [(b"", b"b", False), (b"", b"c", True), (b"c", b"", True), (b"a", b"", True), (b"d", b"", False)],
)
def test_a_piece_overlaps_the_shards_that_have_any_of_its_keys(start, end, overlaps):
    assert Piece(b"b", b"d", 1).overlaps(Shard(1, start, end, 1)) == overlaps


@three_groups
async def test_bad_input_changes_nothing(world):
    before, long_key = await world.config(), "z" * 4097
    statuses = {
        "assign 9 --prefix u/": 1,
        "assign 9 --prefix u/ --dry-run": 1,
        "assign 1": 2,
        "assign 1 --prefix=": 2,
        "assign 1 --prefix u/ --end z": 2,
        "assign 1 --start u --end u": 2,
        f"assign 1 --start u --end {long_key}": 2,
        f"scatter u {long_key}": 2,
        f"split {long_key}": 2,
        "split 3 4 u": 2,
        "split u v": 2,
    }
    for line, status in statuses.items():
        assert (await Console(world).type("admin", *line.split())).exit_code == status, line
    assert await world.config() == before


@in_world(groups=(), shards=1, replicas=1, controllers=1)
async def test_scatter_needs_a_group(world):
    done = await Console(world).type("admin", "scatter", "u")
    assert done.exit_code == 1 and "has no group" in done.stderr
    assert not await owners(world)


@mock.patch("shardkv.server.migration.copy_progress.MIN_RATE_CHUNKS", 2)
@three_groups
async def test_the_status_follows_a_move_for_which_a_split_waits(world):
    admin = await new_admin(world)
    await fill(world, count=800, size=5000)
    await Console(world).type("admin", "move-rate", "0.1")
    await admin.assign(1, prefix="u/")
    with pytest.raises(MapChangeRefused, match="wait=True"):
        await admin.split("u/4")
    await asyncio.sleep(10)  # The time left is known after some chunks.
    first = await admin.status()
    await asyncio.sleep(5)
    (early,), (late,) = first.moves, (await admin.status()).moves
    assert (late.start, late.end, late.source, late.target) == (b"u/", b"u0", 3, 1)
    assert 0 < early.share < late.share < 1 and early.seconds_left > late.seconds_left > 0
    assert [(id, size // 100_000) for id, size in first.sizes.items()] == [
        (1, 0),
        (2, 0),
        (3, 0),
        (4, 40),
        (5, 0),
    ]
    assert (await admin.split("u/4", wait=True)).changed
    assert not (await admin.status()).moves


@three_groups
async def test_the_status_has_a_move_whose_target_is_down(world):
    admin = await new_admin(world)
    world.kill(world.of(1)[0])
    assert len((await admin.assign(1, start=(await admin.query()).shards[1].start)).warnings) == 1
    status = await admin.status()
    assert [(move.source, move.target, move.share) for move in status.moves] == [(2, 1, None), (3, 1, None)]
    assert status.sizes[1] is None


@three_groups
async def test_an_admin_switches_the_balancer_but_adds_groups_only_on_nodes(world):
    admin = await new_admin(world)
    for mode in ("on", "off"):
        await admin.set_balancer(mode)
        assert balancer(world).mode == mode
    with pytest.raises(MapChangeRefused, match=r"`shardkv up --groups N`.*`shardkv admin join`"):
        await admin.set_group_count(4)


@with_nodes(slots=(1, 1, 1))
async def test_an_admin_changes_the_number_of_groups_on_nodes(world):
    admin = connect(world)
    await admin.set_group_count(2)
    await world.rest()
    assert list((await admin.query()).groups) == [1, 2]
    with pytest.raises(MapChangeRefused, match="removes none"):
        await admin.set_group_count(1)
    await admin.set_group_count(0)
    assert not world.table.settings.HasField("groups")
