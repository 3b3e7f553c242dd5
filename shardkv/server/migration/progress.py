"""Tracks shard migrations at a leader: which ones have stalled and why, and how long they took.

After 10 s without progress, the leader's status of the shard has `stuck_seconds`, a message in `why`, and a
code for programs in `reason`. `StallReason` lists the codes.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from enum import StrEnum
from typing import NamedTuple

from shardkv.server.migration.options import MigrationOptions
from shardkv.server.peers import CALL_SECONDS, PeerClient
from shardkv.shardctrler.client import ControllerClient, ControllerUnavailable
from shardkv.state.ownership import ShardDescriptor, State
from shardkv.wire.calls import REJECTS_LOGIN
from shardkv.wire.status import ShardStatus
from shardkv.wire.upgrades import UPGRADE_FIRST

log = logging.getLogger(__name__)


class StallReason(StrEnum):
    """Why a migration makes no progress. The values appear in a shard's status, so they must not change."""

    UNREACHABLE = "unreachable"  # No replica of the peer group replies.
    LOOKUP_FAILED = "lookup_failed"  # The name server does not say where the peer group is.
    LOGIN_REJECTED = "login_rejected"  # The peer group rejects this group's credentials.
    OTHER_GROUP = "other_group"  # A different incarnation of the peer group replies at its addresses.
    NOT_LEARNED = "not_learned"  # The source has not applied the configuration yet.
    TAKEN_BACK = "taken_back"  # The source took the shard back, in a configuration that the target lacks.
    NEEDS_UPGRADE = "needs_upgrade"  # The shard needs a higher feature level than the target has.
    RESTORING = "restoring"  # The source holds a restore lock on the shard.
    RECOVERING = "recovering"  # The source was recovered, and does not know yet whether it owns the shard.
    NO_SPACE = "no_space"  # The target has no disk space for the remaining data.
    ARCHIVER_LAGS = "archiver_lags"  # More data would push entries that are not archived out of the log.
    NOT_SERVING = "not_serving"  # The source is frozen, and the target has not installed the shard yet.
    ERROR = "error"  # A leader task failed with a retriable error.


# The description of each stall that the peer group causes. It follows the group's name in the message.
PEER_PROBLEMS = {
    StallReason.UNREACHABLE: "does not answer",
    StallReason.LOOKUP_FAILED: "cannot be found: {lookup}",
    StallReason.LOGIN_REJECTED: REJECTS_LOGIN,
    StallReason.OTHER_GROUP: (
        "is another group now (incarnation {incarnation:016x}): the one that joined in configuration {joined} "
        "has lost its disks or runs elsewhere"
    ),
    StallReason.NOT_LEARNED: "has not learned of this move yet",
    StallReason.TAKEN_BACK: "has taken the shard back, by a configuration that this group has not learned yet",
    StallReason.RESTORING: (
        "keeps it until a restore ends. If the restore was interrupted, repeat `shardkv restore`, "
        "or run `shardkv admin abort-restore`"
    ),
    StallReason.RECOVERING: "was recovered, and does not know yet whether it still owns the shard",
    StallReason.NOT_SERVING: "does not serve the shard yet",
}


class Stall(NamedTuple):
    """A migration that currently makes no progress."""

    since: float  # When the stall began, by the event loop's clock.
    reason: StallReason
    message: str
    log_after_seconds: float  # The age of the stall at which it is logged next.


