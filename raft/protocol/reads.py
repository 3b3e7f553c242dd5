"""Linearizable reads without log entries: ReadIndex (thesis §6.4) and leader leases (thesis §6.4.1).

A replica may serve a read once it has applied everything that was committed when the read began. Only the
leader has that index, the read index, so a follower requests it from the leader. Before the leader releases it,
it confirms that no other replica has taken over, by a read round or by its lease.

A read round is a sequence number that the leader sends with AppendEntries. It is confirmed once a quorum has
echoed it. One round is in flight at a time, and reads that arrive meanwhile share the next one, so a thousand
waiting reads cost as much as one. Under load the number is piggybacked on entries that are sent anyway.

Like thrifty messaging in EPaxos, a round goes only to the peers that confirmed the previous one, which halves
its cost in a group of three. If they do not reply within milliseconds, the driver hedges, and sends it to the
others too. The first round after each heartbeat goes to all peers, and so finds the fastest ones again. For
safety, a message that was not sent is the same as a lost one.

Unlike in the thesis, a follower's ReadIndex request itself counts as a confirmation, since it shows that the
follower has seen no newer leader. So in a group of three, the leader replies at once.

A leader lease starts when the leader sends a round that a quorum then confirms. It ends before any other
replica can win an election, because the confirming replicas promise not to vote for a while
(`state.py::LeasePromise`).
"""

from collections.abc import Mapping

from shardkv.raft.errors import Busy, NotLeader
from shardkv.raft.protocol.membership import Membership, has_quorum, quorum_index
from shardkv.raft.protocol.messages import NO_NODE, Index, NodeId, ReadIndex, ReadIndexReply
from shardkv.raft.protocol.progress import heartbeat_for
from shardkv.raft.protocol.state import Follower, Leader, RaftState, ReadRequest


def enqueue(raft: RaftState, request: ReadRequest) -> None:
    """Queue a read. Raises NotLeader if no leader is known, and Busy if too many reads are waiting."""
    if raft.state_lost:
        raise NotLeader(raft.leader)
    match raft.role:
        case Leader() as leader:
            waiting = leader.reads.waiting
        case Follower(leader=leader_id, reads=reads) if leader_id != NO_NODE:
            waiting = reads.waiting
        case _:
            raise NotLeader(NO_NODE)
    if len(waiting) >= raft.options.max_waiting_reads:
        raise Busy(f"{len(waiting)} reads are waiting for a read index")
    waiting.append(request)
    if isinstance(raft.role, Follower) and not raft.role.reads.in_flight:
        _request_read_index(raft, raft.role)


# ---- The follower's side


def tick_reads(raft: RaftState, follower: Follower, count: int) -> None:
    """Repeat the ReadIndex request if its reply is overdue."""
    if follower.reads.tick(raft.options.heartbeat_ticks, count) and follower.leader != NO_NODE:
        raft.send(follower.leader, ReadIndex(follower.reads.seq))


def _request_read_index(raft: RaftState, follower: Follower) -> None:
    # The number is random, so that a reply to an earlier request cannot be mistaken for the reply to this one.
    follower.reads.start_request(raft.rng.getrandbits(62))
    raft.send(follower.leader, ReadIndex(follower.reads.seq))


def on_read_index_reply(raft: RaftState, sender: NodeId, message: ReadIndexReply) -> None:
    if not isinstance(raft.role, Follower) or raft.role.leader != sender:
        return
    confirmed = raft.role.reads.take_confirmed(message.seq)
    _release(raft, confirmed, message.index)
    if raft.role.reads.waiting and not raft.role.reads.in_flight:
        _request_read_index(raft, raft.role)


# ---- The leader's side


