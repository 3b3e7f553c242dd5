"""Fault injection for a chaos run: processes are killed, paused and partitioned, files corrupted, and shards
moved.

The seed determines the choice of faults, but not their timing on a real machine. Each fault ends by itself, and
`end` reports those that did not.
"""

import asyncio
import os
import signal
from collections import Counter
from collections.abc import Coroutine
from pathlib import Path
from random import Random
from typing import Any

from shardkv.raft.integrity.corruption import SUSPECT_DISK_EVENTS
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import AdminRefused, BadQuery, ControllerUnavailable
from shardkv.storage.rocks import read_current
from shardkv.wire.rpc.status import fetch_status
from shardkv_ops.local.processes import Process
from tests.chaos.site import CLIENTS, Site

FLIPPED_BYTES = 16
HTTP_PROXY_UPTIME_SECONDS = 1.0  # A restarted proxy gets this time to take on writes before its next fault.


class Faults:
    def __init__(self, site: Site, rng: Random) -> None:
        self._site, self._cluster, self._rng = site, site.cluster, rng
        self.counts: Counter[str] = Counter()
        self._busy: set[str] = set()  # These processes are down or paused, and get no further fault meanwhile.
        # These groups have a corrupt replica. Each has at most one at a time.
        self._repairing: set[int] = set()
        self._corruptions: Counter[str] = Counter()  # This counts the corruptions of each process.
        self._healthy_http_proxies = list(site.http_proxies)
        self._under_way: dict[asyncio.Task[None], str] = {}
        self._failed: list[str] = []

    def draw(self) -> None:
        """Start a fault of an HTTP proxy, and one of the cluster, unless a third of it is still recovering.

        A start takes long on a busy machine. With more faults the callers would only wait, and there would be
        nothing to check.
        """
        self._disturb_http_proxy()
        if 3 * len(self._busy) > len(self._cluster.processes):
            return
        self._rng.choices(
            [self._kill, self._kill_group, self._stop, self._partition, self._change, self._corrupt],
            [10, 1, 4, 6, 7, 3],
        )[0]()

    async def end(self, seconds: float) -> list[str]:
        """Wait until every fault has ended. Returns those that did not end, and the errors of the others."""
        under_way, late = dict(self._under_way), []
        if under_way:
            await asyncio.wait(under_way, timeout=seconds)
        for task, what in under_way.items():
            if not task.done():
                task.cancel()
                late.append(f"{what}: that has not ended {seconds:.0f} s after the last fault")
        return late + self._failed

    # ---- Helpers

    def _begin(self, what: str, work: Coroutine[None, None, None]) -> None:
        task = asyncio.create_task(work)
        self._under_way[task] = what
        task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        what = self._under_way.pop(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._failed.append(f"{what}: {type(error).__name__}: {error}")

    def _free(self) -> list[Process]:
        return [p for p in self._cluster.processes if p.address not in self._busy]

    def _kill(self) -> None:
        if free := self._free():
            self._take_down(self._rng.choice(free))

    def _kill_group(self) -> None:
        gid = self._rng.choice([0, *self._site.gids])
        for process in self._free():
            if process.gid == gid:
                self._take_down(process)

    def _take_down(self, process: Process) -> None:
        self.counts["SIGKILL"] += 1
        self._busy.add(process.address)
        seconds, is_spared = self._rng.choice([0.0, 0.5, 3.0]), self._rng.random() < 0.7
        self._begin(f"SIGKILL of {process.address}", self._die(process, seconds, is_spared))

    async def _die(self, process: Process, seconds: float, is_spared: bool) -> None:
        await self._site.act(self._cluster.kill, process)
        await asyncio.sleep(seconds)
        await self._start(process, is_spared)

    async def _start(self, process: Process, is_spared: bool) -> None:
        """Start the process. Most get no further fault until they reply, but some may be hit while they
        start.
        """
        await self._site.act(self._cluster.start, process)
        if is_spared:
            await self._status_of(process)
        self._busy.discard(process.address)

    def _stop(self) -> None:
        if free := self._free():
            process = self._rng.choice(free)
            self.counts["SIGSTOP"] += 1
            self._busy.add(process.address)
            os.kill(process.pid, signal.SIGSTOP)
            self._begin(
                f"SIGSTOP of {process.address}", self._continue(process, self._rng.choice([0.3, 1.5, 4.0]))
            )

    async def _continue(self, process: Process, seconds: float) -> None:
        await asyncio.sleep(seconds)
        os.kill(process.pid, signal.SIGCONT)
        self._busy.discard(process.address)

    def _disturb_http_proxy(self) -> None:
        """Kill, stop or pause an HTTP proxy, unless it is the last healthy one."""
        if len(self._healthy_http_proxies) < 2:
            return
        process = self._rng.choice(self._healthy_http_proxies)
        self._healthy_http_proxies.remove(process)
        (number,) = self._rng.choices([signal.SIGKILL, signal.SIGTERM, signal.SIGSTOP], [3, 1, 1])
        self.counts[f"{number.name} of an HTTP proxy"] += 1
        if number == signal.SIGSTOP:
            fault = self._pause_http_proxy(process, self._rng.choice([0.3, 1.5, 4.0]))
        else:
            fault = self._restart_http_proxy(process, number)
        self._begin(f"{number.name} of the HTTP proxy {process.address}", fault)

    async def _pause_http_proxy(self, process: Process, seconds: float) -> None:
        """Callers repeat their writes elsewhere meanwhile, and the proxy then sends its stale copies."""
        os.kill(process.pid, signal.SIGSTOP)
        await self._continue(process, seconds)
        self._healthy_http_proxies.append(process)

    async def _restart_http_proxy(self, process: Process, number: signal.Signals) -> None:
        """A proxy that ignores SIGTERM is not killed, so `end` reports it."""
        os.kill(process.pid, number)
        while process.running:
            await asyncio.sleep(0.1)
        await self._site.act(self._cluster.start, process)
        while not process.listens:
            await asyncio.sleep(0.1)
        await asyncio.sleep(HTTP_PROXY_UPTIME_SECONDS)
        self._healthy_http_proxies.append(process)

    def _corrupt(self) -> None:
        """Flip bytes in one replica's table file. At most one replica of a group has a corrupt state at a time.

        No replica is corrupted often enough for its disk to become suspect, since it would then back off for
        minutes before it starts.
        """
        whole = [p for p in self._free() if p.gid and p.gid not in self._repairing]
        whole = [p for p in whole if self._corruptions[p.address] < SUSPECT_DISK_EVENTS - 1]
        if whole:
            process = self._rng.choice(whole)
            self._repairing.add(process.gid)
            self._busy.add(process.address)
            self._begin(
                f"flipped bytes in a table of {process.address}", self._flip(process, self._rng.random())
            )

    async def _flip(self, process: Process, where: float) -> None:
        """Stop the replica cleanly, so that it has table files, corrupt one, and restart it. Its peers must
        repair it.
        """
        before = (await self._corruption_of(process)).get("repaired", 0)
        await self._site.act(self._cluster.stop, [process])
        table = _largest_table(Path(process.data) / "rocks")
        if table is not None:
            _flip(table, int(where * max(1, table.stat().st_size - FLIPPED_BYTES)))
            self._corruptions[process.address] += 1
            self.counts["bytes flipped in a replica's table"] += 1
        await self._start(process, is_spared=False)  # It may be killed during the repair.
        while table is not None:
            damage = await self._corruption_of(process)
            if damage.get("repaired", 0) > before and not damage["state_lost"]:
                from_peers = damage["history"][-1]["repaired_from"]
                self.counts[f"replica repaired from {'a peer' if from_peers else 'its own log'}"] += 1
                break
            if not damage.get("state_lost") and not table.exists():
                break  # The file was compacted away, or replaced by a snapshot, before those bytes were read.
            await asyncio.sleep(0.5)
        self._repairing.discard(process.gid)

    async def _corruption_of(self, process: Process) -> dict[str, Any]:
        """Return the replica's corruption report, once it replies."""
        return (await self._status_of(process)).get("damage") or {}

    async def _status_of(self, process: Process) -> dict[str, Any]:
        while True:
            method = "kv.status" if process.gid else "ctl.status"
            status = await fetch_status(self._site.dialer, process.listen, method)
            if status is not None:
                return status.as_json()
            await asyncio.sleep(0.2)

    def _partition(self) -> None:
        """Partition one or two processes from the rest. The clients and each HTTP proxy are on one of the
        sides, and some partitions are one-way.
        """
        names = [process.address for process in self._cluster.processes]
        side = set(self._rng.sample(names, self._rng.choice([1, 1, 2])))
        callers = [CLIENTS, *(process.address for process in self._site.http_proxies)]
        side |= {caller for caller in callers if self._rng.random() < 0.5}
        rest = {*names, *callers} - side
        out, into = {(a, b) for a in side for b in rest}, {(b, a) for a in side for b in rest}
        kind = self._rng.choice(["cut", "cut", "cut out", "cut in"])
        self.counts["network cut"] += 1
        pairs = {"cut": out | into, "cut out": out, "cut in": into}[kind]
        self._begin(f"network {kind}", self._site.cuts.cut(pairs, self._rng.choice([0.5, 2.0, 5.0])))

    def _change(self) -> None:
        self._begin("configuration change", self._administer(Random(self._rng.random())))

    async def _administer(self, rng: Random) -> None:
        controller, site = self._site.controller, self._site
        try:
            config = await controller.query(None, 10.0)
            shard = rng.choice(list(config.by_id.values()))
            absent = [gid for gid in site.gids if gid not in config.groups]
            kind = rng.choice(["join", "leave", "move", "move", "split", "merge"])
            match kind:
                case "join" if absent:
                    await site.join(rng.choice(absent))
                case "leave" if len(config.groups) > 1:
                    leave = pb.Leave(gids=[rng.choice(sorted(config.groups))])
                    await controller.admin(pb.AdminRequest(leave=leave), 10.0)
                case "split":
                    split = pb.SplitShard(shard=shard.id, key=shard.start + bytes([rng.randrange(40, 120)]))
                    await controller.admin(pb.AdminRequest(split=split), 10.0)
                case "merge":
                    await controller.admin(pb.AdminRequest(merge=pb.MergeShard(shard=shard.id)), 10.0)
                case _:
                    kind = "move"
                    move = pb.MoveShard(shard=shard.id, gid=rng.choice(sorted(config.groups)))
                    await controller.admin(pb.AdminRequest(move=move), 10.0)
            self.counts[f"configuration change: {kind}"] += 1
        except AdminRefused, BadQuery, ControllerUnavailable:
            self.counts["change refused or unavailable"] += 1


def _largest_table(directory: Path) -> Path | None:
    """The largest table of the current database."""
    tables = (directory / read_current(directory)).glob("*.sst")
    return max(tables, key=lambda table: table.stat().st_size, default=None)


def _flip(path: Path, offset: int) -> None:
    """Change bytes of a file at rest."""
    with path.open("r+b") as file:
        file.seek(offset)
        data = file.read(FLIPPED_BYTES)
        file.seek(offset)
        file.write(bytes(byte ^ 0x55 for byte in data))
