"""Restores, controller commands and gRPC calls that need a newer server say so, and work after the upgrade."""

from __future__ import annotations

from pathlib import Path

import grpc
import pytest

from bench.live import LiveCluster, attempt
from shardkv import kv_pb2_grpc as pb_grpc
from shardkv import shardkv_pb2 as pb
from shardkv.wire.upgrades import with_upgrade_hint
from tests.compat.feature_levels import upgrade
from tests.compat.releases import code_of

HINT = "upgrade all servers first"


@pytest.mark.processes
def test_a_restore_with_ttls_and_a_new_controller_command(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, url = code_of("0.2", tmp_path_factory), tmp_path.as_uri()
    with LiveCluster(groups=1, replicas=1, controllers=1, shards=1) as source:
        source.run("put", "account", "trial", "--ttl", "3600")
        source.run("backup", "create", url)

    monkeypatch.setenv("PYTHONPATH", str(old))
    with LiveCluster(groups=1, replicas=1, controllers=1, shards=1) as cluster:
        monkeypatch.delenv("PYTHONPATH")
        for command in (("admin", "rebuild-map", "--yes"), ("restore", url)):
            rejected = attempt(cluster, *command)
            assert rejected.returncode == 1 and HINT in rejected.stderr, rejected

        plan = cluster.cluster()
        plan.stop_all()
        plan.start_all()
        cluster.leader(1)
        cluster.run("admin", "raise-level")  # The backup has versions.
        cluster.run("restore", url)
        with cluster.clerk() as clerk:
            assert clerk.get("account") == b"trial" and 3000 < (clerk.ttl("account") or 0) <= 3600


def test_the_reply_of_a_0_3_leader_to_a_restore_gets_the_hint_once() -> None:
    text = "group 1 has not replied for 60 s: BUSY some replica of this group may not know keys that expire"
    assert with_upgrade_hint(with_upgrade_hint(text)) == f"{text}: {HINT}"


@pytest.mark.processes
def test_a_ttl_over_grpc(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    def put_with_ttl(address: str, value: bytes) -> None:
        with grpc.insecure_channel(address) as channel:
            pb_grpc.KVStub(channel).Put(pb.PutRequest(key=b"key", value=value, ttl_ms=60_000), timeout=30)

    monkeypatch.setenv("PYTHONPATH", str(code_of("0.2", tmp_path_factory)))
    with LiveCluster(groups=1, replicas=2, controllers=1, shards=1) as cluster:
        monkeypatch.delenv("PYTHONPATH")
        # The documented exception: 0.2 ignores unknown fields.
        put_with_ttl(cluster.leader(1).address, b"without a TTL")

        upgrade(cluster, {(1, 0)})
        new = cluster.cluster().addresses("group", 1)[0]
        with cluster.clerk(timeout=30) as clerk:
            cluster.run("admin", "transfer-leader", "1", "1")
            assert clerk.get("key") == b"without a TTL"
            with pytest.raises(grpc.RpcError, match=HINT):
                put_with_ttl(new, b"rejected")
            assert clerk.get("key") == b"without a TTL"
