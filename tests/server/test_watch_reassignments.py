"""A reassignment drops a group's keys without an event. A watch notices that even if they have returned."""

import asyncio
from types import SimpleNamespace

import pytest

from shardkv import Change, ChangesLost, Reset
from shardkv.state import commands
from shardkv.state.change_log_reader import ChangeLogReader
from shardkv.state.ownership import State
from tests.server.retained_changes import restart_without_buffers, synced_token
from tests.server.retained_transactions import begin, move, three_groups
from tests.sim.faults.lost_data import give_up


async def pass_on_through_a_lost_group(world):
    """Move `a` from group 1 through 2 to 3, and lose group 2 before group 1 has learned of the arrival."""
    shard = (await world.config()).lookup(b"a").id
    source = world.of(1)[0].server
    propose = source.replica.propose

    async def propose_all_but_releases(command, *arguments, **options):
        if command[0] == commands.RELEASE:
            await asyncio.Event().wait()
        return await propose(command, *arguments, **options)

    source.replica.propose = propose_all_but_releases
    for gid in (2, 3):
        await world.move(shard, gid)
        await asyncio.sleep(5)
    assert source.machine.ownership.find(shard).state is State.FROZEN
    world.wipe_group(2)
    await give_up(world, 2)
    await asyncio.sleep(5)
    del source.replica.propose


@pytest.mark.costly
@pytest.mark.parametrize("is_from_log", [False, True])
@three_groups
async def test_a_watch_does_not_skip_the_time_for_which_its_keys_were_elsewhere(world, *, is_from_log):
    clerk, _ = await begin(world)
    await clerk.put("a", "old")
    token = await synced_token(clerk, "a")
    await pass_on_through_a_lost_group(world)
    await clerk.put("a", "new")
    await move(world, b"a", 1)
    if is_from_log:
        await restart_without_buffers(world)
    async with clerk.watch("a", after=token) as events:
        assert isinstance(await events.next(30), Reset)
        change = await events.next(30)
        assert isinstance(change, Change) and change.value == b"new"
    async with clerk.watch("a", after=token, reset=False) as events:
        with pytest.raises(ChangesLost):
            await events.next(30)


@pytest.mark.parametrize(("through", "last"), [(9, 0), (10, 10), (39, 10), (40, 40)])
def test_only_an_earlier_migration_of_the_watched_keys_counts_as_their_arrival(through, last):
    arrivals = [
        SimpleNamespace(index=10, source=2, start=b"a", end=b"c"),
        SimpleNamespace(index=20, source=0, start=b"a", end=b"c"),  # This shard was created empty.
        SimpleNamespace(index=30, source=2, start=b"c", end=b""),
        SimpleNamespace(index=40, source=3, start=b"", end=b"c"),
    ]
    reader = ChangeLogReader(None, SimpleNamespace(arrivals=arrivals))
    assert reader.last_arrival([(b"b", b"c")], through) == last
