"""Diagnoses a stopped archiver and an overdue backup, from the records of `collecting/backup_times.py`."""

from functools import partial

from shardkv.wire.status import BackupStatus, Statuses, reachable
from shardkv.wire.util.text import format_duration, format_time
from shardkv_ops.observe.symptoms.pods import any_pod
from shardkv_ops.observe.symptoms.replica_problems import Problem, ProblemKind

# A report is late after this many of its periods, which leave time for the work itself, plus `GRACE_SECONDS`.
LATE_PERIODS = {"archive": 3.0, "backup": 1.25}
GRACE_SECONDS = 30.0  # This covers a restart of the archiver, or an election.
ADVICE = (
    "Check that the archiver is running, and read its log (`{logs}`). If you have "
    "turned {what} off for good, run `shardkv backup forget-archiver`"
)


def backup_problems(controllers: Statuses) -> list[Problem]:
    """The problems of the archiver, if one has announced itself."""
    found = []
    pod = any_pod(controllers)
    advice = partial(ADVICE.format, logs=pod.archiver_logs() if pod else "journalctl -u shardkv-archive")
    late = _lateness(controllers, "archive")
    if late:
        text = f"the archiver has stopped or is failing: it has completed no round {late}"
        newest = min(_records(controllers, "archive"), key=lambda each: (not each.has_succeeded, each.age_ms))
        if newest.until_ms:
            text += f". The archive has reached {format_time(newest.until_ms)}"
        found.append(Problem(ProblemKind.ARCHIVE_STOPPED, f"{text}. {advice(what='it')}"))
    late = _lateness(controllers, "backup")
    if late:
        text = f"a backup is overdue: none was made {late}"
        found.append(Problem(ProblemKind.BACKUP_OVERDUE, f"{text}. {advice(what='its schedule')}"))
    return found


def backup_age_seconds(controllers: Statuses) -> float | None:
    """The age of the latest backup that any controller knows, or None if they know none."""
    ages_ms = [each.age_ms for each in _records(controllers, "backup") if each.has_succeeded]
    return min(ages_ms) / 1000 if ages_ms else None


def _records(controllers: Statuses, kind: str) -> list[BackupStatus]:
    return [status.backups[kind] for status in reachable(controllers).values() if kind in status.backups]


def _lateness(controllers: Statuses, kind: str) -> str:
    """Describe how late a report is. The result is empty if it is not late, or not expected."""
    records = _records(controllers, kind)
    # A controller that was down has missed reports, so the latest announcement and the latest success count.
    announcements = [(each.period_age_ms, each.period_ms) for each in records if each.period_age_ms is not None]
    _, period_ms = min(announcements, default=(0, 0))
    if not period_ms:
        return ""
    successes_ms = [each.age_ms for each in records if each.has_succeeded]
    if successes_ms:
        age_ms = min(successes_ms)
    else:  # The first report has been due since the earliest announcement.
        age_ms = max(each.age_ms for each in records if each.period_ms)
    age, period = age_ms / 1000, period_ms / 1000
    if age <= LATE_PERIODS[kind] * period + GRACE_SECONDS:
        return ""
    return f"for {format_duration(age)}, although one is due every {format_duration(period)}"
