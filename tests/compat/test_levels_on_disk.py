"""Older versions reject a directory whose feature level was upgraded, and can open any other."""

import asyncio
import os
import subprocess
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from bench.live import SHARDKV, LiveCluster, attempt, free_port_base
from shardkv.raft.disk import RealDirectory
from shardkv.raft.errors import StorageError
from shardkv.raft.machine import STAMP
from shardkv.raft.protocol.messages import Entry, EntryKind
from shardkv.shardctrler import features as controller_features
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.state import commands, layout
from shardkv.wire.kv.features import LEVEL, MIN_LEVEL
from shardkv_ops.process.directory import level_guard
from shardkv_ops.process.directory.identity import Identity
from shardkv_ops.process.directory.level_guard import LevelGuard, check_recorded_level
from shardkv_ops.process.file_names import IDENTITY
from shardkv_ops.process.serving.wiring import store_of
from tests.check.sources import ROOT
from tests.compat.releases import LAST_RELEASE, code_of, run_with
from tests.doubles import replica_double


def replica_of(machine: Any, *stored: Entry) -> Any:
    """A replica that has not yet applied the entries in its log."""
    return replica_double(machine=machine, stored_entries=lambda: stored)


@pytest.mark.processes
def test_the_last_release_rejects_the_directories_of_a_new_cluster(tmp_path_factory) -> None:
    with LiveCluster(groups=1, replicas=1, controllers=1, shards=1) as cluster:
        cluster.run("put", "account", "trial")
        plan = cluster.cluster()
        for process in [each for each in plan.processes if not each.gid or LEVEL > MIN_LEVEL]:
            plan.kill(process)  # So the level is only in the log.
            refused = run_with(code_of(LAST_RELEASE, tmp_path_factory), plan.command(process))
            assert refused.returncode == 1 and "start the newer version again" in refused.stderr
            assert refused.stderr.count("\n") == 1, "it has logged nothing, so it has not begun to serve"


@pytest.mark.costly
@pytest.mark.parametrize(("gid", "ephemeral"), [(0, False), (1, False), (1, True)])
@pytest.mark.parametrize(("had", "arrives", "recorded"), [(0, 0, 0), (0, 2, 2), (2, 2, 0), (2, 3, 3)])
def test_a_level_is_recorded_before_its_snapshot_is_installed(
    gid: int, ephemeral: bool, had: int, arrives: int, recorded: int, tmp_path: Path
) -> None:
    identity = Identity("cluster", gid, 1, "rocksdb", 1, {})

    def machine_at(level: int, directory: RealDirectory, entries: int) -> Any:
        machine = store_of(directory, gid, ephemeral).open()
        rise = commands.raise_level(level) if gid else pb.AdminRequest(level=level).SerializeToString()
        data = STAMP.pack(1, 1) + rise
        machine.apply([Entry(index=n + 1, term=1, kind=EntryKind.COMMAND, data=data) for n in range(entries)])
        return machine

    async def transfer(here: RealDirectory, there: RealDirectory) -> None:
        leader, follower = machine_at(arrives, there, 2), machine_at(had, here, 1)
        await here.replace(IDENTITY, identity.encode())
        replica = replica_of(follower)
        LevelGuard(here.path, identity, replica)
        source = await leader.open_snapshot()
        sink = follower.open_sink(source.meta)
        offset = 0
        while offset < source.size:
            chunk = await source.read(offset, source.size - offset)
            await sink.write(chunk)
            offset += len(chunk)
        await sink.finish()
        assert Identity.decode(here.read(IDENTITY)).level == recorded
        follower.install(source.meta, sink)
        assert follower.level == arrives
        for each in (source, leader, follower):
            each.close()

    directories = RealDirectory(tmp_path / "follower"), RealDirectory(tmp_path / "leader")
    try:
        asyncio.run(transfer(*directories))
    finally:
        for directory in directories:
            directory.close()


