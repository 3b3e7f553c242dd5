"""A mirror's versions, conditional writes and `wait`. The tests delay its watch to decide each race."""

import asyncio
from contextlib import suppress
from unittest import mock

import pytest

from shardkv import ANY_VERSION, JSON, AsyncMirror, ClerkClosed, Entry, Mirror, OutcomeUnknown, Stale
from shardkv.client.errors import DeadlineExceeded
from shardkv.client.mirrors.feed import PairFeed
from shardkv.client.watches.manager import WatchManager
from shardkv.wire.kv.watches import unpack_updates
from tests.sim.world import World, in_world

one_replica = in_world(groups=(1,), replicas=1, controllers=1, shards=1)
SOON = 0.2  # This is enough for an event or a reply, and less than the interval of a waiter's own checks.


class Scene:
    """A mirror of "a/" with gates in its watch and in its writes, and another clerk."""

    async def open(self, world: World, max_age: float | None = None) -> Scene:
        self.world, self.clerk, self.other = world, world.clerk(), world.clerk()
        self.first_version = await self.other.put_if("a/old", "0", 0)
        self.polls, self.events, self.write_replies = asyncio.Event(), asyncio.Event(), asyncio.Event()
        for gate in (self.polls, self.events, self.write_replies):
            gate.set()
        self.listings = 0
        self._write_if, self.clerk._write_if = self.clerk._write_if, self._gated_write
        self.mirror: AsyncMirror = await self.clerk.mirror("a/", max_age=max_age)
        manager = self.mirror._feed.buffer._manager
        manager._poll = lambda *arguments: self._gated_poll(manager, *arguments)
        manager.restart_polls([1])
        await asyncio.sleep(SOON)
        return self

    async def _gated_write(self, *arguments):
        version = await self._write_if(*arguments)
        await self.write_replies.wait()
        return version

    async def _gated_poll(self, manager, *arguments):
        await self.polls.wait()
        result = await WatchManager._poll(manager, *arguments)
        if self._is_listing(result):
            self.listings += 1
        if self._is_listing(result) or not self.holds_only_listings:
            await self.events.wait()
        return result

    holds_only_listings = False

    @staticmethod
    def _is_listing(result) -> bool:
        with suppress(Exception):  # The poll may have failed.
            return any(update.reset is not None for update in unpack_updates(result.body))
        return False

    async def lose_changes(self) -> None:
        """Restart the replica, so that it no longer has the changes after the watch's cursor."""
        await self.other.put("elsewhere", "1")
        (process,) = self.world.of(1)
        await process.group.machine.flush()
        await self.world.restart(process)
        await self.other.get("elsewhere")

    async def stop_watch(self) -> None:
        """End the current poll, and send no other."""
        self.polls.clear()
        await self.lose_changes()

    async def hold_a_listing(self) -> None:
        """Let the replica serve a second listing, and keep that from the mirror."""
        await self.stop_watch()
        await self.lose_changes()
        self.holds_only_listings, before = True, self.listings
        self.events.clear()
        self.polls.set()
        while self.listings == before:
            await asyncio.sleep(SOON)

    async def catch_up(self) -> list[Entry | None]:
        """Open all gates, and return each entry that the mirror shows for "a/k" until it is current."""
        shown = []

        def record() -> None:
            entry = self.mirror.get_entry("a/k")
            if not shown or entry != shown[-1]:
                shown.append(entry)

        for gate in (self.polls, self.events, self.write_replies):
            gate.set()
        await self.mirror.wait(record, 5)
        assert dict(self.mirror) == {key: value async for key, value in self.other.scan(prefix="a/")}
        assert list(self.mirror._feed._keys) == list(self.mirror)
        assert not self.mirror._feed.own_writes.under_way
        return [entry and entry.value for entry in shown]


# ---- Writes


