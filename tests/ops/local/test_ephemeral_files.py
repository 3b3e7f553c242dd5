"""`down` deletes the files that an ephemeral cluster has created, and no others."""

import json
from unittest import mock

import pytest
from click.testing import CliRunner

from shardkv_ops.admin.local.local_lifecycle import Lifecycle
from shardkv_ops.cli.main import main
from shardkv_ops.local.cluster import Cluster
from shardkv_ops.local.ports import free_port_base
from shardkv_ops.local.supervision import ExitMonitor, delete_if_ephemeral
from shardkv_ops.process.directory.identity import Identity
from tests.ops.cli.commands import forget

NOTICE = "began with --ephemeral"
PERSISTENT = json.dumps({"cluster": "other", "engine": "rocksdb"})


@pytest.fixture
def data(tmp_path, monkeypatch):
    """The cluster's directory. `up` only plans the cluster, and starts no process."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(Lifecycle, "start", mock.Mock(return_value=[]))
    return tmp_path / "data"


def run(*arguments):
    forget()
    return CliRunner().invoke(main, arguments)


def up(*more):
    return run("up", "--detach", "--controllers=1", "--replicas=1", "--groups=1", "--port=0", *more)


def write(data, files):
    for name, text in files.items():
        (data / name).parent.mkdir(parents=True, exist_ok=True)
        (data / name).write_text(text)


def contents(data):
    return {str(path.relative_to(data)): path.is_file() and path.read_text() for path in data.rglob("*")}


def start_ephemeral(data):
    """Leave the files that the processes would."""
    assert up("--ephemeral", f"--redis-port={free_port_base(1)}").exit_code == 0
    identity = Identity(Cluster.load(data).cluster, 1, 1, "memory", 7, {}).encode().decode()
    for name in ("controller-0", "group-1-0"):
        write(data / name, {"identity.json": identity, "wal-1.log": "", "log": "", "incoming/chunk": ""})
    write(data, {"redis/log": "", "redis/log.1": ""})


def forget_earlier_files(data):
    """Turn the manifest into one of 0.15."""
    manifest = json.loads((data / "cluster.json").read_text())
    del manifest["earlier_files"]
    (data / "cluster.json").write_text(json.dumps(manifest))


@pytest.mark.parametrize("is_from_0_15", [False, True])
def test_down_deletes_all_that_the_cluster_has_created(data, is_from_0_15):
    start_ephemeral(data)
    assert up(f"--redis-port={free_port_base(1)}").exit_code == 0  # It must not take these for earlier files.
    if is_from_0_15:
        forget_earlier_files(data)
    assert run("down").exit_code == 0 and contents(data) == {}


@pytest.mark.parametrize("is_moved", [False, True])
def test_down_keeps_the_files_and_directories_that_were_there_before(data, is_moved):
    write(data, {"secret": "a secret of my own choice\n", "group-1-0/notes/a": "a", "redis/index.html": "b"})
    (data / "controller-0").mkdir()
    before = contents(data)
    start_ephemeral(data)
    if is_moved:
        data = data.rename(data.with_name("moved"))
    assert run("down", "--data", str(data)).exit_code == 0 and contents(data) == before


@pytest.mark.parametrize("identity", [PERSISTENT, "", "[]", "{}"])
def test_an_ephemeral_cluster_does_not_start_on_the_data_of_another(data, identity):
    write(data, {"group-1-0/identity.json": identity})
    before = contents(data)
    result = up("--ephemeral")
    assert result.exit_code == 1 and "group-1-0 has the data of another cluster" in result.stderr
    assert contents(data) == before


@pytest.mark.parametrize(
    ("name", "engine", "is_same_cluster"),
    [
        ("group-1-0", "rocksdb", False),
        ("group-1-0", "rocksdb", True),
        ("group-1-0", "memory", False),
        ("by-hand", "rocksdb", False),
    ],
)
def test_down_keeps_an_unrecorded_replica_and_the_secret(data, name, engine, is_same_cluster):
    assert up("--ephemeral").exit_code == 0
    forget_earlier_files(data)
    cluster = Cluster.load(data).cluster if is_same_cluster else "other"
    write(data / name, {"identity.json": json.dumps({"cluster": cluster, "engine": engine}), "log": "old"})
    before = contents(data)
    del before["cluster.json"]
    write(data, {"controller-0/log": "it has failed to start", "controller-0/.lock": ""})
    assert run("down").exit_code == 0 and contents(data) == before


def test_down_keeps_unrecorded_data_that_has_lost_its_identity(data):
    assert up("--ephemeral").exit_code == 0
    write(data, {"group-1-0/wal-1.log": "entries", "group-1-0/log": ""})
    assert run("down").exit_code == 0 and (data / "group-1-0/wal-1.log").exists()


def test_only_a_plain_up_of_an_ephemeral_cluster_says_that_it_is_one(data):
    assert NOTICE not in up("--ephemeral").stderr + up("--ephemeral").stderr
    continued = up()
    assert continued.exit_code == 0 and NOTICE in continued.stderr
    assert run("down").exit_code == 0
    assert NOTICE not in up().stderr + up().stderr


def test_a_foreground_up_keeps_the_earlier_files_of_a_group_that_was_added_later(data):
    start_ephemeral(data)
    monitored = Cluster.load(data)
    write(data, {"group-2-0/notes": "mine"})
    assert up("--groups=2", f"--port={free_port_base(3)}").exit_code == 0
    identity = (data / "group-1-0/identity.json").read_text()
    write(data, {"group-2-0/identity.json": identity})
    ExitMonitor(monitored).poll()
    delete_if_ephemeral(monitored)
    assert contents(data) == {"group-2-0": False, "group-2-0/notes": "mine"}
