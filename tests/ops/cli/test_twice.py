"""Every command that changes something runs twice, and each failure has an `error` in its JSON.

A new command must get a row here, or be listed as one that needs none.
"""

import json
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import pytest

from shardkv.testing import ThrowawayCluster
from tests.check.sources import ROOT
from tests.majority.cells import Condition, Kind
from tests.majority.cluster import Cluster, CommandFailed
from tests.majority.commands import (
    find_earlier_backup,
    find_last_shard,
    name_of,
    note_time,
    start_newcomer,
    start_third_group,
    unpack_first_release,
)
from tests.majority.simulated import ELECTION_SECONDS, SimulatedByHand, SimulatedNodes
from tests.ops.cli.commands import COMMANDS

NO = "no"  # A negative answer about a key has the status 1, but is no error.
MAP_OPTIONS = ("--if-needed", "--wait")


class Row(NamedTuple):
    line: str
    again: str = ""  # The kind of error of a plain repetition. It is empty for a success.
    options: tuple[str, ...] = ()  # Each of these lets the repetition succeed.
    before: Callable | None = None


def find_new_shard(cluster):
    cluster.right = cluster.shard_of(b"data/99")["id"]


def lose_second_group(cluster):
    async def wipe():
        cluster.world.wipe_group(2)

    cluster.wait(wipe())


def bury_job(cluster):
    queue = cluster.new_clerk().queue("jobs", max_attempts=1)
    queue.put(b"payload")
    queue.retry(*queue.take())
    (cluster.job,) = [job.id for job in queue.buried()]


BY_HAND = [
    Row("put key 1"),
    Row("put-if-absent count 1", NO),
    Row("cas count 1 2", NO),
    Row("append count 0"),
    Row("incr count"),
    Row("expire count 1000"),
    Row("delete key", NO, ("--if-exists",)),
    Row("tx script"),
    Row("queue jobs --discard {job} --yes", "Refused", ("--if-exists",), bury_job),
    Row("queue jobs --put-back {job}", "Refused", ("--if-exists",), bury_job),
    Row("admin retain data/"),
    Row("delete --prefix data/", before=note_time),
    Row("undo data/ --since {noted_time} --yes"),
    Row("admin retain --clear --yes"),
    Row("load data.jsonl"),
    Row("dump dumped.jsonl"),
    Row(f"admin tx resolve {'0' * 32}-1"),
    Row("admin move-rate 100"),
    Row("admin auto dry-run"),
    Row("admin raise-level"),
    Row("admin user add app --role read-write", "UserExists", ("--if-new",)),
    Row("admin user set app --role read-only"),
    Row("admin user token app"),
    Row("admin quota set --for-user app --operations 500"),
    Row("admin quota remove --for-user app", "UnknownQuota", ("--if-exists",)),
    Row("admin user enable app"),
    Row("admin user remove app", "UnknownUser", ("--if-exists",)),
    Row("admin pin {shard}", before=find_last_shard),
    Row("admin unpin {shard}"),
    Row("admin split {shard} data/99", "KeyOutsideShard", MAP_OPTIONS),
    Row("admin merge {shard} {right}", "UnknownShard", MAP_OPTIONS, find_new_shard),
    Row("admin move {shard} {other_group}", "AlreadyThere", MAP_OPTIONS),
    Row("admin split data/5"),
    Row("admin assign 1 --prefix data/7 --wait"),
    Row("admin scatter data/2 data/4 --wait"),
    Row("admin rebalance --wait"),
    Row("admin join 3 g3-1:1,g3-2:1,g3-3:1", "DuplicateGroup", ("--if-new", "--wait"), start_third_group),
    Row("admin leave 3", "UnknownGroup", MAP_OPTIONS),
    Row("admin transfer-leader 1 2"),
    Row("admin member add 1 {newcomer}={newcomer_address} --learner", before=start_newcomer),
    Row("admin member promote 1 {newcomer}"),
    Row("admin member remove 1 {newcomer}"),
    Row("admin member replace 1 1 {newcomer}={newcomer_address}", before=start_newcomer),
    Row("backup key backup.key", "BackupError", ("--if-new",)),
    Row("backup create ./later"),
    Row("backup archive ./later --once"),
    Row("backup put-back ./earlier"),
    Row("delete-range '' ''"),
    Row("restore ./earlier", "BackupError"),
    Row("admin abort-restore"),
    Row("backup delete ./earlier {backup} --yes", "BackupError", ("--if-exists",), find_earlier_backup),
    Row("delete-range '' ''"),
    Row("upgrade {first_release}", "BackupError", before=unpack_first_release),
    Row("admin leave 2 --data-is-lost --yes --wait", before=lose_second_group),
    Row("certs pki --client --name root"),
]
NODES = [
    Row("init --no-access-control"),
    Row("backup forget-archiver"),
    Row("admin node groups 2"),
    Row("admin node pause"),
    Row("admin node decommission {faulty_host}"),
    Row("admin node decommission {faulty_host} --cancel"),
    Row("admin node resume"),
    Row("admin node decommission {faulty_host} --wait"),
]
MAP_LOST = [
    Row("init --recover", before=lambda cluster: time.sleep(ELECTION_SECONDS)),
    Row(
        "admin rebuild-map --yes",
        before=lambda cluster: cluster.until(lambda: cluster.run("admin rebuild-map")),
    ),
    Row("admin node resume"),
]
# The simulator has neither secrets nor processes.
LOCAL = [
    Row("up --detach"),
    Row("admin user add root --role admin --if-new"),
    Row("admin access enable"),
    Row("admin access renew-secret"),
    Row("admin access disable"),
    Row("down"),
    Row("recover data/group-1-0 --writes-may-be-lost --address {group}"),
]
READ_ONLY = {
    *(
        "get",
        "ttl",
        "ls",
        "scan",
        "count",
        "watch",
        "history",
        "holder",
        "status",
        "top",
        "health",
        "monitoring",
    ),
    *("admin check", "admin damage", "admin heat", "admin history", "admin query", "admin status"),
    *("admin member list", "admin node list", "admin node can-stop", "admin quota list", "admin tx list"),
    *("admin user list", "backup list", "backup verify"),
}
# These run a server, a program or a load, so their work is never done already.
RUNNERS = {"node", "serve controller", "serve group", "serve http", "serve redis", "lock", "bench", "verify"}
NEEDS_TLS = {"admin revoke"}  # `tests/ops/node/test_revocation.py` repeats it.


