"""Writes of one clerk to one key take effect in order, through retries, cancelled calls and timeouts."""

import asyncio
from collections.abc import Awaitable
from random import Random

import pytest

from shardkv.client import AsyncShardClerk, DeadlineExceeded, OutcomeUnknown
from shardkv.client.core.operations import ABANDON_SECONDS, Session
from shardkv.wire.calls import Code
from shardkv.wire.kv.frames import ABANDON
from tests.client.one_clerk import against_one_group, fates
from tests.client.one_group import DONE, LATE, LOST, MUTE, OneGroup, operations
from tests.helpers.cases import cases
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.world import World, in_world

# ---- The order of one clerk's writes


@pytest.mark.costly
@pytest.mark.parametrize("seed", cases(range(40), fast=10))
@in_virtual_time
async def test_writes_of_one_clerk_to_a_key_end_in_order(seed: int) -> None:
    """Frames have all sizes, and may be lost, rejected or duplicated late."""
    rng = Random(seed)
    group = OneGroup(shards=rng.choice([1, 3]))
    kinds: list[str | Code] = [
        DONE,
        DONE,
        LOST,
        MUTE,
        LATE,
        Code.BUSY,
        Code.RETRY,
        Code.NOT_LEADER,
        Code.STOPPED,
    ]
    async with AsyncShardClerk(["c:1"], dialer=group, rng=rng, timeout=60) as clerk:
        await clerk.put("first", "of all")
        group.fate = lambda frame: rng.choice(kinds)
        calls: list[Awaitable[object]] = []
        expected: dict[str, str] = {}
        for n in range(300):
            key = rng.choice("ABab")
            if rng.random() < 0.2:
                calls.append(asyncio.ensure_future(clerk.put(key, f"{n};")))
                expected[key] = f"{n};"
            else:
                calls.append(asyncio.ensure_future(clerk.append(key, f"{n};")))
                expected[key] = expected.get(key, "") + f"{n};"
            if rng.random() < 0.3:
                await asyncio.sleep(rng.choice([0, 0, 0.001]))
            if group.late and rng.random() < 0.5:
                group.arrive(group.late.pop(rng.randrange(len(group.late))))
        await asyncio.gather(*calls)
        for frame in group.late:
            group.arrive(frame)
        for key, value in expected.items():
            assert group.value(key.encode()) == value.encode()
        core = clerk._core
        assert not core.operations.outstanding and not core.operations.last_writes
        for session in core.operations._sessions.values():
            assert not session._outstanding and not session._done


@against_one_group
async def test_writes_of_one_key_share_frames(group: OneGroup, clerk: AsyncShardClerk) -> None:
    """Ordering does not cost a round trip per write."""
    group.frames.clear()
    await asyncio.gather(*(clerk.append("hot", b"%d;" % n) for n in range(1000)))
    assert len(group.frames) <= 8
    assert group.value(b"hot") == b"".join(b"%d;" % n for n in range(1000))


@against_one_group
async def test_a_retry_keeps_its_number_if_the_first_attempt_may_have_been_applied(
    group: OneGroup, clerk: AsyncShardClerk
) -> None:
    retried: list[str | Code] = [LOST, MUTE, LATE, *(code for code in Code if RETRIED[code])]
    for n, fate in enumerate(retried):
        group.frames.clear()
        group.fate = fates(fate)
        await clerk.append(f"key-{n}", "once")
        first, second = group.frames
        may_be_done = fate in (LOST, MUTE, LATE, Code.RETRY, Code.STOPPED)
        assert (operations(first) == operations(second)) is may_be_done, fate
        for frame in group.late:
            group.arrive(frame)
        assert group.value(b"key-%d" % n) == b"once", fate


RETRIED = {
    Code.OK: False,
    Code.NOT_LEADER: True,
    Code.BUSY: True,
    Code.RETRY: True,
    Code.BAD_REQUEST: False,
    Code.STOPPED: True,
    Code.OUT_OF_SPACE: False,
    Code.DENIED: False,
}

# ---- Calls that are cancelled or time out


