"""Membership change: learners catch up (thesis §4.2.1), then joint consensus swaps the voters (thesis §4.3).

Every step is a log entry. So a change may be interrupted anywhere, and any leader can continue it:
`reconfigure` compares the current membership with the target, and takes the remaining steps. This module also
starts the leadership transfers (thesis §3.10) that a removal, a shutdown or an operator requires.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Set
from contextlib import suppress
from dataclasses import replace

from shardkv.raft.errors import Busy, NotLeader, RaftError
from shardkv.raft.protocol.core import Raft
from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.messages import NodeId
from shardkv.raft.protocol.progress import Mode
from shardkv.raft.protocol.state import Leader
from shardkv.raft.replica import Replica

log = logging.getLogger(__name__)

MAX_LEARNER_LAG_ENTRIES = 64  # A learner may become a voter when it lags by at most this many entries.
# A learner may also become a voter when a catch-up round takes at most this long, about an election timeout.
MAX_CATCH_UP_ROUND_SECONDS = 1.0

PromotionCheck = Callable[[Set[NodeId]], Awaitable[None]]


class _CatchUpRounds:
    """Measures in rounds whether learners keep up with the group (thesis §4.2.1).

    A replica that receives entries only as fast as clients write them never gets closer to the end of the log.
    So a round measures how long the learners take to receive the entries that were committed when it began.
    """

    def __init__(self, goal: int) -> None:
        self._clock = asyncio.get_running_loop().time
        self._begin(goal)

    def _begin(self, goal: int) -> None:
        self._goal = goal
        self._began = self._clock()

    def finished_short_round(self, reached: int, commit_index: int) -> bool:
        """Return whether a short round has just ended. `reached` is the index that all learners have."""
        if reached < self._goal:
            return False
        is_short = self._clock() - self._began <= MAX_CATCH_UP_ROUND_SECONDS
        self._begin(commit_index)
        return is_short


class _Change:
    """One requested change, from the membership that the caller saw to the target: a compare-and-swap.

    Two operators may request changes at the same time, and a request may arrive after another one's change. If
    each simply drove the group to its own list, they would undo each other. So a request names the membership
    that it starts from, and is rejected as soon as the group has a membership that is not on the path to its
    target.
    """

    def __init__(
        self,
        made_for: Membership,
        voters: Mapping[NodeId, str],
        learners: Mapping[NodeId, str],
        disks: Mapping[NodeId, int],
    ) -> None:
        self._made_for = made_for
        self._disks = disks
        self.voters = frozenset(voters)
        self.learners = frozenset(learners)
        self.addresses = {**voters, **learners}

    def check(self, current: Membership) -> None:
        """Raise ValueError unless `current` can occur before, during or after this change."""
        before = self._made_for
        after = Membership(self.voters, learners=self.learners)
        nodes = {*current.members(), *before.members(), *after.members()}
        if not all(self._is_on_path(node, before, after, current) for node in nodes):
            raise ValueError(
                f"another change of the members came first. Now the replicas are {current.describe()}. "
                "If you still want your change, run the command again"
            )

    def _is_on_path(self, node: NodeId, before: Membership, after: Membership, now: Membership) -> bool:
        """Return whether this change can explain the role, incarnation and address that `node` has in `now`."""
        disk = self._disks.get(node, 0)
        disk_before = before.incarnations.get(node, 0)
        roles = {_role_of(before, node), _role_of(after, node)}
        if node in after.voters:
            roles.add("learner")  # A new voter catches up as a learner first.
        if disk and disk != disk_before:
            roles.add("")  # A member that gets another disk is removed first.
        if _role_of(now, node) not in roles:
            return False
        if disk and disk_before and now.incarnations.get(node, disk) not in (disk, disk_before):
            return False  # Another change has given it a third disk.
        address = self.addresses.get(node)
        address_before = before.addresses.get(node)
        if address in (None, address_before):
            return True  # This change leaves the address alone, so another one may have changed it.
        return now.addresses.get(node, address) in (address, address_before)

    def has_target_roles(self, current: Membership) -> bool:
        return current.voters == self.voters and current.learners == self.learners

    def is_done(self, current: Membership) -> bool:
        """Return whether the group has the requested members. Addresses that we do not change are ignored."""
        return self.has_target_roles(current) and not self.pending_addresses(current)

    def pending_addresses(self, current: Membership) -> dict[NodeId, str]:
        """The addresses that this request changes, and that the group does not have yet."""
        before = self._made_for.addresses
        return {
            node: address
            for node, address in self.addresses.items()
            if address not in (before.get(node), current.addresses.get(node))
        }


def _role_of(membership: Membership, node: NodeId) -> str:
    if membership.is_voter(node):
        return "voter"
    return "learner" if node in membership.learners else ""


async def reconfigure(
    replica: Replica,
    voters: Mapping[NodeId, str],
    learners: Mapping[NodeId, str] | None = None,
    disks: Mapping[NodeId, int] | None = None,
    made_for: Membership | None = None,
    check_promotion: PromotionCheck | None = None,
) -> None:
    """Change the group's members to exactly `voters` and `learners`, which map replica IDs to addresses.

    `disks` holds the incarnations that some members should have. A member with another incarnation is removed
    first, and added again under its ID once the removal is committed. From then on no quorum counts the old
    disk, and a replica that still counts it drops the new disk's messages.

    `made_for` is the membership that the caller has seen and intends to change. Pass the same one when retrying
    to continue a change. It defaults to the group's current membership.

    `check_promotion` gets the learners that have caught up, and may raise to keep them from becoming voters.

    Returns when the change is done. That takes as long as new replicas need to catch up, so use a timeout.
    Raises:

    - NotLeader, also after this leader has transferred leadership because it is being removed. If all members
      are being removed, it stays the leader until the change is done.
    - Stopped.
    - Busy, while this leader makes another change.
    - ValueError, if there are no voters or another change came first.
    """
    if not voters:
        raise ValueError("a group needs at least one voter")
    target_learners = learners or {}
    if voters.keys() & target_learners.keys():
        raise ValueError("a replica cannot be both a voter and a learner")
    request = voters, target_learners, disks or {}
    # The same request may be repeated, for instance after a lost reply.
    if replica.membership_changes and replica.membership_changes[0] != request:
        raise Busy("another change of the members is in progress: try again after it")
    replica.membership_changes.append(request)
    try:
        await _drive_change(replica, *request, made_for, check_promotion)
    finally:
        replica.membership_changes.pop()


async def _drive_change(
    replica: Replica,
    voters: Mapping[NodeId, str],
    target_learners: Mapping[NodeId, str],
    disks: Mapping[NodeId, int],
    made_for: Membership | None,
    check_promotion: PromotionCheck | None,
) -> None:
    """Take the remaining steps of a change, which an earlier leader may have started."""
    core = replica.core
    target_addresses = {**voters, **target_learners}
    change = _Change(made_for, voters, target_learners, disks) if made_for is not None else None
    rounds = _CatchUpRounds(core.log.last_index)  # A new leader's commit index may not be current yet.
    while True:
        replica.check_running()
        if not isinstance(core.role, Leader):
            raise NotLeader(core.leader)
        current = core.membership
        is_committed = not current.is_joint and core.memberships.index <= core.commit_index
        if not is_committed or core.commit_index < core.role.term_start:
            # Each step waits until the previous one is committed, and the leader's first entry too.
            await replica.wait_for_ready()
            continue
        change = change or _Change(current, voters, target_learners, disks)
        change.check(current)
        if current.voters & target_learners.keys():
            raise ValueError("a voter cannot become a learner: remove it, and add a new replica")
        removed = _members_with_other_disks(current, disks)
        if removed:
            _remove_members(replica, core.role, removed)
            await replica.wait_for_ready()
            continue
        if change.is_done(current):
            return
        # The group's addresses take precedence over the request's, except for those that the request changes.
        addresses = {**target_addresses, **current.addresses, **change.pending_addresses(current)}
        newcomers = frozenset(voters) - current.voters
        learning = newcomers | target_learners.keys()
        candidates = voters.keys() & set(core.role.eligible_transferees(current))
        if change.has_target_roles(current):
            # Only addresses have changed.
            replica.node.change_membership(replace(current, addresses=addresses))
        elif core.id not in voters and candidates:
            # This leader is being removed, so one of the voters that stay continues the change.
            _transfer_to_best(replica, core.role, candidates)
        elif not learning <= current.learners:
            # New replicas join as learners, so that they do not count for quorums while they catch up.
            incarnations = {node: disk for node, disk in disks.items() if node in learning}
            replica.node.change_membership(
                Membership(current.voters, learners=learning, addresses=addresses, incarnations=incarnations)
            )
        elif not _is_being_repaired(core.role, change.voters) and _have_caught_up(
            core, core.role, newcomers, rounds
        ):
            if newcomers and check_promotion is not None:
                await check_promotion(newcomers)
                check_promotion = None
                continue  # The group may have changed meanwhile.
            # This is the last step. The core takes it through joint consensus.
            target = Membership(frozenset(voters), learners=frozenset(target_learners), addresses=addresses)
            replica.node.change_membership(target)
        await replica.wait_for_ready()


def _members_with_other_disks(current: Membership, disks: Mapping[NodeId, int]) -> frozenset[NodeId]:
    """Return the members for which the request names a disk that the group has not registered for them."""
    replaced = frozenset(node for node, disk in disks.items() if current.incarnations.get(node, disk) != disk)
    unknown = frozenset(node for node in disks if current.is_member(node) and node not in current.incarnations)
    return replaced | unknown


def _remove_members(replica: Replica, leader: Leader, removed: frozenset[NodeId]) -> None:
    """Remove members whose disk is replaced or unknown. Raises ValueError if no voter would be left."""
    remaining = replica.core.membership.without(removed)
    if not remaining.voters:
        raise ValueError("the group would have no voter while the disk is replaced: add another replica first")
    if replica.core.id in removed:
        _transfer_to_best(replica, leader, set(leader.eligible_transferees(remaining)))
    else:
        replica.node.change_membership(remaining)


async def transfer_before_stop(replica: Replica, seconds: float) -> None:
    """If this replica leads, transfer leadership before it stops, so that the group keeps a leader.

    Returns once this replica no longer leads, or after `seconds`. In the latter case the group will hold an
    election.
    """
    core = replica.core
    was_leader = replica.core.is_leader
    with suppress(TimeoutError, RaftError):
        async with asyncio.timeout(seconds):
            while isinstance(core.role, Leader):
                candidates = set(core.role.eligible_transferees(core.membership))
                if not candidates:
                    break
                _transfer_to_best(replica, core.role, candidates)
                await replica.wait_for_ready()
    if was_leader and not core.is_leader:
        log.info("replica %d has transferred the leadership", core.id)
    elif was_leader:
        log.info("replica %d stops without a successor for its leadership", core.id)


def _is_being_repaired(leader: Leader, voters: Set[NodeId]) -> bool:
    """Return whether one of the target voters has lost its state machine.

    The change then waits, because the replica that leaves may be the last one with an intact state.
    """
    return any(node in voters and peer.health.state_lost for node, peer in leader.progress.items())


def _have_caught_up(core: Raft, leader: Leader, newcomers: Set[NodeId], rounds: _CatchUpRounds) -> bool:
    """Return whether the learners may become voters: they lag little, and have the entry that added them.

    Before that entry, a log may have another disk under a new replica's ID, which excludes that replica. If it
    already counted as a voter and the leader died, the group might be unable to elect a leader.
    """
    peers = [leader.progress[node] for node in newcomers]
    reached = min((peer.match_index for peer in peers), default=core.commit_index)
    lags_little = (
        rounds.finished_short_round(reached, core.commit_index)
        or reached >= core.commit_index - MAX_LEARNER_LAG_ENTRIES
    )
    have_their_entry = reached >= core.memberships.index
    return lags_little and have_their_entry and all(peer.mode is Mode.REPLICATE for peer in peers)


def transfer_leadership(replica: Replica, to: NodeId) -> None:
    """Transfer leadership to `to`, or to the best candidate (`Pace.best_successor`) if it is 0.

    Raises NotLeader or ValueError.
    """
    role = replica.core.role
    if not isinstance(role, Leader):
        raise NotLeader(replica.leader)
    if not to:
        candidates = role.eligible_transferees(replica.core.membership)
        if not candidates:
            raise ValueError(
                "no other replica can lead: the group has no other voter, or all others are being repaired"
            )
        # At the start of a CheckQuorum interval, no replica has replied in it yet.
        to = replica.node.pace.best_successor(role, _recently_active(role, candidates) or candidates)
    if to in role.progress and role.progress[to].health.closed_to_clients:
        raise ValueError(f"clients cannot connect to replica {to}, so it should not lead: renew its TLS files")
    replica.node.transfer_leadership(to)


def _transfer_to_best(replica: Replica, leader: Leader, candidates: Set[NodeId]) -> None:
    """Transfer leadership to the best of `candidates`, so that the group keeps a leader when this one leaves.

    Only a replica that has replied recently is chosen. If there is none, the caller retries in the next
    iteration.
    """
    active = _recently_active(leader, candidates)
    if active and leader.transferee not in candidates:
        replica.node.transfer_leadership(replica.node.pace.best_successor(leader, active))


def _recently_active(leader: Leader, candidates: Iterable[NodeId]) -> list[NodeId]:
    """Return the candidates that have replied in this CheckQuorum interval."""
    return [node for node in candidates if leader.progress[node].health.recently_active]


def end_recovery(replica: Replica) -> None:
    """Log that the group has recovered from the loss of its quorum (`recover.py`)."""
    replica.node.change_membership(replica.membership, ends_recovery=True)
