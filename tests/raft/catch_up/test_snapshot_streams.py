"""Tests the start and the end of a snapshot stream, and what the leader may conclude from its end."""

import asyncio
from dataclasses import replace
from pathlib import Path
from random import Random

import google_crc32c
import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.raft.catch_up.snapshot import (
    RECEIVE_TIMEOUT_SECONDS,
    BytesSource,
    SnapshotReceiver,
    SnapshotSender,
    SnapshotSink,
    SnapshotSource,
    StreamOptions,
)
from shardkv.raft.interfaces import Directory
from shardkv.raft.machine import FORMAT_VERSION, MAGIC, META, STATE_FILE, InMemoryMachine
from shardkv.raft.membership.reconfigure import reconfigure
from shardkv.raft.monitoring.disk_monitor import monitor_disk_space
from shardkv.raft.protocol.messages import Envelope, Index, InstallSnapshot, InstallSnapshotReply, SnapshotMeta
from shardkv.raft.protocol.progress import MAX_SNAPSHOT_BACKOFF_HEARTBEATS, Mode, Progress
from shardkv.raft.protocol.state import Leader
from shardkv.shardctrler.machine import ControllerMachine
from shardkv.state import layout
from shardkv.state.machine import ShardMachine
from shardkv.storage.engine import Engine
from shardkv.storage.memory import MemoryEngine
from shardkv.storage.rocks import RocksEngine
from shardkv.wire.util.checked_file import pack_file
from tests.sim import loop
from tests.sim.checks.raft_files import check_state
from tests.sim.environment.disk import SimDisk
from tests.sim.raft.group import RaftWorld, in_world


def count_opened(world: RaftWorld, node: int) -> list[int]:
    """Record the index of each snapshot that `node` opens from now on."""
    opened: list[int] = []
    machine = world.replicas[node].machine
    original = machine.open_snapshot

    async def counting():  # type: ignore[no-untyped-def]
        opened.append(machine.applied.index)
        return await original()

    machine.open_snapshot = counting  # type: ignore[method-assign]
    return opened


async def behind(world: RaftWorld) -> tuple[int, int]:
    """Return the leader, and a follower that is down and needs entries that the leader has compacted."""
    leader = await world.leader()
    gone = next(node for node in world.ids if node != leader)
    await world.converge()
    await world.crash([gone])
    others = [node for node in world.ids if node != gone]
    for n in range(200):
        await world.propose(f"{n:050}", others)
    await world.until(lambda: world.core(leader).log.base_index > 100)
    assert world.leaders_now() == [leader]
    return leader, gone


@pytest.mark.costly
@in_world(3, compact_bytes=1000)
async def test_no_snapshot_is_opened_for_a_follower_that_is_gone(world: RaftWorld) -> None:
    """Otherwise the leader makes an unused checkpoint every ten seconds for as long as the follower is down."""
    leader, gone = await behind(world)
    opened = count_opened(world, leader)
    await asyncio.sleep(300)
    assert not opened
    await world.start([gone])
    await world.converge()
    assert len(opened) == 1


@pytest.mark.parametrize(("index", "is_sent"), [(0, False), (1, True)])
def test_a_state_without_any_applied_entry_is_not_sent(index: int, is_sent: bool) -> None:
    """The follower would reject each chunk as malformed, which would delay its repair by ten seconds."""
    chunks: list[InstallSnapshot] = []

    async def send_without_replies() -> Index:
        source = BytesSource(SnapshotMeta(index, index), b"state")
        sender = SnapshotSender(2, source, lambda _, chunk: chunks.append(chunk), StreamOptions(), stream=1)
        result = await sender.run()
        assert await source.read(0, 1) == b"", "the source is still open"
        return result

    assert loop.run(send_without_replies()) == 0
    assert bool(chunks) == is_sent


async def sending(world: RaftWorld) -> tuple[int, int]:
    """Return the leader, and a follower with a stalled disk, which replies to heartbeats but not to the
    snapshot.
    """
    leader, gone = await behind(world)
    world.network.on_messages = lambda source, target, envelopes: None
    await world.start([gone])
    world.disks[gone].faults.hang = True
    await world.until(lambda: len(world.replicas[leader].node.snapshots.senders) == 1)
    return leader, gone


@in_world(3, compact_bytes=1000)
async def test_a_follower_that_becomes_unreachable_ends_its_stream_at_once(world: RaftWorld) -> None:
    leader, gone = await sending(world)
    node = world.replicas[leader].node
    await world.crash([gone])
    node.report_unreachable(gone)
    await asyncio.sleep(0.01)
    assert len(node.snapshots.senders) == 0
    world.disks[gone].faults.hang = False
    await world.start([gone])
    await world.converge()


