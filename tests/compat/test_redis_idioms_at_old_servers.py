"""`exists`, `pop` and `put(keep_ttl=True)` work with the releases that lack the operations that they prefer."""

from __future__ import annotations

import pytest

from bench.live import LiveCluster
from tests.compat.releases import code_of

pytestmark = pytest.mark.processes


@pytest.mark.parametrize(("release", "ttl"), [("0.2", None), ("0.3", 600)])
def test_the_calls_fall_back_to_older_operations(release, ttl, tmp_path_factory, monkeypatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(code_of(release, tmp_path_factory)))
    with LiveCluster(groups=1, replicas=1, controllers=1, shards=1) as cluster, cluster.clerk() as clerk:
        clerk.put("k", "old", ttl=ttl)
        clerk.put("k", "", keep_ttl=True)
        assert clerk.get_entry("k").ttl == pytest.approx(ttl, abs=60)
        assert clerk.exists("k")
        assert clerk.pop("k") == b""
        assert not clerk.exists("k")
