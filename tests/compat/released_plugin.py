"""A pytest plugin that judges a run of a release's tests. `released_tests.py` installs it beside the wheel.

The run fails if it imports any shardkv but the installed one, if a test fails that `accepted_failures.toml`
does not list, or if no test passes. It imports nothing from `tests`, which is the release's package there.
"""

import sys
import tomllib
from pathlib import Path

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--accepted-failures", type=Path, help="the TOML file that lists the tests that may fail")
    parser.addoption("--release", help="the release from which the tests are")


def pytest_configure(config: pytest.Config) -> None:
    import shardkv

    if not Path(shardkv.__file__).is_relative_to(sys.prefix):
        raise pytest.UsageError(f"the tests import {shardkv.__file__}, and not the wheel in {sys.prefix}")
    entries = tomllib.loads(config.getoption("accepted_failures").read_text())["failures"]
    reasons = {
        test: entry["reason"]
        for entry in entries
        if config.getoption("release") in entry["releases"]
        for test in entry["tests"]
    }
    config.pluginmanager.register(Verdict(reasons))


class Verdict:
    """Reports the accepted failures as expected ones, and fails a run in which no test has passed."""

    def __init__(self, reasons: dict[str, str]) -> None:
        self._reasons = reasons
        self._passed = 0

    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        """A listed test does not run, because it might fail only at its timeout."""
        for item in items:
            function = item.nodeid.partition("[")[0]
            if reason := self._reasons.get(item.nodeid) or self._reasons.get(function):
                item.add_marker(pytest.mark.xfail(reason=reason, run=False))

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_make_collect_report(self):
        """A listed file may fail to import. If it does import, its tests count like any others."""
        report = yield
        if report.failed and report.nodeid in self._reasons:
            report.outcome, report.longrepr = "skipped", (report.nodeid, 0, self._reasons[report.nodeid])
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "call" and report.passed:
            self._passed += 1

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        is_worker = hasattr(session.config, "workerinput")
        if session.exitstatus == pytest.ExitCode.OK and not self._passed and not is_worker:
            print("\nno test has passed, so this run has checked nothing", file=sys.stderr)
            session.exitstatus = pytest.ExitCode.NO_TESTS_COLLECTED
