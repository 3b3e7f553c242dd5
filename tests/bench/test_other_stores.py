"""`bench.vs_etcd` measures another store only once it is complete, and never leaves its nodes running."""

import sys
import tempfile
from pathlib import Path

import pytest

from bench.vs_etcd import cluster, stores

pytestmark = pytest.mark.processes


class IdleRedis(stores.Redis):
    """Its nodes only sleep."""

    def command(self, node: int, data: Path) -> list[str]:
        return [sys.executable, "-S", "-c", "import time; time.sleep(600)"]


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> IdleRedis:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(cluster, "free_port_base", lambda count: 0)  # Nothing listens or connects.
    return IdleRedis()


@pytest.mark.parametrize(("error", "keeps_logs"), [(SystemExit(130), False), (OSError("no start"), True)])
def test_a_start_that_is_interrupted_or_fails_stops_the_nodes(
    store: IdleRedis, error: BaseException, keeps_logs: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail() -> bool:
        raise error

    monkeypatch.setattr(store, "is_ready", fail)
    with pytest.raises(type(error)), store:
        pytest.fail("the store has started")
    assert [process.returncode for process in store._processes] == [-9] * 3
    assert store.directory.exists() == keeps_logs


def test_redis_is_measured_only_with_both_replicas(store: IdleRedis, monkeypatch: pytest.MonkeyPatch) -> None:
    online = [0, 1, 2]
    monkeypatch.setattr(cluster, "_listens", lambda port: True)
    monkeypatch.setattr(stores, "online_replicas", lambda port: online.pop(0))
    with store:
        assert not online
