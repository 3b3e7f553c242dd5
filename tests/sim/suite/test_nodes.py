"""Tests clusters of nodes in the simulator: single scenarios, random histories, and planted violations."""

import asyncio
from contextlib import ExitStack
from dataclasses import replace
from random import Random
from unittest import mock

import pytest

from shardkv import shardkv_pb2 as kv
from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.client import AdminRefused, BadQuery, ControllerUnavailable
from shardkv.shardctrler.features import LEVEL
from shardkv.shardctrler.nodes.state import changed
from shardkv.shardctrler.recovery.foreign_groups import fetch_holdings
from shardkv.wire.calls import Unreachable, ok_reply, parse_reply
from shardkv.wire.security.secrets import Verifier
from shardkv_addons.backup.source import MAX_INDEX
from shardkv_ops.node import agent, founding
from shardkv_ops.node.founding import CannotFound, found_cluster, recover_cluster
from shardkv_ops.planning import bookkeeping, placement, planner
from shardkv_ops.planning.client import list_nodes, node_history
from shardkv_ops.planning.reports import fetch_report
from shardkv_ops.process.directory.identity import CannotStart
from tests.cluster.sharded_data import all_there, fill
from tests.doubles import dialer_double
from tests.helpers.cases import cases
from tests.sim.environment.disk import SimDisk
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.faults.lost_data import give_up
from tests.sim.loop import world_time
from tests.sim.nodes.history import History
from tests.sim.nodes.node_world import OTHER_FOUNDING, REPLACE_AFTER, NodeWorld, with_nodes
from tests.sim.nodes.refusals import refusal
from tests.sim.processes import CONTROLLER
from tests.sim.soaks.node_soak import run_seed
from tests.sim.world import CLUSTER, in_world

pytestmark = pytest.mark.costly


State = pb.Assignment


@pytest.mark.parametrize("seed", cases(range(3), fast=1))
def test_random_histories_keep_the_safety_rules_and_all_writes(seed):
    assert run_seed(seed)["operations checked"] > 20


@pytest.mark.parametrize(
    "names", cases(["mount_late lose_mount", "fill_disk add_old add_to_host", "close_ports add_closed"], fast=1)
)
def test_random_histories_with_faults_of_machines_keep_them_too(names):
    assert run_seed(1, operations=dict.fromkeys(names.split(), 1))["operations checked"] > 20


@pytest.mark.parametrize("operation", ["wipe", "lose_mount"])
@with_nodes()
async def test_the_last_founder_returns_without_its_disk_if_the_operator_names_the_current_nodes(
    world, *, operation
):
    last, *others = world.nodes
    for node in others:
        world.lose_node(node)
        world.add_node()
        await world.rest()
    history = History(world, None, Random(0))
    history.has_faults = False
    with (
        mock.patch.object(history, "_victim", return_value=last),
        mock.patch.object(history.rng, "random", return_value=0.9),  # The disk does not return.
    ):
        await getattr(history, operation)()
    await world.rest()


# ---- Founding


@in_virtual_time
async def test_a_cluster_is_founded_once_with_its_admin_and_only_if_all_nodes_reply():
    world = NodeWorld()
    dialer, rng, first = world._dialer, Random(0), world.join_addresses[:1]
    nodes = [world.add_node(), world.add_node()]
    await asyncio.sleep(0.1)
    with pytest.raises(founding.NodeUnreachable, match="n3:7400"):
        await found_cluster(dialer, first, CLUSTER, rng)
    nodes.append(world.add_node())
    await asyncio.sleep(0.1)
    for options, text in (({"controllers": 5}, "at least 5 nodes"), ({"admin": "a:b"}, "colon")):
        with pytest.raises(CannotFound, match=text):
            await found_cluster(dialer, first, CLUSTER, rng, **options)
    assert not any(node.agent.cluster for node in nodes)

    call, verifier = dialer.call, Verifier.of("token")

    async def fail_at_the_last_node(address, method, payload, timeout):
        if address == "n3:7400" and payload:
            raise Unreachable(address)
        return await call(address, method, payload, timeout)

    with mock.patch.object(dialer, "call", fail_at_the_last_node), pytest.raises(CannotFound):
        await found_cluster(dialer, first, CLUSTER, rng, "root", verifier.encode)
    await asyncio.sleep(2)
    assert not world.processes, "a controller has started before all nodes had the founding"
    record, is_new = await found_cluster(dialer, first, CLUSTER, rng, "other", pytest.fail)
    assert not is_new and record.admin == "root"
    await world.rest(0.5)
    assert await found_cluster(dialer, first, CLUSTER, rng) == (record, False)
    machine = (await world.leader(CONTROLLER)).controller.machine
    assert machine.accounts.enabled and machine.accounts.users["root"].verifier == verifier
    assert (machine.level, machine.auto.mode) == (LEVEL, "on")
    with pytest.raises(CannotFound, match="still has or reaches a controller"):
        await recover_cluster(dialer, world.join_addresses)

    for node in nodes[1:]:
        world.wipe_node(node)
    await asyncio.sleep(4)
    with pytest.raises(CannotFound, match="n1:7400 already belongs to a cluster"):
        await found_cluster(dialer, first, CLUSTER, rng)
    await world.close()


