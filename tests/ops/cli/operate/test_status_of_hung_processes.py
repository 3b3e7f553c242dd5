"""`status` claims only what it knows about hung disks, and about processes that run but do not reply."""

import asyncio

import pytest

from shardkv.shardctrler.client import ControllerUnavailable
from shardkv.shardctrler.shard_map import Config, Group, Shard
from shardkv.wire.calls import Code, Rejection
from shardkv.wire.status import HostedReplica, NodeReport
from shardkv_ops.observe.diagnosing.diagnosis import problems
from shardkv_ops.observe.symptoms.replica_problems import MAX_LAG_ENTRIES
from tests.ops.observe.statuses import overview_of
from tests.ops.planning.node_scenes import one_group
from tests.sim.nodes.node_world import with_nodes

VOTERS = {"1": "a:4", "2": "b:4", "3": "c:4"}
CONFIG = Config.of(1, [Shard(1, b"", b"", 1, 1, 1)], [Group(1, tuple(VOTERS.values()))])
LEADER, FOLLOWER = {"role": "leader"}, {"role": "follower", "leader": "a:4"}
HUNG = {"disk": "the disk has not replied for 9.0 s"}


def group(*replies, has_nodes=True):
    replicas = {
        address: reply and reply | {"replica": int(number), "members": {"voters": VOTERS}}
        for (number, address), reply in zip(VOTERS.items(), replies, strict=True)
    }
    overview = overview_of(CONFIG, {"a:3": LEADER}, {1: replicas})
    for host in "abc" if has_nodes else "":
        hosted = HostedReplica(gid=1, address=f"{host}:4", directory="/data/group")
        overview.reports[f"{host}:1"] = NodeReport(address=f"{host}:1", is_member=True, replicas=[hosted])
    return overview


def shown(overview):
    return "\n".join(problems(overview))


@pytest.mark.parametrize("has_nodes", [False, True])
@pytest.mark.parametrize(
    ("replies", "phrase"),
    [
        ((LEADER | {"silent_followers": [2]}, HUNG, FOLLOWER), "another replica leads"),
        ((LEADER | HUNG, FOLLOWER, FOLLOWER), "this replica is the leader, so its group's writes wait"),
        ((LEADER, HUNG, HUNG), "too few other replicas work"),
        ((LEADER, HUNG, None), "too few other replicas work"),
        ((HUNG, HUNG, HUNG), "and its group has no leader"),
        ((FOLLOWER, HUNG, None), "needs a majority, but the disk of b:4 hangs, and c:4 does not answer"),
    ],
)
def test_a_hung_disk_is_reported_with_its_real_effect(replies, phrase, has_nodes):
    text = shown(group(*replies, has_nodes=has_nodes))
    assert phrase in text
    assert ("another replica leads" in text) == (phrase == "another replica leads")
    assert "network" not in text and "wait some seconds" not in text and "recover" not in text


def test_one_hung_disk_of_three_does_not_prevent_an_election():
    assert "wait some seconds" in shown(group(HUNG, FOLLOWER, FOLLOWER))


def test_frozen_replicas_are_neither_restarted_nor_about_to_elect():
    text = shown(group(FOLLOWER, None, None))
    assert text.count("restarts only replicas that exit") == 2 and "wait some seconds" not in text


@pytest.mark.parametrize(
    ("first", "second", "lag", "is_promised"),
    [
        (LEADER, FOLLOWER, MAX_LAG_ENTRIES + 1, True),
        (LEADER, FOLLOWER, MAX_LAG_ENTRIES, False),
        (LEADER, HUNG, MAX_LAG_ENTRIES + 1, False),
        (LEADER, {"space": "FULL"}, MAX_LAG_ENTRIES + 1, False),
        (FOLLOWER, FOLLOWER, MAX_LAG_ENTRIES + 1, False),
    ],
)
def test_only_a_replica_that_can_catch_up_is_said_to(first, second, lag, is_promised):
    current = {"commit_index": lag, "applied_index": lag}
    assert ("catches up by itself" in shown(group(first | current, second, FOLLOWER | current))) == is_promised


@pytest.mark.parametrize("is_rejecting", [False, True])
def test_during_an_outage_a_replica_shows_that_its_node_runs(is_rejecting):
    overview = group(FOLLOWER, None if is_rejecting else FOLLOWER, None)
    overview.failure = ControllerUnavailable("no leader")
    overview.reports |= {"b:1": None, "c:1": None}
    if is_rejecting:
        overview.rejections["b:4"] = Rejection.parse(Code.DENIED, "wrong login")
    text = shown(overview)
    assert "node b:1 does not answer, although it still runs" in text and "node a:1" not in text
    assert "node c:1 does not answer: start the machine" in text


@pytest.mark.parametrize(("peer", "advice"), [(LEADER, "Group 2 runs"), (None, "Start group 2")])
def test_the_peer_of_a_stuck_move_is_to_be_started_only_if_it_is_down(peer, advice):
    stuck = {"shards": {"1": {"state": "LENDING", "peer": 2, "stuck_seconds": 30.0, "why": "no progress"}}}
    overview = overview_of(CONFIG, {"a:3": LEADER}, {1: {"a:4": LEADER | stuck}, 2: {"b:4": peer}})
    assert f"no progress. {advice}" in shown(overview)


@pytest.mark.costly
@with_nodes()
async def test_a_node_that_the_others_exclude_is_to_be_started_only_once_it_has_stopped(world):
    world.isolate_node(node := world.nodes[2])
    await asyncio.sleep(20)
    overview = await world.overview()
    text = shown(overview)
    assert "although it still runs" in text and "start it" not in text and "revoked" not in text
    overview.leader(0).revoked_certificates = 1
    assert shown(overview).count("If its certificate is revoked") == 3, "the node and its two replicas"
    world.crash_node(node)
    text = shown(await world.overview())
    assert "start it if it has stopped" in text and "still runs" not in text


@pytest.mark.parametrize("has_target", [False, True])
def test_a_replacement_is_announced_only_if_a_node_can_take_it(has_target):
    scene = one_group()
    scene.member(13).is_reached = False
    scene.seen.down_seconds[1, 13] = 46.0
    for node in () if has_target else list(scene.seen.heartbeats):
        scene.fill_disk(node)
    prospect = "is replaced in 1754 s" if has_target else "cannot be replaced: "
    assert scene.plan().waits[0].startswith(f"replica 13 of group 1 is down, and {prospect}")
