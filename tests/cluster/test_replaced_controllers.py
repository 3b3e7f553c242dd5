"""With real processes: every part of a cluster finds controllers that were all replaced."""

import json
import os
import socket
import subprocess
import urllib.request
from contextlib import ExitStack
from pathlib import Path

import grpc
import pytest

from bench.live import SHARDKV, LiveCluster, attempt, free_port_base
from shardkv import kv_pb2_grpc as pb_grpc
from shardkv import shardkv_pb2 as pb
from shardkv.client import PermissionDenied, ShardClerk
from shardkv.wire.security.auth import Login
from shardkv.wire.util.address import split_address
from tests.cluster.real_processes import until_it_accepts
from tests.helpers.waiting import until

pytestmark = [pytest.mark.processes, pytest.mark.timeout(180)]


def test_every_part_finds_the_new_controller(tmp_path: Path) -> None:
    with LiveCluster(groups=1, replicas=3, controllers=1) as live, ExitStack() as stack:
        cluster, base = live.cluster(), free_port_base()
        new, page, proxy = (f"127.0.0.1:{base + n}" for n in range(3))
        old, *replicas = cluster.processes

        def start(*arguments: str) -> None:
            process = subprocess.Popen([*SHARDKV, *arguments], env=os.environ | live.environment)
            stack.callback(process.wait, 30)
            stack.callback(process.terminate)

        def admin(*arguments: str) -> str:
            done = attempt(live, "admin", *arguments, SHARDKV_CONTROLLERS=new)
            assert done.returncode == 0, done.stderr
            return done.stdout.strip()

        name = json.loads(Path(old.data, "identity.json").read_text())["cluster"]
        serve = ["serve", "controller", "--id", "2", "--join", new, "--cluster", name, "--web", page]
        start(*serve, "--data", str(tmp_path / "new"), "--secret-file", str(live.secret_file))
        start("serve", "redis", "--port", str(base + 2))
        start("backup", "archive", (tmp_path / "archive").as_uri(), "--interval", "0.3")
        for address in (new, proxy):
            until_it_accepts(address)
        until(Path(old.data, "backed-up.json").exists, describe=lambda: "the archiver does not start")

        live.run("admin", "member", "replace", "0", "1", f"2={new}")
        record = tmp_path / "new/backed-up.json"
        until(record.exists, describe=lambda: "the new controller has no record of the archive")
        first_record = record.read_bytes()  # It may be a copy of the old controller's.
        until(
            lambda: record.read_bytes() != first_record,
            describe=lambda: "the archiver does not report to the new controller",
        )
        for replica in replicas:
            until(
                Path(replica.data, "controllers").exists,
                describe=lambda: "a replica has not stored the new address",
            )
        cluster.kill(old)
        for replica in replicas:
            cluster.kill(replica)
        for replica in replicas:
            cluster.start(replica)  # Its `--controllers` still names the old one.

        with socket.create_connection(split_address(proxy), timeout=60) as redis:
            redis.sendall(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\nv\r\n")
            assert redis.recv(1000) == b"+OK\r\n"
        for replica in replicas:
            with grpc.insecure_channel(replica.address) as channel:  # A watch uses the gateway's clerk.
                events = pb_grpc.KVStub(channel).Watch(pb.WatchRequest(), timeout=60, wait_for_ready=True)
                assert next(events).HasField("reset")
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        assert replicas[0].address.encode() in direct.open(f"http://{page}/api/cluster", timeout=60).read()

        admin("user", "add", "root", "--role", "admin")
        token = admin("user", "add", "eve", "--role", "read-write")
        admin("access", "enable")
        with ShardClerk([new], timeout=60, login=Login("eve", token)) as eve:
            eve.put("k", "v")
            admin("user", "remove", "eve")
            with pytest.raises(PermissionDenied):
                eve.put("k", "w")
