"""The command `bench`: a closed-loop or open-loop load test. The load generator is in the folder above."""

import os
import re
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from itertools import accumulate
from pathlib import Path
from typing import Any

import click

from shardkv import ShardKVError, ShardMap, Unavailable
from shardkv.client.core.operations import Consistency
from shardkv.client.errors import with_certificate_reason
from shardkv.shardctrler.client import ControllerUnavailable
from shardkv.shardctrler.shard_map import quote_key
from shardkv.wire.kv.frames import MAX_VALUE_BYTES
from shardkv.wire.util.extras import install_advice
from shardkv.wire.util.text import format_size, plural
from shardkv_addons.benchmark.cli.bench_compare import compare_runs
from shardkv_addons.benchmark.cli.bench_view import IntervalLines, LiveView
from shardkv_addons.benchmark.driver import LoadPlan
from shardkv_addons.benchmark.idle_groups import explain_idle_groups, explain_uneven_load
from shardkv_addons.benchmark.leftovers import Cleanup, random_run_name, remove_leftovers
from shardkv_addons.benchmark.plot import load_matplotlib, plot
from shardkv_addons.benchmark.results import INTERVAL_SECONDS, Histogram, MapEvent, RunResults, SeenConfig
from shardkv_addons.benchmark.work import explain_work
from shardkv_addons.benchmark.workers import (
    MAX_CALLERS,
    MAX_THREADS,
    Job,
    WorkerFailed,
    callers_for,
    delete_keys,
    find_lookalike,
    run,
    run_at_multiple,
)
from shardkv_addons.benchmark.workload import (
    DISTRIBUTIONS,
    INSERT,
    KINDS,
    PLAIN_READS,
    SHAPES,
    SPREAD,
    WORKLOADS,
    Workload,
    mix_of_reads,
    parse_mix,
)
from shardkv_ops.admin.errors import Failed, convert_errors
from shardkv_ops.cli.interface import Invocation, cluster_command
from shardkv_ops.cli.shared.common import MAX_NUMBER, FiniteRange, NonEmptyPath, Seconds, parsed_with
from shardkv_ops.cli.shared.output import format_bytes, print_line, print_table
from shardkv_ops.cli.shared.progress import Progress, following
from shardkv_ops.cli.shared.signals import sigterm_interrupts
from shardkv_ops.cli.shared.ttl_options import TTL_SECONDS
from shardkv_ops.cli.shared.umask import callers_umask

DEFAULT_OPS = 50_000
MAX_WORKERS = 256  # The largest --processes.
MAX_GENERATOR_CPU = 0.9  # A process that uses more of a core than this probably limits the result.
BACKLOG_WARNING_SECONDS = 1.0  # An open loop that falls further behind gets a warning, even if it catches up.
MAX_KEYS = 1_000_000_000
# The largest --rate, in operations per second and as a multiple of the measured capacity.
MAX_RATE, MAX_CAPACITY_MULTIPLE = 10_000_000, 1_000
LATENCY_COLUMNS = {"p50 ms": 0.5, "p99 ms": 0.99, "p99.9 ms": 0.999, "max ms": 1.0}
CLEAN_OPTIONS = ("clean", "prefix", "controllers", "timeout", "output")  # All others describe a load.
COMPARE_OPTIONS = ("compare", "files", "plot_file", "output")


def _check_plot_file(context: click.Context, parameter: click.Parameter, value: Path | None) -> Path | None:
    if value is not None and value.suffix not in (".png", ".svg"):
        raise click.BadParameter("give a file name that ends in .png or .svg")
    return value


def _check_run_name(context: click.Context, parameter: click.Parameter, value: str | None) -> str | None:
    if value is not None and not re.fullmatch(r"[A-Za-z0-9._-]{1,32}", value):
        raise click.BadParameter("a name of at most 32 letters, digits, dots, dashes and underscores")
    return value


def _check_interval(context: click.Context, parameter: click.Parameter, value: float | None) -> float | None:
    if value is not None and value % INTERVAL_SECONDS:
        raise click.BadParameter(f"give a multiple of {INTERVAL_SECONDS} seconds")
    return value


