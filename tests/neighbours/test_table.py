"""The table of troubles and ways in: a small call for a healthy key takes at most 0.5 s for each round trip.

In each cell, one caller has a trouble. Bystanders make small calls on other shards, through the same way in
and through a clerk of their own. `pytest -s` prints their longest times.
"""

import asyncio
from collections import defaultdict

import pytest

from tests.neighbours.troubles import BLOCKED, SLOWED, THROTTLED, WATCHERS, Run, ttl_puts
from tests.neighbours.ways import WAYS, Clerk
from tests.neighbours.world import DOOMED, FAR, NEAR, TIMEOUT, TROUBLED, make_world, now
from tests.sim import loop

pytestmark = pytest.mark.costly

ROUND_TRIP_SECONDS = 0.5
ROUND_TRIPS = {"get": 1, "put": 1, "put_with_ttl": 1, "lock": 2, "txn": 1, "queue": 4, "watch": 1}
ROUNDS = 15  # A bystander makes this many calls of each kind.
CELLS = [
    pytest.param(trouble, way, id=f"{trouble.__name__}-{name}")
    for trouble in (*SLOWED, *THROTTLED, *BLOCKED, *WATCHERS)
    for name, way in WAYS.items()
    if trouble not in WATCHERS or hasattr(way, "watch")
]
CELLS.append(pytest.param(ttl_puts, WAYS["http"], id="ttl_puts-http"))


class Bystander:
    """Makes each kind of call that its way in has. It does not wait for one call before it begins the next."""

    def __init__(self, run, way, name):
        self._run, self._way, self._name = run, way, name
        self._writer = run.world.clerk(TIMEOUT)
        self._seen = defaultdict(asyncio.Event)
        self.max_seconds = {kind: 0.0 for kind in ROUND_TRIPS if hasattr(way, kind)}

    async def call_for(self, seconds):
        if "watch" in self.max_seconds:
            self._run.spawn(self._follow())
        async with asyncio.TaskGroup() as calls:
            for number in range(ROUNDS):
                await asyncio.sleep(seconds / ROUNDS)
                for kind in self.max_seconds:
                    calls.create_task(self._call(kind, number))

    async def _follow(self):
        async for key in self._way.watch(NEAR + f"/{self._name}/watch/".encode()):
            self._seen[key].set()

    async def _call(self, kind, number):
        suffix = f"/{self._name}/{kind}/{number}".encode()
        key, began = NEAR + suffix, now()
        if kind == "watch":
            await self._writer.put(key, b"v")
            began = now()
            await asyncio.wait_for(self._seen[key].wait(), TIMEOUT)
        else:
            arguments = {"put": (key, b"v"), "txn": ([key, FAR + suffix],)}.get(kind, (key,))
            await getattr(self._way, kind)(*arguments)
        self.max_seconds[kind] = max(self.max_seconds[kind], round(now() - began, 3))

    def late_calls(self):
        times = self.max_seconds.items()
        return {kind: seconds for kind, seconds in times if seconds > ROUND_TRIPS[kind] * ROUND_TRIP_SECONDS}


@pytest.mark.parametrize(("trouble", "way_class"), CELLS)
def test_a_trouble_does_not_reach_the_bystanders(trouble, way_class):
    async def scenario():
        world = await make_world()
        way = way_class(world)
        world.network.bytes_per_second["g1-1:1", way.address] = 50e6
        run = Run(world, way)
        same, apart = Bystander(run, way, "same"), Bystander(run, Clerk(world), "apart")
        for key in NEAR, TROUBLED, FAR, DOOMED:
            await way.put(key, b"v")
        seconds = await trouble(run)
        await asyncio.gather(same.call_for(seconds), apart.call_for(seconds))
        await run.stop()
        world.check_failures()
        print(trouble.__name__, way_class.__name__, same.max_seconds, dict(run.outcomes))
        assert (same.late_calls(), apart.late_calls()) == ({}, {})
        assert not (trouble in (*SLOWED, ttl_puts) and run.outcomes["failed"])
        assert not (trouble in BLOCKED and run.outcomes["ok"])

    with loop.logging_disabled():
        loop.run(scenario())
