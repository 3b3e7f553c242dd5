"""Every command with wrong input: no traceback, one line that says what to do, and JSON for programs.

The commands come from click's tree, so that new commands are tested too.
"""

import asyncio
import base64
import gc
import json
import resource
import signal
import subprocess
import sys
import unicodedata
import warnings
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import click
import pytest
from click.testing import CliRunner, Result
from hypothesis import given
from hypothesis import strategies as st

from shardkv.__main__ import main as begin
from shardkv.__main__ import open_standard_files
from shardkv.shardctrler.shard_map import Change, Config
from shardkv.testing import SHARDKV
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.status import ReplicaStatus
from shardkv.wire.util.key_text import json_bytes
from shardkv_ops.admin.session import Session
from shardkv_ops.cli.main import SHARED_OPTIONS, main
from shardkv_ops.cli.shared import output
from shardkv_ops.local.cluster import Cluster
from shardkv_ops.process.directory.identity import CannotStart, open_data
from tests.helpers.cases import cases
from tests.helpers.refusals import assert_refused
from tests.ops.cli.commands import CLOSED_ADDRESS, COMMANDS, forget
from tests.ops.observe.statuses import parsed

STATUSES = {0, 1, 2, 3}
# These would run until they are stopped.
SERVERS = {
    ("serve", "controller"),
    ("serve", "group"),
    ("serve", "redis"),
    ("serve", "http"),
    ("node",),
}
FOREGROUND = {("up",)}  # This starts processes.
SLOW = {("admin", "abort-restore")}  # This always polls for 10 s.

# Valid arguments by name. Others are chosen by type.
RIGHT = {
    "newcomer": "4=127.0.0.1:9",
    "address": CLOSED_ADDRESS,
    "url": "file:///nowhere/at/all",
    "groups": "1",
    "gids": "1",
    "num": "1",
}
TEXTS = ["", "[/x]", "\x1b[31m", "\udcff", "9" * 30, "é" * 5000]
NUMBERS = ["x", "-1", "1.5", "9" * 30, ""]
FLOATS = ["x", "nan", "-1", "inf", "0"]


names = [pytest.param(path, id=" ".join(path)) for path in COMMANDS]


