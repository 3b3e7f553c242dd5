"""Simulates disasters in the middle of moves, splits, merges, leaves and transactions.

Run it with `python -m tests.sim.soaks.disaster_soak`. While the map keeps changing, replicas fall behind. Then
some groups, the controllers or all of them are recovered from those replicas, or lose all their disks. Other
groups may be silent meanwhile. An operator follows the advice of `status`, and a second disaster may follow,
also before the first is repaired. The checks are:

- No two groups ever serve a key (`checks/invariants.py`).
- Only the writes that all survivors lacked are lost (`workloads/survival.py`).
- From the last disaster on, clerks and the gRPC callers of every group are linearizable.
- The advice ends every problem, `put-back` brings back the archived keys, and a new backup succeeds.
"""

import asyncio
import json
import sys
from collections import Counter
from contextlib import nullcontext, suppress
from random import Random
from typing import NamedTuple
from unittest import mock

from shardkv import shardkv_pb2 as pb
from shardkv.client.errors import Busy
from shardkv.server.migration.options import MigrationOptions
from shardkv.shardctrler.client import AdminRefused, ControllerUnavailable
from shardkv.state import commands
from shardkv.state.ownership import DATA, JOURNAL, Cursor, State
from shardkv.wire.kv.features import MIN_LEVEL
from shardkv.wire.util.tasks import cancel_and_wait
from shardkv_addons.backup.archiving.archiver import Archiver
from shardkv_addons.backup.creation.create import Backup
from shardkv_addons.backup.manifest import BackupError
from tests.addons.backup.in_memory import InMemory
from tests.check.linearizability import Operation
from tests.doubles import inline
from tests.gateway.grpc_world import FrontEnd, RpcFailure, service_at
from tests.sim import loop
from tests.sim.backups.writers import true_ms
from tests.sim.faults.disasters import Operator, Survivor, is_last_chunk, state_on, survivor_with_uncommitted
from tests.sim.loop import world_time
from tests.sim.nodes.machine import older_release
from tests.sim.processes import CONTROLLER, Settings
from tests.sim.seeds import run_seeds, seed_parser, seed_range
from tests.sim.workloads.mixed import Workload
from tests.sim.workloads.survival import KEYS, Survival
from tests.sim.workloads.timeouts import checking_timeouts
from tests.sim.world import World

GROUPS = (1, 2, 3)
ARCHIVED_KEYS = [key + b"/archived" for key in KEYS[::3]]  # Nobody changes these, so `put-back` restores all.
CALL_SECONDS = 1.0
IN_FLIGHT_SECONDS = 0.02  # A reply arrives, and its effect is on a disk, within this time.
LIMIT_SECONDS = 1000.0


class Victims(NamedTuple):
    survivors: dict[int, Survivor]  # These groups are recovered.
    wiped: list[int]
    silent: list[int]


