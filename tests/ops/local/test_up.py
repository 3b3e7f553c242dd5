"""`up` in a directory with a cluster, or in an unusable one: it rejects conflicting options, and writes
nothing.
"""

import asyncio
import json
import os
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from click.testing import CliRunner, Result

from bench.live import attempt, free_port_base
from shardkv.client import ShardClerk, Unavailable
from shardkv.shardctrler.client import ControllerClient, ControllerUnavailable
from shardkv.shardctrler.shard_map import Config, Group, Shard
from shardkv.testing import ThrowawayCluster
from shardkv.wire.calls import Unreachable, ok_reply
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.security.auth import NodeName
from shardkv.wire.status import Members, ReplicaStatus
from shardkv_ops.admin.errors import Failed
from shardkv_ops.admin.local.local_lifecycle import Lifecycle
from shardkv_ops.admin.local.startup import reasons_to_keep, wait_ready
from shardkv_ops.cli.main import main
from shardkv_ops.cli.run.up import _attach_to, _StartDisplay
from shardkv_ops.local.adoption import sync_members
from shardkv_ops.local.cluster import Cluster
from shardkv_ops.local.errors import ClusterError
from shardkv_ops.local.lost_disks import has_lost_quorum, lost_replicas, repair_advice
from shardkv_ops.local.processes import Process
from shardkv_ops.local.start_lock import acquire_start_lock
from shardkv_ops.local.supervision import ExitMonitor
from shardkv_ops.observe.collecting.overview import Overview, fetch_overview
from shardkv_ops.process.certificates import Authority
from tests.harness import nursery
from tests.helpers.live_files import contents
from tests.wire.certificates import certified, certify, flags


def existing_cluster(directory: Path, groups: int = 1) -> Cluster:
    """A small cluster, with the files of an earlier start."""
    directory.mkdir()
    cluster = Cluster(directory)
    cluster.plan(controllers=1, groups=groups, replicas=1, port=7600)
    cluster.save()
    return cluster


def up(directory: Path, *more: str) -> Result:
    return CliRunner().invoke(main, ["up", "--data", str(directory), *more])


@pytest.mark.parametrize(
    ("option", "asked", "has"),
    [
        ("--controllers", "3", "1"),
        ("--replicas", "3", "1"),
        ("--shards", "16", "8"),
        ("--port", "7700", "7600"),
    ],
)
def test_an_option_that_differs_from_the_cluster_is_rejected_with_both_values(
    tmp_path: Path, option: str, asked: str, has: str
) -> None:
    directory = tmp_path / "data"
    existing_cluster(directory)
    before = contents(directory)
    result = up(directory, option, asked)
    assert result.exit_code == 1
    assert f"{option} {asked} (the cluster has {has})" in result.stderr
    assert contents(directory) == before


@pytest.mark.processes
def test_tls_is_switched_on_in_a_stopped_cluster_with_a_certificate_for_it(tmp_path: Path) -> None:
    with ThrowawayCluster(groups=1, ephemeral=False) as live, live.clerk() as clerk:
        clerk.put("k", "v")
        wrong = certify(tmp_path / "wrong", "node")
        again = ["up", "--data", str(live.directory), "--detach"]
        refused = attempt(None, *again, *flags(wrong))
        assert refused.returncode == 1 and "runs without TLS: stop it with `shardkv down`" in refused.stderr
        cluster = live.cluster()
        cluster.stop(cluster.processes)
        before = (live.directory / "cluster.json").read_bytes()
        refused = attempt(None, *again, *flags(wrong))
        assert refused.returncode == 1 and f"--cluster {cluster.cluster}` creates" in refused.stderr
        assert (live.directory / "cluster.json").read_bytes() == before
        right = certify(tmp_path / "right", "node", options=["--cluster", cluster.cluster])
        started = attempt(None, *again, *flags(right))
        assert started.returncode == 0
        found_by = dict(word.split("=", 1) for word in shlex.split(started.stdout.partition("export ")[2]))
        assert attempt(None, "get", "k", **found_by).stdout == "v", started.stdout
        with ShardClerk(live.controllers, tls=right) as secured:
            assert secured.get("k") == b"v"
        with pytest.raises(Unavailable), ShardClerk(live.controllers, timeout=1) as plain:
            plain.get("k")


def test_fewer_groups_and_another_kind_of_data_are_rejected(tmp_path: Path) -> None:
    directory = tmp_path / "data"
    cluster = existing_cluster(directory)
    cluster.plan(controllers=1, groups=2, replicas=1, port=7610)
    cluster.save()
    result = up(directory, "--groups", "1", "--ephemeral")
    assert result.exit_code == 1
    assert (
        "--groups 1 (the cluster has 2)" in result.stderr
        and "--ephemeral True (the cluster has False)" in result.stderr
    )


