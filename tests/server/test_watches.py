"""Watches in simulated clusters: the events that a program receives while shards move and replicas come and
go.
"""

import asyncio
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from typing import ClassVar

import pytest

from shardkv.client import AsyncShardClerk, ClerkClosed
from shardkv.client.watches.manager import Change, Reset, Synced
from shardkv.wire.calls import ok_reply, parse_reply
from shardkv.wire.kv.frames import PUT
from shardkv.wire.kv.watches import (
    WATCHER_BYTES,
    Poll,
    WatchSegment,
    WatchUpdate,
    pack_poll,
    pack_token,
    pack_updates,
    unpack_poll,
    unpack_token,
    unpack_updates,
)
from tests.client.one_group import NOW_MS, OneGroup
from tests.helpers.cases import cases
from tests.sim import loop
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.workloads import watches as watching
from tests.sim.world import World, in_world
from tests.state.one_machine import write

Event = Change | Reset


async def next_pairs(changes: AsyncIterator[Event], count: int) -> list[tuple[bytes, bytes | None]]:
    """The next events, as pairs."""
    found = []
    async with asyncio.timeout(5):
        for _ in range(count):
            event = await anext(changes)
            found.append((event.start, event.end) if isinstance(event, Reset) else (event.key, event.value))
    return found


@pytest.mark.costly
@in_world(shards=1)
async def test_a_watch_reports_the_current_pairs_and_then_each_change(world: World) -> None:
    clerk = world.clerk()
    await clerk.put("a/1", b"one")
    await clerk.put("b/1", b"other")
    changes = clerk.watch("a/")
    assert await next_pairs(changes, 2) == [(b"a/", b"a0"), (b"a/1", b"one")]
    await clerk.put("a/2", b"two")
    await clerk.put("b/1", b"again")
    await clerk.delete("a/1")
    assert await next_pairs(changes, 2) == [(b"a/2", b"two"), (b"a/1", None)]


@pytest.mark.costly
@pytest.mark.parametrize("seed", cases(range(2), fast=1))
def test_watchers_receive_each_count_once_while_shards_move(seed: int) -> None:
    loop.run(watching.scenario(seed), 5000)


@pytest.mark.costly
@in_world(shards=1)
async def test_each_token_leads_to_the_next_change(world: World) -> None:
    """This also holds in the middle of writes that were applied together."""
    clerk = world.clerk()
    first = await anext(clerk.watch("a/"))
    async with clerk.batch() as batch:
        for n in range(6):
            batch.put(f"a/{n % 4}", b"%d" % n)
            batch.put(f"b/{n}", b"")
    events = [first]
    for _ in range(6):
        events.append(await anext(clerk.watch("a/", after=events[-1].token)))
    assert [event.value for event in events[1:]] == [b"%d" % n for n in range(6)]


@pytest.mark.costly
@in_world(groups=(1, 2), shards=2)
async def test_a_token_records_which_ranges_have_left_the_group_before_its_change(world: World) -> None:
    clerk, stays, leaves = world.clerk(), b"\x01", b"\xf0"
    number = (await world.config()).lookup(leaves).id
    await world.move(number, 1)
    await world.settle()
    for key in (stays, leaves):
        await clerk.put(key, b"0")
    changes = clerk.watch("")
    await next_pairs(changes, 4)  # Consume the current pairs of both shards.
    await clerk.put(stays, b"0")
    event = await anext(changes)
    await world.move(number, 2)
    await world.settle()
    for value in (b"1", b"2"):
        await clerk.put(stays, value)
    each = await anext(clerk.watch("", after=event.token))
    assert each.value == b"1"
    await clerk.put(leaves, b"3")
    assert sorted(await next_pairs(clerk.watch("", after=each.token), 2)) == [(stays, b"2"), (leaves, b"3")]


@pytest.mark.costly
@in_world(shards=1)
async def test_the_last_token_does_not_age_while_its_keys_stay_as_they_are(world: World) -> None:
    """Otherwise a program that had no events for a long time would get everything again."""
    clerk = world.clerk()
    changes = clerk.watch("a/")
    await clerk.put("a/1", b"one")
    event = None
    while not isinstance(event, Change):
        event = await anext(changes)
    before = event.token
    waiting = asyncio.ensure_future(anext(changes))
    for n in range(40):
        await clerk.put(f"b/{n}", b"other")
        await asyncio.sleep(0.5)
    ((place,), (later,)) = (
        [part.cursor for part in unpack_token(urlsafe_b64decode(token + "=="))[2]]
        for token in (before, event.token)
    )
    assert later.entry >= place.entry + 15
    await clerk.put("a/2", b"two")
    assert (await anext(clerk.watch("a/", after=event.token))).key == b"a/2"
    assert (await waiting).key == b"a/2"


