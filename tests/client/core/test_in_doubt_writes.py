"""A write whose call has ended never takes effect after a later write, range delete or transaction."""

import asyncio
import threading
from contextlib import suppress
from random import Random
from unittest.mock import patch

import pytest

from shardkv import AsyncShardClerk, DeadlineExceeded, OutcomeUnknown, PermissionDenied, ShardClerk
from shardkv.client._async import driver as async_driver
from shardkv.client._sync import driver
from shardkv.client.core.commit.coordinator import Coordinator
from shardkv.client.core.in_doubt import InDoubtWrites
from shardkv.client.core.operations import WRITE_TRAFFIC, TransactionOperation
from shardkv.client.core.runtime.waiting import Wakeup
from shardkv.client.core.span_index import SpanIndex
from shardkv.wire.calls import Code
from shardkv.wire.kv.frames import ABANDON, DELETE_RANGE, SETTLE
from shardkv.wire.rpc.dialer import TcpDialer
from tests.addons.resp.simulated import SimulatedProxy, kind_of, multi
from tests.client.one_clerk import against_one_group
from tests.client.one_group import DONE, LATE, LOST, OneGroup, operations
from tests.helpers.cases import cases
from tests.sim.faults.cancellations import cancel_clerk_tasks
from tests.sim.world import in_world

KEY, FAR_KEY = "0/k", b"\xf0"  # These lie in different groups.
TWO_GROUPS = {"shards": 2, "controllers": 1, "replicas": 1}


def hold_requests(world, is_wanted):
    """Hold back these requests of callers. Returns a function that stops doing so, and delivers them."""
    held = []

    def hold(message):
        if message.is_reply or message.method != "kv.write" or not is_wanted(message.request):
            return False
        held.append(message)
        return True

    def deliver():
        assert held
        world.network.hold_back = None
        for message in held:
            message.deliver()

    world.network.hold_back = hold
    return deliver


def contains(marker):
    return lambda frame: marker in frame


def is_from_earlier_call(frame):
    """Whether the frame has a write of `EARLIER`, or asks for the outcome of one."""
    return any(
        kind in (ABANDON, SETTLE) or b"old" in value or (kind, key) == (DELETE_RANGE, b"0/")
        for kind, _, key, value in operations(frame)
    )


async def read_in_transaction(clerk):
    async with clerk.transaction() as tx:
        return await tx.get(KEY)


async def scan_in_transaction(clerk):
    async with clerk.transaction() as tx:
        return dict(await tx.scan(prefix="0/")).get(KEY.encode())


async def expect_first(clerk, atomic):
    return b"first" if await atomic.expect(KEY, "first").commit() else await clerk.get(KEY)


async def returning(value, call):
    await call
    return value


async def put_in_batch(clerk, value):
    async with clerk.batch() as batch:
        batch.put(KEY, value)


EARLIER = {
    "range delete": lambda clerk, timeout: clerk.delete_prefix("0/", timeout=timeout),
    "two groups": lambda clerk, timeout: (
        clerk.atomic().put(KEY, "old").put(FAR_KEY, "old").commit(timeout=timeout)
    ),
    "put": lambda clerk, timeout: clerk.put(KEY, "old", timeout=timeout),
    "second key": lambda clerk, timeout: clerk.atomic().put("0/a", "").put(KEY, "old").commit(timeout=timeout),
}
# Each returns the value that the key must keep from then on.
LATER = {
    "scan": scan_in_transaction,
    "range delete": lambda clerk: returning(None, clerk.namespace("0/").delete_range("b", None)),
    "put": lambda clerk: returning(b"new", clerk.put(KEY, "new")),
    "batch": lambda clerk: returning(b"new", put_in_batch(clerk, "new")),
    "pop": lambda clerk: returning(None, clerk.pop(KEY)),
    "read": read_in_transaction,
    "expectation": lambda clerk: expect_first(clerk, clerk.atomic()),
    "condition": lambda clerk: expect_first(clerk, clerk.atomic().put("1/other", "")),
}


