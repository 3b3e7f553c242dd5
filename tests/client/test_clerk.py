"""Tests the clerk's batching, routing and errors, and that it retains nothing of calls that have ended."""

import asyncio
from collections import Counter
from collections.abc import Callable
from random import Random

import pytest

from shardkv.client import AsyncShardClerk, DeadlineExceeded, OutcomeUnknown, Unavailable
from shardkv.client.core.requests import quoted
from shardkv.shardctrler import planner
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.codec import config_to_pb
from shardkv.shardctrler.shard_map import Config, Group
from shardkv.wire.calls import Code, Unreachable, ok_reply, reject
from shardkv.wire.kv import frames
from shardkv.wire.rpc.interface import Dialer
from tests.doubles.dialling import Scripted, gone
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import run


class OneGroup(Dialer):
    """A dialer to a cluster of one group, which answers all frames with success while `gate` is open."""

    def __init__(self, *addresses: str) -> None:
        self.config = Config()
        change = planner.initialize(self.config, 2)
        assert change is not None
        self.config.apply(change)
        self.config.apply(planner.join(self.config, [Group(1, addresses or ("g:1",))]))
        self.gate = asyncio.Event()
        self.gate.set()
        self.frames: list[int] = []  # This holds the number of operations in each frame.
        self.short_by = 0  # A broken server omits this many results.
        self.is_dead = False
        self.questions = 0  # This counts the long polls for changes of the shard map.

    async def call(self, address: str, method: str, payload: bytes, timeout: float) -> bytes:
        if method == "ctl.changes":
            asked = pb.ChangesRequest.FromString(payload)
            self.questions += asked.since == self.config.num
            await asyncio.sleep(asked.wait_ms / 1000)  # There are no changes.
            return b"\0" + pb.ChangesReply(num=self.config.num, clock_ms=1, cluster="c").SerializeToString()
        if method == "ctl.query":
            return b"\0" + config_to_pb(self.config).SerializeToString()
        sections = list(frames.unpack_sections(payload))
        self.frames.append(sum(len(section.keys) for section in sections))
        if self.is_dead:
            raise Unreachable("g:1: connection refused")
        await self.gate.wait()
        results = [frames.pack_results(bytes(len(section.keys) - self.short_by), None) for section in sections]
        return b"\0" + frames.pack_reply(1, results)

    async def close(self) -> None: ...


@in_virtual_time
async def test_a_reply_that_arrives_after_the_caller_gave_up_leaves_nothing_behind() -> None:
    dialer = OneGroup()
    async with AsyncShardClerk(["c:1"], dialer=dialer) as clerk:
        await clerk.put("k", "first")
        dialer.gate.clear()
        with pytest.raises(OutcomeUnknown):
            await clerk.put("k", "late", timeout=0.1)
        dialer.gate.set()
        await clerk.put("k", "next")
        for session in clerk._core.operations._sessions.values():
            assert not session._done and not session._outstanding
            assert session.acked_below == session.next_seq == 4
        assert not clerk._core.operations.outstanding


def test_concurrent_callers_share_frames_and_a_single_caller_never_waits() -> None:
    async def scenario() -> None:
        dialer = OneGroup()
        async with AsyncShardClerk(["c:1"], dialer=dialer) as clerk:
            await clerk.put("k", "warm")
            dialer.frames.clear()
            await asyncio.gather(*(clerk.put(f"k{n}", "v") for n in range(1000)))
            assert dialer.frames == [500, 500], "two frames let the group work while the clerk does"
            dialer.frames.clear()
            await asyncio.gather(*(clerk.put(f"k{n}", "v") for n in range(64)))
            assert dialer.frames == [64], "so few operations are not worth two frames"
            dialer.frames.clear()
            dialer.gate.clear()
            first = asyncio.create_task(clerk.put("a", "v"))
            while len(dialer.frames) < 1:
                await asyncio.sleep(0)
            second = asyncio.create_task(clerk.put("b", "v"))
            while len(dialer.frames) < 2:
                await asyncio.sleep(0)
            dialer.gate.set()
            await asyncio.gather(first, second)
            assert clerk.answered_by_group() == {1: 1 + 1000 + 64 + 2}

    run(asyncio.wait_for(scenario(), 30))


