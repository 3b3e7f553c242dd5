"""Simulates a whole cluster for many seeds: `python -m tests.sim.soaks.soak --seeds N`, or `--seed N`
for one.

Each seed draws the network's behaviour, the sizes, the faults and the admin operations, while clients run
throughout. Then the faults stop, the cluster must converge within a bounded virtual time, and the history is
checked for linearizability. `--seed N --trace` prints what happened, line by line.
"""

import asyncio
import contextlib
import resource
import signal
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from random import Random
from unittest import mock

from shardkv.client import AsyncShardClerk
from shardkv.raft.protocol.ready import Options
from shardkv.raft.protocol.space import Space
from shardkv.raft.quiet_groups.log_aging import AgingOptions
from shardkv.raft.replica import LEASE_SECONDS
from shardkv.server.migration.options import MigrationOptions
from shardkv.server.reports import load_reports
from shardkv.shardctrler.balance.modes import OFF, ON
from shardkv.shardctrler.balance.options import OPTIONS
from shardkv.shardctrler.client import AdminRefused, ControllerUnavailable
from shardkv.state import shard_load as work_of_shards
from shardkv.state.ownership import ShardDescriptor
from shardkv.wire.sessions import DEFAULT_TTL_MS
from shardkv.wire.util.tasks import cancel_and_wait
from tests.sim import loop
from tests.sim.checks.connected_holders import ConnectedHolders
from tests.sim.environment.network import NetworkFaults, three_sites
from tests.sim.faults import stalled_follower
from tests.sim.faults.replacement import replace_everyone
from tests.sim.faults.schedule import Faults
from tests.sim.faults.slow_parts import vary_read_speeds
from tests.sim.faults.strikes import StrikingFaults, short_session_pages
from tests.sim.lateness import Lateness
from tests.sim.lock_order import Round
from tests.sim.loop import world_time
from tests.sim.processes import Settings
from tests.sim.seeds import (
    run_seeds,
    seed_parser,
    seed_range,
)
from tests.sim.snapshotting import Snapshotting
from tests.sim.workloads.crowd import Crowd
from tests.sim.workloads.expiry import Expiring
from tests.sim.workloads.locks import Holding
from tests.sim.workloads.lone_clerks import start_lone_clerks
from tests.sim.workloads.mixed import Workload
from tests.sim.workloads.pipelines import Pipelines
from tests.sim.workloads.spanning import Spanning
from tests.sim.workloads.starvation import FOLLOWER_READS, READS, check_no_starvation
from tests.sim.workloads.timeouts import checking_timeouts
from tests.sim.workloads.transactions import Transacting
from tests.sim.workloads.versions import Versioning
from tests.sim.workloads.watches import Watching
from tests.sim.world import World

STEPS = 50
HOLD_RATE = 0.25  # This share of the steps also begins an episode of `faults/strikes.py`, if none is running.
SETTLE_SECONDS = 60.0
CALM_SECONDS = 1.5
LIMIT_SECONDS = 3000.0
MAX_TIMERS = 1_500_000  # The busiest seeds set about a third of this.
WATCHDOG_CPU_SECONDS = 60
MEMORY_BYTES = 4 << 30


@dataclass
class Outcome:
    """The counts of one seed."""

    seed: int
    counts: Counter[str] = field(default_factory=Counter)
    virtual_seconds: float = 0.0
    trace_hash: str = ""


