"""A mirror shows whole transactions, and `max_age` bounds the time for which it waits for their parts."""

import asyncio
from unittest import mock

import pytest

from shardkv import ANY_VERSION, DeadlineExceeded, OutcomeUnknown, Stale
from shardkv.client.core.commit.coordinator import Coordinator
from shardkv.client.mirrors import holds
from shardkv.client.mirrors.holds import Holds
from shardkv.client.watches.manager import WatchManager
from shardkv.server import large_entries, watching
from shardkv.server.reads import pages
from shardkv.server.watch_transactions import TransactionReporter
from shardkv.server.watching import WatchService
from shardkv.state.ownership import State
from shardkv.wire.kv.frames import SETTLE
from tests.addons.resp.concurrency import spread
from tests.addons.resp.simulated import multi, start_proxy
from tests.client.one_group import operations
from tests.helpers.waiting import eventually
from tests.server.retained_changes import retain
from tests.sim.faults.lost_data import give_up
from tests.sim.world import in_world

LOW, HIGH = b"0", b"\xf0"  # These lie in different groups.


async def commit_but_resolve_only_low(world, resolved=(LOW,)):
    world.network.partition(*[[process.address for process in world.of(gid)] for gid in (1, 2)])

    def is_held_decision(message):
        is_write = message.method == "kv.write" and not message.is_reply
        return is_write and any(
            kind == SETTLE and key not in resolved for kind, _, key, _ in operations(message.request)
        )

    world.network.hold_back = is_held_decision
    assert await world.clerk().atomic().put(LOW, "new").put(HIGH, "new").commit()


@pytest.mark.costly
@in_world(shards=2, controllers=1, replicas=1)
async def test_only_the_mirrors_of_an_unresolved_transactions_keys_become_stale(world):
    await world.wait_for_levels()
    both, other = [await world.clerk().mirror(prefix, max_age=2) for prefix in (b"", b"\xf1")]
    await commit_but_resolve_only_low(world)
    await asyncio.sleep(4)
    with pytest.raises(Stale):
        both.get(LOW)
    assert dict(other) == {}
    world.network.hold_back = None
    world.network.heal()
    await asyncio.sleep(20)
    assert dict(both) == {LOW: b"new", HIGH: b"new"}


@pytest.mark.costly
@in_world(shards=2, controllers=1, replicas=1)
async def test_the_end_of_a_long_idle_poll_does_not_confirm_half_of_a_transaction(world):
    await world.wait_for_levels()
    mirror = await world.clerk().mirror(b"", max_age=30)
    await asyncio.sleep(1)
    await commit_but_resolve_only_low(world)
    await asyncio.sleep(30.5)
    with pytest.raises(Stale):
        mirror.get(LOW)
    world.network.hold_back = None
    world.network.heal()


@pytest.mark.costly
@in_world(shards=2, controllers=1, replicas=1)
async def test_a_stream_of_transactions_does_not_make_a_mirror_stale(world):
    await world.wait_for_levels()
    writer, mirror = world.clerk(), await world.clerk().mirror(b"", max_age=0.3)
    for number in range(300):
        await writer.atomic().put(LOW, str(number)).put(HIGH, str(number)).commit()
        await asyncio.sleep(0.002)
        assert len(mirror) <= 2


@pytest.mark.costly
@in_world(shards=2, controllers=1, replicas=1)
async def test_overlapping_transactions_of_distant_clerks_do_not_make_a_mirror_stale(world):
    await world.wait_for_levels()
    mirror, near = await world.clerk().mirror(b"", max_age=3), set(world.clerk_hosts)
    writers = [world.clerk() for _ in range(4)]
    far = set(world.clerk_hosts) - near
    world.network.distance = lambda source, target: 0.15 if far & {source, target} else 0

    async def write(position, writer):
        await asyncio.sleep(0.07 * position)
        for number in range(25):
            suffix = b"%d.%d" % (position, number)
            await writer.atomic().put(LOW + suffix, "").put(HIGH + suffix, "").commit()
            assert mirror.age < 3

    await asyncio.gather(*(write(*each) for each in enumerate(writers)))


# ---- Whole transactions

