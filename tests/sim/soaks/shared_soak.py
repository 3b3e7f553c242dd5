"""One model judges every operation through every door: `python -m tests.sim.soaks.shared_soak --seeds N`.

Clerks and the callers of gRPC, HTTP and Redis all work on the same few dozen keys, while faults strike and the
shards move. Watches and a mirror observe those keys. `shared/model.py` must then explain every reply.
"""

import asyncio
from collections import Counter
from functools import partial
from random import Random

from shardkv.raft.protocol.ready import Options
from shardkv.raft.replica import LEASE_SECONDS
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.wire.kv.features import LEVEL, MIN_LEVEL
from shardkv.wire.util.tasks import cancel_and_wait
from tests.sim import loop
from tests.sim.cluster.entrance import Entrance
from tests.sim.environment.network import NetworkFaults
from tests.sim.faults.holds import Place
from tests.sim.faults.limits import draw_migration_options
from tests.sim.faults.slow_parts import vary_read_speeds
from tests.sim.nodes.machine import older_release
from tests.sim.processes import Process, Settings
from tests.sim.seeds import run_command
from tests.sim.shared import checker
from tests.sim.shared.access import ANONYMOUS, access_control
from tests.sim.shared.callers import Callers
from tests.sim.shared.clerk_door import ClerkDoor
from tests.sim.shared.dead_group import check_dead_group
from tests.sim.shared.door import Run
from tests.sim.shared.draws import KEYS, LOCK, LONG_TTL, PREFIX, Draws
from tests.sim.shared.front_ends import simulated_time_of_day
from tests.sim.shared.history import DONE, History
from tests.sim.shared.limits import small_limits
from tests.sim.shared.restart_slack import allow_slack, recording_early_proposals
from tests.sim.shared.running_ttls import check_running_ttls
from tests.sim.shared.shared_commits import counting_shared_commands
from tests.sim.shared.troubles import Troubles
from tests.sim.soaks.soak import LIMIT_SECONDS, SETTLE_SECONDS
from tests.sim.workloads.timeouts import checking_timeouts
from tests.sim.world import World

STEPS = 36
STEP_SECONDS = 0.25
CALLS_PER_STEP = 25  # A seed whose faults let fewer calls succeed takes up to twice as many steps.
# A seed draws the share of its steps that begin a fault, and that which begin an episode of strikes.
FAULT_SHARES = (0.02, 0.06, 0.2)
EPISODE_SHARES = (0.03, 0.2, 1.0)
AIMED_SHARE = 0.08  # This share begins a fault of `shared/troubles.py`.
ACCESS_CONTROL_SHARE = 0.3  # This share of the seeds has users.
RETAINING_SHARE = 0.7  # This share has a change log.
DRIFT = 0.045  # Then two clocks differ in speed by up to the 10% that leases and locks allow.
CATCH_UP_SECONDS = 30.0  # In a healthy cluster, short TTLs end and all watches catch up within this time.


class SlowClocksWorld(World):
    """The replicas' clocks drift apart, but none is faster than the one by which the model counts TTLs."""

    def _add(self, gid: int, replica: int, peers: dict[int, str]) -> Process:
        process = super()._add(gid, replica, peers)
        process.rate -= self.settings.drift
        return process


def settings_of(seed: int, rng: Random) -> Settings:
    """Most seeds have few replicas, which saves CPU, and lose no messages, which leaves time for more calls."""
    replicas = rng.choices([1, 3, 5], [6, 3, 1])[0]
    lease_seconds = rng.choice([0.0, LEASE_SECONDS])
    has_corruption = replicas > 1 and rng.random() < 0.5
    return Settings(
        controllers=rng.choice([1, 1, 1, 1, 3]),
        replicas=replicas,
        shards=1,
        network_faults=NetworkFaults(
            loss=rng.choice([0, 0, 0, 0, 0, 0.001, 0.01]),
            repeat=rng.choice([0, 0.05]),
            long_delay=rng.choice([0, 0.1]),
            flip=0.01 if has_corruption else 0.0,
        ),
        core=Options(lease_seconds=lease_seconds, earlier_lease_seconds=lease_seconds),
        drift=rng.choice([0.0, 0.0, DRIFT]),
        corruption=has_corruption,
        hanging_disks=True,
        compact_bytes=rng.choice([20_000, 1 << 20]),
        migration=draw_migration_options(rng),
        process_death=0.5,
        slow_parts=True,
        twins=seed % 4 == 0,  # Other soaks always have twins, which cost much CPU.
    )


@checking_timeouts()
async def scenario(seed: int, history: History, steps: int) -> Counter[str]:
    rng = Random(seed)
    world = SlowClocksWorld(seed, settings_of(seed, rng))
    draws = Draws(rng, history, partial(_group_of, world))
    try:
        return await _scenario(world, Run(rng, history, draws), steps)
    finally:
        world.check_failures()  # A failure inside a replica is the better explanation.


def _group_of(world: World, key: bytes) -> int:
    """The group whose leader serves the key, or 0."""
    return next((leader.gid for leader, descriptor in Place(world, key).copies() if descriptor.serves), 0)


