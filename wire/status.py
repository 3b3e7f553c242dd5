"""The status that a replica returns for `kv.status` and `ctl.status`. `rpc/status.py` fetches it.

Each field is named after its JSON key, so it can be neither renamed nor given another type. A cluster may run
several releases at once, so a field's default must be right for a release that does not send it.

Each class is a `Document` (`util/document.py`): only the fields that were set are sent, and parsing checks
their types. `ReplicaStatus`, near the end, is the whole reply. The classes before it are its parts.
"""

# Mutable defaults are safe here, because a `Document`'s values are replaced and never changed.
# ruff: noqa: RUF012

from collections.abc import Iterable, Mapping
from typing import Annotated

from shardkv.wire.util.document import Document, Json

# `datetime` can format the times since 1970 that are below these limits.
_END_OF_TIME_MS = 1 << 47
_END_OF_TIME_SECONDS = 253_402_300_800  # The year 10000 begins then.


def _check_hex(text: str) -> None:
    int(text or "0", 16)


def _check_time_ms(ms: int) -> None:
    if not 0 <= ms < _END_OF_TIME_MS:
        raise ValueError(f"{ms} is not in range")


def _check_time_seconds(seconds: float) -> None:
    whole_seconds = int(seconds)
    if not 0 <= whole_seconds < _END_OF_TIME_SECONDS:
        raise ValueError(f"{whole_seconds} is not in range")


# `Document.parse` calls the second argument of each annotation, which raises ValueError for a bad value. So
# code that displays a parsed status can convert these fields without handling errors.
Number = Annotated[str, int]  # The number of a replica or a group, as text.
Hex = Annotated[str, _check_hex]
HexBytes = Annotated[str, bytes.fromhex]
Span = tuple[bytes, bytes]  # The keys in [start, end). An empty end is unbounded.
TimeMs = Annotated[int, _check_time_ms]
TimeSeconds = Annotated[float, _check_time_seconds]

# An archiver's lease (`raft/catch_up/retention.py`) keeps the log for this long, which outlasts its restart.
LEASE_SECONDS = 120.0
# A start and the election after it may take this long. No advice gives up data before that.
START_SECONDS = 60.0


class ShardStatus(Document):
    """The state of one shard at one replica."""

    state: str = ""  # The name of an `ownership.State`, RESTORING or RECOVERING.
    restoring: str = ""  # The name of the restore lock.
    epoch: int = 0
    # The boundaries of a served or frozen shard, in hex.
    start: HexBytes = ""
    end: HexBytes = ""
    waiting: int = 0  # The number of map changes and session copies that are pending for the shard.
    has_skipped_keys: bool = False  # After a recovery, the copy lacks the data of some or all of its keys.
    queued_peers: list[int] = []  # The other groups in those changes.
    reads: int = 0
    writes: int = 0
    # Only a leader measures the size. While `partial` is set, the values are lower bounds.
    bytes: int = 0
    keys: int = 0
    partial: bool = False
    estimated: bool = False  # The values come from table files, or the shard has changed since its scan.
    # During a migration, these give the other group, the phase of the copy, and its progress.
    peer: int = 0
    copying: str = ""
    copied_bytes: int = 0
    copied_seconds: float = 0.0
    left_bytes: int = 0
    bytes_per_second: int = 0  # It is 0 until the rate is known.
    seconds_left: float | None = None
    # For a stuck migration, these give its age, a message, and a code.
    stuck_seconds: float = 0.0
    why: str = ""
    reason: str = ""

    @property
    def is_served(self) -> bool:
        return self.state in ("SERVING", "LENDING")

    @property
    def span(self) -> Span | None:
        """The boundaries, or None if the replica has not reported them."""
        return (bytes.fromhex(self.start), bytes.fromhex(self.end)) if "start" in vars(self) else None

    @property
    def has_size(self) -> bool:
        """Whether the replica has reported a size. `vars` has only the fields that were set."""
        return "bytes" in vars(self)

    @property
    def is_size_partial(self) -> bool:
        """Whether the shard has its data here, but only a lower bound of its size is known so far."""
        has_data = self.state not in ("PULLING", "ABSENT")
        return has_data and (self.partial or not self.has_size)

    def counters_json(self) -> Json:
        """The state, the size and the counters, as far as they were reported."""
        wanted = ("state", "bytes", "keys", "partial", "estimated", "writes", "reads")
        return {key: value for key, value in vars(self).items() if key in wanted}


