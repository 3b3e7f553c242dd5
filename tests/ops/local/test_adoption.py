"""`up` and `down` include all members of the cluster, even those that were started by hand."""

import json
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from shardkv.shardctrler.shard_map import Config
from shardkv_ops.local.adoption import find_restarted, proxy_urls, sync_members
from shardkv_ops.local.cluster import Cluster
from shardkv_ops.local.processes import children
from shardkv_ops.process.inspection import ProcessInfo
from tests.ops.observe.statuses import overview_of

LISTED: dict[int, ProcessInfo] = {}  # The fixture `cluster` puts these in place of this machine's processes.


def a_process(pid: int, directory: Path, *arguments: str, **variables: str) -> None:
    LISTED[pid] = ProcessInfo(pid, ("python", "-m", "shardkv", *arguments), str(directory), variables)


def find_listed(argument: str, pids: list[int] | None) -> list[ProcessInfo]:
    return [
        each for pid, each in LISTED.items() if argument in each.arguments and (pids is None or pid in pids)
    ]


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """One controller and a group of three, plus processes that were started by hand."""
    LISTED.clear()
    join = ("serve", "group", "--gid", "1", "--id", "4", "--join", "127.0.0.1:9", "--data", "new")
    a_process(71, tmp_path, *join)
    peers = "--peers=127.0.0.1:10,127.0.0.1:11"
    a_process(72, tmp_path, "serve", "group", "--gid", "2", "--id", "2", peers, "--data=/x/two")
    a_process(73, tmp_path, "get", "k")
    monkeypatch.setattr("shardkv_ops.local.search.find_processes", find_listed)
    made = Cluster(tmp_path)
    made.plan(1, 1, 3, 7400)
    return made


def test_a_replaced_process_is_retired_and_the_new_one_is_started_with_its_own_options(
    cluster: Cluster, tmp_path: Path
) -> None:
    first, second, third = cluster.addresses("group", 1)
    members = {1: {1: first, 2: second, 4: "127.0.0.1:9"}}
    retired, found = sync_members(cluster, members)
    assert f"replica 3 of group 1 at {third} is no longer a member" in retired and "replica 4" in found
    assert sync_members(cluster, members) == [], "a second sync changes nothing"
    cluster.save()
    cluster = Cluster.load(tmp_path)
    assert cluster.addresses("group", 1) == [first, second, "127.0.0.1:9"]
    newcomer = cluster.members[-1]
    assert (newcomer.index, newcomer.pid, newcomer.data) == (3, 71, str(tmp_path / "new"))
    assert cluster.command(newcomer)[-2:] == ["--data", "new"] and newcomer.started_in == str(tmp_path)
    first_members = cluster.command(cluster.members[1])
    assert f"{first},{second},{third}" in first_members, "a restart names the members of the first start"


def test_redis_proxies_of_a_cluster_are_found_however_they_were_started(
    cluster: Cluster, tmp_path: Path
) -> None:
    cluster.plan_proxy("redis", 6380)
    cluster.directory = tmp_path / "data"
    cluster.directory.mkdir()
    cluster.save()
    controller = cluster.addresses("controller", 0)[0]
    a_process(81, Path("/"), *cluster.command(cluster.processes[-1])[3:])
    a_process(82, Path("/"), "serve", "redis", "--host", "::1", SHARDKV_CONTROLLERS=f"a:1, {controller}")
    a_process(83, tmp_path, "serve", "redis", "--port=6390", "--tls-cert", "c.pem")
    a_process(84, Path("/"), "serve", "redis", "--controllers", "b:1")
    a_process(85, Path("/"), "serve", "redis")
    assert proxy_urls("redis", [controller]) == [
        "redis://127.0.0.1:6380/0",
        "redis://[::1]:6379/0",
        "rediss://127.0.0.1:6390/0",
    ]


def test_a_replica_that_was_started_again_by_hand_is_the_one_of_the_plan(
    cluster: Cluster, tmp_path: Path
) -> None:
    """Otherwise `down` would not stop that process, and the next `up` would find its port in use."""
    replica = cluster.members[2]
    command = cluster.command(replica)[3:]
    a_process(81, tmp_path, *command)
    find_restarted(cluster)
    assert [process.pid for process in cluster.members] == [0, 0, 81, 0]


