"""Diagnoses one replica or one Raft group from status replies, in messages for operators.

A *problem* needs action, and is shown until it is solved. It lists the remedies in order, starting with the one
that loses the least data. A *note* needs no action. Most notes report a past event, and are shown for a day.

A text claims only what the replies prove. A process that does not reply may have stopped, be frozen, or be cut
off, so the advice to start it always has a condition.
"""

from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from enum import StrEnum, auto
from math import ceil
from statistics import median
from typing import Self

from shardkv.wire.rpc.resolver import is_loopback
from shardkv.wire.status import CatchUp, Damage, PaceStatus, ReplicaStatus, Statuses, leader_among, reachable
from shardkv.wire.util.text import format_size, format_time, plural
from shardkv_ops.observe.symptoms.corrupt_voters import corrupt_voters_advice, survivor_rank
from shardkv_ops.observe.symptoms.phrases import Phrase, Quotation, with_prefix
from shardkv_ops.observe.symptoms.pods import any_pod
from shardkv_ops.observe.symptoms.tls_problems import tls_problems

NOTE_LIFETIME_MS = 24 * 60 * 60 * 1000  # A note about a past event is shown for a day.
LATE_EXPIRY_SECONDS = 10  # Keys that expire at least this late get a note.
SHORT_WINDOW_SECONDS = 60  # A change buffer that covers less time than this gets a note.
USERS_DELAY_SECONDS = 2.0  # A change of the users normally reaches every replica within milliseconds.
MAX_LAG_ENTRIES = 10_000  # A replica that is further behind the commit index is a problem.
MAX_APPLY_SECONDS = 3.0  # So is one whose committed entries wait longer to be applied.
MAX_CLOCK_SKEW_MS = 2000  # A wall clock that is further from its group's median is a problem.
STALL_SECONDS = 0.7  # A replica reports a stall once its disk has been silent for this long.
HANG_FACTOR = 3  # A stall is a hang once it exceeds this multiple of the disk's recent syncs.

NO_USERS = (
    "does not know the users yet, so it rejects every client: it needs a reply from the controllers. "
    "Start them if they have stopped, and make sure that it can reach them"
)
FREE_SPACE = "Free some space there"
START_IF_STOPPED = "start it if it has stopped. If it runs, it is frozen or cut off: read its log"
LATER_ADVICE = "If this lasts for a minute, a last resort appears here"


class ProblemKind(StrEnum):
    """The kinds of problems. `test_status_remedies.py` causes each one, and follows its advice."""

    ARCHIVE_STOPPED = auto()
    BACKUP_OVERDUE = auto()
    BEHIND = auto()
    CANNOT_MOVE = auto()
    CERTIFICATE = auto()
    CLOCK = auto()
    CONNECTIONS = auto()
    DAMAGED = auto()
    DISK_HANGS = auto()
    DISK_LOST = auto()
    GIVEN_UP = auto()
    GUESSABLE_SECRET = auto()
    WITHDRAWN_SECRET = auto()
    LOGIN = auto()
    LOOKUP = auto()
    LOST_GROUP = auto()
    LOST_MAP = auto()
    LOST_SHARD = auto()
    MAP_IN_DOUBT = auto()
    NODE = auto()
    NO_ACCESS_CONTROL = auto()
    NO_GROUP = auto()
    NO_LEADER = auto()
    NO_MAJORITY = auto()
    NO_TLS = auto()
    NO_USERS = auto()
    NO_WRITES = auto()
    OLD_USERS = auto()
    ONE_REPLICA = auto()  # A group has too few voters. Metrics and `status --json` publish this name.
    OTHER_DISK = auto()
    OTHER_MAP = auto()
    PLACEMENT = auto()
    READ_ONLY = auto()
    RECOVERING = auto()
    RESTORING = auto()
    SILENT = auto()
    SILENT_GROUP = auto()
    SLOW_DISK = auto()
    SLOW_LINK = auto()
    SPACE = auto()
    STUCK = auto()
    SUSPECT_DISK = auto()
    TWO_OWNERS = auto()
    UNDECIDED = auto()


