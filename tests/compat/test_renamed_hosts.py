"""An upgrade can change the host names of a cluster, as a switch between Kubernetes manifests does."""

import os
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from bench.live import SHARDKV, attempt, free_port_base
from shardkv import ShardClerk
from shardkv_ops.process.secret_file import fresh_secret, write_secrets
from tests.check.sources import ROOT
from tests.compat.releases import LAST_RELEASE, code_of

pytestmark = pytest.mark.processes

OLD_HOST, NEW_HOST = "localhost", "127.0.0.1"


def test_pods_restart_one_by_one_with_new_names(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    old, secret, base = code_of(LAST_RELEASE, tmp_path_factory), tmp_path / "secret", free_port_base(4)
    write_secrets(secret, [fresh_secret()])
    ports = {"controller": [base], "group": [base + 1, base + 2, base + 3]}
    running: dict[int, subprocess.Popen[bytes]] = {}

    def addresses(role: str, host: str) -> str:
        return ",".join(f"{host}:{port}" for port in ports[role])

    def restart_all(host: str, code: Path) -> None:
        for role, own in ports.items():
            for port in reversed(own):
                if is_restart := port in running:
                    running[port].terminate()
                    running[port].wait()
                command = [*SHARDKV, "serve", role, "--id", str(own.index(port) + 1), "--cluster", "kubernetes"]
                command += ["--peers", addresses(role, host), "--listen", f"127.0.0.1:{port}"]
                command += ["--data", str(tmp_path / str(port)), "--secret-file", str(secret)]
                if role == "group":
                    command += ["--gid", "1", "--controllers", addresses("controller", host)]
                process = subprocess.Popen(command, env=os.environ | {"PYTHONPATH": str(code)})
                running[port] = stack.enter_context(process)
                stack.callback(process.kill)
                while is_restart and attempt(None, "health", f"127.0.0.1:{port}").returncode:
                    assert process.poll() is None
                if is_restart:
                    clerk.incr("restarts")

    def admin(host: str, *words: str) -> str:
        login = "--controllers", addresses("controller", host), "--secret-file", str(secret)
        done = attempt(None, "admin", *words, *login, "--timeout", "60")
        assert done.returncode == 0, done.stderr
        return done.stdout

    with ExitStack() as stack, ShardClerk([addresses("controller", OLD_HOST)], timeout=60) as clerk:
        for host, code in ((OLD_HOST, old), (NEW_HOST, ROOT)):
            restart_all(host, code)
            # The manifests' Job runs the same command.
            admin(host, "join", "1", addresses("group", host), "--if-new", "--wait")
        while OLD_HOST in admin(NEW_HOST, "query"):
            time.sleep(0.1)
        assert clerk.get("restarts") == b"4"
