"""Leased keys have one holder at a time, and their fencing tokens only grow."""

import asyncio
from random import Random

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.raft.protocol.space import Space
from shardkv.shardctrler.shard_map import Change, Move
from shardkv.state import commands
from shardkv.state.locks import MONTH_US, token_above, token_ceiling
from shardkv.state.machine import ShardMachine
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import APPEND, DELETE, EXPIRE, HOLD, PUT, RELEASE, RENEW, TRANSACT, WITH_TTL, Status
from shardkv.wire.kv.transactions import Body, fingerprint, pack
from shardkv.wire.kv.ttl import (
    MAX_HOLD_MS,
    NUMBERED,
    TAKES_OVER,
    pack_hold,
    pack_release,
    pack_renew,
    pack_ttl,
    pack_with_ttl,
)
from tests.sim.world import World, in_world
from tests.state.expiring_group import Group
from tests.state.one_machine import LOST, ONE, TWO, learn, value_at, write

TTL_MS = 5000


class Locks(Group):
    def hold(self, key: bytes, flags: int = NUMBERED, text: bytes = b"me") -> int:
        """Returns the fencing token, or 0 if the key already has a holder."""
        self.seq += 1
        (section,) = frames.unpack_reply(self.do(write(self.seq, HOLD, key, pack_hold(TTL_MS, flags, text))))[1]
        return int(section.values[0]) if section.statuses[0] == Status.OK else 0

    def renew(self, key: bytes, token: int) -> Status:
        return self.write(RENEW, key, pack_renew(token, TTL_MS))

    def release(self, key: bytes, token: int) -> Status:
        return self.write(RELEASE, key, pack_release(token))

    def value(self, key: bytes) -> bytes | None:
        return value_at(self.machine, key)


def test_a_lock_has_one_holder_until_it_is_released_or_no_longer_renewed() -> None:
    group = Locks()
    first = group.hold(b"a")
    assert group.value(b"a") == b"%d me" % first and not group.hold(b"a")
    for _ in range(5):
        group.pass_time(TTL_MS - 1000)
        assert group.renew(b"a", first) is Status.OK
    assert group.release(b"a", first) is Status.OK and group.expiry_items() == []
    second = group.hold(b"a")
    assert second > first
    assert group.renew(b"a", first) is group.release(b"a", first) is Status.CAS_FAILED
    group.pass_time(TTL_MS + 2000)
    assert group.renew(b"a", second) is Status.NOT_FOUND
    assert group.hold(b"a") > second


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (PUT, b"x"),
        (DELETE, b""),
        (APPEND, b"x"),
        (EXPIRE, pack_ttl(0)),
        (WITH_TTL, pack_with_ttl(9000, PUT, b"x")),
        (TRANSACT, pack(Body(writes=((PUT, b"a", b"x"),)))),
        (TRANSACT, pack(Body(writes=((APPEND, b"a", b"x"),)))),
    ],
)
def test_any_other_write_takes_the_key_away_from_its_holder(kind: int, value: bytes) -> None:
    group = Locks()
    token = group.hold(b"a")
    assert group.write(kind, b"a", value) is Status.OK
    assert group.renew(b"a", token) is not Status.OK and group.release(b"a", token) is not Status.OK
    assert (group.value(b"a") is None) == (kind == DELETE)


def test_a_longer_ttl_from_another_client_leaves_the_key_to_its_holder() -> None:
    group = Locks()
    token = group.hold(b"a")
    assert group.write(EXPIRE, b"a", pack_ttl(60_000)) is Status.OK
    assert group.renew(b"a", token) is Status.OK


def test_a_registration_takes_over_and_the_old_one_leaves_it_alone() -> None:
    group = Locks()
    group.put(b"api", 3000)
    old = group.hold(b"api", TAKES_OVER, b"10.0.0.7:80")
    new = group.hold(b"api", TAKES_OVER, b"10.0.0.7:80")
    assert new > old and group.value(b"api") == b"10.0.0.7:80"
    assert group.renew(b"api", old) is group.release(b"api", old) is Status.CAS_FAILED
    assert group.renew(b"api", new) is Status.OK
    assert group.release(b"api", new) is Status.OK and group.expiry_items() == []


def test_a_transaction_that_requires_the_lock_fails_after_another_client_held_it() -> None:
    group = Locks()
    required = b"%d me" % group.hold(b"a")
    body = pack(Body(((b"a", fingerprint(required)),), (), ((PUT, b"b", b"late"),)))
    assert group.write(TRANSACT, b"a", body) is Status.OK
    group.pass_time(TTL_MS + 2000)
    group.hold(b"a")
    assert group.write(TRANSACT, b"a", body) is Status.CAS_FAILED


def test_a_lock_becomes_free_in_time_whatever_else_is_due() -> None:
    group = Locks()
    for n in range(500):
        group.put(b"%03d" % n, 1000)
    group.hold(b"zz")
    group.pass_time(TTL_MS + 2000, max_keys=5)
    assert group.value(b"zz") is None and len(group.keys()) > 400


