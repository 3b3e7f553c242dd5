"""Frames and gRPC calls are admitted by the same rules. One table tests both front ends."""

import asyncio
from dataclasses import replace
from typing import Any, NamedTuple

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.access.authorizer import AccessControl
from shardkv.gateway.open_calls import LIMITS
from shardkv.shardctrler.access.accounts import Accounts, Role, User
from shardkv.shardctrler.access.quotas import Quota, Quotas
from shardkv.wire.kv import frames, transactions
from shardkv.wire.kv.frames import Limits
from shardkv.wire.kv.snapshots import Action, SnapshotRequest
from shardkv.wire.kv.watches import WATCHER_BYTES, Poll, WatchSegment, pack_poll, unpack_poll
from shardkv.wire.security.auth import Caller, Member
from shardkv.wire.security.secrets import Secrets, Verifier
from tests.gateway.grpc_world import HERE, THERE, FrontEnd, RpcFailure, failure, leader, lock_keys, service_at
from tests.sim.loop import run
from tests.sim.world import World, in_world

KEY, INSIDE, END = b"app/k", b"app/k/", b"app/l"
OK, DENIED, BUSY = "ok", "denied", "busy"


class Call(NamedTuple):
    """One request, as a gRPC call and as a stream call."""

    request: Any
    method: str
    payload: bytes


def framed(request: Any, method: str, kind: int, value: bytes = b"") -> Call:
    is_write = method == "kv.write"
    section = frames.pack_section(1, bytes(16), 0, bytes([kind]), [1] * is_write, [KEY], [value])
    return Call(request, method, frames.pack_frame(frames.WRITE if is_write else frames.READ, 0, 0, [section]))


BODY = transactions.pack(transactions.Body(writes=((frames.PUT, KEY, b""), (frames.PUT, END, b""))))
CALLS = {
    "Get": framed(pb.GetRequest(key=KEY), "kv.read", frames.GET),
    "Scan": framed(pb.ScanRequest(start=KEY, end=END), "kv.read", frames.RANGE, frames.pack_range(END, 0)),
    "Put": framed(pb.PutRequest(key=KEY), "kv.write", frames.PUT),
    "Batch": framed(pb.BatchRequest(operations=[{"put": {"key": KEY}}]), "kv.write", frames.PUT),
    "Txn": framed(pb.TxnRequest(write=[{"key": KEY}, {"key": END}]), "kv.write", frames.TRANSACT, BODY),
    "Hold": framed(pb.HoldRequest(key=KEY), "kv.write", frames.HOLD),
    "Renew": framed(pb.RenewRequest(key=KEY), "kv.write", frames.RENEW),
    "Release": framed(pb.ReleaseRequest(key=KEY), "kv.write", frames.RELEASE),
    "Watch": Call(
        pb.WatchRequest(start=KEY, end=END),
        "kv.watch",
        pack_poll(Poll(bytes(WATCHER_BYTES), 0, [WatchSegment(((KEY, END),), None, 1)])),
    ),
    "CloseSnapshot": Call(
        pb.CloseSnapshotRequest(), "kv.snapshot", SnapshotRequest(Action.CLOSE, bytes(16)).pack()
    ),
}
WRITES = {"Put", "Batch", "Txn", "Hold", "Renew", "Release"}
LIMITED = {"Get", "Scan", "Put", "Batch", "Txn", "Hold"}
SMALL = Quota(operations=1)
# Each row has the user `app`, the quotas, which are used up, and the rejected calls with their rejection.
ROWS: dict[str, tuple[User | None, Quotas, set[str], str]] = {
    "a writer": (User("app", Role.READ_WRITE, (b"app/",)), Quotas(), set(), OK),
    "a reader": (User("app", Role.READ_ONLY), Quotas(), WRITES, DENIED),
    "an unknown user": (None, Quotas(), set(CALLS), DENIED),
    "another prefix": (User("app", Role.READ_WRITE, (b"z",)), Quotas(), set(CALLS) - {"CloseSnapshot"}, DENIED),
    "one key": (User("app", Role.READ_WRITE, (KEY,)), Quotas(), {"Txn"}, DENIED),
    "an admin with a prefix": (User("app", Role.ADMIN, (b"z",)), Quotas(), set(), OK),
    "a user's quota": (User("app", Role.READ_WRITE), Quotas({"app": SMALL}), LIMITED, BUSY),
    "an admin's quota": (User("app", Role.ADMIN), Quotas({"app": SMALL}), set(), OK),
    "a prefix's quota": (User("app", Role.ADMIN), Quotas({}, {b"app/": SMALL}), LIMITED, BUSY),
    "the quota of a second key": (User("app", Role.READ_WRITE), Quotas({}, {END: SMALL}), {"Txn"}, BUSY),
    "a quota inside a range": (User("app", Role.READ_WRITE), Quotas({}, {INSIDE: SMALL}), {"Scan"}, BUSY),
}