class Arrival(Document):
    """A migration that has ended recently, as the target's leader has seen it."""

    epoch: int = 0
    bytes: int = 0  # The copied keys and values, as they are stored before compression.
    partial: bool = False  # An earlier leader has copied a part, which `bytes` omits.


class BriefShards(Document):
    """The sums that a brief status has in place of most of its shards (`brief_status.py`)."""

    omitted: int = 0  # The number of shards that are not listed.
    omitted_size: ShardStatus = ShardStatus()  # Their size, as if they were one shard.

    @property
    def sizes(self) -> list[ShardStatus]:
        """What a sum over the sizes of the listed shards must also include."""
        return [self.omitted_size] if self.omitted else []


class Members(Document):
    """A Raft membership. Each field maps replica numbers to addresses, or to "" if unknown."""

    voters: dict[Number, str] = {}
    outgoing: dict[Number, str] = {}  # The old voters, during joint consensus.
    learners: dict[Number, str] = {}

    def everyone(self) -> list[tuple[str, str]]:
        """(replica number, address) for the members of all three kinds."""
        return [*self.voters.items(), *self.outgoing.items(), *self.learners.items()]


class DiskIdentities(Document):
    """The incarnations of a replica's disk and of the other members' disks."""

    incarnation: str = ""
    known_as: str = ""  # The group has registered this other disk for the replica, and so rejects it.
    is_given_up: bool = False
    members: dict[Number, str] = {}
    refuses: dict[Number, str] = {}  # The disks whose messages this replica drops.
    refused_mail: int = 0
    given_up: list[int] = []  # These replicas were abandoned by `shardkv recover`, but are running.


class VolumeStatus(Document):
    """The file system of a data directory."""

    id: Hex = ""
    total_bytes: int = 0
    reserve_bytes: int = 0
    scarce_inodes: int | None = None  # The number of free inodes, if that is what limits `free_bytes`.


class CatchUp(Document):
    """The leader's view of a follower that needs a Raft snapshot or the entries after it."""

    is_sending: bool = False
    sent_bytes: int | None = None
    snapshot_bytes: int | None = None  # It is None until the leader has verified the snapshot.
    lag_entries: int = 0
    failed_snapshots: int = 0
    reason: str = ""


class LinkStatus(Document):
    """The RTT of heartbeats from a leader to one follower."""

    rtt_seconds: float = 0.0  # The shortest of the last few seconds.
    min_rtt_seconds: float = 0.0  # The shortest that this leader has seen.
    saturated_seconds: float = 0.0  # For how long large messages have kept the link full.


class GaveWay(Document):
    """Why a replica gave up the leadership. It reports this for as long as leadership avoids it."""

    reason: str = ""  # A value of `wire/handover_reasons.py::Reason`.
    wait_seconds: float = 0.0
    age_seconds: float = 0.0


class PaceStatus(Document):
    """How long a replica waits for its parts (`raft/protocol/pace.py`). A time is 0 without a recent sample."""

    sync_seconds: float = 0.0  # The duration of a sync of the log.
    apply_seconds: float = 0.0  # How long a committed entry waits to be applied.
    standing_sync_seconds: float = 0.0  # The shortest sync of the last few seconds, which no hiccup raises.
    pause_seconds: float = 0.0  # How late a timer fires, because the process is busy or gets no CPU.
    links: dict[Number, LinkStatus] = {}  # Only a leader has these, by follower.
    gave_way: GaveWay | None = None
    handovers: dict[str, int] = {}  # How often this process gave way, by reason.


