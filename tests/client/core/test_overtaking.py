"""No write overtakes one that its clerk has put ahead of it in a section, whatever postpones that write."""

import asyncio
from itertools import pairwise, product
from random import Random

import pytest

from shardkv.client import AsyncShardClerk
from shardkv.client.core.operations import DETACHED, Operation
from shardkv.server.writes.admission import Admission
from shardkv.shardctrler import planner
from shardkv.state import commands
from shardkv.state.txn.lock_table import deadline_range
from shardkv.wire.kv import frames, transactions, ttl
from shardkv.wire.kv.features import LEVEL
from shardkv.wire.kv.frames import ABANDON, DELETE_RANGE, EXPIRE, PUT, Limits, Status, Trait
from shardkv.wire.kv.snapshots import Action
from shardkv.wire.kv.transactions import TWO_PHASE_KINDS, Body, fingerprint_of_pairs
from shardkv.wire.kv.versions import ANY_VERSION, pack_if_version
from shardkv.wire.sessions import MAX_SEQ_WINDOW
from tests.client.one_clerk import against_one_group
from tests.client.one_group import DONE, LOST, OneGroup, operations
from tests.client.two_shards import HIGH, LOW, separate_shards
from tests.sim.environment.virtual_time import in_virtual_time
from tests.state.driven_machine import MAX_VALUE_BYTES, DrivenMachine, put
from tests.state.one_machine import learn

KEY, OTHER_KEY = b"c", b"d"
EMPTY = fingerprint_of_pairs([])

# The requests of two-phase commit have their own sections, and the coordinator orders them.
KINDS = [
    kind
    for kind, (_, traits) in frames.OPERATIONS.items()
    if Trait.READS not in traits and kind not in TWO_PHASE_KINDS
]
ARGUMENTS = {
    PUT: b"1",
    frames.APPEND: b"1",
    frames.DELETE: b"",
    frames.CAS_OP: frames.pack_cas(None, b"1"),
    ABANDON: b"",
    frames.INCR: frames.pack_delta(1),
    DELETE_RANGE: frames.pack_range(KEY + b"\0", 0),
    frames.TRANSACT: transactions.pack(Body(writes=(put(KEY), put(OTHER_KEY)))),
    frames.TRANSACT_OVER_RANGES: transactions.pack(Body(ranges=((b"d", b"e", EMPTY),), writes=(put(KEY),))),
    frames.WITH_TTL: ttl.pack_with_ttl(5000, PUT, b"1"),
    EXPIRE: ttl.pack_ttl(5000),
    frames.TRANSACT_FULL: transactions.pack(Body(writes=((EXPIRE, KEY, ttl.pack_ttl(5000)),))),
    frames.HOLD: ttl.pack_hold(5000, 0, b"holder"),
    frames.RENEW: ttl.pack_renew(1, 5000),
    frames.RELEASE: ttl.pack_release(1),
    frames.IF_VERSION: pack_if_version(ANY_VERSION, PUT, b"1"),
}


def prepare(**fields):
    return lambda group: group.prepare(Body(**{"writes": (put(b"a"),)} | fields))


def barrier(key):
    return lambda group: group.snapshot_step(Action.BARRIER, key, key + b"\0")


LOCKS = {
    "exclusive lock": prepare(writes=(put(KEY),)),
    "shared lock": prepare(expected=((KEY, None),)),
    "range lock": prepare(ranges=((b"b", b"e", EMPTY),)),
    "deadline lock": prepare(ranges=((*deadline_range(KEY), EMPTY),)),
    "barrier": barrier(KEY),
    "lock on another key of a transaction": prepare(writes=(put(OTHER_KEY),)),
    "barrier on another key of a transaction": barrier(OTHER_KEY),
}


VERSIONS = [frames.KEY_VERSIONS_VERSION, frames.ORDERED_VERSION]


def chains(*kinds_by_position, version=frames.ORDERED_VERSION):
    """Yield each sequence of these kinds that a clerk may put into one section of a frame of this version."""
    is_ordered = version == frames.ORDERED_VERSION
    for kinds in product(*kinds_by_position):
        writes = [Operation(kind, KEY, b"", 0.0, DETACHED) for kind in kinds]
        if all(earlier.holds_back(later, is_ordered) for earlier, later in pairwise(writes)):
            yield kinds


def writes_of(kinds):
    return [(kind, KEY, ARGUMENTS[kind]) for kind in kinds]


def is_postponed(status):
    return status in frames.UNRECORDED_STATUSES or status >= frames.FIRST_BUSY


def assert_in_order(kinds, statuses):
    assert Status.BAD_OPERATION not in statuses, kinds
    # An abandon request changes no key.
    postponed = [is_postponed(status) for kind, status in zip(kinds, statuses, strict=True) if kind != ABANDON]
    assert postponed == sorted(postponed), (kinds, statuses)


def check_under_lock(lock, version, *kinds_by_position):
    group = DrivenMachine()
    LOCKS[lock](group)
    seen = set()
    for number, kinds in enumerate(chains(*kinds_by_position, version=version)):
        section = group.section(*writes_of(kinds), acked_below=number * len(kinds))
        statuses = group.send(section, version=version)
        assert_in_order(kinds, statuses)
        seen.update(statuses)
    assert Status.LOCKED in seen


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("lock", LOCKS)
def test_a_lock_that_postpones_a_write_postpones_the_next(lock, version):
    check_under_lock(lock, version, KINDS, KINDS)


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("lock", LOCKS)
def test_a_write_in_between_lets_no_write_overtake(lock, version):
    check_under_lock(lock, version, KINDS, [ABANDON, DELETE_RANGE, EXPIRE, frames.TRANSACT_FULL], KINDS)


