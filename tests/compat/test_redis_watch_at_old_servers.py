"""The proxy's WATCH works with servers that record no touches, and do not know its request."""

import pytest

from bench.live import LiveCluster
from tests.compat.releases import code_of
from tests.helpers.redis_proxy import redis_proxy
from tests.resp import watch_cases
from tests.resp.raw_client import RawClient

pytestmark = pytest.mark.processes


@pytest.mark.parametrize("release", ["0.17"])
def test_exec_fails_only_after_a_change(release, tmp_path_factory, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(code_of(release, tmp_path_factory)))
    with LiveCluster(groups=1, replicas=1, controllers=1, shards=1) as cluster:
        monkeypatch.delenv("PYTHONPATH")
        with redis_proxy(cluster) as url:
            port = int(url.rpartition(":")[2])
            with RawClient(port) as client, RawClient(port) as other:
                for script in watch_cases.ABORTING + watch_cases.ABORTING_WITH_VERSIONS:
                    assert watch_cases.play(client, other, script, "SET c 1")[-1] == "*-1", script
                for script in watch_cases.COMMITTING:
                    for queued in ("SET c 1", "GET c"):
                        assert isinstance(watch_cases.play(client, other, script, queued)[-1], list), script
