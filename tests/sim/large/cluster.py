"""The machines, groups and data of the large simulation, and the clock that drives the model."""

import asyncio
import gc
from random import Random

from shardkv.shardctrler.client import ControllerClient
from shardkv.wire.util.tasks import cancel_and_wait
from shardkv_ops.node.founding import found_cluster
from shardkv_ops.planning.options import REPLICAS, NodeOptions
from tests.sim.environment.network import SimDialer
from tests.sim.large.data import Data
from tests.sim.large.groups import CALL_SECONDS, ModelGroup
from tests.sim.large.machines import NODE_PORT, ModelMachine
from tests.sim.large.network import InstantCalls
from tests.sim.large.steps import StepTimer
from tests.sim.loop import world_time
from tests.sim.nodes.machine import host_of

TICK_SECONDS = 0.5
POLL_SECONDS = 10.0  # The duration of a long poll for changes of the map.
# A planner that has changed nothing for this long has measured the speed of the copies, and waits for them.
PLANNER_QUIET_SECONDS = 20.0


class LargeCluster:
    def __init__(self, seed: int, node_options: NodeOptions):
        self.rng = Random(seed)
        self.network = InstantCalls(self.rng)
        self.steps = StepTimer()
        self.data = Data()
        self.groups: dict[int, ModelGroup] = {}
        self.machines: dict[str, ModelMachine] = {}  # The key is the host.
        self.failures: list[BaseException] = []
        self.is_loading = False
        # While the planner only waits, copies and migrations run this many times as fast.
        self.fast_forward = 1
        self._skipped_seconds = 0.0
        self._planner_version, self._planned_at = 0, 0.0
        self.node_options = node_options
        self._join = [f"n{number}:{NODE_PORT}" for number in range(1, REPLICAS + 1)]
        self._nodes: dict[ModelMachine, asyncio.Task] = {}
        self._tasks: set[asyncio.Task] = set()
        self.admin = self.new_client("admin:1")
        asyncio.get_running_loop().set_exception_handler(self._on_loop_error)

    def _on_loop_error(self, loop, context):
        if "exception" in context:
            self.failures.append(context["exception"])

    def spawn(self, work) -> asyncio.Task:
        task = asyncio.create_task(work, context=self.network.context)
        self._tasks.add(task)
        task.add_done_callback(self._on_done)
        return task

    def _on_done(self, task):
        self._tasks.remove(task)
        if not task.cancelled() and task.exception() is not None:
            self.failures.append(task.exception())

    def new_client(self, address) -> ControllerClient:
        return ControllerClient(self._join, SimDialer(self.network, address), self.rng)

    # ---- Machines and groups

    def add_machine(self, slots) -> ModelMachine:
        machine = ModelMachine(self, len(self.machines) + 1, slots)
        self.machines[host_of(machine.address)] = machine
        self._nodes[machine] = self.spawn(machine.run_node(self._join, self.node_options))
        return machine

    async def stop_machine(self, machine):
        await cancel_and_wait(self._nodes.pop(machine))

    async def close(self):
        for machine in list(self._nodes):
            await self.stop_machine(machine)

    async def found(self, replace_after):
        await self.run_until(lambda: all(machine.agent for machine in self.machines.values()), CALL_SECONDS)
        addresses = [machine.address for machine in self.machines.values()]
        dialer = SimDialer(self.network, "init:1")
        await found_cluster(dialer, addresses, "large", self.rng, replace_after=replace_after)
        self.spawn(self._learn_forever())

    def machine_at(self, address) -> ModelMachine:
        return self.machines[host_of(address)]

    def group_of(self, replica) -> ModelGroup:
        if replica.gid not in self.groups:
            self.groups[replica.gid] = ModelGroup(self, replica.gid, replica.first_members)
        return self.groups[replica.gid]

    async def _learn_forever(self):
        """Follow the map on behalf of all groups."""
        client = self.new_client("groups:1")
        while True:
            for change in await client.changes(self.data.num, POLL_SECONDS, CALL_SECONDS):
                self.data.learn(change)
                for group in change.joined:
                    self.spawn(self.groups[group.gid].register_join())

    @property
    def leading_machine(self) -> ModelMachine | None:
        """The machine of the controllers' leader, or during an election that of another controller."""
        return max(
            (machine for machine in self.machines.values() if machine.controller),
            key=lambda machine: (machine.controller.replica.term, machine.controller.replica.is_leader),
            default=None,
        )

    @property
    def leader(self):
        return self.leading_machine and self.leading_machine.controller

    @property
    def copied_bytes(self) -> float:
        return sum(group.copied_bytes for group in self.groups.values())

    # ---- Time

    def now(self) -> float:
        """The model's time. It includes what `fast_forward` has skipped, which the controllers do not see."""
        return world_time() + self._skipped_seconds

    async def run_for(self, seconds):
        await self.run_until(lambda: False, seconds)

    async def run_until(self, condition, seconds) -> bool:
        """Advance the model until the condition holds. Returns whether that happened in time."""
        deadline = self.now() + seconds
        while not condition():
            if self.now() >= deadline:
                return False
            await asyncio.sleep(TICK_SECONDS)
            self._tick()
        return True

    def _tick(self):
        if self.failures:
            raise self.failures[0]
        if self.leader and self.leader.machine.nodes.version != self._planner_version:
            self._planner_version, self._planned_at = self.leader.machine.nodes.version, world_time()
        copying = [group for group in self.groups.values() if group.learners]
        awaits_promotion = any(0 in group.bytes_left.values() for group in copying)
        seconds = TICK_SECONDS
        if (copying or self.data.migrating) and self.is_planner_quiet and not awaits_promotion:
            seconds *= self.fast_forward
        self._skipped_seconds += seconds - TICK_SECONDS
        if self.is_loading:
            self.data.write(seconds)
        self.data.migrate(seconds)
        for group in copying:
            group.copy(seconds)
        if not gc.isenabled():
            gc.collect(0)

    @property
    def is_planner_quiet(self) -> bool:
        return world_time() - self._planned_at >= PLANNER_QUIET_SECONDS