@pytest.mark.parametrize("is_cancelled", [False, True], ids=["timeout", "cancelled"])
@pytest.mark.parametrize("earlier", cases(list(EARLIER), fast=2))
@pytest.mark.costly
@in_world(**TWO_GROUPS)
async def test_a_delayed_write_does_not_land_after_a_later_call(world, *, earlier, is_cancelled):
    await world.wait_for_levels()
    clerk = world.clerk(timeout=30)
    for name, later in LATER.items():
        await clerk.atomic().put(KEY, "first").put(FAR_KEY, "").commit()
        await asyncio.sleep(1)
        # The frames of the later calls pass, so they would overtake the earlier call if they did not wait.
        deliver = hold_requests(world, is_from_earlier_call)
        with pytest.raises(TimeoutError if is_cancelled else OutcomeUnknown):
            async with asyncio.timeout(0.5 if is_cancelled else None):
                await EARLIER[earlier](clerk, 1)
        asyncio.get_running_loop().call_later(3, deliver)
        expected = await later(clerk)
        await asyncio.sleep(10)
        assert await clerk.get(KEY) == expected, name


@pytest.mark.parametrize("is_inherited", [False, True], ids=["own", "inherited"])
@in_world(**TWO_GROUPS)
async def test_a_transaction_is_still_followed_after_the_program_has_cancelled_all_tasks(
    world, *, is_inherited
):
    """`asyncio.run` cancels them too, before the core is closed and lists its unresolved writes."""
    await world.wait_for_levels()
    clerk = world.clerk(timeout=30)
    await clerk.atomic().put(KEY, "first").put(FAR_KEY, "").commit()
    await asyncio.sleep(1)
    deliver = hold_requests(world, is_from_earlier_call)
    with (
        patch.object(Coordinator, "_try_fast_path", return_value=False),  # That path has no task.
        pytest.raises(OutcomeUnknown),
    ):
        await EARLIER["two groups"](clerk, 1)
    if is_inherited:
        await clerk.close()
        ended, clerk = clerk._core, world.clerk(timeout=30)
        clerk._core.adopt(ended.unresolved_writes())
        await asyncio.sleep(0.5)
    assert cancel_clerk_tasks()
    await asyncio.sleep(0.1)
    assert len(clerk._core.unresolved_writes()) == 1
    asyncio.get_running_loop().call_later(2, deliver)
    await clerk.put(KEY, "new")
    await asyncio.sleep(10)
    assert await clerk.get(KEY) == b"new" and not clerk._core.unresolved_writes()


@in_world(**TWO_GROUPS)
async def test_a_commit_is_not_sent_if_its_call_has_ended_before_the_core_gets_it(world):
    """A thread's next transaction sees no in-doubt write while that commit is still on its way to the core."""
    await world.wait_for_levels()
    clerk, loop = world.clerk(), asyncio.get_running_loop()
    await clerk.atomic().put(KEY, "first").put(FAR_KEY, "").commit()
    await asyncio.sleep(0.1)
    body, waiter = clerk.atomic().put(KEY, "old").put(FAR_KEY, "old")._finish(), loop.create_future()
    waiter.cancel()
    clerk._core.submit(TransactionOperation(body, loop.time() + 10, waiter), WRITE_TRAFFIC)
    await asyncio.sleep(5)
    assert await clerk.get(KEY) == b"first" and not clerk._core.operations.outstanding


@in_world(**TWO_GROUPS)
async def test_a_call_that_reads_no_key_needs_no_barrier_beside_a_range_delete(world):
    clerk = world.clerk(timeout=1)
    await clerk.put(KEY, "first")
    hold_requests(world, lambda frame: FAR_KEY not in [key for _, _, key, _ in operations(frame)])
    with pytest.raises(OutcomeUnknown):
        await clerk.delete_range(None, None)
    assert clerk._core.may_have_in_doubt_writes([KEY.encode()], ())
    assert not clerk._core.may_have_in_doubt_writes((), ())


