"""Machines in network namespaces, on which a test types the commands of the operator's pages."""

import os
import re
import shutil
import signal
import subprocess
from contextlib import contextmanager, suppress

from shardkv import __version__
from tests.harness import nursery

ADMIN = 5
WHEEL, OLD_WHEEL = (f"shardkv-{version}-py3-none-any.whl" for version in (__version__, "0.7.1"))
MOUNTS = "mount --bind etc /etc; mount --bind lib /var/lib\n"
RUN_NURSERY, RUN_SHARDKV = nursery.machine_scripts()
# These programs replace what a real machine has and a test lacks. `systemctl` runs the unit's command as root.
PROGRAMS = {
    "shardkv": RUN_SHARDKV,
    "pipx": 'wheel=${*: -1}; ls "${wheel%[*}" > installed',
    "scp": """
        to=${*: -1}; to=${to#*@}
        [ ! -e "$HOME/../${to%%:*}/is-down" ] && cp "${@:1:$#-1}" "$HOME/../${to/://}"
    """,
    "ssh": f"""
        cd "$HOME/../${{1#*@}}"; unset "${{!SHARDKV_@}}"
        HOME=$PWD exec ip netns exec "$(<namespace)" unshare --mount bash -c "{MOUNTS}${{*:2}}"
    """,
    "systemctl": """
        cd; is_active() { [ -f node.pid ] && [ -e "/proc/$(<node.pid)" ]; }
        stop() { ! is_active || kill "$(<node.pid)"; while is_active; do sleep 0.05; done; }
        case $1 in
            is-active) is_active; exit ;;
            start) ! is_active || exit 0 ;;
            stop) stop; exit ;;
            restart) stop ;;
            *) exit 0 ;;
        esac
        unset "${!SHARDKV_TLS_@}"  # A service does not inherit them, and they would override its own files.
        command=$(sed -n 's/^ExecStart=//p' "/etc/systemd/system/$2.service")
        if [ -e .nursery ] && [ "$2" = shardkv-node ]; then
            NURSERY_PID_FILE=node.pid exec shardkv ${command#* -m shardkv } >> node.log 2>&1 < /dev/null
        fi
        setsid $command >> node.log 2>&1 < /dev/null &
        echo $! > node.pid
    """,
}


class Machines:
    """Runs blocks of the page. Each host has its own home directory, /etc and data directory.

    The admin's machine and the hosts in `with_nursery` have a nursery. The others start each process as usual.
    """

    def __init__(self, hosts, directory, with_nursery=()):
        self._hosts, self._bin = hosts, directory / "bin"
        self.homes = [directory / address for address in hosts.addresses]
        self._bin.mkdir()
        for name, script in PROGRAMS.items():
            (self._bin / name).write_text(f"#!/bin/bash\n{script}\n")
            (self._bin / name).chmod(0o700)
        for home, namespace in zip(self.homes, hosts.names, strict=True):
            (home / "etc/systemd/system").mkdir(parents=True)
            (home / "lib").mkdir()
            (home / "namespace").write_text(namespace)
            (home / OLD_WHEEL).touch()
            # The services' user must reach Python and the data, in directories that only root may enter.
            (home / "etc/passwd").write_text("root:x:0:0::/:/bin/sh\nshardkv:x:0:0::/:/bin/false\n")
            with suppress(FileNotFoundError):
                shutil.copy("/etc/ld.so.cache", home / "etc")
        (self.homes[ADMIN] / WHEEL).touch()
        (self.homes[ADMIN] / "etc/host.conf").write_text("multi on\n")
        self._nurseries = [
            self.start(host, RUN_NURSERY, stdin=subprocess.PIPE) for host in (ADMIN, *with_nursery)
        ]

    def publish(self, *members):
        """Let the common DNS name lead to these hosts on the admin machine."""
        etc = self.homes[ADMIN] / "etc"
        (etc / "new").write_text("".join(f"{self._hosts.addresses[n]} kv.example.com\n" for n in members))
        (etc / "new").replace(etc / "hosts")

    def start(self, host, text, **options):
        home = self.homes[host]
        script = MOUNTS + re.sub("/var/lib/shardkv(?!-)", str(home / "data"), text)
        variables = {name: value for name, value in os.environ.items() if not name.startswith("SHARDKV_")}
        variables |= {"PATH": f"{self._bin}:{os.environ['PATH']}", "HOME": str(home)}
        command = self._hosts.on(host, "unshare", "--mount", "bash", "-ec", script)
        return subprocess.Popen(command, cwd=home, env=variables, stdout=subprocess.PIPE, text=True, **options)

    def type(self, host, text):
        with self.start(host, text, stderr=subprocess.STDOUT) as shell:
            try:
                output = shell.communicate(timeout=150)[0]
            finally:
                shell.kill()
        assert shell.returncode == 0, f"{text}\n{output}"
        return output

    def kill(self, host):
        """Kill the supervisor, which takes its replicas with it."""
        with suppress(FileNotFoundError, ProcessLookupError):
            pid = int((self.homes[host] / "node.pid").read_text())
            (self.homes[host] / "node.pid").unlink()
            os.kill(pid, signal.SIGKILL)

    @contextmanager
    def powered_off(self, host):
        """The machine drops all packets, and `scp` to it fails. Afterwards its node is still stopped."""
        self._hosts.unplug(host)
        self.kill(host)
        (self.homes[host] / "is-down").touch()
        yield
        (self.homes[host] / "is-down").unlink()
        self._hosts.plug_in(host)

    def services(self):
        """The process ids of the running services, in the order of their hosts."""
        return [int(file.read_text()) for home in self.homes for file in home.glob("node.pid")]

    def directories(self, host, pattern="*"):
        return sorted(path for path in (self.homes[host] / "data").glob(pattern) if path.is_dir())

    def close(self):
        for host, home in enumerate(self.homes):
            self.kill(host)
            if (home / "node.log").exists():
                print(home.name, (home / "node.log").read_text(), sep="\n")
        for each in self._nurseries:
            each.stdin.close()
            each.stdout.close()
            each.wait()
