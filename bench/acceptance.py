"""Acceptance scenarios on real input: `python -m bench.acceptance [NAME]…`, or `make acceptance`.

load      store Python's standard library and read it back byte for byte, while groups join and leave
kill      SIGKILL every leader in turn, then all processes at once, during appends
failover  how long writes stall when a leader is killed, and when it transfers leadership
gap       the longest unavailability of a migrating shard, with 2 MB and with 1 GB in it
watch     100,000 changes arrive once and in order, during migrations, splits, merges and kills
resume    a stopped consumer misses none of a million retained changes, and needs little memory for them
locks     paused or killed holders, a stopped group, 1,000 cancelled calls, restarts, and a restore
"""

import asyncio
import json
import os
import signal
import subprocess
import sys
import sysconfig
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from functools import partial
from itertools import cycle, islice
from pathlib import Path
from random import Random
from statistics import median

from rocksdict import AccessType, Options, Rdict

from bench.command import chosen_scenarios
from bench.live import REST_SECONDS, Appenders, LiveCluster, in_background
from shardkv.client import AsyncShardClerk, Change, Reset, ShardClerk
from shardkv.shardctrler.shard_map import inside
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv.wire.rpc.status import fetch_status
from shardkv_ops.cli.shared.options import run_async

MAX_VALUE = 1 << 20
COUNTER_SUFFIX = b"/number"  # The suffix of the keys that `watch` writes.


def standard_library(max_files: int | None = None) -> dict[bytes, bytes]:
    """The contents of every .py file of the running Python's standard library, by path."""
    root = Path(sysconfig.get_path("stdlib"))
    files = sorted(path for path in root.rglob("*.py") if "site-packages" not in path.parts)
    found = {os.fsencode(str(path.relative_to(root))): path.read_bytes() for path in files[:max_files]}
    return {key: value for key, value in found.items() if len(value) <= MAX_VALUE}


def report(text: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {text}", flush=True)


def compare(clerk: ShardClerk, library: dict[bytes, bytes]) -> None:
    """Check that gets and one ordered scan both return the library byte for byte."""
    with ThreadPoolExecutor(8) as pool:
        for key, value in zip(library, pool.map(clerk.get, library), strict=True):
            assert value == library[key], f"{key!r} differs"
    scanned = [pair for pair in clerk.scan() if pair[0] in library or not pair[0].endswith(b"/appended")]
    assert scanned == sorted(library.items()), "the scan differs"


def read_until_stopped(
    clerk: ShardClerk, library: dict[bytes, bytes], stop: threading.Event, count: list[int]
) -> None:
    while not stop.is_set():
        for key, value in library.items():
            assert clerk.get(key) == value, f"{key!r} differs"
            count[0] += 1
            if stop.wait(REST_SECONDS):
                return


def load(files: int | None = None) -> None:
    """Store real input, change the shard map under readers and appenders, and check that the old owner deletes
    it.
    """
    library = standard_library(files)
    with LiveCluster(groups=2) as live, live.clerk() as clerk:
        began = time.monotonic()
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(lambda item: clerk.put(*item), library.items()))
        size = sum(map(len, library.values()))
        report(
            f"{len(library)} files, {size / 1e6:.1f} MB, put by 8 threads in {time.monotonic() - began:.1f} s"
        )
        compare(clerk, library)
        report("read back, equal byte for byte")
        stop, reads = threading.Event(), [0]
        readers = [in_background(lambda: read_until_stopped(clerk, library, stop, reads)) for _ in range(2)]
        appenders = Appenders(clerk).start()
        try:
            change_the_map(live)
        finally:
            stop.set()
        for reader in readers:
            reader()
        appends = appenders.stop()
        report(
            f"meanwhile {reads[0]} reads and {appends} appends, no error, longest gap "
            f"{appenders.longest_gap:.3f} s"
        )
        compare(clerk, library)
        appenders.verify()
        report("compared again by get and by scan: equal; every append is there once, in order")
        check_old_owner_is_empty(live)