@pytest.fixture(autouse=True)
def elsewhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A directory without a cluster, and no state of earlier commands."""
    monkeypatch.chdir(tmp_path)
    for module in (
        "admin.common",
        "admin.put_back",
        "admin.restore_settings",
        "cli.backup",
    ):
        monkeypatch.setattr(f"shardkv_addons.backup.{module}.CONTROLLER_TIMEOUT_SECONDS", 0.05)
    forget()


def run(*arguments: str) -> Result:
    forget()
    return CliRunner().invoke(main, arguments)


def valid_value_for(parameter: click.Parameter, tmp_path: Path) -> str:
    if parameter.name in RIGHT:
        return RIGHT[parameter.name]
    kind = parameter.type
    if isinstance(kind, click.Choice):
        return str(kind.choices[0])
    if isinstance(kind, click.Path):
        if kind.exists:
            there = tmp_path / "there"
            there.mkdir(exist_ok=True)
            return str(there)
        return str(tmp_path / f"new-{parameter.name}")
    return "1" if isinstance(kind, click.types.IntParamType) else "x"


def line_for(path: tuple[str, ...], tmp_path: Path, instead: tuple[str, str] | None = None) -> list[str]:
    """A correct command line except for the parameter in `instead`, for a cluster that does not exist."""
    line, arguments = list(path), []
    for parameter in COMMANDS[path].params:
        value = valid_value_for(parameter, tmp_path)
        if instead is not None and parameter.name == instead[0]:
            value = instead[1]
        elif parameter.name == "controllers":
            value = CLOSED_ADDRESS if isinstance(parameter.type, click.types.StringParamType) else "1"
        elif parameter.name in ("timeout", "wait_timeout"):
            value = "0.05"
        elif parameter.name == "peers" and path in SERVERS:
            value = CLOSED_ADDRESS
        elif isinstance(parameter, click.Option) and not parameter.required:
            continue
        if isinstance(parameter, click.Argument):
            arguments.append(value)
            if parameter.name == "groups" and path == ("admin", "join"):
                arguments.append("127.0.0.1:9")
        elif isinstance(parameter, click.Option) and parameter.is_flag:
            line.append(parameter.opts[-1])
        else:
            line += [parameter.opts[-1], value]
    return [*line, "--", *arguments]


def check(result: Result, line: list[str]) -> None:
    description = f"{line}: {result.output!r} {result.exception!r}"
    assert result.exception is None or isinstance(result.exception, SystemExit), description
    assert result.exit_code in STATUSES, description
    assert "Traceback" not in result.output and "bug in shardkv" not in result.output, description
    if result.exit_code:
        lines = result.stderr.strip().splitlines()
        assert lines and any(each.startswith("shardkv: ") for each in lines), description
        assert all(char.isprintable() or char == "\n" for char in result.stderr), description


def json_error(result: Result) -> dict[str, Any]:
    (document,) = result.stdout.splitlines()
    found = json.loads(document)
    assert isinstance(found, dict) and found["ok"] is False
    error = found["error"]
    assert set(error) == {"kind", "message", "status"} and error["status"] == result.exit_code
    assert error["kind"] and error["message"]
    return found


@pytest.mark.parametrize("path", names)
def test_json_is_an_output_of_every_command(path: tuple[str, ...]) -> None:
    (found,) = [each for each in COMMANDS[path].params if each.name == "output"]
    assert isinstance(found.type, click.Choice) and "json" in found.type.choices


@pytest.mark.smoke
@pytest.mark.parametrize("path", [each for each in names if each.values[0] not in SERVERS | FOREGROUND | SLOW])
def test_an_unreachable_cluster_is_reported_in_text_and_in_json(path: tuple[str, ...], tmp_path: Path) -> None:
    line = line_for(path, tmp_path)
    result = run(*line)
    check(result, line)
    if not result.exit_code:  # This command needs no cluster.
        return
    result = run(*path, "-o", "json", *line[len(path) :])
    check(result, line)
    json_error(result)


@pytest.mark.parametrize(
    ("path", "kind"), [(("get",), "Unavailable"), (("admin", "query"), "ControllerUnavailable")]
)
def test_the_kind_of_error_without_controllers(path: tuple[str, ...], kind: str, tmp_path: Path) -> None:
    result = run(*path, "-o", "json", *line_for(path, tmp_path)[len(path) :])
    assert result.exit_code == 3 and json_error(result)["error"]["kind"] == kind


@pytest.mark.parametrize("path", names)
def test_an_unknown_option_is_rejected_in_json(path: tuple[str, ...]) -> None:
    result = run(*path, "--no-such-option", "-o", "json")
    assert_refused(result, 2, "No such option '--no-such-option'")
    assert json_error(result)["error"]["kind"] == "Usage"
    assert f"shardkv {' '.join(path)} --help" in result.stderr


def invalid_values_for(parameter: click.Parameter, tmp_path: Path) -> list[str]:
    match parameter.type:
        case click.types.BoolParamType():
            return []
        case click.types.IntParamType():
            return NUMBERS
        case click.types.FloatParamType():
            return FLOATS
        case click.Choice():
            return ["no such choice", ""]
        case click.Path():
            file = tmp_path / "file"
            file.write_bytes(b"\xff\x00{[")
            return [str(file), str(file / "below"), "/proc/nothing", ""]
    return FLOATS if parameter.type.name == "seconds" else TEXTS


@pytest.mark.costly
@pytest.mark.smoke
@pytest.mark.parametrize("path", [each for each in names if each.values[0] not in SERVERS | FOREGROUND | SLOW])
@pytest.mark.parametrize("shared", cases([False, True], fast=1), ids=["own", "shared"])
def test_a_wrong_value_of_any_parameter_is_reported(
    path: tuple[str, ...], shared: bool, tmp_path: Path
) -> None:
    """The options that nearly all commands share count as the own options of `get`."""
    for parameter in COMMANDS[path].params:
        if shared != (path != ("get",) and not SHARED_OPTIONS.isdisjoint(parameter.opts)):
            continue
        for value in invalid_values_for(parameter, tmp_path):
            line = line_for(path, tmp_path, (str(parameter.name), value))
            check(run(*line), line)


@pytest.mark.parametrize("path", names)
def test_every_number_has_a_limit(path: tuple[str, ...]) -> None:
    """A huge `--groups` must not exhaust memory, and `--read-ratio nan` must not pass as between 0 and 1."""
    for parameter in COMMANDS[path].params:
        kind = parameter.type
        if isinstance(kind, click.types.IntParamType):
            assert isinstance(kind, click.IntRange) and None not in (kind.min, kind.max), parameter.name
        if isinstance(kind, click.types.FloatParamType) or kind.name == "seconds":
            with pytest.raises(click.BadParameter):
                kind.convert("nan", parameter, None)
            assert kind.name == "seconds" or getattr(kind, "max", None) is not None, parameter.name


@pytest.mark.parametrize(
    "line",
    [
        "peers = 5",
        "data = 5",
        'ephemeral = "maybe"',
        "id = true",
        "peers = {a = 1}",
        "id = 1.5",
        "id =",
        "x = 1",
    ],
)
def test_a_config_file_with_wrong_types_is_rejected_by_name(line: str, tmp_path: Path) -> None:
    file = tmp_path / "c.toml"
    file.write_text(line)
    command = ["serve", "controller", "--config", str(file)]
    command += [] if line.startswith("data") else ["--data", str(tmp_path / "data")]
    result = run(*command, "-o", "json")
    check(result, command)
    json_error(result)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "{}",
        "[]",
        '{"controllers": [5]}',
        '{"controllers": ["a:1"], "tls": 5}',
        '{"controllers": ["127.0.0.1:1"], "tls": {"cert": 1, "key": 2, "ca": 3}}',
        "\x00",
    ],
)
def test_a_corrupt_manifest_is_reported(text: str, tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "cluster.json").write_text(text)
    for command in (["get", "k"], ["down"], ["admin", "status", "--timeout", "0.05"]):
        result = run(*command, "-o", "json")
        check(result, command)
        json_error(result)


def test_reading_a_backup_never_writes(tmp_path: Path) -> None:
    url = f"file://{tmp_path}/mistyped"
    for command in (["list", url], ["verify", url], ["delete", url, "x"]):
        assert_refused(run("backup", *command), 1, "the directory does not exist")
    assert not (tmp_path / "mistyped").exists()


def test_a_backup_without_a_cluster_makes_no_directory(tmp_path: Path) -> None:
    for command in ("create", "archive"):
        assert_refused(
            run("backup", command, f"file://{tmp_path}/new", "--controllers", CLOSED_ADDRESS),
            3,
            "no controller replied",
        )
    assert not (tmp_path / "new").exists()


def test_an_impossible_data_directory_is_not_reported_as_a_disk_error(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    for path in (tmp_path / "file" / "below", Path("/proc/nothing")):
        with pytest.raises(CannotStart, match=f"--data {path} cannot be used: .* Choose a directory"):
            open_data(path)


@pytest.mark.processes
@pytest.mark.parametrize("command", [["--help"], ["up", "--nonsense"], ["backup", "list", "file:///nowhere"]])
def test_an_output_on_a_full_disk_is_reported_in_one_line(command: list[str]) -> None:
    """For example `shardkv scan -o json >backup.json`."""
    for more in ([], ["-o", "json"]):
        with open("/dev/full", "w") as full:
            done = subprocess.run([*SHARDKV, *command, *more], stdout=full, stderr=subprocess.PIPE, text=True)
        assert done.returncode in (1, 2) and done.stderr.startswith("shardkv: ")
        assert done.stderr.count("\n") == 1 and "a bug" not in done.stderr, done.stderr


@contextmanager
def no_space() -> Iterator[None]:
    """Let no file of this process grow."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


