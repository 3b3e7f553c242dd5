"""The write throttle holds replies and rejects frames by their bills, whatever the reason."""

import asyncio
from contextlib import nullcontext
from itertools import count

import pytest

from shardkv.raft.errors import Busy
from shardkv.server.throttle import (
    MAX_WAIT_SECONDS,
    PLACE_SECONDS,
    REPORT_SECONDS,
    Bill,
    Bucket,
    ThrottleReason,
    WriteThrottle,
)
from shardkv.wire.kv.frames import NO_SESSION, PUT, WRITE, pack_frame, pack_section, read_header
from shardkv.wire.status import ReplicaStatus, SlowedWrites
from shardkv_ops.observe.symptoms.slow_parts import slow_notes
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import world_time


class Leader:
    """The value of a frame's put is its price, in each of the buckets."""

    def __init__(self, *buckets):
        self.bucket, *_ = buckets = buckets or (Bucket(ThrottleReason.MIGRATION, 7),)
        self._sessions = count(1)
        self.throttle = WriteThrottle(
            [lambda frame, _: [Bill(bucket, float(frame[-8:])) for bucket in buckets]]
        )

    async def write(self, price, remaining_seconds=10, session=NO_SESSION, key=b"k"):
        """Return for how long the reply was held."""
        began = world_time()
        section = pack_section(7, session, 0, bytes([PUT]), [1], [key], [b"%8g" % price])
        frame = pack_frame(WRITE, 0, 0, [section], remaining_ms=int(1000 * remaining_seconds))
        await self.throttle.delay_reply(self.throttle.admit(frame, read_header(frame)))
        return world_time() - began

    async def keep_writing(self, price, seconds, remaining_seconds):
        """Return the total price of the admitted frames."""
        session = next(self._sessions).to_bytes(16)
        total, end = 0.0, world_time() + seconds
        while world_time() < end:
            try:
                await self.write(price, remaining_seconds, session)
                total += price
            except Busy:
                await asyncio.sleep(0.1)
            await asyncio.sleep(0.001)
        return total

    def notes(self):
        return slow_notes({"a:1": ReplicaStatus(role="leader") | self.throttle.status(None)})


@pytest.mark.parametrize(
    ("prices", "remaining_seconds"),
    [([0.1], 10), ([0.1] * 10, 10), ([0.5, 0.05, 0.05], 10), ([0.5] * 20, 10), ([0.5] * 3, 0.1)],
    ids=["one writer", "equal writers", "mixed writers", "too many writers", "short timeouts"],
)
@in_virtual_time
async def test_writers_get_the_rate_of_the_bucket_and_no_more(prices, remaining_seconds):
    leader = Leader()
    totals = await asyncio.gather(*(leader.keep_writing(price, 60, remaining_seconds) for price in prices))
    assert 55 < sum(totals) < 66
    assert min(totals) > 0.5 * max(totals), "no writer starves"


@in_virtual_time
async def test_a_cheap_frame_hardly_waits_for_a_bulk_load():
    leader = Leader()
    bulk = asyncio.gather(leader.write(1), leader.write(1))
    await asyncio.sleep(0.001)
    assert 0.003 < await leader.write(0.001) < 0.005
    assert await bulk == pytest.approx([1, 2], abs=0.01)


@in_virtual_time
async def test_frames_are_free_until_the_credit_is_used_up():
    leader = Leader(Bucket(ThrottleReason.EXPIRY, credit_seconds=1))
    await asyncio.sleep(100)
    assert [await leader.write(0.4) for _ in range(4)] == pytest.approx([0, 0, 0.2, 0.4], abs=0.01)


@pytest.mark.parametrize(("remaining_seconds", "held"), [(0, 0.5), (10, 4), (3, 1.5)])
@in_virtual_time
async def test_a_reply_is_held_for_a_bounded_time_within_its_deadline(remaining_seconds, held):
    assert await Leader().write(100, remaining_seconds) == pytest.approx(held, abs=0.01)


@pytest.mark.parametrize(("debt", "is_rejected"), [(3.9, False), (4.1, True), (1000, True)])
@in_virtual_time
async def test_a_frame_that_would_wait_too_long_is_rejected_and_costs_nothing(debt, is_rejected):
    leader = Leader()
    leader.bucket.charge(debt)
    if is_rejected:
        with pytest.raises(Busy, match=r"overloaded: shard 7 is moving.*come back in (10\d|500) ms"):
            await leader.write(5)
        assert leader.bucket.debt_seconds() == pytest.approx(debt)
        assert leader.notes()
    else:
        await leader.write(5)
    assert leader.throttle.rejections["migration"] == is_rejected


@in_virtual_time
async def test_a_writer_that_would_wait_exactly_as_long_as_allowed_takes_no_place_in_line():
    bucket = Bucket(ThrottleReason.EXPIRY)
    bucket.debt_seconds = lambda: MAX_WAIT_SECONDS
    assert [bucket.excess_seconds(5, writer) for writer in (b"a", b"b")] == [0, 0]


@pytest.mark.parametrize(
    ("first", "retry", "pause", "is_admitted"),
    [
        pytest.param({"session": b"a" * 16}, {"session": b"a" * 16, "key": b"x"}, 2, True, id="its session"),
        pytest.param({"session": b"a" * 16}, {"session": b"b" * 16}, 2, False, id="another session"),
        pytest.param({}, {"remaining_seconds": 0}, 2, True, id="its operations"),
        pytest.param({}, {"key": b"x"}, 2, False, id="other operations"),
        pytest.param({}, {}, 0.5, False, id="too early"),
        pytest.param({}, {"key": b"x"}, PLACE_SECONDS + 0.1, True, id="its place has expired"),
    ],
)
@in_virtual_time
async def test_a_rejected_writer_goes_before_later_ones(first, retry, pause, is_admitted):
    leader = Leader()
    leader.bucket.charge(5)
    with pytest.raises(Busy):
        await leader.write(5, **first)
    await asyncio.sleep(pause)
    with nullcontext() if is_admitted else pytest.raises(Busy):
        await leader.write(5, **retry)


@in_virtual_time
async def test_lifting_a_bucket_releases_its_replies_but_not_those_of_another():
    leader = Leader(Bucket(ThrottleReason.MIGRATION, 7), Bucket(ThrottleReason.COMPACTION))
    asyncio.get_running_loop().call_later(0.1, leader.bucket.lifted.set)
    assert await leader.write(0.5) == pytest.approx(0.5, abs=0.01)
    assert leader.throttle.held_seconds == pytest.approx({"expiry": 0, "compaction": 0.4, "migration": 0.1})
    assert leader.bucket.wait_seconds(3) == 0


@pytest.mark.parametrize(
    ("reason", "phrase"),
    [("expiry", "keys can expire"), ("compaction", "compactions"), ("migration", "shard 7 are slowed")],
)
@in_virtual_time
async def test_the_status_names_the_reason_for_a_few_seconds(reason, phrase):
    leader = Leader(Bucket(ThrottleReason(reason), 7, credit_seconds=1))
    await leader.write(0.9)
    assert leader.notes() == []
    await leader.write(0.4)
    await asyncio.sleep(REPORT_SECONDS - 0.1)
    (note,) = leader.notes()
    assert phrase in note
    await asyncio.sleep(0.2)
    assert leader.notes() == []


def test_the_status_shows_the_reason_of_a_later_release():
    status = ReplicaStatus(role="leader", slowed_writes=[SlowedWrites(reason="rain")])
    assert slow_notes({"a:1": status}) == ["writes are slowed because of rain"]
