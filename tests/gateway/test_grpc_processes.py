"""gRPC calls at real processes: forwarding with logins, the reasons of errors, and the public .proto files."""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import grpc
import pytest
from google.protobuf.descriptor_pool import DescriptorPool
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

from bench.live import LiveCluster
from shardkv import shardkv_pb2 as pb
from shardkv.kv_pb2_grpc import KVStub
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.controller_pb2_grpc import ControllerStub

pytestmark = pytest.mark.processes

SECONDS = 30


class Site:
    """A channel to each process of a cluster."""

    def __init__(self, live: LiveCluster, stack: ExitStack) -> None:
        self.live, processes = live, live.cluster().processes
        channels = [(each.role, stack.enter_context(grpc.insecure_channel(each.address))) for each in processes]
        self.groups = [channel for role, channel in channels if role == "group"]
        self.controllers = [channel for role, channel in channels if role == "controller"]

    def add_user(self, name: str, *options: str) -> list[tuple[str, str]]:
        token = self.live.run("admin", "user", "add", name, *options).strip()
        return [("authorization", f"Bearer {name}:{token}")]


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    with (
        LiveCluster(groups=2, shards=2, replicas=2, controllers=2, ephemeral=True) as live,
        ExitStack() as stack,
    ):
        yield Site(live, stack)


def failure(method: Callable[..., Any], request: Any, metadata: Any = None) -> tuple[str, str] | None:
    try:
        method(request, timeout=SECONDS, metadata=metadata)
    except grpc.RpcError as error:
        return error.code().name, dict(error.trailing_metadata())["shardkv-error"]
    return None


def test_reflection_describes_the_public_services(site: Site) -> None:
    for channel, name, file in (
        (site.groups[0], "shardkv.shardkv.KV", "shardkv/kv.proto"),
        (site.controllers[0], "shardkv.shardctrler.Controller", "shardctrler/controller.proto"),
    ):
        service = DescriptorPool(ProtoReflectionDescriptorDatabase(channel)).FindServiceByName(name)
        assert service.file.name == file and not service.file.dependencies


def test_the_health_service_lists_the_services_of_a_process(site: Site) -> None:
    reply = health_pb2_grpc.HealthStub(site.groups[0]).List(health_pb2.HealthListRequest(), timeout=SECONDS)
    assert {"", "shardkv.shardkv.KV"} <= set(reply.statuses)
    assert {each.status for each in reply.statuses.values()} == {health_pb2.HealthCheckResponse.SERVING}


def test_every_error_has_a_reason(site: Site) -> None:
    group, controller = site.groups[0], site.controllers[0]
    assert failure(KVStub(controller).Get, pb.GetRequest(key=b"k")) == ("UNIMPLEMENTED", "unimplemented")
    assert failure(group.unary_unary("/shardkv.shardkv.KV/Get"), b"\xff") == ("INVALID_ARGUMENT", "invalid")
    assert failure(group.stream_unary("/shardkv.shardkv.KV/Get"), iter(())) == ("INVALID_ARGUMENT", "invalid")
    assert failure(group.unary_unary("/grpc.health.v1.Health/Check"), b"\n\1x") == ("NOT_FOUND", "not-found")
    for channel in (group, controller):
        for path in ("Health/Check", "Health/Watch"):
            call = channel.stream_unary(f"/grpc.health.v1.{path}")
            assert failure(call, iter([b"\xff"])) == failure(call, iter(())) == ("INVALID_ARGUMENT", "invalid")
        reflect = channel.stream_unary("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo")
        assert failure(reflect, iter([b"\xff"])) == ("INVALID_ARGUMENT", "invalid")
    assert failure(ControllerStub(controller).Query, ctl.QueryRequest(num=99)) == ("NOT_FOUND", "not-found")
    KVStub(group).Put(pb.PutRequest(key=b"word", value=b"text"), timeout=SECONDS)
    reasons = {failure(KVStub(channel).Incr, pb.IncrRequest(key=b"word", by=1)) for channel in site.groups}
    assert reasons == {("FAILED_PRECONDITION", "not-a-number")}


def pin_at_every_controller(site: Site, metadata: Any) -> None:
    for channel in site.controllers:
        request = ctl.AdminRequest(session=os.urandom(16), seq=1, pin=ctl.Pin(shard=1, pinned=True))
        request.issued_ms = round(time.time() * 1000)
        assert not ControllerStub(channel).Admin(request, timeout=SECONDS, metadata=metadata).refusal


