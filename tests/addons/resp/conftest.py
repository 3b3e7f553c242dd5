"""A proxy in front of two groups, which the tests of this folder share."""

import pytest

from shardkv.testing import ThrowawayCluster
from shardkv_ops.local.ports import free_port_base
from tests.addons.resp.raw_client import RawClient


@pytest.fixture(scope="package")
def two_groups():
    """The proxy's port. Of database 0, the keys below `m` are in group 1, and the others in group 2."""
    port = free_port_base(1)
    with ThrowawayCluster(groups=2, shards=1, redis_port=port) as cluster:
        cluster.run("admin", "split", "1", "redis/0/m", "--wait")
        cluster.run("admin", "move", "2", "2", "--wait")
        yield port


@pytest.fixture
def proxy(two_groups):
    with RawClient(two_groups) as client:
        yield client
    with RawClient(two_groups) as client:
        client.pipeline([["FLUSHDB"], ["SELECT", 1], ["FLUSHDB"]])
