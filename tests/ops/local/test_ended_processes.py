"""A process counts as running until its port is free, because a restart needs the port."""

import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from click.testing import CliRunner

from shardkv_ops.cli.main import main
from shardkv_ops.local.cluster import Cluster
from shardkv_ops.local.ports import check_free, free_port_base
from shardkv_ops.local.processes import Process
from shardkv_ops.local.supervision import ExitMonitor

# When it is killed, its memory is released first, which takes a while, and its port last.
LARGE = """
import socket, sys
memory = bytearray(b"x") * (300 << 20)
server = socket.create_server(("127.0.0.1", int(sys.argv[2])))
print("listens", flush=True)
server.accept()
"""


@pytest.mark.processes
def test_a_killed_process_counts_as_running_until_its_port_is_free(tmp_path: Path) -> None:
    port = free_port_base(1)
    command = [sys.executable, "-c", LARGE, str(tmp_path), str(port)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as child:
        assert child.stdout is not None and child.stdout.readline() == b"listens\n"
        process = Process("group", 1, 0, f"127.0.0.1:{port}", child.pid, str(tmp_path))
        assert process.running
        child.kill()
        while process.running:
            pass
        check_free([process.address])


@pytest.mark.processes
def test_a_process_runs_from_the_moment_it_is_started(tmp_path: Path) -> None:
    """A process whose command line is still empty has only just started, and has not ended."""
    cluster = Cluster(tmp_path, cluster="c")
    cluster.plan(1, 1, 1, free_port_base(2))
    cluster.command = lambda process: [sys.executable, "-c", "import signal; signal.pause()", process.data]  # type: ignore[method-assign]
    for _ in range(50):
        cluster.start_all()
        assert all(process.running for process in cluster.processes)
        for process in cluster.processes:
            cluster.kill(process)
            assert not process.running


@pytest.mark.processes
def test_a_process_runs_until_its_last_thread_has_ended(tmp_path: Path) -> None:
    """When a process is killed in a sync, its first thread ends before the thread that syncs. Its port becomes
    free after that.
    """
    script = """if True:
        import ctypes, threading
        threading.Thread(target=ctypes.CDLL(None).pause).start()
        print("ready", flush=True)
        ctypes.CDLL(None).pthread_exit(None)
    """
    with subprocess.Popen([sys.executable, "-c", script, str(tmp_path)], stdout=subprocess.PIPE) as child:
        assert child.stdout is not None and child.stdout.readline() == b"ready\n"
        process = Process("group", 1, 0, "127.0.0.1:1", child.pid, str(tmp_path))
        deadline = time.monotonic() + 30
        while not Path(f"/proc/{child.pid}/stat").read_text().rpartition(")")[2].startswith(" Z"):
            assert time.monotonic() < deadline
        assert process.running
        child.kill()
        while process.running:
            assert time.monotonic() < deadline
        assert Path(f"/proc/{child.pid}").exists(), "the process has exited, but was not reaped yet"


@pytest.mark.processes
def test_a_cluster_whose_directory_is_gone_can_still_be_stopped(tmp_path: Path) -> None:
    """`up` monitors the cluster, and reports the problem once. On a full disk, nothing can be written
    either.
    """
    directory = tmp_path / "data"
    cluster = Cluster(directory, cluster="c")
    cluster.plan(1, 1, 1, free_port_base(2))
    cluster.command = lambda process: [sys.executable, "-c", "import signal; signal.pause()", process.data]  # type: ignore[method-assign]
    cluster.start_all()
    watch = ExitMonitor(cluster)
    assert watch.poll() == []
    shutil.rmtree(directory)
    (line,) = watch.poll()
    assert "Ctrl-C" in line and watch.poll() == []
    assert cluster.stop_all() == 2
    assert not any(process.running for process in cluster.processes)


WAITING = """
import os, signal
from types import SimpleNamespace
from shardkv_ops.process.serving import run
run.free_bytes = lambda path: os.kill(os.getpid(), signal.SIGTERM) or 0
run._wait_for_space(SimpleNamespace(reserve_bytes=8, data="."))
"""


@pytest.mark.processes
def test_a_process_that_waits_for_disk_space_ends_by_its_own_handler() -> None:
    """The first process of a container ignores signals that have no handler."""
    ended = subprocess.run([sys.executable, "-c", WAITING], capture_output=True, text=True, timeout=60)
    assert ended.returncode == 0 and "waiting for free space" in ended.stderr


WITHOUT_MEMORY = """
import sys
from shardkv_ops.cli.main import main
from shardkv.shardctrler.machine import ControllerMachine
def apply(self, entries):
    raise MemoryError
ControllerMachine.apply = apply
main(["serve", "controller", "--id", "1", "--peers", sys.argv[1], "--data", sys.argv[2]])
"""


@pytest.mark.processes
def test_a_replica_without_memory_says_so_as_it_ends(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port_base(1)}"
    command = [sys.executable, "-c", WITHOUT_MEMORY, address, str(tmp_path / "data")]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert ended.returncode == 1, ended.stderr
    assert "out of memory, so this replica has stopped" in ended.stderr


@pytest.mark.processes
def test_a_process_that_the_kernel_killed_is_reported_with_the_likely_cause(tmp_path: Path) -> None:
    """Such a process cannot log the reason itself."""
    cluster = Cluster(tmp_path, cluster="c")
    cluster.plan(1, 0, 1, free_port_base(1))
    cluster.command = lambda process: [sys.executable, "-c", "import signal; signal.pause()", process.data]  # type: ignore[method-assign]
    (process,) = cluster.start_all()
    os.kill(process.pid, signal.SIGKILL)
    while process.running:
        time.sleep(0.01)
    assert "the machine ran out of memory" in cluster.exit_reason(process)


def test_a_command_without_memory_says_what_needs_less(monkeypatch: pytest.MonkeyPatch) -> None:
    def scan(*_: object, **__: object) -> None:
        raise MemoryError

    monkeypatch.setattr("shardkv_ops.cli.data.keys.open_clerk", scan)
    result = CliRunner().invoke(main, ["scan"])
    assert result.exit_code == 1 and "out of memory: give this command more" in result.stderr
