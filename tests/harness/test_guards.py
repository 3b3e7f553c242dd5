"""The suite's own guards: tiers, timeouts, pinned tools, isolation, and the rule against skipping."""

import os
import re
import subprocess
import sys
import tomllib

import pytest
import yaml
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.check.sources import ROOT
from tests.harness.cpu_timeouts import CpuBudget

TESTS = """
import pytest

def test_without_its_tool():
    pytest.skip("needs a tool")

@pytest.mark.skipif(True, reason="not applicable: another platform")
def test_of_another_platform():
    pass
"""


def run_pytest(folder, *options, ci="", **variables):
    command = [sys.executable, "-m", "pytest", "-q", "-p", "tests.conftest", "--continue-on-collection-errors"]
    environment = os.environ | {"CI": ci, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return subprocess.run(
        [*command, *options],
        cwd=folder,
        env=environment | variables,
        capture_output=True,
        text=True,
        timeout=100,
    ).stdout


@pytest.mark.processes
@pytest.mark.parametrize(("ci", "summary"), [("", "3 skipped"), ("true", "1 failed, 1 skipped, 1 error")])
def test_only_ci_fails_a_test_that_lacks_a_tool(tmp_path, ci, summary):
    (tmp_path / "test_tools.py").write_text(TESTS)
    (tmp_path / "test_package.py").write_text("import pytest\npytest.importorskip('not_installed')")
    assert summary in run_pytest(tmp_path, ci=ci)


def test_a_test_without_the_mark_cannot_start_a_process():
    with pytest.raises(pytest.fail.Exception, match="needs the mark `processes`"):
        subprocess.run(["true"])


def test_the_workflow_has_the_history_and_root():
    job = (ROOT / ".github/workflows/ci.yml").read_text().partition(".ci/run")[0]
    assert "fetch-depth: 0" in job and "sudo" in job.splitlines()[-1]


def test_the_jobs_of_the_workflow_add_up_to_the_ci_script_and_the_release_tier():
    workflow = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())
    jobs = workflow["jobs"]["linux"]["strategy"]["matrix"]["targets"]
    script = (ROOT / ".ci/run").read_text()
    targets = set(re.findall(r"(?m)^(?:in_idle_time )?make ([\w-]+(?: \w+=\w+)*)", script))
    release_checks = {"test-release", "versions-lowest", "versions-newest"}
    assert {job.partition(" PART=")[0] for job in jobs} == targets | release_checks
    for target in "test-slow", "test-release":
        parts = [job.partition(" PART=")[2] for job in jobs if job.startswith(target)]
        assert parts == [f"{number + 1}/{len(parts)}" for number in range(len(parts))]


# ---- Tiers

OF_BOTH_TIERS = """
import time, pytest, tests.harness.tiers
from hypothesis import given, strategies

tests.harness.tiers.MAX_CPU_SECONDS = 500

def test_cheap(): pass

@given(strategies.booleans())
def test_property(value): pass

@pytest.mark.costly
def test_marked(): pass

@pytest.mark.parametrize("case", range(2))
def test_unmarked(case, monkeypatch):
    later = time.process_time() + 300
    monkeypatch.setattr(time, "process_time", lambda: later)
"""
WHOLLY_SLOW = "import pytest\npytestmark = pytest.mark.costly\nprint('imported')\ndef test_in_file(): pass"


@pytest.mark.processes
def test_each_test_is_in_a_tier_and_a_part_and_a_costly_quick_one_is_reported(tmp_path):
    (tmp_path / "test_both.py").write_text(OF_BOTH_TIERS)
    (tmp_path / "test_slow.py").write_text(WHOLLY_SLOW)

    def passed(output):
        return set(re.findall(r"PASSED \S+::test_(\w+)", output))

    quick = run_pytest(tmp_path, "-srp", "--tier", "quick")
    assert passed(quick) == {"cheap", "property", "unmarked"} and "imported" not in quick
    assert re.findall(r"s of CPU +\S+::(\w+)", quick) == ["test_unmarked"]
    parts = [passed(run_pytest(tmp_path, "-rp", "--tier", "slow", "--part", part)) for part in ("1/2", "2/2")]
    assert parts == [{"property", "marked"}, {"in_file"}]


# ---- Timeouts


