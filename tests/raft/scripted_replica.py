"""One production replica in virtual time, for tests that play all the other replicas.

    async with as_leader() as script:          # This is replica 1 of 1, 2 and 3.
        proposal = await started(script.replica.propose(b"x"))
        await script.acknowledge(2)
        assert proposal.result() == b"1"

Unless a test sets `tick_seconds`, the replica gets no ticks, and so does only what the test causes. `bare.py`
has a core without a driver, and `tests/sim/raft/group.py` has whole groups.
"""

import asyncio
import json
from contextlib import asynccontextmanager
from random import Random
from unittest import mock

import google_crc32c

from shardkv.raft.machine import STAMP
from shardkv.raft.node import NodeOptions
from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.messages import (
    AppendEntries,
    AppendReply,
    Entry,
    EntryKind,
    Envelope,
    InstallSnapshot,
    RequestVoteReply,
    SnapshotMeta,
    TimeoutNow,
)
from shardkv.raft.quiet_groups.log_aging import AgingOptions
from shardkv.raft.replica import ReplicaOptions, open_replica
from tests.raft.envelopes import HEARTBEAT
from tests.sim.checks.raft_files import pack_state
from tests.sim.environment.disk import DiskFaults, SimDisk
from tests.sim.raft.group import ListMachine

ADDRESSES = {1: "n1:1", 2: "n2:1", 3: "n3:1"}
MEMBERS = Membership.of(ADDRESSES)
ENTRY_BYTES = 100
COMMAND = b"x" * (ENTRY_BYTES - STAMP.size)
WALL_MS = 5000
NEVER_SECONDS = 1e7
# Powers of two keep the sums of times exact.
SYNC_SECONDS = 2**-16
SETTLE_SECONDS = 2**-10


async def settle() -> None:
    """Let the replica finish everything that waits only for its disk."""
    await asyncio.sleep(SETTLE_SECONDS)


async def started(coroutine) -> asyncio.Task:
    """Run a coroutine in a task until it is done, or waits for a peer or a timer."""
    task = asyncio.create_task(coroutine)
    await settle()
    return task


def hold_calls(monkeypatch, owner, name: str) -> asyncio.Semaphore:
    """Make each call of an async method wait for one `release` of the result."""
    permits = asyncio.Semaphore(0)
    method = getattr(owner, name)

    async def held(*arguments):
        await permits.acquire()
        return await method(*arguments)

    monkeypatch.setattr(owner, name, held)
    return permits


def snapshot_chunk(index: int, term: int = 1, missing_bytes: int = 0) -> InstallSnapshot:
    """The first chunk of a snapshot, after which `missing_bytes` are still to come."""
    data = pack_state(SnapshotMeta(index, term), json.dumps([["snapshot"], ""]).encode())
    return InstallSnapshot(index, term, len(data) + missing_bytes, 0, data, google_crc32c.value(data), index)