@in_world(groups=())
async def test_a_cluster_that_was_started_by_hand_rejects_nodes(world):
    node = pb.Node(address="n1:7400", slots=1, first_port=7401, last_port=7410)
    machine, directory = mock.Mock(spare_bytes=lambda: 1), SimDisk(world.rng).open()
    opened = await agent.NodeAgent.open(node, world.controllers, directory, machine, world._dialer, world.rng)
    with pytest.raises(CannotStart, match=r"started by hand.*shardkv restore"):
        await opened.run()
    assert not (await list_nodes(world.controller, 10)).nodes
    with pytest.raises(AdminRefused) as refused:
        await world.controller.admin(ctl.AdminRequest(nodes=b""), 10)
    assert refused.value.kind == "BadRequest"
    assert (await world.leader(CONTROLLER)).controller.machine.level == LEVEL


@with_nodes()
async def test_copies_of_a_machine_image_are_different_nodes(world):
    image = SimDisk(world.rng)
    node = pb.Node(address="image:7400", slots=1, first_port=7401, last_port=7410)
    await agent.NodeAgent.open(node, world.controllers, image.open(), mock.Mock(), world._dialer, world.rng)
    for _ in range(2):
        world.crash_node(added := world.add_node())
        added.volume.disk = SimDisk(world.rng)
        await added.disk.open().replace(agent.NODE_FILE, image.open().read(agent.NODE_FILE))
        world.start_node(added)
    await world.rest()
    assert len(world.table.nodes) == 5
    heartbeat = world.nodes[0].agent._heartbeat()
    heartbeat.node.address = "n9:7400"
    with pytest.raises(BadQuery, match="a copy of the node at n1:7400"):
        await world.controller.call("ctl.heartbeat", heartbeat, 10)


@pytest.mark.parametrize("number", cases([4, 99], fast=1))
@with_nodes()
async def test_a_group_of_another_cluster_at_a_reused_address_is_not_mistaken_for_ours(world, *, number):
    report = pb.GroupReport(gid=1, replica=number, incarnation=1)
    for each in (number, 5, 6):
        address = world.table.replicas.get(each, pb.Assignment(address="n1:7404")).address
        report.members.add(replica=each, address=address, incarnation=1, is_voter=True)
    dialer = dialer_double(mock.AsyncMock(return_value=ok_reply(report.SerializeToString())))
    assert await fetch_report(dialer, world.table, 1, ["n1:7404"], 1) is None
    # The table does not know a leader that an operator has added, but it knows the other members.
    addresses = [each.address for each in world.running(1)]
    own = await fetch_report(world._dialer, world.table, 1, addresses, 1)
    others = {each: replica for each, replica in world.table.replicas.items() if each != own.replica}
    assert await fetch_report(world._dialer, replace(world.table, replicas=others), 1, addresses, 1)


# ---- Growing, shrinking and repairing