two_groups = in_world(shards=2, controllers=1, replicas=1)
SOON = 0.3  # A healthy cluster delivers a change, and a proof, within this time.
OLD = {LOW: b"old", HIGH: b"old"}
NEW = {LOW: b"new", HIGH: b"new"}


async def open_mirror(world, **options):
    await world.wait_for_levels()
    await world.clerk().atomic().put(LOW, "old").put(HIGH, "old").commit()
    return await world.clerk().mirror(b"", **options)


def heal(world):
    world.network.hold_back = None
    world.network.heal()


def record_states(mirror):
    """Return a list that receives each state of the mirror."""
    states = []

    def record():
        if dict(mirror) not in states[-1:]:
            states.append(dict(mirror))

    task = asyncio.create_task(mirror.wait(record))
    task.add_done_callback(lambda task: task.cancelled() or task.exception())  # It ends with the clerk.
    return states


async def gid_of(world, key):
    return (await world.config()).lookup(key).gid


def cut_off(world, gid):
    """Keep a group's replies from all watches, until the returned function is called."""
    addresses, held = {process.address for process in world.of(gid)}, []

    def hold(message):
        is_held = message.method == "kv.watch" and message.is_reply and message.server in addresses
        held.extend([message] * is_held)
        return is_held

    def resume():
        world.network.hold_back = None
        for message in held:
            message.deliver()

    world.network.hold_back = hold
    return resume


async def lose_changes(world, gid):
    """Restart a group, so that a watch that has not had its last changes must list its keys again."""
    for process in world.of(gid):
        await process.group.machine.flush()
        await world.restart(process)


@two_groups
async def test_a_transaction_holds_back_later_changes_of_its_keys_but_no_others(world):
    mirror, clerk = await open_mirror(world), world.clerk()
    states = record_states(mirror)
    await commit_but_resolve_only_low(world)
    await clerk.append(LOW, "er")
    await clerk.atomic().append(LOW, "!").put(b"1", "depends").commit()
    await clerk.append(b"1", " too")
    await clerk.atomic().put(b"2", "free").put(b"3", "free").commit()
    await asyncio.sleep(SOON)
    free = {b"2": b"free", b"3": b"free"}
    assert states == [OLD, OLD | free]
    heal(world)
    await asyncio.sleep(20)
    assert states[2:] == [free | {LOW: b"newer!", HIGH: b"new", b"1": b"depends too"}]


@two_groups
async def test_transactions_that_share_an_entry_are_held_separately(world):
    mirror, clerk = await open_mirror(world), world.clerk()
    await commit_but_resolve_only_low(world)
    await clerk.get(LOW)
    await asyncio.gather(
        clerk.atomic().put(LOW, "later").put(b"1", "depends").commit(),
        clerk.atomic().put(b"2", "free").put(b"3", "free").commit(),
    )
    await asyncio.sleep(SOON)
    assert dict(mirror) == OLD | {b"2": b"free", b"3": b"free"}
    heal(world)


@in_world(groups=(1, 2, 3), shards=3, controllers=1, replicas=1)
async def test_the_transactions_of_other_groups_show_while_one_is_unreachable(world):
    mirror, clerk = await open_mirror(world), world.clerk()
    cut_off(world, await gid_of(world, HIGH))
    await clerk.atomic().put(LOW, "new").put(HIGH, "new").commit()
    await clerk.atomic().put(b"1", "free").put(b"P", "free").commit()
    await asyncio.sleep(SOON)
    assert dict(mirror) == OLD | {b"1": b"free", b"P": b"free"}


@in_world(groups=(1, 2, 3), shards=3, controllers=1, replicas=1)
async def test_a_frozen_shard_holds_back_only_the_transactions_of_its_own_keys(world):
    source, target = await gid_of(world, LOW), await gid_of(world, b"P")
    await world.split((await world.config()).lookup(LOW).id, b"1")
    await world.settle()
    mirror, clerk, moving = await open_mirror(world), world.clerk(), (await world.config()).lookup(b"1").id
    await asyncio.sleep(SOON)
    ownership = world.of(source)[0].group.machine.ownership
    await world.move(moving, target)
    await eventually(lambda: any(ownership.in_state(State.FROZEN)), poll_seconds=0.0002)
    await world.crash(*world.of(target))
    await clerk.atomic().put(LOW, "new").put(HIGH, "new").commit()
    await asyncio.sleep(SOON)
    assert dict(mirror) == NEW and any(ownership.in_state(State.FROZEN))