def test_a_starved_test_goes_on_until_it_has_used_its_timeout_in_cpu_time():
    budget = CpuBudget(100)
    assert [budget.extension(used) for used in (5, 40, 99, 100)] == [95, 60, 10, None]


def test_a_waiting_test_fails_at_its_alarm():
    assert CpuBudget(100).extension(4.9) is None
    budget = CpuBudget(100)
    assert [budget.extension(used) for used in (50, 51)] == [50, None]


AT_THE_ALARM = """
import signal, time, pytest

@pytest.mark.parametrize("used", [0, 50, 100, pytest.param(51, marks=pytest.mark.processes)])
def test_alarm(used, monkeypatch):
    monkeypatch.setattr("tests.harness.cpu_timeouts.process_time", lambda: time.process_time() + used)
    signal.raise_signal(signal.SIGALRM)
"""


@pytest.mark.processes
def test_only_a_computing_test_within_its_budget_survives_the_alarm(tmp_path):
    (tmp_path / "test_alarm.py").write_text(AT_THE_ALARM)
    output = run_pytest(tmp_path, "-rp", "-p", "timeout", "--timeout", "100")
    assert "3 failed, 1 passed" in output and "PASSED test_alarm.py::test_alarm[50]" in output


# ---- Isolation

CALLERS_VARIABLES = (
    "SHARDKV_CONTROLLERS",
    "AWS_ENDPOINT_URL",
    "CELERY_BROKER_URL",
    "HTTPS_PROXY",
    "grpc_proxy",
)
IS_ISOLATED = f"""
import os
from bench.command import Command
from bench.isolation import proxies_for_downloads
from shardkv_addons.backup.stores.aws_session import aws_session

def test_isolated():
    assert os.environ.keys().isdisjoint({CALLERS_VARIABLES})
    assert not os.path.exists("data")
    assert os.environ["AWS_EC2_METADATA_DISABLED"] == "true"
    with aws_session("") as session:
        assert not session.get_config_variable("region")
    assert proxies_for_downloads()["HTTPS_PROXY"] == "of the caller"

if __name__ == "__main__":
    Command(None).parse()
    test_isolated()
"""


@pytest.mark.processes
def test_tests_and_benchmarks_ignore_the_settings_and_the_cluster_of_the_caller(tmp_path, monkeypatch):
    (tmp_path / "test_isolated.py").write_text(IS_ISOLATED)
    (tmp_path / "data").mkdir()
    (tmp_path / ".aws").mkdir()
    (tmp_path / ".aws/config").write_text("[default]\nregion = eu-west-1\n")
    monkeypatch.delenv("AWS_CONFIG_FILE")
    variables = dict.fromkeys(CALLERS_VARIABLES, "of the caller")
    variables |= {"HOME": str(tmp_path), "PYTHONPATH": str(ROOT)}
    assert "1 passed" in run_pytest(tmp_path, **variables)
    subprocess.run([sys.executable, "test_isolated.py"], cwd=tmp_path, env=os.environ | variables, check=True)


ADOPTING = """
import os, subprocess, psutil, pytest
from shardkv.wire.util.platform import adopt_orphans

def test_command():
    adopt_orphans()

@pytest.mark.processes
def test_later():
    orphan = psutil.Process(int(subprocess.check_output("sleep 100 >&- & echo $!", shell=True)))
    parent = orphan.ppid()
    orphan.kill()
    assert parent != os.getpid()
"""


@pytest.mark.processes
def test_a_command_does_not_make_later_tests_adopt_orphans(tmp_path):
    (tmp_path / "test_adopting.py").write_text(ADOPTING)
    assert "2 passed" in run_pytest(tmp_path)


# ---- Pinned versions


def pins_of(name):
    lines = (ROOT / "requirements" / name).read_text().splitlines()
    return {tuple(line.split()[0].split("==")) for line in lines if not line.startswith("#")}


def test_the_pinned_versions_are_those_that_pyproject_allows():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    pins = pins_of("dev.txt")
    assert pins_of("quick.txt") < pins
    for lines in (project["dependencies"], *project["optional-dependencies"].values()):
        for needed in map(Requirement, lines):
            versions = [version for name, version in pins if name == canonicalize_name(needed.name)]
            is_pinned = versions and all(version in needed.specifier for version in versions)
            assert is_pinned or needed.name == "shardkv", f"{needed} is not pinned: run `make pins`"
