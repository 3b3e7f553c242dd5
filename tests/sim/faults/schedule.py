"""Fault injection for a simulated cluster, drawn step by step from one seed.

This is swarm testing: each seed enables a subset of the kinds of fault, each with its own weight, so that rare
combinations are common in some seed. Most faults last a while and overlap with the next ones. Admins change the
shard map throughout.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Coroutine
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any

from shardkv.client import AsyncShardClerk, ShardKVError
from shardkv.raft.errors import RaftError, StorageError
from shardkv.raft.machine import STATE_FILE
from shardkv.raft.monitoring.status import pace_status
from shardkv.raft.protocol.space import Space
from shardkv.raft.protocol.state import Leader
from shardkv.shardctrler.client import AdminRefused, BadQuery, ControllerUnavailable
from shardkv.wire.util.tasks import cancel
from shardkv_ops.process.file_names import IDENTITY
from tests.sim.checks.durability import DurabilityChecker, read_state
from tests.sim.environment.disk import last_batch
from tests.sim.environment.network import NetworkFaults
from tests.sim.faults import log_damage, slow_parts
from tests.sim.processes import Process
from tests.sim.world import World

DAY_MS = 24 * 3600 * 1000
YEAR_MS = 365 * DAY_MS
ADMINS = 3  # This many admins work concurrently.
ADMIN_SECONDS = 10.0
ADMIN_OPERATIONS = ("join", "leave", "move", "move", "split", "merge")
# A replacement replica must have taken over within this time, most of which is after the faults end.
REPLACE_SECONDS = 90.0
LARGE_VALUE_BYTES = 40_000


class Faults:
    def __init__(
        self, world: World, rng: Random, without: Collection[str] = (), change_rate: float = 0.0
    ) -> None:
        """`without` names faults and admin operations to omit. `change_rate` is the share of the latter."""
        self.world, self.rng, self._without = world, rng, without
        # This callback runs before a step after which a group's change log may be incomplete or gone.
        self.on_logs_lost: Callable[[], None] = lambda: None
        self.counts: Counter[str] = Counter()
        self._undo: dict[asyncio.TimerHandle, Callable[[], object]] = {}
        self._copies: list[asyncio.TimerHandle] = []  # Each of these puts back an older copy of a disk.
        self._admins: dict[asyncio.Task[None], None] = {}
        self._replacing: set[int] = set()  # These groups are having a replica replaced.
        self._corrupted: dict[int, Process] = {}  # At most one replica of each group has a corrupt state.
        self._slowed: set[int] = set()  # These groups have a slow part.
        self._writer: AsyncShardClerk | None = None  # This clerk writes the large values.
        kinds = {
            self._crash: 4.0,
            self._crash_everything: 0.5,
            self._crash_group: 1.0,
            self._crash_points: 2.0,
            self._cut: 2.0,
            self._cut_one_way: 2.0,
            self._cut_leader_off: 2.0,
            self._slow_link: 1.0,
            self._pause: 3.0,
            self._clock_jump: 1.0,
            self._slow_disk: 1.0,
            self._failing_disk: 1.5,
            self._full_disk: 1.0,
            self._little_space: 1.5,
            self._transfer: 2.0,
            self._lose_disk: 1.5,
            self._lose_departed_group: 2.0,
        }
        if world.settings.hanging_disks:
            kinds[self._hanging_disk] = 1.0
        if world.settings.corruption:
            kinds[self._damage_state] = 2.0
            kinds[self._damage_log] = 1.5
            kinds[self._lose_end_of_log] = 1.5
            kinds[self._put_back_older_copy] = 1.5
        world.on_refused = self._on_start_failure
        drawn = {kind: weight * rng.choice([0, 0, 1, 1, 3]) for kind, weight in kinds.items()}
        self._kinds = {
            kind: weight for kind, weight in drawn.items() if weight and kind.__name__[1:] not in without
        }
        if world.settings.narrow_links:
            self._kinds[self._narrow_links] = 3.0
        if world.settings.slow_parts:
            self._kinds[self._slow_part] = 3.0
        if world.settings.certificates:
            self._kinds[self._expired_certificate] = 3.0
        self._change_rate = change_rate or rng.choice([0.1, 0.3, 0.6])

    async def step(self) -> None:
        """Begin one more fault, or one admin's command."""
        at_work = sum(not task.done() for task in self._admins)
        if at_work < ADMINS and (not self._kinds or self.rng.random() < self._change_rate):
            self._begin(self._change())
            return
        if self._kinds:
            kind = self.rng.choices(list(self._kinds), list(self._kinds.values()))[0]
            self.counts[kind.__name__.strip("_")] += 1
            kind()

    async def remove_all_groups(self) -> None:
        """Let all groups leave. This is not among the steps, because no call works until a group joins."""
        self.on_logs_lost()
        with suppress(AdminRefused, ControllerUnavailable):
            config = await self.world.controller.query(None, ADMIN_SECONDS)
            await self.world.leave(*config.groups, timeout=ADMIN_SECONDS, force=True)
            self.counts["all groups left"] += 1

    async def stop(self) -> None:
        """Repair everything. If something is still broken afterwards, that is a bug."""
        cancel(*self._copies)
        for timer, undo in list(self._undo.items()):
            timer.cancel()
            undo()
        self._undo.clear()
        self.world.network.heal()
        self.world.network.faults = NetworkFaults()
        self.world.note("the faults stop")
        await self.world.start_all()
        await asyncio.gather(*self._admins)

    # ---- Helpers

    def _for_a_while(self, max_seconds: float, undo: Callable[[], object]) -> None:
        def over() -> None:
            del self._undo[timer]
            undo()

        timer = asyncio.get_running_loop().call_later(self.rng.uniform(0.05, max_seconds), over)
        self._undo[timer] = undo

    def _processes(self) -> list[Process]:
        return list(self.world.processes.values())

    def _any(self) -> Process:
        return self.rng.choice(self._processes())

    def _leaders(self) -> list[Process]:
        return [p for p in self._processes() if p.server is not None and p.raft.is_leader]

    def _leader_or_any(self) -> Process:
        """A leader in half of the cases, because most of the work happens there."""
        leaders = self._leaders()
        return self.rng.choice(leaders) if leaders and self.rng.random() < 0.5 else self._any()

    def _names(self) -> list[str]:
        return [*self.world.processes, *self.world.clerk_hosts]

    # ---- Processes

    def _crash(self) -> None:
        self._down(self._leader_or_any())

    def _down(self, process: Process, power: bool | None = None) -> None:
        self.world.kill(process, power)
        self._for_a_while(self.rng.choice([0.3, 3.0]), lambda: self.world.start_soon(process))

    def _crash_everything(self) -> None:
        """Each process dies in its own way, or the data centre loses its power."""
        power = self.rng.choice([None, True])
        for process in self._processes():
            self._down(process, power)

    def _crash_group(self) -> None:
        self.crash_group(self._any().gid)

    def crash_group(self, gid: int) -> None:
        power = self.rng.choice([None, True])
        for process in self.world.of(gid):
            self._down(process, power)

    def _hanging_disk(self) -> None:
        """No sync returns for a while, which may be longer than any timeout."""
        faults = self._leader_or_any().disk.faults
        faults.hang = True
        self._for_a_while(self.rng.choice([1.0, 8.0]), lambda: setattr(faults, "hang", False))

    def _crash_points(self) -> None:
        """The replica dies at some of its next syncs, just before or just after the data is durable."""
        faults = self._leader_or_any().disk.faults
        faults.crash = self.rng.choice([0.02, 0.2])
        self._for_a_while(3.0, lambda: setattr(faults, "crash", 0.0))

    def _pause(self) -> None:
        """SIGSTOP, and SIGCONT some time later."""
        hosts = [p.host for p in (self._leader_or_any(), self._any()) if p.host is not None]
        hosts += self.world.clerk_hosts.values()
        host = hosts[0] if self.rng.random() < 0.7 else self.rng.choice(hosts)
        if not host.paused:
            self.world.note(f"{host.name} is paused")
            host.pause()
            self._for_a_while(self.rng.choice([0.5, 2.5]), lambda: host.resume() if host.paused else None)

    def _slow_part(self) -> None:
        """Slow down one part of a replica, or the same part of all replicas of its group."""
        chosen = self._leader_or_any()
        if chosen.gid in self._slowed:
            return  # Two slow parts could patch the same replica, and the patches cannot be nested.
        self._slowed.add(chosen.gid)
        processes = self.world.of(chosen.gid) if self.rng.random() < 0.25 else [chosen]
        name = self.rng.choice(list(slow_parts.SEVERE))
        self.world.note(f"{[process.address for process in processes]}: {name}")
        tasks = [asyncio.create_task(slow_parts.SEVERE[name](self.world, process)) for process in processes]

        def undo() -> None:
            self._slowed.discard(chosen.gid)
            for task in tasks:
                task.cancel()
            if chosen.server is not None and pace_status(chosen.raft).gave_way is not None:
                self.counts["slow leaders that gave way"] += 1

        self._for_a_while(15.0, undo)

    def _clock_jump(self) -> None:
        """Make one wall clock wrong by half a second to a year, temporarily or permanently."""
        process = self._any()
        was = process.skew_ms
        wrong = self.rng.choice([500, 5000, 60_000, 15 * 60_000, DAY_MS, YEAR_MS])
        process.skew_ms = self.rng.choice([-wrong, wrong])
        self.world.note(f"{process.address}: its clock is {process.skew_ms} ms wrong")
        if self.rng.random() < 0.5:
            self._for_a_while(3.0, lambda: setattr(process, "skew_ms", was))

    def _transfer(self) -> None:
        leaders = self._leaders()
        if leaders:
            self._transfer_from(self.rng.choice(leaders))

    def _transfer_from(self, leader: Process) -> bool:
        """Return whether the chosen replica is another one."""
        replica = leader.raft
        to = self.rng.choice(sorted(replica.core.membership.voters))
        try:
            replica.node.transfer_leadership(to)
        except RaftError:
            pass  # The replica has just lost its leadership.
        except ValueError:
            # This error is a bug, unless the replica is being repaired, or its certificate has expired.
            role = replica.core.role
            assert isinstance(role, Leader)
            assert role.progress[to].health.state_lost or role.progress[to].health.closed_to_clients
        return to != leader.replica

    # ---- The network

    def _cut(self) -> None:
        names = self._names()
        self.rng.shuffle(names)
        side = self.rng.randrange(1, len(names))
        self._cut_between(names[:side], names[side:])

    def _cut_leader_off(self) -> None:
        """Partition a leader, alone or with some of the clerks. Its replies to them must not be stale."""
        alone = {self._leader_or_any().address}
        alone |= {name for name in self.world.clerk_hosts if self.rng.random() < 0.5}
        if self.rng.random() < 0.3:
            alone.add(self._any().address)
        self._cut_between(sorted(alone), [name for name in self._names() if name not in alone])

    def _cut_between(self, one: list[str], other: list[str]) -> None:
        network = self.world.network
        cut = {(a, b) for a in one for b in other} | {(a, b) for a in other for b in one}
        self.world.note(f"cut: {one} | {other}")
        network.blocked_links |= cut
        self._for_a_while(3.0, lambda: network.blocked_links.difference_update(cut))

    def _cut_one_way(self) -> None:
        network, source = self.world.network, self._leader_or_any().address
        others = [name for name in self._names() if name != source]
        targets = others if self.rng.random() < 0.3 else [self.rng.choice(others)]
        cut = {(source, target) for target in targets}
        if self.rng.random() < 0.5:
            cut = {(target, source) for source, target in cut}
        self.world.note(f"one-way cut: {sorted(cut)}")
        network.blocked_links |= cut
        self._for_a_while(4.0, lambda: network.blocked_links.difference_update(cut))

    def _slow_link(self) -> None:
        slow = self.world.network.slow
        pair = (self._any().address, self._any().address)
        slow[pair] = self.rng.choice([0.02, 0.2, 1.0])
        self._for_a_while(4.0, partial(slow.pop, pair, None))

    def _expired_certificate(self) -> None:
        """The certificate of one replica expires, or those of its whole group, and is renewed later."""
        network, chosen = self.world.network, self._leader_or_any()
        for process in self.world.of(chosen.gid) if self.rng.random() < 0.25 else [chosen]:
            self.world.note(f"{process.address}: its certificate expires")
            network.expire(process.address)
            self._for_a_while(8.0, partial(network.renew, process.address))

    def _narrow_links(self) -> None:
        """Narrow the links within a group, and write a value that takes seconds to cross them."""
        leaders = [process for process in self._leaders() if process.gid]
        if not leaders:
            return
        network, gid = self.world.network, self.rng.choice(leaders).gid
        links = network.narrow([process.address for process in self.world.of(gid)], LARGE_VALUE_BYTES / 2)
        self.world.note(f"the links of group {gid} are narrow")
        self._for_a_while(6.0, lambda: [network.bytes_per_second.pop(link, None) for link in links])
        self._begin(self._write_large_value(gid))

    async def _write_large_value(self, gid: int) -> None:
        self._writer = self._writer or self.world.clerk(ADMIN_SECONDS)
        with suppress(ShardKVError, ControllerUnavailable):
            config = await self.world.controller.query(None, ADMIN_SECONDS)
            for shard in [shard for shard in config.by_id.values() if shard.gid == gid][:1]:
                await self._writer.put(shard.start + b"\0large", bytes(LARGE_VALUE_BYTES))
                self.counts["large values written"] += 1
                await self._writer.delete(shard.start + b"\0large")

    # ---- Disks

    def _slow_disk(self) -> None:
        faults = self._leader_or_any().disk.faults
        faults.slow = self.rng.choice([0.2, 1.0])
        self._for_a_while(4.0, lambda: setattr(faults, "slow", 0.0))

    def _failing_disk(self) -> None:
        faults = self._leader_or_any().disk.faults
        faults.failing = True
        self._for_a_while(1.5, lambda: setattr(faults, "failing", False))

    def _full_disk(self) -> None:
        faults = self._leader_or_any().disk.faults
        faults.full = True
        self._for_a_while(1.5, lambda: setattr(faults, "full", False))

    def _little_space(self) -> None:
        """One or more replicas of a group have little or no disk space for a while."""
        self.on_logs_lost()
        members = self.world.of(self._any().gid)
        for process in self.rng.sample(members, self.rng.randrange(1, len(members) + 1)):
            self.world.set_space(process, self.rng.choice([Space.LOW, Space.FULL]))
            self._for_a_while(4.0, partial(self.world.set_space, process, Space.ENOUGH))

    def _lose_disk(self) -> None:
        """Lose a disk for good. A change of membership replaces the replica; a group replaces one at a time."""
        process = self._leader_or_any()
        if self._can_lose_a_state(process.gid):
            self._begin_replacing(process)

    def _lose_departed_group(self) -> None:
        """Wipe all disks of a group that has left and has no more duties. Its ID will be reused.

        Any earlier, that would be a loss of data, which `lost_groups.py` tests.
        """
        gids = sorted({process.gid for process in self._processes()} - {0, *self._replacing})
        gone = [gid for gid in gids if self.world.owes_nothing(gid)]
        if gone:
            self.counts["departed groups wiped"] += 1
            gid = self.rng.choice(gone)
            self.world.wipe_group(gid)
            for process in self.world.of(gid):
                self._for_a_while(3.0, partial(self.world.start_soon, process))

    def _can_lose_a_state(self, gid: int) -> bool:
        """Whether a quorum still has its state if one more replica of the group loses its own.

        A group does not survive more by itself. `disaster_soak.py` tests what an admin does then.
        """
        process = self._corrupted.get(gid)
        if process is not None and process.server is not None and not process.raft.core.state_lost:
            with suppress(StorageError):
                read_state(process.disk.files)
                is_sound = not process.disk.has_bad_sector(STATE_FILE) and not process.disk.log_is_corrupt
                if is_sound and (not process.disk.is_older_copy or self._has_caught_up(process)):
                    del self._corrupted[gid]
        return len(self.world.of(gid)) >= 3 and gid not in self._replacing and gid not in self._corrupted

    def _has_caught_up(self, process: Process) -> bool:
        last_index = max(each.raft.core.log.last_index for each in self.world.of(process.gid) if each.server)
        return process.raft.core.has_leader_contact and process.raft.core.log.durable_index >= last_index

    def _damage_state(self) -> None:
        """Flip a bit of a state file at rest, or make one of its sectors unreadable.

        In most cases the process reads the file soon. Otherwise a flush may replace it.
        """
        process = self._leader_or_any()
        files = process.disk.files
        if STATE_FILE in files and self._can_lose_a_state(process.gid):
            self._corrupted[process.gid] = process
            self._damage(process, STATE_FILE, len(files[STATE_FILE]))

    def _damage_log(self) -> None:
        """Corrupt a log segment in the same way. The next start fails, unless the segment has been deleted by
        then.

        The last batch is spared, because the log's recorded extent may not cover it yet.
        """
        process = self._leader_or_any()
        segments = {name: data for name, data in process.disk.files.items() if name.startswith("wal-")}
        if segments and self._can_lose_a_state(process.gid):
            self._corrupted[process.gid] = process
            name = self.rng.choice(sorted(segments))
            self._damage(process, name, last_batch(segments[name]))

    def _lose_end_of_log(self) -> None:
        """Crash a replica, and let its log lose its first or last batches."""
        process = self._leader_or_any()
        if not self._can_lose_a_state(process.gid):
            return
        self._down(process)
        if log_damage.has_recorded_end(process.disk):
            self._corrupted[process.gid] = process
            loss = self.rng.choice(log_damage.LOSSES)
            self.world.note(f"{process.address}: {loss.__name__}")
            self.counts[loss.__name__] += 1
            loss(process.disk, self.rng)

    def _put_back_older_copy(self) -> None:
        """Copy a replica's disk, and later start the replica on that copy, often without a leader."""
        process = self._leader_or_any()
        disk, copy = process.disk, process.disk.copy()
        identity = copy.files.get(IDENTITY)
        is_intact = self._can_lose_a_state(process.gid)

        def put_back() -> None:
            is_same_disk = process.disk is disk and identity and disk.files.get(IDENTITY) == identity
            if not (is_intact and is_same_disk and self._is_redundant(process)):
                return
            self.world.note(f"{process.address} goes back to an older copy of its disk")
            self.counts["older copy put back"] += 1
            self.world.kill(process)
            self._corrupted[process.gid] = process
            process.disk, process.promises = copy, DurabilityChecker(copy)
            if self.rng.random() < 0.7:
                self.crash_group(process.gid)
            else:
                self._down(process)

        # This is no repair, so `stop` must not run it.
        self._copies.append(asyncio.get_running_loop().call_later(self.rng.uniform(0.5, 5.0), put_back))

    def _is_redundant(self, process: Process) -> bool:
        """Whether all other replicas have stored all that this one has, so that no detection is needed."""
        group = self.world.of(process.gid)
        if process not in group or not self._can_lose_a_state(process.gid):
            return False
        if any(each.server is None or each.raft.state_lost for each in group):
            return False
        own = process.raft.core
        return all(
            (each.raft.term, each.raft.core.log.last_term) == (own.term, own.term)
            and each.raft.core.log.durable_index >= own.log.last_index
            for each in group
        )

    def _damage(self, process: Process, name: str, end: int) -> None:
        if self.rng.random() < 0.3:
            self.world.note(f"{process.address}: a sector of {name} goes bad")
            process.disk.add_bad_sector(name)
        else:
            position = self.rng.randrange(end)
            self.world.note(f"{process.address}: a bit of byte {position} of {name} flips")
            process.disk.flip(name, position, 1 << self.rng.randrange(8))
        if self.rng.random() < 0.8:
            self._down(process)

    def _on_start_failure(self, process: Process) -> None:
        """Replace the disk of a replica that cannot start because its log is corrupt, as an admin would."""
        disk = process.disk
        assert disk.log_is_corrupt or disk.is_older_copy, f"an intact log has stopped: {process.exit_reason}"
        if process.gid not in self._replacing:
            self.counts["refused for its log"] += 1
            self._begin_replacing(process)

    def _begin_replacing(self, process: Process) -> None:
        self._replacing.add(process.gid)
        self._corrupted.pop(process.gid, None)
        same_number = self.rng.random() < 0.5 and self._is_known(process)
        self._begin(self._replace(process, same_number))

    def _is_known(self, process: Process) -> bool:
        """Return whether the logs of all other replicas record this one's incarnation.

        A replica whose log lacks it would mistake the new disk for the old one.
        `raft/membership/incarnations.py` describes this window.
        """
        others = [other for other in self.world.of(process.gid) if other is not process]
        return all(
            other.server is not None and process.replica in other.raft.core.membership.incarnations
            for other in others
        )

    async def _replace(self, process: Process, same_number: bool) -> None:
        self.counts["disk replaced under its number"] += same_number
        await self.world.replace_disk(process, REPLACE_SECONDS, same_number)
        self._replacing.discard(process.gid)

    # ---- Admin operations

    def _begin(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        task = asyncio.get_running_loop().create_task(work)
        self._admins[task] = None
        return task

    async def _change(self) -> None:
        world, rng = self.world, self.rng
        kind = rng.choice([each for each in ADMIN_OPERATIONS if each not in self._without])
        # A forced change happens at any step of a migration. Others may wait, or be rejected.
        force = rng.random() < 0.5
        try:
            config = await world.controller.query(None, ADMIN_SECONDS)
            shard = rng.choice(list(config.by_id.values()))
            match kind:
                case "join":
                    await world.join(rng.choice([1, 2, 3, 4]), timeout=ADMIN_SECONDS)
                case "leave" if len(config.groups) > 1:  # `remove_all_groups` covers the last one.
                    self.on_logs_lost()
                    await world.leave(rng.choice(sorted(config.groups)), timeout=ADMIN_SECONDS, force=force)
                case "split":
                    key = shard.start + bytes([rng.randrange(40, 120)])
                    await world.split(shard.id, key, timeout=ADMIN_SECONDS, force=force)
                case "merge":
                    await world.merge(shard.id, timeout=ADMIN_SECONDS, force=force)
                case _ if config.groups:
                    await world.move(shard.id, rng.choice(sorted(config.groups)), timeout=ADMIN_SECONDS)
            self.counts[f"admin {kind}"] += 1
        except AdminRefused, BadQuery, ControllerUnavailable:
            # The change was invalid for this map, or faults prevented it.
            self.counts["admin request failed"] += 1
