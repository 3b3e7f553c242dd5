"""A real replica on a small file system is filled, restarted and emptied, and always recovers.

The simulator's disk has no RocksDB, so it cannot show what a compaction does to a disk that is nearly full.
"""

import asyncio
import os
import re
import shutil
import subprocess
from contextlib import closing, suppress
from random import Random

import pytest

from bench.live import LiveCluster
from shardkv.client.errors import BatchError, OutcomeUnknown, OutOfSpace
from shardkv.raft.protocol.messages import SnapshotMeta
from shardkv.storage.database import STOP_TABLES, RocksOptions
from shardkv.storage.rocks import RocksEngine
from shardkv.storage.tombstones import OPTIONS
from tests.helpers.waiting import until

pytestmark = [
    pytest.mark.processes,
    pytest.mark.timeout(400),
    pytest.mark.skipif(os.geteuid() != 0, reason="mounting a small file system takes root"),
]

MB = 1 << 20
RESERVE_MB = 12
VALUE_BYTES = 100_000
TABLE_KEYS = 70
STEPS = 14
SMALL_KEYS = [b"small/%05d" % number for number in range(OPTIONS.check_after_tombstones)]


class OneSmallDisk(LiveCluster):
    """A group of one replica, with a file system of its own."""

    def __init__(self):
        super().__init__(groups=1, replicas=1, controllers=1, shards=1)
        self.disk = self.directory / "group-1-0"
        self.disk.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=256m", "small", str(self.disk)], check=True)

    def remove(self):
        subprocess.run(["umount", "-l", str(self.disk)], check=True)
        super().remove()


