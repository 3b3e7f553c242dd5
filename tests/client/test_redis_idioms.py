"""`exists`, `pop` and `put(keep_ttl=True)`, which are the clerk's EXISTS, GETDEL and SET KEEPTTL."""

import asyncio
from math import inf
from random import Random

import pytest

from shardkv import (
    JSON,
    AsyncShardClerk,
    DeadlineExceeded,
    DecodeError,
    KeyTooLarge,
    LockLost,
    OutcomeUnknown,
    TransactionMisused,
    ValueTooLarge,
)
from shardkv.client.txn.buffer import DEFAULT_ATTEMPTS
from shardkv.state import commands
from shardkv.wire.calls import Code
from shardkv.wire.kv import frames
from shardkv.wire.kv.features import LEVEL, Feature
from shardkv.wire.kv.frames import Limits
from tests.client.one_clerk import against_one_group, fates
from tests.client.one_group import DONE, LOST, MUTE, OneGroup
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.world import World, in_world

BINARY_KEY = b"\xff\x00"


def group_at(level: int) -> OneGroup:
    group = OneGroup()
    group._log(commands.raise_level(level))
    return group


def clerk_of(group: OneGroup, kind: type[AsyncShardClerk] = AsyncShardClerk) -> AsyncShardClerk:
    return kind(["c:1"], dialer=group, rng=Random(1))


def is_write(frame: bytes) -> bool:
    _, _, kind, *_ = frames.FRAME.unpack_from(frame)
    return kind == frames.WRITE


# ---- exists and pop


@against_one_group
async def test_pop_returns_a_value_once_even_if_it_is_empty(group, clerk) -> None:
    for value in (b"", b"\x00\xff"):
        await clerk.put(BINARY_KEY, value)
        assert await clerk.exists(BINARY_KEY) is True
        assert await clerk.pop(BINARY_KEY, b"default") == value
        assert await clerk.exists(BINARY_KEY) is False
        assert await clerk.pop(BINARY_KEY) is None
        assert await clerk.pop(BINARY_KEY, b"default") == b"default"


@against_one_group
async def test_popping_an_absent_key_writes_nothing(group, clerk) -> None:
    entries = len(group.entries)
    assert await clerk.pop("absent") is None
    assert len(group.entries) == entries


@in_virtual_time
async def test_exists_does_not_transfer_the_value(monkeypatch) -> None:
    group, replies = group_at(LEVEL), []

    async def read(frame):
        replies.append(await OneGroup.read(group, frame))
        return replies[-1]

    monkeypatch.setattr(group, "read", read)
    async with clerk_of(group) as clerk:
        await clerk.put("k", "the value", ttl=60)
        assert await clerk.exists("k")
    assert len(replies) == 1 and b"the value" not in replies[0]


@against_one_group
async def test_a_namespace_pops_decoded_values_and_tells_null_from_absent(group, clerk) -> None:
    users = clerk.namespace("u/", codec=JSON)
    for value in ({"born": 1815}, None):
        await users.put("ada", value)
        assert await users.exists("ada") and not await clerk.exists("ada")
        assert await users.pop("ada", "default") == value
        assert not await users.exists("ada")
        assert await users.pop("ada", "default") == "default"
        assert await users.pop("ada") is None


@against_one_group
async def test_a_value_that_cannot_be_decoded_is_not_popped(group, clerk) -> None:
    users = clerk.namespace("u/", codec=JSON)
    await clerk.put("u/ada", "{")
    with pytest.raises(DecodeError, match="u/ada"):
        await users.pop("ada")
    assert await users.exists("ada")
    assert await clerk.pop("u/ada") == b"{"


@against_one_group
async def test_pop_inside_a_transaction_is_rejected(group, clerk) -> None:
    await clerk.put("k", "v")
    async with clerk.transaction():
        with pytest.raises(TransactionMisused):
            await clerk.pop("k")
    assert group.value(b"k") == b"v"


@against_one_group
async def test_pop_returns_the_value_although_the_reply_to_its_delete_was_lost(group, clerk) -> None:
    await clerk.put("k", "v")
    group.fate = fates(DONE, MUTE)
    assert await clerk.pop("k") == b"v"
    assert group.value(b"k") is None


@pytest.mark.parametrize(("fate", "is_deleted"), [(MUTE, True), (LOST, False)])
@in_virtual_time
async def test_settle_tells_whether_a_pop_with_an_unknown_outcome_has_deleted_the_value(fate, is_deleted):
    group = group_at(LEVEL)
    async with clerk_of(group) as clerk:
        await clerk.put("k", "v")
        group.fate = lambda frame: fate if is_write(frame) else DONE
        with pytest.raises(OutcomeUnknown) as unknown:
            await clerk.pop("k", timeout=1)
        group.fate = fates()
        assert await clerk.settle(unknown.value) == is_deleted
        assert await clerk.exists("k") != is_deleted


@against_one_group
async def test_only_its_timeout_limits_the_attempts_of_a_pop(group, clerk) -> None:
    conflicts = 2 * DEFAULT_ATTEMPTS

    async def read_and_change(frame: bytes) -> bytes:
        """Let the key change between the pop's read and its commit, while the counter is low."""
        reply = await OneGroup.read(group, frame)
        if int(group.value(b"k")) < conflicts:
            await clerk.incr("k")
        return reply

    await clerk.incr("k")
    group.read = read_and_change
    with pytest.raises(DeadlineExceeded, match="conflicts"):
        await clerk.pop("k", timeout=0.1)
    assert await clerk.pop("k") == b"%d" % conflicts


# ---- keep_ttl


