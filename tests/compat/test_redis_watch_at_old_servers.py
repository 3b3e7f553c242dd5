"""The proxy's WATCH works with servers of the last release."""

import pytest

from bench.live import LiveCluster
from tests.addons.resp import watch_cases
from tests.addons.resp.raw_client import RawClient
from tests.compat.releases import LAST_RELEASE, code_of
from tests.helpers.redis_proxy import redis_proxy

pytestmark = pytest.mark.processes


def test_exec_fails_only_after_a_change(tmp_path_factory, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(code_of(LAST_RELEASE, tmp_path_factory)))
    with LiveCluster(groups=1, replicas=1, controllers=1, shards=1) as cluster:
        monkeypatch.delenv("PYTHONPATH")
        with redis_proxy(cluster) as url:
            port = int(url.rpartition(":")[2])
            with RawClient(port) as client, RawClient(port) as other:
                aborting = watch_cases.ABORTING_WITH_VERSIONS + watch_cases.ABORTING_WITH_TOUCHES
                for script in watch_cases.ABORTING + aborting:
                    assert watch_cases.play(client, other, script, "SET c 1")[-1] == "*-1", script
                for script in watch_cases.COMMITTING:
                    for queued in ("SET c 1", "GET c"):
                        assert isinstance(watch_cases.play(client, other, script, queued)[-1], list), script
