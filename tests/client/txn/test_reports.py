"""`pop`, `execute` across groups and Redis's swaps get their results from the servers, and so cannot starve."""

import asyncio
from unittest import mock

import pytest

from shardkv.client.core.commit.participants import VotedResults
from shardkv.client.errors import OutcomeUnknown, OutOfSpace
from shardkv.raft.protocol.space import Space
from shardkv.server.writes import low_space
from shardkv.wire.calls import Unreachable
from shardkv.wire.kv.features import Feature
from shardkv.wire.kv.frames import MalformedFrame
from shardkv.wire.kv.transactions import MAX_PREVIOUS_BYTES, unpack
from tests.addons.resp.concurrency import spread
from tests.addons.resp.simulated import record_commits, start_proxy
from tests.client.txn.fencing import calls_of
from tests.sim.nodes.machine import older_release
from tests.sim.world import in_world

pytestmark = pytest.mark.costly

SMALL = {"shards": 1, "controllers": 1, "replicas": 1}
LOW, HIGH = "0/a", "0/z"


async def two_groups(world):
    await spread(world)
    await world.wait_for_levels()
    clerk = world.clerk()
    await clerk.atomic().put(LOW, "10").put(HIGH, "20").commit()
    await clerk.multi_get([LOW, HIGH])
    return clerk


def mixed_writes(clerk):
    return clerk.atomic().add(HIGH).add(LOW, 2).delete("0/y").append(HIGH, "0").put("0/b", "").expire(LOW, 60)


MIXED_RESULTS = [21, 12, 0, 3, 0, 1]


def change_after_each_read(world, change):
    """Let `change` run before the reply to each read arrives."""
    call = world.network.call

    async def read_and_change(source, address, method, payload, timeout):
        reply = await call(source, address, method, payload, timeout)
        if method == "kv.read":
            await change()
        return reply

    world.network.call = read_and_change


def lose_next_replies(world, clerk, meanwhile):
    """Lose the replies to the clerk's next writes, and hold its later ones until `meanwhile` has ended."""
    call, name, tasks = world.network.call, world.host_of(clerk).name, []

    async def lose(source, address, method, payload, timeout):
        is_own = source == name and method == "kv.write"
        is_lost = is_own and not tasks
        if is_own and tasks:
            await asyncio.shield(tasks[0])
        reply = await call(source, address, method, payload, timeout)
        if is_lost:
            tasks[:] = tasks or [asyncio.create_task(meanwhile())]
            raise Unreachable("the connection broke", was_sent=True)
        return reply

    world.network.call = lose


@in_world(**SMALL)
async def test_execute_across_groups_reads_nothing_and_keeps_the_order_of_its_results(world):
    clerk = await two_groups(world)
    with mock.patch.object(clerk, "multi_get", side_effect=AssertionError):
        assert await mixed_writes(clerk).execute() == MIXED_RESULTS
        assert await clerk.atomic().expect(LOW, "12").add(HIGH).execute() == [211]
        counts = await asyncio.gather(*(clerk.atomic().add(LOW).add(HIGH).execute() for _ in range(20)))
    assert sorted(counts) == [[13 + number, 212 + number] for number in range(20)]


@pytest.mark.parametrize("fault", ["resolved", "moved", "restarted"])
@in_world(**SMALL)
async def test_the_results_outlive_the_votes_that_were_lost(world, *, fault):
    clerk, other = await two_groups(world), world.clerk()

    async def meanwhile():
        if fault == "moved":
            await world.move(1, 2)
            await world.settle()
        elif fault == "restarted":
            await world.restart(await world.leader(2))
        else:
            assert await other.get(HIGH) == b"210"

    lose_next_replies(world, clerk, meanwhile)
    assert await mixed_writes(clerk).execute(timeout=60) == MIXED_RESULTS
    assert await other.multi_get([LOW, HIGH]) == {LOW: b"12", HIGH: b"210"}


@in_world(**SMALL)
async def test_a_commit_whose_results_are_forgotten_can_be_settled(world):
    clerk = await two_groups(world)
    with mock.patch.object(VotedResults, "join", return_value=b""), pytest.raises(OutcomeUnknown) as unknown:
        await mixed_writes(clerk).execute()
    assert await clerk.settle(unknown.value)


@pytest.mark.parametrize("size", [0, MAX_PREVIOUS_BYTES, MAX_PREVIOUS_BYTES + 1])
@in_world(**SMALL)
async def test_pop_returns_a_value_that_has_come_after_its_read(world, *, size):
    clerk, other, values = await two_groups(world), world.clerk(), [bytes(size)]

    async def change():
        if values:
            await other.put(LOW, values.pop())

    change_after_each_read(world, change)
    with mock.patch.object(clerk, "_pop", wraps=clerk._pop) as queueing_pop:
        assert await clerk.pop(LOW) == bytes(size) and await other.get(LOW) is None
    assert queueing_pop.called == (size > MAX_PREVIOUS_BYTES)


