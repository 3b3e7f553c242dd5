"""`clerk.undo` in a simulated cluster."""

import asyncio
import re
from datetime import datetime, timedelta
from math import inf
from unittest import mock

import pytest

from shardkv import JSON, ChangesLost, ShardKVError, UndoConflict
from shardkv.client.undo import checks, plan, results
from shardkv.state import change_log_reader, change_rows
from tests.client.undo.undoing import now, one_group, outcomes, retaining, stored
from tests.server.feature_levels import request_level, supporting
from tests.server.retained_changes import retain
from tests.server.retained_transactions import begin, commit_and_abandon, three_groups
from tests.sim.world import in_world


@one_group
async def test_only_the_writes_of_the_period_are_reverted(world):
    clerk = await retaining(world, a="1", b="", d="1", e="1", f="1", g="1")
    since = await now(world)
    for key in "aacdeg":
        await clerk.append(key, "bad")
    await clerk.delete("b")
    await clerk.put("e", "1")
    until = await now(world)
    await clerk.put("d", "1bad")
    await clerk.put("f", "2")
    await clerk.delete("g")
    before = await stored(clerk)
    preview = await clerk.undo("", since=since, until=until, dry_run=True, partial=True)
    assert outcomes(preview) == {"restored": "a b", "deleted": "c", "written_later": "d g", "unchanged": "e"}
    assert await stored(clerk) == before and preview.until.timestamp() == until
    assert await clerk.undo("", since=since, until=until, partial=True) == preview
    assert await stored(clerk) == {"a": "1", "b": "", "d": "1bad", "e": "1", "f": "2"}


@one_group
async def test_keys_get_what_is_left_of_their_ttls(world):
    clerk = await retaining(world, doomed="1", permanent="1")
    for key, ttl in {"deleted": 100, "same": 100, "longer": 100, "expired": 1, "overdue": 5}.items():
        await clerk.put(key, "1", ttl=ttl)
    since = await now(world)
    await clerk.delete("deleted")
    for key, ttl in {"same": None, "longer": 999, "overdue": 999, "doomed": 1, "permanent": 999}.items():
        await clerk.put(key, "1", ttl=ttl)
    until = await now(world)
    await asyncio.sleep(10)
    restored = "deleted doomed longer permanent same"
    assert outcomes(await clerk.undo("", since=since, until=until)) == {
        "restored": restored,
        "deleted": "overdue",
    }
    ttls = [await clerk.ttl(key) for key in restored.split()]
    assert ttls == pytest.approx([90, inf, 90, inf, 90], abs=1.5)
    assert outcomes(await clerk.undo("", since=since)) == {"unchanged": restored, "expired": "expired overdue"}


@one_group
async def test_locks_semaphores_and_registrations_are_skipped(world):
    clerk = await retaining(world)
    async with clerk.lock("a"), clerk.semaphore("b", 1), clerk.register("c", "host"):
        since = await now(world)
    await clerk.put("c", "1")
    async with clerk.lock("d"), clerk.semaphore("e", 1), clerk.register("f", "host"):
        before = await stored(clerk)
        assert outcomes(await clerk.undo("", since=since)) == {"lock": "a b/0 c d e/0 f"}
        assert await stored(clerk) == before


@one_group
async def test_a_value_that_its_own_log_entry_replaces_is_not_taken_for_a_lock(world):
    clerk = await retaining(world, a="good")
    async with clerk.lock("lock"):  # From now on, versions exceed a Unix time in milliseconds.
        pass
    since = await now(world)
    await asyncio.gather(*[clerk.put("a", f"170000000000{number} bad") for number in range(3)])
    assert outcomes(await clerk.undo("", since=since)) == {"restored": "a"}
    assert await stored(clerk) == {"a": "good"}


@in_world(groups=(), controllers=1, replicas=1, shards=1)
async def test_rows_of_level_6_need_an_option_even_after_a_move_to_level_7(world):
    with supporting(6):
        await world.join(1)
        clerk = await retaining(world, a="1", later="1", same="1")
    async with clerk.lock("lock"):
        since = await now(world)
    for key, value in {"a": "bad", "later": "bad", "new": "bad", "same": "1"}.items():
        await clerk.put(key, value)
    await request_level(await world.leader(1))
    await world.join(2)
    await world.move(1, 2)
    await world.settle()
    await clerk.put("a", "worse")
    until = (await clerk.undo("", since=since, partial=True, dry_run=True)).until
    await asyncio.sleep(10)
    await clerk.put("later", "2")
    with pytest.raises(ChangesLost, match=r"1 key \('a'\) changed below feature level 7.*assume_no_ttl"):
        await clerk.undo("", since=since, until=until)
    assert outcomes(await clerk.undo("", since=since, until=until, partial=True)) == {
        "unknown_ttl": "a",
        "written_later": "later",
        "lock": "lock",
        "deleted": "new",
        "unchanged": "same",
    }
    await clerk.undo("", since=since, until=until, assume_no_ttl=True, strict=False)
    assert await stored(clerk) == {"a": "1", "later": "2", "same": "1"}


