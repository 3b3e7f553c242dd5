"""Measures shard migration: `python -m bench.migration [SCENARIO…] [--megabytes N] [--value-bytes N]`.

Each scenario gets a shard of `--megabytes` of random values in group 1, and they run in the given order on one
cluster. Group 2 already has data on both sides of these shards. A scenario may be repeated.

    idle       `admin move` without clients
    load       `admin move` beside 300 puts a second: to the moving shard, to the source and to the target
    saturated  `admin move` while 64 callers put to the two groups as fast as they can
    bulk       `admin move` while batches rewrite the moving shard as fast as they can, and a caller reads it
    leave      `admin leave 1` beside 300 puts a second; this must be the last scenario
    restore    a backup of the whole cluster, and its `restore` into a new one

`large` runs alone. It loads `--megabytes` into two groups, and then joins a group, replaces a replica and
removes a group, beside 300 puts a second. Every run ends by checking every key.

Each result has two CPU times: during the command, and for the merges and compactions that follow it within
about 40 s. Tables are merged only in a group that has hundreds of them, so use several gigabytes to see that
cost. The scrub is off, because its cost depends on the time that passes.
"""

import asyncio
import os
import shutil
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import count
from math import inf
from random import Random

from bench.command import Command, one_of, positive
from bench.cpu import cpu_seconds
from bench.live import SHARDKV, LiveCluster, free_port_base
from shardkv import ShardClerk
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import ControllerClient
from shardkv.shardctrler.shard_map import Shard
from shardkv.storage.rocks import RECLAIM_DELAY_SECONDS
from shardkv.wire.rpc.dialer import TcpDialer

SCENARIOS = ("idle", "load", "saturated", "bulk", "leave", "restore", "large")
KEY_BYTES, KEY_SPACE, STRIDE = 16, 1 << 52, 0x9E3779B97F4A7
NEIGHBOUR_SHARE = 0.2  # The size of the target's data on each side of the moving shards, relative to one.
BASELINE_SECONDS = 3.0
IDLE_CORES = 0.3  # Idle servers use less than this.
CALL_SECONDS = 30.0
SATURATING_CALLERS = 64
BULK_WRITERS = 4
LARGE_SHARDS = 12
POOL = Random(1).randbytes(16 << 20)