def test_a_replica_that_listens_at_its_address_is_found_whatever_join_says(
    cluster: Cluster, tmp_path: Path
) -> None:
    replica = cluster.members[2]
    typed = ("--join", "127.0.0.1:7401", "--listen", replica.address, "--data", replica.data)
    a_process(81, tmp_path, "serve", "group", "--gid", "1", "--id", "2", *typed)
    find_restarted(cluster)
    assert [process.pid for process in cluster.members] == [0, 0, 81, 0]


@pytest.mark.processes
def test_a_replica_is_found_under_another_spelling_of_its_directory(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`up` must not mistake it for another program that holds the port."""
    replica = cluster.members[2]
    command = cluster.command(replica)[3:]
    place = command.index(replica.data)
    command[place] = str(Path(replica.data).relative_to(tmp_path))
    typed = subprocess.Popen(["sleep", "60"], cwd=tmp_path)
    try:
        a_process(typed.pid, tmp_path, *command)
        find_restarted(cluster)
        assert replica.pid == typed.pid and replica.running
    finally:
        typed.kill()
        typed.wait()


def test_only_a_settled_membership_from_a_leader_is_adopted() -> None:
    def leader(outgoing: dict[str, str], **voters: str) -> dict[str, dict[str, Any] | None]:
        members = {
            "voters": {node.removeprefix("n"): at for node, at in voters.items()},
            "learners": {"9": "l:1"},
        }
        return {"a:1": {"role": "leader", "term": 1, "members": {**members, "outgoing": outgoing}}, "b:1": None}

    groups: dict[int, dict[str, dict[str, Any] | None]] = {
        1: leader({}, n1="a:1"),
        2: leader({"1": "a:1"}, n2="b:1"),
        3: leader({}, n1="a:1", n2=""),
        4: {"x:1": None},
    }
    assert overview_of(Config(), leader({}, n1="c:1"), groups).members() == {
        0: {1: "c:1", 9: "l:1"},
        1: {1: "a:1", 9: "l:1"},
    }


def test_a_replica_that_comes_back_is_a_member_again(cluster: Cluster) -> None:
    first, second, third = cluster.addresses("group", 1)
    sync_members(cluster, {1: {1: first, 2: second}})
    assert sync_members(cluster, {1: {1: first, 2: second, 3: third}}) == [
        f"replica 3 of group 1 at {third} is a member again"
    ]
    assert cluster.addresses("group", 1) == [first, second, third]


def test_a_first_member_that_joined_again_is_started_as_one_that_joined(cluster: Cluster) -> None:
    """After `recover`, `--peers` would be rejected there, and the group would again have no majority."""
    first, second, _ = (each for each in cluster.members if each.role == "group")
    for replica, members in ((first, {"1": first.address}), (second, {})):
        Path(replica.data).mkdir()
        (Path(replica.data) / "identity.json").write_text(json.dumps({"first_members": members}))
    assert "--peers" in cluster.command(first) and "--join" not in cluster.command(first)
    joined = cluster.command(second)
    assert joined[joined.index("--join") + 1] == second.address and "--peers" not in joined


def test_a_group_that_was_started_by_hand_belongs_to_the_cluster_once_it_has_joined(cluster: Cluster) -> None:
    members = {2: {1: "10.0.0.1:10", 2: "127.0.0.1:11"}}
    assert sync_members(cluster, members) == [
        "replica 2 of group 2 at 127.0.0.1:11 is in the plan now: `up` and `down` include it"
    ]
    assert cluster.addresses("group", 2) == ["127.0.0.1:11"], "the other one runs elsewhere"
    assert cluster.members[-1].data == "/x/two"


@pytest.mark.smoke
def test_a_process_is_stopped_although_an_earlier_child_had_its_pid(cluster, monkeypatch):
    earlier = subprocess.Popen([sys.executable, "-S", "-c", ""])
    earlier.wait()
    command = [sys.executable, "-S", "-c", "print(flush=True); input()"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as later:
        later.stdout.readline()
        monkeypatch.setitem(children, later.pid, earlier)
        process = cluster.processes[0]
        process.pid, process.started_as = later.pid, command
        assert cluster.stop([process]) == 1
        assert later.wait() == -signal.SIGTERM
