"""Read-only queries and waits on a simulated world: which replica leads, what is migrating, whether replicas
agree.
"""

import asyncio
from collections import Counter

from shardkv.server.group import GroupServer
from shardkv.shardctrler.client import ControllerClient
from shardkv.shardctrler.server import ControllerServer
from shardkv.shardctrler.shard_map import Config
from shardkv.state import layout
from shardkv.state.machine import ShardMachine
from shardkv.state.ownership import State
from shardkv.state.values import value_in
from shardkv.storage.memory import MemoryEngine
from shardkv_ops.observe.collecting.consistency_check import GroupCheck, check_group
from shardkv_ops.observe.collecting.overview import Overview, fetch_overview
from tests.sim.checks.change_log_rules import check_change_log
from tests.sim.checks.invariants import Invariants
from tests.sim.checks.timer_rules import check_timers
from tests.sim.environment.network import SimDialer
from tests.sim.processes import CONTROLLER, Process, Settings


class Inspection:
    """The methods of a `World` that only read."""

    settings: Settings
    processes: dict[str, Process]
    invariants: Invariants
    controller: ControllerClient
    joining: Counter[int]
    _dialer: SimDialer

    def owes_nothing(self, gid: int) -> bool:
        """Whether the group has left properly: no group waits for it, and it waits for none."""
        controllers = [p.server.machine for p in self.of(CONTROLLER) if isinstance(p.server, ControllerServer)]
        newest = max((machine.config.num for machine in controllers), default=0)
        if newest < self.invariants.newest_config:
            # No running replica has the current map, because they have just started or are being repaired.
            return False
        # If the group joins, its old disks may register before the new ones do. It is then lost, and an admin
        # has to declare that.
        logs = [p.raft.core for p in self.of(CONTROLLER) if p.server is not None]
        if self.joining[gid] or max(c.log.last_index for c in logs) > max(c.commit_index for c in logs):
            return False
        groups: dict[int, list[ShardMachine]] = {p.gid: [] for p in self.processes.values() if p.gid}
        for process in self.processes.values():
            if isinstance(process.server, GroupServer) and process.raft.is_leader:
                groups[process.gid].append(process.server.machine)
        if any(gid in machine.config.groups for machine in controllers) or not all(groups.values()):
            return False
        for other, machines in groups.items():
            for machine in machines:
                rows = machine.ownership.descriptors.values()
                peers = [peer.gid for row in rows for peer in (row.peer, *(p.peer for p in row.queue)) if peer]
                busy = any(row.state is not State.ABSENT or row.queue for row in rows)
                # A group that has not learned of a migration yet will query this group about it, also for what
                # it gave up.
                behind = other in self.invariants.have_joined and machine.ownership.config_num < newest
                if gid in peers or behind or (other == gid and busy):
                    return False
        return newest > 0

    def undecided(self) -> list[str]:
        """List the unresolved transaction participants at running leaders."""
        return [
            f"{process.address}: {part}"
            for process in self.processes.values()
            if isinstance(process.server, GroupServer) and process.raft.is_leader
            for parts in process.server.machine.participants.by_shard.values()
            for part in parts
            if part.state.name == "PREPARED"
        ]

    async def decide_all(self, timeout: float) -> None:
        """Wait until no transaction holds a key."""
        try:
            async with asyncio.timeout(timeout):
                while self.undecided():
                    await asyncio.sleep(0.05)
        except TimeoutError:
            raise AssertionError("\n".join(["keys stay held:", *self.undecided(), *self.describe()])) from None

    async def config(self, num: int | None = None) -> Config:
        return await self.controller.query(num, 60.0)

    async def overview(self) -> Overview:
        return await fetch_overview(self.controller, self._dialer, self.controllers, 60.0)

    async def settle(self, timeout: float = 60.0) -> None:
        """Wait until every shard serves under the latest configuration, and nothing is left to release."""
        try:
            async with asyncio.timeout(timeout):
                while True:
                    overview = await self.overview()
                    serving, total = overview.served_counts()
                    if serving == total and not self.leftovers():
                        return
                    await asyncio.sleep(0.05)
        except TimeoutError:
            raise AssertionError(
                "\n".join(["it does not settle:", *self.leftovers(), *self.describe()])
            ) from None

    async def wait_for_levels(self, timeout: float = 60.0) -> None:
        """Wait until all replicas of new groups have their first feature level. They must be running."""
        async with asyncio.timeout(timeout):
            while not all(process.group.machine.level for process in self.processes.values() if process.gid):
                await asyncio.sleep(0.05)

    def describe(self) -> list[str]:
        """Return a line for each replica, with what is needed first to debug a stuck world."""
        lines = []
        for process in self.processes.values():
            if process.server is None:
                lines.append(f"{process.address}: down")
                continue
            core = process.raft.core
            lines.append(
                f"{process.address}: {type(core.role).__name__} of term {core.term}, log to "
                f"{core.log.last_index}, committed {core.commit_index}, applied "
                f"{process.raft.machine.applied.index}, {core.membership}"
            )
        return lines

    def leftovers(self) -> list[str]:
        """List the shard descriptors that are in a migration, at running leaders."""
        return [
            f"{process.address}: {row}"
            for process in self.processes.values()
            if isinstance(process.server, GroupServer) and process.raft.is_leader
            for row in process.server.machine.ownership.descriptors.values()
            if row.state.name in ("PULLING", "LENDING", "FROZEN") or row.queue or row.session_source
        ]

    async def leader(self, gid: int, timeout: float = 30.0) -> Process:
        async with asyncio.timeout(timeout):
            while True:
                leaders = [p for p in self.of(gid) if p.server is not None and p.raft.is_leader]
                if leaders:
                    return max(leaders, key=lambda process: process.raft.core.term)
                await asyncio.sleep(0.01)

    async def converge(self, timeout: float) -> None:
        """Wait until all replicas of each group have applied all entries of their leader."""
        async with asyncio.timeout(timeout):
            for gid in {process.gid for process in self.processes.values()}:
                while True:
                    leader = await self.leader(gid)
                    applied = {p.raft.machine.applied.index for p in self.of(gid) if p.server is not None}
                    if applied == {leader.raft.core.log.last_index} and all(p.server for p in self.of(gid)):
                        break
                    await asyncio.sleep(0.05)

    def check_leftovers(self) -> None:
        """Disks have the served data and little else: no keys of departed shards, and no endless log."""
        for process in self.processes.values():
            settings, server = self.settings, process.server
            log = sum(len(data) for name, data in process.disk.files.items() if name.startswith("wal-"))
            # Each entry has about 24 bytes of overhead, and its payload may be that short too.
            bound = 2 * 8 * settings.compact_bytes + 4 * settings.segment_bytes + 20_000
            assert log <= bound, f"{process.address} has {log} bytes of log"
            assert process.raft.backlog.size_bytes <= bound, f"{process.address} retains an endless backlog"
            if isinstance(server, GroupServer):
                check_timers(server.machine)
                check_change_log(server.machine)
                rows = [row for row in server.machine.ownership.descriptors.values() if row.serves]
                for key, _ in server.machine.engine.scan(b"", b"\xff"):
                    # An expiry record belongs to its key.
                    item = layout.data_key(key[1:]) if key[:1] == b"x" else key
                    kept = key[:1] in (b"c", b"m", layout.TOUCHES, b"y") or any(
                        layout.all_belong([item], row.shard, row.start, row.end) for row in rows
                    )
                    assert kept, f"{process.address} still holds {key!r}"

    def compare_replicas(self) -> int:
        """Compare the replicas of each group, and the controllers: after the same entries, their states must be
        equal. Returns how many were compared.
        """
        states: dict[tuple[int, int], bytes] = {}
        compared = 0
        for process in self.processes.values():
            if isinstance(process.server, GroupServer):
                machine = process.server.machine
                at = (process.gid, machine.applied.index)
                assert isinstance(machine.engine, MemoryEngine)
                state = machine.engine.dump()
                if at not in states:
                    check_timers(machine)
                    check_change_log(machine)
            elif isinstance(process.server, ControllerServer):
                machine = process.server.machine
                at, state = (CONTROLLER, machine.applied.index), machine.dump()
            else:
                continue
            assert states.setdefault(at, state) == state, f"{process.address} differs at entry {at[1]}"
            compared += 1
        return compared

    async def check(self, gid: int, timeout: float = 30.0) -> GroupCheck:
        """Do the same as `admin check`, while everything else goes on."""
        members = [process.address for process in self.of(gid)]
        return await check_group(self._dialer, gid, members, timeout)

    async def check_groups(self) -> None:
        """Check that all members of all groups report equal digests."""
        for gid in sorted({process.gid for process in self.processes.values()} - {CONTROLLER}):
            found = await self.check(gid)
            assert found.agrees, f"group {gid}: {found.not_compared} {list(found.differences())}"

    def group_bytes(self, gid: int) -> list[int]:
        """The bytes of keys and values in the engine of each live replica of a group."""
        return [
            sum(
                len(key) + len(value_in(value, True))
                for key, value in process.server.machine.engine.scan(b"d", b"e")
            )
            for process in self.of(gid)
            if isinstance(process.server, GroupServer)
        ]

    def of(self, gid: int) -> list[Process]:
        return [process for process in self.processes.values() if process.gid == gid]

    @property
    def controllers(self) -> list[str]:
        return [process.address for process in self.of(CONTROLLER)]