class DamageEvent(Document):
    """One file that failed its checksum. See `raft/integrity/corruption.py`."""

    file: str = ""
    why: str = ""
    found_ms: TimeMs = 0
    set_aside: bool = False
    repaired_ms: TimeMs = 0
    repaired_from: int = 0


class Damage(Document):
    """The history of corruption at a replica, and the progress of its repair."""

    now_ms: int = 0
    found: int = 0
    repaired: int = 0
    suspect_disk: bool = False
    history: list[DamageEvent] = []
    state_lost: bool = False
    leader: int = 0
    alone: bool = False  # The replica is the only voter.
    log_base: int = 0  # The replica's log can continue a state that has applied this entry.
    refused: str = ""  # Why the leader's snapshot cannot be installed.
    repairing_from: int = 0
    percent: int | None = None  # It is set while a snapshot arrives.

    @property
    def last(self) -> DamageEvent:
        return self.history[-1] if self.history else DamageEvent()


class BackupStatus(Document):
    """What a controller knows about the backups or the archive (`observe/collecting/backup_times.py`)."""

    has_succeeded: bool = False
    age_ms: int = 0  # The age of the latest success. Without one, the time since one was first expected.
    period_ms: int = 0  # The interval at which the archiver should succeed, or 0 if nothing is expected.
    period_age_ms: int | None = None  # The time since `period_ms` was last announced.
    until_ms: TimeMs = 0  # The time that the latest success has reached.
    unfinished_groups: list[int] = []  # The archive then lacked the ends of these groups' logs.
    knows_level: int = 0  # The newest feature level of groups that the archiver has announced that it supports.
    uptime_seconds: float = 0  # For how long this controller has had only announcements with that level.

    @property
    def silent_ms(self) -> int:
        """The time since the latest success or announcement."""
        if self.period_age_ms is None:
            return self.age_ms
        return min(self.age_ms, self.period_age_ms) if self.has_succeeded else self.period_age_ms

    @property
    def is_forgotten(self) -> bool:
        """For the archive, whether no archiver has reported since `shardkv backup forget-archiver`."""
        return self.period_age_ms is not None and not self.period_ms and not self.has_succeeded


class LogCut(Document):
    """The torn write that was truncated from the log at startup."""

    bytes: int = 0
    at_ms: TimeMs = 0


class ScrubProgress(Document):
    """The background check of all table files."""

    bytes_checked: int = 0  # This counts the current round only.
    bytes_total: int = 0
    bytes_per_second: float = 0
    rounds: int = 0
    last_round_at: float = 0  # Seconds since 1970.
    damaged: list[str] = []


class Connections(Document):
    """The counters of `rpc/acceptor.py`."""

    strangers: int = 0  # These connections have not logged in yet.
    known: int = 0  # These are the connections of users.
    peers: int = 0  # These are the connections of the cluster's processes.
    places: list[int] = []  # The limits of the three counts above.
    handshakes_waiting: int = 0
    handshakes_under_way: int = 0
    handshakes_begun: int = 0
    held_bytes: int = 0
    accepted: int = 0
    turned_away: dict[str, int] = {}
    accept_failures: int = 0
    accepting_pauses: bool = False


class Throttling(Document):
    """A user whose requests a quota has rejected recently."""

    user: str = ""  # It is empty for a client without a login.
    quota: str = ""  # "user" for the user's rates, "connections" for its connections, or "prefix".
    escaped_prefix: str = ""
    age_seconds: int = 0  # The time since the last rejection.


class SlowedWrites(Document):
    """A reason for which a leader has slowed writers in the last few seconds (`shardkv/server/throttle.py`)."""

    reason: str = ""  # "expiry", "compaction" or "migration".
    shard: int = 0  # The shard that is moving. It is 0 for the other reasons.


class Expiry(Document):
    """When a certificate, one of its CAs or a revocation list expires."""

    expires_at: TimeSeconds = 0
    warn_at: TimeSeconds = 0  # The warnings begin at this time (`renewal_advice.py`).
    ca: str = ""  # The subject, if it is a CA.
    is_revocation_list: bool = False


