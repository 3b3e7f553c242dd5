"""`python -m bench.life` runs all of its steps on a little data."""

import subprocess
import sys

import pytest

from bench.life.steps import STEPS
from tests.check.sources import ROOT


@pytest.mark.processes
def test_the_benchmark_prints_a_row_for_each_step_and_leaves_no_files(tmp_path):
    command = [sys.executable, "-m", "bench.life", "--gb", "0.001", "--directory", str(tmp_path)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    _, _, *rows, verdict = done.stdout.splitlines()
    assert all(row.startswith(step.name) for row, step in zip(rows, STEPS, strict=True))
    assert verdict == "All digests were correct."
    assert not list(tmp_path.iterdir())
