"""Abandonment notices among real agents, in virtual time. A replica is only a directory and a waiting task."""

import asyncio
import errno
from contextlib import suppress
from dataclasses import replace
from random import Random
from types import SimpleNamespace
from unittest import mock

import pytest

from shardkv.raft.protocol.membership import Membership
from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.wire.calls import Code, ok_reply, reject
from shardkv.wire.security.secrets import Secrets
from shardkv.wire.util.checked_file import pack_file
from shardkv_ops.node import agent as agents
from shardkv_ops.node.abandonment import INVITATION, NOTICE_CALLS, QUESTION, Channel, fingerprint
from shardkv_ops.node.agent import NodeAgent
from shardkv_ops.planning.options import OPTIONS, REINSTATED
from shardkv_ops.process.directory import recovered_members
from shardkv_ops.process.file_names import ABANDONED, NODE_FILE, RECOVERED_MEMBERS
from tests.sim import loop
from tests.sim.environment.disk import SimDisk
from tests.sim.environment.network import SimDialer, SimNetwork
from tests.sim.loop import Host, world_time

FOUNDING = 77
OLD_SECRET, NEW_SECRET = "a" * 64, "b" * 64


def address_of(number):
    return f"n{number}:7400"


def incarnation_of(number):
    return 1000 + number


class Node:
    """Node N has only controller N, and knows the nodes 1 to 3. It is its own `Machine`."""

    engine = "memory"

    def __init__(self, scene, number, founding=FOUNDING, incarnation=0, gid=0):
        self.scene, self.number, self.address = scene, number, address_of(number)
        self.replica = pb.Assignment(
            gid=gid, replica=number, node=number, incarnation=incarnation or incarnation_of(number)
        )
        self.files, self.secrets, self.disk = {}, Secrets(), SimDisk(Random(0))
        self.is_running = self.is_full = self.is_old_release = False
        self.starts = []
        self.agent = self.task = None
        stored = pb.NodeFile(id=number, address=self.address, founding={"id": founding, "cluster": "c"})
        stored.replicas.append(self.replica)
        stored.nodes.extend(map(address_of, (1, 2, 3)))
        self.disk.put(NODE_FILE, pack_file(agents.MAGIC, agents.VERSION, stored.SerializeToString()))

    async def start(self):
        node = pb.Node(address=self.address, slots=1, first_port=7401, last_port=7410)
        dialer = SimDialer(self.scene.network, self.address)
        channel = Channel(dialer, self.secrets)
        join = [address_of(1), address_of(2), address_of(3)]
        self.agent = await NodeAgent.open(
            node, join, self.disk.open(), self, dialer, Random(0), OPTIONS, channel
        )
        self.scene.network.listen(Host(self.address), self.handle)
        self.task = asyncio.create_task(self.agent.run())

    async def stop(self):
        if self.task is not None:
            self.scene.network.hang_up(self.address)
            task, self.task = self.task, None
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task

    async def handle(self, method, payload):
        if method in NOTICE_CALLS:
            self.scene.calls.append((method, self.number))
            if self.is_old_release:
                return reject(Code.BAD_REQUEST, "unknown call")
            return await self.agent.handle_notice_call(method, payload)
        if method == "ctl.nodes" and self.scene.listing is not None:
            self.scene.listings += 1
            return ok_reply(self.scene.listing.SerializeToString())
        return reject(Code.RETRY, "there are no controllers")

    def set_log(self, members, abandoned):
        """The replica's log gets a membership with a recovery."""
        membership = replace(
            Membership.of({number: address_of(number) for number in members}),
            incarnations={number: incarnation_of(number) for number in members},
            abandoned={number: incarnation_of(number) for number in abandoned},
        )
        contents = membership.encode()
        self.files[RECOVERED_MEMBERS] = pack_file(recovered_members.MAGIC, recovered_members.VERSION, contents)

    def old_machines(self):
        listed = self.agent._heartbeat().old_machines
        return {each.address: pb.OldMachine.State.Name(each.state) for each in listed}

    def check_path(self): ...

    def incarnation(self, replica):
        return self.replica.incarnation

    def used_bytes(self, replica):
        return 0

    def spare_bytes(self):
        return 1

    def read_file(self, replica, name):
        if name not in self.files:
            raise FileNotFoundError(name)
        return self.files[name]

    async def create_marker(self, replica, name):
        if self.is_full:
            raise OSError(errno.ENOSPC, "No space left on device")
        self.files[name] = b""

    async def run(self, replica, cluster, controllers):
        self.is_running = True
        self.starts.append(world_time())
        try:
            await asyncio.Future()
        finally:
            self.is_running = False