class Certificates(Document):
    """The TLS files in use."""

    id: Hex = ""  # The process's own certificate, as in a revocation.
    expires_at: TimeSeconds = 0
    expires_in_seconds: float = 0
    revocations_until: TimeSeconds | None = None
    reloads: int = 0
    problem: str = ""  # Why the changed files cannot be used.
    defect: str = ""  # Why peers or clients reject the files in use.
    expiring_ca: str = ""  # The subject of the CA that expires at `expires_at`, unless the certificate does.
    expiries: list[Expiry] = []  # It has the certificate, each CA of its chain, and each revocation list.
    # The subjects of the trusted CAs and of the certificate's intermediate ones, by `fingerprint` in
    # `certificate_chains.py`. Empty if there are too many.
    authorities: dict[str, str] = {}


class SizeLimits(Document):
    """The largest key, value and frame that a group accepts."""

    key_bytes: int = 0
    value_bytes: int = 0
    frame_bytes: int = 0


class RecoveryStatus(Document):
    """What keeps a group from agreeing with the others on its shards (`shardkv/server/recovery/`)."""

    awaits_map: bool = False  # The group has not learned a map yet that is known to be complete.
    awaited_groups: list[int] = []  # These may have taken shards, and have yet to report whether they did.
    needs_reassignment: bool = False  # Only `admin rebuild-map` can end the disagreement.
    lacks_copy: bool = False  # The reason is that no group which replies has a complete copy of some keys.
    silent_groups: list[int] = []  # These hold data, perhaps the newest copy, but have no leader that replies.
    shards: list[int] = []  # The shards that are held back meanwhile.
    serves_nothing: bool = False  # The group's other shards are closed to clients too.


class Undecided(Document):
    """The number of transactions that cannot be resolved, and the oldest of them."""

    count: int = 0
    seconds: float = 0
    shard: int = 0
    key: str = ""
    why: str = ""


class ReadSnapshots(Document):
    """The storage snapshots that a replica keeps open for consistent reads, and its write barriers."""

    open: int = 0
    oldest_seconds: int = 0
    holders: list[str] = []
    held_bytes: int = 0
    barriers: int = 0


class ArchiveProgress(Document):
    """How far an archiver has read the log of a group that has left, and has no shards."""

    archived_index: int = 0
    last_index: int = 0  # The group had no shards at this entry, so no restore needs a later one.
    silent_seconds: float = 0  # The time since the archiver's last call.


class BalancerChange(Document):
    """One change that the balancer has made to the shard map."""

    at_ms: TimeMs = 0
    num: int = 0
    kind: str = ""
    shard: int = 0
    reason: str = ""


class BalancerStatus(Document):
    """What the controllers' balancer is doing, and what it has done recently."""

    mode: str = ""
    pinned: list[int] = []
    done: list[BalancerChange] = []
    would: str = ""  # The change that a dry run would make.
    notes: list[str] = []
    waits: str = ""


class ForeignGroup(Document):
    """A group that follows another shard map than the controllers have."""

    gid: int = 0
    addresses: list[str] = []


class HostedReplica(Document):
    """A replica that a node is meant to run."""

    gid: int = 0
    replica: int = 0
    address: str = ""
    directory: str = ""
    is_missing: bool = False  # The directory is gone, or has another incarnation.
    failure: str = ""  # Why its process keeps exiting.
    is_paused: bool = False  # A command such as `recover` has locked its directory, so the node has stopped it.
    is_abandoned: bool = False  # The node keeps it stopped, because `recover` has continued without it.


class NodeReport(Document):
    """What a node knows without the controllers. Paths are those of its own machine."""

    address: str = ""
    is_member: bool = False  # It is false until a node with an empty directory has joined a cluster.
    generation: int = 0  # The number of times that `init --recover` has replaced the controllers.
    unit: str = ""  # The systemd unit that runs the node, if any.
    # The Kubernetes pod that runs the node, if any.
    pod: str = ""
    namespace: str = ""
    login: list[str] | None = None  # The options with which a command logs in as this node.
    is_recovering: bool = False  # The controllers reply, but wait for `rebuild-map`.
    unanswered_seconds: int = 0  # The time since the controllers' last reply, or since the node's start.
    lacks_space: bool = False  # The free space of its disk is below the reserve.
    replicas: list[HostedReplica] = []
    controllers: list[str] = []
    nodes: list[str] = []
    dialled_hosts: list[str] = []  # With TLS, the names and addresses under which clients have reached it.


