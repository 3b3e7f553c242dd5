"""`make help` lists every target, and is not the default one."""

import re
import subprocess

import pytest

from tests.check.sources import ROOT

pytestmark = pytest.mark.processes

MAKEFILE = ROOT / "Makefile"


def make(directory, *arguments):
    command = ["make", "--no-print-directory", "--file", MAKEFILE, *arguments]
    return subprocess.check_output(command, cwd=directory, text=True, timeout=30)


def test_help_has_one_line_for_each_phony_target_and_installs_nothing(tmp_path):
    declared = " ".join(re.findall(r"(?m)^\.PHONY: (.*)$", MAKEFILE.read_text())).split()
    # A file in the environment is declared phony too, to install a moved checkout again.
    targets = [name for name in declared if not name.startswith("$(VENV)/")]
    rows = [line.split(maxsplit=1) for line in make(tmp_path, "help").splitlines() if line.startswith(" ")]
    assert sorted(name for name, _ in rows) == sorted(targets)
    assert all(summary.endswith(".") for _, summary in rows)
    assert not list(tmp_path.iterdir())


def test_help_begins_with_the_everyday_targets_and_puts_all_under_headings(tmp_path):
    sections = [section.splitlines() for section in make(tmp_path, "help").split("\n\n")]
    for heading, *rows in sections:
        assert re.fullmatch(r"[A-Z].*:", heading)
        assert rows and all(row.startswith("  ") for row in rows)
    _heading, *everyday = sections[0]
    assert [row.split()[0] for row in everyday] == ["up", "test", "unit", "lint", "reference"]


def test_make_without_a_target_starts_a_cluster():
    assert make(ROOT, "--dry-run") == make(ROOT, "--dry-run", "up")


@pytest.mark.parametrize(("part", "first"), [("store", "wire"), ("ops", "ops"), ("addons", "addons")])
def test_the_tests_of_each_part_have_a_command(part, first):
    command = make(ROOT, "--dry-run", "test-part", f"PART={part}").splitlines()[-1]
    folders = [word for word in command.split() if word.startswith("tests/")]
    assert folders[0] == f"tests/{first}" and all((ROOT / folder).is_dir() for folder in folders)
