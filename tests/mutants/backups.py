"""Bugs in backups, the archive and restores."""

from __future__ import annotations

import pytest

from shardkv.backup import archiver, entry_times, restore
from shardkv.backup.archiver import Archiver
from shardkv.backup.entry_times import EntryTimes


def entries_are_dated_by_wall_clocks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(EntryTimes, "_times", lambda self: self._wall)


def entries_are_dated_by_the_groups_time(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(EntryTimes, "_times", lambda self: self._clock)


def the_archiver_takes_no_readings(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(archiver, "reading_of", lambda *arguments: None)


def the_watermark_claims_a_later_time(patch: pytest.MonkeyPatch) -> None:
    read_clocks = Archiver._read_clocks

    async def read_later_time(*arguments) -> int:
        return await read_clocks(*arguments) + entry_times.TOLERANCE_MS

    patch.setattr(Archiver, "_read_clocks", read_later_time)


def a_restore_cuts_each_log_by_its_own_clock(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(restore, "consistent_cut", lambda cutoffs, events: cutoffs)


def a_restore_aborts_prepared_transactions(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(restore, "writes_of_undecided", lambda *arguments: {})


def a_restore_ignores_the_log_in_the_backup(patch: pytest.MonkeyPatch) -> None:
    async def replay_nothing(*arguments) -> None:
        pass

    patch.setattr(restore.Restore, "_replay_tail", replay_nothing)
