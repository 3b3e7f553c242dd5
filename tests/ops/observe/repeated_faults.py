"""Faults that many groups report at once, as fields of a `ReplicaStatus`. Their figures depend on `number`."""

from shardkv.wire.status import (
    CatchUp,
    Certificates,
    Damage,
    DamageEvent,
    DiskIdentities,
    Expiry,
    GaveWay,
    LogCut,
    PaceStatus,
    ReplicaStatus,
    ShardStatus,
    SlowedWrites,
    Undecided,
)
from shardkv.wire.util.address import host_of
from tests.ops.observe.large_cluster import LargeCluster


def _damage(number, **fields):
    event = DamageEvent(file=f"{number:06}.sst", why=f"bad block at byte {number}", found_ms=1000 * number)
    return {"damage": Damage(history=[event], **fields)}


def _expiring_certificate(expires_at):
    expiries = [Expiry(expires_at=expires_at, warn_at=0)]
    return {"certificates": Certificates(expires_at=expires_at, expiries=expiries)}


def _shard(number, **fields):
    return {"shards": {number: ShardStatus(epoch=1, peer=1, **fields)}}


FAULTS = {
    "low space": lambda number: {"space": "LOW", "free_bytes": number * 10**7},
    "full disk": lambda number: {"space": "FULL", "free_bytes": number * 10**6},
    "read-only": lambda number: {"read_only": True},
    "no users": lambda number: {"knows_users": False},
    "hung disk": lambda number: {"disk": f"the disk has not replied for {number}.5 s"},
    "lag": lambda number: {"commit_index": 20_000 + number},
    "corruption": lambda number: _damage(number, state_lost=True, percent=number % 100, repairing_from=number),
    "repaired": lambda number: _damage(number),
    "given up": lambda number: {"disks": DiskIdentities(is_given_up=True)},
    "TLS files": lambda number: {"certificates": Certificates(problem=f"group-{number}.pem is empty")},
    "certificate": lambda number: _expiring_certificate(3600 * number),
    "slow sync": lambda number: {"pace": PaceStatus(standing_sync_seconds=1 + number / 100)},
    "slow apply": lambda number: {"pace": PaceStatus(apply_seconds=5 + number)},
    "handover": lambda number: {"pace": PaceStatus(gave_way=GaveWay(reason="disk", age_seconds=number))},
    "truncated log": lambda number: {"log_cut": LogCut(bytes=number, at_ms=1000 * number)},
    "lost entries": lambda number: {"forgot": {str(number): 100 * number}},
    "catch-up": lambda number: {"catching_up": {str(3 * number + 2): CatchUp(failed_snapshots=2 + number)}},
    "late expiry": lambda number: {"expiry_late_ms": 1000 * (10 + number)},
    "short window": lambda number: {"watch_window_seconds": number % 60, "watchers": 1},
    "slowed writes": lambda number: {"slowed_writes": [SlowedWrites(reason="migration", shard=number)]},
    "undecided": lambda number: {
        "undecided": Undecided(count=1, key=f"k{number}", why=f"group {number} is down")
    },
    "old map": lambda number: {"config_num": 4, "map_overdue_seconds": 10 + number},
    "move": lambda number: _shard(number, state="PULLING", copying="data", copied_bytes=number * 10**6),
    "stuck move": lambda number: _shard(number, state="FROZEN", stuck_seconds=number, why="group 1 is busy"),
}


class FaultyCluster(LargeCluster):
    """A cluster in which every group's replica on some hosts has a fault."""

    def __init__(self, groups, machines=3):
        super().__init__(groups, groups, machines)
        self.faults = {}  # The name of the fault, by host.

    def status(self, address):
        status, gid = super().status(address), self.gid_at[address]
        fault = self.faults.get(host_of(address))
        return status | ReplicaStatus(**FAULTS[fault](gid)) if fault and gid else status
