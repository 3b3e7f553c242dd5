"""The pool of gRPC servers starts with the first connections, and has one limit of concurrent calls."""

import asyncio
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc.aio
import pytest
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

from shardkv.gateway import interceptor as grpc_interceptor
from shardkv.gateway import open_calls
from shardkv.gateway import server as grpc_server
from shardkv.gateway.errors import MAX_MESSAGE_BYTES, CallFailed, ErrorCode
from shardkv.gateway.server import GrpcServer, pool_size
from shardkv.wire.rpc.acceptor import OPTIONS as ACCEPTOR_OPTIONS
from shardkv.wire.rpc.listener import GrpcConnections
from shardkv.wire.util.tasks import cancel_and_wait
from tests.helpers.runners import on_a_real_loop
from tests.sim.loop import run

REQUEST = health_pb2.HealthCheckRequest()


class AllowAll(grpc.aio.ServerInterceptor):
    async def intercept_service(self, continuation: Any, details: Any) -> Any:
        return await continuation(details)


def test_the_first_connection_starts_the_server_and_a_failed_start_is_tried_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    started = []

    def add_services(server: Any) -> None:
        started.append(server)
        health_pb2_grpc.add_HealthServicer_to_server(health.aio.HealthServicer(), server)

    async def scenario() -> None:
        server = GrpcServer(AllowAll(), 1 << 20, add_services)
        monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
        assert not started
        with pytest.raises(OSError):
            await server.address()
        monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
        first, second = await asyncio.gather(server.address(), server.address())
        assert first == second and len(started) == 1
        async with grpc.aio.insecure_channel(f"unix:{first}") as channel:
            answer = await health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest())
        assert answer.status == health_pb2.HealthCheckResponse.SERVING
        await server.stop()
        with pytest.raises(OSError, match="stopping"):
            await server.address()

    asyncio.run(scenario())
    assert not list(tmp_path.iterdir())


def test_connections_take_turns_among_the_servers_that_could_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert [pool_size(limit) for limit in (ACCEPTOR_OPTIONS.min_descriptors, 1024, 1 << 20)] == [1, 8, 8]

    async def scenario() -> None:
        server = GrpcServer(AllowAll(), 1 << 20, lambda _: None, max_servers=4)
        addresses = [await server.address() for _ in range(3)]
        monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
        later = [await server.address() for _ in range(6)]
        await server.stop()
        assert len(set(addresses)) == 3 and sorted(later) == sorted(2 * addresses)

    asyncio.run(scenario())


@asynccontextmanager
async def two_servers(check: Any) -> AsyncIterator[list[Any]]:
    """A stub for each server of a pool, whose health check is `check`."""

    def add_services(server: Any) -> None:
        health_pb2_grpc.add_HealthServicer_to_server(
            SimpleNamespace(Check=check, Watch=None, List=None), server
        )

    unused: Any = None
    interceptor = grpc_interceptor.AccessInterceptor(unused, GrpcConnections())
    server = GrpcServer(interceptor, 1 << 20, add_services, max_servers=2)
    async with AsyncExitStack() as stack:
        stack.push_async_callback(server.stop)
        channels = [grpc.aio.insecure_channel(f"unix:{await server.address()}") for _ in range(2)]
        yield [health_pb2_grpc.HealthStub(await stack.enter_async_context(each)) for each in channels]


@pytest.mark.costly
def test_no_call_that_a_client_has_queued_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    options = [
        (name, 200 if value == grpc_server.MAX_OPEN_CALLS else value)
        for name, value in grpc_server.GRPC_OPTIONS
    ]
    monkeypatch.setattr(grpc_server, "GRPC_OPTIONS", options)

    async def check(request: Any, context: Any) -> Any:
        return health_pb2.HealthCheckResponse()

    async def scenario() -> None:
        async with two_servers(check) as (stub, _):
            await stub.Check(REQUEST)  # The client has now received the limit.
            replies = await asyncio.gather(*(stub.Check(REQUEST) for _ in range(2000)), return_exceptions=True)
        assert replies == [health_pb2.HealthCheckResponse()] * 2000

    asyncio.run(scenario())


