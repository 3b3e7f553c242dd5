"""Other processes are recognized, also while they exit, and after a step of the clock."""

import errno
import os
import shutil
import subprocess
import sys
from types import SimpleNamespace

import psutil
import pytest

from shardkv_ops.process.inspection import ProcessInfo, command_line, find_processes, open_files, process_table


@pytest.mark.processes
def test_a_process_is_described_until_it_has_ended(tmp_path):
    command = ["sh", "-c", "echo; read line", "marker", "a b"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, cwd=tmp_path, env={"A": "b"}, **pipes) as child:
        assert child.stdout.readline()
        expected = ProcessInfo(child.pid, tuple(command), str(tmp_path), {"A": "b"})
        assert command_line(child.pid) == command
        assert expected in find_processes("marker", None) and not list(find_processes("mark", [child.pid]))
        assert process_table([os.getpid()])[child.pid].parent == os.getpid()
    assert command_line(child.pid) is None and not list(find_processes("marker", [child.pid]))
    assert child.pid not in process_table([os.getpid()])


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows that a file was deleted")
def test_a_deleted_path_is_not_taken_for_the_copy_that_has_replaced_it(tmp_path, monkeypatch):
    data = tmp_path / "data"
    data.mkdir()
    monkeypatch.chdir(data)
    with (data / "log").open("w"):
        assert data / "log" in open_files(os.getpid())
        shutil.rmtree(data)
        data.mkdir()
        (data / "log").touch()
        assert data / "log" not in open_files(os.getpid())
    (found,) = find_processes(command_line(os.getpid())[0], [os.getpid()])
    assert found.directory == f"{data} (deleted)"


@pytest.mark.parametrize(("pid", "arguments"), [(2, None), (40, None), (1, []), (41, [])])
def test_a_process_without_arguments_is_exiting_unless_it_is_a_kernel_thread(pid, arguments, monkeypatch):
    """After a reboot, a kernel thread may have the id of a server."""
    table = {1: ("init", 0), 2: ("kthreadd", 0), 40: ("kworker/0:1", 2), 41: ("python", 1)}

    def process(pid):
        name, parent = table[pid]
        return SimpleNamespace(pid=pid, cmdline=list, name=lambda: name, ppid=lambda: parent)

    monkeypatch.setattr(psutil, "Process", process)
    assert command_line(pid) == arguments


@pytest.mark.versions
@pytest.mark.skipif(sys.platform != "linux", reason="the test imitates Linux's time of the boot")
def test_a_process_keeps_its_identity_after_a_step_of_the_clock(monkeypatch):
    before = process_table([os.getpid()])[os.getpid()].identity
    created_at = before.create_time()
    stepped = psutil.boot_time() + 3600
    monkeypatch.setattr("psutil._pslinux.boot_time", lambda: stepped)
    after = process_table([os.getpid()])[os.getpid()].identity
    assert after == before and after.create_time() > created_at


@pytest.mark.processes
@pytest.mark.skipif(sys.platform != "linux", reason="the test imitates an option of Linux's /proc")
@pytest.mark.parametrize("option", ["hidepid=1", "subset=pid"])
def test_descendants_are_found_although_proc_is_restricted(option, monkeypatch):
    """The first option denies access to the processes of other users. The second hides all but processes."""
    open_binary = psutil._pslinux.open_binary

    def open_unless_hidden(path):
        if option == "subset=pid" and path == "/proc/stat":
            raise FileNotFoundError(errno.ENOENT, "No such file or directory")
        if option == "hidepid=1" and path.startswith(f"/proc/{os.getppid()}/"):
            raise PermissionError(errno.EPERM, "Operation not permitted")
        return open_binary(path)

    monkeypatch.setattr("psutil._pslinux.open_binary", open_unless_hidden)
    command = ["sh", "-c", "sh -c 'echo $$; read line'; exit"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        grandchild = int(child.stdout.readline())
        table = process_table([os.getpid()])
    assert table[child.pid].parent == os.getpid() and table[grandchild].parent == child.pid
    assert os.getppid() not in table
