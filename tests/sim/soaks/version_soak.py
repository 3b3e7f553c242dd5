"""Simulates versions and retained changes through upgrades and disasters.

`soak.py` runs the same workload (`workloads/versions.py`), but its other checks allow no loss of data. Here a
cluster begins with mixed feature levels, is raised to the newest, and retains its changes. Then a group is
recovered from a replica that lags, or an earlier backup is restored into a new cluster, or both. The faults and
the admin operations of `faults/schedule.py` happen between these steps.
"""

import asyncio
import contextlib
from collections import Counter
from dataclasses import replace
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from unittest import mock

from shardkv.shardctrler.client import AdminRefused
from shardkv.state import change_buffer, change_log_reader
from shardkv.wire.calls import Code, Unreachable
from shardkv.wire.kv.features import LEVEL, MIN_LEVEL
from shardkv_addons.backup.creation.create import Backup
from shardkv_addons.backup.restoring.restore import Restore
from tests.addons.backup.in_memory import InMemory
from tests.sim import loop
from tests.sim.faults.disasters import Operator, Survivor
from tests.sim.faults.schedule import Faults
from tests.sim.loop import world_time
from tests.sim.nodes.machine import older_release
from tests.sim.seeds import (
    run_command,
)
from tests.sim.soaks.soak import LIMIT_SECONDS, SETTLE_SECONDS, join_if_empty, settings_of
from tests.sim.workloads.timeouts import checking_timeouts
from tests.sim.workloads.versions import Versioning
from tests.sim.world import World

STEPS = 8  # The faults and admin operations between two steps of the scenario.
# Clocks differ by up to 4 s, and a disaster needs a clock that is past those of the previous one.
SECONDS_BETWEEN_DISASTERS = 6.0