class Problem(Phrase):
    """A message that says what is wrong and what to do, with its kind and its subject."""

    kind: ProblemKind
    gid: int | None = None  # The affected group, if there is exactly one.
    address: str = ""  # The affected replica or node, if there is exactly one.

    def __new__(
        cls,
        kind: ProblemKind,
        text: str,
        address: str = "",
        *,
        facts: Iterable[Hashable] = (),
        addresses: Iterable[str] = (),
    ) -> Self:
        """`facts` tell problems of one kind apart. `addresses` has the named processes besides `address`."""
        problem = super().__new__(cls, text, facts, [address, *addresses] if address else addresses)
        problem.kind = kind
        problem.address = address
        return problem

    def topic(self) -> Hashable:
        # A fault of the controllers matters more than that of any one group, so it is never one among many.
        return self.kind, self.gid == 0, super().topic()

    def with_prefix(self, prefix: str, address: str = "") -> Problem:
        """The same problem with a prefix. If that names the affected process, `address` is its address."""
        problem = Problem(self.kind, f"{prefix}{self}", address or self.address, facts=[self])
        problem.gid = self.gid
        return problem


# ---- Problems of one replica


def replica_problems(status: ReplicaStatus, replicas: Statuses, has_nodes: bool = False) -> list[Problem]:
    """The problems of a reachable one of a group's `replicas`, each worded to follow its address."""
    commit_index = max(each.commit_index for each in reachable(replicas).values())
    has_leader = leader_among(replicas.values()) is not None
    found = []
    if status.space != "ENOUGH":
        space = _describe_space(status)
        found.append(Problem(ProblemKind.SPACE, f" {space}. {FREE_SPACE}", facts=[space]))
    if status.needed_free_bytes:
        needed = f"{ceil(status.needed_free_bytes / 1e6):,} MB"  # Rounded up, so that this much suffices.
        text = f" has paused its compactions until its disk has {needed} free. {FREE_SPACE}, or delete keys"
        found.append(Problem(ProblemKind.SPACE, text, facts=["compactions"]))
    if not status.knows_users:
        found.append(Problem(ProblemKind.NO_USERS, f" {NO_USERS}"))
    if disk_hangs(status):
        effect = _effect_of_hang(status, replicas)
        text = f": {status.disk}, {effect}. Replace the disk if this lasts"
        found.append(Problem(ProblemKind.DISK_HANGS, text, facts=[effect]))
    found += [
        Problem(ProblemKind.CONNECTIONS, f" {text}: raise its limit of open files")
        for text in _connection_limits(status)
    ]
    found += [
        Problem(ProblemKind.CERTIFICATE, f" {text}", facts=[text])
        for text in tls_problems(status.certificates, status.wall_ms / 1000)
    ]
    disk_problems = _disk_identity_problems(status, has_leader, has_nodes, bool(any_pod(replicas)))
    found += [problem.with_prefix(" ") for problem in disk_problems]
    found += [problem.with_prefix(": ") for problem in corruption_problems(status)]
    lag = commit_index - status.applied_index
    # Without a working disk or a leader, the replica does not catch up, and another problem names the cause.
    can_catch_up = has_leader and not disk_hangs(status) and status.space != "FULL"
    if _has_long_replay(status):
        text = f" {_describe_replay(status)}. That ends by itself; if the number does not fall, read its log"
        found.append(Problem(ProblemKind.BEHIND, text, facts=["replay"]))
    elif lag > MAX_LAG_ENTRIES and can_catch_up:
        text = (
            f" is {lag:,} entries behind. It catches up by itself; "
            f"if the number grows, its disk or network is too slow: {relocation_advice(has_nodes)}"
        )
        found.append(Problem(ProblemKind.BEHIND, text, facts=["lag"]))
    return found


