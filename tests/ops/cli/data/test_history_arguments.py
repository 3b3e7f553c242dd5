"""`admin retain` and `history` say how they have read their arguments, and delete nothing by a misreading."""

import asyncio
import time
from datetime import UTC, datetime
from types import SimpleNamespace
from unittest import mock

import pytest
from click.testing import CliRunner

from shardkv.client.change_history.pager import PastChange
from shardkv.shardctrler.shard_map import Retention
from shardkv_ops.cli.data import history
from shardkv_ops.cli.main import main
from shardkv_ops.cli.shared import times
from tests.doubles import admin_session

MONTH = Retention((b"a/",), 720 * 60, 5000 * 10**6)
NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)


def retain(old, arguments):
    """The minutes and the MB of the rule that the command sets, and its warnings."""
    config = SimpleNamespace(retention=old, groups={})
    session = admin_session(query=mock.AsyncMock(return_value=config))
    with (
        mock.patch.object(history, "with_session", lambda work: asyncio.run(work(session))),
        mock.patch.object(
            history, "set_rule", return_value=SimpleNamespace(config=config, groups={})
        ) as set_rule,
    ):
        result = CliRunner().invoke(main, ["admin", "retain", *arguments.split()])
    if not set_rule.called:
        assert result.exit_code == 1, result.output
        return None, result.stderr
    assert result.exit_code == 0, result.output
    assert "are retained" in result.stdout
    rule = set_rule.call_args.args[1]
    return (rule.minutes, rule.max_bytes // 10**6), result.stderr


@pytest.mark.parametrize(
    ("old", "arguments", "limits", "warning"),
    [
        (None, "a/", (1440, 1024), ""),
        (Retention(), "a/ --for 1h", (60, 1024), ""),
        (None, "--clear", (0, 0), ""),
        (MONTH, "a/ b/", (43_200, 5000), ""),
        (MONTH, "a/ --for 31d", (44_640, 5000), ""),
        (MONTH, "a/ --max-mb 5001", (43_200, 5001), ""),
        (MONTH, "a", (43_200, 5000), ""),
        (MONTH, "a/ --for 2592000", (43_200, 5000), "counts as seconds. Add"),
        (MONTH, "a/ --for 2592001", (43_201, 5000), "counts as seconds. Add"),
        (None, "a/ --for 168", (3, 1024), "counts as seconds. Add"),
        (MONTH, "a/ --for 99", (43_200, 5000), "so the time stays 720h"),
        (None, "a/ --for 72", (2, 1024), "counts as seconds. Add the unit that you mean: 72s, 72h or 72d"),
        (Retention((b"a/",), 2, 10**6), "a/ --for 72", (2, 1), "counts as seconds. Add"),
        (None, "cfg/*", (1440, 1024), "You may mean: cfg/\n"),
        (None, "*", (1440, 1024), "You may mean: ''\n"),
        (None, "a/,b/", (1440, 1024), "You may mean: a/ b/\n"),
        (None, "a/, b/", (1440, 1024), "You may mean: a/\n"),
    ],
)
def test_a_rule_keeps_omitted_limits_and_warns_of_each_surprise(old, arguments, limits, warning):
    found, stderr = retain(old, arguments)
    assert found == limits
    assert warning in stderr and len(stderr.splitlines()) == bool(warning)


@pytest.mark.parametrize(
    ("arguments", "limits", "loss"),
    [
        ("a/ --for 1d", (1440, 5000), "from 720h to 24h, which deletes"),
        ("a/ --for 3600", (60, 5000), "from 720h to 1h, which deletes"),
        ("a/ --max-mb 4999", (43_200, 4999), "from 5,000 MB to 4,999 MB, which deletes"),
        ("b/", (43_200, 5000), "drops 'a/', which deletes"),
        ("a/b", (43_200, 5000), "drops 'a/', which deletes"),
        ("--clear", (0, 0), "deletes the retained changes of 'a/'"),
    ],
)
def test_a_rule_that_deletes_changes_needs_a_confirmation(arguments, limits, loss):
    found, stderr = retain(MONTH, arguments)
    assert found is None and loss in stderr and "--yes" in stderr
    assert retain(MONTH, f"{arguments} --yes")[0] == limits


@pytest.fixture
def list_at_noon(monkeypatch):
    def invoke(since, zone="UTC", changes=()):
        monkeypatch.setenv("TZ", zone)
        time.tzset()
        with mock.patch.object(history, "open_clerk") as open_clerk:
            open_clerk.return_value.__enter__.return_value.history.return_value = changes
            return CliRunner().invoke(main, ["history", "a/", "--since", since])

    monkeypatch.setattr(history, "clock_lag", lambda clerk, prefix: 0.0)
    monkeypatch.setattr(times, "time", SimpleNamespace(time=NOON.timestamp, localtime=time.localtime))
    yield invoke
    monkeypatch.undo()
    time.tzset()


@pytest.mark.parametrize(
    ("since", "zone", "status", "message"),
    [
        ("0s", "EET-2", 0, ""),
        ("2026-01-01T12:00", "UTC", 0, ""),
        ("2026-01-01T14:00+02:00", "EET-2", 0, ""),
        ("0001-01-01", "EET-2", 0, ""),
        ("2026-01-01T12:01:00Z", "UTC", 0, "read as 2026-01-01T12:01:00.000Z, which is in the future"),
        ("2026-01-01T12:01:01Z", "UTC", 2, "clock shows 2026-01-01T12:00:00.000Z"),
        ("2026-01-01 13:55", "EET-2", 2, "read as UTC. For local time, give 2026-01-01T13:55:00+02:00"),
        ("2026-01-01 13:55:00.25", "EET-2", 2, "For local time, give 2026-01-01T13:55:00.250+02:00"),
        ("2026-01-01 06:55", "EST5", 0, "read as UTC. For local time, give 2026-01-01T06:55:00-05:00"),
        ("15", "UTC", 2, "neither a duration"),
        ("-5m", "UTC", 2, "neither a duration"),
    ],
)
def test_history_says_how_it_has_read_a_doubtful_time(list_at_noon, since, zone, status, message):
    result = list_at_noon(since, zone)
    assert result.exit_code == status
    assert message in result.stderr if message else not result.stderr


def test_history_works_on_a_machine_whose_clock_is_behind(list_at_noon):
    result = list_at_noon(
        "2026-01-01T13:00Z", changes=[PastChange(b"a/1", NOON.replace(hour=14), 1, b"", None)]
    )
    assert (result.exit_code, result.stderr) == (0, "")
