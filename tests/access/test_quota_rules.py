"""The rules of quotas as pure functions: token buckets, fair slots, fair queueing, and the rejected operations
of a frame.
"""

import asyncio
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shardkv.access.quotas import QuotaEnforcer
from shardkv.access.throttling import MAX_ENTRIES, MEMORY_SECONDS, RecentThrottling
from shardkv.server.writes.admission import Admission
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.access.accounts import Accounts
from shardkv.shardctrler.rejections import AdminRejection
from shardkv.wire.calls import busy_text, retry_after
from shardkv.wire.kv import frames, transactions
from shardkv.wire.kv.frames import FIRST_BUSY, HOLD, PUT, RELEASE, RENEW, SETTLE, TRANSACT, Limits, Status
from shardkv.wire.rpc.fairness import FairLock, FairSlots
from shardkv.wire.security.auth import NoAudit
from shardkv.wire.status import ReplicaStatus, Throttling
from shardkv.wire.util.limits import TokenBucket
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.diagnosing.throttling import describe_throttling, throttled_users
from tests.helpers.cases import examples
from tests.helpers.runners import on_a_real_loop


@settings(max_examples=examples(200), deadline=None)
@given(
    rate=st.floats(0.5, 1e6),
    steps=st.lists(st.tuples(st.floats(0, 10), st.floats(0.001, 1e5)), min_size=1, max_size=60),
)
def test_a_bucket_gives_its_rate_and_no_more(rate: float, steps: list[tuple[float, float]]) -> None:
    bucket, now = TokenBucket(rate, rate, 0.0), 0.0
    taken: list[tuple[float, float]] = []
    for pause, amount in steps:
        now += pause
        wait = bucket.wait(now)
        if wait:
            assert bucket.wait(now + wait * 0.99) > 0, "the bucket is not ready before the reported time"
            assert bucket.wait(now + wait) <= 1e-6, "the bucket is ready at the reported time"
            bucket = _replay(rate, taken)
            continue
        bucket.take(amount, now)
        taken.append((now, amount))
    for at, (since, _) in enumerate(taken):
        total = sum(amount for _, amount in taken[at:])
        largest = max(amount for _, amount in taken[at:])
        assert total <= rate * (taken[-1][0] - since) + rate + largest + 1e-3


def _replay(rate: float, taken: list[tuple[float, float]]) -> TokenBucket:
    """Take the same amounts from a bucket again, at their times."""
    bucket = TokenBucket(rate, rate, 0.0)
    for at, amount in taken:
        bucket.take(amount, at)
    return bucket


@settings(max_examples=examples(200), deadline=None)
@given(st.lists(st.tuples(st.booleans(), st.integers(0, 5)), max_size=300))
def test_an_owner_without_a_slot_always_gets_one(steps: list[tuple[bool, int]]) -> None:
    lines, held = FairSlots(20), dict.fromkeys(range(6), 0)
    for enters, owner in steps:
        if enters:
            entered = lines.try_acquire(str(owner))
            assert entered or held[owner] > 0
            held[owner] += entered
        elif held[owner]:
            lines.release(str(owner))
            held[owner] -= 1
        assert lines.used == sum(held.values()) <= 40
    greedy = FairSlots(20)
    assert sum(greedy.try_acquire("greedy") for _ in range(100)) == 10, "one owner alone gets half of the slots"


@on_a_real_loop
async def test_owners_take_turns_and_a_cancelled_one_delays_no_other() -> None:
    turns, order = FairLock(), list[str]()

    async def work(owner: str) -> None:
        await turns.acquire(owner)
        order.append(owner)
        await asyncio.sleep(0)
        turns.release()

    await turns.acquire("first")
    tasks = [asyncio.create_task(work(owner)) for owner in "aaaabbc"]
    await asyncio.sleep(0)
    tasks[1].cancel()
    turns.release()
    given_and_left = asyncio.create_task(work("d"))
    await asyncio.sleep(0)
    given_and_left.cancel()
    await asyncio.gather(*tasks, given_and_left, return_exceptions=True)
    assert order == ["a", "b", "c", "a", "b", "a"]
    async with asyncio.timeout(1.0):
        await turns.acquire("last")