class Scene:
    def __init__(self):
        self.network = SimNetwork(Random(0))
        self.nodes = {number: Node(self, number) for number in range(1, 6)}
        self.calls = []
        self.listings = 0
        self.listing = None  # The controllers' list of the nodes, if they reply.

    async def start(self, *numbers, seconds=8.0):
        for number in numbers:
            await self.nodes[number].start()
        await asyncio.sleep(seconds)

    def running(self):
        return {number for number, node in self.nodes.items() if node.is_running}

    def cut_off(self, number):
        self.network.isolate(address_of(number), map(address_of, self.nodes))

    def list_nodes(self, reachable, missing):
        self.listing = pb.NodeList()
        for number in (*reachable, *missing):
            self.listing.nodes.add(node={"address": address_of(number)}, is_reachable=number in reachable)


def play(scenario):
    async def main():
        scene = Scene()
        try:
            await scenario(scene, *scene.nodes.values())
        finally:
            for node in scene.nodes.values():
                await node.stop()

    with loop.logging_disabled():
        loop.run(main(), 1000.0)


def in_scene(scenario):
    def test():
        play(scenario)

    test.__name__ = scenario.__name__
    return test


# ---- Old replicas stop


@in_scene
async def test_old_replicas_never_start_and_their_nodes_remember_that(scene, survivor, second, third, *_):
    survivor.set_log([1], [2, 3])
    await scene.start(1)
    await scene.start(3, 2)
    assert scene.running() == {1} and not second.starts and not third.starts
    assert survivor.old_machines() == {"n2:7400": "STOPPED", "n3:7400": "STOPPED"}
    for node in (survivor, second):
        await node.stop()
    await scene.start(2)
    assert not second.starts


@in_scene
async def test_the_report_of_an_old_machine_lasts_as_long_as_it_runs(scene, survivor, second, *_):
    survivor.set_log([1], [2, 3])
    await scene.start(1, 2, seconds=45)
    assert survivor.old_machines() == {"n2:7400": "STOPPED"}
    await second.stop()
    await asyncio.sleep(31)
    assert survivor.old_machines() == {}


@in_scene
async def test_a_survivor_that_starts_later_stops_them(scene, survivor, *_):
    survivor.set_log([1], [2, 3])
    await scene.start(2, 3, seconds=20)
    assert scene.running() == {2, 3}
    await scene.start(1, seconds=0.1)
    assert not scene.running() & {2, 3}


@in_scene
async def test_a_node_asks_again_if_it_cannot_be_invited(scene, survivor, *_):
    survivor.set_log([1], [2, 3])
    scene.network.may_connect = lambda source, target: source != survivor.address
    await scene.start(2, 3)
    await scene.start(1, seconds=OPTIONS.unreachable_seconds + 1)
    assert scene.running() == {1}


@in_scene
async def test_machines_that_were_only_cut_off_stop_when_the_network_heals(scene, survivor, *_):
    await scene.start(1, 2, 3)
    scene.cut_off(1)
    survivor.set_log([1], [2, 3])
    await asyncio.sleep(20)
    assert scene.running() == {1, 2, 3}
    scene.network.heal()
    await asyncio.sleep(OPTIONS.call_seconds + OPTIONS.heartbeat_seconds + 0.1)
    assert scene.running() == {1}