@in_world(3, compact_bytes=1000)
async def test_a_leader_that_steps_down_ends_its_streams_at_once(world: RaftWorld) -> None:
    """Each stream keeps a checkpoint on the disk until it ends."""
    leader, gone = await sending(world)
    node = world.replicas[leader].node
    node.transfer_leadership(next(other for other in world.ids if other not in (leader, gone)))
    await world.until(lambda: not node.core.is_leader)
    await asyncio.sleep(0.01)
    assert len(node.snapshots.senders) == 0
    world.disks[gone].faults.hang = False
    await world.converge()


@in_world(3, compact_bytes=1000)
async def test_a_snapshot_is_acknowledged_only_when_the_new_base_of_the_log_is_durable(
    world: RaftWorld,
) -> None:
    leader, late = await behind(world)
    done: list[Envelope] = []
    world.network.on_messages = lambda source, target, envelopes: done.extend(
        e
        for e in envelopes
        if isinstance(e.message, InstallSnapshotReply) and e.message.done and e.message.last_index > 100
    )
    await world.start([late])
    replica = world.replicas[late]
    original = replica.node.writer.wal.set_base
    let_go = asyncio.Event()

    async def slow(index: int, term: int) -> None:
        if index > 100:  # Only the snapshot's base is this high. An earlier one comes from a compaction.
            await let_go.wait()
        await original(index, term)

    replica.node.writer.wal.set_base = slow  # type: ignore[method-assign]
    await world.until(lambda: replica.machine.applied.index > 100)
    await asyncio.sleep(5)
    assert not done, "the snapshot is installed, but the log's new base is not durable yet"
    let_go.set()
    await world.until(lambda: done)
    await world.converge()
    role = world.core(leader).role
    assert isinstance(role, Leader) and role.progress[late].mode is Mode.REPLICATE


class Held:
    """Tracks the received snapshots that a replica's disk holds, on a disk that takes a while for each
    chunk.
    """

    def __init__(self, world: RaftWorld, node: int) -> None:
        self.bytes = 0
        self._replica = world.replicas[node]
        self._replica.node.snapshots.receiver._open_sink = self._open

    def _open(self, meta: SnapshotMeta) -> SnapshotSink:
        sink = self._replica.machine.open_sink(meta)
        write, abort = sink.write, sink.abort

        async def counted(data: bytes) -> None:
            self.bytes += len(data)
            await asyncio.sleep(0.01)
            await write(data)

        def gone() -> None:
            self.bytes = 0
            abort()

        sink.write, sink.abort = counted, gone  # type: ignore[method-assign]
        return sink


def with_small_chunks(world: RaftWorld) -> None:
    node = replace(world.options.node, snapshots=StreamOptions(chunk_bytes=2000))
    world.options = replace(world.options, node=node)


@pytest.mark.costly
@in_world(3, compact_bytes=1 << 20)
async def test_a_partial_snapshot_is_discarded_when_its_sender_is_gone(world: RaftWorld) -> None:
    """The leader dies in the middle, and the next one still has all entries in its log."""
    with_small_chunks(world)
    await world.restart(*world.ids)
    leader = await world.leader()
    successor, late = [node for node in world.ids if node != leader]
    world.isolate(late)
    for n in range(10):
        await world.propose(f"{n}" + "x" * 20_000, [leader, successor])
    await asyncio.sleep(2.0)
    await world.replicas[leader].machine.flush()
    world.replicas[leader].node.compact(world.core(leader).delivered_index)
    held = Held(world, late)
    world.network.heal()
    await world.until(lambda: held.bytes > 50_000)
    await world.crash([leader])
    await world.propose("after it", [successor, late])
    await world.converge([successor, late])
    await asyncio.sleep(2 * RECEIVE_TIMEOUT_SECONDS)
    assert held.bytes == 0 and world.replicas[late].node.snapshots.receiver.received is None