def settings_of(rng: Random) -> Settings:
    """Sizes vary between tiny and large, so that every bound is reached in some seed."""
    election_ticks, lease = rng.choice([(14, 0.0), (14, 0.5), (14, 0.5), (5, 0.0), (5, 0.15)])
    return Settings(
        controllers=rng.choice([1, 3, 3, 3]),
        replicas=rng.choice([1, 3, 3, 3, 3, 5]),
        shards=rng.choice([1, 2, 4, 8]),
        network_faults=NetworkFaults(
            loss=rng.choice([0, 0.02, 0.1]),
            repeat=rng.choice([0, 0.05, 0.3]),
            long_delay=rng.choice([0, 0.1, 0.3]),
            flip=rng.choice([0, 0, 0.01]),
        ),
        core=Options(
            election_ticks=election_ticks,
            heartbeat_ticks=rng.choice([1, 2]),
            max_append_bytes=rng.choice([1, 200, 1 << 20]),
            window_messages=rng.choice([1, 4, 64]),
            window_bytes=rng.choice([100, 8 << 20]),
            max_uncommitted_bytes=rng.choice([500, 64 << 20]),
            max_waiting_reads=rng.choice([3, 100_000]),
            max_apply_bytes=rng.choice([1, 1 << 20]),
            lease_seconds=lease,
            earlier_lease_seconds=lease or LEASE_SECONDS,  # As in a server, a restart withholds votes.
        ),
        compact_bytes=rng.choice([500, 2000, 20_000, 1 << 20]),
        segment_bytes=rng.choice([500, 1000, 65_536]),
        chunk_bytes=rng.choice([100, 4096]),
        migration=rng.choice([MigrationOptions(40, 2, 1), MigrationOptions(300, 10, 5), MigrationOptions()]),
        drift=rng.choice([0.0, 0.05]),
        session_ttl_ms=rng.choice([2000, 8000, DEFAULT_TTL_MS, DEFAULT_TTL_MS]),
        process_death=rng.choice([0.0, 0.5, 0.9]),
        hanging_disks=True,
        slow_parts=True,
        corruption=True,
        users=True,
        twins=True,
    )


def has_distant_sites(seed: int) -> bool:
    return seed % 3 == 1


def _checks_versions(seed: int) -> bool:
    """The checks of versions cost much CPU, so some seeds omit them."""
    return seed % 3 != 0


def _retains_changes(seed: int) -> bool:
    return _checks_versions(seed) and seed % 7 != 6


@checking_timeouts()
async def scenario(
    seed: int, steps: int = STEPS, printing: Callable[[str], None] | None = None, auto: bool = False
) -> Outcome:
    """Run one seed. With `auto`, the balancer also splits, merges and moves shards, at thresholds that this
    load reaches.

    Raises AssertionError (including NotLinearizable), or TimeoutError if something got stuck.
    """
    rng = Random(seed * 7919 + 1)
    settings = replace(
        settings_of(rng),
        preflight=True,
        auto=ON if auto else "",
        narrow_links=seed % 5 == 4,
        spares_followers=seed % 7 == 6,
        certificates=seed % 4 == 2,
    )
    if seed % 3 == 2:
        settings.aging = AgingOptions(interval_seconds=2.0, replay_entries=5, kept_entries=20)
    is_distant = has_distant_sites(seed)
    # Each chunk takes a round trip. If that is long and the chunks are tiny, a snapshot outlasts the log that
    # is kept for it, and a migration takes minutes. Users cannot configure such chunks.
    # A snapshot also takes minutes in tiny chunks if a long log or retained changes give it megabytes.
    has_large_snapshots = settings.compact_bytes >= 1 << 20 or _retains_changes(seed)
    if is_distant or settings.narrow_links or has_large_snapshots:
        settings.chunk_bytes = max(settings.chunk_bytes, 4096)
    if is_distant and settings.migration.chunk_items < 10:
        settings.migration = MigrationOptions()
    if seed % 4 != 3:  # Then every shard with more than two chunks of data moves as tables.
        settings.migration = replace(settings.migration, min_bytes_for_tables=0, table_pages=2 + seed % 4)
    world = World(seed, settings)
    world.trace_messages(printing)
    if is_distant:
        world.network.distance = three_sites(0.01)
    try:
        with small_bounds() if auto else contextlib.nullcontext(), short_session_pages(seed):
            return await _scenario(world, rng, seed, steps)
    except Exception, asyncio.CancelledError:
        world.check_failures()  # A failure inside a replica is the better explanation.
        raise


def _trickles(settings: Settings) -> bool:
    """Return whether a replica that is far behind can never catch up under continuous writes.

    It gets one small message per round trip, or its snapshot so slowly that the log after it is compacted
    meanwhile. Users cannot configure such limits, so nothing is promised about progress under them.
    """
    core = settings.core
    has_one_on_the_way = core.window_messages == 1 or core.window_bytes == 100
    return (core.max_append_bytes <= 200 and has_one_on_the_way) or (
        settings.chunk_bytes == 100 and settings.compact_bytes <= 2000
    )


