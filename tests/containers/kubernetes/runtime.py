"""Stands in for the container runtime: it runs commands in the image's file system, in Linux namespaces.

A pod has a network namespace on the sandbox's bridge. Its container has its own PID, mount and UTS namespaces
and a read-only root, and runs without capabilities. There are no cgroups and no seccomp filter.
"""

import asyncio
import os
import shlex
import shutil
import signal
import subprocess
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from tests.containers.kubernetes.api import POLL_SECONDS
from tests.helpers.waiting import eventually

SUBNET = "10.88.0"
GATEWAY = f"{SUBNET}.1"  # The address of the bridge, at which pods and the API server reach the sandbox.


def mount(*arguments):
    subprocess.run(["mount", *arguments], check=True)


def unmount(directory):
    subprocess.run(["umount", "--lazy", directory], check=True)


def ip(command):
    subprocess.run(["ip", *command.split()], check=True)


@dataclass(frozen=True)
class Network:
    namespace: str
    address: str


@dataclass(frozen=True)
class Launch:
    """Everything that the kubelet decides about a container."""

    hostname: str
    command: list[str]
    variables: dict[str, str]
    user: int
    group: int
    fs_group: int
    mounts: list[tuple[Path, str, bool]]  # A directory, its path in the container, and whether it is read-only.


class Runtime:
    def __init__(self, image, directory):
        self.image, self._directory = image, directory
        self._unused_numbers = iter(range(2, 255))  # No pod gets the address of an earlier one.
        self._etc = directory / "etc"
        self.hosts_file = self._etc / "hosts"

    def set_up(self):
        # `ip netns` keeps its files in /run, so they would outlive the sandbox.
        Path("/run/netns").mkdir(exist_ok=True)
        mount("-t", "tmpfs", "netns", "/run/netns")
        ip("link set lo up")
        ip("link add bridge0 type bridge")
        ip(f"address add {GATEWAY}/24 dev bridge0")
        ip("link set bridge0 up")
        # All containers share a copy of the image's /etc, in which the hosts file can be replaced atomically.
        shutil.copytree(Path(self.image.root, "etc"), self._etc, symlinks=True)
        (self._etc / "nsswitch.conf").write_text("hosts: files\n")
        (self._etc / "host.conf").write_text("multi on\n")

    def add_network(self):
        number = next(self._unused_numbers)
        network = Network(f"pod{number}", f"{SUBNET}.{number}")
        name = network.namespace
        ip(f"netns add {name}")
        ip(f"link add {name} master bridge0 up type veth peer name eth0 netns {name}")
        ip(f"-n {name} address add {network.address}/24 dev eth0")
        ip(f"-n {name} link set eth0 up")
        ip(f"-n {name} link set lo up")
        return network

    def remove_network(self, network):
        ip(f"link delete {network.namespace}")
        ip(f"netns delete {network.namespace}")

    async def start(self, launch, network, log):
        """Start a container whose output goes to the file `log`."""
        root = self._directory / "root"
        root.mkdir(exist_ok=True)
        script = [
            ["hostname", launch.hostname],
            ["mount", "--bind", "-o", "ro", self.image.root, root],
            ["mount", "--bind", "-o", "ro", self._etc, root / "etc"],
            ["mount", "-t", "proc", "proc", root / "proc"],
            ["mount", "--rbind", "/dev", root / "dev"],
            # The image is read-only, so mount points that it lacks must be below /run.
            ["mount", "-t", "tmpfs", "-o", "mode=755", "run", root / "run"],
        ]
        for source, target, is_read_only in launch.mounts:
            script.append(["mkdir", "-p", f"{root}{target}"])
            script.append(["mount", "--bind", "-o", "ro" if is_read_only else "rw", source, f"{root}{target}"])
        script.append(["exec", "chroot", root, *_as_user(launch), *launch.command])
        text = "\n".join(shlex.join(map(str, line)) for line in script)
        unshare = ["ip", "netns", "exec", network.namespace, "unshare", "--pid", "--fork", "--mount", "--uts"]
        with log.open("w") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            process = await asyncio.create_subprocess_exec(
                *unshare, "sh", "-ec", text, start_new_session=True, **streams
            )
        container = Container(process, launch)
        await eventually(
            lambda: container.has_dropped_privileges() or process.returncode is not None,
            seconds=None,
            poll_seconds=POLL_SECONDS,
        )
        return container


def _as_user(launch):
    """The start of a command line that runs the rest with the container's user and environment."""
    identity = [f"--reuid={launch.user}", f"--regid={launch.group}", f"--groups={launch.fs_group}"]
    variables = [f"{name}={value}" for name, value in launch.variables.items()]
    return ["setpriv", *identity, "--bounding-set=-all", "--no-new-privs", "env", "-i", *variables]


class Container:
    def __init__(self, process, launch):
        self.process = process  # This is `unshare`, which exits with the status of its only child.
        self.launch = launch

    def _pid(self):
        """The id that the container's PID 1 has in the sandbox, or None."""
        with suppress(OSError, ValueError):
            if self.process.returncode is None:
                return int(Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text())
        return None

    def has_dropped_privileges(self):
        with suppress(OSError):
            return Path(f"/proc/{self._pid()}").stat().st_uid == self.launch.user
        return False

    async def execute(self, command, **streams):
        """Start a further process in the container, as a probe, a hook or `kubectl exec` does."""
        enter = ["nsenter", f"--target={self._pid()}", "--net", "--mount", "--pid", "--uts", "--root", "--wd"]
        words = [*enter, *_as_user(self.launch), *command]
        return await asyncio.create_subprocess_exec(*words, start_new_session=True, **streams)

    async def run(self, command, seconds):
        """Return whether the command exits with 0 in time, and its output. A late command is killed."""
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        process = await self.execute(command, **streams)
        try:
            async with asyncio.timeout(seconds):
                output, _ = await process.communicate()
            return process.returncode == 0, output.decode()
        except TimeoutError:
            return False, "the command has timed out"
        finally:
            if process.returncode is None:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)

    def send_signal(self, number):
        pid = self._pid()
        if pid is not None:
            with suppress(ProcessLookupError):
                os.kill(pid, number)