class Scenario:
    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.rng = rng = Random(seed)
        self.settings = Settings(
            controllers=3 if seed % 10 == 9 else 1,
            replicas=3 if seed % 5 == 4 else 1,
            shards=rng.choice([2, 3, 4]),
            compact_bytes=rng.choice([5000, 1 << 20]),
            migration=MigrationOptions(chunk_bytes=rng.choice([600, 2000]), freeze_items=rng.choice([2, 100])),
            preflight=rng.random() < 0.5,  # Without it, the requests are as if forced.
            twins=True,
        )
        self.survival, self.work = Survival(rng), Workload(seed, is_alone=False)
        self.lost: set[int] = set()
        self.store = InMemory()
        self.archiver: Archiver | None = None
        self.counts = Counter[str]()

    @checking_timeouts()
    async def run(self) -> Counter[str]:
        world = self.world = World(self.seed, self.settings)
        self.operator = Operator(world, self.lost)
        try:
            await self._run()
        finally:
            world.check_failures()  # A failure inside a replica is the better explanation.
        return self.counts + self.operator.counts + world.twins.counts

    async def _run(self) -> None:
        world, rng = self.world, self.rng
        await self._found_cluster()
        self.clerk = world.clerk(CALL_SECONDS)
        for _ in range(2):
            self.survival.start(self.clerk)
        if self.archiver is None and rng.random() < 0.3:  # `--before-loss` undoes only the latest disaster.
            await self._disaster(is_last=False)
            if rng.random() < 0.6:
                await self.operator.repair()
        await self._disaster(is_last=True)
        await self._keep_archiving()
        await self.operator.repair()
        await self._keep_archiving()
        await self._change_map()
        await self.operator.repair()
        await self._verify()
        await world.close()

    async def _found_cluster(self) -> None:
        world, rng = self.world, self.rng
        await world.start_all()
        with older_release(MIN_LEVEL) if rng.random() < 0.3 else nullcontext():
            await world.join(*GROUPS)
            await world.settle()
            await world.wait_for_levels()
        clerk = world.clerk()
        await self.survival.fill(clerk)
        self._delay_pulls(rng.choice([0, 0.03, 0.1]))
        if self.seed % 4 == 3:
            await self._back_up()
            self.archiver = Archiver(world.controller, world._dialer, self.store, true_ms)
            await self.archiver.start()
            await asyncio.gather(*(clerk.put(key, "archived") for key in ARCHIVED_KEYS))
            await asyncio.sleep(4.0)  # The archive dates a write only as exactly as the clocks agree.
            await self.archiver.run_round()

    def _delay_pulls(self, seconds: float) -> None:
        """Let our small shards take a while to copy."""
        call = self.world.network.call

        async def delayed(source: str, target: str, method: str, *arguments: object) -> bytes:
            if method == "shard.pull":
                await asyncio.sleep(self.rng.uniform(0, seconds))
            return await call(source, target, method, *arguments)

        self.world.network.call = delayed

    async def _back_up(self) -> None:
        await Backup(self.world.controller, self.world._dialer, self.store, self.rng).create()

    async def _keep_archiving(self) -> None:
        """The archive then has the ends of the sources' logs, but lacks what the failed targets have lost."""
        if self.archiver is not None:
            with suppress(BackupError, ControllerUnavailable):
                await self.archiver.run_round()

    # ---- A disaster

    async def _disaster(self, is_last: bool) -> None:
        world, rng = self.world, self.rng
        is_aimed = not self.counts and self.seed % 3 == 0  # Only the first disaster finds a quiet cluster.
        self.survival.pause_seconds = 0.05
        survivors, wiped, silent = await (self._aim_at_migration() if is_aimed else self._choose_victims())
        self.survival.pause_seconds = 1.0
        struck = [*survivors, *wiped]

        for gid in wiped:
            world.wipe_group(gid)
        self.lost.update(set(wiped) - {CONTROLLER})
        for survivor in survivors.values():
            survivor.lose_others()
        for process in [process for gid in silent for process in world.of(gid)]:
            world.kill(process)
        await self._excuse_losses()
        self.counts.update(
            {"recoveries": len(survivors), "lost Raft groups": len(wiped), "silent": len(silent)}
        )
        if is_last:
            self._start_checked_callers()

        if CONTROLLER in wiped:
            await self._start(CONTROLLER)
        for survivor in survivors.values():
            await asyncio.sleep(rng.choice([0.1, 0.1, 1.0]))
            await survivor.recover()
        if silent:
            await asyncio.sleep(rng.uniform(0, 3.0))
            if await self._are_known(silent, struck):
                await self.operator.follow_advice()
            await asyncio.sleep(rng.uniform(0, 3.0))
        for gid in silent:
            await self._start(gid)
        if wiped and CONTROLLER not in struck and rng.random() < 0.5:
            await self._declare_lost_in_haste(wiped[0])

    async def _declare_lost_in_haste(self, gid: int) -> None:
        """Force a plain leave first, which chains the moves, and then repeat the right command too soon."""
        await self.operator.type("admin", "leave", str(gid), "--force", "--timeout", "5")
        await asyncio.sleep(15.0)
        for _ in range(5):
            await self.operator.type("admin", "leave", str(gid), "--data-is-lost", "--yes", "--timeout", "5")
            await asyncio.sleep(self.rng.uniform(0, 0.3))
        self.counts["repeated losses"] += 1

    async def _are_known(self, silent: list[int], struck: list[int]) -> bool:
        """Whether the controllers know that these groups take part.

        Otherwise `rebuild-map` may not find out, so the manual has the operator start all groups before it.
        """
        return CONTROLLER not in struck or set(silent) <= (await self.world.config()).groups.keys()

    async def _start(self, gid: int) -> None:
        for process in self.world.of(gid):
            await self.world.start(process)

    async def _choose_victims(self) -> Victims:
        """Strike any groups, after any changes of the map."""
        rng = self.rng
        alive = [gid for gid in GROUPS if gid not in self.lost]
        struck = rng.sample([CONTROLLER, *alive], rng.choice([1, 1, 2, 2, len(alive), len(alive) + 1]))
        # At least two groups keep their disks, so that the keys have somewhere to go.
        wiped = struck[:1] if rng.random() < 0.3 and not self.lost else []
        survivors = await self._fall_behind([gid for gid in struck if gid not in wiped])
        return Victims(survivors, wiped, [gid for gid in alive if gid not in struck and rng.random() < 0.4])

    async def _aim_at_migration(self) -> Victims:
        """Strike one end of a migration in a chosen phase, which `_choose_victims` seldom hits."""
        world, rng = self.world, self.rng
        shard = rng.choice((await world.config()).in_order)
        survivors = {CONTROLLER: Survivor(world, CONTROLLER)} if rng.random() < 0.2 else {}
        if rng.random() < 0.5:
            await world.leave(shard.gid, force=True)
        else:
            await world.move(shard.id, rng.choice([gid for gid in GROUPS if gid != shard.gid]))
        target = (await world.config()).by_id[shard.id].gid
        if self.archiver is not None and self.seed % 8 == 3:
            # The target loses a finished copy that is not archived, so only the source's log has the keys.
            survivors[target] = Survivor(world, target)
            await world.settle()
            return Victims(survivors, [], [])
        if self.seed % 12 == 6 and self.settings.replicas == 1:
            survivors[target] = await self._leave_last_chunk_uncommitted(target)
            return Victims(survivors, [], [shard.gid] if rng.random() < 0.6 else [])
        victim, other = rng.sample([shard.gid, target], 2)
        is_wiped = rng.random() < 0.35
        if not is_wiped:
            await asyncio.sleep(rng.choice([0, 0.05]))
            survivors[victim] = Survivor(world, victim)
        self.survival.pause_seconds = 0.01
        keys = list(filter(shard.contains, KEYS))
        goal = rng.choice([Cursor(DATA, b"d" + keys[len(keys) // 2]), Cursor(JOURNAL, b"", 1), None])
        descriptors = (await world.leader(target)).group.machine.ownership.descriptors
        while not (copy := descriptors.get(shard.id)) or not (copy.serves or (goal and copy.cursor >= goal)):
            await asyncio.sleep(0.002)
        await asyncio.sleep(0 if goal else rng.uniform(0, 0.1))
        return Victims(survivors, [victim] if is_wiped else [], [other] if rng.random() < 0.6 else [])

    async def _leave_last_chunk_uncommitted(self, target: int) -> Survivor:
        """Only the target's survivor logs the last chunk. The others abandon the copy, so the source thaws."""
        survivor = await survivor_with_uncommitted(self.world, target, is_last_chunk)
        group = (await self.world.leader(target)).group
        for copy in list(group.machine.ownership.in_state(State.PULLING)):
            await group.replica.propose(commands.abandon(copy.shard, copy.epoch, copy.attempt))
        await asyncio.sleep(self.rng.uniform(0, 3.0))
        return survivor

    async def _fall_behind(self, gids: list[int]) -> dict[int, Survivor]:
        """Change the map, while one replica of each of these groups stops at a moment of its own."""
        rng, survivors = self.rng, {}
        steps = [*gids, *[None] * rng.randint(1, 6)]
        rng.shuffle(steps)
        for gid in steps:
            if gid is None:
                await self._change_map()
            else:
                self.world.note(f"the survivor of group {gid} stops")
                survivors[gid] = Survivor(self.world, gid)
            await self._pause()
            if self.archiver is not None and rng.random() < 0.7:
                await self.archiver.run_round()
        return survivors

    async def _pause(self) -> None:
        """Wait for a while, or until a shard is frozen, which is too short a phase to be hit by chance."""
        rng = self.rng
        deadline = world_time() + rng.uniform(0, rng.choice([0.02, 0.3, 1.0, 2.0]))
        ends_at_freeze = rng.random() < 0.4
        groups = [each.group for each in self.world.processes.values() if each.gid and each.server]
        while world_time() < deadline:
            await asyncio.sleep(0.003 if ends_at_freeze else deadline - world_time() + 0.001)
            if any(any(group.machine.ownership.in_state(State.FROZEN)) for group in groups):
                return

    async def _change_map(self) -> None:
        """Request one change, and do not wait for the groups."""
        world, rng = self.world, self.rng
        with suppress(AdminRefused, ControllerUnavailable):
            config = await world.controller.query(None, 3.0)
            key = rng.choice(KEYS[: rng.choice([8, len(KEYS)])])  # Changes of the same keys make chains.
            shard = config.lookup(key)
            gid = rng.choice([gid for gid in GROUPS if gid not in {shard.gid, *self.lost}])
            kind = rng.choice(["move", "move", "move", "split", "merge", "merge", "leave", "leave"])
            world.note(f"configuration {config.num + 1}: {kind}, {shard}, {key}, group {gid}")
            if gid not in config.groups:
                await world.join(gid, timeout=3.0)
            elif kind == "move":
                await world.move(shard.id, gid, 3.0)
            elif kind == "split":
                await world.split(shard.id, key, 3.0, force=True)
            elif kind == "merge":
                right = config.right_neighbour(shard)
                if right is not None and right.gid != shard.gid:
                    await world.move(right.id, shard.gid, 3.0)
                await world.merge(shard.id, 3.0, force=True)
            elif len(config.groups) == len(GROUPS):
                await world.leave(shard.gid, timeout=3.0)

    async def _excuse_losses(self) -> None:
        """Tell the model what has survived."""
        writes = list(self.survival.writes)
        # A source rightly deletes its copy for a reply that its target has sent just before it was lost.
        await asyncio.sleep(IN_FLIGHT_SECONDS)
        processes = [each for each in self.world.processes.values() if each.gid not in (CONTROLLER, *self.lost)]
        disks = [(each.disk.copy(), each.gid) for each in processes]
        states = [await state_on(disk, gid) for disk, gid in disks]
        newest = {state.gid: state for state in sorted(states, key=lambda state: state.applied.index)}
        self.survival.excuse(writes, newest.values())
        for state in newest.values():
            descriptors = state.ownership.descriptors.values()
            self.counts.update(f"struck while {each.state.name}" for each in descriptors if each.peer)
            self.counts.update(
                f"struck before {event.event.name}" for each in descriptors for event in each.queue
            )
            self.counts["struck with participants"] += bool(state.participants.by_shard)

    # ---- Checks

    def _start_checked_callers(self) -> None:
        self.work.pause_factor = 30.0
        self.work.rejections = (Busy,)  # This is the reply of a recovered group that has yet to open.
        self.work.start(self.clerk)
        self.work.start(self.world.clerk(CALL_SECONDS))
        self._grpc_caller = asyncio.create_task(self._call_grpc())

    async def _call_grpc(self) -> None:
        front_ends = {}
        while True:
            await asyncio.sleep(self.rng.uniform(0, 0.6))
            process = self.rng.choice(list(self.world.processes.values()))
            if process.gid == CONTROLLER or process.server is None:
                continue
            if process.server not in front_ends:
                front_ends[process.server] = FrontEnd(service_at(self.world, process.group, process.address))
            with suppress(RpcFailure):
                await self._get_and_put(front_ends[process.server], self.rng.choice(self.work.keys))

    async def _get_and_put(self, front_end: FrontEnd, key: bytes) -> None:
        history, called = self.work.history, world_time()
        reply = await front_end.call("Get", pb.GetRequest(key=key), CALL_SECONDS)
        history.append(Operation("get", key, None, reply.value or None, called, world_time()))
        position, called = len(history), world_time()
        value = b"grpc.%d;" % position
        history.append(Operation("put", key, value, None, called))  # Its outcome is unknown until the reply.
        await front_end.call("Put", pb.PutRequest(key=key, value=value), CALL_SECONDS)
        history[position] = Operation("put", key, value, None, called, world_time())

    async def _verify(self) -> None:
        world, clerk = self.world, self.world.clerk(20.0)
        assert not self._grpc_caller.done(), self._grpc_caller.exception()
        await asyncio.gather(cancel_and_wait(self._grpc_caller), self.work.stop(), self.survival.stop())
        await world.decide_all(20.0)
        await self.survival.verify(clerk)
        await self.work.read_all(clerk)
        await self.clerk.multi_get(KEYS, timeout=20.0)  # A clerk from before the disasters finds all keys.
        self.counts["operations checked"] = self.work.verify() + len(self.survival.writes)
        world.compare_replicas()
        if self.archiver is None:
            return
        if not all((await clerk.multi_get(ARCHIVED_KEYS)).values()):
            done = await self.operator.type("backup", "put-back", "URL", "--before-loss")
            if done.exit_code and "with --at and the time that `shardkv backup list` shows" in done.output:
                done = await self._put_back_listed_time()
            assert all((await clerk.multi_get(ARCHIVED_KEYS)).values()), done.output
            self.counts["repairs by put-back"] += 1
        await self._back_up()

    async def _put_back_listed_time(self):
        """Follow the advice for keys whose newest values lie in a gap of the archive."""
        (backup,) = json.loads((await self.operator.type("backup", "list", "URL", "-o", "json")).stdout)
        assert backup["gaps"], "`put-back` has refused, although `backup list` shows no gap"
        self.counts["repairs from before a gap"] += 1
        return await self.operator.type("backup", "put-back", "URL", "--at", backup["archived_until"])


def run_seed(seed: int) -> Counter[str]:
    """Run one seed, and return the counts of what it did and checked. Raises AssertionError."""
    scenario = Scenario(seed)
    with (
        loop.logging_disabled(),
        mock.patch.object(asyncio, "to_thread", inline),
        # An operator who gives up data at once meets more unfinished work than one who waits for the advice.
        mock.patch("shardkv.wire.status.START_SECONDS", 0.0),
        mock.patch("shardkv.shardctrler.server.START_SECONDS", 0.0),
        mock.patch("shardkv_addons.backup.cli.backup.open_given_store", return_value=scenario.store),
    ):
        return loop.run(scenario.run(), limit=LIMIT_SECONDS, seed=seed)


if __name__ == "__main__":
    parser = seed_parser(default_seeds=200)
    parser.add_argument("--workers", type=int, help="run the seeds in this many processes")
    options = parser.parse_args()
    sys.exit(run_seeds(run_seed, seed_range(options), workers=options.workers))
