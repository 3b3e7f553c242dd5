"""`status` reports a stopped archiver and an overdue backup, whatever the wall clocks show."""

import asyncio
import json
from unittest.mock import AsyncMock

import pytest

from shardkv.shardctrler.client import AccessDenied, ControllerUnavailable
from shardkv.wire.calls import Code, reject
from shardkv.wire.kv.features import LEVEL
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.status import ReplicaStatus
from shardkv.wire.util.text import format_duration, format_time
from shardkv_ops.observe.collecting.backup_times import (
    FILE,
    MAX_AHEAD_MS,
    BackupTimes,
    announcing_periods,
    forget_archiver,
)
from shardkv_ops.observe.symptoms.backup_problems import backup_age_seconds, backup_problems
from tests.sim.environment.virtual_time import in_virtual_time

START, YEAR = 1_800_000_000, 365 * 86_400


class Controller:
    def __init__(self, directory):
        directory.mkdir(exist_ok=True)
        self.directory, self.now, self.ahead = directory, 1000, 0
        self.restart()

    def restart(self):
        booted = self.now - 7
        self.times = BackupTimes(self.directory, lambda: self.wall() + self.ahead, lambda: self.now - booted)

    def wall(self):
        return START + self.now

    def report(self, **seconds):
        asyncio.run(self.times.record(json.dumps({k: round(v * 1000) for k, v in seconds.items()}).encode()))


@pytest.fixture
def one(tmp_path):
    return Controller(tmp_path)


def statuses(*controllers):
    sent = [ReplicaStatus(backups=each.times.status()).as_json() for each in controllers]
    return {"dead": None} | {str(n): ReplicaStatus.parse(each) for n, each in enumerate(sent)}


def kinds(*controllers, after=0):
    for each in controllers:
        each.now += after
    return [problem.kind for problem in backup_problems(statuses(*controllers))]


@pytest.mark.parametrize(("reporter_ahead", "ahead"), [(0, 0), (YEAR, 0), (-YEAR, 0), (0, YEAR), (YEAR, YEAR)])
def test_a_report_is_late_by_its_own_period(one, reporter_ahead, ahead):
    one.ahead, shown = ahead, one.wall() + reporter_ahead
    one.report(archive_period=10, backup_period=400)
    one.report(archive=shown, archive_age=0, backup=shown, backup_age=100)
    one.ahead = 0
    assert kinds(one, after=60) == []
    assert kinds(one, after=1) == kinds(one, after=369) == ["archive_stopped"]
    assert kinds(one, after=1) == ["archive_stopped", "backup_overdue"]
    assert one.times.until_ms["archive"] <= (one.wall() - 431) * 1000
    one.report(archive=one.wall(), archive_age=0, backup=one.wall(), backup_age=0)
    assert kinds(one) == [] and one.times.until_ms["archive"] == one.wall() * 1000


def test_a_stopped_archive_is_reported_with_the_time_that_it_has_reached(one):
    reached = one.wall()
    one.report(archive_period=10, archive=reached, archive_age=0)
    one.now += 100
    assert f"The archive has reached {format_time(reached * 1000)}." in backup_problems(statuses(one))[0]


def test_restarts_of_the_archiver_and_the_controller_do_not_hide_that_no_backup_was_ever_made(one):
    for expected in ([], ["backup_overdue"]):
        one.report(backup_period=40)
        one.now += 80
        one.restart()
        assert kinds(one) == expected
    assert one.times.status()["backup"].period_age_ms == 80_000 and backup_age_seconds(statuses(one)) is None
    assert "for 3 minutes, although one is due every 40 seconds" in backup_problems(statuses(one))[0]


def test_neither_a_repeated_nor_an_older_backup_changes_the_age(one):
    one.report(backup=START, backup_age=500)
    one.report(backup=START, backup_age=0)
    one.report(backup=START - 1, backup_age=501)
    assert backup_age_seconds(statuses(one)) == 500
    one.ahead = YEAR
    one.restart()
    one.report(backup=START, backup_age=500)
    assert backup_age_seconds(statuses(one)) == 500


def test_backups_without_a_schedule_are_never_reported_as_overdue(one):
    assert one.times.status() == {}
    one.report(archive=START, archive_age=0, backup=START, backup_age=0)
    assert kinds(one, after=YEAR) == []


def test_a_controller_that_has_missed_reports_neither_raises_nor_hides_a_problem(one, tmp_path):
    other = Controller(tmp_path / "other")
    one.report(archive_period=10, archive=one.wall(), archive_age=0)
    assert kinds(one, other, after=100)
    other.report(archive_period=10)
    assert kinds(one, other)
    other.report(archive=other.wall(), archive_age=0, backup=START)
    assert not kinds(one, other) and kinds(one, other, after=100)
    other.report(archive_period=0, backup_period=0)
    assert not kinds(one, other) and other.times.until_ms == {"archive": 0, "backup": START * 1000}


def test_future_times_of_earlier_versions_do_not_last(one):
    (one.directory / FILE).write_text(json.dumps({"archive": (START + YEAR) * 1000, "backup": START * 1000}))
    one.restart()
    assert one.times.until_ms == {"archive": one.wall() * 1000, "backup": START * 1000}
    assert backup_age_seconds(statuses(one)) == 1000
    for ahead_ms, exported_ms in ((MAX_AHEAD_MS + 1, 0), (MAX_AHEAD_MS, MAX_AHEAD_MS)):
        one.now += 10
        one.report(archive=one.wall() + ahead_ms / 1000)
        assert one.times.until_ms["archive"] == one.wall() * 1000 + exported_ms


def test_a_duration_has_the_largest_unit_that_fits_twice():
    shown = [format_duration(seconds) for seconds in (0.2, 1, 119, 120, 86_400, 172_800)]
    assert shown == ["0.2 seconds", "1 second", "119 seconds", "2 minutes", "24 hours", "2 days"]


def controllers_that_reply(code):
    """A stand-in for both the dialer and the controllers' client."""
    both = Dialer()
    both.addresses, both.changes, both.call = ("ctl:1",), AsyncMock(), AsyncMock(return_value=reject(code))
    return both


@in_virtual_time
async def test_an_archiver_repeats_its_periods_until_it_ends():
    cluster = controllers_that_reply(Code.OK)
    async with announcing_periods(cluster, cluster, {"archive": 10}):
        await asyncio.sleep(31)
    await asyncio.sleep(60)
    assert [json.loads(call.args[2]) for call in cluster.call.call_args_list] == [
        {"archive_period": 10_000, "knows_level": LEVEL}
    ] * 2


@pytest.mark.parametrize(
    ("code", "error"), [(Code.DENIED, AccessDenied), (Code.STOPPED, ControllerUnavailable)]
)
@in_virtual_time
async def test_forgetting_fails_unless_a_controller_accepts_it(code, error):
    cluster = controllers_that_reply(code)
    with pytest.raises(error):
        await forget_archiver(cluster, cluster, 1.0)
