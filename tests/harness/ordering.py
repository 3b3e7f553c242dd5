"""Longest-first scheduling for pytest-xdist's work stealing.

Each worker begins with an equal, consecutive share of the tests, and an idle one steals from the end of the
longest queue. That counts tests, not seconds. So a few long tests in one queue would be left until the end, and
would then run while the other workers have nothing to do.
"""

import pytest

# The tests that run real nodes take minutes, in which they mostly wait for timers. They share no fixtures.
LONG = ("tests/ops/node/", "tests/containers/", "tests/majority/", "tests/compat/test_node_upgrade.py")
# These long tests do not wait: their machines, commands and clients keep two cores busy. Side by side, each
# would take about twice as long.
BUSY = ("tests/ops/node/test_guide.py", "tests/ops/node/test_renewal.py")


def start_long_tests_first(items: list[pytest.Item], workers: int) -> list[pytest.Item]:
    """Deal the long tests to the beginnings of the shares, and keep the order of the others.

    The last worker gets none, so that its tests use the CPU while the long ones wait. The first worker gets
    all busy ones, so that they run one after the other.
    """
    busy, long, others = [], [], []
    for item in items:
        if not item.nodeid.startswith(LONG) or not item.get_closest_marker("processes"):
            others.append(item)
        elif item.nodeid.startswith(BUSY):
            busy.append(item)
        else:
            long.append(item)
    long.sort(key=_timeout, reverse=True)
    takers, start = max(1, workers - 1), 0
    for worker in range(takers):
        dealt = long[worker::takers]
        others[start:start] = busy + dealt if worker == 0 else dealt
        start += (len(items) - start) // (workers - worker)
    return others


def _timeout(item: pytest.Item) -> float:
    """The test's own timeout, as an estimate of its length."""
    mark = item.get_closest_marker("timeout")
    return mark.args[0] if mark else 0
