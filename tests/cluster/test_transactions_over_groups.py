"""Tests two-phase commit across groups, in whole simulated clusters."""

import asyncio
import pickle
from collections.abc import Awaitable
from itertools import product
from random import Random
from typing import Any

import pytest

from shardkv.client._async.clerk import AsyncShardClerk
from shardkv.client.errors import (
    ClerkClosed,
    DeadlineExceeded,
    OutcomeUnknown,
    PermissionDenied,
    TransactionConflict,
)
from shardkv.gateway.idempotent import transact
from shardkv.server import transaction_recovery
from shardkv.state.machine import ShardMachine
from shardkv.wire.kv.frames import APPEND, FORBIDDEN, SETTLE, Status, overwrite_kinds
from shardkv.wire.kv.transactions import Body, ResolveAction
from shardkv_ops.observe.diagnosing.diagnosis import problems
from tests.helpers.cases import cases
from tests.sim import dead_groups
from tests.sim.world import World, in_world

pytestmark = pytest.mark.costly


@in_world()
async def test_a_transaction_does_all_of_its_writes_or_none(world: World) -> None:
    clerk = world.clerk()
    config = await world.config()
    keys = [b"\x01", b"\x50", b"\x90", b"\xf0"]
    assert len({config.lookup(key).gid for key in keys}) == 2
    steps = clerk.atomic()
    for key in keys:
        steps.expect_absent(key).put(key, b"1").append(key, b"2")
    assert await steps.commit()
    assert await clerk.multi_get(keys) == dict.fromkeys(keys, b"12")
    again = clerk.atomic().expect(keys[0], b"12").expect_absent(keys[3]).put(keys[0], b"").put(keys[1], b"")
    assert not await again.commit()
    assert await clerk.multi_get(keys) == dict.fromkeys(keys, b"12")

    # What a clerk sends at once takes effect in its order, for each key.
    calls = list[Awaitable[object]]()
    for _ in range(5):
        steps = clerk.atomic()
        for key in keys:
            steps.append(key, b"4")
        before, after = ([clerk.append(key, digit) for key in keys] for digit in (b"3", b"5"))
        calls += [*before, steps.commit(), *after]
    await asyncio.gather(*calls)
    assert await clerk.multi_get(keys) == dict.fromkeys(keys, b"12" + 5 * b"345")


@pytest.mark.parametrize("is_left", cases([False, True], fast=1))
@in_world(groups=(1, 2, 3), replicas=1, controllers=1, shards=200)
async def test_a_transaction_may_have_keys_in_very_many_shards(world: World, *, is_left: bool) -> None:
    """It commits everywhere even if its clerk dies at once, and its shards migrate meanwhile."""
    clerk, other = world.clerk(), world.clerk()
    keys = [shard.start + b"\0" for shard in (await world.config()).shards()][:150]
    steps = clerk.atomic()
    for key in keys:
        steps.expect_absent(key).put(key, b"1", ttl=1000)
    assert await steps.commit()
    if is_left:
        await world.kill_clerk(clerk)
        config = await world.config()
        for key in [key for key in keys if config.lookup(key).gid == 1][:3]:
            await world.move(config.lookup(key).id, 2)
    assert await other.multi_get(keys) == dict.fromkeys(keys, b"1")
    assert not await other.atomic().expect(keys[-1], b"2").put(keys[0], b"2").commit()
    steps = other.atomic()
    for key in keys:
        steps.add(key, 1)
    assert await steps.execute() == [2] * 150
    await world.decide_all(30)


@in_world()
async def test_the_end_of_a_transaction_shares_its_frames_with_the_callers_next(world: World) -> None:
    """So a single caller waits for one entry of each group's log, and not for two."""
    clerk, sent = world.clerk(), list[str]()
    ask = clerk._core.operation_router._send_request

    def note(address: str, method: str, *rest: Any) -> None:
        sent.append(method)
        ask(address, method, *rest)

    clerk._core.operation_router._send_request = note
    for number in range(11):
        if number == 1:
            sent.clear()  # By now the clerk has found the leaders.
        assert await clerk.atomic().put(b"\x01%d" % number, b"").put(b"\xf0%d" % number, b"").commit()
    assert sent == ["kv.write"] * 20


