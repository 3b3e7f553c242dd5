"""A throwaway cluster ends with the process that has started it."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress

import psutil
import pytest

from shardkv_ops.local.cluster import Cluster
from shardkv_ops.local.watchdog import Watchdog
from tests.helpers.waiting import until

pytestmark = pytest.mark.processes

BUSY_TEST = """
import gc, os, signal, subprocess, sys, threading
from shardkv_ops.local.ports import free_port_base
from shardkv.testing import SHARDKV, ThrowawayCluster

cluster = ThrowawayCluster(redis_port=free_port_base(1))
thread = threading.Thread(target=cluster.up)
thread.start()
thread.join()
cluster.restart_leader()
cluster.move_shard("a")
by_hand = subprocess.Popen([
    *SHARDKV, "serve", "group", "--gid=9", "--id=1", f"--peers=127.0.0.1:{free_port_base(1)}", "--ephemeral",
    f"--data={sys.argv[1]}", f"--secret-file={cluster.secret_file}", f"--controllers={cluster.controllers[0]}",
])
os.kill(cluster.leader().pid, signal.SIGSTOP)
pids = [by_hand.pid, *(process.pid for process in cluster.cluster().members)]
del cluster
gc.collect()
if os.fork():
    print(*pids, flush=True)
sys.stdin.read()
"""
STARTING_TEST = """
import pathlib, sys
from shardkv.testing import ThrowawayCluster

cluster = ThrowawayCluster()
cluster.directory = pathlib.Path(sys.argv[1])
cluster.up()
sys.stdin.read()
"""


def is_running(pid):
    with suppress(psutil.NoSuchProcess):
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    return False


def processes_that_name(path):
    return [each for each in psutil.process_iter(["cmdline"]) if str(path) in str(each.info["cmdline"])]


@contextmanager
def started(program, tmp_path):
    (tmp_path / "tmp").mkdir()
    with subprocess.Popen(
        [sys.executable, "-c", program, str(tmp_path / "data")],
        env=os.environ | {"TMPDIR": str(tmp_path / "tmp")},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as test:
        yield test


def test_all_servers_and_the_directory_go_when_the_test_is_killed(tmp_path):
    with started(BUSY_TEST, tmp_path) as test:
        pids = [int(pid) for pid in test.stdout.readline().split()]
        assert len(pids) == 5 and all(map(is_running, pids))
        test.send_signal(signal.SIGKILL)  # Its forked child lives on until standard input is closed.
        until(lambda: not any(map(is_running, pids)) and not os.listdir(tmp_path / "tmp"))
    until(lambda: not processes_that_name(tmp_path))


def test_a_cluster_that_is_starting_ends_too_and_a_chosen_directory_stays(tmp_path):
    with started(STARTING_TEST, tmp_path) as test:
        until((tmp_path / "data" / "cluster.json").exists)
        test.terminate()
    until(lambda: not processes_that_name(tmp_path))
    assert (tmp_path / "data" / "cluster.json").exists()


def test_a_script_can_leave_a_cluster_running(tmp_path):
    with started(STARTING_TEST, tmp_path):
        pass  # The end of its standard input makes the script exit normally.
    cluster = Cluster.load(tmp_path / "data")
    try:
        until(lambda: not any("watchdog" in str(each.info) for each in processes_that_name(tmp_path)))
        assert [process.running for process in cluster.processes] == [True, True]
    finally:
        cluster.stop_all()


def test_a_closed_watchdog_exits_and_spares_other_programs(tmp_path):
    watchdog = Watchdog(tmp_path, is_temporary=True)
    assert len(processes_that_name(tmp_path)) == 1
    command = [sys.executable, "-c", "import sys; sys.stdin.read()", "serve", "--data", str(tmp_path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE) as other:
        watchdog.close()
    assert other.returncode == 0
    until(lambda: not processes_that_name(tmp_path))
    assert tmp_path.exists()