def test_a_full_disk_is_not_reported_as_a_bug_and_leaves_no_partial_file(tmp_path: Path) -> None:
    data, key, certs = tmp_path / "data", tmp_path / "key", tmp_path / "certs"
    commands = (["up", "--data", str(data), "--port", "0"], ["backup", "key", str(key)], ["certs", str(certs)])
    for command in commands:
        with no_space():
            result = run(*command)
        assert result.exit_code == 1 and "File too large" in result.stderr, result.stderr
        assert str(tmp_path) in result.stderr and "a bug" not in result.stderr
    assert not [path for path in tmp_path.rglob("*") if path.is_file()]
    for command in commands[1:]:
        assert run(*command).exit_code == 0


@pytest.mark.processes
def test_a_cluster_on_a_full_disk_can_be_stopped(tmp_path: Path) -> None:
    """`down` continues even if it cannot record the stop in cluster.json."""
    cluster = Cluster(tmp_path)
    cluster.plan(controllers=1, groups=0, replicas=0, port=7600)
    (process,) = cluster.processes
    child = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(60)", process.data])
    process.pid = child.pid
    with no_space():
        assert cluster.stop_all() == 1
    assert child.wait() == -signal.SIGTERM


def test_cells_are_shown_as_they_are(capsys: pytest.CaptureFixture[str]) -> None:
    output.begin_output()
    output.print_table(("a", "b"), [("[/x]", "list[int]/"), ("\x1b[31mred", "\u202eback\n")])
    shown = capsys.readouterr().out
    assert "[/x]" in shown and "list[int]/" in shown
    assert "\\x1b[31mred" in shown and "\\u202eback\\n" in shown


