"""A log that has lost its tail: startup detects a missing segment, and the leader detects and resends missing
entries.
"""

import asyncio
from pathlib import Path
from random import Random

import pytest

from shardkv.raft.disk import RealDirectory
from shardkv.raft.errors import CorruptLog
from shardkv.raft.monitoring.status import raft_status
from shardkv.raft.protocol.messages import Entry, EntryKind, HardState
from shardkv.raft.wal import open_wal
from shardkv_ops.observe.symptoms.replica_problems import replica_notes
from shardkv_ops.process.directory.identity import Identity, adopt_directory
from tests.sim.environment.disk import last_batch
from tests.sim.raft.group import RaftWorld, in_world


def start(path: Path, appends: int = 0) -> HardState:
    """Start a replica on a directory as its process does, and let it write. Returns the hard state that it
    found.
    """

    async def main() -> HardState:
        directory = RealDirectory(path)
        try:
            await adopt_directory(directory, Identity("c", 1, 1, "memory", 7, {1: "n1"}), "/data")
            # The segment rolls over every few appends.
            wal, recovered = await open_wal(directory, Random(1), 300)
            for n in range(recovered.last_index + 1, recovered.last_index + 1 + appends):
                await wal.append(HardState(n, 1), [Entry(n, n, EntryKind.COMMAND, b"x" * 40)])
            await wal.recorder.record()
            wal.close()
            return recovered.hard_state
        finally:
            directory.close()

    return asyncio.run(main())


@pytest.mark.parametrize("what", ["wal-*", "wal-* and newest-segment"])
def test_a_replica_whose_log_is_gone_does_not_start_without_its_hard_state(tmp_path: Path, what: str) -> None:
    start(tmp_path, 20)
    for pattern in what.split(" and "):
        for path in tmp_path.glob(pattern):
            path.unlink()
    with pytest.raises(CorruptLog, match="member replace"):
        start(tmp_path)


def test_a_missing_newest_segment_is_detected(tmp_path: Path) -> None:
    start(tmp_path, 20)
    assert start(tmp_path) == HardState(20, 1)
    segments = sorted(tmp_path.glob("wal-*"))
    assert len(segments) > 5
    segments[-1].unlink()
    with pytest.raises(CorruptLog, match=f"{segments[-1].name}.*the newest segment is missing"):
        start(tmp_path)


def test_a_replica_that_died_before_it_wrote_anything_starts(tmp_path: Path) -> None:
    start(tmp_path)
    (tmp_path / "identity.json").unlink()  # Simulate a crash just before this file was written.
    assert start(tmp_path) == HardState()
    # A corrupt marker gives no information, and nothing depends on it.
    (tmp_path / "newest-segment").write_bytes(b"damaged")
    assert start(tmp_path, 3) == HardState()
    assert start(tmp_path) == HardState(3, 1)


@in_world(3, process_death=1.0)
async def test_a_leader_resends_entries_that_a_follower_has_lost(world: RaftWorld) -> None:
    """The lost batches look like a torn write. The leader must not dismiss the follower's rejections as
    stale.
    """
    await world.propose("first")
    leader = await world.leader()
    for n in range(5):
        await world.propose(str(n))
    await world.converge()
    node = next(node for node in world.ids if node != leader)
    await world.crash([node])
    disk = world.disks[node]
    newest = max(name for name in disk.files if name.startswith("wal-"))
    data = disk.files[newest]
    disk.put(newest, data[: last_batch(data)])
    disk.put(newest, disk.files[newest][: last_batch(disk.files[newest])])
    await world.start([node])
    await world.converge(timeout=5.0)
    assert await world.leader() == leader
    (line,) = replica_notes(raft_status(world.replicas[leader]))
    assert f"replica {node} had lost the end of its log" in line
