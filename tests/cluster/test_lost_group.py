"""A group loses all of its disks, and its number is used again, with real processes."""

import shutil
import time
from datetime import UTC, datetime
from pathlib import Path

import pytest

from bench.live import LiveCluster, attempt
from shardkv.client import ShardKVError
from shardkv_ops.local.processes import Process

pytestmark = [pytest.mark.processes, pytest.mark.timeout(180)]
KEYS = [bytes([n]).decode() + "/key" for n in range(0x21, 0x7E, 7)]


def wipe(cluster: LiveCluster, gid: int) -> list[Process]:
    """Stop a group, empty its directories, and start it again."""
    plan = cluster.cluster()
    replicas = [process for process in plan.processes if process.gid == gid and process.role == "group"]
    plan.stop(replicas)
    for process in replicas:
        shutil.rmtree(process.data)
        plan.start(process)
    return replicas


def problems_with(cluster: LiveCluster, text: str) -> list[str]:
    """Wait until `status` names these problems."""
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline:
        found: list[str] = cluster.json("admin", "status")["problems"]
        if any(text in line for line in found):
            return found
        time.sleep(0.2)
    raise AssertionError(f"{text!r} is not in {found}")


def test_a_lost_group_serves_nothing_and_its_number_can_be_used_again(tmp_path: Path) -> None:
    archive = f"file://{tmp_path}"
    with LiveCluster(groups=2, replicas=1, controllers=1, shards=4) as cluster:
        with cluster.clerk() as clerk:
            for key in KEYS:
                clerk.put(key, key.upper())
        assert "configuration 2: " in cluster.up()
        config = cluster.json("admin", "query")
        first = config["incarnations"]
        assert len(set(first.values())) == 2 and config["joined"] == {"1": 2, "2": 2}
        assert attempt(cluster, "backup", "archive", archive, "--once").returncode == 0

        # First an orderly leave: its shards go to group 2, its disks are wiped, and it joins again.
        cluster.run("admin", "leave", "1")
        while not cluster.json("admin", "status")["left"]["1"]["can_stop"]:  # Its log must be archived too.
            assert attempt(cluster, "backup", "archive", archive, "--once").returncode == 0
        (replica,) = wipe(cluster, 1)
        cluster.run("admin", "join", "1", replica.address, "--wait", "--timeout", "60")
        second = cluster.json("admin", "query")["incarnations"]
        assert second["1"] != first["1"] and second["2"] == first["2"]
        with cluster.clerk() as clerk:
            assert {key: clerk.get(key) for key in KEYS} == {key: key.upper().encode() for key in KEYS}
        assert not cluster.json("admin", "status")["problems"]
        assert attempt(cluster, "backup", "archive", archive, "--once").returncode == 0
        filed = {path.name for path in tmp_path.glob("archive/*/*")}
        assert filed == {f"1-{first['1']}", f"1-{second['1']}", f"2-{first['2']}"}

        # Then a loss without a leave: its data is lost.
        lost = {shard["id"] for shard in cluster.json("admin", "query")["shards"] if shard["gid"] == 1}
        assert lost
        wipe(cluster, 1)
        found = problems_with(cluster, "but the map has")
        assert any(second["1"] in line and "group 1: " in line for line in found)
        answered = 0
        with cluster.clerk(timeout=1.0) as clerk:
            for key in KEYS:
                try:
                    assert clerk.get(key) == key.upper().encode(), "a key must never appear to be absent"
                    answered += 1
                except ShardKVError:
                    with pytest.raises(ShardKVError):
                        clerk.put(key, "new")
        assert 0 < answered < len(KEYS)
        table = attempt(cluster, "admin", "status")
        assert "! group 1: its replicas have incarnation" in table.stdout
        refused = attempt(cluster, "admin", "join", "1", replica.address)
        assert refused.returncode == 1 and "has already joined" in refused.stderr
        archived = attempt(cluster, "backup", "archive", archive, "--once")
        assert "cannot archive group 1 now" in archived.stderr, archived.stderr
        assert archived.returncode == 1 and "group 1 was not archived" in archived.stderr
        cluster.run("admin", "leave", "1")
        for shard in lost:  # Each migration is reported once it has been stalled for long enough itself.
            problems_with(cluster, f"shard {shard} is stuck")
        found = problems_with(cluster, "is another group now")
        assert {line.split()[1] for line in found if "is stuck" in line} == {str(shard) for shard in lost}


