"""A fake group: a single state machine behind a dialer. Tests decide what happens to each frame in transit.

Everything except the network and the log is real: frames, admission control, apply, deduplication and reads. So
a test can lose a request or its reply, or reorder frames, and check how the clerk reacts.
"""

import asyncio
import json
import re
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import asdict
from random import Random

from shardkv.raft.machine import STAMP
from shardkv.raft.protocol.messages import Entry, EntryKind
from shardkv.server.contention.lock_queues import LockQueues
from shardkv.server.reads.reader import Reader
from shardkv.server.watching import WatchService
from shardkv.server.writes.admission import Admission
from shardkv.shardctrler import planner
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.codec import change_to_pb, config_to_pb
from shardkv.shardctrler.shard_map import Config, Group
from shardkv.state import commands
from shardkv.state.machine import ShardMachine
from shardkv.storage.memory import MemoryEngine
from shardkv.wire.calls import Code, Unreachable, ok_reply, reject
from shardkv.wire.kv import frames, lock_queue
from shardkv.wire.kv.features import Feature
from shardkv.wire.kv.frames import HOLD, RELEASE, Limits
from shardkv.wire.rpc.interface import Dialer
from tests.sim.environment.disk import SimDisk
from tests.state.one_machine import value_at

NOW_MS = 1_700_000_000_000

# The possible fates of a frame.
DONE = "done"
LOST = "lost"  # The frame never arrives.
MUTE = "mute"  # The frame is executed, and its reply is lost.
LATE = "late"  # The call times out, and the frame is executed when the test calls `arrive`.
Fate = str | Code
HOLDS, RELEASES = re.compile(bytes([HOLD])), re.compile(bytes([RELEASE]))


class OneGroup(Dialer):
    """See `raft.interfaces.Dialer`. `fate` decides what happens to a frame; by default it succeeds."""

    def __init__(self, shards: int = 1, gid: int = 1, cuts: Sequence[bytes] = ()) -> None:
        """`cuts` are the boundaries of further shards, each with a group of its own. This group is number
        `gid`.
        """
        self.config = Config()
        self.machine = ShardMachine(gid, MemoryEngine(SimDisk(Random(1)).open()))
        self.watches = WatchService(self, self.machine)
        self.lock_queues = LockQueues(self, self.machine, Limits())
        first = planner.initialize(self.config, shards)
        assert first is not None
        changes = [first]
        self.config.apply(first)
        for new, cut in enumerate(cuts, shards + 1):
            changes.append(planner.split(self.config, new - 1, cut, new))
            self.config.apply(changes[-1])
        groups = [Group(number, (f"g:{number}",)) for number in range(1, len(cuts) + 2)]
        changes.append(planner.join(self.config, groups))
        self.config.apply(changes[-1])
        self.machine.ownership.record_registration(self.config.num)
        self.entries: list[Entry] = []
        self._log(commands.learn([change_to_pb(change).SerializeToString() for change in changes]))
        self._log(commands.raise_level(Feature.EXACT_DEADLINES.level))  # Clerks need the stamps of entries.
        self.reader = Reader(self.machine, nullcontext, log_after=lambda index: self.entries[index:])
        self.limits = Limits()
        self.has_space = True
        self.fate: Callable[[bytes], Fate] = lambda frame: DONE
        self.gate = asyncio.Event()
        self.gate.set()
        self.frames: list[bytes] = []
        self.late: list[bytes] = []

    # The part of a replica's interface that the watch service and the lock queues use.

    is_stalled, is_leader, term = False, True, 1

    def check_leader(self) -> None: ...

    def check_serving(self) -> None: ...

    def await_commits(self, is_awaiting: bool) -> None: ...

    async def read_barrier(self) -> None: ...

    def guard_read(self) -> AbstractContextManager[None]:
        return nullcontext()

    def _log(self, command: bytes) -> bytes:
        index = self.machine.applied.index + 1
        data = STAMP.pack(NOW_MS + index, NOW_MS) + command
        self.entries.append(Entry(index, 1, EntryKind.COMMAND, data))
        (reply,) = self.machine.apply(self.entries[-1:])
        self.watches.on_state_change()
        if self.lock_queues.queues:
            self.lock_queues.catch_up_soon()
        return reply

    def arrive(self, frame: bytes) -> bytes:
        """A write frame arrives at the leader."""
        header = frames.check_frame(frame, frames.WRITE, self.limits)
        with self.lock_queues.implicit_turns(frame) as (unflagged, contended):
            held = dict.fromkeys(contended, frames.Status.CONTENDED)
            admission = Admission(unflagged, header, self.limits, self.has_space, held=held)
            taken = admission.frame
            answered = self._log(commands.frame(taken, self.limits.value_bytes)) if taken is not None else None
        return admission.reply(self.machine.clock_ms, answered, lambda shard: None)

    async def read(self, frame: bytes) -> bytes:
        header = frames.check_frame(frame, frames.READ, self.limits)
        if header.plain:
            return await self.reader.read(frame)
        admission = Admission(frame, header, self.limits, True)
        answered = await self.reader.read(admission.frame) if admission.frame is not None else None
        return admission.reply(self.machine.clock_ms, answered, lambda shard: None)

    def value(self, key: bytes) -> bytes | None:
        return value_at(self.machine, key)

    async def call(self, address: str, method: str, payload: bytes, timeout: float) -> bytes:
        if method == "ctl.changes":
            return ok_reply(
                ctl.ChangesReply(num=self.config.num, clock_ms=NOW_MS, cluster="c").SerializeToString()
            )
        if method == "ctl.query":
            return ok_reply(config_to_pb(self.config).SerializeToString())
        if method == "kv.status":
            return ok_reply(json.dumps({"limits": asdict(self.limits)}).encode())
        # This double lacks these services.
        if method in ("kv.snapshot", "kv.read_fence", "kv.reserve", "kv.history"):
            return reject(Code.BAD_REQUEST, f"a group has no call {method!r}")
        if method == "kv.watch":
            return await self.watches.poll(payload)
        if method == "kv.queue":
            request = lock_queue.unpack_request(payload, self.limits.key_bytes)
            return ok_reply(lock_queue.pack_reply(await self.lock_queues.serve(request)))
        self.frames.append(payload)
        fate = self.fate(payload)
        await asyncio.sleep(0)
        await self.gate.wait()
        if isinstance(fate, Code):
            return reject(fate, "said the test")
        if fate in (LOST, LATE):
            if fate == LATE:
                self.late.append(payload)
            raise Unreachable("g:1: no reply within the test's patience")
        if method == "kv.write":
            reply = self.arrive(payload)
        else:
            reply = await self.read(payload)
        if fate == MUTE:
            raise Unreachable("g:1: the answer is lost")
        return ok_reply(reply)

    async def close(self) -> None: ...


def operations(frame: bytes) -> list[tuple[int, int, bytes, bytes]]:
    """(kind, number, key, value) of each write in a frame."""
    return [
        operation
        for section in frames.unpack_sections(frame)
        for operation in zip(section.kinds, section.seqs, section.keys, section.values, strict=True)
    ]
