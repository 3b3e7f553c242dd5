"""The configuration of one server process."""

from dataclasses import dataclass, field
from pathlib import Path

from shardkv.raft import ReplicaOptions
from shardkv.wire.kv.frames import Limits
from shardkv.wire.rpc.acceptor import DescriptorBudget
from shardkv.wire.security.auth import Member
from shardkv.wire.security.tls import Tls
from shardkv_ops.process.file_names import LOG_FILE as LOG_FILE

# The group id of the controllers.
CONTROLLER_GROUP = 0
STDERR = "stderr"


@dataclass(frozen=True)
class ProcessOptions:
    """The options of `shardkv serve`.

    `peers` are the addresses of the group's initial replicas, in the order of their ids. A replica that joins a
    group later has no peers, only its own address. The group's leader adds it as a member, and it then learns
    the other members from the log.
    """

    replica: int
    peers: tuple[str, ...]
    data: Path
    cluster: str
    gid: int = CONTROLLER_GROUP
    controllers: tuple[str, ...] = ()
    initial_shards: int = 8
    auto: str = ""  # The balancer's initial mode (`shardctrler/planner.py`).
    ephemeral: bool = False
    preferred_leader: int = 0  # The id of the replica that should lead the group, or 0 for any.
    # The host:port to bind if it differs from `address`, as behind a NAT, a port mapping or a proxy.
    listen: str = ""
    joins_as: str = ""  # The host:port of a replica that joins an existing group.
    metrics: str = ""  # The host:port for Prometheus.
    web: str = ""  # The host:port of the web page. Only controllers serve it.
    web_names: tuple[str, ...] = ()  # Further host names that browsers may use for the page.
    web_open: bool = False  # Serve browsers on other machines even while access control is off.
    tls: Tls | None = None
    secret_file: Path | None = None  # The file with the secrets that the cluster's processes share.
    no_access_control: bool = False  # Listen beyond loopback even without TLS or a secret.
    audit: str = "file"  # Either "file", for a file in the data directory, or STDERR.
    descriptors: DescriptorBudget = field(default_factory=lambda: DescriptorBudget.divide(4096))
    log_format: str = "text"
    log_level: str = "INFO"
    reserve_bytes: int = 512 << 20  # With less free disk space than this, the group rejects writes.
    scrub_bytes_per_second: int = 10 << 20  # The rate of the background check of all files. 0 disables it.
    limits: Limits = field(default_factory=Limits)
    raft: ReplicaOptions = field(default_factory=ReplicaOptions)
    cache_bytes: int = 64 << 20  # The size of RocksDB's block cache.
    founding: int = 0  # The cluster's founding id, if a node runs this replica.
    # The group and the number of each replica that this replica's node knows as abandoned.
    abandoned: tuple[tuple[int, int], ...] = ()
    handoff: int | None = None  # The descriptor over which that node passes gRPC connections.

    @property
    def address(self) -> str:
        return self.joins_as or self.peers[self.replica - 1]

    @property
    def member(self) -> Member:
        """The cluster, group and number of this replica."""
        return Member(self.cluster, self.gid, self.replica)

    @property
    def addresses(self) -> dict[int, str]:
        """The group's initial members. Empty for a replica that joins."""
        return {} if self.joins_as else dict(enumerate(self.peers, 1))
