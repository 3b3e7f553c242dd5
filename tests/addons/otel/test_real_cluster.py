"""Each traced method gives exactly one span on a real cluster, and an application exports its spans."""

import asyncio
import os
import subprocess
import sys
import threading
from contextlib import AsyncExitStack
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

from shardkv import AsyncShardClerk
from shardkv_addons.otel.methods import Traced, rows
from tests.check.shell_blocks import shell_blocks
from tests.client.both_clerks import done
from tests.helpers.clerk_methods import END, KEY, KEYS, METHODS, PREFIX, START, VALUE, result_of
from tests.package.wheels import build_wheel, copy_source

pytestmark = pytest.mark.processes

SAMPLES = {KEY: "key", KEYS: ["key", "other"], VALUE: b"0", START: "a", END: "z", PREFIX: "k"}
READS = {"get": "key", "get_entry": "key", "multi_get": ["key"], "scan": "a", "list_keys": "k", "count": "a"}


class Tour:
    """Makes each call of either clerk, and checks its span."""

    def __init__(self, clerk, traces, address):
        self.address = address
        self.clerk, self.traces, self.seen = clerk, traces, set()
        self.is_async = isinstance(clerk, AsyncShardClerk)

    def expect(self, *names):
        spans = self.traces.take()
        assert [span.name for span in spans] == list(names)
        for span in spans:
            assert f"{span.attributes['server.address']}:{span.attributes['server.port']}" == self.address
        self.seen.update(names)

    async def call(self, prefix, instance, name, *arguments):
        result = await result_of(getattr(instance, name)(*arguments))
        self.expect(prefix + name)
        return result

    async def enter(self, stack, block):
        return await stack.enter_async_context(block) if self.is_async else stack.enter_context(block)

    async def run(self):
        namespace = self.clerk.namespace("n/")
        for keys in (self.clerk, namespace):
            await self.keys(keys)
            await self.streams(keys)
            await self.transactions(namespace.within if keys is namespace else lambda tx: tx)
            await self.snapshots(keys)
            await self.queues(keys)
        await self.locks()

    async def keys(self, keys):
        for method in METHODS:
            if hasattr(keys, method.name):
                await result_of(method.call(keys, SAMPLES))
                self.expect(method.name)

        async def async_function(tx): ...

        await done(keys.transact(async_function if self.is_async else lambda tx: None))
        self.expect("transaction")
        for name in ("commit", "execute"):
            await self.call("atomic.", keys.atomic().put("a", b"1").put(b"\xf0", b"1"), name)
        async with AsyncExitStack() as stack:
            (await self.enter(stack, keys.batch())).put("a", b"1")
        self.expect("batch")

    async def streams(self, keys):
        with keys.watch("a") as watch:
            await done(watch.next())
        with await done(keys.mirror("m")) as mirror:
            self.expect("watch", "mirror")
            version = await self.call("mirror.", mirror, "put_if", "m", b"1", 0)
            await self.call("mirror.", mirror, "delete_if", "m", version)

    async def transactions(self, view_of):
        async with AsyncExitStack() as stack:
            tx = await self.enter(stack, self.clerk.transaction())
            for name, argument in {**READS, "get_many": ["a"], "get_entries": ["a"], "incr": "count"}.items():
                await self.call("transaction.", view_of(tx), name, argument)
            await self.call("transaction.", tx, "saw_one_moment")
        self.expect("transaction.commit")
        await self.call("transaction.", tx, "settle")
        with pytest.raises(ValueError, match="no claim"):
            await done(self.clerk.settle(None))
        self.expect("settle")

    async def snapshots(self, keys):
        async with AsyncExitStack() as stack:
            snapshot = await self.enter(stack, keys.snapshot())
            self.expect("snapshot")
            for name, argument in READS.items():
                await self.call("snapshot.", snapshot, name, argument)
        self.expect("snapshot.close")

    async def queues(self, keys):
        queue = keys.queue("~jobs", max_attempts=1)
        await self.call("queue.", queue, "put", b"job")
        for name in ("wait", "size", "stats"):
            await self.call("queue.", queue, name)
        for names in (["release"], ["finish", "reinstate"], ["retry"]):
            (job,) = await self.call("queue.", queue, "take")
            for name in names:
                await self.call("queue.", queue, name, job)
        (buried,) = await self.call("queue.", queue, "buried")
        for name in ("put_back", "discard"):
            await self.call("queue.", queue, name, buried)
        for name in ("purge", "close"):
            await self.call("queue.", queue, name)

    async def locks(self):
        registration = self.clerk.register("service", "here")
        await self.call("lock.", registration, "acquire")
        await self.call("lock.", registration, "update", "there")
        await self.call("", self.clerk, "holder", "lock")
        await self.call("lock.", registration, "release")