def test_a_transaction_counts_for_each_prefix_that_it_touches_and_is_not_overtaken(accounts: Accounts) -> None:
    current = change(accounts, prefix=b"a/", operations=1)
    enforcer = QuotaEnforcer(lambda: current, NoAudit(), Clock())
    body = transactions.Body(writes=((PUT, b"0", b""), (PUT, b"a/1", b"")))
    kinds, keys, values = bytes([TRANSACT, PUT, PUT]), [b"0", b"0", b"1"], [transactions.pack(body), b"", b""]
    section = frames.pack_section(1, b"s" * 16, 0, kinds, [1, 2, 3], keys, values)
    sent = frames.pack_frame(frames.WRITE, 0, 1, [section], version=frames.VERSION)
    for _ in range(2):
        assert enforcer.mark_over_quota("", "?", "kv.write", sent) == sent, (
            "the quota was not used up when the frame arrived"
        )
    (marked,) = frames.unpack_sections(enforcer.mark_over_quota("", "?", "kv.write", sent))
    assert [kind >= FIRST_BUSY for kind in marked.kinds] == [True, True, False], (
        "the next write to its key waits too"
    )


@pytest.mark.parametrize("kind", [frames.SCAN_OP, frames.RANGE, frames.RANGE_BACK, frames.DELETE_RANGE])
@pytest.mark.parametrize(
    ("start", "end", "overlaps"),
    [
        (b"a", b"", True),
        (b"a", b"m/0", True),
        (b"m/", b"m0", True),
        (b"m/5", b"z", True),
        (b"a", b"m/", False),
        (b"m0", b"", False),
    ],
)
def test_a_range_counts_for_each_prefix_that_it_overlaps(
    accounts: Accounts, kind, start, end, overlaps
) -> None:
    current = change(accounts, prefix=b"m/", operations=1)
    enforcer = QuotaEnforcer(lambda: current, NoAudit(), Clock())
    key, bound = (end, start) if kind == frames.RANGE_BACK else (start, end)
    value = frames.pack_scan(bound, 10) if kind == frames.SCAN_OP else frames.pack_range(bound, 10)
    # A put to the first key follows a range delete, and must not overtake it.
    kinds = bytes([kind, PUT if kind == frames.DELETE_RANGE else kind])
    section = frames.pack_section(1, b"s" * 16, 0, kinds, [1, 2], [key, key], [value, value])
    sent = frames.pack_frame(frames.WRITE, 0, 1, [section], version=frames.VERSION)
    for _ in range(3):
        (marked,) = frames.unpack_sections(enforcer.mark_over_quota("", "?", "kv.write", sent))
    assert [kind >= FIRST_BUSY for kind in marked.kinds] == [overlaps, overlaps]


@given(st.floats(0, 1e6))
def test_the_retry_delay_in_a_rejection_is_parsed_correctly(seconds: float) -> None:
    assert (
        seconds <= retry_after(busy_text("why; come back in 3 ms", seconds)) <= seconds + 0.001 + seconds * 1e-9
    )
    assert retry_after("200 bytes are uncommitted") == 0.0
    kind = frames.busy_kind(seconds)
    assert FIRST_BUSY <= kind < frames.FORBIDDEN
    if 0.001 <= seconds <= 40:
        assert seconds * 0.999 <= frames.busy_seconds(kind) <= seconds * 1.2


# ---- The rules and their enforcement


def change(accounts: Accounts, **fields: Any) -> Accounts:
    return accounts.with_quota(ctl.Quota(**fields))


@pytest.fixture
def accounts() -> Accounts:
    made = Accounts()
    for name, role in (("root", "admin"), ("app", "read-write"), ("other", "read-write")):
        made = made.with_user(ctl.SetUser(name=name, create=True, role=role, verifier=bytes(64)))
    return made


def test_quotas_are_set_and_removed_by_rules(accounts: Accounts) -> None:
    one = change(accounts, user="app", operations=10, connections=3)
    two = change(one, prefix=b"a/", bytes=1000)
    assert Accounts.decode(two.encode()) == two and two.version == accounts.version + 2
    assert [each["user"] or each["prefix"] for each in two.quotas.list_quotas()] == ["app", "a/"]
    wrong: list[tuple[str, dict[str, Any]]] = [
        ("UnknownUser", {"user": "nobody", "operations": 1}),
        ("BadQuota", {"user": "root", "operations": 1}),
        ("BadQuota", {"user": "", "operations": 1}),
        ("BadQuota", {"prefix": b"", "operations": 1}),
        ("BadQuota", {"operations": 1}),
        ("BadQuota", {"user": "app"}),
        ("BadQuota", {"user": "app", "operations": 1 << 41}),
        ("BadQuota", {"user": "app", "connections": 1 << 41}),
        ("BadQuota", {"prefix": b"a/", "connections": 1}),
        ("BadQuota", {"prefix": b"a" * 2000, "operations": 1}),
    ]
    for kind, fields in wrong:
        with pytest.raises(AdminRejection) as refused:
            change(two, **fields)
        assert refused.value.kind == kind, fields
    with pytest.raises(AdminRejection) as refused:
        two.without_quota(ctl.Quota(user="other"))
    assert refused.value.kind == "UnknownQuota"
    assert (
        two.without_quota(ctl.Quota(user="app")).quotas.list_quotas()
        == two.without_user("app").quotas.list_quotas()
    )
    assert not two.without_quota(ctl.Quota(prefix=b"a/")).quotas.prefixes
    full = two
    for number in range(63):
        full = change(full, prefix=b"%d/" % number, operations=1)
    with pytest.raises(AdminRejection, match="64 prefixes"):
        change(full, prefix=b"more", operations=1)


