"""The direct path, step by step: the races between callers, and takeovers of writes that were applied."""

import asyncio
from random import Random
from unittest import mock

import pytest

from shardkv.client.core.operations import WRITE_TRAFFIC
from shardkv.client.core.transport.direct import NOT_SENT, Attempt, Reply, Result, Route
from shardkv.client.errors import DeadlineExceeded, OutcomeUnknown
from shardkv.wire.calls import Unreachable
from shardkv.wire.kv.frames import INCR, Status, pack_delta
from tests.sim.workloads.lone_clerks import MAX_SECONDS_TO_NEXT_WRITE, LoneClerk, Signal, SimStream
from tests.sim.world import World, in_world

one_shard = in_world(groups=(1,), controllers=1, shards=1)


async def direct_clerk(world: World) -> LoneClerk:
    """Return a clerk whose next write takes the direct path."""
    clerk = world.clerk(kind=LoneClerk)
    assert isinstance(clerk, LoneClerk)
    clerk.use_direct_path(Random(0), 0.0)
    while not clerk.direct.completed:
        await clerk.put("warm", "up")
    return clerk


def prepare(clerk: LoneClerk, key: bytes) -> Attempt[SimStream]:
    attempt = clerk.direct.prepare(INCR, key, pack_delta(1), WRITE_TRAFFIC, 60.0)
    assert attempt is not None
    return attempt


def start(clerk: LoneClerk, attempt: Attempt[SimStream]) -> Route[SimStream]:
    route = clerk.direct.start(attempt)
    assert route is not None
    return route


async def send(route: Route[SimStream], attempt: Attempt[SimStream]) -> Reply:
    return await route.stream.call(route.method, attempt.frame, 60.0)


async def transfer_to_core(clerk: LoneClerk, attempt: Attempt[SimStream], reply: Reply) -> Result:
    waiter: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
    clerk.direct.transfer_to_core(attempt, reply, waiter)
    return await waiter


@one_shard
async def test_an_interrupted_write_keeps_its_number_through_a_redirect(world: World) -> None:
    clerk = await direct_clerk(world)
    attempt = prepare(clerk, b"n")
    await send(start(clerk, attempt), attempt)
    leader = await world.leader(1)
    follower = next(process for process in world.of(1) if process is not leader)
    clerk._core.operation_router.batchers[1, WRITE_TRAFFIC]._replicas.on_leader_hint(
        follower.address, by=leader.address
    )
    assert await transfer_to_core(clerk, attempt, None) == (Status.OK, b"1")


@one_shard
async def test_a_stream_with_an_unread_reply_is_not_used_again(world: World) -> None:
    clerk = await direct_clerk(world)
    attempt = prepare(clerk, b"n")
    route = start(clerk, attempt)
    await transfer_to_core(clerk, attempt, None)
    assert await send(route, attempt) is NOT_SENT and route.stream not in clerk.direct.streams.values()


@one_shard
async def test_an_attempt_that_a_later_one_has_overtaken_is_not_sent(world: World) -> None:
    clerk = await direct_clerk(world)
    overtaken = prepare(clerk, b"n")
    assert await clerk.incr("n") == 1
    assert clerk.direct.start(overtaken) is None
    assert await transfer_to_core(clerk, overtaken, NOT_SENT) == (Status.OK, b"2")


@one_shard
async def test_an_attempt_does_not_overtake_a_write_that_began_after_it_was_prepared(world: World) -> None:
    clerk = await direct_clerk(world)
    attempt = prepare(clerk, b"n")
    with mock.patch.object(clerk.direct, "prepare", return_value=None):
        earlier = asyncio.ensure_future(clerk.put("n", "10"))
        await asyncio.sleep(0)
    assert clerk.direct.start(attempt) is None
    assert await transfer_to_core(clerk, attempt, NOT_SENT) == (Status.OK, b"11")
    await earlier


@one_shard
async def test_a_cancelled_attempt_does_not_acknowledge_that_of_another_thread(world: World) -> None:
    clerk = await direct_clerk(world)
    sent, refused = prepare(clerk, b"n"), prepare(clerk, b"other")
    route = start(clerk, sent)
    assert clerk.direct.start(refused) is None
    await send(route, sent)
    clerk.direct.cancel(refused)
    await asyncio.sleep(1)
    assert await transfer_to_core(clerk, sent, Unreachable("the reply was lost")) == (Status.OK, b"1")
    assert await clerk.get("other") is None