@in_world()
async def test_keys_of_a_dead_clerk_are_released(world: World) -> None:
    """The clerk dies at any point of a commit. About a second later its transaction is done everywhere or
    nowhere.
    """
    reader = world.clerk(2.0)
    keys, seen = [b"\x01", b"\x50", b"\x90", b"\xf0"], set()
    for number, (tenths, reaches_all) in enumerate(product((5, 15, 20, 25, 30, 35, 40, 60), (True, False))):
        clerk, value = world.clerk(), b"%d" % number
        await clerk.get(keys[0])  # This loads the shard map.
        if not reaches_all:
            world.network.partition(list(world.clerk_hosts), [each.address for each in world.of(2)])
        steps = clerk.atomic()
        for key in keys:
            steps.put(key, value)
        commit = asyncio.ensure_future(steps.commit())
        await asyncio.sleep(tenths / 10_000)
        await world.kill_clerk(clerk)
        await asyncio.gather(commit, return_exceptions=True)
        await asyncio.sleep(0.05)  # Let the frames in flight arrive.
        world.network.heal()
        found = await reader.multi_get(keys)
        assert len(set(found.values())) == 1, found
        seen.add(found[keys[0]] == value)
    assert seen == {False, True}


@in_world()
async def test_an_unreachable_group_blocks_only_its_own_transactions(world: World) -> None:
    """The caller gets an unknown outcome, and can query it later, also from another process."""
    clerk, other = world.clerk(), world.clerk(2.0)
    config = await world.config()
    here, there = b"\x01", next(key for key in (b"\x50", b"\x90", b"\xf0") if config.lookup(key).gid == 2)
    assert config.lookup(here).gid == 1
    await clerk.put(there, b"0")
    silent = [process.address for process in world.of(2)]
    world.network.partition(silent, [*world.processes.keys() - silent, *world.clerk_hosts])
    clerk._user = "app"
    with pytest.raises(OutcomeUnknown) as unknown:
        await clerk.atomic().put(here, b"1").put(there, b"1").commit(timeout=2.0)
    claim = pickle.loads(pickle.dumps(unknown.value)).claim
    with pytest.raises(PermissionDenied, match="'app'"):  # The servers have no such transaction for this user.
        await other.settle(claim)
    other._user = "app"
    with pytest.raises(DeadlineExceeded, match="holds the key"):
        await other.get(here)
    assert await other.get(here, consistency="stale") is None
    await other.put(here + b"\0", b"", timeout=2.0)
    await asyncio.sleep(15)
    lines = [line for line in problems(await world.overview()) if "transaction" in line]
    assert len(lines) == 1 and "group 2 does not answer" in lines[0], lines
    world.network.heal()
    done = await other.settle(claim, timeout=30)
    assert await other.multi_get([here, there]) == (
        {here: b"1", there: b"1"} if done else {here: None, there: b"0"}
    )
    assert await other.settle(claim, timeout=30) == done


@pytest.mark.parametrize("is_known", cases([False, True], fast=1))
@in_world(controllers=1)
async def test_a_dead_group_locks_nothing_elsewhere(world: World, *, is_known: bool) -> None:
    """Applications keep running transactions that need a dead group, whether or not their clerks have used it
    before.
    """
    clerk, reader = world.clerk(3.0), world.clerk(1.0)
    here, there = [b"\x01%d" % n for n in range(20)], [b"\xf0%d" % n for n in range(20)]
    config = await world.config()
    assert [config.lookup(keys[0]).gid for keys in (here, there)] == [1, 2]
    await asyncio.gather(*(reader.put(key, b"100") for key in here + there))
    if is_known:
        await clerk.get(there[0])
    for process in world.of(2):
        world.kill(process, power=False)

    async def transfer(source: bytes, target: bytes) -> None:
        with pytest.raises(
            DeadlineExceeded, match="not done before the timeout: group 2 does not answer"
        ) as late:
            await clerk.atomic().add(source, -1).add(target, 1).commit()
        assert not isinstance(late.value, OutcomeUnknown)

    begun = [asyncio.ensure_future(transfer(*pair)) for pair in zip(here, there, strict=True)]
    await asyncio.sleep(0.5)
    assert await reader.multi_get(here) == dict.fromkeys(here, b"100")
    await asyncio.gather(*begun)
    waiting = clerk.atomic().add(here[0], -1).add(there[0], 1).commit(timeout=30.0)
    begun = [asyncio.ensure_future(waiting)]
    await asyncio.sleep(1.0)
    await world.start_all()
    await asyncio.gather(*begun)
    assert await reader.multi_get([here[0], there[0], there[1]], timeout=10.0) == {
        here[0]: b"99",
        there[0]: b"101",
        there[1]: b"100",
    }


