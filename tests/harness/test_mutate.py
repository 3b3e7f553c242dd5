"""The mutation tool: its operators, its probes, and whole runs on a small project."""

import ast
import builtins
import operator
import os
import re
import shutil
import signal
import subprocess
import sys
from textwrap import dedent

import psutil
import pytest

from scripts.mutate import mutants, probes, startup, workspace
from scripts.mutate.coverage import Coverage, FileCoverage, Record
from tests.check.sources import ROOT
from tests.helpers.waiting import until


def changes(body, function="f"):
    tree = ast.parse(
        f"async def {function}(self, a, b):\n" + "\n".join(f"    {line}" for line in body.split("\n"))
    )
    return [mutation.describe() for mutation in mutants.find_mutations(tree)]


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("return a and b", ["drop the clause `a`", "drop the clause `b`"]),
        ("return 0 <= a < b", ["change `0 <= a < b` to `0 < a < b`", "change `0 <= a < b` to `0 <= a <= b`"]),
        ("if a:\n    return 1", ["negate `a`", "remove the guard `if a`"]),
        ("if a:\n    return 1\nelse:\n    return 2", ["negate `a`"]),
        ("while True:\n    a = [x for x in b if x]", ["negate `x`"]),
        ("self.a = b\nb += 1\ndel a[b]", ["remove `self.a = b`", "remove `b += 1`", "remove `del a[b]`"]),
        ("await a.stop()", ["remove `await a.stop()`"]),
        ("return (c := a) and c", ["drop the clause `c`"]),
        ("if a > b:\n    log.info('%s', a or b)", []),
        ("raise ValueError('a' if a else 'b')", []),
        ("return f'{a or b}'", []),
        ("assert a < b", []),
    ],
)
def test_logic_is_mutated_but_messages_are_not(body, expected):
    assert changes(body) == expected


def test_a_constructor_keeps_its_attributes():
    assert changes("self.a = a\na.start()", "__init__") == ["remove `a.start()`"]


def test_generated_code_and_tests_are_left_out():
    assert workspace.is_source("raft/wal.py") and workspace.is_source("client/_async/keys.py")
    left_out = "client/_sync/keys.py", "shardkv/kv_pb2.py", "shardkv/kv_pb2_grpc.py", "tests/helpers/cases.py"
    assert not any(map(workspace.is_source, left_out))


def test_the_tool_also_runs_the_costly_tests_that_make_test_leaves_out():
    assert workspace.IN_PROCESS_SUITE[-2:] == ["-m", "not (processes or more_cases or soak or containers)"]


def test_a_mutant_of_the_async_client_is_also_in_the_blocking_one():
    (_, originals), (generated, twins) = workspace.Source(ROOT, "client/_async/keys.py").variants()
    assert generated.name == "shardkv.client._sync.keys" and originals
    assert {number: each.kind for number, each in twins.items()} == {n: m.kind for n, m in originals.items()}


SAMPLE = """
def f(a, b):
    if a < 2 and b:
        return "guard"
    return b or "default"
"""


def sample_with(change):
    tree, names = ast.parse(SAMPLE), {}
    change(tree, mutants.find_mutations(tree))
    exec(compile(tree, "sample", "exec"), names)
    return names["f"]


@pytest.mark.parametrize("arguments", [(a, b) for a in (1, 2, 3) for b in (0, "", "b")])
def test_probes_change_no_result_and_flag_each_mutant_that_would(arguments, tmp_path, monkeypatch):
    count = len(mutants.find_mutations(ast.parse(SAMPLE)))
    (tmp_path / "flags").write_bytes(bytes(probes.block_size(count)))
    monkeypatch.setenv(startup.FLAGS_VARIABLE, "")
    for name in ("_probe_flags", "_probe_clause", "_probe_comparison", "_probe_operator"):
        monkeypatch.setattr(builtins, name, operator, raising=False)
    with startup.open_flags(str(tmp_path / "flags")) as flags:
        expected = sample_with(lambda tree, found: None)(*arguments)
        probed = sample_with(lambda tree, found: probes.instrument(tree, dict(enumerate(found)), 0))
        assert probed(*arguments) == expected
        triggered = {number for number in range(count) if flags[probes.triggered_flag(number)]}
    for number in set(range(count)) - triggered:
        assert sample_with(lambda tree, found, n=number: mutants.apply(tree, found[n]))(*arguments) == expected
    assert len(triggered) < count