@pytest.mark.costly
@in_world(3, compact_bytes=100_000)
async def test_a_snapshot_that_would_fill_the_disk_does_not_start_and_the_group_keeps_working(
    world: RaftWorld,
) -> None:
    """A replica whose disk is FULL would drop the rest of the snapshot, and all entries from then on."""
    with_small_chunks(world)
    await world.restart(*world.ids)
    for n in range(30):
        await world.propose(f"{n}" + "x" * 20_000)
    await world.converge()
    await world.until(lambda: all(replica.core.log.base_index > 0 for replica in world.replicas.values()))
    leader = await world.leader()
    victim, other = [node for node in world.ids if node != leader]
    await world.crash([victim])
    state = world.disks[victim].files[STATE_FILE]
    world.disks[victim].put(STATE_FILE, state[:-1] + b"!")
    await world.start([victim])
    await world.crash([other])
    replica, held, spare = world.replicas[victim], Held(world, victim), 60_000

    async def free() -> int:
        return len(state) + spare - held.bytes

    watching = asyncio.ensure_future(monitor_disk_space(replica, free, 500_000))
    await world.until(lambda: replica.node.snapshots.receiver.rejection_reason)
    assert "must stay free" in replica.node.snapshots.receiver.rejection_reason and held.bytes == 0
    for n in range(20):
        await world.propose(f"still two of three: {n}")
        await asyncio.sleep(10)
    spare = 1_000_000
    await world.until(lambda: not replica.core.state_lost, timeout=300)
    watching.cancel()
    await world.start([other])
    await world.converge()


@pytest.mark.costly
@in_world(3, compact_bytes=50_000)
async def test_one_snapshot_is_enough_however_long_the_leader_reads_it_before_it_sends_it(
    world: RaftWorld,
) -> None:
    """Meanwhile the log grows by twice its usual size, and is retained from the snapshot on."""
    leader = world.replicas[await world.leader()]
    original, opened, stop = leader.machine.open_snapshot, list[Index](), False

    async def slowly() -> SnapshotSource:
        source = await original()
        opened.append(source.meta.index)
        await asyncio.sleep(5)
        return source

    async def load() -> None:
        count = 0
        while not stop:
            count += 1
            await world.propose(f"{count}" + "x" * 1000)
            await asyncio.sleep(0.05)

    leader.machine.open_snapshot = slowly  # type: ignore[method-assign]
    loading = asyncio.ensure_future(load())
    await world.until(lambda: leader.core.log.base_index > 0)
    await world.add(4)
    await reconfigure(leader, {node: f"n{node}" for node in world.ids})
    stop = True
    await loading
    assert len(opened) == 1


