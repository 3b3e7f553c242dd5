"""`shardkv lock`: a command runs on one machine at a time."""

import fcntl
import os
import signal
import subprocess
import sys
import termios
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from shardkv import ShardClerk
from shardkv.testing import ClusterFailed, ThrowawayCluster
from shardkv_ops.cli.data import lock_supervisor
from shardkv_ops.process.inspection import process_table


def start(cluster: ThrowawayCluster, *arguments: str, **more: Any) -> subprocess.Popen[str]:
    command = [
        sys.executable,
        "-m",
        "shardkv",
        "lock",
        "--controllers",
        ",".join(cluster.controllers),
        *arguments,
    ]
    if "start_new_session" not in more:  # If the tests run under `nohup`, every descendant would be detached.
        more["preexec_fn"] = partial(signal.signal, signal.SIGHUP, signal.SIG_DFL)
        more["env"] = {name: value for name, value in more.get("env", os.environ).items() if name != "_"}
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, **more)


def run(cluster: ThrowawayCluster, *arguments: str) -> tuple[int, str, str]:
    process = start(cluster, *arguments)
    output = process.communicate(timeout=60)
    return process.returncode, *output


@pytest.mark.processes
def test_the_command_runs_alone_and_gives_its_exit_status(
    shardkv_cluster: ThrowawayCluster, shardkv_clerk: ShardClerk, tmp_path: Path
) -> None:
    log = tmp_path / "log"
    script = f"echo begin >>{log}; sleep 0.2; echo end >>{log}; echo $SHARDKV_FENCE; exit 7"
    several = [start(shardkv_cluster, "nightly", "--", "sh", "-c", script) for _ in range(3)]
    outputs = [process.communicate(timeout=60) for process in several]
    assert [process.returncode for process in several] == [7] * 3, outputs
    assert len({int(fence) for fence, _ in outputs}) == 3
    assert log.read_text().split() == ["begin", "end"] * 3
    with shardkv_clerk.lock("nightly", text="here") as lock:
        status, output, why = run(shardkv_cluster, "--wait", "0.1", "nightly", "true")
        assert (status, output) == (1, "") and "others held it" in why
        assert shardkv_cluster.run("holder", "nightly") == f"{lock.fence}\there\n"
        waiting = start(shardkv_cluster, "nightly", "echo", "done")
        assert waiting.stderr is not None
        outputs = waiting.stderr.readline()
        assert outputs == f"shardkv: waiting for nightly, which 'here' holds (fence {lock.fence})\n"
    assert waiting.communicate(timeout=60) == ("done\n", "")
    assert run(shardkv_cluster, "nightly", "no-such-command")[0] == 127
    shardkv_clerk.put("greeting", "hello")
    with pytest.raises(ClusterFailed, match="exit 1: shardkv: key 'greeting' is not a lock"):
        shardkv_cluster.run("holder", "greeting")
    assert "'greeting' is not a lock" in run(shardkv_cluster, "greeting", "true")[2]


@pytest.mark.processes
def test_the_command_ends_with_a_lost_lock_and_with_a_signal(
    shardkv_cluster: ThrowawayCluster, shardkv_clerk: ShardClerk
) -> None:
    script = ["nightly", "--ttl", "2", "--", "sh", "-c", "echo ready; exec sleep 1000"]
    for breaks in (True, False):
        process = start(shardkv_cluster, *script)
        assert process.stdout is not None and process.stdout.readline() == "ready\n"
        if breaks:
            shardkv_clerk.delete("nightly")
        else:
            process.send_signal(signal.SIGTERM)
        _, why = process.communicate(timeout=60)
        if breaks:
            assert process.returncode == 1 and "the lock was lost" in why
        else:
            assert process.returncode == 128 + signal.SIGTERM
        with shardkv_clerk.lock("nightly", wait=1):
            pass