def test_tests_that_trigger_a_mutant_come_first_and_others_are_few():
    reaching = [Record(f"t.py::reaches{n}", 0.1, {"a.py": bytes([1, 1, 0])}) for n in range(9)]
    slow, quick = (Record(f"t.py::{n}", n, {"a.py": bytes([1, 1, 1])}) for n in (5, 2))
    elsewhere = [Record("t.py::other", 0.1, {"a.py": bytes([1, 0, 0])}), Record("t.py::far", 0.1, {})]
    chosen = FileCoverage([*elsewhere, *reaching, slow, quick], "a.py").tests_for(0)
    assert chosen == [quick, slow, *reaching[:3]]
    assert FileCoverage(elsewhere, "a.py").tests_for(0) == []


@pytest.mark.parametrize(
    ("changed", "kept"),
    [
        ("a.py", ["u.py::b"]),
        ("u.py", ["t.py::a"]),
        ("c.py", ["t.py::a", "u.py::b"]),
        ("scripts/mutate/probes.py", []),
    ],
)
def test_a_change_invalidates_the_coverage_that_depends_on_it(changed, kept):
    records = Record("t.py::a", 1, {"a.py": b"\1"}), Record("u.py::b", 1, {"b.py": b"\1"})
    digests = dict.fromkeys(("a.py", "b.py", "t.py", "u.py"), b"old")
    coverage = Coverage({record.test: record for record in records}, digests, {"tests"})
    coverage.forget_outdated(digests | {changed: b"new"})
    assert list(coverage.records) == kept and not coverage.complete


# ---- Whole runs

OLD_SOURCE = """
def old(a):
    return a > 0
"""
NEW_SOURCE = """

def clamp(a, limit):
    if a > limit:
        return limit
    return a


def count_down(a):
    while a:
        a -= 1
    return a


def only_in_a_broken_test(a, b):
    return a and b


def only_in_a_child(a):
    return a < 5


def never_called(a):
    return a <= 1
"""
TESTS = """
import os, subprocess, sys, time
import pytest
from shardkv.raft import sample


def test_clamp():
    assert [sample.clamp(a, 5) for a in (4, 6)] == [4, 5]


def test_count_down():
    assert sample.count_down(3) == 0


def test_broken():
    sample.only_in_a_broken_test(1, 0)
    assert False


def test_child():
    sleeper = [sys.executable, "-c", "import time; time.sleep(600)", os.environ["LEFTOVER_MARK"]]
    subprocess.Popen(sleeper, start_new_session=True)
    program = "from shardkv.raft import sample; assert not sample.only_in_a_child(5)"
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.processes
def test_slow():
    assert sample.never_called(1)
"""
# The fork server's cleanup works without the product's modules, which it would import.
CONFTEST = "from tests.harness import nursery; nursery.install()\n"