def on_read_index(raft: RaftState, sender: NodeId, message: ReadIndex) -> None:
    """Handle a follower's ReadIndex request. Only the leader replies; a misdirected request is retried.

    The follower sent the request in our term and after its reads began, so the request confirms our leadership
    for those reads, like the echo of a round. If too many reads are waiting, the request is dropped, as if it
    were lost.
    """
    if isinstance(raft.role, Leader):
        if sender in raft.role.progress:
            raft.role.progress[sender].is_reading = True
        request = ReadRequest(message.seq, sender)
        reads = raft.role.reads
        commit_index_is_current = raft.commit_index >= raft.role.term_start
        if commit_index_is_current and has_quorum(raft.membership, {raft.id: True, sender: True}):
            _release(raft, [request], raft.commit_index)
            return
        # The follower repeats its request when the reply takes long.
        is_duplicate = request in reads.in_flight or request in reads.waiting
        if not is_duplicate and len(reads.waiting) < raft.options.max_waiting_reads:
            reads.waiting.append(request)


def begin_round(raft: RaftState, leader: Leader) -> bool:
    """Release the waiting reads under the lease, or start a round for them. Returns whether to send a round."""
    reads = leader.reads
    # Until a leader has committed an entry of its own term, its commit index may be behind writes that an
    # earlier leader has acknowledged (§8).
    if not reads.waiting or raft.commit_index < leader.term_start:
        return False
    if has_valid_lease(raft, leader):
        released, reads.waiting = reads.waiting, []
        _release(raft, released, raft.commit_index)
        return False
    if reads.in_flight:
        return False  # That round was sent before the waiting reads began, so it proves nothing for them.
    reads.start_round(raft.commit_index, raft.now)
    return True


def confirm(raft: RaftState, leader: Leader) -> None:
    """Release the reads of the current round if a quorum has echoed it."""
    reads = leader.reads
    if not reads.in_flight:
        return
    seqs = {node: peer.read_seq for node, peer in leader.progress.items()}
    seqs[raft.id] = reads.seq
    echoed_by_quorum = quorum_index(raft.membership, seqs)
    confirmed = reads.take_confirmed(echoed_by_quorum)
    if confirmed:
        if raft.health.thrifty_reads:
            reads.fastest = [node for node in leader.progress if seqs[node] >= reads.round_seq]
        _release(raft, confirmed, reads.in_flight_index)


def _release(raft: RaftState, requests: list[ReadRequest], index: Index) -> None:
    """Deliver the read index `index` to the local driver or the follower that made each request."""
    for request in requests:
        if request.requester == NO_NODE:
            raft.outbox.release_read(request.number, index)
            continue
        raft.send(request.requester, ReadIndexReply(request.number, index))
        if isinstance(raft.role, Leader) and request.requester in raft.role.progress:
            # The follower must apply up to `index`, and may not know yet that this index is committed.
            leader = raft.role
            peer = raft.role.progress[request.requester]
            heartbeat = heartbeat_for(peer, raft.log, raft.commit_index, leader.reads.seq, leader.quiescent)
            raft.send(request.requester, heartbeat)


# ---- Leader leases


def lease_start(membership: Membership, confirmed_at: Mapping[NodeId, float]) -> float:
    """Return the start of the lease: when the leader *sent* the newest round that a quorum has confirmed.

    That quorum grants no vote until some time after this. A pause of this process only makes its "now" later,
    so a pause can end a lease but not extend it.
    """
    # Convert to µs, because `quorum_index` compares integers.
    confirmed_at_us = {node: int(at * 1e6) for node, at in confirmed_at.items()}
    return quorum_index(membership, confirmed_at_us) / 1e6


def has_valid_lease(raft: RaftState, leader: Leader) -> bool:
    """Return whether the lease is valid: a quorum confirmed a recent round, so no other replica can lead."""
    seconds = raft.options.lease_seconds
    if seconds <= 0 or leader.lease_forfeited:
        return False
    confirmed_at = {node: peer.confirmed_at for node, peer in leader.progress.items()}
    confirmed_at[raft.id] = raft.now
    start = lease_start(raft.membership, confirmed_at)
    # A start of 0 means that no quorum has confirmed a round yet.
    return start > 0 and raft.now < start + seconds
