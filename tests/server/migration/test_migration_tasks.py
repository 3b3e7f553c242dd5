"""The state that a leader's migration tasks keep between requests: prefetched replies, and what is stuck."""

import asyncio
from typing import Any

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.raft.errors import Busy
from shardkv.server.migration import source
from shardkv.server.migration.options import DEFAULT_OPTIONS, MigrationOptions
from shardkv.server.migration.pipeline import ChunkPipeline
from shardkv.state import commands, deduplication, layout
from shardkv.state.ownership import DATA, JOURNAL, Cursor
from tests.helpers.cases import cases
from tests.helpers.runners import on_a_real_loop
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.world import World, in_world


@on_a_real_loop
async def test_a_prefetched_reply_is_used_once_and_only_for_its_own_request() -> None:
    """Otherwise a chunk of an abandoned attempt would count as one of the next attempt."""

    async def answer() -> bytes:
        return b"chunk"

    copy, request = ChunkPipeline(), pb.PullRequest(shard=1, epoch=2, attempt=1)
    copy.prefetch(request, answer())
    assert await copy.prefetched_reply(request) == b"chunk"
    assert await copy.prefetched_reply(request) is None
    copy.prefetch(request, answer())
    assert await copy.prefetched_reply(pb.PullRequest(shard=1, epoch=2, attempt=2)) is None
    assert await copy.prefetched_reply(request) is None


@in_virtual_time
async def test_a_prefetched_reply_of_another_size_is_used_and_the_request_then_describes_it() -> None:
    copy, request = ChunkPipeline(), pb.PullRequest(shard=1, table_pages=8)
    copy.prefetch(sent := pb.PullRequest(shard=1, table_pages=2, is_busy=True), asyncio.sleep(1.0, b"table"))
    assert await copy.prefetched_reply(request) == b"table" and request == sent


@pytest.mark.parametrize("cause", ["another prefetch", "another request", "the end of the copy"])
@in_virtual_time
async def test_a_prefetch_that_is_no_longer_needed_is_cancelled(cause: str) -> None:
    copy, request, call = ChunkPipeline(), pb.PullRequest(shard=1), asyncio.get_running_loop().create_future()
    copy.prefetch(request, asyncio.wait_for(call, None))
    await asyncio.sleep(0)
    if cause == "another prefetch":
        copy.prefetch(request, asyncio.sleep(0))
    elif cause == "another request":
        await copy.prefetched_reply(pb.PullRequest(shard=2))
    else:
        copy.stop()
    await asyncio.sleep(1.0)
    assert call.cancelled()


@in_virtual_time
async def test_a_copy_knows_how_long_its_latest_commit_took() -> None:
    copy = ChunkPipeline()
    for seconds in 3.0, 0.5:
        copy.propose(Cursor(DATA), asyncio.sleep(seconds, b"1"))
        await copy.wait_installed()
        assert copy.commit_seconds == pytest.approx(seconds)


@in_virtual_time
async def test_the_proposals_of_a_stopped_copy_end_without_noise() -> None:
    async def fail_when_cancelled() -> bytes:
        try:
            return await asyncio.sleep(60.0, b"1")
        finally:
            raise Busy("the log is full")

    copy, reported = ChunkPipeline(), []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.append(context["message"]))
    copy.propose(Cursor(DATA), fail_when_cancelled())
    copy.propose(Cursor(JOURNAL), asyncio.sleep(60.0, b"1"))
    await asyncio.sleep(0)
    copy.stop()
    await asyncio.sleep(1.0)
    del copy
    assert not reported


@on_a_real_loop
async def test_a_copy_resumes_from_the_groups_cursor_after_a_chunk_without_effect() -> None:
    """An earlier leader's chunk may have been applied first. The chunks after the ineffective one have no
    effect either.
    """

    async def logged(effect: bytes) -> bytes:
        return effect

    copy, installed, ends = ChunkPipeline(), Cursor(DATA), [Cursor(DATA, b"d%d" % n) for n in range(3)]
    for end in ends:
        copy.propose(end, logged(b"1"))
    await copy.wait_installed(max_in_flight=1)
    assert copy.cursor(installed) == ends[-1]
    for end in ends:
        copy.propose(end, logged(b""))
    await copy.wait_installed(max_in_flight=2)
    assert copy.cursor(installed) == installed


