"""A call ends on time at whichever of its steps the servers become silent. `stepwise_calls.py` has the calls.

A first run of each call measures its round trips. Then it runs once for each of them, with a clerk that is cut
off at that point. Its first requests are slow, so a later step that got a fresh timeout would end late.
"""

import asyncio
import inspect
from contextlib import suppress
from itertools import count
from math import ceil
from unittest import mock

import pytest

import shardkv.client
from shardkv import ShardKVError
from shardkv.server.snapshots.budget import BarrierBudget
from tests.client.stepwise_calls import SET_UP_SECONDS, USES, Case, Use
from tests.client.timed_calls import WITHOUT_REQUEST
from tests.helpers.clerk_methods import result_of
from tests.server.retained_changes import passed_time, retain
from tests.sim.loop import world_time
from tests.sim.world import World, in_world

TOLERANCE = 0.11  # A clerk checks its deadlines every 50 ms.
RTT_SHARE, STALL_SHARE = 0.02, 0.6  # The shares of the timeout for a round trip, and for the first requests.
MAX_ROUND_TRIPS = round((1 - STALL_SHARE) / RTT_SHARE)
# The first run has a timeout this many times as long. Its calls must succeed, although a call for a range over
# both groups waits for the transactions of the others.
FIRST_RUN_FACTOR = 10
CONTROLLERS = 0

# ---- Every method is measured or listed

LABELS = {"AsyncShardClerk": "clerk", "AsyncTransaction": "tx"}
# The methods of these classes translate their arguments, and call the method of the same name.
VIEWS = {
    "namespace": "clerk",
    "namespaceatomic": "atomic",
    "namespacesnapshot": "snapshot",
    "namespacetransaction": "tx",
}
LOCAL = WITHOUT_REQUEST | {
    "clerk.watch",
    *(f"watch.{name}" for name in ("aclose", "athrow", "close")),
    *(f"mirror.{name}" for name in ("close", "get", "get_entry", "items", "keys", "values")),
    *(f"namespace.{name}" for name in ("full_key", "within")),
}
MEASURED_AS = {"mirror.begin": "clerk.mirror", "watch.asend": "watch.next"}


def public_methods() -> set[str]:
    """The methods of the async clerk and of its handles. The blocking classes have the same ones."""
    methods = set()
    for class_name in shardkv.client.__all__:
        if class_name.startswith("Async"):
            label = LABELS.get(class_name, class_name.removeprefix("Async").lower())
            members = inspect.getmembers(getattr(shardkv.client, class_name), inspect.isroutine)
            methods |= {f"{label}.{name}" for name, _ in members if not name.startswith("_")}
    return methods


def test_every_public_method_is_measured_or_listed():
    methods = public_methods()
    measured = {name.partition(",")[0] for name in USES}
    covered = measured | LOCAL | MEASURED_AS.keys()
    assert covered <= methods
    assert set(MEASURED_AS.values()) <= measured
    for method in methods - covered:
        label, _, name = method.partition(".")
        assert f"{VIEWS.get(label)}.{name}" in covered, f"add {method} to stepwise_calls.py, or to LOCAL"


# ---- The measurement


