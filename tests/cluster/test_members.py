"""Changes of a group's members with real processes: replicas are added, replaced, promoted and removed."""

import shutil
import subprocess
import time
from pathlib import Path

import pytest

from bench.live import SHARDKV, Appenders, LiveCluster, attempt, free_port_base
from shardkv.client import ShardClerk, ShardKVError
from shardkv_ops.process.secret_file import read_secrets
from tests.cluster.real_processes import joining, until_it_accepts

pytestmark = [pytest.mark.processes, pytest.mark.timeout(180)]


def test_a_dead_replica_is_replaced_with_one_command_under_load(tmp_path: Path) -> None:
    """The replica's disk is lost, and writes continue. The new replica votes, so afterwards an old member may
    die as well.
    """
    with LiveCluster(groups=1, controllers=1, replicas=3) as live, live.clerk() as clerk:
        cluster = live.cluster()
        appenders = Appenders(clerk).start()
        leader = live.leader(1)
        term = live.json("admin", "status")["groups"]["1"][leader.address]["term"]
        dead, other = [p for p in cluster.processes if p.role == "group" and p.address != leader.address]
        cluster.kill(dead)
        shutil.rmtree(dead.data)
        address = f"127.0.0.1:{free_port_base()}"
        command = [*SHARDKV, "serve", "group", "--gid", "1", "--id", "4", "--join", address]
        command += ["--data", str(tmp_path / "new"), "--controllers", ",".join(live.controllers)]
        command += ["--secret-file", str(live.secret_file)]
        early = attempt(live, "admin", "member", "replace", "1", str(dead.index + 1), f"4={address}")
        assert early.returncode == 1 and "no process replies" in early.stderr
        newcomer = subprocess.Popen(command, stderr=subprocess.DEVNULL)
        try:
            until_it_accepts(address)
            done = attempt(live, "admin", "member", "replace", "1", str(dead.index + 1), f"4={address}")
            assert done.returncode == 0, done.stderr
            again = attempt(live, "admin", "member", "replace", "1", str(dead.index + 1), f"4={address}")
            assert again.returncode == 0, "repeating a finished change succeeds"
            rows = live.json("admin", "member", "list", "1")
            assert {row["replica"] for row in rows} == {1, 2, 3, 4} - {dead.index + 1}
            assert all(row["member"] == "voter" for row in rows)
            assert live.json("admin", "status")["groups"]["1"][leader.address]["term"] == term, (
                "the leader has not changed"
            )
            cluster.kill(other)  # The new replica and the leader are a majority.
            clerk.put("after", "two of three, one of them new")
            refused = attempt(live, "admin", "member", "remove", "1", "4")
            assert refused.returncode == 1 and "too few for a majority" in refused.stderr
            voters = live.json("admin", "member", "list", "1")
            voter = leader.index + 1
            slip = attempt(live, "admin", "member", "replace", "1", "4", f"{voter}={leader.address}")
            assert slip.returncode == 1 and f"replica {voter} is a voter of group 1 already" in slip.stderr, (
                slip
            )
            assert live.json("admin", "member", "list", "1") == voters, "no member was removed"
            denied = attempt(live, "admin", "member", "remove", "1", "4", "--force", SHARDKV_SECRET_FILE="")
            assert denied.returncode == 1 and "secret" in denied.stderr, (
                "the denial is reported at once, and not after a timeout"
            )
            unknown = attempt(live, "admin", "member", "replace", "1", "9", "10=127.0.0.1:1")
            assert unknown.returncode == 1 and "no replica 9" in unknown.stderr
            assert appenders.stop() > 0
            appenders.verify()
            stopped = live.run("down", "--data", str(live.directory))
            assert stopped == "stopped 3 processes\n", (
                "these are the controller, the leader and the new replica"
            )
            assert newcomer.wait(10) is not None
            plan = live.cluster()
            assert [p.address for p in plan.processes if p.retired] == [dead.address]
            assert address in plan.addresses("group", 1) and dead.address not in plan.addresses("group", 1)
        finally:
            newcomer.terminate()
            newcomer.wait(30)


def test_a_learner_is_added_and_promoted(tmp_path: Path) -> None:
    with LiveCluster(groups=1, controllers=1, replicas=3) as live, joining(live, tmp_path, 4) as address:
        added = attempt(live, "admin", "member", "add", "1", f"4={address}", "--learner")
        assert added.returncode == 0 and f"the learners 4 at {address}" in added.stdout, added.stderr
        kinds = {row["replica"]: row["member"] for row in live.json("admin", "member", "list", "1")}
        assert kinds == {1: "voter", 2: "voter", 3: "voter", 4: "learner"}
        before = read_secrets(live.secret_file)
        assert attempt(live, "admin", "access", "renew-secret").returncode == 0
        assert read_secrets(tmp_path / "secret-4") == read_secrets(live.secret_file) != before
        unknown = attempt(live, "admin", "member", "promote", "1", "9")
        assert unknown.returncode == 1 and "no replica 9" in unknown.stderr
        assert attempt(live, "admin", "member", "promote", "1", "4").returncode == 0
        kinds = {row["replica"]: row["member"] for row in live.json("admin", "member", "list", "1")}
        assert set(kinds.values()) == {"voter"} and 4 in kinds
        assert attempt(live, "admin", "member", "remove", "1", "4").returncode == 0


def test_a_group_that_lost_its_quorum_continues_with_the_surviving_replica(tmp_path: Path) -> None:
    with LiveCluster(groups=1, controllers=1, replicas=3, shards=2) as live, live.clerk() as clerk:
        for n in range(100):
            clerk.put(f"k{n}", str(n))
        cluster = live.cluster()
        survivor, *others = [p for p in cluster.processes if p.role == "group"]
        running = attempt(live, "recover", survivor.data, "--writes-may-be-lost")
        assert running.returncode == 1 and "in use" in running.stderr
        until_applied_everywhere(live)
        for process in others:  # The other replicas are lost for good.
            cluster.kill(process)
            shutil.rmtree(process.data)
        with ShardClerk(live.controllers, timeout=1.0) as impatient, pytest.raises(ShardKVError):
            impatient.put("k0", "nobody commits it")
        cluster.stop([survivor])
        refused = attempt(live, "recover", survivor.data)
        assert refused.returncode in (1, 2) and "--" in refused.stderr, "a recovery needs an explicit option"
        done = attempt(live, "recover", survivor.data, "--writes-may-be-lost", "--address", survivor.address)
        assert done.returncode == 0 and "Never start" in done.stdout, done.stderr
        cluster.start(survivor)
        assert [clerk.get(f"k{n}") for n in range(1, 100)] == [str(n).encode() for n in range(1, 100)]
        clerk.put("k0", "alone")
        with joining(live, tmp_path, 4) as four, joining(live, tmp_path, 5) as five:
            for newcomer in (f"4={four}", f"5={five}"):
                added = attempt(live, "admin", "member", "add", "1", newcomer)
                assert added.returncode == 0, added.stderr
            cluster.kill(survivor)
            assert clerk.get("k0") == b"alone", "the two new ones are a quorum"


def until_applied_everywhere(live: LiveCluster) -> None:
    deadline = time.monotonic() + 30
    while True:
        applied = {
            status["applied_index"] for status in live.json("admin", "status")["groups"]["1"].values() if status
        }
        if len(applied) == 1:
            return
        assert time.monotonic() < deadline, applied
