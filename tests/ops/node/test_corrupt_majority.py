"""Two of three databases are corrupt, and the third replica lags. The remedy that `status` names works."""

import os
import re
import shutil

import pytest

from tests.helpers.waiting import until
from tests.ops.node import drill as drills
from tests.ops.node.drill import ADMIN, DATA, Drill
from tests.ops.node.manual import steps

pytestmark = [pytest.mark.timeout(600), *drills.pytestmark]

PUT_FILLER = "yes | head -c 900000 > filler; for n in $(seq 10); do shardkv put filler - < filler; done"


def directory_of(drill, host):
    (directory,) = drill.disk(host).glob("group-1-*")
    return directory


def compact_logs(drill, hosts):
    """Write until these replicas have deleted the segments that their logs have now."""
    segments = [segment for host in hosts for segment in directory_of(drill, host).glob("wal-*.log")]
    while any(segment.exists() for segment in segments):
        drill.run(ADMIN, PUT_FILLER)


def status_once(drill, condition):
    shown = [""]

    def look():
        done = drill.status("--timeout 5")
        shown[0] = done.stdout + done.stderr
        return condition(shown[0])

    until(look, seconds=120, poll_seconds=1.5, describe=lambda: shown[0])
    return shown[0]


@pytest.mark.parametrize("does_log_reach_back", [True, False])
def test_the_remedy_that_status_names_repairs_the_group(tmp_path, does_log_reach_back):
    with Drill(tmp_path, spares=0, replace_after=1800) as drill:
        drill.run(ADMIN, "shardkv put early 1")
        compact_logs(drill, range(3))
        drill.run(0, "systemctl stop shardkv-node")
        drill.run(ADMIN, "shardkv put late 2")
        if not does_log_reach_back:
            compact_logs(drill, (1, 2))
            compact_logs(drill, (1, 2))
        for host in (1, 2):
            drill.run(host, "systemctl stop shardkv-node")
        for host in (1, 2):
            table = max(directory_of(drill, host).glob("rocks/db-*/*.sst"))
            os.truncate(table, table.stat().st_size - 10)
        drill.start(0, 1, 2)
        shown = status_once(drill, lambda text: "To repair that, copy" in text or "that, run" in text)
        assert "wait some seconds" not in shown

        survivor = f"{DATA}/{directory_of(drill, 0).name}"
        if does_log_reach_back:
            target = drill.host_of(re.search(r"copy the database of 10\.0\.0\.1:\d+ to (\S+),", shown)[1])
            take_copy, put_back = steps("Corrupt files")
            drill.run(0, f"dir={survivor} copy=copy\n{take_copy}")
            shutil.copytree(drill.homes[0] / "copy", drill.homes[target] / "copy")
            drill.run(target, f"dir={DATA}/{directory_of(drill, target).name} copy=copy\n{put_back}")
        else:
            command = re.search(r"`(shardkv recover DATA [^`]+)` with the directory of 10\.0\.0\.1:", shown)[1]
            drill.run(0, command.replace("DATA", survivor))
        status_once(drill, lambda text: "\n! " not in text and text.count("\ngroup 1 ") == 3)
        assert drill.run(ADMIN, "shardkv get early").stdout == "1"
        assert drill.run(ADMIN, "shardkv get late", check=False).stdout == ("2" if does_log_reach_back else "")
        drill.run(ADMIN, "shardkv put later 3; shardkv admin check")