class Walk:
    """The steps of an operator, and the keys that the group must have after them."""

    def __init__(self, cluster, clerk, rng):
        self.cluster, self.clerk, self.rng = cluster, clerk, rng
        self.disk = cluster.disk
        self.expected = {}
        self.batches = 0

    def write(self):
        """Write keys among all earlier ones, so that their tables overlap."""
        self.batches += 1
        with suppress(OutOfSpace, BatchError):  # The disk may be LOW, or become so.
            for number in range(TABLE_KEYS):
                key, value = b"big/%02d/%d" % (number, self.batches), self.rng.randbytes(VALUE_BYTES)
                self.put(key, value)
            with self.clerk.batch() as batch:
                for key in SMALL_KEYS:
                    batch.put(key, b"")

    def put(self, key, value):
        """The outcome is unknown if a full disk stops the replica during the call, and the retry fails."""
        stops = self.stops()
        try:
            self.clerk.put(key, value)
        except OutcomeUnknown:
            assert self.stops() > stops
            if self.clerk.get(key) is None:
                return
        self.expected[key] = value

    def flush(self):
        """Make the running replica write a table, as it does after a long run of deletes."""
        with self.clerk.batch() as batch:
            for key in SMALL_KEYS:
                batch.delete(key)

    def restart(self):
        """Stopping writes a table, and the fourth one makes a compaction due."""
        self.cluster.cluster().stop_all()
        # The command fails if the group rejects writes, but leaves the processes running.
        self.cluster.run("up", "--data", str(self.cluster.directory), "--detach", check=False)

    def kill(self):
        local = self.cluster.cluster()
        (process,) = (each for each in local.processes if each.role == "group")
        os.kill(process.pid, 9)
        self.restart()

    def fill(self):
        self.leave_free(self.rng.randrange(7, RESERVE_MB))

    def free(self):
        self.leave_free(self.rng.choice([15, 25, 100]))

    def delete(self):
        self.delete_prefix(b"big/%d" % self.rng.randrange(TABLE_KEYS // 10))

    def delete_prefix(self, prefix):
        self.clerk.delete_prefix(prefix)
        self.expected = {key: value for key, value in self.expected.items() if not key.startswith(prefix)}

    def leave_free(self, megabytes):
        """Resize another program's file, so that this much of the disk is free."""
        with (self.disk / "somebody-elses-file").open("ab") as file:
            size = max(0, file.tell() + shutil.disk_usage(self.disk).free - megabytes * MB)
            file.truncate(size)
            with suppress(OSError):  # The replica may have taken some of the space meanwhile.
                os.posix_fallocate(file.fileno(), 0, size)

    def check(self):
        assert dict(self.clerk.scan(b"big/", b"big0")) == self.expected

    def accepts_writes(self):
        try:
            self.clerk.put(b"probe", b"")
        except OutOfSpace, OutcomeUnknown:
            return False
        return True

    def status(self):
        (status,) = self.cluster.json("admin", "status")["groups"]["1"].values()
        return status or {}

    def is_compacting(self):
        status = self.status()
        return bool(status) and "needed_free_bytes" not in status

    def stop_reasons(self):
        """The reason for each time that the replica has stopped by itself."""
        return re.findall("this replica has stopped: (.*)", (self.disk / "log").read_text())

    def stops(self):
        return len(self.stop_reasons())


@pytest.fixture
def start_walk(monkeypatch):
    monkeypatch.setenv("SHARDKV_GROUP_RESERVE_MB", str(RESERVE_MB))
    with OneSmallDisk() as cluster, cluster.clerk(timeout=60) as clerk:
        yield lambda seed: Walk(cluster, clerk, Random(seed))


def test_a_replica_recovers_from_a_compaction_that_has_filled_its_disk(start_walk):
    """It restarts once: after the deletes if the compaction met the full disk first, and otherwise at once."""
    walk = start_walk(0)
    for _ in range(3):
        walk.write()
        walk.restart()
    walk.leave_free(RESERVE_MB + 3)
    walk.flush()
    until(lambda: walk.status().get("needed_free_bytes"))
    assert "has paused its compactions until its disk has" in walk.cluster.run("status", check=False)

    walk.leave_free(RESERVE_MB - 2)
    until(lambda: not walk.accepts_writes())
    walk.check()
    walk.delete_prefix(b"big/")
    until(walk.accepts_writes)
    until(walk.is_compacting)
    (reason,) = walk.stop_reasons()
    assert reason.startswith(("a compaction has run out of space", "No space left on device"))


@pytest.fixture
def small_disk(tmp_path):
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=12m", "small", str(tmp_path)], check=True)
    yield tmp_path
    subprocess.run(["umount", "-l", str(tmp_path)], check=True)


async def add_tables(engine, count, value_bytes):
    """Flush new keys, and meanwhile check the space as a replica does."""
    for _ in range(count):
        index = engine.applied.index + 1
        engine.write([], {b"d%d" % index: os.urandom(value_bytes)}, SnapshotMeta(index, 1))
        flushing = asyncio.create_task(engine.flush())
        while not flushing.done():
            engine.check_space()
            await asyncio.wait([flushing], timeout=0.01)
        flushing.result()


def test_flushes_end_although_live_data_does_not_fit_into_a_compaction(small_disk):
    with closing(RocksEngine(small_disk)) as engine:
        asyncio.run(add_tables(engine, 3, 2500_000))
        engine.write([], {}, SnapshotMeta(4, 1))
        engine._db.flush()
        # The second error is a cancellation. By then, the output of the failed compaction has been deleted.
        until(lambda: engine.property("background-errors") >= 2)
        asyncio.run(add_tables(engine, STOP_TABLES, 1))
        assert engine.needed_free_bytes() > shutil.disk_usage(small_disk).free


def test_a_trial_that_fills_the_disk_is_not_repeated_at_the_next_start(small_disk, monkeypatch):
    monkeypatch.setattr("shardkv.storage.compaction_guard.may_compaction_fit", lambda *_: True)
    with closing(RocksEngine(small_disk)) as engine:
        engine._db.set_options({"disable_auto_compactions": "true"})
        asyncio.run(add_tables(engine, 4, 2000_000))
    with closing(RocksEngine(small_disk)) as engine:
        until(lambda: engine.check_space() or engine.property("background-errors"))
    with closing(RocksEngine(small_disk)) as engine:
        engine.check_space()
        engine._background.submit(lambda: None).result()
        assert engine._guard.is_paused and not engine.property("background-errors")


def test_compactions_go_on_after_a_flush_has_run_out_of_space(small_disk):
    with closing(RocksEngine(small_disk, RocksOptions(write_buffer_bytes=1 << 20))) as engine:
        filler = small_disk / "filler"
        filler.write_bytes(bytes(shutil.disk_usage(small_disk).free - 200_000))
        while not engine.property("background-errors") and engine.property("num-immutable-mem-table") < 16:
            index = engine.applied.index + 1
            engine.write([], {b"d%d" % index: os.urandom(70_000)}, SnapshotMeta(index, 1))
        until(lambda: engine.property("background-errors"))
        engine.check_space()
        filler.unlink()
        until(lambda: engine.check_space() or engine.property("live-sst-files-size"))
        engine.check_space()
        assert not engine._guard.is_paused


@pytest.mark.parametrize("seed", range(8))
def test_a_seed(start_walk, seed):
    walk = start_walk(seed)
    for _ in range(3):
        walk.write()
        walk.restart()
    steps = [walk.write, walk.flush, walk.fill] * 2 + [walk.restart, walk.kill, walk.delete, walk.free]
    for step in walk.rng.choices(steps, k=STEPS):
        print(step.__name__)
        stops = walk.stops()
        step()
        walk.check()
        assert walk.stops() <= stops + 2, "the replica restarts in a loop"

    # Each of the manual's two remedies must suffice.
    live_mb = len(walk.expected) * VALUE_BYTES // MB
    walk.fill()
    until(lambda: not walk.accepts_writes() or shutil.disk_usage(walk.disk).free > RESERVE_MB * MB)
    if seed % 2 and live_mb > RESERVE_MB:
        walk.delete_prefix(b"big/")
    else:
        (walk.disk / "somebody-elses-file").unlink()
    until(walk.accepts_writes)
    until(walk.is_compacting)
    walk.check()