class Bench:
    """Runs calls at the same time, each with a clerk and keys of its own."""

    def __init__(self, world: World, timeout: float, since: float) -> None:
        self._world, self._timeout, self._since = world, timeout, since
        self.rtt = RTT_SHARE * timeout
        self._rival = world.clerk()
        self._numbers = count()
        self._stalls: dict[str, tuple[float, float]] = {}  # When each running call began, and its stall.
        world.network.distance = self._one_way_seconds

    def _one_way_seconds(self, source: str, target: str) -> float:
        if source in self._stalls:
            began, stall = self._stalls[source]
            return self.rtt / 2 + (stall if world_time() == began else 0.0)
        return self.rtt / 2 if target in self._stalls else 0.0

    async def set_up(self, use: Use, timeout: float) -> Case:
        number = next(self._numbers)
        clerk = self._world.clerk(timeout)
        case = Case(clerk, self._rival, b"1/%05d/" % number, b"z/%05d/" % number, self._since)
        await asyncio.gather(*(self._rival.put(key, "0") for key in case.keys))
        if not use.is_first_call:
            await clerk.multi_get(case.keys, timeout=SET_UP_SECONDS)
        if use.set_up is not None:
            await use.set_up(case)
        return case

    async def round_trips_of(self, use: Use, case: Case) -> int:
        """Make the call on a healthy cluster."""
        began = world_time()
        with suppress(*use.raises):
            await self._call(use, case, stall=0.0)
        seconds = world_time() - began
        await self._close(case)
        return min(ceil(seconds / self.rtt), MAX_ROUND_TRIPS)

    async def overrun_of(self, use: Use, case: Case, round_trips: int, silent: list[str]) -> float:
        """Make the call while these servers reply only for so many round trips. Return how late it ends."""
        stall = STALL_SHARE * self._timeout
        healthy_seconds = stall + round_trips * self.rtt
        address = self._world.host_of(case.clerk).name
        asyncio.get_running_loop().call_later(healthy_seconds, self._world.network.isolate, address, silent)
        deadline = world_time() + use.limit(self._timeout) + (healthy_seconds if use.is_per_request else 0.0)
        with suppress(ShardKVError, *use.raises):
            await self._call(use, case, stall)
        overrun = world_time() - deadline
        await self._close(case)
        return overrun

    async def _call(self, use: Use, case: Case, stall: float) -> None:
        self._stalls[self._world.host_of(case.clerk).name] = world_time(), stall
        changing = [asyncio.create_task(self._keep_changing(case, stall))] if use.is_contended else []
        try:
            await result_of(use.call(case))
        finally:
            for task in changing:
                task.cancel()

    async def _keep_changing(self, case: Case, stall: float) -> None:
        await asyncio.sleep(stall)
        for _ in range(2 * MAX_ROUND_TRIPS):
            await asyncio.gather(*map(self._rival.incr, case.keys), asyncio.sleep(self.rtt / 2))

    async def _close(self, case: Case) -> None:
        began = world_time()
        await case.clerk.close()
        assert world_time() - began <= USES["clerk.close"].limit(self._timeout) + TOLERANCE


async def late_calls(world: World, timeout: float, uses: dict[str, Use], silent: list[str]) -> dict[str, float]:
    """Return the calls that are late, each with the seconds of one of its overruns."""
    await retain(world, b"")
    bench = Bench(world, timeout, await passed_time(world))
    cases = await asyncio.gather(*(bench.set_up(use, FIRST_RUN_FACTOR * timeout) for use in uses.values()))
    # At this RTT, one snapshot's write barrier makes the next one wait for over 40 round trips.
    with mock.patch.object(BarrierBudget, "wait_seconds", return_value=0.0):
        lengths = await asyncio.gather(*map(bench.round_trips_of, uses.values(), cases))
    runs = [(name, point) for name, length in zip(uses, lengths, strict=True) for point in range(length)]
    cases = await asyncio.gather(*(bench.set_up(uses[name], timeout) for name, _ in runs))
    overruns = await asyncio.gather(
        *(
            bench.overrun_of(uses[name], case, point, silent)
            for (name, point), case in zip(runs, cases, strict=True)
        )
    )
    return {name: overrun for (name, _), overrun in zip(runs, overruns, strict=True) if overrun > TOLERANCE}


in_two_groups = in_world(replicas=1, controllers=1, shards=2)


@pytest.mark.costly
@pytest.mark.parametrize("timeout", [0.5, 3.0])
@in_two_groups
async def test_no_call_is_late_if_all_servers_become_silent(world, *, timeout):
    assert await late_calls(world, timeout, USES, list(world.processes)) == {}


@pytest.mark.costly
@pytest.mark.parametrize("gid", [CONTROLLERS, 1, 2])
@in_two_groups
async def test_no_call_is_late_if_one_group_becomes_silent(world, *, gid):
    """A call with a timeout per request may rightly go on with the other groups, so it is left out."""
    uses = {name: use for name, use in USES.items() if not use.is_per_request}
    assert await late_calls(world, 0.5, uses, [process.address for process in world.of(gid)]) == {}