def _has_long_replay(status: ReplicaStatus) -> bool:
    """Whether the replica is replaying its log, and that takes long enough to be a problem."""
    has_taken_long = status.pace is not None and status.pace.apply_seconds > MAX_APPLY_SECONDS
    return status.replay_entries > (0 if has_taken_long else MAX_LAG_ENTRIES)


def _describe_replay(status: ReplicaStatus) -> str:
    return (
        f"is replaying its log after a restart, with {plural(status.replay_entries, 'entry', 'entries')} left"
    )


def relocation_advice(has_nodes: bool) -> str:
    """How to take a replica off its machine."""
    if has_nodes:
        return "decommission its node once another one can take its replicas"
    return "move it to another machine"


def disk_hangs(status: ReplicaStatus) -> bool:
    """Whether the disk has stopped replying. A slow disk also stalls for each sync, but completes them."""
    if status.disk == "ok":
        return False
    pace = status.pace or PaceStatus()
    return max(pace.sync_seconds, STALL_SECONDS) > HANG_FACTOR * pace.standing_sync_seconds


def _effect_of_hang(status: ReplicaStatus, replicas: Statuses) -> str:
    """What the hung disk of this replica means for its group."""
    leader = leader_among(replicas.values())
    if leader is None:
        return "and its group has no leader"
    if leader is status:
        return "and this replica is the leader, so its group's writes wait"
    if disk_hangs(leader) or _blocking_voters(leader, replicas):
        return "and too few other replicas work, so its group's writes wait"
    return "but another replica leads"


def _blocking_voters(member: ReplicaStatus, replicas: Statuses) -> list[Phrase]:
    """Describe each voter that is unreachable or has a hung disk. Empty if the other voters are a majority."""
    by_number = {str(status.replica): status for status in reachable(replicas).values()}
    for voters in (member.members.voters, member.members.outgoing):
        reasons = []
        for number, address in voters.items():
            name = address or f"replica {number}"
            if number not in by_number:
                reasons.append(Phrase(f"{name} does not answer", ["silent"], [address]))
            elif disk_hangs(by_number[number]):
                reasons.append(Phrase(f"the disk of {name} hangs", ["hangs"], [address]))
        if reasons and 2 * len(reasons) >= len(voters):
            return reasons
    return []


def _describe_space(status: ReplicaStatus) -> Phrase:
    if status.volume and status.volume.scarce_inodes is not None:
        resource, left = "inodes", plural(status.volume.scarce_inodes, "inode")
    else:
        resource, left = "bytes", format_size(status.free_bytes, "MB", decimals=0)
    return Phrase(f"has {left} left on its disk ({status.space})", [resource, status.space])


def _connection_limits(status: ReplicaStatus) -> Iterator[str]:
    """Describe each limit that keeps a replica from accepting more connections."""
    connections = status.connections
    if connections.accepting_pauses:
        yield "accepts no connections now, because it has no free file descriptor"
    counts = {"strangers": connections.strangers, "known": connections.known}
    for (kind, count), limit in zip(counts.items(), connections.places, strict=False):
        if count >= limit:
            yield f"has reached its limit of connections ({kind}: {limit}), and closes idle ones"