def change_the_map(live: LiveCluster) -> None:
    addresses = live.start_group(3)
    for arguments in (("join", "3", ",".join(addresses)),):
        began = time.monotonic()
        live.run("admin", *arguments, "--wait", "--timeout", "60")
        report(f"admin {arguments[0]} 3 --wait took {time.monotonic() - began:.1f} s")
    config = live.json("admin", "query")
    shard = next(shard for shard in config["shards"] if shard["gid"] == 1)
    live.run("admin", "move", str(shard["id"]), "2", "--wait")
    middle = next(
        shard
        for shard in config["shards"]
        if shard["start"] <= "m" and (not shard["end"] or shard["end"] > "m")
    )
    live.run("admin", "split", str(middle["id"]), "m", "--wait")
    began = time.monotonic()
    live.run("admin", "leave", "1", "--wait")
    report(f"admin move and split done, leave 1 --wait took {time.monotonic() - began:.1f} s")


def check_old_owner_is_empty(live: LiveCluster) -> None:
    """Check that group 1, which has left, holds no data key, after waiting for compaction to shrink its
    tables.
    """
    deadline = time.monotonic() + 60
    while True:
        cluster = live.cluster()
        statuses = live_shards(live, 1)
        if not statuses or time.monotonic() > deadline:
            break
        time.sleep(0.2)
    sizes = {}
    for process in cluster.processes:
        if process.gid == 1:
            rocks = Path(process.data) / "rocks"
            while (held := _table_bytes(rocks)) > 1_000_000 and time.monotonic() < deadline:
                time.sleep(0.2)
            sizes[process.index] = held
    cluster.stop_all()
    for process in cluster.processes:
        if process.gid == 1:
            rocks = Path(process.data) / "rocks"
            current = rocks / (rocks / "CURRENT").read_text().split()[0]
            database = Rdict(str(current), Options(raw_mode=True), access_type=AccessType.read_only())
            left = sum(1 for key in database.keys(from_key=b"d") if key[:1] == b"d")
            database.close()
            assert left == 0, f"{current} still holds {left} keys"
    report(f"group 1's disks hold 0 keys; bytes in its tables: {sizes}")
    live.up()


def _table_bytes(rocks: Path) -> int:
    return sum(path.stat().st_size for path in rocks.glob("db-*/*.sst"))


def live_shards(live: LiveCluster, gid: int) -> list[str]:
    """Shards that any replica of a group (which may have left) still holds."""

    async def ask() -> list[str]:
        dialer = TcpDialer()
        try:
            statuses = [
                await fetch_status(dialer, address, "kv.status")
                for address in live.cluster().addresses("group", gid)
            ]
        finally:
            await dialer.close()
        return [str(shard) for status in statuses if status for shard in status.shards]

    return run_async(ask)


def kill(rounds: int = 1) -> None:
    """SIGKILL every leader and then all processes, and check that no acknowledged append is lost or
    duplicated.
    """
    with LiveCluster(groups=2) as live, live.clerk(timeout=60) as clerk:
        appenders = Appenders(clerk).start()
        try:
            for _ in range(rounds):
                for gid in (1, 2, 0):
                    appenders.wait_for_progress()
                    process = live.leader(gid)
                    live.cluster().kill(process)
                    report(
                        f"SIGKILL to the leader of {'group ' + str(gid) if gid else 'the controller'}, "
                        f"{process.address}"
                    )
                    live.leader(gid)  # Wait for a new leader.
                    appenders.wait_for_progress()
                    live.up()
                appenders.wait_for_progress()
                cluster = live.cluster()
                for process in cluster.processes:
                    os.kill(process.pid, 9)
                report("SIGKILL to all processes")
                for process in cluster.processes:
                    cluster.kill(process)
                live.up()
                appenders.wait_for_progress()
        finally:
            appends = appenders.stop()
        appenders.verify()
        report(
            f"{appends} appends acknowledged, each there once, in order; longest gap "
            f"{appenders.longest_gap:.2f} s"
        )


