"""A transaction is not applied twice if its first reply was lost and its keys now lie in two groups."""

import asyncio
from random import Random

import pytest

from shardkv.client import AsyncShardClerk
from shardkv.client.errors import DeadlineExceeded, OutcomeUnknown
from shardkv.gateway.idempotent import transact
from shardkv.server.reads import validation
from shardkv.wire.calls import Code
from shardkv.wire.kv.frames import APPEND, NO_SESSION, PREPARE, Status
from shardkv.wire.kv.transactions import Body
from shardkv.wire.sessions import MAX_SEQ_WINDOW
from tests.client.one_clerk import against_one_group
from tests.client.one_group import DONE, LATE, LOST, MUTE, Fate, OneGroup, operations
from tests.client.two_shards import HIGH, LOW, separate_shards
from tests.doubles.dialling import Scripted
from tests.helpers.cases import cases
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import run


@pytest.mark.parametrize("first", [MUTE, LOST])
@in_virtual_time
async def test_keys_that_end_up_in_two_groups_after_a_lost_reply(first: Fate) -> None:
    group = OneGroup(shards=2)
    async with AsyncShardClerk(["c:1"], dialer=group, rng=Random(1)) as clerk:
        await clerk.get(LOW)  # This loads the shard map.
        fates = [first]

        def fate(frame: bytes) -> Fate:
            if not fates:
                return DONE
            separate_shards(clerk._core._router)
            return fates.pop()

        group.fate = fate
        group.frames.clear()
        await clerk.atomic().append(LOW, "x").append(HIGH, "x").commit()
    assert group.value(LOW) == group.value(HIGH) == b"x"
    kinds = {kind for frame in group.frames for kind, *_ in operations(frame)}
    assert (PREPARE in kinds) == (first == LOST), "a transaction that was not applied is retried in both groups"


@pytest.mark.costly
@pytest.mark.parametrize("seed", cases(range(10), fast=4))
@pytest.mark.parametrize("is_apart", [False, True])
def test_a_transaction_is_applied_at_most_once_whatever_happens_to_its_frames(
    seed: int, is_apart: bool
) -> None:
    """Many run at once on the same keys. Some callers get an unknown outcome, and resolve it later."""
    rng = Random(seed)

    async def delay(*_: object) -> None:
        await asyncio.sleep(rng.random() / 10)

    group = OneGroup(shards=2)
    fates: list[Fate] = [DONE, DONE, LOST, MUTE, LATE, Code.BUSY, Code.RETRY, Code.STOPPED]

    async def commit(clerk: AsyncShardClerk, token: bytes) -> OutcomeUnknown | bool:
        await asyncio.sleep(rng.random() * 5)
        steps = clerk.atomic().append(LOW, token).append(HIGH, token)
        try:
            return await steps.commit(timeout=rng.choice([0.1, 0.5, 5.0]))
        except OutcomeUnknown as error:
            return error
        except DeadlineExceeded:
            return False

    async def scenario() -> dict[bytes, bool]:
        async with AsyncShardClerk(["c:1"], dialer=Scripted(delay, group), rng=rng) as clerk:
            await clerk.get(LOW)  # This loads the shard map.
            if is_apart:
                separate_shards(clerk._core._router)
            group.fate = lambda frame: rng.choice(fates)
            tokens = [b"%d" % n for n in range(30)]
            calls = [asyncio.ensure_future(commit(clerk, token + b";")) for token in tokens]
            while not all(call.done() for call in calls):
                await asyncio.sleep(0.1)
                if group.late:
                    group.arrive(group.late.pop(rng.randrange(len(group.late))))
            group.fate = lambda frame: DONE
            results = [call.result() for call in calls]
            assert not any(session._outstanding for session in clerk._core.operations._sessions.values())
            return {
                token: outcome if isinstance(outcome, bool) else await clerk.settle(outcome)
                for token, outcome in zip(tokens, results, strict=True)
            }

    outcomes = run(scenario())
    for frame in group.late:
        group.arrive(frame)
    done = sorted(token for token, is_done in outcomes.items() if is_done)
    for key in (LOW, HIGH):
        assert sorted((group.value(key) or b"").split(b";")[:-1]) == done


@against_one_group
async def test_a_session_of_zeros_is_no_session(group: OneGroup, clerk: AsyncShardClerk) -> None:
    """Some gRPC clients that have no session send zeros. Two of their transactions are different ones."""
    body = Body(writes=((APPEND, LOW, b"x"), (APPEND, HIGH, b"x")))
    for _ in range(2):
        assert (await transact(clerk, body, NO_SESSION, 0, 0, 5.0))[0] == Status.OK
    assert group.value(LOW) == group.value(HIGH) == b"xx"


@against_one_group
async def test_a_caller_that_acknowledges_may_use_arbitrarily_high_numbers(
    group: OneGroup, clerk: AsyncShardClerk
) -> None:
    body, many = Body(writes=((APPEND, LOW, b"x"), (APPEND, HIGH, b"x"))), 2 * MAX_SEQ_WINDOW
    for _ in range(2):
        assert (await transact(clerk, body, b"caller of gRPC..", many, 0, 5.0, many))[0] == Status.OK
    assert group.value(LOW) == group.value(HIGH) == b"x"


@in_virtual_time
async def test_a_transaction_that_only_reads_ends_in_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """The transaction sends several requests, and each reply takes a second."""
    monkeypatch.setattr(validation, "MAX_VALIDATION_BYTES", 0)  # Each request reads one key.

    async def delay(address: str, method: str, payload: bytes) -> None:
        await asyncio.sleep(method == "kv.read")

    async with AsyncShardClerk(["c:1"], dialer=Scripted(delay, OneGroup()), rng=Random(1)) as clerk:
        began = asyncio.get_running_loop().time()
        with pytest.raises(DeadlineExceeded):
            await clerk.atomic().expect_absent(LOW).expect_absent(HIGH).commit(timeout=2.5)
        assert asyncio.get_running_loop().time() < began + 3
