"""Finds the values that a rise to `Feature.VERSIONS` must escape, because they look as if they had a header.

From that level on, a stored value that begins with `values.MARKER` has a header of 16 bytes. A client's value
from a lower level may begin like that too. So the leader searches its data before the rise, and the entry that
raises the level lists the keys of such values. The state machine gives each a real header in that same entry,
so no read ever sees a changed value.

Releases up to 0.17 ignore the list, so no member may run one if it has any keys.
"""

import asyncio
from dataclasses import dataclass, field

from shardkv.raft import Replica
from shardkv.shardctrler.shard_map import quote_key
from shardkv.state import layout
from shardkv.state.machine import ShardMachine
from shardkv.state.values import has_header

PAGE_BYTES = 1 << 20  # The search reads this much at a time, which takes a few milliseconds.
PAIR_OVERHEAD_BYTES = 256  # A pair costs the search as much time as this many bytes do.
# One entry holds all keys, and one write batch all values. These limits bound the memory of both.
MAX_KEY_BYTES, MAX_VALUE_BYTES = 16 << 20, 256 << 20
MAX_NAMED_KEYS = 5


@dataclass(slots=True)
class MarkedValues:
    """The keys of the values that look as if they had a header."""

    keys: list[bytes] = field(default_factory=list)
    key_bytes: int = 0
    value_bytes: int = 0

    @property
    def fit_one_entry(self) -> bool:
        return self.key_bytes <= MAX_KEY_BYTES and self.value_bytes <= MAX_VALUE_BYTES

    def add(self, key: bytes, value: bytes | None) -> None:
        if value is not None and has_header(value):
            self.keys.append(key)
            self.key_bytes += len(key)
            self.value_bytes += len(value)

    def describe(self) -> str:
        named = ", ".join(map(quote_key, self.keys[:MAX_NAMED_KEYS]))
        others = " and others" if len(self.keys) > MAX_NAMED_KEYS else ""
        return f"the values of {named}{others} begin with the bytes that mark a version"


async def find_marked_values(replica: Replica, machine: ShardMachine) -> MarkedValues:
    """Search the data of a leader below the minimum level, which admits no writes. Raises RaftError."""
    found = MarkedValues()
    # A prepared transaction may still commit before the rise.
    for participants in machine.participants.by_shard.values():
        for participant in participants:
            for key, value in participant.writes.items():
                found.add(key, value)
    start = layout.data_key(b"") if machine.ownership.descriptors else None
    while start is not None and found.fit_one_entry:
        with replica.guard_read():
            start = _search_page(machine, start, found)
        await asyncio.sleep(0)
    return found


def _search_page(machine: ShardMachine, start: bytes, found: MarkedValues) -> bytes | None:
    """Search from this engine key on. Returns the start of the next page, or None after the last."""
    _, end = layout.data_range(b"", b"")
    read_bytes = 0
    for item, stored in machine.engine.scan(start, end):
        found.add(item[1:], stored)
        read_bytes += len(item) + len(stored) + PAIR_OVERHEAD_BYTES
        if read_bytes >= PAGE_BYTES:
            return item + b"\0"
    return None
