"""The keepalive settings of the gRPC guide: servers accept them, and they reveal a silent machine."""

import json
import re
from contextlib import asynccontextmanager
from pathlib import Path

import grpc
import pytest

from shardkv.gateway.errors import is_repetition
from tests.gateway.quiet_streams import KV_WATCH, listening
from tests.gateway.silent_proxy import SilentProxy
from tests.helpers.runners import run_with
from tests.helpers.waiting import eventually
from tests.wire.streams import run_scenario

pytestmark = pytest.mark.costly


ROOT = Path(__file__).parents[2]
ROWS = re.findall(r'^ +\("(grpc\.[\w.]+)", (\d+)\),$', (ROOT / "docs/guide/grpc.md").read_text(), re.M)
SETTINGS = {name: int(value) for name, value in ROWS}


@asynccontextmanager
async def connected():
    async with listening() as main:
        main.acceptor._hello_seconds = main.acceptor._idle_seconds = 60.0
        with SilentProxy(f"127.0.0.1:{main.acceptor.port}") as proxy:
            options = [*SETTINGS.items(), ("grpc.enable_http_proxy", 0)]
            async with grpc.aio.insecure_channel(proxy.address, options) as channel:
                await channel.channel_ready()
                yield proxy, channel


def test_the_node_example_has_the_settings_of_the_guide():
    directory = ROOT / "examples" / "grpc_node"
    settings = dict(re.findall(r'"(grpc\.[\w.]+)": (\d+)', (directory / "connect.js").read_text()))
    (timeout,) = re.findall(r"pingTimeoutMs: (\d+)", (directory / "client.js").read_text())
    for_all_languages = {name: value for name, value in ROWS if not name.startswith("grpc.http2.")}
    assert settings.pop("grpc.retry_buffer_size"), "only grpc-js limits the buffers of a whole client"
    assert settings | {"grpc.keepalive_timeout_ms": timeout} == for_all_languages


@run_with(run_scenario)
async def test_a_server_accepts_the_pings_on_an_idle_connection_and_during_a_quiet_watch():
    """By default, gRPC sends GOAWAY at the third ping that is too early."""
    async with connected() as (idle_proxy, idle), connected() as (watch_proxy, watching):
        watch = watching.unary_stream(KV_WATCH)(b"")
        for proxy, channel in ((idle_proxy, idle), (watch_proxy, watching)):
            await eventually(lambda proxy=proxy: proxy.connections[0].pings >= 6, seconds=30)
            assert channel.get_state() is grpc.ChannelConnectivity.READY and len(proxy.connections) == 1
        assert not watch.done()


def test_the_retry_policy_of_the_guide_repeats_the_largest_request():
    guide = re.search(r"(?ms)^backoff = .*?^\]$", (ROOT / "docs/guide/grpc.md").read_text())[0]
    names, were_marked = {"json": json}, []
    exec(guide, names)

    async def fail_once(request, context):
        were_marked.append(is_repetition(context))
        if len(were_marked) == 1:
            await context.abort(grpc.StatusCode.UNAVAILABLE, "the first attempt fails")
        return b""

    async def scenario():
        handlers = {"Put": grpc.unary_unary_rpc_method_handler(fail_once)}
        server = grpc.aio.server(options=[("grpc.max_receive_message_length", -1)])
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("KV", handlers)])
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        options = [*names["options"], ("grpc.enable_http_proxy", 0)]
        try:
            async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", options) as channel:
                await channel.unary_unary("/KV/Put")(bytes(17 << 20), timeout=30)
        finally:
            await server.stop(None)

    run_scenario(scenario)
    assert were_marked == [False, True]


@run_with(run_scenario)
async def test_a_watch_at_a_silent_machine_ends_with_a_code_that_is_retried():
    async with connected() as (proxy, channel):
        watch = channel.unary_stream(KV_WATCH)(b"", timeout=15.0)
        proxy.is_silent = True
        assert await watch.code() is grpc.StatusCode.UNAVAILABLE
