"""Preferred leader: returns leadership to the replica that the operator chose, such as one near most clients.

The leader periodically checks whether the preferred replica is fit to lead, and then starts a leadership
transfer (thesis §3.10), which interrupts writes briefly. If that replica soon loses the leadership again,
further attempts back off exponentially.
"""

import asyncio
import logging

from shardkv.raft.errors import RaftError
from shardkv.raft.protocol import fitness
from shardkv.raft.protocol.messages import NO_NODE, NodeId
from shardkv.raft.protocol.progress import Mode
from shardkv.raft.protocol.replication import holds_entries
from shardkv.raft.protocol.state import Leader
from shardkv.raft.replica import Replica
from shardkv.wire.util import backoff

log = logging.getLogger(__name__)

# The leader checks the preferred replica this often.
CHECK_SECONDS = 5.0
# Every replica replies to a heartbeat within this time, even while the group is quiescent.
HEARTBEAT_REPLY_SECONDS = 0.6
MAX_BACKOFF_SECONDS = 3600.0


async def keep_preferred_leader(replica: Replica, preferred: NodeId) -> None:
    """Let `preferred` lead whenever it can, for as long as this replica runs."""
    clock = asyncio.get_running_loop().time
    delay, transferred_at = CHECK_SECONDS, -MAX_BACKOFF_SECONDS
    # Two consecutive checks must pass, because a replica that has just returned may soon fail again.
    was_fit = False
    while not replica.node.stopped:
        await asyncio.sleep(CHECK_SECONDS)
        is_fit = _can_lead(replica, preferred)
        # A CheckQuorum interval may have just begun, with no replies in it yet.
        if not is_fit and replica.is_leader:
            await asyncio.sleep(HEARTBEAT_REPLY_SECONDS)
            is_fit = _can_lead(replica, preferred)
        was_fit, is_steady = is_fit, is_fit and was_fit
        since = clock() - transferred_at
        if not is_steady or since < delay:
            continue
        delay = (
            backoff.next_delay(delay, (CHECK_SECONDS, MAX_BACKOFF_SECONDS))
            if since < 4 * delay
            else 2 * CHECK_SECONDS
        )
        transferred_at, was_fit = clock(), False
        log.info(
            "replica %d transfers the leadership to replica %d, which is preferred", replica.core.id, preferred
        )
        try:
            replica.node.transfer_leadership(preferred)
        except (RaftError, ValueError) as error:
            log.info("cannot transfer the leadership: %s", error)


def _can_lead(replica: Replica, node: NodeId) -> bool:
    """Return whether this replica leads, and `node` could take over at once."""
    core, role = replica.core, replica.core.role
    if (
        not isinstance(role, Leader)
        or role.transferee != NO_NODE
        or node not in role.eligible_transferees(core.membership)
    ):
        return False
    peer = role.progress[node]
    if replica.node.pace.is_slow(peer):
        return False
    is_healthy = peer.health.is_responding and fitness.is_fit(role, node)
    lacks_only_held = not peer.in_flight and holds_entries(core, role, peer)
    keeps_up = peer.match_index >= core.commit_index or lacks_only_held
    return is_healthy and peer.mode is Mode.REPLICATE and keeps_up
