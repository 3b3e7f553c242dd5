"""Bugs in the versions of keys, in conditional writes, and in the change log."""

import pytest

from shardkv.client.txn.atomic import AtomicBuilder
from shardkv.client.watches.manager import TokenSource
from shardkv.state import writes
from shardkv.state.change_buffer import ChangesGone
from shardkv.state.change_log_reader import ChangeLogReader
from shardkv.state.machine import ShardMachine
from shardkv.wire.kv.versions import ANY_VERSION
from tests.sim.checks import hand_overs

# ---- Versions only rise


def a_migration_leaves_the_counter_behind(patch: pytest.MonkeyPatch) -> None:
    original = ShardMachine._install_chunk

    def install(self, chunk, index):
        chunk.last_fence = 0
        return original(self, chunk, index)

    patch.setattr(ShardMachine, "_install_chunk", install)
    # That check would end the seed before any caller could see a version fall.
    patch.setattr(hand_overs, "_version_differences", lambda *states: ())


def a_recovery_keeps_the_old_versions(patch: pytest.MonkeyPatch) -> None:
    _without_base_versions(patch, "_skip_fencing_tokens")


def a_restore_keeps_the_old_versions(patch: pytest.MonkeyPatch) -> None:
    _without_base_versions(patch, "_restore")


def _without_base_versions(patch: pytest.MonkeyPatch, step: str) -> None:
    original = getattr(ShardMachine, step)

    def without_base_versions(self, *arguments):
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(ShardMachine, "_raise_base_versions", lambda self, descriptors: None)
            return original(self, *arguments)

    patch.setattr(ShardMachine, step, without_base_versions)


# ---- At most one conditional write succeeds


def a_conditional_write_ignores_its_version(patch: pytest.MonkeyPatch) -> None:
    original = writes.unpack_if_version
    patch.setattr(writes, "unpack_if_version", lambda value: (ANY_VERSION, *original(value)[1:]))


def a_transaction_ignores_its_version(patch: pytest.MonkeyPatch) -> None:
    original = AtomicBuilder.expect_version
    patch.setattr(AtomicBuilder, "expect_version", lambda self, key, version: original(self, key, ANY_VERSION))


# ---- A resumed watch delivers each change exactly once


def a_page_of_the_change_log_lacks_its_first_row(patch: pytest.MonkeyPatch) -> None:
    original = ChangeLogReader.rows_after

    def rows_after(self, after):
        rows, last = original(self, after)
        return rows[bool(rows and rows[0][1].keys) :], last

    patch.setattr(ChangeLogReader, "rows_after", rows_after)


def a_token_resumes_before_its_change(patch: pytest.MonkeyPatch) -> None:
    original = TokenSource._cursor_after
    patch.setattr(TokenSource, "_cursor_after", lambda self, number: original(self, max(0, number - 1)))


def the_change_log_is_never_read(patch: pytest.MonkeyPatch) -> None:
    def page_after(self, ranges, after):
        raise ChangesGone

    patch.setattr(ChangeLogReader, "page_after", page_after)
