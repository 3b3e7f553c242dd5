"""A Redis proxy serves a cluster of nodes with a certificate that has no permissions. The same cluster
serves a gRPC admin who has only a certificate at each node's port.
"""

import os
import subprocess
import sys
import time
from pathlib import Path

import grpc
import pytest
import redis

from shardkv import shardkv_pb2 as pb
from shardkv.kv_pb2_grpc import KVStub
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.controller_pb2_grpc import ControllerStub
from shardkv.testing import SHARDKV
from tests.ops.node.command_line import run
from tests.ops.node.loopback_nodes import HOSTS, Nodes

pytestmark = [
    pytest.mark.processes,
    pytest.mark.timeout(240),
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux has all of 127/8 on loopback"),
]


def files(name):
    return f"--tls-cert pki/{name}.pem --tls-key pki/{name}.key --tls-ca pki/ca.pem"


def shardkv(line):
    return subprocess.run([*SHARDKV, *line.split()], capture_output=True, text=True, timeout=100)


def test_the_certificate_that_the_error_suggests_serves_users_and_nobody_else(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run(f"certs pki --node {','.join(HOSTS[:3])}")
    run("certs pki --client --name root")
    with Nodes(lambda n: files(f"{HOSTS[n]}/node")) as nodes:
        for n in range(3):
            nodes.start(n)
        serve = f"serve redis --port 0 --controllers {nodes.join}"
        assert "`shardkv certs DIR --redis`" in shardkv(f"{serve} {files('root')}").stderr
        run("certs pki --redis")
        nodes.run("init --admin root")
        token = shardkv(
            f"admin user add app --role read-write --controllers {nodes.join} {files('root')}"
        ).stdout
        proxy = nodes.spawn([*SHARDKV, *f"{serve} {files('redis')}".split()], stdout=subprocess.PIPE)
        address = f"{proxy.stdout.readline().split()[-1]}/0?ssl_ca_certs=pki/ca.pem"
        with redis.Redis.from_url(f"rediss://app:{token.strip()}@{address}") as client:
            assert client.set("k", "v") and client.get("k") == b"v"
        with redis.Redis.from_url(f"rediss://{address}") as client, pytest.raises(redis.AuthenticationError):
            client.get("k")
        for address in nodes.addresses:
            call_by_certificate(address)
        nodes.kill(0, 1, 2)


def call_by_certificate(address):
    pems = (Path("pki", name).read_bytes() for name in ("ca.pem", "root.key", "root.pem"))
    with grpc.secure_channel(address, grpc.ssl_channel_credentials(*pems)) as channel:
        KVStub(channel).Put(pb.PutRequest(key=b"k"), timeout=30, wait_for_ready=True)
        request = ctl.AdminRequest(session=os.urandom(16), seq=1, issued_ms=int(1000 * time.time()))
        request.set_quota.user, request.set_quota.operations = "app", 100
        assert not ControllerStub(channel).Admin(request, timeout=30).refusal