def _disk_identity_problems(
    status: ReplicaStatus, has_leader: bool, has_nodes: bool, is_in_pods: bool
) -> Iterator[Problem]:
    """Report that this replica's disk, or a peer's, is not the one that is registered with the group."""
    disks, gid, replica = status.disks, status.gid, status.replica

    def given_up(node: int | str) -> str:
        stop = "delete its pod together with its claim" if is_in_pods else "stop that node"
        return "`shardkv recover` has given it up. " + (
            f"Its node stops it once that reaches the controllers. If this lasts, {stop}, because its "
            "old replicas may serve outdated data"
            if has_nodes
            else "Stop it, move its directory away, start it with --join, and add it: "
            f"`shardkv admin member add {gid} {node}=HOST:PORT`"
        )

    def other_disk(node: int | str, text: str) -> str:
        if has_nodes:  # Only the planner changes the members.
            return "its directory is not the one that the group knows. Mount the original disk of its node"
        return f"{text}: `shardkv admin member replace {gid} {node} {node}=HOST:PORT`"

    if disks.is_given_up:
        yield Problem(ProblemKind.GIVEN_UP, f"takes no part: {given_up(replica)}", facts=["own"])
    elif status.has_wrong_disk and not has_leader and not has_nodes:
        yield Problem(
            ProblemKind.DISK_LOST,
            f"has lost its disk, and its group has no leader that could accept disk {disks.incarnation}: "
            "start the group's other replicas first",
        )
    elif status.has_wrong_disk:
        text = (
            f"its disk is {disks.incarnation}, but the group knows replica {replica} with disk "
            f"{disks.known_as}. Start it on that disk's directory, or let the group accept the new one"
        )
        yield Problem(ProblemKind.OTHER_DISK, f"takes no part: {other_disk(replica, text)}")
    for node, incarnation in disks.refuses.items():
        text = (
            f"they come from disk {incarnation}, but the group knows another disk. Start that replica on its "
            "old directory, or accept the new disk"
        )
        drops = f"drops messages from replica {node}"
        if int(node) in disks.given_up:
            yield Problem(ProblemKind.GIVEN_UP, f"{drops}: {given_up(node)}", facts=["peer"])
        else:
            advice = other_disk(node, text)
            yield Problem(ProblemKind.OTHER_DISK, f"{drops}: {advice}", facts=["peer", advice])


def stale_users_problems(status: ReplicaStatus, controller: ReplicaStatus | None) -> list[Problem]:
    """Report a replica whose users are older than those of `controller`, the controller's leader."""
    if not controller:
        return []
    own, latest = status.users_version, controller.users_version
    if own is None or latest is None:
        return []
    if own >= latest or controller.users_age_seconds < USERS_DELAY_SECONDS:
        return []
    text = (
        f" has an out-of-date copy of the users (version {own}, not {latest}), so it may accept removed users "
        "and reject new ones. Make sure that it can reach the controllers at "
        f"{', '.join(controller.members.voters.values())}, and read its log"
    )
    return [Problem(ProblemKind.OLD_USERS, text, facts=["outdated"])]


def corruption_problems(status: ReplicaStatus) -> list[Problem]:
    """Report corruption of a replica's state that is not repaired yet, and a disk that keeps causing it."""
    found = []
    corruption = status.damage or Damage()
    if corruption.state_lost:
        finding, repair = _last_corruption(corruption), describe_repair(corruption)
        found.append(Problem(ProblemKind.DAMAGED, f"{finding}; {repair}", facts=[finding, repair]))
    if corruption.suspect_disk:
        text = "corruption keeps recurring, probably because of the disk: replace the disk"
        found.append(Problem(ProblemKind.SUSPECT_DISK, text))
    return found


def _last_corruption(corruption: Damage) -> Phrase:
    last = corruption.last
    text = f"{last.file} was found corrupt at {format_time(last.found_ms)} ({last.why})"
    return Phrase(text, [Quotation(last.file), Quotation(last.why)])


def describe_repair(corruption: Damage) -> str:
    """Describe the progress of the repair of a corrupt state, or what the repair is waiting for."""
    if corruption.refused:
        source = f"of replica {corruption.repairing_from} " if corruption.percent is not None else ""
        text = (
            f"the snapshot {source}cannot be installed: {corruption.refused}. Free some space. The "
            "quarantined files use space too: if another replica is intact, delete `*.damaged` in the data "
            "directory"
        )
        return Phrase(text, ["rejected", bool(source), Quotation(corruption.refused)])
    if corruption.percent is not None:
        text = f"being repaired from replica {corruption.repairing_from}, {corruption.percent} %"
        return Phrase(text, ["repairing"])
    if corruption.leader:
        return "waiting for the leader's snapshot"
    if corruption.alone:
        return (
            "no other replica has a copy, so nothing can repair it: the replica serves nothing, and its "
            "corrupt files are kept; restore a backup into a new group"
        )
    return "waiting for a leader: only a replica without corruption can repair it"


