"""The life of a large cluster, phase by phase, and what each phase has cost."""

import asyncio
import math
from collections import Counter
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from unittest import mock

from shardkv.shardctrler import nodes_pb2
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.balance.options import OPTIONS as BALANCER
from shardkv.shardctrler.client import ControllerUnavailable
from shardkv.wire.util.tasks import cancel_and_wait
from shardkv_ops.planning.client import node_admin
from shardkv_ops.planning.options import REPLICAS
from tests.sim.large.cluster import POLL_SECONDS, LargeCluster
from tests.sim.large.data import SATURATED_WORK, WRITE_RATE, HotRange, key_at
from tests.sim.large.groups import CALL_SECONDS
from tests.sim.large.sizes import HOUR, MINUTE, Size
from tests.sim.loop import world_time

PARTS = ("load", "hot", "clients", "machines")
SAMPLE_SECONDS = 5.0  # The interval of the checks that look at every shard.
USUAL_WORK = SATURATED_WORK / 5  # The mean load of a group after the bulk load.
HOT_WORK = 3 * USUAL_WORK
RESTART_SECONDS = 2.0  # All clients start within this time.
CLIENT_TIMEOUT_SECONDS = 10.0
MEAN_SHARD_BYTES = 250e6  # A skipped load leaves shards of about this size.
SPLITS_AT_ONCE = 50


@dataclass
class Result:
    name: str
    is_done: bool = True  # The phase has reached its goal within its time limit.
    seconds: float = 0.0
    moved_bytes: float = 0.0  # The bytes of shards that have migrated.
    min_moved_bytes: float | None = None
    copied_bytes: float = 0.0  # The bytes of replicas that were copied.
    min_copied_bytes: float | None = None
    operations: Counter = field(default_factory=Counter)
    elections: int = 0
    longest_steps: Counter = field(default_factory=Counter)
    core_share: float = 0.0  # The CPU time of the busiest controller, divided by its virtual time.
    figures: dict[str, float] = field(default_factory=dict)  # What only this phase measures.


def _windows_of_at_least(seconds):
    window_ms = round(1000 * seconds)
    return mock.patch.dict(
        vars(BALANCER),
        min_window_ms=max(BALANCER.min_window_ms, window_ms),
        max_window_ms=max(BALANCER.max_window_ms, window_ms),
    )