def plan_only(directory: Path, monkeypatch: pytest.MonkeyPatch, *more: str) -> Result:
    """Run an `up` that fails with "far enough" instead of starting processes."""

    def stop_here(self: Cluster) -> list[object]:
        raise ClusterError("far enough")

    monkeypatch.setattr(Cluster, "start_all", stop_here)
    # No process is started, so it does not matter if another program uses the planned ports.
    monkeypatch.setattr("shardkv_ops.local.supervision.check_free", lambda *_, **__: None)
    return up(directory, *more)


def planned(directory: Path, monkeypatch: pytest.MonkeyPatch, *more: str) -> list[tuple[str, int]]:
    """The processes that `up` would start."""
    result = plan_only(directory, monkeypatch, *more)
    assert "far enough" in result.stderr, result.output
    return [(process.role, process.gid) for process in Cluster.load(directory).processes]


def test_a_cluster_starts_again_as_it_is(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """After `up --groups 1` and `down`, a plain `up` starts one group: the default of two does not apply."""
    directory = tmp_path / "data"
    existing_cluster(directory)
    assert planned(directory, monkeypatch) == [("controller", 0), ("group", 1)]
    assert planned(directory, monkeypatch, "--groups", "1", "--replicas", "1") == [
        ("controller", 0),
        ("group", 1),
    ]


def test_a_cluster_keeps_its_read_lease_setting_unless_it_is_changed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = tmp_path / "data"
    existing_cluster(directory)

    def has_leases(*options: str) -> bool:
        planned(directory, monkeypatch, *options)
        cluster = Cluster.load(directory)
        return all("--read-lease" in cluster.command(process) for process in cluster.processes)

    asked = ((), ("--read-lease",), (), ("--no-read-lease",), ())
    assert [has_leases(*options) for options in asked] == [False, True, True, False, False]


def test_more_groups_may_be_requested(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    directory = tmp_path / "data"
    existing_cluster(directory)
    asked = ("--groups", "2", "--replicas", "3", "--port", "0")
    assert planned(directory, monkeypatch, *asked) == [("controller", 0), ("group", 1), *[("group", 2)] * 3]


def test_the_limit_of_processes_does_not_stop_a_cluster_that_is_within_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With the default of --replicas, these groups would exceed the limit. But they have one replica each."""
    monkeypatch.setattr("shardkv_ops.admin.local.local_plan.MAX_PROCESSES", 4)
    directory = existing_cluster(tmp_path / "data", groups=2).directory
    assert len(planned(directory, monkeypatch)) == 3
    assert len(planned(directory, monkeypatch, "--groups", "3", "--replicas", "1", "--port", "0")) == 4
    result = up(directory, "--groups", "4", "--replicas", "1", "--port", "0")
    assert result.exit_code == 2 and "are 5 processes" in result.stderr
    assert len(Cluster.load(directory).processes) == 4


def test_a_further_group_gets_ports_next_to_the_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The default of `--port` is for new clusters. An existing one might meet a firewall there, or another
    cluster.
    """
    cluster = existing_cluster(tmp_path / "data")
    cluster.plan_web(7602)
    cluster.save()
    planned(cluster.directory, monkeypatch, "--groups", "2", "--replicas", "2")
    addresses = Cluster.load(cluster.directory).addresses("group", 2)
    assert addresses == ["127.0.0.1:7603", "127.0.0.1:7604"]


@pytest.mark.parametrize("option", [("--port", "7700"), ("--replicas", "2")])
def test_only_a_new_group_may_have_other_ports_or_another_size(tmp_path, monkeypatch, option):
    directory = existing_cluster(tmp_path / "data").directory
    assert "differs from your options" in plan_only(directory, monkeypatch, "--groups", "1", *option).stderr
    assert ("group", 2) in planned(directory, monkeypatch, "--groups", "2", *option)
    first = "127.0.0.1:7700" if "--port" in option else "127.0.0.1:7602"
    assert Cluster.load(directory).addresses("group", 2)[0] == first


@pytest.mark.parametrize("port", ["7600", "0"])
def test_options_that_agree_with_the_cluster_are_accepted(tmp_path, monkeypatch, port):
    directory = existing_cluster(tmp_path / "data").directory
    assert len(planned(directory, monkeypatch, "--port", port, "--controllers", "1", "--shards", "8")) == 2


def test_up_does_not_change_the_mode_of_balancing(tmp_path, monkeypatch):
    cluster = existing_cluster(tmp_path / "data")
    cluster.auto = "dry-run"
    cluster.save()
    assert planned(cluster.directory, monkeypatch)
    assert planned(cluster.directory, monkeypatch, "--auto", "dry-run")
    refused = plan_only(cluster.directory, monkeypatch, "--auto", "off")
    assert "began with --auto dry-run: `shardkv admin auto off` changes it" in refused.stderr


def pretend_that_groups_run(monkeypatch):
    """The controller stays down, so `up` sends no query."""
    monkeypatch.setattr(Process, "running", property(lambda process: process.role == "group"))


def test_a_change_of_read_leases_warns_only_if_processes_run(tmp_path, monkeypatch):
    directory = existing_cluster(tmp_path / "data").directory

    def warnings(option):
        return plan_only(directory, monkeypatch, option).stderr

    assert "until they restart" not in warnings("--read-lease")
    pretend_that_groups_run(monkeypatch)
    assert "until they restart" not in warnings("--read-lease")
    assert "go on with `--read-lease` until they restart" in warnings("--no-read-lease")
    assert "go on without `--read-lease` until they restart" in warnings("--read-lease")


def node_files(directory):
    """TLS files for all processes of the cluster "ours", from a new CA."""
    return certified(Authority(directory), NodeName("ours"))


def named_cluster(tmp_path, has_tls, name="ours"):
    cluster = existing_cluster(tmp_path / "data")
    cluster.cluster = name
    cluster.tls = node_files(tmp_path / "old").files() if has_tls else {}
    cluster.save()
    return cluster


@pytest.mark.parametrize("has_tls", [False, True])
def test_tls_files_from_the_environment_apply_only_to_a_cluster_without_tls(tmp_path, monkeypatch, has_tls):
    cluster, new = named_cluster(tmp_path, has_tls), node_files(tmp_path / "new")
    for name, path in new.files().items():
        monkeypatch.setenv(f"SHARDKV_TLS_{name.upper()}", path)
    planned(cluster.directory, monkeypatch)
    assert Cluster.load(cluster.directory).tls == (cluster.tls if has_tls else new.files())


@pytest.mark.parametrize(("name", "is_accepted"), [("ours", True), ("", True), ("another", False)])
def test_tls_options_replace_the_files_unless_they_are_for_another_cluster(
    tmp_path, monkeypatch, name, is_accepted
):
    cluster, new = named_cluster(tmp_path, has_tls=True, name=name), node_files(tmp_path / "new")
    result = plan_only(cluster.directory, monkeypatch, *flags(new))
    assert ("far enough" if is_accepted else "is not for the processes of this cluster") in result.stderr
    assert Cluster.load(cluster.directory).tls == (new.files() if is_accepted else cluster.tls)


@pytest.mark.parametrize(("has_tls", "reason"), [(False, "without TLS"), (True, "with other TLS files")])
def test_a_running_cluster_rejects_new_tls_files(tmp_path, monkeypatch, has_tls, reason):
    cluster, new = named_cluster(tmp_path, has_tls), node_files(tmp_path / "new")
    pretend_that_groups_run(monkeypatch)
    assert f"runs {reason}: stop it" in plan_only(cluster.directory, monkeypatch, *flags(new)).stderr
    assert Cluster.load(cluster.directory).tls == cluster.tls


def test_a_running_cluster_accepts_a_link_to_its_tls_file(tmp_path, monkeypatch):
    cluster, link = named_cluster(tmp_path, has_tls=True), tmp_path / "link.pem"
    link.symlink_to(cluster.tls["cert"])
    files = cluster.tls | {"cert": str(link)}
    pretend_that_groups_run(monkeypatch)
    planned(cluster.directory, monkeypatch, *(f"--tls-{name}={path}" for name, path in files.items()))
    assert Cluster.load(cluster.directory).tls == files


def test_a_port_that_is_taken_leaves_no_directory_behind(tmp_path: Path) -> None:
    directory = tmp_path / "data"
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        result = up(directory, "--port", str(port))
    assert result.exit_code == 1 and f"port {port} is in use" in result.stderr
    assert not directory.exists(), "a leftover directory would break the next start"


def test_two_commands_do_not_plan_one_cluster_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise each command would assign different addresses to the same processes."""
    directory = tmp_path / "data"
    monkeypatch.setattr(Cluster, "start_all", lambda cluster: pytest.fail("started beside the other one"))
    # Send Ctrl-C while it waits.
    monkeypatch.setattr(time, "sleep", lambda seconds: signal.raise_signal(signal.SIGINT))
    with acquire_start_lock(directory, lambda: False):
        result = up(directory, "--port", "0")
    assert result.exit_code == 130 and "another `shardkv up` is starting the cluster" in result.stderr
    assert not directory.exists()


@pytest.mark.costly
@pytest.mark.parametrize("during", ["the start of the processes", "the wait for the shards"])
def test_ctrl_c_during_the_start_is_an_interruption(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, during: str
) -> None:
    async def query(*_: object) -> Config:
        os.kill(os.getpid(), signal.SIGINT)  # The signal goes to the main thread, which waits for this one.
        return Config.of(1, [Shard(1, b"", b"", 1, 1, 1)], [Group(1, ("127.0.0.1:1",))])

    def start_all(cluster: Cluster) -> list[Process]:
        if during == "the start of the processes":
            signal.raise_signal(signal.SIGINT)
        return []

    monkeypatch.setattr(ControllerClient, "query", query)
    monkeypatch.setattr(Cluster, "start_all", start_all)
    result = up(tmp_path / "data", "--port", "0", "--groups", "1", "-o", "json")
    assert result.exit_code == 130 and "interrupted while starting" in result.stderr, result.output
    assert json.loads(result.stdout)["error"]["kind"] == "Interrupted"


@pytest.mark.parametrize(
    ("inherited", "message"),
    [(signal.SIG_IGN, "went on"), (signal.default_int_handler, "interrupted while starting")],
    ids=["nohup", "no nohup"],
)
def test_up_ends_with_its_terminal_unless_it_was_started_to_outlive_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, inherited: Any, message: str
) -> None:
    """`nohup shardkv up &` survives the closing of its terminal."""

    def start_all(cluster: Cluster) -> list[Process]:
        signal.raise_signal(signal.SIGHUP)
        raise ClusterError("went on")

    monkeypatch.setattr(Cluster, "start_all", start_all)
    before = signal.signal(signal.SIGHUP, inherited)
    try:
        result = up(tmp_path / "data", "--port", "0")
        assert message in result.stderr, result.output
        assert signal.getsignal(signal.SIGHUP) is inherited
    finally:
        signal.signal(signal.SIGHUP, before)


@pytest.mark.processes
def test_processes_ignore_modules_in_the_directory_where_up_runs(tmp_path: Path) -> None:
    """A `click.py` there must not break the processes, and a checkout there must not replace the installed
    version.
    """
    cluster = existing_cluster(tmp_path / "data")
    (tmp_path / "click.py").write_text("raise SystemExit('not the package click')")
    command = cluster.command(cluster.processes[0])
    command = [*command[: command.index("serve") + 2], "--help"]
    with nursery.REAL_POPEN(command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as started:
        output, _ = started.communicate(timeout=60)
    assert started.returncode == 0 and b"shardkv serve controller" in output, output.decode()


@pytest.mark.parametrize("has_data", [True, False])
def test_a_cluster_with_data_keeps_running_if_it_cannot_serve_everything(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_data: bool
) -> None:
    """After an interrupted restore, or on a nearly full disk, `abort-restore` and `delete` need the cluster
    running.
    """
    cluster = existing_cluster(tmp_path / "data")
    for process in cluster.processes:
        process.has_data = has_data
    cluster.save()
    stopped: list[Process] = []

    def no_put(*_: object) -> None:
        raise Failed("the first put failed")

    monkeypatch.setattr(Cluster, "start_all", lambda cluster: list(cluster.members))
    monkeypatch.setattr(Cluster, "stop", lambda _, processes: stopped.extend(processes))
    monkeypatch.setattr(Lifecycle, "_wait_and_verify", no_put)
    monkeypatch.setattr("shardkv_ops.admin.local.local_lifecycle.lost_replicas", lambda cluster: [])
    monkeypatch.setattr("shardkv_ops.admin.local.startup.lost_groups", lambda cluster: [])
    result = up(cluster.directory, "--detach")
    assert result.exit_code == 1 and "the first put failed" in result.stderr
    assert ("The processes go on" in result.stderr, len(stopped)) == ((True, 0) if has_data else (False, 2))


@pytest.mark.parametrize("is_first", [False, True])
def test_a_new_group_that_has_joined_keeps_running_if_the_start_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_first: bool
) -> None:
    """It may own shards by then. This does not apply to a first start, after which no controllers would be left
    for it.
    """
    cluster = existing_cluster(tmp_path / "data", groups=3)
    for process in cluster.processes:
        process.has_data = process.gid < 2 and not is_first
    cluster.save()
    stopped: list[Process] = []

    def never_serves(*arguments: Any) -> None:
        arguments[-1].add(3)
        raise Failed("not every shard serves")

    monkeypatch.setattr(Cluster, "start_all", lambda cluster: list(cluster.members))
    monkeypatch.setattr(Cluster, "stop", lambda _, processes: stopped.extend(processes))
    monkeypatch.setattr(Lifecycle, "_wait_and_verify", never_serves)
    monkeypatch.setattr("shardkv_ops.admin.local.local_lifecycle.lost_replicas", lambda cluster: [])
    monkeypatch.setattr("shardkv_ops.admin.local.startup.lost_groups", lambda cluster: [])
    result = up(cluster.directory, "--detach")
    is_reported = "group 3 may have shards by now, and goes on" in result.stderr
    assert (result.exit_code, is_reported) == (1, not is_first)
    assert [process.gid for process in stopped] == ([0, 1, 2, 3] if is_first else [2])


def wait_for(cluster: Cluster, admitted: set[int]) -> None:
    """Wait as `up` does after it has started no process."""
    _attach_to(cluster)._wait_and_verify(lambda: False, _StartDisplay(cluster, "table"), [], admitted)


def test_a_new_group_counts_as_joined_if_the_reply_to_its_join_is_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = Cluster(tmp_path / "data")
    cluster.plan(controllers=1, groups=2, replicas=1, port=7600)

    class Losing:
        """A session whose controllers may have applied a request without confirming it."""

        controller = property(lambda self: self)

        async def query(self, num: int | None, timeout: float) -> Config:
            group = Group(1, tuple(cluster.addresses("group", 1)))
            return Config.of(1, [Shard(1, b"", b"", 1, 1, 1)], [group])

        async def incarnations(self, timeout: float) -> set[tuple[int, str]]:
            return set()

        async def admin(self, request: object, timeout: float) -> int:
            raise ControllerUnavailable("no controller replied")

    monkeypatch.setattr("shardkv_ops.cli.run.up.with_session", lambda run, **_: asyncio.run(run(Losing())))
    let_in = set[int]()
    with pytest.raises(ControllerUnavailable):
        wait_for(cluster, let_in)
    assert let_in == {2}


@pytest.mark.parametrize(("lost", "joins"), [(0, True), (1, True), (2, False), (3, False)])
def test_up_joins_a_group_that_the_map_does_not_know_only_if_it_can_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lost: int, joins: bool
) -> None:
    """After `rebuild-map`, the controllers have no incarnation of a group that had left."""
    cluster = Cluster(tmp_path / "data")
    cluster.plan(controllers=1, groups=1, replicas=3, port=7600)
    for process in cluster.replicas("group", 1)[:lost]:
        process.has_data = True
    session = AsyncMock()
    session.controller.query.return_value = Config()
    session.controller.incarnations.return_value = set()
    monkeypatch.setattr("shardkv_ops.admin.local.startup.wait_until_served", AsyncMock(return_value=True))
    asyncio.run(wait_ready(session, cluster, [], lambda: False, set(), Mock(), AsyncMock()))
    assert session.controller.admin.called == joins


def test_down_does_not_advise_a_leave_for_a_group_that_the_controllers_do_not_know() -> None:
    session = AsyncMock()
    session.overview.return_value = Mock(config=Mock(groups={1}), controllers={})
    reasons = asyncio.run(reasons_to_keep(session, [1, 2], 1.0))
    assert "admin leave 1" in reasons[1] and reasons[2].endswith("`shardkv down`")


def test_up_explains_how_to_recover_a_group_that_has_lost_all_disks(tmp_path: Path) -> None:
    cluster = existing_cluster(tmp_path / "data")
    for process in cluster.processes:
        process.has_data = process.role == "group"
    advice = "\n".join(repair_advice(cluster, lost_replicas(cluster)))
    assert "admin leave 1 --data-is-lost" in advice and "`up` starts the group anew" in advice


def test_up_does_not_advise_a_recovery_that_was_already_done(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "data").mkdir()
    cluster = Cluster(tmp_path / "data")
    cluster.plan(controllers=1, groups=1, replicas=3, port=7600)
    for process in cluster.processes:
        process.has_data = True
        if process.index == 0:
            Path(process.data).mkdir()
            (Path(process.data) / "identity.json").touch()
    cluster.save()

    addresses = cluster.addresses("group", 1)
    voters = {"1": addresses[0]}

    def serves_alone(lifecycle: Lifecycle, *_: object) -> Overview:
        sync_members(lifecycle.cluster, {1: {int(number): address for number, address in voters.items()}})
        lifecycle.cluster.save()
        leader = ReplicaStatus(role="leader", members=Members(voters=voters), lost_replicas=[2, 3])
        return Overview(Config(), groups={1: {addresses[0]: leader}})

    monkeypatch.setattr(Cluster, "start_all", lambda cluster: [])
    monkeypatch.setattr(Lifecycle, "_wait_and_verify", serves_alone)
    result = up(cluster.directory, "--detach")
    assert result.exit_code == 0 and "recover" not in result.stderr, result.output
    assert result.stderr.count("shardkv admin member add 1") == 2, (
        "the advice still includes the steps that remain"
    )
    # The plan has dropped the lost replicas by now, as it does when the cluster is stopped during its recovery.
    assert up(cluster.directory, "--detach").stderr.count("shardkv admin member add 1") == 2
    voters["4"] = "127.0.0.1:1"
    assert "shardkv admin member add 1" in up(cluster.directory, "--detach").stderr
    voters["5"] = "127.0.0.1:2"
    assert "member add" not in up(cluster.directory, "--detach").stderr


def test_up_does_not_wait_for_controllers_that_it_has_not_started(tmp_path: Path) -> None:
    cluster = existing_cluster(tmp_path / "data")
    for process in cluster.processes:
        process.has_data = True
    # This fails at once, and not after a minute, because no controller has replied.
    with pytest.raises(Failed, match="not every shard serves"):
        wait_for(cluster, set())


@pytest.mark.parametrize("gid", [0, 1])
def test_up_does_not_wait_for_a_group_that_has_lost_the_disks_of_its_majority(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, gid: int
) -> None:
    (tmp_path / "data").mkdir()
    cluster = Cluster(tmp_path / "data")
    cluster.plan(controllers=3, groups=1, replicas=3, port=7600)
    for process in cluster.processes:
        process.has_data = True
        if process.gid != gid or process.index == 0:
            Path(process.data).mkdir()
            (Path(process.data) / "identity.json").write_text("{}")
    assert len(lost_replicas(cluster)) == 2

    def status(process: Process) -> dict[str, Any] | None:
        addresses = cluster.addresses(process.role, process.gid)
        voters = {str(number): address for number, address in enumerate(addresses, 1)}
        return {
            "role": "follower",
            "term": 1,
            "applied_index": 1,
            "replica": process.index + 1,
            "members": {"voters": voters},
        }

    class Half(Dialer):
        """A session for a cluster with one replica of the group left, whose controllers serve the map if they
        can.
        """

        controller = dialer = property(lambda self: self)
        looks = 0
        last_address = cluster.addresses("controller", 0)[0]

        async def query(self, num: int | None, timeout: float) -> Config:
            if gid == 0:
                raise ControllerUnavailable("no controller replied")
            group = Group(1, tuple(cluster.addresses("group", 1)))
            return Config.of(1, [Shard(1, b"", b"", 1, 1, 1)], [group])

        async def call(self, address: str, method: str, payload: bytes, timeout: float) -> bytes:
            process = next(process for process in cluster.processes if process.address == address)
            if process in lost_replicas(cluster) or self.looks == 0:
                self.looks += 1
                raise Unreachable(f"{address}: it has only just started")
            return ok_reply(json.dumps(status(process)).encode())

        async def overview(self, with_sizes=True) -> Overview:
            return await fetch_overview(self, self, cluster.addresses("controller", 0), 1.0)  # type: ignore[arg-type]

    monkeypatch.setattr("shardkv_ops.cli.run.up.with_session", lambda run, **_: asyncio.run(run(Half())))
    monkeypatch.setattr("shardkv_ops.admin.local.startup._check_quorums", lambda *_: None)
    monkeypatch.setattr("shardkv_ops.admin.local.startup.READY_TIMEOUT_SECONDS", 5.0)
    with pytest.raises(Failed, match=r"it has no majority: .*shardkv recover") as raised:
        wait_for(cluster, set())
    assert ("group 1" in str(raised.value)) == (gid == 1)


def test_a_corrupt_plan_says_what_to_do(tmp_path: Path) -> None:
    existing_cluster(tmp_path / "data")
    (tmp_path / "data/cluster.json").write_text("{")
    result = up(tmp_path / "data")
    assert (
        result.exit_code == 1
        and "cluster.json is corrupt" in result.stderr
        and "Restore a copy" in result.stderr
    )


def test_without_the_servers_packages_nothing_is_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With only the extra `cli`, the processes would exit at once."""
    monkeypatch.setattr(
        "shardkv_ops.admin.local.local_plan.find_spec", lambda name: None if name == "rocksdict" else name
    )
    result = up(tmp_path / "data", "--port", "0")
    assert isinstance(result.exception, ModuleNotFoundError) and result.exception.name == "rocksdict"
    assert not (tmp_path / "data").exists()


def test_a_port_in_use_is_named_by_its_option(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = str(taken.getsockname()[1])
        for option, other in (
            ("--port", []),
            ("--metrics-port", ["--port", "0"]),
            ("--web-port", ["--port", "0"]),
        ):
            stderr = up(tmp_path / "data", option, port, *other).stderr
            assert (
                f"port {port} is in use by another program: stop that program, or choose other ports with "
                f"{option} "
            ) in stderr


def test_a_web_page_without_its_package_is_reported_before_anything_is_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = tmp_path / "data"
    monkeypatch.setattr(
        "shardkv_ops.admin.local.local_plan.find_spec", lambda name: None if name == "aiohttp" else name
    )
    result = up(directory, "--web-port", "7700", "--port", "0")
    assert result.exit_code == 1 and "'.[web]'" in result.stderr
    assert not directory.exists()


def test_up_reports_processes_that_ended_but_not_those_that_a_command_stopped(tmp_path: Path) -> None:
    """After `down`, an `up` in another terminal must not report the processes as crashed."""
    cluster = existing_cluster(tmp_path / "data")
    controller, group = cluster.processes
    seen = ExitMonitor(Cluster.load(cluster.directory))
    for process in (controller, group):
        process.pid = (1 << 22) + 1  # No process id is this high.
    controller.stopping = True
    cluster.save()
    (line,) = seen.poll()
    assert f"group at {group.address} ended: " in line and "starts it again" in line
    assert seen.poll() == []
    cluster.stop_all()
    (line,) = seen.poll()
    assert line.startswith("another command has stopped the cluster")
    assert seen.poll() == []


def test_data_is_found_where_the_directory_is_now(tmp_path: Path) -> None:
    """After `mv data elsewhere`, `up` must not conclude that every replica has lost its disk."""
    existing_cluster(tmp_path / "data")
    (tmp_path / "data").rename(tmp_path / "moved")
    cluster = Cluster.load(tmp_path / "moved")
    assert [process.data for process in cluster.processes] == [
        str(tmp_path / "moved" / name) for name in ("controller-0", "group-1-0")
    ]


@pytest.mark.processes
def test_a_copy_of_a_cluster_neither_stops_nor_writes_the_original(tmp_path: Path) -> None:
    """After `cp -r data copy`, `up --data copy` and `down --data copy` affect only the copy."""
    cluster = existing_cluster(tmp_path / "data")
    cluster.cluster = "c"
    cluster.command = lambda process: [sys.executable, "-c", "import signal; signal.pause()", process.data]  # type: ignore[method-assign]
    cluster.start_all()
    try:
        shutil.copytree(tmp_path / "data", tmp_path / "copy")
        copy = Cluster.load(tmp_path / "copy")
        assert all(Path(process.data).is_relative_to(tmp_path / "copy") for process in copy.processes)
        assert copy.stop_all() == 0 and all(process.running for process in cluster.processes)
    finally:
        assert cluster.stop_all() == 2


@pytest.mark.processes
def test_a_group_that_an_admin_removed_stays_out() -> None:
    """This holds even if it has the highest group id."""
    with ThrowawayCluster(groups=3) as cluster:

        def groups() -> set[str]:
            return set(json.loads(cluster.run("admin", "query", "-o", "json"))["groups"])

        cluster.run("admin", "leave", "1", "3", "--wait")
        cluster.up()
        assert groups() == {"2"}
        cluster.run("up", "--data", str(cluster.directory), "--detach", "--groups", "4")
        assert groups() == {"2", "4"}


@pytest.mark.processes
def test_a_group_that_has_left_stays_stopped_until_it_joins_again() -> None:
    with ThrowawayCluster(groups=3, ephemeral=False) as cluster:
        data = ("--data", str(cluster.directory))

        def running() -> set[int]:
            return {process.gid for process in cluster.cluster().processes if process.running} - {0}

        refused = attempt(None, "down", "--group", "3", *data)
        assert refused.returncode == 1 and "has not left" in refused.stderr and running() == {1, 2, 3}
        advice = cluster.run("admin", "leave", "2", "3", "--wait").splitlines()[-1]
        assert "stopped 1 process" in cluster.run(*shlex.split(advice.split("`")[1])[1:])
        assert running() == {1, 2}
        cluster.run("down", *data)
        cluster.up()
        assert running() == {1}

        cluster.run("admin", "join", "3", *cluster.cluster().addresses("group", 3), "--wait")
        assert running() == {1, 3}
        # A command that cannot find the directory joins the stopped group, and then `up` starts it.
        secret = shutil.copy(cluster.secret_file, cluster.directory / "group-1-0")
        cluster.run("admin", "join", "2", *cluster.cluster().addresses("group", 2), "--secret-file", secret)
        cluster.up()
        assert running() == {1, 2, 3}


@pytest.mark.processes
def test_a_cluster_can_be_stopped_without_its_secret(tmp_path: Path) -> None:
    """`down` and Ctrl-C stop the processes even if the controllers reject the query for the members."""
    data, here = (
        str(tmp_path / "data"),
        ("--port", "0", "--groups", "1", "--replicas", "1", "--controllers", "1"),
    )
    secret = tmp_path / "data" / "secret"
    try:
        assert attempt(None, "up", "--detach", "--data", data, *here).returncode == 0
        right = secret.read_text()
        secret.write_text("no secret\n")
        assert "stopped 2 processes" in attempt(None, "down", "--data", data).stdout
        secret.write_text(right)
        assert attempt(None, "up", "--detach", "--data", data).returncode == 0
        where = ("--controllers", Cluster.load(tmp_path / "data").addresses("controller", 0)[0])
        own = (*where, "--secret-file", str(secret))
        assert attempt(None, "admin", "user", "add", "root", "--role", "admin", *own).returncode == 0
        assert attempt(None, "admin", "access", "enable", *own).returncode == 0
        secret.unlink()
    finally:
        stopped = attempt(None, "down", "--data", data)
    assert "stopped 2 processes" in stopped.stdout, stopped.stderr


def test_a_cluster_cannot_be_created_in_the_data_directory_of_a_replica(tmp_path: Path) -> None:
    (tmp_path / "identity.json").write_text("{}")
    result = up(tmp_path, "--detach", "--port", "0")
    assert result.exit_code == 1 and "has the data of one replica" in result.stderr
    assert not (tmp_path / "cluster.json").exists()


@pytest.mark.parametrize(
    ("replicas", "lost", "is_dead"), [(2, 1, True), (3, 1, False), (3, 2, True), (4, 2, True)]
)
def test_half_of_the_disks_are_no_majority(
    monkeypatch: pytest.MonkeyPatch, replicas: int, lost: int, is_dead: bool
) -> None:
    addresses = [f"127.0.0.1:{port}" for port in range(replicas)]
    monkeypatch.setattr(
        "shardkv_ops.local.lost_disks.lost_replicas",
        lambda _: [SimpleNamespace(address=each) for each in addresses[:lost]],
    )
    voters = {str(number): address for number, address in enumerate(addresses)}
    status = ReplicaStatus.parse({"role": "follower", "members": {"voters": voters}})
    statuses = {each: None if each in addresses[:lost] else status for each in addresses}
    assert has_lost_quorum(None, statuses) is is_dead


@pytest.mark.parametrize("listener", ["web", "metrics"])
def test_a_port_without_effect_gets_a_warning(tmp_path, monkeypatch, listener):
    directory, option = existing_cluster(tmp_path / "data").directory, f"--{listener}-port"
    for _ in range(2):
        assert option not in plan_only(directory, monkeypatch, option, "7700").stderr
    assert option not in plan_only(directory, monkeypatch).stderr
    ignored = f"{option} 7800 is ignored: the cluster keeps its ports from 7700 on"
    assert ignored in plan_only(directory, monkeypatch, option, "7800").stderr


@pytest.mark.processes
def test_a_running_cluster_gets_its_web_page_only_with_a_restart():
    with ThrowawayCluster(ephemeral=False) as cluster:
        port = str(free_port_base(1))
        options = ("--detach", "--web-port", port, "-o", "json")
        for _ in range(2):
            result = up(cluster.directory, *options)
            assert result.exit_code == 0 and json.loads(result.stdout)["web"] == []
            assert "--web-port has no effect on running processes" in result.stderr
        cluster.cluster().stop(cluster.cluster().replicas("controller", 0))
        cluster.run("up", "--detach", "--data", str(cluster.directory))
        result = up(cluster.directory, *options)
        assert json.loads(result.stdout)["web"] == [f"http://127.0.0.1:{port}/"]
        assert "--web-port" not in result.stderr