def _keeps_full_load(settings: Settings, rng: Random, seed: int) -> bool:
    """Return whether the cluster must settle under the full load, instead of a light one, which is cheaper."""
    is_drawn = rng.random() >= 0.7
    if _trickles(settings):
        return False
    if seed % 3 != 1:
        return is_drawn
    # Between distant sites, the full load fills a journal faster than small chunks can copy it. Few distant
    # seeds have the production's chunks, so a larger share of them keeps the load.
    has_large_chunks = settings.migration.chunk_items == MigrationOptions().chunk_items
    return has_large_chunks and (is_drawn or seed % 2 == 1)


def _enlarge_tiny_chunks(migration: MigrationOptions) -> None:
    """Give the running replicas the production's chunks, if theirs are tiny.

    Tiny chunks let the faults strike at many points of a copy. But they copy only about 100 items a second, so
    the journal that the full load leaves would outlast `SETTLE_SECONDS`. Users cannot configure such chunks.
    """
    if migration.chunk_items < 10:
        for name in "chunk_bytes", "chunk_items", "freeze_items":
            # All replicas share this frozen object.
            object.__setattr__(migration, name, getattr(MigrationOptions(), name))


def _enlarge_tiny_appends(core: Options) -> None:
    """Give the running replicas the production's size of appends.

    Between distant sites, a window of four tiny appends carries about 95 entries a second, and the light load
    writes 60. A new replica then needs minutes to catch up. Users cannot configure such appends.
    """
    # All replicas share this frozen object.
    object.__setattr__(core, "max_append_bytes", Options().max_append_bytes)


async def _finish_queued_moves(world: World) -> None:
    """Wait until the cluster has settled. With small chunks, it must progress in every `SETTLE_SECONDS`.

    The faults can queue dozens of moves, which follow one another, or leave a long journal. Each move takes
    seconds or more in small chunks, which users cannot configure. So it is enough that one move ends, or that
    the uncopied part of the journals halves.
    """
    has_small_chunks = world.settings.migration.chunk_items < MigrationOptions().chunk_items
    while True:
        served_before, uncopied_before = _served_epochs(world), _uncopied_journal_items(world)
        try:
            return await world.settle(SETTLE_SECONDS)
        except AssertionError:
            has_move_ended = not _served_epochs(world) <= served_before
            has_backlog_halved = 0 < _uncopied_journal_items(world) < uncopied_before / 2
            if not has_small_chunks or not (has_move_ended or has_backlog_halved):
                raise


def _served_epochs(world: World) -> set[tuple[int, int]]:
    """Each shard with the epochs in which the groups have last served it. A finished move adds a pair."""
    return {(row.shard, row.served_epoch) for row in _descriptors(world)}


def _uncopied_journal_items(world: World) -> int:
    """How many items of the sources' journals the targets have yet to copy."""
    written, copied = Counter[int](), Counter[int]()
    for row in _descriptors(world):
        written[row.shard] = max(written[row.shard], row.journal_length)
        copied[row.shard] = max(copied[row.shard], row.cursor.position)
    return (written - copied).total()


def _descriptors(world: World) -> list[ShardDescriptor]:
    replicas = [process for process in world.processes.values() if process.gid and process.server]
    return [row for replica in replicas for row in replica.server.machine.ownership.descriptors.values()]


async def _finish_slowed_syncs(world: World) -> None:
    """A sync that two faults have slowed can outlast both by most of a minute, and hold up a compaction."""
    while any(process.disk.faults.slowed_syncs for process in world.processes.values()):
        await asyncio.sleep(0.1)


