"""Simulates backups and the archiver under faults, and checks restores.

Each machine runs one replica of every group. Shards move, split and merge, and groups join and leave,
also during backups. Each seed adds one of the sets of faults in `PROFILES`. Afterwards every backup is
restored, as are random times. `backups/writers.py` compares them with the writes. The latest time is also
written to a new cluster.

At some points of the run, the store and the status are recorded. Every time that `backup list` or `status`
offers there must be restored exactly, and `status` must report an archive that has stopped advancing. A restore
may reject only a time that `backup list` does not offer, because it is in a listed gap or after the window.

Finally, `backups/archive_ends.py` ends the archive of a second cluster in the middle of transactions.
"""

import asyncio
import gc
import tempfile
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from pathlib import Path
from random import Random
from unittest import mock

from shardkv.raft.errors import RaftError
from shardkv.raft.quiet_groups.log_aging import AgingOptions
from shardkv.server.cluster_time import service as cluster_time
from shardkv.shardctrler.client import AdminRefused, ControllerUnavailable
from shardkv.wire.kv.features import LEVEL, MIN_LEVEL, Feature
from shardkv.wire.util.tasks import cancel_and_wait
from shardkv_addons.backup.archiving.archiver import Archiver
from shardkv_addons.backup.creation.create import Backup
from shardkv_addons.backup.history.entry_times import TOLERANCE_MS
from shardkv_addons.backup.history.recovery_window import RecoveryWindows
from shardkv_addons.backup.manifest import BackupError, Manifest
from shardkv_addons.backup.restoring.restore import Restore
from shardkv_addons.backup.restoring.restore_point import LATEST, TargetTime, choose_restore_point
from shardkv_addons.backup.retention import catalog
from tests.addons.backup.busy_cluster import simulated_backups
from tests.addons.backup.in_memory import InMemory
from tests.server.feature_levels import supporting
from tests.sim import loop
from tests.sim.backups.archive_ends import ArchiveEnds, restore_pairs
from tests.sim.backups.archiver import (
    MAX_UNREPORTED_SECONDS,
    ROUND_SECONDS,
    Observation,
    SimArchiver,
    SlowMigrations,
)
from tests.sim.backups.clock_readings import ArchiverWithReadings
from tests.sim.backups.writers import Model, Write, seconds, true_ms
from tests.sim.processes import CONTROLLER, Process, Settings
from tests.sim.seeds import (
    run_command,
)
from tests.sim.workloads.timeouts import checking_timeouts
from tests.sim.world import World

PROFILES = (
    ("transfer", "backup"),
    ("reboot", "reboot", "transfer", "group outage", "cluster outage", "backup"),
    ("quiet period", "quiet period", "reboot", "transfer", "backup"),
    ("clock step", "clock step", "clock step", "reboot", "transfer", "quiet period", "backup"),
    ("long drain", "long drain", "failed calls", "archiver outage", "brief group", "pruning"),
    ("long drain", "idle group", "idle group", "failed calls", "brief group", "pruning", "group outage"),
)
STEPS = 5
DRAIN_STEPS = 3  # Each of these steps combines several faults.
GIDS = (1, 2, 3)
CLOCK_ERRORS_SECONDS = (0, 0, -5, 5, -30, 30, -3600, 3600)
# These logs age faster than the archiver reads them, which must not cause a gap.
FAST_AGING = AgingOptions(interval_seconds=2.0, replay_entries=5, kept_entries=3)


def has_fast_aging(seed: int) -> bool:
    return seed % 5 == 0


def level_of(seed: int) -> int:
    """A third of the seeds have no cluster time, like the archives of 0.17, so a restore must estimate it."""
    return Feature.CLUSTER_TIME.level - 1 if seed // len(PROFILES) % 3 == 1 else LEVEL


class SlowStore(InMemory):
    """Uploads take time, so that the cluster changes during a backup."""

    async def put(self, name: str, data: bytes) -> None:
        await asyncio.sleep(0.05)
        await super().put(name, data)


