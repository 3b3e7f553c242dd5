"""The disk usage of groups, from their load reports, like the store scores of TiKV's placement driver. Pure.

A *disk* is a file system, which several replicas of one or more groups may share. A replica's *used share* is
the used space divided by what may be used before it rejects writes. A group's share is that of its fullest
replica. So groups that share their fullest disk have equal shares, and no move between them looks like a gain.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import inf

from shardkv.shardctrler.shard_map import Gid

MAX_SHARE = 2.0  # The used share of a disk whose reserve leaves no room at all.


@dataclass(frozen=True, slots=True)
class Disk:
    """The file system of one replica."""

    id: int
    total_bytes: int
    free_bytes: int
    reserve_bytes: int


class DiskUsage:
    """Compares the disks of groups."""

    def __init__(
        self, disks: Mapping[Gid, Sequence[Disk]], sizes: Mapping[Gid, int], moved: Mapping[Gid, int]
    ) -> None:
        """`moved` has the bytes that each group has gained or lost too recently for its disks to show it."""
        self._disks = disks
        # These three have an entry for each disk, by its id.
        self._free: dict[int, int] = {}  # The lowest free space that any of its replicas has reported.
        self._replicas = Counter[int]()
        self._data = Counter[int]()  # The sizes of its replicas' groups.
        for disk in (disk for group in disks.values() for disk in group):
            self._free[disk.id] = min(disk.free_bytes, self._free.get(disk.id, disk.free_bytes))
        for gid, group in disks.items():
            for disk in group:
                self._free[disk.id] -= moved.get(gid, 0)
                self._replicas[disk.id] += 1
                self._data[disk.id] += sizes[gid]

    def add_bytes(self, gid: Gid, size: int) -> None:
        """Account for data that is about to move to the group or, if `size` is negative, away from it."""
        for disk in self._disks[gid]:
            self._free[disk.id] -= size

    def used_share(self, gid: Gid) -> float | None:
        """The group's used share, if it is known. From 1 on, a replica rejects writes."""
        return max(self._shares(gid), default=None)

    def room_below(self, gid: Gid, share: float) -> float:
        """The bytes that would bring the group to this used share. It is infinite if its disks are unknown."""
        copies = Counter(disk.id for disk in self._disks[gid])

        def room(disk: Disk) -> float:
            used = disk.total_bytes - self._free[disk.id]
            usable = disk.total_bytes - disk.reserve_bytes
            return (share * usable - used) / copies[disk.id]

        return min(map(room, self._disks[gid]), default=inf)

    def has_majority_with_space(self, gid: Gid) -> bool:
        """Whether more than half of the group's known disks have space, so that it accepts writes."""
        shares = self._shares(gid)
        with_space = [share for share in shares if share < 1]
        return 2 * len(with_space) > len(shares)

    def _shares(self, gid: Gid) -> list[float]:
        """The used share of each of the group's replicas."""

        def share(disk: Disk) -> float:
            used = disk.total_bytes - self._free[disk.id]
            usable = disk.total_bytes - disk.reserve_bytes
            return min(used / usable, MAX_SHARE) if usable > 0 else MAX_SHARE

        return [share(disk) for disk in self._disks[gid]]

    def capacities(self) -> dict[Gid, int]:
        """How much data each group could hold, if the replicas on a disk divide it equally.

        If the disks of any group are unknown, all groups count as equal.
        """
        if not all(self._disks.values()):
            return dict.fromkeys(self._disks, 1)
        return {gid: max(1, min(map(self._capacity, group))) for gid, group in self._disks.items()}

    def _capacity(self, disk: Disk) -> int:
        return (self._data[disk.id] + self._free[disk.id] - disk.reserve_bytes) // self._replicas[disk.id]