@pytest.mark.parametrize("level", [Feature.PACKED_PAGES.level, LEVEL])
@in_virtual_time
async def test_keep_ttl_replaces_only_the_value(level) -> None:
    async with clerk_of(group_at(level)) as clerk:
        for view in (clerk, clerk.namespace(b"n/")):
            await view.put(BINARY_KEY, b"old", ttl=60)
            await view.put(b"permanent", b"old")
            for key, ttl in ((BINARY_KEY, pytest.approx(60, abs=1)), (b"permanent", inf), (b"absent", inf)):
                await view.put(key, b"", keep_ttl=True)
                assert (await view.get(key), await view.ttl(key)) == (b"", ttl)


@in_virtual_time
async def test_puts_that_keep_the_ttl_stay_in_order_with_other_writes() -> None:
    async with clerk_of(group_at(LEVEL)) as clerk:
        await asyncio.gather(
            clerk.put("k", "a", ttl=60), clerk.put("k", "b", keep_ttl=True), clerk.append("k", "c")
        )
        assert await clerk.get("k") == b"bc" and await clerk.ttl("k") < inf


@pytest.mark.costly
@pytest.mark.parametrize("other_key", [b"0/other", b"\xff"], ids=["one group", "two groups"])
@in_world(groups=(1, 2), controllers=1, replicas=1, shards=2)
async def test_a_transaction_keeps_a_ttl_and_revives_no_expired_key(world: World, *, other_key) -> None:
    async def save(tx, pause_seconds):
        if await tx.get(b"0/session") is None:
            return False
        await asyncio.sleep(pause_seconds)
        tx.put(b"0/session", b"new", keep_ttl=True)
        tx.put(other_key, b"new", keep_ttl=True)
        assert await tx.get(b"0/session") == b"new"
        with pytest.raises(ValueError, match="either `ttl`"):
            tx.put(other_key, b"wrong", ttl=1, keep_ttl=True)
        return True

    async def save_if(view, version):
        builder = view.atomic().expect_version(b"0/session", version).put(other_key, b"")
        return await builder.put(b"0/session", b"newer", keep_ttl=True).commit()

    await world.wait_for_levels()
    clerk = world.clerk()
    for view in (clerk, clerk.namespace(b"")):
        await view.put(b"0/session", b"old", ttl=5)
        assert await view.transact(save, 1)
        assert (await view.get(other_key), await view.ttl(other_key)) == (b"new", inf)
        assert await save_if(view, (await view.get_entry(b"0/session")).version)
        entry = await view.get_entry(b"0/session")
        assert entry.value == b"newer" and 3 < entry.ttl < 4
        assert not await view.transact(save, 5)
        assert not await save_if(view, entry.version)
        assert not await view.exists(b"0/session")


@in_virtual_time
async def test_a_timeout_is_no_ttl() -> None:
    async with clerk_of(group_at(LEVEL)) as clerk:
        for view in (clerk, clerk.namespace("n/")):
            await view.put("k", b"v", timeout=3600)
            assert await view.ttl("k") == inf


# ---- All three


@in_virtual_time
async def test_bad_arguments_change_nothing() -> None:
    async with clerk_of(group_at(LEVEL)) as clerk:
        for view in (clerk, clerk.namespace("n/")):
            with pytest.raises(ValueError, match="either `ttl`"):
                await view.put("k", b"v", ttl=60, keep_ttl=True)
            with pytest.raises(ValueTooLarge):
                await view.put("k", bytes(Limits().value_bytes + 1), keep_ttl=True)
            for call in (view.exists(""), view.pop(""), view.put("", b"v", keep_ttl=True)):
                with pytest.raises(KeyTooLarge):
                    await call
        assert await clerk.count() == 0


@pytest.mark.parametrize("prefix", [None, "n/"])
@in_virtual_time
async def test_each_call_ends_at_its_own_timeout(prefix) -> None:
    group, loop = group_at(LEVEL), asyncio.get_running_loop()
    group.fate = lambda frame: Code.RETRY
    async with clerk_of(group) as clerk:
        view = clerk if prefix is None else clerk.namespace(prefix)
        for call in (
            view.exists("k", timeout=1),
            view.pop("k", timeout=1),
            view.put("k", b"v", keep_ttl=True, timeout=1),
        ):
            began = loop.time()
            with pytest.raises(DeadlineExceeded):
                await call
            assert loop.time() - began == pytest.approx(1, abs=0.2)


@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_a_key_expires_on_time_although_it_is_rewritten(world: World) -> None:
    clerk = world.clerk()
    await clerk.put("k", "old", ttl=5)
    await asyncio.sleep(4)
    await clerk.put("k", "new", keep_ttl=True)
    assert await clerk.get("k") == b"new"
    await asyncio.sleep(2)
    assert not await clerk.exists("k")
    assert await clerk.pop("k") is None
    await clerk.put("k", "again", keep_ttl=True)
    assert await clerk.ttl("k") == inf


@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_keys_and_values_may_have_the_maximum_size(world: World) -> None:
    clerk = world.clerk()
    limits = await clerk.limits()
    key, value = b"k" * limits.key_bytes, b"v" * limits.value_bytes
    await clerk.put(key, "old", ttl=60)
    await clerk.put(key, value, keep_ttl=True)
    assert 50 < await clerk.ttl(key) <= 60
    assert await clerk.pop(key) == value
    assert not await clerk.exists(key)


@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_the_holder_loses_a_lock_whose_key_is_popped_or_rewritten(world: World) -> None:
    holder, other = world.clerk(), world.clerk()
    for name, write in (("a", other.pop("a")), ("b", other.put("b", "v", keep_ttl=True))):
        with pytest.raises(LockLost):
            async with holder.lock(name, ttl=3):
                assert await other.exists(name)
                await write
                await asyncio.sleep(3)
