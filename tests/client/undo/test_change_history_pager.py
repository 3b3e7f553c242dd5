"""`history` at a clerk: its start time, and what it makes of a group's pages and failures."""

import asyncio
from datetime import UTC, datetime, timedelta, timezone
from math import inf, nan
from random import Random

import pytest

from shardkv.client import AsyncShardClerk
from shardkv.client.change_history.pager import to_wall_ms
from shardkv.client.errors import ChangesLost, ClerkClosed, DeadlineExceeded, PermissionDenied, Unavailable
from shardkv.shardctrler.shard_map import Config, Group
from shardkv.wire.calls import Code
from shardkv.wire.kv.history import HistoryPage, LoggedChange
from tests.client.scripted_log import ScriptedLog
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import run

YEAR_9999 = datetime(9999, 1, 1, tzinfo=UTC).timestamp()


def page(upto, through, covered_from_ms=0, is_trimmed=False):
    """A page with one change, whose version is the page's last entry."""
    change = LoggedChange(upto, 1000, b"a/1", b"", b"\0")
    return HistoryPage([change], upto, through, covered_from_ms, is_trimmed)


@pytest.mark.parametrize(
    ("since", "wall_ms"),
    [
        (2, 2000),
        (1.5, 1500),
        (-1, 0),
        (datetime(1970, 1, 1, 2, tzinfo=timezone(timedelta(hours=1))), 3_600_000),
        (YEAR_9999, YEAR_9999 * 1000),
    ],
)
def test_the_start_is_a_unix_time_or_a_datetime(since, wall_ms):
    assert to_wall_ms(since) == wall_ms


@pytest.mark.parametrize("since", [True, None, "2026-01-01", timedelta(hours=1)])
def test_a_start_of_another_type_is_rejected(since):
    with pytest.raises(TypeError, match="`since` must be a datetime or a Unix time"):
        to_wall_ms(since)


@pytest.mark.parametrize("since", [nan, inf, -inf, YEAR_9999 + 1])
def test_a_start_that_is_no_date_is_rejected(since):
    with pytest.raises(ValueError, match="before the year 9999"):
        to_wall_ms(since)


def test_a_trim_between_two_pages_is_an_error_unless_gaps_are_allowed():
    pages = page(5, 9), page(9, 9, is_trimmed=True)
    with pytest.raises(ChangesLost, match="group 1 has trimmed its change log during the listing"):
        run(ScriptedLog(*pages).versions())
    assert run(ScriptedLog(*pages).versions(allow_gaps=True)) == [5, 9]


def test_a_trim_of_what_was_listed_already_is_no_gap():
    assert run(ScriptedLog(page(5, 9), page(9, 9, covered_from_ms=7000)).versions()) == [5, 9]


def test_the_log_must_cover_the_millisecond_of_the_start():
    assert run(ScriptedLog(page(5, 5, covered_from_ms=2000)).versions(since=2)) == [5]
    with pytest.raises(ChangesLost, match=r"only from 1970-01-01T00:00:02\.001"):
        run(ScriptedLog(page(5, 5, covered_from_ms=2001)).versions(since=2))


def test_a_page_is_retried_with_pauses_until_the_timeout():
    assert run(ScriptedLog(Code.RETRY, Code.RETRY, page(5, 5)).versions()) == [5]

    async def seconds_until_the_error():
        with pytest.raises(DeadlineExceeded, match=r"the history was not read.*not now"):
            await ScriptedLog(*[Code.RETRY] * 50, page(5, 5)).versions(timeout=1)
        return asyncio.get_running_loop().time()

    assert 0.5 < run(seconds_until_the_error()) <= 1


def test_a_cluster_without_groups_has_no_history_rather_than_an_empty_one():
    group = ScriptedLog()
    group.config = Config(1)
    with pytest.raises(Unavailable, match="the cluster has no groups"):
        run(group.versions())


@in_virtual_time
async def test_closing_the_clerk_ends_a_listing_at_once():
    clerk = AsyncShardClerk(["c:1"], dialer=ScriptedLog(Code.RETRY), rng=Random(1))
    listing = asyncio.ensure_future(anext(clerk.history("a/", since=0, timeout=60)))
    await asyncio.sleep(1)
    await clerk.close()
    await asyncio.sleep(0.001)
    assert listing.done()
    with pytest.raises(ClerkClosed):
        await listing
    with pytest.raises(ClerkClosed):
        await anext(clerk.history("a/", since=0))


@in_virtual_time
async def test_a_group_that_the_clerk_does_not_know_yet_is_read_until_another_group_fails():
    group = ScriptedLog(Code.RETRY, Code.DENIED, Code.RETRY, Code.RETRY)
    async with AsyncShardClerk(["c:1"], dialer=group, rng=Random(1)) as clerk:
        await clerk.get("a/1")
        group.config.groups[2] = Group(2, ("g:2",))
        with pytest.raises(PermissionDenied):
            await anext(clerk.history("a/", since=0))
        await asyncio.sleep(1)
    assert len(group.replies) == 2, "the first group was not asked again"


def test_a_trim_before_the_first_page_is_a_gap_only_if_it_reaches_into_the_period():
    assert run(ScriptedLog(page(5, 5, 2000, is_trimmed=True)).versions(since=2)) == [5]
    with pytest.raises(ChangesLost, match="has trimmed"):
        run(ScriptedLog(page(5, 5, 2001, is_trimmed=True)).versions(since=2))


def test_a_datetime_in_the_future_is_logged_as_it_was_read(caplog):
    run(ScriptedLog(page(5, 5)).versions(since=datetime.now(UTC) + timedelta(seconds=59)))
    assert not caplog.text
    run(ScriptedLog(page(5, 5)).versions(since=datetime.fromisoformat("3000-01-01T14:00+02:00")))
    assert "was read as 3000-01-01T12:00:00.000Z, which is in the future" in caplog.text