def test_a_replaced_incoming_snapshot_leaves_no_files(tmp_path: Path) -> None:
    async def scenario() -> None:
        sending_engine, receiving_engine = RocksEngine(tmp_path / "sender"), RocksEngine(tmp_path / "receiver")
        sending_engine.write([], {b"d%d" % n: b"x" * 1000 for n in range(100)}, SnapshotMeta(9, 1))
        receiver = SnapshotReceiver(
            lambda index: index > receiving_engine.applied.index,
            receiving_engine.open_sink,
            receiving_engine.install,
        )
        source = await sending_engine.open_snapshot()
        for stream, end in ((1, source.size // 2), (2, source.size)):  # The leader restarts the stream halfway.
            offset, done = 0, False
            while offset < end or (end == source.size and not done):
                data = await source.read(offset, 5000)
                crc = int(google_crc32c.value(data))
                reply = await receiver.receive(InstallSnapshot(9, 1, source.size, offset, data, crc, stream), 1)
                assert reply is not None
                offset, done = reply.offset, reply.done
        source.close()
        sending_engine.close()
        receiving_engine.close()

    asyncio.run(scenario())  # This returns only when all threads have ended.
    assert len([path for path in (tmp_path / "receiver").iterdir() if path.is_dir()]) == 1


def test_a_snapshot_with_an_unreadable_shard_descriptor_is_rejected_before_it_replaces_the_state(
    tmp_path: Path,
) -> None:
    newer = {layout.descriptor_key(1): pb.ShardRow(shard=1, state=99).SerializeToString()}

    async def scenario(sending_engine: Engine, receiving_engine: Engine) -> None:
        sending_engine.write([], newer, SnapshotMeta(9, 1))
        machine = ShardMachine(1, receiving_engine)
        receiving_engine.write([], {b"dkey": b"old"}, SnapshotMeta(5, 1))
        source = await sending_engine.open_snapshot()
        sink = machine.open_sink(source.meta)
        with pytest.raises(ValueError, match="99 is not a valid State"):
            await sink.write(await source.read(0, source.size))
            await sink.finish()
        sink.abort()
        source.close()
        assert (machine.applied, receiving_engine.get(b"dkey")) == (SnapshotMeta(5, 1), b"old")
        sending_engine.close()
        receiving_engine.close()

    asyncio.run(scenario(*(MemoryEngine(SimDisk(Random(n)).open()) for n in (1, 2))))
    asyncio.run(scenario(*(RocksEngine(tmp_path / name) for name in ("sender", "receiver"))))


class Picky(InMemoryMachine):
    """Accepts only data that begins with b"good"."""

    def __init__(self, directory: Directory) -> None:
        super().__init__(directory)
        self.state = b"good"

    def dump(self) -> bytes:
        return self.state

    def load(self, data: bytes) -> None:
        if not data.startswith(b"good"):
            raise KeyError("a field of version 3")
        self.state = data


@in_world(1)
async def test_a_rejected_snapshot_leaves_the_state_file_unchanged(world: RaftWorld) -> None:
    directory = SimDisk(Random(1)).open()
    machine = Picky(directory)
    machine._applied = SnapshotMeta(5, 1)
    await machine.flush()

    def chunk(data: bytes, stream: int) -> InstallSnapshot:
        packed = pack_file(MAGIC, FORMAT_VERSION, META.pack(9, 1), data)
        crc = int(google_crc32c.value(packed))
        return InstallSnapshot(9, 1, len(packed), 0, packed, crc, stream)

    receiver = SnapshotReceiver(lambda i: i > machine.applied.index, machine.open_sink, machine.install)
    refused = await receiver.receive(chunk(b"bad", 1), 1)
    assert refused is not None and not refused.done and machine.state == b"good"
    again = Picky(directory)
    again.recover()
    assert again.applied == SnapshotMeta(5, 1)
    machine._applied = SnapshotMeta(8, 1)
    assert await machine.flush() == 8
    again.recover()
    assert again.applied == SnapshotMeta(8, 1), "the flushed state is still on the disk"
    taken = await receiver.receive(chunk(b"good and new", 2), 1)
    assert taken is not None and taken.done
    again.recover()
    assert (again.applied, again.state) == (SnapshotMeta(9, 1), b"good and new")


def test_both_in_memory_machines_reject_unreadable_snapshots() -> None:
    directory = SimDisk(Random(1)).open()
    for machine in (ControllerMachine(directory), MemoryEngine(directory)):
        before = machine.dump()
        check_state(machine, before)
        with pytest.raises(ValueError, match="cannot be read"):
            check_state(machine, b"\xff" * 50)
        assert machine.dump() == before


@in_world(3)
async def test_a_snapshot_that_the_log_overtook_is_done_once_that_log_is_durable(world: RaftWorld) -> None:
    """The follower has the committed entries only in memory, so a crash would lose them."""
    leader = await world.leader()
    late = next(node for node in world.ids if node != leader)
    await world.propose("first")
    await world.converge()
    world.disks[late].faults.hang = True
    await world.propose("second", [node for node in world.ids if node != late])
    core = world.core(late)
    await world.until(lambda: core.commit_index > core.log.durable_index)
    done: list[Envelope] = []
    world.network.on_messages = lambda source, target, envelopes: done.extend(
        e for e in envelopes if isinstance(e.message, InstallSnapshotReply)
    )
    disk = world.replicas[leader].node.disks.own
    chunk = InstallSnapshot(core.commit_index, core.term, 3, 0, b"abc", 0, 7)
    world.replicas[late].node.receive([Envelope(leader, late, core.term, chunk, disk)])
    await asyncio.sleep(0.3)
    assert not done, "nothing that a crash could undo is acknowledged"
    world.disks[late].faults.hang = False
    await world.until(lambda: core.commit_index <= core.log.durable_index)
    world.replicas[late].node.receive([Envelope(leader, late, core.term, chunk, disk)])
    await world.until(lambda: done)
    reply = done[0].message
    assert isinstance(reply, InstallSnapshotReply) and reply.done


def test_failed_streams_back_off() -> None:
    peer = Progress(next_index=5)
    pauses = []
    for _ in range(12):
        assert peer.may_get_snapshot
        peer.become_snapshot(4)
        peer.snapshot_ended(0)
        count = 0
        while not peer.may_get_snapshot:
            peer.on_heartbeat()
            count += 1
        pauses.append(count)
    assert pauses[:4] == [2, 4, 8, 16] and pauses[-1] == MAX_SNAPSHOT_BACKOFF_HEARTBEATS
    peer.become_snapshot(4)
    peer.snapshot_ended(4)
    assert peer.may_get_snapshot and peer.match_index == 4, "a success resets the backoff"
    peer.health.recently_active = False
    assert not peer.may_get_snapshot