@mock.patch.object(checks, "NAMED_KEYS", 3)
@mock.patch.object(change_rows, "MAX_PREVIOUS_BYTES", 1)
@one_group
async def test_an_unknown_value_is_reported_before_any_write(world):
    clerk = await retaining(world, **dict.fromkeys("abcde", "1"))
    since = await now(world)
    await clerk.delete_range("a", "z")
    with pytest.raises(ChangesLost, match=r"unknown for 4 keys \('b', 'c', 'd', …\).*--partial"):
        await clerk.undo("", since=since, assume_no_ttl=True)
    with pytest.raises(ChangesLost, match=r"3 keys \('b', 'c', 'd'\)"):
        await clerk.undo(end="e", since=since)
    assert outcomes(await clerk.undo("", since=since, partial=True)) == {
        "restored": "a",
        "unknown_value": "b c d e",
    }


@one_group
async def test_a_recovery_is_a_gap_after_which_partial_still_reverts(world):
    clerk = await retaining(world, a="1")
    since = await now(world)
    await clerk.put("a", "bad")
    await world.recover(await world.leader(1), int(await now(world) * 1000))
    with pytest.raises(ChangesLost, match=r"nothing was written.*incomplete"):
        await clerk.undo("", since=since)
    result = await clerk.undo("", since=since, partial=True)
    assert outcomes(result) == {"restored": "a"} and "incomplete" in result.gap


@mock.patch.object(plan, "PAGE_KEYS", 2)
@one_group
async def test_a_repetition_finishes_an_interrupted_run_and_spares_later_writes(world):
    clerk, ends = await retaining(world, **dict.fromkeys("abcd", "1")), []
    since = await now(world)
    await clerk.delete_range("a", "z")
    with pytest.raises(InterruptedError):
        await clerk.undo("", since=since, on_start=ends.append, on_key=mock.Mock(side_effect=InterruptedError))
    await now(world)
    for key in "ac":
        await clerk.put(key, "2")
    result = await clerk.undo("", since=since, until=ends[0], partial=True)
    assert outcomes(result) == {"written_later": "a c", "unchanged": "b", "restored": "d"}


@one_group
async def test_a_write_after_the_comparison_is_kept_and_a_failed_write_raises(world):
    clerk = await retaining(world, a="1", b="1")
    since, read_entries = await now(world), clerk._read_entries
    await clerk.atomic().put("a", "bad").delete("b").put("c", "bad").commit()

    async def read_and_be_overtaken(*arguments):
        entries = await read_entries(*arguments)
        await clerk.atomic().put("a", "2").put("b", "2").put("c", "2").commit()
        return entries

    async def read_and_lose_the_group(*arguments):
        entries = await read_entries(*arguments)
        world.kill(world.of(1)[0])
        return entries

    with mock.patch.object(clerk, "_read_entries", read_and_be_overtaken):
        assert outcomes(await clerk.undo("", since=since, partial=True)) == {"written_later": "a b c"}
    assert await stored(clerk) == dict.fromkeys("abc", "2")
    with mock.patch.object(clerk, "_read_entries", read_and_lose_the_group), pytest.raises(ShardKVError):
        await clerk.undo("", since=since, partial=True, timeout=2)


@mock.patch.object(change_log_reader, "PAGE_BYTES", 1)
@mock.patch.object(results, "MAX_LISTED_KEYS", 1)
@one_group
async def test_a_namespace_reports_its_own_keys_and_repairs_undecodable_values(world):
    clerk, seen = await retaining(world, na="[1,  2]", nb="null"), {}
    since = await now(world)
    for key in ("n", "na", "nb", "o"):
        await clerk.put(key, "{")
    result = await clerk.namespace("n", codec=JSON).undo(since=since, on_key=seen.__setitem__)
    assert seen == {"a": "restored", "b": "restored"}
    assert (result.counts["restored"], result.keys["restored"]) == (2, ["a"])
    assert await stored(clerk) == {"n": "{", "na": "[1,  2]", "nb": "null", "o": "{"}