@pytest.mark.processes
@pytest.mark.parametrize(
    ("number", "script", "status"),
    [
        (signal.SIGHUP, "trap '' HUP; echo ready; read line; exit 5", 5),
        (signal.SIGQUIT, "echo ready; read line", 131),
    ],
)
def test_the_lock_stays_until_the_command_has_ended_whatever_the_terminal_sends(
    shardkv_cluster: ThrowawayCluster, shardkv_clerk: ShardClerk, number: int, script: str, status: int
) -> None:
    """For example, after a lost ssh connection the command must not continue without the lock."""
    process = start(
        shardkv_cluster, "nightly", "--", "sh", "-c", script, stdin=subprocess.PIPE, start_new_session=True
    )
    assert process.stdout is not None and process.stdout.readline() == "ready\n"
    os.killpg(process.pid, number)
    process.communicate("end\n", timeout=60)
    # If the test runner ignores the signal, so does the command.
    is_ignored = signal.getsignal(number) is signal.SIG_IGN
    assert process.returncode == (0 if is_ignored and number == signal.SIGQUIT else status)
    with shardkv_clerk.lock("nightly", wait=1):
        pass


# A tree in which one process has lost its parent, has a session of its own, and ignores SIGTERM.
STUBBORN = (
    "import os, signal, time; os.setsid(); signal.signal(15, signal.SIG_IGN); print(os.getpid(), flush=True)"
)
TREE = f"({sys.executable} -c '{STUBBORN}; time.sleep(100)' &); sleep 100; echo done"


@pytest.mark.processes
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lets a process adopt orphans")
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_the_whole_tree_has_ended_before_the_lock_passes(
    shardkv_cluster: ThrowawayCluster, shardkv_clerk: ShardClerk, number: int
) -> None:
    """A holder that is stopped renews nothing, like one that is cut off."""
    with start(shardkv_cluster, "nightly", "--ttl", "3", "--", "sh", "-c", TREE) as process:
        stubborn = int(process.stdout.readline())
        process.send_signal(number)
        with shardkv_clerk.lock("nightly"):
            running = process_table([stubborn])
            process.send_signal(signal.SIGCONT)
        assert stubborn not in running
        output, reason = process.communicate(timeout=60)  # This also waits for `sleep`, which has the pipes.
    assert output == "" and (number == signal.SIGKILL or "the lock was lost" in reason)


@pytest.mark.processes
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux ends a process together with its parent")
def test_the_command_dies_if_the_supervisor_is_killed_too(shardkv_cluster: ThrowawayCluster) -> None:
    script = "echo $PPID; exec sleep 100"
    with start(shardkv_cluster, "killed twice", "--", "sh", "-c", script) as process:
        both = process.pid, int(process.stdout.readline())
        for number in (signal.SIGSTOP, signal.SIGKILL):  # Neither can react to the other's death.
            for pid in both:
                os.kill(pid, number)
        assert process.communicate(timeout=30) == ("", "")  # The pipes stay open while the command runs.


@pytest.mark.processes
@pytest.mark.parametrize("ending", ["exit 4", "sleep 100; exit 4"])
def test_descendants_end_with_the_command(shardkv_cluster: ThrowawayCluster, ending: str) -> None:
    script = f"sleep 100 & echo $!; read line; {ending}"
    with start(shardkv_cluster, "nightly", "--", "sh", "-c", script, stdin=subprocess.PIPE) as process:
        descendant = int(process.stdout.readline())
        if "sleep" in ending:
            process.terminate()
        else:
            process.stdin.close()
        assert process.wait(60) == (128 + signal.SIGTERM if "sleep" in ending else 4)
        assert descendant not in process_table([descendant])
        assert ("--keep-daemons" in process.stderr.read()) == ("sleep" not in ending)


@pytest.mark.processes
def test_descendants_get_a_moment_to_finish(shardkv_cluster: ThrowawayCluster, tmp_path: Path) -> None:
    script = "mkfifo $0; (cat $0; sleep 0.05; echo flushed) & exec 3>$0"
    assert run(shardkv_cluster, "nightly", "--", "sh", "-c", script, str(tmp_path / "pipe"))[1] == "flushed\n"