class StallTracker:
    """Records stalled migrations, and finds out whether the peer group of one has been declared lost."""

    def __init__(
        self,
        controller: ControllerClient,
        peers: PeerClient,
        options: MigrationOptions,
        has_learned_map: Callable[[], Awaitable[bool]] | None = None,
    ) -> None:
        """`has_learned_map` returns whether the group has learned all changes of the map that concern it."""
        self._has_learned_map = has_learned_map
        self._controller, self._peers, self._options = controller, peers, options
        self.stalls: dict[tuple[int, int], Stall] = {}  # Keyed by shard and epoch.
        # The group id and join configuration of each group whose disks are lost, according to the controllers.
        self._lost_joins: set[tuple[int, int]] = set()
        self._next_lost_poll_at = 0.0

    def record(self, shard: int, epoch: int, reason: StallReason, message: str) -> None:
        """Record that a migration makes no progress. Log it once it is stuck, and each time its age doubles."""
        now = asyncio.get_running_loop().time()
        stall = self.stalls.get((shard, epoch))
        since = stall.since if stall else now
        log_after = stall.log_after_seconds if stall else self._options.stuck_seconds
        if now - since >= log_after:
            log.warning(
                "shard %d (configuration %d) has been stuck for %.0f s: %s", shard, epoch, now - since, message
            )
            log_after *= 2
        self.stalls[shard, epoch] = Stall(since, reason, message, log_after)

    def record_peer(self, descriptor: ShardDescriptor, reason: StallReason, incarnation: int) -> None:
        """Record a stall that the peer group causes. `incarnation` is the one in the peer's reply, if any."""
        peer = descriptor.peer
        assert peer is not None
        if reason is StallReason.UNREACHABLE and peer.gid in self._peers.rejecting_login:
            reason = StallReason.LOGIN_REJECTED
        lookup = self._peers.unanswered_lookup(peer.addresses)
        if reason is StallReason.UNREACHABLE and lookup:
            reason = StallReason.LOOKUP_FAILED
        problem = PEER_PROBLEMS[reason].format(incarnation=incarnation, joined=peer.joined, lookup=lookup)
        message = f"group {peer.gid} at {', '.join(peer.addresses)} {problem}"
        self.record(descriptor.shard, descriptor.epoch, reason, message)

    def record_level(self, descriptor: ShardDescriptor, level: int) -> None:
        """Record that the source, which runs a later release, needs a higher feature level of this group."""
        message = f"the shard needs feature level {level}, which this group has not reached: {UPGRADE_FIRST}"
        self.record(descriptor.shard, descriptor.epoch, StallReason.NEEDS_UPGRADE, message)

    def seconds(self, shard: int, epoch: int) -> float:
        """How long the migration has been stalled, or 0 if it is not."""
        stall = self.stalls.get((shard, epoch))
        return asyncio.get_running_loop().time() - stall.since if stall else 0.0

    def status(self, shard: int, epoch: int) -> ShardStatus:
        """The fields that a stuck migration adds to the status of its shard. Empty if it is not stuck."""
        stall = self.stalls.get((shard, epoch))
        seconds = self.seconds(shard, epoch)
        if stall is None or not stall.message or seconds < self._options.stuck_seconds:
            return ShardStatus()
        return ShardStatus(stuck_seconds=seconds, why=stall.message, reason=stall.reason.value)

    async def is_peer_lost(self, descriptor: ShardDescriptor) -> bool:
        """Whether an admin has declared that the peer group of a stalled migration lost all of its disks.

        All tasks share one cached result, because the controllers send it with the whole shard map.

        The change that goes with a loss may cancel a migration from the lost group, because an earlier owner
        still serves the shard. The target must not begin with an empty shard then. So a loss counts only once
        this group has learned that change.
        """
        assert descriptor.peer is not None
        now = asyncio.get_running_loop().time()
        join = (descriptor.peer.gid, descriptor.peer.joined)
        is_due = self.seconds(descriptor.shard, descriptor.epoch) >= self._options.lost_poll_seconds
        if is_due and join not in self._lost_joins and now >= self._next_lost_poll_at:
            self._next_lost_poll_at = now + self._options.lost_poll_seconds
            with suppress(ControllerUnavailable):
                await self._poll_lost_joins()
        return join in self._lost_joins

    async def _poll_lost_joins(self) -> None:
        lost = await self._controller.lost_joins(CALL_SECONDS)
        if lost != self._lost_joins and (self._has_learned_map is None or await self._has_learned_map()):
            self._lost_joins = lost


class MigrationLog:
    """Logs one line when a migration starts, and one with its duration when it ends.

    Only the leader logs them. A new leader measures the duration from the start of its leadership.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        """`clock` returns the time in seconds."""
        self._clock = clock
        # For each shard and epoch: whether the shard is incoming, the peer group's name, and the start time.
        self.active: dict[tuple[int, int], tuple[bool, str, float]] = {}

    def update(
        self, migrating: Collection[ShardDescriptor], descriptors: Mapping[int, ShardDescriptor]
    ) -> None:
        """Log what has changed since the last call. `migrating` are the `descriptors` in a migration."""
        current = {(descriptor.shard, descriptor.epoch): descriptor for descriptor in migrating}
        for (shard, epoch), (is_incoming, peer, since) in list(self.active.items()):
            if (shard, epoch) not in current:
                del self.active[shard, epoch]
                outcome = _outcome(is_incoming, peer, f"{self._clock() - since:.1f} s", descriptors.get(shard))
                log.info("shard %d %s (configuration %d)", shard, outcome, epoch)
        for (shard, epoch), descriptor in current.items():
            if (shard, epoch) not in self.active:
                is_incoming = descriptor.state is State.PULLING
                peer = f"group {descriptor.peer.gid}" if descriptor.peer is not None else "another group"
                self.active[shard, epoch] = is_incoming, peer, self._clock()
                move = f"here from {peer}" if is_incoming else f"to {peer}; this group serves it until then"
                log.info("shard %d moves %s (configuration %d)", shard, move, epoch)


def _outcome(is_incoming: bool, peer: str, duration: str, descriptor: ShardDescriptor | None) -> str:
    """Describe how a migration ended, in words that follow the shard's name."""
    serves = descriptor is not None and descriptor.state is State.SERVING
    if is_incoming and serves:
        return f"arrived from {peer} after {duration}"
    if is_incoming:
        return f"did not arrive from {peer}, because the map has changed"
    if serves:
        return f"stays here and does not move to {peer}"
    return f"moved to {peer} after {duration}; its copy here is deleted"
