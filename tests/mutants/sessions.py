"""Bugs in session entries (deduplication), replicated time, the order of writes, operations and ranges."""

from collections.abc import Iterator

import pytest

from shardkv import shardkv_pb2 as kv
from shardkv.client.core.in_doubt import InDoubtWrites
from shardkv.client.core.operation_table import OperationTable
from shardkv.client.core.operations import BULK_LANE, Operation
from shardkv.client.core.requests import ScanPager
from shardkv.client.core.transport.batcher import Batcher
from shardkv.client.core.transport.replies import ReplyHandler
from shardkv.raft.protocol.clock import ReplicatedClock
from shardkv.server.reads.budget import Budget
from shardkv.server.writes import admission
from shardkv.shardctrler import history
from shardkv.state import deduplication, journal, layout
from shardkv.state.deduplication import SessionStore
from shardkv.state.machine import ShardMachine
from shardkv.state.ownership import Effect, ShardDescriptor
from shardkv.state.writes import FrameWriter
from shardkv.storage.engine import Engine, WriteBatch
from shardkv.wire.calls import Code
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import Section
from shardkv.wire.sessions import SessionEntry


def sessions_expire_by_their_creation(patch: pytest.MonkeyPatch) -> None:
    original = ShardMachine._session_entry_for

    def entry_for(
        self: ShardMachine, used_ms: int, descriptor: ShardDescriptor, session: bytes, acked_below: int
    ) -> SessionEntry:
        known = self._sessions.find(descriptor, session)
        return original(self, known.used_ms if known is not None else used_ms, descriptor, session, acked_below)

    patch.setattr(ShardMachine, "_session_entry_for", entry_for)


def a_retry_gets_a_new_issue_time(patch: pytest.MonkeyPatch) -> None:
    original = Batcher._send_frame

    def attempt(self: Batcher, operations: tuple[Operation, ...]) -> None:
        for operation in operations:
            operation.issued_ms = 0
        original(self, operations)

    patch.setattr(Batcher, "_send_frame", attempt)


def the_target_ignores_the_clock_of_the_source(patch: pytest.MonkeyPatch) -> None:
    original = ShardMachine._install_chunk

    def install(self: ShardMachine, chunk: kv.Install, index: int) -> tuple[list[Effect], bool]:
        chunk.clock_ms = 0
        return original(self, chunk, index)

    patch.setattr(ShardMachine, "_install_chunk", install)


def acknowledged_duplicates_are_applied(patch: pytest.MonkeyPatch) -> None:
    original = ShardMachine._apply_once

    def once(
        self: ShardMachine,
        record: SessionEntry,
        late: bool,
        row: ShardDescriptor,
        writing: FrameWriter,
        *write: int | bytes,
    ) -> bytes:
        below, record.acked_below = record.acked_below, 0
        try:
            return original(self, record, late, row, writing, *write)  # type: ignore[arg-type]
        finally:
            record.acked_below = below

    patch.setattr(ShardMachine, "_apply_once", once)


def cas_takes_absent_for_empty(patch: pytest.MonkeyPatch) -> None:
    original = FrameWriter._compare_and_swap

    def swap(self: FrameWriter, row: ShardDescriptor, key: bytes, value: bytes, *rest: int) -> bytes:
        expected, new = frames.unpack_cas(value)
        held = self._batch.value(key)
        if not expected and not held:
            value = frames.pack_cas(held, new)
        return original(self, row, key, value, *rest)

    patch.setattr(FrameWriter, "_compare_and_swap", swap)


