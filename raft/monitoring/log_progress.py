"""The delay that followers add to a commit, for admission control (`shardkv/server/writes/`)."""

from shardkv.raft.protocol.membership import has_quorum
from shardkv.raft.protocol.state import Leader
from shardkv.raft.replica import Replica


def follower_delay(replica: Replica) -> float:
    """The reported delay of the slowest follower that a quorum needs (`protocol/peer_health.py`)."""
    core = replica.core
    if not isinstance(core.role, Leader):
        return 0.0
    followers = {node: peer.health for node, peer in core.role.progress.items()}
    delays = sorted((health.measured_delay, node) for node, health in followers.items() if not health.is_silent)
    # Add the followers from the fastest on, until they form a quorum with the leader.
    fastest = {core.id: True}
    for delay, node in delays:
        fastest[node] = True
        if has_quorum(core.membership, fastest):
            return delay
    return 0.0
