"""Late messages and crashes around the installation of a snapshot neither stop a replica nor lose data."""

from random import Random

import google_crc32c
import pytest

from shardkv.raft import replica
from shardkv.raft.catch_up.snapshot import BytesSink, SnapshotReceiver
from shardkv.raft.machine import STATE_FILE
from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.messages import (
    Entry,
    EntryKind,
    HardState,
    InstallSnapshot,
    InstallSnapshotReply,
    SnapshotMeta,
)
from shardkv.raft.protocol.ready import Options, Ready
from shardkv.raft.wal import RecoveredLog, open_wal
from shardkv.storage.memory import MemoryEngine
from tests.sim.checks.raft_files import pack_state
from tests.sim.environment.disk import SimDisk
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.raft.group import RaftWorld, in_world


def chunk(data: bytes, offset: int = 0, total: int = 0) -> InstallSnapshot:
    return InstallSnapshot(9, 1, total or len(data), offset, data, int(google_crc32c.value(data)), 7)


class Installs:
    """A receiver that needs entry 9 until `overtaken` is set, and records the snapshots that it installs."""

    def __init__(self) -> None:
        self.installed: list[bytes] = []
        self.overtaken = False
        self.sink = BytesSink(self.look)
        self.receiver = SnapshotReceiver(lambda index: not self.overtaken, lambda meta: self.sink, self.install)
        self.on_look = lambda: None

    def look(self, data: bytes) -> None:
        self.on_look()

    def install(self, meta: SnapshotMeta, sink: object) -> None:
        assert not self.overtaken, "the core asserts this, and would stop the replica"
        self.installed.append(self.sink.data)


@in_virtual_time
async def test_a_snapshot_that_the_log_overtakes_during_verification_is_not_installed() -> None:
    installs = Installs()
    installs.on_look = lambda: setattr(installs, "overtaken", True)
    reply = await installs.receiver.receive(chunk(b"state"), 1)
    assert reply == InstallSnapshotReply(9, 0, 5, True, 7)
    assert not installs.installed


@in_virtual_time
async def test_a_corrupt_chunk_is_requested_again() -> None:
    installs = Installs()
    whole = chunk(b"state", total=10)
    damaged = InstallSnapshot(9, 1, 10, 0, b"stale", whole.crc, 7)
    for sent, wanted in ((damaged, 0), (whole, 5), (chunk(b" here", 5, 10), 10)):
        reply = await installs.receiver.receive(sent, 1)
        assert reply is not None and reply.offset == wanted
    assert installs.installed == [b"state here"]


@in_virtual_time
async def test_a_flush_does_not_cover_a_snapshot_that_was_not_installed() -> None:
    """Otherwise the log would be compacted up to the snapshot, beyond what the replica has applied."""
    machine = MemoryEngine(SimDisk(Random(1)).open())
    machine.write((), {b"k": b"v"}, SnapshotMeta(5, 1))
    await machine.make_durable(pack_state(SnapshotMeta(9, 1), machine.dump()))
    assert await machine.flush() == 5


@in_world(1)
async def test_entries_from_before_a_snapshot_are_applied_before_it_is_installed(world: RaftWorld) -> None:
    await world.propose("first")
    replica, done = world.replicas[1], list[str]()
    applied = replica.core.delivered_index
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(replica, "apply", lambda entries: done.append("apply"))
        patch.setattr(replica, "install", lambda meta, sink: done.append("install"))
        patch.setattr(replica.core, "restore", lambda *_: False)
        replica.node._deferred.append(Ready((), None, (Entry(applied + 1, 1, EntryKind.NOOP, b""),)))
        replica.node._install(SnapshotMeta(applied + 9, 1), BytesSink(len))
    assert done == ["apply", "install"]


@in_world(1)
async def test_the_log_is_compacted_only_as_far_as_it_is_on_the_disk(world: RaftWorld) -> None:
    """A snapshot may bring the state to entries that the log has only in memory."""
    await world.propose("first")
    replica = world.replicas[1]
    log, durable = replica.core.log, replica.core.log.durable_index
    log.durable_index = durable - 1
    await replica.compactor._flush_and_compact()
    assert log.base_index == durable - 1
    log.durable_index = durable


@in_world(1)
async def test_entries_after_a_snapshot_that_emptied_the_log_survive_the_next_starts(world: RaftWorld) -> None:
    """The replica crashes when its state has the snapshot, but its log does not record it yet."""
    await world.propose("old")
    await world.crash([1])
    directory = world.disks[1].open()
    wal, recovered = await open_wal(directory, Random(1))
    wal.close()
    state = b'[["from the snapshot"], "%s"]' % Membership.of({1: "n1"}).encode().replace(b'"', b'\\"')
    meta = SnapshotMeta(recovered.last_index + 5, recovered.hard_state.term + 3)
    await directory.replace(STATE_FILE, pack_state(meta, state))
    world.disks[1].crash(power=True)
    for n in range(3):
        await world.start([1])
        assert world.core(1).term >= meta.term
        await world.propose(f"new {n}")
        assert world.values(1) == ["from the snapshot", *(f"new {m}" for m in range(n + 1))]
        await world.crash([1])


def test_a_log_that_a_snapshot_replaced_names_no_members() -> None:
    """No entry of the dropped log was committed. If it named only this replica, the replica would lead at its
    first start.
    """
    known, alone = Membership.of({1: "a:1", 2: "b:1", 3: "c:1"}), Membership.of({1: "a:1"})
    entries = [Entry(index, 1, EntryKind.NOOP, b"") for index in range(1, 6)]
    recovered = RecoveredLog(
        HardState(1), entries=[*entries, Entry(6, 1, EntryKind.MEMBERSHIP, alone.encode())]
    )
    applied = SnapshotMeta(5, 2)
    assert replica.align_log_with_state(recovered, applied)
    core = replica.recovered_core(1, recovered, applied, known, Random(1), Options())
    assert core.membership == known and core.log.last_index == 5


@in_virtual_time
async def test_the_term_of_a_snapshot_is_durable_before_the_replica_sends_messages() -> None:
    disk = SimDisk(Random(1))
    wal, _ = await open_wal(disk.open(), Random(1))
    await wal.append(HardState(2, 3), ())
    assert await wal.raise_term_to(2) == HardState(2, 3), "the vote is kept"
    assert await wal.raise_term_to(5) == HardState(5)
    wal.close()
    disk.crash(power=True)
    _, recovered = await open_wal(disk.open(), Random(1))
    assert recovered.hard_state == HardState(5)
