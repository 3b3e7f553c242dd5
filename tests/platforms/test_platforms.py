"""The client and the local cluster, with the calls hidden that macOS or Windows lack (`imitation.py`).

Both imitations test the clerks, locks, transactions and watches. That of macOS also tests a durable cluster and
gRPC, and that of Windows some data commands.
"""

import errno
import fcntl
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest

from shardkv.testing import ThrowawayCluster
from shardkv.wire.util import platform
from shardkv_ops.cli.operate import keyboard

HERE = Path(__file__).parent
pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the imitation starts from Linux")


def run_as(system: str, folder: Path, *arguments: object, **variables: str) -> subprocess.CompletedProcess[str]:
    shutil.copy(HERE / "imitation.py", folder / "sitecustomize.py")
    environment = {**os.environ, **variables, "IMITATED_SYSTEM": system, "PYTHONPATH": str(folder)}
    command = [sys.executable, *map(str, arguments)]
    return subprocess.run(command, env=environment, cwd=folder, capture_output=True, text=True, timeout=200)


@pytest.mark.processes
def test_a_local_cluster_and_its_clients_need_only_what_macos_has(tmp_path: Path) -> None:
    done = run_as("macos", tmp_path, HERE / "tour.py", "cluster")
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.processes
def test_clients_and_data_commands_need_only_what_windows_has(
    tmp_path: Path, shardkv_cluster: ThrowawayCluster
) -> None:
    done = run_as("windows", tmp_path, HERE / "tour.py", "client", **shardkv_cluster.environment)
    shardkv_cluster.clear()
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.processes
def test_a_server_command_on_windows_names_what_it_needs(tmp_path: Path) -> None:
    done = run_as("windows", tmp_path, "-m", "shardkv", "up")
    assert done.returncode == 1 and "needs Linux or macOS" in done.stderr


@pytest.mark.parametrize("number", [errno.ENOTSUP, errno.EIO])
def test_a_full_sync_falls_back_only_if_it_is_not_supported(
    number: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(descriptor: int, command: int) -> None:
        raise OSError(number, os.strerror(number))

    synced: list[int] = []
    monkeypatch.setattr(platform, "_FULL_SYNC", 51)
    monkeypatch.setattr(fcntl, "fcntl", fail)
    monkeypatch.setattr(os, "fsync", synced.append)
    if number == errno.EIO:
        with pytest.raises(OSError):
            platform.sync_data(7)
    else:
        platform.sync_data(7)
    assert synced == ([] if number == errno.EIO else [7])


def test_a_machine_lock_without_abstract_sockets_excludes_others_and_leaves_no_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(platform, "_has_abstract_sockets", lambda: False)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with platform.MachineLock("name") as first, platform.MachineLock("name") as second:
        assert first.try_acquire() and not second.try_acquire()
        first.close()
        assert second.try_acquire() and not first.try_acquire()
    assert not list(tmp_path.iterdir())


@pytest.mark.processes
@pytest.mark.parametrize("setting", ["gevent", "windows"])
def test_every_blocking_call_and_command_completes_and_can_be_interrupted(setting: str, tmp_path: Path) -> None:
    with ThrowawayCluster() as cluster:
        pids = [process.pid for process in cluster.cluster().members]
        try:
            system = "windows" if setting == "windows" else ""
            done = run_as(system, tmp_path, HERE / "blocking_calls.py", setting, *pids, **cluster.environment)
        finally:
            for pid in pids:
                os.kill(pid, signal.SIGKILL)
    assert done.returncode == 0 and done.stdout.endswith("all were interrupted\n"), done.stdout + done.stderr


def test_the_key_q_ends_a_live_view_on_windows(monkeypatch: pytest.MonkeyPatch) -> None:
    presses = ["x", "Q"]
    console = SimpleNamespace(kbhit=lambda: bool(presses), getwch=lambda: presses.pop(0))
    monkeypatch.setitem(sys.modules, "msvcrt", console)
    monkeypatch.setattr(keyboard, "IS_POSIX", False)
    monkeypatch.setattr(sys, "stdin", SimpleNamespace(isatty=lambda: True))
    with keyboard.keyboard() as wants_to_quit:
        assert [wants_to_quit() for _ in range(3)] == [False, True, False]