def a_merge_overwrites_the_session_of_the_target(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(deduplication, "_merge_encoded", lambda own, theirs: theirs)


def a_page_of_a_scan_repeats_the_last_pair(patch: pytest.MonkeyPatch) -> None:
    original = ScanPager.on_page

    def take(self: ScanPager, page: bytes) -> list[tuple[bytes, bytes]]:
        pairs = original(self, page)
        if pairs and not self._finished:
            self._start = pairs[-1][0]
        return pairs

    patch.setattr(ScanPager, "on_page", take)


def a_range_delete_takes_its_end(patch: pytest.MonkeyPatch) -> None:
    original = WriteBatch.delete_range
    patch.setattr(WriteBatch, "delete_range", lambda self, start, end: original(self, start, end + b"\0"))


def new_numbers_after_lost_leadership(patch: pytest.MonkeyPatch) -> None:
    original = ReplyHandler._on_frame_rejected

    def refused(
        self: ReplyHandler,
        operations: tuple[Operation, ...],
        code: Code,
        text: str,
        *addresses: tuple[str, ...] | str,
    ) -> None:
        if code is Code.RETRY:
            for operation in operations:
                if operation.session is not None:
                    operation.session.assign_numbers([operation])
        original(self, operations, code, text, *addresses)  # type: ignore[arg-type]

    patch.setattr(ReplyHandler, "_on_frame_rejected", refused)


def session_reads_bypass_the_batch(patch: pytest.MonkeyPatch) -> None:
    original = SessionStore.find

    def find(self: SessionStore, row: ShardDescriptor, session: bytes) -> SessionEntry | None:
        batch, self._batch = self._batch, WriteBatch(self._batch._engine)
        try:
            return original(self, row, session)
        finally:
            self._batch = batch

    patch.setattr(SessionStore, "find", find)


def a_wall_clock_is_the_time_of_the_group(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        ReplicatedClock, "stamp_ms", lambda self, applied_ms, client_ms=0: max(applied_ms, self.wall_ms())
    )


def one_rejection_fails_the_whole_frame(patch: pytest.MonkeyPatch) -> None:
    original = admission._admission_statuses

    def admission_statuses(section: Section, *rest: object) -> bytes:
        statuses = original(section, *rest)
        return bytes([max(statuses)]) * len(statuses)

    patch.setattr(admission, "_admission_statuses", admission_statuses)


def a_reply_has_no_size_limit(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Budget, "fits", lambda self, size: True)
    patch.setattr(Budget, "is_spent", property(lambda self: False))


def a_long_frame_never_yields(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Budget, "slice_is_spent", property(lambda self: False))


def a_cancelled_write_is_sent_later(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(OperationTable, "should_send_cancelled", lambda self, operation: True)


def a_later_write_does_not_wait(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Operation, "may_send_or_block", lambda self, frame=-1: True)


def a_later_call_does_not_wait_for_an_in_doubt_write(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(InDoubtWrites, "ahead_of", lambda self, write, may_overtake: [])


def writes_are_ordered_only_within_a_lane(patch: pytest.MonkeyPatch) -> None:
    original = Operation._may_follow

    def may_follow(self: Operation, predecessor: Operation, frame: int) -> bool:
        is_in_other_lane = bool((self.lane_bits ^ predecessor.lane_bits) & BULK_LANE)
        return is_in_other_lane or original(self, predecessor, frame)

    patch.setattr(Operation, "_may_follow", may_follow)


def the_journal_has_an_item_for_each_write(patch: pytest.MonkeyPatch) -> None:
    def note(batch: WriteBatch, row: ShardDescriptor, items: list[bytes]) -> None:
        for item in items:
            batch.put(layout.journal_key(row.shard, row.journal_length), item)
            row.journal_length += 1

    patch.setattr(journal, "append_items", note)


def a_chunk_omits_what_a_frame_changed_behind_its_boundary(patch: pytest.MonkeyPatch) -> None:
    original = journal.since

    def since(engine: Engine, shard: int, position: int) -> Iterator[tuple[int, bytes]]:
        entries = engine.scan(*layout.journal_range(shard, position))
        first = next((layout.journal_position(place) for place, _ in entries), 1 << 62)
        return ((at, item) for at, item in original(engine, shard, position) if at >= first)

    patch.setattr(journal, "since", since)


def changes_are_paged_by_their_number(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(history, "PAGE_BYTES", 1 << 40)
