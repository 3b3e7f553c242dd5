"""The long tests are the first of their workers, and no test is lost or repeated."""

from types import SimpleNamespace

import pytest

from tests.check.sources import ROOT
from tests.harness.ordering import BUSY, LONG, start_long_tests_first


def item(nodeid, *marks):
    return SimpleNamespace(nodeid=nodeid, get_closest_marker={mark.name: mark for mark in marks}.get)


@pytest.mark.parametrize(("workers", "positions"), [(1, [0, 1, 2]), (2, [0, 1, 2]), (3, [0, 6, 1])])
def test_long_tests_begin_the_shares_and_the_others_keep_their_order(workers, positions):
    long = [item(LONG[0], pytest.mark.processes, pytest.mark.timeout(seconds)) for seconds in (600, 400, 240)]
    others = [item(LONG[0]), *(item(f"tests/{number}", pytest.mark.processes) for number in range(16))]
    ordered = start_long_tests_first([*others[:9], *reversed(long), *others[9:]], workers)
    assert [ordered.index(each) for each in long] == positions
    assert [each for each in ordered if each not in long] == others
    assert all((ROOT / path).exists() for path in LONG)


def test_the_busy_tests_begin_the_first_share():
    busy = [item(path, pytest.mark.processes, pytest.mark.timeout(400)) for path in BUSY]
    long = [item(LONG[0], pytest.mark.processes, pytest.mark.timeout(seconds)) for seconds in (600, 400)]
    others = [item(f"tests/{number}") for number in range(14)]
    ordered = start_long_tests_first([*others, *long, *busy], 3)
    assert [ordered.index(each) for each in [*busy, *long]] == [0, 1, 2, 6]
    assert all((ROOT / path).exists() for path in BUSY)