@pytest.mark.processes
@pytest.mark.parametrize("is_terminated", [False, True])
def test_daemons_may_be_kept_after_a_normal_exit(
    shardkv_cluster: ThrowawayCluster, is_terminated: bool
) -> None:
    script = "trap 'exit 0' TERM; sleep 100 & echo $!; read line; exit 0"
    arguments = "nightly", "--keep-daemons", "--", "sh", "-c", script
    with start(shardkv_cluster, *arguments, stdin=subprocess.PIPE) as process:
        daemon = int(process.stdout.readline())
        if is_terminated:
            process.terminate()
        else:
            process.stdin.close()
        assert process.wait(60) == 0
        assert (daemon in process_table([daemon])) != is_terminated
        if not is_terminated:
            os.kill(daemon, signal.SIGKILL)


DAEMONS = """
setsid sh -c 'sleep 100 & echo $!; wait' &
nohup sh -c 'echo $$; exec sleep 100' &
nohup "$0" -Sc 'import os, signal; signal.signal(1, print); print(os.getpid(), flush=True); signal.pause()' &
read line; sleep 100 & echo $!; exit 3
"""


@pytest.mark.processes
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows how a process treats SIGHUP")
@pytest.mark.parametrize("ending", ["exit", "--kill-daemons", "lost lock"])
def test_detached_processes_survive_only_a_normal_exit(
    shardkv_cluster: ThrowawayCluster, shardkv_clerk: ShardClerk, ending: str
) -> None:
    options = {"exit": [], "--kill-daemons": [ending], "lost lock": ["--ttl", "2"]}[ending]
    arguments = "nightly", *options, "--", "sh", "-c", DAEMONS, sys.executable
    with start(shardkv_cluster, *arguments, stdin=subprocess.PIPE) as process:
        daemons, leftovers = {int(process.stdout.readline()) for _ in range(3)}, set()
        if ending == "lost lock":
            shardkv_clerk.delete("nightly")
        else:
            process.stdin.close()
            leftovers.add(int(process.stdout.readline()))
        assert process.wait(60) == (1 if ending == "lost lock" else 3)
        survivors = (daemons | leftovers) & process_table(daemons | leftovers).keys()
        for pid in survivors:
            os.kill(pid, signal.SIGKILL)
        assert survivors == (daemons if ending == "exit" else set())


@pytest.mark.processes
def test_an_option_sets_the_exit_status_for_a_busy_lock(
    shardkv_cluster: ThrowawayCluster, shardkv_clerk: ShardClerk
) -> None:
    with shardkv_clerk.lock("nightly"):
        assert run(shardkv_cluster, "--wait", "0", "-E", "75", "nightly", "true")[0] == 75
    assert run(shardkv_cluster, "--wait", "0", "-E", "75", "nightly", "false")[0] == 1


@pytest.mark.processes
def test_the_command_has_the_terminal(shardkv_cluster: ThrowawayCluster) -> None:
    def take_terminal() -> None:
        fcntl.ioctl(0, termios.TIOCSCTTY, 0)
        signal.signal(signal.SIGINT, signal.SIG_DFL)

    keyboard, terminal = os.openpty()
    script = "read line </dev/tty; echo got $line; read line"
    options = {"stdin": terminal, "start_new_session": True, "preexec_fn": take_terminal}
    with start(shardkv_cluster, "nightly", "--", "sh", "-c", script, **options) as process:
        os.write(keyboard, b"hello\n")
        assert process.stdout.readline() == "got hello\n"
        os.write(keyboard, b"\x03")
        assert process.wait(60) == 128 + signal.SIGINT
    os.close(keyboard)
    os.close(terminal)


@pytest.mark.processes
def test_the_lock_outlasts_a_command_of_another_user(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """A command under sudo may not be signalled. It stays in the tree, for whose end the supervisor waits."""

    def deny(pid: int, number: int) -> None:
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(lock_supervisor, "adopt_orphans", lambda: False)
    tree = lock_supervisor.ProcessTree()
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child, monkeypatch.context() as patch:
        patch.setattr(os, "kill", deny)
        tree.terminate()
        tree.send(signal.SIGKILL)
        assert child.pid in tree.refresh()
    assert child.pid not in tree.refresh() and capsys.readouterr().err.count("runs as another user") == 1
