"""A repeated command succeeds only if its state holds, and a failure keeps the result that it has so far."""

import asyncio
import errno
import json
from unittest import mock

import click
import pytest

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import AdminRefused, ControllerUnavailable
from shardkv.shardctrler.recovery import loss
from shardkv_ops.admin.session import Session
from tests.sim.workloads.console import Console
from tests.sim.world import in_world

pytestmark = pytest.mark.costly

# Group `n` begins with shard `n`.
small_world = in_world(groups=(1, 2, 3), shards=3, replicas=1, controllers=1)


async def admin(world, line, kind=None):
    """Run a command that must succeed, or else fail with `kind`. Returns its only document."""
    done = await Console(world).type("admin", *line.split(), "-o", "json")
    document = json.loads(done.stdout)
    error = document.get("error", {"kind": None, "status": 0})
    assert (error["kind"], error["status"]) == (kind, done.exit_code), done.output
    assert document.get("ok", True) == (kind is None)
    return document


async def warnings_of(world, line):
    done = await Console(world).type("admin", *line.split())
    assert done.exit_code == 0, done.output
    return done.stderr


def block(world, source, target):
    first, second = world.of(source)[0].address, world.of(target)[0].address
    world.network.blocked_links = {(first, second), (second, first)}


@small_world
async def test_a_request_for_an_unknown_group_or_shard_fails_instead_of_counting_as_done(world):
    await admin(world, "split 1 5 --wait")
    num = (await admin(world, "leave 3 --wait"))["num"]
    mistakes = {
        "UnknownGroup": ["leave 33", "leave 3 33", "leave 2 3", "move 1 3", "leave 33 --data-is-lost --yes"],
        "Unsafe": ["leave 2 --data-is-lost --yes", "leave 3 --data-is-lost --yes"],
        "UnknownShard": ["move 9 1", "split 9 5", "merge 1 9", "merge 9 4", "merge 9"],
        "KeyOutsideShard": ["split 1 6", "split 2 5", "split 4 4"],
        "NoNeighbour": ["merge 1 2", "merge 4 1", "merge 1 1"],
        "Usage": ["merge 1 --if-needed"],
    }
    for kind, lines in mistakes.items():
        for line in lines:
            await admin(world, f"{line} --wait", kind)
    assert (await world.config()).num == num
    for shard in (1, 4):  # A script that looks up the key's shard names the new one when it runs again.
        assert "has this change already" in await warnings_of(world, f"split {shard} 5 --if-needed")
    assert "already" in (await admin(world, "leave 3", "UnknownGroup"))["error"]["message"]
    assert "already" not in (await admin(world, "leave 33", "UnknownGroup"))["error"]["message"]


@mock.patch("shardkv_ops.admin.shard_map.repetition.HISTORY_PAGE", 2)
@small_world
async def test_later_changes_do_not_hide_a_split_or_a_merge(world):
    for script in ["split 1 7", "split 1 5", "split 1 3"], ["merge 5 4", "merge 6 5", "merge 1 6"]:
        for is_first in True, False:
            for line in script:
                document = await admin(world, f"{line} --wait")
                assert document["changed"] == is_first and document["served"]
    await admin(world, "merge 2 6 --wait", "UnknownShard")
    await admin(world, "split 1 7 --wait")
    assert (await admin(world, "merge 1"))["merges"] == [{"shard": 1, "right": 7}]


@pytest.mark.parametrize("force", [False, True])
@in_world(groups=(1,), shards=3, replicas=1, controllers=3)
async def test_a_merge_that_overlaps_its_repetition_happens_once(world, *, force):
    clients = [Session(tuple(world.controllers), world._dialer).controller for _ in range(2)]
    merge = pb.MergeShard(shard=1, right=2, force=force)
    calls = [client.admin(pb.AdminRequest(merge=merge), 10.0) for client in clients]
    results = await asyncio.gather(*calls, return_exceptions=True)
    assert [each.kind for each in results if isinstance(each, AdminRefused)] == ["UnknownShard"]
    assert sorted((await world.config()).by_id) == [1, 3]


@small_world
async def test_a_repeated_move_pins_only_if_it_succeeds(world):
    await admin(world, "move 1 1", "AlreadyThere")
    assert (await admin(world, "auto"))["pinned"] == []
    await admin(world, "move 1 1 --wait")
    assert (await admin(world, "auto"))["pinned"] == [1]


@small_world
async def test_a_repetition_fails_while_its_shards_do_not_serve(world):
    script = ["split 1 5", "split 1 3", "merge 1 5"]
    for line in script:
        await admin(world, f"{line} --wait")
    world.kill(world.of(1)[0])
    for line in "split 1 5", "merge 1 5", "move 1 1":
        document = await admin(world, f"{line} --wait --wait-timeout 2", "Unreachable")
        assert not document["served"] and not document["changed"]
    assert (await admin(world, "check --timeout 2", "Unreachable"))["groups"]
    assert (await admin(world, "raise-level --timeout 2", "Unreachable"))["failed"]
    world.wipe_group(1)
    await world.start_all()
    await world.leader(1)
    await admin(world, "move 1 1 --wait", "AlreadyThere")


@small_world
async def test_a_repeated_join_makes_the_splits_that_an_interruption_has_prevented(world):
    (address,) = await world.start_group(4)
    await world.controller.admin(pb.AdminRequest(join={"groups": [{"gid": 4, "addresses": [address]}]}), 10.0)
    assert (await admin(world, f"join 4 {address} --wait"))["changed"]
    assert {shard.gid for shard in (await world.config()).shards()} == {1, 2, 3, 4}