@pytest.mark.parametrize("gid", [0, 1])
def test_a_level_is_recorded_before_its_entry_is_stored_and_never_falls(gid: int, tmp_path: Path) -> None:
    directory = RealDirectory(tmp_path)
    machine: Any = store_of(directory, gid, True).open()
    replica = replica_of(machine)
    guard = LevelGuard(tmp_path, Identity("cluster", gid, 1, "rocksdb", 1, {}), replica)
    try:
        for level, recorded in ((1, 1), (2, 2), (1, 2)):
            rise = commands.raise_level(level) if gid else pb.AdminRequest(level=level).SerializeToString()
            guard.before_append([Entry(1, 1, EntryKind.COMMAND, STAMP.pack(1, 1) + rise)])
            assert Identity.decode(directory.read(IDENTITY)).level == recorded
        if gid:  # The state machine's own check of a snapshot still runs, and comes first.
            newer = SimpleNamespace(scan=lambda start: iter([(layout.LEVEL, bytes([LEVEL + 1]))]))
            with pytest.raises(ValueError, match="start the newer version"):
                machine.engine.validate_snapshot(newer)
            assert Identity.decode(directory.read(IDENTITY)).level == 2
    finally:
        machine.close()
        directory.close()


@pytest.mark.parametrize(
    ("gid", "stored", "appended", "recorded"),
    [
        (0, "initialize 2", "2 initialize 2", 0),
        (0, "initialize 2", "2 initialize 3", 0),  # The state machine ignores it.
        (0, "initialize 2", "1 initialize 3", 3),  # It replaces the uncommitted one.
        (0, "initialize 2", "2 raise 3", 3),
        (0, "raise 2", "2 raise 2", 0),
        (1, "raise 2", "2 raise 2", 0),
        (1, "raise 2", "2 raise 3", 3),
    ],
)
def test_a_level_that_the_log_had_before_its_replay_is_not_recorded(gid, stored, appended, recorded, tmp_path):
    def entry(index, kind, level):
        if kind == "initialize":
            request = pb.AdminRequest(initialize=pb.Initialize(shards=1, level=int(level)))
        else:
            request = pb.AdminRequest(level=int(level))
        command = commands.raise_level(int(level)) if gid else request.SerializeToString()
        return Entry(int(index), 1, EntryKind.COMMAND, STAMP.pack(1, 1) + command)

    directory, identity = RealDirectory(tmp_path), Identity("cluster", gid, 1, "rocksdb", 1, {})
    (tmp_path / IDENTITY).write_bytes(identity.encode())
    machine = store_of(directory, gid, True).open()
    try:
        replica = replica_of(machine, entry(1, *stored.split()))
        guard = LevelGuard(tmp_path, identity, replica)
        guard.before_append([entry(*appended.split())])
        assert Identity.decode(directory.read(IDENTITY)).level == recorded
    finally:
        machine.close()
        directory.close()


def random_entry(rng, gid, index, newest):
    """An entry that raises the level, founds the cluster, or only looks as if it did."""
    level = rng.randint(0, min(index + 1, newest))
    if gid:
        command = commands.raise_level(level)
    elif rng.random() < 0.5:
        command = pb.AdminRequest(initialize=pb.Initialize(shards=1, level=level)).SerializeToString()
    else:
        command = pb.AdminRequest(level=level).SerializeToString()
    kind = EntryKind.COMMAND if rng.random() < 0.8 else EntryKind.NOOP
    return Entry(index, 1, kind, STAMP.pack(1, 1) + command)


@pytest.mark.costly
@pytest.mark.parametrize("gid", [0, 1])
def test_the_recorded_level_is_the_highest_that_a_stored_log_has_reached_beyond_the_inherited_one(
    gid, tmp_path, monkeypatch
):
    """The model replays the whole log on a new state machine after each append."""
    newest = LEVEL if gid else controller_features.LEVEL
    directory, recorded = RealDirectory(tmp_path), []
    monkeypatch.setattr(
        level_guard, "replace_file", lambda _, data: recorded.append(Identity.decode(data).level)
    )

    def machine_after(entries):
        machine = store_of(directory, gid, True).open()
        if entries:
            machine.apply(entries)
        return closing(machine)

    def level_after(entries):
        with machine_after(entries) as machine:
            return machine.level

    with closing(directory):
        for seed in range(25):
            rng = Random(seed)
            log = [random_entry(rng, gid, index, newest) for index in range(1, rng.randint(1, 4))]
            applied = rng.randint(0, len(log))
            inherited = highest = level_after(log)
            recorded.clear()
            with machine_after(log[:applied]) as machine:
                replica = replica_of(machine, *log[rng.randint(0, applied) :])  # The rest is compacted.
                guard = LevelGuard(tmp_path, Identity("cluster", gid, 1, "rocksdb", 1, {}), replica)
                for _ in range(6):
                    if rng.random() < 0.3:
                        del log[rng.randint(applied, len(log)) :]
                    log.append(random_entry(rng, gid, len(log) + 1, newest))
                    guard.before_append(log[-1:])
                    highest = max(highest, level_after(log))
                    assert recorded[-1:] == ([highest] if highest > inherited else []), seed
                    if rng.random() < 0.3:
                        machine.apply([log[applied]])
                        applied += 1


