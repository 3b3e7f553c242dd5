"""`undo` reverts whole transactions, or writes nothing."""

import asyncio
from datetime import timedelta
from random import Random
from unittest import mock

import pytest

from shardkv import UndoConflict
from shardkv.client.change_history.pager import to_wall_ms
from shardkv.client.txn import atomic
from shardkv.client.undo import plan
from shardkv.wire.util.text import format_time
from tests.client.undo.undoing import begin_with_equal_clocks, now, one_group, outcomes, retaining, stored
from tests.server.feature_levels import request_level, supporting
from tests.server.retained_changes import passed_time, retain
from tests.server.retained_transactions import begin, commit_and_abandon, move, three_groups
from tests.sim.faults.clocks import set_apart
from tests.sim.world import in_world


async def transfer_twice(world, later_amount):
    """Move money from a to b in the returned period, and from b to c after it."""
    clerk = await retaining(world, a="100", b="100", c="100")
    since = await now(world)
    await clerk.atomic().add("a", -50).add("b", 50).commit()
    until = await now(world)
    await clerk.atomic().add("b", -later_amount).add("c", later_amount).commit()
    return clerk, {"since": since, "until": until}


@mock.patch.multiple(plan, PAGE_KEYS=1, MAX_PAGE_KEYS=1)
@one_group
async def test_nothing_is_written_if_a_key_on_any_page_was_written_later(world):
    clerk, period = await transfer_twice(world, 1)
    for options in ({}, {"strict": True}, {"strict": True, "partial": True}, {"dry_run": True}):
        with pytest.raises(
            UndoConflict, match=r"1 key \('b'\) changed after the period.*later --until.*--partial"
        ):
            await clerk.namespace(b"").undo(**period, on_start=pytest.fail, **options)
    assert await stored(clerk) == {"a": "50", "b": "149", "c": "101"}
    async with clerk.lock("lock"):
        result = await clerk.undo("", since=period["since"])
    assert await stored(clerk) == dict.fromkeys("abc", "100") and not result.warnings
    assert (await clerk.undo("", since=period["since"], until=result.until)).counts["unchanged"] == 3


@pytest.mark.parametrize("option", [{"partial": True}, {"strict": False}])
@one_group
async def test_a_partial_undo_says_that_it_divides_a_transaction(world, *, option):
    clerk, period = await transfer_twice(world, 1)
    for dry_run in (True, False):
        (warning,) = (await clerk.namespace(b"").undo(**period, dry_run=dry_run, **option)).warnings
        assert "only in part, because 1 key ('b')" in warning
    assert await stored(clerk) == {"a": "100", "b": "149", "c": "101"}


@pytest.mark.parametrize("level", [13, 14])
@in_world(groups=(), controllers=1, replicas=1, shards=1)
async def test_a_later_write_of_the_earlier_value_is_in_the_way(world, *, level):
    with supporting(level):
        await world.join(1)
        clerk, period = await transfer_twice(world, 50)
    await request_level(await world.leader(1), 14)
    with pytest.raises(UndoConflict, match=r"1 key \('b'\) returned to the earlier state"):
        await clerk.undo("", **period)


@in_world(groups=(), controllers=1, replicas=1, shards=1)
async def test_a_group_that_is_still_at_level_13_does_not_claim_to_know_its_transactions(world):
    with supporting(13):
        await world.join(1)
        clerk, period = await transfer_twice(world, 50)
        with pytest.raises(UndoConflict, match=r"1 key \('b'\) returned to the earlier state"):
            await clerk.undo("", **period)
        assert "before feature level 14" in (await clerk.undo("", since=period["since"])).warnings[0]


