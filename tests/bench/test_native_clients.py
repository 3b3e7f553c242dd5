"""The benchmark with native clients counts only loads whose replies are all successes, and pairs its ratios."""

import itertools
import os
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import grpc
import pytest

from bench.redis_proxy import redis_process
from bench.vs_etcd import h2load, native_clients, redis_load

pytestmark = pytest.mark.processes
needs_h2load = pytest.mark.skipif(not shutil.which("h2load"), reason="h2load is not installed")
needs_redis = pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed")


@contextmanager
def grpc_server(failing_call):
    calls = itertools.count()

    def put(request, context):
        if next(calls) == failing_call:
            context.abort(grpc.StatusCode.UNAVAILABLE, "busy")
        return b""

    methods = {"Put": grpc.unary_unary_rpc_method_handler(put)}
    with ThreadPoolExecutor(1) as pool:
        server = grpc.server(pool, [grpc.method_handlers_generic_handler("shardkv.shardkv.KV", methods)])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            yield native_clients.our_grpc(f"127.0.0.1:{port}", "put", "key")
        finally:
            server.stop(None).wait()


@contextmanager
def http_server(failing_call):
    calls = itertools.count()

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_PUT(self):
            body = self.rfile.read(int(self.headers["Content-Length"]))
            is_right = (self.path, body) == ("/v1/kv/key", native_clients.VALUE)
            self.send_response(204 if is_right and next(calls) != failing_call else 503)
            self.send_header("Content-Length", "0")
            self.end_headers()

        def log_message(self, *_):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        try:
            yield native_clients.our_http(f"127.0.0.1:{server.server_port}", "put", "key")
        finally:
            server.shutdown()
            thread.join()


@needs_h2load
@pytest.mark.parametrize("server", [grpc_server, http_server])
def test_a_load_of_successes_has_figures(server):
    with server(failing_call=None) as request:
        figures = h2load.measure([request], [os.getpid()], 0.5)
    assert min(figures["ops_per_s"], figures["p50_ms"], figures["server_cpu_us"]) > 0


@needs_h2load
@pytest.mark.parametrize(("server", "message"), [(grpc_server, r"1 of \d+ gRPC calls"), (http_server, "503")])
def test_a_single_failed_reply_fails_the_load(server, message):
    with server(failing_call=2) as request, pytest.raises(h2load.LoadFailed, match=message):
        h2load.measure([request], [os.getpid()], 0.1)


@needs_redis
def test_a_load_on_the_redis_proxy_has_figures():
    figures = native_clients.measure_shardkv(0.1, ["redis"])
    assert list(figures) == ["redis put", "redis get"]
    for load in figures.values():
        assert min(load["ops_per_s"], load["p50_ms"], load["server_cpu_us"]) > 0


@needs_redis
def test_an_error_reply_fails_a_redis_load():
    with redis_process() as (port, pid):
        assert redis_load.values(port, 2) == ["", ""]
        with pytest.raises(h2load.LoadFailed, match="not an integer"):
            redis_load.measure(port, ["INCRBY", redis_load.KEY, "many"], 2, [pid], 0.1)


def test_the_table_compares_each_interface_with_each_baseline():
    def round_of(rates):
        return {
            f"{name} {operation}": {"ops_per_s": rate, "p50_ms": 1, "server_cpu_us": 2}
            for name, rate in zip(("etcd grpc", "etcd json", "grpc", "http"), rates, strict=True)
            for operation in ("put", "get")
        }

    lines = native_clients.table([round_of([400, 200, 100, 200]), round_of([800, 400, 100, 400])])
    ratios = "0.50 (0.50 – 0.50) | 1.00 (1.00 – 1.00) | 3.00 (2.00 – 4.00)"
    assert f"| shardkv, plain HTTP routes, puts | 300 | 1 | 2 | {ratios} |" in lines
