"""Bugs in backups, the archive and restores."""

import pytest

from shardkv.raft.compaction import LogCompactor
from shardkv.raft.quiet_groups.log_aging import last_aged_index
from shardkv_addons.backup.archiving.admission import Admission
from shardkv_addons.backup.archiving.archiver import Archiver
from shardkv_addons.backup.archiving.roster import Member, Roster, Stage
from shardkv_addons.backup.archiving.watermarks import Watermarks
from shardkv_addons.backup.history import entry_times
from shardkv_addons.backup.history.entry_times import EntryTimes
from shardkv_addons.backup.history.log_samples import LogSamples
from shardkv_addons.backup.manifest import BackupError
from shardkv_addons.backup.restoring import restore
from shardkv_addons.backup.restoring.rebuilt_group import RebuiltGroup


def entries_are_dated_by_wall_clocks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(EntryTimes, "_times", lambda self: self._wall)


def entries_are_dated_by_the_groups_time(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(EntryTimes, "_times", lambda self: self._clock)


def a_restore_ignores_the_readings(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LogSamples, "add_readings", lambda *arguments: None)


def the_watermark_claims_a_later_time(patch: pytest.MonkeyPatch) -> None:
    read_clocks = Archiver._read_clocks

    async def read_later_time(*arguments) -> int:
        return await read_clocks(*arguments) + entry_times.TOLERANCE_MS

    patch.setattr(Archiver, "_read_clocks", read_later_time)


def one_failed_call_ends_the_archive_of_a_leaving_group(patch: pytest.MonkeyPatch) -> None:
    async def give_up(roster: Roster, unreachable: Member) -> None:
        roster._record_drained(unreachable)

    patch.setattr(Roster, "_survey", give_up)
    patch.setattr(Member, "may_await_archiver", False)


def a_drained_group_is_archived_for_as_long_as_it_runs(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Member, "is_drained_in", lambda *arguments: False)


def only_groups_in_the_map_are_admitted(patch: pytest.MonkeyPatch) -> None:
    admit = Admission._admit

    async def admit_unless_departed(self, backups, absent_until_ms, member) -> None:
        if member.left_by and self._watermarks.get(member.name) is None:
            member.stage = Stage.DONE
        else:
            await admit(self, backups, absent_until_ms, member)

    patch.setattr(Admission, "_admit", admit_unless_departed)


def a_new_group_has_no_watermark_until_it_is_read(patch: pytest.MonkeyPatch) -> None:
    async def open_nothing(*arguments) -> None:
        pass

    patch.setattr(Watermarks, "open", open_nothing)


def a_restore_cuts_each_log_by_its_own_clock(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(restore, "consistent_cut", lambda cutoffs, events: cutoffs)


def a_restore_aborts_prepared_transactions(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(restore, "writes_of_undecided", lambda *arguments: {})


def a_restore_knows_only_recent_commits(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RebuiltGroup, "committed_transactions", lambda self: set())


def a_restore_never_goes_back(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(restore, "IncompleteCut", lambda *times_ms: BackupError("the cut is incomplete"))


def a_restore_ignores_a_missing_freeze(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(restore.Restore, "_lacks_freeze", lambda *arguments: False)


def a_restore_ignores_the_log_in_the_backup(patch: pytest.MonkeyPatch) -> None:
    async def replay_nothing(*arguments) -> None:
        pass

    patch.setattr(restore.Restore, "_replay_tail", replay_nothing)


def log_aging_ignores_the_archiver(patch: pytest.MonkeyPatch) -> None:
    async def age_log(self):
        aged_index = last_aged_index(self._log, self._last_at_age_check, self._aging)
        self._schedule_age_check()
        await self.shorten_replay()
        await self._compact(aged_index)

    patch.setattr(LogCompactor, "_age_log", age_log)