@with_nodes(slots=(2, 1, 1))
async def test_nodes_are_added_and_decommissioned_without_losing_data(world):
    first = world.nodes[0]
    values = await fill(world)
    assert "too few nodes" in await refusal(world, decommission="n1")
    assert "there is no node 'n9'" in await refusal(world, decommission="n9")
    for shard in (await world.config()).by_id:
        await world.controller.admin(ctl.AdminRequest(pin=ctl.Pin(shard=shard, pinned=shard > 1)), 10)
    world.add_node(2)
    await world.rest()
    assert [shard.gid for shard in (await world.config()).shards()][1:] == [1, 1, 1], "pinned shards have moved"
    assert [each.used_slots for each in (await world.listing()).nodes] == [2, 1, 1, 2]

    await world.admin(pause=True)
    await world.admin(decommission="n1")
    await world.admin(cancel="n1:7400")
    await world.admin(pause=False)
    await world.rest(1)
    assert len(first.directories) == 3
    id = await world.admin(decommission="n1")
    await world.until(lambda: world.table.nodes[id].state == pb.Node.REMOVED)
    assert not first.directories and "is decommissioned" in await refusal(world, cancel="n1")
    assert [each.used_slots for each in (await world.listing()).nodes] == [0, 2, 2, 2]
    await all_there(world, values)
    history = [event.what for event in await node_history(world.controller, 10)]
    assert history[0].startswith("the cluster is founded") and "node n1:7400 is decommissioned" in history


@with_nodes()
async def test_a_node_can_stop_only_if_all_groups_keep_a_caught_up_majority(world):
    await world.admin(can_stop="n1")
    world.crash_node(world.nodes[1])
    await asyncio.sleep(2)
    assert "would have 1 caught-up voter of 3" in await refusal(world, can_stop="n1")
    await world.admin(can_stop="n2")


@with_nodes()
async def test_a_dead_node_is_replaced_and_runs_nothing_when_it_returns(world):
    node = world.nodes[2]
    world.add_node()
    world.crash_node(node)
    await asyncio.sleep(REPLACE_AFTER - 1)
    assert not world.rules.moves
    await world.until(lambda: len(world.rules.moves) == 2)
    await world.rest(0.5)
    assert len(node.directories) == 2
    world.start_node(node)
    await world.until(lambda: not node.directories)
    assert all(world.rules.gids[number] == CONTROLLER for number in node.launched)


@with_nodes()
async def test_replicas_that_their_groups_reach_outlive_their_unreachable_supervisor(world):
    world.add_node()
    with mock.patch.object(world.nodes[2].agent, "_exchange", mock.AsyncMock(return_value="")):
        await asyncio.sleep(REPLACE_AFTER + 4)
    assert pb.Node.DEAD in [node.state for node in world.table.nodes.values()] and not world.rules.moves


@with_nodes()
async def test_an_empty_disk_gets_replicas_once_the_old_one_is_decommissioned(world):
    node = world.nodes[1]
    old = node.agent.node.id
    world.wipe_node(node)
    await asyncio.sleep(3)
    assert not node.directories
    assert any("has a new disk" in text for each in (await world.listing()).nodes for text in each.problems)
    await world.admin(decommission=f"{old:016x}")
    await world.rest(0.5)
    assert len(node.directories) == 2


@with_nodes()
async def test_a_lost_directory_is_replaced_under_a_new_number(world):
    lost = world.running(1)[0]
    world.lose_directory(node := world.node_of(lost), lost.replica)
    await world.rest()
    assert lost.replica not in world.table.replicas and max(node.directories) == 7


@with_nodes(slots=(2, 2, 2))
async def test_a_departed_group_is_deleted_only_after_its_archiver_and_unless_it_was_forced(world):
    async def read_log(archived_index):
        replica = world.running(2)[0]
        incarnation = world.of(2)[0].raft.machine.incarnation
        lease = kv.ArchiverLease(archiver=1, incarnation=incarnation, archived_index=archived_index)
        request = kv.LogRequest(after=MAX_INDEX, barrier=True, lease=lease).SerializeToString()
        await world._dialer.call(replica.address, "kv.log", request, 5)

    values = await fill(world)
    await read_log(0)
    await world.leave(2)
    await asyncio.sleep(5)
    assert "an archiver has not read all of its log" in (await world.listing()).waits[0]
    await read_log(min(each.raft.machine.applied.index for each in world.of(2)))
    await world.rest()
    assert world.rules.deletions == 3 and world.table.settings.groups == 1
    with pytest.raises(AdminRefused, match="planner creates the groups"):
        await world.controller.admin(ctl.AdminRequest(join={"groups": [{"gid": 9, "addresses": ["a:1"]}]}), 10)

    await world.admin(groups=0)
    await world.rest(1)
    assert sorted((await world.config()).groups) == [1, 3] and "removes none" in await refusal(world, groups=1)
    await world.leave(1, force=True)
    await world.rest(1)
    kept = [each for each in world.table.replicas.values() if each.state == State.KEPT]
    assert len(kept) == 3 and world.rules.deletions == 3
    del world.node_of(kept[0]).directories[kept[0].replica]
    await world.until(lambda: kept[0].replica not in world.table.replicas)
    await all_there(world, values)