def restart_advice(address: str, leader: ReplicaStatus | None) -> str:
    """Advice for an unreachable replica, given the status of its group's leader."""
    start = START_IF_STOPPED + _local_start_advice([address])
    if not leader:
        return start
    number = next((node for node, at in leader.members.voters.items() if at == address), "")
    if not number:
        return start
    text = (
        f"{start}. If its disk is lost, start it on an empty directory, then run "
        f"`shardkv admin member replace {leader.gid} {number} {number}={address}`"
    )
    return Phrase(text, ["replace"])


def _local_start_advice(addresses: Collection[str]) -> str:
    """A further sentence for replicas that may belong to a local cluster, whose addresses are loopback."""
    is_local = bool(addresses) and all(is_loopback(address.rpartition(":")[0]) for address in addresses)
    return ". On a local cluster, `shardkv up --detach` starts what has stopped" if is_local else ""


# ---- Problems of one group


def lost_group_advice(gid: int, awaits_rebuild: bool = False, is_last: bool = False) -> str:
    """The last resort for a group whose disks are all lost. Controllers that await a rebuild reject `leave`."""
    command = "rebuild-map" if awaits_rebuild else f"leave {gid}"
    condition = ", once you have added another group" if is_last and not awaits_rebuild else ""
    return (
        f"`shardkv admin {command} --data-is-lost` shows which keys are lost, and how the cluster goes on "
        f"without them{condition}"
    )


def election_advice(replicas: Statuses) -> str:
    """Advice for a group without a leader, most of whose voters run."""
    newest = max(reachable(replicas).values(), key=lambda status: status.log_position, default=None)
    reasons = _blocking_voters(newest, replicas) if newest else []
    if reasons:
        return Phrase(f"an election needs a majority, but {', and '.join(reasons)}", reasons)
    return (
        corrupt_voters_advice(replicas)
        or "wait some seconds for an election. If it fails, check the network and the replicas' logs"
    )


def lost_majority(replicas: Statuses) -> list[str]:
    """The voters that neither we nor their leader reach, if the others are no majority.

    Such a leader serves nothing, but takes seconds to step down.
    """
    leader = leader_among(replicas.values())
    if leader is None:
        return []
    missed = {*leader.silent_followers, *leader.disconnected_followers}
    missed -= {status.replica for status in reachable(replicas).values()}
    for voters in (leader.members.voters, leader.members.outgoing):
        lost = [address or f"replica {node}" for node, address in voters.items() if int(node) in missed]
        if lost and 2 * len(lost) >= len(voters):
            return lost
    return []


def may_change_members(replicas: Statuses) -> bool:
    """Whether a leader and a majority reply, which a replacement of a member needs."""
    leader = leader_among(replicas.values())
    return leader is not None and not _blocking_voters(leader, replicas)


def follower_of_unseen_leader(replicas: Statuses) -> ReplicaStatus | None:
    """A replica that is in touch with a leader which has not replied to us, if there is one."""
    followers = [each for each in reachable(replicas).values() if replicas.get(each.leader, each) is None]
    return max(followers, key=lambda status: status.applied_index, default=None)


def unseen_leader_problem(name: str, follower: ReplicaStatus) -> Problem:
    return Problem(
        ProblemKind.NO_LEADER,
        f"{name} has no leader that replies to this machine, but a replica still follows {follower.leader}. If "
        "that has just failed, wait some seconds for an election. Otherwise only the link from here is broken, "
        "so clients on this machine can read, but not write: repair the link",
        facts=["unseen"],
        addresses=[follower.leader],
    )