@pytest.mark.costly
@in_world(groups=(1,))
async def test_a_cancelled_write_does_not_overtake_a_later_one(world: World) -> None:
    clerk = world.clerk()
    for n in range(6):
        key = b"key-%d" % n
        await clerk.put(key, "before")
        for process in world.of(1):
            await world.crash(process)
        for cancelled in range(3):
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.2 + 0.3 * world.rng.random()):
                    await clerk.put(key, f"cancelled-{cancelled}")
        later = asyncio.ensure_future(clerk.put(key, "later"))
        await asyncio.sleep(world.rng.random())
        await world.start_all()
        await later
        assert await clerk.get(key) == b"later"
        await asyncio.sleep(8)
        assert await clerk.get(key) == b"later"


@against_one_group
async def test_a_cancelled_write_that_was_not_sent_is_dropped(group: OneGroup, clerk: AsyncShardClerk) -> None:
    group.gate.clear()
    out = [asyncio.ensure_future(clerk.put(f"out-{n}", "v")) for n in range(2)]
    await asyncio.sleep(0)
    while len(group.frames) < 2:
        await asyncio.sleep(0)
    queued = asyncio.ensure_future(clerk.put("out-0", "queued"))
    behind = asyncio.ensure_future(clerk.put("out-0", "behind"))
    await asyncio.sleep(0.01)
    queued.cancel()
    group.gate.set()
    await asyncio.gather(*out, behind)
    assert group.value(b"out-0") == b"behind"
    sent = [value for frame in group.frames for _, _, _, value in operations(frame)]
    assert b"queued" not in sent and sent.count(b"behind") == 1
    assert not any(kind == ABANDON for frame in group.frames for kind, *_ in operations(frame))


@pytest.mark.parametrize("refusal", [None, Code.OUT_OF_SPACE, Code.DENIED])
@in_virtual_time
async def test_an_attempt_that_arrives_after_its_write_was_abandoned_is_not_applied(
    refusal: Code | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This also holds if an older write holds back the low-water mark, which would otherwise reject the
    attempt.
    """
    monkeypatch.setattr(Session, "finish", lambda self, seqs: None)

    group = OneGroup()
    async with AsyncShardClerk(["c:1"], dialer=group, rng=Random(1)) as clerk:
        await clerk.put("first", "of all")
        if refusal is None:
            group.fate = lambda frame: LATE
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.05):
                    await clerk.put("k", "given up")
        else:
            group.fate = fates(LATE, refusal)
            with pytest.raises(OutcomeUnknown):
                await clerk.put("k", "given up")
        late = [frame for frame in group.late if b"given up" in frame]
        group.fate = lambda frame: DONE
        await clerk.put("k", "later")
        assert late
        for frame in late:
            group.arrive(frame)
        assert group.value(b"k") == b"later"
        assert any(kind == ABANDON for frame in group.frames for kind, *_ in operations(frame))


@against_one_group
async def test_a_write_of_unknown_outcome_is_resolved_before_a_later_one(
    group: OneGroup, clerk: AsyncShardClerk
) -> None:
    """The later write waits, or follows the query about the earlier one in the same frame."""
    group.fate = lambda frame: LATE if b"unknown" in frame else LOST
    with pytest.raises(OutcomeUnknown):
        await clerk.put("k", "unknown", timeout=0.1)
    with pytest.raises(DeadlineExceeded) as refused:
        await clerk.put("k", "waits", timeout=0.1)
    shared = [operations(frame) for frame in group.frames if b"waits" in frame]
    assert all(frame[0][0] == ABANDON for frame in shared)
    assert isinstance(refused.value, OutcomeUnknown) == bool(shared), (
        "a write that was never sent has a known outcome"
    )
    group.fate = lambda frame: DONE
    await clerk.put("k", "later")
    for frame in group.late:
        group.arrive(frame)
    assert group.value(b"k") == b"later"


@against_one_group
async def test_an_abandoned_write_is_eventually_dropped(group: OneGroup, clerk: AsyncShardClerk) -> None:
    group.fate = lambda frame: LOST
    with pytest.raises(OutcomeUnknown):
        await clerk.put("k", "v", timeout=0.1)
    (abandoned,) = clerk._core.operations.outstanding
    abandoned.deadline -= ABANDON_SECONDS - 1  # This saves the test an hour of retries.
    await asyncio.sleep(2)
    assert not clerk._core.operations.outstanding
    assert not clerk._core.operations.last_writes