def failover(rounds: int = 10) -> None:
    """Measure how long a group's writes stall when its leader is killed, and when it transfers leadership."""
    with LiveCluster(groups=1, controllers=1) as live, live.clerk(timeout=60) as clerk:
        for kind in ("SIGKILL", "transfer"):
            gaps = []
            for _ in range(rounds):
                process = live.leader(1)
                appenders = Appenders(clerk).start()
                time.sleep(1)
                if kind == "SIGKILL":
                    live.cluster().kill(process)
                else:
                    live.run("admin", "transfer-leader", "1")
                time.sleep(3)
                appenders.stop()
                gaps.append(appenders.longest_gap)
                live.up()
            summary = f"median {median(gaps):.2f} s, longest {max(gaps):.2f} s"
            report(f"{kind} of the leader, {rounds} times: writes stopped for {summary}")


def gap(megabytes: tuple[int, ...] = (2, 1000)) -> None:
    """Measure how long a migrating shard is unavailable, depending on its size."""
    for size in megabytes:
        with LiveCluster(groups=2, shards=2) as live, live.clerk() as clerk:
            _gap(live, clerk, size)


def _gap(live: LiveCluster, clerk: ShardClerk, megabytes: int) -> None:
    shard = live.json("admin", "query")["shards"][0]
    value = os.urandom(16_000)
    count = megabytes * 1_000_000 // len(value)
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(lambda n: clerk.put(b"!%08d" % n, value), range(count)))
    time.sleep(10)  # Let the flushes and compactions from loading finish, so that they are not measured.
    gaps: list[float] = []
    stop = threading.Event()

    def steady_load() -> None:
        last, iteration = time.monotonic(), 0
        while not stop.is_set():
            iteration += 1
            clerk.put(b"!%08d" % (iteration * 7919 % count), value)
            clerk.get(b"!%08d" % (iteration * 104729 % count))
            now = time.monotonic()
            gaps.append(now - last)
            last = now
            time.sleep(0.005)

    waits = [in_background(steady_load) for _ in range(4)]
    time.sleep(5)
    before, quiet = len(gaps), max(gaps)
    gaps.clear()
    began = time.monotonic()
    live.run("admin", "move", str(shard["id"]), str(3 - shard["gid"]), "--wait")
    elapsed = time.monotonic() - began
    during = len(gaps)
    time.sleep(2)
    stop.set()
    for wait in waits:
        wait()
    report(
        f"{megabytes} MB moved in {elapsed:.1f} s, under {before / 5:.0f} put+get/s before and "
        f"{during / elapsed:.0f} meanwhile: longest gap {max(gaps) * 1000:.0f} ms (in 5 s before the move "
        f"{quiet * 1000:.0f} ms)"
    )


class CounterWatcher:
    """Watches counters that each rise by one up to `last`, and periodically resumes from its last token."""

    def __init__(self, clerk: ShardClerk, keys: int, last: int) -> None:
        self._clerk, self._keys, self._last = clerk, keys, last
        self.changes = self.resets = 0

    def run(self) -> None:
        token, known, complete = None, dict[bytes, int](), set[bytes]()
        while len(complete) < self._keys:
            for event in islice(self._clerk.watch("", after=token), 5000):
                if isinstance(event, Reset):
                    invalidated = [key for key in known if inside(key, event.start, event.end)]
                    self.resets += bool(invalidated)
                    for key in invalidated:
                        del known[key]
                elif event.value is not None and event.key[1:] == COUNTER_SUFFIX:
                    number, before = int(event.value), known.get(event.key)
                    assert before is None or number == before + 1, f"{event.key!r} is {number} after {before}"
                    known[event.key] = number
                    self.changes += 1
                    if number == self._last:
                        complete.add(event.key)
                if len(complete) == self._keys:
                    return
            token = event.token


