"""One seed of the liveness mode. Run many with `python -m tests.majority.liveness.soak --seeds 1000`.

1. A cluster of hand-started groups or of nodes gets some data, and a clerk begins transactions.
2. An operator starts one to four operations. One to three faults strike, each in a random phase of those.
3. The faults become permanent, and the clerk dies. The cluster gets `GRACE_SECONDS` to adapt.
4. From then on, writes to FULL disks fail. In a long run, the cluster now idles for longer than its timers.
5. All that the model demands must have ended or must work, and other calls must end by their timeouts. `status`
   must agree, and its advice must help.
6. The faults are repaired, and a group joins if the last one has left. Everything must end and work.
"""

import asyncio
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import product
from random import Random
from unittest import mock

from shardkv.client.core.operations import MAX_LAG_SECONDS
from shardkv.raft.quiet_groups.log_aging import AgingOptions
from shardkv.server.migration.options import MigrationOptions
from shardkv.server.migration.pacing import Pacer
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.shard_map import Config
from tests.majority.liveness import failing_calls, probes, reports
from tests.majority.liveness.archiving import RunningArchiver
from tests.majority.liveness.faults import LastingFaults
from tests.majority.liveness.model import Caller
from tests.majority.liveness.operations import AREAS, Operation, choose_operation
from tests.majority.liveness.situation import CLIENT, Situation, applied_entries, phase_of
from tests.majority.liveness.timers import DEFAULT_TIMERS, Timers
from tests.sim import loop
from tests.sim.nodes.node_world import NodeWorld
from tests.sim.processes import CONTROLLER, Process, Settings
from tests.sim.seeds import (
    run_seeds,
    seed_parser,
    seed_range,
)
from tests.sim.workloads.console import Console
from tests.sim.workloads.timeouts import checking_timeouts
from tests.sim.world import World

