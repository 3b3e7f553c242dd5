"""The option `--cache-mb` reaches RocksDB in a real process."""

import re

import pytest

from bench.live import LiveCluster

pytestmark = pytest.mark.processes


def test_a_restart_changes_the_size_of_the_cache(monkeypatch):
    def capacity_mib():
        live.run("down", "--data", str(live.directory))
        (log,) = live.directory.glob("**/db-*/LOG")
        return int(re.findall(r"\n +capacity : (\d+)", log.read_text())[0]) >> 20

    with LiveCluster(1, replicas=1, controllers=1) as live:
        assert capacity_mib() == 64
        monkeypatch.setenv("SHARDKV_GROUP_CACHE_MB", "200")
        live.up()
        assert capacity_mib() == 200