def frame(*keys: bytes, value: bytes = b"v") -> bytes:
    count = len(keys)
    section = frames.pack_section(
        1, b"s" * 16, 0, bytes([PUT]) * count, list(range(1, count + 1)), keys, [value] * count
    )
    return frames.pack_frame(frames.WRITE, 1, 1, [section])


class Clock:
    now = 0.0

    def __call__(self) -> float:
        return self.now


def test_the_whole_frame_of_a_user_is_rejected_until_the_debt_is_paid(accounts: Accounts) -> None:
    clock = Clock()
    current = change(accounts, user="app", operations=10)
    enforcer = QuotaEnforcer(lambda: current, NoAudit(), clock)
    assert enforcer.charge_frame("app", "?", "kv.write", frame(*[b"k"] * 40)) == "", (
        "a frame may exceed the quota once"
    )
    assert retry_after(enforcer.charge_frame("app", "?", "kv.write", frame(b"k"))) == 3.0
    assert enforcer.charge_frame("other", "?", "kv.write", frame(b"k")) == ""
    assert enforcer.rejected == {"user": 1}
    current = current.with_user(ctl.SetUser(name="other", role="read-only"))
    clock.now = 2.9
    assert enforcer.charge_frame("app", "?", "kv.write", frame(b"k")), (
        "an unrelated change does not cancel the debt"
    )
    clock.now = 3.0
    assert enforcer.charge_frame("app", "?", "kv.write", frame(b"k")) == ""
    current = current.with_user(ctl.SetUser(name="app", role="admin"))
    assert enforcer.charge_frame("app", "?", "kv.write", frame(b"k")) == "", "an admin has no quota"


def test_replies_count_against_the_byte_quota_of_a_user(accounts: Accounts) -> None:
    clock = Clock()
    current = change(accounts, user="app", bytes=1000)
    enforcer = QuotaEnforcer(lambda: current, NoAudit(), clock)
    assert enforcer.charge_frame("app", "?", "kv.read", frame(b"k")) == ""
    enforcer.charge_reply("app", 5000)
    assert 4.0 < retry_after(enforcer.charge_frame("app", "?", "kv.read", frame(b"k"))) < 4.2
    assert enforcer.charge_call("app", "?", "kv.read", [(frames.GET, [b"k"])], 10) > 4.0
    assert enforcer.charge_call("other", "?", "kv.read", [(frames.GET, [b"k"])], 10) == 0.0


def test_the_end_of_a_transaction_waits_for_no_quota(accounts: Accounts) -> None:
    """Until it ends, its keys are locked for all other clients."""
    current = change(accounts, prefix=b"a/", operations=1)
    enforcer = QuotaEnforcer(lambda: current, NoAudit(), Clock())
    first, kinds = frame(b"a/1", b"a/2"), bytes([SETTLE, PUT])
    assert enforcer.mark_over_quota("", "?", "kv.write", first) == first
    section = frames.pack_section(1, b"s" * 16, 0, kinds, [3, 4], [b"a/1", b"a/3"], [b"", b""])
    marked = enforcer.mark_over_quota(
        "", "?", "kv.write", frames.pack_frame(frames.WRITE, 1, 1, [section], version=frames.VERSION)
    )
    (section_of_it,) = frames.unpack_sections(marked)
    assert section_of_it.kinds[0] == SETTLE and section_of_it.kinds[1] >= FIRST_BUSY


def test_no_quota_rejects_the_renewals_of_locks(accounts: Accounts) -> None:
    """Otherwise a busy program would lose its locks."""

    def sent(*kinds: int) -> bytes:
        keys = [b"a/%d" % n for n in range(len(kinds))]
        section = frames.pack_section(
            1, b"s" * 16, 0, bytes(kinds), [*range(len(kinds))], keys, [b""] * len(kinds)
        )
        return frames.pack_frame(frames.WRITE, 0, 1, [section], version=frames.VERSION)

    of_user = QuotaEnforcer(lambda: change(accounts, user="app", operations=1), NoAudit(), Clock())
    for refused, kinds in ((False, [PUT]), (False, [RENEW, RELEASE]), (True, [RENEW, PUT]), (True, [HOLD])):
        assert bool(of_user.charge_frame("app", "?", "kv.write", sent(*kinds))) == refused
    for malformed in (b"", sent(RENEW)[:30]):
        assert of_user.charge_frame("app", "?", "kv.write", malformed)
    of_prefix = QuotaEnforcer(lambda: change(accounts, prefix=b"a/", operations=1), NoAudit(), Clock())
    of_prefix.mark_over_quota("", "?", "kv.write", sent(PUT, PUT))
    (marked,) = frames.unpack_sections(
        of_prefix.mark_over_quota("", "?", "kv.write", sent(RENEW, PUT, RELEASE))
    )
    assert [kind >= FIRST_BUSY for kind in marked.kinds] == [False, True, False]


