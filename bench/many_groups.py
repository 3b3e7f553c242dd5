"""Many real groups on one machine: `python -m bench.many_groups`.

Each group has one replica on disk. One clerk loads hashed keys under one prefix, until the balancer has spread
them over all groups. A backup begins once half of the groups have keys, while the load and the moves go on. It
is restored into a second cluster of the same size, and both clusters are compared with what was written.

The first cluster splits its shards at 4 MiB (`scaled_server.py`).
The exit status is 1 if a key differs, or if a group has got no keys.
"""

import asyncio
import sys
import tempfile
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from hashlib import shake_128
from pathlib import Path
from random import Random

from bench.command import ROOT, Command, positive, seconds
from bench.live import LiveCluster
from shardkv.client import ShardClerk
from shardkv.shardctrler.client import ControllerClient
from shardkv.shardctrler.shard_map import Config
from shardkv.wire.rpc.dialer import TcpDialer

PREFIX = b"user/"
BATCH_KEYS = 1000
VALUE_BYTES = 1000
NUMBER_BYTES = 8  # A value begins with the number of its key.
BATCH_SECONDS = 1.0  # The load leaves processor time for the moves and the backup.
PROGRESS_SECONDS = 30.0
CALL_SECONDS = 60.0
SCALED_SERVER = f"import sys; sys.path.append({str(ROOT)!r}); from bench.scaled_server import serve; serve()"


def pair(number: int) -> tuple[bytes, bytes]:
    encoded = number.to_bytes(NUMBER_BYTES)
    digest = shake_128(encoded)
    return PREFIX + digest.hexdigest(12).encode(), encoded + digest.digest(VALUE_BYTES - NUMBER_BYTES)


def compare(pairs: Iterable[tuple[bytes, bytes]], min_keys: int, max_keys: int) -> int:
    """Check that `pairs` are the load's state at one moment, and return their number. Raises ValueError.

    Each batch is acknowledged before the next one begins. So only the last batch may be incomplete.
    """
    numbers: set[int] = set()
    for key, value in pairs:
        number = int.from_bytes(value[:NUMBER_BYTES])
        if (key, value) != pair(number) or number >= max_keys or number in numbers:
            raise ValueError(f"the key {key!r} has a wrong value, or should not be there")
        numbers.add(number)
    last_batch_start = max(numbers, default=0) // BATCH_KEYS * BATCH_KEYS
    missing = set(range(max(min_keys, last_batch_start))) - numbers
    if missing:
        raise ValueError(f"the key {pair(min(missing))[0]!r} is missing ({len(missing):,} in all)")
    return len(numbers)


def open_descriptors(pid: int | str = "self") -> int:
    return len(list(Path(f"/proc/{pid}/fd").iterdir()))


def peak_megabytes(pid: int) -> float:
    """The highest resident memory of a process so far."""
    fields = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return int(fields["VmHWM"].split()[0]) * 1024 / 1e6


def new_cluster(groups: int) -> LiveCluster:
    return LiveCluster(groups, shards=groups, replicas=1, controllers=1)


def start_scaled_balancer(live: LiveCluster) -> None:
    """Restart all processes with the small sizes, and turn the balancer on."""
    cluster = live.cluster()
    commands = [cluster.command(process) for process in cluster.processes]
    cluster.stop_all()
    for process, command in zip(cluster.processes, commands, strict=True):
        process.started_as = [sys.executable, "-P", "-c", SCALED_SERVER, *command[command.index("serve") :]]
    cluster.save()
    live.up()
    live.run("admin", "auto", "on")


def shard_map(live: LiveCluster) -> Config:
    async def query() -> Config:
        dialer = TcpDialer(login=live.operator)
        try:
            return await ControllerClient(live.controllers, dialer, Random()).query(None, CALL_SECONDS)
        finally:
            await dialer.close()

    return asyncio.run(query())


class Load:
    """Writes batch after batch, and takes one backup meanwhile."""

    def __init__(self, live: LiveCluster, clerk: ShardClerk, store: str) -> None:
        self._live, self._clerk, self._store = live, clerk, store
        self.keys = 0  # This many have been acknowledged.
        self.groups_used = 0

    def run(self, groups: int, max_seconds: float) -> tuple[int, int]:
        """Returns the fewest and the most keys that the backup may have."""
        began = shown_at = time.monotonic()
        backup, is_finished = None, False
        with ThreadPoolExecutor(1) as pool:
            while not is_finished:
                self._write_batch()
                now = time.monotonic()
                is_overdue = now - began >= max_seconds
                if backup is None and (2 * self.groups_used >= groups or is_overdue):
                    backup = pool.submit(self._back_up)
                is_finished = (
                    backup is not None and backup.done() and (self.groups_used == groups or is_overdue)
                )
                if is_finished or now - shown_at >= PROGRESS_SECONDS:
                    shown_at = now
                    print(f"{now - began:4.0f} s: {self.keys:,} keys on {self.groups_used} of {groups} groups")
        assert backup is not None
        return backup.result()

    def _write_batch(self) -> None:
        next_at = time.monotonic() + BATCH_SECONDS
        pairs = [pair(number) for number in range(self.keys, self.keys + BATCH_KEYS)]
        with self._clerk.batch() as batch:
            for key, value in pairs:
                batch.put(key, value)
        self.keys += BATCH_KEYS
        config = shard_map(self._live)
        self.groups_used = len({config.lookup(key).gid for key, _ in pairs})
        time.sleep(max(0.0, next_at - time.monotonic()))

    def _back_up(self) -> tuple[int, int]:
        min_keys, num, began = self.keys, shard_map(self._live).num, time.monotonic()
        self._live.run("backup", "create", self._store)
        changes = shard_map(self._live).num - num
        print(f"The backup took {time.monotonic() - began:.0f} s. Changes of the map meanwhile: {changes}.")
        return min_keys, self.keys + BATCH_KEYS


def show_processes(live: LiveCluster) -> None:
    for role in "controller", "group":
        pids = [process.pid for process in live.cluster().processes if process.role == role]
        peaks = [peak_megabytes(pid) for pid in pids]
        print(
            f"Each {role} has at most {max(map(open_descriptors, pids))} file descriptors and "
            f"{max(peaks):.0f} MB of resident memory ({sum(peaks):,.0f} MB in all)."
        )


def main() -> None:
    command = Command(__doc__)
    command.add_argument("--groups", type=positive, default=24)
    command.add_argument("--seconds", type=seconds, default=600.0, help="the longest duration of the load")
    options = command.parse()
    with tempfile.TemporaryDirectory(prefix="shardkv-backups-") as store:
        with new_cluster(options.groups) as source:
            start_scaled_balancer(source)
            descriptors_before = open_descriptors()
            with source.clerk() as clerk:
                load = Load(source, clerk, store)
                min_keys, max_keys = load.run(options.groups, options.seconds)
                keys = compare(clerk.scan(), load.keys, load.keys)
                print(f"The cluster has exactly the {keys:,} keys, in {len(shard_map(source).by_id)} shards.")
                print(f"The clerk has {open_descriptors() - descriptors_before} file descriptors.")
                show_processes(source)
        with new_cluster(options.groups) as target:
            began = time.monotonic()
            target.run("restore", store)
            print(f"The restore took {time.monotonic() - began:.0f} s.")
            with target.clerk() as clerk:
                keys = compare(clerk.scan(), min_keys, max_keys)
            print(f"The restored cluster has exactly the {keys:,} keys of one moment during the backup.")
    if load.groups_used < options.groups:
        sys.exit(f"only {load.groups_used} of {options.groups} groups have keys: try more --seconds")


if __name__ == "__main__":
    main()