@pytest.mark.costly
@one_replica
async def test_a_mirror_shows_its_own_writes_before_the_watch_does(world: World) -> None:
    scene = await Scene().open(world)
    mirror = scene.mirror
    assert isinstance(mirror, Mirror) and mirror.get_entry("a/k") is mirror.get_entry("b") is None
    assert mirror.get_entry("a/old").version == scene.first_version
    scene.events.clear()
    await scene.other.put("a/k", "earlier")
    assert await mirror.put_if("a/k", "stale", 0) is None and "a/k" not in mirror
    version = await mirror.put_if("a/k", "own", ANY_VERSION, ttl=100)
    assert mirror.get_entry("a/k").version == version and len(mirror) == 2
    assert not await mirror.delete_if("a/old", version)
    assert await mirror.delete_if("a/old", scene.first_version)
    assert dict(mirror) == {b"a/k": b"own"} and len(mirror) == 1
    assert await scene.catch_up() == [b"own"]
    assert not mirror._feed.own_writes.ahead
    assert await mirror.wait(lambda: "a/k" not in mirror, 110), "the key expires"


@one_replica
async def test_a_delete_of_any_version_hides_all_earlier_writes(world: World) -> None:
    scene = await Scene().open(world)
    scene.events.clear()
    for value in "12":
        await scene.other.put("a/k", value)
    assert await scene.mirror.delete_if("a/k", ANY_VERSION)
    assert await scene.catch_up() == [None]
    assert not scene.mirror._feed.own_writes.ahead


@one_replica
async def test_a_late_reply_does_not_bring_back_an_older_write(world: World) -> None:
    scene = await Scene().open(world)
    scene.write_replies.clear()
    writing = asyncio.create_task(scene.mirror.put_if("a/k", "own", 0))
    assert await scene.mirror.wait(lambda: "a/k" in scene.mirror, SOON)
    await scene.other.delete("a/k")
    assert await scene.mirror.wait(lambda: "a/k" not in scene.mirror, SOON)
    assert await scene.catch_up() == [None] and await writing


@one_replica
async def test_the_later_of_two_concurrent_writes_stays(world: World) -> None:
    scene = await Scene().open(world)
    scene.events.clear()
    held, scene.write_replies = scene.write_replies, asyncio.Event()
    first = asyncio.create_task(scene.mirror.put_if("a/k", "first", ANY_VERSION))
    await asyncio.sleep(SOON)
    held, scene.write_replies = scene.write_replies, held
    second = await scene.mirror.put_if("a/k", "second", ANY_VERSION)
    held.set()
    assert await first < second == scene.mirror.get_entry("a/k").version
    assert await scene.catch_up() == [b"second"]


@one_replica
async def test_a_write_without_a_reply_shows_when_the_watch_delivers_it(world: World) -> None:
    scene = await Scene().open(world)
    scene.events.clear()
    scene.write_replies.clear()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(scene.mirror.put_if("a/k", "own", 0), SOON)
    assert await scene.catch_up() == [None, b"own"]
    await world.crash(world.of(1)[0])
    with pytest.raises((OutcomeUnknown, TimeoutError)):
        await scene.mirror.delete_if("a/k", ANY_VERSION, timeout=1)
    assert "a/k" in scene.mirror and not scene.mirror._feed.own_writes.under_way


@one_replica
async def test_an_iteration_sees_the_writes_that_it_makes(world: World) -> None:
    mirror = (await Scene().open(world)).mirror
    for key in mirror:
        await mirror.put_if(key, "new", ANY_VERSION)
        assert mirror[key] == b"new"


@one_replica
async def test_a_rejected_write_sends_nothing(world: World) -> None:
    scene = await Scene().open(world)
    for key in ("a", "a0", ""):
        with pytest.raises(ValueError, match="outside the range of the mirror"):
            await scene.mirror.put_if(key, "1", 0)
    for value, version in (("1", None), (None, 0)):
        with pytest.raises(TypeError):
            await scene.mirror.put_if("a/k", value, version)
    scene.mirror.close()
    with pytest.raises(ClerkClosed):
        await scene.mirror.delete_if("a/old", ANY_VERSION)
    assert [key async for key in scene.other.scan(keys_only=True)] == [b"a/old"]