async def _scenario(world: World, rng: Random, seed: int, steps: int) -> Outcome:
    await world.start_all()
    await join_if_empty(world, 1, 2)
    work, pipelines, spanning = Workload(seed), Pipelines(seed), Spanning(seed)
    faults = StrikingFaults(world, rng, sorted(spanning.keys + work.keys), HOLD_RATE)
    transacting, expiring, watching = Transacting(seed), Expiring(seed), Watching(seed)
    holders = ConnectedHolders(world)
    holding, snapshotting = Holding(seed, holders), Snapshotting(seed, transacting, pause_seconds=4.0)
    versioning, checks_versions = Versioning(seed), _checks_versions(seed)
    if checks_versions:
        await _start_versioning(world, faults, versioning, retains=_retains_changes(seed))
    clerks = [world.clerk(rng.choice([2.0, 60.0])) for _ in range(3)]
    spanning.start_all(clerks, world.host_of)
    for clerk in clerks:
        work.start(clerk, 3, world.host_of(clerk))
        pipelines.start(clerk, world.host_of(clerk))
        transacting.start(clerk, world.host_of(clerk))
        expiring.start(clerk, world.host_of(clerk))
        watching.start(clerk, world.host_of(clerk))
        holding.start(clerk, world.host_of(clerk))
        snapshotting.start(clerk, world.host_of(clerk))
    # These would overload a group that only trickles.
    has_lone_clerks = seed % 2 == 1 and not _trickles(world.settings)
    lone_clerks = start_lone_clerks(world, Random(seed), work, pipelines, 4) if has_lone_clerks else []
    crowd = Crowd(world, 0 if has_lone_clerks or _trickles(world.settings) else 8, period=1.5)
    mortal = _start_crashing_clerk(world, transacting)
    slow_reads = asyncio.create_task(vary_read_speeds(world, Random(seed))) if seed % 5 < 2 else None
    for _ in range(steps):
        await asyncio.sleep(rng.uniform(0, rng.choice([0.1, 1.0])))
        if world.settings.auto and rng.random() < 0.2:
            # The balancer acts on loads only after a period in which their groups do not change.
            await asyncio.sleep(CALM_SECONDS)
        await faults.step()
        if rng.random() < 0.1:
            await world.kill_clerk(mortal)
            await transacting.abandon(mortal)
            mortal = _start_crashing_clerk(world, transacting)
        world.check_failures()
    amid_faults = len(work.history)
    is_distant = has_distant_sites(seed)
    if _keeps_full_load(world.settings, rng, seed):
        faults.counts["distant seeds under full load" if is_distant else "local seeds under full load"] += 1
        _enlarge_tiny_chunks(world.settings.migration)
    else:
        # Between distant sites, a trickle is 45 entries a second, and one eighth of the load is still more than
        # that.
        rest = 32.0 if _trickles(world.settings) and is_distant else 8.0
        work.pause_factor = pipelines.pause_factor = transacting.pause_factor = expiring.pause_factor = (
            watching.pause_factor
        ) = holding.pause_factor = versioning.pause_factor = spanning.pause_factor = rest
    await cancel_and_wait(slow_reads)
    if seed % 6 == 4:
        await faults.remove_all_groups()
    await faults.stop()
    acts = 0
    if world.settings.auto:
        await _retry(lambda: world.set_auto(OFF))
        changes = await world.controller.changes(0, 0.0, SETTLE_SECONDS)
        acts = sum(bool(change.reason) for change in changes)
    await join_if_empty(world, 1)  # If all groups have left, the data waits at its last owners.
    if rng.random() < 0.4:
        versioning.lose_logs()
        await _serve_while_target_lacks_space(world, rng, work)
    # A new replica must be able to catch up under load, and many of them take too much CPU under the full load.
    can_replace = work.pause_factor > 1 and not _trickles(world.settings)
    if can_replace and rng.random() < 0.7 and world.settings.replicas >= 3:
        # The key must stay in the follower's group, or its clients would leave without noticing the stall.
        await _finish_queued_moves(world)
        fault = rng.choice(stalled_follower.FAULTS)
        await stalled_follower.stall_a_follower(world, rng, fault)
        faults.counts[f"stalled follower: {fault}"] += 1
    if can_replace and rng.random() < 0.6:
        if is_distant:
            _enlarge_tiny_appends(world.settings.core)
        faults.counts["members replaced one by one"] += await replace_everyone(world, rng)
    await _finish_slowed_syncs(world)
    await _finish_queued_moves(world)
    async with asyncio.timeout(SETTLE_SECONDS):
        await snapshotting.stop()
        # Each workload finishes its current pause. Under a light load, those would add up to the whole timeout.
        workloads = work, pipelines, transacting, spanning, expiring, watching, holding, versioning, crowd
        await asyncio.gather(*(each.stop() for each in workloads))
        simultaneous = await crowd.verify(world.clerk())
        await work.read_all(world.clerk())
        pipelined = await pipelines.read_all(world.clerk())
        transacted = await transacting.verify(world.clerk()) + await spanning.verify(world.clerk())
        expired = await expiring.verify(world.clerk())
        watched = await watching.verify(world.clerk())
        held = await holding.verify(world.clerk())
        if checks_versions:
            faults.counts += await versioning.verify(world.clerk())
    # A follower that only gets a trickle can fall behind a loop of transactions, until it needs a snapshot.
    lagging = (READS if is_distant else FOLLOWER_READS) if _trickles(world.settings) else set()
    contended = await check_no_starvation(world.clerk(), world.clerk(), Random(seed), lagging)
    if not _trickles(world.settings):  # Otherwise a waiter may be too slow to use its turn.
        faults.counts += await Round(world, Random(seed), b"queued lock", arrival_seconds=0.25).run()
    await world.decide_all(SETTLE_SECONDS)
    # The cluster is healthy again, so keys must expire on time. Between distant sites, the tick's commit adds
    # to it.
    await Lateness(world, rng, allowance=0.03 if is_distant else 0.0).measure(callers=4, keys=1)
    await world.converge(SETTLE_SECONDS)
    world.compare_replicas()
    await world.check_groups()
    world.check_leftovers()
    outcome = Outcome(seed, faults.counts + transacted + snapshotting.counts, world_time(), world.trace.hash)
    outcome.counts["operations"] = work.verify()
    outcome.counts["operations amid faults"] = amid_faults
    outcome.counts["pipelined writes"] = pipelined
    outcome.counts["simultaneous writes of single callers"] = simultaneous
    for lone_clerk in lone_clerks:
        outcome.counts.update(lone_clerk.counts)
    outcome.counts["calls beside a transaction loop"] = contended
    outcome.counts["expired keys"] = expired
    outcome.counts["held locks"], outcome.counts["lost locks"] = held, holding.lost
    outcome.counts.update(holders.counts)
    outcome.counts["watched changes"] = watched
    outcome.counts["resets of watchers"] = sum(watcher.resets for watcher in watching.watchers)
    outcome.counts["unknown outcomes"] = work.unknown
    outcome.counts["configurations"] = (await world.config()).num
    outcome.counts["automatic changes"] = acts
    outcome.counts["elections"] = world.invariants.elections
    outcome.counts["moves of a shard"] = world.invariants.moves
    outcome.counts["deaths at a sync"] = world.deaths
    outcome.counts.update(world.tables + world.twins.counts)
    outcome.counts.update(+world.invariants.balancing)
    for process in world.processes.values():
        outcome.counts.update(process.reads.counts)
    await world.close()
    return outcome