class Rate(Seconds):
    """Operations per second. A multiple of the measured capacity, such as "5x", becomes a negative number."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        if isinstance(value, float):
            return value
        is_multiple = str(value).endswith("x")
        number, limit = (
            super().convert(str(value).removesuffix("x"), param, ctx),
            MAX_CAPACITY_MULTIPLE if is_multiple else MAX_RATE,
        )
        if number > limit:
            self.fail(
                f"{value} is too much: the limit is {limit}{'x' if is_multiple else ' a second'}", param, ctx
            )
        return -number if is_multiple else number

    def _number(self, value: Any) -> float:
        return float(value)


@click.command()
@click.argument("files", nargs=-1, metavar="[FILE]...", type=NonEmptyPath(path_type=Path))
@click.option(
    "--workload",
    type=click.Choice(sorted(WORKLOADS)),
    default="put",
    show_default=True,
    help="Kinds of operations. `a` to `f` are the YCSB workloads. `bank` moves one unit between two counters "
    "in each transaction. No workload checks its results, not even the balances: `shardkv verify` does that.",
)
@click.option(
    "--mix",
    callback=parsed_with(lambda value: None if value is None else parse_mix(value)),
    metavar="KIND=SHARE,…",
    help=f"Shares of operations, instead of --workload. Kinds: {', '.join(KINDS)}.",
)
@click.option(
    "--read-ratio",
    type=FiniteRange(0, 1),
    help="Share of gets, instead of --workload. The other operations are puts.",
)
@click.option(
    "--clients",
    type=click.IntRange(1, MAX_CALLERS),
    default=64,
    show_default=True,
    help="Number of concurrent callers. With --rate, the default is as many as the rate needs, up to "
    f"{MAX_CALLERS:,}. With --blocking too, it grows only while calls are stalled, up to {MAX_THREADS:,}.",
)
@click.option(
    "--processes",
    type=click.IntRange(1, MAX_WORKERS),
    default=1,
    show_default=True,
    help="Number of processes that share the callers.",
)
@click.option("--blocking", is_flag=True, help="Use threads and the blocking clerk.")
@click.option(
    "--ops",
    type=click.IntRange(1, MAX_NUMBER),
    help=f"Total number of operations. The default is {DEFAULT_OPS}, or no limit with --seconds.",
)
@click.option("--seconds", type=Seconds(), help="Duration of the measurement.")
@click.option(
    "--rate",
    type=Rate("rate"),
    metavar="NUMBER|TIMESx",
    help=(
        "Start this many operations per second, however long they take (open loop). `5x`: first measure how "
        "many the cluster can do, then start 5 times as many."
    ),
)
@click.option(
    "--warm-up",
    type=Seconds(may_be_zero=True),
    default=0.0,
    show_default=True,
    help="Seconds of load before the measurement.",
)
@click.option(
    "--value-size",
    type=click.IntRange(0, MAX_VALUE_BYTES),
    default=256,
    show_default=True,
    help="Size of each value in bytes.",
)
@click.option(
    "--ttl",
    type=TTL_SECONDS,
    help="Let the keys that puts and increments write expire after this many seconds.",
)
@click.option(
    "--keys",
    type=click.IntRange(1, MAX_KEYS),
    default=100_000,
    show_default=True,
    help="Number of different keys.",
)
@click.option(
    "--key-shape",
    type=click.Choice(list(SHAPES)),
    default="spread",
    show_default=True,
    help="How the keys begin. `time`, and the new keys of `decimal` and `big-endian`, are sequential. "
    "With any shape but `spread`, the keys end in /NAME/shardkv-bench, where NAME is the run's name.",
)
@click.option(
    "--prefix",
    default="",
    help="Keep all keys and reads below this prefix, as a user who is limited to it must. Such keys begin in "
    "one shard, so they load one group until `admin scatter` or the balancer spreads them.",
)
@click.option(
    "--distribution",
    type=click.Choice(DISTRIBUTIONS),
    help="How often each key is used. The default is that of the YCSB workload; uniform for put and get.",
)
@click.option(
    "--consistency",
    type=click.Choice(["leader", "any", "stale"]),
    default="leader",
    show_default=True,
    help="Which replicas serve reads, as for `get`.",
)
@click.option(
    "--load/--no-load",
    default=None,
    help="Put every key before the measurement. By default only if the workload reads.",
)
@click.option(
    "--keep",
    callback=_check_run_name,
    metavar="NAME",
    help=(
        "Keep the keys, with NAME in them, for later runs with --no-load. Each of those inserts new keys. By "
        "default the run removes its keys."
    ),
)
@click.option(
    "--clean",
    callback=_check_run_name,
    metavar="NAME",
    help="Generate no load, but delete the keys of the kept or killed run NAME. Give the run's --prefix too. "
    "This scans all keys below that prefix.",
)
@click.option(
    "--compare",
    is_flag=True,
    help="Generate no load, but compare the runs that `-o json` has saved in each FILE with the first one.",
)
# The scripts in bench/ own their clusters, and the check would distort their figures for CPU and caches.
@click.option("--no-name-check", is_flag=True, hidden=True)
@click.option(
    "--interval",
    type=Seconds(),
    callback=_check_interval,
    help=f"Print a line of figures at this interval, which is a multiple of {INTERVAL_SECONDS} seconds. With "
    "-o json, the lines go to standard error.",
)
@click.option(
    "--plot",
    "plot_file",
    callback=_check_plot_file,
    type=NonEmptyPath(path_type=Path),
    help="Draw throughput and latency by group and the changes of the shard map, or the comparison, into "
    "FILE.png or FILE.svg.",
)
@click.option(
    "--timeout", type=Seconds(), default=30.0, show_default=True, help="Timeout of one operation in seconds."
)
@cluster_command(
    "by_group, by_kind, bytes_read, bytes_written, errors, generator_cpu, interrupted, map_events, max_ms, "
    "misses, never_began, ops, ops_per_s, p50_ms, p95_ms, p999_ms, p99_ms, seconds, settings, timeline (the "
    "rate and the latencies by group, by kind and by half second, the last with time, config and by_group); "
    "with --clean: deleted; with --compare: differing_settings, runs",
    has_timeout=False,
)
@sigterm_interrupts()
def bench(
    invocation: Invocation,
    files: tuple[Path, ...],
    workload: str,
    mix: tuple[float, ...] | None,
    read_ratio: float | None,
    clients: int,
    processes: int,
    blocking: bool,
    ops: int | None,
    seconds: float | None,
    rate: float | None,
    warm_up: float,
    value_size: int,
    ttl: float | None,
    keys: int,
    key_shape: str,
    prefix: str,
    distribution: str | None,
    consistency: Consistency,
    load: bool | None,
    keep: str | None,
    clean: str | None,
    compare: bool,
    no_name_check: bool,
    interval: float | None,
    plot_file: Path | None,
) -> None:
    """Generate load, and report throughput and latency.

    By default the load is a closed loop: each caller waits for its reply. With --rate, operations start at
    even intervals however slow the cluster is, and latency counts from the moment when each operation was due.
    Ctrl-C or SIGTERM ends the load and shows the figures until then. They include the bytes of the values read
    and written, and the misses: operations that did not find their key, or the values that they compare.

    The command changes only its own keys, which contain a random name or that of --keep. Unless you give
    --keep, it deletes them at the end, and merges the shards that automatic balancing has split for them.
    By default, it chooses its keys so that each group gets the same number, as far as the map allows that. It
    warns if the load is uneven.

    \b
    Example:
      shardkv bench --workload b --clients 200 --seconds 30
    """
    output = invocation.output
    if compare and clean is not None:
        raise click.UsageError("--compare cannot be combined with --clean")
    if compare and len(files) < 2:
        raise click.UsageError("--compare needs at least two files")
    if files and not compare:
        raise click.UsageError(f"unexpected argument {files[0]}: files are only for --compare")
    if plot_file is not None and clean is None:
        _check_can_plot(plot_file)
    if compare:
        _warn_of_ignored(invocation, "--compare", COMPARE_OPTIONS)
        compare_runs(invocation, files, plot_file)
        return
    if clean is not None:
        _warn_of_ignored(invocation, "--clean", CLEAN_OPTIONS)
        _clean(invocation, clean, invocation.key(prefix))
        return
    if processes > clients:
        raise click.UsageError(f"--processes {processes} is more than --clients {clients}")
    if blocking and clients > MAX_THREADS:
        raise click.UsageError(
            f"--clients {clients} is too much with --blocking: the limit is {MAX_THREADS} threads"
        )
    shares, default_distribution = WORKLOADS[workload]
    if read_ratio is not None:
        shares = mix_of_reads(read_ratio)
    shares = mix or shares
    if invocation.is_given("workload") and (mix or read_ratio is not None):
        winner = "--mix" if mix else "--read-ratio"
        remainder = "" if distribution else f", except for its {default_distribution} distribution"
        invocation.warn(f"--workload is ignored with {winner}{remainder}")
    if consistency != "leader" and not any(shares[kind] for kind in PLAIN_READS):
        invocation.warn("--consistency is ignored, because this workload has no plain reads")
    load_shape = Workload(
        mix=shares,
        distribution=distribution or default_distribution,
        keys=keys,
        value_bytes=value_size,
        shape=key_shape,
        name=keep or random_run_name(),
        ttl=ttl,
        is_kept=keep is not None,
        prefix=invocation.key(prefix),
    )
    multiple = -rate if rate is not None and rate < 0 else None  # See `Rate`.
    job = Job(
        controllers=invocation.controllers,
        workload=load_shape,
        plan=LoadPlan(
            callers=clients,
            operations=DEFAULT_OPS if ops is None and seconds is None else ops,
            seconds=seconds,
            rate=rate if multiple is None else None,
            warm_up_seconds=warm_up,
            consistency=consistency,
            extra_threads=0 if invocation.is_given("clients") else MAX_THREADS - clients,
        ),
        load=load if load is not None else load_shape.reads,
        blocking=blocking,
        timeout=invocation.timeout,
        processes=processes,
        tls=invocation.tls,
        login=invocation.login,
    )
    if job.plan.rate is not None and not invocation.is_given("clients"):
        job = replace(job, plan=replace(job.plan, callers=callers_for(job.plan.rate, job)))
    name = workload if mix is None and read_ratio is None else _describe(shares)
    before = _query_map(invocation)
    job = replace(job, workload=load_shape.spread_over(lambda key: before.shard_for(key).gid))
    configs, events = [SeenConfig(0.0, before.num)], list[MapEvent]()
    lines = IntervalLines(interval, seconds, before.groups, configs, err=output == "json") if interval else None
    first_line = f"run {load_shape.name}: if it leaves keys, {_advise_cleaning(invocation, load_shape)}"
    view = LiveView(keys if job.load else 0, output, first_line, lines)
    if not no_name_check:
        _check_name_is_free(invocation, job)
    with nullcontext() if keep else _cleaning_up(invocation, job, view, before):
        shows_map = interval or plot_file or output == "json"
        with _following_map(invocation, configs, events) if shows_map else nullcontext():
            results, capacity = _measure(job, multiple, view)
        results.groups, results.configs, results.events = set(before.groups), configs, events
        if lines is not None:
            lines.finish(results)
        plan = job.plan
        if multiple and capacity:
            plan = replace(plan, rate=multiple * capacity, callers=callers_for(multiple * capacity, job))
        clients = plan.callers
        _print_results(results, name, clients, invocation, capacity)
        if output == "json":
            invocation.report_so_far({"settings": _settings(job, multiple)})
        else:
            _print_generator_figures(results, processes, is_open_loop=rate is not None)
        if waiting := _count_stalled(results, plan):
            operations = plural(waiting, "operation was", "operations were")
            invocation.warn(f"about {operations} still waiting at the interruption, and the figures omit them")
        for line in _explain_limits(results, plan) + explain_work(results.total().work, job.workload, job.load):
            invocation.warn(line)
        for explain in (explain_idle_groups, explain_uneven_load):
            for line in explain(results, job.workload, before):
                print_line(line, err=True)
        if plot_file is not None:
            title = f"shardkv bench: workload {name}, {_describe_load(plan)}, {value_size:,}-byte values"
            _plot(results, title, plot_file)
    if results.interrupted:
        raise click.Abort
    total = results.total()
    if total.errors and capacity is None:  # Errors are expected if the load deliberately exceeds the capacity.
        raise Failed(f"{plural(total.errors, 'operation')} failed; the first: {total.first_error}")
    if not total.operations:
        reason = total.first_error or "no operation began in the measured time, so give more --seconds"
        raise Failed(f"nothing was measured: {reason}")


def _warn_of_ignored(invocation: Invocation, mode: str, used_options: tuple[str, ...]) -> None:
    context = click.get_current_context()
    for option in context.command.params:
        is_unused = isinstance(option, click.Option) and option.name not in used_options
        if is_unused and option.name in context.params and invocation.is_given(str(option.name)):
            invocation.warn(f"{option.opts[-1]} is ignored with {mode}")


def _settings(job: Job, multiple: float | None) -> dict[str, object]:
    """The effective value of each option that influences the figures, for `--compare`."""
    workload, plan = job.workload, job.plan
    return {
        "mix": {kind: round(share, 6) for kind, share in zip(KINDS, workload.mix, strict=True) if share},
        "distribution": workload.distribution,
        "keys": workload.keys,
        "key_shape": workload.shape,
        "prefix": format_bytes(workload.prefix),
        "value_size": workload.value_bytes,
        "ttl": workload.ttl,
        "keep": workload.name if workload.is_kept else None,
        "load": job.load,
        "clients": plan.callers,
        "processes": job.processes,
        "blocking": job.blocking,
        "ops": plan.operations,
        "seconds": plan.seconds,
        "rate": plan.rate if multiple is None else f"{multiple:g}x",
        "warm_up": plan.warm_up_seconds,
        "consistency": plan.consistency,
        "timeout": job.timeout,
    }


def _advise_cleaning(invocation: Invocation, workload: Workload) -> str:
    """Name the command that deletes the workload's keys."""
    prefix = ("--prefix", workload.prefix) if workload.prefix else ()
    return f"`{invocation.command_line('bench', '--clean', workload.name, *prefix)}` deletes them"


