"""`undo` tells an expiry from a write while it runs, and recognizes its own writes after an outage."""

import asyncio
from math import inf
from unittest import mock

import pytest

from shardkv import UndoConflict
from shardkv.client.change_history.survey import CLOCK_CHECK_SECONDS
from shardkv.client.undo import plan
from shardkv.state import change_rows
from tests.client.undo.undoing import begin_with_equal_clocks, now, one_group, outcomes, retaining, stored
from tests.server.retained_changes import retain
from tests.server.retained_transactions import move, three_groups

# An undo compares the keys twice, and then writes. These name the comparison before which something happens,
# or after which it does.
MOMENTS = [(1, "before"), (2, "before"), (2, "after")]


def interrupted(clerk, moment, action):
    read_entries, reads = clerk._read_entries, []

    async def read(*arguments):
        reads.append(arguments)
        if moment == (len(reads), "before"):
            await action()
        entries = await read_entries(*arguments)
        if moment == (len(reads), "after"):
            await action()
        return entries

    return mock.patch.object(clerk, "_read_entries", read)


@pytest.mark.parametrize("moment", MOMENTS)
@pytest.mark.parametrize("is_linked", [False, True])
@one_group
async def test_keys_that_expire_during_the_undo_are_reverted(world, *, moment, is_linked):
    clerk = await retaining(world, a="good", b="good", c="good")
    since = await now(world)
    first = clerk.atomic()
    atomics = [first if is_linked else clerk.atomic() for _ in range(4)]
    atomics[0].put("a", "bad", ttl=2)
    atomics[1].expire("b", 2)
    atomics[2].put("c", "bad")
    atomics[3].put("new", "bad", ttl=2)
    for atomic in [first] if is_linked else atomics:
        await atomic.commit()
    with interrupted(clerk, moment, lambda: asyncio.sleep(4)):
        result = await clerk.undo("", since=since)
    assert outcomes(result) == {"restored": "a b c", "unchanged": "new"} and not result.warnings
    assert await stored(clerk) == dict.fromkeys("abc", "good")
    assert [await clerk.ttl(key) for key in "abc"] == [inf] * 3


LATER_WRITES = {
    "delete": lambda clerk: clerk.delete("a"),
    "put": lambda clerk: clerk.put("a", "bad", ttl=1),
    "expire": lambda clerk: clerk.expire("a", 1),
}


@pytest.mark.parametrize("moment", MOMENTS)
@pytest.mark.parametrize("write", LATER_WRITES)
@one_group
async def test_a_write_after_which_a_key_is_absent_is_not_taken_for_an_expiry(world, *, moment, write):
    clerk = await retaining(world, a="good", b="good")
    since = await now(world)
    await clerk.atomic().put("a", "bad", ttl=2).put("b", "bad").commit()

    async def write_and_wait():
        await LATER_WRITES[write](clerk)
        await asyncio.sleep(4)

    with interrupted(clerk, moment, write_and_wait), pytest.raises(UndoConflict, match="'a'"):
        await clerk.undo("", since=since)
    assert await stored(clerk) == {"b": "bad"}


@three_groups
async def test_an_expiry_is_found_in_the_log_of_the_group_to_which_the_key_has_moved(world):
    clerk, _ = await begin_with_equal_clocks(world)
    await clerk.put("a", "good")
    since = await now(world)
    await clerk.expire("a", 20)

    async def move_and_wait():
        await move(world, b"a", 3)
        await asyncio.sleep(30)

    with interrupted(clerk, MOMENTS[0], move_and_wait):
        assert outcomes(await clerk.undo("", since=since, timeout=60)) == {"restored": "a"}


@one_group
async def test_a_key_is_spared_if_the_log_has_lost_changes_before_its_expiry(world):
    clerk = await retaining(world, a="good")
    since = await now(world)
    await clerk.put("a", "bad")

    async def write_unlogged():
        await retain(world)
        await clerk.put("a", "later", ttl=5)
        await retain(world, b"")
        await asyncio.sleep(5)

    with interrupted(clerk, MOMENTS[0], write_unlogged):
        assert outcomes(await clerk.undo("", since=since, partial=True)) == {"written_later": "a"}


@mock.patch.object(change_rows, "MAX_PREVIOUS_BYTES", 0)
@one_group
async def test_a_value_that_is_lost_with_its_expiry_stops_the_undo(world):
    clerk = await retaining(world, a="good")
    since = await now(world)
    await clerk.expire("a", 2)
    with interrupted(clerk, MOMENTS[1], lambda: asyncio.sleep(4)), pytest.raises(UndoConflict, match="'a'"):
        await clerk.undo("", since=since)


@mock.patch.object(plan, "PAGE_KEYS", 3)
@one_group
async def test_an_undo_can_be_repeated_after_an_outage_has_paused_the_restored_ttls(world):
    clerk = await retaining(world)
    for key in "abcd":
        await clerk.put(key, "good", ttl=600)
    since = await now(world)
    await clerk.delete_range("a", "z")
    period = {"since": since, "until": await now(world)}
    with pytest.raises(InterruptedError):
        await clerk.undo("", **period, on_key=mock.Mock(side_effect=InterruptedError))
    world.kill(*world.of(1))
    await asyncio.sleep(60)
    await world.start_all()
    assert outcomes(await clerk.undo("", **period)) == {"unchanged": "a b c", "restored": "d"}

    await clerk.expire("a", 590)
    await clerk.put("b", "good", ttl=700)
    await clerk.put("c", "good", ttl=100)
    with pytest.raises(UndoConflict, match=r"3 keys \('a', 'b', 'c'\)"):
        await clerk.undo("", **period)


@pytest.mark.parametrize("source", ["dies before", "dies during", "has left"])
@mock.patch.object(plan, "PAGE_KEYS", 2)
@three_groups
async def test_vanished_keys_do_not_make_an_undo_wait_for_their_former_group(world, *, source):
    clerk, since = await begin_with_equal_clocks(world)
    await move(world, b"z", 3)
    if source == "has left":
        await world.leave(2)
        await world.settle()
    if source == "dies before":  # The move must then precede the period.
        await asyncio.sleep(5)
        since = await now(world)
    keys = [f"z{number}" for number in range(10)]
    for key in keys:
        await clerk.put(key, "bad")
    (former,) = world.of(2)
    if source != "dies during":
        world.kill(former, power=True)
    loop, began_at = asyncio.get_running_loop(), []

    async def delete_a_key_of_each_page():
        if source == "dies during":
            world.kill(former, power=True)
        for key in keys[::2]:
            await clerk.delete(key)
        began_at.append(loop.time())

    with interrupted(clerk, MOMENTS[0], delete_a_key_of_each_page):
        result = await clerk.undo("z", since=since, partial=True, timeout=30)
    assert outcomes(result) == {"deleted": " ".join(keys[1::2]), "unchanged": " ".join(keys[::2])}
    assert loop.time() - began_at[0] < CLOCK_CHECK_SECONDS
