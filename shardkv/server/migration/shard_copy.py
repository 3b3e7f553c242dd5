"""What a target's leader keeps in memory while it copies a shard. A new leader starts without any of it.

The target's leader pulls a shard in chunks (`target.py`): pages of key-value pairs, or SST files (`tables.py`).
"""

from collections.abc import Callable
from dataclasses import dataclass

from shardkv import shardkv_pb2 as pb
from shardkv.server.migration.copy_progress import CopyProgress
from shardkv.server.migration.pacing import CounterRate
from shardkv.server.migration.pipeline import ChunkPipeline
from shardkv.shardctrler.shard_map import Group
from shardkv.state import layout
from shardkv.state.codec import cursor_from_pb, items_of
from shardkv.state.commands import split_table
from shardkv.state.ownership import START, Cursor
from shardkv.state.table_sizing import TableSizer
from shardkv.wire.status import Arrival, ShardStatus


class ShardCopy:
    """The state of one incoming copy."""

    def __init__(self, now: Callable[[], float]) -> None:
        self.progress = CopyProgress(now)
        self.pipeline = ChunkPipeline()
        self.table_sizer = TableSizer()  # It limits the size of tables by how long their commits take.
        self.write_rate = CounterRate(0.0)  # The clients' writes to the shard.
        self.received_at = now()  # When the latest reply of the source arrived.
        self.pull_seconds = 0.0  # How long the latest pull took.
        self.pulled_pages = 1  # How many pages the latest pull was allowed to have.
        self.expects_log_reader = False  # Whether the source has reported that its log is being read.
        self.awaits_tables = False  # Whether it waits until another copy has sent its tables.
        self._data_bytes = 0  # The keys and values that this leader has proposed.
        self._has_first_chunk = False  # Whether this leader has begun the copy.

    def count(self, chunk: Chunk) -> None:
        """Count a chunk before it is proposed, because the shard may be served as soon as that commits."""
        if chunk.start == START:  # The copy may be starting over.
            self._data_bytes, self._has_first_chunk = 0, True
        self._data_bytes += chunk.data_bytes

    def arrival(self, epoch: int) -> Arrival:
        return Arrival(epoch=epoch, bytes=self._data_bytes, partial=not self._has_first_chunk)

    def status(self) -> ShardStatus:
        """The fields that the copy adds to the status of its shard."""
        status = self.progress.status()
        if self.awaits_tables:
            status.copying = "waiting for its turn"
        return status


@dataclass(frozen=True, slots=True)
class Chunk:
    """A page or a table, as the source has sent it."""

    source: Group
    request: pb.PullRequest
    reply: pb.PullReply
    table_data: bytes | memoryview  # The SST file, which is empty for a page.
    keys: list[bytes]  # The keys that the target handles one by one: those of a page, or a table's with a TTL.
    size: int  # The bytes before compression.
    data_bytes: int  # Those of the shard's keys and values, without client sessions and the like.
    received_at: float

    @property
    def paced_bytes(self) -> int:
        """The bytes that count toward a rate limit. A table's keys with a TTL are sent twice."""
        return self.size + (sum(map(len, self.keys)) if self.table_data else 0)

    @classmethod
    def parse(cls, source: Group, request: pb.PullRequest, body: bytes, received_at: float) -> Chunk:
        """Parse the reply to a pull. Raises DecodeError, MalformedFrame."""
        table_data, packed = split_table(body)
        reply = pb.PullReply.FromString(packed)
        items = items_of(reply)
        keys = [*items, *reply.table.timed]
        first, end = layout.data_range(request.start, request.end)
        page_bytes = sum(len(key) + len(value) for key, value in items.items() if value and first <= key < end)
        size = reply.table_bytes or len(body)  # Only a table is compressed.
        return cls(
            source=source,
            request=request,
            reply=reply,
            table_data=table_data,
            keys=keys,
            size=size,
            data_bytes=reply.table_bytes + page_bytes,
            received_at=received_at,
        )

    @property
    def start(self) -> Cursor:
        """The cursor of the request. The descriptor's cursor may have changed during the call."""
        return cursor_from_pb(getattr(self.request, "from"))

    @property
    def end(self) -> Cursor:
        return cursor_from_pb(self.reply.next)

    @property
    def is_table(self) -> bool:
        return self.reply.HasField("table")
