"""Reads shard descriptors from the engine, which keeps one for every shard that the group has ever had.

Only the active ones are held in memory (`ownership.py`). Both kinds have the same keys, so a start must read
all rows once to tell them apart. It decodes only the active ones.
"""

from collections.abc import Iterator, Sequence

from shardkv import shardkv_pb2 as pb
from shardkv.shardctrler.shard_map import ShardId
from shardkv.state import layout
from shardkv.state.codec import decode_descriptor
from shardkv.state.ownership import FormerShards, ShardDescriptor, is_active
from shardkv.storage.engine import Engine


class StoredDescriptors:
    """The engine's rows of descriptors. It implements `ownership.DescriptorStore`."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def load(self) -> tuple[dict[ShardId, ShardDescriptor], FormerShards]:
        """The active descriptors, and the access to all others."""
        active = {}
        former = FormerShards(self)
        for value in self._values():
            row = pb.ShardRow.FromString(value)
            if is_active(row):
                active[row.shard] = decode_descriptor(value)
            else:
                former.add(row.shard)
        return active, former

    def read(self, shards: Sequence[ShardId]) -> list[ShardDescriptor]:
        values = self._engine.multi_get([layout.descriptor_key(shard) for shard in shards])
        return [decode_descriptor(value) for value in values if value is not None]

    def shards(self) -> list[ShardId]:
        return [pb.ShardRow.FromString(value).shard for value in self._values()]

    def _values(self) -> Iterator[bytes]:
        return (value for _, value in self._engine.scan(layout.DESCRIPTOR, layout.DESCRIPTOR + b"\xff"))
