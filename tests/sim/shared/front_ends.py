"""The real front ends in a simulated world: the gRPC service of each replica, and the two proxies.

Only the listeners are missing. A proxy gets the bytes of its clients from a `Socket`, and the gRPC service gets
its calls through the real interceptor.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractContextManager
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest import mock

import grpc

from shardkv.gateway.clerks import Gateway
from shardkv.gateway.service import KVService
from shardkv.wire.kv.frames import Limits
from shardkv.wire.rpc.acceptor import Inbound
from shardkv.wire.security.auth import Login
from shardkv_addons.http.connection import Connection as HttpConnection
from shardkv_addons.http.proxy import HttpProxy
from shardkv_addons.resp.connection import Connection as RedisConnection
from shardkv_addons.resp.proxy import RedisProxy
from tests.gateway.grpc_world import Context, FrontEnd, RpcFailure, after_attempts
from tests.sim.environment.network import SimDialer
from tests.sim.loop import Host, world_time
from tests.sim.processes import Process
from tests.sim.shared.access import User
from tests.sim.shared.grpc_door import Failed
from tests.sim.shared.logins import dialer_for
from tests.sim.world import World
from tests.wire.untracked import Untracked

SOCKET_SECONDS = 0.0002  # The delay between a proxy and its client, which are on one machine.
PACKET_SECONDS = 0.00001  # The time between two packets of a request.
PROXY_TIMEOUTS = (0.5, 1.0, 4.0)
DEATH_POLL_SECONDS = 0.25


def simulated_time_of_day() -> AbstractContextManager[object]:
    """The Redis proxy converts timestamps with `time.time_ns`, but a simulation replaces only `time.time`."""
    return mock.patch("time.time_ns", _time_ns)


def _time_ns() -> int:
    return int(time.time() * 1e9)


class StreamingFrontEnd(FrontEnd):
    async def stream(self, method: str, request: Any, metadata: Any, replies: asyncio.Queue) -> None:
        """Make a call that puts its replies into the queue. Raises RpcFailure."""

        async def find(details: Any) -> Any:
            return grpc.unary_stream_rpc_method_handler(getattr(self._service, method), request.FromString)

        context = Context(request=request, metadata=metadata)
        context.write = replies.put
        details = SimpleNamespace(method=f"/shardkv.shardkv.KV/{method}")
        handler = await self.interceptor.intercept_service(find, details)
        await handler.stream_stream(None, context)


class Channel:
    """A gRPC channel that sends each call to a random replica."""

    def __init__(self, world: World, rng: Random) -> None:
        self._world, self._rng = world, rng
        self._front_ends: dict[Host, StreamingFrontEnd] = {}

    async def call(self, user: User, method: str, request: Any, seconds: float, earlier_attempts: int) -> Any:
        """Make one attempt. Raises Failed."""
        metadata = after_attempts(earlier_attempts) + _metadata_of(user)
        host, task = await self._begin(lambda front_end: front_end.call(method, request, seconds, metadata))
        deadline = world_time() + seconds
        try:
            while host.alive and not task.done() and world_time() < deadline:
                await asyncio.wait([task], timeout=DEATH_POLL_SECONDS)
        finally:
            task.cancel()  # gRPC does that too if the caller has gone, or its deadline has passed.
        return _reply_of(host, task)

    async def stream(self, user: User, method: str, request: Any) -> AsyncIterator[Any]:
        """Yield the replies of a call that has no deadline. Raises Failed."""
        metadata, replies = _metadata_of(user), asyncio.Queue()
        host, task = await self._begin(lambda front_end: front_end.stream(method, request, metadata, replies))
        task.add_done_callback(lambda _: replies.put_nowait(None))
        try:
            while host.alive:
                try:
                    async with asyncio.timeout(DEATH_POLL_SECONDS):
                        reply = await replies.get()
                except TimeoutError:
                    continue
                if reply is None:
                    break
                yield reply
        finally:
            task.cancel()
        _reply_of(host, task)

    async def _begin(self, serve: Callable[[StreamingFrontEnd], Awaitable]) -> tuple[Host, asyncio.Task]:
        process = self._rng.choice([each for each in self._world.processes.values() if each.gid])
        if process.server is None:
            await asyncio.sleep(DEATH_POLL_SECONDS)
            raise Failed("", "the connection was refused")
        host = process.host
        return host, asyncio.create_task(self._serve(process, host, serve), context=host.context.copy())

    async def _serve(
        self, process: Process, host: Host, serve: Callable[[StreamingFrontEnd], Awaitable]
    ) -> Any:
        if process.host is not host:
            return None
        if host not in self._front_ends:
            self._front_ends[host] = self._start_front_end(process, host)
        try:
            return await serve(self._front_ends[host])
        except RpcFailure as failure:
            return failure

    def _start_front_end(self, process: Process, host: Host) -> StreamingFrontEnd:
        world, rng = self._world, Random(self._rng.random())
        gateway = Gateway(world.controllers, Limits(), lambda login: dialer_for(world, host, login), rng)
        return StreamingFrontEnd(KVService(process.group, gateway), world.entrance.access)


def _metadata_of(user: User) -> list[tuple[str, str]]:
    return [] if user.login is None else [("authorization", f"Bearer {user.name}:{user.login.token}")]


def _reply_of(host: Host, task: asyncio.Task) -> Any:
    if not host.alive or not task.done():
        raise Failed("", "the connection broke, or the deadline has passed")
    if isinstance(reply := task.result(), RpcFailure):
        raise Failed(reply.reason, str(reply))
    return reply


class Socket:
    """A client's connection to a proxy. To the proxy, this object is the transport."""

    def __init__(self, host: Host, create_protocol) -> None:
        self.reader = asyncio.StreamReader()
        self._loop, self._context = asyncio.get_running_loop(), host.context.copy()
        self._is_closed = False
        self._protocol = self._context.run(create_protocol, Inbound("client:1", "client", 0.0, Untracked()))
        self._context.run(self._protocol.connection_made, self)

    # ---- The client's side

    def send(self, *packets: bytes) -> None:
        for number, packet in enumerate(filter(None, packets)):
            delay = SOCKET_SECONDS + number * PACKET_SECONDS
            self._loop.call_later(delay, self._receive, packet, context=self._context)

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