@one_group
async def test_the_period_includes_both_ends_and_must_not_be_reversed_or_in_the_future(world):
    clerk = await retaining(world)
    since = await now(world)
    await clerk.put("a", "1")
    for period, message in (
        ({"since": 60, "partial": True}, "looks like a duration"),
        ({"since": -60, "partial": True}, "looks like a duration"),
        ({"since": since + 5}, "begins at .* in the future"),
        ({"since": since, "until": since + 70}, "ends at .* in the future"),
        ({"since": since, "until": since - 1}, "before it begins"),
        ({"since": since, "until": inf}, "`until` must be"),
    ):
        with pytest.raises(ValueError, match=message):
            await clerk.undo("", **period)
    with pytest.raises(ValueError, match="name the keys to undo"):
        await clerk.undo(since=since)
    assert (await clerk.undo(start="b", since=since, until=since + 50)).until.timestamp() < await now(world)
    (change,) = [each async for each in clerk.history("", since=since)]
    assert outcomes(await clerk.undo("", since=change.time, until=change.time)) == {"deleted": "a"}


@pytest.mark.parametrize("has_until", [False, True])
@one_group
async def test_a_write_that_is_dated_ahead_of_the_clock_is_reported_and_can_be_reverted_later(
    world, *, has_until
):
    clerk = await retaining(world, a="good")
    since = await now(world)
    await asyncio.sleep(5)
    for process in world.processes.values():
        process.skew_ms += 30_000
    await clerk.put("a", "bad")
    until = await now(world)
    for process in world.processes.values():
        process.skew_ms -= 30_000
    await asyncio.sleep(2)

    period = {"since": since, "until": until if has_until else None}
    with pytest.raises(UndoConflict, match=r"nothing was written.*stepped back"):
        await clerk.undo("", **period)
    early = await clerk.undo("", **period, partial=True)
    assert not outcomes(early)
    (warning,) = early.warnings
    advised = datetime.fromisoformat(re.search(r"stepped back.* repeat the undo after (\S+),", warning)[1])
    spared = await clerk.undo("", since=since, until=await now(world))
    assert not outcomes(spared) and not spared.warnings

    await asyncio.sleep(31)
    late = await clerk.undo("", since=since, until=advised)
    assert outcomes(late) == {"restored": "a"} and not late.warnings
    assert await stored(clerk) == {"a": "good"}


@three_groups
async def test_an_acknowledged_transaction_is_reverted_although_it_is_resolved_during_the_call(world):
    clerk, since = await begin(world)
    await commit_and_abandon(world, "bad")
    assert outcomes(await clerk.undo("", since=since)) == {"deleted": "a z"}


@one_group
async def test_a_timedelta_means_that_long_ago(world):
    clerk = await retaining(world, a="good", b="good")
    await asyncio.sleep(100)
    await clerk.put("a", "bad")
    await asyncio.sleep(50)
    await clerk.put("b", "new")
    await asyncio.sleep(0.1)
    for reader in (clerk, clerk.namespace(b"")):
        for seconds, values in ((0, []), (45, [b"new"]), (55, [b"bad", b"new"])):
            assert [each.value async for each in reader.history("", since=timedelta(seconds=seconds))] == values
        assert len([each async for each in reader.history("", since=timedelta.max, allow_gaps=True)]) == 4
        with pytest.raises(ValueError, match="must not be negative"):
            reader.history("", since=timedelta(seconds=-1))
        with pytest.raises(ValueError, match="`until` means that long ago"):
            await reader.undo("", since=timedelta(minutes=1), until=timedelta(seconds=-1))
    await clerk.undo("", since=timedelta(minutes=1), until=timedelta(seconds=10))
    assert await stored(clerk) == {"a": "good", "b": "new"}


@one_group
async def test_partial_is_advised_only_if_some_of_the_keys_are_retained(world):
    clerk = world.clerk()

    async def error(prefix):
        with pytest.raises(ChangesLost) as raised:
            await clerk.undo(prefix, since=0)
        return str(raised.value)

    assert "no changes are retained" in await error("shop/")
    await retain(world, b"shop/")
    assert (await clerk.undo("shpo/", since=0, partial=True)).gap.startswith("none of these keys")
    mistyped, wider, early = [await error(prefix) for prefix in ("shpo/", "sh", "shop/a")]
    assert "'shop/' are retained" in mistyped and "partial" not in mistyped
    assert "'shop/' are retained" in wider and "--partial" in wider
    assert "Check the prefix" not in early and "--partial" in early


@one_group
async def test_an_undo_does_not_bring_back_a_job_that_was_finished_later(world):
    clerk = await retaining(world)
    queue = clerk.queue("mail")
    await queue.put("bill")
    since = await now(world)
    await queue.retry(*await queue.take(1, wait=20))
    until = await now(world)
    await queue.finish(*await queue.take(1, wait=20))
    with pytest.raises(UndoConflict):
        await clerk.undo("", since=since, until=until)
