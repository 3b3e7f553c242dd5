"""On a real cluster with access control, a user with one prefix finds a shard whose target is dead."""

import os
import signal

import grpc
import pytest

from bench.live import LiveCluster
from shardkv import kv_pb2_grpc as kv_grpc
from shardkv import shardkv_pb2 as pb
from shardkv.client import Login, ShardClerk

pytestmark = pytest.mark.processes


@pytest.mark.parametrize("is_chained", [False, True])
def test_a_user_with_one_prefix_reaches_the_source_of_a_move_to_a_dead_group(is_chained: bool) -> None:
    with LiveCluster(groups=3, replicas=1, controllers=1, shards=3) as live:
        live.run("admin", "user", "add", "root", "--role", "admin")
        token = live.run("admin", "user", "add", "app", "--role", "read-write", "--prefix", "0/").strip()
        live.run("admin", "access", "enable")
        first_shard = live.json("admin", "query")["shards"][0]
        target, bystander = sorted({1, 2, 3} - {first_shard["gid"]})
        os.kill(live.leader(target).pid, signal.SIGKILL)
        live.run("admin", "move", str(first_shard["id"]), str(target))
        if is_chained:
            live.run("admin", "leave", str(first_shard["gid"]))
            live.run("admin", "leave", str(target), "--force")

        with ShardClerk(live.controllers, login=Login("app", token)) as clerk:
            clerk.put("0/key", "value")
            assert clerk.get("0/key") == b"value"
        with grpc.insecure_channel(live.leader(bystander).address) as channel:
            metadata = [("authorization", f"Bearer app:{token}")]
            reply = kv_grpc.KVStub(channel).Get(pb.GetRequest(key=b"0/key"), timeout=10, metadata=metadata)
            assert reply.value == b"value"