@in_world(**TWO_GROUPS)
async def test_plain_reads_and_other_shards_do_not_wait_for_a_range_delete(world):
    clerk = world.clerk(timeout=1)
    await clerk.put(KEY, "first")
    hold_requests(world, lambda frame: FAR_KEY not in [key for _, _, key, _ in operations(frame)])
    with pytest.raises(OutcomeUnknown):
        await clerk.delete_range(None, None)
    assert await clerk.get(KEY) == b"first" and await clerk.read_atomic([KEY]) == {KEY: b"first"}
    await clerk.put(FAR_KEY, "new")
    with pytest.raises(DeadlineExceeded, match="an earlier write of this clerk") as raised:
        await clerk.put(KEY, "new")
    assert not isinstance(raised.value, OutcomeUnknown)


@in_world(**TWO_GROUPS)
async def test_a_delayed_page_does_not_reach_into_a_shard_that_was_merged_meanwhile(world):
    clerk = world.clerk(timeout=1)
    await clerk.put(KEY, "first")
    deliver = hold_requests(world, lambda frame: FAR_KEY not in [key for _, _, key, _ in operations(frame)])
    with pytest.raises(OutcomeUnknown):
        await clerk.delete_range(None, None)
    await clerk.put(FAR_KEY, "new")
    left, right = (await world.controller.query(None, 10)).in_order
    await world.move(right.id, left.gid)
    await world.settle()
    await world.merge(left.id, force=True)
    await world.settle()
    deliver()
    await asyncio.sleep(5)
    assert await clerk.multi_get([KEY, FAR_KEY], timeout=10) == {KEY: None, FAR_KEY: b"new"}


@pytest.mark.parametrize("fate", [LOST, Code.DENIED])
@against_one_group
async def test_a_key_stays_guarded_while_the_outcome_cannot_be_asked_for(group, clerk, *, fate):
    group.fate = lambda frame: LATE if b"unknown" in frame else fate
    with pytest.raises(OutcomeUnknown):
        await clerk.put("k", "unknown", timeout=0.1)
    await asyncio.sleep(120)
    with pytest.raises(DeadlineExceeded if fate == LOST else PermissionDenied):
        await clerk.put("k", "waits")
    group.fate = lambda frame: DONE
    await clerk.put("k", "later")
    group.arrive(group.late[0])
    assert group.value(b"k") == b"later"


@against_one_group
async def test_a_range_delete_follows_an_acquisition_that_was_given_up(group, clerk):
    group.fate = lambda frame: LATE if b"holder" in frame else DONE
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(1):
            await clerk.lock("locks/a", text="holder").acquire()
    with pytest.raises(DeadlineExceeded):
        await clerk.delete_prefix("locks/", timeout=1)


def clerk_for_many_loops(group):
    class Dialer(TcpDialer):
        def clone(self):
            return group

    with patch.object(async_driver, "TcpDialer", Dialer):
        return AsyncShardClerk(["c:1"])


def test_a_new_event_loop_follows_the_writes_that_an_ended_one_has_left():
    group = OneGroup()
    clerk = clerk_for_many_loops(group)
    group.fate = lambda frame: LATE
    with pytest.raises(OutcomeUnknown):
        asyncio.run(clerk.atomic().put("a", "old").put("k", "old").commit(timeout=0.05))
    group.fate = lambda frame: DONE
    asyncio.run(clerk.put("k", "new"))
    group.arrive(group.late[0])
    assert group.value(b"k") == b"new"


def counting_checks():
    return patch.object(InDoubtWrites, "_is_in_doubt", autospec=True, side_effect=InDoubtWrites._is_in_doubt)