def no_leader_problem(
    name: str, replicas: Statuses, *, may_recover: bool = False, if_silent: str = ""
) -> Problem:
    """Report a group without a reachable leader.

    With `may_recover`, a lost quorum gets the steps of a recovery. `if_silent` is a further sentence for the
    case that no replica has survived.
    """
    intact = {address: status for address, status in reachable(replicas).items() if not status.has_wrong_disk}
    if not intact:
        addresses = ", ".join(replicas) or "none is known"
        text = f"{name} has no leader that replies: start its replicas ({addresses}) if they have stopped"
        text += _local_start_advice(replicas) + (f". {if_silent}" if if_silent else "")
        return Problem(ProblemKind.SILENT_GROUP, text, facts=["silent", if_silent], addresses=replicas)
    survivor = max(intact, key=lambda address: survivor_rank(intact[address]))
    voters = intact[survivor].members.voters
    present = {str(status.replica) for status in intact.values()}
    lost = [address or f"replica {node}" for node, address in voters.items() if node not in present]
    if not lost or 2 * len(lost) < len(voters):
        advice = election_advice(replicas)
        return Problem(ProblemKind.NO_LEADER, f"{name} has no leader that replies: {advice}", facts=[advice])
    verb, pronoun = ("is", "it") if len(lost) == 1 else ("are", "them")
    text = (
        f"{name} has no leader that replies, because it has no majority: {', '.join(lost)} {verb} down or "
        f"without the old disk. Start or restart {pronoun} on the old data{_local_start_advice(replicas)}"
    )
    if not may_recover:
        return Problem(ProblemKind.NO_MAJORITY, f"{text}. {LATER_ADVICE}", facts=["later"], addresses=lost)
    return Problem(
        ProblemKind.NO_MAJORITY,
        f"{text}. Only if the old data is lost for good, "
        f"stop the replica at {survivor}, the best survivor that replies (on a local cluster, use "
        f"`shardkv down`). Run `shardkv recover DATA --writes-may-be-lost --address {survivor}` with its "
        "directory as DATA, and start it again",
        facts=["recover"],
        addresses=[*lost, survivor],
    )


def commit_blocker(name: str, replicas: Statuses) -> str:
    """Explain why a leader can commit no entry, not even a delete. Empty if it can, or if there is no leader.

    A follower with a FULL disk accepts no entries, but still replies to its leader. So the group keeps its
    leader and serves reads.
    """
    leader = leader_among(replicas.values())
    if leader is None:
        return ""
    statuses = reachable(replicas).values()
    by_number = {str(status.replica): status for status in statuses}
    full = {str(status.replica) for status in statuses if status is not leader and status.space == "FULL"}
    for voters in (leader.members.voters, leader.members.outgoing):
        unable = {node: address for node, address in voters.items() if node in full or node not in by_number}
        # Without a full disk among them, this is a lost majority, which other problems report.
        has_full_disk = not full.isdisjoint(unable)
        if has_full_disk and 2 * len(unable) >= len(voters):
            reasons = []
            for node, address in unable.items():
                who = address or f"replica {node}"
                what = _describe_space(by_number[node]) if node in by_number else "does not answer"
                reasons.append(with_prefix(f"{who} ", what, addresses=[address]))
            return Phrase(f"{name} accepts no writes, not even deletes: {'; '.join(reasons)}", reasons)
    return ""


def lacks_voters_since_recovery(leader: ReplicaStatus) -> bool:
    return bool(leader.lost_replicas) and len(leader.members.voters) <= 2