@pytest.mark.parametrize("fault", ["a new leader", "a split", "a move"])
@pytest.mark.parametrize("is_applied", [False, True])
@in_world(controllers=1, shards=1)
async def test_a_batch_takes_effect_once_through_a_change_of_its_route(
    world: World, *, fault: str, is_applied: bool
) -> None:
    clerk = await direct_clerk(world)
    attempt = clerk.direct.prepare_writes([(INCR, key, pack_delta(1)) for key in (b"a", b"z") * 2], 60.0)
    assert attempt is not None and attempt.batch is not None
    route, shard = start(clerk, attempt), (await world.config()).lookup(b"a")
    if is_applied:
        await send(route, attempt)
    if fault == "a new leader":
        await world.restart(await world.leader(shard.gid))
    elif fault == "a split":
        await world.split(shard.id, b"m", force=True)
    else:
        await world.move(shard.id, 3 - shard.gid)
    await world.settle()
    reply = None if is_applied else clerk.direct.take_other_results(attempt, await send(route, attempt))
    if clerk.direct.finish(attempt, route, reply) is None:
        await transfer_to_core(clerk, attempt, reply)
        results = [attempt.batch.outcomes[at] for at in range(4)]
    else:
        results = attempt.direct_results()
    assert results == [(Status.OK, count) for count in (b"1", b"1", b"2", b"2")]
    assert [await clerk.incr(key) for key in "az"] == [3, 3]


@one_shard
async def test_the_writes_to_a_key_keep_their_order_if_the_map_changes_while_a_batch_is_packed(
    world: World,
) -> None:
    clerk = await direct_clerk(world)
    shard = (await world.config()).lookup(b"a")
    await world.split(shard.id, b"m", force=True)
    await world.settle()
    await clerk.multi_get(["a", "z"])
    peek = clerk.direct._peek
    # The core's thread learns of the split after the caller has looked up the first write to "n".
    outdated = [(shard.id, shard.gid)]

    def peek_during_refresh(key: bytes) -> object:
        return outdated.pop() if key == b"n" and outdated else peek(key)

    writes = [(INCR, key, pack_delta(1)) for key in (b"a", b"n", b"n", b"z")]
    with mock.patch.object(clerk.direct, "_peek", peek_during_refresh):
        attempt = clerk.direct.prepare_writes(writes, 60.0)
    assert attempt is not None and attempt.batch is not None and not outdated
    reply = clerk.direct.take_other_results(attempt, await send(start(clerk, attempt), attempt))
    await transfer_to_core(clerk, attempt, reply)
    assert [attempt.batch.outcomes[at] for at in (1, 2)] == [(Status.OK, b"1"), (Status.OK, b"2")]


@one_shard
async def test_the_further_writes_of_a_batch_do_not_transfer_its_attempt_again(world: World) -> None:
    clerk = await direct_clerk(world)
    attempt = prepare(clerk, b"n")
    start(clerk, attempt)
    with mock.patch.object(clerk.direct, "_take_over", wraps=clerk.direct._take_over) as take_over:
        clerk.direct.transfer_to_core(attempt, NOT_SENT, None)
        for _ in range(100):
            clerk.direct.transfer_interrupted()  # The driver calls this for each write that it queues.
        assert await clerk.incr("n") == 2
    take_over.assert_called_once()


async def lose_the_reply(route: Route[SimStream], attempt: Attempt[SimStream], seconds: float) -> Reply:
    """Let a direct write be applied, while its caller waits in vain."""
    await send(route, attempt)
    await asyncio.sleep(seconds)
    return None


@one_shard
async def test_later_direct_writes_leave_the_outcome_of_a_transaction_available(world: World) -> None:
    clerk = await direct_clerk(world)
    with mock.patch.object(clerk, "_send_directly", lose_the_reply), pytest.raises(OutcomeUnknown) as raised:
        await clerk.atomic().put("a", "1").add("b", 1).commit(timeout=1)
    completed = clerk.direct.completed.total()
    while clerk.direct.completed.total() < completed + 2:
        await clerk.put("later", "")
    assert await world.clerk().settle(raised.value) and await clerk.get("b") == b"1"


@one_shard
async def test_a_write_waits_for_an_interrupted_direct_write_of_several_keys(world: World) -> None:
    for is_range in (False, True):
        clerk = await direct_clerk(world)
        with (
            mock.patch.object(clerk, "_send_directly", side_effect=Signal),
            mock.patch.object(clerk.direct, "_continue"),  # The outcome stays unknown.
        ):
            with pytest.raises(OutcomeUnknown):
                await (
                    clerk.delete_range("a", "c")
                    if is_range
                    else clerk.atomic().put("a", "").delete("b").commit()
                )
            await asyncio.sleep(MAX_SECONDS_TO_NEXT_WRITE)
            with pytest.raises(DeadlineExceeded, match="an earlier write of this clerk"):
                await clerk.put("b", "later", timeout=1)


@in_world(groups=(1, 2), controllers=1, shards=2)
async def test_only_a_transaction_within_one_group_is_direct(world: World) -> None:
    clerk = await direct_clerk(world)
    for other, is_direct in ((b"warm too", True), (b"\x01", False), (b"\xfe", False)):
        if is_direct or clerk._core.locate(other)[1] != clerk._core.locate(b"warm")[1]:
            completed = clerk.direct.completed.total()
            assert await clerk.atomic().put("warm", "1").put(other, "2").commit()
            assert (clerk.direct.completed.total() > completed) == is_direct
            assert await clerk.get(other) == b"2"
