"""An archiver that runs while the faults last, and whose archive must advance."""

import asyncio
from random import Random
from types import SimpleNamespace

from shardkv.shardctrler.client import ControllerClient
from shardkv.wire.util.tasks import cancel_and_wait
from shardkv_addons.backup.admin.archiving import ArchiveRunner
from shardkv_addons.backup.archiving.archiver import Archiver
from tests.addons.backup.busy_cluster import simulated_backups
from tests.addons.backup.in_memory import InMemory
from tests.sim.backups.writers import true_ms
from tests.sim.world import World

ROUND_SECONDS = 10.0  # The default of `--interval`.


class RunningArchiver:
    def __init__(self, world: World) -> None:
        dialer, store = world._dialer, InMemory()
        controller = ControllerClient(world.controllers, dialer, Random(1))
        session = SimpleNamespace(controller=controller, dialer=dialer)
        self._runner = ArchiveRunner(session, store, ROUND_SECONDS, lambda: None, _ignore, _ignore)
        self._runner.archiver = Archiver(controller, dialer, store, true_ms)
        self._task = asyncio.create_task(self._run())

    async def _run(self) -> None:
        with simulated_backups():
            await self._runner.run_until_failure()

    async def check_and_stop(self) -> list[str]:
        """Describe the failure if the archive does not reach the present within the next two rounds."""
        now_ms = true_ms()
        await asyncio.wait([self._task], timeout=2 * ROUND_SECONDS)
        if self._task.done():
            return [f"the archiver has failed: {self._task.exception()!r}"]
        await cancel_and_wait(self._task)
        return [] if self._runner.archiver.covered_ms >= now_ms else ["the archive does not advance"]


def _ignore(output: object) -> None:
    pass