class Scenario:
    def __init__(self, size: Size, seed: int, on_result):
        self._size, self._shortcuts, self._on_result = size, size.shortcuts, on_result
        self.cluster = LargeCluster(seed, size.shortcuts.nodes)
        self._data = self.cluster.data

    async def run(self, parts=PARTS):
        await self._found()
        if "load" in parts:
            await self._load()
        if self._data.bytes < self._size.bytes:
            await self._skip_rest_of_load()
        if "load" in parts:
            await self._load_at_full_size()
        self._data.even_work = USUAL_WORK * len(self.cluster.groups)
        if "hot" in parts:
            with _windows_of_at_least(self._shortcuts.hot_window_seconds):
                await self._heat("hot range", 0.31)
                await self._heat("hot range shifts", 0.71)
                await self._keep_load()
        if "clients" in parts:
            await self._restart_clients()
        if "machines" in parts:
            self.cluster.fast_forward = self._shortcuts.fast_forward
            with _windows_of_at_least(self._shortcuts.machine_window_seconds):
                await self._add_machine("machine added")
                await self._lose_machine()
                await self._add_machine("machine replaced")
                await self._retire_machine()
        await self.cluster.close()

    @contextmanager
    def _phase(self, name):
        cluster, data, result = self.cluster, self._data, Result(name)
        began, began_for_controllers = cluster.now(), world_time()
        moved, copied, operations = data.moved_bytes, cluster.copied_bytes, data.operations.copy()
        term = cluster.leader.replica.term if cluster.leader else 0
        cluster.steps.reset()
        yield result
        result.seconds = cluster.now() - began
        result.moved_bytes, result.copied_bytes = data.moved_bytes - moved, cluster.copied_bytes - copied
        result.operations = data.operations - operations
        result.elections = cluster.leader.replica.term - term
        result.longest_steps = cluster.steps.longest.copy()
        result.core_share = max(cluster.steps.seconds.values()) / (world_time() - began_for_controllers)
        result.figures |= {"groups": len(cluster.groups), "shards": len(data.shards)}
        self._on_result(result)

    async def _found(self):
        with self._phase("founding") as result:
            for _ in range(self._size.machines):
                self.cluster.add_machine(self._size.slots)
            await self.cluster.found(self._shortcuts.replace_after_seconds)
            result.is_done = await self._run_until_placed(lambda: self.cluster.groups)

    # ---- The bulk load

    async def _load(self):
        cluster, data = self.cluster, self._data
        with self._phase("bulk load") as result:
            began, largest = cluster.now(), 0.0
            cluster.is_loading = True
            while data.bytes < self._size.bytes and cluster.now() - began < self._shortcuts.load_seconds:
                await cluster.run_for(SAMPLE_SECONDS)
                largest = max(largest, self._largest_shard_bytes())
                used = sum(data.size_of(gid) > 0 for gid in cluster.groups)
                if used == len(cluster.groups):
                    result.figures.setdefault(
                        "minutes until all groups are used", (cluster.now() - began) / MINUTE
                    )
            cluster.is_loading = False
            result.is_done = used == len(cluster.groups)
            result.figures |= {
                "groups used": used,
                "GB loaded": data.bytes / 1e9,
                "MB/s at the end": data.even_work / SATURATED_WORK * WRITE_RATE / 1e6,
                "GB in the largest shard ever": largest / 1e9,
                "% of the mean load at the busiest group": 100 * self._imbalance(),
            }

    def _largest_shard_bytes(self):
        return self._data.bytes * max(shard.width for shard in self._data.shards.values())

    async def _skip_rest_of_load(self):
        """Let an admin split and spread the shards, and then let the rest of the data appear at once."""
        cluster, data = self.cluster, self._data
        await self._request([pb.AdminRequest(set_auto={"mode": "off"})])
        data.bytes = 0.0  # So migrations take no time.
        await self._request([])
        while splits := [self._split_of(shard) for shard in data.shards.values() if self._is_too_large(shard)]:
            await self._request(splits)
        await self._request([pb.AdminRequest(rebalance={})])
        data.bytes = self._size.bytes
        await self._request([pb.AdminRequest(set_auto={"mode": "on"})])
        await cluster.run_for(BALANCER.window_while_off_ms / 1000)

    def _is_too_large(self, shard):
        return shard.width * self._size.bytes > BALANCER.split_bytes

    def _split_of(self, shard):
        size = shard.width * self._size.bytes
        pieces = math.ceil(size / MEAN_SHARD_BYTES)
        fraction = (pieces // 2) / pieces
        if pieces == 2:  # Shards of one size would later all be split at the same moment.
            max_fraction = BALANCER.split_bytes / size
            fraction = self.cluster.rng.triangular(1 - max_fraction, max_fraction)
        key = key_at(shard.low + shard.width * fraction)
        return pb.AdminRequest(split={"shard": shard.id, "key": key, "force": True})

    async def _request(self, requests):
        """Propose admin requests directly, which is cheaper, and wait until the groups have followed."""
        cluster, data = self.cluster, self._data
        replica = cluster.leader.replica
        for first in range(0, len(requests), SPLITS_AT_ONCE):
            batch = requests[first : first + SPLITS_AT_ONCE]
            session = cluster.rng.randbytes(16)
            for seq, request in enumerate(batch, 1):
                request.session, request.seq, request.issued_ms = session, seq, replica.now_ms()
            replies = await asyncio.gather(*(replica.propose(each.SerializeToString()) for each in batch))
            assert not any(pb.AdminReply.FromString(reply).refusal for reply in replies)
        config = cluster.leader.machine.config
        assert await cluster.run_until(lambda: data.num == config.num and not data.migrating, HOUR)

    async def _load_at_full_size(self):
        """The controllers' busiest time. Only here does each group poll for the changes of the map itself."""
        cluster = self.cluster

        async def follow_map(client):
            num = self._data.num
            while True:
                num += len(await client.changes(num, POLL_SECONDS, CALL_SECONDS))

        with self._phase("load at full size"):
            polls = [cluster.spawn(follow_map(group.controller)) for group in cluster.groups.values()]
            cluster.is_loading = True
            await cluster.run_for(MINUTE / 2)
            cluster.is_loading = False
            await cancel_and_wait(*polls)

    # ---- The hot range

    def _imbalance(self):
        works = [self._data.work_of(gid) for gid in self.cluster.groups]
        return max(works) * len(works) / sum(works)

    def _is_balanced(self):
        return not self._data.migrating and self._imbalance() <= BALANCER.overload_ratio

    def _min_bytes_to_balance(self):
        """What must move if each overloaded group gives away exactly its excess, hottest keys first."""
        data, hot, gids = self._data, self._data.hot, self.cluster.groups
        limit = BALANCER.overload_ratio * (data.even_work + HOT_WORK) / len(gids)
        hot_density, width = data.even_work + hot.density, 0.0
        for gid in gids:
            work = data.work_of(gid)
            excess = max(0.0, work - limit)
            hot_width = (work - data.widths[gid] * data.even_work) / hot.density
            hot_excess = min(excess, hot_width * hot_density)
            width += hot_excess / hot_density + (excess - hot_excess) / data.even_work
        return width * data.bytes

    async def _heat(self, name, position):
        cluster, width = self.cluster, self._size.hot_bytes / self._data.bytes
        with self._phase(name) as result:
            self._data.hot = HotRange(position, position + width, HOT_WORK / width)
            result.min_moved_bytes = self._min_bytes_to_balance()
            result.figures["% of the mean load at first"] = 100 * self._imbalance()
            deadline, result.is_done = cluster.now() + HOUR / 2, False
            while not result.is_done and cluster.now() < deadline:
                await cluster.run_for(SAMPLE_SECONDS)
                result.is_done = self._is_balanced()
            result.figures["% at the end"] = 100 * self._imbalance()

    async def _keep_load(self):
        with self._phase("load stays") as result:
            result.min_moved_bytes = self._min_bytes_to_balance()
            # A relief goes on to somewhat below the threshold, so its last moves may come in the first half.
            await self.cluster.run_for(self._size.steady_seconds / 2)
            moves = self._data.operations["move"]
            await self.cluster.run_for(self._size.steady_seconds / 2)
            result.figures["moves in the second half"] = self._data.operations["move"] - moves
            result.figures["% of the mean load at the busiest group"] = 100 * self._imbalance()

    # ---- The clients

    async def _restart_clients(self):
        cluster, clients = self.cluster, self._size.clients
        waits = []

        async def start(number):
            await asyncio.sleep(RESTART_SECONDS * number / clients)
            client, began = cluster.new_client(f"client-{number}:1"), world_time()
            with suppress(ControllerUnavailable):
                # Each client would decode the map on its own machine, so that is left out.
                await client.call("ctl.query", pb.QueryRequest(latest=True), CLIENT_TIMEOUT_SECONDS)
                waits.append(world_time() - began)

        with self._phase("clients restart") as result:
            cluster.steps.is_charging = self._size.charges_cpu
            starts = asyncio.gather(*map(start, range(clients)))
            await cluster.run_until(starts.done, HOUR)
            starts.result()
            cluster.steps.is_charging = False
            result.is_done = len(waits) == clients
            result.figures["clients with a map"] = len(waits)
            result.figures["ms for the slowest"] = 1000 * max(waits, default=0)

    # ---- The machines

    async def _run_until_placed(self, condition):
        """Run until the condition holds, the planner has finished, and the new groups have their shards."""
        cluster = self.cluster

        def is_placed():
            if not (cluster.leader and cluster.is_planner_quiet and condition()):
                return False
            plan = cluster.leader.nodes.executor.plan
            have_joined = all(group.has_joined for group in cluster.groups.values())
            return have_joined and not (plan.change or plan.doing or plan.requests)

        if not await cluster.run_until(is_placed, 12 * HOUR):
            return False
        pending = list(self._data.migrating.values())
        return await cluster.run_until(lambda: not any(shard.targets for shard in pending), 12 * HOUR)

    async def _add_machine(self, name):
        cluster, data = self.cluster, self._data
        with self._phase(name) as result:
            old_groups = set(cluster.groups)
            machine = cluster.add_machine(self._size.slots)
            result.is_done = await self._run_until_placed(lambda: machine.agent and machine.stored_bytes())
            share = data.bytes / len(cluster.groups)
            result.min_moved_bytes = share * (len(cluster.groups) - len(old_groups))
            result.min_copied_bytes = share * sum(each.gid in old_groups for each in machine.agent.replicas)
            result.figures["replicas on it"] = sum(
                each.gid in cluster.groups for each in machine.agent.replicas
            )

    def _has_all_replicas(self):
        controllers = [machine for machine in self.cluster.machines.values() if machine.controller]
        groups = [group.live_voters for group in self.cluster.groups.values()]
        return all(len(replicas) == REPLICAS for replicas in (controllers, *groups))

    async def _lose_machine(self):
        machine = self.cluster.leading_machine
        with self._phase("machine lost") as result:
            result.min_moved_bytes, result.min_copied_bytes = 0, machine.stored_bytes()
            await self.cluster.stop_machine(machine)
            result.is_done = await self._run_until_placed(self._has_all_replicas)
            result.figures["min of that is --replace-after"] = self._shortcuts.replace_after_seconds / MINUTE

    async def _retire_machine(self):
        machine = self.cluster.leading_machine
        with self._phase("machine retired") as result:
            result.min_moved_bytes, result.min_copied_bytes = 0, machine.stored_bytes()
            request = nodes_pb2.NodeAdminRequest(decommission=machine.address)
            await node_admin(self.cluster.admin, request, CALL_SECONDS)
            is_removed = await self._run_until_placed(lambda: machine.agent.is_removed)
            result.is_done = is_removed and self._has_all_replicas()
