"""After the loss of a majority, the manual's steps bring back every archived key, with the schedule running."""

import json
import sys
from datetime import UTC, datetime

import pytest

from tests.helpers.waiting import until
from tests.ops.node import drill as drills
from tests.ops.node.drill import ADMIN, DATA, Drill
from tests.ops.node.machines import WHEEL
from tests.ops.node.manual import steps

pytestmark = [pytest.mark.timeout(600), *drills.pytestmark]

STORE = "/var/lib/shardkv-backups --key-file backup.key"
RECOVER, CERTIFY, INSTALL, RETIRE, PUT_BACK, FINISH = steps("Recover nodes", "disaster-recovery")
(REBUILD_MAP,) = steps("Rebuild the map", "disaster-recovery")


class Operator:
    """Runs the archiver and the steps of the procedure. Machine 0 is the survivor."""

    def __init__(self, drill):
        self._drill, self._log = drill, drill.homes[ADMIN] / "archiver.log"

    def run(self, script):
        return self._drill.run(ADMIN, script).stdout

    def status(self):
        return json.loads(self._drill.status("-o json").stdout)

    def backups(self):
        return json.loads(self.run(f"shardkv backup list {STORE} -o json"))

    def start_archiver(self):
        self._log.touch()
        schedule = "--backup-every 24h --keep 1 --interval 1"
        self.run(f"""
            shardkv backup key backup.key
            setsid shardkv backup archive {STORE} {schedule} &>{self._log} </dev/null &
        """)
        self.wait_for_backups(1)

    def wait_for_backups(self, count):
        until(
            lambda: self._log.read_text().count(" shows 2") >= count, seconds=90, describe=self._log.read_text
        )

    def wait_until_archived(self):
        moment = datetime.now(UTC)

        def is_archived():
            end = self.backups()[-1]["archived_until"]
            return end and datetime.fromisoformat(end) > moment

        until(is_archived, seconds=90, describe=self._log.read_text)

    def recover(self):
        drill, command = self._drill, RECOVER
        drill.variables["SHARDKV_CONTROLLERS"] = "10.0.0.1:7400"  # The lost machines have left DNS.
        for example, pattern in (("controller-1", "controller-*"), ("group-1-4", "group-*")):
            command = command.replace(f"{DATA}/{example}", f"{DATA}/{pattern}")
        drill.start(0)
        assert drill.run(0, command).stdout.count("is the only voter") == 1 + drill.slots
        assert "the map is rebuilt" in self.run(REBUILD_MAP)

    def replace_machines(self):
        drill = self._drill
        self.run(f"touch {WHEEL}\n{CERTIFY}")
        for host in (3, 4):
            # The drill's machines have small disks, and few slots.
            options = f"--address {drill.addresses[host]} --reserve-mb 32 --slots {drill.slots}"
            drill.run(host, INSTALL.replace("--address 10.0.0.4", options))
        until(lambda: self.run("shardkv admin node list").count(" active ") == 3, seconds=90)
        assert self.run(RETIRE).count("is decommissioned, and can be stopped") == 2

    def finish(self):
        drill = self._drill
        until(lambda: "\n!" not in drill.status().stdout, seconds=90, describe=lambda: drill.status().stdout)
        shown = self.run(FINISH)
        assert shown.count("follower") == 2 * (1 + drill.slots), shown
        assert shown.count(" active ") == 3 and " shows 2" in shown, shown


def test_a_schedule_with_keep_1_holds_the_backup_that_put_back_needs(tmp_path):
    with Drill(tmp_path, spares=2, replace_after=1800) as drill:
        admin = Operator(drill)
        admin.start_archiver()
        drill.run(0, "systemctl stop shardkv-node")  # The survivor lacks the following writes.
        admin.run("(echo key,value; seq -f 'order/%g,paid' 100) | shardkv load")
        admin.wait_until_archived()
        drill.kill(1, 2)

        admin.recover()
        admin.wait_for_backups(2)
        until(lambda: "7 days: group 1 was recovered" in admin.run(f"shardkv backup list {STORE}"), seconds=90)
        assert [len(backup["holds"]) for backup in admin.backups()] == [1, 0]
        assert admin.run("shardkv count").strip() == "0"
        (status,) = filter(None, admin.status()["controllers"].values())
        assert status["backups"]["backup"]["period_ms"] == 86_400_000

        admin.replace_machines()
        assert "100 are back" in admin.run(PUT_BACK)
        assert admin.run("shardkv count").strip() == "100"
        admin.finish()


