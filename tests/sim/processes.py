"""The simulated process of a replica, and the settings of a simulated world."""

from dataclasses import dataclass, field

from shardkv.raft.protocol.ready import Options
from shardkv.raft.protocol.space import Space
from shardkv.raft.quiet_groups.log_aging import AgingOptions
from shardkv.raft.replica import Replica
from shardkv.server.group import GroupServer
from shardkv.server.migration.options import MigrationOptions
from shardkv.shardctrler.server import ControllerServer
from shardkv.wire.kv.frames import Limits
from shardkv.wire.sessions import DEFAULT_TTL_MS
from tests.sim.checks.durability import DurabilityChecker
from tests.sim.environment.disk import SimDisk
from tests.sim.environment.network import NetworkFaults, SimTransport
from tests.sim.environment.slow_reads import ReadSpeed
from tests.sim.loop import Host

CONTROLLER = 0  # This stands for the controller wherever a group ID is expected.


@dataclass
class Process:
    """One replica's process; `server` is None while it is down."""

    gid: int
    replica: int
    address: str
    peers: dict[int, str]
    disk: SimDisk
    server: ControllerServer | GroupServer | None = None
    host: Host | None = None  # The current run of the process.
    transport: SimTransport = field(init=False)
    promises: DurabilityChecker = field(init=False)
    joining: bool = False  # The process replaces one whose disk is gone, and has no peers yet.
    # The controllers' addresses (`--controllers`) when the process was first started.
    configured: tuple[str, ...] = ()
    space: Space = Space.ENOUGH  # The free space on the process's disk.
    disk_bytes: int = 0  # If this is set, the disk has this size, and the state and the backlog fill it.
    shared_disk: int = 0  # The processes that have the same number here, other than 0, fill one such disk.
    exit_reason: str = "it was killed"  # What a node would read from the process's log.
    skew_ms: int = 0  # The error of the process's wall clock.
    rate: float = 1.0  # The speed of the process's clocks.
    reads: ReadSpeed = field(default_factory=ReadSpeed)

    @property
    def raft(self) -> Replica:
        assert self.server is not None
        return self.server.replica

    @property
    def group(self) -> GroupServer:
        assert isinstance(self.server, GroupServer)
        return self.server

    @property
    def controller(self) -> ControllerServer:
        assert isinstance(self.server, ControllerServer)
        return self.server


@dataclass
class Settings:
    controllers: int = 3
    replicas: int = 3
    shards: int = 4
    network_faults: NetworkFaults = field(default_factory=NetworkFaults)
    core: Options = field(default_factory=Options)
    compact_bytes: int = 1 << 20
    segment_bytes: int = 1 << 16
    aging: AgingOptions = field(default_factory=AgingOptions)
    chunk_bytes: int = 4096  # The size of a snapshot chunk.
    migration: MigrationOptions = field(default_factory=MigrationOptions)
    limits: Limits = field(default_factory=Limits)  # The groups' limits for keys, values and frames.
    drift: float = 0.0  # Clocks run up to this much too fast or too slow.
    session_ttl_ms: int = DEFAULT_TTL_MS
    # The probability that a crash keeps the page cache. Otherwise power is lost too.
    process_death: float = 0.0
    hanging_disks: bool = False  # The faults include syncs that never return.
    narrow_links: bool = False  # The faults include narrow links with large entries.
    slow_parts: bool = (
        False  # The faults include those of `faults/slow_parts.py`, at one replica or a whole group.
    )
    # Leaders batch the entries of spare followers, with limits that suit the slow simulated disks and links.
    spares_followers: bool = False
    certificates: bool = False  # Processes have certificates, which can expire (`environment/certificates.py`).
    auto: str = ""  # The balancer's mode. If it is empty, groups do not report their load at all.
    preflight: bool = False  # The controllers run the preflight checks. Otherwise they allow every request.
    users: bool = False  # The replicas of groups keep copies of the users.
    logins: bool = False  # With `users`, each replica also authorizes the callers in `World.logins`.
    corruption: bool = False  # The faults include corruption of files at rest: bit flips and bad sectors.
    twins: bool = False  # Each group has a twin that is reopened often (`checks/twins.py`). Soaks set this.