class EmptyService:
    """Replies to every call that is admitted."""

    async def Watch(self, request: Any, context: Any) -> Any:
        yield pb.WatchReply()

    async def reply(self, request: Any, context: Any) -> Any:
        return pb.PutReply()

    def __getattr__(self, name: str) -> Any:
        return self.reply


async def by_grpc(access: AccessControl, name: str) -> str:
    try:
        await FrontEnd(EmptyService(), access, certified="app").call(name, CALLS[name].request)
    except RpcFailure as error:
        return error.reason
    return OK


async def by_stream(access: AccessControl, name: str) -> str:
    """Take the steps of `ServerStream._authorize`."""
    caller, (_, method, payload) = Caller("test", "app"), CALLS[name]
    if access.rejection(caller, method, payload) is not None:
        return DENIED
    if access.charge_request(caller, method, payload):
        return BUSY
    admitted = access.admit(caller, method, payload)
    if method == "kv.watch":
        return DENIED if unpack_poll(admitted).segments[0].is_denied else OK
    kind = 0 if method == "kv.snapshot" else next(iter(frames.unpack_sections(admitted))).kinds[0]
    return DENIED if kind == frames.FORBIDDEN else BUSY if kind >= frames.FIRST_BUSY else OK


@pytest.mark.parametrize("front_end", [by_stream, by_grpc])
@pytest.mark.parametrize("row", ROWS)
def test_both_front_ends_admit_the_same_calls(row: str, front_end: Any) -> None:
    user, quotas, rejected, rejection = ROWS[row]
    accounts = Accounts(1, True, {"app": user} if user else {}, quotas)
    access = AccessControl(lambda: accounts, Member("c", 1, 1), Secrets(), True, Limits())
    access.quotas._clock = lambda: 0.0
    access.quotas.charge_call("app", "test", "kv.read", [(frames.GET, [KEY, INSIDE, END])] * 10, 0)
    outcomes = {name: run(front_end(access, name)) for name in CALLS}
    assert outcomes == {name: rejection if name in rejected else OK for name in CALLS}


WAITING_CALLS = {
    "Get": pb.GetRequest(key=HERE),
    "Put": pb.PutRequest(key=HERE, value=b"late"),
    "Batch": pb.BatchRequest(operations=[{"put": {"key": HERE, "value": b"late"}}]),
    "Txn": pb.TxnRequest(write=[{"key": HERE, "put": b"late"}]),
}
WRITER = User("app", Role.READ_WRITE, (), Verifier.of("token"))
CHANGES = {
    "removed": ({}, set(WAITING_CALLS)),
    "new token": ({"app": replace(WRITER, verifier=Verifier.of("other"))}, set(WAITING_CALLS)),
    "other prefix": ({"app": replace(WRITER, prefixes=(b"z",))}, set(WAITING_CALLS)),
    "read-only": ({"app": replace(WRITER, role=Role.READ_ONLY)}, set(WAITING_CALLS) - {"Get"}),
}


@pytest.mark.costly
@pytest.mark.parametrize("change", CHANGES)
@in_world(replicas=1, controllers=1)
async def test_a_waiting_call_loses_its_permission_with_its_user(world: World, *, change: str) -> None:
    accounts = Accounts(1, True, {"app": WRITER})
    access = AccessControl(lambda: accounts, Member("c", 1, 1), Secrets(), False, Limits())
    front_end = FrontEnd(service_at(world, leader(world, 1)), access)
    await lock_keys(world, HERE, THERE)
    calls = {
        name: asyncio.create_task(front_end.call(name, sent, 60, [("authorization", "Bearer app:token")]))
        for name, sent in WAITING_CALLS.items()
    }
    await asyncio.sleep(0.1)
    users, denied = CHANGES[change]
    accounts = Accounts(2, True, users)
    await asyncio.wait(calls.values())
    reasons = {name: call.exception().reason for name, call in calls.items() if call.exception()}
    assert reasons == dict.fromkeys(denied, DENIED)
    assert await world.clerk().get(HERE) == b"1"


@in_world(replicas=1, controllers=1)
async def test_a_process_that_stops_ends_its_waiting_calls_with_a_reason(world: World) -> None:
    front_end, clock = FrontEnd(service_at(world, leader(world, 1))), asyncio.get_running_loop().time
    world.kill(world.of(2)[0], power=False)
    waiting = asyncio.create_task(front_end.call("Get", pb.GetRequest(key=THERE), 60))
    await asyncio.sleep(1)
    front_end.interceptor.calls.begin_stop()
    began = clock()
    assert await failure(waiting) == ("UNAVAILABLE", "not-reachable")
    assert clock() - began == pytest.approx(LIMITS.call_grace_seconds, abs=0.5)