@two_groups
async def test_a_mirror_does_not_wait_for_a_part_outside_its_range(world):
    await world.wait_for_levels()
    mirror = await world.clerk().mirror(LOW)
    await commit_but_resolve_only_low(world)
    assert await mirror.wait(lambda: LOW in mirror, SOON)
    assert await world.clerk().mirror(LOW, timeout=SOON) == {LOW: b"new"}
    heal(world)


@two_groups
async def test_a_part_waits_for_another_that_is_still_prepared_in_the_same_group(world):
    await world.split((await world.config()).lookup(LOW).id, b"1")
    await world.settle()
    await world.wait_for_levels()
    clerk, mirror = world.clerk(), await world.clerk().mirror(end=b"9")
    states, send = record_states(mirror), Coordinator._send_decision

    def send_only_to_low(self, resolution, target, key):
        if key == LOW:
            send(self, resolution, target, key)

    with mock.patch.object(Coordinator, "_send_decision", send_only_to_low):
        assert await clerk.atomic().put(LOW, "new").put(b"1", "new").put(HIGH, "new").commit()
        await asyncio.sleep(20)
    assert states == [{}, {LOW: b"new", b"1": b"new"}]


@two_groups
async def test_parts_that_change_nothing_do_not_hold_a_transaction(world):
    mirror, clerk = await open_mirror(world), world.clerk()
    parts = [
        clerk.atomic().expect(HIGH, "old"),
        clerk.atomic().expire(HIGH, 1000),
        clerk.atomic().delete(HIGH + b"absent"),
    ]
    for number, atomic in enumerate(parts):
        await asyncio.sleep(1)
        assert await atomic.put(LOW, str(number)).commit()
        await asyncio.sleep(SOON)
        assert mirror[LOW] == b"%d" % number


@two_groups
async def test_the_first_load_waits_for_a_transaction_that_is_partly_applied(world):
    clerk = world.clerk()
    await open_mirror(world)
    await commit_but_resolve_only_low(world)

    async def keep_writing():
        while True:
            await clerk.incr(b"1")
            await asyncio.sleep(0.2)

    writing = asyncio.create_task(keep_writing())
    with pytest.raises(DeadlineExceeded):
        await clerk.mirror(b"", timeout=1)
    writing.cancel()
    loading = asyncio.create_task(clerk.mirror(b""))
    await asyncio.sleep(1)
    heal(world)
    assert NEW.items() <= (await loading).items()


@two_groups
async def test_the_first_load_does_not_wait_for_a_transaction_that_is_only_prepared(world):
    await open_mirror(world)
    await commit_but_resolve_only_low(world, resolved=())
    assert await world.clerk().mirror(b"", timeout=SOON) == OLD
    heal(world)


@two_groups
async def test_a_reset_shows_a_transaction_together_with_its_other_part(world):
    mirror = await open_mirror(world)
    states = record_states(mirror)
    resume = cut_off(world, await gid_of(world, LOW))
    await world.clerk().put(b"1", "ends the poll")
    await world.clerk().atomic().delete(b"1").delete(LOW).put(HIGH, "new").commit()
    await asyncio.sleep(SOON)
    await lose_changes(world, await gid_of(world, LOW))
    world.network.hold_back = None
    await asyncio.sleep(20)
    resume()
    assert states == [OLD, {HIGH: b"new"}]


@two_groups
async def test_the_keys_that_a_reset_leaves_unchanged_keep_following_while_another_group_is_down(world):
    clerk = world.clerk()
    await clerk.put(b"1", "same")
    mirror, low, high = await open_mirror(world), await gid_of(world, LOW), await gid_of(world, HIGH)
    states = record_states(mirror)
    with mock.patch.object(WatchService, "on_state_change"):  # The waiting polls miss the commit.
        await clerk.atomic().delete(LOW).put(b"2", "new").put(HIGH, "new").commit()
        await asyncio.sleep(SOON)
        await world.crash(*world.of(high))
        await lose_changes(world, low)
    await asyncio.sleep(3)
    assert world.of(low)[0].group.watches.resets
    await clerk.put(LOW, "later")
    await clerk.put(b"1", "free")
    assert await mirror.put_if(b"3", "free", 0, timeout=SOON)
    await asyncio.sleep(SOON)
    free = {b"1": b"free", b"3": b"free"}
    assert states[-1] == OLD | free
    await world.start(*world.of(high))
    await asyncio.sleep(20)
    assert states[-2:] == [OLD | free, free | {LOW: b"later", b"2": b"new", HIGH: b"new"}]