@pytest.mark.parametrize(("gid", "newest"), [(0, controller_features.LEVEL), (1, LEVEL)])
def test_an_entry_of_a_later_version_does_not_lock_this_version_out(gid, newest, tmp_path):
    rise = commands.raise_level(newest + 1) if gid else pb.AdminRequest(level=newest + 1).SerializeToString()
    with (
        closing(RealDirectory(tmp_path)) as directory,
        closing(store_of(directory, gid, True).open()) as machine,
    ):
        replica = replica_of(machine)
        guard = LevelGuard(tmp_path, Identity("cluster", gid, 1, "rocksdb", 1, {}), replica)
        guard.before_append([Entry(1, 1, EntryKind.COMMAND, STAMP.pack(1, 1) + rise)])
        assert Identity.decode(directory.read(IDENTITY)).level == newest


def test_a_snapshot_without_a_level_records_none(tmp_path):
    with closing(RealDirectory(tmp_path)) as directory, closing(store_of(directory, 1, True).open()) as machine:
        machine.engine.validate_snapshot = lambda received: None
        LevelGuard(tmp_path, Identity("cluster", 1, 1, "rocksdb", 1, {}), replica_of(machine))
        machine.engine.validate_snapshot(SimpleNamespace(scan=lambda start: iter([(start + b"next", b"\2")])))
        assert not (tmp_path / IDENTITY).exists()


@pytest.mark.processes
def test_a_process_does_not_start_on_a_directory_of_a_later_version() -> None:
    with LiveCluster(groups=1, replicas=1, controllers=1, shards=1) as cluster:
        plan = cluster.cluster()
        plan.stop_all()
        for process in plan.processes:
            path = Path(process.data) / IDENTITY
            path.write_bytes(replace(Identity.decode(path.read_bytes()), level=200).encode())
            rejected = run_with(ROOT, plan.command(process))
            assert rejected.returncode == 1 and "start the newer version" in rejected.stderr


@pytest.mark.parametrize(("gid", "newest"), [(0, controller_features.LEVEL), (1, LEVEL)])
def test_this_version_rejects_the_level_of_a_later_one(gid: int, newest: int) -> None:
    identity = Identity("cluster", gid, 1, "rocksdb", 1, {}, newest)
    check_recorded_level(Identity.decode(identity.encode()))
    with pytest.raises(StorageError, match="start the newer version"):
        check_recorded_level(Identity.decode(replace(identity, level=newest + 1).encode()))


@pytest.mark.processes
@pytest.mark.skipif(LEVEL == MIN_LEVEL, reason="the last release supports every level of the groups")
def test_an_older_version_cannot_join_a_group_whose_level_it_does_not_support(
    tmp_path_factory: pytest.TempPathFactory, tmp_path: Path
) -> None:
    environment = os.environ | {"PYTHONPATH": str(code_of(LAST_RELEASE, tmp_path_factory))}
    with LiveCluster(groups=1, replicas=1, controllers=1, shards=1) as cluster:
        cluster.run("put", "account", "trial", "--ttl", "3600")
        address = f"127.0.0.1:{free_port_base(1)}"
        command = [
            *SHARDKV,
            "serve",
            "group",
            "--gid",
            "1",
            "--id",
            "2",
            "--join",
            address,
            "--data",
            str(tmp_path),
        ]
        command += ["--controllers", cluster.controllers[0], "--secret-file", str(cluster.secret_file)]
        with subprocess.Popen(command, env=environment) as old:
            try:
                while attempt(None, "health", address, "--alive").returncode:
                    assert old.poll() is None
                refused = attempt(cluster, "admin", "member", "add", "1", f"2={address}")
            finally:
                old.kill()
        assert refused.returncode == 1 and "upgrade all servers first" in refused.stderr, refused
        assert address not in cluster.run("admin", "member", "list", "1")