async def _scenario(world: World, run: Run, steps: int) -> Counter[str]:
    rng = run.rng
    has_users = rng.random() < ACCESS_CONTROL_SHARE
    world.entrance = Entrance(access_control(has_users))
    await _start_cluster(world, rng)
    if rng.random() < RETAINING_SHARE:
        await _retain_changes(world)
        run.has_all_logs = True
    troubles = Troubles(world, rng)
    callers = Callers(world, run, has_users, troubles)
    troubles.on_logs_lost = partial(setattr, run, "has_all_logs", False)
    await troubles.spread_keys()
    callers.start()
    await _disturb(world, run, troubles, callers, steps)
    await troubles.stop()

    async with asyncio.timeout(SETTLE_SECONDS):
        await callers.stop_calling()
    await world.settle(SETTLE_SECONDS)
    await world.decide_all(SETTLE_SECONDS)
    await callers.repeat_kept_writes()
    await _wait_for_expiry_and_watches(world, run, callers)
    await callers.stop_watching()
    await world.converge(SETTLE_SECONDS)
    world.compare_replicas()
    world.check_leftovers()
    await world.close()
    return troubles.counts + world.twins.counts


async def _start_cluster(world: World, rng: Random) -> None:
    """Spread the keys over a few shards of two or three groups."""
    await world.start_all()
    gids = [1, 2, 3][: rng.choice([2, 3])]
    await world.join(*gids)
    await world.settle()
    await world.wait_for_levels()
    for key in rng.sample(KEYS[1:], rng.randint(1, 4)):
        await world.split((await world.config()).lookup(key).id, key)
        shard = (await world.config()).lookup(key)
        await world.move(shard.id, rng.choice([gid for gid in gids if gid != shard.gid]))
        await world.settle()


async def _retain_changes(world: World) -> None:
    rule = ctl.Retention(prefixes=[PREFIX], minutes=24 * 60, max_bytes=1 << 30)
    await world.controller.admin(ctl.AdminRequest(retain=rule), SETTLE_SECONDS)
    config = await world.config()
    for gid in config.groups:
        while (await world.leader(gid)).group.machine.ownership.config_num < config.num:
            await asyncio.sleep(0.01)


async def _disturb(world: World, run: Run, troubles: Troubles, callers: Callers, steps: int) -> None:
    rng = run.rng
    disks = rng.choice(["fast", "fast", "varying", "slow", "slow"])
    if disks == "slow":
        troubles.slow_down_disks()
    slow_reads = asyncio.create_task(vary_read_speeds(world, rng)) if disks == "varying" else None
    fault_share, episode_share = rng.choice(FAULT_SHARES), rng.choice(EPISODE_SHARES)
    downtime_step = rng.randrange(3 * steps)  # So at least a third of the seeds has a downtime.
    for step in range(2 * steps):
        if step >= steps and run.history.counts["calls: done"] >= steps * CALLS_PER_STEP:
            break
        await asyncio.sleep(STEP_SECONDS)
        if rng.random() < episode_share:
            troubles.begin_episode()
        if rng.random() < fault_share:
            await troubles.step()
        if rng.random() < AIMED_SHARE:
            troubles.begin_aimed_fault()
        if step == downtime_step:
            troubles.begin_downtime()
        world.check_failures()
        callers.check_failures()
    await cancel_and_wait(slow_reads)


async def _wait_for_expiry_and_watches(world: World, run: Run, callers: Callers) -> None:
    """Read all keys until none has a short TTL, and every watch has delivered every change."""
    auditor = ClerkDoor(run, "the auditor", ANONYMOUS, world.clerk())
    await check_running_ttls(world, auditor)
    await check_dead_group(world, callers.idle_redis_doors, auditor)
    await world.settle(SETTLE_SECONDS)
    deadline = loop.world_time() + CATCH_UP_SECONDS
    while True:
        await auditor.read_entries(KEYS)
        audit = run.history.calls[-1]
        assert audit.outcome is DONE, checker.describe(audit)
        ttls = {read.key: read.result for read in audit.operations if read.kind == "ttl"}
        problems = [f"{key!r} does not expire" for key, ttl in ttls.items() if ttl < LONG_TTL / 2]
        problems += filter(None, (copy.lag() for copy in callers.copies))
        callers.check_failures()
        if not problems:
            return
        assert loop.world_time() < deadline, "\n".join(problems)
        await asyncio.sleep(1.0)


def level_of(seed: int) -> int:
    """Every seventh seed stays at the feature level of the previous release, with the same model."""
    return MIN_LEVEL if seed % 7 == 6 else LEVEL


def run_seed(seed: int, steps: int = STEPS) -> Counter[str]:
    """Run one seed, and return the counts of what it did and checked. Raises AssertionError."""
    history = History()
    with (
        loop.logging_disabled(),
        history.recording_changes(),
        recording_early_proposals() as early_proposals,
        counting_shared_commands(history),
        small_limits(seed, level_of(seed)),
        older_release(level_of(seed)),
        simulated_time_of_day(),
    ):
        counts = loop.run(scenario(seed, history, steps), limit=LIMIT_SECONDS, seed=seed)
    allow_slack(history, early_proposals)
    checker.check(history, KEYS, [LOCK])
    has_clock_step = counts["downtimes"] or counts["clock_jump"]
    assert has_clock_step or not history.counts["forgotten transactions"], (
        "`settle` has expired within the hour"
    )
    return counts + history.counts


if __name__ == "__main__":
    run_command(run_seed, default_seeds=300)
