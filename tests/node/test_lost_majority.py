"""After the loss of a majority, docs/failures.md brings back every archived key, with the schedule running."""

import json
from datetime import UTC, datetime

import pytest

from tests.node import drill as drills
from tests.node.drill import ADMIN, DATA, Drill
from tests.node.test_failures import block
from tests.waiting import until

pytestmark = [pytest.mark.timeout(600), *drills.pytestmark]

STORE = "./backups --key-file backup.key"


def test_a_schedule_with_keep_1_holds_the_backup_that_put_back_needs(tmp_path):
    with Drill(tmp_path, spares=0, replace_after=1800) as drill:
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

        commands = block("A majority is lost")
        for example, pattern in (("controller-1", "controller-*"), ("group-1-4", "group-1-*")):
            commands = commands.replace(f"{DATA}/{example}", f"{DATA}/{pattern}")
        drill.start(0)
        drill.run(0, commands)
        admin(block("Rebuild the map"))
        wait_for_log(" shows 2", count=2)
        until(lambda: "7 days: group 1 was recovered" in admin(f"shardkv backup list {STORE}"), seconds=90)
        assert [len(backup["holds"]) for backup in backups()] == [1, 0]
        assert admin("shardkv count").strip() == "0"
        admin(f"shardkv backup put-back {STORE} --before-loss")
        assert admin("shardkv count").strip() == "100"
        (status,) = filter(None, json.loads(drill.status("-o json").stdout)["controllers"].values())
        assert status["backups"]["backup"]["period_ms"] == 86_400_000