@pytest.fixture
def project(tmp_path, monkeypatch):
    """A repository with our layout and tool, and with uncommitted changes to its only source file."""
    shutil.copytree(ROOT / "scripts", tmp_path / "scripts", ignore=shutil.ignore_patterns("__pycache__"))
    original = (ROOT / "tests/harness/nursery.py").read_text()
    nursery, removed = re.subn(r"^ +_import_everything\(\)\n", "", original, flags=re.MULTILINE)
    assert removed == 1
    files = {
        ".gitignore": "build/\n__pycache__/\n",
        "pytest.ini": "[pytest]\nmarkers = processes\n",
        "shardkv/__init__.py": "",
        "raft/__init__.py": "",
        "raft/sample.py": OLD_SOURCE,
        "tests/__init__.py": "",
        "tests/conftest.py": CONFTEST + "from hypothesis import settings; settings.register_profile('quick')\n",
        "tests/harness/nursery.py": nursery,
        "tests/test_sample.py": dedent(TESTS),
    }
    for path, text in files.items():
        (tmp_path / path).parent.mkdir(exist_ok=True)
        (tmp_path / path).write_text(text)
    (tmp_path / "shardkv/raft").symlink_to("../raft")
    for command in ("init", "add .", "-c user.name=test -c user.email=test@localhost commit -m first"):
        subprocess.run(["git", *command.split()], cwd=tmp_path, check=True, capture_output=True)
    (tmp_path / "raft/sample.py").write_text(OLD_SOURCE + NEW_SOURCE)
    monkeypatch.setenv("LEFTOVER_MARK", str(tmp_path))
    monkeypatch.setenv("PYTEST_ADDOPTS", "-p no:shardkv -p no:asyncio")
    monkeypatch.chdir(tmp_path)
    return tmp_path


TOOL = [sys.executable, "-m", "scripts.mutate", "--jobs", "1"]


def mutate(*arguments):
    return subprocess.run([*TOOL, *arguments], capture_output=True, text=True, timeout=200)


def processes_in(project):
    found = psutil.process_iter(["cwd", "cmdline"])
    return [each for each in found if str(project) in f"{each.info}" and each.pid != os.getpid()]


@pytest.mark.processes
@pytest.mark.timeout(300)
def test_a_run_reports_the_survivors_and_the_unreached_lines_of_a_change(project):
    done = mutate("--base", "HEAD")
    assert done.returncode == 0, done.stderr
    unreached, survivors = (re.findall(r"sample.py:(.*)", part) for part in done.stdout.split("Survivors"))
    assert unreached == ["27: change `a <= 1` to `a < 1`"]
    # The endless loop and the mutant in the child process are caught. The broken test catches nothing.
    assert survivors == [
        "7: change `a > limit` to `a >= limit`",
        "19: drop the clause `a`",
        "19: drop the clause `b`",
    ]
    assert "reaches them: 5 of 8 mutants (62.5 %)" in done.stdout and "Not reached: 1 of 9" in done.stdout
    assert (project / "raft/sample.py").read_text() == OLD_SOURCE + NEW_SOURCE
    until(lambda: not processes_in(project), seconds=100)

    listed = mutate("--tests-for", "raft/sample.py")
    assert listed.stdout.split() == ["4", "in", "tests/test_sample.py"] and "Measuring" not in listed.stderr
    assert (
        "1 of 10 mutants, with the seed 7" in mutate("--files", "raft", "--mutants", "1", "--seed", "7").stdout
    )


@pytest.mark.processes
@pytest.mark.timeout(300)
def test_a_terminated_run_leaves_nothing_running(project):
    with subprocess.Popen([*TOOL, "--base", "HEAD"], stdout=subprocess.PIPE, text=True) as tool:
        next(line for line in tool.stdout if "a >= limit" in line)  # The endless loop comes next.
        tool.send_signal(signal.SIGTERM)
        assert tool.wait(60) == 1
    until(lambda: not processes_in(project), seconds=100)


@pytest.mark.processes
@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ([], "choose the lines to mutate"),
        (["--base", "nonsense"], "nonsense"),
        (["--files", "raft/typo.py"], "no file or folder raft/typo.py"),
        (["--tests-for", "pytest.ini"], "not a hand-written Python file"),
    ],
)
def test_wrong_arguments_are_named(project, arguments, error):
    done = mutate(*arguments)
    assert done.returncode and error in done.stderr
