"""`admin member add` with a learner that has received the whole log, but takes long to apply it."""

import asyncio

import pytest

from shardkv.wire.status import ReplicaStatus
from tests.sim.workloads.console import Console
from tests.sim.world import World, in_world

UNAPPLIED_ENTRIES = 2300


async def add_learner(world: World, entries_per_second: int):
    """Add a replica whose status reports a backlog that shrinks at this rate."""
    learner = world.add_member(1)
    await world.start(learner)
    now = asyncio.get_running_loop().time
    began, parse = now(), ReplicaStatus.parse

    def parse_with_backlog(fields):
        if fields.get("replica") == learner.replica:
            unapplied = UNAPPLIED_ENTRIES - int(entries_per_second * (now() - began))
            fields = fields | {"applied_index": fields["applied_index"] - unapplied}
        return parse(fields)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ReplicaStatus, "parse", parse_with_backlog)
        result = await Console(world).type(
            "admin", "member", "add", "1", f"{learner.replica}={learner.address}"
        )
    return result, now() - began


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_the_command_outlasts_its_timeout_while_the_learner_applies_entries(world: World) -> None:
    result, seconds = await add_learner(world, entries_per_second=10)
    assert result.exit_code == 0, result.output
    assert seconds >= 130


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_the_command_fails_if_the_learner_applies_nothing(world: World) -> None:
    result, seconds = await add_learner(world, entries_per_second=0)
    assert result.exit_code and "more entries before it may vote" in result.output
    assert seconds < 130