def group_with_a_shared_lock(**options):
    group = DrivenMachine(**options)
    LOCKS["shared lock"](group)
    return group


def test_an_expire_in_a_frame_of_an_earlier_version_keeps_its_effect():
    group = group_with_a_shared_lock(level=13)  # From level 14 on, every frame keeps the order.
    section = group.section(*writes_of([PUT, EXPIRE]))
    assert group.send(section, version=frames.KEY_VERSIONS_VERSION) == [Status.LOCKED, Status.NOT_FOUND]


def test_a_postponed_write_holds_back_neither_another_key_nor_another_caller_nor_an_abandon_request():
    group = group_with_a_shared_lock()
    first = group.section(*writes_of([PUT, EXPIRE, ABANDON]), (EXPIRE, OTHER_KEY, ARGUMENTS[EXPIRE]))
    second = group.section(*writes_of([EXPIRE]), session=b"another caller's")
    assert [list(reply.statuses) for reply in group.replies(first, second)] == [
        [Status.LOCKED, Status.LOCKED, Status.ABANDONED, Status.NOT_FOUND],
        [Status.NOT_FOUND],
    ]


def test_the_end_of_the_window_of_a_session_postpones_the_next_write():
    group = DrivenMachine()
    for kinds in chains(KINDS, KINDS):
        statuses = group.write(*writes_of(kinds), seqs=[MAX_SEQ_WINDOW, MAX_SEQ_WINDOW + 1])
        assert statuses == [Status.NOT_ANSWERED] * 2


@pytest.mark.parametrize(
    ("mark", "conditions"),
    [
        (None, {"has_space": False}),
        (None, {"is_full": True}),
        (None, {"limits": Limits(value_bytes=8)}),
        (frames.FORBIDDEN, {}),
        (frames.busy_kind(1.0), {}),
    ],
    ids=["low disk", "full disks", "size limit", "permission", "quota"],
)
def test_admission_control_accepts_no_write_behind_a_rejected_one(mark, conditions):
    group = DrivenMachine()
    for kinds in chains(KINDS, KINDS):
        (kind, key, argument), second = writes_of(kinds)
        section = group.section((mark or kind, key, argument), second)
        frame = frames.pack_frame(frames.WRITE, 0, group.now_ms, [section], version=frames.VERSION)
        options = {"limits": Limits(), "has_space": True} | conditions
        admission = Admission(frame, frames.read_header(frame), **options)
        applied = admission.frame and group.log(commands.frame(admission.frame, MAX_VALUE_BYTES))
        _, (reply,) = frames.unpack_reply(admission.reply(0, applied, lambda shard: None))
        assert_in_order(kinds, reply.statuses)


# ---- The clerk


def kinds_by_frame(group):
    return [[kind for kind, *_ in operations(frame)] for frame in group.frames]


def versions_of(sent):
    return [frames.read_header(frame).version for frame in sent]


def mixed_calls(clerk):
    calls = [clerk.put("k", "1"), clerk.expire("k", 5), clerk.expire("k", None), clerk.put("k", "2")]
    return asyncio.gather(*calls, clerk.expire("k", 5), clerk.expire("other", 5))


@against_one_group
async def test_an_expire_shares_the_frame_of_an_earlier_write(group, clerk):
    group._log(commands.raise_level(LEVEL))
    group.frames.clear()
    await mixed_calls(clerk)
    assert kinds_by_frame(group) == [[PUT, EXPIRE, EXPIRE, PUT, EXPIRE, EXPIRE]]
    assert versions_of(group.frames) == [frames.ORDERED_VERSION]


@against_one_group
async def test_a_frame_in_which_no_write_could_overtake_keeps_its_lower_version(group, clerk):
    group._log(commands.raise_level(LEVEL))
    group.frames.clear()
    await asyncio.gather(clerk.expire("k", 5), clerk.expire("k", 6), clerk.put("k", "1"), clerk.expire("j", 5))
    assert versions_of(group.frames) == [frames.TTL_VERSION]


def test_a_long_chain_with_expires_takes_linear_time(monkeypatch):
    checks = []
    may_follow = Operation._may_follow
    monkeypatch.setattr(Operation, "_may_follow", lambda *args: checks.append(1) or may_follow(*args))

    @against_one_group
    async def scenario(group, clerk):
        group._log(commands.raise_level(1))
        pairs = [(clerk.incr("k"), clerk.expire("k", 5)) for _ in range(100)]
        results = await asyncio.gather(*(call for pair in pairs for call in pair))
        assert results[::2] == list(range(1, 101))

    scenario()
    assert len(checks) < 400


@in_virtual_time
async def test_a_write_waits_for_a_transaction_that_starts_over_in_two_groups():
    group = OneGroup()
    async with AsyncShardClerk(["c:1"], dialer=group, rng=Random(1)) as clerk:
        await clerk.get(LOW)  # This loads the shard map.
        group.frames.clear()

        def lose_and_move(frame):
            split = planner.split(group.config, 1, HIGH, 2)
            group.config.apply(split)
            group._log(learn(split))
            clerk._core._router.config = group.config
            separate_shards(clerk._core._router)
            group.fate = lambda frame: DONE
            return LOST

        group.fate = lose_and_move
        commit = clerk.atomic().append(LOW, "first ").append(HIGH, "first ").commit()
        await asyncio.gather(commit, clerk.append(LOW, "second"))
        assert kinds_by_frame(group)[0] == [frames.TRANSACT, frames.APPEND]
        assert await clerk.get(LOW) == b"first second"