@pytest.mark.costly
@with_nodes(slots=(1,) * 5, zones="aabbc", controllers=5)
async def test_five_controllers_are_repaired_after_two_die(world):
    for node in (world.nodes[0], world.nodes[3]):
        world.add_node(1, node.zone)
    await world.rest(0.5)
    for node in (world.nodes[0], world.nodes[3]):
        world.lose_node(node)
    await world.rest(0.5)
    assert sorted(world.node_of(each).zone for each in world.running(CONTROLLER)) == [*"aabbc"]


@with_nodes()
async def test_a_node_with_a_full_disk_follows_the_controllers_and_can_be_decommissioned(world):
    leader = await world.leader(CONTROLLER)
    full = next(node for node in world.nodes if leader not in node.children.values())
    world.fill_disk(full)
    world.add_node()
    await asyncio.sleep(1)
    id = await world.admin(decommission=full.address)
    await world.until(lambda: world.table.nodes[id].state == pb.Node.REMOVED, 30)
    assert not full.directories
    world.lose_node(next(node for node in world.nodes if leader in node.children.values()))
    await asyncio.sleep(5)
    assert parse_reply(full.agent.redirect())[1].decode() == (await world.leader(CONTROLLER)).address


@with_nodes()
async def test_a_directory_that_cannot_be_deleted_does_not_hold_up_other_orders(world):
    node = world.nodes[0]
    old, new = node.agent.replicas[1], pb.Assignment(gid=9, replica=99, node=node.agent.node.id, address="n1:1")
    orders = pb.Orders(controllers=["n1:7401"], replicas=[changed(old, state=State.DELETING), new])
    world.rules.gids[99] = 9
    with mock.patch.object(node.agent._machine, "delete", side_effect=OSError("busy")), pytest.raises(OSError):
        async with node.agent._lock:
            await node.agent._obey(orders)
    assert [each.replica for each in node.agent.replicas][1:] == [old.replica, 99]


@with_nodes()
async def test_an_order_to_delete_must_name_the_group_and_the_incarnation(world):
    node = world.nodes[0]
    own = node.agent.replicas[1]
    for wrong in ({"gid": 9}, {"incarnation": 0}, {"incarnation": own.incarnation ^ 1}):
        order = changed(own, state=State.DELETING, **wrong)
        async with node.agent._lock:
            await node.agent._obey(pb.Orders(controllers=["n1:7401"], replicas=[order]))
        assert own.replica in node.directories and node.agent.replicas[1].state == State.MEMBER


@with_nodes()
async def test_a_node_creates_no_replica_below_the_numbers_that_it_has_seen(world):
    node = world.nodes[0]
    order = pb.Assignment(gid=1, replica=world.table.settings.next_replica - 1, node=node.agent.node.id)
    before = set(node.directories)
    assert order.replica not in before
    async with node.agent._lock:
        await node.agent._obey(pb.Orders(controllers=["n1:7401"], replicas=[order]))
    assert set(node.directories) == before


@with_nodes()
async def test_other_foundings_and_generations_neither_register_nor_give_orders(world):
    own = world.nodes[0].agent
    for other in ({"founding": OTHER_FOUNDING}, {"generation": 1}):
        heartbeat = own._heartbeat()
        heartbeat.MergeFrom(pb.Heartbeat(node={"id": 9, "address": "n9:7400"}, **other))
        heartbeat.ClearField("replicas")
        with pytest.raises(ControllerUnavailable, match="another cluster"):
            await world.controller.call("ctl.heartbeat", heartbeat, 1)
    assert len(world.table.nodes) == 3

    orders = pb.Orders(founding=world.table.founding, cluster=CLUSTER, controllers=["old:1"])
    own._stored.founding.generation = 1
    own._client = mock.Mock(call=mock.AsyncMock(return_value=orders.SerializeToString()))
    assert "ignores orders" in await own._exchange() and "old:1" not in own.controllers.current