@one_group
async def test_a_transaction_that_also_wrote_outside_the_prefix_is_in_the_way(world):
    await retain(world, b"orders/")
    clerk = world.clerk()
    await clerk.put("price", "1")
    since = await now(world)
    await clerk.atomic().expect("price", "1").put("orders/1", "a").put("orders/2", "b").commit()
    assert outcomes(await clerk.undo("orders/", since=since)) == {"deleted": "orders/1 orders/2"}
    await clerk.atomic().put("stock", "0").put("orders/3", "c").commit()
    await clerk.atomic().put("cash", "0").put("orders/4", "d").commit()
    with pytest.raises(UndoConflict, match=r"2 keys \('orders/3' with 'stock', 'orders/4' with 'cash'\)"):
        await clerk.undo("orders/", since=since)
    assert await clerk.count(prefix="orders/") == 2
    assert (await clerk.undo("orders/", since=since, partial=True)).counts["deleted"] == 2
    assert (await clerk.undo("orders/", since=since)).counts["unchanged"] == 4


@three_groups
async def test_a_transaction_counts_at_its_commit_however_late_the_groups_apply_it(world):
    clerk, before = await begin_with_equal_clocks(world)
    await commit_and_abandon(world, "1")
    after = await now(world)
    assert await stored(clerk) == {"a": "1", "z": "1"}
    assert not outcomes(await clerk.undo("", since=after))
    with pytest.raises(UndoConflict, match="'z' with 'a'"):
        await clerk.undo("z", since=before, until=after)
    assert outcomes(await clerk.undo("", since=before, until=after)) == {"deleted": "a z"}


@three_groups
async def test_the_time_that_history_shows_for_a_transaction_is_the_one_that_undo_uses(world):
    clerk, before = await begin_with_equal_clocks(world)
    await commit_and_abandon(world, "1")
    await asyncio.sleep(1)
    assert await stored(clerk) == {"a": "1", "z": "1"}
    await clerk.expire("a", 1000)
    first, second = [change.time async for change in clerk.history("", since=before)]
    assert first == second
    for period, expected in [
        ({"since": before, "until": first - timedelta(milliseconds=1)}, {}),
        ({"since": first}, {"deleted": "a z"}),
        ({"since": before, "until": first}, {"deleted": "z", "written_later": "a"}),
    ]:
        assert outcomes(await clerk.undo("", **period, dry_run=True, partial=True)) == expected


@three_groups
async def test_a_period_that_ends_between_the_votes_of_a_transaction_names_its_time(world):
    clerk, before = await begin_with_equal_clocks(world)
    await clerk.atomic().put("a", "0").put("z", "0").commit()
    slow = {process.address for process in world.of((await world.config()).lookup(b"z").gid)}
    world.network.distance = lambda source, target: 0.02 if slow & {source, target} else 0
    await clerk.atomic().put("a", "1").put("z", "1").commit()
    *_, early = [change.time async for change in clerk.history("a", since=before)]
    *_, late = [change.time async for change in clerk.history("", since=before)]
    (warning,) = (await clerk.undo("", since=early, until=early)).warnings
    assert format_time(to_wall_ms(late)) in warning and await stored(clerk) == {"a": "1", "z": "1"}
    assert not (await clerk.undo("", since=early, until=late)).warnings
    assert await stored(clerk) == {"a": "0", "z": "0"}


@mock.patch.object(plan, "PAGE_KEYS", 1)
@one_group
async def test_an_interrupted_undo_leaves_whole_transactions_and_can_be_repeated(world):
    clerk, ends = await retaining(world, **dict.fromkeys("abcd", "5")), []
    since = await now(world)
    await clerk.atomic().add("a", -1).add("c", 1).commit()
    await clerk.atomic().add("b", -2).add("d", 2).commit()
    with pytest.raises(InterruptedError):
        await clerk.undo("", since=since, on_start=ends.append, on_key=mock.Mock(side_effect=InterruptedError))
    assert await stored(clerk) == {"a": "5", "b": "3", "c": "5", "d": "7"}
    assert outcomes(await clerk.undo("", since=since, until=ends[0])) == {"unchanged": "a c", "restored": "b d"}


