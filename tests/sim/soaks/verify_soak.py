"""`shardkv verify` under the faults of the soak `main`: `python -m tests.sim.soaks.verify_soak --seeds N`.

The command's own load and rules run in a cluster that keeps its guarantees. So they must report no violation,
however many calls fail or have an unknown outcome. The faults stop before the load does, so the run must also
pass, and leave nothing but the application's keys.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import asdict, replace
from random import Random

from shardkv.client.errors import SessionExpired
from shardkv.server.migration.options import MigrationOptions
from shardkv_addons.verify.run import Plan, Verification
from shardkv_ops.admin.api.calls import to_shard_map
from tests.sim import loop
from tests.sim.environment.network import three_sites
from tests.sim.faults.strikes import StrikingFaults, short_session_pages
from tests.sim.seeds import run_command
from tests.sim.soaks.soak import (
    HOLD_RATE,
    LIMIT_SECONDS,
    SETTLE_SECONDS,
    STEPS,
    has_distant_sites,
    join_if_empty,
    settings_of,
)
from tests.sim.workloads.administration import administration
from tests.sim.world import World

NAME = "0123abcd"
RATE = 60.0
TIMEOUTS = (0.3, 1.0, 2.0, 10.0)  # With the short ones, many writes have an unknown outcome.
APPLICATION = {b"!": b"first", b"P/shardkv-verify/": b"similar", b"~": b"last"}
LAST_SECONDS = 10.0  # The load goes on for this long in the healthy cluster, to reach its newest shards.


async def scenario(seed: int) -> Counter[str]:
    rng = Random(seed)
    settings = replace(settings_of(rng), preflight=True, narrow_links=seed % 5 == 4, certificates=seed % 4 == 2)
    settings.chunk_bytes = 4096  # As in most seeds of `main`: in tiny chunks, a snapshot can take minutes.
    if has_distant_sites(seed) and settings.migration.chunk_items < 10:
        settings.migration = MigrationOptions()  # So can a migration, if each chunk takes a long round trip.
    world = World(seed, settings)
    if has_distant_sites(seed):
        world.network.distance = three_sites(0.01)
    try:
        return await _scenario(world, rng, seed)
    finally:
        world.check_failures()  # A failure inside a replica is the better explanation.


async def _scenario(world: World, rng: Random, seed: int) -> Counter[str]:
    await world.start_all()
    await join_if_empty(world, 1, 2)
    application = world.clerk()
    for key, value in APPLICATION.items():
        while await application.get(key) is None:
            with suppress(SessionExpired):  # The sessions of some seeds last only for seconds.
                await application.put(key, value)

    consistency = rng.choice(["leader", "leader", "any", "stale"])
    plan = Plan(NAME, LIMIT_SECONDS, RATE, consistency=consistency, timeout=rng.choice(TIMEOUTS))
    lines: list[str] = []
    verification = Verification(plan, Random(seed), lines.append)
    clerks = [world.clerk(plan.timeout) for _ in range(3)]
    admin = administration(world, "verify:1", plan.timeout, seed)
    config = await world.config()
    running = asyncio.create_task(verification.run(clerks, admin, to_shard_map(config)))

    # A strike may split a shard at one of these keys, which lie among those of the run's first sites.
    targets = [
        b"%s/shardkv-verify/%s/%d/r1.2" % (shard.start, NAME.encode(), number)
        for number, shard in enumerate(config.in_order, start=1)
    ]
    faults = StrikingFaults(world, rng, sorted([*targets, *APPLICATION]), HOLD_RATE)
    for _ in range(STEPS):
        await asyncio.sleep(rng.uniform(0, rng.choice([0.1, 1.0])))
        await faults.step()
        world.check_failures()
    if seed % 6 == 4:
        await faults.remove_all_groups()
    await faults.stop()
    await join_if_empty(world, 1)
    await world.settle(SETTLE_SECONDS)
    await asyncio.sleep(LAST_SECONDS)
    verification.stop()
    report = await running

    assert report.verdict == "passed", "\n".join([*report.summary(), *report.obstacles, *lines])
    await world.decide_all(SETTLE_SECONDS)
    stored = {key: value async for key, value in application.scan() if not key.endswith(b"\0large")}
    assert stored == APPLICATION
    await world.close()
    calls = Counter(asdict(report.counts)) + Counter({"shards left out": len(report.left_out)})
    return faults.counts + calls + world.twins.counts


def run_seed(seed: int) -> Counter[str]:
    """Run one seed, and return the counts of its faults and calls. Raises AssertionError."""
    with loop.logging_disabled(), short_session_pages(seed):
        return loop.run(scenario(seed), limit=LIMIT_SECONDS, seed=seed)


if __name__ == "__main__":
    run_command(run_seed, default_seeds=200)
