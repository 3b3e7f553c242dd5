"""Replicas are replaced by others at new addresses, and clients, groups and admins find them by themselves."""

import asyncio
import json
from itertools import permutations
from random import Random

import pytest

from shardkv.client.core.transport.replica_selector import ReplicaSelector
from shardkv.client.core.transport.router import STALE_SECONDS
from shardkv.server.peers import PeerClient
from shardkv.shardctrler import planner
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import ControllerClient
from shardkv.shardctrler.rejections import AdminRejection
from shardkv.shardctrler.shard_map import Change, Config, Group, Move
from shardkv.state.ownership import Ownership
from shardkv.wire.calls import Code, ok_reply, reject
from shardkv_ops.observe.collecting.overview import fetch_overview
from tests.doubles.dialling import Scripted, gone
from tests.sim.environment.network import SimDialer
from tests.sim.processes import CONTROLLER
from tests.sim.world import World, in_world


async def replace_all_replicas(world: World, gid: int, names: str, keep: int = 0) -> list[str]:
    """Replace the group's replicas by three new ones at new addresses. The old processes end, except `keep`."""
    old = world.of(gid)
    addresses = {100 + n: f"{names}-{n}:1" for n in (1, 2, 3)}
    for node in addresses:
        process = world._add(gid, node, addresses)
        process.joining = True
        await world.start(process)
    dialer, payload = SimDialer(world.network, "operator:1"), json.dumps({"voters": addresses}).encode()
    async with asyncio.timeout(60):
        while True:
            leader = await world.leader(gid)
            answer = await dialer.call(leader.address, "raft.members", payload, 30.0)
            if answer[0] == Code.OK:
                break
            await asyncio.sleep(0.1)
    for process in old[keep:]:
        world.kill(process)
    for process in old:
        del world.processes[process.address]
    return sorted(addresses.values())


@pytest.mark.costly
@in_world(groups=(1, 2), controllers=3)
async def test_a_group_whose_replicas_all_moved_is_found_by_old_and_new_clerks(world: World) -> None:
    old_clerk = world.clerk()
    for n in range(20):
        await old_clerk.put(bytes([33 + 4 * n]), b"%d" % n)
    before = (await world.config()).num
    addresses = await replace_all_replicas(world, 1, "new")
    async with asyncio.timeout(30):
        while sorted((await world.config()).groups[1].addresses) != addresses:
            await asyncio.sleep(0.05)
    config = await world.config()
    assert config.num == before + 1, "the new addresses are recorded once, however many replicas report them"
    for clerk in (old_clerk, world.clerk()):
        for n in range(20):
            assert await clerk.get(bytes([33 + 4 * n])) == b"%d" % n
    # And other groups find them: everything moves away from them, and back.
    await world.leave(1)
    await world.settle()
    await world.join(1)
    await world.settle()
    for n in range(20):
        assert await old_clerk.get(bytes([33 + 4 * n])) == b"%d" % n


@pytest.mark.costly
@in_world(groups=(1,), controllers=3)
async def test_moved_controllers_are_found_by_all_clients_that_polled_while_one_was_left(world: World) -> None:
    """Groups long-poll all the time, and clerks poll occasionally."""
    clerk = world.clerk()
    await clerk.put("k", "v")
    first = world.of(CONTROLLER)
    addresses = await replace_all_replicas(world, CONTROLLER, "ctl-new", keep=1)
    for _ in range(2):  # The removed controller gives a hint, and a new one confirms it.
        await world.controller.changes(0, 0.0, 30.0, limit=1)
    assert sorted(world.controller.addresses) == addresses
    group = await world.leader(1)
    async with asyncio.timeout(30):
        while sorted(group.group.controllers) != addresses:
            await asyncio.sleep(0.05)
    for _ in range(2):
        await asyncio.sleep(STALE_SECONDS)
        await clerk.get("k")
    for process in first:
        world.kill(process)
    await world.join(2)
    await world.settle()
    assert await clerk.get("k") == b"v"
    assert await world.clerk().get("k") == b"v"


@in_world(groups=(1,), controllers=3)
async def test_one_controller_is_enough_to_find_the_others(world: World) -> None:
    """A client that has only one controller's address finds the leader, and survives the loss of that
    controller.
    """
    for n, controller in enumerate(world.of(CONTROLLER)):
        dialer = SimDialer(world.network, f"admin-{n}:1")
        client = ControllerClient([controller.address], dialer, Random(n))
        await client.admin(pb.AdminRequest(set_auto=pb.SetAuto(mode="off")), 10.0)
        overview = await fetch_overview(client, dialer, [controller.address], 10.0)
        assert sorted(overview.controllers) == sorted(world.controllers)
        assert None not in overview.controllers.values()
        await client.changes(0, 0.0, 10.0)
        await world.crash(controller)
        await client.admin(pb.AdminRequest(set_auto=pb.SetAuto(mode="on")), 10.0)
        await world.start(controller)


def two_groups() -> Config:
    config = Config()
    config.apply(planner.join(config, [Group(1, ("a:1", "b:1")), Group(2, ("c:1",))]))
    return config


@in_world(groups=(1,), controllers=1)
async def test_a_malformed_address_never_enters_the_log_of_a_group(world: World) -> None:
    """Otherwise no replica could be reached any more, and none could restart."""
    leader = await world.leader(1)
    members = dict(leader.raft.core.membership.addresses)
    for wrong in ("x", "", "a:1;b:2", "a:0", "a/b:1"):
        asked = json.dumps({"voters": members | {leader.replica: wrong}}).encode()
        reply = await world._dialer.call(leader.address, "raft.members", asked, 20.0)
        assert reply[0] == Code.BAD_REQUEST and b"is not host:port" in reply, reply
    assert leader.raft.core.membership.addresses == members


