"""Processes whose certificate is valid for every process forward all gRPC calls of users without a token."""

import asyncio
import json
import os
import time
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import count
from pathlib import Path

import grpc
import pytest

from bench.live import LiveCluster
from shardkv import shardkv_pb2 as pb
from shardkv.kv_pb2_grpc import KVStub
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.controller_pb2_grpc import ControllerStub
from shardkv.wire.calls import Code, parse_reply
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv.wire.security.auth import AssertedLogin, NodeName, certificate_id
from shardkv.wire.security.tls import Tls
from shardkv_ops.process.certificates import Authority
from tests.gateway.grpc_calls import SECONDS, trailers_of
from tests.helpers.waiting import until

pytestmark = [pytest.mark.processes, pytest.mark.timeout(180)]

NEAR, FAR = b"app/a", b"app/z"  # These keys lie in different groups.
NUMBERS = count(1)


def identity():
    return pb.Identity(session=b"s" * 16, seq=next(NUMBERS))


def add_to_both(**fields):
    return pb.TxnRequest(write=[{"key": NEAR, "add": 1}, {"key": FAR, "add": 1}], identity=identity(), **fields)


class Site:
    """Two groups and two controllers, with access control, and users who log in by certificate."""

    def __init__(self, live, authority, stack):
        self.live, self.authority, self.stack = live, authority, stack
        self.tokens = {
            name: live.run("admin", "user", "add", name, "--role", *role).strip()
            for name, role in (
                ("ann", ["read-write", "--prefix", "app/"]),
                ("bob", ["read-write"]),
                ("cy", ["read-write"]),
                ("root", ["admin"]),
            )
        }
        live.run("admin", "quota", "set", "--for-user", "cy", "--connections", "1")
        live.run("admin", "split", "1", "app/m", "--wait")
        low, high = live.json("admin", "query")["shards"]
        self.near, self.far = low["gid"], 3 - low["gid"]
        live.run("admin", "move", str(high["id"]), str(self.far), "--wait")
        live.run("admin", "access", "enable")
        self.replicas = [each for each in live.cluster().processes if each.role == "group"]
        for process in self.replicas:
            get = partial(self.stub("ann", process.address).Get, pb.GetRequest(key=b"other"), timeout=SECONDS)
            # The controllers of an older release reply before the groups enforce the change.
            if "PYTHONPATH" in os.environ:
                until(lambda get=get: trailers_of(get).get("shardkv-error") == "denied", seconds=SECONDS)
            assert trailers_of(get).get("shardkv-error") == "denied"

    def stub(self, user, address, kind=KVStub):
        path = self.authority.directory / user
        if not path.with_suffix(".pem").exists():
            self.authority.for_user(user, path)
        files = (self.authority.certificate, path.with_suffix(".key"), path.with_suffix(".pem"))
        credentials = grpc.ssl_channel_credentials(*(each.read_bytes() for each in files))
        return kind(self.stack.enter_context(grpc.secure_channel(address, credentials)))

    def pin(self, address):
        request = ctl.AdminRequest(session=os.urandom(16), seq=1, pin=ctl.Pin(shard=1, pinned=True))
        request.issued_ms = int(1000 * time.time())
        return trailers_of(partial(self.stub("root", address, ControllerStub).Admin, request, timeout=SECONDS))


@contextmanager
def open_site(directory, monkeypatch):
    authority = Authority(directory)
    authority.for_process(NodeName("shardkv"), ["127.0.0.1"], directory / "node")
    for kind, name in (("CERT", "node.pem"), ("KEY", "node.key"), ("CA", "ca.pem")):
        monkeypatch.setenv(f"SHARDKV_TLS_{kind}", str(directory / name))
    with LiveCluster(groups=2, shards=1, replicas=2, controllers=2, auto="off") as live, ExitStack() as stack:
        yield Site(live, authority, stack)


def is_audited(process, who, what):
    events = map(json.loads, (Path(process.data) / "audit.log").read_text().splitlines())
    return any(each.get("who") == who and each.get("what", "").startswith(what) for each in events)


def serial_of(certificate):
    return Tls(certificate, certificate, certificate).shown()["serialNumber"]


def audited(process, **fields):
    events = map(json.loads, (Path(process.data) / "audit.log").read_text().splitlines())
    return [each for each in events if fields.items() <= each.items()]


def check_origins(site, user):
    """Check that the lines of forwarded calls name a connection that the user has made, and its certificate."""
    processes = site.live.cluster().processes
    own, node = (serial_of(site.authority.directory / f"{name}.pem") for name in (user, "node"))

    def lines(**fields):
        return [line for process in processes for line in audited(process, who=user, **fields)]

    forwarded = lines(kind="login", listener="stream", serial=node)
    assert {line["origin_serial"] for line in forwarded} == {own}
    direct = lines(kind="login", listener="grpc", serial=own)
    assert {line["origin_address"] for line in forwarded} <= {line["address"] for line in direct}
    return {line["what"] for line in forwarded}


def call_as(directory, login, address, method):
    """Make an empty call on a stream, with the processes' certificate."""

    async def call():
        dialer = TcpDialer(
            tls=Tls(directory / "node.pem", directory / "node.key", directory / "ca.pem"), login=login
        )
        try:
            return parse_reply(await dialer.call(address, method, b"", SECONDS))
        finally:
            await dialer.close()

    return asyncio.run(call())


def next_change(watch):
    return next(reply.change for reply in watch if reply.HasField("change"))


