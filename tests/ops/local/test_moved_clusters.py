"""The directory of a local cluster is moved or copied, and commands still tell which cluster is its own."""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from click.testing import CliRunner

from shardkv.testing import SHARDKV
from shardkv_ops.cli.main import main
from shardkv_ops.cli.shared import options
from shardkv_ops.local.cluster import Cluster
from shardkv_ops.local.ports import free_port_base
from shardkv_ops.local.processes import Process
from shardkv_ops.local.search import ServeProcess
from shardkv_ops.process.child import portable_environment
from shardkv_ops.process.inspection import command_line
from tests.check.sources import ROOT

SMALL = ("--groups", "1", "--replicas", "1", "--controllers", "1")


def stored_cluster(directory):
    cluster = Cluster(directory)
    cluster.plan(1, 1, 1, 7400)
    for process in cluster.processes:
        Path(process.data).mkdir(parents=True)
        Path(process.data, "identity.json").touch()
    cluster.make_secret()
    cluster.save()
    return cluster


def test_old_paths_that_were_saved_with_the_new_directory_are_corrected(tmp_path):
    stored_cluster(tmp_path / "old")
    new = (tmp_path / "old").rename(tmp_path / "new")
    manifest = json.loads((new / "cluster.json").read_text())
    (new / "cluster.json").write_text(json.dumps(manifest | {"directory": str(new)}))
    assert not any(process.is_lost for process in Cluster.load(new).processes)


@pytest.mark.parametrize("transfer", [shutil.move, shutil.copytree])
def test_files_beside_the_directory_follow_the_project(tmp_path, monkeypatch, transfer):
    old, new = tmp_path / "old", tmp_path / "deeper/new"
    cluster = stored_cluster(old / "data")
    (old / "extra").mkdir()
    for file in (old / "node.pem", tmp_path / "ca.pem"):
        file.touch()
    cluster.tls = {"cert": str(old / "node.pem"), "ca": str(tmp_path / "ca.pem")}
    cluster.tls["key"] = cluster.tls["cert"]
    by_hand = Process("group", 1, 1, "127.0.0.1:9", 0, str(old / "extra"), started_in=str(old))
    by_hand.started_as = ["serve", f"--data={old}/extra", "--tls-cert", str(old / "node.pem")]
    cluster.processes.append(by_hand)
    cluster.save()
    new.parent.mkdir()
    transfer(old, new)
    loaded = Cluster.load(new / "data")
    monkeypatch.chdir(new)
    tls = options.find_tls()
    assert (tls.cert, tls.ca) == (new / "node.pem", tmp_path / "ca.pem") and tls.files() == loaded.tls
    moved = loaded.processes[-1]
    assert (moved.data, moved.started_in) == (str(new / "extra"), str(new))
    assert moved.started_as == ["serve", f"--data={new}/extra", "--tls-cert", str(new / "node.pem")]


def test_a_replica_that_stays_behind_keeps_its_working_directory(tmp_path):
    cluster = stored_cluster(tmp_path / "data")
    extra = tmp_path / "extra"
    extra.mkdir()
    by_hand = Process("group", 1, 1, "127.0.0.1:9", 0, str(extra), started_in=str(tmp_path))
    by_hand.started_as = ["serve", "--data", "extra"]
    cluster.processes.append(by_hand)
    cluster.save()
    (tmp_path / "big disk").mkdir()
    new = (tmp_path / "data").rename(tmp_path / "big disk/data")
    assert Cluster.load(new).processes[-1] == by_hand


def test_a_missing_file_follows_only_if_it_was_in_the_directory(tmp_path):
    cluster = stored_cluster(tmp_path / "old/data")
    cluster.tls = {"cert": str(tmp_path / "old/data/node.pem"), "ca": str(tmp_path / "old/ca.pem")}
    cluster.save()
    new = (tmp_path / "old").rename(tmp_path / "new")
    expected = {"cert": str(new / "data/node.pem"), "ca": str(tmp_path / "old/ca.pem")}
    assert Cluster.load(new / "data").tls == expected