def test_up_starts_a_departed_group_on_empty_directories() -> None:
    with LiveCluster(groups=2, replicas=1, controllers=1, shards=2) as cluster:
        plan = cluster.cluster()
        (replica,) = [process for process in plan.processes if process.gid == 1 and process.role == "group"]
        again = "up", "--data", str(cluster.directory), "--detach"

        def lose() -> None:
            plan.kill(replica)
            shutil.rmtree(replica.data)

        lose()
        missed = attempt(cluster, *again)
        assert missed.returncode == 1 and "0 of 3 processes started, 2 ran already" in missed.stdout, missed
        assert (
            missed.stderr.count("shardkv admin") == 2 and "After that, `up` starts the group" in missed.stderr
        ), missed
        cluster.run("admin", "leave", "1", "--data-is-lost", "--yes", "--wait")
        for _ in range(2):
            back = attempt(cluster, *again)
            assert back.returncode == 0 and f"`shardkv admin join 1 {replica.address}`" in back.stderr, back
            cluster.run("admin", "join", "1", replica.address, "--wait")
            replica = next(each for each in cluster.cluster().processes if each.address == replica.address)
            cluster.run("admin", "leave", "1", "--wait")  # This time the group leaves in an orderly way.
            lose()


def test_the_cluster_continues_without_a_lost_group_whose_disks_must_not_serve_again(tmp_path: Path) -> None:
    """An operator follows `status`. Later the old disks turn up, and clients with an old map still have their
    address.
    """
    url = f"file://{tmp_path}"
    with LiveCluster(groups=2, replicas=1, controllers=1, shards=4) as cluster, cluster.clerk() as old:
        for key in KEYS:
            old.put(key, key.upper())
        assert attempt(cluster, "backup", "create", url).returncode == 0
        time.sleep(0.01)
        moment = datetime.now(UTC).isoformat()
        assert attempt(cluster, "backup", "archive", url, "--once").returncode == 0
        plan, config = cluster.cluster(), cluster.json("admin", "query")
        (lost,) = [process for process in plan.processes if process.gid == 1 and process.role == "group"]
        plan.kill(lost)
        shown = attempt(cluster, "admin", "leave", "1", "--data-is-lost")
        assert shown.returncode == 0 and shown.stdout.count("is LOST, and begins empty at group 2") == 2, shown
        assert "nothing is written yet" in shown.stdout
        assert cluster.json("admin", "query")["num"] == config["num"]
        done = attempt(cluster, "admin", "leave", "1", "--data-is-lost", "--yes", "--wait")
        assert done.returncode == 0 and "every shard serves" in done.stdout, done
        with cluster.clerk() as clerk:
            found = {key: clerk.get(key) for key in KEYS}
            assert set(found.values()) == {None, *(key.upper().encode() for key in KEYS if found[key])}
            empty = [key for key in KEYS if found[key] is None]
            clerk.put(empty[0], "new")
            plan.start(lost)
            assert old.get(empty[0]) == b"new", "the old disks must never serve"
            deadline = time.monotonic() + 30
            while lost.running:
                assert time.monotonic() < deadline
                time.sleep(0.05)
            assert "the data of this group is lost" in plan.exit_reason(lost)
            assert attempt(cluster, "backup", "archive", url, "--once").returncode == 0
            for shard in config["shards"]:
                if shard["gid"] == 1:
                    keys = shard["start"], shard["end"]
                    back = attempt(cluster, "backup", "put-back", url, *keys, "--at", moment)
                    assert back.returncode == 0 and "are back" in back.stdout, back
                    assert "the data of group 1 was lost" in back.stderr and "half applied" in back.stderr
            expected = {key: key.upper().encode() for key in KEYS} | {empty[0]: b"new"}
            assert {key: clerk.get(key) for key in KEYS} == expected
