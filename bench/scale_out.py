"""Measures how the rate of puts grows with the number of groups, when every replica has a fixed CPU share.

A small machine cannot give each replica a core, so a cgroup limits each one to a few percent of a core. One
cluster serves all runs. A run loads some groups through one clerk, with the same number of callers for each
group. A run counts only if the busiest replica of those groups used its whole share: otherwise something other
than the replicas, such as the client or the disk, set the rate.

The rate of one group is the mean of all groups, each loaded alone. A single run would be a poor baseline: on so
little CPU, one flush of the storage engine takes a large part of it, and that would inflate every ratio.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from dataclasses import astuple, dataclass
from pathlib import Path
from statistics import fmean, median

import uvloop

from bench import cpu
from bench.command import Command, absolute_path, positive, seconds
from bench.live import LiveCluster
from bench.vs_etcd.table import format_ratio

REPLICAS = 3
CALLERS_PER_GROUP = 1000
KEYS_PER_CALLER = 3
VALUE = b"x" * 256
WARM_UP_SECONDS = 2.0
# A replica counts as saturated from this fraction of its share on.
SATURATED = 0.95


@dataclass(frozen=True)
class Run:
    """The result of loading some number of groups once."""

    puts_per_second: float
    busiest_replica_percent: float
    client_percent: float

    def counts(self, percent: float) -> bool:
        """Whether the busiest replica used its whole share, which is `percent` of a core."""
        return self.busiest_replica_percent >= SATURATED * percent


async def measure(live: LiveCluster, prefixes: Sequence[bytes], pids: Sequence[int], duration: float) -> Run:
    """Load the groups that serve `prefixes`, one prefix for each group. `pids` are their replicas."""
    puts, running = 0, True

    async def call(keys: Sequence[bytes]) -> None:
        nonlocal puts
        while running:
            await clerk.put(keys[puts % KEYS_PER_CALLER], VALUE)
            puts += 1

    async with live.async_clerk() as clerk, asyncio.TaskGroup() as callers:
        for caller in range(CALLERS_PER_GROUP):
            for prefix in prefixes:
                callers.create_task(call([b"%s/%d/%d" % (prefix, caller, n) for n in range(KEYS_PER_CALLER)]))
        await asyncio.sleep(WARM_UP_SECONDS)
        began, puts_before, client_before = time.monotonic(), puts, time.process_time()
        before = {pid: cpu.cpu_seconds(pid) for pid in pids}
        await asyncio.sleep(duration)
        elapsed, running = time.monotonic() - began, False
        busiest = max(cpu.cpu_seconds(pid) - before[pid] for pid in pids)
        client = time.process_time() - client_before
        return Run((puts - puts_before) / elapsed, 100 * busiest / elapsed, 100 * client / elapsed)


def table(rounds: Sequence[dict[int, Run]], percent: float) -> list[str]:
    """Format the medians of the runs that count."""
    lines = [
        "| groups | puts/s | times one group | busiest replica | client | rounds that count |",
        "| --- | --- | --- | --- | --- | --- |",
    ]
    for groups in rounds[0]:
        pairs = [
            (runs[groups], runs[1])
            for runs in rounds
            if runs[groups].counts(percent) and runs[1].counts(percent)
        ]
        cells = ["-"] * 4
        if pairs:
            cells = [
                f"{median(run.puts_per_second for run, _ in pairs):,.0f}",
                format_ratio(
                    [run.puts_per_second for run, _ in pairs], [one.puts_per_second for _, one in pairs]
                ),
                f"{median(run.busiest_replica_percent for run, _ in pairs):.1f} % of a core",
                f"{median(run.client_percent for run, _ in pairs):.0f} % of a core",
            ]
        lines.append(f"| {groups} | {' | '.join(cells)} | {len(pairs)} of {len(rounds)} |")
    return lines


def run_round(load: Callable[[Sequence[int]], Run], gids: Sequence[int], percent: float) -> dict[int, Run]:
    """Return a result for each number of groups. Runs of one group alternate with the others, so that a change
    in the machine's speed affects both.
    """
    alone, together = list[Run](), dict[int, Run]()
    for count, gid in enumerate(gids, 1):
        alone.append(load([gid]))
        if count > 1:
            together[count] = load(gids[:count])
    counted = [run for run in alone if run.counts(percent)] or alone
    return {1: Run(*map(fmean, zip(*map(astuple, counted), strict=True)))} | together


def run_rounds(parent: Path, groups: int, percent: float, count: int, duration: float) -> list[dict[int, Run]]:
    with (
        cpu.cpu_limits(parent, groups * REPLICAS, percent) as cgroups,
        LiveCluster(groups=groups, shards=groups, controllers=1) as live,
    ):
        replicas = [process for process in live.cluster().processes if process.role == "group"]
        shards = live.json("admin", "query")["shards"]
        prefixes = {shard["gid"]: shard["start"].encode() + b"\x01" for shard in shards}
        assert len(prefixes) == groups, "each group must serve one shard"
        for cgroup, replica in zip(cgroups, replicas, strict=True):
            cpu.add_process(cgroup, replica.pid)

        def load(gids: Sequence[int]) -> Run:
            pids = [replica.pid for replica in replicas if replica.gid in gids]
            return uvloop.run(measure(live, [prefixes[gid] for gid in gids], pids, duration))

        return [run_round(load, list(prefixes), percent) for _ in range(count)]


def main() -> None:
    parser = Command(__doc__)
    parser.add_argument("--groups", type=positive, default=4, help="the largest number of groups")
    parser.add_argument("--percent", type=positive, default=8, help="each replica's share of a core")
    parser.add_argument("--rounds", type=positive, default=5)
    parser.add_argument("--seconds", type=seconds, default=3.0, help="the duration of each run")
    parser.add_argument(
        "--cgroup", type=absolute_path, default=cpu.CGROUP_ROOT, help="where to create the cgroups"
    )
    options = parser.parse()
    if options.percent > 100:
        parser.error(f"--percent {options.percent} is more than one core")
    try:
        parent = cpu.find_cgroup(options.cgroup)
        rounds = run_rounds(parent, options.groups, options.percent, options.rounds, options.seconds)
    except cpu.CgroupUnavailable as error:
        parser.exit(1, f"{parser.prog}: {error}\n")
    print("\n".join(table(rounds, options.percent)))


if __name__ == "__main__":
    main()
