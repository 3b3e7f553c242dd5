"""On real processes, every kind of watcher passes a small transaction on very large values."""

import json
import time
from http.client import HTTPConnection
from itertools import islice
from unittest import mock

import grpc
import pytest

from shardkv import Synced
from shardkv import shardkv_pb2 as pb
from shardkv.kv_pb2_grpc import KVStub
from shardkv.testing import ThrowawayCluster
from shardkv_ops.local.ports import free_port_base
from shardkv_ops.local.processes import HTTP_PROXY

pytestmark = pytest.mark.processes


def allow_the_largest_values(cluster):
    """Restart the group with an option that `shardkv up` lacks."""
    (replica,) = cluster.replicas("group", 1)
    command = [*cluster.command(replica), "--max-value-bytes", str(16 << 20)]
    cluster.kill(replica)
    with mock.patch.object(cluster, "command", return_value=command):
        cluster.start(replica)


# The new values have the 64 MiB that a transaction may have, and so do not fit into one message.
@pytest.mark.parametrize(("count", "value_bytes"), [(64, (1 << 20) - 1), (4, (16 << 20) - 1)])
def test_all_watchers_and_the_history_get_every_change(count, value_bytes, tmp_path_factory):
    keys = [f"doc/{number:03}" for number in range(count)]
    expected = [(key.encode(), value_bytes + 1) for key in keys] + [(b"doc/title", 3)]
    options = {"shards": 1, "ephemeral": False, "http_port": free_port_base(1)}
    with ThrowawayCluster(**options) as cluster, cluster.clerk(timeout=60) as clerk:
        allow_the_largest_values(cluster.cluster())
        for key in keys:
            clerk.put(key, b"v" * value_bytes)
        cluster.run("admin", "retain", "doc/", "--for", "1h", "--max-mb", "1024")
        deadline = time.monotonic() + 30
        while not list(clerk.history("doc/title", since=0, allow_gaps=True)):  # The group learns the rule soon.
            assert time.monotonic() < deadline
            clerk.put("doc/title", "old")
        with clerk.watch("doc/", synced=True) as watch:
            token = next(event for event in watch if isinstance(event, Synced)).token
        since = time.time()
        with clerk.mirror("doc/") as mirror:
            atomic = clerk.atomic()
            for key in keys:
                atomic.append(key, "x")
            assert atomic.commit()
            clerk.put("doc/title", "new")
            assert mirror.wait(lambda: mirror["doc/title"] == b"new", timeout=60)
            assert [(key, len(value)) for key, value in sorted(mirror.items())] == expected

        def sizes(changes):
            return [(each.key, len(each.value)) for each in islice(changes, len(expected))]

        with clerk.watch("doc/", after=token, previous=True, reset=False) as watch:
            assert sizes(watch) == expected
        assert sizes(clerk.history("doc/", since=since)) == expected
        counts = clerk.undo("doc/", since=since, partial=True).counts
        assert counts["restored"] > 1 and counts["restored"] + counts["unknown_value"] == len(expected)

        (replica,) = cluster.cluster().addresses("group", 1)
        with grpc.insecure_channel(replica, [("grpc.max_receive_message_length", -1)]) as channel:
            stub, span = KVStub(channel), {"start": b"doc/", "end": b"doc0"}
            replies = stub.Watch(pb.WatchRequest(**span, after=token, no_reset=True), timeout=60)
            assert sizes(reply.change for reply in replies) == expected
            replies = stub.History(pb.HistoryRequest(**span, since_ms=int(since * 1000) + 1), timeout=60)
            assert sizes(reply.change for reply in replies) == expected

        (proxy,) = cluster.cluster().addresses(HTTP_PROXY, 0)
        connection = HTTPConnection(proxy, timeout=60)
        connection.request("GET", f"/v1/watch?prefix=doc/&after={token}&limit={len(expected)}")
        events = map(json.loads, connection.getresponse())
        assert [(each["key"].encode(), len(each["value"])) for each in events] == expected
        connection.close()