def single_voter_problems(name: str, gid: int, leader: ReplicaStatus | None) -> list[Problem]:
    """Report a group that `shardkv recover` has left with too few voters to survive a failure."""
    if leader is None or not lacks_voters_since_recovery(leader):
        return []
    risk = "one replica left since `shardkv recover`, so the loss of one more disk loses its data"
    if len(leader.members.voters) == 2:
        risk = "two replicas since `shardkv recover`, so it stops if either of them fails"
    text = (
        f"{name} has only {risk}. Start new replicas on empty directories with --join, and add each: "
        f"`shardkv admin member add {gid} {leader.lost_replicas[0]}=HOST:PORT`"
    )
    return [Problem(ProblemKind.ONE_REPLICA, text, facts=["recovered", risk])]


def catch_up_problems(name: str, leader: ReplicaStatus | None, replicas: Statuses) -> list[Problem]:
    """Report each follower that cannot catch up with the leader, and why."""
    if not leader:
        return []
    found = []
    for node, address in leader.members.everyone():
        reason = catch_up_obstacle(leader.catching_up.get(node), replicas.get(address))
        if reason:
            text = f"{name}: replica {node} at {address} cannot catch up: {reason}"
            found.append(Problem(ProblemKind.BEHIND, text, address, facts=["obstacle", reason]))
    return found


def catch_up_obstacle(progress: CatchUp | None, status: ReplicaStatus | None) -> str:
    """Why a follower cannot catch up, or "". `progress` is the leader's report, and `status` its own."""
    if progress is None:
        return ""
    failures = progress.failed_snapshots
    if failures and status and status.snapshot_rejection:
        return with_prefix("it rejects the snapshot: ", Quotation(status.snapshot_rejection), ["rejected"])
    if failures and status and status.space == "FULL":
        space = _describe_space(status)
        return Phrase(f"it {space}. {FREE_SPACE}", [space])
    if failures > 1:
        text = f"{failures} transfers of a snapshot have failed. Check that it runs, and read its log"
        return Phrase(text, ["failures"])
    return Quotation(progress.reason)


def _describe_catch_up(node: str, progress: CatchUp) -> Phrase:
    if not progress.is_sending:
        return Phrase(f"replica {node} is catching up, and lacks {progress.lag_entries:,} entries", ["lags"])
    if progress.snapshot_bytes is None:
        return Phrase(f"replica {node} gets a snapshot once the leader has verified it", ["verifying"])
    sent, total = progress.sent_bytes or 0, progress.snapshot_bytes
    percent = 100 * sent // max(1, total)
    text = f"replica {node} has received {percent} % of a snapshot of {format_size(total, 'MB')}"
    return Phrase(text, ["receiving"])


def clock_problems(name: str, statuses: Mapping[str, ReplicaStatus]) -> list[Problem]:
    """Report each replica whose wall clock is far from the median of its group."""
    median_ms = median(status.wall_ahead_ms for status in statuses.values()) if statuses else 0
    found = []
    for address, status in statuses.items():
        skew_ms = status.wall_ahead_ms - median_ms
        if abs(skew_ms) > MAX_CLOCK_SKEW_MS:
            direction = "ahead of" if skew_ms > 0 else "behind"
            text = (
                f"{name}: the wall clock of {address} is {abs(skew_ms) / 1000:,.0f} s {direction} those of the "
                "others: set it right"
            )
            found.append(Problem(ProblemKind.CLOCK, text, address, facts=[direction]))
    return found


def map_problems(controllers: Statuses) -> list[Problem]:
    """Report that the controllers have lost the shard map, or its latest changes, which groups still have."""
    statuses = reachable(controllers).values()
    if any(status.in_doubt for status in statuses):
        text = (
            "since `shardkv recover`, the controllers may lack the last changes of the map. The groups have "
            "them. Once every group has a leader, run `shardkv admin rebuild-map`"
        )
        return [Problem(ProblemKind.MAP_IN_DOUBT, text)]
    foreign = {group.gid: group.addresses for status in statuses for group in status.strangers}
    if not foreign or any(status.has_map for status in statuses):
        has_nodes = any(status.has_nodes for status in statuses)
        return [_foreign_group_problem(gid, addresses, has_nodes) for gid, addresses in sorted(foreign.items())]
    groups = "; ".join(f"group {gid} at {', '.join(addresses)}" for gid, addresses in sorted(foreign.items()))
    text = (
        f"the controllers do not have the map that these groups follow: {groups}. If the controllers' disks "
        "are lost, run `shardkv admin rebuild-map`, which rebuilds the map from the groups. Do not join a "
        "group before that"
    )
    return [Problem(ProblemKind.LOST_MAP, text)]


