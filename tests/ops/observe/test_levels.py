"""Nodes and the archiver block a rise of the feature levels, although they are members of no group."""

import asyncio
import json

import pytest

from shardkv.shardctrler.features import LEVEL as CONTROLLER_LEVEL
from shardkv.shardctrler.shard_map import Config
from shardkv.wire.kv.features import LEVEL
from shardkv.wire.status import ReplicaStatus
from shardkv_ops.observe.collecting.backup_times import KNOWS_LEVEL, BackupTimes
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.diagnosing.levels import PROBATION_SECONDS, assess_rise, describe_levels
from shardkv_ops.observe.live.document import page_json

OLD_ARCHIVER = {"archive_period": 1000}
NEW_ARCHIVER = OLD_ARCHIVER | {KNOWS_LEVEL: LEVEL}


def upgraded_cluster(**backups):
    controller = ReplicaStatus(role="leader", level=CONTROLLER_LEVEL - 1, knows_level=CONTROLLER_LEVEL)
    controller |= ReplicaStatus(uptime_seconds=PROBATION_SECONDS, backups=backups)
    return Overview(Config(), {"c:1": controller})


@pytest.mark.parametrize(
    ("node", "blockers", "seconds"),
    [
        (None, ["the node at n:1 does not reply"], 0),
        (ReplicaStatus(), ["the node at n:1 runs an older version"], 0),
        (ReplicaStatus(knows_level=LEVEL, uptime_seconds=600), [], 3000),
        (ReplicaStatus(knows_level=LEVEL, uptime_seconds=3600), [], 0),
    ],
)
def test_a_node_without_replicas_can_delay_the_rise_of_the_levels(node, blockers, seconds):
    overview = upgraded_cluster()
    overview.supervisors["n:1"] = node
    rise = assess_rise(overview)
    assert (rise.blockers, rise.probation_seconds) == (blockers, seconds)


def test_many_blockers_share_one_short_line_of_status_and_of_the_web_page():
    overview = upgraded_cluster()
    overview.supervisors = {f"n:{port}": None for port in range(100, 200)}
    lines = describe_levels(overview)
    assert lines[1].endswith("the node at n:105 does not reply; and 94 more")
    assert page_json("cluster", overview, 0.0, {})["levels"] == lines


def test_an_archiver_must_report_and_have_run_this_release_for_an_hour(tmp_path):
    now = 0.0

    def restarted_controller():
        return BackupTimes(tmp_path, wall=lambda: 1e9 + now, monotonic=lambda: now)

    def rise_after(seconds, report=None):
        nonlocal now
        now += seconds
        if report:
            asyncio.run(times.record(json.dumps(report).encode()))
        return assess_rise(upgraded_cluster(**times.status()))

    times = restarted_controller()
    assert rise_after(0).is_due
    assert rise_after(0, OLD_ARCHIVER).blockers == ["the archiver runs an older version"]
    times = restarted_controller()
    assert rise_after(0).blockers == ["the archiver runs an older version"]
    assert rise_after(7200, NEW_ARCHIVER).probation_seconds == 3600
    assert rise_after(3600, NEW_ARCHIVER).is_due
    assert "forget-archiver" in rise_after(60).blockers[0]
    assert rise_after(0, NEW_ARCHIVER).is_due
    rise_after(0, OLD_ARCHIVER)  # A second archiver, or a brief rollback.
    assert rise_after(1, NEW_ARCHIVER).probation_seconds == 3600
    times = restarted_controller()
    assert not rise_after(0).blockers
    assert rise_after(60, {"archive_period": 0}).is_due