@pytest.mark.parametrize("is_async", [False, True])
def test_each_traced_method_gives_one_span(is_async, traces, shardkv_cluster, shardkv_clerk):
    async def main():
        async with shardkv_cluster.async_clerk() as async_clerk:
            tour = Tour(async_clerk if is_async else shardkv_clerk, traces, *shardkv_cluster.controllers)
            await tour.run()
            return tour.seen

    traces.take()
    operations = {how.operation.format(name) for _, name, how in rows() if isinstance(how, Traced)}
    assert asyncio.run(main()) == operations


# It has no code for tracing. FastAPI gives each request a span by itself.
APPLICATION = """
import sys
import fastapi, shardkv
from fastapi.testclient import TestClient

assert shardkv.__file__.startswith(sys.argv[1]), "shardkv must come from the wheel"
app = fastapi.FastAPI(telemetry={"auto_configure": False})
clerk, async_clerk = shardkv.ShardClerk.from_env(), shardkv.AsyncShardClerk.from_env()

@app.post("/visits")
def visit():
    with clerk.lock("secret/lock"):
        clerk.transact(lambda tx: tx.add("secret/visits"))

@app.get("/visits")
async def visits():
    return int(await async_clerk.get("secret/visits"))

with TestClient(app) as browser:
    browser.post("/visits").raise_for_status()
    assert browser.get("/visits").json() == 1
"""


@pytest.fixture
def receiver():
    """An OTLP receiver, whose `bodies` are those of the requests that it has got."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            server.bodies.append(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response(200)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.bodies = []
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def test_an_application_exports_spans_under_its_requests_without_any_code(
    receiver, shardkv_cluster, shardkv_clerk, tmp_path
):
    copy_source(tmp_path / "source")
    wheel, installed = build_wheel(tmp_path / "source", tmp_path / "out"), tmp_path / "installed"
    install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-index", "--no-deps", "--no-compile"]
    subprocess.run([*install, "--target", installed, wheel], check=True, timeout=60)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("OTEL_")} | {
        "PYTHONPATH": str(installed),
        "SHARDKV_CONTROLLERS": shardkv_cluster.controllers[0],
        "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{receiver.server_port}",
        "OTEL_EXPORTER_OTLP_PROTOCOL": "http/protobuf",
        "OTEL_METRICS_EXPORTER": "none",
        "OTEL_LOGS_EXPORTER": "none",
    }
    launcher = Path(sys.executable).with_name("opentelemetry-instrument")
    command = [launcher, sys.executable, "-c", APPLICATION, installed]
    subprocess.run(command, check=True, env=environment, timeout=60)

    exported = ExportTraceServiceRequest.FromString(b"".join(receiver.bodies))
    scopes = [scope for resource in exported.resource_spans for scope in resource.scope_spans]
    spans = [(scope.scope.name, span) for scope in scopes for span in scope.spans]
    requests = {span.trace_id: span.name for _, span in spans if not span.parent_span_id}
    ours = [span for scope, span in spans if scope == "shardkv.otel"]
    assert [(requests[span.trace_id], span.name) for span in ours] == [
        ("POST /visits", "lock.acquire"),
        ("POST /visits", "transaction"),
        ("POST /visits", "lock.release"),
        ("GET /visits", "get"),
    ]
    assert "secret" not in str(ours)


def test_the_launcher_prints_a_span_with_the_command_of_the_manual(shardkv_cluster, tmp_path):
    (block,) = (
        each for each in shell_blocks("docs/addons/tracing.md") if "opentelemetry-instrument" in each.text
    )
    command = block.text.splitlines()[0]
    program = f"import shardkv\nwith shardkv.ShardClerk({shardkv_cluster.controllers}) as clerk: clerk.get('k')"
    (tmp_path / "app.py").write_text(program)
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    printed = subprocess.check_output(command, shell=True, cwd=tmp_path, env=environment, text=True, timeout=60)
    assert '"db.operation.name": "get"' in printed
