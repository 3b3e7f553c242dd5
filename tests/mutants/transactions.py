"""Bugs in transactions, from their bodies to the state machine."""

from dataclasses import replace
from typing import Any

import pytest

from shardkv.access import authorizer, payloads
from shardkv.client._sync.transactions import Transaction
from shardkv.client.core.operation_table import OperationTable
from shardkv.client.core.operations import TransactionOperation
from shardkv.client.txn.buffer import TransactionBuffer
from shardkv.server import transaction_recovery
from shardkv.server.participant_client import ParticipantClient, Request
from shardkv.shardctrler.access.accounts import User
from shardkv.shardctrler.shard_map import inside
from shardkv.state import machine
from shardkv.state.machine import ShardMachine
from shardkv.state.ownership import ShardDescriptor
from shardkv.state.txn import single_group
from shardkv.state.txn.lock_table import LockTable
from shardkv.state.txn.participant import Participant, ShardParticipants
from shardkv.state.txn.single_group import SingleGroupTransactions
from shardkv.state.writes import FrameWriter
from shardkv.wire.kv import frames
from shardkv.wire.kv.transactions import Body, ParticipantStatus
from shardkv.wire.sessions import SessionEntry


def a_retried_transaction_is_done_anew(patch: pytest.MonkeyPatch) -> None:
    original = ShardMachine._apply_once

    def once(
        self: ShardMachine,
        record: SessionEntry,
        late: bool,
        row: ShardDescriptor,
        writing: FrameWriter,
        marks: LockTable | None,
        seq: int,
        kind: int,
        *rest: bytes,
    ) -> bytes:
        if kind in frames.TRANSACTIONS:
            record.replies.pop(seq, None)
            if seq in record.empty_seqs:
                record.empty_seqs.remove(seq)
        return original(self, record, late, row, writing, marks, seq, kind, *rest)

    patch.setattr(ShardMachine, "_apply_once", once)


def only_local_shards_are_written(patch: pytest.MonkeyPatch) -> None:
    original = SingleGroupTransactions.shards_of

    def shards_of(self: SingleGroupTransactions, body: Body) -> object:
        here = tuple(write for write in body.writes if self.descriptor_of(write[1]) is not None)
        return original(self, replace(body, writes=here))

    patch.setattr(SingleGroupTransactions, "shards_of", shards_of)


def ranges_are_not_checked(patch: pytest.MonkeyPatch) -> None:
    """This allows phantom reads."""
    original = TransactionBuffer.body
    patch.setattr(TransactionBuffer, "body", lambda self: replace(original(self), ranges=()))


def what_was_read_is_not_checked(patch: pytest.MonkeyPatch) -> None:
    original = single_group.evaluate
    patch.setattr(single_group, "evaluate", lambda body, *rest: original(replace(body, expected=()), *rest))


def a_rejection_without_effect_is_cached(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(machine, "UNRECORDED_STATUSES", frozenset())


def writes_overtake_a_transaction_that_has_to_wait(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(FrameWriter, "must_stop", property(lambda self: False))


def transactions_bypass_the_migration_journal(patch: pytest.MonkeyPatch) -> None:
    """This affects transactions in one group."""
    patch.setattr(SingleGroupTransactions, "_journal_changes", lambda self, row, changed: None)


def a_transaction_is_ordered_by_one_key_only(patch: pytest.MonkeyPatch) -> None:
    original = TransactionOperation.__init__

    def begin(self: TransactionOperation, *arguments: Any, **more: Any) -> None:
        original(self, *arguments, **more)
        self.written = {self.key}

    patch.setattr(TransactionOperation, "__init__", begin)


def an_unknown_outcome_is_acknowledged(patch: pytest.MonkeyPatch) -> None:
    """The outcome of a transaction in one group can then no longer be queried."""
    patch.setattr(OperationTable, "_keep_outcome", lambda self, operation: None)


def an_exception_escapes_without_validating_reads(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Transaction, "saw_one_moment", lambda self: True)


def prefixes_restrict_only_the_primary_key(patch: pytest.MonkeyPatch) -> None:
    original = payloads.forbids

    def forbids(user: User, kind: int, key: bytes, value: bytes) -> bool:
        return original(user, frames.PUT if kind in frames.TRANSACTIONS else kind, key, value)

    for module in (payloads, authorizer):
        patch.setattr(module, "forbids", forbids)


def a_merge_commits_in_the_order_of_memory(patch: pytest.MonkeyPatch) -> None:
    """That order differs after a restart, and so do the versions of the writes."""
    original = ShardParticipants.merge

    def merge(self: ShardParticipants, store: Any, other: Any, other_store: Any, is_ordered: bool) -> None:
        original(self, store, other, other_store, is_ordered=False)

    patch.setattr(ShardParticipants, "merge", merge)


def a_split_loses_half_of_a_range_lock(patch: pytest.MonkeyPatch) -> None:
    """A range stays locked only in the shard in which it begins."""
    original = Participant.within

    def within(self: Participant, start: bytes, end: bytes) -> Participant | None:
        ranges = tuple((low, high) for low, high in self.ranges if inside(low, start, end))
        return original(replace(self, ranges=ranges), start, end)

    patch.setattr(Participant, "within", within)


def _assume_for_unreachable_participants(patch: pytest.MonkeyPatch, status: ParticipantStatus) -> None:
    original = ParticipantClient.query_source

    async def query_source(self: ParticipantClient, request: Request) -> ParticipantStatus:
        found = await original(self, request)
        return status if found is None else found

    patch.setattr(ParticipantClient, "query_source", query_source)


def an_unreachable_participant_has_voted_yes(patch: pytest.MonkeyPatch) -> None:
    _assume_for_unreachable_participants(patch, ParticipantStatus.YES)


def an_unreachable_participant_has_aborted(patch: pytest.MonkeyPatch) -> None:
    _assume_for_unreachable_participants(patch, ParticipantStatus.ABORTED)


def a_failed_recovery_is_not_repeated(patch: pytest.MonkeyPatch) -> None:
    """The keys stay locked if the clerk has died."""
    patch.setitem(vars(transaction_recovery.OPTIONS), "retry_seconds", 1e6)
