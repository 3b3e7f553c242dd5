"""What happens to a cluster of nodes in one seed: the operations, and the transient faults between them.

An operation is something that an operator does, or a fault of a machine that may last. One that takes a replica
away first waits until every group can spare one, and adds a node to take its place.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from random import Random

from shardkv.raft.protocol.space import Space
from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.client import AdminRefused, ControllerClient, ControllerUnavailable
from shardkv.wire.kv.features import LEVEL
from tests.sim.faults import slow_parts
from tests.sim.faults.lost_data import give_up, record_losses
from tests.sim.loop import world_time
from tests.sim.nodes import old_machines
from tests.sim.nodes.goals import defect_of, expected_to_work, reach_goals
from tests.sim.nodes.machine import FIRST_PORT, NODE_PORTS, host_of
from tests.sim.nodes.node_world import REPLACE_AFTER, NodeWorld
from tests.sim.nodes.rules import STALE_SECONDS
from tests.sim.processes import CONTROLLER
from tests.sim.workloads.mixed import Workload

STEP_FAULTS = 0.25  # The probability of a fault at each step of the planner.
FAULTS = ("leader", "leader", "node", "host", "process", "partition", "one-way partition", "slow part")
OUTAGE_SECONDS = (0.1, 0.5, 2.0, 2.0, 1.5 * REPLACE_AFTER)
LAG_SECONDS = (0.0, 1.0, 3.0)  # The survivor of a lost majority has missed this much.
# The methods of `History` that are operations, with their weights.
OPERATIONS = {
    "add": 2,
    "add_full": 0.5,
    "add_closed": 1,
    "add_old": 1,
    "add_slow": 0.6,
    "add_to_host": 1.5,
    "decommission": 2.5,
    "retire_founders": 1,
    "leave": 1,
    "kill": 1.5,
    "wipe": 1,
    "mount_late": 1.5,
    "lose_mount": 1,
    "fill_disk": 1.5,
    "close_ports": 1,
    "lose_directory": 0.7,
    "break_process": 0.5,
    "lose_group": 0.7,
    "lose_controllers": 0.4,
    "lose_majority": 1,
}


class History:
    """The operations and faults of one seed."""

    def __init__(self, world: NodeWorld, workload: Workload, rng: Random, operations=OPERATIONS) -> None:
        self.world, self.workload, self.rng, self.counts = world, workload, rng, Counter()
        self.has_faults = True
        self.may_grow = True  # No operator has fixed the number of groups.
        self._operations = operations
        self._zones = rng.choice(("", "", "abc"))
        self._slots = rng.choice(((1,), (1, 1, 2), (1, 2, 2)))
        self._retired = set()  # These nodes were decommissioned.
        self._questions = []
        self._slow_part = None  # This task keeps a part of one process slow.
        world.on_step = self._on_step

    def start_founders(self):
        first, *_ = [self._new_node() for _ in range(3)]
        if "add_to_host" in self._operations and self.rng.random() < 0.15:
            self.counts["founders that share a host"] += 1
            self.world.join_addresses.append(f"n1:{FIRST_PORT + NODE_PORTS}")
            self._new_node(first.zone, host="n1")

    async def operate(self):
        names = [name for name in self._operations if name != "retire_founders" or len(self.world.nodes) == 3]
        name = self.rng.choices(names, [self._operations[name] for name in names])[0] if names else "add"
        self.counts[name] += 1
        self.world.note(f"operator: {name}")
        await getattr(self, name)()

    async def end_faults(self):
        """End the transient faults. Full disks, closed ports and older releases stay."""
        self.has_faults = False
        for node in self.world.nodes:
            node.disk.faults.crash = 0.0
            self.world.start_node(node)
        self.world.network.heal()
        await asyncio.gather(*self._questions)
        if self._slow_part is not None:
            await self._slow_part

    # ---- Transient faults

    def _on_step(self, leader):
        if self.has_faults and self.rng.random() < STEP_FAULTS:
            self.fault(leader)

    def fault(self, leader=None):
        world, rng = self.world, self.rng
        node, kind, seconds = rng.choice(world.nodes), rng.choice(FAULTS), rng.choice(OUTAGE_SECONDS)
        if kind == "leader" and leader is not None:
            world.kill(leader)
        elif kind in ("node", "host"):
            for each in [node] if kind == "node" else world.nodes_on(host_of(node.address)):
                world.restart_node(each, seconds)
        elif "partition" in kind and not world.network.blocked_links:  # The end of one heals all links.
            if kind == "partition":
                world.isolate_node(node)
            else:
                others = rng.choice((world.nodes, [rng.choice(world.nodes)]))
                world.block(*rng.sample(([node], others), 2))
            asyncio.get_running_loop().call_later(seconds, world.network.heal, context=world.network.context)
        elif kind == "slow part" and world.processes and (self._slow_part is None or self._slow_part.done()):
            fault = rng.choice(list(slow_parts.SEVERE.values()))
            lasting = slow_parts.for_seconds(seconds, fault, world, rng.choice(list(world.processes.values())))
            self._slow_part = asyncio.get_running_loop().create_task(lasting, context=world.network.context)
        elif world.processes:
            kind = "process"
            world.kill(rng.choice(list(world.processes.values())))
        self.counts[f"fault: {kind}"] += 1
        if self.has_faults and seconds > STALE_SECONDS and kind not in ("leader", "process"):
            asking = self._ask_can_stop(rng.sample(world.nodes, 3))
            self._questions.append(
                asyncio.get_running_loop().create_task(asking, context=world.network.context)
            )

    async def _ask_can_stop(self, nodes):
        """Ask while a fault lasts. The rules check each yes."""
        await asyncio.sleep(STALE_SECONDS + 0.5)
        for node in nodes:
            with suppress(ControllerUnavailable):
                name = self.rng.choice((node.address, host_of(node.address), host_of(node.address)))
                self.counts[f"can-stop: {'yes' if await self.world.can_stop(name, 2.0) else 'no'}"] += 1

    # ---- Steps of operations

    def _members(self):
        return [node for node in self.world.nodes if node.is_usable and node not in self._retired]

    def _new_node(self, zone=None, **properties):
        count = len(self.world.nodes)
        zone = self._zones[count % 3 : count % 3 + 1] if zone is None else zone
        node = self.world.add_node(self.rng.choice(self._slots), zone, **properties)
        node.disk.faults.crash = 0.01 * self.has_faults
        return node

    async def _until_registered(self, *nodes):
        addresses = {node.address for node in nodes}
        await self.world.until(lambda: addresses <= {each.address for each in self.world.table.nodes.values()})

    async def _until_redundant(self):
        """Wait until one more disk can be lost without the loss of a majority, which needs an operator."""
        world = self.world

        def defects():
            replicas = expected_to_work(world)
            counts = Counter(each.gid for each in replicas if each.state == pb.Assignment.MEMBER)
            found = [f"group {gid} has {count} voters" for gid, count in counts.items() if count < 3]
            for each in replicas:
                if defect := defect_of(world, each) or ("" if each.incarnation else "is not created"):
                    found.append(f"replica {each.replica} of group {each.gid} at {each.address} {defect}")
            return found if len(counts) > 1 else ["there is no group"]

        await world.until(lambda: not defects(), explain=defects)

    async def _victim(self):
        """A node with replicas, all of which their groups can spare."""
        await self._until_redundant()
        holders = {self.world.node_of(each) for each in self.world.running()}
        return self.rng.choice([node for node in self._members() if node in holders] or self._members())

    async def _until_calm(self):
        """Suspend the transient faults, and wait until neither replicas nor shards move.

        The workload's model must know which keys a loss takes. `disaster_soak.py` has a model for losses during
        moves of shards. No soak has a loss during the move of a replica.
        """
        self.has_faults = False
        await reach_goals(self.world, self.may_grow, 1.0)
        await self.world.settle()

    async def _pause(self):
        await asyncio.sleep(self.rng.choice(OUTAGE_SECONDS) * self.rng.uniform(0.5, 1.5))

    async def _mount(self, node, volume):
        """Change a mount between two steps of the node. Returns the previous volume.

        Within a step, a real node is protected by its working directory. The simulator has only paths, so that
        it tests the node's own checks.
        """
        await self.world.until(lambda: node.host is None or (node.agent and not node.agent._lock.locked()))
        return self.world.mount(node, volume)

    def _extend_join(self, node):
        """Follow "A disk is lost" in the manual, if no other --join node is left for an empty node."""
        world = self.world
        others = [each for each in world.nodes if each is not node and not each.is_gone]
        callable_addresses = [each.address for each in others if each.ports[0] not in each.closed_ports]
        if set(callable_addresses).isdisjoint(world.join_addresses):
            node.join = world.join_addresses = [*world.join_addresses, *callable_addresses]

    async def _decommission(self, node) -> bool:
        """The operator names the running node by its id if its address has had several disks."""
        await self.world.until(lambda: node.agent)
        has_others = sum(each.address == node.address for each in self.world.table.nodes.values()) > 1
        name = f"{node.agent.node.id:016x}" if has_others else node.address
        if is_accepted := await self.world.try_admin(decommission=name):
            self._retired.add(node)
        return is_accepted

    async def _give_work_to(self, **properties):
        """Add a node that the planner will want to use: for a new group, or in the place of another node."""
        if self.rng.random() < 0.5:
            nodes = [self._new_node(**properties), self._new_node(), self._new_node()]
            await self._until_registered(*nodes)
            return nodes[0]
        victim = await self._victim()
        await self._until_registered(node := self._new_node(victim.zone, **properties))
        await self._decommission(victim)
        return node

    # ---- New nodes

    async def add(self):
        self._new_node()

    async def add_full(self):
        self.world.fill_disk(self._new_node(), rejects_writes=False)

    async def add_closed(self):
        node = await self._give_work_to(
            closed_ports=range(FIRST_PORT + self.rng.randrange(2), FIRST_PORT + NODE_PORTS)
        )
        await self._pause()
        if self.rng.random() < 0.5:
            self.world.open_ports(node)
        else:
            self._new_node(node.zone)

    async def add_old(self):
        node = await self._give_work_to(level=LEVEL - 1, start_seconds=self.rng.choice((0.0, 2.0)))
        await asyncio.sleep(self.rng.uniform(0, 2 * REPLACE_AFTER))
        node.start_seconds = 0.0
        if self.rng.random() < 0.5:
            self.world.upgrade_node(node)
        else:
            self._new_node(node.zone)

    async def add_slow(self):
        seconds, world = 1.5 * REPLACE_AFTER, self.world
        if self.rng.random() < 0.5:
            nodes = [self._new_node(start_seconds=seconds) for _ in range(3)]
        else:
            nodes = [await self._give_work_to(start_seconds=seconds)]
        end = world_time() + 4 * REPLACE_AFTER
        await world.until(
            lambda: world_time() > end or any(each.server for node in nodes for each in node.children.values())
        )
        for node in nodes:
            node.start_seconds = 0.0

    async def add_to_host(self):
        neighbor = self.rng.choice(self._members())
        for _ in range(self.rng.randint(1, 2)):
            self._new_node(neighbor.zone, host=host_of(neighbor.address))

    # ---- Planned removals

    async def decommission(self):
        node = await self._victim()
        await self._until_registered(self._new_node(node.zone))
        if await self._decommission(node) and self.rng.random() < 0.3:
            await asyncio.sleep(self.rng.uniform(0, 1.5))
            self.counts["cancelled"] += await self.world.try_admin(cancel=node.address)

    async def retire_founders(self):
        """Replace all --join nodes while another node is off."""
        world, founders = self.world, list(self.world.nodes)
        await world.admin(pause=True)
        absent, *successors = [self._new_node() for _ in range(4)]
        await self._until_registered(absent, *successors)
        # A node that crashes before it has stored the list cannot know the successors.
        await world.until(lambda: absent.agent and len(absent.agent._written.nodes) == len(world.nodes))
        world.lose_node(absent)
        for node in founders:
            deadline = world_time() + 10 * REPLACE_AFTER
            while not await self._decommission(node):
                assert world_time() < deadline, f"the decommission of {node.address} is always rejected"
                await asyncio.sleep(1.0)
        await world.admin(pause=False)
        await world.until(lambda: all(each.state != pb.Node.DRAINING for each in world.table.nodes.values()))
        world.join_addresses = [node.address for node in successors]
        world.controller = ControllerClient(world.join_addresses, world._dialer, Random(self.rng.random()))
        for node in founders:
            world.lose_node(node)
        absent.is_gone = False
        world.start_node(absent)

    async def leave(self):
        with suppress(AdminRefused):
            await self.world.leave(self.rng.choice(sorted((await self.world.config()).groups)))
            self.may_grow = False

    # ---- Faults of machines

    async def kill(self):
        world, node = self.world, await self._victim()
        if node.address == world.join_addresses[0]:  # New nodes need one of their --join nodes.
            return
        controllers = [each for each in world.running(CONTROLLER) if world.node_of(each) is node]
        world.lose_node(node)
        if self.rng.random() < 0.5:
            for address in (node.address, *(each.address for each in controllers)):
                world.pose_as_other_cluster(address)
        self._new_node(node.zone)

    async def wipe(self):
        world, node = self.world, await self._victim()
        self._extend_join(node)
        world.wipe_node(node)
        if self.rng.random() < 0.3 and all(each.is_usable for each in world.nodes):
            await world.init()

    async def mount_late(self):
        """A node starts before its disk is mounted. The disk appears while it runs, or at its next start."""
        world, node = self.world, await self._victim()
        world.restart_node(node, 0.1)
        disk = world.unmount(node)
        await asyncio.sleep(1.0)
        await self._pause()
        await self._mount(node, disk)
        if self.rng.random() < 0.7:
            world.kill(await world.leader(CONTROLLER))  # The node stores the address of each new leader.
            await self._pause()
        world.restart_node(node, 0.1, power=False)
        if others := [each for each in self._members() if each is not node and self.rng.random() < 0.5]:
            world.restart_node(self.rng.choice(others), STALE_SECONDS + 2.0)
            await self._ask_can_stop([node])

    async def lose_mount(self):
        """A disk is unmounted while its node runs, and may return."""
        world, node = self.world, await self._victim()
        disk = await self._mount(node, node.mount_point)
        await asyncio.sleep(self.rng.uniform(0, 2 * REPLACE_AFTER))
        if self.rng.random() < 0.5:
            await self._mount(node, disk)
            await self._pause()
        else:
            self._extend_join(node)
        world.restart_node(node, 0.1, power=False)

    async def fill_disk(self):
        node = await self._victim()
        self.world.fill_disk(
            node, self.rng.choice((Space.LOW, Space.FULL, Space.FULL)), self.rng.random() < 0.5
        )
        self._new_node(node.zone)
        if self.rng.random() < 0.3:
            await self._pause()
            self.world.free_disk(node)

    async def close_ports(self):
        node = await self._victim()
        self.world.close_ports(node, self.rng.random() < 0.5 or node.address == self.world.join_addresses[0])
        self._new_node(node.zone)
        if self.rng.random() < 0.3:
            await self._pause()
            self.world.open_ports(node)

    async def lose_directory(self):
        await self._until_redundant()
        replica = self.rng.choice(self.world.running())
        self.world.lose_directory(self.world.node_of(replica), replica.replica)

    async def break_process(self):
        await self._until_redundant()
        replica = self.rng.choice(self.world.running())
        node = self.world.node_of(replica)
        node.broken.add(replica.replica)
        if replica.replica in node.children:
            self.world.kill(node.children[replica.replica])

    async def lose_group(self):
        """A group loses all of its directories, and the operator runs `leave --data-is-lost`."""
        world = self.world
        if len(world.rules.joined) < 2 and self.may_grow:
            for _ in range(3):
                self._new_node()
            await world.until(lambda: len(world.rules.joined) > 1)
        await self._until_calm()
        config, lost_at = await world.config(), world_time()
        if len(config.groups) > 1:
            gid = self.rng.choice(sorted(config.groups))
            for replica in world.running(gid):
                world.lose_directory(world.node_of(replica), replica.replica)
            world.invariants.forget(gid)
            lines = await give_up(world, gid)
            await world.settle()
            record_losses(self.workload, config.by_id, lines, lost_at)
        self.has_faults = True

    async def lose_controllers(self):
        # Without any copy of its number, a group that has joined unnoticed could not be told from a lost one.
        await self._until_calm()
        self.has_faults = True
        self.world.lose_controllers()
        self.world.restart_node(self.rng.choice(self._members()), 0.1)
        await asyncio.sleep(self.rng.uniform(0, 4))
        for node in self.world.nodes:
            if node.disk.faults.full:
                self.world.free_disk(node)  # `init --recover` tells the operator that it cannot write there.
        await self.world.recover_controllers()
        await asyncio.sleep(1.0)
        await self.world.resume()

    async def lose_majority(self):
        """Two machines lose power, and the operator recovers their groups. Then they return, revoked or not."""
        world, rng = self.world, self.rng
        await self._until_calm()
        lost = old_machines.choose_majority(world, rng)
        # A recovery rebuilds the assignments, which the goals compare with the lasting faults of machines.
        if lost and all(node.is_usable for node in world.nodes if not node.is_gone):
            config, lag_seconds = await world.config(), rng.choice(LAG_SECONDS)
            lag = await old_machines.lose_and_recover(world, lost, lag_seconds)
            is_revoked = rng.random() < 0.5
            self.counts[f"old machines return: {'revoked' if is_revoked else 'not revoked'}"] += 1
            for node in lost:
                node.is_revoked = is_revoked
            if is_revoked:
                await self._until_registered(*(self._new_node(node.zone) for node in lost))
            await self._pause()
            self.counts["writes beside old machines"] += await old_machines.bring_back(world, lost, rng)
            if lag_seconds:
                self.counts["recoveries from a lagging replica"] += 1
                old_machines.excuse_lag(self.workload, config, lag)
            for node in lost if is_revoked else ():
                world.lose_node(node)
        self.has_faults = True