@in_scene
async def test_a_witness_invites_again_at_once_after_a_further_recovery_or_a_failed_question(
    scene, survivor, *_
):
    await scene.start(1, 2, 3)
    survivor.set_log([1, 2, 3], [8, 9])
    await asyncio.sleep(2)
    survivor.set_log([1, 3], [2, 8, 9])
    await asyncio.sleep(2)
    assert scene.running() == {1, 3}

    scene.network.may_connect = lambda source, target: source != address_of(3)
    survivor.set_log([1], [2, 3, 8, 9])
    await asyncio.sleep(2)
    scene.network.may_connect = lambda source, target: True
    await asyncio.sleep(OPTIONS.call_seconds + OPTIONS.heartbeat_seconds)
    assert scene.running() == {1}


@in_scene
async def test_after_two_recoveries_machines_stop_that_know_none_of_the_present_nodes(scene, *nodes):
    first_survivor, _, _, fourth, second_survivor = nodes
    for node in (first_survivor, fourth):
        node.set_log([1, 4, 5], [2, 3])
    second_survivor.set_log([5], [1, 2, 3, 4])
    # It lists the nodes 2 and 3 no more, and finds their addresses only at the controllers.
    await scene.start(5, seconds=0)
    second_survivor.agent._adopt_addresses(pb.Orders(controllers=["n5:7400"], nodes=["n5:7400"]))
    scene.list_nodes(reachable=[5], missing=[1, 2, 3, 4])
    await scene.start(2, 3, seconds=20)
    assert scene.running() == {5}
    await scene.start(1, 4)
    assert scene.running() == {5}


@in_scene
async def test_a_notice_holds_on_a_full_disk_and_is_stored_later(scene, survivor, second, *_):
    survivor.set_log([1], [2, 3])
    second.is_full = True
    await scene.start(1, 2)
    await survivor.stop()
    await asyncio.sleep(8)
    assert not second.starts and ABANDONED not in second.files
    second.is_full = False
    await asyncio.sleep(8)
    assert not second.starts and ABANDONED in second.files


@in_scene
async def test_a_notice_works_with_the_secret_from_the_time_of_the_recovery(scene, survivor, second, third, *_):
    survivor.secrets, second.secrets, third.secrets = map(Secrets, ([OLD_SECRET], [OLD_SECRET], [NEW_SECRET]))
    survivor.set_log([1], [2, 3])
    await scene.start(1)
    await survivor.stop()
    survivor.secrets = Secrets([NEW_SECRET])
    await scene.start(1, 2, 3)
    assert scene.running() == {1}


# ---- Other replicas do not stop


@pytest.mark.parametrize("other", [{"founding": FOUNDING + 1}, {"incarnation": 5}, {"gid": 1}])
def test_a_notice_about_another_directory_stops_nothing_even_if_it_is_replayed(other):
    async def scenario(scene, survivor, second, *_):
        survivor.set_log([1], [2, 3])
        await scene.start(1)
        question = pb.AbandonmentQuestion(address="n2:7400")
        question.replicas.add(directory={"founding": FOUNDING, "replica": 2, "incarnation": incarnation_of(2)})
        recorded = await survivor.handle(QUESTION, question.SerializeToString())
        assert pb.AbandonmentReply.FromString(recorded[1:]).notices

        scene.nodes[2] = Node(scene, 2, **other)
        await scene.start(2)
        assert scene.running() == {1, 2}
        await scene.nodes[2].stop()

        async def replay(method, payload):
            return recorded

        scene.network.listen(Host("n3:7400"), replay)
        await scene.start(2)
        assert scene.running() == {1, 2}

    play(scenario)