def watch(rounds: int = 1000) -> None:
    """Check that two watchers receive every change while the shard map changes and processes are killed."""
    keys = [bytes([first]) + COUNTER_SUFFIX for first in range(0, 200, 2)]
    with LiveCluster(groups=2) as live, live.clerk(timeout=60) as clerk:

        def write() -> None:
            for number in range(1, rounds + 1):
                with clerk.batch() as batch:
                    for key in keys:
                        batch.put(key, str(number))

        watchers = [CounterWatcher(clerk, len(keys), rounds) for _ in range(2)]
        waits = [in_background(watcher.run) for watcher in watchers]
        time.sleep(1)
        began, writing = time.monotonic(), ThreadPoolExecutor(1)
        written, disruptions = writing.submit(write), 0
        for process in cycle(live.cluster().processes):
            middle = next(
                shard
                for shard in live.json("admin", "query")["shards"]
                if shard["start"] <= "m" and (not shard["end"] or shard["end"] > "m")
            )
            number = str(middle["id"])
            live.run("admin", "split", number, "m", "--wait")
            live.run("admin", "merge", number, "--wait")
            live.run("admin", "move", number, str(3 - middle["gid"]), "--wait")
            live.cluster().kill(process)
            live.up()
            disruptions += 1
            if written.done():
                break
        written.result()
        for wait in waits:
            wait()
        report(
            f"{len(keys) * rounds:,} changes in {time.monotonic() - began:.0f} s, while a shard split, merged "
            f"and moved and a process was killed, {disruptions} times: received "
            f"{[watcher.changes for watcher in watchers]}, resets {[watcher.resets for watcher in watchers]}"
        )


RETAINED_KEY, RETAINED_VALUE = b"cfg/%04d", b"%050d%050d"  # A value has the key's number and the round.
RETAINED_KEYS = 2000
# The memory that a resumed watch may add, in MB. A million changes with their previous values have 208 MB.
MAX_CONSUMER_GROWTH, MAX_REPLICA_GROWTH = 50, 100
CONSUMER_PROGRAM = f"""
import json, sys, time
from shardkv import ShardClerk, Synced

def peak_megabytes():
    return int(open("/proc/self/status").read().partition("VmHWM:")[2].split()[0]) / 1024

with ShardClerk(sys.argv[1].split(","), timeout=60) as clerk:
    if len(sys.argv) == 2:
        with clerk.watch("cfg/", synced=True) as watch:
            print(next(event for event in watch if isinstance(event, Synced)).token)
        sys.exit()
    token, rounds = sys.argv[2], int(sys.argv[3])
    seen = dict.fromkeys([{RETAINED_KEY} % number for number in range({RETAINED_KEYS})], (0, None, 0))
    peaks, total = [peak_megabytes()], rounds * len(seen)
    with clerk.watch("cfg/", after=token, previous=True, reset=False) as watch:
        for received in range(1, total + 1):
            change = watch.next(60)
            count, previous, version = seen[change.key]
            assert count < rounds and change.value == {RETAINED_VALUE} % (int(change.key[4:]), count), change
            assert change.is_previous_known and change.previous == previous and change.version > version, change
            seen[change.key] = count + 1, change.value, change.version
            if received == total // 10:
                time.sleep(total / 200_000)  # The clerk must not read far ahead of a consumer that stalls.
                peaks.append(peak_megabytes())
        clerk.put("cfg/last", "")
        assert (change := watch.next(60)).key == b"cfg/last", change
    print(json.dumps([*peaks, peak_megabytes()]))
"""


def resume(changes: int = 1_000_000, replicas: int = 3) -> None:
    """Write retained changes while a consumer is stopped, shards migrate and all processes are killed. Check
    that the consumer then receives each change once, in its key's order, and with bounded memory.
    """
    rounds = changes // RETAINED_KEYS
    with LiveCluster(groups=2, shards=1, replicas=replicas, controllers=replicas) as live:
        live.run("admin", "retain", "cfg/", "--for", "24h")
        consumer = [sys.executable, "-c", CONSUMER_PROGRAM, ",".join(live.controllers)]
        token = subprocess.check_output(consumer, text=True).strip()
        _write_during_disruptions(live, rounds)
        live.cluster().stop_all()  # The replicas start again, so their peak memory excludes the writes.
        live.up()
        before, began = _replica_peaks(live), time.monotonic()
        first, early, last = json.loads(subprocess.check_output([*consumer, token, str(rounds)]))
        after = _replica_peaks(live)
        report(
            f"the consumer received each change once and in order, in {time.monotonic() - began:.0f} s; its "
            f"peak RSS was {first:.0f} MB at first, {early:.0f} MB after a tenth, and {last:.0f} MB at the end"
        )
        report(f"peak RSS of the restarted replicas: {before} MB before it resumed, and {after} MB afterwards")
        assert last - first < MAX_CONSUMER_GROWTH, "the consumer needed too much memory"
        growth = max(peak - earlier for earlier, peak in zip(before, after, strict=True))
        assert growth < MAX_REPLICA_GROWTH, "a replica needed too much memory"