def test_a_malformed_address_is_rejected() -> None:
    config = two_groups()
    for group, kind in (
        (Group(3, ("x:1",)), "UnknownGroup"),
        (Group(1, ()), "BadRequest"),
        (Group(1, ("nowhere",)), "BadRequest"),
        (Group(1, ("c:1",)), "BadRequest"),
        (Group(1, ("x:1", "x:1")), "BadRequest"),
    ):
        with pytest.raises(AdminRejection) as refused:
            planner.readdress(config, group)
        assert refused.value.kind == kind
    assert planner.readdress(config, Group(2, ("c:1",))) is None, "the map already has these addresses"
    change = planner.readdress(config, Group(1, ("b:1", "x:1")))
    assert change is not None
    config.apply(change)
    config.check()
    assert config.groups[1].addresses == ("b:1", "x:1")


def test_a_running_migration_continues_at_the_new_address() -> None:
    ours = Ownership(1, joins=(1, 1))
    source, target = Group(2, ("old:1",), 1), Group(1, ("us:1",), 1)
    ours.learn(Change(1, joined=(source, target), moves=(Move(7, b"", b"", source, target),)))
    assert ours.addresses == ("us:1",)
    ours.changed.clear()
    ours.learn(Change(2, readdressed=(Group(2, ("new:1",), 1),)))
    assert ours.descriptors[7].peer == Group(2, ("new:1",), 1) and ours.changed == {7}
    ours.learn(Change(3, readdressed=(Group(1, ("us:2",), 1),)))
    assert ours.addresses == ("us:2",)
    ours.learn(Change(4, left=(1,)))
    assert ours.addresses == ()


@pytest.mark.costly
@pytest.mark.parametrize("given_addresses", [["g3-1:1"], ["nowhere:1"]], ids=["incomplete", "wrong"])
@in_world(groups=(1,), controllers=1)
async def test_a_join_that_names_wrong_addresses_corrects_itself(
    world: World, *, given_addresses: list[str]
) -> None:
    """The join comes before the group runs, so the group gets shards while the map has the wrong addresses."""
    clerk = world.clerk()
    for n in range(20):
        await clerk.put(bytes([33 + 4 * n]), b"%d" % n)
    request = pb.AdminRequest(join=pb.Join(groups=[pb.Group(gid=3, addresses=given_addresses)]))
    await world.controller.admin(request, 60.0)
    addresses = await world.start_group(3)
    await world.settle()
    assert sorted((await world.config()).groups[3].addresses) == addresses
    for asks in (clerk, world.clerk()):
        for n in range(20):
            assert await asks.get(bytes([33 + 4 * n])) == b"%d" % n


@in_world(groups=(1,), controllers=3)
async def test_a_replica_that_is_replaced_under_its_number_returns_to_the_map(world: World) -> None:
    """If the map kept the intermediate membership, the group could not be found once the third replica
    leads.
    """
    clerk = world.clerk()
    await clerk.put("k", "v")
    for gid in (1, CONTROLLER):
        replaced = world.of(gid)[2]
        await world.replace_disk(replaced, 30.0, same_number=True)
        async with asyncio.timeout(30):
            while (await world.leader(gid)) is not replaced:
                (await world.leader(gid)).raft.node.transfer_leadership(replaced.replica)
                await asyncio.sleep(0.2)
    for asks in (clerk, world.clerk()):
        await asks.put("k", "w")
    assert sorted((await world.config()).groups[1].addresses) == [process.address for process in world.of(1)]
    await world.controller.changes(0, 0.0, 30.0, limit=1)
    assert sorted(world.controller.addresses) == world.controllers


@pytest.mark.costly
@pytest.mark.parametrize("leader", ["gone:1", "down:1"])
@pytest.mark.parametrize("addresses", list(permutations(["cut-off:1", "down:1", "answers:1"])))
def test_a_redirect_to_a_dead_leader_does_not_block_a_client(addresses: tuple[str, ...], leader: str) -> None:
    """The client must not alternate for ever between the dead leader and the replica that names it."""

    def script(address: str, method: str, payload: bytes) -> bytes:
        match address:
            case "cut-off:1":
                return reject(Code.NOT_LEADER, leader)
            case "answers:1":
                return ok_reply(pb.ChangesReply(num=7).SerializeToString())
            case _:
                return gone(address, method, payload)

    async def ask(seed: int) -> None:
        dialer = Scripted(script)
        controllers = ControllerClient(addresses, dialer, Random(seed))
        assert await controllers.changes(0, 0.0, 2.0) == []
        neighbours = PeerClient(dialer, Random(seed))
        assert any([await neighbours.call(1, addresses, "kv.status", b"") for _ in range(10)])
        selector, asked = ReplicaSelector(Random(seed), "kv.write"), ""
        for _ in range(10):
            asked, _ = selector.select(addresses)
            if asked == "cut-off:1" and leader in addresses:
                selector.on_leader_hint(leader, by=asked)
            elif asked != "answers:1":
                selector.on_failure(addresses, asked, is_unreachable=True)
        assert asked == "answers:1"

    for seed in range(5):
        asyncio.run(ask(seed))
