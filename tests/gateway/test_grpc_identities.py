"""A gRPC write is applied once under its identity, and no other request is mistaken for its repetition."""

from contextvars import copy_context
from unittest import mock

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.gateway.principal import PRINCIPAL, Principal
from shardkv.gateway.service import _writing_call_of
from shardkv.server.writes.admission import Admission
from shardkv.state import commands, layout
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import ABANDON, DELETE, PUT, RENEW, TAG_SEQ
from shardkv.wire.kv.request_tags import RequestTag
from shardkv.wire.security.auth import Login
from tests.gateway.grpc_world import (
    HERE,
    THERE,
    FrontEnd,
    after_attempts,
    failure,
    identity,
    leader,
    request,
    service_at,
)
from tests.sim.world import World, in_world
from tests.state.versioned_groups import Groups

REFUSED = ("FAILED_PRECONDITION", "refused")
small_world = in_world(replicas=1, controllers=1)
# Each call increments `HERE`, and takes another way through the gateway.
INCREMENTS = {
    "single": lambda seq: ("Incr", pb.IncrRequest(key=HERE, by=1, identity=identity(seq))),
    "one group": lambda seq: ("Txn", request(seq, HERE)),
    "two groups": lambda seq: ("Txn", request(seq, HERE, THERE)),
    "another primary": lambda seq: ("Txn", request(seq, HERE, THERE + b"2")),
    "with reads": lambda seq: ("Txn", request(seq, HERE, read=[THERE])),
    "with results": lambda seq: ("Txn", request(seq, HERE, THERE, want_results=True)),
}


async def front_end_of(world: World, gid: int = 1) -> FrontEnd:
    await world.wait_for_levels()
    return FrontEnd(service_at(world, leader(world, gid), f"gateway-{gid}:1"))


@small_world
async def test_each_kind_of_call_refuses_the_identity_of_each_other_kind(world: World) -> None:
    here, there = await front_end_of(world), await front_end_of(world, 2)
    for seq, first in enumerate(INCREMENTS.values(), 1):
        reply = await here.call(*first(seq))
        for other in INCREMENTS.values():
            if other is first:
                assert await there.call(*other(seq)) == reply
            else:
                assert await failure(there.call(*other(seq))) == REFUSED
        assert await world.clerk().get(HERE) == b"%d" % seq


@small_world
async def test_a_transaction_is_refused_if_it_shares_any_shard_with_the_first_request(world: World) -> None:
    front_end, clerk = await front_end_of(world), world.clerk()
    await front_end.call("Put", pb.PutRequest(key=THERE, value=b"1", identity=identity(1)))
    assert await failure(front_end.call("Txn", request(1, HERE, THERE))) == REFUSED
    assert await clerk.multi_get([HERE, THERE]) == {HERE: None, THERE: b"1"}


@small_world
async def test_a_batch_is_compared_as_a_whole_and_another_shard_applies_its_writes(world: World) -> None:
    front_end, clerk = await front_end_of(world), world.clerk()
    increments = [{"incr": {"key": key, "by": 1}} for key in (HERE, HERE + b"2", THERE)]
    await front_end.call("Batch", pb.BatchRequest(operations=increments[:1], identity=identity(1)))
    reply = await front_end.call("Batch", pb.BatchRequest(operations=increments, identity=identity(1)))
    assert [result.error.reason for result in reply.results] == ["refused", "refused", ""]
    assert await clerk.multi_get([HERE, HERE + b"2", THERE]) == {HERE: b"1", HERE + b"2": None, THERE: b"1"}


@pytest.mark.parametrize("is_in_first", [True, False], ids=["first", "second"])
@pytest.mark.parametrize("invalid_key", [HERE * 5000, b""], ids=["long", "empty"])
@small_world
async def test_an_invalid_key_does_not_hide_the_reuse_of_an_identity(
    world: World, *, invalid_key: bytes, is_in_first: bool
) -> None:
    front_end = await front_end_of(world)
    first, second = ([{"put": {"key": HERE, "value": value}}] for value in (b"1", b"2"))
    (first if is_in_first else second).append({"put": {"key": invalid_key}})
    await front_end.call("Batch", pb.BatchRequest(operations=first, identity=identity(1)))
    reply = await front_end.call("Batch", pb.BatchRequest(operations=second, identity=identity(1)))
    assert reply.results[0].error.reason == "refused"
    assert await world.clerk().get(HERE) == b"1"


@small_world
async def test_a_caller_that_restarts_its_numbers_loses_no_batch(world: World) -> None:
    front_end = await front_end_of(world)

    def put(seq: int, value: bytes):
        operations = [{"put": {"key": HERE, "value": value}}]
        return front_end.call("Batch", pb.BatchRequest(operations=operations, identity=identity(seq, seq)))

    for seq in (1, 2):
        await put(seq, b"before")
    assert await failure(put(1, b"after")) == ("FAILED_PRECONDITION", "session-expired")


