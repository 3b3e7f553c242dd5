"""A process from the nursery is like any other: arguments, files, environment, signals and exit status."""

import gc
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from bench.live import SHARDKV, free_port_base
from shardkv.wire.util.platform import die_with_parent
from tests.check.sources import ROOT
from tests.harness.nursery import FORK_REPLICAS, OWN_PATH, FromNursery, _line, environment_of, shell_command
from tests.helpers.waiting import until

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(sys.platform != "linux", reason="the nursery needs Linux"),
]


def test_a_command_has_its_own_streams_variables_directory_and_status(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "cluster.json").write_text("no JSON")
    ask = [*SHARDKV, "get", "key"]
    here = subprocess.run(ask, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert here.returncode and not here.stdout and "cluster.json cannot be used" in here.stderr
    named = os.environ | {"SHARDKV_CONTROLLERS": "nowhere"}
    there = subprocess.run(ask, env=named, capture_output=True, text=True, check=False)
    assert there.returncode == 2 and "nowhere" in there.stderr
    assert subprocess.run([*SHARDKV, "--version"], capture_output=True, check=True).stdout.startswith(
        b"shardkv"
    )


def test_a_server_is_identified_by_its_arguments_and_can_be_awaited(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port_base(1)}"
    command = [*SHARDKV, "serve", "controller", "--id", "1", "--peers", address, "--data", str(tmp_path)]
    with open(tmp_path / "log", "wb") as log:
        server = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True)
    assert isinstance(server, FromNursery)
    try:
        shown = Path(f"/proc/{server.pid}/cmdline").read_bytes().rstrip(b"\0").split(b"\0")
        assert shown == [os.fsencode(argument) for argument in command]
        assert os.getsid(server.pid) == server.pid
        with pytest.raises(subprocess.TimeoutExpired):
            server.wait(0.01)
    finally:
        server.kill()
    assert server.wait(30) == -signal.SIGKILL == server.poll()


def test_a_process_that_is_never_awaited_is_reaped_silently(monkeypatch: pytest.MonkeyPatch) -> None:
    unraisable = []
    process = subprocess.Popen([*SHARDKV, "put", "key", "-"], stdin=subprocess.PIPE, stderr=subprocess.DEVNULL)
    gc.collect()
    monkeypatch.setattr(sys, "unraisablehook", unraisable.append)
    process.kill()
    process.stdin.close()
    process.cycle = process
    del process
    gc.collect()
    assert not unraisable


def test_the_environment_of_a_process_is_found_right_after_its_start() -> None:
    """On a busy machine, a few of these processes are still inside `execve`."""
    for _ in range(200):
        with subprocess.Popen(["sleep", "1000"], env={"NAME": "value"}, start_new_session=True) as process:
            variables = environment_of(str(process.pid))
            process.kill()
        assert b"NAME=value" in variables


WORKER = """
import subprocess, sys
from tests.harness import nursery
nursery.install()
ours = [sys.executable, "-m", nursery.MODULE, "serve", "controller", "--id", "1", "--peers", sys.argv[2]]
for command in ([*ours, "--data", sys.argv[1]], ["sleep", "1000"]):
    print(subprocess.Popen(command, start_new_session=True).pid, flush=True)
input()
"""


def has_ended(process: psutil.Process) -> bool:
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def test_the_processes_of_a_killed_worker_do_not_outlive_it(tmp_path: Path) -> None:
    command = [sys.executable, "-c", WORKER, str(tmp_path), f"127.0.0.1:{free_port_base(1)}"]
    with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker:
        processes = [psutil.Process(int(worker.stdout.readline())) for _ in range(2)]
        assert not any(map(has_ended, processes))
        worker.kill()
    until(lambda: all(map(has_ended, processes)), seconds=30)


def _leads_to(link: Path, path: str) -> bool:
    try:
        return link.samefile(path)
    except FileNotFoundError:  # The process is still renumbering its descriptors.
        return False


@pytest.mark.parametrize("is_forked", [False, True])
def test_a_replica_is_forked_only_on_request_and_has_its_descriptors(monkeypatch, tmp_path, is_forked) -> None:
    monkeypatch.delenv(FORK_REPLICAS, raising=False)
    if is_forked:
        monkeypatch.setenv(FORK_REPLICAS, "1")
    with open(tmp_path / "a", "w") as first, open(tmp_path / "b", "w") as second:
        paths = {file.fileno(): file.name for file in (second, first)}
        options = {"stdin": subprocess.PIPE, "preexec_fn": die_with_parent(), "pass_fds": list(paths)}
        command = [*SHARDKV, "put", "key", "-", "--controllers", f"127.0.0.1:{free_port_base(1)}"]
        with subprocess.Popen(command, **options) as replica:
            try:
                assert (psutil.Process(replica.pid).ppid() != os.getpid()) == is_forked
                folder = Path(f"/proc/{replica.pid}/fd")
                until(lambda: all(_leads_to(folder / str(number), path) for number, path in paths.items()))
            finally:
                replica.kill()


def test_a_command_of_a_shell_script_ends_when_its_relay_is_killed(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port_base(1)}"
    arguments = ["serve", "controller", "--id", "1", "--peers", address, "--data", str(tmp_path)]
    with subprocess.Popen([*shell_command(), *arguments], stderr=subprocess.PIPE) as relay:
        assert relay.stderr.readline()
        relay.kill()
        relay.communicate(timeout=30)  # The pipe stays open for as long as the server runs.


@pytest.mark.parametrize("sent", [b"", (100).to_bytes(4), (100).to_bytes(4) + b"{"])
def test_the_nursery_survives_a_caller_that_dies_during_its_request(sent: bytes) -> None:
    with _line(OWN_PATH) as line:
        line.sendall(sent)
        line.shutdown(socket.SHUT_WR)
        assert not line.recv(4)
    with subprocess.Popen([*SHARDKV, "--version"], stdout=subprocess.DEVNULL) as command:
        assert command._line is not None and command.wait(30) == 0
