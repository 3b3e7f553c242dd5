"""`GroupServer.start_call`, `GroupCommit.submit` and `BatchedGets` give the results of the general paths.

Each case runs two equal clusters. The first gets bursts of random frames through `start_call`, as from a real
transport. The second gets the same bytes through `handle`, with batching turned off. Their replies and their
states must be equal, apart from the times.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple
from unittest.mock import Mock

import pytest

from shardkv.raft.errors import Busy
from shardkv.raft.protocol.bulk import MIN_BULK_BYTES
from shardkv.raft.replica import Replica
from shardkv.server.group import GroupServer
from shardkv.server.reads.path import MAX_READS
from shardkv.server.recovery.gate import CLOSED
from shardkv.server.writes.backpressure import WriteBacklog
from shardkv.state.barriers import Barrier
from shardkv.state.ownership import RestoreLock, State
from shardkv.state.txn.lock_table import LockTable
from shardkv.wire.calls import Code
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import SectionStatus, Status
from shardkv.wire.kv.key_ranges import EVERY_KEY
from shardkv.wire.sessions import with_used_ms
from tests.server.random_frames import (
    HOUR_MS,
    KEYS,
    LARGE_KEY,
    LIMITS,
    MAX_APPENDS,
    UNKNOWN_SHARD,
    RandomFrames,
    Sample,
)
from tests.sim import loop
from tests.sim.loop import world_time
from tests.sim.processes import Process, Settings
from tests.sim.world import World

pytestmark = pytest.mark.costly

METHODS = ("kv.write", "kv.read", "kv.any", "kv.stale")
BURST_SECONDS = 4.0  # Each burst of writes begins after the keys with a short TTL have expired.
# Versions follow the clock unless the counter is ahead of it. From here on, both clusters count alike.
FIRST_VERSION = 1 << 60

# ---- The conditions under which a replica gets the frames

Patch = pytest.MonkeyPatch


def set_replica_property(name: str, value: bool) -> Callable[[Process, Patch], None]:
    return lambda process, patch: patch.setattr(Replica, name, value)


def fill_the_quorum(process: Process, patch: Patch) -> None:
    process.group._full_quorum.blocks_commits = True


def delay_writes(process: Process, patch: Patch) -> None:
    patch.setattr(process.group._writes._backlog, "sustained_delay", lambda now: 2.0)


def predict_a_long_wait(process: Process, patch: Patch) -> None:
    patch.setattr(process.group._writes._backlog, "predicted_latency", lambda now, size: 6.0)


def report_a_base_latency(process: Process, patch: Patch) -> None:
    constant = property(lambda backlog: 0.25, lambda backlog, seconds: None)
    patch.setattr(WriteBacklog, "base_latency", constant, raising=False)


def guard_other_keys(process: Process, patch: Patch) -> None:
    patch.setitem(process.group.wait_queue.guarded, Mock(), Mock())


def slow_the_writers(process: Process, patch: Patch) -> None:
    catch_ups = process.group._writes._catch_ups

    def admit(frame: bytes, header: frames.FrameHeader) -> list:
        if UNKNOWN_SHARD not in frames.shards_of(frame):
            raise Busy("overloaded: a shard is moving")
        return []

    patch.setattr(catch_ups, "slowed", dict.fromkeys(process.group.machine.ownership.descriptors))
    patch.setattr(process.group.throttle, "admit", admit)


def allow_fewer_appends(process: Process, patch: Patch) -> None:
    process.group.group_commit._max_appends = MAX_APPENDS - 1  # A larger limit on values has this effect.


def close_the_gate(process: Process, patch: Patch) -> None:
    patch.setattr(process.group.gate, "check", Mock(side_effect=Busy(CLOSED)))


def stop_the_replica(process: Process, patch: Patch) -> None:
    patch.setattr(process.raft.node, "stopped", True)


def freeze_a_shard(process: Process, patch: Patch) -> None:
    descriptor = process.group.machine.served_descriptor(KEYS[0])
    patch.setattr(descriptor, "state", State.FROZEN)
    patch.setattr(descriptor, "peer", Mock(gid=2, addresses=("g2-1:1",)))


def restore_a_shard(process: Process, patch: Patch) -> None:
    patch.setattr(process.group.machine.served_descriptor(KEYS[0]), "restore_lock", RestoreLock("run", "", 1))


def lock_keys(process: Process, patch: Patch) -> None:
    locks = LockTable()
    locks.add(writes=KEYS[:1], reads=KEYS[1:2], ranges=())
    patch.setattr(process.group.machine.participants, "lock_table", lambda shard: locks)


def raise_a_barrier(process: Process, patch: Patch) -> None:
    patch.setitem(process.group.machine.barriers.standing, 1, Barrier(bytes(16), EVERY_KEY))
    patch.setattr(process.group.snapshots, "on_state_change", lambda: None)


def take_all_read_slots(process: Process, patch: Patch) -> None:
    for _ in range(MAX_READS):
        process.group._reads._read_slots.try_acquire("")


def slow_the_disk(process: Process, patch: Patch) -> None:
    process.reads.seconds, process.reads.cache_keys = 0.005, 2


def never(method: str, sample: Sample) -> bool:
    return False


def all_of(*methods: str) -> Callable[[str, Sample], bool]:
    return lambda method, sample: method in methods


def raise_the_minimum_level(process: Process, patch: Patch) -> None:
    patch.setattr(process.group._upgrader, "min_level", process.group.machine.level + 1)


def named(wanted_method: str, name: str) -> Callable[[str, Sample], bool]:
    return lambda method, sample: (method, sample.name) == (wanted_method, name)


class Condition(NamedTuple):
    begin: Callable[[Process, Patch], None] = lambda process, patch: None
    # Which frames the fast paths decline, besides those that they decline at a healthy leader.
    declines: Callable[[str, Sample], bool] = never
    shows: Code | Status | SectionStatus = Status.OK  # Some reply has this, so the condition has an effect.
    is_follower: bool = False
    # The two paths reject the read with this name for different reasons. Its clerk retries after either.
    rejected_read: str = ""


ALL_WRITES = all_of("kv.write")
LEADER_CALLS = all_of("kv.write", "kv.read")
CONDITIONS = {
    "healthy": Condition(),
    "follower": Condition(declines=LEADER_CALLS, shows=Code.NOT_LEADER, is_follower=True),
    "lagging follower": Condition(
        set_replica_property("is_behind", True), all_of(*METHODS), Code.NOT_LEADER, is_follower=True
    ),
    "slow follower": Condition(
        set_replica_property("is_slow_follower", True),
        lambda method, sample: LEADER_CALLS(method, sample) or sample.name == "a first attempt",
        is_follower=True,
    ),
    "below the minimum level": Condition(raise_the_minimum_level, ALL_WRITES, Code.BUSY),
    "low space": Condition(set_replica_property("has_space", False), ALL_WRITES, Status.OUT_OF_SPACE),
    "full quorum": Condition(fill_the_quorum, ALL_WRITES, Status.OUT_OF_SPACE),
    "backlog": Condition(delay_writes, ALL_WRITES, Code.BUSY),
    "missed deadline": Condition(predict_a_long_wait, named("kv.write", "a deadline"), Code.BUSY),
    "guarded keys": Condition(guard_other_keys, ALL_WRITES),
    "slowed writers": Condition(
        slow_the_writers,
        lambda method, sample: method == "kv.write" and sample.name != "an unknown shard",
        Code.BUSY,
    ),
    "larger values": Condition(allow_fewer_appends, named("kv.write", "many appends")),
    "no read slots": Condition(take_all_read_slots, all_of("kv.read", "kv.any"), Code.BUSY),
    "closed gate": Condition(close_the_gate, shows=Code.BUSY, rejected_read="an unknown shard"),
    "stopped replica": Condition(stop_the_replica, LEADER_CALLS, Code.STOPPED),
    "frozen shard": Condition(freeze_a_shard, shows=SectionStatus.WRONG_GROUP),
    "restore": Condition(restore_a_shard, shows=Status.RESTORING),
    "locked keys": Condition(lock_keys, shows=Status.LOCKED),
    "write barrier": Condition(raise_a_barrier, shows=Status.LOCKED),
    "slow syncs": Condition(report_a_base_latency),
    "slow reads": Condition(slow_the_disk),
}

# ---- The two runs


class Burst(NamedTuple):
    """Frames that reach the replica in one iteration of its loop."""

    began_at: float
    method: str
    samples: list[Sample]


@dataclass
class Run:
    bursts: list[Burst] = field(default_factory=list)
    replies: list[tuple[str, str, object]] = field(default_factory=list)  # Each has its method and its name.
    state: dict[bytes, object] = field(default_factory=dict)
    # The sizes of the replies that the replica has counted, in order to explain delays on its link.
    reply_sizes: list[int] = field(default_factory=list)

    def record(self, burst: Burst, replies: list[bytes]) -> None:
        self.bursts.append(burst)
        for sample, reply in zip(burst.samples, replies, strict=True):
            # A frame's reply begins with the group's time.
            content = frames.unpack_reply(reply[1:])[1] if reply[0] == Code.OK else (Code(reply[0]), reply[1:])
            self.replies.append((burst.method, sample.name, content))

    def bulk_bytes(self) -> int:
        return sum(size for size in self.reply_sizes if size >= MIN_BULK_BYTES)

    def outcomes(self) -> set[str]:
        names = set()
        for _, _, content in self.replies:
            if isinstance(content, tuple):
                names.add(content[0].name)
                continue
            names.update(section.status.name for section in content if section.status)
            names.update(each.name for each in Status for section in content if each in section.statuses)
        return names


async def handle_all(server: GroupServer, burst: Burst) -> list[bytes]:
    """Use the general paths. By itself, `handle` would try the fast ones first."""
    with Patch.context() as patch:
        patch.setattr(server.group_commit, "submit", lambda *arguments: False)
        patch.setattr(server.batched_gets, "submit", lambda *arguments: False)
        return await asyncio.gather(*(server.handle(burst.method, sample.frame) for sample in burst.samples))


async def call_fast_paths(server: GroupServer, run: Run, condition: Condition, rng: Random) -> None:
    """The declined frames follow the batched ones, so that the other run can apply them in the same order."""
    source = RandomFrames(rng, server.machine)
    for method in METHODS * 2:
        if method == "kv.write":
            await asyncio.sleep(BURST_SECONDS)
        batched, declined, replies = [], [], []
        for sample in source.writes(ordinary_count=40) if method == "kv.write" else source.reads():
            reply = asyncio.get_running_loop().create_future()
            is_batched = server.start_call(method, sample.frame, "", reply.set_result)
            is_expected = sample.is_batched and method != "kv.stale" and not condition.declines(method, sample)
            assert is_batched == is_expected, (method, sample.name)
            assert not reply.done()
            (batched if is_batched else declined).append(sample)
            replies += [reply] * is_batched
        run.record(Burst(world_time(), method, batched), await asyncio.gather(*replies))
        burst = Burst(world_time(), method, declined)
        run.record(burst, await handle_all(server, burst))


async def call_general_paths(server: GroupServer, run: Run, bursts: list[Burst]) -> None:
    for burst in bursts:
        await asyncio.sleep(burst.began_at - world_time())
        run.record(burst, await handle_all(server, burst))


def state_of(server: GroupServer) -> dict[bytes, object]:
    """The values with their versions, the TTLs in hours, the fencing tokens, and the recorded replies."""
    machine = server.machine
    state: dict[bytes, object] = dict(machine.engine.scan(b"d", b"e"))
    for key, left_ms, token in machine.expiry.within(b"", b""):
        state[b"x" + key] = round(left_ms / HOUR_MS), token
    for item, stored in machine.engine.scan(b"s", b"t"):
        state[item] = with_used_ms(stored, 0)
    return state


def run_cluster(condition: Condition, seed: int, call: Callable) -> Run:
    async def scenario() -> Run:
        world = World(seed, Settings(controllers=1, replicas=3 if condition.is_follower else 1, shards=2))
        await world.start_all()
        await world.join(1)
        await world.settle()
        await asyncio.sleep(1)
        for process in world.of(1):
            process.group.machine.locks.advance_token(FIRST_VERSION)
        values = dict.fromkeys(KEYS[::2], b"1") | {LARGE_KEY: bytes(LIMITS.value_bytes - 20)}
        clerk = world.clerk()
        for key, value in values.items():
            await clerk.put(key, value)
        await clerk.close()
        await world.converge(10)
        process = next(each for each in world.of(1) if each.raft.is_leader != condition.is_follower)
        run = Run()
        with Patch.context() as patch:
            patch.setattr(process.raft, "on_reply_sent", run.reply_sizes.append)
            condition.begin(process, patch)
            await asyncio.create_task(call(process.group, run), context=process.host.context)
            run.state = state_of(process.group)
        assert process.group._writes._backlog.batched_bytes == 0
        await world.close()
        return run

    return loop.run(scenario())


def compare_paths(condition: Condition, seed: int) -> None:
    rng = Random(seed)
    with loop.logging_disabled():
        fast = run_cluster(condition, seed, lambda server, run: call_fast_paths(server, run, condition, rng))
        general = run_cluster(condition, seed, lambda server, run: call_general_paths(server, run, fast.bursts))
    for fast_reply, general_reply in zip(fast.replies, general.replies, strict=True):
        method, name, content = fast_reply
        if name == condition.rejected_read and method in ("kv.read", "kv.any"):
            assert content[0] is Code.BUSY and general_reply[2][0].status is SectionStatus.WRONG_GROUP
        else:
            assert fast_reply == general_reply
    assert fast.state == general.state
    assert fast.bulk_bytes() == general.bulk_bytes()
    assert condition.shows.name in fast.outcomes()


@pytest.mark.parametrize(("seed", "name"), list(enumerate(CONDITIONS, 2)))
def test_the_fast_paths_decline_or_give_the_results_of_the_general_paths(seed: int, name: str) -> None:
    compare_paths(CONDITIONS[name], seed)


@pytest.mark.parametrize("seed", range(100, 102))
def test_a_healthy_leader_gives_the_same_results_for_further_random_frames(seed: int) -> None:
    compare_paths(CONDITIONS["healthy"], seed)
