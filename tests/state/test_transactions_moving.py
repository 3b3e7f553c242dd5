"""Transactions at the state machine, while their shards are split, merged, migrated, closed and restored."""

from random import Random

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.shardctrler.shard_map import Change, Move
from shardkv.state import commands, deduplication
from shardkv.state.ownership import State
from shardkv.storage.memory import MemoryEngine
from shardkv.wire.kv import frames, transactions
from shardkv.wire.kv.frames import APPEND, PUT, Status
from shardkv.wire.kv.transactions import Body, fingerprint
from tests.helpers.cases import cases
from tests.sim.environment.disk import SimDisk
from tests.state.moving_group import CLOSE_RIGHT, MERGE, MIGRATE_RIGHT, SPLIT, Group, Number, dump
from tests.state.one_machine import ONE, TWO, entry, learn, member

KEYS = [b"a", b"l", b"m", b"z"]  # A split at b"m" separates these keys.


def appending(keys: list[bytes], token: bytes, expected: dict[bytes, bytes | None] | None = None) -> Body:
    seen = {key: None if value is None else fingerprint(value) for key, value in (expected or {}).items()}
    return Body(tuple(seen.items()), (), tuple((APPEND, key, token) for key in keys))


@pytest.mark.costly
@pytest.mark.parametrize("seed", cases(range(25), fast=10))
def test_each_transaction_has_one_outcome_whatever_becomes_of_its_shards(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Late retries go to the current shard of the primary key. The state is the same however the entries are
    batched.
    """
    monkeypatch.setattr(deduplication, "COPY_PAGE_SESSIONS", 3)
    rng, group = Random(seed), Group()
    bodies: dict[Number, Body] = {}
    outcomes: dict[Number, int] = {}
    waiting = rng.choice([[SPLIT, MERGE], [SPLIT, MIGRATE_RIGHT, CLOSE_RIGHT]])
    for turn in range(100):
        if rng.random() < 0.04 and waiting:
            group.log(waiting.pop(0))
            if rng.random() < 0.7:
                group.copy_sessions()  # Otherwise some transactions arrive during the copy.
        number = rng.choice(list(bodies)) if bodies and rng.random() < 0.5 else (rng.randrange(8), turn + 1)
        if number not in bodies:
            seen = {key: group.value(key) if rng.random() < 0.8 else b"other" for key in rng.sample(KEYS, 1)}
            bodies[number] = appending(rng.sample(KEYS, rng.randint(1, 3)), b"%d.%d;" % number, seen)
        if group.machine.served_descriptor(bodies[number].primary_key) is None:
            continue  # Its shard is closed, and another group has its session entry by now.
        status = group.transact(number, bodies[number])
        if number in outcomes:
            assert status == outcomes[number], "a retry gets the first answer"
        elif status != Status.SCATTERED:
            outcomes[number] = status
        else:
            assert group.machine.ownership.descriptors[2].state is State.FROZEN
    assert {Status.OK, Status.CAS_FAILED} <= set(outcomes.values())
    for number, body in bodies.items():
        for _, key, token in body.writes:
            done = outcomes.get(number) == Status.OK
            assert (group.value(key) or b"").split(b";").count(token[:-1]) == done

    other, at = member(MemoryEngine(SimDisk(Random(1)).open())), 0
    while at < len(group.history):
        count = rng.randint(1, 20)
        other.apply([entry(at + n, command) for n, command in enumerate(group.history[at : at + count], 1)])
        at += count
    assert dump(other) == dump(group.machine)


def test_a_transaction_finds_a_shard_as_soon_as_it_has_arrived() -> None:
    """Otherwise replicas would diverge, because a restarted one recomputes which shards it serves."""
    group, comes_back = Group(), learn(Change(4, moves=(Move(2, b"m", b"", TWO, ONE),)))
    group.log(SPLIT)
    group.copy_sessions()
    for step in (MIGRATE_RIGHT, CLOSE_RIGHT, commands.release(2, 3), comes_back):
        group.log(step)
    for n, final in enumerate((False, True)):
        assert group.transact((1, n), appending([b"a", b"m"], b"1")) == Status.SCATTERED
        chunk = pb.Install(shard=2, epoch=4, final=final, clock_ms=1)
        assert group.log(commands.install(chunk)) == b"1"
    assert group.transact((1, 2), appending([b"a", b"m"], b"1")) == Status.OK


def test_a_migrating_shard_journals_what_a_transaction_of_another_shard_changes() -> None:
    """Otherwise its next owner would have the old values."""
    group = Group()
    group.log(SPLIT)
    group.copy_sessions()
    group.log(MIGRATE_RIGHT)
    assert group.transact((1, 1), appending([b"a", b"m", b"z"], b"1")) == Status.OK
    assert {b"dm", b"dz"} <= group.journaled(2) and not group.journaled(1)
    group.write((1, 2), bytes([PUT]), [b"z"], [b"2"])
    assert (
        group.transact((1, 3), Body((), (), ((frames.DELETE, b"a", b""), (frames.DELETE, b"m", b""))))
        == Status.OK
    )
    assert group.value(b"m") is None and b"dm" in group.journaled(2)


def test_a_migrating_shard_journals_all_puts_of_a_fast_path_transaction() -> None:
    """Such transactions are applied in batches, and the frame names only the primary key."""
    group = Group()
    for command in (SPLIT, MIGRATE_RIGHT):
        group.log(command)
    assert group.transact((1, 1), Body(writes=((PUT, b"m", b"1"), (PUT, b"z", b"1")))) == Status.OK
    assert {b"dm", b"dz"} <= group.journaled(2)


def test_a_write_that_no_shard_applied_is_not_recorded_and_delays_later_ones() -> None:
    """A key is elsewhere, or its shard is being restored. The next attempt then counts as the first, and the
    order stays.
    """
    group = Group()
    group.log(SPLIT)
    group.copy_sessions()
    fence = pb.RestoreStep(kind=pb.RestoreStep.BEGIN, shard=2, run="r", name="b", generation=1)
    group.log(commands.restore(fence.SerializeToString()))
    both = appending([b"a", b"z"], b"1")
    kinds, keys, values = bytes([frames.TRANSACT, APPEND]), [b"a", b"a"], [transactions.pack(both), b"2"]
    assert group.write((1, 1), kinds, keys, values) == [Status.RESTORING, Status.NOT_ANSWERED]
    assert group.value(b"a") is None
    for kind in (pb.RestoreStep.SEAL, pb.RestoreStep.END):
        group.log(commands.restore(pb.RestoreStep(kind=kind, shard=2, run="r").SerializeToString()))
    assert group.write((1, 1), kinds, keys, values) == [Status.OK, Status.OK]
    assert group.value(b"a") == b"12" and group.value(b"z") == b"1"
    group.log(MIGRATE_RIGHT)
    assert group.transact((1, 3), both) == Status.OK, "a shard that is migrating out is served"
    group.log(CLOSE_RIGHT)
    again = appending([b"a", b"z"], b"3")
    assert group.write((1, 4), kinds, keys, [transactions.pack(again), b"4"]) == [
        Status.SCATTERED,
        Status.NOT_ANSWERED,
    ]
    assert group.value(b"a") == b"121"


def test_no_transaction_overtakes_a_deferred_one() -> None:
    group = Group()
    for command in (SPLIT, MIGRATE_RIGHT, CLOSE_RIGHT):
        group.log(command)
    values = [transactions.pack(appending(keys, b"1")) for keys in ([b"a"], [b"a", b"z"], [b"a"])]
    statuses = group.write((1, 1), bytes([frames.TRANSACT] * 3), [b"a"] * 3, values)
    assert statuses == [Status.OK, Status.SCATTERED, Status.NOT_ANSWERED] and group.value(b"a") == b"1"
    assert group.write((1, 3), bytes([frames.TRANSACT]), [b"a"], values[2:]) == [Status.OK]
    assert group.value(b"a") == b"11"


def test_no_transaction_overtakes_a_write_whose_key_was_split_off() -> None:
    """The clerk sent both to one shard, and must send the write again. Here the transaction could already reach
    its key.
    """
    group = Group()
    group.log(SPLIT)
    group.copy_sessions()
    both = transactions.pack(appending([b"a", b"z"], b"2"))
    kinds, keys = bytes([APPEND, APPEND, frames.TRANSACT, APPEND]), [b"a", b"z", b"a", b"a"]
    statuses = group.write((1, 1), kinds, keys, [b"0", b"1", both, b"3"])
    assert statuses == [Status.OK, Status.WRONG_SHARD, Status.NOT_ANSWERED, Status.NOT_ANSWERED]
    assert group.write((1, 2), bytes([APPEND]), [b"z"], [b"1"]) == [Status.OK]
    assert group.write((1, 3), kinds[2:], keys[2:], [both, b"3"]) == [Status.OK, Status.OK]
    assert (group.value(b"a"), group.value(b"z")) == (b"023", b"12")
