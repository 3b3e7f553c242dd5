"""Every command ends by its `--timeout`. The commands come from click's tree, so a new one is tested too."""

import os
import signal
import socket
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from bench.live import LiveCluster
from shardkv_addons.benchmark import workers
from shardkv_ops.cli.main import main
from tests.ops.cli.commands import COMMANDS, forget

TIMEOUT = "0.05"
# A command that ignores its timeout waits for a default of 5 s or more. The margin is for a busy machine.
MAX_SECONDS = 4.0

ARGUMENTS = {
    "admin assign": "1 --prefix p",
    "admin auto": "off",
    "admin join": "2 127.0.0.1:1",
    "admin leave": "1",
    "admin member add": "1 2=127.0.0.1:1",
    "admin member list": "1",
    "admin member promote": "1 2",
    "admin member remove": "1 1",
    "admin member replace": "1 1 2=127.0.0.1:1",
    "admin merge": "1",
    "admin move": "1 1",
    "admin node can-stop": "10.0.0.1",
    "admin node decommission": "10.0.0.1",
    "admin node groups": "1",
    "admin pin": "1",
    "admin quota remove": "--prefix p",
    "admin quota set": "--prefix p --operations 1000",
    "admin rebuild-map": "ADDRESS",
    "admin revoke": "--list",
    "admin scatter": "m",
    "admin split": "1 m",
    "admin transfer-leader": "1",
    "admin tx resolve": "00-1",
    "admin unpin": "1",
    "admin user add": "ada --role read-only",
    "admin user remove": "ada",
    "admin user enable": "ada",
    "admin user set": "ada --role read-only",
    "admin user token": "ada",
    "append": "k v",
    "bench": "--seconds 0.1",
    "cas": "k old new",
    "delete": "k",
    "delete-range": "a b",
    "expire": "k 60",
    "get": "k",
    "health": "ADDRESS",
    "history": "k --since 1h",
    "undo": "k --since 1h",
    "holder": "k",
    "incr": "k",
    "load": "records.jsonl",
    "lock": "k -- true",
    "put": "k v",
    "put-if-absent": "k v",
    "queue": "k",
    "top": "--count 1",
    "ttl": "k",
    "tx": "script.txt",
    "verify": "--seconds 0.1",
    "watch": "k",
}
# These commands have no `--timeout`: they run until they are stopped, or as long as their data needs.
WITHOUT_TIMEOUT = {
    *("up", "down", "upgrade", "certs", "monitoring", "recover", "restore", "admin abort-restore"),
    *(f"backup {name}" for name in ("archive", "create", "delete", "key", "list", "put-back", "verify")),
    "backup forget-archiver",
    *("serve controller", "serve group", "node"),
}
OPTIONS = {
    " ".join(path): {each for p in command.params for each in p.opts} for path, command in COMMANDS.items()
}
TIMED = sorted(
    name
    for name, options in OPTIONS.items()
    if "--timeout" in options and name not in ("serve redis", "serve http")
)


def test_a_command_has_a_timeout_unless_it_is_listed() -> None:
    assert {name for name, options in OPTIONS.items() if "--timeout" not in options} == WITHOUT_TIMEOUT


@pytest.fixture(autouse=True)
def input_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("records.jsonl").write_text('{"key": "k", "value": "v"}\n')
    Path("script.txt").write_text("put k v\n")


def check_ends_in_time(name: str, address: str, must_fail: bool = True) -> None:
    line = [*name.split(), "--timeout", TIMEOUT]
    line += ["--controllers", address] if "--controllers" in OPTIONS[name] else []
    line += ["--wait", "--wait-timeout", TIMEOUT] if "--wait-timeout" in OPTIONS[name] else []
    forget()
    began = time.monotonic()
    result = CliRunner().invoke(main, [*line, *ARGUMENTS.get(name, "").replace("ADDRESS", address).split()])
    assert time.monotonic() - began < MAX_SECONDS, result.output
    assert result.exit_code != 2, f"add the command's arguments to ARGUMENTS: {result.output}"
    assert result.exit_code or not must_fail, result.output
    assert "bug in shardkv" not in result.output


@pytest.mark.costly
@pytest.mark.smoke
@pytest.mark.parametrize("name", TIMED)
def test_the_controller_accepts_connections_and_never_replies(name: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        check_ends_in_time(name, f"127.0.0.1:{silent.getsockname()[1]}")


@pytest.mark.costly
@pytest.mark.smoke
@pytest.mark.parametrize("name", TIMED)
def test_a_command_ends_in_time_if_the_name_server_never_replies(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_over = threading.Event()

    def look_up(*arguments: object, **options: object) -> list[object]:
        is_over.wait(2 * MAX_SECONDS)
        raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    try:
        check_ends_in_time(name, "kv.invalid:7400")
    finally:
        is_over.set()


def test_init_limits_each_request_to_its_timeout() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        result = CliRunner().invoke(main, ["init", "--controllers", address, "--timeout", TIMEOUT])
    assert result.exit_code == 3 and address in result.stderr and f"within {TIMEOUT} s" in result.stderr


@pytest.fixture(scope="module")
def frozen_group() -> Iterator[LiveCluster]:
    with LiveCluster(groups=1, replicas=1, controllers=1, shards=1) as live:
        _, group = live.cluster().processes
        os.kill(group.pid, signal.SIGSTOP)
        try:
            yield live
        finally:
            os.kill(group.pid, signal.SIGCONT)


@pytest.mark.processes
@pytest.mark.parametrize("name", TIMED)
def test_a_command_ends_in_time_if_its_group_never_replies(
    name: str, frozen_group: LiveCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SHARDKV_SECRET_FILE", str(frozen_group.secret_file))
    # The worker of `bench` runs in this process, because a busy machine takes seconds to start an interpreter.
    monkeypatch.setattr(
        "shardkv_addons.benchmark.cli.bench.run", lambda job, *_: workers._with_tasks(job, 0, Mock())
    )
    check_ends_in_time(name, frozen_group.cluster().processes[0].address, must_fail=False)