@one_replica
async def test_a_write_that_outlasts_its_mirror_returns_its_version(world: World) -> None:
    scene = await Scene().open(world)
    scene.write_replies.clear()
    writing = asyncio.create_task(scene.mirror.put_if("a/k", "own", 0))
    await asyncio.sleep(SOON)
    scene.mirror.close()
    scene.write_replies.set()
    assert await writing == (await scene.other.get_entry("a/k")).version


@one_replica
async def test_a_write_succeeds_if_the_loop_of_its_feed_is_busy_until_after_its_timeout(world: World) -> None:
    scene = await Scene().open(world)
    feed = scene.mirror._feed
    feed.show = lambda write: feed.loop.call_later(2, PairFeed.show, feed, write)
    assert await scene.mirror.put_if("a/k", "own", 0, timeout=1) == scene.mirror.get_entry("a/k").version


@one_replica
async def test_a_write_returns_if_the_loop_of_its_feed_stops_before_recording_it(world: World) -> None:
    scene = await Scene().open(world)
    scene.mirror._feed.show = lambda write: None
    writing = asyncio.create_task(scene.mirror.put_if("a/k", "own", 0))
    await asyncio.sleep(SOON)
    with mock.patch.object(PairFeed, "is_orphaned", True):
        assert await asyncio.wait_for(writing, 1) == (await scene.other.get_entry("a/k")).version


@one_replica
async def test_the_mirror_of_a_namespace_encodes_and_decodes(world: World) -> None:
    users = world.clerk().namespace("users/", codec=JSON)
    with await users.mirror("a") as mirror:
        version = await mirror.put_if("ada", None, 0)
        assert mirror.get_entry("ada") == Entry(None, None) and dict(mirror) == {"ada": None}
        assert await mirror.put_if("ada", [1], version) == (await users.get_entry("ada")).version
        assert mirror.get_entry("ada").value == await users.get("ada") == [1]
        assert await mirror.delete_if("ada", mirror.get_entry("ada").version) and not mirror
        with pytest.raises(ValueError, match="outside the range"):
            await mirror.put_if("bob", 1, 0)


# ---- A second listing


@one_replica
async def test_a_listing_shows_that_an_own_write_was_deleted(world: World) -> None:
    scene = await Scene().open(world)
    await scene.stop_watch()
    await scene.mirror.put_if("a/k", "own", 0)
    await scene.other.delete("a/k")
    await scene.lose_changes()
    assert await scene.catch_up() == [b"own", None] and scene.listings == 1
    await scene.other.put("a/k", "later")
    assert await scene.catch_up() in ([None, b"later"], [b"later"])


@pytest.mark.parametrize("is_reply_late", [False, True])
@one_replica
async def test_a_listing_shows_all_of_a_transaction_that_has_deleted_an_own_write(world, *, is_reply_late):
    scene = await Scene().open(world)
    mirror = scene.mirror
    await scene.stop_watch()
    if is_reply_late:
        scene.write_replies.clear()
    writing = asyncio.create_task(mirror.put_if("a/k", "own", 0))
    while await scene.other.get("a/k") is None:
        await asyncio.sleep(SOON)
    await scene.other.atomic().delete("a/k").put("a/moved", "own").commit()
    await scene.lose_changes()
    scene.polls.set()
    assert await mirror.wait(lambda: "a/moved" in mirror, 5)
    scene.write_replies.set()
    assert await writing and "a/k" not in mirror


