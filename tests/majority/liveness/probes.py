"""The calls that must work, by clerks and by gRPC callers. All have the default timeout.

Each probe has its own clerk and its own keys, so that it cannot profit from what another one has found out.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from random import Random

from shardkv import shardkv_pb2 as pb
from shardkv.client import AsyncShardClerk, ShardKVError
from shardkv.wire.util.tasks import cancel_and_wait
from tests.gateway.grpc_world import MAX_ATTEMPTS, FrontEnd, RpcFailure, after_attempts, service_at
from tests.majority.liveness.model import Caller, Model, Place
from tests.majority.liveness.operations import AREAS
from tests.majority.liveness.situation import CLIENT, Situation
from tests.sim.environment.network import SimDialer
from tests.sim.processes import Process
from tests.sim.world import START_MS, World

DEFAULT_TIMEOUT_SECONDS = 10.0
STORED = b"stored"  # The name and the value of a key that each area has from the beginning.
REPEAT_SECONDS = 0.5  # A call on an unavailable key is repeated this long after it has failed.
TTL_SECONDS = 1.0
EXPIRY_SECONDS = 15.0  # A key may outlive its TTL by this much, after an election or a move.


def stored_key(area: bytes) -> bytes:
    return area + STORED


def new_clerk(world: World, address: str = CLIENT, timeout: float = DEFAULT_TIMEOUT_SECONDS) -> AsyncShardClerk:
    """A clerk that ends with the simulation."""
    dialer = SimDialer(world.network, address)
    clerk = AsyncShardClerk(world.controllers, timeout, dialer=dialer, rng=Random(world.rng.random()))
    # As a real clerk does, it notices by its wall clock that its time is outdated after a long pause.
    clerk._core.clocks.wall_clock = lambda: START_MS / 1000 + asyncio.get_running_loop().time()
    return clerk


# ---- Calls of a clerk. Each gets one or two keys that are its own.


async def get(clerk, key) -> None:
    assert await clerk.get(stored_key(key[:1])) == STORED


async def scan(clerk, key) -> None:
    assert [value async for _, value in clerk.scan(prefix=stored_key(key[:1]))] == [STORED]


async def watch(clerk, key) -> None:
    async with asyncio.timeout(DEFAULT_TIMEOUT_SECONDS), clerk.watch(stored_key(key[:1])) as events:
        while getattr(await events.next(), "value", None) != STORED:
            pass


async def delete(clerk, key) -> None:
    await clerk.delete(key)


async def put(clerk, key) -> None:
    await clerk.put(key, "1")


async def watch_a_put(clerk, key) -> None:
    async with asyncio.timeout(DEFAULT_TIMEOUT_SECONDS), clerk.watch(key) as events:
        await events.next()
        await clerk.put(key, "watched")
        while getattr(await events.next(), "value", None) != b"watched":
            pass


async def lock(clerk, key) -> None:
    async with asyncio.timeout(DEFAULT_TIMEOUT_SECONDS), clerk.lock(key) as held:
        assert held.held


async def expire(clerk, key) -> None:
    await clerk.put(key, "1", ttl=TTL_SECONDS)
    async with asyncio.timeout(TTL_SECONDS + EXPIRY_SECONDS):
        while await clerk.get(key) is not None:
            await asyncio.sleep(TTL_SECONDS)


async def transact(clerk, key, other_key) -> None:
    assert await clerk.atomic().put(key, "1").put(other_key, "1").commit()


# ---- Calls over gRPC


async def with_retries(front_end: FrontEnd, method: str, request):
    """Call under the retry policy of docs/guide/grpc.md, but always at the same replica."""
    clock = asyncio.get_running_loop().time
    deadline = clock() + DEFAULT_TIMEOUT_SECONDS
    for attempts in range(MAX_ATTEMPTS - 1):
        try:
            return await front_end.call(method, request, deadline - clock(), after_attempts(attempts))
        except RpcFailure as error:
            if error.code != "UNAVAILABLE" or clock() >= deadline:
                raise
    return await front_end.call(method, request, deadline - clock(), after_attempts(MAX_ATTEMPTS - 1))


async def grpc_get(front_end, key) -> None:
    request = pb.GetRequest(key=stored_key(key[:1]))
    assert (await with_retries(front_end, "Get", request)).value == STORED


async def grpc_put(front_end, key) -> None:
    await with_retries(front_end, "Put", pb.PutRequest(key=key, value=b"1"))


async def grpc_transact(front_end, key, other_key) -> None:
    request = pb.TxnRequest(write=[{"key": each, "put": b"1"} for each in (key, other_key)])
    assert (await with_retries(front_end, "Txn", request)).done


Call = Callable[..., Awaitable[None]]
Rule = Callable[[Model, Caller, Place], bool]
CLERK_CALLS: dict[Call, Rule] = {
    **dict.fromkeys([get, scan, watch], Model.can_read),
    delete: Model.can_delete,
    **dict.fromkeys([put, watch_a_put, lock, expire, transact], Model.can_write),
}
GRPC_CALLS: dict[Call, Rule] = {
    grpc_get: Model.can_read,
    grpc_put: Model.can_write,
    grpc_transact: Model.can_write,
}


@dataclass
class Probe:
    """One kind of call by one caller."""

    call: Call
    rule: Rule
    caller: Caller
    client: AsyncShardClerk | FrontEnd
    server: Process | None = None  # The replica that a gRPC caller is connected to.

    @property
    def name(self) -> str:
        age = "running" if self.caller.known_replicas else "new"
        return f"{self.call.__name__} by a {age} caller at {self.caller.address}"

    def key_sets(self) -> list[list[bytes]]:
        """The keys of each call. A transaction has keys in two shards."""
        keys = [area + self.name.encode() for area in AREAS]
        if self.call in (transact, grpc_transact):
            return [[keys[n], keys[n + len(keys) // 2]] for n in range(len(keys) // 2)]
        return [[key] for key in keys]

    def must_work(self, situation: Situation, keys: list[bytes]) -> bool:
        model = situation.model
        if self.server and self.server.address not in model.candidates(self.server.gid):
            return False  # The caller's retry would go to another replica.
        places = [situation.place_of(each) for key in keys for each in (key, stored_key(key[:1]))]
        return all(place is not None and self.rule(model, self.caller, place) for place in places)


def new_probes(
    world: World, server: Process | None, known_replicas: frozenset[str] = frozenset()
) -> list[Probe]:
    """A probe for each call. `server` gets the gRPC calls, and forwards them from its own address."""
    caller = Caller(CLIENT, known_replicas)
    probes = [Probe(call, rule, caller, new_clerk(world)) for call, rule in CLERK_CALLS.items()]
    for call, rule in GRPC_CALLS.items() if server else ():
        front_end = FrontEnd(service_at(world, server.group, server.address))
        probes.append(Probe(call, rule, Caller(server.address, known_replicas), front_end, server))
    return probes


async def running_probes(world: World, server: Process) -> list[Probe]:
    """Probes whose callers have the current map, because they have made a call."""
    probes = new_probes(world, server, frozenset(world.processes))
    for probe in probes:
        if probe.server is None:
            await get(probe.client, AREAS[0])
        else:
            # A replica has one map for single keys and one for transactions, and loads each when it needs it.
            for key, other_key in zip(AREAS, reversed(AREAS), strict=True):
                await grpc_get(probe.client, key)
                if probe.call is grpc_transact:
                    await grpc_transact(probe.client, key, other_key)
    return probes


async def failure_of(call: Awaitable[None]) -> str:
    """The error of a call that is not served, or an empty string. A wrong result raises AssertionError."""
    try:
        await call
    except (ShardKVError, RpcFailure, TimeoutError) as error:
        return f"{type(error).__name__}: {error}"
    return ""


async def _keep_calling(probe: Probe, keys: list[bytes]) -> None:
    """Keep a call pending for as long as it fails."""
    while await failure_of(probe.call(probe.client, *keys)):
        await asyncio.sleep(REPEAT_SECONDS)


async def run_probes(world: World, probes: list[Probe], lead_seconds: float) -> tuple[int, list[str]]:
    """Make each call that must work. Returns their number, and the failures.

    The same callers also wait for their other keys, which must not hold these calls up. They begin with that
    `lead_seconds` earlier.
    """
    before = Situation(world)
    calls, pending = [], []
    for probe in probes:
        demanded = [keys for keys in probe.key_sets() if probe.must_work(before, keys)]
        calls += [(probe, keys) for keys in demanded]
        others = [keys for keys in probe.key_sets() if demanded and keys not in demanded]
        pending += [asyncio.create_task(_keep_calling(probe, keys)) for keys in others]
    await asyncio.sleep(lead_seconds if pending else 0.0)
    errors = await asyncio.gather(*(failure_of(probe.call(probe.client, *keys)) for probe, keys in calls))
    for task in pending:
        if task.done():
            task.result()  # A call that need not work must still not give a wrong result.
    await cancel_and_wait(*pending)
    after = Situation(world)  # The planner may have changed a group's members or its leader meanwhile.
    failures = [
        f"{probe.name} in area {'+'.join(key[:1].decode() for key in keys)}: {error}"
        for (probe, keys), error in zip(calls, errors, strict=True)
        if error and probe.must_work(after, keys)
    ]
    return len(calls), failures
