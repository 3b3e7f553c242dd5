"""Real nodes, commands, clerks and the Redis proxy that know only one name for all machines."""

import json
import os
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
import redis

from shardkv.testing import SHARDKV
from shardkv_ops.local.ports import free_port_base
from shardkv_ops.process.secret_file import fresh_secret
from tests.harness import nursery
from tests.helpers.waiting import until
from tests.ops.node.processes import PORTS, kill_with_children

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux has all of 127/8 on loopback"),
]

# Every process resolves the name to the addresses in this file.
RESOLVER = """
import pathlib, socket
look_up, hosts = socket.getaddrinfo, pathlib.Path(__file__).with_name("hosts")
socket.getaddrinfo = lambda host, *rest, **options: [
    found
    for ip in (hosts.read_text().split() if host == "localhost" else [host])
    for found in look_up(ip, *rest, **options)
]
"""
CLERKS = """
import asyncio
from shardkv import AsyncShardClerk, ShardClerk
with ShardClerk.from_env() as clerk:
    assert all(clerk.get("k") for _ in range(20))
async def main():
    async with AsyncShardClerk.from_env() as clerk:
        assert await clerk.get("k")
asyncio.run(main())
"""


@pytest.mark.timeout(240)
def test_everything_works_behind_a_paused_node_and_one_without_a_cluster(tmp_path, monkeypatch):
    port = free_port_base(PORTS + 1)
    name = f"localhost:{port}"
    monkeypatch.chdir(tmp_path)
    Path("sitecustomize.py").write_text(RESOLVER)
    nursery.add_release(tmp_path)
    Path("secret").write_text(fresh_secret())
    variables = os.environ | {
        "PYTHONPATH": str(tmp_path),
        "SHARDKV_CONTROLLERS": name,
        "SHARDKV_SECRET_FILE": "secret",
    }

    def resolve_to(*machines):
        Path("hosts.new").write_text(" ".join(f"127.0.63.{n}" for n in machines))
        Path("hosts.new").replace("hosts")

    def run(line):
        return subprocess.run([*SHARDKV, *line.split()], env=variables, capture_output=True, text=True)

    def document(line):
        done = run(f"{line} -o json")
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    def listens(ip, port):
        with suppress(OSError), socket.create_connection((ip, port)):
            return True
        return False

    with ExitStack() as stack:

        def start(line):
            process = stack.enter_context(subprocess.Popen([*SHARDKV, *line.split()], env=variables))
            stack.callback(kill_with_children, process.pid)
            return process

        def start_node(n, join=name):
            options = f"--address 127.0.63.{n} --port {port} --join {join} --data data-{n} --slots 1"
            node = start(f"node {options} --secret-file secret --no-metrics")
            until(lambda: listens(f"127.0.63.{n}", port))
            return node

        resolve_to(1, 2, 3, 4)
        # This node never finds the cluster, so it replies, but knows no controller.
        outsider = start_node(1, join=f"127.0.63.1:{port}")
        outsider.send_signal(signal.SIGSTOP)
        start_node(2), start_node(3)
        assert "every node must reply" in run("init --timeout 1").stderr
        start_node(4)
        assert document("init")["is_new"]
        assert run("put k v").returncode == 0

        outsider.send_signal(signal.SIGCONT)
        status = document("status")
        assert not status["problems"] and len(status["controllers"]) == 3
        document("admin auto")
        subprocess.run([sys.executable, "-c", CLERKS], env=variables, check=True)
        start(f"serve redis --port {port + PORTS}")
        until(lambda: listens("127.0.0.1", port + PORTS))
        with redis.Redis("127.0.0.1", port + PORTS) as client:
            assert client.incr("n") == 1

        resolve_to(1, 5, 2, 3, 4)  # The new node also finds itself before any member.
        start_node(5)
        until(lambda: len(document("admin node list")["nodes"]) == 4)
