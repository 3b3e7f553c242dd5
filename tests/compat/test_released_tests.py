"""`make test-compat` passes only if it has tested the wheel, and has a reason for each failure."""

import os
import subprocess
import tomllib
import zipfile

import pytest

from tests.check.sources import ROOT
from tests.compat import released_tests
from tests.compat.releases import COMMITS

FILES = {
    "test_sample.py": """
import pytest, shardkv
def test_wheel(): assert shardkv.IS_WHEEL
def test_unlisted(): assert False
def test_listed_for_another_release(): assert False
def test_skipped(): pytest.skip()
@pytest.mark.parametrize("case", ["a", "b"])
def test_listed(case): assert False
@pytest.mark.parametrize("case", ["listed", "other"])
def test_cases(case): assert False
""",
    "test_listed_file.py": "import absent",
    "test_other_file.py": "import absent",
    "accepted.toml": """
[[failures]]
releases = ["0.12"]
reason = "It is internal."
tests = [
    "test_sample.py::test_listed",
    "test_sample.py::test_cases[listed]",
    "test_listed_file.py",
    "test_sample.py",
]
[[failures]]
releases = ["0.11"]
reason = "It is internal."
tests = ["test_sample.py::test_listed_for_another_release"]
""",
}


@pytest.fixture(scope="module")
def run_pytest(tmp_path_factory):
    """Runs the sample tests in an environment whose wheel has only one constant."""
    directory = tmp_path_factory.mktemp("released")
    wheel = directory / "shardkv-1-py3-none-any.whl"
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr("shardkv/__init__.py", "IS_WHEEL = True")
        archive.writestr("shardkv-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: shardkv\nVersion: 1")
        archive.writestr("shardkv-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true")
        archive.writestr("shardkv-1.dist-info/RECORD", "")
    python = released_tests.create_environment(directory / "venv", wheel)
    for name, text in FILES.items():
        (directory / name).write_text(text)

    def run(*arguments, **variables):
        command = [python, "-m", "pytest", "-p", "released_plugin", "--accepted-failures=accepted.toml"]
        command += ["--release=0.12", *arguments]
        variables |= {"PATH": os.environ["PATH"], "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        return subprocess.run(command, cwd=directory, env=variables, capture_output=True, text=True, timeout=60)

    return run


@pytest.mark.processes
def test_only_the_listed_failures_are_accepted(run_pytest):
    ran = run_pytest("--continue-on-collection-errors", "-rfE")
    failed = [line.split()[1] for line in ran.stdout.splitlines() if line.startswith(("FAILED", "ERROR"))]
    assert ran.returncode == 1
    assert failed == [
        "test_sample.py::test_unlisted",
        "test_sample.py::test_listed_for_another_release",
        "test_sample.py::test_cases[other]",
        "test_other_file.py",
    ]


@pytest.mark.processes
@pytest.mark.parametrize(
    ("tests", "status"),
    [
        (["test_wheel", "test_listed"], pytest.ExitCode.OK),
        (["test_skipped", "test_listed"], pytest.ExitCode.NO_TESTS_COLLECTED),
    ],
)
def test_a_run_needs_a_test_that_passes(run_pytest, tests, status):
    ran = run_pytest("test_listed_file.py", *(f"test_sample.py::{name}" for name in tests))
    assert ran.returncode == status, ran.stdout


@pytest.mark.processes
def test_a_run_that_imports_the_checkout_fails(run_pytest):
    ran = run_pytest("test_sample.py::test_wheel", PYTHONPATH=str(ROOT))
    assert ran.returncode == pytest.ExitCode.USAGE_ERROR and "not the wheel" in ran.stderr


def test_each_accepted_failure_has_a_reason_and_names_known_releases():
    for entry in tomllib.loads(released_tests.ACCEPTED_FAILURES.read_text())["failures"]:
        assert entry["reason"] and entry["tests"]
        assert set(entry["releases"]) <= COMMITS.keys()
