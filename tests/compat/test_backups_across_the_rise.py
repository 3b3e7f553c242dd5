"""The last release restores new backups and archives until the levels rise, and then refuses them."""

import pytest

from bench.live import LiveCluster, attempt
from tests.compat.releases import LAST_RELEASE, code_of

pytestmark = pytest.mark.processes

SMALL = {"groups": 1, "shards": 1, "replicas": 1, "controllers": 1}


def test_the_last_release_reads_backups_and_archives_until_the_rise(tmp_path, tmp_path_factory, monkeypatch):
    old, url, pairs = str(code_of(LAST_RELEASE, tmp_path_factory)), str(tmp_path), {}

    def back_up_and_archive(cluster, name):
        for suffix, command in ("backup", ["create"]), ("archive", ["archive", "--once"]):
            key = f"{name} {suffix}".encode()
            pairs[key] = key * 1000
            with cluster.clerk() as clerk:
                clerk.put(key, pairs[key])
            cluster.run("backup", *command, url)

    def restored():
        with LiveCluster(**SMALL) as target, target.clerk() as clerk:
            target.run("restore", url)
            return dict(clerk.scan())

    monkeypatch.setenv("PYTHONPATH", old)
    with LiveCluster(**SMALL) as cluster:
        back_up_and_archive(cluster, "last release")
        monkeypatch.delenv("PYTHONPATH")
        plan = cluster.cluster()
        for process in plan.processes:
            plan.kill(process)
            plan.start(process)
        back_up_and_archive(cluster, "upgraded")
        with monkeypatch.context() as patch:
            patch.setenv("PYTHONPATH", old)
            assert restored() == pairs

        cluster.run("admin", "raise-level")
        back_up_and_archive(cluster, "risen")
        assert attempt(cluster, "admin", "check", PYTHONPATH=old).returncode == 0
        for command in ("create", "verify"):
            refused = attempt(cluster, "backup", command, url, PYTHONPATH=old)
            assert refused.returncode and "newer version" in refused.stdout + refused.stderr
        oldest = min(tmp_path.glob("backups/*.json")).stem
        attempt(cluster, "backup", "delete", url, oldest, PYTHONPATH=old)  # It must spare the new chunks.
        cluster.run("backup", "verify", url)
    assert restored() == pairs