@pytest.mark.costly
def test_a_short_frame_and_a_long_one_do_not_alternate_for_ever() -> None:
    """If 1,000 callers stayed split into frames of 167 and 833, they would get only two thirds of the rate."""

    async def scenario() -> None:
        dialer = OneGroup()
        async with AsyncShardClerk(["c:1"], dialer=dialer) as clerk:
            await clerk.put("k", "warm")
            dialer.frames.clear()
            dialer.gate.clear()

            async def call_again_and_again(n: int) -> None:
                for _ in range(20):
                    await clerk.put(f"k{n}", "v")

            callers: list[asyncio.Task[None]] = []
            for number, many in enumerate((167, 833), 1):
                callers += [asyncio.create_task(call_again_and_again(len(callers) + n)) for n in range(many)]
                while len(dialer.frames) < number:
                    await asyncio.sleep(0)
            dialer.gate.set()
            await asyncio.gather(*callers)
            middle_frames = dialer.frames[4:-4]
            assert middle_frames and all(400 <= size <= 600 for size in middle_frames), dialer.frames

    run(asyncio.wait_for(scenario(), 30))


def test_the_last_few_operations_of_a_queue_do_not_wait_for_another_frame() -> None:
    async def scenario() -> None:
        dialer = OneGroup()
        async with AsyncShardClerk(["c:1"], dialer=dialer) as clerk:
            await clerk.put("k", "warm")
            dialer.frames.clear()
            dialer.gate.clear()
            callers: list[asyncio.Task[None]] = []
            for number, many in enumerate((60, 66), 1):
                callers += [asyncio.create_task(clerk.put(f"k{number}-{n}", "v")) for n in range(many)]
                while len(dialer.frames) < number:
                    await asyncio.sleep(0)
            dialer.gate.set()
            await asyncio.gather(*callers)
            assert dialer.frames == [60, 66]

    run(asyncio.wait_for(scenario(), 30))


def test_each_replica_has_two_frames_of_reads_from_any_replica() -> None:
    async def scenario() -> None:
        dialer = OneGroup("g:1", "g:2", "g:3")
        async with AsyncShardClerk(["c:1"], dialer=dialer) as clerk:
            await clerk.put("k", "warm")
            dialer.frames.clear()
            await asyncio.gather(*(clerk.get(f"k{n}", consistency="any") for n in range(1200)))
            assert dialer.frames == [200] * 6

    run(asyncio.wait_for(scenario(), 30))


@in_virtual_time
async def test_each_of_several_groups_gets_nearly_all_of_its_callers_in_one_frame() -> None:
    """A second frame keeps a single group busy. With several groups, fuller frames are cheaper overall."""
    dialer = OneGroup()
    dialer.config = config = Config()
    change = planner.initialize(config, 4)
    assert change is not None
    config.apply(change)
    config.apply(planner.join(config, [Group(gid, (f"g:{gid}",)) for gid in range(1, 5)]))
    async with AsyncShardClerk(["c:1"], dialer=dialer) as clerk:

        async def call(key: bytes) -> None:
            for _ in range(10):
                await clerk.put(key, "v")

        starts = [shard.start for shard in config.shards()]
        await asyncio.gather(*(call(start + b"/%d" % n) for start in starts for n in range(100)))
        assert len(dialer.frames) <= 50, "4,000 puts share few frames"