@contextlib.contextmanager
def small_bounds() -> Iterator[None]:
    """Lower the balancer's thresholds, so that it acts within seconds at a few operations per second."""
    with (
        mock.patch.dict(
            vars(OPTIONS),
            min_load=1.0,
            min_tail_split_bytes=3000,
            min_imbalance_seconds=0.3,
            max_imbalance_seconds=1.0,
            merge_warmup_ms=3000,
            rate_limit_window_ms=3000,
            min_shards_per_group=1,
            move_cooldown_ms=500,
            return_cooldown_ms=2000,
            unreachable_after_ms=5000,
            rejoin_after_ms=3000,
            peaks_unknown_ms=5000,
            min_sampled_keys=6,
            min_window_ms=200,
        ),
        mock.patch.dict(vars(load_reports.OPTIONS), first_seconds=0.2, idle_poll_seconds=0.5, tiny_bytes=3000),
        mock.patch.object(work_of_shards, "MIN_STRIDE", 2),
    ):
        yield


async def _retry(request: Callable[[], Awaitable[object]]) -> None:
    """If sessions live only for seconds, a request may be too old when it arrives."""
    for _ in range(20):
        try:
            await request()
            return
        except AdminRefused:
            await asyncio.sleep(0.1)
    raise AssertionError("an admin request is refused again and again")


async def _start_versioning(world: World, faults: Faults, versioning: Versioning, retains: bool) -> None:
    """Start the conditional writes. With `retains`, also retain changes, and start a consumer of them."""
    versioning.pause_factor, faults.on_logs_lost = 2.0, versioning.lose_logs
    await world.wait_for_levels()
    if retains:
        await versioning.retain(world)
        clerk = world.clerk()
        versioning.start_consumer(clerk, world.host_of(clerk))
    for timeout in (2.0, 10.0, 60.0):
        clerk = world.clerk(timeout)
        versioning.start(clerk, world.host_of(clerk))


def _start_crashing_clerk(world: World, transacting: Transacting) -> AsyncShardClerk:
    """Start a clerk that will die in the middle of its work."""
    clerk = world.clerk(5.0)
    transacting.start(clerk, world.host_of(clerk))
    return clerk