def test_only_the_operations_of_a_prefix_are_rejected_in_a_frame(accounts: Accounts) -> None:
    clock = Clock()
    current = change(change(accounts, prefix=b"a/", operations=2), prefix=b"a/b/", operations=1)
    enforcer = QuotaEnforcer(lambda: current, NoAudit(), clock)
    mixed = frame(b"a/1", b"x", b"a/b/1", b"a/2", b"a/b/2")
    assert enforcer.mark_over_quota("", "?", "kv.write", mixed) == mixed, (
        "the quota was not used up when the frame arrived"
    )
    clock.now = 0.5  # The balance of a/ is 2 - 4 + 1 of 2, and that of a/b/ is 1 - 2 + 0.5 of 1.
    marked = enforcer.mark_over_quota("", "?", "kv.write", mixed)
    header = frames.check_frame(marked, frames.WRITE, Limits())
    assert not header.plain
    admission = Admission(marked, header, Limits(), True)
    assert admission.frame is not None
    (taken,) = frames.unpack_sections(admission.frame)
    assert taken.keys == [b"x"]
    _, (reply,) = frames.unpack_reply(
        admission.reply(
            1, frames.pack_reply(1, [frames.pack_results(bytes([Status.OK]), [b""])]), lambda shard: None
        )
    )
    assert [status >= FIRST_BUSY for status in reply.statuses] == [True, False, True, True, True]
    waits = [frames.busy_seconds(status) for status in reply.statuses if status >= FIRST_BUSY]
    assert all(0.5 <= wait <= 0.6 for wait in waits), waits
    clock.now = 1.0
    assert enforcer.mark_over_quota("", "?", "kv.write", mixed) == mixed, "rejected operations are not charged"
    assert enforcer.rejected == {"prefix": 4}


@given(st.binary(max_size=200))
def test_a_malformed_frame_counts_as_one_operation(data: bytes) -> None:
    assert frames.count_operations(b"nonsense" + data) >= 1


# ---- Who is throttled


def test_only_the_prefix_that_is_used_up_is_reported_with_its_users(accounts: Accounts) -> None:
    current = change(change(accounts, prefix=b"a", operations=100), prefix=b"a\xff", operations=1)
    enforcer = QuotaEnforcer(lambda: current, NoAudit(), Clock())
    enforcer.mark_over_quota("first", "?", "kv.write", frame(b"a\xff1", b"a\xff2"))
    enforcer.mark_over_quota("", "?", "kv.write", frame(b"a\xff1"))
    enforcer.charge_call("grpc", "?", "kv.write", [(PUT, [b"a\xff"])], 1)
    assert list(map(describe_throttling, enforcer.throttling.status())) == [
        rf"{who} is throttled by the quota of prefix a\xff (last rejected 0 s ago)"
        for who in ("a client without a login", "user grpc")
    ]


def test_only_the_latest_rejections_are_remembered_and_only_for_a_minute() -> None:
    clock = Mock(return_value=0.0)
    recent = RecentThrottling(clock)
    for number in (*range(MAX_ENTRIES), 0, MAX_ENTRIES):
        recent.record(str(number), "user")
    clock.return_value = MEMORY_SECONDS - 1
    assert {int(entry.user) for entry in recent.status()} == set(range(MAX_ENTRIES + 1)) - {1}
    clock.return_value = MEMORY_SECONDS
    assert recent.status() == []


def test_a_user_is_listed_once_with_the_latest_rejection_of_any_process() -> None:
    def status(user: str, age: int) -> ReplicaStatus:
        return ReplicaStatus(throttled=[Throttling(user=user, quota="user", age_seconds=age)])

    group = {"a": status("ann", 9), "b": status("ann", 2), "dead": None, "old": ReplicaStatus()}
    found = throttled_users(Overview(Mock(), {"c": status("bob", 1)}, {1: group}))
    assert [(entry.user, entry.age_seconds) for entry in found] == [("ann", 2), ("bob", 1)]