@one_replica
async def test_a_listing_that_is_older_than_own_writes_does_not_hide_them(world: World) -> None:
    scene = await Scene().open(world)
    await scene.other.put("a/replaced", "0")
    await scene.hold_a_listing()
    await scene.mirror.put_if("a/k", "own", 0)
    await scene.mirror.put_if("a/replaced", "own", ANY_VERSION)
    await scene.mirror.delete_if("a/old", scene.first_version)
    scene.polls.clear()
    scene.events.set()
    assert not await scene.mirror.wait(lambda: dict(scene.mirror) != {b"a/k": b"own", b"a/replaced": b"own"}, 2)
    assert await scene.catch_up() == [b"own"] and not scene.mirror._feed.own_writes.ahead


@one_replica
async def test_a_listing_that_arrives_before_the_reply_shows_the_deletion_too(world: World) -> None:
    scene = await Scene().open(world)
    await scene.stop_watch()
    scene.write_replies.clear()
    writing = asyncio.create_task(scene.mirror.put_if("a/k", "own", 0))
    while not await scene.other.delete("a/k"):
        await asyncio.sleep(SOON)
    await scene.lose_changes()
    scene.polls.set()
    await asyncio.sleep(5)
    assert scene.listings == 1
    assert (await scene.catch_up())[-1] is None and await writing


@pytest.mark.costly
@one_replica
async def test_an_unlisted_write_is_checked_once_the_group_is_back(world: World) -> None:
    scene = await Scene().open(world)
    await scene.stop_watch()
    await scene.mirror.put_if("a/k", "own", 0)
    await scene.other.delete("a/k")
    await scene.hold_a_listing()
    await world.crash(world.of(1)[0])
    scene.events.set()
    await asyncio.sleep(scene.clerk.timeout + 5)
    await world.start(world.of(1)[0])
    assert await scene.mirror.wait(lambda: "a/k" not in scene.mirror, 30)


@one_replica
async def test_a_deletion_that_no_event_confirms_is_dropped_after_a_listing(world: World) -> None:
    scene = await Scene().open(world)
    await scene.stop_watch()
    await scene.mirror.delete_if("a/old", scene.first_version)
    await scene.lose_changes()
    await scene.catch_up()
    assert not scene.mirror._feed.own_writes.ahead


# ---- The age of an own write that a listing lacks

MAX_AGE = 3.0


async def delete_own_write_unnoticed(scene: Scene) -> None:
    """Write and delete "a/k" so that the watch gets no event, and hold back the mirror's probe of the key."""
    scene.mirror._feed._probe = mock.Mock()
    await scene.stop_watch()
    scene.writing = asyncio.create_task(scene.mirror.put_if("a/k", "own", 0))
    while not await scene.other.delete("a/k"):
        await asyncio.sleep(SOON)
    await scene.lose_changes()
    scene.polls.set()
    while not scene.listings:
        await asyncio.sleep(SOON)


async def send_probe(scene: Scene) -> None:
    del scene.mirror._feed._probe
    scene.mirror._feed._probe()
    await asyncio.sleep(SOON)


@one_replica
async def test_a_mirror_is_stale_until_a_probe_shows_that_its_own_write_was_deleted(world: World) -> None:
    scene = await Scene().open(world, MAX_AGE)
    await delete_own_write_unnoticed(scene)
    await asyncio.sleep(MAX_AGE)
    with pytest.raises(Stale):
        scene.mirror.get("a/k")
    await send_probe(scene)
    assert "a/k" not in scene.mirror


@one_replica
async def test_a_late_reply_does_not_show_a_write_that_was_deleted_long_ago(world: World) -> None:
    scene = await Scene().open(world, MAX_AGE)
    scene.write_replies.clear()
    await delete_own_write_unnoticed(scene)
    await asyncio.sleep(MAX_AGE)
    assert "a/k" not in scene.mirror
    scene.write_replies.set()
    await asyncio.sleep(SOON)
    assert not scene.writing.done() and "a/k" not in scene.mirror._feed.pairs
    await send_probe(scene)
    assert await scene.writing and "a/k" not in scene.mirror


