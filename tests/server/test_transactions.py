"""Transactions in one group, from the clerk to the state machine: all or nothing, exactly once, in order."""

import asyncio
import gc
import pickle
from collections import deque
from collections.abc import Iterator
from contextlib import nullcontext
from random import Random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shardkv.access import payloads
from shardkv.client import (
    AsyncShardClerk,
    CounterOverflow,
    KeyTooLarge,
    NotANumber,
    OutcomeUnknown,
    OutOfSpace,
    PermissionDenied,
    TransactionClosed,
    TransactionTooLarge,
    ValueTooLarge,
)
from shardkv.client.core.operations import TransactionOperation
from shardkv.client.errors import Claim
from shardkv.server.writes.admission import Admission
from shardkv.shardctrler.access.accounts import Role, User
from shardkv.state import commands
from shardkv.state.txn.single_group import evaluate
from shardkv.wire.kv import frames, transactions
from shardkv.wire.kv.frames import (
    APPEND,
    DELETE,
    INCR,
    PREPARE,
    PUT,
    SETTLE,
    TRANSACT,
    MalformedFrame,
    Status,
    forbid,
)
from shardkv.wire.kv.transactions import (
    Body,
    ParticipantList,
    Prepare,
    ResolveAction,
    fingerprint,
    fingerprint_of_pairs,
    pack_prepare,
    pack_resolve,
)
from tests.client.one_group import DONE, LATE, LOST, MUTE, Fate, OneGroup
from tests.helpers.cases import cases
from tests.server.four_shards import A, B, C, D, against_one_group
from tests.sim.loop import run
from tests.state.moving_group import CLOSE_RIGHT, MIGRATE_RIGHT, SPLIT, Group, dump

# ---- Encoding and evaluating a transaction


keys = st.binary(min_size=1, max_size=3)
values = st.binary(max_size=100)
bodies = st.builds(
    Body,
    st.lists(st.tuples(keys, st.none() | values.map(fingerprint)), max_size=5).map(tuple),
    st.lists(st.tuples(values, values, values), max_size=3).map(tuple),
    st.lists(st.tuples(st.sampled_from([PUT, APPEND, DELETE, INCR]), keys, values), max_size=5).map(tuple),
)


@given(bodies)
def test_a_transaction_is_packed_and_unpacked(body: Body) -> None:
    if body == Body():
        with pytest.raises(MalformedFrame):
            transactions.unpack(transactions.pack(body))
        return
    packed = transactions.pack(body)
    assert transactions.unpack(packed) == body and len(packed) == body.size


@given(st.binary(max_size=60), bodies, st.integers(0, 400), st.integers(0, 255))
def test_a_malformed_transaction_is_rejected_with_the_reason(
    noise: bytes, body: Body, at: int, byte: int
) -> None:
    packed = bytearray(transactions.pack(body))
    packed[at % len(packed)] = byte
    for data in (noise, bytes(packed), bytes(packed[: at % len(packed)])):
        try:
            assert transactions.unpack(data) != Body()
        except MalformedFrame:
            continue


@given(bodies, st.dictionaries(keys, values))
def test_evaluation_matches_doing_the_writes_one_by_one(body: Body, held: dict[bytes, bytes]) -> None:
    """It yields no writes if an expectation does not hold, or if one of the writes cannot be done."""
    verdict = evaluate(Body(body.expected, (), body.writes), held.get, lambda start, end: [], 150)
    as_expected = all(
        expected == (fingerprint(held[key]) if key in held else None) for key, expected in body.expected
    )
    assert (verdict.status == Status.CAS_FAILED) == (not as_expected)
    if verdict.status != Status.OK:
        assert not verdict.changes and verdict.key
        return
    after = dict(held)
    for kind, key, value in body.writes:
        if kind == PUT:
            after[key] = value
        elif kind == APPEND:
            after[key] = after.get(key, b"") + value
        elif kind == DELETE:
            after.pop(key, None)
        else:
            after[key] = b"%d" % (int(after.get(key, b"0")) + int.from_bytes(value, "little", signed=True))
    assert {key: value for key, value in (held | verdict.changes).items() if value is not None} == after


