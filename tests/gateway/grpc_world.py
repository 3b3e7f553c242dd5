"""The gRPC service of the replicas of a simulated cluster, with real gateways, called without gRPC itself."""

import asyncio
from collections.abc import Awaitable
from random import Random
from types import SimpleNamespace
from typing import Any

import grpc
import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.access.authorizer import AccessControl
from shardkv.gateway.clerks import Gateway
from shardkv.gateway.errors import CallFailed
from shardkv.gateway.interceptor import AccessInterceptor
from shardkv.gateway.service import KVService
from shardkv.server.group import GroupServer
from shardkv.shardctrler.access.accounts import Accounts
from shardkv.wire.kv.frames import Limits
from shardkv.wire.rpc.listener import GrpcConnections
from shardkv.wire.security.auth import Member
from shardkv.wire.security.secrets import Secrets
from shardkv.wire.util.tasks import cancel_and_wait
from tests.sim.environment.network import SimDialer
from tests.sim.world import World

HERE, THERE = b"\x01", b"\xf0"  # One key is in group 1, and the other in group 2.
SESSION = b"caller of gRPC.."
MAX_ATTEMPTS = 5  # The attempts of the retry policy in examples/grpc_node/connect.js.
Write = pb.TxnRequest.Write


class RpcFailure(Exception):
    """What a gRPC client learns about a failed call. Without a trailer, `reason` is empty."""

    def __init__(self, code: grpc.StatusCode, text: str | None, trailers: Any = ()) -> None:
        self.code, self.reason = code.name, dict(tuple(trailers or ())).get("shardkv-error", "")
        super().__init__(f"{self.code} {self.reason}: {text}")


class Context:
    """The context of a call with this timeout."""

    def __init__(self, seconds: float = 5.0, request: Any = None, metadata: Any = ()) -> None:
        self._seconds, self._request, self._metadata = seconds, request, metadata
        self.first_reply: asyncio.Future[Any] = asyncio.get_running_loop().create_future()

    def time_remaining(self) -> float:
        return self._seconds

    def invocation_metadata(self) -> Any:
        return self._metadata

    def peer(self) -> str:
        return "test"

    async def read(self) -> bytes:
        return self._request.SerializeToString()

    async def write(self, reply: Any) -> None:
        if not self.first_reply.done():
            self.first_reply.set_result(reply)

    async def abort(self, code: grpc.StatusCode, text: str, trailers: Any) -> None:
        raise RpcFailure(code, text, trailers)


class FrontEnd:
    """A service behind the real interceptor. By default, access control is off."""

    def __init__(self, service: KVService, access: AccessControl | None = None, certified: str = "") -> None:
        """`certified` is the name in the certificate of the callers' connection."""
        accounts, connections = Accounts(), GrpcConnections()
        connections.certificate_user = lambda peer: certified
        access = access or AccessControl(lambda: accounts, Member("c", 1, 1), Secrets(), False, Limits())
        self._service, self.interceptor = service, AccessInterceptor(access, connections)

    async def call(self, method: str, request: Any, seconds: float = 5.0, metadata: Any = ()) -> Any:
        """Make one call, and return its first reply. Raises RpcFailure."""
        is_stream, context = method in ("Watch", "History"), Context(seconds, request, metadata)

        async def find(details: Any) -> Any:
            kind = grpc.unary_stream_rpc_method_handler if is_stream else grpc.unary_unary_rpc_method_handler
            return kind(getattr(self._service, method), request.FromString)

        details = SimpleNamespace(method=f"/shardkv.shardkv.KV/{method}")
        handler = await self.interceptor.intercept_service(find, details)
        task = asyncio.create_task((handler.stream_stream or handler.stream_unary)(None, context))
        try:
            await asyncio.wait([task, context.first_reply], return_when=asyncio.FIRST_COMPLETED)
            return context.first_reply.result() if context.first_reply.done() else task.result()
        finally:
            await cancel_and_wait(task)


class SimChannel:
    """A channel to all replicas of two groups, which retries on UNAVAILABLE as gRPC's retry policy does."""

    def __init__(self, world: World, rng: Random) -> None:
        self._world, self._rng = world, rng
        self._front_ends: dict[GroupServer, FrontEnd] = {}

    async def call(self, method: str, request: Any, seconds: float) -> Any:
        """Raises RpcFailure."""
        clock, attempts = asyncio.get_running_loop().time, 0
        deadline = clock() + seconds
        while (remaining := deadline - clock()) > 0:
            server = self._rng.choice(servers(self._world, 1, 2))
            if server not in self._front_ends:
                name = f"gateway-{len(self._front_ends)}:1"
                self._front_ends[server] = FrontEnd(service_at(self._world, server, name))
            try:
                return await self._front_ends[server].call(method, request, remaining, after_attempts(attempts))
            except RpcFailure as error:
                attempts += 1
                if error.code != "UNAVAILABLE" or attempts == MAX_ATTEMPTS:
                    raise
            await asyncio.sleep(self._rng.uniform(0, min(remaining / 50, 0.1)))
        raise RpcFailure(grpc.StatusCode.DEADLINE_EXCEEDED, "the deadline has passed")


def after_attempts(count: int) -> list[tuple[str, str]]:
    """The metadata with which gRPC repeats a call."""
    return [("grpc-previous-rpc-attempts", str(count))] if count else []


def servers(world: World, *gids: int) -> list[GroupServer]:
    running = [process.server for gid in gids for process in world.of(gid)]
    return [each for each in running if isinstance(each, GroupServer)]


def leader(world: World, gid: int) -> GroupServer:
    return next(each for each in servers(world, gid) if each.replica.is_leader)


def follower(world: World, gid: int) -> GroupServer:
    return next(each for each in servers(world, gid) if not each.replica.is_leader)


def service_at(world: World, server: GroupServer, name: str = "gateway:1") -> KVService:
    """The service of one replica. Its gateway has the address `name`, and ends with the simulation."""
    rng = Random(world.rng.random())
    return KVService(
        server, Gateway(world.controllers, world.settings.limits, lambda _: SimDialer(world.network, name), rng)
    )


def identity(seq: int, acked_below: int = 0, session: bytes = SESSION) -> pb.Identity:
    return pb.Identity(session=session, seq=seq, acked_below=acked_below)


async def failure(call: Awaitable[object]) -> tuple[str, str]:
    """The status code and the reason of a call that must fail."""
    with pytest.raises((CallFailed, RpcFailure)) as failed:
        await call
    if isinstance(failed.value, RpcFailure):
        return failed.value.code, failed.value.reason
    return failed.value.status.name, failed.value.code.value


def request(seq: int, *keys: bytes, acked_below: int = 0, **fields: object) -> pb.TxnRequest:
    writes = [Write(key=key, add=1) for key in keys]
    return pb.TxnRequest(write=writes, identity=identity(seq, acked_below) if seq else None, **fields)


async def lock_keys(world: World, *keys: bytes) -> None:
    """Leave these keys of both groups prepared, until the groups resolve the transaction themselves."""
    dying = world.clerk()
    dying._core._coordinator._resolve = lambda *_: None
    steps = dying.atomic()
    for key in keys:
        steps.put(key, "1")
    await steps.commit()