@with_nodes()
async def test_a_voter_that_replies_but_lags_does_not_let_another_node_stop(world):
    executor = (await world.leader(CONTROLLER)).controller.nodes.executor
    reports = await executor.poll([CONTROLLER, 1])
    reports[1].members[2].is_caught_up = False
    with mock.patch.object(executor, "poll", mock.AsyncMock(return_value=reports)):
        assert "group 1 would have 1 caught-up voter" in await refusal(world, can_stop="n1")


@with_nodes()
async def test_a_plan_from_an_older_state_is_rejected(world):
    executor, version = (await world.leader(CONTROLLER)).controller.nodes.executor, world.table.version
    await world.admin(pause=True)
    assert "changed meanwhile" in await executor.commit(pb.NodeChange(version=version, dropped=[4]))
    assert 4 in world.table.replicas


@with_nodes()
async def test_many_callers_share_one_list_of_the_nodes_until_the_state_changes(world):
    service = (await world.leader(CONTROLLER)).controller.nodes
    service.executor.options = replace(service.executor.options, seconds_per_group=5.0)
    with mock.patch.object(service, "node_list", wraps=service.node_list) as survey:
        for _ in range(5):
            await world.listing()
        assert survey.call_count == 1
        await world.admin(pause=True)
        assert (await world.listing()).settings.is_paused
        await asyncio.sleep(5)
        await world.listing()
        assert survey.call_count == 3


# ---- Recovery


@with_nodes(slots=(3, 3, 3))
async def test_a_departed_group_joins_again_when_the_target_of_its_shards_is_lost(world):
    async def join(gid, addresses):
        await world.controller.admin(
            ctl.AdminRequest(join={"groups": [{"gid": gid, "addresses": addresses}]}), 10
        )

    values, before = await fill(world), await world.config()
    # One group has two of the four shards. When it leaves, each other group gets one of them.
    *_, target, source = sorted(before.groups, key=[shard.gid for shard in before.in_order].count)
    for replica in (lost := world.running(target)):
        world.lose_directory(world.node_of(replica), replica.replica)
    world.invariants.forget(target)
    await world.leave(source, force=True)
    await asyncio.sleep(3)

    async def fetch_without_source(dialer, addresses):
        is_source = set(addresses) == set(before.groups[source].addresses)
        return "does not answer" if is_source else await fetch_holdings(dialer, addresses)

    with mock.patch("shardkv.shardctrler.recovery.loss.fetch_holdings", fetch_without_source):
        refusal = (await world.controller.rebuild((), True, "", 10, [target]))["refused"]
    assert f"group {source} has left, but may still have some of the keys" in refusal
    with pytest.raises(AdminRefused, match=f"group {source} runs at"):
        await join(source, ["a:1"])
    await join(source, before.groups[source].addresses)
    assert world.table.settings.groups == 3
    await asyncio.sleep(2)
    await give_up(world, target)
    await world.rest()
    assert not world.rules.deletions and not any(each.replica in world.table.replicas for each in lost)
    await all_there(world, {key: value for key, value in values.items() if before.lookup(key).gid != target})


@with_nodes(slots=(2, 2, 2))
async def test_a_group_whose_data_is_declared_lost_keeps_its_directories_and_its_number(world):
    values, before = await fill(world), await world.config()
    for replica in (lost := world.running(2)):
        node = world.node_of(replica)
        node.broken.add(replica.replica)
        world.kill(node.children[replica.replica])
    world.invariants.forget(2)
    await give_up(world, 2)
    await world.admin(groups=0)
    await world.rest()
    assert sorted((await world.config()).groups) == [1, 3] and not world.rules.deletions
    assert all(world.table.replicas[each.replica].state == State.KEPT for each in lost)
    await all_there(world, {key: value for key, value in values.items() if before.lookup(key).gid != 2})


@with_nodes()
async def test_empty_controllers_accept_no_users_and_a_repeated_recovery_starts_the_last_one(world):
    for node in world.nodes:  # No group tells the new controllers that there has been a map.
        node.broken.update(node.children)
    world.lose_controllers()
    for process in list(world.processes.values()):
        world.kill(process)
    await asyncio.sleep(3)
    call = world._dialer.call

    async def miss_the_last_start(address, method, payload, timeout):
        if address == "n3:7400" and method == "node.found" and pb.FoundRequest.FromString(payload).start:
            await asyncio.sleep(1)
            raise Unreachable(address)
        return await call(address, method, payload, timeout)

    with mock.patch.object(world._dialer, "call", miss_the_last_start), pytest.raises(CannotFound):
        await recover_cluster(world._dialer, world.join_addresses)
    await world.until(lambda: world.nodes[2].agent._has_controllers)
    await asyncio.sleep(1)
    await recover_cluster(world._dialer, world.join_addresses)
    await world.until(lambda: len(world.of(CONTROLLER)) == 3, 5)
    user = ctl.SetUser(name="eve", create=True, role="admin", verifier=Verifier.of("token").encode())
    with pytest.raises(AdminRefused, match="rebuild-map"):
        await world.controller.admin(ctl.AdminRequest(set_user=user), 10)