@pytest.mark.parametrize(
    ("open_files", "found"),
    [
        (["moved/replica/.lock"], "moved/replica"),
        (["moved/replica/log"], "moved/replica"),
        (["moved/replica/.lock", "logs/replica/log"], "moved/replica"),
        (["logs/replica/log", "moved/replica/.lock"], "moved/replica"),
        (["moved/other/.lock", "moved/other/log", "moved/replica/state"], "given/replica"),
    ],
)
def test_a_server_has_its_data_where_its_lock_or_else_its_log_is(tmp_path, open_files, found):
    server = ServeProcess(os.getpid(), ("serve", "--data", "given/replica"), str(tmp_path))
    with ExitStack() as stack:
        for name in open_files:
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            stack.enter_context((tmp_path / name).open("w"))
        assert server.data == str(tmp_path / found)


@pytest.mark.parametrize("is_copy", [False, True])
def test_a_foreign_server_at_our_address_gets_the_secret_only_if_it_is_a_copy(tmp_path, monkeypatch, is_copy):
    cluster = stored_cluster(tmp_path / "data")
    monkeypatch.chdir(tmp_path)
    server = ServeProcess(0, ("serve", "--cluster", cluster.cluster if is_copy else "other"), str(tmp_path))
    monkeypatch.setattr(Cluster, "find_foreign_server", lambda self, processes: server)
    monkeypatch.setattr(options._options, "controllers", cluster.processes[0].address)
    monkeypatch.setattr(options._options, "secret_file", None)
    assert (options.find_secret_file() is not None) == is_copy


def test_a_server_in_a_container_does_not_hold_our_address(tmp_path, monkeypatch):
    cluster = stored_cluster(tmp_path / "data")
    controller = cluster.processes[0]
    with socket.socket() as port:
        port.bind(("127.0.0.1", 0))
        controller.address = f"127.0.0.1:{port.getsockname()[1]}"
        arguments = ("serve", "--id", "1", "--peers", controller.address, "--data", "controller-0")
        server = ServeProcess(os.getpid(), arguments, str(tmp_path / "only in the container"))
        monkeypatch.setattr("shardkv_ops.local.cluster.find_serve_processes", lambda pids: [server])
        assert cluster.find_foreign_server([controller]) is None
        port.listen()
        assert cluster.find_foreign_server([controller]) == server


@pytest.mark.processes
def test_make_installs_again_only_in_a_checkout_that_has_moved(tmp_path):
    def would_install(checkout):
        command = ["make", "--dry-run", "--file", ROOT / "Makefile", "up"]
        return "pip install" in subprocess.check_output(command, cwd=checkout, text=True)

    old = tmp_path / "my project"
    for name in ("pyproject.toml", "requirements/dev.txt", ".venv/lib/python3/site-packages/checkout.pth"):
        (old / name).parent.mkdir(parents=True, exist_ok=True)
        (old / name).write_text(f"{old}\n")
    (old / ".venv/.run").touch()
    assert not would_install(old)
    assert would_install(old.rename(tmp_path / "new"))