def test_every_replica_serves_every_call_as_the_user(tmp_path, monkeypatch):
    with open_site(tmp_path, monkeypatch) as site:
        live, stubs = site.live, [site.stub("ann", each.address) for each in site.replicas]
        bearer = [("authorization", f"Bearer ann:{site.tokens['ann']}")]

        live.run("admin", "retain", "app/", "--for", "1h")
        since_rule = pb.HistoryRequest(start=b"app/y", end=b"app0")

        def is_retained():
            since_rule.since_ms = int(1000 * time.time())
            return not trailers_of(lambda: list(stubs[0].History(since_rule, timeout=SECONDS)))

        until(is_retained, seconds=SECONDS)

        # A repetition is applied once, at any replica and with either login, but another user's call is new.
        incr, txn = pb.IncrRequest(key=NEAR, by=1, identity=identity()), add_to_both()
        with_results = add_to_both(want_results=True)
        for metadata in ((), bearer):
            for stub in stubs:
                assert stub.Incr(incr, timeout=SECONDS, metadata=metadata).value == 1
                assert stub.Txn(txn, timeout=SECONDS, metadata=metadata).done
                assert stub.Txn(with_results, timeout=SECONDS, metadata=metadata).results == [3, 2]
        for process in site.replicas:
            bob = site.stub("bob", process.address)
            assert bob.Incr(incr, timeout=SECONDS).value == 4 and bob.Txn(txn, timeout=SECONDS).done

        for stub in stubs:
            reads = stub.Batch(pb.BatchRequest(operations=[{"get": {"key": NEAR}}, {"get": {"key": FAR}}]))
            assert [each.get.value for each in reads.results] == [b"5", b"3"]
            assert [each.value for each in stub.Txn(pb.TxnRequest(read=[NEAR, FAR])).read] == [b"5", b"3"]
            version = stub.PutIf(pb.PutIfRequest(key=b"app/v", value=b"1", version=0)).version
            assert version and stub.DeleteIf(pb.DeleteIfRequest(key=b"app/v", version=version)).done
            history = stub.History(pb.HistoryRequest(start=b"app/y", end=b"app0", since_ms=1, allow_gaps=True))
            assert [each.change.value for each in history] == [b"1", b"2", b"3"]
            fence = stub.Hold(pb.HoldRequest(key=b"app/lock", ttl_ms=60_000, identity=identity())).fence
            stub.Renew(pb.RenewRequest(key=b"app/lock", fence=fence, ttl_ms=60_000))
            stub.Release(pb.ReleaseRequest(key=b"app/lock", fence=fence))
            snapshot = stub.OpenSnapshot(pb.OpenSnapshotRequest(start=b"app/", end=b"app0")).snapshot
            values = stubs[0].SnapshotGet(pb.SnapshotGetRequest(snapshot=snapshot, keys=[NEAR, FAR])).values
            assert [each.value for each in values] == [b"5", b"3"]
            stubs[-1].CloseSnapshot(pb.CloseSnapshotRequest(snapshot=snapshot))
            # Only the executing replicas check the keys of a snapshot.
            outside = partial(stub.OpenSnapshot, pb.OpenSnapshotRequest(start=b"a", end=b"b"))
            assert trailers_of(outside) == {"shardkv-error": "denied"}

        # The executing replica counts the user's connections from all the others.
        first, second = (site.stub("cy", each.address) for each in site.replicas if each.gid == site.near)
        put = pb.PutRequest(key=FAR, value=b"3")
        first.Put(put, timeout=SECONDS)
        assert trailers_of(partial(second.Put, put, timeout=1.5))["shardkv-error"] == "busy"
        until(partial(is_audited, live.leader(site.far), "cy", "asserted login"), seconds=SECONDS)

        for address in live.controllers:
            if address != (leader := live.leader(0)).address:
                assert site.pin(address) == {}
                until(partial(is_audited, leader, "root", "pin"), seconds=SECONDS)
                assert audited(leader, kind="admin", origin_serial=serial_of(tmp_path / "root.pem"))
        assert check_origins(site, "root") == {"asserted login"}
        assert check_origins(site, "ann") == {"asserted login", "login"}

        watches = [stub.Watch(pb.WatchRequest(start=b"app/x", end=b"app0"), timeout=SECONDS) for stub in stubs]
        assert [next_change(watch).value for watch in watches] == [b"3"] * 4
        stubs[0].Put(pb.PutRequest(key=FAR, value=b"new"))
        assert [next_change(watch).value for watch in watches] == [b"new"] * 4
        live.run("admin", "user", "remove", "ann")
        assert {trailers_of(partial(list, watch))["shardkv-error"] for watch in watches} == {"denied"}

        # A revocation ends a forwarded watch, and the executing replica checks the user's certificate too.
        near = live.leader(site.near).address
        watch = site.stub("bob", near).Watch(pb.WatchRequest(start=b"app/x", end=b"app0"), timeout=SECONDS)
        assert next_change(watch).value == b"new"
        shown = Tls(tmp_path / "bob.pem", tmp_path / "bob.key", tmp_path / "ca.pem").shown()
        bob = AssertedLogin("bob", certificate_id(shown).hex())
        status = partial(call_as, tmp_path, bob, live.leader(site.far).address, "kv.status")
        assert status()[0] is Code.OK
        live.run("admin", "revoke", str(tmp_path), "--for-user", "bob")
        with pytest.raises(grpc.RpcError) as ended:
            list(watch)
        assert ended.value.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.PERMISSION_DENIED)
        assert b"is revoked" in status()[1]
