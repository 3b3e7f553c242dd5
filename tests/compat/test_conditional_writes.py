"""Conditions on versions fail at once below feature level 6, and take no other write with them."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

from bench.live import LiveCluster, attempt
from shardkv import ANY_VERSION, BadRequest
from shardkv import shardkv_pb2 as pb
from shardkv.kv_pb2_grpc import KVStub
from tests.compat.feature_levels import upgrade
from tests.compat.releases import code_of

pytestmark = pytest.mark.processes

KEYS = (b"\x01", b"\xf0")  # One key is in each group.
ADVICE = "admin raise-level"


def test_conditions_name_the_remedy_until_the_level_is_raised(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(code_of("0.7.1", tmp_path_factory)))
    with (
        LiveCluster(groups=2, replicas=1, controllers=1, shards=2) as cluster,
        cluster.clerk(timeout=30) as clerk,
    ):
        monkeypatch.delenv("PYTHONPATH")
        upgrade(cluster, {(2, 0)})  # Group 1 runs the old release, and group 2 the new one at the old level.

        def write(number: int) -> None:
            key = KEYS[number % 2]
            if number % 4 < 2:
                clerk.incr(key)
                return
            with pytest.raises(BadRequest, match=ADVICE):
                clerk.put_if(key, "0", ANY_VERSION, ttl=0.5)

        with ThreadPoolExecutor(16) as pool:
            list(pool.map(write, range(800)))
        with grpc.insecure_channel(cluster.cluster().addresses("group", 2)[0]) as channel:
            stub = KVStub(channel)
            for key, other in (KEYS, KEYS[::-1]):
                entry = clerk.get_entry(key)
                assert (entry.value, entry.version) == (b"200", None)
                with pytest.raises(TypeError, match=ADVICE):
                    clerk.put_if(key, "0", entry.version)
                for call in (
                    lambda key=key: clerk.delete_if(key, 1),
                    clerk.atomic().expect_version(key, 1).commit,
                    clerk.atomic().expect_version(key + b"new", 0).add(key).commit,
                    clerk.atomic().expect_version(key, ANY_VERSION).add(other).commit,
                    clerk.atomic().expect_version(key, 1).add(other).execute,
                ):
                    with pytest.raises(BadRequest, match=ADVICE):
                        call()
                reply = stub.Get(pb.GetRequest(key=key, want_version=True), timeout=30)
                assert reply.value == b"200" and not reply.HasField("version")
                condition = {"key": key, "expect_version": 0}
                for method, request in (
                    (stub.PutIf, pb.PutIfRequest(key=key, version=0)),
                    (stub.Txn, pb.TxnRequest(write=[condition, {"key": key, "add": 1}])),
                    (stub.Txn, pb.TxnRequest(write=[condition, {"key": other, "add": 1}])),
                    (stub.Txn, pb.TxnRequest(write=[condition], read=[key])),
                ):
                    with pytest.raises(grpc.RpcError, match=ADVICE):
                        method(request, timeout=30)
        assert list(clerk.multi_get(KEYS).values()) == [b"200"] * 2
        assert cluster.json("get", "\1")["version"] is None
        failed = attempt(cluster, "put", "\1", "1", "--if-version", "0", "-o", "json")
        assert ADVICE in failed.stdout and "version" not in json.loads(failed.stdout)  # It is no mismatch.

        upgrade(cluster, {(0, 0), (1, 0)})
        cluster.run("admin", "raise-level")
        assert clerk.put_if(KEYS[1], "1", clerk.get_entry(KEYS[1]).version)
        version = cluster.json("get", "\1")["version"]
        new = int(cluster.run("put", "\1", "1", "--if-version", str(version)))
        assert cluster.json("scan", "", "\2") == [{"key": "\1", "value": "1", "version": new}]
        for command, printed in (
            (("put", "\1", "2"), {"ok": False, "version": None}),
            (("delete", "\1"), {"ok": False, "deleted": False}),
        ):
            failed = attempt(cluster, *command, "--if-version", str(version), "-o", "json")
            assert (failed.returncode, json.loads(failed.stdout)) == (1, printed)
        assert cluster.json("delete", "\1", "--if-version", str(new)) == {"ok": True, "deleted": True}
