"""Takes permissions away during partitions, restarts and recoveries, and checks that they never return.

    python -m tests.sim.soaks.users_soak [--seeds N] [--first N]

Once a command has succeeded, its user calls every replica, again and again. No write and no linearizable read
may succeed. A stale read may, at a replica that is cut off, but must not show a value from after the command.
Meanwhile, a user who keeps its permissions must never be denied.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from itertools import count
from random import Random
from typing import NamedTuple

from shardkv.client import PermissionDenied, ShardKVError
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import AdminRefused, ControllerUnavailable
from shardkv.wire.calls import Code, Unreachable
from shardkv.wire.security.secrets import Verifier
from shardkv.wire.util.tasks import cancel_and_wait
from tests.sim import loop
from tests.sim.environment.network import SimDialer
from tests.sim.faults.lost_data import rebuild_map
from tests.sim.faults.replacement import replace
from tests.sim.processes import CONTROLLER, Process, Settings
from tests.sim.seeds import run_command
from tests.sim.workloads.users import (
    CALL_SECONDS,
    add_user,
    call_replica,
    change,
    clerk_of,
    dialer_of,
    enable_access_control,
)
from tests.sim.world import World

LIMIT_SECONDS = 3000.0
ROUNDS = 4
PROBE_SECONDS = 0.15  # The mean interval between two calls with a lost permission.
KEYS = (b"\x10round", b"\xf0round")  # Each group begins with one. Their value is the number of the round.
READS = ("kv.read", "kv.any", "kv.stale")


class Loss(NamedTuple):
    """The calls that a user may no longer make, since a command in this round."""

    dialer: SimDialer
    methods: tuple[str, ...]
    round: int


class Scenario:
    def __init__(self, seed: int) -> None:
        self.rng = rng = Random(seed)
        replicas = rng.choice([3, 3, 3, 5])
        self.world = World(seed, Settings(users=True, logins=True, twins=True, shards=2, replicas=replicas))
        self.counts = Counter[str]()
        self.losses: list[Loss] = []
        self._writes = count()
        self._has_moved = False  # Whether a move has begun just before this round.

    async def run(self) -> Counter[str]:
        world = self.world
        await world.start_all()
        await world.join(1, 2)
        await world.settle()
        await enable_access_control(world)
        self.operator = world.clerk(timeout=3.0)
        await self.record_round(0)
        innocent = clerk_of(world, await add_user(world, "innocent"), timeout=3.0)
        try:
            async with asyncio.TaskGroup() as self._tasks:
                callers = [self._tasks.create_task(each) for each in (self.probe(), self.work(innocent))]
                for number in range(ROUNDS):
                    await self.run_round(number)
                await cancel_and_wait(*callers)
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
        finally:
            await world.close()
        return self.counts + world.twins.counts

    async def run_round(self, number: int) -> None:
        world, rng = self.world, self.rng
        operation, dialer, methods = await self.choose_loss(f"user{number}")
        laggards = {gid: rng.choice(world.of(gid)) for gid in (CONTROLLER, 1, 2)}
        for process in laggards.values():
            self.hold_back(process)
        if rng.random() < 0.2:
            world.network.partition(world.controllers, [each.address for each in world.of(rng.choice([1, 2]))])
        while not await self.attempt(operation):
            self.counts["failed commands"] += 1
            world.network.heal()
        self.counts["successful commands"] += 1
        self.losses.append(Loss(dialer, methods, number))
        await self.record_round(number + 1)
        await self.bring_back(laggards)
        world.network.heal()
        await world.start_all()
        await world.settle()
        self._has_moved = False
        if rng.random() < 0.2:
            await replace(world, rng.choice(world.of(2)))
        elif rng.random() < 0.3:
            shard = (await world.config()).lookup(KEYS[0])
            await world.move(shard.id, 3 - shard.gid)
            self._has_moved = True

    async def choose_loss(self, name: str) -> tuple[dict[str, object], SimDialer, tuple[str, ...]]:
        """Add a user. Returns a request that takes something from it, its dialer, and the calls concerned."""
        everything = (*READS, "kv.write")
        role, operation, methods = self.rng.choice(
            [
                ("read-write", {"remove_user": pb.RemoveUser(name=name)}, everything),
                ("admin", {"remove_user": pb.RemoveUser(name=name)}, (*everything, "ctl.users")),
                ("admin", pb.SetUser(verifier=Verifier.of("another").encode()), (*everything, "ctl.users")),
                ("admin", pb.SetUser(role="read-only"), ("kv.write", "ctl.users")),
                ("read-write", pb.SetUser(set_prefixes=True, prefixes=[b"other/"]), everything),
            ]
        )
        if isinstance(operation, pb.SetUser):
            operation.name = name
            operation = {"set_user": operation}
        dialer = dialer_of(self.world, await add_user(self.world, name, role))
        # The same calls must work as long as they are allowed, or their failures would prove nothing.
        for process in self.world.of(1) + self.world.of(2):
            for method in methods[:-1] if "ctl.users" in methods else methods:
                self.counts[f"allowed {method}"] += await self.call(dialer, process, method) is not None
        return operation, dialer, methods

    def hold_back(self, process: Process) -> None:
        """Make a replica miss the next change, or not."""
        world, fault = self.world, self.rng.choice(["none", "kill", "isolate", "isolate"])
        self.counts[f"fault: {fault}"] += 1
        if fault == "kill":
            world.kill(process)
        elif fault == "isolate":
            world.network.isolate(process.address, world.processes)

    async def attempt(self, operation: dict[str, object]) -> bool:
        try:
            return await change(self.world, **operation)
        except AdminRefused:  # An earlier attempt has removed the user.
            return not self.world.controller.unconfirmed_groups
        except ControllerUnavailable:
            return False

    async def record_round(self, number: int) -> None:
        for key in KEYS:
            with suppress(ShardKVError):
                await self.operator.put(key, b"%d" % number)

    async def bring_back(self, laggards: dict[int, Process]) -> None:
        """The replicas that may have missed the change return, but no group reaches a controller at first."""
        world, rng = self.world, self.rng
        world.network.heal()
        world.network.partition(world.controllers, [each.address for each in world.of(1) + world.of(2)])
        # Group 2 always keeps its majority, as the guarantee requires of one group.
        recovered = rng.choice([[], [], [], [1], [CONTROLLER], [CONTROLLER, 1]])
        if self._has_moved and 1 in recovered:  # The shard could be lost, which `disaster_soak.py` covers.
            recovered.remove(1)
        for gid in recovered:
            await world.recover(laggards[gid], world.start_ms + int(1000 * loop.world_time()))
        for gid, process in laggards.items():
            await world.start(process)
            if gid not in recovered and rng.random() < 0.5:  # The laggard may be elected.
                await asyncio.sleep(rng.uniform(0, 0.5))
                await world.restart(await world.leader(gid))
        await asyncio.sleep(3.0)
        world.network.heal()
        await asyncio.sleep(1.0)
        if CONTROLLER in recovered:
            await rebuild_map(world, lost=True)
        for gid in recovered:
            self.counts["recoveries"] += 1
            for process in world.of(gid):
                if process is not laggards[gid]:
                    await world.replace_disk(process, 60.0)
        if 1 not in (await world.config()).groups:
            # The rebuild has missed a group without shards, which then gets no users. `status` advises this.
            self.counts["groups that joined again"] += 1
            world.wipe_group(1)
            await world.start_all()
            await world.join(1)

    # ---- The callers

    async def call(self, dialer: SimDialer, process: Process, method: str) -> bytes | None:
        if method == "ctl.users":
            with suppress(Unreachable):
                reply = await dialer.call(process.address, method, b"", CALL_SECONDS)
                return reply if reply[0] == Code.OK else None
            return None
        key = self.rng.choice(KEYS)
        if method == "kv.write":
            key += b"/%d" % next(self._writes)
        return await call_replica(dialer, process, method, key)

    async def probe(self) -> None:
        while True:
            await asyncio.sleep(self.rng.uniform(0, 2 * PROBE_SECONDS))
            if self.losses:
                loss = self.rng.choice([self.losses[-1], self.rng.choice(self.losses)])
                method = self.rng.choice(loss.methods)
                for process in self.world.processes.values():
                    if (process.gid == CONTROLLER) == (method == "ctl.users"):
                        self._tasks.create_task(self.check(loss, process, method))

    async def check(self, loss: Loss, process: Process, method: str) -> None:
        result = await self.call(loss.dialer, process, method)
        self.counts["calls without permission"] += 1
        if result is not None:
            is_cut_off = method == "kv.stale" and int(result) <= loss.round
            assert is_cut_off, f"{process.address} allows {method}, which round {loss.round} has taken away"
            self.counts["stale reads at a replica that was cut off"] += 1

    async def work(self, clerk) -> None:
        while True:
            await asyncio.sleep(0.5)
            try:
                await clerk.put(self.rng.choice(KEYS) + b"/innocent", b"")
                self.counts["innocent writes"] += 1
            except PermissionDenied as error:
                raise AssertionError(f"an innocent user is denied: {error}") from None
            except ShardKVError:
                pass


def run_seed(seed: int) -> Counter[str]:
    """Run one seed, and return the counts of what it did and checked. Raises AssertionError."""

    async def run() -> Counter[str]:
        return await Scenario(seed).run()

    with loop.logging_disabled():
        return loop.run(run(), limit=LIMIT_SECONDS, seed=seed)


if __name__ == "__main__":
    run_command(run_seed, default_seeds=100)