@pytest.mark.parametrize("secrets", [[], [OLD_SECRET]])
def test_a_witness_without_the_present_secret_stops_nothing(secrets):
    async def scenario(scene, witness, second, *_):
        witness.secrets, second.secrets = Secrets(secrets), Secrets([NEW_SECRET])
        witness.set_log([1], [2, 3])
        await scene.start(1, 2)
        assert scene.running() == {1, 2}

    play(scenario)


@pytest.mark.parametrize("rival", [([1], [2, 3]), ([1], [2, 3, 8, 9])])
def test_rival_recoveries_do_not_stop_each_other_but_are_reported(rival):
    async def scenario(scene, first, second, *_):
        first.set_log(*rival)
        second.set_log([2, 4, 5], [1, 3])
        await scene.start(1, 2)
        assert scene.running() == {1, 2} and second.old_machines() == {"n1:7400": "RUNNING"}

    play(scenario)


@in_scene
async def test_a_recovery_of_a_decommissioned_disk_stops_nothing(scene, first, second, retired, *_):
    await scene.start(1, 2)
    for node in (first, second):
        await node.agent._obey(pb.Orders(controllers=["n1:7400"], nodes=["n1:7400", "n2:7400", "n4:7400"]))
    await second.stop()
    retired.set_log([3], [1, 2])
    await scene.start(3, 2)
    assert scene.running() == {1, 2, 3}

    first.agent._adopt_addresses(pb.Orders(controllers=["n1:7400"], nodes=["n1:7400", "n3:7400"]))
    assert first.agent.retired_nodes == ["n2:7400", "n4:7400"], "an address may be used again"


@in_scene
async def test_a_replica_with_an_unreadable_file_gives_and_obeys_no_notice(scene, survivor, second, *_):
    survivor.set_log([1], [2, 3])
    second.files[RECOVERED_MEMBERS] = survivor.files[RECOVERED_MEMBERS][:-1]
    await scene.start(1, 2)
    await survivor.stop()
    await scene.start(3)
    assert scene.running() == {2, 3}


@in_scene
async def test_a_notice_is_not_passed_on(scene, survivor, *_):
    survivor.set_log([1], [2, 3])
    await scene.start(1, 2)
    await survivor.stop()
    await scene.start(3)
    assert scene.running() == {3}


# ---- The file of a witness


@in_scene
async def test_a_replica_stores_its_newest_recovered_membership_once_its_disk_has_space(scene, *_):
    disk, tasks = SimDisk(Random(0)), []
    replica = SimpleNamespace(
        membership=Membership.of({1: "a:1"}),
        is_stopped=False,
        spawn=lambda work: tasks.append(asyncio.create_task(work)),
        on_membership_change=[],
    )
    directory = disk.open()
    recovered_members.follow_membership(replica, directory)
    (on_change,) = replica.on_membership_change
    assert not tasks

    for voters, is_full in (({1}, False), ({1, 4}, True), ({1, 4, 5}, True)):
        disk.faults.full = is_full
        replica.membership = Membership(frozenset(voters), abandoned={2: 22})
        on_change()
        await asyncio.sleep(1)
        on_change()
        assert recovered_members.decode(directory.read(RECOVERED_MEMBERS)).voters == {1}
    disk.faults.full = False
    await asyncio.gather(*tasks)
    assert recovered_members.decode(directory.read(RECOVERED_MEMBERS)) == replica.membership and len(tasks) == 2


# ---- Operators


@in_scene
async def test_an_operator_reinstates_a_replica_while_its_node_runs(scene, survivor, second, *_):
    survivor.set_log([1], [2, 3])
    await scene.start(1, 2, 3)
    second.files[REINSTATED] = b""
    await asyncio.sleep(30)
    assert scene.running() == {1, 2} and len(second.starts) == 1
    assert survivor.old_machines() == {"n2:7400": "RUNNING", "n3:7400": "STOPPED"}


