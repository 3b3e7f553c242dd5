"""Fills a group with keys, and reads the record of its repairs."""

from shardkv.raft.integrity.corruption import CorruptionHistory
from tests.sim.raft.group import RaftWorld


def history_of(world: RaftWorld, node: int) -> CorruptionHistory:
    found = world.replicas[node].corruption_history
    assert found is not None
    return found


async def fill(world: RaftWorld, count: int = 60) -> None:
    """Write enough for every replica to compact its log."""
    start = len(world.committed)
    for n in range(count):
        await world.propose(f"{start}-{n:08}")
    await world.converge()
    await world.until(lambda: all(replica.core.log.base_index > 0 for replica in world.replicas.values()))
