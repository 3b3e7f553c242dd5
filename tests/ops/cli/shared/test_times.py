"""Every printed time means the same moment in every option that takes a time, in any time zone."""

import logging
import re
import time
from random import Random

import click
import pytest

from shardkv.client.change_history.pager import to_wall_ms
from shardkv.wire.status import LogCut, ReplicaStatus
from shardkv.wire.util.text import format_time
from shardkv_addons.backup.cli.backup import backup
from shardkv_addons.backup.cli.restore import restore
from shardkv_ops.cli.data.history import history
from shardkv_ops.cli.data.undo import undo
from shardkv_ops.cli.shared.times import TimeOption
from shardkv_ops.observe.exporting.log_output import TEXT_FORMAT, JsonFormatter, TextFormatter
from shardkv_ops.observe.symptoms.replica_problems import replica_notes
from tests.check.sources import ROOT

OPTIONS = [
    option
    for command in (history, undo, restore, backup.commands["put-back"])
    for option in command.params
    if option.metavar == "TIME"
]
NOON_MS = 1_767_268_800_000  # 2026-01-01T12:00:00Z
PRINTED_TIME = re.compile(r"\d{4}-\d\d-\d\d[^\s\"]*")


@pytest.fixture(params=["UTC", "EST5EDT,M3.2.0,M11.1.0", "NPT-5:45"])
def zone(request, monkeypatch):
    monkeypatch.setenv("TZ", request.param)
    time.tzset()
    yield request.param
    monkeypatch.undo()
    time.tzset()


def read_by_each_option(text: str) -> list[int]:
    values = [option.callback(None, option, text) for option in OPTIONS]
    return [to_wall_ms(value.seconds) if isinstance(value, TimeOption) else value for value in values]


def test_each_option_reads_a_formatted_time_exactly(zone, capsys):
    assert sorted(option.opts[0] for option in OPTIONS) == ["--at", "--at", "--since", "--since", "--until"]
    rng = Random(1)
    # Just above a power of two, a float of seconds is coarsest.
    for first_ms, last_ms in (0, 4 * 10**12), (2**31 * 1000, 2**41):
        for _ in range(500):
            time_ms = rng.randrange(first_ms, last_ms)
            assert set(read_by_each_option(format_time(time_ms))) == {time_ms}
    assert not capsys.readouterr().err


def test_a_time_without_a_zone_is_utc_and_gets_a_warning_elsewhere(zone, capsys):
    assert set(read_by_each_option("2026-01-01 12:00:00")) == {NOON_MS}
    warnings = capsys.readouterr().err.count("has no time zone, so it was read as UTC")
    assert warnings == (0 if zone == "UTC" else len(OPTIONS))


def test_a_time_with_an_offset_gets_no_warning(zone, capsys):
    assert set(read_by_each_option("2026-01-01T14:00+02:00")) == {NOON_MS}
    assert not capsys.readouterr().err


@pytest.mark.parametrize("text", ["", "12:00", "2026-13-01", "9999-12-31T23:59:59-12:00"])
def test_each_option_rejects_what_is_no_time(zone, text):
    for option in OPTIONS:
        with pytest.raises(click.BadParameter):
            option.callback(None, option, text)


def test_the_times_of_the_status_and_the_logs_can_be_pasted(zone):
    record = logging.makeLogRecord({"created": NOON_MS / 1000})
    status = ReplicaStatus(wall_ms=NOON_MS, log_cut=LogCut(at_ms=NOON_MS, bytes=1))
    for line in (
        *replica_notes(status),
        TextFormatter(TEXT_FORMAT).format(record),
        JsonFormatter().format(record),
    ):
        (printed,) = PRINTED_TIME.findall(line)
        assert set(read_by_each_option(printed)) == {NOON_MS}


def test_no_source_file_formats_a_local_time():
    local = re.compile(r"\.astimezone\(\)|time\.(localtime|ctime|asctime)\(|Date\(.*\)\.toLocale")
    found = [
        path.relative_to(ROOT).as_posix()
        for package in ("wire", "raft", "shardctrler", "client", "shardkv", "shardkv_ops", "shardkv_addons")
        for path in (ROOT / package).rglob("*")
        if path.suffix in (".py", ".js") and local.search(path.read_text())
    ]
    assert found == ["client/change_history/pager.py", "shardkv_ops/cli/shared/times.py"], (
        "only the warnings about a missing zone may"
    )