def test_forwarded_calls_have_the_callers_permissions_sessions_and_quota(site: Site) -> None:
    pin_at_every_controller(site, None)
    root = site.add_user("root", "--role", "admin")
    ann, bob = (site.add_user(name, "--role", "read-write", "--prefix", "app/") for name in ("ann", "bob"))
    reader = site.add_user("reader", "--role", "read-only")
    site.live.run("admin", "access", "enable")
    pin_at_every_controller(site, root)
    stubs, identity = [KVStub(channel) for channel in site.groups], pb.Identity(session=b"s" * 16, seq=1)
    incr = pb.IncrRequest(key=b"app/n", by=1, identity=identity)
    for stub in stubs:
        assert failure(stub.Get, pb.GetRequest(key=b"app/n")) is not None
    # Each user's write is applied once, although both have the same identity.
    for user, expected in ((ann, 1), (bob, 2)):
        assert {stub.Incr(incr, timeout=SECONDS, metadata=user).value for stub in stubs} == {expected}
    add = pb.BatchRequest(operations=[{"incr": {"key": b"app/n", "by": 1}}], identity=identity)
    add.identity.seq = 2
    assert {stub.Batch(add, timeout=SECONDS, metadata=ann).results[0].incr.value for stub in stubs} == {3}
    txn = pb.TxnRequest(read=[b"app/n"], write=[{"key": b"app/n", "add": 1}], identity=identity)
    txn.identity.seq = 3
    assert {stub.Txn(txn, timeout=SECONDS, metadata=ann).read[0].value for stub in stubs} == {b"3"}

    gets = pb.BatchRequest(operations=[{"get": {"key": key}} for key in (b"app/n", b"\xf0")])
    for stub in stubs:
        assert stub.Batch(gets, timeout=SECONDS, metadata=reader).results[0].get.value == b"4"
        both = stub.Txn(pb.TxnRequest(read=[b"app/n", b"\xf0"]), timeout=SECONDS, metadata=reader)
        assert [each.found for each in both.read] == [True, False]
        for method, request, user in (
            (stub.Batch, gets, ann),
            (stub.Batch, add, reader),
            (stub.Incr, incr, None),
        ):
            assert failure(method, request, user) == ("PERMISSION_DENIED", "denied")

    # A snapshot's token grants nothing: each read needs the reader's own permission.
    whole = stubs[0].OpenSnapshot(pb.OpenSnapshotRequest(), timeout=SECONDS, metadata=root).snapshot
    own = stubs[1].OpenSnapshot(pb.OpenSnapshotRequest(), timeout=SECONDS, metadata=ann).snapshot
    for stub in stubs:
        page = stub.SnapshotScan(pb.SnapshotScanRequest(snapshot=own), timeout=SECONDS, metadata=ann)
        current = stub.Get(pb.GetRequest(key=b"app/n", want_version=True), timeout=SECONDS, metadata=ann)
        assert page == pb.ScanReply(items=[pb.Item(key=b"app/n", value=b"4", version=current.version)])
        for method, request in (
            (stub.OpenSnapshot, pb.OpenSnapshotRequest(start=b"a", end=b"b")),
            (stub.SnapshotGet, pb.SnapshotGetRequest(snapshot=whole, keys=[b"word"])),
            (stub.SnapshotScan, pb.SnapshotScanRequest(snapshot=whole)),
            (stub.SnapshotCount, pb.SnapshotCountRequest(snapshot=whole)),
            (stub.SnapshotList, pb.SnapshotListRequest(snapshot=whole)),
        ):
            assert failure(method, request, ann) == ("PERMISSION_DENIED", "denied")

    # Only its own user or an admin closes a snapshot.
    close_own, close_whole = pb.CloseSnapshotRequest(snapshot=own), pb.CloseSnapshotRequest(snapshot=whole)
    for request, user in ((close_whole, ann), (close_own, reader)):
        assert failure(stubs[0].CloseSnapshot, request, user) == ("PERMISSION_DENIED", "denied")
    for token in (own, whole):
        assert failure(stubs[0].SnapshotCount, pb.SnapshotCountRequest(snapshot=token), root) is None
    for user in (ann, root):
        request = pb.OpenSnapshotRequest(start=b"app/", end=b"app/z")
        token = stubs[1].OpenSnapshot(request, timeout=SECONDS, metadata=ann).snapshot
        stubs[0].CloseSnapshot(pb.CloseSnapshotRequest(snapshot=token), timeout=SECONDS, metadata=user)
        count = pb.SnapshotCountRequest(snapshot=token)
        deadline = time.monotonic() + SECONDS  # A follower applies the close a little later.
        while not (reason := failure(stubs[0].SnapshotCount, count, ann)) and time.monotonic() < deadline:
            time.sleep(0.05)
        assert reason == ("FAILED_PRECONDITION", "snapshot-expired")

    # A batch counts as all of its operations.
    site.live.run("admin", "quota", "set", "--for-user", "reader", "--operations", "100")
    # The first key is the replica's own, and it forwards the second. One batch may overdraw the quota.
    for key in (b"!", b"app/n"):
        many = pb.BatchRequest(operations=[{"get": {"key": key}}] * 500)
        while (reason := failure(stubs[0].Batch, many, reader)) is None:
            time.sleep(0.05)
        assert reason == ("RESOURCE_EXHAUSTED", "busy")

    # A user's sessions stay the same while access control is off.
    site.live.run("admin", "access", "disable")
    for stub in stubs:
        assert failure(stub.Get, pb.GetRequest(key=b"app/n")) is None
    assert {stub.Incr(incr, timeout=SECONDS, metadata=ann).value for stub in stubs} == {1}
