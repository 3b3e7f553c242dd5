"""Release 0.17 never takes a disabled user for an enabled one, and reads the locations of this release."""

import pytest

from bench.live import LiveCluster, attempt
from tests.compat.releases import code_of

pytestmark = pytest.mark.processes
SMALL = {"groups": 1, "replicas": 1, "controllers": 1, "shards": 1}


def test_no_restored_user_is_enabled_in_a_cluster_of_0_17(tmp_path, tmp_path_factory, monkeypatch):
    old_code, first, second = str(code_of("0.17", tmp_path_factory)), str(tmp_path / "a"), str(tmp_path / "b")

    def user_names(cluster):
        return [user["name"] for user in cluster.json("admin", "user", "list")["users"]]

    monkeypatch.setenv("PYTHONPATH", old_code)
    with LiveCluster(**SMALL) as old:
        monkeypatch.delenv("PYTHONPATH")
        old.run("admin", "user", "add", "app", "--role", "read-write")
        old.run("backup", "create", first)
        old.run("admin", "user", "remove", "app")
        assert attempt(old, "backup", "verify", first, PYTHONPATH=old_code).stderr == ""
        refused = attempt(old, "restore", first)
        assert refused.returncode == 1 and "0.18 or later" in refused.stderr and not user_names(old)

        # After the upgrade and the rise of the controllers, the same restore succeeds.
        plan = old.cluster()
        plan.stop_all()
        plan.start_all()
        old.leader(1)
        old.run("admin", "raise-level", "0")  # 0.17 could not read a backup of the groups' newest level.
        old.run("restore", first)
        assert old.json("admin", "user", "list")["users"][0]["disabled"]
        old.run("backup", "create", second)

    monkeypatch.setenv("PYTHONPATH", old_code)
    with LiveCluster(**SMALL) as other:
        other.run("restore", second)
        assert not user_names(other)