def _clean(invocation: Invocation, name: str, prefix: bytes) -> None:
    """Delete the keys of an earlier run. Raises Failed if some keys may be either its or an application's."""

    def show(cleanup: Cleanup) -> None:
        progress.show(f"cleaning: {cleanup.scanned:,} keys scanned")

    async def remove() -> Cleanup:
        async with invocation.open_async_clerk() as clerk:
            return await remove_leftovers(clerk, name, prefix, show)

    with Progress(invocation.output) as progress:
        cleanup = invocation.run(remove)
    summary = f"deleted {plural(cleanup.deleted, 'key')} of run {name}"
    if cleanup.ambiguous:
        raise Failed(
            f"{summary}, but left {cleanup.ambiguous:,} that may be an application's, because similar keys "
            f"that no benchmark wrote lie next to them. The first is {quote_key(cleanup.first_ambiguous)}"
        )
    invocation.report({"deleted": cleanup.deleted}, summary)
    if not cleanup.deleted:
        invocation.warn(f"run {name} has no keys: check its name, and give the same --prefix as that run did")


def _check_name_is_free(invocation: Invocation, job: Job) -> None:
    """Raise Failed if the job could overwrite an application's keys. Only a name from --keep allows that."""
    workload = job.workload
    if workload.shape != SPREAD or not workload.is_kept or not job.writes:
        return
    if (key := invocation.run(lambda: find_lookalike(job))) is not None:
        raise Failed(
            f"--keep {workload.name} could overwrite keys that no benchmark wrote, because {quote_key(key)} "
            "has the form of this run's keys: choose another name"
        )


