"""The gRPC call `Batch`, in a simulated cluster."""

from itertools import product
from unittest import mock

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.gateway.batch import MAX_OPERATIONS, _identity_of_writes
from shardkv.gateway.executor import WriteIdentity
from shardkv.raft.protocol.space import Space
from shardkv.server.writes import admission
from shardkv.wire.kv.frames import Limits
from shardkv.wire.sessions import MAX_SEQ_WINDOW
from tests.gateway.grpc_world import (
    HERE,
    SESSION,
    THERE,
    Context,
    FrontEnd,
    after_attempts,
    failure,
    follower,
    identity,
    service_at,
)
from tests.helpers.waiting import eventually
from tests.sim.world import World, in_world


@in_world()
async def test_operations_on_one_key_take_effect_in_order(world: World) -> None:
    steps = [
        ({"get": {"key": HERE}}, {"get": {}}),
        ({"put": {"key": HERE, "value": b"1"}}, {"put": {}}),
        ({"put": {"key": THERE, "value": b"text", "ttl_ms": 60_000}}, {"put": {}}),
        ({"append": {"key": HERE, "value": b"0"}}, {"append": {}}),
        ({"incr": {"key": HERE, "by": 1}}, {"incr": {"value": 11}}),
        ({"incr": {"key": HERE, "by": 1}}, {"incr": {"value": 12}}),
        ({"get": {"key": HERE, "stale": True}}, {"get": {"found": True, "value": b"12"}}),
        ({"cas": {"key": HERE, "expected": b"12", "value": b"13"}}, {"cas": {"swapped": True}}),
        ({"expire": {"key": THERE}}, {"expire": {"existed": True}}),
        ({"ttl": {"key": THERE}}, {"ttl": {"found": True}}),
        ({"delete": {"key": HERE}}, {"delete": {"existed": True}}),
    ]
    request = pb.BatchRequest(operations=[operation for operation, _ in steps])
    reply = await service_at(world, follower(world, 1)).Batch(request, Context())
    assert reply == pb.BatchReply(results=[result for _, result in steps])


@pytest.mark.costly
@in_world()
async def test_a_rejected_operation_does_not_affect_the_others(world: World) -> None:
    await world.clerk().put(THERE, "text")
    operations = [
        {"incr": {"key": THERE, "by": 1}},
        {"put": {"key": b""}},
        {"append": {"key": HERE, "value": bytes(9 << 20)}},
        {"append": {"key": HERE, "value": b"x"}},
    ]
    for gid in (1, 2):
        request = pb.BatchRequest(operations=operations, identity=identity(1))
        reply = await service_at(world, follower(world, gid)).Batch(request, Context())
        assert [result.error.reason for result in reply.results] == ["not-a-number", "invalid", "too-large", ""]
        assert reply.errors == 3
    assert await world.clerk().get(HERE) == b"x"


@in_world(replicas=1, controllers=1)
async def test_a_malformed_batch_changes_nothing(world: World) -> None:
    service, put = service_at(world, world.of(1)[0].server), {"put": {"key": HERE}}
    for operations, reason in (
        ([put] * (MAX_OPERATIONS + 1), "too-large"),
        ([put, {}], "invalid"),
        ([put, {"put": {"key": HERE, "identity": identity(1)}}], "invalid"),
    ):
        call = service.Batch(pb.BatchRequest(operations=operations), Context())
        assert await failure(call) == ("INVALID_ARGUMENT", reason)
    assert await world.clerk().get(HERE) is None
    assert await service.Batch(pb.BatchRequest(), Context()) == pb.BatchReply()


@pytest.mark.costly
@in_world(replicas=1, controllers=1)
async def test_large_batches_are_split_into_frames_and_their_replies_are_bounded(world: World) -> None:
    service, keys = service_at(world, world.of(1)[0].server), [THERE + bytes([n]) for n in range(10)]
    puts = [{"put": {"key": key, "value": bytes(1 << 20)}} for key in keys]
    assert not (await service.Batch(pb.BatchRequest(operations=puts), Context(60))).errors
    reply = await service.Batch(
        pb.BatchRequest(operations=[{"get": {"key": key}} for key in keys]), Context(60)
    )
    assert [len(result.get.value) or result.error.reason for result in reply.results] == (
        [1 << 20] * 3 + ["too-large"] * 7
    )
    assert reply.ByteSize() < 4 << 20


@pytest.mark.costly
@in_world()
async def test_a_batch_that_was_partly_done_can_be_repeated(world: World) -> None:
    service = service_at(world, follower(world, 1))
    operations = [{"incr": {"key": key, "by": 1}} for key in (HERE, THERE)]
    request = pb.BatchRequest(operations=operations, identity=identity(1))
    for process in world.of(2):
        world.kill(process, power=False)
    assert await failure(service.Batch(request, Context())) == ("UNAVAILABLE", "outcome-unknown")
    for process in world.of(2):
        await world.start(process)
    assert [result.incr.value for result in (await service.Batch(request, Context(30))).results] == [1, 1]
    request.identity.seq = 2
    assert [result.incr.value for result in (await service.Batch(request, Context())).results] == [2, 2]


