"""An upgraded server forwards gRPC calls to a group of an earlier release, and both deduplicate alike."""

import grpc
import pytest

from bench.live import LiveCluster
from shardkv import shardkv_pb2 as pb
from shardkv.kv_pb2_grpc import KVStub
from tests.compat.feature_levels import upgrade
from tests.compat.releases import LAST_RELEASE, code_of

pytestmark = pytest.mark.processes

KEYS = (b"\x01", b"\xf0")  # One key is in each group.


def test_calls_are_forwarded_to_a_group_of_the_last_release(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(code_of(LAST_RELEASE, tmp_path_factory)))
    with LiveCluster(groups=2, replicas=1, controllers=1, shards=2) as cluster:
        monkeypatch.delenv("PYTHONPATH")
        upgrade(cluster, {(2, 0)})
        addresses = [cluster.cluster().addresses("group", gid)[0] for gid in (1, 2)]
        with grpc.insecure_channel(addresses[0]) as first, grpc.insecure_channel(addresses[1]) as second:
            old, new = KVStub(first), KVStub(second)
            identities = (pb.Identity(session=b"s" * 16, seq=seq) for seq in range(1, 9))
            incr = pb.IncrRequest(key=KEYS[0], by=1, identity=next(identities))
            assert [stub.Incr(incr, timeout=30, wait_for_ready=True).value for stub in (new, old)] == [1, 1]
            for order in ((new, old), (old, new)):
                txn = pb.TxnRequest(write=[{"key": key, "add": 1} for key in KEYS], identity=next(identities))
                assert all(stub.Txn(txn, timeout=30).done for stub in order)
            txn.want_results = True
            txn.identity.CopyFrom(next(identities))
            assert [list(new.Txn(txn, timeout=30).results) for _ in range(2)] == [[4, 3]] * 2
            batch = pb.BatchRequest(operations=[{"get": {"key": key}} for key in KEYS])
            assert [result.get.value for result in new.Batch(batch, timeout=30).results] == [b"4", b"3"]