def _measure(job: Job, multiple: float | None, view: LiveView) -> tuple[RunResults, float | None]:
    """Run the load, and return its results. If it is a `multiple` of the capacity, also return the capacity."""
    with convert_errors(WorkerFailed, Failed, "the load generator failed: "), view:
        if multiple is None:
            return run(job, view.loaded, view.interval), None
        return run_at_multiple(multiple, job, view.loaded, view.interval)


@contextmanager
def _cleaning_up(invocation: Invocation, job: Job, view: LiveView, before: ShardMap) -> Iterator[None]:
    """Remove the run's keys and shard boundaries however the block ends, or print that they remain."""
    is_reachable = True
    try:
        yield
    except Unavailable:
        is_reachable = False
        raise
    finally:
        if view.has_begun:
            if is_reachable and (not job.writes or _delete_keys(invocation, job)):
                _restore_map(invocation, job, before)
            elif not is_reachable and job.writes:
                _warn_keys_remain(invocation, job, "the cluster does not answer")


def _query_map(invocation: Invocation) -> ShardMap:
    """Return the shard map. Raises Unavailable, as the load does, because scripts read that name in JSON."""
    try:
        return invocation.administer(lambda admin: admin.query())
    except ControllerUnavailable as error:
        raise with_certificate_reason(Unavailable(str(error)), error) from None