def test_a_range_is_as_expected_only_while_it_has_the_same_pairs() -> None:
    pairs = [(b"a", b"1"), (b"b", b"2")]
    body = Body(ranges=((b"a", b"c", fingerprint_of_pairs(pairs)),))
    for found in (
        pairs,
        pairs[:1],
        [*pairs, (b"bb", b"")],
        [(b"a", b"1"), (b"b", b"3")],
        [(b"a1", b""), (b"b", b"2")],
    ):
        verdict = evaluate(body, lambda key: None, lambda start, end, found=found: found, 100)  # type: ignore[misc]
        assert (verdict.status == Status.OK) == (found == pairs)


@pytest.mark.parametrize("size", [1, 100_000])
def test_validating_a_range_is_bounded_whatever_the_clerk_claims_to_have_read(size: int) -> None:
    scanned: list[int] = []

    def walk(start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        for number in range(2000):
            scanned.append(number)
            yield b"%04d" % number, bytes(size)

    body = Body(ranges=((b"", b"", b"\xff" * 68),))
    assert evaluate(body, lambda key: None, walk, 100).status == Status.CAS_FAILED
    assert len(scanned) <= 1001 and len(scanned) * size < 3 << 20


def test_a_frame_of_transactions_does_a_bounded_amount_of_work(monkeypatch: pytest.MonkeyPatch) -> None:
    """The others are not done and leave no session entry, so their clerk retries at once."""
    monkeypatch.setattr("shardkv.state.writes.FRAME_BYTES", 1000)
    group, count = Group(), 5
    packed = transactions.pack(Body(writes=((APPEND, b"k", b"x" * 400),)))
    asked = bytes([TRANSACT]) * count, [b"k"] * count, [packed] * count
    assert group.write((1, 1), *asked) == [Status.OK] * 2 + [Status.NOT_ANSWERED] * 3
    assert group.write((1, 1), *asked)[:3] == [Status.OK] * 3, "the first two were done before"
    assert len(group.value(b"k") or b"") == 1200


@pytest.mark.costly
@pytest.mark.parametrize("seed", cases(range(20), fast=5))
def test_transactions_of_a_frame_do_the_same_together_as_one_by_one(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Ordinary ones share a read of the engine. They may read what an earlier one writes, or fill the frame.

    Others are malformed, have keys in a shard that has moved away, or are not in the order of their numbers.
    """
    rng, together, alone = Random(seed), Group(), Group()
    monkeypatch.setattr(alone.machine._transactions, "apply_batched", lambda *_: 0)
    monkeypatch.setattr("shardkv.state.writes.FRAME_BYTES", rng.choice([2000, 1 << 20]))
    for group in (together, alone):
        group.write((1, 1), bytes([PUT]), [b"z"], [b"1"])
        for command in (SPLIT, MIGRATE_RIGHT, CLOSE_RIGHT):
            group.log(command)
    long = b"l" * 300
    # The last value is as long as a fingerprint, but is not one.
    some = [b"1", b"s" * 250, long, fingerprint(long)]
    names = [b"a%d" % number for number in range(rng.choice([3, 50]))]

    def body() -> Body:
        read = rng.sample(names, rng.randint(0, 2))
        seen = [rng.choice(some) if rng.random() < 0.1 else together.value(key) for key in read]
        kinds = [PUT] * 9 + [DELETE]
        writes = [(rng.choice(kinds), key, rng.choice(some)) for key in rng.sample(names, rng.randint(1, 2))]
        expected = [
            (key, None if value is None else fingerprint(value)) for key, value in zip(read, seen, strict=True)
        ]
        match rng.randrange(150):
            case 0:
                writes.append((PUT, b"z", b""))
            case 1:
                expected.append((b"z", b"1"))
            case 2:
                writes.append((PUT, b"", b""))
            case 3:
                writes *= transactions.MAX_KEYS
        return Body(tuple(expected), (), tuple(writes))

    done = 0
    for turn in range(40):
        bodies = [body() for _ in range(10)]
        numbers = [100 * turn + n for n in range(10)]
        if rng.random() < 0.3:
            rng.shuffle(numbers)
        keys, values = [names[0]] * 10, [transactions.pack(each) for each in bodies]
        sections = [frames.pack_section(1, b"s" * 16, 0, bytes([TRANSACT] * 10), numbers, keys, values)]
        if rng.random() < 0.1:  # This write's key has moved away, and no later write may overtake it.
            sections.insert(0, frames.pack_section(1, b"t" * 16, 0, bytes([PUT]), [turn], [b"z"], [b""]))
        frame = frames.pack_frame(frames.WRITE, 0, 1000, sections, version=frames.VERSION)
        logged_reply = together.log(commands.frame(frame, 1 << 20))
        assert logged_reply == alone.log(commands.frame(frame, 1 << 20))
        done += frames.unpack_reply(logged_reply)[1][-1].statuses.count(Status.OK)
    assert done > 30 and dump(together.machine) == dump(alone.machine)
    assert together.machine.transactions == alone.machine.transactions


def test_a_long_body_that_ends_among_its_lengths_is_malformed_and_spoils_no_frame() -> None:
    packed = transactions.pack(Body((), (), ((PUT, b"k", b"v"),) * 100))
    for end in range(4, 900):
        with pytest.raises(MalformedFrame):
            transactions.longest_key(packed[:end])


@pytest.mark.costly
def test_all_ranges_of_a_transaction_share_one_limit() -> None:
    """Each range is unchanged. Clerks never let a transaction read so much."""
    pairs, scanned = [(b"%d" % number, bytes(1 << 18)) for number in range(4)], list[bytes]()

    def walk(start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        scanned.append(start)
        yield from pairs

    ranges = tuple((b"%03d" % number, b"", fingerprint_of_pairs(pairs)) for number in range(256))
    assert evaluate(Body(ranges=ranges[:16]), lambda key: None, walk, 100).status == Status.OK
    assert evaluate(Body(ranges=ranges), lambda key: None, walk, 100).status == Status.CAS_FAILED
    assert len(scanned) < 40


@pytest.mark.parametrize("kind", [TRANSACT, PREPARE])
def test_no_write_overtakes_a_rejected_one_on_any_of_its_keys(kind: int) -> None:
    """The rejected write may have been sent before, and arrive late."""
    share = transactions.pack(Body(writes=((PUT, b"a", b""), (PUT, b"b", b""))))
    both = share if kind == TRANSACT else pack_prepare(Prepare(1, ParticipantList(1, ((b"a", b"c"),)), share))
    full, again = Status.OUT_OF_SPACE, Status.NOT_ANSWERED
    for kinds, keys, values, wanted_statuses in (
        ([kind, DELETE, DELETE], [b"a", b"b", b"c"], [both, b"", b""], [full, again]),
        ([PUT, kind, DELETE, DELETE], [b"b", b"a", b"a", b"c"], [b"", both, b"", b""], [full, again, again]),
    ):
        section = frames.pack_section(1, b"s" * 16, 0, bytes(kinds), range(len(keys)), keys, values)
        frame = frames.pack_frame(frames.WRITE, 0, 1, [section], version=frames.VERSION)
        header = frames.check_frame(frame, frames.WRITE, frames.Limits())
        admission = Admission(frame, header, frames.Limits(), has_space=False)
        done = frames.pack_reply(1, [frames.pack_results(bytes(1), None)])
        assert list(frames.unpack_reply(admission.reply(1, done, lambda _: None))[1][0].statuses) == [
            *wanted_statuses,
            0,
        ]


# ---- Atomicity across shards


@against_one_group
async def test_a_transaction_does_all_of_its_writes_or_none(group: OneGroup, clerk: AsyncShardClerk) -> None:
    await clerk.put(A, "1")
    done = (
        clerk.atomic()
        .expect(A, "1")
        .expect_absent(B)
        .put(A, "2")
        .append(B, "x")
        .append(B, "y")
        .add(C, 7)
        .delete(D)
    )
    assert await done.commit()
    assert await clerk.multi_get([A, B, C, D]) == {A: b"2", B: b"xy", C: b"7", D: None}
    assert not await clerk.atomic().expect(A, "1").put(A, "3").put(D, "3").commit()
    assert not await clerk.atomic().expect_absent(B).put(A, "3").put(D, "3").commit()
    assert not await clerk.atomic().expect(D, "").put(A, "3").commit()
    assert await clerk.multi_get([A, B, C, D]) == {A: b"2", B: b"xy", C: b"7", D: None}
    assert await clerk.atomic().expect(A, "2").expect_absent(D).commit(), "a transaction may write nothing"
    long = b"z" * 1000
    await clerk.put(D, long)
    assert await clerk.atomic().expect(D, long).delete(D).commit()
    assert not await clerk.atomic().expect(D, long[1:]).commit()


@against_one_group
async def test_a_transaction_returns_the_result_of_each_write(group: OneGroup, clerk: AsyncShardClerk) -> None:
    steps = clerk.atomic().add(A, 2).put(B, "x").append(B, "yz").delete(B).delete(C).add(A).expire(D, 5)
    assert await steps.execute() == [2, 0, 3, 1, 0, 3, 0]
    refused = clerk.atomic().expect(A, "2").add(A)
    assert await refused.execute() is None and refused.unexpected == A.encode()
    with pytest.raises(NotANumber, match="'9b'"):
        await clerk.atomic().add(A).put(B, "x").add(B).execute()
    assert await clerk.multi_get([A, B]) == {A: b"3", B: None}


@against_one_group
async def test_a_write_that_cannot_be_done_undoes_all(group: OneGroup, clerk: AsyncShardClerk) -> None:
    await clerk.put(C, "x")
    await clerk.put(D, str(1 << 62))
    with pytest.raises(NotANumber, match="'Qc'"):
        await clerk.atomic().put(A, "1").add(C).commit()
    with pytest.raises(CounterOverflow, match="'id'"):
        await clerk.atomic().put(A, "1").add(D, 1 << 62).commit()
    await clerk.put(B, b"b" * (1 << 20))
    with pytest.raises(ValueTooLarge, match="'9b'"):
        await clerk.atomic().put(A, "1").append(B, "b").commit()
    assert await clerk.get(A) is None


@against_one_group
async def test_a_misused_atomic_raises_or_warns_and_writes_nothing(
    group: OneGroup, clerk: AsyncShardClerk
) -> None:
    with pytest.raises(ValueError, match="expects and writes nothing"):
        await clerk.atomic().commit()
    once = clerk.atomic().put(A, "1")
    await once.commit()
    with pytest.raises(TransactionClosed):
        await once.commit()
    for wrong, error in ((b"", KeyTooLarge), (b"k" * 5000, KeyTooLarge), (1, TypeError)):
        with pytest.raises(error):
            clerk.atomic().expect_absent(wrong)  # type: ignore[arg-type]
    many = clerk.atomic()
    for number in range(8193):
        many.put(str(number), "")
    with pytest.raises(TransactionTooLarge, match="8193"):
        await many.commit()
    sixteen = clerk.atomic()
    for number in range(16):
        sixteen.put(str(number), bytes(1 << 20))
    with pytest.raises(TransactionTooLarge, match=f"at most {16 << 20}"):
        await sixteen.commit()
    forgotten = clerk.atomic().put(A, "2")
    with pytest.warns(ResourceWarning, match="never committed"):
        del forgotten
    assert await clerk.get(A) == b"1"


@against_one_group
async def test_a_rejected_transaction_changes_nothing(group: OneGroup, clerk: AsyncShardClerk) -> None:
    group.has_space = False
    with pytest.raises(OutOfSpace):
        await clerk.atomic().put(A, "1").put(B, "1").commit()
    group.has_space = True
    group.limits = type(group.limits)(key_bytes=8)
    with pytest.raises(KeyTooLarge):
        await clerk.atomic().put(A, "1").put("z" * 9, "1").commit()
    assert await clerk.get(A) is None


# ---- Exactly once


@against_one_group
async def test_a_transaction_that_is_sent_again_is_done_once(group: OneGroup, clerk: AsyncShardClerk) -> None:
    """It gets its first reply again, even if its expectations no longer hold."""
    script: list[Fate] = [MUTE, LOST, MUTE]
    group.fate = lambda frame: script.pop(0) if script else DONE
    assert await clerk.atomic().expect_absent(A).put(A, "1").add(C).commit()
    script += [MUTE]
    assert not await clerk.atomic().expect_absent(A).add(C).commit()
    assert await clerk.get(C) == b"1"


@against_one_group
async def test_an_unknown_outcome_is_never_done_later_and_can_be_queried(
    group: OneGroup, clerk: AsyncShardClerk
) -> None:
    await clerk.put(B, "0")
    group.fate = lambda frame: LATE
    with pytest.raises(OutcomeUnknown) as raised:
        await clerk.atomic().put(A, "1").put(B, "1").commit(timeout=0.2)
    late = group.late[0]
    group.fate = lambda frame: DONE
    await clerk.put(B, "2")  # This waits until the outcome of the transaction is final.
    group.arrive(late)
    assert await clerk.multi_get([A, B]) == {A: None, B: b"2"}
    claim = pickle.loads(pickle.dumps(raised.value)).claim
    assert claim is not None and claim == raised.value.claim and claim.key == A.encode()


# ---- Ordering


@against_one_group
async def test_a_clerks_writes_to_each_key_keep_their_order(group: OneGroup, clerk: AsyncShardClerk) -> None:
    """These transactions and single writes are not awaited, and some of their frames are lost."""
    rng = Random(7)
    group.fate = lambda frame: rng.choice([DONE, DONE, MUTE, LOST])
    keys, calls = [A, "!b", B, C, D], list[asyncio.Future[Any]]()
    written: dict[str, list[str]] = {key: [] for key in keys}
    for number in range(300):
        some = rng.sample(keys, rng.choice([1, 1, 2, 3]))
        for key in some:
            written[key].append(f"{number};")
        if len(some) == 1:
            calls.append(asyncio.ensure_future(clerk.append(some[0], f"{number};")))
        else:
            steps = clerk.atomic()
            for key in some:
                steps.append(key, f"{number};")
            calls.append(asyncio.ensure_future(steps.commit()))
        if rng.random() < 0.3:
            await asyncio.sleep(0)
    await asyncio.gather(*calls)
    assert await clerk.multi_get(keys) == {key: "".join(tokens).encode() for key, tokens in written.items()}
    core = clerk._core
    assert not core.operations.outstanding and not core.operations.last_writes, (
        "no state remains of finished writes"
    )


@against_one_group
async def test_a_stream_of_transactions_retains_no_finished_one(
    group: OneGroup, clerk: AsyncShardClerk
) -> None:
    """A transaction must not keep a reference to the one before it, or memory would grow with the stream."""
    stream: deque[asyncio.Future[bool]] = deque()
    for number in range(200):
        stream.append(asyncio.ensure_future(clerk.atomic().append(A, "x").append(B, "x").commit()))
        if number % 3 == 0:
            await asyncio.sleep(0)
        if len(stream) > 8:
            await stream.popleft()
    gc.collect()
    assert sum(isinstance(each, TransactionOperation) for each in gc.get_objects()) < 30
    await asyncio.gather(*stream)


# ---- Access control and quotas check every key


def test_a_transaction_cannot_reach_outside_the_prefixes_of_its_user() -> None:
    user = User("ada", Role.READ_WRITE, (b"a/",))
    inside, outside = ((PUT, b"a/1", b""),), ((PUT, b"a/1", b""), (PUT, b"b/1", b""))
    for body, may in (
        (Body(writes=inside), True),
        (Body(writes=outside), False),
        (Body(expected=((b"b/1", None),), writes=inside), False),
        (Body(ranges=((b"a/", b"a0", b""),), writes=inside), True),
        (Body(ranges=((b"a/", b"", b""),), writes=inside), False),
    ):
        packed = transactions.pack(body)
        assert payloads.forbids(user, TRANSACT, b"a/1", packed) is not may
        assert payloads.forbids(user, TRANSACT, b"b/1", packed), (
            "the primary key must lie in the user's prefixes too"
        )
        part = pack_prepare(Prepare(1, ParticipantList(1, ((b"a/1", b"a/2"),)), packed))
        assert payloads.forbids(user, PREPARE, b"a/1", part) is not may
    assert payloads.forbids(user, TRANSACT, b"a/1", b"no transaction")
    # A decision releases keys that the user was allowed to use. A query is allowed only for the user's own
    # keys.
    for action in ResolveAction:
        settle = pack_resolve(action, 1)
        assert not payloads.forbids(user, SETTLE, b"a/1", settle)
        assert payloads.forbids(user, SETTLE, b"b/1", settle) is (
            action not in (ResolveAction.COMMIT, ResolveAction.ABORT)
        )


@pytest.mark.parametrize("parts", [1, 2])
def test_a_user_may_query_an_outcome_only_at_permitted_keys(parts: int) -> None:
    """This holds for transactions in one group and in several."""
    user = User("ada", Role.READ_WRITE, (b"a/",))

    class Guarded(OneGroup):
        def arrive(self, frame: bytes) -> bytes:
            return super().arrive(forbid(frame, lambda *operation: payloads.forbids(user, *operation)))

    async def scenario() -> None:
        async with AsyncShardClerk(["c:1"], dialer=Guarded(), rng=Random(1)) as clerk:
            await clerk.get(b"a/1")
            for home in (b"a/1", b"b/1"):
                spans = ((home, home + b"\0"), (b"a/2", b"a/3")) if parts == 2 else ()
                claim = Claim(b"s" * 16, 1, home, clerk._core.clocks.highest_ms, spans)
                with nullcontext() if home == b"a/1" else pytest.raises(PermissionDenied, match="'b/1'"):
                    assert not await clerk.settle(claim)

    run(scenario())