@with_nodes()
async def test_data_survives_the_loss_of_the_controllers(world):
    values, clerk = await fill(world), world.clerk()
    key = next(iter(values))
    await clerk.get(key)
    world.lose_controllers()
    for node in world.nodes:
        world.restart_node(node, 0.1)
    assert await clerk.get(key) == values[key]
    world.crash_node(late := world.nodes[2])
    late.is_gone = True
    await asyncio.sleep(3)
    lines = await world.recover_controllers()
    assert "node n1:7400 has 2 replicas" in lines and "paused" in lines[-1]
    late.is_gone = False
    world.start_node(late)
    await asyncio.sleep(3)
    assert not world.rules.moves and len(world.running(CONTROLLER)) == 2
    await world.resume()
    await world.rest()
    assert not world.rules.deletions and min(each.replica for each in world.running(CONTROLLER)) > 1000
    await all_there(world, values)


@pytest.mark.parametrize("gid", cases([CONTROLLER, 1], fast=1))
@with_nodes()
async def test_after_recover_only_an_operator_deletes(world, *, gid):
    values = await fill(world)
    survivor, *abandoned = world.running(gid)
    for node in world.nodes:
        world.crash_node(node)
    await world.force_single_voter(survivor)
    world.start_node(world.node_of(survivor))
    await asyncio.sleep(2)
    for node in world.nodes:
        world.start_node(node)
    if gid == CONTROLLER:
        await world.until(lambda: world.table.is_recovering)
        assert "rebuild-map" in await refusal(world, pause=False)
        await asyncio.sleep(3)
        await world.rebuild_map()
        await world.resume()
    await world.rest()
    assert all(world.table.replicas[each.replica].state == State.KEPT for each in abandoned)
    assert not world.rules.deletions
    await all_there(world, values)


@pytest.mark.parametrize(
    ("is_forced", "is_back_for_rebuild"), cases([(False, False), (True, False), (False, True)], fast=1)
)
@with_nodes(slots=(2, 2, 2))
async def test_a_group_stays_retired_on_a_node_that_has_missed_its_end_and_a_recovery(
    world, *, is_forced, is_back_for_rebuild
):
    first, second, away = world.nodes
    controllers = {world.node_of(each): each for each in world.running(CONTROLLER)}
    (leftover,) = (each for each in world.running(2) if world.node_of(each) is away)
    world.crash_node(away)
    await world.leave(2, force=is_forced)
    await world.until(lambda: not world.running(2))
    await asyncio.sleep(2)

    world.crash_node(first, power=False)
    world.lose_directory(second, controllers[second].replica)
    await world.force_single_voter(controllers[first])
    world.start_node(first)
    await world.until(lambda: world.table.is_recovering)
    if is_back_for_rebuild:
        world.start_node(away)
    await asyncio.sleep(3)
    await world.rebuild_map()
    await world.resume()

    world.start_node(away)
    await world.rest()
    assert world.table.replicas[leftover.replica].state == State.KEPT
    assert leftover.replica in away.directories and leftover.address not in world.processes
    assert await world.can_stop(away.address)


@with_nodes(slots=(2, 2, 2))
async def test_a_departed_group_that_has_missed_the_rebuild_of_the_map_is_retired(world):
    first, second, away = world.nodes
    controllers = {world.node_of(each): each for each in world.running(CONTROLLER)}
    departed = {world.node_of(each): each.replica for each in world.running(2)}
    await world.admin(pause=True)  # The group keeps running, as it would for an archiver.
    await world.leave(2)
    await asyncio.sleep(6)

    for node in world.nodes:
        world.crash_node(node, power=False)
    world.lose_directory(second, controllers[second].replica)
    await world.force_single_voter(controllers[first])
    second.broken.add(departed[second])  # So group 1 has a majority during the rebuild, but group 2 has none.
    world.start_node(first)
    world.start_node(second)
    await world.until(lambda: world.table.is_recovering)
    await asyncio.sleep(3)
    await world.rebuild_map()

    second.broken.clear()
    world.start_node(away)
    await world.resume()
    await world.rest()
    assert {world.table.replicas[number].state for number in departed.values()} == {State.KEPT}