def test_equal_watches_of_a_clerk_share_one_poll() -> None:
    class Asked(OneGroup):
        parts = 0

        async def call(self, address: str, method: str, payload: bytes, timeout: float) -> bytes:
            if method == "kv.watch":
                self.parts = len(unpack_poll(payload)[2])
            return await super().call(address, method, payload, timeout)

    async def scenario() -> None:
        group = Asked()
        async with AsyncShardClerk(["c:1"], dialer=group) as clerk:
            watches = [clerk.watch("a/") for _ in range(50)]
            await asyncio.gather(*(next_pairs(changes, 1) for changes in watches))
            for value in (b"one", b"two"):
                await clerk.put("a/1", value)
                reported = await asyncio.gather(*(next_pairs(changes, 1) for changes in watches))
                assert reported == 50 * [[(b"a/1", value)]]
            await asyncio.sleep(0.1)
            assert group.parts == 1

    asyncio.run(scenario())


def test_a_watch_does_not_follow_an_old_hint_for_ever() -> None:
    class HandedOver(OneGroup):
        """Group 1 once has no keys, and group 2 never has any."""

        asked: ClassVar[list[str]] = []

        async def call(self, address: str, method: str, payload: bytes, timeout: float) -> bytes:
            if method == "kv.watch":
                self.asked.append(address)
                if address == "g:2" or self.asked.count("g:1") == 1:
                    ranges = unpack_poll(payload)[2][0].ranges
                    return ok_reply(pack_updates([WatchUpdate(segments=(WatchSegment(ranges, None, 0),))]))
            return await super().call(address, method, payload, timeout)

    async def scenario() -> None:
        group = HandedOver()
        async with AsyncShardClerk(["c:1"], dialer=group) as clerk:
            await clerk.put("a/1", b"one")
            clerk._core._router.on_wrong_group(group.config.lookup(b"a/1").id, 1, 2, ("g:2",))
            assert await next_pairs(clerk.watch("a/"), 2) == [(b"a/", b"a0"), (b"a/1", b"one")]
            assert group.asked[:3] == ["g:2", "g:1", "g:1"]

    asyncio.run(scenario())


@pytest.mark.costly
@in_world()
async def test_a_token_belongs_to_its_keys_and_its_cluster(world: World) -> None:
    clerk = world.clerk()
    token = (await anext(clerk.watch("a/"))).token
    with pytest.raises(ValueError, match="belongs to a watch of the keys from 'a/' to 'a0'"):
        clerk.watch("b/", after=token)
    for wrong in (token[:-3], "x" + token, "", "token"):
        with pytest.raises(ValueError, match="cannot be read"):
            clerk.watch("a/", after=wrong)
    cluster, span, parts = unpack_token(urlsafe_b64decode(token + "=="))
    other = urlsafe_b64encode(pack_token(cluster + "2", span, parts)).decode()
    assert isinstance(await anext(clerk.watch("a/", after=other)), Reset)


@pytest.mark.costly
@in_world(shards=2)
async def test_a_mirror_has_what_the_cluster_has(world: World) -> None:
    clerk = world.clerk()
    for n in range(5):
        await clerk.put(f"a/{n}", b"old")
    with await clerk.mirror("a/") as pairs:
        assert list(pairs) == [b"a/%d" % n for n in range(5)]
        async with clerk.batch() as batch:
            batch.put("a/1", b"new")
            batch.delete("a/2")
        async with asyncio.timeout(1):
            while "a/2" in pairs:
                await asyncio.sleep(0.01)
        assert pairs["a/1"] == b"new"
        assert len(pairs) == 4
    await clerk.close()
    with pytest.raises(ClerkClosed):
        pairs["a/1"]


def test_the_current_pairs_include_all_acknowledged_writes() -> None:
    """The replica that reads them may lag, so it first applies what was acknowledged elsewhere."""

    class Lagging(OneGroup):
        async def read_barrier(self) -> None:
            self._log(write(1, PUT, b"a/1", b"new", NOW_MS))

    async def scenario() -> None:
        async with AsyncShardClerk(["c:1"], dialer=Lagging()) as clerk:
            events = clerk.watch("a/", synced=True)
            assert [type(await anext(events)) for _ in range(3)] == [Reset, Change, Synced]

    asyncio.run(scenario())


