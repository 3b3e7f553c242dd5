"""Restarts aged replicas, and compares each with a new one: `python -m bench.aging [ttl|puts|shards]…`.

    ttl     one key has a TTL, so the idle group logs two ticks a second
    puts    one key is overwritten twice a second
    shards  50,000 shards were merged away

Time passes artificially: the replica is stopped, and its files get what it would have written. It then runs
until it has worked through that. The figures are medians of restarts after SIGKILL, which alternate between the
two replicas. Each kill strikes at the worst time, just before the state would be flushed.

The exit status is 1 if an aged replica needs more than three times as long as the new one.
"""

import asyncio
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from random import Random
from statistics import median

from bench.command import chosen_scenarios
from bench.live import LiveCluster
from bench.scale import rss_megabytes
from shardkv.raft.disk import RealDirectory
from shardkv.raft.machine import STAMP
from shardkv.raft.protocol.messages import Entry, EntryKind
from shardkv.raft.quiet_groups.log_aging import AgingOptions
from shardkv.raft.wal import open_wal
from shardkv.state import commands, layout
from shardkv.state.codec import decode_descriptor, encode_descriptor
from shardkv.storage.rocks import RocksEngine
from shardkv.wire.kv import frames

ENTRIES_PER_SECOND = 2
AGE_SECONDS = 24 * 3600
BATCH_ENTRIES = 4  # A replica syncs each entry by itself, but so many syncs would take minutes.
PAST_SHARDS = 50_000
SETTLE_SECONDS = 2.0  # A replica has this long for the background work that follows its start.
ROUNDS = 5
MAX_RATIO = 3.0
KEY = b"key"


class Subject:
    """The only replica of a cluster's only group."""

    def __init__(self, live: LiveCluster, ttl: float | None) -> None:
        self.live = live
        self._cluster = live.cluster()
        (self._process,) = self._cluster.replicas("group", 1)
        self.folder = Path(self._process.data)
        with live.clerk() as clerk:
            clerk.put(KEY, b"value", ttl=ttl)

    def stop(self) -> None:
        self._cluster.stop([self._process])

    def run_and_kill(self) -> tuple[float, float]:
        """Start the replica, and return the seconds until it serves, and its megabytes of memory."""
        began = time.monotonic()
        self._cluster.start(self._process)
        while not self._process.listens:  # Otherwise the clerk's backoff would count.
            assert self._process.running, self._cluster.exit_reason(self._process)
            time.sleep(0.01)
        with self.live.clerk(timeout=600) as clerk:
            assert clerk.get(KEY) == b"value"
        seconds = time.monotonic() - began
        time.sleep(SETTLE_SECONDS)
        megabytes = rss_megabytes(self._process)
        self._cluster.kill(self._process)
        return seconds, megabytes


async def append_to_log(folder: Path, command: bytes, count: int) -> None:
    """Repeat a command at the end of a stopped replica's log, with advancing timestamps."""
    directory = RealDirectory(folder)
    wal, log = await open_wal(directory, Random())
    last_command = next(entry for entry in reversed(log.entries) if entry.kind is EntryKind.COMMAND)
    clock_ms, wall_ms = STAMP.unpack_from(last_command.data)
    entries = []
    for number in range(1, count + 1):
        passed_ms = 1000 * number // ENTRIES_PER_SECOND
        data = STAMP.pack(clock_ms + passed_ms, wall_ms + passed_ms) + command
        entries.append(Entry(log.last_index + number, log.entries[-1].term, EntryKind.COMMAND, data))
    for start in range(0, count, BATCH_ENTRIES):
        await wal.append(None, entries[start : start + BATCH_ENTRIES])
    wal.close()
    directory.close()


def age_log(subject: Subject, command: bytes) -> Callable[[], None]:
    """Log the command for a long time. Returns what adds the most entries that can be unflushed."""
    subject.stop()
    asyncio.run(append_to_log(subject.folder, command, AGE_SECONDS * ENTRIES_PER_SECOND))
    options = AgingOptions()
    max_unflushed = options.replay_entries + int(options.interval_seconds * ENTRIES_PER_SECOND)
    return lambda: asyncio.run(append_to_log(subject.folder, command, max_unflushed))


def age_by_ticks(subject: Subject) -> Callable[[], None]:
    return age_log(subject, commands.tick(passed_ms=1000 // ENTRIES_PER_SECOND, max_keys=100))


def age_by_puts(subject: Subject) -> Callable[[], None]:
    section = frames.pack_section(1, frames.NO_SESSION, 0, bytes([frames.PUT]), [0], [KEY], [b"value"])
    frame = frames.pack_frame(frames.WRITE, config_num=0, issued_ms=0, sections=[section])
    return age_log(subject, commands.frame(frame, max_value_bytes=100))


def age_by_merges(subject: Subject) -> Callable[[], None]:
    """Merge one shard away, and repeat the descriptor that it has left."""
    subject.live.run("admin", "split", "1", "m", "--wait")
    subject.live.run("admin", "merge", "1", "--wait")
    subject.stop()
    engine = RocksEngine(subject.folder / "rocks")
    stored = engine.get(layout.descriptor_key(2))
    assert stored is not None
    merged = decode_descriptor(stored)
    rows: dict[bytes, bytes | None] = {
        layout.descriptor_key(shard): encode_descriptor(replace(merged, shard=shard))
        for shard in range(3, 3 + PAST_SHARDS)
    }
    engine.write([], rows, engine.applied)
    engine.close()
    return lambda: None


SCENARIOS = {"ttl": age_by_ticks, "puts": age_by_puts, "shards": age_by_merges}


def small_cluster() -> LiveCluster:
    return LiveCluster(groups=1, shards=1, controllers=1, replicas=1)


def compare(name: str) -> float:
    """Print the figures of one scenario, and return the ratio of its times."""
    ttl = 10 * AGE_SECONDS if name == "ttl" else None
    with small_cluster() as first, small_cluster() as second:
        new, aged = Subject(first, ttl), Subject(second, ttl)
        new.stop()
        add_unflushed_entries = SCENARIOS[name](aged)
        aged.run_and_kill()
        rounds = []
        for _ in range(ROUNDS):
            add_unflushed_entries()
            rounds.append((*new.run_and_kill(), *aged.run_and_kill()))
    new_seconds, new_mb, aged_seconds, aged_mb = (float(median(each)) for each in zip(*rounds, strict=True))
    ratio = aged_seconds / new_seconds
    print(
        f"{name}: a new replica serves after {new_seconds:.1f} s with {new_mb:.0f} MB, and an aged one after "
        f"{aged_seconds:.1f} s with {aged_mb:.0f} MB ({ratio:.1f} times as long)",
        flush=True,
    )
    return ratio


def main() -> None:
    ratios = [compare(name) for name in chosen_scenarios(__doc__, SCENARIOS)]
    sys.exit(max(ratios) > MAX_RATIO)


if __name__ == "__main__":
    main()