@one_replica
async def test_a_later_write_of_an_unlisted_key_leaves_the_mirror_stale_until_its_event(world: World) -> None:
    scene = await Scene().open(world, MAX_AGE)
    await delete_own_write_unnoticed(scene)
    await asyncio.sleep(MAX_AGE)
    scene.events.clear()
    await scene.other.put("a/k", "later")
    await send_probe(scene)
    with pytest.raises(Stale):
        scene.mirror.get("a/k")
    scene.events.set()
    await asyncio.sleep(SOON)
    assert scene.mirror["a/k"] == b"later"


@one_replica
async def test_a_recent_write_that_a_listing_lacks_does_not_make_the_mirror_stale(world: World) -> None:
    scene = await Scene().open(world, max_age=60)
    await asyncio.sleep(100)
    await delete_own_write_unnoticed(scene)
    await asyncio.sleep(SOON)
    assert scene.mirror["a/k"] == b"own"


# ---- Waiting


@one_replica
async def test_a_condition_is_evaluated_at_once_and_after_each_update(world: World) -> None:
    scene = await Scene().open(world)
    mirror, loop = scene.mirror, asyncio.get_running_loop()
    assert await mirror.wait(lambda: "a/old" in mirror, 0) and not await mirror.wait(lambda: None, 0)
    condition, began = mock.Mock(return_value=False), loop.time()
    assert await mirror.wait(condition, 3.2) is False
    assert condition.call_count == 1 and loop.time() - began == pytest.approx(3.2, abs=0.05)
    for writer in (scene.other, mirror):
        waiting = asyncio.create_task(mirror.wait(lambda: "a/k" in mirror))
        await asyncio.sleep(0.01)
        version = await writer.put_if("a/k", "1", 0)
        assert await asyncio.wait_for(waiting, SOON) is True
        await mirror.delete_if("a/k", version)
        scene.events.clear()


@one_replica
async def test_errors_end_a_wait(world: World) -> None:
    async def awaited() -> bool:
        return False

    clerk = world.clerk()
    mirror = await clerk.mirror("a/", max_age=3)
    with pytest.raises(KeyError):
        await mirror.wait(lambda: mirror["a/absent"])
    for arguments in ((awaited,), (True,), (bool, "1")):
        with pytest.raises(TypeError):
            await mirror.wait(*arguments)
    await world.crash(world.of(1)[0])
    with pytest.raises(Stale):
        await mirror.wait(bool, 4)
    await world.start(world.of(1)[0])
    for close in (lambda mirror: asyncio.sleep(0, mirror.close()), lambda mirror: clerk.close()):
        mirror = await clerk.mirror("a/")
        waiting = asyncio.create_task(mirror.wait(bool))
        await asyncio.sleep(0.01)
        await close(mirror)
        with pytest.raises(ClerkClosed):
            await asyncio.wait_for(waiting, SOON)


@pytest.mark.parametrize("arrives", [True, False])
@one_replica
async def test_a_loading_mirror_waits_for_its_whole_timeout_although_it_is_woken_without_progress(
    world, *, arrives
):
    clerk, may_poll, poll = world.clerk(timeout=5), asyncio.Event(), WatchManager._poll

    async def gated_poll(*arguments):
        await may_poll.wait()
        return await poll(*arguments)

    with (
        mock.patch.object(WatchManager, "_poll", gated_poll),
        mock.patch.object(PairFeed, "start", autospec=True, side_effect=PairFeed.start) as start,
    ):
        loading = asyncio.ensure_future(clerk.mirror("a/"))
        await asyncio.sleep(1)
        feed, *_ = start.call_args.args
        feed._wake()
        await asyncio.sleep(3.5)
        assert not loading.done()
        if arrives:
            may_poll.set()
            assert await loading == {}
        else:
            await asyncio.sleep(1)
            assert isinstance(loading.exception(), DeadlineExceeded)
