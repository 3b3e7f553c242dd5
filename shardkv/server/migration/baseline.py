"""Tells the data that a shard had when its copy began from what clients have written since.

The journal brings all later writes, so the copy of the data can skip them, and then ends however fast clients
insert. A storage snapshot would do the same, but would keep the space of all shards that leave meanwhile.

Each replica takes a baseline of its own, at its first pull. That is safe at any time after the migration's
start, because every write from then on is in the journal. A later baseline only skips less.
"""

from dataclasses import dataclass

from shardkv.state import layout
from shardkv.state.machine import ShardMachine
from shardkv.state.ownership import ShardDescriptor
from shardkv.state.values import bounds_of_versions


@dataclass(frozen=True, slots=True)
class Baseline:
    """The extent of an outgoing shard's data at one moment of its migration."""

    epoch: int
    # No data had this engine key or a higher one. This ends a sorted load even in a group without versions.
    end: bytes
    last_version: int | None  # No value had a higher version. It is None if the group had no versions.
    journal_length: int

    @classmethod
    def take(cls, machine: ShardMachine, descriptor: ShardDescriptor) -> Baseline:
        start, end = layout.data_range(descriptor.start, descriptor.end)
        last_key, _ = next(machine.engine.scan_back(start, end), (start, b""))
        last_version = machine.locks.last_token if machine.has_versions else None
        return cls(descriptor.epoch, last_key + b"\0", last_version, descriptor.journal_length)

    def newer_values(self, machine: ShardMachine, descriptor: ShardDescriptor) -> tuple[bytes, bytes]:
        """The bounds between which the stored values sort that were written since. Both are empty for none.

        The upper bound protects a value from a lower feature level that only looks as if it had a header.
        """
        if self.last_version is None or descriptor.journal_length == self.journal_length:
            return b"", b""
        return bounds_of_versions(after=self.last_version, up_to=machine.locks.last_token)


NO_BASELINE = Baseline(epoch=0, end=b"", last_version=None, journal_length=0)  # With this, nothing is skipped.