def _foreign_group_problem(gid: int, addresses: Sequence[str], has_nodes: bool) -> Problem:
    if has_nodes:
        advice = "Unless it is paused, the planner stops the group, and keeps its directories"
    else:
        advice = (
            "If it has no keys that are missing here, stop it, move its directories away, start it on empty "
            f"ones, and run `shardkv admin join {gid} ADDRESSES`"
        )
    where = ", ".join(addresses)
    text = f"group {gid} at {where} follows another map than the controllers, so it takes no part"
    return Problem(ProblemKind.OTHER_MAP, f"{text}. {advice}", facts=["foreign"], addresses=addresses)


# ---- Notes


def replica_notes(status: ReplicaStatus, has_nodes: bool = False) -> list[str]:
    """Format the notes about one replica."""
    lines: list[str] = []
    corruption, truncation = status.damage, status.log_cut
    if corruption and not corruption.state_lost:
        last = corruption.last
        if _is_recent(corruption.now_ms, last.repaired_ms):
            finding = _last_corruption(corruption)
            source = f" from replica {last.repaired_from}" if last.repaired_from else " from its log"
            text = f"{finding}; repaired{source} at {format_time(last.repaired_ms)}"
            lines.append(Phrase(text, ["repaired", finding, bool(last.repaired_from)]))
    if truncation and _is_recent(status.wall_ms, truncation.at_ms):
        effect = "the leader resends what is missing"
        if status.members.voters.keys() == {str(status.replica)}:
            effect = "no other replica has a copy, so the last writes may be lost"
        text = (
            f"its start at {format_time(truncation.at_ms)} cut {truncation.bytes:,} bytes of an "
            f"unfinished write from the end of its log, as after a crash (corruption there looks the same, "
            f"and {effect})"
        )
        lines.append(Phrase(text, ["truncated", effect]))
    if status.replay_entries and not _has_long_replay(status):
        lines.append(Phrase(f"it {_describe_replay(status)}", ["replay"]))
    for node, index in status.forgot.items():
        command = "`shardkv status`" if has_nodes else "`shardkv admin member replace`"
        text = (
            f"replica {node} had lost the end of its log, entry {index:,} and perhaps more, after it had "
            f"acknowledged it. The leader has sent it again; replace that replica's disk, then run {command}"
        )
        lines.append(Phrase(text, ["lost_entries"]))
    lines += [_describe_catch_up(node, progress) for node, progress in status.catching_up.items()]
    preferred = status.preferred_leader
    if status.is_leader and preferred not in (0, status.replica):
        text = f"replica {preferred} is preferred as the leader, and takes over once it is up to date"
        lines.append(Phrase(text, ["preferred_leader"]))
    late = status.expiry_late_ms // 1000
    if late >= LATE_EXPIRY_SECONDS:
        lines.append(Phrase(f"keys expire {late} s late, because many are due at once", ["late_expiry"]))
    window = status.watch_window_seconds
    if window is not None and window < SHORT_WINDOW_SECONDS and status.watchers:
        text = (
            f"it buffers the changes of the last {window} s only, because there are so many: a watcher that is "
            "disconnected for longer must read all of its keys again"
        )
        lines.append(Phrase(text, ["short_window"]))
    return lines


def _is_recent(now_ms: int, at_ms: int) -> bool:
    """Whether `at_ms` is within a day of now. A time further in the future comes from a wrong clock."""
    return abs(now_ms - at_ms) < NOTE_LIFETIME_MS
