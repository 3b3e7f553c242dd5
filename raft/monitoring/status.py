"""Describes a replica for `admin status` and for the metrics."""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass
from math import inf

from shardkv.raft.protocol.membership import has_quorum
from shardkv.raft.protocol.messages import NO_NODE, Index, NodeId, Term
from shardkv.raft.protocol.state import Leader, followers_of
from shardkv.raft.replica import Replica
from shardkv.wire.handover_reasons import Reason
from shardkv.wire.status import CatchUp, Damage, GaveWay, LinkStatus, PaceStatus, ReplicaStatus


@dataclass(frozen=True, slots=True)
class RaftStats:
    """A point-in-time view of a replica's Raft state, for metrics."""

    term: Term
    is_leader: bool
    has_leader: bool
    commit_index: Index
    log_entries: int
    log_bytes: int
    unsynced_entries: int  # These entries are in the log, but not on this replica's disk yet.
    uncommitted_bytes: int | None  # This much is proposed but not committed yet. It is None on a follower.
    # For each follower, this has its lag in entries and whether it is active. It is empty on a follower.
    followers: Mapping[NodeId, tuple[int, bool]]
    state_lost: bool  # The state machine was corrupt and is being repaired.
    leader_changes: int
    disk_stalled_seconds: float
    queued_writes: int
    snapshots_sending: int
    rejections: Mapping[NodeId, int]  # The number of rejected messages, by sender.


def raft_stats(replica: Replica) -> RaftStats:
    core = replica.core
    log = core.log
    leader = core.role if isinstance(core.role, Leader) else None
    followers = {
        node: (log.last_index - peer.match_index, peer.health.recently_active)
        for node, peer in followers_of(core).items()
    }
    return RaftStats(
        term=core.term,
        is_leader=core.is_leader,
        has_leader=core.leader != NO_NODE,
        commit_index=core.commit_index,
        log_entries=log.last_index - log.base_index,
        log_bytes=log.size_bytes,
        unsynced_entries=log.last_index - log.durable_index,
        uncommitted_bytes=leader.uncommitted_bytes if leader is not None else None,
        followers=followers,
        state_lost=core.state_lost,
        leader_changes=replica.node.monitor.leader_changes,
        disk_stalled_seconds=replica.node.monitor.disk_stalled_seconds,
        queued_writes=len(replica.node.writer.jobs),
        snapshots_sending=len(replica.node.snapshots.senders),
        rejections=replica.node.monitor.rejections,
    )


def raft_status(replica: Replica) -> ReplicaStatus:
    """Return what `admin status` shows for a replica of a group or of the controller."""
    core = replica.core
    followers = {node: peer.health for node, peer in followers_of(core).items()}
    shown = replica.disk_space.status | ReplicaStatus(
        replica=core.id,
        role="leader" if replica.is_leader else "follower",
        leader=replica.leader_address,
        leader_seconds=int(replica.node.monitor.leader_seconds),
        term=core.term,
        members=replica.members,
        disks=replica.node.disks.status(core.membership, core.now),
        lost_replicas=sorted(core.membership.abandoned),
        commit_index=core.commit_index,
        applied_index=replica.machine.applied.index,
        replay_entries=replica.compactor.replay_entries,
        last_index=core.log.last_index,
        last_term=core.log.last_term,
        log_bytes=core.log.size_bytes,
        wall_ms=replica.wall_ms(),
        space=replica.disk_space.level.name,
        disk=replica.node.monitor.disk_status,
        state_bytes=replica.machine.size_bytes,
        backlog_bytes=replica.backlog.size_bytes,
        catching_up=_catch_up_status(replica),
        snapshot_rejection=replica.node.snapshots.receiver.rejection_reason,
        damage=corruption_status(replica),
        log_cut=replica.torn_write,
        preferred_leader=replica.preferred_leader,
        silent_followers=[node for node, health in followers.items() if health.is_silent],
        forgot={str(node): health.lost_index for node, health in followers.items() if health.lost_index},
        pace=pace_status(replica),
    )
    if disconnected := [node for node, health in followers.items() if health.is_disconnected]:
        shown.disconnected_followers = disconnected
    return shown