def _write_during_disruptions(live: LiveCluster, rounds: int) -> None:
    """Write each retained key once per round. Every disruption runs beside an equal share of the rounds."""

    def write(share: range) -> None:
        for count in share:
            with clerk.batch() as batch:
                for number in range(RETAINED_KEYS):
                    batch.put(RETAINED_KEY % number, RETAINED_VALUE % (number, count))

    def move(number: int) -> None:
        shard = live.json("admin", "query")["shards"][number]
        live.run("admin", "move", str(shard["id"]), str(3 - shard["gid"]), "--wait")

    def kill_everything() -> None:
        report(f"peak RSS of the replicas before SIGKILL to all processes: {_replica_peaks(live)} MB")
        cluster = live.cluster()
        for process in cluster.processes:
            os.kill(process.pid, signal.SIGKILL)
        for process in cluster.processes:
            cluster.kill(process)
        live.up()

    split = partial(live.run, "admin", "split", "1", (RETAINED_KEY % (RETAINED_KEYS // 2)).decode(), "--wait")
    move_lower, move_upper = partial(move, 0), partial(move, 1)
    steps: list[Callable[[], object]] = [move_lower, split, move_upper, kill_everything, move_lower, move_upper]
    began = time.monotonic()
    with live.clerk(timeout=120) as clerk:
        for at, step in enumerate(steps):
            share = range(rounds * at // len(steps), rounds * (at + 1) // len(steps))
            wait = in_background(partial(write, share))
            step()
            wait()
    report(
        f"{rounds * RETAINED_KEYS:,} retained changes were written in {time.monotonic() - began:.0f} s, during "
        f"four moves, a split and that restart; peak RSS of the replicas since: {_replica_peaks(live)} MB"
    )


def _replica_peaks(live: LiveCluster) -> list[int]:
    """The peak resident memory of each replica of a group since its start, in MB."""
    statuses = [Path(f"/proc/{each.pid}/status") for each in live.cluster().processes if each.role == "group"]
    return [int(status.read_text().partition("VmHWM:")[2].split()[0]) // 1024 for status in statuses]


HOLDER_PROGRAM = """
import sys
from shardkv import LockLost, ShardClerk

with ShardClerk(sys.argv[1].split(",")) as clerk:
    try:
        with clerk.lock("one", ttl=5) as lock:
            print("held", flush=True)
            sys.stdin.readline()
            with clerk.transaction() as tx:
                tx.require(lock)
                tx["late"] = "written"
    except LockLost:
        print("lost", flush=True)
"""


def locks() -> None:
    """Check locks and registrations under pauses, kills, an outage, cancellations, restarts and a restore."""
    with LiveCluster(groups=1) as live:
        with live.clerk(timeout=60) as clerk:
            for is_killed in (False, True):
                _take_over_lock(live, clerk, is_killed)
        asyncio.run(_outage(live))
        asyncio.run(_cancel(live))
        _restart_and_restore(live)


def _take_over_lock(live: LiveCluster, clerk: ShardClerk, is_killed: bool) -> None:
    """Pause or kill the holder of a lock with a TTL of 5 s, and acquire the lock. A kill also kills the
    leader.
    """
    leader = live.leader(1)
    command = [sys.executable, "-c", HOLDER_PROGRAM, ",".join(live.controllers)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as holder:
        assert holder.stdout is not None and holder.stdout.readline() == "held\n"
        try:
            holder.send_signal(signal.SIGKILL if is_killed else signal.SIGSTOP)
            if is_killed:
                live.cluster().kill(leader)
            began = time.monotonic()
            with clerk.lock("one", ttl=5):
                elapsed = time.monotonic() - began
                assert elapsed < (10 if is_killed else 8), f"the next holder came after {elapsed:.1f} s"
                if not is_killed:
                    time.sleep(30 - elapsed)
                    holder.send_signal(signal.SIGCONT)
                    assert holder.communicate("\n")[0] == "lost\n" and clerk.get("late") is None
        finally:
            holder.kill()
    live.up()
    what = (
        "a holder and the leader were killed" if is_killed else "a holder was paused, and wrote nothing later"
    )
    report(f"{what}: the next holder acquired the lock {elapsed:.1f} s after that, with a ttl of 5 s")


async def _outage(live: LiveCluster, names: int = 1000, seconds: float = 60.0) -> None:
    """Stop a whole group for longer than the TTLs, and check that no registration expires."""
    events: list[object] = []

    async def follow(clerk: AsyncShardClerk) -> None:
        async for event in clerk.watch("service/"):
            events.append(event)

    async with live.async_clerk(60) as clerk, AsyncExitStack() as stack:
        for name in range(names):
            await stack.enter_async_context(clerk.register(f"service/{name}", "here"))
        following = asyncio.create_task(follow(clerk))
        while len(events) <= names:
            await asyncio.sleep(0.1)
        replicas = [process.pid for process in live.cluster().processes if process.role == "group"]
        for number, pause in ((signal.SIGSTOP, seconds), (signal.SIGCONT, 20.0)):
            for pid in replicas:
                os.kill(pid, number)
            await asyncio.sleep(pause)
        registered = await clerk.count(prefix="service/")
        assert registered == names and len(events) == names + 1, (
            f"{registered} registrations, {len(events)} events"
        )
        following.cancel()
    report(
        f"a group stopped for {seconds:.0f} s: {registered:,} registrations are still there, and a watcher "
        "saw no change"
    )


async def _cancel(live: LiveCluster, rounds: int = 1000) -> None:
    """Cancel lock holders at random moments, and check that the lock is free again promptly."""
    rng, longest = Random(1), 0.0
    async with live.async_clerk(60) as clerk, live.async_clerk(60) as other:

        async def hold() -> None:
            async with clerk.lock("one"):
                await asyncio.sleep(0.002)

        for _ in range(rounds):
            holding = asyncio.create_task(hold())
            await asyncio.sleep(rng.uniform(0, 0.015))
            holding.cancel()
            await asyncio.wait([holding])
            began = time.monotonic()
            async with other.lock("one"):
                longest = max(longest, time.monotonic() - began)
    assert longest < 1, f"the lock was free after {longest:.1f} s"
    report(f"{rounds:,} calls and releases were cancelled: the lock was free within {longest:.2f} s")


def _restart_and_restore(live: LiveCluster) -> None:
    with live.clerk(timeout=60) as clerk, clerk.lock("one") as lock:
        fence, events = lock.fence, clerk.watch("number/")
        clerk.put("number/1", "0")
        assert isinstance(next(events), Reset)
        token = next(events).token
        for number, process in enumerate(live.cluster().processes, 1):
            live.cluster().stop([process])
            live.up()
            clerk.put("number/1", str(number))
            event = next(events)
            assert isinstance(event, Change) and event.value == b"%d" % number, f"{event} after a restart"
        report(f"{number} processes were restarted in turn: a watcher received every change, and no reset")
        backup = f"file://{live.directory}/backup"
        live.run("backup", "create", backup)
    with LiveCluster(groups=1) as restored:
        restored.run("restore", backup)
        with restored.clerk(timeout=60) as clerk:
            clerk.put("number/2", "last")
            received = list(islice(clerk.watch("number/", after=token), 3))
            assert [isinstance(event, Reset) for event in received] == [True, False, False], received
            clerk.delete("one")
            with clerk.lock("one") as lock:
                assert lock.fence > fence
    report("after a restore, a watcher received one reset, and the fencing token was higher")


if __name__ == "__main__":
    known: dict[str, Callable[[], None]] = {
        "load": load,
        "kill": kill,
        "failover": failover,
        "gap": gap,
        "watch": watch,
        "resume": resume,
        "locks": locks,
    }
    for name in chosen_scenarios(__doc__, known):
        report(f"== {name}")
        known[name]()