ORDERS = {f"order/{number:04}": f"{number:04}" * 400 for number in range(5000)}
# Each order is overwritten, and gets a new key beside it. They lie on both sides of a copy's cursor.
PAYMENTS = [f"order/{number * 37 % len(ORDERS):04}" for number in range(len(ORDERS))]
WRITES = [key for order in PAYMENTS for key in (order, f"{order}/receipt")]
WRITER = """
import sys, time
from shardkv import ShardClerk

with ShardClerk.from_env() as clerk:
    for key in sys.stdin.read().split():
        clerk.put(key, "paid")
        print(key, flush=True)
        time.sleep(0.02)
"""


def after_writes(count):
    return ORDERS | dict.fromkeys(WRITES[:count], "paid")


def test_two_of_three_machines_are_lost_during_a_move_under_writes(tmp_path):
    with Drill(tmp_path, spares=2, replace_after=1800, slots=2) as drill:
        admin, home = Operator(drill), drill.homes[ADMIN]

        def acknowledged():
            return (home / "acknowledged").read_text().count("\n")

        def wait_for_writes():
            wanted = acknowledged() + 100
            until(lambda: acknowledged() >= wanted, seconds=90, describe=(home / "writer.log").read_text)
            return acknowledged()

        def dump():
            rows = map(json.loads, admin.run("shardkv dump").splitlines())
            return {row["key"]: row["value"] for row in rows}

        def replicas():
            return [each for group in admin.status()["groups"].values() for each in group.values() if each]

        def is_copying():
            return any(row.get("copied_bytes") for each in replicas() for row in each["shards"].values())

        (home / "orders.csv").write_text("key,value\n" + "".join(f"{k},{v}\n" for k, v in ORDERS.items()))
        (home / "writes").write_text("\n".join(WRITES))
        (home / "writer.py").write_text(WRITER)
        until(lambda: len(replicas()) == 6, seconds=90)
        admin.run("shardkv admin auto off; shardkv load orders.csv")
        admin.start_archiver()
        shards = json.loads(admin.run("shardkv admin query -o json"))["shards"]
        shard = [each for each in shards if each["start"] <= "order/"][-1]
        move = f"shardkv admin move {shard['id']} {3 - shard['gid']}"
        admin.run(f"""
            {sys.executable} writer.py <writes >acknowledged 2>writer.log & echo $! >writer.pid
            shardkv admin move-rate 0.1; {move}
        """)
        until(is_copying, seconds=90)
        replicated = wait_for_writes()
        committed = {each["gid"]: each["commit_index"] for each in replicas() if each["role"] == "leader"}
        until(lambda: all(each["commit_index"] >= committed.get(each["gid"], 0) for each in replicas()))
        drill.run(0, "systemctl stop shardkv-node")  # The survivor lacks the following writes.
        archived = wait_for_writes()
        admin.wait_until_archived()
        assert is_copying()
        drill.kill(1, 2)
        admin.run("kill -9 $(<writer.pid)")

        admin.recover()
        until(is_copying, seconds=90)
        recovered = dump()
        survived = sum(value == "paid" for value in recovered.values())
        assert replicated <= survived < archived and recovered == after_writes(survived)
        later = dict.fromkeys([*WRITES[:20], *WRITES[-20:]], "refunded")
        admin.run(f"(echo key,value; printf '%s,refunded\\n' {' '.join(later)}) | shardkv load")
        admin.run("shardkv admin move-rate 0")
        admin.replace_machines()
        until(lambda: (status := admin.status())["serving"] == status["shards"], seconds=90)
        assert dump() == recovered | later

        admin.run(PUT_BACK)
        final = dump()
        restored = survived // 2 * 2 + 2 * (
            len(final) - len(recovered | later)
        )  # Every second write adds a key.
        assert archived - 1 <= restored <= acknowledged() + 1
        assert final == after_writes(restored) | recovered | later, "only missing keys are put back"
        admin.finish()
        print(f"writes: {acknowledged()} acknowledged, {survived} survived, {restored} archived")
        print(f"keys: {len(recovered)} recovered, {len(recovered | later)} moved, {len(final)} after put-back")