# ---- Planted violations


def remove_before_adding():
    real = planner.MemberChange

    def broken(report, voters, learners, incarnations):
        return real(report, dict(list(voters.items())[1:]) if learners else voters, learners, incarnations)

    return [mock.patch.object(planner, "MemberChange", broken)]


def ignore_the_other_voters():
    return [mock.patch.object(placement.Targets, "best", lambda self, others, *rest: others[0])]


def delete_what_a_list_omits():
    obey = agent.NodeAgent._obey

    async def broken(self, orders):
        for own in self.replicas if not orders.replicas else ():
            orders.replicas.append(changed(own, state=State.DELETING))
        await obey(self, orders)

    return [mock.patch.object(agent.NodeAgent, "_obey", broken)]


def wait_for_the_controllers():
    start = agent.NodeAgent._start_processes

    def broken(self, only_controllers=False):
        start(self, only_controllers or not self._has_controllers)

    return [mock.patch.object(agent.NodeAgent, "_start_processes", broken)]


def resume_without_an_operator():
    def broken(*arguments):
        change, lines = bookkeeping.recover_nodes(*arguments)
        change.settings.is_paused = False
        return change, lines

    return [mock.patch("shardkv_ops.planning.service.recover_nodes", broken)]


def replace_at_once():
    plan = planner.plan

    def broken(table, config, known, seen, *rest):
        return plan(
            table, config, known, replace(seen, down_seconds=dict.fromkeys(seen.down_seconds, 1e6)), *rest
        )

    return [mock.patch.object(planner, "plan", broken)]


def create_missing_directories():
    obey = agent.NodeAgent._obey

    async def broken(self, orders):
        for own in [each for each in self.replicas if not self._is_intact(each)]:
            await self._create(own)
        await obey(self, orders)

    return [mock.patch.object(agent.NodeAgent, "_obey", broken)]


def obey_any_controller():
    exchange = agent.NodeAgent._exchange

    async def broken(self):
        self._stored.founding.id = OTHER_FOUNDING
        return await exchange(self)

    return [mock.patch.object(agent.NodeAgent, "_exchange", broken)]


async def add_and_decommission(world):
    world.add_node()
    await asyncio.sleep(1)
    await world.admin(decommission="n1")


async def add_and_crash(world):
    world.add_node()
    world.crash_node(world.nodes[2])


async def lose_the_controllers(world):
    world.lose_controllers()
    world.restart_node(world.nodes[0], 0.1)
    await asyncio.sleep(3)
    for _ in range(3):
        world.add_node()
    await world.recover_controllers()


async def lose_a_directory(world):
    world.lose_directory(world.node_of(world.running(1)[0]), world.running(1)[0].replica)


async def found_another_cluster(world):
    addresses = [each.address for each in world.running(CONTROLLER)]
    world.lose_controllers()
    for address in addresses:
        world.pose_as_other_cluster(address)


@pytest.mark.parametrize(
    ("rule", "plant", "provoke"),
    cases(
        [
            (1, remove_before_adding, add_and_decommission),
            (2, ignore_the_other_voters, add_and_decommission),
            (3, delete_what_a_list_omits, lose_the_controllers),
            (4, wait_for_the_controllers, lose_the_controllers),
            (4, resume_without_an_operator, lose_the_controllers),
            (5, replace_at_once, add_and_crash),
            (6, create_missing_directories, lose_a_directory),
            (7, obey_any_controller, found_another_cluster),
        ],
        fast=1,
    ),
)
def test_a_planted_violation_is_caught(rule, plant, provoke):
    @with_nodes()
    async def scenario(world, *, patches):
        with ExitStack() as stack:
            for patch in patches():
                stack.enter_context(patch)
            provoking = asyncio.ensure_future(provoke(world))
            ends_at = world_time() + 30
            try:
                await world.until(lambda: world_time() >= ends_at)
                world.check_failures()
            finally:
                provoking.cancel()

    scenario(patches=list)
    with pytest.raises(AssertionError, match=f"rule {rule}:"):
        scenario(patches=plant)
