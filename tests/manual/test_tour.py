"""The tour works: its excerpts come from the source, its scripts exist, and its planted bugs are found."""

import os
import re
import shlex
import shutil
import subprocess
import sys

import pytest

from docs import excerpts
from docs.excerpts import BadExcerpt, fill_excerpts
from tests.check.sources import ROOT
from tests.scenarios.__main__ import BY_NAME

TOUR = ROOT / "docs/internals/tour"
CHAPTERS = sorted(TOUR.glob("[0-9]*.md"))
PLANTING = re.compile(
    r"""
    ^```text\n
    git\ apply\ (?P<patch>\S+)\n
    python\ (?P<simulation>[^\n]+)\n
    git\ apply\ --reverse\ (?P=patch)\n
    ```\n
    .*?
    ^```text\n(?P<failure>.+?)\n```$
    """,
    re.VERBOSE | re.DOTALL | re.MULTILINE,
)
each_chapter = pytest.mark.parametrize("chapter", CHAPTERS, ids=lambda path: path.stem)


@each_chapter
def test_a_chapter_has_no_pasted_source(chapter) -> None:
    lines_before_code = re.findall(r"^(.*)\n```(?:python|diff)$", chapter.read_text(), re.MULTILINE)
    assert lines_before_code
    assert [line for line in lines_before_code if not line.startswith(excerpts.MARKER_START)] == []


@each_chapter
def test_a_chapter_has_a_scenario_to_run(chapter) -> None:
    names = re.findall(r"python -m tests\.scenarios ([\w/]+)", chapter.read_text())
    assert names and set(names) <= BY_NAME.keys()


@pytest.mark.smoke
@each_chapter
def test_the_patch_of_a_chapter_applies(chapter) -> None:
    (planting,) = PLANTING.finditer(chapter.read_text())
    subprocess.run(["git", "apply", "--check", planting["patch"]], cwd=ROOT, check=True)


@pytest.mark.processes
@each_chapter
def test_the_simulator_finds_the_planted_bug_and_passes_without_it(chapter, tmp_path) -> None:
    (planting,) = PLANTING.finditer(chapter.read_text())
    for folder in (
        "wire",
        "raft",
        "shardctrler",
        "client",
        "shardkv",
        "shardkv_ops",
        "shardkv_addons",
        "bench",
        "tests",
    ):
        shutil.copytree(ROOT / folder, tmp_path / folder, symlinks=True)

    def apply_patch(*options: str) -> None:
        subprocess.run(["git", "apply", *options, ROOT / planting["patch"]], cwd=tmp_path, check=True)

    def simulate() -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [sys.executable, *shlex.split(planting["simulation"])],
            cwd=tmp_path,
            # The cache of bytecode would not notice a second change of the same size within one second.
            env=os.environ | {"PYTHONDONTWRITEBYTECODE": "1"},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )

    apply_patch()
    with_bug = simulate()
    assert with_bug.returncode != 0, with_bug.stdout
    for part in re.split(r"…|\n", planting["failure"]):
        assert part.strip() in with_bug.stdout

    apply_patch("--reverse")
    without_bug = simulate()
    assert without_bug.returncode == 0, without_bug.stdout


@pytest.mark.processes
def test_a_script_runs_from_the_command_line() -> None:
    def run(*arguments: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "tests.scenarios", *arguments]
        return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)

    assert run().stdout.split() == list(BY_NAME)
    assert run("raft/election").stdout == BY_NAME["raft/election"].read_text()
    misspelt = run("raft/elections")
    assert misspelt.returncode == 2 and "there is no script raft/elections" in misspelt.stderr


# ---- Excerpts

SOURCE = """\
# The limit has a reason.
LIMIT = 3


class Counter:
    start: int = 0

    @property
    def next(self):
        first = 1
        second = 2
        return first + second


NAMES = [
    "a",
    "b",
]
"""


@pytest.fixture
def fill(tmp_path, monkeypatch):
    """Return a function that gives the lines of the excerpt that a marker selects."""
    (tmp_path / "code.py").write_text(SOURCE)
    (tmp_path / "bug.patch").write_text("diff --git a/x b/x\nindex 1..2\n--- a/x\n+++ b/x\n \n-old\n+new\n")
    monkeypatch.setattr(excerpts, "ROOT", tmp_path)

    def fill(selection: str) -> list[str]:
        before, after = f"Before.\n<!-- excerpt: {selection} -->\n```python\n", "```\nAfter.\n```text\nx\n```\n"
        filled = fill_excerpts(before + "stale\n" + after)
        assert filled == fill_excerpts(before + after) == fill_excerpts(filled)
        assert filled.startswith(before) and filled.endswith(after)
        return filled.removeprefix(before).removesuffix(after).splitlines()

    return fill


def test_an_excerpt_is_the_definition_with_its_comment_and_decorators(fill) -> None:
    assert fill("code.py::LIMIT") == ["# code.py::LIMIT", "# The limit has a reason.", "LIMIT = 3"]
    assert fill("code.py::Counter.start")[1:] == ["start: int = 0"]
    assert fill("code.py::Counter.next")[1:4] == ["@property", "def next(self):", "    first = 1"]
    assert fill("bug.patch") == ["--- a/x", "+++ b/x", "", "-old", "+new"]


def test_an_excerpt_may_be_a_part_of_a_definition(fill) -> None:
    assert fill('code.py::Counter from "first" to "second"')[1:] == ["first = 1", "second = 2"]
    assert fill('code.py::Counter.next from "return"')[1:] == ["return first + second"]
    assert fill('code.py::NAMES to "b"')[-2:] == ['    "b",', "]"]
    assert fill('code.py to "LIMIT"') == ["# code.py", "# The limit has a reason.", "LIMIT = 3"]


@pytest.mark.parametrize(
    ("selection", "reason"),
    [
        ("gone.py::LIMIT", "there is no such file"),
        ("code.py::Counter.previous", "does not define Counter.previous"),
        ('code.py::Counter from "third"', "no line contains 'third'"),
        ('code.py::Counter from "second" to "first = 1"', "no line contains 'first = 1'"),
        ("code.py::Counter until the end", "a marker is malformed"),
    ],
)
def test_an_excerpt_that_the_source_lacks_is_an_error(fill, selection, reason) -> None:
    with pytest.raises(BadExcerpt, match=reason):
        fill(selection)