class ChangeLogStatus(Document):
    """A replica's log of retained changes."""

    size_bytes: int = 0
    since_ms: int = 0  # It has all retained changes from this wall time on. 0 means since the group has joined.
    newest_ms: int = 0  # The wall time of the newest change, or of the last departure of a shard.
    # If the group has left the map, readers of its log still need it until this wall time. Otherwise it is 0.
    needed_until_ms: int = 0


class ReplicaStatus(Document):
    """The status of one replica of a group or of the controller."""

    # ---- Raft
    gid: int = 0  # The controller sends none.
    replica: int = 0
    role: str = ""
    leader: str = ""  # The leader's address, if it is known.
    leader_seconds: int = 0  # For how long it has had this leader, or none.
    preferred_leader: int = 0
    term: int = 0
    commit_index: int = 0
    applied_index: int = 0
    replay_entries: int = 0  # This many entries from before the replica's start remain to be applied again.
    last_index: int = 0
    last_term: int = 0
    log_bytes: int = 0
    backlog_bytes: int = 0
    members: Members = Members()
    lost_replicas: list[int] = []  # `shardkv recover` has removed these voters.
    silent_followers: list[int] = []  # The leader has had no reply from these for an election timeout.
    disconnected_followers: list[int] = []  # Its connections to these broke, and they have not replied since.
    pace: PaceStatus | None = None

    # ---- Storage
    space: str = "ENOUGH"  # ENOUGH, LOW or FULL.
    free_bytes: int = 0
    volume: VolumeStatus | None = None
    state_bytes: int = 0
    snapshot_rejection: str = ""  # Why this replica has rejected the last Raft snapshot.
    catching_up: dict[Number, CatchUp] = {}
    read_only: bool = False
    disk: str = "ok"  # Any other text describes a disk that hangs.
    disks: DiskIdentities = DiskIdentities()
    damage: Damage | None = None
    log_cut: LogCut | None = None
    forgot: dict[Number, int] = {}  # Acknowledged entries that were lost, by follower.

    # ---- Process and security
    cluster: str = ""
    version: str = ""
    level: int = 0  # The feature level of the replica's state.
    knows_level: int = 0  # The newest feature level that the process supports.
    floor_obstacles: list[str] = []  # The members that keep this leader below the minimum level.
    uptime_seconds: float = 0
    wall_ms: int = 0
    wall_ahead_ms: float = 0  # The reader sets this. In an overview, it is relative to the cluster's median.
    connections: Connections = Connections()
    certificates: Certificates = Certificates()  # Empty without TLS.
    secrets: list[str] | None = None  # The ids of the cluster secrets that the process accepts.
    lacks: list[str] = []  # The protections that an exposed process is missing.
    throttled: list[Throttling] = []  # Only admins get this.
    knows_users: bool = True
    knows_processes: bool = False
    users_version: int | None = None
    revoked_certificates: int = 0  # How many it rejects.
    latency: dict[str, list[int]] = {}  # Histograms for "reads" and "writes".
    config_num: int = 0

    # ---- Groups only
    controllers: list[str] = []
    # A leader sends this once its request for changes of the map is overdue: how long it has had no reply.
    map_overdue_seconds: float = 0.0
    recovery: RecoveryStatus | None = None  # A leader sends this until its shards are no longer in doubt.
    may_be_outdated: bool = False  # After a recovery, its copies may be older than their epochs say.
    incarnation: Hex | None = ""  # A replica sends null until it has applied its log, which reads as "".
    joined: int = 0  # The configuration of the group's last join.
    limits: SizeLimits = SizeLimits()
    operations: int = 0
    shards: dict[int, ShardStatus] = {}
    arrivals: dict[int, Arrival] = {}  # By shard. A brief status has none.
    # The reads and writes since the replica started. They include those of shards that have left.
    total_reads: int = 0
    total_writes: int = 0
    brief: BriefShards = BriefShards()  # It is empty in a full status.
    needed_free_bytes: int = 0  # A replica sends this while its compactions wait for so much free space.
    scrub: ScrubProgress = ScrubProgress()
    undecided: Undecided = Undecided()
    locks: int = 0
    watchers: int = 0
    watch_window_seconds: int | None = None
    change_log: ChangeLogStatus | None = None  # Only a group that has a retention rule sends it.
    expiry_late_ms: int = 0
    slowed_writes: list[SlowedWrites] = []
    read_snapshots: ReadSnapshots = ReadSnapshots()
    backup_views: int = 0  # The number of backups that are reading from this replica.
    is_archived: bool = False  # An archiver has ever read this group, as far as this replica knows.
    archive: ArchiveProgress | None = None  # Only a departed group that knows of an archiver sends it.

    # ---- Controller only
    auto: BalancerStatus = BalancerStatus()
    has_map: bool = False
    has_nodes: bool = False
    in_doubt: bool = False  # After `shardkv recover`, the latest map changes may be missing.
    strangers: list[ForeignGroup] = []  # The groups that follow another shard map.
    departed: dict[int, list[str]] = {}  # The addresses of groups that have left.
    recently_departed: list[int] = []
    # The groups that have joined or called within `START_SECONDS`, or all if this controller is younger.
    recent_groups: list[int] = []
    running_departed: list[int] = []  # Those that still request changes of the map from this controller.
    departed_since_archive: list[int] = []  # See `shardctrler/nodes/archiver.py::ArchiverRecord`.
    has_lost_groups: bool = False  # An admin has declared the data of a group lost.
    users_age_seconds: float = 0.0
    level_hold_seconds: float = 0.0  # The rest of `shardkv admin raise-level --hold`.
    backup_ms: int | None = None  # The Unix time of the latest backup that it knows, or 0 if it knows none.
    backups: dict[str, BackupStatus] = {}  # The keys are "backup" and "archive".
    nodes: list[str] = []  # The nodes that run the controllers, each of which knows all other nodes.

    # ---- Nodes only
    node: NodeReport | None = None

    def __bool__(self) -> bool:
        return True  # Only None stands for a replica that did not reply.

    @property
    def is_leader(self) -> bool:
        return self.role == "leader"

    @property
    def is_past_start(self) -> bool:
        """Whether it has led, or has known no leader, for longer than a start and an election take."""
        return self.leader_seconds >= START_SECONDS and (self.is_leader or not self.leader)

    @property
    def log_position(self) -> tuple[int, int]:
        """Orders logs as Raft's election restriction does."""
        return self.last_term, self.last_index

    @property
    def has_wrong_disk(self) -> bool:
        return bool(self.disks.known_as)

    @property
    def awaits_repair(self) -> bool:
        """Whether its state is corrupt. It still votes, but can neither lead nor be recovered."""
        return self.damage is not None and self.damage.state_lost


# The statuses of replicas by address. None stands for a replica that did not reply.
Statuses = dict[str, ReplicaStatus | None]


def leader_among(statuses: Iterable[ReplicaStatus | None]) -> ReplicaStatus | None:
    """The leader's status. If several replicas claim to lead, the one with the highest term wins."""
    leaders = [status for status in statuses if status and status.is_leader]
    return max(leaders, key=lambda status: status.term, default=None)


def reachable(replicas: Mapping[str, ReplicaStatus | None]) -> dict[str, ReplicaStatus]:
    """The statuses of the replicas that replied, by address."""
    return {address: status for address, status in replicas.items() if status}


def documents(replicas: Statuses) -> dict[str, Json | None]:
    """The replies by address, for JSON output."""
    return {address: status.as_json() if status else None for address, status in replicas.items()}
