"""`put-back --before-loss` makes a pass for each incident that an earlier pass does not cover."""

import asyncio
from types import SimpleNamespace

import pytest

from shardkv_addons.backup.restoring.incident_times import DatedIncident
from shardkv_addons.backup.restoring.loss_points import points_before
from tests.addons.backup.in_memory import InMemory
from tests.addons.backup.restoring import add_backup


def loss(gid, before, removed=None):
    return DatedIncident(
        SimpleNamespace(group=gid, recovery=0), before * 1000, removed_ms=removed and removed * 1000
    )


def recovery(gid, before, after, has_kept_all=False):
    return DatedIncident(SimpleNamespace(group=gid, recovery=1), before * 1000, after * 1000, has_kept_all)


@pytest.mark.parametrize(
    ("incidents", "expected"),
    [
        ([loss(1, 100, 200), recovery(2, 103, 210)], {103: [1, 2]}),
        ([loss(1, 100, 200), loss(2, 300, 400), recovery(1, 500, 600)], {500: [1], 300: [1, 2], 100: [1, 2]}),
        ([loss(1, 100), loss(2, 103)], {103: [1, 2]}),
        ([loss(1, 100), loss(2, 300)], {300: [1, 2], 100: [1, 2]}),
        ([recovery(1, 100, 200), recovery(2, 199, 200, True)], {100: [1]}),
        (
            [recovery(1, 100, 200), *(recovery(gid, 200 + 3 * gid, 201 + 3 * gid, True) for gid in (2, 3, 4))],
            {212: [], 100: [1]},
        ),
    ],
)
def test_the_passes_come_newest_first_and_stop_the_groups_that_are_not_repaired(incidents, expected):
    store = InMemory()
    backup = add_backup(store, 1, {1: 1})
    end_ms = max(each.before_ms for each in incidents if not each.has_kept_all)
    points = asyncio.run(points_before(store, None, backup, incidents, end_ms))
    assert [(each.time_ms // 1000, sorted(each.failures_ms)) for each in points] == list(expected.items())
