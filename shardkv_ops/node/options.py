"""The configuration of one node: its ports, the slots that the machine can carry, and their caches."""

import math
import os
import resource
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.wire.security.tls import Tls
from shardkv.wire.util.address import split_address

# The offsets from a node's own port. The replicas' ports are followed by as many for their metrics.
DISCOVERY_OFFSET = 1
WEB_OFFSET = 2
REPLICAS_OFFSET = 3
SPARE_PORTS = 8  # A node has two ports for each slot, and these for its controller and for overcommitment.
BYTES_PER_SLOT = 10**9  # The default allows one slot for this much memory.
REPLICA_MIB = 512  # A replica needs up to this much under heavy writes, with the smallest default cache.
# This much is set aside for all that is no group replica: the supervisor, a controller with a full log, and
# the probes and commands that run in the same container.
NODE_MIB = 512
MIN_CACHE_MIB = 64
# The cache gets this share of a slot's other memory. The remainder is for the operating system's page cache,
# for indexes and filters, and for the additional replicas of an overcommitted node.
CACHE_SHARE = 0.25


@dataclass(frozen=True)
class SupervisorOptions:
    """The options of `shardkv node`. All paths are absolute."""

    host: str
    port: int
    join: tuple[str, ...]
    data: Path
    slots: int
    zone: str = ""
    tls: Tls | None = None
    secret_file: Path | None = None
    has_metrics: bool = True
    has_web: bool = False
    reserve_bytes: int = 512 << 20
    unit: str = ""  # The systemd unit that runs this process, if any.
    # These options of `shardkv serve` are passed on.
    controller_arguments: tuple[str, ...] = ()
    group_arguments: tuple[str, ...] = ()
    listen: str = ""  # The host to bind if it differs from `host`, as behind a NAT or in a container.
    listen_offset: int = 0  # The node binds each port this far above the one at which others reach it.
    # The Kubernetes pod that runs this process, if any.
    pod: str = ""
    namespace: str = ""

    @property
    def listen_host(self) -> str:
        return self.listen or self.host

    def bound(self, address: str) -> str:
        """The address to bind for one of the node's addresses."""
        return _join_address(self.listen_host, split_address(address)[1] + self.listen_offset)

    def address(self, offset: int = 0) -> str:
        """The address of the node's own port, or of the port that lies `offset` above it."""
        return _join_address(self.host, self.port + offset)

    def login_arguments(self) -> list[str]:
        """The options with which a command on this machine logs in as the node."""
        tls = self.tls
        if tls is not None:
            return ["--tls-cert", str(tls.cert), "--tls-key", str(tls.key), "--tls-ca", str(tls.ca)]
        return ["--secret-file", str(self.secret_file)] if self.secret_file is not None else []

    def describe(self, stored: pb.NodeFile | None) -> pb.Node:
        """The node as the controllers get to know it. With fewer slots, its replicas keep their ports."""
        first = self.port + REPLICAS_OFFSET
        used = [split_address(replica.address)[1] for replica in stored.replicas] if stored else []
        last = max([first + 2 * self.slots + SPARE_PORTS - 1, *used])
        return pb.Node(
            address=self.address(), zone=self.zone, slots=self.slots, first_port=first, last_port=last
        )


def _join_address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def ports_of(node: pb.Node) -> range:
    """All ports that a node may use."""
    _, own_port = split_address(node.address)
    last_metrics_port = node.last_port + _replica_port_count(node)
    return range(own_port, last_metrics_port + 1)


def metrics_address(node: pb.Node, replica: pb.Assignment) -> str:
    host, _, port = replica.address.rpartition(":")
    return f"{host}:{int(port) + _replica_port_count(node)}"


def _replica_port_count(node: pb.Node) -> int:
    return node.last_port - node.first_port + 1


# ---- Slots and their memory


def default_slots() -> int:
    max_cores, _ = cgroup_limits()
    cores = min(max_cores, len(os.sched_getaffinity(0)))
    return slots_for(cores, _memory_bytes())


def default_cache_mb(slots: int) -> int:
    """The block cache of each replica in MiB. Replicas also inherit the node's limits on virtual memory."""
    slot_bytes = (_memory_bytes() - NODE_MIB * 2**20) / slots
    for kind in (resource.RLIMIT_AS, resource.RLIMIT_DATA):
        soft_limit, _ = resource.getrlimit(kind)
        if soft_limit != resource.RLIM_INFINITY:
            slot_bytes = min(slot_bytes, soft_limit)
    spare_mib = slot_bytes / 2**20 - REPLICA_MIB
    return max(MIN_CACHE_MIB, int(CACHE_SHARE * spare_mib))


def _memory_bytes() -> float:
    _, max_bytes = cgroup_limits()
    physical_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return min(max_bytes, physical_bytes)


def slots_for(cores: float, memory_bytes: float) -> int:
    """One slot for each core but one, as far as the memory allows, and at least one."""
    # A node computes this at each start, so a change of the rule would move replicas after an upgrade.
    return max(1, int(min(cores - 1, memory_bytes / BYTES_PER_SLOT)))


def cgroup_limits(root: Path = Path("/")) -> tuple[float, float]:
    """The tightest limits on cores and memory among this process's cgroups and their ancestors."""
    cores = memory = math.inf
    for directory in _cgroup_directories(root):
        # Quota and period are in one file in cgroup v2, and in two in cgroup v1. The absence of a limit is
        # "max" in v2, which raises ValueError, and -1 in v1.
        for names in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
            with suppress(OSError, ValueError):
                text = " ".join((directory / name).read_text() for name in names)
                quota, period = map(int, text.split())
                if quota > 0:
                    cores = min(cores, quota / period)
        for name in ("memory.max", "memory.high", "memory.limit_in_bytes"):
            with suppress(OSError, ValueError):
                memory = min(memory, int((directory / name).read_text()))
    return cores, memory


def _cgroup_directories(root: Path) -> Iterator[Path]:
    """Walk up to each mount point, which in a container may be the only directory of the path that exists."""
    with suppress(OSError, ValueError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            own = Path(path.lstrip("/"))
            yield from (root / "sys/fs/cgroup" / controllers / each for each in (own, *own.parents))
