"""Disaster recovery on real processes, with the commands that `status` advises. No write that a disk still has
is lost.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from pathlib import Path

import pytest

from bench.live import SHARDKV, LiveCluster, attempt
from shardkv.client import Login, ShardClerk
from shardkv.wire.util.key_text import escape_key
from tests.cluster.corrupted_replicas import corrupt_table, stop, until_found, until_repaired
from tests.helpers.last_resorts import advise_at_once

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]
KEYS = {bytes([0x21 + 3 * n]) + b"\0\xff/" + "键".encode(): f"value {n}" for n in range(30)}


@contextmanager
def archiving(live: LiveCluster, url: str) -> Iterator[Callable[[], str]]:
    """Keep an archiver running. Yields a function that returns the current time once that is archived."""

    def archived_now() -> str:
        time.sleep(0.01)  # Times have a resolution of a millisecond.
        now, deadline = datetime.now(UTC), time.monotonic() + 60
        while True:
            until = live.json("backup", "list", url)[-1]["archived_until"]
            if until and datetime.fromisoformat(until) > now:
                return now.isoformat()
            assert time.monotonic() < deadline and archiver.poll() is None

    command = [*SHARDKV, "backup", "archive", url, "--interval", "0.2"]
    with subprocess.Popen(command, env=os.environ | live.environment, stdout=subprocess.DEVNULL) as archiver:
        try:
            yield archived_now
        finally:
            archiver.kill()


def advice(live: LiveCluster, text: str) -> list[str]:
    """Wait until a line of `status` with `!` has this text. Returns the arguments of the command that the line
    names.
    """
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline:
        result = attempt(live, "status")
        for line in result.stdout.splitlines():
            if line.startswith("!") and text in line:
                found = re.findall(r"`shardkv ([^`]*)`", line)
                assert found, f"no command in: {line}"
                return str(found[-1]).split()
        time.sleep(0.3)
    raise AssertionError(f"{text!r} is not in {result.stdout}{result.stderr}")


def wipe(live: LiveCluster, role: str) -> None:
    """The disks of all these machines are lost, and they boot with empty ones."""
    plan = live.cluster()
    processes = [process for process in plan.processes if process.role == role]
    for process in processes:
        plan.kill(process)
    for process in processes:
        shutil.rmtree(process.data)
        plan.start(process)


def until_the_leader_has_met_a_group(live: LiveCluster) -> None:
    """`status` reports a lost map once a group has called any controller, but the leader handles a join."""
    deadline = time.monotonic() + 60
    while True:
        controllers = json.loads(attempt(live, "status", "-o", "json").stdout)["controllers"].values()
        if any(each and each.get("role") == "leader" and each.get("strangers") for each in controllers):
            return
        assert time.monotonic() < deadline, controllers
        time.sleep(0.3)


def give_to(data: str, user: int) -> None:
    for path in (Path(data), *Path(data).rglob("*")):
        if os.geteuid() == 0:
            os.chown(path, user, user)


def test_a_cluster_is_rebuilt_after_the_loss_of_all_controllers(tmp_path: Path) -> None:
    with (
        LiveCluster(groups=2, replicas=1, controllers=3, shards=6) as live,
        live.clerk() as clerk,
        ExitStack() as stack,
    ):
        for key, value in KEYS.items():
            clerk.put(key, value)
        token = live.run("admin", "user", "add", "ada", "--role", "admin").strip()
        live.run("admin", "access", "enable")
        before = live.json("admin", "query")
        live.run("backup", "create", str(tmp_path))
        archived_now = stack.enter_context(archiving(live, str(tmp_path)))
        archived_now()
        wipe(live, "controller")
        command = advice(live, "do not have the map")
        until_the_leader_has_met_a_group(live)
        join = attempt(live, "admin", "join", "1", "127.0.0.1:1")
        assert join.returncode == 1 and "rebuild-map" in join.stderr, (
            "a join is rejected, and the error names the right command"
        )
        deadline = time.monotonic() + 60
        while (shown := attempt(live, *command)).returncode and time.monotonic() < deadline:
            time.sleep(0.5)
        assert "nothing is written yet" in shown.stdout and "group 2 at" in shown.stdout, shown
        assert "1 user; access control is on" in shown.stdout and "no group has kept" not in shown.stdout
        done = attempt(live, *command, "--yes")
        assert done.returncode == 0, done.stderr
        with ShardClerk(live.controllers, login=Login("ada", token)) as later:
            assert {key: later.get(key) for key in KEYS} == {key: value.encode() for key, value in KEYS.items()}
            later.put("new", "write")
            moment = archived_now()
            later.delete("new")
            assert live.json("backup", "put-back", str(tmp_path), "--at", moment)["put_back"] == 1
        after = live.json("admin", "query")
        assert [shard["gid"] for shard in after["shards"]] == [shard["gid"] for shard in before["shards"]]


def test_the_archive_has_no_gap_after_a_lost_disk_and_corrupt_files(tmp_path: Path) -> None:
    """Each fault hits the leader, from which the archiver reads."""
    url, expected = str(tmp_path), {}
    with (
        LiveCluster(groups=1, replicas=3, controllers=1, shards=1) as live,
        live.clerk() as clerk,
        archiving(live, url) as archived_now,
    ):

        def write(suffix: bytes) -> None:
            for key in KEYS:
                expected[key + suffix] = suffix + key * 100
                clerk.put(key + suffix, expected[key + suffix])

        live.run("backup", "create", url)
        write(b"\0")
        archived_now()
        victim, plan = live.leader(1), live.cluster()
        plan.kill(victim)
        shutil.rmtree(victim.data)
        plan.start(next(process for process in plan.processes if process.address == victim.address))
        write(b"\x80")
        live.run(*(word.replace("HOST:PORT", victim.address) for word in advice(live, "its disk is")))

        victim = live.leader(1)
        stop(live, victim)
        corrupt_table(victim)
        write(b"\xff")
        live.up()
        until_found(live, victim)
        until_repaired(live, victim)
        live.run("admin", "check")

        moment = archived_now()
        assert clerk.delete_range(b"", b"") == len(expected)
        live.run("backup", "put-back", url, "--at", moment)
        assert dict(clerk.scan()) == expected


def test_a_majority_is_lost_and_archiving_continues(tmp_path: Path, monkeypatch) -> None:
    """The lost machines boot with empty disks, and a later point in time is restored with what the survivor
    kept.
    """
    url = f"file://{tmp_path}"
    with (
        LiveCluster(groups=1, replicas=3, controllers=1, shards=2) as live,
        live.clerk() as clerk,
        archiving(live, url) as archived_now,
    ):
        for key, value in KEYS.items():
            clerk.put(key, value)
        assert attempt(live, "backup", "create", url).returncode == 0
        clerk.put("kept", "1")
        archived_now()
        plan = live.cluster()
        group = [process for process in plan.processes if process.role == "group"]
        for process in group[1:]:
            plan.kill(process)
            shutil.rmtree(process.data)
        advise_at_once(monkeypatch)
        command = advice(live, "--writes-may-be-lost")
        plan.stop([group[0]])
        give_to(group[0].data, 1)  # A service has a user of its own, and the operator is root.
        done = attempt(live, *[str(group[0].data) if word == "DATA" else word for word in command])
        assert done.returncode == 0, done.stderr
        assert os.geteuid() or {path.stat().st_uid for path in Path(group[0].data).rglob("*")} == {1}
        give_to(group[0].data, 0)
        live.up()  # It detects that the others are no longer members.
        for process in group[1:]:
            plan.start(process)
        for n in range(20):
            clerk.put(f"after {n}", "x")
        member = advice(live, "drops messages from replica 2")
        assert member[:4] == ["admin", "member", "add", "1"]
        with live.clerk() as fresh:
            assert {key: fresh.get(key) for key in KEYS} == {key: value.encode() for key, value in KEYS.items()}
            assert fresh.get("kept") == b"1" and fresh.get("after 19") == b"x"
        moment = archived_now()
        with LiveCluster(groups=1, replicas=1, controllers=1, shards=1) as other:
            restored = attempt(other, "restore", url, "--at", moment)
            assert restored.returncode == 0, restored.stderr
            with other.clerk() as there:
                assert there.count() == len(KEYS) + 21


def test_the_printed_command_recovers_the_newest_archived_values_of_a_lost_group(tmp_path: Path) -> None:
    url, keys = str(tmp_path), list(KEYS)
    with (
        LiveCluster(groups=2, replicas=1, controllers=1, shards=1) as live,
        live.clerk() as clerk,
        archiving(live, url) as archived_now,
    ):
        for key in keys:
            clerk.put(key, "stale")
        live.run("admin", "split", "1", escape_key(keys[20]), "--escaped")
        live.run("admin", "rebalance", "--wait")
        live.run("backup", "create", url)
        for key, value in KEYS.items():
            clerk.put(key, value)
        archived_now()
        gid, plan = live.json("admin", "query")["shards"][1]["gid"], live.cluster()
        plan.kill(next(process for process in plan.processes if process.gid == gid))
        printed = live.run("admin", "leave", str(gid), "--data-is-lost", "--yes", "--wait")
        archived_now()
        assert "use --before-loss" in attempt(live, "backup", "put-back", url, "--dry-run").stderr
        live.run("backup", "create", url)  # A nightly backup from after the loss lacks the keys.
        (command,) = re.findall(r"(?m)^  shardkv (.*)", printed)
        assert "10 are back" in live.run(*shlex.split(command.replace("URL", url)))
        assert dict(clerk.scan()) == {key: value.encode() for key, value in KEYS.items()}
        listed = live.run("scan", "--keys-only", "--escaped").splitlines()
        assert live.run("get", listed[-1], "--escaped") == KEYS[keys[-1]]

        clerk.delete_range(b"", b"")
        oldest = live.json("backup", "list", url)[0]["id"]
        advised = re.search(r"was lost, use `--at (\S+)`", attempt(live, "restore", url, oldest).stderr)
        clerk.delete_range(b"", b"")
        live.run("restore", url, "--at", advised[1])
        assert dict(clerk.scan()) == {key: value.encode() for key, value in KEYS.items()}


def test_deleted_keys_are_put_back_into_the_running_cluster(tmp_path: Path) -> None:
    url = f"file://{tmp_path}"
    with (
        LiveCluster(groups=2, replicas=1, controllers=1, shards=4) as live,
        live.clerk() as clerk,
        archiving(live, url) as archived_now,
    ):
        assert attempt(live, "backup", "create", url).returncode == 0
        for key, value in KEYS.items():
            clerk.put(key, value)
        first = next(iter(KEYS))
        clerk.expire(first, 1000)
        moment = archived_now()
        for key in list(KEYS)[::2]:
            clerk.delete(key)
        changed = list(KEYS)[1]
        clerk.put(changed, "newer")
        dry = attempt(live, "backup", "put-back", url, "--at", moment, "--dry-run")
        assert f"of 30 keys at {moment[:19]}" in dry.stdout and "15 would come back" in dry.stdout, dry
        assert clerk.count() == 15
        done = attempt(live, "backup", "put-back", url, "--at", moment)
        assert "15 are back; 1 has another value" in done.stdout, done
        expected = {**KEYS, changed: "newer"}
        assert {key: clerk.get(key) for key in KEYS} == {key: value.encode() for key, value in expected.items()}
        assert 500 < (clerk.ttl(first) or 0) < 1001


def test_deleted_keys_are_put_back_from_a_backup_without_an_archive(tmp_path: Path) -> None:
    url = f"file://{tmp_path}"
    with LiveCluster(groups=1, replicas=1, controllers=1) as live, live.clerk() as clerk:
        for value in ("old", "new"):
            clerk.put("k", value)
            assert attempt(live, "backup", "create", url).returncode == 0
        older, newest = (each["moment"] for each in live.json("backup", "list", url))
        for options, value, shown in (((), b"new", newest), (("--at", older), b"old", older)):
            clerk.delete("k")
            done = attempt(live, "backup", "put-back", url, *options)
            assert f"of 1 key at {shown}, 1 is back" in done.stdout, done
            assert clerk.get("k") == value
        between = attempt(live, "backup", "put-back", url, "--at", datetime.now(UTC).isoformat())
        assert between.returncode == 1 and "choose the moment of a backup" in between.stderr, between
