"""Bugs in elections, replication, snapshots and storage of one Raft group."""

import asyncio
import sys
from collections import deque
from dataclasses import replace
from types import SimpleNamespace

import pytest

from shardkv.raft import replica, transport, wal
from shardkv.raft.catch_up.snapshot import SnapshotReceiver
from shardkv.raft.machine import InMemoryMachine
from shardkv.raft.membership import reconfigure
from shardkv.raft.protocol import elections, membership, replication
from shardkv.raft.protocol.core import Raft
from shardkv.raft.protocol.log import Log
from shardkv.raft.protocol.messages import AppendEntries, Entry, EntryKind, Envelope, RequestVote, SnapshotMeta
from shardkv.raft.protocol.pace import Pace
from shardkv.raft.protocol.ready import DeferredMessage, Outbox, Write
from shardkv.raft.protocol.state import Leader, RaftState
from shardkv.raft.wal import RecoveredLog
from shardkv.storage import tables
from shardkv.wire.util import checked_file
from tests.sim.checks.raft_files import pack_state
from tests.sim.environment.disk import SimDirectory, SimFile

# ---- Raft


def a_term_is_forgotten_in_a_crash(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(wal, "_pack_hard_state", lambda s: wal.HARD_STATE.pack(wal.RECORD_HARD_STATE, 0, 0))


def a_vote_is_forgotten_in_a_crash(patch: pytest.MonkeyPatch) -> None:
    original = Raft.__init__

    def init(self: Raft, *arguments, **options) -> None:  # type: ignore[no-untyped-def]
        original(self, *arguments, **options)
        self.voted_for = 0

    patch.setattr(Raft, "__init__", init)


def votes_for_everybody(patch: pytest.MonkeyPatch) -> None:
    original = elections.on_request_vote

    def on_request_vote(raft: RaftState, sender: int, term: int, message: RequestVote) -> None:
        if not message.pre and not raft.is_leader:
            raft.voted_for = 0
        original(raft, sender, term, message)

    patch.setattr(elections, "on_request_vote", on_request_vote)


def compares_lengths_before_terms(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Log, "is_up_to_date", lambda self, i, t: (i, t) >= (self.last_index, self.last_term))


def votes_for_shorter_logs(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Log, "is_up_to_date", lambda self, index, term: True)


def replies_before_the_sync(patch: pytest.MonkeyPatch) -> None:
    def promise(self: Outbox, to: int, term: int, message: DeferredMessage) -> None:
        if isinstance(message, RequestVote):
            self.deferred.append(Envelope(self._id, to, term, message))
        else:
            self._messages.append(Envelope(self._id, to, term, message))

    patch.setattr(Outbox, "send_after_write", promise)


def does_not_truncate_a_conflict(patch: pytest.MonkeyPatch) -> None:
    original = replication.on_append_entries

    def on_append(raft: RaftState, sender: int, message: AppendEntries) -> None:
        fresh = tuple(entry for entry in message.entries if entry.index > raft.log.last_index)
        if fresh:
            start = fresh[0].index - 1
            message = replace(
                message,
                prev_log_index=start,
                prev_log_term=raft.log.term_at(start) or 0,
                entries=tuple(replace(e, term=max(e.term, raft.log.last_term)) for e in fresh),
            )
        original(raft, sender, message)

    patch.setattr(replication, "on_append_entries", on_append)


def an_old_append_truncates(patch: pytest.MonkeyPatch) -> None:
    original = replication.on_append_entries

    def on_append(raft: RaftState, sender: int, message: AppendEntries) -> None:
        end = message.prev_log_index + len(message.entries)
        if message.entries and raft.commit_index <= end < raft.log.last_index:
            raft.log.truncate(max(end, raft.commit_index) + 1)
        original(raft, sender, message)

    patch.setattr(replication, "on_append_entries", on_append)


def a_change_of_members_undoes_another(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(reconfigure._Change, "check", lambda self, current: None)


def a_minority_is_enough(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(membership, "majority", lambda count: max(1, count // 2))


def commits_older_terms_by_counting(patch: pytest.MonkeyPatch) -> None:
    """Figure 8 of the Raft paper."""
    original = replication.advance_commit

    def advance(raft: RaftState) -> None:
        if isinstance(raft.role, Leader):
            match = {node: peer.match_index for node, peer in raft.role.progress.items()}
            match[raft.id] = raft.log.durable_index
            old = min(membership.quorum_index(raft.membership, match), raft.role.term_start - 1)
            raft.commit_index = max(raft.commit_index, old)
        original(raft)

    patch.setattr(replication, "advance_commit", advance)


def counts_itself_before_the_sync(patch: pytest.MonkeyPatch) -> None:
    original = membership.quorum_index

    def counting(membership, match):  # type: ignore[no-untyped-def]
        leader = sys._getframe(1).f_locals.get("raft")
        if sys._getframe(1).f_code.co_name == "advance_commit":
            assert leader is not None
            match = match | {leader.id: leader.log.last_index}
        return original(membership, match)

    patch.setattr(replication, "quorum_index", counting)
    written = replication.on_match

    def on_match(raft: RaftState, leader, sender, peer, index):  # type: ignore[no-untyped-def]
        written(raft, leader, sender, peer, index)
        replication.advance_commit(raft)

    patch.setattr(replication, "on_match", on_match)
    # Entries must also be applied before they are on the local disk, or that guard would hide the bug.
    patch.setattr(Raft, "_take_committed", _take_without_disk)


def _take_without_disk(self: Raft):  # type: ignore[no-untyped-def]
    if self.commit_index <= self.delivered_index:
        return ()
    entries = self.log.slice(self.delivered_index + 1, self.commit_index + 1, self.options.max_apply_bytes)
    self.delivered_index = entries[-1].index
    return entries


def a_snapshot_rolls_back(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Raft, "needs_snapshot", lambda self, index: True)

    def wanted(self: SnapshotReceiver, chunk, term):  # type: ignore[no-untyped-def]
        self._is_needed = lambda index: True
        return received(self, chunk, term)

    received = SnapshotReceiver.receive
    patch.setattr(SnapshotReceiver, "receive", wanted)


def a_torn_tail_is_left(patch: pytest.MonkeyPatch) -> None:
    async def rewrite_tail(self, name: str, offset: int, data: bytes) -> None:  # type: ignore[no-untyped-def]
        return None

    patch.setattr(SimDirectory, "rewrite_tail", rewrite_tail)


def the_log_goes_before_the_state_is_durable(patch: pytest.MonkeyPatch) -> None:
    async def flush(self: InMemoryMachine) -> int:
        return self.applied.index

    patch.setattr(InMemoryMachine, "flush", flush)


def the_applied_index_runs_ahead_of_the_data(patch: pytest.MonkeyPatch) -> None:
    """The applied index and the data are stored separately, as in etcd's issue 13766."""

    async def flush(self: InMemoryMachine) -> int:
        async with self._writing:
            data = self.dump()
            await asyncio.sleep(0.01)
            await self._make_durable(self._applied, pack_state(self._applied, data))
            return self._durable

    patch.setattr(InMemoryMachine, "flush", flush)


def the_data_runs_ahead_of_the_applied_index(patch: pytest.MonkeyPatch) -> None:
    """Entries are applied twice after a crash. Deduplication hides this from the clients of a cluster."""

    async def flush(self: InMemoryMachine) -> int:
        async with self._writing:
            meta = self._applied
            await asyncio.sleep(0.01)
            await self._make_durable(meta, pack_state(meta, self.dump()))
            return self._durable

    patch.setattr(InMemoryMachine, "flush", flush)


# ---- Replies after appends, durability and checksums


def the_log_does_not_follow_an_installed_snapshot(patch: pytest.MonkeyPatch) -> None:
    """After a crash between the two steps, the replica keeps entries that the snapshot has made obsolete."""

    def follow(recovered: RecoveredLog, applied: SnapshotMeta) -> bool:
        missing = applied.index - recovered.last_index
        recovered.entries += [Entry(recovered.last_index + 1, 0, EntryKind.NOOP, b"") for _ in range(missing)]
        return False

    patch.setattr(replica, "align_log_with_state", follow)


def writes_in_flight_are_clamped_one_too_high(patch: pytest.MonkeyPatch) -> None:
    original = Log.truncate

    def truncate(self: Log, index: int) -> None:
        in_flight = list(self._in_flight)
        original(self, index)
        self._in_flight = deque(min(last, index) for last in in_flight)

    patch.setattr(Log, "truncate", truncate)


def a_deferred_reply_gets_a_newer_term(patch: pytest.MonkeyPatch) -> None:
    original = Raft.on_write_durable

    def written(self: Raft, write: Write) -> None:
        original(self, write)
        promises = tuple(
            replace(promise, term=max(promise.term, self.term)) for promise in write.deferred_messages
        )
        object.__setattr__(write, "deferred_messages", promises)

    patch.setattr(Raft, "on_write_durable", written)


def requests_votes_before_the_sync(patch: pytest.MonkeyPatch) -> None:
    original = Outbox.send_after_write

    def promise(self: Outbox, to: int, term: int, message: DeferredMessage) -> None:
        if isinstance(message, RequestVote):
            self._messages.append(Envelope(self._id, to, term, message))
        else:
            original(self, to, term, message)

    patch.setattr(Outbox, "send_after_write", promise)


def the_header_of_the_state_file_is_unchecked(patch: pytest.MonkeyPatch) -> None:
    original = checked_file._checksum
    patch.setattr(checked_file, "_checksum", lambda header, *parts: original(b"", *[p[16:] for p in parts]))


def the_status_of_an_iterator_is_unchecked(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(tables, "check_ended", lambda iterator: None)


def no_sync_at_append(patch: pytest.MonkeyPatch) -> None:
    async def append(self: SimFile, data: bytes) -> None:
        self._content.write(len(self._content.cached), data)
        await asyncio.sleep(0.001)

    patch.setattr(SimFile, "append", append)


def no_directory_sync_after_a_rename(patch: pytest.MonkeyPatch) -> None:
    async def sync_names(self: SimDirectory) -> None:
        await asyncio.sleep(0.001)

    patch.setattr(SimDirectory, "_sync_names", sync_names)


def unsynced_data_counts_as_durable_after_a_restart(patch: pytest.MonkeyPatch) -> None:
    """A killed process wrote data and never synced it, and the next process relies on what it reads."""

    async def rewrite_tail(self: SimDirectory, name: str, offset: int, data: bytes) -> None:
        content = self._disk._names[name]
        content.truncate(offset)
        content.cached[offset:] = data

    patch.setattr(SimDirectory, "rewrite_tail", rewrite_tail)


def the_checksum_of_messages_is_unchecked(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(transport, "google_crc32c", SimpleNamespace(value=lambda body: 0))


def the_number_of_a_stream_is_unchecked(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SnapshotReceiver, "_is_newest", lambda self, stream, term: True)


def campaigns_without_a_state(patch: pytest.MonkeyPatch) -> None:
    original = elections.campaign

    def campaign(raft: RaftState, pre: bool, transfer: bool = False) -> None:
        raft.state_lost = False
        original(raft, pre, transfer)

    patch.setattr(elections, "campaign", campaign)


def keeps_leading_while_its_disk_hangs(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Pace, "_give_way", lambda *arguments: None)
