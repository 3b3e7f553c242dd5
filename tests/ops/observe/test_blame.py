"""`status` does not blame a healthy cluster, and names the real fault of a broken one."""

import asyncio

import pytest

from shardkv.shardctrler.shard_map import Config
from shardkv.wire.calls import USERS_NOT_LOADED, WRONG_LOGIN, Code, Rejection
from shardkv.wire.status import ReplicaStatus
from shardkv_ops.observe.collecting import overview as collecting
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.diagnosing.diagnosis import diagnose_controllers
from shardkv_ops.observe.symptoms.login_problems import LOGIN_ADVICE
from shardkv_ops.observe.symptoms.replica_problems import ProblemKind
from tests.sim.workloads.console import Console
from tests.sim.world import in_world

REJECTIONS = {"restarted": USERS_NOT_LOADED, "denies": WRONG_LOGIN}


def controllers(*states):
    overview = Overview(Config())
    for number, state in enumerate(states):
        address = f"c{number}:1"
        overview.controllers[address] = ReplicaStatus(role="leader", term=1) if state == "leads" else None
        if state in REJECTIONS:
            overview.rejections[address] = Rejection.parse(Code.DENIED, REJECTIONS[state])
    return overview


@pytest.mark.parametrize(
    "states", ["restarted down down", "restarted down", "restarted restarted down down down"]
)
def test_restarted_controllers_without_a_majority_lead_to_the_manual(states):
    problem = diagnose_controllers(controllers(*states.split()))
    assert problem.kind is ProblemKind.NO_MAJORITY
    assert "no majority" in problem and LOGIN_ADVICE not in problem
    assert "docs/operations/by-hand.md, with c0:1 as the survivor" in problem
    assert "shardkv recover" not in problem, "an ordinary start looks the same"


@pytest.mark.parametrize(
    ("states", "may_lack_majority"),
    [
        ("restarted", True),
        ("restarted restarted down", True),
        ("denies down down", False),
        ("restarted denies down down", False),
        ("restarted leads down down", False),
    ],
)
def test_recover_is_not_advised_while_logins_may_be_to_blame(states, may_lack_majority):
    problem = diagnose_controllers(controllers(*states.split()))
    assert problem.kind is ProblemKind.LOGIN and LOGIN_ADVICE in problem and "recover" not in problem
    assert ("needs a majority" in problem) == may_lack_majority


@pytest.mark.costly
@pytest.mark.parametrize("has_left", [False, True])
@in_world(groups=(1, 2), replicas=1, controllers=1, shards=2)
async def test_a_delayed_move_that_ends_between_two_statuses_is_not_lost(world, *, monkeypatch, has_left):
    (source,) = world.of(2)
    await world.settle()
    # The source runs, but does not learn of the move.
    world.network.isolate(source.address, world.controllers)
    await (world.leave(2) if has_left else world.move(2, 1))
    await asyncio.sleep(15)
    assert (await world.overview()).shards(1)[2].reason == "not_learned"
    fetch_status = collecting.fetch_status

    async def fetch_after_the_move(dialer, address, *arguments, **options):
        if address == source.address and world.network.blocked_links:
            await asyncio.sleep(0.1)  # The target replies meanwhile.
            world.network.blocked_links = set()
            while 2 in source.server.status().shards:
                await asyncio.sleep(0.1)
        return await fetch_status(dialer, address, *arguments, **options)

    monkeypatch.setattr(collecting, "fetch_status", fetch_after_the_move)
    status = (await Console(world).type("status")).stdout
    assert not world.network.blocked_links
    assert "LOST" not in status and "2 of 2 shards serve" in status, status