@pytest.mark.parametrize(("key", "expected"), [("b", "a4 b9 c2"), ("c", "a5 b5 c9")])
@one_group
async def test_a_write_after_the_last_comparison_stops_the_undo(world, *, key, expected):
    clerk = await retaining(world, a="5", b="5", c="1")
    since, read_entries, reads = await now(world), clerk._read_entries, []
    await clerk.atomic().add("a", -1).add("b", 1).commit()
    await clerk.put("c", "2")

    async def read_and_be_overtaken(*arguments):
        reads.append(await read_entries(*arguments))
        if len(reads) == 2:
            await clerk.put(key, "9")
        return reads[-1]

    with (
        mock.patch.object(clerk, "_read_entries", read_and_be_overtaken),
        pytest.raises(UndoConflict, match=f"has stopped after {0 if key == 'b' else 2} keys.*'{key}'"),
    ):
        await clerk.undo("", since=since)
    assert " ".join(map("".join, (await stored(clerk)).items())) == expected


@one_group
async def test_keys_that_exceed_one_transaction_are_still_reverted(world):
    clerk = await retaining(world, a="5", b="5")
    since = await now(world)
    await clerk.atomic().add("a", -1).add("b", 1).commit()
    with mock.patch.object(atomic, "MAX_KEYS", 3):
        assert outcomes(await clerk.undo("", since=since)) == {"restored": "a b"}
    assert await stored(clerk) == {"a": "5", "b": "5"}


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.more_cases) for seed in range(1, 12))]
)
@three_groups
async def test_an_undo_of_any_period_keeps_the_sum_of_concurrent_transfers(world, *, seed):
    rng, accounts = Random(seed), "abcxyz"
    clerk, _ = await begin(world)
    set_apart(world, rng.randint(1, 3), 1500)
    for key in accounts:
        await clerk.put(key, "100")
    first = await passed_time(world)

    async def transfer(writer):
        for number in range(12):
            if number == 6:  # Until the other clocks have caught up, most entries share one time.
                await asyncio.sleep(3)
            payer, payee = rng.sample(accounts, 2)
            amount = rng.randrange(1, 3)
            await writer.atomic().add(payer, -amount).add(payee, amount).commit()

    await asyncio.gather(*[transfer(world.clerk()) for _ in range(3)], move(world, b"a", 3))
    await passed_time(world)
    # Some of these times lie between the changes of one transaction.
    times = sorted({each.time.timestamp() async for each in clerk.history("", since=first)})
    for since in sorted(rng.sample(times, 5), reverse=True):
        before = await stored(clerk)
        try:
            until = rng.choice([each for each in times if each >= since])
            await clerk.undo(rng.choice(["", "", "a"]), since=since, until=until)
        except UndoConflict:
            assert await stored(clerk) == before
        assert sum(map(int, (await stored(clerk)).values())) == 600
        await clerk.undo("", since=since)
        assert sum(map(int, (await stored(clerk)).values())) == 600
    await clerk.undo("", since=first)
    assert await stored(clerk) == dict.fromkeys(accounts, "100")


@one_group
async def test_a_write_of_the_earlier_value_during_the_undo_is_in_the_way(world):
    clerk = await retaining(world, a="100", b="100", c="100")
    since, read_entries = await now(world), clerk._read_entries
    await clerk.atomic().add("a", -50).add("b", 50).commit()

    async def be_overtaken_and_read(*arguments):
        if await clerk.get("c") == b"100":
            await clerk.atomic().add("b", -50).add("c", 50).commit()
        return await read_entries(*arguments)

    with (
        mock.patch.object(clerk, "_read_entries", be_overtaken_and_read),
        pytest.raises(UndoConflict, match=r"1 key \('b'\) returned to the earlier state"),
    ):
        await clerk.undo("", since=since)
    assert await stored(clerk) == {"a": "50", "b": "100", "c": "150"}
