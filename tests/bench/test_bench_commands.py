"""Each `python -m bench.NAME` takes --help, and rejects bad arguments in one line before it starts anything."""

import runpy
import signal
import subprocess
import sys
import warnings
from collections.abc import Callable

import pytest

from tests.check.sources import ROOT

COMMANDS = sorted(
    ".".join(path.relative_to(ROOT / "bench").with_suffix("").parts).removesuffix(".__main__")
    for path in (ROOT / "bench").rglob("*.py")
    if '__name__ == "__main__"' in path.read_text()
)
# These run with the code of old revisions, so they cannot share `bench/command.py`.
RUN_BY_OTHERS = {"clerk_load", "pair_load", "put_work"}


Run = Callable[..., tuple[object, str, str]]


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    """Run a benchmark like `python -m`, but in this process, to save imports. Returns its exit status and
    output.
    """

    def run(name: str, *arguments: str) -> tuple[object, str, str]:
        monkeypatch.setattr(sys, "argv", [name, *arguments])
        with pytest.raises(SystemExit) as ended, warnings.catch_warnings():
            warnings.simplefilter("ignore", RuntimeWarning)  # runpy warns that the module was imported before.
            runpy.run_module(f"bench.{name}", run_name="__main__", alter_sys=True)
        return ended.value.code, *capsys.readouterr()

    return run


@pytest.mark.smoke
@pytest.mark.parametrize("name", COMMANDS)
def test_each_benchmark_has_help_and_rejects_unknown_options(name: str, run: Run) -> None:
    status, output, errors = run(name, "--help")
    assert status == 0 and "usage:" in output and not errors
    status, output, errors = run(name, "nonsense", "--nonsense")
    assert status == 2 and not output
    assert name in RUN_BY_OTHERS or errors.count("\n") == 1, errors


def test_the_benchmark_commands_are_found() -> None:
    assert {"pairs", "vs_etcd"} | RUN_BY_OTHERS <= set(COMMANDS)


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("pairs --loads put-7 HEAD", "put-7"),
        ("pairs --rounds 0 HEAD", "0"),
        ("clerks no-such-revision", "no-such-revision"),
        ("patterns no-such-revision", "no-such-revision"),
        ("patterns --patterns lock,cache", "cache"),
        ("patterns --callers 1,0", "0"),
        ("patterns . .", "twice"),
        ("patterns --guard", "two revisions"),
        ("patterns --patterns queue --front-ends redis", "none of these patterns"),
        ("wide --jobs get,flush", "flush"),
        ("wide --jobs queue --interfaces redis", "no row"),
        ("wide --guard", "two revisions"),
        ("hostile --kinds idle,rude", "rude"),
        ("vs_etcd --stores etcd oracle", "oracle"),
        ("vs_etcd --seconds nan", "nan"),
        ("vs_sharded --cases small,huge", "huge"),
    ],
)
def test_a_wrong_value_is_reported_by_its_name(command: str, message: str, run: Run) -> None:
    status, _, errors = run(*command.split())
    assert status == 2 and errors.count("\n") == 1 and message in errors, errors


@pytest.mark.processes
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_command_that_is_stopped_removes_what_it_has_started(number: signal.Signals) -> None:
    code = """
from bench.command import Command
Command(None).parse()
try:
    print("started", flush=True)
    input()
finally:
    print("removed")
"""
    command = subprocess.Popen(
        [sys.executable, "-c", code], cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    assert command.stdout is not None and command.stdout.readline() == "started\n"
    command.send_signal(number)
    assert command.communicate(timeout=60)[0] == "removed\n"
    assert command.returncode == 128 + number


@pytest.mark.processes
@pytest.mark.parametrize(
    ("scenario", "expected"), [("large", ["join", "replace", "leave"]), ("bulk", ["bulk"])]
)
def test_a_migration_benchmark_runs_all_of_its_steps(scenario: str, expected: list[str]) -> None:
    code = """
from bench import migration
migration.RECLAIM_DELAY_SECONDS = (0, 0)
migration.IDLE_CORES = 100
migration.main()
"""
    command = [sys.executable, "-c", code, scenario, "--megabytes", "3"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    *steps, check = done.stdout.splitlines()
    assert [step.partition(":")[0] for step in steps] == expected
    assert check.endswith("keys are right")