@given(st.binary())
def test_any_bytes_can_be_decoded_from_the_json_output(data: bytes) -> None:
    found = json.loads(json.dumps(json_bytes(data)))
    assert (base64.b64decode(found["base64"]) if isinstance(found, dict) else found.encode()) == data


@pytest.mark.costly
@given(st.text())
def test_escaped_text_has_no_control_characters(text: str) -> None:
    assert all(char.isprintable() or unicodedata.category(char) == "Zs" for char in output.escaped(text))


def test_ctrl_c_during_wait_says_that_the_change_goes_on(monkeypatch: pytest.MonkeyPatch) -> None:
    """The change is already made, and only the wait ends."""

    class Made:
        async def change(self, request, timeout):
            return 7, ""

        async def changes(self, since, wait, timeout, limit):
            return [Change(7, left=(1,))]

        async def query(self, num, timeout):
            return Config()

    def with_session(run: Callable[[Any], Coroutine[Any, Any, None]]) -> None:
        session = Session(("a:1",), Dialer())
        session.controller = Made()
        asyncio.run(run(session))

    async def interrupted(*_: object) -> bool:
        raise KeyboardInterrupt

    monkeypatch.setattr("shardkv_ops.cli.shard_map.change_map.with_session", with_session)
    monkeypatch.setattr("shardkv_ops.admin.shard_map.map_wait.MapWait.until_served", interrupted)
    result = run("admin", "leave", "1", "--force", "--wait", "-o", "json")
    assert result.exit_code == 130
    assert "configuration 7 is made, and its moves go on" in result.stderr
    assert json.loads(result.stdout)["error"]["kind"] == "Interrupted"