def machine_of(address: str) -> str:
    """The replicas of one machine have one host name in a real cluster, so that its clock votes only once."""
    return address.partition("-")[2]


class Machines(World):
    """A world in which the replicas with the same number share a machine, and thus a wall clock."""

    def __init__(self, seed: int, skews_ms: dict[int, int], compact_bytes: int) -> None:
        self.skews_ms = skews_ms
        settings = Settings(
            controllers=1,
            replicas=len(skews_ms),
            shards=3,
            compact_bytes=compact_bytes,
            preflight=True,
            twins=True,
        )
        if has_fast_aging(seed):
            settings.aging = FAST_AGING
        super().__init__(seed, settings)

    def _add(self, gid: int, replica: int, peers: dict[int, str]) -> Process:
        process = super()._add(gid, replica, peers)
        process.skew_ms = self.skews_ms[replica]
        return process

    def on(self, machine: int) -> list[Process]:
        return [process for process in self.processes.values() if process.replica == machine]

    def set_clock(self, machine: int, skew_ms: int) -> None:
        self.skews_ms[machine] = skew_ms
        for process in self.on(machine):
            process.skew_ms = skew_ms

    def transfer_leaders(self, machine: int) -> None:
        for process in self.processes.values():
            if process.gid and process.server is not None and process.raft.is_leader:
                with suppress(RaftError):
                    process.raft.node.transfer_leadership(machine)

    async def take_down(self, processes: list[Process], duration: float) -> None:
        for process in processes:
            self.kill(process)
        await asyncio.sleep(duration)
        for process in processes:
            await self.start(process)


