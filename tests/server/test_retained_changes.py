"""The change log in simulated clusters: resumed watches, previous values, the history, and trimming."""

import asyncio
import pickle

import pytest

from shardkv import ChangesLost
from shardkv.raft.protocol.space import Space
from shardkv.shardctrler.client import AdminRefused
from shardkv.state import change_log
from tests.server.retained_changes import (
    listed,
    machines,
    passed_time,
    restart_without_buffers,
    retain,
    synced_token,
)
from tests.sim.world import World, in_world


@pytest.mark.costly
@in_world(groups=(1, 2), shards=2)
async def test_a_watch_resumes_after_a_move_a_split_a_join_and_a_restart(world: World) -> None:
    await retain(world, b"cfg/")
    clerk, expected, values = world.clerk(), [], {}
    token = await synced_token(clerk, "cfg/")

    async def write(round):
        async with clerk.batch() as batch:
            for n in range(6):
                key, value = b"cfg/%d\xff" % (n % 4), b"%d.%d" % (round, n) * 20_000
                batch.put(key, value)
                batch.put(b"other/cfg/%d" % n, b"")
                expected.append((key, values.get(key), value))
                values[key] = value

    shard = (await world.config()).lookup(b"cfg/")
    await write(0)
    await world.move(shard.id, 3 - shard.gid)
    await write(1)
    await world.settle()
    await world.split(shard.id, b"cfg/2")
    await world.join(3)
    await world.settle()
    if (upper := (await world.config()).lookup(b"cfg/2")).gid != 3:
        await world.move(upper.id, 3)
    await world.settle()
    await write(2)
    await restart_without_buffers(world)
    assert all(machine.change_buffer.base for machine in machines(world, 3))

    events = []
    for _ in expected:  # Each token leads to the next change, also within an entry and a page.
        async with clerk.watch("cfg/", after=token, previous=True, reset=False) as watch:
            events.append(await watch.next(60))
        token = events[-1].token
    by_key = lambda changes: sorted(changes, key=lambda change: change[0])  # noqa: E731
    assert by_key((e.key, e.previous, e.value) for e in events) == by_key(expected)
    assert all(event.is_previous_known for event in events)
    past = [change async for change in clerk.history("cfg/", since=0, allow_gaps=True)]
    assert by_key((c.key, c.previous, c.value) for c in past) == by_key(expected)
    assert sorted(c.version for c in past) == sorted(e.version for e in events)
    assert (await clerk.get_entry(past[-1].key)).version == past[-1].version


@pytest.mark.costly
@in_world(shards=1)
async def test_every_kind_of_write_has_its_version_and_previous_value(world: World) -> None:
    await retain(world, b"a/")
    clerk = world.clerk()
    await clerk.put("a/0", "old")
    watch, plain = clerk.watch("", previous=True), clerk.watch("a/")
    first = [await watch.next(60) for _ in range(2)][1]
    assert (first.version, first.is_previous_known) == ((await clerk.get_entry("a/0")).version, False)
    await clerk.append("a/0", "er")
    await clerk.incr("a/1")
    await clerk.atomic().put("a/1", "").put("a/2", "x").commit()
    await clerk.put("a/3", "brief", ttl=1)
    await asyncio.sleep(5)
    await clerk.delete_range("a/", "a0")
    await clerk.put("b", "not retained")
    expected = [
        (b"a/0", b"old", b"older"),
        (b"a/1", None, b"1"),
        (b"a/1", b"1", b""),
        (b"a/2", None, b"x"),
        (b"a/3", None, b"brief"),
        (b"a/3", b"brief", None),
        (b"a/0", b"older", None),
        (b"a/1", b"", None),
        (b"a/2", b"x", None),
    ]
    events = [await watch.next(60) for _ in expected]
    assert [(e.key, e.previous, e.value) for e in events] == expected
    assert not (await watch.next(60)).is_previous_known
    assert not [await plain.next(60) for _ in range(4)][-1].is_previous_known
    past = [change async for change in clerk.history("a/", since=0, allow_gaps=True)][1:]
    assert [(c.key, c.previous, c.value, c.version) for c in past] == [
        (e.key, e.previous, e.value, e.version) for e in events
    ]
    copy = pickle.loads(pickle.dumps(events[0]))
    assert (copy, copy.version, copy.previous) == (events[0], events[0].version, b"old")


