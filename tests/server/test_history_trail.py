"""`history` in simulated clusters: it lists whole transactions, and needs only the holders of the keys."""

import asyncio
from collections import Counter
from types import SimpleNamespace
from unittest import mock

import pytest

from shardkv import ChangesLost, DeadlineExceeded
from shardkv.client.change_history import plan as history_plan
from shardkv.client.change_history import survey as history_survey
from shardkv.client.change_history.pager import _is_cut_short
from shardkv.client.errors import OutOfSpace
from shardkv.state import commands
from tests.client.txn.fencing import calls_of, without_read_fences
from tests.server.retained_changes import listed, passed_time, retain
from tests.server.retained_transactions import begin, commit_and_abandon, move, three_groups
from tests.sim.world import in_world


async def trim(world, gid):
    await world.of(gid)[0].server.replica.propose(commands.trim_changes(0))


async def values(clerk, prefix, since, **options):
    return b"".join(value for _, _, value in await listed(clerk, prefix, since, **options))


# ---- Transactions


@pytest.mark.costly
@three_groups
async def test_an_acknowledged_transaction_is_listed_although_its_clerk_has_died(world):
    clerk, since = await begin(world)
    await commit_and_abandon(world, "1")
    assert await values(clerk, "", since) == b"11"
    await commit_and_abandon(world, "2")
    assert await values(clerk, "a", since) == b"12"
    await commit_and_abandon(world, "3")
    with mock.patch.object(history_plan.SnapshotCoordinator, "take", side_effect=OutOfSpace("full")):
        assert await values(clerk, "z", since) == b"123"


@pytest.mark.costly
@three_groups
async def test_a_stuck_transaction_fails_only_the_history_of_its_own_keys(world):
    clerk, since = await begin(world)
    await commit_and_abandon(world, "1")
    await world.crash(world.of(2)[0])
    for allow_gaps in False, True:
        with pytest.raises(DeadlineExceeded, match="group 1 has an unresolved transaction"):
            await listed(clerk, "a", since, timeout=2, allow_gaps=allow_gaps)
    assert await listed(clerk, "b", since) == []
    with pytest.raises(ChangesLost):  # No wait can close a gap.
        await listed(clerk, "a", 0, timeout=2)


@three_groups
async def test_without_a_read_fence_or_a_snapshot_keys_are_listed_only_once_they_are_quiet(world):
    clerk, since = await begin(world)
    without_read_fences(world)
    read_page = history_survey.read_page

    async def write_first(*arguments):
        if asyncio.get_running_loop().time() < quiet_at:
            await clerk.put("a", "1")
        return await read_page(*arguments)

    quiet_at = asyncio.get_running_loop().time() + 3
    with (
        mock.patch.object(history_survey, "read_page", write_first),
        mock.patch.object(history_plan.SnapshotCoordinator, "take", side_effect=OutOfSpace("full")),
    ):
        with pytest.raises(OutOfSpace, match="full"):
            await values(clerk, "", since, timeout=2)
        assert await values(clerk, "", since, timeout=4)


@pytest.mark.costly
@three_groups
async def test_no_listing_ends_within_a_concurrent_transaction(world):
    clerk, since = await begin(world)
    writer, acknowledged, read_page = world.clerk(), [], history_survey.read_page

    async def commit_between_summaries(calls, gid, *arguments):
        if gid == 2:
            await asyncio.sleep(0.1)
            value = str(len(acknowledged))
            acknowledged.append(await writer.atomic().put("a", value).put("z", value).commit())
            await asyncio.sleep(0.1)
        return await read_page(calls, gid, *arguments)

    with mock.patch.object(history_survey, "read_page", commit_between_summaries):
        assert set(Counter(await values(clerk, "", since)).values()) == {2}
    assert not world.of(1)[0].server.status().read_snapshots.open


@pytest.mark.costly
@three_groups
async def test_a_move_just_after_the_cut_leaves_no_hole_in_a_keys_changes(world):
    clerk, since = await begin(world)
    cut = history_plan.HistoryPlanner._fenced_indexes

    async def cut_and_move(*arguments):
        indexes = await cut(*arguments)
        await clerk.put("a", "2")
        await move(world, b"a", 3)
        await clerk.put("a", "3")
        return indexes

    await commit_and_abandon(world, "1")
    with mock.patch.object(history_plan.HistoryPlanner, "_fenced_indexes", cut_and_move):
        assert await values(clerk, "a", since) == b"123"


@pytest.mark.costly
@three_groups
async def test_a_listing_of_quiet_keys_writes_nothing(world):
    clerk, since = await begin(world)
    await clerk.put("a", "1")
    with mock.patch.object(history_plan, "SnapshotCoordinator", None):
        assert await values(clerk, "", since) == b"1"


@pytest.mark.costly
@three_groups
async def test_distant_listings_of_changing_and_expiring_keys_need_no_snapshot(world):
    writer, since = await begin(world)
    distant = [world.clerk(timeout=10) for _ in range(3)]
    names = {world.host_of(clerk).name for clerk in distant}
    world.network.distance = lambda source, target: 0.15 if names & {source, target} else 0.0
    calls = [calls_of(world, clerk) for clerk in distant]

    async def list_twice(number, clerk):
        await asyncio.sleep(0.4 * number)
        for _ in range(2):
            assert await listed(clerk, "", since)

    listings = asyncio.gather(*map(list_twice, range(3), distant))
    while not listings.done():
        await asyncio.gather(writer.put("a", "1", ttl=0.05), writer.put("z", "1"), asyncio.sleep(0.1))
    await listings
    assert not any("kv.snapshot" in each for each in calls)


# ---- The groups that held the keys


