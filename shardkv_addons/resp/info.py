"""The reply to INFO. It describes this proxy process, with the field names that Redis tools expect."""

import os
import platform
import resource
import secrets
import time
from collections.abc import Collection
from dataclasses import dataclass, field

REDIS_VERSION = "7.2.0"  # Some clients choose their commands by this version.
# Clients need these fields to connect, and they reveal nothing.
CONSTANT_SECTIONS: dict[str, dict[str, object]] = {
    "Server": {"redis_version": REDIS_VERSION, "redis_mode": "standalone"},
    "Persistence": {"loading": 0},
    "Replication": {"role": "master"},
}


@dataclass(slots=True)
class Statistics:
    port: int = 0
    max_clients: int = 0
    connected_clients: int = 0
    connections: int = 0
    commands: int = 0
    hits: int = 0  # Only GET and MGET outside of transactions count as hits and misses.
    misses: int = 0
    started: float = field(default_factory=time.monotonic)
    run_id: str = field(default_factory=lambda: secrets.token_hex(20))


def format_info(statistics: Statistics | None, wanted: Collection[bytes], keyspace: dict[str, object]) -> bytes:
    """Format the `wanted` sections, whose names are in lower case. If there are none, format all.

    `statistics` is None for a client whose login no server has confirmed.
    """
    sections = CONSTANT_SECTIONS if statistics is None else _sections(statistics)
    is_all = not wanted or any(name in wanted for name in (b"default", b"all", b"everything"))
    return "\r\n".join(
        f"# {title}\r\n" + "".join(f"{name}:{value}\r\n" for name, value in fields.items())
        for title, fields in (sections | {"Keyspace": keyspace}).items()
        if is_all or title.lower().encode() in wanted
    ).encode()


def _sections(statistics: Statistics) -> dict[str, dict[str, object]]:
    uptime = int(time.monotonic() - statistics.started)
    usage = resource.getrusage(resource.RUSAGE_SELF)
    peak = usage.ru_maxrss * (1 if platform.system() == "Darwin" else 1024)
    resident = _resident_bytes() or peak
    return {
        "Server": {
            "redis_version": REDIS_VERSION,
            "redis_mode": "standalone",
            "os": f"{platform.system()} {platform.machine()}",
            "arch_bits": 64,
            "process_id": os.getpid(),
            "run_id": statistics.run_id,
            "tcp_port": statistics.port,
            "server_time_usec": time.time_ns() // 1000,
            "uptime_in_seconds": uptime,
            "uptime_in_days": uptime // 86_400,
        },
        "Clients": {
            "connected_clients": statistics.connected_clients,
            "maxclients": statistics.max_clients,
            "blocked_clients": 0,
        },
        "Memory": {
            "used_memory": resident,
            "used_memory_human": f"{resident / (1 << 20):.2f}M",
            "used_memory_rss": resident,
            "used_memory_peak": max(peak, resident),
            "used_memory_peak_human": f"{max(peak, resident) / (1 << 20):.2f}M",
            "maxmemory": 0,
            "maxmemory_human": "0B",
            "maxmemory_policy": "noeviction",
            "mem_allocator": "libc",
        },
        "Persistence": {"loading": 0, "rdb_bgsave_in_progress": 0, "aof_enabled": 0},
        "Stats": {
            "total_connections_received": statistics.connections,
            "total_commands_processed": statistics.commands,
            "evicted_keys": 0,
            "keyspace_hits": statistics.hits,
            "keyspace_misses": statistics.misses,
        },
        "Replication": {"role": "master", "connected_slaves": 0},
        "CPU": {"used_cpu_sys": f"{usage.ru_stime:.6f}", "used_cpu_user": f"{usage.ru_utime:.6f}"},
        "Cluster": {"cluster_enabled": 0},
    }


def _resident_bytes() -> int:
    """Return the resident memory of this process, or 0 on systems without /proc."""
    try:
        with open("/proc/self/statm", encoding="ascii") as file:
            return int(file.read().split()[1]) * resource.getpagesize()
    except OSError:
        return 0