@pytest.mark.parametrize("has_limit", [False, True])
def test_calls_that_wait_for_python_are_not_cancelled(monkeypatch: pytest.MonkeyPatch, has_limit: bool) -> None:
    """gRPC ignores unknown options. A limit of 0 s shows that it knows this one, without a wait of 30 s."""
    name, options = "grpc.server_max_unrequested_time_in_server", dict(grpc_server.GRPC_OPTIONS)
    assert options[name] > 24 * 3600
    if has_limit:
        monkeypatch.setattr(grpc_server, "GRPC_OPTIONS", (options | {name: 0}).items())

    def add_services(server: Any) -> None:
        health_pb2_grpc.add_HealthServicer_to_server(health.aio.HealthServicer(), server)

    async def scenario() -> set[grpc.StatusCode]:
        server = GrpcServer(AllowAll(), 1 << 20, add_services)
        with grpc.insecure_channel(f"unix:{await server.address()}") as channel:
            check = health_pb2_grpc.HealthStub(channel).Check
            # This call only connects. With a limit of 0 s, it may be cancelled too.
            await asyncio.to_thread(check.future(REQUEST).code)
            # From here on, the server's event loop is blocked.
            calls = [check.future(REQUEST) for _ in range(10)]
            # gRPC rejects this call without Python, and has then received the earlier ones.
            oversized = check.future(REQUEST, metadata=[("filler", "x" * 20_000)])
            assert oversized.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
            time.sleep(0.05)  # noqa: ASYNC251
            codes = {await asyncio.to_thread(call.code) for call in calls}
        await server.stop()
        return codes

    assert asyncio.run(scenario()) - {grpc.StatusCode.OK} == (
        {grpc.StatusCode.CANCELLED} if has_limit else set()
    )


def test_the_servers_share_one_limit_of_concurrent_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(open_calls, "LIMITS", open_calls.CallLimits(calls_per_owner=2))

    async def scenario() -> None:
        running: asyncio.Queue[Any] = asyncio.Queue()
        may_reply = asyncio.Event()

        async def check(request: Any, context: Any) -> Any:
            running.put_nowait(asyncio.current_task())
            await may_reply.wait()
            return health_pb2.HealthCheckResponse()

        async with two_servers(check) as stubs:
            for cancels in (True, False, True):  # A call frees its slot, however it ends.
                may_reply.clear()
                calls = [stub.Check(REQUEST) for stub in stubs]
                tasks = [await running.get() for _ in calls]
                with pytest.raises(grpc.aio.AioRpcError) as rejected:
                    await stubs[0].Check(REQUEST)
                assert rejected.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
                assert rejected.value.trailing_metadata()["shardkv-error"] == "busy"
                if cancels:
                    assert all(call.cancel() for call in calls)
                else:
                    may_reply.set()
                    await asyncio.gather(*calls)
                await asyncio.wait(tasks)

    asyncio.run(scenario())


def test_calls_wait_for_their_connection_and_no_user_locks_out_another(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(open_calls, "LIMITS", open_calls.CallLimits(calls_per_connection=1, calls_per_owner=2))

    async def scenario() -> None:
        calls, running = open_calls.OpenCalls(), list[str]()

        async def call(name: str, peer: str, owner: str, is_stream: bool) -> None:
            try:
                await calls.enter(peer, owner, is_stream)
            except CallFailed:
                return running.append(f"{name} is rejected")
            running.append(name)
            await asyncio.Future()

        tasks = [
            asyncio.create_task(call(*each))
            for each in (
                ("first", "a", "ann", False),
                ("queued", "a", "ann", False),
                ("second", "b", "ann", False),
                ("third", "c", "ann", False),
                ("watch", "a", "ann", True),
                ("other", "d", "bob", False),
            )
        ]
        await asyncio.sleep(1)
        assert running == ["first", "second", "third is rejected", "watch", "other"]
        await cancel_and_wait(tasks[0], tasks[2])
        await asyncio.sleep(1)
        assert running[5:] == ["queued"]
        await cancel_and_wait(*tasks)

    run(scenario())


def test_watches_that_have_ended_do_not_count_toward_their_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(open_calls, "LIMITS", open_calls.CallLimits(streams_per_connection=2))

    async def scenario() -> None:
        calls = open_calls.OpenCalls()
        await calls.enter("a", "ann", is_stream=True)
        for _ in range(3):
            await asyncio.create_task(calls.enter("a", "ann", is_stream=True))
            await asyncio.sleep(1)
        await calls.enter("a", "ann", is_stream=True)
        with pytest.raises(CallFailed, match="already has 2 watches"):
            await calls.enter("a", "ann", is_stream=True)

    run(scenario())


@on_a_real_loop
async def test_a_long_message_does_not_displace_the_reason() -> None:
    async def check(request: Any, context: Any) -> None:
        raise CallFailed(ErrorCode.INVALID, "\udcff" + "ä" * 20_000)

    async with two_servers(check) as stubs:
        with pytest.raises(grpc.aio.AioRpcError) as failed:
            await stubs[0].Check(REQUEST)
    assert failed.value.trailing_metadata()["shardkv-error"] == "invalid"
    assert failed.value.details() == "?" + "ä" * (MAX_MESSAGE_BYTES // 2 - 1)
