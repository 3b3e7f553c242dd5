"""Scalability benchmarks: `python -m bench.scale
[millions|restart|ycsb|groups|map|idle|watchers|locks|expiry|spread|twenty]…`.

    millions  5 million keys in one group: the load rate from start to end, memory, and the longest stall
    restart   SIGKILL of a whole group with 1 million keys: how long until it serves again
    ycsb      the core workloads A to F over 2 and over 4 groups
    groups    CPU seconds for 100,000 operations with 1 group and with 4
    map       1,000 groups and 100,000 shards: the controller's and the clerk's code, without the groups
    idle      the cost of an idle cluster
    watchers  1,000 clerks that watch the same keys, idle and with many changes: server CPU and event latency
    locks     server CPU for 10,000 locks of 100 clerks, and for 1,000 renewals a second by clerks with a lock
              each (like 10,000 with a TTL of 30 s)
    expiry    the idle cost of one key with a TTL; the latency of puts while a million keys expire at once
    spread    gets from the leader and from any replica, with each replica's CPU limited (needs cgroups, root)
    twenty    `millions` with 20 million keys; it needs 40 GB of disk, and runs only if named
"""

import asyncio
import contextlib
import os
import random
import re
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from bench.command import chosen_scenarios
from bench.cpu import cpu_seconds
from bench.live import KEEP_KEYS, LiveCluster, free_port_base
from shardkv.client import AsyncShardClerk, Change, ShardClerk
from shardkv.raft.disk import RealDirectory
from shardkv.raft.machine import STAMP
from shardkv.raft.protocol.messages import Entry, EntryKind
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.machine import ControllerMachine
from shardkv.shardctrler.shard_map import Config
from shardkv.wire.util.text import plural
from shardkv_addons.benchmark.workload import bench_key
from shardkv_ops.local.processes import Process


