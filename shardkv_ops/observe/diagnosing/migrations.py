"""Describes the shard migrations in an overview: their progress, which are blocked or stuck, and what helps."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from math import inf

from shardkv.shardctrler.shard_map import Gid, ShardId
from shardkv.wire.status import ShardStatus
from shardkv.wire.util.text import format_size
from shardkv_ops.observe.collecting.overview import AwaitedShards, Overview
from shardkv_ops.observe.diagnosing.last_resort import may_give_up
from shardkv_ops.observe.diagnosing.ownership import orphaned_pulls
from shardkv_ops.observe.symptoms.login_problems import LOGIN_ADVICE
from shardkv_ops.observe.symptoms.phrases import Phrase, Quotation
from shardkv_ops.observe.symptoms.replica_problems import (
    LATER_ADVICE,
    Problem,
    ProblemKind,
    lost_group_advice,
    no_leader_problem,
)

# This describes each phase of a migration, by the value of `ShardStatus.copying`.
PHASES = {
    "begun": "starting",
    "exactly-once records": "copying client sessions",
    "data": "copying keys",
    "changes since": "catching up on recent writes",
}
# An average rate predicts the time left once this share of the data is copied.
MIN_PREDICTING_SHARE = 0.05


class CopiedShare:
    """The share of a copy that is done. It never falls, although the estimate of the remainder may rise.

    New bytes take their proportion of the share that was still open. With exact estimates, the result is simply
    copied / total. If an estimate was too low, or clients add data, the share rises more slowly from then on.
    """

    def __init__(self) -> None:
        self._share = 0.0
        self._copied = 0.0  # The bytes that the share accounts for.

    def update(self, copied: float, left: float) -> None:
        arrived = copied - self._copied
        if arrived > 0:
            self._share += (1 - self._share) * arrived / (arrived + left)
            self._copied = copied

    @property
    def percent(self) -> int | None:
        """None before the first bytes. It stays below 100, because a copy that is shown has not ended."""
        return min(99, round(100 * self._share)) if self._copied else None


@dataclass
class ObservedCopy:
    """The progress of one migration, across the estimates and the leaders of its target."""

    epoch: int
    copied_bytes: int = 0  # The sum over all leaders.
    total_bytes: int = 0  # The latest estimate, or the copied bytes if they exceed it.
    share: CopiedShare = field(default_factory=CopiedShare)
    _reported_bytes: int = 0  # The latest count of the current leader.

    def update(self, target: ShardStatus, source: ShardStatus | None) -> bool:
        """Take in the statuses of the shard at both groups. Returns whether the copy has advanced."""
        # A new leader continues the copy, but counts from 0 again.
        has_new_leader = target.copied_bytes < self._reported_bytes
        arrived = target.copied_bytes - (0 if has_new_leader else self._reported_bytes)
        self._reported_bytes = target.copied_bytes
        self.copied_bytes += arrived
        remaining = _remaining_bytes(target, source)
        if remaining:
            self.share.update(self.copied_bytes, remaining)
            self.total_bytes = self.copied_bytes + remaining
        else:
            self.total_bytes = max(self.total_bytes, self.copied_bytes)
        return arrived > 0


def describe_migrations(overview: Overview, copies: Mapping[ShardId, ObservedCopy] | None = None) -> list[str]:
    """Format one line for each running migration, with its source, target and progress.

    A caller that polls passes the `copies` of its `MoveProgress`, so that no percentage falls.
    """
    lines: list[str] = []
    for gid, shard, status in overview.all_shards():
        if status.state == "PULLING":
            source = f" from group {status.peer}" if status.peer else ""
            at_source = overview.shards(status.peer).get(shard)
            copy = copies.get(shard) if copies else None
            if copy is None or copy.epoch != status.epoch:
                copy = ObservedCopy(status.epoch)
                copy.update(status, at_source)
            progress = _progress(copy, status, at_source)
            text = f"shard {shard} is moving to group {gid}{source}: {progress}"
            lines.append(Phrase(text, [status.state, bool(source), progress]))
        elif status.state == "FROZEN":
            text = f"group {gid} keeps its copy of shard {shard} until group {status.peer} serves the shard"
            lines.append(Phrase(text, [status.state]))
    return lines


def _progress(copy: ObservedCopy, target: ShardStatus, source: ShardStatus | None) -> str:
    phase = target.copying or "begun"
    text = PHASES.get(phase, phase)
    if not copy.copied_bytes:
        return text
    remaining = _remaining_bytes(target, source)
    if not remaining:  # A percentage would stand still without an estimate, so the bytes show the progress.
        return Phrase(f"{text}, {format_size(copy.copied_bytes, 'MB')} copied", [phase, "bytes"])
    text += f", {copy.share.percent} % copied"
    _, seconds = measure_migration(target, source)
    if not seconds:
        return Phrase(text, [phase, "percent"])
    return Phrase(f"{text}, about {seconds:,.0f} s left", [phase, "seconds"])


def measure_migration(target: ShardStatus, source: ShardStatus | None) -> tuple[float | None, float | None]:
    """Estimate the share of a migration that is copied, and the seconds left. None means unknown."""
    if not target.copied_bytes:
        return 0.0, None
    remaining = _remaining_bytes(target, source)
    if not remaining:
        return None, None
    seconds = remaining / target.bytes_per_second if target.bytes_per_second else None
    return target.copied_bytes / (target.copied_bytes + remaining), seconds


def _extrapolate(seconds: float, copied: float, left: float) -> float:
    """The time left at the average rate, or 0 while that mostly reflects how long the copy took to start."""
    return seconds * left / copied if copied >= MIN_PREDICTING_SHARE * (copied + left) else 0


def _remaining_bytes(target: ShardStatus, source: ShardStatus | None) -> int | None:
    """Estimate what a migration has yet to copy, or return None if that is unknown.

    The target's estimate comes from the source's table files. It omits unflushed data, and is nearly 0 for a
    narrow range inside wide tables. So the source's measured size corrects it, and a remainder under 1 % is not
    trusted.
    """
    copied = target.copied_bytes
    remaining = max(target.left_bytes, source.bytes - copied if source and target.copying == "data" else 0)
    return remaining if _is_credible(remaining, copied) else None


def _is_credible(left: float, copied: float) -> bool:
    return 100 * left >= copied


class MoveProgress:
    """Follows all migrations through a series of overviews: when they last advanced, and the time left."""

    def __init__(self, clock: Callable[[], float], awaited: AwaitedShards | None = None) -> None:
        self._clock = clock
        self.began_at = self.advanced_at = clock()
        self.copies: dict[
            ShardId, ObservedCopy
        ] = {}  # The latest migration of each shard that was seen in one.
        self._moving: set[ShardId] = set()  # Those of these shards that were awaited.
        self.awaited = awaited or AwaitedShards()
        self._min_awaited = inf
        self._copied_before: float | None = None  # What was copied already in the first overview.
        self._share = CopiedShare()  # That of all awaited migrations together.

    def update(self, overview: Overview) -> None:
        self.awaited.update(overview)
        if len(self.awaited.ids) < self._min_awaited:
            self._min_awaited, self.advanced_at = len(self.awaited.ids), self._clock()
        for _, shard, status in overview.all_shards():
            if status.state != "PULLING":
                continue
            if shard not in self.copies or self.copies[shard].epoch != status.epoch:
                self.copies[shard] = ObservedCopy(status.epoch)
            has_advanced = self.copies[shard].update(status, overview.shards(status.peer).get(shard))
            if shard in self.awaited.ids:  # Later moves are no progress, or they would hide that one is stuck.
                self._moving.add(shard)
                if has_advanced:
                    self.advanced_at = self._clock()
        copied, left = self._totals()
        if self._copied_before is None:
            self._copied_before = copied
        if _is_credible(left, copied):
            self._share.update(copied, left)

    def _totals(self) -> tuple[float, float]:
        """The bytes that are copied, and those that are left. A shard of unknown size counts as average."""
        copies = {shard: self.copies[shard] for shard in self._moving - self.awaited.skipped}
        known = [copy.total_bytes for copy in copies.values() if copy.total_bytes]
        mean = sum(known) / max(1, len(known))
        sizes = {shard: copy.total_bytes or mean for shard, copy in copies.items()}
        left = sum(sizes[shard] - copies[shard].copied_bytes for shard in copies.keys() & self.awaited.ids)
        return sum(sizes.values()) - left, left

    def describe(self) -> str:
        """The progress of all migrations together. For a single one, see `describe_migrations`."""
        copied, left = self._totals()
        recent = copied - (self._copied_before or 0)
        if len(self._moving) < 2 or recent <= 0 or not _is_credible(left, copied):
            return ""
        seconds = _extrapolate(self._clock() - self.began_at, recent, left)
        time_left = f" and {seconds:,.0f} s left" if seconds else ""
        return f"about {self._share.percent} % copied{time_left} in all"


@dataclass(frozen=True, slots=True)
class BlockedMigration:
    """A migration that is blocked because its target has no reachable leader. `str` of it includes advice."""

    shard: ShardId
    source: Gid
    target: Gid
    is_served: bool  # The source has not closed the shard, and still serves it.
    source_has_left: bool = False  # The source is no longer in the shard map.
    rejects_login: bool = False  # The target is running, but its secret or certificate is wrong.
    is_electing: bool = False  # A majority of the target's replicas is running.
    can_undo: bool = True  # A move back to the source would end the problem.

    def __str__(self) -> str:
        return str(self.describe())

    def describe(self) -> Phrase:
        server = f"group {self.source}" if self.is_served else "no group"
        if self.rejects_login:
            text = (
                f"shard {self.shard} cannot move to group {self.target}, which rejects the login; "
                f"{server} serves it meanwhile. {LOGIN_ADVICE}"
            )
            return Phrase(text, ["login", self.is_served])
        if self.is_electing:
            text = (
                f"shard {self.shard} waits for an election in group {self.target}; {server} serves it meanwhile"
            )
            return Phrase(text, ["election", self.is_served])
        blocked = f"shard {self.shard} cannot move to group {self.target}, which has no leader that replies"
        remedy = self._remedy()
        return Phrase(f"{blocked}: {remedy}", [remedy])

    def _remedy(self) -> Phrase:
        option = " --if-needed" if self.source_has_left else ""  # The join may already return the shard.
        undo = f"undo the move: `shardkv admin move {self.shard} {self.source}{option}`"
        if self.is_served and not self.can_undo:
            return Phrase(f"group {self.source} serves it meanwhile. Start group {self.target}", ["start"])
        if self.is_served and self.source_has_left:
            text = (
                f"group {self.source} has left, and serves it meanwhile. Start group {self.target}, or "
                f"let group {self.source} join again (`shardkv admin join`), and {undo}"
            )
            return Phrase(text, ["join_and_undo"])
        if self.is_served:
            text = f"group {self.source} serves it meanwhile. Start group {self.target}, or {undo}"
            return Phrase(text, ["undo"])
        text = (
            f"group {self.source} has closed it, so no group serves it. Start group {self.target}, which "
            "may have all of its data"
        )
        return Phrase(text, ["closed"])


def blocked_migrations(overview: Overview) -> dict[ShardId, BlockedMigration]:
    """Find the migrations whose target has no reachable leader."""
    return {
        shard: BlockedMigration(
            shard,
            gid,
            status.peer,
            is_served=status.state == "LENDING",
            source_has_left=gid not in overview.config.groups,
            rejects_login=bool(overview.login_problems(status.peer)),
            can_undo=_can_undo(overview, shard, gid, status.peer),
            is_electing=no_leader_problem("", overview.groups[status.peer]).kind is ProblemKind.NO_LEADER,
        )
        for gid, shard, status in overview.all_shards()
        if status.state in ("LENDING", "FROZEN")
        and status.peer in overview.groups
        and not overview.leader(status.peer)
    }


def stuck_migrations(overview: Overview) -> list[Problem]:
    """Report each migration that has made no progress for a while."""
    found = []
    orphaned = {(gid, shard) for gid, shard, _ in orphaned_pulls(overview)}
    for gid, shard, status in overview.all_shards():
        # `ownership.py` reports what a recovery has caused, because no advice for a migration helps there.
        if status.stuck_seconds and status.reason != "recovering" and (gid, shard) not in orphaned:
            advice = _advice(overview, shard, gid, status)
            text = (
                f"shard {shard} is stuck at group {gid} ({status.state.lower()}) "
                f"for {status.stuck_seconds:.0f} s: {status.why}. {advice}"
            )
            found.append(Problem(ProblemKind.STUCK, text, facts=[status.state, Quotation(status.why), advice]))
    return found


def outdated_groups(overview: Overview) -> list[Problem]:
    """Report each group that cannot learn the latest configuration, which holds up its shards' changes."""
    return [
        Problem(
            ProblemKind.STUCK,
            f"group {gid} has not learned configuration {overview.config.num}, so its moves, splits and merges "
            f"wait: it has had no reply from the controllers for {leader.map_overdue_seconds:.0f} s. Check the "
            "network between them",
            facts=["outdated"],
        )
        for gid, leader in sorted(overview.leaders().items())
        if leader.map_overdue_seconds and leader.config_num < overview.config.num
    ]