def _following_map(
    invocation: Invocation, configs: list[SeenConfig], events: list[MapEvent]
) -> AbstractContextManager[None]:
    """Append each configuration after the last one of `configs`, and each event, until the block ends.

    The clerks of the load learn of a change only if it concerns them, so the command has a long poll of its
    own. It runs in the background, where unreachable controllers delay neither the load nor its output.
    """

    def on_change(num: int, text: str) -> None:
        configs.append(SeenConfig(time.time(), num))
        events.append(MapEvent(time.time(), text))

    def on_moves_ended(ended_at: float, text: str) -> None:
        events.append(MapEvent(ended_at, text, is_end_of_move=True))

    return invocation.administering(lambda admin: admin.follow(configs[-1].num, on_change, on_moves_ended))


def _restore_map(invocation: Invocation, job: Job, before: ShardMap) -> None:
    """Remove the shard boundaries that the run has caused. Prints a warning if any may remain."""
    keys = None if job.workload.mix[INSERT] else job.workload.sample_keys()  # Inserts may reach any shard.
    try:
        with Progress(invocation.output) as progress:
            remaining = invocation.administer(
                lambda admin: admin.remove_boundaries(before, keys, progress.show)
            )
        reason = ", ".join(map(quote_key, remaining))
    except (ControllerUnavailable, ShardKVError, KeyboardInterrupt) as error:
        reason = str(error) or "interrupted"
    if reason:
        invocation.warn(
            f"shard boundaries from this run may remain ({reason}): `shardkv admin history` lists them, and "
            "`shardkv admin merge` removes one"
        )


