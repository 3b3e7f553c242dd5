"""`backup put-back`, `backup list` and `restore` as an operator runs them, against real processes."""

import json
import re
import shlex
from pathlib import Path

import pytest

from bench.live import LiveCluster, attempt
from shardkv.client import LockLost

pytestmark = pytest.mark.processes


def test_locks_stay_released_and_a_newer_archive_is_mentioned(tmp_path: Path) -> None:
    url = str(tmp_path)
    with LiveCluster(groups=1, replicas=1, controllers=1) as live, live.clerk() as old, live.clerk() as clerk:
        clerk.put("app/data", "1")
        clerk.put("app/session", "2", ttl=600)
        with pytest.raises(LockLost), old.lock("app/released", ttl=600) as lock:
            assert attempt(live, "backup", "create", url).returncode == 0
            clerk.delete_prefix("app/")
            with clerk.lock("app/session", ttl=600) as current:
                (listed,) = live.json("backup", "list", url)
                assert (listed["pairs"], listed["archived_until"]) == (3, None)
                done = live.json("backup", "put-back", url)
                assert (done["keys"], done["put_back"], done["locks"], done["warnings"]) == (2, 1, 1, [])
                assert clerk.get("app/released") is None
                with clerk.transaction() as tx:
                    tx.require(current)
                    tx["report"] = "by the holder"
            with old.transaction() as tx:
                tx.require(lock)
                tx["report"] = "by a former holder"
        assert clerk.get("report") == b"by the holder"

        assert attempt(live, "backup", "archive", url, "--once").returncode == 0
        until = live.json("backup", "list", url)[0]["archived_until"]
        refused = attempt(live, "backup", "put-back", url)
        assert refused.returncode == 1 and f"ends at {until}" in refused.stderr
        warnings = attempt(live, "backup", "put-back", url, "--prefix", "absent/", "--at", until).stderr
        assert "nothing to put back" in warnings
        clerk.delete_range("", "")
        restored = attempt(live, "restore", url, listed["id"], "-o", "json")
        assert (
            f"`--at {until}`" in restored.stderr
            and f"`--at {until}`" in json.loads(restored.stdout)["warnings"][0]
        )
        assert clerk.get("app/released") is not None, "a restore keeps locks"

        # Restore the same backup again after another holder. The backup has neither token.
        with clerk.lock("nightly") as first:
            token = first.fence
        clerk.delete_range("", "")
        exact = attempt(live, "restore", url, "--at", until)
        assert exact.returncode == 0 and "archive is newer" not in exact.stderr, exact
        with clerk.lock("nightly") as second:
            assert second.fence > token

        # The last line of a restore by the id names the command that leaves nothing out.
        clerk.delete_range("", "")
        last_line = attempt(live, "restore", url, listed["id"]).stdout.splitlines()[-1]
        assert "NOT restored" in last_line and clerk.get("report") is None
        command = shlex.split(re.search(r"`shardkv (.*)`$", last_line)[1])
        assert command == ["restore", url, "--cluster", listed["cluster_label"], "--at", "latest"]
        clerk.delete_range("", "")
        assert "NOT restored" not in live.run(*command)
        assert clerk.get("report") == b"by the holder"
        clerk.delete_range("", "")
        assert "NOT restored" not in live.run("restore", url)
        assert clerk.get("report") == b"by the holder"
