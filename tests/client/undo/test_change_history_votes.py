"""A listing has a transaction across groups if its last vote is in the period, and dates it by that vote."""

import asyncio
from unittest import mock

import pytest

from shardkv.client.change_history import votes
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.state import change_log_reader
from tests.client.undo.undoing import begin_with_equal_clocks, now, outcomes, stored
from tests.server.retained_changes import listed, retain
from tests.server.retained_transactions import commit_and_abandon, three_groups


@pytest.mark.parametrize("page_bytes", [1, change_log_reader.PAGE_BYTES])
@pytest.mark.parametrize("max_votes", [0, votes.MAX_VOTES])
@three_groups
async def test_a_listing_from_any_time_has_whole_transactions_and_agrees_with_undo(
    world, *, page_bytes, max_votes
):
    clerk, _ = await begin_with_equal_clocks(world)
    for _ in range(20):  # The merge now reaches all of group 1's changes before those of group 2.
        await clerk.put("y", "")
    writer = world.clerk()
    world.network.slow[world.host_of(writer).name, world.of(2)[0].address] = 0.03
    before = await now(world)
    for value in "123":
        await writer.atomic().put("a", value).put("z", value).commit()
    times = {each.value: each.time.timestamp() async for each in clerk.history("z", since=before)}
    with (
        mock.patch.object(change_log_reader, "PAGE_BYTES", page_bytes),
        mock.patch.object(votes, "MAX_VOTES", max_votes),
    ):
        for since in [time + shift for time in times.values() for shift in (-0.02, 0, 0.001)]:
            changes = [each async for each in clerk.history("", since=since)]
            values = [value for value, time in times.items() if time > since - 0.0005]
            expected = [(key, value, times[value]) for key in (b"a", b"z") for value in values]
            assert sorted((each.key, each.value, each.time.timestamp()) for each in changes) == expected
            assert bool(outcomes(await clerk.undo("", since=since, dry_run=True))) == bool(changes)


@three_groups
async def test_a_transaction_that_is_only_applied_in_the_period_is_not_listed(world):
    clerk, _ = await begin_with_equal_clocks(world)
    await commit_and_abandon(world, "1")
    since = await now(world)
    assert await stored(clerk) == {"a": "1", "z": "1"}
    for prefix in ("", "a"):
        assert await listed(clerk, prefix, since) == await listed(clerk, prefix, since, allow_gaps=True) == []


@three_groups
async def test_a_listing_with_a_gap_keeps_a_transaction_whose_votes_are_lost(world):
    clerk, since = await begin_with_equal_clocks(world)
    await retain(world)
    await commit_and_abandon(world, "1")
    rule = ctl.Retention(prefixes=[b""], minutes=60, max_bytes=1 << 30)
    await world.controller.admin(ctl.AdminRequest(retain=rule), 60)  # `retain` would outwait the transaction.
    await asyncio.sleep(0.2)
    assert sorted(await listed(clerk, "", since, allow_gaps=True)) == [(b"a", None, b"1"), (b"z", None, b"1")]
