"""The archiver of `backup_soak.py`: its process, the faults of its calls, and what `status` says about it."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random
from types import SimpleNamespace

from shardkv.shardctrler.client import ControllerClient, ControllerUnavailable
from shardkv.wire.calls import Unreachable
from shardkv.wire.status import ReplicaStatus
from shardkv.wire.util.tasks import cancel_and_wait
from shardkv_addons.backup.admin.archiving import ArchiveRunner
from shardkv_addons.backup.archiving.archiver import Archiver
from shardkv_addons.backup.source import CALL_TIMEOUT_SECONDS
from shardkv_ops.observe.collecting.backup_times import BackupTimes
from shardkv_ops.observe.symptoms.backup_problems import GRACE_SECONDS, LATE_PERIODS, backup_problems
from tests.addons.backup.in_memory import InMemory
from tests.sim.backups.writers import true_ms
from tests.sim.environment.network import SimDialer
from tests.sim.loop import world_time
from tests.sim.world import World

ROUND_SECONDS = 4.0
# `status` dates the archive by the last report, whose round may have waited for a call.
MAX_UNREPORTED_SECONDS = LATE_PERIODS["archive"] * ROUND_SECONDS + GRACE_SECONDS + CALL_TIMEOUT_SECONDS


@dataclass
class Observation:
    """What an operator could see at one time."""

    time_ms: int
    store: InMemory
    reported_ms: int  # The latest time that can be restored, according to the controllers.
    has_problem: bool  # Whether `status` reports a problem with the archive.


class Reports(BackupTimes):
    """The controllers' record of the archiver's reports, without its file."""

    def __init__(self) -> None:
        super().__init__(Path("/nonexistent"), lambda: true_ms() / 1000, world_time)

    def _store(self, data: bytes) -> None:
        pass


class ArchiverDialer(SimDialer):
    """Fails all calls to some groups, and records the reports that reach a controller."""

    def __init__(self, world: World) -> None:
        super().__init__(world.network, "archiver:1")
        self.world = world
        self.failing_gids: list[int] = []
        self.called_gids: set[int] = set()
        self.reports = Reports()

    async def call(self, address: str, method: str, payload: bytes, timeout: float) -> bytes:
        gid = self.world.processes[address].gid
        self.called_gids.add(gid)
        if gid in self.failing_gids:
            await asyncio.sleep(min(timeout, 0.5))
            raise Unreachable(f"{address}: no route", was_sent=False)
        reply = await super().call(address, method, payload, timeout)
        if method == "ctl.backed_up":
            await self.reports.record(payload)
        return reply


class SlowMigrations:
    """Stalls the copying of shards on demand, which makes their migrations as long as those of large ones."""

    def __init__(self, world: World) -> None:
        self.are_stalled = False
        self._call = world.network.call
        world.network.call = self._call_unless_stalled

    async def _call_unless_stalled(self, source: str, target: str, method: str, *arguments: object) -> bytes:
        while method == "shard.pull" and self.are_stalled:
            await asyncio.sleep(0.5)
        return await self._call(source, target, method, *arguments)


class SimArchiver:
    """Runs `shardkv backup archive`, and kills and restarts it at any point of its work."""

    def __init__(
        self,
        world: World,
        store: InMemory,
        rng: Random,
        note: Callable[[str], None],
        kind: type[Archiver] = Archiver,
    ) -> None:
        self._kind = kind
        self._world, self._store, self._rng, self._note = world, store, rng, note
        self._dialer = ArchiverDialer(world)
        self._process: asyncio.Task[None] | None = None
        self._may_run = asyncio.Event()
        self._may_run.set()

    async def keep_running(self) -> None:
        while True:
            await self._may_run.wait()
            self._note("start of the archiver")
            process = self._process = asyncio.create_task(self._run())
            try:
                await asyncio.wait([process], timeout=ROUND_SECONDS * self._rng.uniform(3, 30))
                if process.done() and not process.cancelled():
                    process.result()
            finally:
                await cancel_and_wait(process)

    async def _run(self) -> None:
        controller = ControllerClient(self._world.controllers, self._dialer, Random(self._rng.random()))
        session = SimpleNamespace(controller=controller, dialer=self._dialer)
        runner = ArchiveRunner(session, self._store, ROUND_SECONDS, lambda: None, _ignore, _ignore)
        runner.archiver = self._kind(controller, self._dialer, self._store, true_ms)
        with suppress(ControllerUnavailable):
            await runner.run_until_failure()

    @asynccontextmanager
    async def stopped(self) -> AsyncIterator[None]:
        self._may_run.clear()
        await cancel_and_wait(self._process)
        yield
        self._may_run.set()

    @contextmanager
    def cut_off_from(self, gid: int) -> Iterator[None]:
        """Fail the archiver's calls to a group, or to the controllers, which everybody else still reaches."""
        self._dialer.failing_gids.append(gid)
        yield
        self._dialer.failing_gids.remove(gid)

    def observe(self) -> Observation:
        copy = InMemory()
        copy.objects = dict(self._store.objects)
        reports = self._dialer.reports
        problems = backup_problems({"controller": ReplicaStatus(backups=reports.status())})
        return Observation(true_ms(), copy, reports.until_ms["archive"], bool(problems))


def _ignore(output: object) -> None:
    pass