def _catch_up_status(replica: Replica) -> dict[str, CatchUp]:
    """Describe each follower that needs a snapshot, or the entries after one. Only a leader knows them."""
    log = replica.core.log
    found: dict[str, CatchUp] = {}
    for node, peer in followers_of(replica.core).items():
        needed_snapshot = peer.snapshot.catching_up or peer.snapshot.failures > 0
        is_far_behind = peer.match_index < log.base_index and needed_snapshot
        if is_far_behind or peer.snapshot.in_flight:
            sent_bytes, snapshot_bytes = replica.node.snapshots.progress(node) or (None, None)
            found[str(node)] = CatchUp(
                is_sending=peer.snapshot.in_flight,
                sent_bytes=sent_bytes,
                snapshot_bytes=snapshot_bytes,
                lag_entries=log.last_index - peer.match_index,
                failed_snapshots=peer.snapshot.failures,
                reason=peer.snapshot.lag_reason,
            )
    return found


def quorum_rtt_seconds(replica: Replica) -> float:
    """How much of a commit's latency is distance: the minimum RTT to a quorum that replies, or 0 if unknown."""
    followers = followers_of(replica.core).items()
    rtts = {node: peer.health.rtt.min_seconds for node, peer in followers if peer.health.is_reachable}
    rtts[replica.id] = 0.0
    for seconds in sorted(rtts.values()):
        if seconds < inf and has_quorum(replica.membership, {node: rtts[node] <= seconds for node in rtts}):
            return seconds
    return 0.0


def pace_status(replica: Replica) -> PaceStatus:
    """Describe how long this replica waits for its parts, and when it gave way because of them."""
    pace = replica.node.pace
    waits = replica.node.waits
    now = asyncio.get_running_loop().time()
    links = {}
    for node, peer in followers_of(replica.core).items():
        rtt_seconds = peer.health.rtt.standing.seconds
        if rtt_seconds:
            links[str(node)] = LinkStatus(
                rtt_seconds=rtt_seconds,
                min_rtt_seconds=peer.health.rtt.min_seconds,
                saturated_seconds=peer.health.rtt.saturated_seconds(replica.core.now),
            )
    last = pace.last_handover
    gave_way = None
    if last is not None and pace.remembered_wait(now):
        gave_way = GaveWay(reason=last.reason.value, wait_seconds=last.wait_seconds, age_seconds=now - last.at)
    return PaceStatus(
        sync_seconds=waits.sync.low(now, pace.options.sync_hold_seconds),
        apply_seconds=waits.apply.low(now),
        standing_sync_seconds=waits.sync.standing(now, pace.options.sync_hold_seconds),
        pause_seconds=waits.timers.high(now),
        links=links,
        gave_way=gave_way,
        handovers={reason.value: pace.handovers[reason] for reason in Reason},
    )


def corruption_status(replica: Replica) -> Damage | None:
    """Return the corruption found here and the progress of its repair, or None if there never was any."""
    if replica.corruption_history is None or not replica.corruption_history.history:
        return None
    core = replica.core
    report = replica.corruption_history.status(replica.wall_ms())
    report.state_lost = core.state_lost
    report.leader = core.leader
    report.log_base = core.log.base_index
    # A replica that has lost its state may know no membership but the one that it was started with.
    known_voters = core.membership.voters or replica.bootstrap.voters
    report.alone = known_voters == {core.id}
    report.refused = replica.node.snapshots.receiver.rejection_reason
    progress = replica.node.snapshots.receiver.received
    if core.state_lost and progress is not None:
        received_bytes, total_bytes = progress
        report.repairing_from = replica.node.snapshots.receiving_from
        report.percent = 100 * received_bytes // max(1, total_bytes)
    return report