class Script:
    """Replica 1 with its disk. The script is also its transport, and records what it sends and applies."""

    def __init__(self, disk: SimDisk | None = None) -> None:
        self.disk = disk or SimDisk(Random(1), DiskFaults(sync_seconds=(SYNC_SECONDS, SYNC_SECONDS)))
        self.sent: list[Envelope] = []
        self.peer_updates: list[dict[int, str]] = []
        self.applied_indexes: list[int] = []
        self.on_repaired = mock.AsyncMock()

    async def open(
        self,
        members=MEMBERS,
        compact_bytes=1 << 20,
        disks=None,
        state_lost=False,
        aging=None,
        hooks=None,
        preferred_leader=0,
        **node_options,
    ):
        directory = self.disk.open()
        self.machine = ListMachine(directory, self)
        if not state_lost:
            self.machine.recover()
        node = NodeOptions(**{"tick_seconds": NEVER_SECONDS} | node_options)
        options = ReplicaOptions(
            node, compact_bytes, aging=aging or AgingOptions(), preferred_leader=preferred_leader
        )
        self.replica = await open_replica(
            1,
            members,
            directory,
            self,
            self.machine,
            Random(1),
            lambda: WALL_MS,
            options,
            disks,
            on_repaired=self.on_repaired if state_lost else None,
        )
        if hooks:
            self.replica.attach(hooks)
        self.node = self.replica.node
        self.core = self.replica.core

    # ---- Calls from the replica

    def send(self, envelopes) -> None:
        self.sent += envelopes

    def set_peers(self, addresses, incarnations) -> None:
        self.peer_updates.append(dict(addresses))

    def applied(self, entry: Entry) -> None:
        self.applied_indexes.append(entry.index)

    # ---- The other replicas

    def take(self, kind: type, to: int = 2) -> list:
        """Return the messages of this kind to a replica since the last such call."""
        taken = [each for each in self.sent if each.to == to and isinstance(each.message, kind)]
        self.sent = [each for each in self.sent if each not in taken]
        return [each.message for each in taken]

    def receive(self, message, sender: int = 2, term: int = 0) -> None:
        """Feed a message to the node, by default in the replica's own term."""
        self.node.receive([Envelope(sender, 1, term or self.core.term, message)])

    async def deliver(self, message, sender: int = 2, term: int = 0) -> None:
        self.receive(message, sender, term)
        await settle()

    def next_append(self, count: int, commit: int = 0) -> AppendEntries:
        """A leader's message that continues the replica's log with `count` entries."""
        log = self.core.log
        indexes = range(log.last_index + 1, log.last_index + 1 + count)
        data = STAMP.pack(0, 0) + COMMAND
        entries = tuple(Entry(index, self.core.term, EntryKind.COMMAND, data) for index in indexes)
        return AppendEntries(log.last_index, log.last_term, entries, commit, 0)

    async def append(self, count: int, commit: int = 0) -> None:
        await self.deliver(self.next_append(count, commit))

    async def acknowledge(self, *peers: int, **reports) -> None:
        """These followers have stored the whole log, and confirm the newest read round."""
        reply = AppendReply(True, self.core.log.last_index, self.core.role.reads.seq, **reports)
        for peer in peers:
            self.receive(reply, peer)
        await settle()

    async def commit(self, count: int = 1, peers=(2,)) -> None:
        """Commit commands with the help of `peers`."""
        for _ in range(count):
            self.node.propose(STAMP.pack(0, 0) + COMMAND)
        await settle()
        await self.acknowledge(*peers)

    async def win(self) -> None:
        """Replica 2 transfers the leadership to the replica."""
        await self.deliver(TimeoutNow())
        for peer in self.core.peers():
            await self.deliver(RequestVoteReply(pre=False, granted=True), peer)
        assert self.core.is_leader

    async def depose(self) -> None:
        """Replica 2 leads the next term."""
        await self.deliver(HEARTBEAT, term=self.core.term + 1)

    def progress(self, peer: int):
        return self.core.role.progress[peer]


@asynccontextmanager
async def without_leader(disk: SimDisk | None = None, may_fail: bool = False, **options):
    """A replica that has just started. It must leave no error unhandled, nor fail unless it `may_fail`."""
    unhandled = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, report: unhandled.append(report))
    script = Script(disk)
    await script.open(**options)
    try:
        yield script
    finally:
        await script.replica.stop()
    assert not unhandled
    assert may_fail or script.node.fault is None


@asynccontextmanager
async def as_follower(**options):
    """A replica that follows replica 2 in term 1."""
    async with without_leader(**options) as script:
        await script.deliver(HEARTBEAT, term=1)
        script.sent.clear()
        yield script


@asynccontextmanager
async def as_leader(replying=(2, 3), **options):
    """The leader of term 2. Its log has one entry, which the `replying` followers have acknowledged."""
    async with as_follower(**options) as script:
        await script.win()
        await script.acknowledge(*replying)
        script.sent.clear()
        yield script