def report(text: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {text}", flush=True)


def rss_megabytes(process: Process) -> float:
    """The current resident memory of the process."""
    status = Path(f"/proc/{process.pid}/status").read_text()
    return int(status.partition("VmRSS:")[2].split()[0]) / 1024


class Probe:
    """An extra caller that runs beside a load, and records the longest latency of its puts and gets."""

    def __init__(self, clerk: ShardClerk, keys: int) -> None:
        self._clerk, self._keys = clerk, keys
        self._stop = threading.Event()
        self.longest = 0.0
        self.at = 0.0
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        rng, began = random.Random(1), time.monotonic()
        while not self._stop.is_set():
            key = bench_key(rng.randrange(self._keys))
            for call in (
                lambda key=key: self._clerk.put(b"~" + key, b"probe"),
                lambda key=key: self._clerk.get(key),
            ):
                start = time.monotonic()
                call()
                took = time.monotonic() - start
                if took > self.longest:
                    self.longest, self.at = took, start - began
            time.sleep(0.005)

    def stop(self) -> None:
        self._stop.set()
        self._thread.join()


def millions(keys: int = 5_000_000) -> None:
    """Insert every key once with 1,000 callers, while a probe measures stalls."""
    with LiveCluster(groups=1, controllers=1) as live, live.clerk() as clerk:
        # Warm up the connections, and create the first files.
        live.json("bench", *KEEP_KEYS, "--ops", "1000")
        probe = Probe(clerk, 1000)
        parts, rates = 20, []
        peaks: dict[int, float] = {}
        for part in range(parts):
            first, count = max(1, keys // parts * part), str(keys // parts)
            figures = live.json(
                "bench",
                *KEEP_KEYS,
                "--mix",
                "insert=1",
                "--keys",
                str(first),
                "--ops",
                count,
                "--clients",
                "1000",
            )
            rates.append(figures["ops_per_s"])
            for process in live.cluster().processes:
                if process.role == "group":
                    peaks[process.index] = max(peaks.get(process.index, 0.0), rss_megabytes(process))
            report(
                f"{keys // parts * (part + 1):>9,} keys, {rates[-1]:8,.0f} puts/s, p99 "
                f"{figures['p99_ms']:.0f} ms, max {figures['max_ms']:.0f} ms, RSS {_rounded(peaks)} MB"
            )
        probe.stop()
        quarter = parts // 4
        start, end = sum(rates[:quarter]) / quarter, sum(rates[-quarter:]) / quarter
        report(f"puts/s in the first quarter {start:,.0f}, in the last {end:,.0f}: {end / start:.0%}")
        report(f"highest RSS of the replicas: {_rounded(peaks)} MB")
        report(f"a concurrent caller waited {probe.longest * 1000:.0f} ms at most (after {probe.at:.0f} s)")


def _rounded(values: dict[Any, float]) -> dict[Any, int]:
    return {key: round(value) for key, value in values.items()}


def restart(keys: int = 1_000_000, rounds: int = 3) -> None:
    with LiveCluster(groups=1, controllers=1) as live, live.clerk(timeout=120) as clerk:
        live.json("bench", *KEEP_KEYS, "--keys", str(keys), "--load", "--ops", "1")
        report(f"{keys:,} keys of 256 B are in")
        for _ in range(rounds):
            # Give the replicas a log to replay.
            live.json("bench", *KEEP_KEYS, "--keys", str(keys), "--no-load", "--ops", "20000")
            cluster = live.cluster()
            group = [process for process in cluster.processes if process.role == "group"]
            for process in group:
                os.kill(process.pid, 9)
            for process in group:
                cluster.kill(process)
            began = time.monotonic()
            for process in group:
                cluster.start(process)
            clerk.put(b"after", b"restart")
            assert clerk.get(bench_key(keys - 1)) is not None
            logs = sum(path.stat().st_size for path in Path(group[0].data).glob("wal-*")) / 1e6
            report(
                f"SIGKILL of all three: serves again after {time.monotonic() - began:.2f} s (log files "
                f"{logs:.0f} MB)"
            )


def ycsb(operations: int = 40_000, keys: int = 50_000) -> None:
    print(f"{'groups':>6} {'workload':8} {'ops/s':>9} {'p50 ms':>8} {'p99 ms':>8} {'max ms':>8}")
    for groups in (2, 4):
        with LiveCluster(groups=groups) as live:
            common = ("--keys", str(keys), "--value-size", "1024", "--clients", "256")
            live.json("bench", *KEEP_KEYS, *common, "--load", "--ops", "1")
            for workload in "abcdef":
                count = operations // 8 if workload == "e" else operations
                found = live.json(
                    "bench",
                    *KEEP_KEYS,
                    *common,
                    "--no-load",
                    "--workload",
                    workload,
                    "--ops",
                    str(count),
                )
                print(
                    f"{groups:>6} {workload:8} {found['ops_per_s']:9,.0f} {found['p50_ms']:8.2f} "
                    f"{found['p99_ms']:8.2f} {found['max_ms']:8.1f}",
                    flush=True,
                )


def groups(operations: int = 300_000) -> None:
    """Run the same load on 1 and on 4 groups alternately, and report server and client CPU per 100,000
    operations.
    """
    used: dict[int, list[float]] = {1: [], 4: []}
    for _ in range(2):
        for count in used:
            with LiveCluster(groups=count) as live:
                live.json("bench", *KEEP_KEYS, "--clients", "1000", "--ops", "20000")
                before = {p.pid: cpu_seconds(p.pid) for p in live.cluster().processes}
                children = os.times()
                live.json(
                    "bench",
                    *KEEP_KEYS,
                    "--clients",
                    "1000",
                    "--workload",
                    "a",
                    "--value-size",
                    "1024",
                    "--ops",
                    str(operations),
                )
                after = os.times()
                seconds = sum(cpu_seconds(pid) - earlier for pid, earlier in before.items())
                seconds += after.children_user + after.children_system
                seconds -= children.children_user + children.children_system
                used[count].append(seconds / operations * 100_000)
                report(
                    f"{plural(count, 'group')}: {used[count][-1]:.2f} CPU s for 100,000 operations "
                    "(YCSB A, 1 KB, loading included)"
                )
    report(f"4 groups take {min(used[4]) / min(used[1]):.2f} x the CPU of 1")


def idle(seconds: float = 30.0) -> None:
    with LiveCluster(groups=2) as live:
        live.json("bench", *KEEP_KEYS, "--ops", "1000")
        time.sleep(5)
        processes = live.cluster().processes
        before = [cpu_seconds(process.pid) for process in processes]
        time.sleep(seconds)
        used = [cpu_seconds(p.pid) - earlier for p, earlier in zip(processes, before, strict=True)]
        memory = [rss_megabytes(process) for process in processes]
        report(
            f"{len(processes)} idle processes: {sum(used) / seconds:.1%} of one core in all, "
            f"{max(memory):.0f} MB the largest"
        )


def watchers(clerks: int = 1000, seconds: float = 15.0, changes: int = 20) -> None:
    """Measure the cost and latency of watches. `changes` is the maximum rate per second."""
    with LiveCluster(groups=1, shards=2) as cluster:
        pids = [process.pid for process in cluster.cluster().processes if process.role == "group"]
        asyncio.run(_watch(cluster.controllers, pids, clerks, seconds, 1 / changes))


async def _watch(controllers: list[str], pids: list[int], clerks: int, seconds: float, interval: float) -> None:
    late: list[float] = []

    async def follow(clerk: AsyncShardClerk) -> None:
        async for change in clerk.watch("service/"):
            if isinstance(change, Change) and change.value is not None:
                late.append(time.time() - float(change.value))

    async with contextlib.AsyncExitStack() as stack:
        writer = await stack.enter_async_context(AsyncShardClerk(controllers, 60))
        await writer.put("service/0", repr(time.time()))
        following = []
        for _ in range(clerks):
            following.append(
                asyncio.create_task(follow(await stack.enter_async_context(AsyncShardClerk(controllers, 60))))
            )
            await asyncio.sleep(0.01)
        while len(late) < clerks:
            await asyncio.sleep(0.1)
        for is_busy in (False, True):
            late.clear()
            before, began, written = [*map(cpu_seconds, pids)], time.monotonic(), 0
            while time.monotonic() < began + seconds:
                await asyncio.sleep(interval)
                if is_busy:
                    await writer.put(f"service/{written % 10}", repr(time.time()))
                    written += 1
            took = time.monotonic() - began
            shares = [
                f"{(cpu_seconds(pid) - earlier) / took:.1%}" for pid, earlier in zip(pids, before, strict=True)
            ]
            report(
                f"{clerks} watchers, {written / took:.1f} changes a second: {', '.join(shares)} of a core for "
                "the replicas"
            )
        while len(late) < clerks * written:
            await asyncio.sleep(0.1)
        late.sort()
        report(
            f"notified after {late[len(late) // 2]:.2f} s (median), {late[len(late) * 99 // 100]:.2f} s (p99)"
        )
        for task in following:
            task.cancel()


def locks(seconds: float = 30.0) -> None:
    with LiveCluster(groups=1, shards=2) as cluster:
        pids = [process.pid for process in cluster.cluster().processes if process.role == "group"]
        for clerks, each, ttl in ((2000, 1, 6.0), (100, 100, 15.0)):
            asyncio.run(_lock(cluster.controllers, pids, clerks, each, ttl, seconds))


async def _lock(
    controllers: list[str], pids: list[int], clerks: int, each: int, ttl: float, seconds: float
) -> None:
    async with contextlib.AsyncExitStack() as stack:
        fleet = [await stack.enter_async_context(AsyncShardClerk(controllers, 60)) for _ in range(clerks)]
        is_over, held = asyncio.Event(), 0

        async def hold(clerk: AsyncShardClerk, name: str) -> None:
            nonlocal held
            async with clerk.lock(name, ttl=ttl):
                held += 1
                await is_over.wait()

        async with asyncio.TaskGroup() as holding:
            for number, clerk in enumerate(fleet):
                for name in range(each):
                    holding.create_task(hold(clerk, f"lock/{number}/{name}"))
                await asyncio.sleep(0.01)  # Stagger the clerks, or thousands would connect at once.
            while held < clerks * each:
                await asyncio.sleep(0.1)
            before, began = [*map(cpu_seconds, pids)], time.monotonic()
            await asyncio.sleep(seconds)
            took = time.monotonic() - began
            shares = [
                f"{(cpu_seconds(pid) - earlier) / took:.1%}" for pid, earlier in zip(pids, before, strict=True)
            ]
            report(f"{held:,} locks of {clerks} clerks: {', '.join(shares)} of a core for the replicas")
            is_over.set()


def expiry(keys: int = 1_000_000, seconds: float = 30.0) -> None:
    with LiveCluster(groups=1) as cluster:
        pids = [process.pid for process in cluster.cluster().processes if process.role == "group"]
        with cluster.clerk() as clerk:
            for ttl in (None, 3600.0):
                clerk.put("one", "x", ttl=ttl)
                time.sleep(5)
                before = [*map(cpu_seconds, pids)]
                time.sleep(seconds)
                shares = [
                    f"{(cpu_seconds(pid) - earlier) / seconds:.2%}"
                    for pid, earlier in zip(pids, before, strict=True)
                ]
                report(
                    f"idle, {'no' if ttl is None else 'one'} key expires: {', '.join(shares)} of a core for "
                    "the replicas"
                )
        asyncio.run(_expire(cluster.controllers, pids, keys))


async def _expire(controllers: list[str], pids: list[int], keys: int) -> None:
    def key(number: int) -> str:
        # The multiplier is odd, so all keys are distinct.
        return f"session/{number * 2654435761 % (1 << 32):08x}"

    async with AsyncShardClerk(controllers, 60) as clerk, AsyncShardClerk(controllers, 60) as other:
        due = began = time.monotonic()

        async def load(part: int, keys: int) -> None:
            for first in range(part * 4096, keys, 8 * 4096):
                async with clerk.batch() as batch:
                    for number in range(first, min(keys, first + 4096)):
                        batch.put(key(number), "x" * 20, ttl=max(1.0, due - time.monotonic()))

        trial = max(1, keys // 20)  # A trial run estimates how long loading all keys will take.
        await asyncio.gather(*(load(part, trial) for part in range(8)))
        due = time.monotonic() + 45 * (time.monotonic() - began) + 15
        await asyncio.gather(*(load(part, keys) for part in range(8)))
        assert time.monotonic() < due - 10, "the keys took too long to load: try again on a quiet machine"
        sample = [key(number) for number in range(0, keys, max(1, keys // 500))]
        await asyncio.sleep(due - 10 - time.monotonic())
        for is_due in (False, True):
            took, before, began = list[float](), [*map(cpu_seconds, pids)], time.monotonic()
            polled_at = began
            while time.monotonic() < due if not is_due else sample:
                sent_at = time.perf_counter()
                await other.put("other", "x")
                took.append(time.perf_counter() - sent_at)
                await asyncio.sleep(0.01)
                if is_due and time.monotonic() > polled_at + 1:
                    sample = [
                        name for name, value in (await clerk.multi_get(sample)).items() if value is not None
                    ]
                    polled_at = time.monotonic()
            passed = time.monotonic() - began
            shares = [
                f"{(cpu_seconds(pid) - earlier) / passed:.0%}"
                for pid, earlier in zip(pids, before, strict=True)
            ]
            took.sort()
            report(
                f"{keys:,} keys {f'gone {passed:.0f} s after they were due' if is_due else 'not yet due'}: "
                f"other puts take {took[len(took) // 2] * 1000:.1f} ms, p99 "
                f"{took[len(took) * 99 // 100] * 1000:.0f}, at most {took[-1] * 1000:.0f}; "
                f"{', '.join(shares)} of a core for the replicas"
            )
        assert await clerk.count(prefix="session/") < keys // 100


def spread(share: float = 0.08) -> None:
    """Compare leader reads and follower reads, with each replica limited to `share` of a core."""
    try:
        with LiveCluster(groups=1, controllers=1, metrics_port=free_port_base() + 20) as live:
            live.json("bench", *KEEP_KEYS, "--keys", "20000", "--load", "--ops", "1")
            group = [process for process in live.cluster().processes if process.role == "group"]
            with contextlib.ExitStack() as limits:
                for process in group:
                    limits.enter_context(_cpu_limited(process.pid, share))
                for consistency in ("leader", "any", "leader", "any"):
                    before = [_reads_served(process) for process in group]
                    found = live.json(
                        "bench",
                        *KEEP_KEYS,
                        "--keys",
                        "20000",
                        "--no-load",
                        "--workload",
                        "get",
                        "--clients",
                        "256",
                        "--consistency",
                        consistency,
                        "--seconds",
                        "5",
                        "--warm-up",
                        "1",
                    )
                    frames = [_reads_served(p) - earlier for p, earlier in zip(group, before, strict=True)]
                    report(
                        f"{share} of a core a replica, gets from {consistency:6}: {found['ops_per_s']:8,.0f} "
                        f"a second, p99 {found['p99_ms']:.0f} ms; frames answered by each replica: {frames}"
                    )
    except OSError as error:
        report(f"spread needs a cgroup of the cpu controller to limit the replicas: {error}")


def _reads_served(process: Process) -> int:
    text = urllib.request.urlopen(f"http://{process.metrics}/metrics", timeout=30).read().decode()
    found = re.findall(r'^shardkv_call_seconds_count\{method="kv.(?:read|any)"\} (\S+)$', text, re.MULTILINE)
    return int(sum(map(float, found)))


@contextlib.contextmanager
def _cpu_limited(pid: int, share: float) -> Iterator[None]:
    """Limit the process to `share` of a core while the block runs. Raises OSError if cgroups are
    unavailable.
    """
    first = Path("/sys/fs/cgroup/cpu")  # This exists with cgroups version 1, and not with version 2.
    group = (first if first.is_dir() else Path("/sys/fs/cgroup")) / f"shardkv-bench-{pid}"
    group.mkdir()
    try:
        if first.is_dir():
            (group / "cpu.cfs_period_us").write_text("20000")
            (group / "cpu.cfs_quota_us").write_text(str(int(20_000 * share)))
        else:
            (group / "cpu.max").write_text(f"{int(20_000 * share)} 20000")
        (group / "cgroup.procs").write_text(str(pid))
        yield
    finally:
        with contextlib.suppress(OSError):  # This fails if the process has exited.
            (group.parent / "cgroup.procs").write_text(str(pid))
        group.rmdir()


def main() -> None:
    known: dict[str, Callable[[], None]] = {
        "millions": millions,
        "restart": restart,
        "ycsb": ycsb,
        "groups": groups,
        "map": measure_map,
        "idle": idle,
        "watchers": watchers,
        "locks": locks,
        "expiry": expiry,
        "spread": spread,
        "twenty": partial(millions, 20_000_000),
    }
    for name in chosen_scenarios(__doc__, known, opt_in=["twenty"]):
        report(f"== {name}")
        known[name]()


# ---- The shard map

GROUPS, SHARDS = 1_000, 100_000
LOOKUPS = 200_000


class Admin:
    """Applies admin requests to one controller's state machine, as its log would."""

    def __init__(self, machine: ControllerMachine) -> None:
        self.machine = machine
        self._index, self._seq = machine.applied.index, 0

    def apply(self, **operation: Any) -> float:
        """Apply a request, which must succeed. Returns the seconds that it took to plan, apply and encode."""
        self._index += 1
        self._seq += 1
        request = pb.AdminRequest(
            session=bytes(16), seq=self._seq, acked_below=self._seq, issued_ms=1, **operation
        )
        entry = Entry(
            self._index, 1, EntryKind.COMMAND, STAMP.pack(self._index, 0) + request.SerializeToString()
        )
        began = time.perf_counter()
        (reply,) = self.machine.apply([entry])
        took = time.perf_counter() - began
        if reply:
            decoded = pb.AdminReply.FromString(reply)
            assert not decoded.refusal, decoded.message
        return took


def _group(gid: int) -> pb.Group:
    return pb.Group(gid=gid, addresses=[f"10.{gid // 250}.{gid % 250}.{n}:7400" for n in (1, 2, 3)])


def measure_map() -> None:
    """Measure the controller's state machine and a clerk's lookup at 1,000 groups and 100,000 shards, on real
    files.

    The groups are only names here. It measures the controller's work for one admin request, the size of the
    change that it sends to holders of the previous map, a snapshot and a restart with the whole history, and
    the lookup that every operation of a clerk does.
    """
    with tempfile.TemporaryDirectory() as scratch:
        asyncio.run(_measure(Path(scratch)))


async def _measure(scratch: Path) -> None:
    directory = RealDirectory(scratch / "controller")
    machine = ControllerMachine(directory)
    admin = Admin(machine)
    admin.apply(initialize=pb.Initialize(shards=4096))
    admin.apply(join=pb.Join(groups=[_group(gid) for gid in range(1, GROUPS + 1)]))
    _split_up(admin)
    admin.apply(rebalance=pb.Rebalance())  # The splits have left the groups uneven.
    config = machine.config
    config.check()
    print(f"{len(config.groups):,} groups, {len(config.by_id):,} shards, configuration {config.num:,}")

    for name, operation in (
        ("join of one group", {"join": pb.Join(groups=[_group(GROUPS + 1)])}),
        ("leave of one group", {"leave": pb.Leave(gids=[7])}),
        ("move of one shard", {"move": pb.MoveShard(shard=1, gid=500)}),
    ):
        took = admin.apply(**operation)
        change = machine.changes_since(machine.config.num - 1, 1)[0]
        size = change.ByteSize()
        print(f"{name}: {took * 1000:.0f} ms; {len(change.moves)} shards move, {size:,} B are sent")

    _time_lookups(config)
    began = time.perf_counter()
    await machine.flush()
    took = time.perf_counter() - began
    size = sum(path.stat().st_size for path in directory.path.iterdir())
    print(f"snapshot of the map and its whole history: {took:.2f} s, {size / 1e6:.1f} MB")
    again = ControllerMachine(directory)
    began = time.perf_counter()
    again.recover()
    print(f"restart from it: {time.perf_counter() - began:.2f} s")
    assert again.config.num == machine.config.num and again.config.by_id == machine.config.by_id
    directory.close()


def _split_up(admin: Admin) -> None:
    """Split shards at keys inside them until there are enough, level by level."""
    config = admin.machine.config
    began, splits, level = time.perf_counter(), 0, 0
    while len(config.by_id) < SHARDS:
        level += 1
        for shard in sorted(config.by_id.values(), key=lambda shard: shard.start):
            if len(config.by_id) >= SHARDS:
                break
            key = shard.start + b"/" + bytes([0x7E - level])
            if shard.contains(key):
                admin.apply(split=pb.SplitShard(shard=shard.id, key=key))
                splits += 1
    print(f"a split: {(time.perf_counter() - began) / splits * 1e6:.0f} us ({splits:,} of them)")


def _time_lookups(config: Config) -> None:
    rng = random.Random(1)
    keys = [b"%c%c/%d" % (rng.randrange(32, 127), rng.randrange(32, 127), n) for n in range(LOOKUPS)]
    began = time.perf_counter()
    config.lookup(keys[0])
    first = time.perf_counter() - began
    began = time.perf_counter()
    for key in keys:
        config.lookup(key)
    took = (time.perf_counter() - began) / LOOKUPS
    print(f"a clerk's lookup: {took * 1e6:.2f} us; the first one after a change: {first * 1000:.0f} ms")


if __name__ == "__main__":
    main()