def _delete_keys(invocation: Invocation, job: Job) -> bool:
    """Delete the keys of the run, and return whether that worked. If not, print which keys remain."""
    try:
        with following(lambda: "deleting the keys of this run"):
            invocation.run(lambda: delete_keys(job))
    except (ShardKVError, KeyboardInterrupt) as error:
        _warn_keys_remain(invocation, job, str(error) or "interrupted")
        return False
    return True


def _warn_keys_remain(invocation: Invocation, job: Job, reason: str) -> None:
    invocation.warn(f"keys with /{job.workload.name}/ in them are left: {reason}")
    invocation.warn(_advise_cleaning(invocation, job.workload))


def _describe(shares: tuple[float, ...]) -> str:
    return ", ".join(f"{share:.0%} {KINDS[kind]}" for kind, share in enumerate(shares) if share)


def _describe_load(plan: LoadPlan) -> str:
    """The rate of an open loop, whose number of clients is only a limit, or else that number."""
    if plan.rate is None:
        return plural(plan.callers, "client")
    return f"{plan.rate:,.0f} ops/s offered" if plan.rate >= 100 else f"{plan.rate:.3g} ops/s offered"


def _print_results(
    results: RunResults, name: str, clients: int, invocation: Invocation, capacity: float | None
) -> None:
    """Print the results. `capacity` is in operations per second, or None if it was not measured."""
    if invocation.output == "json":
        invocation.report_so_far(
            results.as_json() | ({} if capacity is None else {"capacity_per_s": round(capacity, 1)})
        )
        return
    total = results.total()
    if capacity:
        goodput = total.operations / results.seconds if results.seconds else 0.0
        click.echo(
            f"capacity {capacity:,.0f} ops/s; goodput {goodput:,.0f} ops/s ({goodput / capacity:.0%}), "
            f"{plural(total.errors, 'operation was', 'operations were')} not done in time"
        )
    if not total.operations:
        click.echo("nothing was measured")
        return
    rows = [(name, str(clients), total.all())]
    rows += [
        ("  " + KINDS[kind], "", histogram) for kind, histogram in enumerate(total.by_kind) if histogram.count
    ]
    if len(rows) == 2:
        rows.pop()  # With only one kind of operation, its row would repeat the total.
    print_table(
        ("workload", "clients", "ops/s", *LATENCY_COLUMNS),
        [
            (
                label,
                callers,
                f"{histogram.count / results.seconds:,.0f}",
                *_latency_cells(histogram),
            )
            for label, callers, histogram in rows
        ],
    )
    shares = results.group_shares()
    if len(shares) > 1:
        rate = total.operations / results.seconds
        print_table(
            ("group", "ops/s", *LATENCY_COLUMNS),
            [
                (gid, f"{share * rate:,.0f}", *_latency_cells(total.latencies_of(gid)))
                for gid, share in shares.items()
            ],
        )
    work = total.work
    click.echo(
        f"{plural(total.operations, 'operation')}, {plural(work.misses, 'miss', 'misses')}, "
        f"{format_size(work.bytes_read)} read, {format_size(work.bytes_written)} written"
    )