def test_a_repeated_batch_checks_only_the_inherited_writes_to_its_own_keys():
    group, size = OneGroup(), 200
    clerk = clerk_for_many_loops(group)

    async def load(value):
        async with clerk.batch() as batch:
            for number in range(size):
                batch.put(f"k{number}", value)

    async def leave_a_load():
        loading = asyncio.create_task(load("old"))
        while not group.late and not loading.done():
            await asyncio.sleep(0)

    group.fate = lambda frame: LATE
    asyncio.run(leave_a_load())
    group.fate = lambda frame: DONE
    with counting_checks() as checks:
        asyncio.run(load("new"))
    assert 0 < checks.call_count <= size
    group.arrive(group.late[0])
    assert {group.value(b"k%d" % number) for number in range(size)} == {b"new"}


@against_one_group
async def test_concurrent_deletes_of_separate_ranges_do_not_check_each_other(group, clerk):
    with counting_checks() as checks:
        await asyncio.gather(*[clerk.delete_prefix(f"{number}/") for number in range(100)])
    assert checks.call_count == 0


def test_the_index_finds_exactly_the_ranges_with_a_common_key():
    rng, index, added = Random(1), SpanIndex(), []

    def keys_of(span):
        start, end = span
        return set(range(start[0], end[0] if end else 40))

    for item in range(2000):
        start = rng.randrange(30)
        span = bytes([start]), b"" if rng.random() < 0.05 else bytes([start + rng.randint(1, 4)])
        expected = [each for other, each in added if keys_of(other) & keys_of(span)]
        assert sorted(index.find(span)) == expected
        index.add(span, item)
        added.append((span, item))
        if len(added) > 12:
            index.remove(*added.pop(rng.randrange(len(added))))


def test_an_interrupted_batch_of_a_blocking_clerk_does_not_outlive_a_range_delete():
    group, was_sent = OneGroup(), threading.Event()

    def delay_writes(frame):
        if b"old" not in frame:
            return DONE
        was_sent.set()
        return LATE

    def interrupt(self, seconds=0):
        assert was_sent.wait(10)
        raise KeyboardInterrupt

    with patch.object(driver, "TcpDialer", lambda **_: group), ShardClerk(["c:1"]) as clerk:
        clerk.put("first", "of all")
        group.fate = delay_writes
        with patch.object(Wakeup, "block", interrupt), suppress(KeyboardInterrupt), clerk.batch() as batch:
            batch.put("a", "old")
            batch.put("b/k", "old")
        clerk.delete_prefix("b/")
        assert any(kind == ABANDON for frame in group.frames[1:] for kind, *_ in operations(frame))
    for frame in group.late:
        group.arrive(frame)
    assert group.value(b"b/k") is None


LATER_COMMANDS = [[["FLUSHDB"]], [["GETDEL", "j"]], multi(["GET", "j"]), [["SET", "j", 7]]]


@pytest.mark.costly
@pytest.mark.parametrize("commands", cases(LATER_COMMANDS, fast=3), ids=lambda commands: commands[0][0])
@in_world(groups=[1], shards=1, controllers=1, replicas=1)
async def test_a_redis_command_follows_one_that_timed_out_in_a_shared_transaction(world, *, commands):
    await world.wait_for_levels()
    proxy = SimulatedProxy(world)
    proxy.clerk.timeout, client = 4.0, proxy.connect()
    await client("SET", "other", 0)
    deliver_first = hold_requests(world, contains(b"first"))
    first = asyncio.create_task(proxy.connect()("GETSET", "k", "first"))
    await asyncio.sleep(0.1)
    shared = asyncio.create_task(client.pipeline(multi(["GETDEL", "k"], ["GETSET", "j", "shared"])))
    await asyncio.sleep(0.3)
    deliver_first()
    deliver = hold_requests(world, contains(b"shared"))
    await first
    assert kind_of((await shared)[-1]) == "-UNKNOWN"
    asyncio.get_running_loop().call_later(0.2, deliver)
    reply = (await client.pipeline(commands))[-1]
    await asyncio.sleep(10)
    expected = {"MULTI": isinstance(reply, list) and reply[0], "SET": b"7"}.get(commands[0][0])
    assert await client("GET", "j") == expected