@in_scene
async def test_a_node_says_once_that_its_orders_overrule_the_file_reinstated(scene, first, *_):
    await scene.start(1)
    first.agent.replicas[0].state = pb.Assignment.KEPT
    with mock.patch("shardkv_ops.node.abandonment.log") as log:
        await asyncio.sleep(10)
        log.error.assert_not_called()
        first.files[REINSTATED] = b""
        await asyncio.sleep(10)
    (call,) = log.error.call_args_list
    assert "have ordered this node to stop it" in call.args[0]


@in_scene
async def test_a_recovery_voids_a_notice_that_a_full_disk_has_kept_in_memory(scene, survivor, second, *_):
    survivor.set_log([1], [2, 3])
    second.is_full = True
    await scene.start(1, 2)
    second.is_full = False
    second.set_log([2], [1, 3])
    await asyncio.sleep(8)
    assert second.is_running and ABANDONED not in second.files


@in_scene
async def test_a_missing_node_of_an_old_release_is_reported(scene, survivor, second, *_):
    survivor.set_log([1], [2, 3])
    second.is_old_release = True
    await scene.start(2)
    scene.network.may_connect = lambda source, target: source != second.address  # That release asks nobody.
    await scene.start(1)
    assert survivor.is_running and survivor.old_machines() == {"n2:7400": "OLD_RELEASE"}


# ---- Costs and bad input


@in_scene
async def test_a_start_waits_only_for_silent_nodes_and_only_briefly(scene, first, second, *_):
    began = world_time()
    await scene.start(1)  # The others refuse the connection.
    assert first.starts[0] - began < 0.1
    await scene.start(3)
    scene.cut_off(3)
    began = world_time()
    await scene.start(2)
    assert second.starts[0] - began == pytest.approx(OPTIONS.heartbeat_seconds, abs=0.1)


@in_scene
async def test_nodes_that_have_all_replied_make_no_further_calls(scene, survivor, *_):
    scene.list_nodes(reachable=[1, 2, 3], missing=[])
    await scene.start(1, 2, 3)
    scene.calls.clear()
    await asyncio.sleep(15)
    assert not scene.calls and not scene.listings

    survivor.set_log([1, 2, 3], [8, 9])
    await asyncio.sleep(5)
    scene.calls.clear()
    await asyncio.sleep(25)
    assert not scene.calls and 1 <= scene.listings <= 4


@in_scene
async def test_only_an_invitation_that_knows_a_replica_causes_a_question(scene, first, *_):
    await scene.start(1, 4)
    for incarnation, is_asked in ((incarnation_of(2), False), (incarnation_of(1), True)):
        scene.calls.clear()
        invitation = pb.AbandonmentInvitation(address="n4:7400", fingerprints=[fingerprint(incarnation)])
        await first.handle(INVITATION, invitation.SerializeToString())
        await asyncio.sleep(0.1)
        assert ((QUESTION, 4) in scene.calls) == is_asked


@in_scene
async def test_malformed_calls_are_rejected_and_change_nothing(scene, survivor, *_):
    survivor.set_log([1], [2, 3])
    await scene.start(1)
    rng = Random(1)
    directory = {"founding": FOUNDING, "replica": 2, "incarnation": incarnation_of(2)}
    payloads = [rng.randbytes(rng.randrange(20)) for _ in range(200)]
    for address in ("", "no-port", "a\nb:1", "run this:1", "x" * 400 + ":1"):
        question = pb.AbandonmentQuestion(address=address, replicas=[{"directory": directory}])
        payloads.append(question.SerializeToString())
    for payload in payloads:
        for method in NOTICE_CALLS:
            assert (await survivor.handle(method, payload))[0] == Code.BAD_REQUEST
    assert survivor.is_running and not survivor.old_machines()

    for port in range(1, 100):
        question = pb.AbandonmentQuestion(address=f"n2:{port}", replicas=[{"directory": directory}])
        await survivor.handle(QUESTION, question.SerializeToString())
    assert len(survivor.old_machines()) == 32 and "n2:99" in survivor.old_machines()
