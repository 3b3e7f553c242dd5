"""The real front ends in a simulated world: the gRPC service of each replica, and the two proxies.

Only the listeners are missing. A proxy gets the bytes of its clients from a `Socket`, and the gRPC service gets
its calls through the real interceptor.
"""

from __future__ import annotations

import asyncio
from random import Random
from typing import Any

from shardkv.gateway.clerks import Gateway
from shardkv.gateway.service import KVService
from shardkv.http.connection import Connection as HttpConnection
from shardkv.http.proxy import HttpProxy
from shardkv.resp.connection import Connection as RedisConnection
from shardkv.resp.proxy import RedisProxy
from shardkv.wire.kv.frames import Limits
from shardkv.wire.rpc.acceptor import Inbound
from shardkv.wire.security.auth import Login
from tests.cluster.grpc_world import FrontEnd, RpcFailure, after_attempts
from tests.sim.environment.network import SimDialer
from tests.sim.loop import Host, world_time
from tests.sim.processes import Process
from tests.sim.shared.access import User
from tests.sim.shared.grpc_door import Failed
from tests.sim.shared.logins import dialer_for
from tests.sim.world import World
from tests.wire.untracked import Untracked

SOCKET_SECONDS = 0.0002  # The delay between a proxy and its client, which are on one machine.
PROXY_TIMEOUTS = (0.5, 1.0, 4.0)
DEATH_POLL_SECONDS = 0.25


class Channel:
    """A gRPC channel that sends each call to a random replica."""

    def __init__(self, world: World, rng: Random) -> None:
        self._world, self._rng = world, rng
        self._front_ends: dict[Host, FrontEnd] = {}

    async def call(self, user: User, method: str, request: Any, seconds: float, earlier_attempts: int) -> Any:
        """Make one attempt. Raises Failed."""
        process = self._rng.choice([each for each in self._world.processes.values() if each.gid])
        if process.server is None:
            await asyncio.sleep(DEATH_POLL_SECONDS)
            raise Failed("", "the connection was refused")
        host, metadata = process.host, after_attempts(earlier_attempts)
        if user.login is not None:
            metadata.append(("authorization", f"Bearer {user.name}:{user.login.token}"))
        serving = self._serve(process, host, method, request, seconds, metadata)
        task = asyncio.create_task(serving, context=host.context.copy())
        deadline = world_time() + seconds
        try:
            while host.alive and not task.done() and world_time() < deadline:
                await asyncio.wait([task], timeout=DEATH_POLL_SECONDS)
        finally:
            task.cancel()  # gRPC does that too if the caller has gone, or its deadline has passed.
        if not host.alive or not task.done():
            raise Failed("", "the connection broke, or the deadline has passed")
        if isinstance(reply := task.result(), RpcFailure):
            raise Failed(reply.reason, str(reply))
        return reply

    async def _serve(self, process: Process, host: Host, *call: Any) -> Any:
        if process.host is not host:
            return None
        if host not in self._front_ends:
            self._front_ends[host] = self._start_front_end(process, host)
        try:
            return await self._front_ends[host].call(*call)
        except RpcFailure as failure:
            return failure

    def _start_front_end(self, process: Process, host: Host) -> FrontEnd:
        world, rng = self._world, Random(self._rng.random())
        gateway = Gateway(world.controllers, Limits(), lambda login: dialer_for(world, host, login), rng)
        return FrontEnd(KVService(process.group, gateway), world.entrance.access)


class Socket:
    """A client's connection to a proxy. To the proxy, this object is the transport."""

    def __init__(self, host: Host, create_protocol) -> None:
        self.reader = asyncio.StreamReader()
        self._loop, self._context = asyncio.get_running_loop(), host.context.copy()
        self._is_closed = False
        self._protocol = self._context.run(create_protocol, Inbound("client:1", "client", 0.0, Untracked()))
        self._context.run(self._protocol.connection_made, self)

    # ---- The client's side

    def send(self, data: bytes) -> None:
        self._loop.call_later(SOCKET_SECONDS, self._receive, data, context=self._context)

    def hang_up(self) -> None:
        self._loop.call_later(SOCKET_SECONDS, self.close, context=self._context)

    # ---- The proxy's side

    def _receive(self, data: bytes) -> None:
        if not self._is_closed:
            self._protocol.data_received(data)

    def write(self, data: bytes) -> None:
        if not self._is_closed:
            self.reader.feed_data(data)

    def writelines(self, chunks) -> None:
        self.write(b"".join(chunks))

    def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self.reader.feed_eof()
            self._loop.call_soon(self._protocol.connection_lost, None, context=self._context)

    abort = close

    def is_closing(self) -> bool:
        return self._is_closed

    def get_extra_info(self, name: str, default: object = None) -> object:
        return default

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high: int) -> None: ...

    def pause_reading(self) -> None: ...

    def resume_reading(self) -> None: ...


class _SimulatedProxy:
    """Gives a proxy a simulated process and network."""

    def __init__(self, world: World, name: str, **options: object) -> None:
        self._world, self.host = world, Host(name)
        super().__init__(world.controllers, world.rng.choice(PROXY_TIMEOUTS), **options)

    def _create_dialer(self, login: Login | None) -> SimDialer:
        return dialer_for(self._world, self.host, login)


class SimHttpProxy(_SimulatedProxy, HttpProxy):
    def connect(self) -> Socket:
        return Socket(self.host, lambda inbound: HttpConnection(self, self._server, inbound))


class SimRedisProxy(_SimulatedProxy, RedisProxy):
    def connect(self) -> Socket:
        return Socket(self.host, lambda inbound: RedisConnection(self, inbound, next(self._connection_ids)))
