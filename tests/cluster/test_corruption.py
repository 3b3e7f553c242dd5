"""Corruption in the files of real processes: the replica stops, names the file, and is repaired
automatically.
"""

import subprocess
import time
from pathlib import Path

import pytest

from bench.live import Appenders, LiveCluster
from shardkv.client import ShardClerk
from shardkv.raft.replica import ReplicaOptions
from shardkv.wire.status import ReplicaStatus
from shardkv_ops.local.processes import Process
from tests.check.procedures import Procedure
from tests.cluster.corrupted_replicas import (
    corrupt_table,
    corruption_of,
    flip,
    stop,
    until_found,
    until_repaired,
)
from tests.helpers import bad_sectors
from tests.helpers.bad_sectors import BadSectors
from tests.ops.node.manual import steps

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]

VALUE_BYTES = 1_000_000
COUNT = 75  # This exceeds the 64 MiB after which a log is compacted, so only a snapshot can restore the state.


def value_of(n: int) -> bytes:
    return b"%06d" % n * (VALUE_BYTES // 6)


def fill(clerk: ShardClerk) -> None:
    for n in range(COUNT):
        clerk.put(f"large/{n:06}", value_of(n))


def verify(clerk: ShardClerk) -> None:
    for n in range(COUNT):
        assert clerk.get(f"large/{n:06}") == value_of(n), n


def of_group(live: LiveCluster, gid: int, index: int) -> Process:
    return next(p for p in live.cluster().processes if p.role == "group" and (p.gid, p.index) == (gid, index))


def until_compacted(process: Process) -> None:
    """Wait until the log no longer begins with the first entry: then only a snapshot can restore the state."""
    deadline = time.monotonic() + 60
    while (Path(process.data) / "wal-0000000000000001.log").exists():
        assert time.monotonic() < deadline, "the log was not compacted"
        time.sleep(0.1)


def shorten_logs(live: LiveCluster, clerk: ShardClerk) -> None:
    """Write until a compaction has left every log of group 1 so short that no restart compacts it again.

    Each start draws a new threshold, which is at least half of `compact_bytes`.
    """
    max_bytes = ReplicaOptions().compact_bytes // 2 - VALUE_BYTES
    for _ in range(COUNT):
        statuses = live.json("admin", "status")["groups"]["1"].values()
        if all(ReplicaStatus.parse(status).log_bytes < max_bytes for status in statuses):
            return
        for _ in range(4):
            clerk.put("padding", value_of(0))
    pytest.fail("the logs were not compacted")


def test_corrupt_tables_are_repaired_under_load_and_nothing_is_lost() -> None:
    """First one replica is corrupted, and then the leader and another replica at once."""
    procedure = Procedure("Corrupt files")
    with LiveCluster(groups=1, controllers=1, replicas=3, shards=2) as live, live.clerk() as clerk:
        fill(clerk)
        victim = of_group(live, 1, 2)
        until_compacted(victim)
        stop(live, victim)
        table = corrupt_table(victim)
        appenders = Appenders(clerk).start()
        live.up()
        until_found(live, victim)
        until_repaired(live, victim)
        damage = corruption_of(live, victim)
        assert table.name in damage["history"][0]["file"], damage
        assert damage["history"][0]["repaired_from"] in (1, 2, 3)
        output = live.run("admin", "status")
        assert f"{table.name} was found corrupt" in output and "repaired from replica" in output, output
        assert table.name in live.run(*procedure.arguments(step=1))
        listed = live.json("admin", "damage")
        assert [one["address"] for one in listed] == [victim.address] and listed[0]["repaired"] == 1
        assert not (Path(victim.data) / "rocks.damaged").exists()
        stop(live, victim)
        live.up()
        until_repaired(live, victim)  # This waits until it replies again.
        assert corruption_of(live, victim)["found"] == 1, "the corruption does not return after the repair"

        others = [of_group(live, 1, index) for index in (0, 1)]
        live.run("admin", "transfer-leader", "1", "1")
        plan = live.cluster()
        plan.stop([each for each in plan.processes if each.address in {other.address for other in others}])
        for other in others:
            corrupt_table(other)
            plan.start(next(each for each in plan.processes if each.address == other.address))
        until_found(live, *others)
        until_repaired(live, *others)
        assert appenders.stop() > 0
        appenders.verify()
        verify(clerk)
        live.run(*procedure.arguments(step=4))  # Exit code 0 means that all replicas are equal.


def test_a_copy_of_one_database_repairs_a_group_whose_databases_are_all_corrupt(tmp_path: Path) -> None:
    with LiveCluster(groups=1, controllers=1, replicas=2, shards=2) as live, live.clerk() as clerk:
        fill(clerk)
        replicas = [of_group(live, 1, index) for index in range(2)]
        for replica in replicas:
            until_compacted(replica)
        shorten_logs(live, clerk)
        stop(live, *replicas)
        take_copy, put_back = steps("Corrupt files")

        def run_on(replica: Process, step: str) -> None:
            variables = f"dir={replica.data} copy={tmp_path / 'copy'}"
            subprocess.run(["bash", "-ec", f"{variables}\n{step}"], check=True, timeout=60)

        run_on(replicas[0], take_copy)
        live.up()
        clerk.put("later", "than the copy")
        stop(live, *replicas)
        cluster = live.cluster()
        for replica in replicas:
            corrupt_table(replica)
            cluster.start(next(each for each in cluster.processes if each.address == replica.address))
        until_found(live, *replicas)

        # The last leader may have an entry that the other lacks, and then votes only for itself.
        statuses = live.json("admin", "status")["groups"]["1"]
        newest = max(replicas, key=lambda each: ReplicaStatus.parse(statuses[each.address]).log_position)
        stop(live, newest)  # A node does this when it sees the lock (tests/ops/node/test_recover.py).
        run_on(newest, put_back)
        live.up()
        until_repaired(live, *replicas)
        verify(clerk)
        assert clerk.get("later") == b"than the copy"


def test_a_flipped_bit_in_controller_state_and_a_bad_database_sector_are_repaired(
    tmp_path: Path,
) -> None:
    with LiveCluster(groups=1, controllers=3, replicas=1, shards=2) as live, live.clerk() as clerk:
        clerk.put("kept", "by the log")
        victim = next(p for p in live.cluster().processes if p.role == "controller" and p.index == 1)
        stop(live, victim)
        state = Path(victim.data) / "state"
        if not state.exists():  # A controller's log is short, so its state may not be flushed yet.
            state.write_bytes(b"SKVSTATE" + bytes(60))
        else:
            flip(state, 26, 1)
        live.up()
        until_repaired(live, victim)
        assert corruption_of(live, victim)["history"][0]["file"] == "state"
        assert "controller" in live.run("admin", "damage")
        if not bad_sectors.can_be_made:
            return
        bad, alone = BadSectors(tmp_path), of_group(live, 1, 0)
        try:
            stop(live, alone)
            bad.lose(Path(alone.data) / "rocks" / "db-1" / "SUMS", 0.0)
            live.up()
            until_repaired(live, alone)  # It is repaired from its own log, which was never compacted.
            assert "the disk cannot read the file" in corruption_of(live, alone)["history"][0]["why"]
            assert clerk.get("kept") == b"by the log"
        finally:
            stop(live, alone)
            bad.close()
