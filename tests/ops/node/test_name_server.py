"""Real nodes, commands, clerks and the Redis proxy whose name server becomes slow, hangs, and moves a name."""

import json
import os
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from subprocess import PIPE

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

# Every process resolves names by this file. A lookup ends once it is as old as the file's `seconds`.
RESOLVER = """
import json, pathlib, socket, time
look_up, sleep, file = socket.getaddrinfo, time.sleep, pathlib.Path(__file__).with_name("names.json")
def getaddrinfo(host, *rest, **options):
    began = time.monotonic()
    if not str(host).endswith(".test"):
        return look_up(host, *rest, **options)
    while time.monotonic() - began < (names := json.loads(file.read_text()))["seconds"]:
        sleep(0.1)
    return [found for ip in names[host] for found in look_up(ip, *rest, **options)]
socket.getaddrinfo = getaddrinfo
"""
# For each line of input, it writes with a blocking clerk and, in a forked child, with the same one.
BLOCKING = """
import os, sys
from shardkv import ShardClerk
clerk = ShardClerk.from_env()
for line in sys.stdin:
    clerk.put("blocking", line, timeout=30)
    if os.fork() == 0:
        clerk.put("child", line, timeout=30)
        os._exit(0)
    print(os.wait()[1], flush=True)
"""
GEVENT = f"from gevent import monkey; monkey.patch_all(os=False)\n{BLOCKING}"
ASYNC = """
import asyncio, sys
from shardkv import AsyncShardClerk
async def main():
    clerk = AsyncShardClerk.from_env()
    while line := await asyncio.to_thread(sys.stdin.readline):
        await clerk.put("async", line, timeout=30)
        print(0, flush=True)
asyncio.run(main())
"""


@pytest.mark.timeout(300)
def test_clients_and_servers_outlast_a_name_server_that_is_slow_or_hangs(tmp_path, monkeypatch):
    port = free_port_base(PORTS + 1)
    monkeypatch.chdir(tmp_path)
    Path("sitecustomize.py").write_text(RESOLVER)
    nursery.add_release(tmp_path)
    Path("secret").write_text(fresh_secret())
    variables = os.environ | {
        "PYTHONPATH": str(tmp_path),
        "SHARDKV_CONTROLLERS": f"kv.test:{port}",
        "SHARDKV_SECRET_FILE": "secret",
    }
    ips = {f"n{n}.test": f"127.0.64.{n}" for n in (1, 2, 3)}

    def publish(seconds):
        names = {host: [ip] for host, ip in ips.items()} | {"kv.test": list(ips.values()), "seconds": seconds}
        Path("names.new").write_text(json.dumps(names))
        Path("names.new").replace("names.json")

    def run(*lines):
        """Run commands together, and return their outputs."""
        commands = [start(*SHARDKV, *line.split(), stdout=PIPE) for line in lines]
        outputs = [command.communicate()[0] for command in commands]
        for command, output in zip(commands, outputs, strict=True):  # `status` fails during an election.
            assert command.returncode == ('"verdict": "critical"' in output), output
        return outputs

    def listens(ip, port):
        with suppress(OSError), socket.create_connection((ip, port)):
            return True
        return False

    def start(*arguments, **pipes):
        process = stack.enter_context(subprocess.Popen([*arguments], env=variables, text=True, **pipes))
        stack.callback(lambda: process.poll() is None and kill_with_children(process.pid))
        return process

    def start_node(host):
        options = f"--address {host} --port {port} --join kv.test:{port} --data {host} --slots 1 --no-metrics"
        # To listen on a name, uvloop would ask the system's resolver instead of ours.
        node = start(*SHARDKV, "node", *options.split(), "--listen", ips[host])
        until(lambda: listens(ips[host], port), 60)
        return node

    def write_with_all_clients():
        for program in programs:
            print("value", file=program.stdin, flush=True)
        assert [program.stdout.readline() for program in programs] == ["0\n"] * len(programs)
        assert proxy.incr("redis")

    with ExitStack() as stack:
        publish(seconds=0)
        nodes = {host: start_node(host) for host in ips}
        run("init")
        run("put k v")

        # The common name leads to a node, which names a controller, which names the replicas.
        publish(seconds=5)
        value, status = run("get k", "status -o json")
        assert value.strip() == "v" and not json.loads(status)["problems"]

        publish(seconds=0)
        start(*SHARDKV, "serve", "redis", "--port", str(port + PORTS))
        until(lambda: listens("127.0.0.1", port + PORTS), 60)
        proxy = stack.enter_context(redis.Redis("127.0.0.1", port + PORTS))
        programs = [
            start(sys.executable, "-c", each, stdin=PIPE, stdout=PIPE) for each in (BLOCKING, GEVENT, ASYNC)
        ]
        write_with_all_clients()
        (status,) = run("status -o json")
        replicas = json.loads(status)["groups"]["1"]
        leader = next(address for address, replica in replicas.items() if replica["role"] == "leader")
        moving = leader.partition(":")[0]

        publish(seconds=3600)
        kill_with_children(nodes.pop(moving).pid)
        write_with_all_clients()

        # Without the node that has moved, there is no majority.
        ips[moving] = "127.0.64.4"
        publish(seconds=0.3)
        start_node(moving)
        until(lambda: not json.loads(run("status -o json")[0])["problems"], 60, poll_seconds=2.0)
        kill_with_children(nodes.popitem()[1].pid)
        write_with_all_clients()
