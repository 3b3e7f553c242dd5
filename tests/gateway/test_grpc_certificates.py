"""Processes whose certificates are valid only for their groups cannot forward for a gRPC caller without a
token, which learns the right address from a trailer.
"""

import os
from contextlib import ExitStack
from functools import partial
from ipaddress import ip_address
from pathlib import Path

import grpc
import pytest
from cryptography import x509

from bench.live import LiveCluster
from shardkv import shardkv_pb2 as pb
from shardkv.kv_pb2_grpc import KVStub
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.controller_pb2_grpc import ControllerStub
from shardkv.wire.security.auth import NodeName
from shardkv_ops.process.certificates import Authority
from tests.gateway.grpc_calls import SECONDS, trailers_of

pytestmark = pytest.mark.processes


def for_groups(authority: Authority, gids: tuple[int, ...], to: Path) -> None:
    """Create one certificate that names each of these groups, because a local cluster has only one."""
    names = [x509.UniformResourceIdentifier(NodeName("shardkv", gid).uri) for gid in gids]
    usages = [x509.ExtendedKeyUsageOID.SERVER_AUTH, x509.ExtendedKeyUsageOID.CLIENT_AUTH]
    authority._sign(to, "node", usages, [x509.IPAddress(ip_address("127.0.0.1")), *names])


def test_calls_are_forwarded_or_name_the_leader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    authority = Authority(tmp_path)
    for_groups(authority, (0, 1, 2), tmp_path / "node")
    authority.for_user("ann", tmp_path / "ann")
    for kind, path in (
        ("CERT", tmp_path / "node.pem"),
        ("KEY", tmp_path / "node.key"),
        ("CA", authority.certificate),
    ):
        monkeypatch.setenv(f"SHARDKV_TLS_{kind}", str(path))
    files = (authority.certificate, tmp_path / "ann.key", tmp_path / "ann.pem")
    credentials = grpc.ssl_channel_credentials(*(path.read_bytes() for path in files))
    with (
        LiveCluster(groups=2, shards=1, replicas=2, controllers=2, ephemeral=True, auto="off") as live,
        ExitStack() as stack,
    ):
        processes = live.cluster().processes
        channels = {
            each.address: stack.enter_context(grpc.secure_channel(each.address, credentials))
            for each in processes
        }
        stubs = {each.address: KVStub(channels[each.address]) for each in processes if each.role == "group"}
        incr = pb.IncrRequest(key=b"n", by=1, identity=pb.Identity(session=b"s" * 16, seq=1))
        assert {stub.Incr(incr, timeout=SECONDS).value for stub in stubs.values()} == {1}, (
            "the connection is still open"
        )

        token = live.run("admin", "user", "add", "ann", "--role", "admin").strip()
        live.run("admin", "access", "enable")
        gid = live.json("admin", "query")["shards"][0]["gid"]
        leader, own = live.leader(gid).address, live.cluster().addresses("group", gid)
        for address, stub in stubs.items():
            wrong = [("authorization", "Bearer ann:wrong")]
            assert trailers_of(partial(stub.Get, pb.GetRequest(key=b"n"), timeout=SECONDS, metadata=wrong))
            reason = "not-leader" if address in own else "wrong-group"
            redirect = {} if address == leader else {"shardkv-error": reason, "shardkv-address": leader}
            assert trailers_of(partial(stub.Incr, incr, timeout=SECONDS)) == redirect
            snapshot = pb.OpenSnapshotRequest(start=b"a", end=b"z")
            assert trailers_of(partial(stub.OpenSnapshot, snapshot, timeout=SECONDS)) == redirect
            watch = stub.Watch(pb.WatchRequest(), timeout=SECONDS)
            denied = {"shardkv-error": "denied", "shardkv-address": leader}
            assert trailers_of(watch.__next__) == ({} if address in own else denied)
            watch.cancel()
            bearer = [("authorization", f"Bearer ann:{token}")]
            assert stub.Incr(incr, timeout=SECONDS, metadata=bearer).value == 1, (
                "a user has one set of sessions"
            )

        leader = live.leader(0).address
        for address in live.controllers:
            request = ctl.AdminRequest(session=os.urandom(16), seq=1, pin=ctl.Pin(shard=1, pinned=True))
            admin = partial(ControllerStub(channels[address]).Admin, request, timeout=SECONDS)
            assert trailers_of(admin).get("shardkv-address", address) == leader
            assert not trailers_of(partial(admin, metadata=bearer))