@pytest.mark.parametrize("seed", cases(range(3), fast=1))
def test_only_transactions_that_waited_for_a_dead_group_keep_their_keys(seed: int) -> None:
    assert dead_groups.run_seed(seed) > 50


@in_world(replicas=1, controllers=1)
async def test_a_call_on_a_range_names_a_key_that_stays_locked(world: World) -> None:
    """It ends by its own timeout. A stale read does not wait."""
    clerk, dying = world.clerk(1.0), world.clerk()
    keys = [b"!%02d" % n for n in range(100)]
    await asyncio.gather(*(clerk.put(key, b"") for key in keys))
    begun = asyncio.ensure_future(dying.atomic().put(keys[50], b"1").put(b"\xf0", b"1").commit())
    while not any(part.startswith("g1-") for part in world.undecided()):
        await asyncio.sleep(0.0001)
    world.host_of(dying).alive = False
    for process in world.of(2):
        world.kill(process, power=False)
    clock, came = asyncio.get_running_loop().time, list[bytes]()

    async def scan(**more: Any) -> None:
        came.clear()
        async for key in clerk.scan(b"!", b'"', keys_only=True, **more):
            came.append(key)

    for call, named in (
        (lambda: clerk.count(b"!", b'"'), "key '!50'"),
        (scan, "key '!50'"),
        (lambda: scan(reverse=True), r"below key '!50\\x00'"),
        (lambda: clerk.delete_range(keys[50], b'"'), "key '!50'"),
    ):
        began = clock()
        with pytest.raises(DeadlineExceeded, match=f"{named} .*holds the key"):
            await call()
        assert clock() - began < 1.5
    await scan(consistency="stale")
    assert came == keys
    begun.cancel()


@in_world(replicas=1, controllers=1)
async def test_a_decision_that_one_group_rejected_is_kept_by_the_other(world: World) -> None:
    """The caller loses a permission between the votes and the decision. The groups resolve the transaction
    without the clerk.
    """
    clerk, keys = world.clerk(10.0), [b"\x01", b"\xf0"]
    server = (await world.leader((await world.config()).lookup(keys[1]).gid)).group
    write = server.write

    def forbid(kind: int, key: bytes, value: bytes) -> int:
        return FORBIDDEN if kind == SETTLE and value[0] == ResolveAction.COMMIT and key == keys[1] else kind

    server._writes.write = lambda frame: write(overwrite_kinds(frame, forbid))  # type: ignore[method-assign]
    assert await clerk.atomic().put(keys[0], b"1").put(keys[1], b"1").commit()
    await asyncio.sleep(0.05)
    for _ in range(3):  # Each frame carries the low-water mark below which the servers may drop entries.
        assert await clerk.atomic().put(keys[0] + b"+", b"").put(keys[1] + b"+", b"").commit()
    await world.decide_all(30)
    server._writes.write = write  # type: ignore[method-assign]
    assert await clerk.multi_get(keys) == dict.fromkeys(keys, b"1")


@in_world(groups=(1, 2, 3), replicas=1, controllers=1, shards=3, session_ttl_ms=8000)
async def test_a_commit_is_kept_while_half_of_a_participant_waits_in_a_dead_group(world: World) -> None:
    """The clerk dies after notifying only group 1.

    The participant in group 2 is split, and its upper half migrates to group 3. That group is then down for
    longer than the servers keep session entries.
    """
    with pytest.MonkeyPatch.context() as patch:
        # This leaves time for the split and the migration.
        patch.setitem(vars(transaction_recovery.OPTIONS), "prepared_seconds", 10.0)
        await _half_of_a_part_waits(world)