GRACE_SECONDS = 30.0
IDLE_READ_SECONDS = 110.0  # The interval of the reads in a long run.
LEAD_SECONDS = (0.0, 0.5, 3.0)  # The calls on unavailable keys begin this long before the others.
MAX_OPERATIONS = 4
MAX_PHASES = 7  # A move has about this many phases.
PHASE_SECONDS = 2.0  # An operation without a new phase for this long has ended, or is stalled.
COMMIT_SECONDS = 0.02  # A transaction over two groups needs about this long.
POLL_SECONDS = 0.003  # This is less than a commit takes, so no phase is missed.
FILLER_KEYS, FILLER_BYTES = 3, 20_000  # Each area has this much data besides that of the probes.
SLOW_MOVE_BYTES_PER_SECOND = 100_000  # A shard then needs over a second.
# Until the faults are permanent, such a move is paced as if its shard were this many times larger. Further
# operations and faults then meet it during its copy.
SIZE_FACTORS = (1, 10, 10)
TRANSACTION_KEYS = [(AREAS[n] + b"tx", AREAS[-1 - n] + b"tx") for n in range(len(AREAS) // 2)]


class Unavailability(AssertionError):
    """Something does not work although the model demands it, or `status` is wrong about it."""


class LivenessRun:
    def __init__(self, world: World, rng: Random) -> None:
        self.world, self.rng = world, rng
        self.faults = LastingFaults(world, rng)
        self.counts = Counter[str]()
        self._steps: list[str] = []  # The operations and faults so far, for the message of a failure.
        self.gateway: Process | None = None  # The replica that gets the calls of the running gRPC callers.
        self.archiver: RunningArchiver | None = (
            None  # A cell in which every group has a majority may start one.
        )
        self._probes: list[probes.Probe] = []
        self._impatient_clerk = probes.new_clerk(world, timeout=failing_calls.TIMEOUT_SECONDS)
        self._command: asyncio.Task[None] | None = None
        self._transactor = world.clerk()
        self._transactions: dict[tuple[bytes, bytes], asyncio.Task[str]] = {}

    async def prepare(self) -> None:
        async with self._transactor.batch() as batch:
            for area in AREAS:
                batch.put(probes.stored_key(area), probes.STORED)
                for number in range(FILLER_KEYS):
                    batch.put(area + b"filler %d" % number, bytes(FILLER_BYTES))
        if self.rng.random() < 0.6:
            request = pb.AdminRequest(set_move_rate={"bytes_per_second": SLOW_MOVE_BYTES_PER_SECOND})
            await self.world.controller.admin(request, 60.0)
        self.gateway = self._any_replica()
        self._probes = await probes.running_probes(self.world, self.gateway)
        await probes.get(self._impatient_clerk, AREAS[0])

    def _any_replica(self) -> Process | None:
        situation = Situation(self.world)
        addresses = [each for gid in situation.working if gid for each in situation.model.candidates(gid)]
        return self.world.processes[self.rng.choice(addresses)] if addresses else None

    def _record(self, step: str) -> None:
        self._steps.append(f"{loop.world_time():.3f} s: {step}")
        self.world.note(step)

    # ---- Operations and faults

    async def disturb(self) -> None:
        """Interleave operations with faults, while a clerk runs transactions over several groups."""
        admit, factor = Pacer.admit, self.rng.choice(SIZE_FACTORS)

        async def admit_as_larger(pacer: Pacer, size: int, *arguments, **keywords) -> None:
            await admit(pacer, factor * size, *arguments, **keywords)

        with mock.patch.object(Pacer, "admit", admit_as_larger):
            await self._run_steps()

    async def _run_steps(self) -> None:
        rng, world = self.rng, self.world
        config, area = await world.config(), rng.choice(AREAS)
        operation = await choose_operation(world, config, rng, area)
        gids = [CONTROLLER, *dict.fromkeys(operation.gids)]
        steps = ["fault"] * rng.choices((1, 2, 3), (5, 4, 1))[0]
        steps += ["operation"] * rng.randint(1, MAX_OPERATIONS)
        rng.shuffle(steps)
        for step in steps:
            if step == "fault":
                self._record(self.faults.strike(gids))
                self.counts["faults"] += 1
                await asyncio.sleep(rng.choice((0.0, 0.3, 3.0)))
                continue
            if self._command is not None:
                # The command returns before its moves end. `faults/schedule.py` has concurrent requests.
                await self._command
                operation = await choose_operation(world, self._latest_map(config), rng, area)
                gids += [gid for gid in operation.gids if gid not in gids]
            self._command = asyncio.create_task(self.operate(operation))
            await self.pass_phases(rng.randrange(MAX_PHASES + 1))
        await self.abandon_transactions(rng.uniform(0.0, COMMIT_SECONDS))
        await self._command

    async def abandon_transactions(self, seconds: float) -> None:
        """Begin transactions, and let their clerk die after this time."""
        self._begin_transactions()
        await asyncio.sleep(seconds)
        await self.world.kill_clerk(self._transactor)

    def _latest_map(self, earlier: Config) -> Config:
        situation = Situation(self.world)
        return situation.config if CONTROLLER in situation.working else earlier

    def _begin_transactions(self) -> None:
        """Begin a transaction on each pair of keys that has none running."""
        for keys in TRANSACTION_KEYS:
            if keys not in self._transactions or self._transactions[keys].done():
                commit = self._transactor.atomic().append(keys[0], "x").append(keys[1], "x").commit()
                self._transactions[keys] = asyncio.create_task(probes.failure_of(commit))

    async def operate(self, operation: Operation) -> None:
        self._record(f"shardkv {' '.join(operation.arguments)}")
        result = await Console(self.world).type(*operation.arguments)
        assert result.exception is None or isinstance(result.exception, SystemExit), repr(result.exception)
        self._record(f"it exits with {result.exit_code}: {result.output.strip()}")
        self.counts[f"{operation.kind}: {'failed' if result.exit_code else 'accepted'}"] += 1

    async def pass_phases(self, count: int) -> None:
        """Wait until the operations have entered this many further phases, or have come to rest."""
        with suppress(TimeoutError):
            for _ in range(count):
                self._begin_transactions()
                await asyncio.wait_for(self._next_phase(), PHASE_SECONDS)

    async def _next_phase(self) -> None:
        phase = phase_of(self.world)
        while phase_of(self.world) == phase:
            applied = applied_entries(self.world)  # This is much cheaper to poll.
            while applied_entries(self.world) == applied:
                await asyncio.sleep(POLL_SECONDS)

    # ---- Checks

    async def check(self, idle_seconds: float = 0.0) -> None:
        """Check everything while the faults last, and again after their repair. Raises Unavailability."""
        await asyncio.sleep(GRACE_SECONDS)
        self.faults.fail_writes_to_full_disks()
        await self._idle(idle_seconds)
        self._demand(self._unfinished_work())
        callers = self._probes + probes.new_probes(self.world, self._any_replica())
        calls, failures = await probes.run_probes(self.world, callers, self.rng.choice(LEAD_SECONDS))
        self.counts["probes"] += calls
        self._demand(failures)
        self._demand(await self._locked_keys())
        if self.archiver is not None:
            self._demand(await self.archiver.check_and_stop())
        failed = await failing_calls.call_unavailable_shards(self.world, self._impatient_clerk)
        self.counts["calls that failed in time"] += failed
        self._demand(await reports.check_status(self.world))
        commands, failures = await reports.follow_advice(self.world)
        self.counts["advised commands"] += commands
        self._demand(failures)

        self._record("all faults are repaired")
        self.faults.repair()
        await self._demand_recovery()
        if self.world.invariants.is_map_empty:
            await self.operate(
                await choose_operation(self.world, await self.world.config(), self.rng, AREAS[0])
            )
            await self._demand_recovery(needs_a_group=True)
        clerk = probes.new_clerk(self.world)
        errors = await asyncio.gather(*(probes.failure_of(probes.get(clerk, area)) for area in AREAS))
        self._demand([error for error in errors if error] + await self._locked_keys())

    async def _demand_recovery(self, needs_a_group: bool = False) -> None:
        """Give the repaired cluster `GRACE_SECONDS` to end its work."""

        def unfinished() -> list[str]:
            is_waiting = needs_a_group and self.world.invariants.is_map_empty
            return ["no group has joined"] if is_waiting else self._unfinished_work()

        with suppress(TimeoutError):
            async with asyncio.timeout(GRACE_SECONDS):
                while Situation(self.world).lost_groups or unfinished():
                    await asyncio.sleep(0.5)
        self._demand(unfinished())

    async def _idle(self, seconds: float) -> None:
        """Let time pass with only a few reads. Writes would keep the timers of idle groups from firing."""
        readers = [probe for probe in self._probes if probe.call is probes.get]
        ends_at = loop.world_time() + seconds
        while loop.world_time() < ends_at:
            await asyncio.sleep(IDLE_READ_SECONDS)
            calls, failures = await probes.run_probes(self.world, readers, lead_seconds=0.0)
            self.counts["reads of an idle cluster"] += calls
            self._demand(failures)

    def _unfinished_work(self) -> list[str]:
        """Describe each move, split and merge that should have ended by now."""
        situation = Situation(self.world)
        model, found = situation.model, []
        for area in AREAS:
            place = situation.place_of(area)
            if place is None:
                if not situation.lost_groups:
                    found.append(f"no group has area {area.decode()}")
            elif place.frozen_for and model.must_unfreeze(place):
                found.append(f"area {area.decode()} stays frozen: {place}")
            elif CONTROLLER in situation.working and not situation.has_arrived(area):
                if self._must_arrive(situation, area):
                    found.append(f"area {area.decode()} has not passed the groups {situation.route_of(area)}")
        return found

    def _must_arrive(self, situation: Situation, area: bytes) -> bool:
        """The other areas of its shard count too, because a merge waits for both of its halves."""
        shard = situation.config.lookup(area)
        areas = [each for each in AREAS if shard.contains(each)]
        if any(situation.place_of(each) is None for each in areas):
            return False
        steps = [step for each in areas for step in product(situation.route_of(each), repeat=2)]
        return all(situation.model.must_move(source, target) for source, target in steps)

    async def _locked_keys(self) -> list[str]:
        """Read the keys of the dead clerk's transactions, wherever their groups can resolve those."""
        situation, caller = Situation(self.world), Caller(CLIENT)
        clerk = probes.new_clerk(self.world)

        async def read_both(first: bytes, second: bytes) -> None:
            values = await clerk.read_atomic([first, second])
            assert values[first] == values[second], "half of a transaction is applied"

        def must_be_readable(keys: tuple[bytes, bytes]) -> bool:
            places = list(map(situation.place_of, keys))
            is_readable = all(place and situation.model.can_read(caller, place) for place in places)
            return is_readable and situation.model.must_resolve({place.gid for place in places})

        pairs = list(filter(must_be_readable, TRANSACTION_KEYS))
        errors = await asyncio.gather(*(probes.failure_of(read_both(*keys)) for keys in pairs))
        return [f"{keys} stay locked: {error}" for keys, error in zip(pairs, errors, strict=True) if error]

    def _demand(self, failures: list[str]) -> None:
        self.world.check_failures()
        if self.world.deaths:  # The model would take this for a fault, and demand less.
            failures = ["a replica has stopped, because it has written to its FULL disk", *failures]
        if failures:
            heading = f"at {loop.world_time():.3f} s, after these steps:"
            lines = [*failures, heading, *self._steps, *self.world.leftovers()]
            raise Unavailability("\n".join(lines))


Disturbance = Callable[[LivenessRun], Awaitable[None]]


async def start_world(seed: int, has_nodes: bool, timers: Timers = DEFAULT_TIMERS) -> World:
    """A cluster with four shards, whose moves need several chunks."""
    settings = Settings(
        preflight=True,
        twins=True,
        migration=MigrationOptions(chunk_bytes=2 * FILLER_BYTES),
        session_ttl_ms=timers.session_ttl_ms,
        # With these bounds, even the short logs of a seed are flushed and compacted.
        aging=AgingOptions(timers.aging_seconds, replay_entries=5, kept_entries=10),
    )
    if has_nodes:
        world = NodeWorld(seed, settings, founders=5)
        for _ in range(5):
            world.add_node(slots=2)
        await world.init()
        await world.rest(0.5)
    else:
        world = World(seed, settings)
        await world.start_all()
        await world.join(1, 2, 3)
    await world.settle()
    await world.wait_for_levels()
    return world


def run_seed(
    seed: int,
    disturb: Disturbance = LivenessRun.disturb,
    has_nodes: bool | None = None,
    outlast: Timers | None = None,
) -> Counter[str]:
    """Returns the counts of what has happened. Raises Unavailability or LateCall. Every fourth seed has nodes.

    With `outlast`, the cluster has these timers, and the faults last longer than they do.
    """

    @checking_timeouts()
    async def main() -> Counter[str]:
        is_on_nodes = seed % 4 == 3 if has_nodes is None else has_nodes
        world = await start_world(seed, is_on_nodes, outlast or DEFAULT_TIMERS)
        run = LivenessRun(world, Random(seed))
        try:
            await run.prepare()
            await disturb(run)
            await run.check(outlast.run_seconds if outlast else 0.0)
        finally:
            world.check_failures()  # A failure inside a replica is the better explanation.
        await run.world.close()
        return run.counts + world.twins.counts

    # The clerk's limit for an outdated time is a share of the sessions' lifetime, and must shrink with it.
    scale = (outlast or DEFAULT_TIMERS).session_ttl_ms / DEFAULT_TIMERS.session_ttl_ms
    with (
        loop.logging_disabled(),
        mock.patch("shardkv.client.core.operations.MAX_LAG_SECONDS", scale * MAX_LAG_SECONDS),
    ):
        return loop.run(main(), seed=seed)


def main() -> None:
    parser = seed_parser(default_seeds=200)
    parser.add_argument("--only", type=int, nargs="+", help="run these seeds instead")
    parser.add_argument("--long", action="store_true", help="let the faults outlast every timer")
    options = parser.parse_args()
    replay = "--only {seed} --long" if options.long else "--only {seed}"
    run = partial(run_seed, outlast=DEFAULT_TIMERS if options.long else None)
    sys.exit(run_seeds(run, options.only or seed_range(options), replay=replay))


if __name__ == "__main__":
    main()