@in_virtual_time
async def test_a_reply_that_does_not_match_the_request_is_rejected() -> None:
    dialer = OneGroup()
    async with AsyncShardClerk(["c:1"], dialer=dialer) as clerk:
        await clerk.put("k", "v")
        dialer.short_by = 1
        with pytest.raises(OutcomeUnknown, match="the reply does not match the request"):
            await clerk.put("k", "v", timeout=0.2)
        dialer.short_by = 0
        await clerk.put("k", "v")


def unreachable() -> bytes:
    raise Unreachable("old:1: connection refused")


@pytest.mark.parametrize(
    "old", [lambda: reject(Code.NOT_LEADER, "elsewhere:1"), lambda: reject(Code.STOPPED, ""), unreachable]
)
def test_a_hint_at_a_group_that_does_not_serve_the_shard_is_dropped(old: Callable[[], bytes]) -> None:
    """The shard migrates to group 1 from group 2, which has left the map.

    The clerk has the address of only one replica of group 2, a follower. The controllers lack the new leader's
    address.
    """
    asked = Counter[str]()

    def script(address: str, method: str, payload: bytes) -> bytes | None:
        if not method.startswith("kv."):
            return None
        asked[address] += 1
        if address == "old:1":
            return old()
        if asked[address] > 1:
            return None
        # The shard is still migrating. On a retry, group 1 would serve it.
        hint = frames.pack_section_rejection(frames.SectionStatus.WRONG_GROUP, 2, ("old:1",))
        return ok_reply(frames.pack_reply(1, [hint for _ in frames.unpack_sections(payload)]))

    async def scenario() -> None:
        async with AsyncShardClerk(["c:1"], dialer=Scripted(script, OneGroup())) as clerk:
            await clerk.put("k", "v", timeout=2.0)
        assert asked == {"g:1": 2, "old:1": 1}

    run(scenario())


class Divided(Scripted):
    """A group of two replicas. Those in `refusals` do not write, the first `max_rejections` times."""

    def __init__(self, refusals: dict[str, Callable[[], bytes]], max_rejections: int = 1000) -> None:
        super().__init__(self._refuse, OneGroup("g:1", "g:2"))
        self._refusals, self._max_rejections, self.refused = refusals, max_rejections, 0

    def _refuse(self, address: str, method: str, payload: bytes) -> bytes | None:
        if method != "kv.write" or address not in self._refusals or self.refused == self._max_rejections:
            return None
        self.refused += 1
        return self._refusals[address]()


@pytest.mark.parametrize("why", [lambda: reject(Code.NOT_LEADER, "g:1"), unreachable])
@in_virtual_time
async def test_a_replica_that_rejects_writes_is_not_retried_forever(why: Callable[[], bytes]) -> None:
    """It is down, or names itself as the leader although its disk is stalled. Another replica will lead."""
    asked = 0
    for seed in range(8):  # Half of the clerks start with this replica.
        group = Divided({"g:1": why})
        async with AsyncShardClerk(["c:1"], dialer=group, rng=Random(seed)) as clerk:
            await clerk.put("k", "v", timeout=5.0)
            await clerk.put("k", "v", timeout=5.0)
        asked += group.refused
    assert 0 < asked < 8


def test_a_leader_that_was_not_elected_yet_is_not_lost() -> None:
    """Reads bypass an unreachable leader. This replica did reply, and only had no leader yet."""

    methods = list[str]()  # This collects the methods that the first replica received.

    def elect(address: str, method: str, payload: bytes) -> bytes | None:
        if not method.startswith("kv."):
            return None
        assert method == "kv.read"
        if address == "g:2":
            return reject(Code.NOT_LEADER, "g:1")
        methods.append(method)
        return reject(Code.NOT_LEADER, "") if len(methods) == 1 else None

    async def scenario() -> None:
        for seed in range(4):  # Some clerks start with each replica.
            methods.clear()
            group = Scripted(elect, OneGroup("g:1", "g:2"))
            async with AsyncShardClerk(["c:1"], dialer=group, rng=Random(seed)) as clerk:
                await clerk.get("k", timeout=5.0)
            assert len(methods) == 2

    run(scenario())


