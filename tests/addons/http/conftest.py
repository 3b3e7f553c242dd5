import pytest

from shardkv.testing import ThrowawayCluster
from shardkv_ops.local.ports import free_port_base
from shardkv_ops.local.processes import HTTP_PROXY
from tests.addons.http.clients import Client


@pytest.fixture(scope="module")
def cluster():
    with ThrowawayCluster(groups=2, shards=1, http_port=free_port_base(1)) as made:
        yield made


@pytest.fixture(scope="module")
def http(cluster):
    (address,) = cluster.cluster().addresses(HTTP_PROXY, 0)
    return Client(int(address.rpartition(":")[2]))