class Scenario:
    def __init__(self, seed: int) -> None:
        self.seed, self.rng, self.work = seed, Random(seed), Versioning(seed)
        rng, drawn = self.rng, settings_of(self.rng)
        # `soak.py` covers the tiny Raft limits and the short sessions, which cost much CPU.
        self.settings = replace(
            type(drawn)(),
            twins=True,
            controllers=1,
            replicas=rng.choice([1, 3, 3]),
            shards=drawn.shards,
            compact_bytes=rng.choice([2000, 20_000]),
            migration=replace(
                drawn.migration,
                min_bytes_for_tables=rng.choice([0, 1 << 20]),
                table_pages=2,
            ),
            process_death=drawn.process_death,
            slow_parts=True,
        )
        self.network_faults = drawn.network_faults
        self.disasters = rng.choices([self.recover, self.restore], k=rng.choice([1, 1, 2]))
        # A quarter of the seeds has these two, because they make a seed much longer.
        self.without = {"leave", "little_space"} if seed % 4 else set()
        if len(self.disasters) > 1:
            self.without.add("clock_jump")  # Versions may fall after several disasters with wrong clocks.
        self.counts, self.store = self.work.counts, InMemory()

    @checking_timeouts()
    async def run(self) -> Counter[str]:
        try:
            return await self._run()
        except Exception:
            self.world.check_failures()  # A failure inside a replica is the better explanation.
            raise

    async def _run(self) -> Counter[str]:
        rng, work = self.rng, self.work
        world = self.world = World(self.seed, self.settings)
        await world.start_all()
        has_old_groups = self.seed % 3 != 0
        if has_old_groups:
            with older_release(MIN_LEVEL):
                await world.join(*rng.choice([[1], [1, 2]]))
                await world.settle()
                await world.wait_for_levels()
        await world.join(3 if has_old_groups else 1, 4)
        await world.settle()
        self.start_writers()
        if has_old_groups:
            await self.disturb()
            await self.back_up()
            await asyncio.gather(self.disturb(), self.raise_levels())
        await work.retain(world)
        for _ in range(2):
            work.start_consumer(world.clerk())
        if not has_old_groups or rng.random() < 0.5:
            await asyncio.sleep(1.0)
            await self.back_up()
        await self.disturb()
        for number, disaster in enumerate(self.disasters):
            await asyncio.sleep(SECONDS_BETWEEN_DISASTERS * bool(number))
            await work.catch_up()
            before, work.logs_lost_until = work.logs_lost_until, float("inf")
            await disaster()
            work.logs_lost_until = max(before, world_time())
            await self.disturb()
        await work.stop()
        await work.verify(self.world.clerk())
        await self.world.converge(SETTLE_SECONDS)
        self.world.compare_replicas()
        await self.world.close()
        return self.counts + self.world.twins.counts

    def start_writers(self) -> None:
        for timeout in (2.0, 20.0):
            clerk = self.world.clerk(timeout)
            self.work.start(clerk, self.world.host_of(clerk))

    async def disturb(self) -> None:
        """Inject faults and change the map for a while, and then let the cluster settle."""
        world, rng = self.world, self.rng
        faults = Faults(world, rng, self.without, change_rate=0.6)
        faults.on_logs_lost = self.work.lose_logs
        world.network.faults = self.network_faults
        for _ in range(STEPS):
            await asyncio.sleep(rng.uniform(0, 0.6))
            await faults.step()
            world.check_failures()
            self.work.check_failures()
        if rng.random() < 0.5:
            faults.crash_group(rng.choice(sorted({process.gid for process in world.processes.values()})))
            self.counts["restarts of a whole group"] += 1
        await faults.stop()
        await join_if_empty(world, 1)  # If all groups have left, the data waits at its last owners.
        await world.settle(SETTLE_SECONDS)
        self.counts += faults.counts

    async def raise_levels(self) -> None:
        """Raise the old groups one by one, at any step of a migration."""
        world = self.world
        async with asyncio.timeout(2 * SETTLE_SECONDS):
            for gid in (1, 2):
                await asyncio.sleep(self.rng.uniform(0, 1.5))
                while world.of(gid):
                    with contextlib.suppress(Unreachable):
                        address = (await world.leader(gid, SETTLE_SECONDS)).address
                        reply = await world._dialer.call(address, "kv.raise_level", b"%d" % LEVEL, 5.0)
                        if reply[0] == Code.OK:
                            self.counts["levels raised"] += 1
                            break
                    await asyncio.sleep(0.2)

    async def back_up(self) -> None:
        self.manifest = await Backup(self.world.controller, self.world._dialer, self.store, self.rng).create()

    async def recover(self) -> None:
        """Recover a group from a replica that has missed the newest writes, and perhaps a part of a move."""
        world, rng = self.world, self.rng
        await world.converge(SETTLE_SECONDS)
        config = await world.config()
        shard, target = config.lookup(rng.choice(self.work.keys)), rng.choice(sorted(config.groups))
        survivor = Survivor(world, rng.choice([shard.gid, target]))
        await asyncio.sleep(rng.uniform(1.0, 3.0))
        with contextlib.suppress(AdminRefused):  # The target may be the shard's owner.
            await world.move(shard.id, target)
            await asyncio.sleep(rng.uniform(0, 0.3))
            self.counts["recoveries that missed a move"] += 1
        self.counts["recoveries that lost entries"] += 1
        await survivor.recover(wall_ms=0)
        await Operator(world).repair()
        await world.settle(SETTLE_SECONDS)

    async def restore(self) -> None:
        """Restore the backup into a new cluster, which knows nothing of the versions issued since."""
        await self.work.stop()
        consumers = await self.work.stop_consumers()
        await self.world.close()
        self.counts += self.world.twins.counts
        world = self.world = World(self.rng.getrandbits(32), self.settings)
        await world.start_all()
        await world.join(1, 2)
        await world.settle()
        await world.wait_for_levels()
        with TemporaryDirectory() as path, contextlib.closing(Restore(self.store, Path(path))) as restore:
            ranges = await restore.rebuild(self.manifest, None)
            keys, _ = await restore.write(world.controller, world._dialer, ranges, self.manifest.id)
        self.counts.update({"restores": 1, "restored keys": keys})
        await self.work.retain(world)
        self.start_writers()
        for number in range(consumers):
            self.work.resume_consumer(number, world.clerk())


async def _inline(work, *arguments):
    return work(*arguments)


def run_seed(seed: int) -> Counter[str]:
    """Run one seed, and return the counts of what it did and checked. Raises AssertionError."""
    scenario, read_page = Scenario(seed), change_log_reader.ChangeLogReader.page_after

    def counted(*arguments):
        page = read_page(*arguments)
        scenario.counts["pages read from change logs"] += 1
        return page

    with (
        loop.logging_disabled(),
        mock.patch.object(asyncio, "to_thread", _inline),
        # With small buffers and pages, most resumed watches read several pages of the change log.
        mock.patch.object(change_buffer, "MAX_BUFFER_BYTES", scenario.rng.choice([1500, 1500, 1 << 20])),
        mock.patch.object(
            change_log_reader, "PAGE_BYTES", scenario.rng.choice([1, 300, change_log_reader.PAGE_BYTES])
        ),
        mock.patch.object(change_log_reader.ChangeLogReader, "page_after", counted),
    ):
        return loop.run(scenario.run(), limit=LIMIT_SECONDS, seed=seed)


if __name__ == "__main__":
    run_command(run_seed, default_seeds=300)