class Part:
    """The data of one shard: keys with one prefix, each with a value derived from the key."""

    def __init__(self, prefix: str, megabytes: float, value_bytes: int) -> None:
        self.prefix, self._value_bytes = prefix.encode(), value_bytes
        self.count = int(megabytes * 1e6) // (KEY_BYTES + value_bytes)
        self.bytes = self.count * (KEY_BYTES + value_bytes)
        self.written: dict[bytes, bytes] = {}  # The puts after the load.

    def key(self, number: int) -> bytes:
        return b"%s/%013x" % (self.prefix, number * STRIDE % KEY_SPACE)

    def _value(self, key: bytes) -> bytes:
        at = int(key[-13:], 16) % (len(POOL) - self._value_bytes)
        return POOL[at : at + self._value_bytes]

    @property
    def batch_keys(self) -> int:
        return max(1, min(8000, (2 << 20) // self._value_bytes))

    def put_batch(self, clerk: ShardClerk, keys: Iterable[bytes]) -> None:
        with clerk.batch() as batch:
            for key in keys:
                batch.put(key, self._value(key))

    def load(self, live: LiveCluster) -> None:
        keys = sorted(map(self.key, range(self.count)))
        with live.clerk() as clerk:
            for first in range(0, self.count, self.batch_keys):
                self.put_batch(clerk, keys[first : first + self.batch_keys])

    def check(self, live: LiveCluster) -> int:
        """Assert that the cluster has exactly this part's pairs, and return their number."""
        missing = {*map(self.key, range(self.count)), *self.written}
        total = len(missing)
        with live.clerk() as clerk:
            for key, value in clerk.scan(prefix=self.prefix + b"/"):
                assert key in missing and value == (self.written.get(key) or self._value(key)), key
                missing.remove(key)
        assert not missing, f"{len(missing)} keys are missing, such as {min(missing)!r}"
        return total


class Caller(threading.Thread):
    """Puts 100 values a second to some parts, half of them under new keys, and records each latency."""

    def __init__(self, live: LiveCluster, parts: Sequence[Part]) -> None:
        super().__init__(daemon=True)
        self._live, self._parts = live, parts
        self.latencies: list[float] = []
        self.stopping, self.has_ended = threading.Event(), False

    def run(self) -> None:
        with self._live.clerk() as clerk:
            for number in count():
                part, began = self._parts[number % len(self._parts)], time.monotonic()
                key, value = part.key(number * 7919 % (2 * part.count + 1000)), b"%0100d" % number
                clerk.put(key, value, timeout=60)
                part.written[key] = value
                self.latencies.append(time.monotonic() - began)
                if self.stopping.wait(max(0.0, began + 0.01 - time.monotonic())):
                    break
        self.has_ended = True

    def milliseconds(self, share: float) -> float:
        latencies = sorted(self.latencies)
        return 1000 * latencies[min(len(latencies) - 1, int(len(latencies) * share))]


@contextmanager
def calling(live: LiveCluster, *parts: Sequence[Part]) -> Iterator[list[Caller]]:
    """Run one caller for each list of parts."""
    callers = [Caller(live, each) for each in parts]
    for caller in callers:
        caller.start()
    try:
        time.sleep(1)  # The first calls connect.
        for caller in callers:
            caller.latencies.clear()
        yield callers
    finally:
        for caller in callers:
            caller.stopping.set()
            caller.join()
    assert all(caller.has_ended for caller in callers), "a put failed"


def arrange(live: LiveCluster, owners: dict[Part, int]) -> dict[Part, int]:
    """Give each part a shard in its group, and load it. Returns the shards' ids."""

    async def change_map() -> dict[Part, int]:
        dialer = TcpDialer(login=live.operator)
        controller, shards = ControllerClient(live.controllers, dialer, Random()), dict[Part, int]()

        async def shard_of(part: Part) -> Shard:
            return (await controller.query(None, CALL_SECONDS)).lookup(part.prefix)

        for part in sorted(owners, key=lambda part: part.prefix)[1:]:
            split = pb.SplitShard(shard=(await shard_of(part)).id, key=part.prefix)
            await controller.admin(pb.AdminRequest(split=split), CALL_SECONDS)
        for part, gid in owners.items():
            shard = await shard_of(part)
            shards[part] = shard.id
            if shard.gid != gid:
                await controller.admin(
                    pb.AdminRequest(move=pb.MoveShard(shard=shard.id, gid=gid)), CALL_SECONDS
                )
                await controller.admin(pb.AdminRequest(pin=pb.Pin(shard=shard.id, pinned=False)), CALL_SECONDS)
        await dialer.close()
        return shards

    shards = asyncio.run(change_map())
    for part in owners:
        part.load(live)
    return shards


def restart_without_scrub(live: LiveCluster, *gids: int) -> None:
    """Turn the scrub of these groups off, for which `shardkv up` has no option."""
    cluster = live.cluster()
    replicas = [process for gid in gids for process in cluster.replicas("group", gid)]
    commands = [cluster.command(process) for process in replicas]
    cluster.stop(replicas)
    for process, command in zip(replicas, commands, strict=True):
        process.started_as = [*command, "--scrub-rate", "0"]
        cluster.start(process)


def wait_until_listening(address: str, timeout: float = 60) -> None:
    host, port = address.split(":")
    deadline = time.monotonic() + timeout
    while True:
        with socket.socket() as probe:
            if probe.connect_ex((host, int(port))) == 0:
                return
        assert time.monotonic() < deadline, f"the replica at {address} did not start"
        time.sleep(0.2)


def servers_cpu(live: LiveCluster, added_pids: Sequence[int] = ()) -> float:
    """The CPU time of the servers of `shardkv up`, and of those that were added by hand."""
    pids = [process.pid for process in live.cluster().processes if process.running]
    return sum(cpu_seconds(pid) for pid in [*pids, *added_pids])


def wait_until_idle(live: LiveCluster) -> None:
    """Wait until the servers have finished their flushes and compactions."""
    before = -inf
    while (now := servers_cpu(live)) - before > IDLE_CORES:
        before = now
        time.sleep(1)


def timed(live: LiveCluster, size: int, *command: str, added_pids: Sequence[int] = ()) -> str:
    """Run a command that copies `size` bytes, and describe its rate and the servers' CPU time."""
    began, cpu = time.monotonic(), servers_cpu(live, added_pids)
    subprocess.run(
        [*SHARDKV, *command], env=os.environ | live.environment, check=True, stdout=subprocess.DEVNULL
    )
    seconds, cpu = time.monotonic() - began, servers_cpu(live, added_pids) - cpu
    mb = size / 1e6
    return f"{mb:,.0f} MB in {seconds:.1f} s, {mb / seconds:.1f} MB/s, {cpu / mb * 1000:.0f} CPU s/GB"


def later_merges(live: LiveCluster, size: int, added_pids: Sequence[int] = ()) -> str:
    """Wait for the work that the servers postpone after copying `size` bytes, and describe its CPU time."""
    before = servers_cpu(live, added_pids)
    time.sleep(max(RECLAIM_DELAY_SECONDS))
    wait_until_idle(live)
    cpu = servers_cpu(live, added_pids) - before
    return f"; then {cpu / size * 1e9:.0f} CPU s/GB for merges and compactions"


def beside_saturation(live: LiveCluster, parts: Sequence[Part], work: Callable[[], str]) -> str:
    """Run `work` while many callers put to these parts, and compare their throughput with that before."""

    async def run() -> str:
        puts, is_over = 0, False

        async def call(part: Part, key: bytes) -> None:
            nonlocal puts
            part.written[key] = value = bytes(100)
            while not is_over:
                await clerk.put(key, value)
                puts += 1

        async def rate_during(function: Callable[[], object]) -> tuple[float, object]:
            began, before = time.monotonic(), puts
            result = await asyncio.to_thread(function)
            return (puts - before) / (time.monotonic() - began), result

        async with live.async_clerk() as clerk, asyncio.TaskGroup() as tasks:
            for number in range(SATURATING_CALLERS):
                part = parts[number % len(parts)]
                tasks.create_task(call(part, part.key(number)))
            await asyncio.sleep(1)
            before, _ = await rate_during(lambda: time.sleep(BASELINE_SECONDS))
            during, text = await rate_during(work)
            is_over = True
        return f"{text}; clients keep {during / before:.0%} of {before:,.0f} puts/s"

    return asyncio.run(run())


def beside_bulk_load(live: LiveCluster, part: Part, work: Callable[[], str]) -> str:
    """Run `work` while batches rewrite this part with the default timeout, and a caller reads it."""
    stopping = threading.Event()
    batch_numbers = count()
    read_seconds: list[float] = []
    batches_done: list[int] = []

    def rewrite() -> None:
        with live.clerk() as clerk:
            while not stopping.is_set():
                first = next(batch_numbers) * part.batch_keys
                numbers = range(first, first + part.batch_keys)
                part.put_batch(clerk, (part.key(number % part.count) for number in numbers))
                batches_done.append(first)

    def read() -> None:
        with live.clerk() as clerk:
            while not stopping.wait(0.01):
                began = time.monotonic()
                clerk.get(part.key(0))
                read_seconds.append(time.monotonic() - began)

    def rate_during(function: Callable[[], object]) -> tuple[float, object]:
        began, batches_before = time.monotonic(), len(batches_done)
        result = function()
        keys = (len(batches_done) - batches_before) * part.batch_keys
        return keys / (time.monotonic() - began), result

    with ThreadPoolExecutor(BULK_WRITERS + 1) as threads:
        callers = [threads.submit(caller) for caller in [read, *[rewrite] * BULK_WRITERS]]
        try:
            time.sleep(1)  # The first calls connect.
            before, _ = rate_during(lambda: time.sleep(BASELINE_SECONDS))
            during, text = rate_during(work)
        finally:
            stopping.set()
    for caller in callers:
        caller.result()  # This raises the error of a failed call.
    kept = f"writers keep {during / before:.0%} of {before:,.0f} keys/s"
    return f"{text}; {kept}; longest get {1000 * max(read_seconds):.0f} ms"


def restore(live: LiveCluster, parts: Sequence[Part]) -> str:
    with tempfile.TemporaryDirectory() as store, LiveCluster(groups=2, controllers=1, shards=1) as new:
        restart_without_scrub(new, 1, 2)
        new.up()
        live.run("backup", "create", f"file://{store}")
        size = sum(part.bytes for part in parts)
        text = timed(new, size, "restore", f"file://{store}")
        text += later_merges(new, size)
        for part in parts:
            part.check(new)
    return text


def run_scenarios(live: LiveCluster, names: Sequence[str], megabytes: int, value_bytes: int) -> list[Part]:
    source = Part("a0", 0, value_bytes)
    neighbours = [Part(prefix, NEIGHBOUR_SHARE * megabytes, value_bytes) for prefix in ("b0", "z0")]
    moving = [Part(f"m{chr(ord('a') + n)}", megabytes, value_bytes) for n in range(len(names))]
    shards = arrange(live, dict.fromkeys([source, *moving], 1) | dict.fromkeys(neighbours, 2))
    unmoved = list(moving)
    for name, part in zip(names, moving, strict=True):
        wait_until_idle(live)
        change = ("leave", "1") if name == "leave" else ("move", str(shards[part]), "2")

        if name != "restore":
            unmoved.remove(part)
        size = part.bytes + (sum(each.bytes for each in unmoved) if name == "leave" else 0)

        def migrate(size: int = size, change: Sequence[str] = change) -> str:
            return timed(live, size, "admin", *change, "--wait")

        if name == "idle":
            text = migrate()
        elif name == "restore":
            text = restore(live, list(shards))
        elif name == "saturated":
            text = beside_saturation(live, [source, neighbours[1]], migrate)
        elif name == "bulk":
            text = beside_bulk_load(live, part, migrate)
        else:
            with calling(live, [part], [source], neighbours[1:]) as (paused, at_source, at_target):
                text = migrate()
            text += (
                f"; longest put to the shard {paused.milliseconds(1):.0f} ms; p99 of other puts "
                f"{at_source.milliseconds(0.99):.0f} ms at the source, "
                f"{at_target.milliseconds(0.99):.0f} ms at the target"
            )
        if name != "restore":
            text += later_merges(live, size)
        print(f"{name}: {text}", flush=True)
    return list(shards)


def run_large(live: LiveCluster, stack: ExitStack, megabytes: int, value_bytes: int) -> list[Part]:
    parts = [Part(f"m{chr(ord('a') + n)}", megabytes / LARGE_SHARDS, value_bytes) for n in range(LARGE_SHARDS)]
    arrange(live, {part: 1 + n % 2 for n, part in enumerate(parts)})
    wait_until_idle(live)
    added_pids: list[int] = []

    def step(name: str, *command: str) -> None:
        """Each step copies a third of the data."""
        size = sum(part.bytes for part in parts) // 3
        with calling(live, *(parts[n::3] for n in range(3))) as callers:
            text = timed(live, size, "admin", *command, added_pids=added_pids)
        text += later_merges(live, size, added_pids)
        p99, longest = (max(caller.milliseconds(share) for caller in callers) for share in (0.99, 1))
        print(f"{name}: {text}; puts have a p99 of {p99:.0f} ms, and take at most {longest:.0f} ms", flush=True)

    joining = live.start_group(3)
    restart_without_scrub(live, 3)
    for address in joining:
        wait_until_listening(address)
    wait_until_idle(live)
    step("join", "join", "3", ",".join(joining), "--wait")
    cluster, leader, port = live.cluster(), live.leader(2), free_port_base()
    address = f"127.0.0.1:{port}"
    lost = next(
        p for p in cluster.processes if p.role == "group" and p.gid == 2 and p.address != leader.address
    )
    cluster.kill(lost)
    shutil.rmtree(lost.data)
    serve = ["serve", "group", "--gid", "2", "--id", "4", "--join", address, "--secret-file", live.secret_file]
    serve += ["--data", live.directory / "new", "--controllers", ",".join(live.controllers)]
    serve += ["--scrub-rate", "0"]
    new = stack.enter_context(subprocess.Popen([*SHARDKV, *map(str, serve)], stderr=subprocess.DEVNULL))
    stack.callback(new.kill)
    added_pids.append(new.pid)
    wait_until_listening(address)
    step("replace", "member", "replace", "2", str(lost.index + 1), f"4={address}")
    step("leave", "leave", "1", "--wait")
    return parts


def main() -> None:
    command = Command(__doc__)
    command.add_argument("names", nargs="*", type=one_of(SCENARIOS), metavar="SCENARIO")
    command.add_argument("--megabytes", type=positive, default=200, metavar="N")
    command.add_argument("--value-bytes", type=positive, default=1000, metavar="N")
    options = command.parse()
    names = options.names or ["idle", "load", "saturated", "bulk", "leave"]
    if "leave" in names[:-1] or ("large" in names and len(names) > 1):
        command.error("leave must be the last scenario, and large must be the only one")
    with (
        LiveCluster(groups=2, controllers=3 if "large" in names else 1, shards=1) as live,
        ExitStack() as stack,
    ):
        restart_without_scrub(live, 1, 2)
        live.up()  # This waits until every shard serves again.
        if names == ["large"]:
            parts = run_large(live, stack, options.megabytes, options.value_bytes)
        else:
            parts = run_scenarios(live, names, options.megabytes, options.value_bytes)
        print(f"all {sum(part.check(live) for part in parts):,} keys are right")


if __name__ == "__main__":
    main()
