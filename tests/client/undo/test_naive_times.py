"""`history` and `undo` warn of a datetime that they read differently than the commands would."""

import time
from datetime import UTC, datetime, timedelta

import pytest

from shardkv.client.change_history.pager import to_absolute
from tests.server.retained_changes import retain
from tests.sim.world import in_world

NOON = datetime(2026, 1, 1, 12)
LONDON = "GMT0BST,M3.5.0/1,M10.5.0"


@pytest.fixture(autouse=True)
def local_zone(zone):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", zone)
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("zone", "when", "read_as"),
    [
        ("EET-2", NOON, "2026-01-01T10:00:00.000Z"),
        ("EST5", NOON, "2026-01-01T17:00:00.000Z"),
        (LONDON, NOON.replace(month=7), "2026-07-01T11:00:00.000Z"),
    ],
)
def test_a_naive_datetime_stays_local_time_with_a_warning(caplog, when, read_as):
    assert to_absolute(when) is when
    assert f"{when} was read as local time, which is {read_as}" in caplog.text


@pytest.mark.parametrize(
    ("zone", "when"),
    [("UTC", NOON), (LONDON, NOON), ("EST5", NOON.replace(tzinfo=UTC)), ("EST5", timedelta(1)), ("EST5", 0)],
)
def test_a_time_with_only_one_reading_gets_no_warning(caplog, when):
    to_absolute(when)
    assert not caplog.text


@pytest.mark.parametrize("zone", ["EET-2"])
def test_both_methods_warn_once_of_each_argument(caplog):
    @in_world(groups=(1,), controllers=1, replicas=1, shards=1)
    async def scenario(world):
        await retain(world, b"")
        clerk = world.clerk()
        await clerk.put("key", "value")
        now = datetime.fromtimestamp((await world.leader(1)).group.cluster_time.now_ms() / 1000)
        since = now - timedelta(minutes=1)
        assert [change.key async for change in clerk.history("", since=since, allow_gaps=True)] == [b"key"]
        await clerk.undo("", since=since, until=now, partial=True)

    scenario()
    named = [message.split()[0] for message in caplog.messages if "has no time zone" in message]
    assert named == ["`since`", "`since`", "`until`"]
