"""Disasters that lose the ends of logs, and an operator who follows the advice of `status` afterwards."""

import asyncio
import json
import re
import shlex
from collections import Counter
from collections.abc import Callable, Collection

from shardkv import shardkv_pb2 as pb
from shardkv.raft.machine import STAMP
from shardkv.raft.protocol.messages import Entry, EntryKind
from shardkv.raft.replica import align_log_with_state
from shardkv.raft.wal import open_wal
from shardkv.state import commands
from shardkv.state.machine import ShardMachine
from shardkv_ops.observe.symptoms.replica_problems import lost_group_advice
from tests.sim.checks.durability import DurabilityChecker
from tests.sim.cluster.engine import SimEngine, recover_image
from tests.sim.environment.disk import SimDisk
from tests.sim.environment.slow_reads import ReadSpeed
from tests.sim.loop import world_time
from tests.sim.processes import CONTROLLER
from tests.sim.workloads.console import NAMED, Console
from tests.sim.world import START_MS, World

REPAIR_SECONDS = 120.0
LAST_RESORT = "admin rebuild-map --data-is-lost"
# A cluster that was started by hand keeps these problems until it gets new replicas and better clocks.
HARMLESS = ("has only one replica left", "has only two replicas", "the wall clock of")
DROPPED_MESSAGES = re.compile(r"(\S+) drops messages from replica (\d+): `shardkv recover` has given it up")


class Survivor:
    """The replica of a group that misses everything from now on, and outlives the others.

    In a group of one, an earlier copy of its disk stands for that replica, which costs far less to simulate.
    """

    def __init__(self, world: World, gid: int) -> None:
        self._world, self._process = world, world.rng.choice(world.of(gid))
        if len(world.of(gid)) == 1:
            self.disk = self._process.disk.copy()
        else:
            world.kill(self._process)
            self.disk = self._process.disk

    async def append(self, command: bytes) -> None:
        """Give the survivor an entry that the others never get, as if it had been a leader that was cut off."""
        recover_image(self.disk)
        wal, log = await open_wal(self.disk.open(), self.disk.rng)
        machine = self._world.of(self._process.gid)[0].raft.machine
        stamp = STAMP.pack(machine.clock_ms, machine.wall_ms if isinstance(machine, ShardMachine) else 0)
        entry = Entry(log.last_index + 1, log.hard_state.term, EntryKind.COMMAND, stamp + command)
        await wal.append(log.hard_state, [entry])
        wal.close()
        self.disk = self.disk.copy()

    def lose_others(self) -> None:
        world, survivor = self._world, self._process
        for process in world.of(survivor.gid):
            world.kill(process, power=False)
            if process is not survivor:
                del world.processes[process.address]
        survivor.disk, survivor.promises = self.disk, DurabilityChecker(self.disk)
        world.invariants.forget(survivor.gid)

    async def recover(self, wall_ms: int | None = None) -> None:
        """By default, the operator's clock is right."""
        self.lose_others()
        true_ms = START_MS + int(world_time() * 1000)
        await self._world.recover(self._process, true_ms if wall_ms is None else wall_ms)


async def survivor_with_uncommitted(world: World, gid: int, is_step: Callable[[bytes], bool]) -> Survivor:
    """Wait until a group of one proposes such a step. Only its survivor gets that, and the proposal hangs."""
    (process,) = world.of(gid)
    replica, caught = process.group.replica, asyncio.Queue[bytes]()
    propose = replica.propose

    async def intercept(command: bytes, *more: object) -> bytes:
        if more or not is_step(command):
            return await propose(command, *more)
        caught.put_nowait(command)
        return await asyncio.Future[bytes]()

    replica.propose = intercept
    command = await caught.get()
    survivor = Survivor(world, gid)
    await survivor.append(command)
    return survivor


def is_last_chunk(command: bytes) -> bool:
    return command[0] == commands.INSTALL and pb.Install.FromString(command[1:]).final