@in_world(replicas=1, controllers=1)
async def test_a_batch_that_may_be_repeated_cannot_read_a_key_and_then_write_it(world: World) -> None:
    front_end, clerk = FrontEnd(service_at(world, world.of(1)[0].server)), world.clerk()
    incr, other = {"incr": {"key": HERE, "by": 1}}, {"put": {"key": THERE}}
    for read in ({"get": {"key": HERE}}, {"get": {"key": HERE, "stale": True}}, {"ttl": {"key": HERE}}):
        for operations in ([other, read, incr], [incr, read, incr]):
            request = pb.BatchRequest(operations=operations, identity=identity(1))
            assert await failure(front_end.call("Batch", request)) == ("FAILED_PRECONDITION", "refused")
    assert await clerk.count() == 0

    request = pb.BatchRequest(operations=[incr, {"get": {"key": HERE}}], identity=identity(1))
    for _ in range(2):
        assert (await front_end.call("Batch", request)).results[1].get.value == b"1"
    request = pb.BatchRequest(operations=[{"get": {"key": HERE}}, incr])
    assert (await front_end.call("Batch", request)).results[0].get.value == b"1"
    repetition = front_end.call("Batch", request, metadata=after_attempts(1))
    assert await failure(repetition) == ("FAILED_PRECONDITION", "outcome-unknown")
    assert await clerk.get(HERE) == b"2"


@in_world(replicas=1, controllers=1)
async def test_a_write_that_found_no_space_is_not_repeated_after_a_later_write(world: World) -> None:
    (process,), clerk, other = world.of(1), world.clerk(), HERE + b"2"
    service = service_at(world, process.server)
    operations = [{"put": {"key": HERE}}, {"delete": {"key": HERE}}, {"delete": {"key": other}}]

    async def reasons(request: pb.BatchRequest) -> list[str]:
        return [result.error.reason for result in (await service.Batch(request, Context())).results]

    await clerk.put(HERE, "old")
    world.set_space(process, Space.LOW)
    await eventually(lambda: not process.raft.has_space)
    assert await reasons(pb.BatchRequest(operations=operations)) == ["out-of-space", "", ""]
    request = pb.BatchRequest(operations=operations, identity=identity(1))
    first = await reasons(request)
    world.set_space(process, Space.ENOUGH)
    await eventually(lambda: process.raft.has_space)
    assert await reasons(request) == ["", "", ""]
    assert await clerk.get(HERE) is None
    assert first == ["out-of-space", "out-of-space", ""]


@in_world(replicas=1, controllers=1)
async def test_space_that_returns_during_a_batch_does_not_reorder_its_writes(world: World) -> None:
    service, statuses_of = service_at(world, world.of(1)[0].server), admission._admission_statuses
    puts = [{"put": {"key": HERE, "value": value}} for value in (b"first", bytes(9 << 20), b"last")]
    request, spaces = pb.BatchRequest(operations=puts, identity=identity(1)), iter([False])

    def lack_space_once(section, kind, limits, has_space, *others):
        return statuses_of(section, kind, limits, next(spaces, True), *others)

    await world.clerk().put(HERE, "old")
    world.set_space(world.of(1)[0], Space.LOW)
    await eventually(lambda: not world.of(1)[0].raft.has_space)
    with mock.patch.object(admission, "_admission_statuses", lack_space_once):
        assert (await service.Batch(request, Context())).results[0].error.reason == "out-of-space"
        assert (await service.Batch(request, Context())).errors == 1
    assert await world.clerk().get(HERE) == b"last"


def test_the_numbers_of_batches_never_collide_and_only_acknowledged_ones_are_forgotten() -> None:
    seqs = [0, 1, 2, 1023, 1024, 1025, 2049, MAX_SEQ_WINDOW - 1, MAX_SEQ_WINDOW + 1, 10**12]
    first = {seq: _identity_of_writes(WriteIdentity(SESSION, seq, 0, seq)) for seq in seqs}
    numbers = {(each.session, each.seq + n) for each in first.values() for n in range(MAX_OPERATIONS)}
    assert len(numbers) == len(seqs) * MAX_OPERATIONS
    for seq, acked_below in product(seqs, seqs):
        if acked_below <= seq < acked_below + MAX_SEQ_WINDOW:
            derived = _identity_of_writes(WriteIdentity(SESSION, seq, 0, acked_below))
            assert derived.seq + MAX_OPERATIONS < derived.acked_below + MAX_SEQ_WINDOW
            for other in seqs:
                if first[other].session == derived.session:
                    assert (first[other].seq < derived.acked_below) == (other < acked_below)


@in_world()
async def test_every_write_of_a_batch_has_a_number_of_its_own(world: World) -> None:
    service = service_at(world, follower(world, 1))
    incr, append = {"incr": {"key": HERE, "by": 1}}, {"append": {"key": HERE, "value": b"0"}}
    for _ in range(2):  # The second batch borrows the session of the first.
        await service.Batch(pb.BatchRequest(operations=[incr] * 3), Context())
    stages = pb.BatchRequest(operations=[incr, append, incr], identity=identity(1))
    for _ in range(2):
        assert [result.incr.value for result in (await service.Batch(stages, Context())).results] == [7, 0, 71]
    assert await world.clerk().get(HERE) == b"71"


@pytest.mark.costly
@in_world()
async def test_a_small_write_does_not_overtake_one_that_waits_for_the_next_frame(world: World) -> None:
    large = bytes(Limits().value_bytes - 1000)
    values = [large] * (Limits().frame_bytes // 8 // len(large) + 1) + [b"last"]
    request = pb.BatchRequest(operations=[{"put": {"key": HERE, "value": value}} for value in values])
    assert not (await service_at(world, follower(world, 1)).Batch(request, Context(30))).errors
    assert await world.clerk().get(HERE) == b"last"