@in_virtual_time
async def test_the_cache_for_equal_polls_is_bounded() -> None:
    watches = OneGroup().watches
    (updates,) = unpack_updates(
        parse_reply(
            await watches.poll(pack_poll(Poll(bytes(WATCHER_BYTES), 0, [WatchSegment(((b"a", b""),))])))
        )[1]
    )
    for number in range(100):
        part = replace(updates.segments[0], ranges=((b"%d" % number + bytes(100_000), b""),))
        await watches.poll(pack_poll(Poll(bytes(WATCHER_BYTES), 0, [part])))
    assert 1 <= len(watches._replies) <= 11


@in_virtual_time
async def test_an_installed_snapshot_clears_the_cache_for_equal_polls() -> None:
    """This also holds if it has the same last entry, which can happen to a replica that has lost its state."""
    group, other = OneGroup(), OneGroup()

    async def poll(parts: Sequence[WatchSegment]) -> WatchUpdate:
        (updates,) = unpack_updates(
            parse_reply(await group.watches.poll(pack_poll(Poll(bytes(WATCHER_BYTES), 0, parts))))[1]
        )
        return updates

    parts = (await poll([WatchSegment(((b"a", b"b"),))])).segments
    for one, value in ((group, b"old"), (other, b"new")):
        one._log(write(1, PUT, b"a/1", value, NOW_MS))
    assert [value for _, _, value in (await poll(parts)).changes] == [b"old"]
    source = await other.machine.open_snapshot()
    assert source.meta == group.machine.applied
    sink = group.machine.open_sink(source.meta)
    await sink.write(await source.read(0, source.size))
    await sink.finish()
    group.machine.install(source.meta, sink)
    assert (await poll(parts)).is_lost


@in_virtual_time
async def test_only_the_last_call_of_a_watcher_waits() -> None:
    """Earlier calls have no receiver any more, and their number would be unbounded."""
    watches = OneGroup().watches

    def poll(*parts: WatchSegment) -> asyncio.Task[bytes]:
        return asyncio.create_task(watches.poll(pack_poll(Poll(bytes(WATCHER_BYTES), 10_000, parts))))

    (updates,) = unpack_updates(parse_reply(await poll(WatchSegment(((b"a", b""),))))[1])
    first = poll(*updates.segments)
    await asyncio.sleep(0.1)
    second = poll(*updates.segments)
    await asyncio.sleep(0.1)
    assert first.done() and not second.done() and watches.waiting == 1
    await watches.stop()
    await second


@in_virtual_time
async def test_a_poll_that_an_older_one_replaces_after_its_barrier_skips_no_change() -> None:
    group = OneGroup()

    async def poll(segment: WatchSegment) -> WatchUpdate:
        reply = await group.watches.poll(pack_poll(Poll(bytes(WATCHER_BYTES), 10_000, [segment])))
        return unpack_updates(parse_reply(reply)[1])[0]

    (segment,) = (await poll(WatchSegment(((b"a", b"b"),)))).segments
    ahead = replace(segment, cursor=segment.cursor._replace(entry=segment.cursor.entry + 1))
    caught_up = asyncio.Event()
    group.read_barrier = caught_up.wait
    abandoned = asyncio.create_task(poll(ahead))
    await asyncio.sleep(0.1)
    group._log(write(1, PUT, b"z", b"", NOW_MS))  # The replica reaches the cursor.
    current = asyncio.create_task(poll(ahead))
    await asyncio.sleep(0.1)
    caught_up.set()
    await asyncio.sleep(0.1)
    assert current.done()  # No change would wake it any more.
    group._log(write(2, PUT, b"a/1", b"new", NOW_MS))
    following = await poll(replace(segment, cursor=current.result().cursor))
    assert [key for _, key, _ in following.changes] == [b"a/1"]
    await abandoned


@in_virtual_time
async def test_a_poll_skips_no_change_that_is_scanned_just_after_it_was_replaced() -> None:
    group = OneGroup()

    async def poll(segment: WatchSegment) -> WatchUpdate:
        reply = await group.watches.poll(pack_poll(Poll(bytes(WATCHER_BYTES), 10_000, [segment])))
        return unpack_updates(parse_reply(reply)[1])[0]

    (segment,) = (await poll(WatchSegment(((b"a", b"b"),)))).segments
    current = asyncio.create_task(poll(segment))
    await asyncio.sleep(0.1)
    delayed = asyncio.create_task(poll(segment))
    await asyncio.sleep(0)  # It replaces the other poll, whose task resumes only after the scan.
    group._log(write(1, PUT, b"a/1", b"new", NOW_MS))
    group.watches._scan()
    assert [key for _, key, _ in (await current).changes] == [b"a/1"]
    await delayed
