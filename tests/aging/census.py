"""Compares a cluster after N events with the same cluster after 10 N."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

import pytest

from tests.aging import bounds, events
from tests.aging.counting import count_items, counting_lines
from tests.aging.worlds import HOUR, skip, three_nodes, two_groups
from tests.doubles import inline
from tests.sim import loop

N = 3


@dataclass(frozen=True)
class Scenario:
    events: Sequence[Callable]  # Each of these kinds happens N times, and then 9 N times more.
    kept_per_event: Mapping[str, int] = field(default_factory=dict)
    cluster: Callable = two_groups
    is_quiet: bool = False  # Nobody else writes before the items are counted.


CALLS = [
    events.short_lived_clerk,
    events.ttls,
    events.locks,
    events.watches,
    events.conflicting_transactions,
    events.snapshot,
    events.queue,
    events.cancelled_calls,
    events.proxy_calls,
    events.killed_clerk,
]
SCENARIOS = {
    "calls": Scenario(CALLS),
    "shards": Scenario([events.short_lived_shard], bounds.PER_SHARD),
    "groups": Scenario([events.short_lived_group], bounds.PER_GROUP),
    "replicas": Scenario(
        [events.election, events.replaced_replica],
        bounds.PER_REPLICA,
        partial(two_groups, controllers=3, replicas=3),
    ),
    "nodes": Scenario([events.short_lived_node], bounds.PER_NODE, three_nodes),
    "idle days": Scenario([events.idle_hours], is_quiet=True),
    "idle with a TTL": Scenario([events.idle_with_a_ttl], is_quiet=True),
    "hourly job": Scenario([events.hourly_job], is_quiet=True),
}


def find_growth(name):
    """Run a scenario. Returns each count that is beyond its bound, with its earlier and its later value."""
    scenario = SCENARIOS[name]
    with pytest.MonkeyPatch.context() as patch, loop.logging_disabled():
        patch.setattr(asyncio, "to_thread", inline)
        for module, limit, value in bounds.LOWERED_LIMITS:
            patch.setattr(module, limit, value)
        young, old = loop.run(_count_twice(scenario), 1e8)
    return {what: (young[what], old[what]) for what in old if old[what] > _bound(scenario, what, young[what])}


def _bound(scenario, what, earlier_count):
    limits = bounds.MAX_LENGTHS | bounds.MAX_COSTS
    if what in limits:
        return limits[what]
    if what == "lines":
        return bounds.MAX_LINES_RATIO * earlier_count
    return earlier_count + 9 * N * (scenario.kept_per_event.get(what, 0) + bounds.NOISE_PER_EVENT)


async def _count_twice(scenario):
    counts = []
    async with scenario.cluster() as cluster:
        await cluster.use()
        for numbers in range(N), range(N, 10 * N):
            for n in numbers:
                for event in scenario.events:
                    await event(cluster, n)
            if not scenario.is_quiet:
                await _outlast_retention(cluster)
            items = count_items(cluster.roots(), bounds.MAX_LENGTHS)
            items["entries to replay"] = cluster.entries_to_replay()
            # The lower of two counts leaves out what only happens to fall into a round, such as a flush.
            costs = await _count_costs(cluster) & await _count_costs(cluster)
            counts.append(items + costs)
    return counts


async def _outlast_retention(cluster):
    """Let all expire that is kept for a limited time: departed groups for a day, and sessions for an hour."""
    for seconds in [60, 60, 60, 25 * HOUR, *[0.4 * HOUR] * 6]:
        await skip(seconds)
        await cluster.use()
        await cluster.world.set_auto("dry-run")  # This is a write to the controllers.


async def _count_costs(cluster):
    """Count the lines of a round of all timers and of some calls, and then the loops of a status."""
    with counting_lines() as costs:
        await skip(60)
        await cluster.use()
    with counting_lines("status: ") as status_costs:
        await cluster.world.overview()
    del status_costs["status: lines"]
    return costs + status_costs