def _latency_cells(histogram: Histogram) -> list[str]:
    if not histogram.count:
        return ["-"] * len(LATENCY_COLUMNS)
    return [f"{histogram.percentile(share) * 1000:.2f}" for share in LATENCY_COLUMNS.values()]


def _print_generator_figures(results: RunResults, processes: int, is_open_loop: bool) -> None:
    if is_open_loop:
        click.echo(_describe_never_began(results))
    subject = "the generator" if processes == 1 else "the generator's busiest process"
    click.echo(f"{subject} used {results.generator_cpu:.0%} of a core")


def _describe_never_began(results: RunResults) -> str:
    return f"{plural(results.total().backlog_growth, 'operation was', 'operations were')} due but never began"


def _count_stalled(results: RunResults, plan: LoadPlan) -> int:
    """How many operations of an interrupted open loop were due but had not ended, or 0 if that is usual."""
    if not results.interrupted or plan.rate is None:
        return 0
    total = results.total()
    rate, ended = plan.rate, total.operations + total.errors

    def due_by(seconds: float) -> int:
        due = int(rate * min(seconds, plan.seconds or seconds))
        return min(due, plan.operations or due)

    # Those of the last second may be running normally, or their process may not have reported them yet.
    is_stalled = ended < due_by(results.seconds - 1)
    return due_by(results.seconds) - ended if is_stalled else 0


def _explain_limits(results: RunResults, plan: LoadPlan) -> list[str]:
    """Return a warning for each way in which the generator has limited the result."""
    warnings = []
    limit = plural(plan.callers, "client")
    causes = f"Either the generator lacked CPU time, or its limit of {limit} was reached"
    backlogs = accumulate(interval.backlog_growth for _, interval in sorted(results.intervals.items()))
    max_backlog = max(backlogs, default=0)
    if results.total().backlog_growth:
        warnings.append(
            f"the rate was not reached: {_describe_never_began(results)}, so the latencies omit the longest "
            f"waits. {causes}"
        )
    elif plan.rate is not None and max_backlog > max(1, plan.rate * BACKLOG_WARNING_SECONDS):
        warnings.append(
            f"up to {max_backlog:,} operations waited for a caller, so even healthy groups may seem to have "
            f"stalled. {causes}"
        )
    if results.generator_cpu > MAX_GENERATOR_CPU:
        warnings.append(
            f"a process of the generator used {results.generator_cpu:.0%} of a core, so the cluster may be "
            "faster than these figures: raise --processes"
        )
    return warnings


def _check_can_plot(plot_file: Path) -> None:
    """Raise Failed if the plot could not be written, so that no run is wasted."""
    try:
        load_matplotlib()
    except ImportError:
        raise Failed(f"--plot needs matplotlib: {install_advice('plot')}") from None
    if plot_file.exists():
        is_writable = not plot_file.is_dir() and os.access(plot_file, os.W_OK)
    else:
        is_writable = plot_file.parent.is_dir() and os.access(plot_file.parent, os.W_OK)
    if not is_writable:
        raise Failed(f"--plot cannot write {plot_file}: name a file in a directory to which you can write")


def _plot(results: RunResults, title: str, plot_file: Path) -> None:
    with callers_umask():
        plot(results, title, plot_file)
    click.echo(f"plot written to {plot_file}", err=True)
