"""The history of the shard map: an append-only log of encoded changes, which is kept for ever. Pure.

The n-th change produces configuration n. Whatever reads the whole history does so in steps.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import takewhile
from typing import NamedTuple

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.codec import change_from_pb
from shardkv.shardctrler.shard_map import Config, Gid
from shardkv.wire.util.proto_fields import field_tag, pack_field, unpack_field
from shardkv.wire.util.steps import ITEMS_PER_STEP, Steps, map_batches

MOVES_PER_STEP = 200  # `replay` applies this many moves per step, which takes about a millisecond.
# The approximate limit on the changes in one reply, and thus in one entry of a group's log.
PAGE_BYTES = 4 << 20


class GroupChange(NamedTuple):
    """A change in which groups have joined or left."""

    at_ms: int
    joined: tuple[Gid, ...]
    left: tuple[Gid, ...]


class MapHistory:
    """All changes of the map, each in its original encoding."""

    def __init__(self) -> None:
        self._changes: list[bytes] = []
        self._group_changes: list[GroupChange] = []  # This index spares each status a scan of a day's changes.

    def __len__(self) -> int:
        return len(self._changes)

    def append(self, encoded: bytes) -> None:
        self._changes.append(encoded)
        outline = pb.ChangeOutline.FromString(encoded)
        if outline.joined or outline.left:
            joined = tuple(group.gid for group in outline.joined)
            self._group_changes.append(GroupChange(outline.at_ms, joined, tuple(outline.left)))

    def page(self, since: int, limit: int) -> list[bytes]:
        """The changes after configuration `since`, up to `limit` and about `PAGE_BYTES`, but at least one."""
        page: list[bytes] = []
        size = 0
        for encoded in self._changes[since : since + limit]:
            size += len(encoded)
            if page and size > PAGE_BYTES:
                break
            page.append(encoded)
        return page

    def group_changes_after(self, at_ms: int) -> Iterator[GroupChange]:
        """The joins and leaves after this time, newest first."""
        return takewhile(lambda change: change.at_ms > at_ms, reversed(self._group_changes))

    def replay(self, num: int) -> Iterator[Config]:
        """Replay the history up to configuration `num` in small steps. Only the last result is complete."""
        config = Config()
        for encoded in self._changes[:num]:
            message = pb.Change.FromString(encoded)
            while len(message.moves) > MOVES_PER_STEP and not message.initial:
                config.apply(change_from_pb(pb.Change(num=message.num, moves=message.moves[:MOVES_PER_STEP])))
                config.num -= 1  # The remaining moves of this change follow.
                del message.moves[:MOVES_PER_STEP]
                yield config
            config.apply(change_from_pb(message))
            yield config

    def dump(self) -> Steps[list[bytes]]:
        """Encode the changes as of this call, as the first field of a `pb.State`."""

        def encode(changes: Sequence[bytes]) -> bytes:
            return b"".join(pack_field(pb.State.CHANGES_FIELD_NUMBER, change) for change in changes)

        return map_batches(encode, self._changes.copy())

    def load(self, state: memoryview) -> Steps[memoryview]:
        """Append the changes with which an encoded `pb.State` begins, and return its other fields."""
        tag = field_tag(pb.State.CHANGES_FIELD_NUMBER)
        offset = 0
        while offset < len(state) and state[offset] == tag:
            encoded, offset = unpack_field(state, offset)
            self.append(encoded)
            if len(self._changes) % ITEMS_PER_STEP == 0:
                yield
        return state[offset:]
