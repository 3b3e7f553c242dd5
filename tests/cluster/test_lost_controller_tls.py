"""Controllers lose their disks in a cluster as `deploy/systemd` runs it: TLS, no secret, and an admin with a
token.
"""

import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from bench.live import SHARDKV, free_port_base

pytestmark = [pytest.mark.processes, pytest.mark.timeout(180)]


class Site:
    """Three controllers and a group with one replica."""

    def __init__(self, directory: Path) -> None:
        self.directory, port = directory, free_port_base()
        self.controllers = [f"127.0.0.1:{port + n}" for n in range(3)]
        self.group = f"127.0.0.1:{port + 3}"
        for name, more in (("node", ["--cluster", "c"]), ("person", ["--client"])):
            command = [*SHARDKV, "certs", str(directory / "certs"), "--name", name, *more]
            subprocess.run(command, check=True, capture_output=True)
        self.running = {number: self.start(number) for number in (1, 2, 3)}

    def tls(self, name: str) -> list[str]:
        files = {"cert": f"{name}.pem", "key": f"{name}.key", "ca": "ca.pem"}
        return [
            part
            for kind, file in files.items()
            for part in (f"--tls-{kind}", str(self.directory / "certs" / file))
        ]

    def start(self, number: int) -> subprocess.Popen[bytes]:
        """Start a controller (1 to 3), or the group (4)."""
        peers = ["--id", str(number), "--peers", ",".join(self.controllers)]
        command = [*SHARDKV, "serve", "controller", *peers]
        if number == 4:
            command = [*SHARDKV, "serve", "group", "--gid", "1", "--id", "1", "--peers", self.group]
            command += ["--controllers", ",".join(self.controllers)]
        command += ["--cluster", "c", "--data", str(self.directory / f"data-{number}"), *self.tls("node")]
        return subprocess.Popen(command, stderr=(self.directory / f"log-{number}").open("ab"))

    def lose(self, *numbers: int) -> None:
        """The disks are lost, and the machines boot with empty ones."""
        for number in numbers:
            self.running[number].kill()
            self.running[number].wait()
            shutil.rmtree(self.directory / f"data-{number}")
        for number in numbers:
            self.running[number] = self.start(number)

    def run(self, *arguments: str, who: str = "person", **login: str) -> subprocess.CompletedProcess[str]:
        command = [*SHARDKV, *arguments, "--controllers", ",".join(self.controllers), *self.tls(who)]
        return subprocess.run(
            command, env=os.environ | login, cwd="/", capture_output=True, text=True, timeout=120, check=False
        )

    def until(self, *arguments: str, who: str = "person", **login: str) -> str:
        """Repeat a command until it succeeds. Returns its output."""
        deadline = time.monotonic() + 60
        while (done := self.run(*arguments, who=who, **login)).returncode:
            assert time.monotonic() < deadline, done.stderr
            time.sleep(0.2)
        return done.stdout


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    made = Site(tmp_path)
    try:
        yield made
    finally:
        for process in made.running.values():
            process.kill()
            process.wait()


def test_an_admin_replaces_one_controller_and_rebuilds_the_map_from_the_group(site: Site) -> None:
    token = site.until("admin", "user", "add", "ada", "--role", "admin").strip()
    ada = {"SHARDKV_USER": "ada", "SHARDKV_TOKEN": token}
    site.running[4] = site.start(4)
    site.until("admin", "join", "1", site.group, "--wait", **ada)
    site.until("admin", "access", "enable", **ada)
    site.until("put", "k", "v", **ada)

    site.lose(3)
    # Retry until the new controller listens.
    site.until("admin", "member", "replace", "0", "3", f"3={site.controllers[2]}", **ada)
    site.running[1].kill()
    site.running[1].wait()
    assert "ada" in site.until("admin", "user", "list", **ada), "the new disk has a vote"

    site.lose(1, 2, 3)
    output = ""
    # The error must name the real cause, so that users do not request new tokens.
    while "have lost the map and the users" not in output:
        output = site.run("admin", "user", "list", "--timeout", "1", **ada).stderr
        assert "wrong token" not in output
    shown = site.until("admin", "rebuild-map", who="node")
    assert "the groups have 1 user; access control is on" in shown
    rejected = site.run("admin", "rebuild-map", "--yes")
    assert rejected.returncode == 1 and "PermissionDenied" in rejected.stderr, rejected
    site.until("admin", "rebuild-map", "--yes", who="node")
    assert "nothing to rebuild" in site.until("admin", "rebuild-map", "--yes", who="node")
    assert site.until("get", "k", **ada) == "v"
