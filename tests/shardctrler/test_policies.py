"""Tests when the controllers accept a retention rule or a revocation, and that both outlast a lost map."""

import asyncio

import pytest

from shardkv.shardctrler import nodes_pb2, planner
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.access.accounts import Accounts
from shardkv.shardctrler.client import AdminRefused
from shardkv.shardctrler.codec import change_from_pb
from shardkv.shardctrler.features import NODES_LEVEL, POLICY_LEVEL
from shardkv.shardctrler.rejections import AdminRejection, RejectionCode
from shardkv.shardctrler.shard_map import Config, Retention, summarize_change
from shardkv.wire.util.steps import run_at_once
from tests.shardctrler.machines import AppliedRequests
from tests.shardctrler.sample_messages import request
from tests.sim.faults.lost_data import rebuild_map
from tests.sim.processes import CONTROLLER
from tests.sim.world import World, in_world

RULE = Retention((b"a/",), 1, 1_000_000)


def retain():
    return pb.AdminRequest(retain={"prefixes": RULE.prefixes, "minutes": 1, "max_bytes": RULE.max_bytes})


def revoke():
    return pb.AdminRequest(revoke=request(1).SerializeToString())


def at_level(level):
    controllers = AppliedRequests(shards=1)
    controllers.ask(pb.AdminRequest(level=level))
    return controllers


def test_a_rule_may_reach_each_limit():
    prefixes = tuple(bytes([n]) * 256 for n in range(64))
    assert planner.retain(Config(), prefixes, 1, 1_000_000).retention == Retention(prefixes, 1, 1_000_000)


@pytest.mark.parametrize(
    ("prefixes", "minutes", "max_bytes", "reason"),
    [
        ([bytes([n]) for n in range(65)], 1, 1_000_000, "at most 64 prefixes"),
        ([b"a", bytes(257)], 1, 1_000_000, "of 256 bytes each"),
        ([b"a"], 0, 1_000_000, "at least one minute"),
        ([b"a"], 1, 999_999, "and 1 MB"),
    ],
)
def test_a_rule_beyond_a_limit_is_rejected(prefixes, minutes, max_bytes, reason):
    with pytest.raises(AdminRejection, match=reason):
        planner.retain(Config(), prefixes, minutes, max_bytes)


def test_a_rule_outlasts_other_changes_and_a_join_repeats_it_without_a_mention_in_the_history():
    controllers = at_level(POLICY_LEVEL)
    machine, since = controllers.machine, controllers.machine.config.num
    controllers.ask(retain())
    controllers.ask(pb.AdminRequest(join={"groups": [{"gid": 1, "addresses": ["g:1"]}]}))
    controllers.ask(pb.AdminRequest(split={"shard": 1, "key": b"m"}))
    assert machine.config.retention == RULE
    controllers.ask(pb.AdminRequest(retain={}))
    changes = [change_from_pb(each) for each in machine.changes_since(since, 10)]
    assert [each.retention for each in changes] == [RULE, RULE, None, Retention()]
    first, join, _, last = map(summarize_change, changes)
    assert "a/" in first and "retained" not in join and last == "no changes are retained"


@pytest.mark.parametrize("policy", [retain, revoke])
def test_a_policy_needs_its_level_and_a_history_that_is_not_in_doubt(policy):
    assert "upgrade them first" in at_level(POLICY_LEVEL - 1).ask(policy()).message
    controllers = at_level(POLICY_LEVEL)
    assert not controllers.ask(policy()).refusal
    controllers.ask(pb.AdminRequest(recovered=True))
    assert controllers.ask(policy()).refusal == RejectionCode.IN_DOUBT


def test_no_revocation_is_reported_as_already_done_while_the_history_is_in_doubt():
    controllers = at_level(POLICY_LEVEL)
    controllers.ask(revoke()), controllers.ask(pb.AdminRequest(recovered=True))
    with pytest.raises(AdminRejection, match="rebuild-map"):
        controllers.machine.plan_revocation(revoke())


@pytest.mark.parametrize(
    ("level", "founding", "is_applied"),
    [(NODES_LEVEL, 0, True), (POLICY_LEVEL, 0, False), (POLICY_LEVEL, 1, True)],
)
def test_a_change_of_the_nodes_needs_a_founding_except_in_the_entries_of_level_6(level, founding, is_applied):
    controllers = at_level(level)
    controllers.machine.nodes.founding = founding
    reply = controllers.ask(pb.AdminRequest(nodes=nodes_pb2.NodeChange(nodes=[{"id": 1}]).SerializeToString()))
    assert bool(controllers.machine.nodes.nodes) == (not reply.refusal) == is_applied


@in_world(groups=(1,), controllers=1, replicas=1)
async def test_clearing_the_rule_changes_the_map_only_if_there_has_been_one(world: World) -> None:
    before = (await world.config()).num
    await world.controller.admin(pb.AdminRequest(retain={}), 60.0)
    assert (await world.config()).num == before
    await world.controller.admin(retain(), 60.0)
    assert (await world.config()).retention == RULE
    await world.controller.admin(pb.AdminRequest(retain={}), 60.0)
    assert (await world.config()).retention == Retention()


@in_world(groups=(1,), controllers=1, replicas=1)
async def test_an_invalid_rule_and_a_repeated_revocation_are_not_logged(world: World) -> None:
    """A rejected rule must not raise the level, which would rule out a rollback."""
    machine = (await world.leader(CONTROLLER)).controller.machine
    index = machine.applied.index
    with pytest.raises(AdminRefused, match="at least one minute"):
        await world.controller.admin(pb.AdminRequest(retain={"prefixes": [b"a/"]}), 60.0)
    assert machine.applied.index == index
    await world.controller.admin(revoke(), 60.0)
    index = machine.applied.index
    await world.controller.admin(revoke(), 60.0)
    assert machine.applied.index == index
    await world.controller.admin(retain(), 60.0)
    assert machine.applied.index == index + 1, "the level is raised only once"


@pytest.mark.costly
@pytest.mark.parametrize("policy", [retain, revoke])
@in_world(groups=(1,), controllers=1, replicas=1)
async def test_a_rebuilt_map_keeps_a_policy(world: World, *, policy):
    await world.controller.admin(policy(), 60.0)
    accounts = (await world.leader(CONTROLLER)).controller.machine.accounts
    # Simulated groups do not fetch the users.
    (await world.leader(1)).server.host.users_copy = accounts.encode
    await asyncio.sleep(2)
    await world.lose_group(CONTROLLER)
    server = (await world.leader(CONTROLLER)).controller
    while "plan" not in await world.controller.rebuild((), False, "", 10.0):
        await asyncio.sleep(1)  # The group must first call the new controller.
    await rebuild_map(world)
    assert server.machine.level >= POLICY_LEVEL
    assert (await world.config()).retention == (RULE if policy is retain else None)
    assert bool(Accounts.decode(run_at_once(server.machine.export()).accounts).revoked) == (policy is revoke)