@pytest.mark.costly
def test_a_copy_prefetches_in_a_long_journal_but_never_its_end(monkeypatch: pytest.MonkeyPatch) -> None:
    """The request for the end closes the shard, and clients would wait while the chunk before it is logged."""
    migration = MigrationOptions(chunk_items=3, freeze_items=2)
    left, ahead, pull, prefetch = dict[int, int](), list[int](), source.pull, ChunkPipeline.prefetch

    def pulled(*arguments: Any) -> pb.PullReply:
        reply = pull(*arguments)
        left[reply.next.position] = reply.left_changes
        return reply

    def asked(self: ChunkPipeline, request: pb.PullRequest, asking: Any) -> None:
        cursor = getattr(request, "from")
        if cursor.phase == JOURNAL:
            ahead.append(left[cursor.position])
        prefetch(self, request, asking)

    monkeypatch.setattr(source, "pull", pulled)
    monkeypatch.setattr(ChunkPipeline, "prefetch", asked)

    @in_world(groups=(1, 2), replicas=1, controllers=1, shards=2, migration=migration)
    async def scenario(world: World) -> None:
        clerk, shard = world.clerk(), (await world.config()).lookup(b"a")
        await asyncio.gather(*(clerk.put(b"a%d" % n, b"old") for n in range(100)))
        await world.move(shard.id, 3 - shard.gid)
        for _ in range(5):
            await asyncio.gather(*(clerk.put(b"a%d" % n, b"new") for n in range(100)))
        await world.settle()

    scenario()
    assert ahead and min(ahead) > migration.chunk_items + migration.freeze_items


def test_a_copy_continues_after_a_corrupt_reply(monkeypatch: pytest.MonkeyPatch) -> None:
    pull, damaged = source.pull, list[bytes]()

    def spoil(*arguments: Any) -> pb.PullReply:
        reply = pull(*arguments)
        if reply.page and not damaged:
            damaged.append(reply.page)
            reply.page = b"damaged"
        return reply

    monkeypatch.setattr(source, "pull", spoil)

    @in_world(groups=(1, 2), replicas=1, controllers=1, shards=2)
    async def scenario(world: World) -> None:
        shard = (await world.config()).lookup(b"a")
        await world.clerk().put(b"a", b"1")
        await world.move(shard.id, 3 - shard.gid)
        await world.settle()
        assert damaged and await world.clerk().get(b"a") == b"1"

    scenario()


@pytest.mark.parametrize("other", [b"d", b"dA", b"dm", b"dz", layout.session_key(2, b"s"), b"mconfig"])
def test_a_chunk_has_nothing_of_other_shards(other: bytes) -> None:
    own = [b"db", b"dc", layout.session_key(1, b"s"), layout.participant_key(1, b"s", 1)]
    for some in (own, own[:2]):
        assert layout.all_belong(some, 1, b"a", b"m")
        assert not layout.all_belong([*some, other], 1, b"a", b"m")


@pytest.mark.costly
def test_a_briefly_delayed_task_is_not_reported_as_stuck_forever(monkeypatch: pytest.MonkeyPatch) -> None:
    """One rejection by a full log, while session entries are copied after a split, must not stay in the
    status.
    """
    monkeypatch.setattr(deduplication, "COPY_PAGE_SESSIONS", 1)

    @in_world(groups=(1,), controllers=1, shards=1)
    async def scenario(world: World) -> None:
        for key in (b"a", b"b", b"c"):
            await world.clerk().put(key, b"v")
        group, refused = (await world.leader(1)).group, 0
        propose = group.replica.propose

        async def full_once(command: bytes, *rest: object, **more: object) -> bytes:
            nonlocal refused
            if command[:1] == bytes([commands.COPY_SESSIONS]) and not refused:
                refused += 1
                raise Busy("the log is full")
            return await propose(command, *rest, **more)

        group.replica.propose = full_once
        await world.split((await world.config()).lookup(b"a").id, b"m")
        await world.settle()
        await asyncio.sleep(2 * DEFAULT_OPTIONS.stuck_seconds)
        shards = group.status().as_json()["shards"]
        assert refused == 1 and len(shards) == 2
        assert not [shard for shard in shards.values() if "why" in shard], shards

    scenario()


@pytest.mark.costly
@pytest.mark.parametrize(
    ("reply", "reason", "phrase"),
    cases(
        [
            (pb.PullReply(), "not_learned", "has not learned of this move yet"),
            (pb.PullReply(other_group=True, incarnation=7), "other_group", "is another group now"),
            (pb.PullReply(ended=True), "taken_back", "has taken the shard back"),
            (pb.PullReply(needs_level=255), "needs_upgrade", "needs feature level 255"),
            (pb.PullReply(restoring=True), "restoring", "until a restore ends"),
        ],
        fast=2,
    ),
)
@in_world(groups=(1, 2), controllers=1, shards=2)
async def test_the_status_of_a_stuck_shard_says_why_the_source_sends_no_chunk(
    world: World, *, reply: pb.PullReply, reason: str, phrase: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    await world.settle()
    shard = (await world.config()).lookup(b"a")
    target = 3 - shard.gid
    monkeypatch.setattr(source, "pull", lambda *_: reply)
    await world.move(shard.id, target)
    await asyncio.sleep(DEFAULT_OPTIONS.stuck_seconds + 2)
    status = (await world.leader(target)).group.status().as_json()["shards"][str(shard.id)]
    assert status["reason"] == reason and phrase in status["why"], status
    monkeypatch.undo()