class Scenario:
    def __init__(self, seed: int) -> None:
        rng = self.rng = Random(seed)
        self.faults = PROFILES[seed % len(PROFILES)]
        # One machine costs a third of the CPU, but cannot outvote a wrong clock.
        self.has_drains = "long drain" in self.faults
        is_replicated = "clock step" in self.faults or rng.random() < (0.1 if self.has_drains else 0.35)
        self.machines = [1, 2, 3] if is_replicated else [1]
        self.max_skew_ms = rng.choice([5, 50, 400])  # A correct clock is wrong by at most this much.
        # A restore may be off by this much. A stepped clock counts as correct if it is near one that is.
        self.slack_ms = self.max_skew_ms + (TOLERANCE_MS if "clock step" in self.faults else self.max_skew_ms)
        skews_ms = {machine: rng.randint(-self.max_skew_ms, self.max_skew_ms) for machine in self.machines}
        has_short_logs = self.has_short_logs = self.has_drains and rng.random() < 0.3
        self.world = Machines(seed, skews_ms, compact_bytes=2000 if has_short_logs else Settings.compact_bytes)
        self.may_refuse_steps = "clock step" in self.faults and level_of(seed) < Feature.CLUSTER_TIME.level
        self.may_have_gaps = has_short_logs  # If so, a restore may reject a time that is not offered.
        # Only this machine's clock is stepped, because nothing can correct the clocks of a majority.
        self.unreliable_machine = rng.choice(self.machines)
        self.model = Model(self.world, rng)
        self.store = SlowStore()
        kind = Archiver if level_of(seed) == LEVEL else ArchiverWithReadings
        self.archiver = SimArchiver(self.world, self.store, rng, self.note, kind)
        self.migrations = SlowMigrations(self.world)
        self.observations: list[Observation] = []
        self.are_groups_fixed = False  # If so, only the current fault lets groups join or leave.
        self.backups: list[Manifest] = []
        self.is_active = asyncio.Event()  # In a quiet period, nobody writes or changes the map.
        self.map_changes_ms: list[int] = []
        self.first_writes: list[Write] = []  # A write follows each fault.
        self.story: list[str] = []
        self.counts = Counter[str]()

    def note(self, event: str, detail: object = "") -> None:
        self.counts[event] += 1
        self.story.append(f"{seconds(true_ms())}: {event} {detail}")

    @checking_timeouts()
    async def run(self) -> Counter[str]:
        try:
            end_ms = await self.simulate()
            await self.check_restores(end_ms)
            await self.check_restore_into_cluster()
        except Exception as error:
            self.world.check_failures()  # A failure inside a replica is the better explanation.
            cause = error.exceptions[0] if isinstance(error, ExceptionGroup) else error
            cause.add_note("\n".join(self.story))
            raise cause from cause.__cause__
        return self.counts + self.world.twins.counts

    # ---- The cluster's life

    async def simulate(self) -> int:
        """Returns a time that the archive must have reached."""
        world, rng = self.world, self.rng
        await world.start_all()
        await world.join(1, 2)
        await world.settle()
        await world.wait_for_levels()
        self.is_active.set()
        clerk = world.clerk()
        mean_pause = rng.choice([2.0, 4.0, 8.0])
        mean_map_pause = rng.choice([3.0, 6.0]) * (3 if self.has_drains else 1)
        async with asyncio.TaskGroup() as tasks:
            endless = [tasks.create_task(self.model.keep_writing(mean_pause, self.is_active)) for _ in range(2)]
            endless.append(tasks.create_task(self.archiver.keep_running()))
            endless.append(tasks.create_task(self.keep_changing_map(mean_map_pause)))
            await self.back_up()
            for _ in range(DRAIN_STEPS if self.has_drains else STEPS):
                await asyncio.sleep(rng.uniform(1, 6))
                await self.inject(rng.choice(self.faults))
                self.first_writes.append(await self.model.write(clerk))
                if rng.random() < 0.3:
                    self.observe()
                world.check_failures()
            await asyncio.sleep(ROUND_SECONDS)
            end_ms = true_ms()
            self.is_active.clear()
            await self.wait_for_archive(end_ms)
            await cancel_and_wait(*endless)
        running = [process for process in world.processes.values() if process.server is not None]
        self.counts["compacted log"] = sum(process.raft.core.log.base_index > 0 for process in running)
        await world.close()
        return end_ms

    async def wait_for_archive(self, end_ms: int) -> None:
        """Without faults, the archive passes this time. After a gap, that takes a report and a new backup.

        The changes of the map during that backup can cause another gap, if a drained group returns.
        """
        await asyncio.sleep(2 * ROUND_SECONDS)
        is_first_gap = True
        while not await self.archive_passes(end_ms):
            self.observe()
            assert self.may_have_gaps, "the archive has stopped advancing without a cause"
            is_explained = is_first_gap or await self.has_returned_with_gap(self.backups[-1])
            assert is_explained, "the archive has stopped advancing, despite a backup"
            self.note("backup after a gap")
            await self.back_up()
            end_ms, is_first_gap = true_ms(), False
        self.observe()

    async def has_returned_with_gap(self, backup: Manifest) -> bool:
        """Whether `backup list` names a gap of a group that has joined after this backup."""
        groups = (await self.world.config()).groups
        gaps = await RecoveryWindows(self.store).final_gaps(backup)
        return any(gap.gid in groups and groups[gap.gid].joined > backup.config_num for gap in gaps)

    async def archive_passes(self, time_ms: int) -> bool:
        while true_ms() < time_ms + 1000 * (MAX_UNREPORTED_SECONDS + ROUND_SECONDS):
            _, end_ms = await RecoveryWindows(self.store).furthest(self.backups)
            if end_ms > time_ms + self.slack_ms:
                return True
            await asyncio.sleep(ROUND_SECONDS)
        return False

    async def inject(self, fault: str) -> None:
        world, rng = self.world, self.rng
        machine = rng.choice(self.machines)
        self.note(fault, f"(machine {machine})")
        match fault:
            case "backup":
                await self.back_up()
            case "transfer":
                world.transfer_leaders(machine)
            case "reboot":
                await world.take_down(world.on(machine), rng.uniform(1, 10))
            case "group outage":
                await world.take_down(world.of(rng.choice(GIDS)), rng.uniform(3, 15))
            case "cluster outage":
                await world.take_down(list(world.processes.values()), rng.choice([8, 20, 45]))
            case "quiet period":
                # A replica that restarts now does not know how long the period was, and then leads.
                self.is_active.clear()
                await asyncio.sleep(rng.choice([8, 15, 40]))
                await world.take_down(world.on(machine), 0.5)
                await asyncio.sleep(2)
                world.transfer_leaders(machine)
                self.is_active.set()
            case "clock step":
                world.set_clock(self.unreliable_machine, 1000 * rng.choice(CLOCK_ERRORS_SECONDS))
                self.story.append(f"    the clocks are now wrong by {world.skews_ms} ms")
                if rng.random() < 0.5:
                    world.transfer_leaders(self.unreliable_machine)
            case "failed calls":
                await self.fail_calls(rng.choice([CONTROLLER, *GIDS]))
            case "archiver outage":
                async with self.archiver.stopped():
                    await self.pass_time()
            case "pruning":
                await self.prune()
            case "long drain":
                await self.drain_slowly()
            case "idle group":
                await self.prune_idle_group()
            case "brief group":
                await self.add_brief_group()

    async def pass_time(self) -> None:
        """Let a fault last, sometimes until `status` must report it, and observe its end."""
        await asyncio.sleep(self.rng.choice([3, 10, 10, 15, MAX_UNREPORTED_SECONDS + 10]))
        self.observe()

    async def fail_calls(self, gid: int) -> None:
        self.story.append(f"    the archiver's calls to group {gid} fail")
        with self.archiver.cut_off_from(gid):
            await self.pass_time()

    async def prune(self) -> None:
        """Make a backup, and keep one or two."""
        await self.back_up()
        keep = self.rng.choice([1, 1, 2])
        while len(self.backups) > keep:
            await catalog.delete(self.store, self.backups.pop(0).id)
            self.note("deletion of a backup")
            self.may_have_gaps = True  # A backup lacks a drained group, and needs its whole log if it returns.

    @asynccontextmanager
    async def departing(self, is_slow: bool = False) -> AsyncIterator[int]:
        """Yield a group that has shards, and has just left. It stays out of the map until the block ends."""
        self.are_groups_fixed = True
        config = await self.world.config()
        gid = self.rng.choice(list(config.shards())).gid
        if len(config.groups) == 1:
            await self.world.join(self.rng.choice([other for other in GIDS if other != gid]))
        self.migrations.are_stalled = is_slow
        await self.world.leave(gid)
        self.note("leave", f"(group {gid})")
        yield gid
        self.are_groups_fixed = False

    async def drain_slowly(self) -> None:
        """A group serves its shards long after it has left, while something else goes wrong."""
        world, rng = self.world, self.rng
        async with self.departing(is_slow=True) as gid:
            await asyncio.sleep(rng.uniform(0, 2 * ROUND_SECONDS))
            fault = rng.choice(["own calls", "own calls", "archiver outage", "pruning", "group outage"])
            await (self.fail_calls(gid) if fault == "own calls" else self.inject(fault))
            await asyncio.sleep(ROUND_SECONDS)
            self.observe()
            self.counts["fault during a drain"] += not world.owes_nothing(gid)
            self.migrations.are_stalled = False
            await self.remove_sometimes(gid)

    async def prune_idle_group(self) -> None:
        """A drained group keeps running while the backups that have it are deleted."""
        await self.prune()
        async with self.departing():
            await self.world.settle()
            await self.prune()
            await asyncio.sleep(2 * ROUND_SECONDS)
            _, end_ms = await RecoveryWindows(self.store).furthest(self.backups)
            is_advancing = end_ms > self.backups[-1].time_ms or await self.archive_passes(true_ms())
            assert is_advancing or self.has_short_logs, "the archive has stopped advancing at a drained group"
            self.observe()

    async def add_brief_group(self) -> None:
        """A group joins and leaves while the archiver is down, or cannot reach it or the controllers."""
        world, rng = self.world, self.rng
        gid = 10 + self.counts["brief group"]
        await world.start_group(gid)
        async with AsyncExitStack() as fault:
            if rng.random() < 0.5:
                await fault.enter_async_context(self.archiver.stopped())
            else:
                fault.enter_context(self.archiver.cut_off_from(rng.choice([gid, CONTROLLER])))
            await world.join(gid)
            with suppress(AdminRefused):
                await world.move(rng.choice(sorted((await world.config()).by_id)), gid)
            await asyncio.sleep(ROUND_SECONDS)
            self.first_writes.append(await self.model.write(world.clerk()))
            await self.pass_time()
            with suppress(AdminRefused):
                await world.leave(gid)
            await self.remove_sometimes(gid)
        await asyncio.sleep(rng.uniform(0, 2 * ROUND_SECONDS))
        self.observe()

    async def remove_sometimes(self, gid: int) -> None:
        """Delete a drained group without waiting for the archiver. A new group may then get its number."""
        world = self.world
        if self.rng.random() < 0.5:
            return
        await world.settle()  # To delete a group that still has shards would lose their keys.
        if world.owes_nothing(gid):
            self.note("removal of a group", gid)
            self.may_have_gaps = True
            world.wipe_group(gid)
            if gid in GIDS:
                await world.start_all()

    async def keep_changing_map(self, mean_pause: float) -> None:
        while True:
            await asyncio.sleep(self.rng.expovariate(1 / mean_pause))
            await self.is_active.wait()
            await self.change_map()

    async def change_map(self) -> None:
        world, rng = self.world, self.rng
        with suppress(AdminRefused, ControllerUnavailable):
            config = await world.config()
            key = bytes([rng.randrange(1, 255)])
            shard, gid = config.lookup(key), rng.choice(GIDS)
            change = rng.choice(["move", "move", "move", "split", "merge", "leave"])
            force = rng.random() < 0.5
            if self.are_groups_fixed and (gid not in config.groups or change == "leave"):
                return  # That could end the drain which the current fault is about.
            if gid not in config.groups:
                change = "join"
                await world.join(gid)
            elif change == "leave" and len(config.groups) > 1:  # A backup needs a group.
                await world.leave(gid, force=force)
            elif change == "merge":
                await world.merge(shard.id, force=force)
            elif change == "move" and gid != shard.gid:
                await world.move(shard.id, gid)
            else:
                change = "split"
                await world.split(shard.id, key, force=force)
            self.note(change, f"(shard {shard.id}, group {gid})")
            self.map_changes_ms.append(true_ms())

    async def back_up(self) -> None:
        """Make a backup, during a burst of writes and map changes. It must succeed."""
        world, rng = self.world, self.rng

        async def write() -> None:
            clerk = world.clerk()
            for _ in range(6):
                await asyncio.sleep(rng.uniform(0, 0.1))
                await self.model.write(clerk)
            await clerk.close()

        async def change_map() -> None:
            for _ in range(3):
                await asyncio.sleep(rng.uniform(0, 0.2))
                await self.change_map()

        async def create() -> None:
            await asyncio.sleep(rng.uniform(0, 0.2))
            began_ms = true_ms()
            manifest = await Backup(world.controller, world._dialer, self.store, Random(rng.random())).create()
            is_in_time = began_ms - self.max_skew_ms <= manifest.time_ms <= true_ms() + self.max_skew_ms
            assert is_in_time, f"the backup that began at {seconds(began_ms)} shows {seconds(manifest.time_ms)}"
            self.story.append(f"    the backup shows {seconds(manifest.time_ms)}")
            self.backups.append(manifest)

        await asyncio.gather(write(), change_map(), create())

    def observe(self) -> None:
        self.observations.append(self.archiver.observe())

    # ---- Restores

    async def check_restores(self, end_ms: int) -> None:
        for manifest in self.backups:
            await self.check_restore("restore of a backup", self.store, manifest.id, None)
        for observation in self.observations:
            await self.check_offers(observation)
        gaps = await RecoveryWindows(self.store).gaps(self.backups[0])
        self.counts["listed gap"] += len(gaps)
        edges = [edge_ms for gap in gaps for edge_ms in (gap.after_ms, gap.before_ms)]
        for at_ms in [*self.times_to_restore(end_ms), *edges]:
            base = self.rng.choice(["", self.backups[0].id])
            may_fail = self.may_have_gaps and not await self.is_offered(base, at_ms)
            used_ms = await self.check_restore("restore of a given time", self.store, base, at_ms, may_fail)
            # The logs continue beyond this time, so only a gap is a reason to go back.
            assert used_ms == at_ms or self.may_have_gaps, f"restore of {seconds(at_ms)}: it has gone back"

    async def check_restore_into_cluster(self) -> None:
        """Write the latest state to a new cluster, in runs of which the first ones are killed."""
        rng = self.rng
        world = World(rng.getrandbits(32), Settings(controllers=1, replicas=1, shards=3, twins=True))
        await world.start_all()
        await world.join(1, 2)
        await world.settle()
        point = await choose_restore_point(self.store, "", LATEST)
        used_ms, _ = await restore_pairs(self.store, point)
        with tempfile.TemporaryDirectory() as path, closing(Restore(self.store, Path(path))) as restore:
            ranges = await restore.rebuild(point.manifest, used_ms)

            async def write(finish: Callable[[], Awaitable[None]] | None = None) -> None:
                await restore.write(world.controller, world._dialer, ranges, point.manifest.id, finish)

            for _ in range(rng.randrange(3)):
                killed = asyncio.create_task(write(finish=asyncio.Event().wait))  # It never admits clients.
                await asyncio.sleep(rng.uniform(0, rng.choice([0.05, 1.0])))
                await cancel_and_wait(killed)
                await world.restart(rng.choice(world.of(rng.choice([1, 2]))))
                self.counts["killed restore"] += 1
            await write()
            assert [pair async for pair in world.clerk().scan()] == list(restore.pairs(ranges))
        world.check_failures()
        await world.close()
        self.counts["restore into a cluster"] += 1

    async def is_offered(self, backup_id: str, at_ms: int) -> bool:
        """Whether `backup list` offers this time for the backup that a restore chooses."""
        manifest = (await choose_restore_point(self.store, backup_id, at_ms)).manifest
        windows = RecoveryWindows(self.store)
        is_in_gap = any(gap.after_ms < at_ms < gap.before_ms for gap in await windows.gaps(manifest))
        return not is_in_gap and at_ms <= (await windows.end_ms(manifest) or manifest.time_ms)

    async def check_offers(self, seen: Observation) -> None:
        """Restore the times that `backup list` and `status` have offered, and check the report of a stall."""
        backups, windows = await catalog.list_backups(seen.store), RecoveryWindows(seen.store)
        ends = {manifest.id: await windows.end_ms(manifest) or manifest.time_ms for manifest in backups}
        await self.check_nothing_taken_back(ends)
        latest, latest_ms = await windows.furthest(backups)
        await self.check_restore("restore of the latest time", seen.store, "", LATEST)
        for manifest in backups:
            if manifest.time_ms < ends[manifest.id] and manifest is not latest:
                await self.check_restore("restore of a listed time", seen.store, manifest.id, ends[manifest.id])
        if backups[0].time_ms < seen.reported_ms != latest_ms:
            await self.check_restore("restore of the time in `status`", seen.store, "", seen.reported_ms)
        if seen.time_ms - latest_ms > 1000 * MAX_UNREPORTED_SECONDS + self.slack_ms:
            stall = f"the archive has stopped advancing at {seconds(latest_ms)}"
            assert seen.has_problem, f"{stall}, but `status` reports nothing at {seconds(seen.time_ms)}"
            self.counts["report of a stalled archive"] += 1

    async def check_nothing_taken_back(self, earlier_ends_ms: dict[str, int]) -> None:
        """The window of each remaining backup must still reach as far as it once did."""
        windows = RecoveryWindows(self.store)
        for manifest in self.backups:
            end_ms = await windows.end_ms(manifest) or manifest.time_ms
            earlier_ms = earlier_ends_ms.get(manifest.id, 0)
            assert end_ms >= earlier_ms, f"a window went back from {seconds(earlier_ms)} to {seconds(end_ms)}"

    def times_to_restore(self, end_ms: int) -> list[int]:
        """Choose times within migrations and transactions, and next to the writes that are hard to date."""
        rng = self.rng
        skew_ms = min(self.world.skews_ms.values(), key=abs)
        in_migrations = [changed_ms + skew_ms + rng.randrange(60) for changed_ms in self.map_changes_ms]
        in_transactions = [
            write.acknowledged_ms + skew_ms + rng.randint(-4, 2) for write in self.model.writes if write.counter
        ]
        near_faults = [write.began_ms - self.slack_ms - 1 for write in self.first_writes]
        near_faults += [write.acknowledged_ms + self.slack_ms + 1 for write in self.first_writes]
        chosen = []
        for times, count in ((in_migrations, 2), (in_transactions, 2), (near_faults, 4)):
            archived = [at_ms for at_ms in times if self.backups[0].time_ms < at_ms < end_ms]
            chosen += rng.sample(archived, min(count, len(archived)))
        return chosen

    async def check_restore(
        self, kind: str, store: InMemory, backup_id: str, at: TargetTime, may_fail: bool = False
    ) -> int:
        """Returns the time that the restore has used, or rejected."""
        point = await choose_restore_point(store, backup_id, at)
        try:
            used_ms, pairs = await restore_pairs(store, point)
            assert point.time_ms - used_ms <= self.slack_ms, f"it has gone back to {seconds(used_ms)}"
            self.model.check(pairs, used_ms, self.slack_ms)
        except (AssertionError, BackupError) as error:
            if may_fail and isinstance(error, BackupError):
                self.counts["rejection of a time in a gap"] += 1
                return point.time_ms
            if self.may_refuse_steps and isinstance(error, BackupError) and "was set at about" in str(error):
                self.counts["rejection of a time near a step of a clock"] += 1
                return point.time_ms
            subject = f"{kind} ({seconds(point.time_ms)}, backup of {seconds(point.manifest.time_ms)})"
            raise AssertionError(f"{subject}: {error}") from error
        self.counts[kind] += 1
        return used_ms


def run_seed(seed: int) -> Counter[str]:
    """Run one seed, and return the counts of what it did and checked. Raises AssertionError."""

    async def run() -> Counter[str]:
        with mock.patch.object(cluster_time, "machine_of", machine_of):
            counts = await Scenario(seed).run()
        return counts + await ArchiveEnds(seed).run()

    # Below the minimum level, the groups stand for an older release, whose shards could still move.
    moves_allowed = mock.patch("shardkv.server.migration.source.MIN_LEVEL", min(level_of(seed), MIN_LEVEL))
    with loop.logging_disabled(), simulated_backups(), supporting(level_of(seed)), moves_allowed:
        return loop.run(run(), seed=seed)


if __name__ == "__main__":
    gc.freeze()
    gc.set_threshold(50_000)  # Frequent collections would only cost CPU.
    run_command(run_seed, default_seeds=200)