@two_groups
async def test_a_reset_removes_a_key_that_was_only_held(world):
    mirror, clerk, low = await open_mirror(world), world.clerk(), await gid_of(world, LOW)
    resume = cut_off(world, await gid_of(world, HIGH))
    await clerk.atomic().put(b"1", "held").put(HIGH, "new").commit()
    await asyncio.sleep(SOON)
    with mock.patch.object(WatchService, "on_state_change"):
        await clerk.delete(b"1")
        await lose_changes(world, low)
    await asyncio.sleep(3)
    resume()
    await asyncio.sleep(20)
    assert dict(mirror) == {LOW: b"old", HIGH: b"new"}


@two_groups
async def test_a_part_from_the_change_log_waits_for_one_that_is_still_prepared(world):
    await retain(world, b"")
    mirror, gid = await open_mirror(world), await gid_of(world, LOW)
    states = record_states(mirror)
    with mock.patch.object(WatchService, "on_state_change"):  # The waiting polls miss the commit.
        await commit_but_resolve_only_low(world)
        await asyncio.sleep(SOON)
        await lose_changes(world, gid)
    await asyncio.sleep(3)
    assert mirror._feed._holds.hold_of(LOW) and not world.of(gid)[0].group.watches.resets
    heal(world)
    await asyncio.sleep(20)
    assert states == [OLD, NEW]


@in_world(groups=(1,), shards=1, controllers=1, replicas=1)
async def test_the_pages_of_a_listing_show_whole_transactions_of_one_group(world):
    clerk, keys = world.clerk(), [b"%d" % number for number in range(6)]

    async def keep_writing():
        while True:
            await clerk.atomic().add(keys[0], 1).add(keys[-1], 1).commit()

    await asyncio.gather(*(clerk.put(key, "0") for key in keys))
    writing = asyncio.create_task(keep_writing())
    with mock.patch.object(pages, "SCAN_PAGE_PAIRS", 1), mock.patch.object(watching, "REPLY_BYTES", 1):
        for _ in range(5):
            with await world.clerk().mirror(b"") as mirror:
                assert mirror[keys[0]] == mirror[keys[-1]]
    writing.cancel()


@in_world(groups=(1,), shards=1, controllers=1, replicas=1)
async def test_a_transaction_that_needs_several_replies_shows_at_once(world):
    mirror = await open_mirror(world)
    states = record_states(mirror)
    with mock.patch.object(large_entries, "MAX_PIECE_BYTES", 60):
        await world.clerk().atomic().put(LOW, "new").put(HIGH, "new").commit()
        await asyncio.sleep(SOON)
    assert states == [OLD, NEW]


@in_world(shards=1, controllers=1, replicas=1)
async def test_the_redis_transactions_that_share_a_commit_show_whole(world):
    await spread(world)
    proxy, mirror = await start_proxy(world), await world.clerk().mirror("0/")
    states = record_states(mirror)
    commands = [["INCR", "e"], ["GET", "x"], *multi(["INCR", "b"], ["INCR", "y"]), ["INCR", "e"]]
    await asyncio.gather(*(proxy.connect().pipeline(3 * commands) for _ in range(3)))
    await asyncio.sleep(SOON)
    assert mirror["0/b"] == b"9" and mirror["0/e"] == b"18"
    assert all(state.get(b"0/b") == state.get(b"0/y") for state in states)


@two_groups
async def test_a_part_that_is_lost_with_its_group_does_not_hold_keys_for_ever(world):
    mirror, gid = await open_mirror(world), await gid_of(world, HIGH)
    await commit_but_resolve_only_low(world)
    await asyncio.sleep(SOON)
    world.wipe_group(gid)
    heal(world)
    await give_up(world, gid)
    assert await mirror.wait(lambda: dict(mirror) == {LOW: b"new"}, 120)