@pytest.mark.costly
@in_world(shards=1)
async def test_a_gap_is_an_error_and_never_silent(world: World) -> None:
    clerk = world.clerk()
    await clerk.put("a/1", "0")
    early = await synced_token(clerk, "a/")
    await retain(world, b"a/")
    since, wide = await passed_time(world), await synced_token(clerk, "")
    await clerk.put("a/1", "1")
    await retain(world, b"a/1", b"b/")  # A key that both rules retain stays covered.
    await restart_without_buffers(world)
    for prefix, token in (("a/", early), ("", wide)):
        with pytest.raises(ChangesLost, match="no longer has them"):
            await clerk.watch(prefix, after=token, reset=False).next(60)
    assert await listed(clerk, "a/1", since) == [(b"a/1", b"0", b"1")]
    with pytest.raises(ChangesLost, match="only from"):
        await listed(clerk, "a/1")
    with pytest.raises(ChangesLost, match="does not retain"):
        await listed(clerk, "a/", since)
    with pytest.raises(AdminRefused, match="at least one minute"):
        await retain(world, b"a/", minutes=0)
    await retain(world)
    assert not any(list(machine.engine.scan(b"c", b"d")) for machine in machines(world))


@pytest.mark.costly
@in_world(groups=(1, 2), shards=2)
async def test_the_history_reports_the_gap_of_a_group_that_has_left_and_stopped(world: World) -> None:
    await retain(world, b"a/")
    clerk, since = world.clerk(), await passed_time(world)
    await clerk.put("a/1", "1")
    assert await listed(clerk, "a/", since) == [(b"a/1", None, b"1")]
    await asyncio.sleep(5)
    gid = (await world.config()).lookup(b"a/").gid
    await world.leave(gid)
    await world.settle()
    assert await listed(clerk, "a/", since) == [(b"a/1", None, b"1")]
    for process in world.of(gid):
        world.kill(process)
    with pytest.raises(ChangesLost, match="only from"):
        await listed(clerk, "a/", since)


@pytest.mark.costly
@in_world(shards=1)
async def test_the_log_is_trimmed_by_size_by_age_and_for_disk_space(world: World) -> None:
    await retain(world, b"a/", minutes=1, max_bytes=1_000_000)
    clerk, since = world.clerk(), await passed_time(world)
    for _ in range(12):
        await clerk.put("a/big", bytes(100_000))
    await world.settle()
    for machine in machines(world):
        stored = sum(len(row) for _, row in machine.engine.scan(b"c", b"d"))
        assert 800_000 < stored == machine.change_log.size_bytes <= 1_000_000
    with pytest.raises(ChangesLost, match="only from"):
        await listed(clerk, "a/", since)
    for _ in range(2):
        assert machines(world)[0].change_log.size_bytes
        await asyncio.sleep(change_log.MINUTE_MS / 1000)
        await clerk.put("b", "")
    await clerk.put("a/new", "1")
    assert await listed(clerk, "a/", allow_gaps=True) == [(b"a/new", None, b"1")]
    for process in world.of(1):
        world.set_space(process, Space.LOW)
    await asyncio.sleep(15)
    assert [machine.change_log.size_bytes for machine in machines(world)] == [0, 0, 0]


@pytest.mark.costly
@in_world(shards=1)
async def test_a_watch_that_may_not_reset_fails_again_from_its_last_token(world: World) -> None:
    await retain(world, b"a/")
    clerk = world.clerk()
    token = await synced_token(clerk, "a/")
    await clerk.put("a/1", "1")
    await world.settle()
    for process in world.of(1)[1:]:
        await world.crash(process)
    await world.recover(world.of(1)[0])
    watch = clerk.watch("a/", after=token, reset=False)
    assert (await watch.next(60)).value == b"1"
    for each in (watch, clerk.watch("a/", after=watch.token, reset=False)):
        with pytest.raises(ChangesLost, match="a recovery"):
            await each.next(60)
