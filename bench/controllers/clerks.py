"""Many clerks start at once against three real controllers, while the map keeps changing.

Each has its own connections and its own user, and makes the calls with which a clerk loads its map. It receives
the map without storing or decoding it, because one process cannot do that for all of them.
"""

import asyncio
import mmap
import shutil
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from itertools import cycle
from pathlib import Path
from random import Random
from unittest import mock

import grpc

from bench import cpu
from bench.controllers.state import USERS, login_of
from bench.live import LiveCluster
from shardkv.gateway.health import CONTROLLER
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import ControllerClient, ControllerUnavailable
from shardkv.wire.calls import ok_reply
from shardkv.wire.rpc import stream
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv.wire.rpc.status import request_status

START_SECONDS = 2.0
CLERK_TIMEOUT_SECONDS = 10.0  # This is a clerk's default.
ADMIN_TIMEOUT_SECONDS = 60.0
CHANGE_INTERVAL_SECONDS = 0.1
GRPC_COST = 5  # A gRPC client costs this process as much as this many clerks, so there are fewer.
QUERY = pb.QueryRequest(latest=True)


class _DiscardingParser(stream.Parser):
    """Replaces each large reply by an empty one, which it delivers once all bytes have arrived."""

    def __init__(self) -> None:
        super().__init__(limit_payloads=True)
        self._held: list[tuple[int, int, str, bytes]] = []

    def __len__(self) -> int:
        return super().__len__() + len(self._held)  # So the dialer sees that a transfer is in progress.

    def records(self) -> Iterator[tuple[int, int, str, bytes | None]]:
        for kind, number, method, payload in super().records():
            self._held.append((kind, number, method, ok_reply(b"") if payload is None else payload))
        while self._held and not self._to_skip:
            yield self._held.pop(0)


async def _load_by_stream(addresses: list[str], number: int) -> None:
    dialer = TcpDialer(login=login_of(number % USERS))
    client = ControllerClient(addresses, dialer, Random(number))
    try:
        await client.changes(0, 0.0, CLERK_TIMEOUT_SECONDS, limit=1)
        await client.call("ctl.query", QUERY, CLERK_TIMEOUT_SECONDS)
    finally:
        await dialer.close()


async def _load_by_grpc(addresses: list[str], number: int) -> None:
    login = login_of(number % USERS)
    options = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
    async with grpc.aio.insecure_channel(addresses[number % len(addresses)], options) as channel:
        metadata = [("authorization", f"Bearer {login.name}:{login.token}")]
        await channel.unary_unary(f"/{CONTROLLER}/Query")(QUERY.SerializeToString(), metadata=metadata)


async def _start_all(load: Callable[[int], Awaitable[None]], clerks: int) -> list[float]:
    """The seconds that each successful clerk has taken."""
    clock = asyncio.get_running_loop().time
    durations = []

    async def start(number: int) -> None:
        await asyncio.sleep(START_SECONDS * number / clerks)
        began = clock()
        try:
            await asyncio.wait_for(load(number), CLERK_TIMEOUT_SECONDS)
        except ControllerUnavailable, TimeoutError, grpc.RpcError:
            return
        durations.append(clock() - began)

    await asyncio.gather(*map(start, range(clerks)))
    return durations


class _Controllers:
    """The controllers' processes, and an operator's connection to them."""

    def __init__(self, live: LiveCluster) -> None:
        self.addresses = live.controllers
        self.dialer = TcpDialer(login=live.operator)
        self.client = ControllerClient(self.addresses, self.dialer, Random())
        self._pids = [each.pid for each in live.cluster().replicas("controller", 0)]
        self.peak_bytes = 0

    def cpu_seconds(self) -> float:
        """The mean of the processes."""
        return sum(map(cpu.cpu_seconds, self._pids)) / len(self._pids)

    def memory_bytes(self) -> int:
        resident_pages = [int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in self._pids]
        return max(resident_pages) * mmap.PAGESIZE

    async def term(self) -> int:
        await self.client.query_groups(ADMIN_TIMEOUT_SECONDS)  # This waits for a leader.
        return (
            await request_status(self.dialer, self.client.last_address, "ctl.status", ADMIN_TIMEOUT_SECONDS)
        ).term

    async def keep_changing(self) -> None:
        """Make new configurations by changing the retention rule, which needs no running group."""
        for minutes in cycle((2, 1)):
            rule = pb.Retention(prefixes=[b"user/"], minutes=minutes, max_bytes=10**6)
            await self.client.admin(pb.AdminRequest(retain=rule), ADMIN_TIMEOUT_SECONDS)
            self.peak_bytes = max(self.peak_bytes, self.memory_bytes())
            await asyncio.sleep(CHANGE_INTERVAL_SECONDS)


async def _measure(controllers: _Controllers, clerks: int) -> bool:
    await controllers.term()
    print(f"a restart: {controllers.cpu_seconds():.1f} s of CPU, {controllers.memory_bytes() / 1e6:.0f} MB")
    changing = asyncio.create_task(controllers.keep_changing())
    has_passed = True
    kinds = (("clerks", _load_by_stream, clerks), ("gRPC clients", _load_by_grpc, clerks // GRPC_COST))
    for name, load, count in kinds:
        term, cpu_seconds = await controllers.term(), controllers.cpu_seconds()
        with mock.patch.object(stream, "Parser", _DiscardingParser):
            durations = await _start_all(partial(load, controllers.addresses), count)
        elections = await controllers.term() - term
        print(
            f"{len(durations):,} of {count:,} new {name} got the map, the slowest in "
            f"{max(durations, default=0):.1f} s, with {elections} elections; each controller used "
            f"{controllers.cpu_seconds() - cpu_seconds:.1f} s of CPU "
            f"and up to {controllers.peak_bytes / 1e6:.0f} MB"
        )
        has_passed &= len(durations) == count and not elections
    assert changing.cancel(), f"the changes have stopped: {changing.exception()}"
    await controllers.dialer.close()
    return has_passed


async def measure_clerks(state_file: Path, clerks: int) -> bool:
    """Restart the controllers with this state. Returns whether all clerks succeeded, without an election."""
    with LiveCluster(groups=1, replicas=1) as live:
        cluster = live.cluster()
        cluster.stop_all()
        for process in cluster.replicas("controller", 0):
            shutil.copy(state_file, process.data)
            cluster.start(process)
        return await _measure(_Controllers(live), clerks)
