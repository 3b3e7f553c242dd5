"""Runs commands as a container engine would run them in the image of the Dockerfile.

A container has its own PID and mount namespaces, and joins a network namespace of `Hosts`. Its root is
read-only, and has only this machine's programs, the checkout and its volumes. Its command runs as PID 1, as the
image's user, without capabilities.
"""

import compileall
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from tests.check.sources import ROOT
from tests.harness import nursery
from tests.helpers.waiting import until

DOCKERFILE = (ROOT / "Dockerfile").read_text()
USER, GROUP = map(int, re.search(r"useradd .*--uid (\d+) --gid (\d+)", DOCKERFILE).groups())
ENTRYPOINT = re.search(r'(?m)^ENTRYPOINT \["(\w+)"\]$', DOCKERFILE)[1]
OWNED_DIRECTORIES = re.findall(r"install -d .*?-o shardkv (\S+)", DOCKERFILE)
PATH = f"{sys.prefix}/bin:/usr/bin:/bin"
AS_USER = ["setpriv", f"--reuid={USER}", f"--regid={GROUP}", "--clear-groups", "--no-new-privs"]


def run_offline(tool, *arguments):
    """The output of kubectl or docker-compose, which get no address of a server or an engine."""
    if (path := shutil.which(tool)) is None:
        pytest.skip(f"needs {tool}, which .ci/run installs")
    with tempfile.TemporaryDirectory() as empty:
        variables = {"HOME": empty, "KUBECONFIG": os.devnull, "DOCKER_HOST": f"unix://{empty}/absent"}
        done = subprocess.run([path, *map(str, arguments)], env=variables, capture_output=True, text=True)
    assert done.returncode == 0 and not done.stderr, done.stderr
    return done.stdout


class Engine(ExitStack):
    """Starts containers. At the end, it kills them and prints their logs."""

    def __init__(self, directory):
        super().__init__()
        self.directory, self._etc = directory, directory / "etc"
        self._etc.mkdir()
        (self._etc / "nsswitch.conf").write_text("hosts: files\n")
        (self._etc / "host.conf").write_text("multi on\n")
        for name in OWNED_DIRECTORIES:
            if name.startswith("/etc/"):
                (directory / name[1:]).mkdir()
        with suppress(FileNotFoundError):
            shutil.copy("/etc/ld.so.cache", self._etc)
        for package in ("wire", "raft", "shardctrler", "shardkv", "shardkv_ops", "shardkv_addons", "client"):
            compileall.compile_dir(ROOT / package, quiet=1)  # The image has bytecode, and cannot write any.
        self.publish([])
        subprocess.run(["chmod", "-R", "a+rX", self._etc], check=True)

    def publish(self, records):
        """Let all containers resolve exactly these pairs of an IP address and a name."""
        new = self._etc / "hosts.new"
        new.write_text("".join(f"{ip} {name}\n" for ip, name in [("127.0.0.1", "localhost"), *records]))
        new.chmod(0o644)
        new.rename(self._etc / "hosts")

    def start(self, name, network, command, variables, mounts=()):
        """`mounts` has a directory, its path in the container, and whether it is read-only."""
        image = {Path("/usr"), ROOT, Path(sys.prefix), Path(sys.base_prefix)}
        links = [path for path in map(Path, ("/bin", "/sbin", "/lib", "/lib64")) if path.exists()]
        mounts = [(self._etc, "/etc", True), *mounts, *((path, path, True) for path in sorted(image) + links)]
        root = self.directory / "root"
        root.mkdir(exist_ok=True)
        lines = ["umask 022", f"mount -t tmpfs -o mode=755 root {root}", f"cd {root}", "mkdir dev proc"]
        lines += ["mount --rbind /dev dev", "mount -t proc proc proc"]
        for source, target, is_read_only in mounts:
            # A checkout below /tmp gets its mount point inside the volume that is mounted there.
            lines += [f"mkdir -p .{target}", f"mount --bind {'-o ro ' * is_read_only}{source} .{target}"]
        environment = ["env", "-i", f"PATH={PATH}", f"{nursery.OWNER}={os.environ.get(nursery.OWNER, '')}"]
        environment += ["PYTHONUNBUFFERED=1", *(f"{key}={value}" for key, value in variables.items())]
        lines += ["mount -o remount,ro .", f"exec chroot . {shlex.join([*AS_USER, *environment, *command])}"]
        log = self.directory / f"{name}.log"
        unshare = ["ip", "netns", "exec", network, "unshare", "--pid", "--fork", "--mount"]
        with log.open("a") as output:
            process = subprocess.Popen(
                [*unshare, "bash", "-ec", "\n".join(lines)],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
            container = Container(process, environment, log, output.tell())
        self.callback(lambda: print(f"---- {name}", container.log()[-6000:], sep="\n"))
        self.callback(container.kill)
        until(container.has_started, seconds=90, describe=container.log)
        return container


class Container:
    def __init__(self, process, environment, log, offset):
        self.process, self._environment, self._log, self._offset = process, environment, log, offset

    def log(self):
        return self._log.read_bytes()[self._offset :].decode()

    def pid(self):
        """The id that the container's PID 1 has outside, or None."""
        with suppress(OSError, ValueError):
            if self.process.poll() is None:
                return int(Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text())
        return None

    def has_started(self):
        with suppress(OSError):
            return self.process.poll() is not None or Path(f"/proc/{self.pid()}").stat().st_uid == USER
        return False

    def command(self, *words):
        """The command line that runs `words` in this container."""
        assert self.pid(), self.log()
        enter = ["nsenter", f"--target={self.pid()}", "--net", "--mount", "--pid", "--root", "--wd"]
        return [*enter, *AS_USER, *self._environment, *map(str, words)]

    def run(self, *words, check=True, timeout=150):
        done = subprocess.run(
            self.command(*words), stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=timeout
        )
        assert not (check and done.returncode), f"{words}\n{done.stdout}{done.stderr}"
        return done

    def stop(self, seconds):
        """Send SIGTERM, and return the exit status. It must come within the grace period."""
        if pid := self.pid():
            os.kill(pid, signal.SIGTERM)
        return self.process.wait(seconds)

    def kill(self):
        if pid := self.pid():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.process.wait()
