"""gRPC callers that retry as docs/guide/grpc.md advises, and a checker of what their errors prove.

Each write appends a unique token to its keys, so the final values show how often it was applied. The callers
run in simulated clusters (`python -m tests.sim.grpc_callers --seeds 100`), and in `make chaos`.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from random import Random
from typing import Any
from unittest import mock

from shardkv import shardkv_pb2 as pb
from shardkv.gateway import open_calls
from shardkv.gateway.parking import OpenCall
from shardkv.shardctrler.client import AdminRefused
from tests.gateway.grpc_world import RpcFailure, SimChannel
from tests.sim.environment.network import NetworkFaults
from tests.sim.seeds import (
    run_command,
)
from tests.sim.workloads.timeouts import checking_timeouts
from tests.sim.world import World, in_world

APPLIED, NO_EFFECT, UNKNOWN = "were applied", "had no effect", "have an unknown outcome"
INCONCLUSIVE = ("", "outcome-unknown", "session-expired", "internal")
# After a repetition by hand, these reasons describe only that call.
REJECTIONS = ("busy", "out-of-space", "denied", "not-leader", "wrong-group", "refused")
TIMEOUTS = (0.05, 0.5, 1.0, 3.0, 8.0)

# Calls a method with a request and a timeout, under a retry policy. Raises RpcFailure.
Send = Callable[[str, Any, float], Awaitable[Any]]


@dataclass
class Write:
    token: bytes
    keys: list[bytes]
    method: str
    has_identity: bool
    conclusion: str = UNKNOWN
    last_reason: str = ""


class GrpcCallers:
    def __init__(self, seed: int, keys: Sequence[bytes], send: Send) -> None:
        self.keys, self.writes = list(keys), list[Write]()
        self._rng, self._send = Random(seed), send
        self._tasks: list[asyncio.Task[None]] = []
        self._lost: list[asyncio.Task[None]] = []
        self._stop = False

    def start(self, callers: int) -> None:
        self._tasks += [asyncio.create_task(self._run(number)) for number in range(callers)]

    async def stop(self) -> None:
        self._stop = True
        await asyncio.gather(*self._tasks)
        await asyncio.gather(*self._lost)

    async def _run(self, number: int) -> None:
        rng, seq = self._rng, 0
        session = rng.randbytes(16)
        while not self._stop:
            seq += 1
            identity = pb.Identity(session=session, seq=seq) if rng.random() < 0.7 else None
            token, keys = b"%d.%d" % (number, seq), rng.sample(self.keys, rng.choice((1, 2)))
            method, request = self._request(token + b";", keys, identity)
            write = Write(token, keys, method, identity is not None)
            self.writes.append(write)
            is_by_hand = identity is not None and rng.random() < 0.4
            if is_by_hand:  # The caller never gets the reply to its first call, which goes on at its replica.
                self._lost.append(asyncio.create_task(self._call_and_lose_reply(method, request)))
                await asyncio.sleep(rng.uniform(0, 0.02))
            try:
                reply = await self._send(method, request, rng.choice(TIMEOUTS))
            except RpcFailure as failure:
                write.last_reason = failure.reason
                if failure.reason not in INCONCLUSIVE and not (is_by_hand and failure.reason in REJECTIONS):
                    write.conclusion = NO_EFFECT
            else:
                assert getattr(reply, "done", True) and not getattr(reply, "errors", 0), (request, reply)
                write.conclusion = APPLIED
            await asyncio.sleep(rng.uniform(0, 0.2))

    async def _call_and_lose_reply(self, method: str, request: Any) -> None:
        with suppress(RpcFailure):
            await self._send(method, request, max(TIMEOUTS))

    def _request(self, value: bytes, keys: list[bytes], identity: pb.Identity | None) -> tuple[str, Any]:
        kind = self._rng.randrange(5)
        if kind == 0 and len(keys) == 1:
            return "Append", pb.AppendRequest(key=keys[0], value=value, identity=identity)
        if kind <= 1:
            operations = [{"append": {"key": key, "value": value}} for key in keys]
            return "Batch", pb.BatchRequest(operations=operations, identity=identity)
        writes, reads = [{"key": key, "append": value} for key in keys], keys[:1] if kind == 2 else []
        return "Txn", pb.TxnRequest(write=writes, read=reads, want_results=kind == 3, identity=identity)

    def verify(self, final: Mapping[bytes, bytes | None]) -> Counter[str]:
        """Check the callers' conclusions against the final values, and count them. Raises AssertionError."""
        found = {key: Counter((final[key] or b"").split(b";")) for key in self.keys}
        for write in self.writes:
            counts = [found[key][write.token] for key in write.keys]
            claim = f"{write} was applied {counts} times"
            assert write.conclusion != NO_EFFECT or not any(counts), claim
            assert write.conclusion != APPLIED or all(counts), claim
            assert not write.has_identity or max(counts) <= 1, claim
            assert write.method != "Txn" or len(set(counts)) == 1, claim
        return Counter(write.conclusion for write in self.writes)


# ---- In the simulator

KEYS = [bytes([first]) for first in (0x10, 0x50, 0x90, 0xD0)]
FAULTS = ("lose the quorum", "restart", "move", "split", "merge")
PARKED = "were parked"


async def disturb(world: World, rng: Random, fault: str) -> None:
    key = rng.choice(KEYS)
    shard = (await world.config()).lookup(key)
    leader = await world.leader(shard.gid)
    if fault == "restart":
        await world.restart(leader)
    elif fault == "lose the quorum":
        followers = [process for process in world.of(shard.gid) if process is not leader]
        for process in followers:
            world.kill(process, power=False)
        await asyncio.sleep(rng.uniform(3, 7))
        for process in followers:
            await world.start(process)
    else:
        with suppress(AdminRefused):
            if fault == "move":
                await world.move(shard.id, 3 - shard.gid)
            else:
                await (world.split(shard.id, key) if fault == "split" else world.merge(shard.id))


def simulate(seed: int, faults: int = 8) -> Counter[str]:
    """Run the callers under faults, and return the counts of their conclusions. Raises AssertionError.

    In odd seeds a connection has only one slot, so that these few callers get their waiting calls parked.
    """
    conclusions = Counter[str]()
    limits = replace(open_calls.LIMITS, calls_per_connection=1) if seed % 2 else open_calls.LIMITS

    @in_world(seed=seed, controllers=1, network_faults=NetworkFaults(loss=0.01, long_delay=0.05))
    @checking_timeouts()
    async def scenario(world: World) -> None:
        rng = Random(seed)
        callers = GrpcCallers(seed, KEYS, SimChannel(world, rng).call)
        callers.start(12)
        for fault in [FAULTS[0], *rng.choices(FAULTS, k=faults - 1)]:
            await asyncio.sleep(rng.uniform(0, 0.6))
            await disturb(world, rng, fault)
        await callers.stop()
        await world.settle()
        conclusions.update(callers.verify(await world.clerk(60).multi_get(KEYS)))

    with (
        mock.patch.object(open_calls, "LIMITS", limits),
        mock.patch.object(OpenCall, "park", autospec=True, side_effect=OpenCall.park) as park,
    ):
        scenario()
    conclusions[PARKED] = park.call_count
    return conclusions


if __name__ == "__main__":
    run_command(simulate, default_seeds=20)
