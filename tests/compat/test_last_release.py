"""`releases.py` names the last release, and `make bench-guard` compares with it."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.check.sources import ROOT
from tests.compat.releases import LAST_COMMIT, LAST_RELEASE


def last_release():
    """The version in the changelog's second section. The first section is about the working tree."""
    return re.findall(r"(?m)^## ([\d.]+)", (ROOT / "CHANGELOG.md").read_text())[1].removesuffix(".0")


def test_the_peer_of_the_tests_is_the_last_release():
    assert last_release() == LAST_RELEASE


@pytest.mark.processes
@pytest.mark.parametrize("chosen", ["", "HEAD~1"])
def test_the_guard_compares_with_the_last_release_unless_another_commit_is_chosen(chosen):
    command = ["make", "--dry-run", "--assume-old=venv", "bench-guard", f"BIN={Path(sys.executable).parent}"]
    command += [f"LAST_RELEASE={chosen}"] if chosen else []
    # The variables of a `make` that runs this test must not reach this one.
    shown = subprocess.check_output(command, cwd=ROOT, env={"PATH": os.environ["PATH"]}, text=True, timeout=60)
    commit = chosen or LAST_COMMIT
    benchmarks = re.findall(r"-m bench\.(\w+) (\S+)", shown)
    assert benchmarks == [(name, commit) for name in ("put_cost", "pairs", "clerks", "patterns", "wide")]
