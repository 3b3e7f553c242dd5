"""Tests that the clerk reports a true outcome for each operation, whatever happens to its frame in transit."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

import pytest

from shardkv.client import (
    AsyncShardClerk,
    BadRequest,
    BatchError,
    Busy,
    ClerkClosed,
    DeadlineExceeded,
    KeyTooLarge,
    OutcomeUnknown,
    OutOfSpace,
    PermissionDenied,
    SessionExpired,
    ShardKVError,
    ValueTooLarge,
)
from shardkv.client.core.operations import WRITE_TRAFFIC, Operation
from shardkv.raft.protocol.space import Space, quorum_has_space
from shardkv.wire.calls import Code
from shardkv.wire.kv import frames
from tests.client.one_clerk import LENIENT, against_one_group, fates
from tests.client.one_group import DONE, LATE, MUTE, NOW_MS, Fate, OneGroup, operations
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.world import World, in_world

# ---- A rejection concerns one operation


@against_one_group
async def test_one_bad_operation_among_400_fails_alone(group: OneGroup, clerk: AsyncShardClerk) -> None:
    bad: dict[bytes, tuple[Callable[[], Awaitable[object]], type[Exception]]] = {
        b"a long key": (lambda: clerk.put(b"k" * 5000, "v"), KeyTooLarge),
        b"a large value": (lambda: clerk.put("large", b"v" * ((1 << 20) + 1)), ValueTooLarge),
        b"a large cas": (lambda: clerk.cas("large", None, b"v" * ((1 << 20) + 1)), ValueTooLarge),
        b"a large append": (lambda: clerk.append("large", b"v" * ((1 << 20) + 1)), ValueTooLarge),
    }
    for why, (call, error) in bad.items():
        good = [clerk.put(b"%s-%d" % (why, n), why) for n in range(199)]
        more = [clerk.append(b"%s-%d" % (why, n), why) for n in range(200, 400)]
        results = await asyncio.gather(*good, call(), *more, return_exceptions=True)
        assert isinstance(results[199], error), why
        assert [result for result in results if result is not None] == [results[199]]
        assert all(group.value(b"%s-%d" % (why, n)) == why for n in range(400) if n != 199)
    assert group.value(b"k" * 5000) is None and group.value(b"large") is None


@against_one_group
async def test_the_error_of_a_get_never_names_the_key_of_another_callers_scan(
    group: OneGroup, clerk: AsyncShardClerk
) -> None:
    async def scan() -> object:
        return [pair async for pair in clerk.scan(b"k" * 5000)]

    group.fate = lambda frame: DONE
    value, refused, _ = await asyncio.gather(
        clerk.get("first"), scan(), clerk.get("no"), return_exceptions=True
    )
    assert value == b"of all"
    assert isinstance(refused, KeyTooLarge)


@pytest.mark.costly
@in_world(groups=(1,))
async def test_deletes_succeed_beside_puts_on_a_full_group(world: World) -> None:
    clerk = world.clerk()
    for n in range(100):
        await clerk.put(b"%03d" % n, b"before")
    members = world.of(1)
    for process in members[:2]:
        world.set_space(process, Space.LOW)
    leader = members[2]
    async with asyncio.timeout(30):
        while not (leader.raft.is_leader and not quorum_has_space(leader.raft.core)):
            await asyncio.sleep(0.01)
    puts = [clerk.put(b"%03d" % n, b"after") for n in range(50)]
    deletes = [clerk.delete(b"%03d" % n) for n in range(50, 100)]
    mixed = [call for pair in zip(puts, deletes, strict=True) for call in pair]
    results = await asyncio.gather(*mixed, return_exceptions=True)
    assert all(isinstance(result, OutOfSpace) and "nearly full" in str(result) for result in results[::2])
    assert all("(shard 1, group 1)" in str(result) for result in results[::2]), (
        "each error names its shard and group"
    )
    assert results[1::2] == [True] * 50
    assert {value async for _, value in clerk.scan()} == {b"before"}


@in_world(groups=(1,))
async def test_operations_are_rejected_before_they_enter_the_log(world: World) -> None:
    """Rejected operations never enter the log, so replicas with different limits cannot diverge."""
    clerk = world.clerk()
    clerk._limits = LENIENT
    await clerk.put("k", "v")
    with pytest.raises(KeyTooLarge):
        await clerk.put(b"k" * 5000, "v")
    await world.converge(10)
    for process in world.of(1):
        log = process.raft.core.log
        entries = [entry.data for entry in log.slice(log.base_index + 1, log.last_index + 1, 1 << 30)]
        assert entries and not any(b"k" * 5000 in data for data in entries)


# ---- The guarantee of each error


@pytest.mark.costly
@in_world(groups=(1, 2))
async def test_an_error_names_the_unreachable_group_and_not_a_previous_owner(world: World) -> None:
    """A previous owner may still serve the shard, so the clerk tries it too. Its reply must not hide the
    fault.
    """
    clerk = world.clerk(timeout=10)
    await clerk.put("k", "v")
    shard = (await world.config()).lookup(b"k")
    owner = 3 - shard.gid
    await world.move(shard.id, owner)
    await world.settle()
    await clerk.put("k", "w")
    for process in world.of(owner):
        await world.crash(process)
    for call in (lambda: clerk.put("k", "x"), lambda: clerk.get("k")):
        for _ in range(4):
            with pytest.raises(ShardKVError) as error:
                await call()
            assert "does not serve" not in str(error.value)


@against_one_group
async def test_closing_a_clerk_with_a_sent_write_reports_an_unknown_outcome(
    group: OneGroup, clerk: AsyncShardClerk
) -> None:
    group.fate = lambda frame: LATE
    sent = asyncio.ensure_future(clerk.put("k", "sent"))
    while not group.late:
        await asyncio.sleep(0)
    waits = asyncio.ensure_future(clerk.put("k", "waits"))
    read = asyncio.ensure_future(clerk.get("k"))
    await asyncio.sleep(0)
    await clerk.close()
    with pytest.raises(OutcomeUnknown) as unknown:
        await sent
    assert isinstance(unknown.value.__cause__, ClerkClosed)
    for call in (waits, read):
        with pytest.raises(ClerkClosed):
            await call
    with pytest.raises(ClerkClosed):
        await clerk.put("k", "never")
    group.arrive(group.late[0])
    assert group.value(b"k") == b"sent", "the write was applied, so its outcome really was unknown"


@pytest.mark.parametrize(
    ("code", "error"),
    [(Code.BAD_REQUEST, BadRequest), (Code.OUT_OF_SPACE, OutOfSpace), (Code.DENIED, PermissionDenied)],
)
@pytest.mark.parametrize("before", [None, MUTE, LATE])
@in_virtual_time
async def test_a_rejected_frame_raises_its_error_for_each_write(
    code: Code, error: type[ShardKVError], before: Fate | None
) -> None:
    group = OneGroup()
    async with AsyncShardClerk(["c:1"], dialer=group) as clerk:
        await clerk.put("first", "of all")
        group.fate = fates(*([before] if before else []), code)
        with pytest.raises(ShardKVError) as raised:
            await clerk.put("k", "v")
        if before is None:
            assert type(raised.value) is error
            assert group.value(b"k") is None
            return
        assert isinstance(raised.value, OutcomeUnknown)
        assert type(raised.value.__cause__) is error
        await clerk.put("k", "later")
        for frame in group.late:
            group.arrive(frame)
        assert group.value(b"k") == b"later"


@pytest.mark.parametrize("before", [None, MUTE, LATE])
@in_virtual_time
async def test_a_write_rejected_for_lack_of_space_is_reported_as_not_done(before: Fate | None) -> None:
    group = OneGroup()
    async with AsyncShardClerk(["c:1"], dialer=group) as clerk:
        await clerk.put("first", "of all")
        group.fate = fates(*([before] if before else []))
        call = asyncio.ensure_future(clerk.put("k", "v"))
        await asyncio.sleep(0)
        while (before == MUTE and group.value(b"k") is None) or (before == LATE and not group.late):
            await asyncio.sleep(0)
        group.has_space = False
        with pytest.raises(ShardKVError) as raised:
            await call
        assert isinstance(raised.value, OutOfSpace if before is None else OutcomeUnknown)
        assert await clerk.delete("k") is (before == MUTE)
        for frame in group.late:
            group.arrive(frame)
        assert group.value(b"k") is None


@pytest.mark.parametrize("before", [LATE, MUTE])
@in_virtual_time
async def test_a_delete_does_not_overtake_a_put_that_a_full_group_rejects(before: Fate) -> None:
    """Both are in one frame. If only the delete were executed, a retry of the put would come after it."""
    group = OneGroup()
    async with AsyncShardClerk(["c:1"], dialer=group) as clerk:
        await clerk.put("first", "of all")
        group.has_space = before == LATE
        full = [group.has_space]

        def fate(frame: bytes) -> Fate:
            if len(full) == 1:
                full.append(True)
                return before
            if before == LATE and group.late:
                # The group is full when the second attempt comes, and the first one arrives right behind
                # it.
                group.has_space = False
                asyncio.get_running_loop().call_soon(lambda: asyncio.ensure_future(late()))
            else:
                group.has_space = True
            return DONE

        async def late() -> None:
            await asyncio.sleep(0)
            group.has_space = True
            for frame in group.late:
                group.arrive(frame)
            group.late.clear()

        group.fate = fate
        put = asyncio.ensure_future(clerk.put("k", "v"))
        delete = asyncio.ensure_future(clerk.delete("k"))
        await asyncio.gather(put, delete, return_exceptions=True)
        assert not isinstance(delete.exception(), Exception)
        assert group.value(b"k") is None, "the delete came last"


@against_one_group
async def test_a_result_that_is_too_large_is_final(group: OneGroup, clerk: AsyncShardClerk) -> None:
    await clerk.put("k", b"v" * (1 << 20))
    group.fate = fates(LATE, MUTE)
    with pytest.raises(ValueTooLarge):
        await clerk.append("k", "v")
    await clerk.put("k", "")
    for frame in group.late:
        group.arrive(frame)
    assert group.value(b"k") == b"", "the rejection is final, so the write is not applied later"


@against_one_group
async def test_a_session_that_expires_after_an_unanswered_attempt_is_an_unknown_outcome(
    group: OneGroup, clerk: AsyncShardClerk
) -> None:
    group.fate = fates(MUTE)
    call = asyncio.ensure_future(clerk.append("k", "once;"))
    while group.value(b"k") is None:
        await asyncio.sleep(0)
    group.machine.clock.advance(group.machine.clock_ms + 10 * group.machine.clock.ttl_ms)
    group.machine._sessions.invalidate_cache()
    for key, _ in list(group.machine.engine.scan(b"s", b"t")):
        group.machine._batch.delete(key)
    with pytest.raises(SessionExpired) as raised:
        await call
    assert isinstance(raised.value, OutcomeUnknown)
    assert group.value(b"k") == b"once;"


@against_one_group
async def test_an_unrecognized_status_is_an_unknown_outcome(group: OneGroup, clerk: AsyncShardClerk) -> None:
    answered = group.arrive

    def arrive(frame: bytes) -> bytes:
        reply = answered(frame)
        group.arrive = answered  # type: ignore[method-assign]
        # Status 100 is below the statuses that carry a retry delay.
        return reply[: -5 if len(reply) else 0] + b"\x64" + bytes(4)

    group.arrive = arrive  # type: ignore[method-assign]
    with pytest.raises(OutcomeUnknown):
        await clerk.put("k", "v")


@against_one_group
async def test_only_writes_that_were_not_sent_are_reported_as_busy(
    group: OneGroup, clerk: AsyncShardClerk
) -> None:
    clerk._core._overflow.limit = 10
    batch = clerk.batch()
    for n in range(25):
        batch.put(f"key-{n:02}", "v")
    with pytest.raises(BatchError) as raised:
        await batch.execute()
    outcomes = raised.value.outcomes
    assert list(outcomes) == batch.results
    assert [type(outcome) for outcome in outcomes] == [type(None)] * 10 + [Busy] * 15
    for n, outcome in enumerate(outcomes):
        assert (group.value(b"key-%02d" % n) == b"v") == (outcome is None)
    assert "10 were done, 15 were not, 0 may have been" in str(raised.value)


@against_one_group
async def test_a_batch_reports_the_outcome_of_each_write(group: OneGroup, clerk: AsyncShardClerk) -> None:
    await clerk.put("there", "v")
    async with clerk.batch() as batch:
        batch.put("k", "1")
        batch.append("k", "2")
        batch.delete("there")
        batch.delete("absent")
    assert batch.results == [None, None, True, False]
    assert group.value(b"k") == b"12"
    clerk.timeout = 0.2
    group.fate = lambda frame: MUTE
    batch = clerk.batch()
    batch.put("j", "unknown")
    batch.put("k", "unknown")
    with pytest.raises(BatchError) as raised:
        await batch.execute()
    assert all(isinstance(outcome, OutcomeUnknown) for outcome in raised.value.outcomes)
    assert "2 may have been" in str(raised.value)
    batch = await clerk.batch().__aenter__()
    batch.put("k", "not sent")
    await batch.__aexit__(RuntimeError)
    assert batch.results == []
    assert group.value(b"k") == b"unknown"


# ---- Tests that kill specific mutants


@against_one_group
async def test_a_scan_over_many_pages_gives_each_pair_once(group: OneGroup, clerk: AsyncShardClerk) -> None:
    keys = [b"%05d" % n for n in range(2500)]
    await asyncio.gather(*(clerk.put(key, b"v" * 700) for key in keys))
    found = [key async for key, _ in clerk.scan("0", "9")]
    assert found == keys
    for limit in (1, 999, 1000, 1001, 2000):
        assert [key async for key, _ in clerk.scan("0", "9", limit)] == keys[:limit]
    some = [key async for key, _ in clerk.scan("00010", "00020")]
    assert some == keys[10:20]


def test_statuses_keep_their_numbers() -> None:
    assert frames.Status.LOCKED == 7 and frames.Status.ABANDONED == 8 and frames.FIRST_UNRECORDED == 16


@against_one_group
async def test_a_write_that_times_out_while_its_frame_is_packed_is_not_reported_as_not_done(
    group: OneGroup, clerk: AsyncShardClerk
) -> None:
    """The timeout expires after the batcher has taken the write, and before its frame is sent. The write is
    executed.
    """
    loop, core = asyncio.get_running_loop(), clerk._core
    waiter: asyncio.Future[tuple[int, bytes]] = loop.create_future()
    # An older outstanding write keeps the session's low-water mark below the late one.
    older = asyncio.ensure_future(clerk.put("older", "one"))
    await asyncio.sleep(0)
    # The batcher takes both in the next loop iteration. The timeout sweep comes next, and then the frame's
    # task.
    core.submit(Operation(frames.PUT, b"k", b"v", loop.time() - 1, waiter), WRITE_TRAFFIC)
    loop.call_soon(core.deadlines._sweep)
    with pytest.raises(DeadlineExceeded) as error:
        await waiter
    await older
    await clerk.put("after", "it")
    assert [key for _, _, key, _ in operations(group.frames[1])] == [b"older", b"k"], "they share a frame"
    assert isinstance(error.value, OutcomeUnknown) or group.value(b"k") is None


@against_one_group
async def test_a_retry_has_the_time_of_its_first_attempt_unless_that_did_nothing(
    group: OneGroup, clerk: AsyncShardClerk
) -> None:
    """With a newer time, a group whose session entry has expired would execute the write again."""
    for fate in (MUTE, Code.BUSY):
        next_fates = fates(fate, fate, fate)
        group.fate = partial(lambda rest, frame: rest(frame) if b"retried" in frame else DONE, next_fates)
        group.frames.clear()
        retried = asyncio.ensure_future(clerk.put("retried", "v"))
        while not retried.done():
            await clerk.put("other", "v")  # This advances the group's time.
        times = [frames.read_header(frame).issued_ms for frame in group.frames if b"retried" in frame]
        assert len(times) == 4 and (len(set(times)) == 1) == (fate is MUTE), times


@against_one_group
async def test_a_clerk_whose_time_is_behind_learns_the_group_time_from_its_first_reply(
    group: OneGroup, clerk: AsyncShardClerk
) -> None:
    group.machine.clock.advance(NOW_MS + 10**9)
    group.frames.clear()
    await clerk.put("k", "v", timeout=5.0)
    await clerk.put("k", "w", timeout=5.0)
    assert len(group.frames) == 3, "only the first write was refused as too old"


@pytest.mark.parametrize(
    ("code", "in_doubt"),
    [(Code.RETRY, True), (Code.STOPPED, True), (Code.BUSY, False), (Code.NOT_LEADER, False)],
)
@against_one_group
async def test_only_some_rejections_leave_the_outcome_of_a_write_unknown(
    group: OneGroup, clerk: AsyncShardClerk, *, code: Code, in_doubt: bool
) -> None:
    """A replica that stops, or loses its leadership, may have the write in its log already."""
    group.fate = lambda frame: code
    with pytest.raises(ShardKVError) as error:
        await clerk.put("k", "v", timeout=0.05)
    assert isinstance(error.value, OutcomeUnknown) is in_doubt, error.value