@two_groups
async def test_held_changes_count_towards_the_age_of_a_mirror(world):
    mirror = await open_mirror(world, max_age=2)
    await asyncio.sleep(1)
    with mock.patch.object(Holds, "_release"):
        await world.clerk().atomic().put(LOW, "new").put(HIGH, "new").commit()
        await asyncio.sleep(2)
        with pytest.raises(Stale):
            mirror.get(LOW)


@two_groups
async def test_a_busy_key_takes_no_more_memory_and_a_full_mirror_lists_again(world):
    mirror, clerk = await open_mirror(world), world.clerk()
    states, held = record_states(mirror), mirror._feed._holds
    resume = cut_off(world, await gid_of(world, HIGH))
    await clerk.atomic().put(LOW, "0").put(HIGH, "0").commit()
    with mock.patch.object(holds, "MAX_HELD_BYTES", 5 * holds.HOLD_BYTES):
        for number in range(30):
            await clerk.atomic().put(LOW, str(number)).delete(b"1").commit()
        assert len(held._holds) == 1
        for number in range(30):
            await clerk.atomic().put(LOW, str(number)).put(HIGH, str(number)).commit()
            assert not held.is_full
    resume()
    await asyncio.sleep(20)
    assert states == [OLD, {LOW: b"29", HIGH: b"29"}]


@two_groups
async def test_an_own_write_waits_for_the_held_changes_of_its_key(world):
    mirror, clerk = await open_mirror(world), world.clerk()
    await commit_but_resolve_only_low(world)
    entry = await clerk.get_entry(LOW)
    await asyncio.sleep(SOON)
    assert await mirror.put_if(LOW, "stale", mirror.get_entry(LOW).version) is None
    with pytest.raises(OutcomeUnknown, match="could not show that before the timeout"):
        await mirror.put_if(LOW, "first", entry.version, timeout=1)
    writing = asyncio.create_task(mirror.put_if(LOW, "second", ANY_VERSION))
    assert await mirror.put_if(b"1", "free", 0)
    await asyncio.sleep(1)
    assert not writing.done() and dict(mirror) == OLD | {b"1": b"free"}
    assert len(mirror._feed._awaited) == 1, "the write that has timed out is forgotten"
    heal(world)
    assert await writing == mirror.get_entry(LOW).version
    assert dict(mirror) == {LOW: b"second", HIGH: b"new", b"1": b"free"}


@two_groups
async def test_an_own_write_waits_for_a_change_that_has_not_arrived(world):
    mirror, clerk = await open_mirror(world), world.clerk()
    resume = cut_off(world, await gid_of(world, LOW))
    await clerk.atomic().put(LOW, "new").put(HIGH, "new").commit()
    writing = asyncio.create_task(mirror.delete_if(LOW, (await clerk.get_entry(LOW)).version))
    await asyncio.sleep(1)
    assert dict(mirror) == OLD
    resume()
    assert await writing and dict(mirror) == {HIGH: b"new"}


@two_groups
async def test_a_mirror_of_one_group_needs_no_further_poll(world):
    await world.wait_for_levels()
    clerk = world.clerk()
    with mock.patch.object(WatchManager, "_poll", autospec=True, side_effect=WatchManager._poll) as poll:
        mirror = await clerk.mirror(end=b"9")
        assert poll.call_count <= 2  # The second one follows the listing.
        for keys in (LOW,), (LOW, b"1"), (LOW, b"1", HIGH):
            atomic = clerk.atomic()
            for key in keys:
                atomic.put(key, str(len(keys)))
            await atomic.commit()
            await asyncio.sleep(SOON)
            assert mirror[LOW] == b"%d" % len(keys)
    assert not any(segment.is_probe for call in poll.call_args_list for segment in call.args[2].segments)


@two_groups
async def test_a_mirror_follows_servers_that_send_no_reports(world):
    """Servers of 0.18 ignore the scope. Delete in 0.20."""
    with mock.patch.object(TransactionReporter, "add_reports", lambda self, segments, updates: updates):
        mirror, clerk = await open_mirror(world), world.clerk()
        await clerk.atomic().put(LOW, "new").put(HIGH, "new").commit()
        assert await mirror.put_if(LOW, "own", (await clerk.get_entry(LOW)).version)
        assert await mirror.wait(lambda: dict(mirror) == {LOW: b"own", HIGH: b"new"}, SOON)
