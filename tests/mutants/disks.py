"""Bugs in durability and integrity: checkpoints, log segments, snapshots, identities and memberships."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from shardkv.raft import disk, replica
from shardkv.raft.catch_up.snapshot import SnapshotSink, _IncomingSnapshot
from shardkv.raft.disk import RealDirectory
from shardkv.raft.interfaces import Directory
from shardkv.raft.membership import reconfigure
from shardkv.raft.node import Node
from shardkv.raft.protocol import core
from shardkv.raft.protocol.core import Raft
from shardkv.raft.protocol.membership import Membership, MembershipHistory
from shardkv.raft.protocol.messages import Envelope, Index, SnapshotMeta, Term
from shardkv.raft.protocol.progress import Progress
from shardkv.raft.wal import RecoveredLog, Wal
from shardkv.storage import checkpoint
from shardkv.storage.checkpoint import CheckpointSource
from shardkv.storage.database import RocksOptions, open_database, rocks_options
from shardkv.storage.tables import Throttle, no_throttle, read_applied
from shardkv_ops.process.directory import identity
from shardkv_ops.process.directory.identity import Identity


def received_blocks_are_not_verified(patch: pytest.MonkeyPatch) -> None:
    def unread(
        path: Path, options: RocksOptions, throttle: Throttle = no_throttle, is_urgent: bool = False
    ) -> SnapshotMeta:
        database = open_database(path, rocks_options(options, None), is_read_only=True)
        try:
            return read_applied(database)
        finally:
            database.close()

    patch.setattr(checkpoint, "verify_blocks", unread)


def a_rejected_sender_does_not_check_its_files(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(CheckpointSource, "_find_corruption", lambda source, rejected: None)


def segments_are_deleted_newest_first(patch: pytest.MonkeyPatch) -> None:
    original = RealDirectory.remove

    async def remove(self: RealDirectory, names: Sequence[str]) -> None:
        await original(self, names[::-1])

    patch.setattr(RealDirectory, "remove", remove)


def directories_above_a_log_are_not_synced(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(disk, "_sync_ancestors", lambda path: None)


def a_restart_may_name_other_members(patch: pytest.MonkeyPatch) -> None:
    original = identity.adopt_directory

    async def adopt(directory: Directory, wanted: Identity, where: str) -> Identity:
        is_new = "identity.json" not in directory.names()
        return await original(directory, wanted if is_new else replace(wanted, first={}), where)

    patch.setattr(identity, "adopt_directory", adopt)


def a_dropped_log_names_the_members(patch: pytest.MonkeyPatch) -> None:
    dropped: dict[int, RecoveredLog] = {}
    follow, make = replica.align_log_with_state, replica.recovered_core

    def follow_state(recovered: RecoveredLog, applied: SnapshotMeta) -> bool:
        dropped[id(recovered)] = replace(recovered, entries=list(recovered.entries))
        return follow(recovered, applied)

    def recovered_core(
        node: int, recovered: RecoveredLog, applied: SnapshotMeta, known: Membership, *rest: object
    ) -> Raft:
        made = make(node, recovered, applied, known, *rest)  # type: ignore[arg-type]
        made.memberships = MembershipHistory(applied.index, known, dropped.pop(id(recovered)).entries)
        return made

    patch.setattr(replica, "align_log_with_state", follow_state)
    patch.setattr(replica, "recovered_core", recovered_core)


def a_fault_of_the_core_is_swallowed(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Node, "fail", lambda self, error: None)


def messages_from_peers_are_not_validated(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(core, "check_against_state", lambda raft, envelope: None)


def a_newer_term_ends_the_promise_to_a_leader(patch: pytest.MonkeyPatch) -> None:
    original = Raft._handle_newer_term

    def take(self: Raft, envelope: Envelope) -> bool:
        term = self.term
        taken = original(self, envelope)
        if self.term > term:
            self.timer.on_leader_lost()
            self.lease_promise.holds = False
        return taken

    patch.setattr(Raft, "_handle_newer_term", take)


def a_snapshot_is_acknowledged_before_the_log_follows(patch: pytest.MonkeyPatch) -> None:
    original = Node._install

    def install(self: Node, meta: SnapshotMeta, sink: SnapshotSink) -> None:
        original(self, meta, sink)
        self.writer.base_is_durable.set()
        self.core.log.durable_index = max(self.core.log.durable_index, meta.index)

    patch.setattr(Node, "_install", install)


def snapshots_are_opened_for_absent_followers(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Progress, "may_get_snapshot", property(lambda self: True))


def a_new_address_changes_nothing(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(reconfigure._Change, "pending_addresses", lambda self, current: {})


def what_was_received_stays(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(_IncomingSnapshot, "abort", lambda self: None)


def members_change_while_a_voter_has_no_state(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(reconfigure, "_is_being_repaired", lambda leader, voters: False)


def the_segment_of_the_base_entry_is_deleted(patch: pytest.MonkeyPatch) -> None:
    original = Wal.set_base

    async def set_base(self: Wal, index: Index, term: Term) -> None:
        for segment in self._segments[:-1]:
            segment.last_index -= segment.last_index == index
        await original(self, index, term)

    patch.setattr(Wal, "set_base", set_base)