def _can_undo(overview: Overview, shard: ShardId, source: Gid, target: Gid) -> bool:
    """Whether a move back would cancel the migration, as far as the statuses show.

    The source must be serving the shard. If it has frozen it, or the map has split or merged it since, the
    source cannot take it back without the target.
    """
    if source in overview.groups and not overview.leader(source):
        return False
    at_source, in_map = overview.shards(source).get(shard), overview.config.by_id.get(shard)
    if in_map is not None and in_map.gid != target:
        return False  # The map has passed the shard on, so a move back would only wait behind this one.
    if at_source is None:
        return True
    return at_source.is_served and in_map is not None and at_source.span in (None, (in_map.start, in_map.end))


def _advice(overview: Overview, shard: ShardId, gid: Gid, status: ShardStatus) -> str:
    """What an operator can do about a migration that group `gid` reports as stuck."""
    if status.reason == "login_rejected" or any(
        overview.login_problems(group) for group in (gid, status.peer) if group
    ):
        return LOGIN_ADVICE
    if status.reason == "lookup_failed":
        return Phrase(f"Check the name servers on the machines of group {gid}", ["lookup"])
    if status.reason == "archiver_lags":
        return "Check the archiver and its store. Stopping it lets the move continue, but may leave a gap"
    source = status.peer if status.state == "PULLING" else gid
    has_left = source != gid and source not in overview.config.groups
    is_peer_gone = status.peer not in overview.config.groups and status.reason == "unreachable"
    if is_peer_gone and not may_give_up(overview, status.peer):
        return Phrase(f"Start group {status.peer} on its old disks. {LATER_ADVICE}", ["later"])
    if is_peer_gone or (source != gid and status.reason == "other_group"):
        last_resort = lost_group_advice(status.peer, overview.awaits_rebuild)
        text = f"Start group {status.peer} on its old disks. If they are gone, {last_resort}"
        return Phrase(text, ["lost_peer"])
    if status.reason == "no_space":
        fix = Phrase(f"Give group {gid} space", ["space"])
    elif status.reason == "needs_upgrade":
        fix = Phrase(f"The move continues once all replicas of group {gid} run and are upgraded", ["upgrade"])
    elif status.peer in overview.groups and overview.leader(status.peer):
        text = f"Group {status.peer} runs: check its disks and their space, and the network between the groups"
        fix = Phrase(text, ["check"])
    else:
        fix = Phrase(f"Start group {status.peer} if it has stopped, or give it space", ["start"])
    if has_left:  # The source is running, so the advice must not suggest that its data is lost.
        text = f"{fix}. Group {source} has left, but keeps the shard until then: do not stop it"
        return Phrase(text, [fix, "has_left"])
    target = gid if status.state == "PULLING" else status.peer
    if source in overview.leaving or not _can_undo(overview, shard, source, target):
        return fix
    return Phrase(f"{fix}. Or undo the move: `shardkv admin move {shard} {source}`", [fix, "undo"])
