"""Receipts: liveness while a large message crosses a narrow link. The paper assumes that messages are fast.

Heartbeats wait behind a large entry on the leader's stream, possibly for minutes. While such a message is
arriving, the follower therefore sends *receipts*. The leader counts a receipt for CheckQuorum, and answers it
with a heartbeat that overtakes the entry, on the stream that the follower has dialled (`raft/bypass.py`).

Safety. A receipt is caused by bytes that may have left the leader long ago, so it does not show that the
follower was in this term after some read began. It therefore echoes no read round, promises no lease and
acknowledges no entry, and the leader takes nothing but activity from it. All that it can do is to delay an
election or a step-down, and Raft is safe under any timing of those. Reads and leases continue through the
heartbeat and its reply, which are complete, ordinary messages. Raft allows any reordering of messages.

Liveness. Leadership lasts only while bytes arrive *and* the leader still answers:

- Bytes that were merely sent cause no receipt, so a leader whose stream is stuck steps down as usual.
- Buffers keep delivering the bytes of a leader that is dead, frozen or deposed. So bytes restart the election
  timer only within the minimum election timeout after the leader's last complete message, which bridges the
  wait for the answer. They do not restart it at all once the connection to the leader has broken.
"""

from shardkv.raft.protocol.messages import AppendEntries, AppendReply, Envelope, NodeId, Term
from shardkv.raft.protocol.state import Leader, RaftState


def on_arriving(raft: RaftState, sender: NodeId, term: Term) -> None:
    """Send a receipt if the arriving bytes are from the leader of our term, and delay its heartbeat."""
    is_from_our_leader = sender == raft.term_leader and term == raft.term
    if not is_from_our_leader or raft.is_leader:
        return
    if raft.timer.ticks_since_leader_contact < raft.options.heartbeat_ticks:
        return  # No heartbeat is overdue yet.
    # `raft.leader` is cleared when the connection breaks, and `has_leader_contact` ends an election timeout
    # after the last complete message. So bytes from a buffer cannot postpone an election for long.
    if raft.leader == sender and raft.timer.has_leader_contact:
        raft.timer.reset()
    raft.send(sender, receipt(raft))


def receipt(raft: RaftState) -> AppendReply:
    """Return a receipt. It counts only for CheckQuorum."""
    return AppendReply(
        success=True,
        match_index=0,
        read_seq=0,
        low_on_space=raft.health.low_on_space,
        state_lost=raft.state_lost,
        is_receipt=True,
    )


def on_receipt(raft: RaftState, envelope: Envelope) -> None:
    """Count the follower as active, and answer with a heartbeat."""
    leader = raft.role
    if not isinstance(leader, Leader) or envelope.sender not in leader.progress:
        return
    peer = leader.progress[envelope.sender]
    peer.health.on_contact()
    peer.health.rtt.on_receipt(raft.now)
    # This heartbeat matches every log. One that named the entry in flight would overtake it and be rejected,
    # and the entry would be sent again.
    heartbeat = AppendEntries(
        prev_log_index=0,
        prev_log_term=0,
        entries=(),
        leader_commit=raft.commit_index,
        read_seq=leader.reads.seq,
    )
    raft.send(envelope.sender, heartbeat)
    if peer.snapshot.in_flight:
        raft.outbox.forward_to_driver(envelope)  # The driver postpones the retransmission of its chunk.