def attempt(cluster, line):
    """Return the command's kind of error, which is empty after a success, and its last document."""
    try:
        return "", json.loads(cluster.run(f"{line} -o json").splitlines()[-1])
    except CommandFailed as failure:
        status, document = failure.status, json.loads(failure.stdout)
    assert document["ok"] is False, line
    if "error" not in document:
        return NO, document
    error = document["error"]
    assert error["status"] == status and error["message"], line
    return error["kind"], document


def run_twice(cluster, rows):
    for row in rows:
        if row.before:
            row.before(cluster)
        kind, document = attempt(cluster, row.line)
        assert not kind, f"{row.line}: {document}"
        if row.options:
            assert document.get("changed", True), row.line
        repetitions = {row.line: row.again} | {f"{row.line} {option}": "" for option in row.options}
        for line, expected in repetitions.items():
            kind, document = attempt(cluster, line)
            assert kind == expected and not document.get("changed"), f"{line}: {document}"
            if line.startswith(("admin", "backup")) and row.options and not kind:
                assert document["ok"] and document["changed"] is False, line


def test_every_command_has_a_row_or_needs_none():
    changing = {name_of(row.line) for row in BY_HAND + NODES + MAP_LOST + LOCAL}
    assert sorted([*changing, *READ_ONLY, *RUNNERS, *NEEDS_TLS]) == sorted(map(" ".join, COMMANDS))


def test_the_manual_names_each_option():
    lines = (ROOT / "docs/guide/commands.md").read_text().splitlines()
    for row in BY_HAND + NODES:
        for option in row.options:
            assert any(f"`{name_of(row.line)}" in line and f"`{option}`" in line for line in lines), row


@pytest.mark.costly
@pytest.mark.parametrize(
    ("simulated", "kind", "rows"),
    [
        pytest.param(SimulatedByHand, Kind.BY_HAND, BY_HAND, id="by hand"),
        pytest.param(SimulatedNodes, Kind.WITH_SPARE, NODES, id="nodes"),
        pytest.param(SimulatedNodes, Kind.MAP_LOST, MAP_LOST, id="map lost"),
    ],
)
def test_each_command_that_changes_something_can_be_run_twice(simulated, kind, rows, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with simulated(kind, Condition.HEALTHY) as cluster:
        run_twice(cluster, rows)


@pytest.mark.processes
def test_commands_of_a_local_cluster_run_twice(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with ThrowawayCluster(groups=1, replicas=1, controllers=1, shards=1, ephemeral=False) as processes:
        Path("data").symlink_to(processes.directory)
        cluster = Cluster(Kind.LOCAL, Condition.HEALTHY)
        (cluster.group,) = processes.cluster().addresses("group", 1)
        run_twice(cluster, LOCAL)