@small_world
async def test_if_new_warns_of_the_arguments_that_it_ignores(world):
    assert "elsewhere:1 is ignored" in await warnings_of(world, "join 1 elsewhere:1 --if-new")
    assert not await warnings_of(world, f"join 1 {world.of(1)[0].address} --if-new")
    add = r"user add app --if-new --escaped --prefix a\xff --role read-only"
    created = await admin(world, add)
    assert created["changed"] and created["token"]
    users = await admin(world, "user list")
    again = await Console(world).type("admin", *add.split())
    assert not again.stdout and again.stderr.count("\n") == 1
    for other in "--role read-write", "--prefix b", "--certificate-only":
        assert "it keeps" in await warnings_of(world, f"{add} {other}")
    assert await admin(world, "user list") == users
    await admin(world, "user add a:b --role admin --if-new", "BadUser")
    await admin(world, "user add root --role admin --certificate-only")
    assert "it has no token" in await warnings_of(world, "user add root --role admin --if-new")
    await admin(world, "quota set --for-user app --operations 5")
    for line in "quota remove --for-user app", "user remove app":
        assert (await admin(world, f"{line} --if-exists"))["changed"]


@small_world
async def test_a_token_that_cannot_be_printed_is_reported_as_replaced(world):
    await admin(world, "user add app --role admin")
    with mock.patch("shardkv_ops.cli.access.users.print_result", side_effect=OSError(errno.ENOSPC, "full")):
        done = await Console(world).type("admin", "user", "token", "app")
    assert done.exit_code == 1 and "no older one works" in done.stderr


@small_world
async def test_a_loss_names_its_keys_before_it_waits(world):
    world.wipe_group(3)
    line = "admin leave 3 --data-is-lost --yes --wait -o json"
    first = await Console(world).type(*line.split())
    (lost,) = json.loads(first.stdout)["lost"]
    assert lost["command"] in first.stderr
    assert "only the first run lists" in (await Console(world).type(*line.split())).stderr


@small_world
async def test_a_loss_waits_and_prints_one_document(world):
    block(world, 1, 2)
    await admin(world, "move 1 2")
    await asyncio.sleep(1)
    world.wipe_group(3)
    leave = "leave 3 --data-is-lost"
    preview = await admin(world, f"{leave} --wait")
    assert not preview["changed"] and "served" not in preview
    for is_first in True, False:
        document = await admin(world, f"{leave} --yes --wait --wait-timeout 3", "Unreachable")
        assert document["changed"] == bool(document["lost"]) == is_first and not document["served"]
    world.network.blocked_links = set()
    assert (await admin(world, f"{leave} --yes --wait"))["served"]
    assert not (await admin(world, f"{leave} --yes --if-needed"))["changed"]
    assert "declared lost already" in (await admin(world, f"{leave} --yes", "Unsafe"))["refused"]
    await admin(world, f"{leave} 33 --yes --wait", "UnknownGroup")
    await admin(world, "rebuild-map --yes")


@small_world
async def test_rebuild_map_succeeds_only_once_every_group_with_keys_has_replied(world):
    (third,) = world.of(3)
    await admin(world, "rebuild-map", "Refused")
    assert not (await admin(world, f"rebuild-map --yes {third.address}"))["changed"]
    await admin(world, "rebuild-map --yes mistyped:1", "Unsafe")
    world.kill(third)
    await admin(world, "rebuild-map --yes", "Unsafe")
    await admin(world, "leave 3 --force")
    assert "group 3 has left" in (await admin(world, "rebuild-map --yes", "Unsafe"))["refused"]
    await world.start(third)
    await admin(world, "leave 3 --wait")
    world.kill(third)
    await admin(world, "rebuild-map --yes")


@small_world
async def test_rebuild_map_fails_while_a_group_is_not_sure_to_follow_the_map(world):
    fetch, num = loss.fetch_holdings, (await world.config()).num
    reports = [
        (pb.Holdings(is_recovering=True), "Outdated"),
        (pb.Holdings(config_num=num - 1), "Outdated"),
        (pb.Holdings(config_num=num + 1), "Unsafe"),
    ]
    for report, kind in reports:

        async def altered(*arguments, report=report):
            holdings = await fetch(*arguments)
            holdings.MergeFrom(report)
            return holdings

        with mock.patch.object(loss, "fetch_holdings", altered):
            await admin(world, "rebuild-map --yes --timeout 2", kind)
    await world.of(0)[0].controller.foreign_groups.rejection_reason(pb.Claim(gid=7, joined=9), 9)
    assert "group 7 does not follow" in (await admin(world, "rebuild-map --yes", "Unsafe"))["refused"]


@small_world
async def test_a_series_of_documents_ends_with_its_error_unless_it_is_interrupted(world):
    overview = await world.overview()
    for error, kinds in (ControllerUnavailable("no reply"), ["ControllerUnavailable"]), (click.Abort(), []):
        with mock.patch.object(Session, "overview", side_effect=[overview, error]):
            done = await Console(world).type("top", "-o", "json")
        update, *errors = map(json.loads, done.stdout.splitlines())
        assert update["groups"] and [each["error"]["kind"] for each in errors] == kinds
