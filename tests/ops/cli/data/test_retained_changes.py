"""Namespaces, gRPC and `shardkv watch` pass on versions, previous values and the history."""

import json
import time

import grpc
import pytest

from bench.live import LiveCluster, attempt
from shardkv import JSON, ChangesLost
from shardkv import shardkv_pb2 as pb
from shardkv.kv_pb2_grpc import KVStub

pytestmark = pytest.mark.processes

RANGE = {"start": b"cfg/", "end": b"cfg0"}


def test_every_interface_shows_retained_changes() -> None:
    with (
        LiveCluster(groups=1, replicas=1, controllers=1, shards=1) as cluster,
        cluster.clerk(timeout=30) as clerk,
        grpc.insecure_channel(cluster.cluster().addresses("group", 1)[0]) as channel,
    ):
        stub, config = KVStub(channel), clerk.namespace("cfg/", codec=JSON)
        cluster.run("admin", "retain", "cfg/", "--for", "1h")
        deadline = time.monotonic() + 30
        while not list(config.history(since=0, allow_gaps=True)):  # The group learns the rule in a moment.
            assert time.monotonic() < deadline
            version = config.put_if("a", 1, entry.version if (entry := config.get_entry("a")) else 0)
        with config.watch(synced=True) as watch:
            *_, token = (watch.next().token for _ in range(3))
        with clerk.watch("cfg/", synced=True) as watch:
            *_, whole_token = (watch.next().token for _ in range(3))
        since = time.time()
        new = config.put_if("a", 2, version)
        config.delete("a")

        with config.watch(after=token, previous=True, reset=False) as watch:
            changes = [watch.next() for _ in range(2)]
        for found in (changes, list(config.history(since=since))[-2:]):
            assert [(each.key, each.value, each.previous) for each in found] == [("a", 2, 1), ("a", None, 2)]
            assert new == found[0].version < found[1].version
        with pytest.raises(ChangesLost):
            list(config.history(since=0))

        item = pb.Item(key=b"cfg/a", value=b"2", version=new, previous_known=True, previous=b"1")
        request = pb.WatchRequest(**RANGE, after=whole_token, previous=True, no_reset=True, heartbeat_ms=100)
        stream = stub.Watch(request, timeout=60)
        replies = (reply for reply in stream if reply.HasField("change"))
        first, last = next(replies), next(replies)
        assert first.change == item and last.change.absent
        while next(stream).token == last.token:  # A heartbeat's token follows the writes of other keys.
            clerk.incr("other")
        stream.cancel()
        history = list(stub.History(pb.HistoryRequest(**RANGE, since_ms=int(since * 1000)), timeout=30))
        assert history[-2].change == item and abs(history[-2].time_ms / 1000 - since) < 60
        in_pages = pb.HistoryRequest(**RANGE, since_ms=int(since * 1000), in_pages=True)
        assert list(stub.History(in_pages, timeout=30)) == [pb.HistoryReply(page=history)]
        with pytest.raises(grpc.RpcError) as failed:
            list(stub.History(pb.HistoryRequest(**RANGE), timeout=30))
        assert dict(failed.value.trailing_metadata())["shardkv-error"] == "changes-lost"

        command = ("watch", "cfg/", "--after", whole_token, "--previous", "--no-reset", "--limit")
        assert cluster.run(*command, "2").splitlines() == ["set\tcfg/a\t2\twas\t1", "deleted\tcfg/a\twas\t2"]
        printed = json.loads(attempt(cluster, *command, "1", "-o", "json").stdout)
        assert (printed["version"], printed["previous"]) == (new, "1")