async def join_if_empty(world: World, *gids: int) -> None:
    """Join the groups if the map has none. With short-lived sessions, a retry after a lost reply may be too
    old, so check the map then.
    """
    while not (await world.config()).groups:
        with contextlib.suppress(AdminRefused):
            await world.join(*gids)


async def _serve_while_target_lacks_space(world: World, rng: Random, work: Workload) -> None:
    """Migrate shards to a target whose disks fill up during the migration and stay full. Every key must be
    served.

    That also holds while admins request splits and merges of these shards, which have to wait.
    """
    config = await world.config()
    gid = rng.choice(sorted(config.groups))
    others = sorted(shard.id for shard in config.by_id.values() if shard.gid != gid)
    for shard in rng.sample(others, min(3, len(others))):
        with contextlib.suppress(AdminRefused):  # With short-lived sessions, a slow request may be too old.
            await world.move(shard, gid)
        await asyncio.sleep(rng.choice([0, 0, rng.uniform(0, 0.05)]))
    for process in world.of(gid):
        world.set_space(process, Space.LOW)
    for shard in rng.sample(sorted((await world.config()).by_id.values(), key=lambda each: each.id), 1) * 2:
        cut = (
            world.merge(shard.id, 1.0) if rng.random() < 0.5 else world.split(shard.id, shard.start + b"P", 1.0)
        )
        with contextlib.suppress(AdminRefused, ControllerUnavailable):
            await cut
    await asyncio.sleep(rng.uniform(0, 2.0))
    try:
        async with asyncio.timeout(SETTLE_SECONDS):
            await work.read_all(world.clerk())
    except TimeoutError:
        raise AssertionError(
            "\n".join(["not every key is served:", *world.leftovers(), *world.describe()])
        ) from None
    if others and rng.random() < 0.3:
        with contextlib.suppress(AdminRefused):  # The shard was moved or merged in the meantime.
            await world.move(rng.choice(others), rng.choice(sorted(config.groups)))
    for process in world.of(gid):
        world.set_space(process, Space.ENOUGH)


def run_seed(seed: int, auto: bool = False) -> Counter[str]:
    """Run one seed in a worker. Endless events and unbounded memory are failures too."""
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES, MEMORY_BYTES))
    signal.signal(signal.SIGVTALRM, Watchdog())
    signal.setitimer(signal.ITIMER_VIRTUAL, WATCHDOG_CPU_SECONDS, WATCHDOG_CPU_SECONDS)
    try:
        with loop.logging_disabled():
            outcome = loop.run(scenario(seed, auto=auto), limit=LIMIT_SECONDS, seed=seed)
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
    return outcome.counts + Counter({"virtual seconds": round(outcome.virtual_seconds)})


class TookTooLong(KeyboardInterrupt):
    """The base class is needed because an event loop catches and logs any other error that a callback
    raises.
    """


class Watchdog:
    """A signal handler that ends a seed with endless events, by limits that hold on a machine of any speed."""

    def __init__(self) -> None:
        self._last_time = -1.0

    def __call__(self, *_: object) -> None:
        running = asyncio._get_running_loop()
        if not isinstance(running, loop.VirtualLoop):
            return
        if running._made_timers > MAX_TIMERS:
            raise TookTooLong(f"more than {MAX_TIMERS:,} timers: events without end?")
        # The checks at the end of a seed take no virtual time, but are much shorter than the interval.
        if running.world_time() == self._last_time:
            raise TookTooLong(
                f"virtual time stood still for {WATCHDOG_CPU_SECONDS} s of CPU: events without end?"
            )
        self._last_time = running.world_time()


def main() -> None:
    parser = seed_parser(default_seeds=200)
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--seed", type=int, help="run this one only")
    parser.add_argument("--auto", action="store_true", help="shards also split, merge and move by themselves")
    parser.add_argument("--trace", action="store_true", help="print every message, fault and change of state")
    options = parser.parse_args()
    if options.seed is not None:
        printing = print if options.trace else None
        replayed = scenario(options.seed, printing=printing, auto=options.auto)
        with loop.logging_disabled():
            print(loop.run(replayed, limit=LIMIT_SECONDS, seed=options.seed))
        return
    replay = "--seed {seed} --auto --trace" if options.auto else "--seed {seed} --trace"
    run = partial(run_seed, auto=options.auto)
    sys.exit(run_seeds(run, seed_range(options), replay=replay, workers=options.workers))


if __name__ == "__main__":
    main()