@in_world(**SMALL)
async def test_a_pop_reads_a_large_value_once(world):
    clerk, value = await two_groups(world), bytes(MAX_PREVIOUS_BYTES + 1)
    await clerk.put(LOW, value)
    calls = calls_of(world, clerk)
    assert await clerk.pop(LOW) == value and calls == ["kv.read", "kv.write"]


@in_world(**SMALL)
async def test_a_pop_whose_reply_is_lost_during_a_move_is_applied_once(world):
    clerk, other = await two_groups(world), world.clerk()

    async def meanwhile():
        await other.put(LOW, "next")
        await world.move(1, 2)
        await world.settle()

    lose_next_replies(world, clerk, meanwhile)
    assert await clerk.pop(LOW, timeout=60) == b"10" and await other.get(LOW) == b"next"


@pytest.mark.parametrize("has_rival", [False, True])
@in_world(**SMALL)
async def test_settle_tells_whether_a_pop_has_deleted_the_value(world, *, has_rival):
    clerk, other = await two_groups(world), world.clerk()
    rivals = [other] if has_rival else []

    async def pop_first():
        if rivals:
            assert await rivals.pop().pop(LOW) == b"10"

    change_after_each_read(world, pop_first)
    lose_next_replies(world, clerk, lambda: asyncio.sleep(2))
    with pytest.raises(OutcomeUnknown) as unknown:
        await clerk.pop(LOW, timeout=1)
    assert await clerk.settle(unknown.value) is not has_rival


@pytest.mark.parametrize(
    ("command", "value", "has_ttl"),
    [
        (["GETSET", "a", "new"], b"new", False),
        (["SET", "a", "new", "GET", "EX", 60], b"new", True),
        (["GETEX", "a", "EX", 60], b"old", True),
        (["GETEX", "a", "EXAT", 1], None, False),
        (["GETDEL", "a"], None, False),
    ],
)
@in_world(groups=[1], **SMALL)
async def test_after_a_conflict_a_redis_swap_is_one_write(world, *, command, value, has_ttl):
    proxy, other, values = await start_proxy(world), world.clerk(), ["rival"]
    client = proxy.connect()

    async def change():
        if values:
            await other.put(LOW, values.pop())

    change_after_each_read(world, change)
    assert await client(*command) == b"rival"
    await other.put(LOW, "old")
    commits = record_commits(proxy)
    assert await client(*command) == b"old" and [bool(body.report) for body in commits] == [True]
    assert (await other.get(LOW), await client("TTL", "a") > 0) == (value, has_ttl)
    await other.delete(LOW)
    assert await client("GETEX", "a", "EX", 0) is None and await client(*command) is None
    await other.put(LOW, bytes(MAX_PREVIOUS_BYTES + 1))
    assert await client(*command) == bytes(MAX_PREVIOUS_BYTES + 1)


@in_world(groups=(), **SMALL)
async def test_groups_of_the_previous_level_still_pop_and_execute(world):
    with older_release(Feature.REPORTS.level - 1):
        await world.join(1, 2)
        await world.settle()
        await spread(world)
        clerk = world.clerk()
        await clerk.atomic().put(LOW, "10").put(HIGH, "20").commit()
        assert await mixed_writes(clerk).execute() == MIXED_RESULTS and not clerk._may_request_reports
        assert await world.clerk().pop(LOW) == b"12" and await clerk.pop(HIGH) == b"210"


@in_world(groups=(), **SMALL)
async def test_a_server_of_the_last_release_still_pops_and_deletes_while_its_disk_is_low(world):
    """Delete in 0.20."""

    def unpack_as_last_release(packed):
        body = unpack(packed)
        if body.report:
            raise MalformedFrame("an unknown kind of write")
        return body

    with (
        older_release(Feature.REPORTS.level - 1),
        mock.patch.object(low_space, "unpack", unpack_as_last_release),
    ):
        await world.join(1, 2)
        await world.settle()
        await spread(world)
        await world.clerk().atomic().put(LOW, "10").put(LOW + "a", "").put(HIGH, "20").commit()
        for process in world.processes.values():
            process.space = Space.LOW
        await asyncio.sleep(15)
        with pytest.raises(OutOfSpace):
            await world.clerk().atomic().add(LOW, 1).add(HIGH, 1).execute()
        assert await world.clerk().pop(LOW) == b"10"
        assert await world.clerk().atomic().delete(LOW + "a").delete(HIGH).execute() == [1, 1]
