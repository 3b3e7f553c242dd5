"""A replica without Raft or a network, for direct tests of a group's services."""

import asyncio
from collections import Counter
from contextlib import contextmanager
from random import Random

from shardkv.raft.errors import Stopped
from shardkv.state import commands, layout
from shardkv.wire.kv import frames
from shardkv.wire.kv.features import LEVEL
from tests.sim.cluster.engine import SimEngine
from tests.sim.environment.disk import SimDisk
from tests.sim.environment.slow_reads import ReadSpeed
from tests.state.one_machine import CREATED, entry, learn, member

SLOW_READ_SECONDS = 0.05  # After two such reads, the prefetcher offloads for ten seconds.


class OneReplica:
    """The only replica of a group that serves all keys in shard 1. Its disk is fast until `slow_down`."""

    is_leader = has_space = True

    def __init__(self, pairs=(), level=LEVEL):
        self.disk = ReadSpeed()
        self.machine = member(SimEngine(SimDisk(Random(1)).open(), Random(1), Counter(), self.disk))
        self.engine, self.is_stopped = self.machine.engine, False
        self.work_ms = 0  # Tests add the time of computations to the wall clock here.
        if level:
            self.log(commands.raise_level(level))
        self.log(learn(CREATED))
        self.engine.write([], {layout.data_key(key): value for key, value in pairs}, self.machine.applied)

    def log(self, command):
        (reply,) = self.machine.apply([entry(self.machine.applied.index + 1, command)])
        return reply

    def slow_down(self):
        """Make every key cold, and let the prefetcher find out that the disk is slow."""
        probes = [layout.data_key(b"\xff probe 1"), layout.data_key(b"\xff probe 2")]
        self.engine.write([], dict.fromkeys(probes, b""), self.machine.applied)
        self.disk.seconds = SLOW_READ_SECONDS
        self.engine.prefetcher.observe(SLOW_READ_SECONDS, [b""])
        self.engine.prefetcher.cold_keys(probes)
        self.disk.counts.clear()

    @property
    def blocking_reads(self):
        return self.disk.counts["reads that blocked a replica"]

    @property
    def prefetched_keys(self):
        return self.disk.counts["prefetched keys"]

    # ---- The interface of `Replica`

    def wall_ms(self):
        return int(self.disk.now() * 1000) + self.work_ms

    now_ms = wall_ms

    def check_serving(self):
        if self.is_stopped:
            raise Stopped("this replica has stopped")

    async def read_barrier(self):
        self.check_serving()

    @contextmanager
    def guard_read(self):
        self.check_serving()
        yield

    async def propose(self, command, max_seen_ms=0, head=b""):
        return self.log(head + command)


def read_section(kind, keys, value=b"", session=frames.NO_SESSION):
    """A section for shard 1, with one operation for each key."""
    return frames.pack_section(1, session, 0, bytes([kind]) * len(keys), [], keys, [value] * len(keys))


def read_frame(*sections):
    return frames.pack_frame(frames.READ, 0, 0, sections, version=frames.VERSION)


def sections_in(reply):
    return frames.unpack_reply(reply)[1]


async def count_yields(work, on_yield=lambda: None):
    """Run `work`, which must wait for no timer. Returns its result, and how often it let other tasks run."""
    task, yields = asyncio.ensure_future(work), 0
    await asyncio.sleep(0)
    while not task.done():
        yields += 1
        on_yield()
        await asyncio.sleep(0)
    return task.result(), yields