@three_groups
async def test_a_group_that_never_held_the_keys_causes_no_gap_and_no_wait(world):
    clerk, since = await begin(world)
    await clerk.put("a", "1")
    await clerk.put("z", "1")
    await trim(world, 2)
    with pytest.raises(ChangesLost, match="group 2 covers"):
        await listed(clerk, "", since)
    await world.crash(world.of(3)[0])
    async with asyncio.timeout(0.4):
        assert await values(clerk, "a", since) == await values(clerk, "a", 0, allow_gaps=True) == b"1"
    await world.move(1, 3)  # The shard map now names a group that is down.
    await asyncio.sleep(1)
    async with asyncio.timeout(0.4):
        assert await values(clerk, "a", since) == b"1"


@pytest.mark.costly
@three_groups
async def test_a_former_holder_matters_only_for_the_time_before_the_move(world):
    clerk, since = await begin(world)
    await clerk.put("a", "1")
    await move(world, b"a", 3)
    later = await passed_time(world)
    await clerk.put("a", "2")
    await move(world, b"z", 1)
    await trim(world, 1)
    with pytest.raises(ChangesLost, match="group 1 covers"):
        await listed(clerk, "a", since)
    assert await values(clerk, "a", later) == b"2"
    await world.crash(world.of(1)[0])
    async with asyncio.timeout(1):
        assert await values(clerk, "a", later) == b"2"
    with pytest.raises(DeadlineExceeded, match="group 1"):
        await listed(clerk, "a", since, timeout=1)


@pytest.mark.costly
@three_groups
async def test_the_trail_follows_splits_merges_and_returns_and_ignores_a_trim_before_an_arrival(world):
    clerk, since = await begin(world)
    await clerk.put("z", "0")
    await trim(world, 2)
    await world.split(1, b"a5")
    for number, (key, gid) in enumerate([(b"a1", 2), (b"a1", 1), (b"a9", 3), (b"a9", 2), (b"a1", 2)]):
        await clerk.put(key, str(number))
        await move(world, key, gid)
    await world.merge(1)
    await world.settle()
    assert bytes(sorted(await values(clerk, "a", since))) == b"01234"
    await world.crash(world.of(3)[0])
    assert await values(clerk, "a1", since) == b"014"


@pytest.mark.costly
@three_groups
async def test_with_gaps_allowed_the_changes_beyond_a_trimmed_arrival_are_listed(world):
    clerk, since = await begin(world)
    for gid in 2, 1:
        await clerk.put("a", str(gid))
        await move(world, b"a", gid)
        await clerk.put("a", "x")
        await trim(world, 2)
    await world.crash(world.of(3)[0])
    assert await values(clerk, "a", since, allow_gaps=True) == b"2x"


@three_groups
async def test_a_target_whose_clock_is_behind_hides_no_changes_of_its_source(world):
    clerk, since = await begin(world)
    world.of(3)[0].skew_ms -= 60_000
    await clerk.put("a", "1")
    await move(world, b"a", 3)
    assert await values(clerk, "a", since) == b"1"


@three_groups
async def test_a_source_whose_clock_has_stepped_back_is_still_read(world):
    clerk, since = await begin(world)
    await clerk.put("a", "1")
    await move(world, b"a", 3)
    world.of(1)[0].skew_ms -= 60_000
    assert await values(clerk, "a", since) == b"1"


@three_groups
async def test_a_change_that_was_trimmed_while_the_clock_was_set_back_is_a_gap(world):
    clerk, since = await begin(world)
    await clerk.put("a", "1")
    world.of(1)[0].skew_ms -= 60_000
    await trim(world, 1)
    world.of(1)[0].skew_ms += 60_000
    await clerk.put("a", "2")
    with pytest.raises(ChangesLost, match="only from"):
        await listed(clerk, "a", since)


@three_groups
async def test_the_error_names_a_source_that_is_down_during_a_move(world):
    clerk, since = await begin(world)
    await world.crash(world.of(1)[0])
    await world.move(1, 3)
    with pytest.raises(DeadlineExceeded, match="group 1 does not answer"):
        await listed(clerk, "a", since, timeout=2)


@three_groups
async def test_keys_that_are_still_at_a_departed_group_are_a_gap(world):
    clerk, since = await begin(world)
    await world.crash(world.of(1)[0])
    await world.leave(1, force=True)
    with pytest.raises(ChangesLost, match="only from"):
        await listed(clerk, "a", since)
    assert await listed(clerk, "z", since) == []


# ---- A recovery during a listing


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, replicas=3, shards=1)
async def test_a_listing_ends_if_a_recovery_loses_its_last_entries(world):
    await retain(world, b"")
    clerk, since = world.clerk(), await passed_time(world)
    survivor = next(each for each in world.of(1) if not each.server.replica.is_leader)
    world.kill(survivor, power=False)
    for _ in range(30):
        await clerk.put("a", bytes(20_000))
    strict, lenient = (clerk.history("a", since=since, allow_gaps=each) for each in (False, True))
    await anext(strict)
    await anext(lenient)
    await world.recover(survivor)
    await clerk.get("a")
    async with asyncio.timeout(5):
        assert len([change async for change in lenient]) < 29
        with pytest.raises(ChangesLost, match="lost changes during the listing"):
            _ = [change async for change in strict]


@pytest.mark.parametrize(
    ("upto", "through", "is_cut_short"), [(4, 9, True), (5, 9, True), (6, 9, False), (5, 5, False)]
)
def test_a_log_is_cut_short_if_an_unfinished_page_makes_no_progress(upto, through, is_cut_short):
    request, page = (
        SimpleNamespace(after=5, through=through),
        SimpleNamespace(upto=upto, ends_inside_entry=False),
    )
    assert _is_cut_short(request, page) == is_cut_short