async def _half_of_a_part_waits(world: World) -> None:
    clerk, reader = world.clerk(), world.clerk()
    first, second, _ = (await world.config()).shards()
    keys = [first.start + b"!", second.start + b"!1", second.start + b"!3"]
    assert (first.gid, second.gid) == (1, 2)
    assert await clerk.atomic().put(keys[0], b"1").put(keys[1], b"1").put(keys[2], b"1").commit()
    world.network.isolate(world.host_of(clerk).name, [process.address for process in world.of(2)])
    await asyncio.sleep(0.02)
    await world.kill_clerk(clerk)
    await world.split(second.id, second.start + b"!2")
    await world.move((await world.config()).lookup(keys[2]).id, 3)
    await world.settle()
    assert len(world.undecided()) == 2, "nobody has asked for the outcome yet"
    for process in world.of(3):
        world.kill(process, power=False)
    for _ in range(45):
        await asyncio.sleep(2)
        # This advances the group's time, so that old session entries expire.
        await reader.put(keys[0] + b"+", b"")
    await world.start_all()
    await world.decide_all(30)
    assert await reader.multi_get(keys) == dict.fromkeys(keys, b"1")


@in_world()
async def test_a_read_only_transaction_writes_nothing_and_sees_one_snapshot(world: World) -> None:
    """It reads keys of several groups, while others move units between them."""
    keys = [b"\x01", b"\x50", b"\x90", b"\xf0"]
    writers, reader = [world.clerk(), world.clerk()], world.clerk()

    def written() -> int:
        machines = [world.of(gid)[0].server.replica.machine for gid in (1, 2)]  # type: ignore[union-attr]
        return sum(machine.operations for machine in machines if isinstance(machine, ShardMachine))

    await reader.atomic().put(keys[0], "100").put(keys[1], "0").put(keys[2], "0").put(keys[3], "0").commit()
    await asyncio.sleep(1)
    before = written()
    for _ in range(5):
        assert (await reader.read_atomic(keys))[keys[0]] == b"100"
    assert not await reader.atomic().expect(keys[0], "100").expect(keys[3], "1").commit()
    assert written() == before

    async def move(clerk: AsyncShardClerk, rng: Random) -> None:
        for _ in range(60):
            source, target = rng.sample(keys, 2)
            await clerk.atomic().add(source, -1).add(target, 1).commit()
            await asyncio.sleep(rng.random() * 0.02)

    begun = asyncio.gather(*(move(clerk, Random(n)) for n, clerk in enumerate(writers)))
    sums = set()
    while not begun.done():
        sums.add(sum(int(value or b"0") for value in (await reader.read_atomic(keys)).values()))
    await begun
    assert sums == {100}


@pytest.mark.parametrize("seed", [0])
@in_world()
async def test_all_senders_of_a_numbered_transaction_share_one_execution(world: World, *, seed: int) -> None:
    """Several clerks with maps of different ages send the same transactions, and some die. Meanwhile keys
    split, move and change.
    """
    rng = Random(seed)
    keys = [b"\x01", b"\x50", b"\x52", b"\x90", b"\xf0"]
    clerks = [world.clerk(5.0) for _ in range(4)]
    for clerk in clerks:
        await clerk.get(keys[0])  # This loads the map from before the changes.
    reported = dict[int, set[bool]]()

    async def send(clerk: AsyncShardClerk, number: int, names: list[bytes]) -> None:
        await asyncio.sleep(rng.random() * 0.02)
        body = Body(writes=tuple((APPEND, key, b"%d;" % number) for key in names))
        try:
            status, _ = await transact(clerk, body, b"caller of gRPC..", number, 0, 5.0)
        except TransactionConflict:
            status = Status.CAS_FAILED
        except OutcomeUnknown, ClerkClosed:
            return
        reported.setdefault(number, set()).add(status == Status.OK)

    shard = (await world.config()).lookup(keys[1])
    for turn in range(4):
        calls = list[Awaitable[object]]()
        for number in range(5 * turn, 5 * turn + 5):
            names = rng.sample(keys, rng.randint(1, 4))
            calls += [send(clerk, number, names) for clerk in rng.sample(clerks, 3)]
        begun = asyncio.gather(*calls)
        if turn == 0:
            await world.split(shard.id, b"\x51")
        elif turn == 1:
            await world.move(shard.id, 3 - shard.gid)
        else:
            await asyncio.sleep(0.01)
            await world.kill_clerk(clerks[turn])
            clerks[turn] = world.clerk(5.0)
        await begun
    await asyncio.sleep(3)
    values = {key: (await clerks[0].get(key, b"")).split(b";") for key in keys}
    written = [number for value in values.values() for number in set(value) if value.count(number) > 1]
    assert not written, f"done twice: {written}"
    done = {number for value in values.values() for number in value if number}
    for number, answers in reported.items():
        assert answers == {b"%d" % number in done}, (number, answers)
    assert {True} in reported.values()
