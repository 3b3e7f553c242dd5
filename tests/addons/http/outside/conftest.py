"""The tests of this folder use the proxy with other people's programs, and share one cluster."""

import pytest

from shardkv.testing import ThrowawayCluster
from tests.addons.http.clients import http_proxy


@pytest.fixture(scope="package")
def cluster():
    with ThrowawayCluster(groups=2, shards=2) as made:
        yield made


@pytest.fixture(scope="package")
def http(cluster):
    with http_proxy(cluster) as (_, client):
        yield client
