"""The history of the shard map: an append-only log of encoded changes, which is kept for ever. Pure.

The n-th change produces configuration n. Whatever reads the whole history does so in steps.
"""

from array import array
from collections.abc import Iterator
from itertools import takewhile
from typing import NamedTuple

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.codec import MOVES_PER_STEP, change_from_pb, moves_from_pb
from shardkv.shardctrler.shard_map import Config, Gid
from shardkv.wire.util.proto_fields import field_tag, pack_field, unpack_field
from shardkv.wire.util.steps import BYTES_PER_STEP, ITEMS_PER_STEP, Steps, feed_bytes

# The approximate limit on the changes in one reply, and thus in one entry of a group's log.
PAGE_BYTES = 4 << 20


class GroupChange(NamedTuple):
    """A change in which groups have joined or left."""

    at_ms: int
    joined: tuple[Gid, ...]
    left: tuple[Gid, ...]
    num: int


class MapHistory:
    """All changes of the map, each in its original encoding."""

    def __init__(self) -> None:
        # The changes as the first field of a `pb.State`, and the offset of each. With an object per change,
        # every full garbage collection would take longer as the history grows.
        self._fields = bytearray()
        self._offsets = array("Q")
        self._group_changes: list[GroupChange] = []  # This index spares each status a scan of a day's changes.

    def __len__(self) -> int:
        return len(self._offsets)

    def _between(self, since: int, until: int) -> Iterator[bytes]:
        """The changes that lead from configuration `since` to `until`, as far as they exist."""
        for offset in self._offsets[since:until]:
            encoded, _ = unpack_field(self._fields, offset)
            yield encoded

    def append(self, encoded: bytes) -> None:
        self._index(encoded, len(self._fields))
        self._fields += pack_field(pb.State.CHANGES_FIELD_NUMBER, encoded)

    def _index(self, encoded: bytes, offset: int) -> None:
        self._offsets.append(offset)
        outline = pb.ChangeOutline.FromString(encoded)
        if outline.joined or outline.left:
            joined = tuple(group.gid for group in outline.joined)
            self._group_changes.append(GroupChange(outline.at_ms, joined, tuple(outline.left), len(self)))

    def page(self, since: int, limit: int) -> list[bytes]:
        """The changes after configuration `since`, up to `limit` and about `PAGE_BYTES`, but at least one."""
        page: list[bytes] = []
        size = 0
        for encoded in self._between(since, since + limit):
            size += len(encoded)
            if page and size > PAGE_BYTES:
                break
            page.append(encoded)
        return page

    def group_changes_after(self, at_ms: int) -> Iterator[GroupChange]:
        """The joins and leaves after this time, newest first."""
        return takewhile(lambda change: change.at_ms > at_ms, reversed(self._group_changes))

    def last_leave(self, gid: Gid) -> int:
        """The last configuration in which the group left, or 0."""
        return next((change.num for change in reversed(self._group_changes) if gid in change.left), 0)

    def replay(self, num: int) -> Iterator[Config]:
        """Replay the history up to configuration `num` in small steps. Only the last result is complete."""
        config = Config()
        for encoded in self._between(0, num):
            message = pb.Change.FromString(encoded)
            while len(message.moves) > MOVES_PER_STEP and not message.initial:
                config.apply_moves(moves_from_pb(message.moves[:MOVES_PER_STEP]), message.num)
                del message.moves[:MOVES_PER_STEP]
                yield config
            config.apply(change_from_pb(message))
            yield config

    def dump(self) -> Steps[list[bytes]]:
        """Encode the changes as of this call, as the first field of a `pb.State`."""
        return self._copy_fields(len(self._fields))

    def _copy_fields(self, size: int) -> Steps[list[bytes]]:
        parts = []
        for start in range(0, size, BYTES_PER_STEP):
            if start:
                yield
            end = min(start + BYTES_PER_STEP, size)
            parts.append(bytes(self._fields[start:end]))
        return parts

    def load(self, state: memoryview) -> Steps[memoryview]:
        """Take the changes with which an encoded `pb.State` begins, and return its other fields."""
        assert not self._fields, "only an empty history can be loaded"
        tag = field_tag(pb.State.CHANGES_FIELD_NUMBER)
        offset = 0
        while offset < len(state) and state[offset] == tag:
            encoded, end = unpack_field(state, offset)
            self._index(encoded, offset)
            offset = end
            if len(self._offsets) % ITEMS_PER_STEP == 0:
                yield
        yield from feed_bytes(self._fields.extend, [state[:offset]])
        return state[offset:]
