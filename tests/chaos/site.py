"""A real cluster whose processes are reachable only through proxies that can partition them.

Every wait here has a timeout and reports what was missing, so that a run also ends on a busy machine.
"""

import asyncio
import contextlib
import shutil
import tempfile
import threading
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import ParamSpec, TypeVar

from bench.live import free_port_base
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import ControllerClient, ControllerUnavailable
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv_ops.local.cluster import Cluster
from shardkv_ops.local.processes import HTTP_PROXY, Process
from shardkv_ops.observe.collecting.consistency_check import CheckNotStarted, check_controllers, check_group
from shardkv_ops.observe.collecting.overview import Overview, fetch_overview
from shardkv_ops.observe.diagnosing.diagnosis import problems, unserved_reasons
from tests.chaos.proxy import Partitions, Proxy
from tests.chaos.socket_owner import OwnerLookup

P = ParamSpec("P")
T = TypeVar("T")

CLIENTS = "clients"
STATUS_SECONDS = 5.0
MAX_REPORTED_ERRORS = 3  # At most this many errors of one process are reported.
SHARDS = 8
CONTROLLERS = 3
REPLICAS = 3


class _Cluster(Cluster):
    """The processes have short logs (`serve.py`), and several threads start and stop them."""

    _saving = threading.Lock()

    def command(self, process: Process) -> list[str]:
        return [
            "tests.chaos.serve" if part == "shardkv" and before == "-m" else part
            for before, part in pairwise(["", *super().command(process)])
        ]

    def save(self) -> None:
        with self._saving:
            super().save()


class Site:
    def __init__(self, groups: int, http_proxies: int, rng: Random) -> None:
        self.gids = range(1, groups + 1)
        self.directory = Path(tempfile.mkdtemp(prefix="shardkv-chaos-"))
        self.cluster = _Cluster(self.directory, shards=SHARDS)
        count = CONTROLLERS + groups * REPLICAS
        base = free_port_base(2 * count + http_proxies)
        self.cluster.plan(CONTROLLERS, groups, REPLICAS, base)
        for process in self.cluster.processes:
            host, _, port = process.address.rpartition(":")
            process.listen = f"{host}:{int(port) + count}"
        # Callers reach the HTTP proxies directly. Partitions affect only their connections to the cluster.
        self.http_proxies = [self._plan_http_proxy(n, base + 2 * count + n) for n in range(http_proxies)]
        self.processes = [*self.cluster.processes, *self.http_proxies]
        self.controllers = self.cluster.addresses("controller", 0)
        self.cuts = Partitions()
        who = OwnerLookup(lambda: {process.pid: process.address for process in self.processes}, CLIENTS)
        self._proxies = [
            Proxy(process.address, process.address, process.listen, self.cuts, who)
            for process in self.cluster.processes
        ]
        self.dialer = TcpDialer(self.cluster.cluster)
        self.controller = ControllerClient(self.controllers, self.dialer, rng)

    def _plan_http_proxy(self, index: int, port: int) -> Process:
        return Process(HTTP_PROXY, 0, index, f"127.0.0.1:{port}", 0, str(self.directory / f"http-{index}"))

    async def open(self, joined: int) -> None:
        """Start all processes, and let the first groups join. Raises TimeoutError, AdminRefused,
        ControllerUnavailable.
        """
        for proxy in self._proxies:
            await proxy.open()
        await self.act(self.cluster.start_all)
        for process in self.http_proxies:
            await self.act(self.cluster.start, process)
        # A proxy closes the connections to a process that is still starting, and a join would fail on that.
        while not all(process.listens for process in self.processes):
            await asyncio.sleep(0.1)
        for gid in self.gids[:joined]:
            await self.join(gid)

    async def close(self, keep: bool) -> None:
        """Stop the cluster. With `keep`, leave the processes' logs and data for an investigation."""
        await self.act(self.cluster.stop, self.processes)
        await self.dialer.close()
        for proxy in self._proxies:
            await proxy.close()
        if not keep:
            shutil.rmtree(self.directory)

    async def act(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Start or stop processes on a thread, so that the proxies keep running."""
        return await asyncio.to_thread(function, *args, **kwargs)

    async def join(self, gid: int) -> None:
        addresses = self.cluster.addresses("group", gid)
        join = pb.AdminRequest(join=pb.Join(groups=[pb.Group(gid=gid, addresses=addresses)]))
        await self.controller.admin(join, 30.0)

    # ---- After the faults have stopped

    def dead(self) -> list[str]:
        """Processes that ended by themselves."""
        return [
            f"{_named(process)} died by itself: {self.cluster.exit_reason(process)}"
            for process in self.processes
            if not process.running
        ]

    def unexpected_errors(self) -> list[str]:
        """Unexpected errors. Their tracebacks are in the processes' logs."""
        found = []
        for process in self.processes:
            lines = (Path(process.data) / "log").read_text(errors="replace").splitlines()
            errors = [before for before, line in pairwise(lines) if line.startswith("Traceback")]
            found += [f"{_named(process)}: {line[:300]}" for line in errors[:MAX_REPORTED_ERRORS]]
        return found

    async def settle(self, seconds: float) -> list[str]:
        """Wait until every shard serves. Returns the problems if that takes too long."""
        loop = asyncio.get_running_loop()
        until, overview, error = loop.time() + seconds, None, "the controllers do not answer"
        while loop.time() < until:
            try:
                overview = await fetch_overview(self.controller, self.dialer, self.controllers, STATUS_SECONDS)
            except ControllerUnavailable as unavailable:
                error = str(unavailable)
            else:
                serving, total = overview.served_counts()
                if total and serving == total:
                    return []
            await asyncio.sleep(0.2)
        return [
            f"not all shards serve after {seconds:.0f} s",
            *(_complaints(overview) if overview else [error]),
        ]

    async def compare(self, seconds: float) -> list[str]:
        """Compare the replicas of each group, which must have applied the same entries and have the same state.
        Returns the differences.
        """
        overview = await fetch_overview(self.controller, self.dialer, self.controllers, STATUS_SECONDS)
        found = []
        for gid in [0, *sorted(overview.config.groups)]:
            addresses = self.cluster.addresses("group" if gid else "controller", gid)
            try:
                checked = (
                    await check_group(self.dialer, gid, addresses, seconds)
                    if gid
                    else await check_controllers(self.dialer, addresses, seconds)
                )
            except CheckNotStarted as error:
                found.append(f"group {gid} cannot compare its replicas: {error}")
                continue
            found += [f"group {gid}: {at} was not compared: {why}" for at, why in checked.not_compared.items()]
            found += [f"group {gid}: replicas differ in {each.where}" for each in checked.differences()]
        return found


def _named(process: Process) -> str:
    if process.role == HTTP_PROXY:
        return f"HTTP proxy {process.index + 1} ({process.address})"
    return f"{process.role} {process.gid or ''}".strip() + f" replica {process.index + 1} ({process.address})"


def _complaints(overview: Overview) -> list[str]:
    return list(dict.fromkeys([*unserved_reasons(overview), *problems(overview)]))


async def ended[T](what: str, seconds: float, work: asyncio.Future[T]) -> list[str]:
    """Wait for the task, up to the given time. Returns any problems. Does not wait for its cancellation."""
    await asyncio.wait([work], timeout=seconds)
    if not work.done():
        work.cancel()
        return [f"{what} did not end within {seconds:.0f} s"]
    with contextlib.suppress(asyncio.CancelledError):
        if (error := work.exception()) is not None:
            return [f"{what}: {type(error).__name__}: {error}"]
    return []