def test_a_write_waits_for_a_quota_that_is_free_in_a_millisecond() -> None:
    """That is the shortest time that a server can name."""
    soon = frames.pack_results(bytes([frames.busy_kind(0.001)]), None)

    async def scenario() -> None:
        group = Divided(
            dict.fromkeys(("g:1", "g:2"), lambda: ok_reply(frames.pack_reply(1, [soon]))), max_rejections=1
        )
        async with AsyncShardClerk(["c:1"], dialer=group) as clerk:
            await clerk.put("k", "v", timeout=1.0)
        assert group.refused == 1

    run(scenario())


@in_virtual_time
async def test_two_replicas_that_redirect_to_each_other_are_retried_with_backoff() -> None:
    names = {"g:1": lambda: reject(Code.NOT_LEADER, "g:2"), "g:2": lambda: reject(Code.NOT_LEADER, "g:1")}
    group = Divided(names)
    async with AsyncShardClerk(["c:1"], dialer=group) as clerk:
        with pytest.raises(DeadlineExceeded, match="not the leader"):
            await clerk.put("k", "v", timeout=1.0)
    assert group.refused < 100


@pytest.mark.costly
@in_virtual_time
async def test_a_dead_group_costs_a_clerk_little_cpu() -> None:
    """Resending 20,000 writes twenty times a second would delay the other groups' writes by 40 ms."""
    dialer = OneGroup()
    async with AsyncShardClerk(["c:1"], dialer=dialer) as clerk:
        await clerk.put("k", "first")
        dialer.is_dead, dialer.frames, dialer.questions = True, [], 0
        calls = asyncio.gather(*(clerk.put(str(n), "", timeout=60) for n in range(2000)))
        await asyncio.sleep(10)
        assert sum(dialer.frames) < 3 * 10 * 2000
        assert dialer.questions <= 10, "the clerk must not flood the controllers"
        dialer.is_dead = False
        await asyncio.wait_for(calls, 1)
        dialer.is_dead, dialer.frames = True, []
        call = asyncio.create_task(clerk.put("k", "a single frame is lost"))
        while not dialer.frames:
            await asyncio.sleep(0)
        dialer.is_dead = False
        await asyncio.wait_for(call, 0.1)


@in_virtual_time
async def test_a_hint_does_not_override_the_addresses_in_the_map() -> None:
    """The hint may come from a group that learnt those addresses long ago."""
    async with AsyncShardClerk(["c:1"], dialer=OneGroup()) as clerk:
        await clerk.put("k", "v")
        clerk._core._router.on_wrong_group(1, 1, 1, ("old:1",))
        assert clerk._core._router.addresses(1) == ("g:1",)


# The last call for the map ends with a long timeout, and the next one has begun by the time of the error.
@pytest.mark.parametrize("timeout", [3.0, 10.0, 30.0])
@in_virtual_time
async def test_an_error_without_controllers_reports_the_failure_of_each(timeout: float) -> None:
    """The error must not name the timeout of one attempt, when the caller has waited much longer."""
    async with AsyncShardClerk(["c:1", "d:1"], dialer=Scripted(gone), timeout=timeout) as clerk:
        with pytest.raises(Unavailable) as failed:
            await clerk.get("k")
        assert asyncio.get_running_loop().time() < timeout + 0.1, "the call ends within its timeout"
    message = "no controller replied (c:1: connection refused; d:1: connection refused)"
    assert str(failed.value) == f"key 'k': not sent: {message}"


def test_an_error_names_its_key_whatever_is_in_it() -> None:
    assert quoted(b"user/1") == "'user/1'"
    assert quoted(b"a\x00\n'") == '"a\\x00\\n\'"'
    assert quoted(b"k" * 5000) == f"'{'k' * 64}'… (5000 bytes)"
