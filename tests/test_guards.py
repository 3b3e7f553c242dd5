"""The suite's own guards: CI cannot pass by skipping, and a test that starts a process says so."""

import os
import subprocess
import sys

import pytest

from tests.check.sources import ROOT

TESTS = """
import pytest

def test_without_its_tool():
    pytest.skip("needs a tool")

@pytest.mark.skipif(True, reason="not applicable: another platform")
def test_of_another_platform():
    pass
"""


def run_pytest(folder, ci):
    command = [sys.executable, "-m", "pytest", "-q", "-p", "tests.conftest", "--continue-on-collection-errors"]
    environment = os.environ | {"CI": ci, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, timeout=100
    ).stdout


@pytest.mark.processes
@pytest.mark.parametrize(("ci", "summary"), [("", "3 skipped"), ("true", "1 failed, 1 skipped, 1 error")])
def test_only_ci_fails_a_test_that_lacks_a_tool(tmp_path, ci, summary):
    (tmp_path / "test_tools.py").write_text(TESTS)
    (tmp_path / "test_package.py").write_text("import pytest\npytest.importorskip('not_installed')")
    assert summary in run_pytest(tmp_path, ci)


def test_a_test_without_the_mark_cannot_start_a_process():
    with pytest.raises(pytest.fail.Exception, match="needs the mark `processes`"):
        subprocess.run(["true"])


def test_the_workflow_has_the_history_and_root():
    job = (ROOT / ".github/workflows/ci.yml").read_text().partition(".ci/run")[0]
    assert "fetch-depth: 0" in job and "sudo" in job.splitlines()[-1]