@pytest.mark.costly
@small_world
async def test_an_identity_stays_bound_through_a_restart_a_split_and_a_move(world: World) -> None:
    here, there = await front_end_of(world), await front_end_of(world, 2)
    await here.call("Incr", pb.IncrRequest(key=HERE + b"2", by=1, identity=identity(7, 1)))

    async def restart() -> None:
        await world.crash(await world.leader(1))
        await world.start_all()

    async def move() -> None:
        await world.move((await world.config()).lookup(HERE + b"2").id, 2)

    for change in (restart, lambda: world.split(1, HERE + b"1"), move):
        await change()
        await world.settle()
        other = pb.IncrRequest(key=HERE + b"2", by=2, identity=identity(7, 1))
        assert await failure(there.call("Incr", other)) == REFUSED
        repetition = pb.IncrRequest(key=HERE + b"2", by=1, identity=identity(7, 7))
        assert (await there.call("Incr", repetition)).value == 1


@small_world
async def test_grpc_cannot_repeat_a_write_without_an_identity(world: World) -> None:
    front_end, repeated = await front_end_of(world), after_attempts(1)
    fence = (await front_end.call("Hold", pb.HoldRequest(key=THERE, ttl_ms=60_000))).fence
    for method, write in (
        ("Incr", pb.IncrRequest(key=HERE, by=1)),
        ("Txn", request(0, HERE, THERE)),
        ("Renew", pb.RenewRequest(key=THERE, fence=fence)),  # This one releases the lock.
    ):
        call = front_end.call(method, write, metadata=repeated)
        assert await failure(call) == ("FAILED_PRECONDITION", "outcome-unknown")
    renewal = pb.RenewRequest(key=THERE, fence=fence, ttl_ms=60_000)
    assert (await front_end.call("Renew", renewal, metadata=repeated)).held
    assert not (await front_end.call("Txn", pb.TxnRequest(read=[HERE]), metadata=repeated)).read[0].found
    assert (await front_end.call(*INCREMENTS["single"](1), metadata=repeated)).value == 1


# ---- Tags in frames


def tagged(kind: int, value: bytes, now_ms: int = 0) -> bytes:
    tag = RequestTag.of(b"scope", 1, 0, value).pack()
    section = frames.pack_section(
        1, b"g" * 16, 0, bytes([kind, ABANDON]), [1, TAG_SEQ], [b"k"] * 2, [value, tag]
    )
    return frames.pack_frame(frames.WRITE, 0, now_ms, [section], version=frames.VERSION)


def put_tagged(groups: Groups, value: bytes) -> int:
    command = commands.frame(tagged(PUT, value, groups.now_ms), 1 << 20)
    (reply,) = frames.unpack_reply(groups.log(groups.owner(b"k")[0], command))[1]
    assert len(reply.statuses) == 2
    return reply.statuses[0]


@small_world
async def test_a_user_who_guesses_a_name_and_a_session_cannot_compute_their_tags(world: World) -> None:
    def tag_with(token: str) -> bytes:
        PRINCIPAL.set(Principal("ada", Login("ada", token)))
        write = pb.PutRequest(key=b"k", identity={"session": b"s" * 16, "seq": 1})
        return _writing_call_of(mock.Mock(time_remaining=lambda: 1.0), write)[0].tag

    first, again, guessed = (copy_context().run(tag_with, token) for token in ("real", "real", "guess"))
    assert first == again != guessed


def test_a_tag_costs_no_quota_and_does_not_delay_a_renewal() -> None:
    assert frames.count_operations(tagged(PUT, b"")) == 1
    assert frames.only_renews(tagged(RENEW, b"")) and not frames.only_renews(tagged(PUT, b""))


@pytest.mark.parametrize(("first_kind", "accepted"), [(DELETE, [bytes([DELETE, ABANDON])]), (PUT, [])])
def test_a_tag_enters_the_log_if_any_write_of_its_section_does(first_kind: int, accepted: list[bytes]) -> None:
    kinds, values = bytes([first_kind, PUT, ABANDON]), [b"", b"", RequestTag.of(b"", 1, 0, b"").pack()]
    section = frames.pack_section(0, frames.NO_SESSION, 0, kinds, [1, 2, TAG_SEQ], [b"aa", b"b", b"b"], values)
    frame, limits = frames.pack_frame(frames.WRITE, 0, 0, [section]), frames.Limits()
    admitted = Admission(frame, frames.check_frame(frame, frames.WRITE, limits), limits, has_space=False).frame
    assert [each.kinds for each in (frames.unpack_sections(admitted) if admitted else ())] == accepted


def test_a_group_of_level_13_stores_nothing_for_a_tag() -> None:
    groups = Groups(13)
    assert put_tagged(groups, b"1") == frames.Status.OK and groups.read(b"k")[0] == b"1"
    assert len(list(groups.machine(1).engine.scan(*layout.ALL_SESSIONS))) == 1


@pytest.mark.parametrize("chunks", range(3))
def test_a_tag_that_arrives_during_a_move_reaches_the_target(chunks: int) -> None:
    groups = Groups(14, 14)
    for key in (b"a", b"b"):
        groups.write(PUT, key, b"")
    steps = groups.move_in_steps(b"k", 2)
    for _ in range(chunks + 1):
        next(steps)
    assert put_tagged(groups, b"1") == frames.Status.OK
    list(steps)
    assert put_tagged(groups, b"2") == frames.Status.IDENTITY_REUSED
