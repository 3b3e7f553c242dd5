"""gRPC calls fail with the status codes and reasons of version 0.4, on which programs depend."""

import asyncio
from typing import NoReturn
from unittest import mock

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.client import errors
from shardkv.gateway import clerks
from shardkv.gateway.controller import ControllerService
from shardkv.gateway.errors import CallFailed, ErrorCode
from shardkv.raft.errors import Busy, OutOfSpace
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.server import ControllerServer
from shardkv.wire.calls import Code, reject
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import Status
from tests.gateway.grpc_world import HERE, SESSION, THERE, Context, failure, follower, leader, service_at
from tests.sim.environment.network import SimDialer
from tests.sim.world import World, in_world

REFUSED = "FAILED_PRECONDITION", "refused"


def puts(*keys: bytes) -> pb.TxnRequest:
    return pb.TxnRequest(write=[{"key": key, "put": b""} for key in keys])


def pin(issued_ms: int = 0) -> ctl.AdminRequest:
    return ctl.AdminRequest(session=SESSION, seq=1, issued_ms=issued_ms, pin=ctl.Pin(shard=1, pinned=True))


def controller_at(world: World, server: ControllerServer) -> ControllerService:
    return ControllerService(server, False, lambda _: SimDialer(world.network, "gateway:1"))


@pytest.mark.costly
@in_world()
async def test_each_rejection_of_a_group_gets_its_grpc_status(world: World) -> None:
    server = leader(world, 1)
    for rejection, of_put, of_txn in (
        (Busy("overloaded"), ("UNAVAILABLE", "busy"), ("RESOURCE_EXHAUSTED", "busy")),
        (OutOfSpace("full"), ("UNAVAILABLE", "out-of-space"), REFUSED),
        (Status.OUT_OF_SPACE, ("RESOURCE_EXHAUSTED", "out-of-space"), REFUSED),
        (Status.RESTORING, ("UNAVAILABLE", "restoring"), REFUSED),
        (Status.BAD_OPERATION, ("INVALID_ARGUMENT", "invalid"), REFUSED),
        (Status.LOCKED, ("UNAVAILABLE", "locked"), ("ABORTED", "conflict")),
        (Status.NOT_A_NUMBER, ("FAILED_PRECONDITION", "not-a-number"), REFUSED),
        (Status.OVERFLOW, ("OUT_OF_RANGE", "overflow"), REFUSED),
        (Status.VALUE_TOO_LARGE, ("INVALID_ARGUMENT", "too-large"), ("INVALID_ARGUMENT", "too-large")),
        (
            Status.SESSION_EXPIRED,
            ("FAILED_PRECONDITION", "session-expired"),
            ("DEADLINE_EXCEEDED", "outcome-unknown"),
        ),
    ):

        async def write(frame: bytes, rejection: Exception | Status = rejection) -> bytes:
            if isinstance(rejection, Exception):
                raise rejection
            return frames.pack_reply(server.now_ms(), [frames.pack_results(bytes([rejection]), None)])

        server.write = server._writes.write = write  # For its own gateway, and for calls from elsewhere.
        server.group_commit.submit = lambda *_: False
        for service in (service_at(world, server), service_at(world, follower(world, 2))):
            assert await failure(service.Put(pb.PutRequest(key=HERE), Context(1))) == of_put
            assert await failure(service.Txn(puts(HERE), Context(1))) == of_txn


@in_world()
async def test_a_transaction_over_several_groups_is_refused(world: World) -> None:
    service = service_at(world, leader(world, 1))
    for key in (b"", bytes(1 << 16)):
        assert await failure(service.Txn(puts(key, THERE), Context())) == REFUSED
    for error in (errors.OutOfSpace, errors.BeingRestored, errors.KeyTooLarge):

        async def transact(*_: object, error: type[Exception] = error) -> NoReturn:
            raise error("rejected")

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(clerks, "transact", transact)
            assert await failure(service.Txn(puts(HERE, THERE), Context())) == REFUSED


@pytest.mark.costly
@in_world(controllers=3)
async def test_a_controller_waits_for_an_election_but_not_for_a_quorum(world: World) -> None:
    old = await world.leader(0)
    survivor, other = (each for each in world.of(0) if each is not old)
    service = controller_at(world, survivor.server)
    world.kill(old, power=False)
    assert not (await service.Admin(pin(survivor.server.replica.now_ms()), Context(30))).refusal
    assert ctl.Config.FromString(await service.Query(ctl.QueryRequest(latest=True), Context(30))).shards

    world.kill(other, power=False)
    await asyncio.sleep(10)
    for call in (service.Admin(pin(), Context()), service.Query(ctl.QueryRequest(latest=True), Context())):
        assert await failure(call) == ("FAILED_PRECONDITION", "not-leader")


@in_world(controllers=3)
async def test_every_controller_reports_an_overloaded_leader_alike(world: World) -> None:
    async def admin(request: ctl.AdminRequest) -> NoReturn:
        raise Busy("overloaded")

    (await world.leader(0)).server.admin = admin
    for process in world.of(0):
        call = controller_at(world, process.server).Admin(pin(), Context())
        assert await failure(call) == ("UNAVAILABLE", "busy")


@in_world(groups=(1,), replicas=1, controllers=3)
async def test_every_controller_passes_on_the_delay_of_a_busy_leader(world: World) -> None:
    (await world.leader(0)).server.admin = mock.AsyncMock(side_effect=Busy.after("overloaded", 1.2341))
    for process in world.of(0):
        with pytest.raises(CallFailed, match=r"^overloaded; come back in 1235 ms$") as failed:
            await controller_at(world, process.server).Admin(pin(), Context())
        assert failed.value.retry_after == 1.235


@in_world(groups=(1,), replicas=1, controllers=3)
async def test_a_forwarded_admin_request_may_have_been_applied_before_its_error(world: World) -> None:
    leader = await world.leader(0)
    await asyncio.sleep(1)
    service = controller_at(world, next(each for each in world.of(0) if each is not leader).server)
    for reply, first in ((b"\xff", ErrorCode.UNKNOWN), (reject(Code.BAD_REQUEST, "old"), ErrorCode.INVALID)):
        service._dial = lambda login, reply=reply: mock.AsyncMock(call=mock.AsyncMock(return_value=reply))
        with pytest.raises(CallFailed) as failed:
            await service.Admin(pin(), Context())
        assert failed.value.code is first
        assert failed.value.for_whole_write(has_identity=False, is_repetition=True).code is ErrorCode.UNKNOWN