def test_ctrl_c_during_a_change_of_members_says_that_it_may_still_happen(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The leader already has the request, and may apply it after the interruption."""
    members = {"voters": {"1": "a:1", "2": "a:2"}, "outgoing": {}, "learners": {}}
    leader = {"role": "leader", "term": 1, "members": members, "leader": "a:1"}

    async def look(*_: object) -> dict[str, Any]:
        return parsed({"a:1": leader, "a:2": leader})

    async def interrupted(*_: object) -> bool:
        raise KeyboardInterrupt

    monkeypatch.setattr("shardkv_ops.cli.operate.members.with_session", lambda work: asyncio.run(work(None)))
    monkeypatch.setattr("shardkv_ops.admin.members.membership.query_replicas", look)
    monkeypatch.setattr("shardkv_ops.admin.members.membership._request_change", interrupted)
    result = run("admin", "member", "remove", "1", "2")
    assert result.exit_code == 130
    assert "the change may still happen" in result.stderr and "admin member list 1" in result.stderr


def test_a_new_controller_of_another_cluster_is_rejected_by_name(monkeypatch: pytest.MonkeyPatch) -> None:
    """A controller started without --cluster never accepts the leader's messages, so waiting for it is
    pointless.
    """
    members = {"voters": {"1": "a:1"}, "outgoing": {}, "learners": {}}
    leader = {"role": "leader", "term": 1, "members": members, "leader": "a:1", "cluster": "c7"}
    newcomer = {"replica": 2, "cluster": "shardkv", "disks": {"incarnation": "d2"}}

    async def look(*_: object) -> dict[str, Any]:
        return parsed({"a:1": leader | {"disks": {"members": {}}}})

    async def ask_status(*_: object, rejections: object) -> ReplicaStatus:
        return ReplicaStatus.parse(newcomer)

    monkeypatch.setattr(
        "shardkv_ops.cli.operate.members.with_session",
        lambda work: asyncio.run(work(SimpleNamespace(dialer=Dialer()))),
    )
    monkeypatch.setattr("shardkv_ops.admin.members.membership.query_replicas", look)
    monkeypatch.setattr("shardkv_ops.admin.members.membership.fetch_status", ask_status)
    result = run("admin", "member", "add", "0", "2=127.0.0.1:9")
    assert result.exit_code == 1
    assert "belongs to cluster 'shardkv'" in result.stderr and "--cluster c7" in result.stderr


def test_a_command_with_a_closed_output_discards_its_output(monkeypatch: pytest.MonkeyPatch) -> None:
    """For example `shardkv get k >&-`."""
    monkeypatch.setattr(sys, "stdout", None)
    open_standard_files()
    with sys.stdout as opened:
        assert opened.name == "/dev/null" and opened.buffer.write(b"value") == 5


def test_a_second_ctrl_c_ends_the_command_without_a_traceback(monkeypatch: pytest.MonkeyPatch) -> None:
    """It may come while Python waits for its threads, or while the command reports the first interruption."""

    def interrupted() -> None:
        raise KeyboardInterrupt

    # Handle SIGINT as in a terminal, even if the tests run under nohup.
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    monkeypatch.setattr("shardkv_ops.cli.main.main", interrupted)
    try:
        with pytest.raises(SystemExit) as ended:
            begin()
        assert ended.value.code == 130 and signal.getsignal(signal.SIGINT) is signal.SIG_DFL
    finally:
        signal.signal(signal.SIGINT, before)


def test_ctrl_c_before_a_command_has_begun_is_one_line(monkeypatch: pytest.MonkeyPatch) -> None:
    """There is also no warning about a coroutine that was never awaited."""

    def interrupted() -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("shardkv.client._sync.driver.background_loop", interrupted)
    with warnings.catch_warnings(record=True) as complaints:
        warnings.simplefilter("always")
        result = CliRunner().invoke(main, ["status", "--controllers", "127.0.0.1:1"])
        gc.collect()
    assert result.exit_code == 130 and result.stderr.split() == ["shardkv:", "interrupted"]
    assert not complaints


def test_a_table_truncates_a_long_shard_boundary() -> None:
    """A boundary of 4 KB would take forty lines of a table."""
    assert output.format_boundary(b"user/7\n") == "user/7\\n"
    assert output.format_boundary(b"u" * 4000) == "u" * 64 + "… (4000 bytes)"
