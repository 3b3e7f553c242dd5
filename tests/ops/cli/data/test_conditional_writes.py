"""`put` and `delete` with `--if-version`."""

import json

import pytest

from bench.live import LiveCluster, attempt

pytestmark = pytest.mark.processes


def test_only_the_current_version_allows_a_write():
    with LiveCluster(groups=1, replicas=1, controllers=1, shards=1) as cluster:
        old = cluster.run("put", "key", "0", "--if-version", "0").strip()
        new = int(cluster.run("put", "key", "1", "--if-version", old))
        assert cluster.json("scan") == [{"key": "key", "value": "1", "version": new}]
        for command, printed in (
            (("put", "key", "2"), {"ok": False, "version": None}),
            (("delete", "key"), {"ok": False, "deleted": False}),
        ):
            failed = attempt(cluster, *command, "--if-version", old, "-o", "json")
            assert (failed.returncode, json.loads(failed.stdout)) == (1, printed)
        assert cluster.json("delete", "key", "--if-version", str(new)) == {"ok": True, "deleted": True}