def test_relative_paths_in_the_environment_stay_valid_for_a_replica(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    given = {"PYTHONPATH": "src:/lib", "SHARDKV_TLS_CRL": "crl.pem", "SHARDKV_GROUP_LOG_FORMAT": "json"}
    for name, value in given.items():
        monkeypatch.setenv(name, value)
    found = portable_environment()
    assert [found[name] for name in given] == [f"{tmp_path}/src:/lib", f"{tmp_path}/crl.pem", "json"]


@pytest.mark.parametrize(
    ("given", "is_local"),
    [
        ("127.0.0.1:7400", True),
        ("localhost:7400", True),
        ("LOCALHOST:7400", True),
        ("0.0.0.0:7400", True),
        ("[::ffff:127.0.0.1]:7400", True),
        ("127.0.0.1:9,127.0.0.1:7400", True),
        ("127.0.0.1:7500", False),
        ("localhost:7500", False),
        ("127.0.0.2:7400", False),
    ],
)
@pytest.mark.parametrize("is_exported", [False, True])
def test_the_local_secret_is_only_for_the_local_cluster(tmp_path, monkeypatch, given, is_local, is_exported):
    """`user add` needs the login before it looks for the controllers. Nothing connects here."""
    stored_cluster(tmp_path / "data")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("shardkv_ops.local.cluster.find_serve_processes", lambda pids: ())
    logins = []

    def record(token, login):
        logins.append(login)
        sys.exit(0)

    monkeypatch.setattr("shardkv_ops.cli.access.users.verifier_of", record)
    if is_exported:
        monkeypatch.setenv("SHARDKV_CONTROLLERS", given)
    named = [] if is_exported else ["--controllers", given]
    CliRunner().invoke(main, ["admin", "user", "add", "app", "--role", "admin", *named])
    assert [login is not None for login in logins] == [is_local]
    assert (options.find_local_cluster() is not None) == is_local


@pytest.fixture
def run(tmp_path):
    """Runs a command in a directory, and stops all clusters at the end."""

    def run(directory, *words, status=0):
        done = subprocess.run([*SHARDKV, *words], cwd=directory, capture_output=True, text=True, timeout=120)
        assert done.returncode == status, done.stderr
        return done

    yield run
    for manifest in tmp_path.rglob("cluster.json"):
        Cluster.load(manifest.parent).stop_all()


def files_in(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.mark.processes
def test_a_running_cluster_moves_with_its_project_and_a_copy_takes_the_old_place(tmp_path, run):
    old, new = tmp_path / "old", tmp_path / "new"
    old.mkdir()
    run(old, "up", "--detach", *SMALL, "--port", "0")
    for process in Cluster.load(old / "data").processes:
        assert process.data in command_line(process.pid), "scripts find a process by its directory"
        assert "is given 2 times" not in Path(process.data, "log").read_text()
    old.rename(new)
    shutil.copytree(new, old)
    copied = files_in(old)
    assert run(new, "put", "colour", "green").stderr == ""
    advice = f"`shardkv down --data {new}/data` stops it"
    assert advice in run(old, "get", "colour").stderr
    assert advice in run(old, "up", "--detach", status=1).stderr
    assert "stopped 2 processes" in run(new, "down").stdout
    assert files_in(old) == copied, "the servers have written nothing to their old path"

    run(new, "up", "--detach")
    in_copy = run(old, "down")
    assert "stopped 0 processes" in in_copy.stdout and advice in in_copy.stderr
    assert run(new, "get", "colour").stdout == "green"

    # A move to another file system is a copy and a deletion, which leaves the servers without their files.
    far = shutil.copytree(new, tmp_path / "far")
    shutil.rmtree(new)
    assert "(deleted)" in run(far, "up", "--detach", status=1).stderr
    assert "stopped 2 processes" in run(far, "down").stdout


@pytest.mark.processes
def test_the_processes_are_named_if_an_older_copy_has_replaced_their_directory(tmp_path, run):
    data, saved, bystander = tmp_path / "data", tmp_path / "saved", tmp_path / "bystander"
    run(tmp_path, "up", "--detach", *SMALL, "--port", "0", "--http-port", str(free_port_base(1)))
    run(tmp_path, "down")
    shutil.copytree(data, saved)
    run(tmp_path, "up", "--detach", "--groups", "2")
    run(tmp_path, "up", "--detach", *SMALL, "--port", "0", "--data", str(bystander))
    old = Cluster.load(data)
    try:
        shutil.rmtree(data)
        shutil.copytree(saved, data)
        for refused in (run(tmp_path, "up", "--detach", status=1), run(tmp_path, "down")):
            named = re.search(r"`kill ([\d ]+)` stops them", refused.stderr)[1].split()
            assert list(map(int, named)) == sorted(process.pid for process in old.processes)
    finally:
        old.directory = saved  # This keeps the manifest that was put back as it is.
        assert old.stop_all() == len(old.processes)
    run(tmp_path, "up", "--detach")


def test_the_help_allows_only_a_rename_while_the_cluster_runs():
    text = " ".join(CliRunner().invoke(main, ["up", "--help"]).stdout.split())
    assert "only a rename" in text and "at any time" not in text


@pytest.mark.processes
@pytest.mark.parametrize("end", ["down", "ephemeral", "moved", "killed"])
def test_up_in_the_foreground_ends_with_its_cluster(tmp_path, run, end):
    command = [*SHARDKV, "up", *SMALL, "--port", "0", *(["--ephemeral"] if end == "ephemeral" else [])]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as up:
        try:
            assert "Ctrl-C stops the cluster.\n" in up.stdout
            if end == "moved":
                (tmp_path / "data").rename(tmp_path / "moved")
                port = str(free_port_base(2))
                run(tmp_path, "up", "--detach", *SMALL, "--port", port)
                assert "stopped 2 processes" in run(tmp_path, "down", "--data", "moved").stdout
            elif end == "killed":
                for process in Cluster.load(tmp_path / "data").processes:
                    os.kill(process.pid, signal.SIGKILL)
            else:
                run(tmp_path, "down")
            assert up.wait(30) == (end == "killed")
            if end == "moved":
                assert all(process.running for process in Cluster.load(tmp_path / "data").processes)
        finally:
            up.terminate()
