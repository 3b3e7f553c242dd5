"""A pytest plugin that divides the tests into tiers, and keeps the quick one quick.

`--tier quick` selects the tests of `make test`, and `--tier slow` those of `make test-slow`. Each test is in at
least one tier. A property test is in both, because the quick tier tries only a fifth of its examples.
`--tier release` selects the slow tests that `release_tier.py` sets aside.
"""

import re
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import is_hypothesis_test

from tests.harness.release_tier import RELEASE_TEST

SLOW_MARKS = ("processes", "costly", "more_cases")
# A quick test is reported if all of its cases together need more CPU time than this. The limit leaves room for
# the first test that imports a large package.
MAX_CPU_SECONDS = 2.0
# This finds the line that moves a whole file to the slow tier.
SLOW_FILE = re.compile(rf"^pytestmark = \[?\s*pytest\.mark\.({'|'.join(SLOW_MARKS)})\b", re.MULTILINE)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=["quick", "slow", "release"], help="run only the tests of this tier")
    parser.addoption("--part", type=_parse_part, metavar="K/N", help="run only part K of N of the test files")


def _parse_part(text: str) -> tuple[int, int]:
    number, count = map(int, text.split("/"))
    if not 1 <= number <= count:
        raise ValueError(text)
    return number, count


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """The quick tier does not import a file without quick tests, and so does not need its packages."""
    if config.getoption("tier") == "quick" and collection_path.match("test_*.py"):
        if SLOW_FILE.search(collection_path.read_text(encoding="utf-8")):
            return True
    return None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if tier := config.getoption("tier"):
        _select(config, items, lambda item: tier in _tiers_of(item))
    if part := config.getoption("part"):
        # The tests of a file stay together, because they may share a cluster.
        number, count = part
        files = sorted({item.path for item in items})
        chosen = set(files[number - 1 :: count])
        _select(config, items, lambda item: item.path in chosen)


def _select(config: pytest.Config, items: list[pytest.Item], is_wanted: Callable[[pytest.Item], bool]) -> None:
    config.hook.pytest_deselected(items=[item for item in items if not is_wanted(item)])
    items[:] = filter(is_wanted, items)


def _tiers_of(item: pytest.Item) -> set[str]:
    if any(mark.name in SLOW_MARKS for mark in item.iter_markers()):
        return {"release"} if RELEASE_TEST.match(item.nodeid) else {"slow"}
    is_property_test = is_hypothesis_test(item.obj)
    return {"quick", "slow"} if is_property_test else {"quick"}


# ---- The report of costly tests

BEGAN = pytest.StashKey[float]()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    item.stash[BEGAN] = time.process_time()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item):
    report = yield
    if report.when == "call" and not item.get_closest_marker("smoke"):
        report.cpu_seconds = time.process_time() - item.stash[BEGAN]  # A worker sends this with the report.
    return report


def pytest_terminal_summary(terminalreporter, config: pytest.Config) -> None:
    """Name the costly tests of the quick tier. They do not fail, because the cost depends on the machine."""
    if config.getoption("tier") != "quick":
        return
    costs = Counter()
    for report in terminalreporter.getreports("passed"):
        test = report.nodeid.partition("[")[0]
        costs[test] += getattr(report, "cpu_seconds", 0.0)
    costly = [(test, seconds) for test, seconds in costs.most_common() if seconds > MAX_CPU_SECONDS]
    if costly:
        terminalreporter.section("costly tests in the quick tier", yellow=True)
        for test, seconds in costly:
            terminalreporter.line(f"{seconds:5.1f} s of CPU  {test}")
        terminalreporter.line("Make them cheaper, or move them to `make test-slow` with `@pytest.mark.costly`.")
