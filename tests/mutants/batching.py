"""Bugs in group commit and in batched gets."""

from collections import deque
from collections.abc import Iterable
from functools import partial

import pytest

from shardkv.raft.errors import RaftError
from shardkv.server.reads.batched_gets import BatchedGets
from shardkv.server.writes import group_commit
from shardkv.server.writes.group_commit import GroupCommitOptions, OnResult
from shardkv.wire.kv.small_frames import split_reply


def merged_writes_get_each_others_results(patch: pytest.MonkeyPatch) -> None:
    def reversed_replies(reply: bytes, section_counts: Iterable[int]) -> list[bytes]:
        return list(split_reply(reply, section_counts))[::-1]

    patch.setattr(group_commit, "split_reply", reversed_replies)


def an_old_write_is_merged_with_new_ones(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(group_commit, "GroupCommitOptions", partial(GroupCommitOptions, max_clock_offset=2.0))


def merged_appends_are_not_counted(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(group_commit, "FRAME_BYTES", 1 << 40)


def a_get_joins_the_barrier_in_flight(patch: pytest.MonkeyPatch) -> None:
    original = BatchedGets._finish

    def finish(
        self: BatchedGets, batch: deque[tuple[bytes, int, bytes, str, OnResult]], result: bytes | RaftError
    ) -> None:
        batch.extend(self._waiting)
        self._waiting.clear()
        original(self, batch, result)

    patch.setattr(BatchedGets, "_finish", finish)