async def state_on(disk: SimDisk, gid: int) -> ShardMachine:
    """The state of a group after all entries on this disk."""
    disk = disk.copy()
    recover_image(disk)
    directory = disk.open()
    machine = ShardMachine(gid, SimEngine(directory, disk.rng, Counter(), ReadSpeed()))
    wal, recovered = await open_wal(directory, disk.rng)
    wal.close()
    align_log_with_state(recovered, machine.applied)
    if entries := [entry for entry in recovered.entries if entry.index > machine.applied.index]:
        machine.apply(entries)
    return machine


class Operator(Console):
    """Runs the repairs that `status` and the commands advise. The operator knows which groups are `lost`."""

    def __init__(self, world: World, lost: Collection[int] = ()) -> None:
        super().__init__(world)
        self.lost = lost
        self.counts = Counter[str]()
        self.transcript: list[str] = []

    async def repair(self) -> None:
        """Follow the advice until there is no problem. All groups that are not lost must be running."""
        deadline = world_time() + REPAIR_SECONDS
        while await self.follow_advice() or self.world.leftovers():
            report = ["the advice does not help:", *self.transcript[-4:], *self.world.leftovers()]
            assert world_time() < deadline, "\n".join(report)
            self.world.check_failures()
            await asyncio.sleep(2.0)

    async def follow_advice(self) -> bool:
        """Run `status`, and each repair that it leads to. Returns whether there was a problem."""
        done = await self.type("status", "-o", "json", "--timeout", "2")
        status = json.loads(done.stdout or "{}")
        problems = [each for each in status.get("problems", [done.output]) if not self._is_harmless(each)]
        self.transcript.append("\n".join(problems))
        advice = self.transcript[-1]
        commands = list(dict.fromkeys(NAMED.findall(advice)))
        if lost_group_advice(0, awaits_rebuild=True) in advice and not self._all_survivors_run():
            commands.remove(LAST_RESORT)  # It would give up the groups that are merely down.
        for command in commands:  # The loop also visits the commands that earlier ones advise.
            for advised in await self._follow(command):
                if advised not in commands:
                    commands.append(advised)
        return bool(problems) or status["serving"] != status["shards"]

    async def _follow(self, command: str) -> list[str]:
        """Run the command if it is a repair whose condition holds. Returns the commands that it advises."""
        words = shlex.split(command)
        match words:
            case ["admin", "leave", *gids, "--data-is-lost"] if set(map(int, gids)) <= set(self.lost):
                words.append("--yes")
            case ["admin", "leave", gid] if int(gid) in self.lost:
                pass  # It was lost before it had registered its join.
            case ["admin", "rebuild-map", *_]:
                words.append("--yes")
            case ["admin", "raise-level", _, *_]:
                pass
            case _:
                return []
        done = await self.type(*words, "--timeout", "5")
        assert done.exception is None or isinstance(done.exception, SystemExit), done.exc_info
        self.transcript.append(f"$ {shlex.join(words)}\n{done.output}")
        self.world.note(self.transcript[-1])
        if not done.exit_code:
            self.counts[f"repairs by {words[1]}"] += "nothing to rebuild" not in done.output
            return []
        if words[1] == "rebuild-map" and "--data-is-lost" in done.output and self._all_survivors_run():
            return [*NAMED.findall(done.output), LAST_RESORT]
        return NAMED.findall(done.output)

    def _all_survivors_run(self) -> bool:
        world = self.world
        gids = {process.gid for process in world.processes.values()} - {CONTROLLER, *self.lost}
        return all(any(each.server and each.raft.is_leader for each in world.of(gid)) for gid in gids)

    def _is_harmless(self, problem: str) -> bool:
        """A survivor reports a dead replica's delayed message until that replica is added again."""
        if dropped := DROPPED_MESSAGES.search(problem):
            members = self.world.of(self.world.processes[dropped[1]].gid)
            return not any(each.server and each.replica == int(dropped[2]) for each in members)
        return any(phrase in problem for phrase in HARMLESS)