def test_the_state_machine_validates_lock_requests() -> None:
    group = Locks()
    token = group.hold(b"a")
    for value in (b"", pack_hold(1999, 1, b""), pack_hold(MAX_HOLD_MS + 1, 1, b""), pack_hold(TTL_MS, 4, b"")):
        assert group.write(HOLD, b"b", value) is Status.BAD_OPERATION
    for value in (b"", pack_ttl(token), pack_renew(token, 0), pack_renew(token, MAX_HOLD_MS + 1)):
        assert group.write(RENEW, b"a", value) is Status.BAD_OPERATION
    assert group.write(RELEASE, b"a", b"") is Status.BAD_OPERATION
    group.put(b"plain", 60_000)
    assert group.release(b"plain", 0) is Status.CAS_FAILED, "the key is not held as a lock"
    assert sorted(group.keys()) == [b"a", b"plain"]


def test_fencing_tokens_grow_although_some_are_lost() -> None:
    group = Locks()
    first = group.hold(b"a")
    assert first > 1000 * group.machine.clock_ms, "tokens must exceed those of a group that had lost all disks"
    group.do(commands.skip_tokens())
    group.release(b"a", first)
    second = group.hold(b"a")
    assert second > first + 3_600_000_000
    group.release(b"a", second)
    group.machine = ShardMachine(1, group.machine.engine)
    assert group.hold(b"a") > second


@pytest.mark.parametrize("seed", range(20))
def test_tokens_grow_over_any_sequence_of_recoveries_and_restores(seed: int) -> None:
    rng, now_ms = Random(seed), 1_800_000_000_000
    newest = now_ms * 1000 + rng.randrange(4) * MONTH_US  # Version 0.3 added a month for each restore.
    backups = [(now_ms * 1000, now_ms)]
    for _ in range(50):
        known, passed_ms = newest, rng.choice((1000, 60_000, 86_400_000))
        now_ms += passed_ms
        newest += rng.randrange(100 * passed_ms)
        if rng.random() < 0.5:
            backups.append((newest, now_ms))
        now_ms += 1000
        backed_up, made_ms = rng.choice(backups)
        following = rng.choice(
            (token_above(known, 0, now_ms), token_above(backed_up, now_ms - made_ms, now_ms))
        )
        assert newest < following < 1 << 53
        newest = following


@pytest.mark.parametrize("behind_ms", [1, 60_000, 86_400_000, 1_800_000_000_000])
def test_a_clock_that_is_behind_repeats_no_known_token(behind_ms: int) -> None:
    now_ms = 1_800_000_000_000
    newest = token_ceiling(now_ms) + 5
    assert token_above(newest, -behind_ms, now_ms - behind_ms) > newest + 1000


@pytest.mark.parametrize("is_lost", [False, True])
def test_a_new_owner_issues_tokens_above_those_of_the_previous_one(is_lost: bool) -> None:
    """If that group is lost with its data, its tokens are unknown, and may have followed a wrong clock."""
    group = Locks()
    comes_back = Change(3, moves=(Move(1, b"", b"", TWO, ONE),))
    for step in (learn(LOST), commands.freeze(1, 2), commands.release(1, 2), learn(comes_back)):
        group.do(step)
    last = 1000 * group.machine.clock_ms + MONTH_US
    chunk = pb.Install(shard=1, epoch=3, final=True, clock_ms=1, last_fence=last)
    group.do(commands.empty(1, 3) if is_lost else commands.install(chunk))
    assert group.hold(b"a") > last


@pytest.mark.costly
@in_world(groups=(1, 2), controllers=1, shards=2)
async def test_tokens_grow_and_holders_keep_their_locks_while_the_shard_migrates(world: World) -> None:
    clerk, shard = world.clerk(), (await world.config()).lookup(b"a")
    last = 0
    for n in range(3):
        _, answer = await clerk._write(HOLD, b"a", pack_hold(20_000, NUMBERED, b""), 10)
        assert int(answer) > last
        last = int(answer)
        await world.move(shard.id, 1 + (shard.gid + n) % 2)
        await world.settle()
        assert (await clerk._write(RENEW, b"a", pack_renew(last, 20_000), 10))[0] == Status.OK
        assert (await clerk._write(RELEASE, b"a", pack_release(last), 10))[0] == Status.OK
    await asyncio.sleep(1)
    await world.check_groups()


@in_world(groups=(1,), controllers=1, shards=1)
async def test_tokens_grow_although_a_recovery_has_lost_some(world: World) -> None:
    clerk, survivor = world.clerk(), world.of(1)[0]
    async with clerk.lock("a") as lock:
        first = lock.fence
    await world.recover(survivor)
    async with clerk.lock("a") as lock:
        assert lock.fence > first + 3_600_000_000


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, shards=1)
async def test_full_disks_take_no_lock_away(world: World) -> None:
    clerk = world.clerk()
    async with clerk.lock("a", ttl=3) as lock:
        for process in world.of(1):
            world.set_space(process, Space.LOW)
        await asyncio.sleep(20)
        assert lock.held
    assert await clerk.holder("a") is None
