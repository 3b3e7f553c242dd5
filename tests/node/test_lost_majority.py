"""After the loss of a majority, docs/failures.md brings back every archived key, with the schedule running."""

import json
from datetime import UTC, datetime

import pytest

from tests.node import drill as drills
from tests.node.drill import ADMIN, DATA, Drill
from tests.node.machines import WHEEL
from tests.node.manual import steps
from tests.waiting import until

pytestmark = [pytest.mark.timeout(600), *drills.pytestmark]

STORE = "/var/lib/shardkv-backups --key-file backup.key"


def test_a_schedule_with_keep_1_holds_the_backup_that_put_back_needs(tmp_path):
    with Drill(tmp_path, spares=2, replace_after=1800) as drill:
        log = drill.homes[ADMIN] / "archiver.log"

        def admin(script):
            return drill.run(ADMIN, script).stdout

        def backups():
            return json.loads(admin(f"shardkv backup list {STORE} -o json"))

        def wait_for_log(text, count=1):
            until(lambda: log.read_text().count(text) >= count, seconds=90, describe=log.read_text)

        def is_archived(moment):
            end = backups()[-1]["archived_until"]
            return end and datetime.fromisoformat(end) > moment

        log.touch()
        admin(f"""
            shardkv backup key backup.key
            setsid shardkv backup archive {STORE} --backup-every 24h --keep 1 --interval 1 &>{log} </dev/null &
        """)
        wait_for_log(" shows 2")
        drill.run(0, "systemctl stop shardkv-node")  # The survivor lacks the following writes.
        admin("(echo key,value; seq -f 'order/%g,paid' 100) | shardkv load")
        moment = datetime.now(UTC)
        until(lambda: is_archived(moment), seconds=90, describe=log.read_text)
        drill.kill(1, 2)

        recover, rebuild_map, certify, install, retire, put_back, finish = steps("A majority is lost")
        drill.variables["SHARDKV_CONTROLLERS"] = "10.0.0.1:7400"  # The lost machines have left DNS.
        for example, pattern in (("controller-1", "controller-*"), ("group-1-4", "group-1-*")):
            recover = recover.replace(f"{DATA}/{example}", f"{DATA}/{pattern}")
        drill.start(0)
        assert drill.run(0, recover).stdout.count("is the only voter") == 2
        assert "the map is rebuilt" in admin(rebuild_map)
        wait_for_log(" shows 2", count=2)
        until(lambda: "7 days: group 1 was recovered" in admin(f"shardkv backup list {STORE}"), seconds=90)
        assert [len(backup["holds"]) for backup in backups()] == [1, 0]
        assert admin("shardkv count").strip() == "0"
        (status,) = filter(None, json.loads(drill.status("-o json").stdout)["controllers"].values())
        assert status["backups"]["backup"]["period_ms"] == 86_400_000

        admin(f"touch {WHEEL}\n{certify}")
        for host in (3, 4):
            # The drill's machines have small disks, and one slot each.
            options = f"--address {drill.addresses[host]} --reserve-mb 32 --slots 1"
            drill.run(host, install.replace("--address 10.0.0.4", options))
        until(lambda: admin("shardkv admin node list").count(" active ") == 3, seconds=90)
        assert admin(retire).count("is decommissioned, and can be stopped") == 2
        assert "100 are back" in admin(put_back)
        assert admin("shardkv count").strip() == "100"
        until(lambda: "\n!" not in drill.status().stdout, seconds=90, describe=lambda: drill.status().stdout)
        shown = admin(finish)
        assert shown.count("follower") == 4 and shown.count(" active ") == 3 and " shows 2" in shown, shown
