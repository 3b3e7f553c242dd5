"""`admin check` compares replicas at one entry of their log: in unit tests, in simulation, and with real
processes.
"""

import asyncio
import base64
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from bench.live import LiveCluster, attempt
from shardkv import shardkv_pb2 as pb
from shardkv.shardctrler.shard_map import Config
from shardkv.state import layout
from shardkv.storage.rocks import RocksEngine
from shardkv.wire.calls import Code, parse_reply, reject
from shardkv.wire.sessions import SessionEntry
from shardkv_ops.observe.collecting.consistency_check import (
    CheckNotStarted,
    GroupCheck,
    StartedCheck,
    check_controllers,
    check_group,
    poll_digests,
)
from tests.doubles.dialling import Scripted
from tests.helpers.cases import cases
from tests.sim.environment.network import NetworkFaults
from tests.sim.loop import run
from tests.sim.workloads.mixed import Workload
from tests.sim.world import World, in_world

# ---- In simulation


@pytest.mark.costly
@pytest.mark.parametrize("seed", cases(range(4), fast=1))
def test_replicas_agree_while_shards_move_leaders_change_and_processes_die(seed: int) -> None:
    @in_world(
        seed=seed,
        network_faults=NetworkFaults(loss=0.01, repeat=0.01),
        compact_bytes=20_000,
        segment_bytes=5000,
    )
    async def scenario(world: World) -> None:
        work = Workload(seed, keys=30)
        for _ in range(3):
            work.start(world.clerk())
        complete = 0

        async def check_again() -> None:
            nonlocal complete
            while True:
                for gid in (1, 2):
                    found = await world.check(gid, timeout=1.0)
                    assert not list(found.differences()), found
                    complete += found.agrees
                await asyncio.sleep(0.1)

        checking = asyncio.ensure_future(check_again())
        for n in range(12):
            shards = list((await world.config()).shards())
            shard = world.rng.choice(shards)
            await world.move(shard.id, 3 - shard.gid)
            if n == 2:
                await world.split(shards[0].id, shards[0].start + b"5")
            process = world.rng.choice([*world.of(1), *world.of(2)])
            if n % 2:
                await world.restart(process)
            elif process.server is not None and process.raft.is_leader:
                process.raft.node.transfer_leadership(
                    next(m for m in process.raft.core.membership.voters if m != process.replica)
                )
            await asyncio.sleep(world.rng.uniform(0.5, 3.0))
            assert not checking.done(), checking.result()
        await work.stop()
        await world.settle()
        checking.cancel()
        await world.check_groups()
        assert complete >= 2, "some of them are complete"

    scenario()


@in_world(groups=(1,), controllers=1)
async def test_a_flipped_value_is_named_with_its_shard_and_replica(world: World) -> None:
    clerk = world.clerk()
    for n in range(30):
        await clerk.put(b"k%d" % n, b"value")
    damaged = next(process for process in world.of(1) if not process.raft.is_leader)
    engine = damaged.server.machine.engine  # type: ignore[union-attr]
    engine.write([], {layout.data_key(b"k7"): b"valuf"}, engine.applied)
    await clerk.put(b"again", b"1")
    found = await world.check(1)
    (difference,) = found.differences()
    assert difference.outliers == (damaged.address,) and not found.agrees
    assert (
        difference.key_range is not None
        and difference.key_range.shard == (await world.config()).lookup(b"k7").id
    )
    assert {digest.pairs for digest in difference.digests.values()} == {
        31 - outside(await world.config(), b"k7")
    }
    record = SessionEntry(used_ms=damaged.server.machine.clock_ms)  # type: ignore[union-attr]
    engine.write([], {layout.session_key(1, b"s" * 16): record.encode()}, engine.applied)
    assert [found.key_range is None for found in (await world.check(1)).differences()] == [False, True]


def outside(config: Config, key: bytes) -> int:
    """How many keys of the test lie in other shards than `key`."""
    shard = config.lookup(key).id
    return sum(config.lookup(other).id != shard for other in [*(b"k%d" % n for n in range(30)), b"again"])


@in_world(groups=(1,), controllers=1)
async def test_a_replica_that_is_down_or_has_lost_its_view_is_named_and_never_agrees(world: World) -> None:
    await world.clerk().put(b"k", b"v")
    down = next(process for process in world.of(1) if not process.raft.is_leader)
    await world.crash(down)
    found = await world.check(1, timeout=2.0)
    assert not found.agrees and list(found.not_compared) == [down.address]
    assert not list(found.differences())
    await world.start(down)
    await world.check_groups()


@in_world(groups=(1,), controllers=1)
async def test_a_replica_that_is_behind_is_waited_for(world: World) -> None:
    await world.clerk().put(b"k", b"v")
    late = next(process for process in world.of(1) if not process.raft.is_leader)
    others = [process.address for process in world.of(1) if process is not late]
    world.network.partition([late.address], others)
    checking = asyncio.ensure_future(world.check(1))
    await asyncio.sleep(5.0)
    assert not checking.done()
    world.network.heal()
    assert (await checking).agrees


@in_world(groups=(1,), controllers=1)
async def test_an_unreachable_group_costs_the_timeout_and_no_more(world: World) -> None:
    addresses = [process.address for process in world.of(1)]
    for address in addresses:
        world.network.isolate(address, [*addresses, "admin:1"])
    began = asyncio.get_running_loop().time()
    with pytest.raises(CheckNotStarted):
        await check_group(world._dialer, 1, addresses, start_timeout=0.5)
    assert asyncio.get_running_loop().time() - began < 1.5


def test_a_replica_whose_state_is_being_repaired_is_not_waited_for() -> None:
    """Otherwise a backup waits until its timeout for replicas that can no longer provide its snapshot."""

    dialer = Scripted(lambda *_: reject(Code.NOT_LEADER))
    document = run(poll_digests(dialer, "a:1", StartedCheck(b"x", 5, 1, (), ("a:1",))))
    assert "corrupt" in document.failure and len(dialer.asked) == 1


@pytest.mark.costly
@in_world(groups=(1,))
async def test_controllers_are_compared_at_one_entry(world: World) -> None:
    async def compared(timeout: float = 30.0) -> GroupCheck:
        return await check_controllers(world._dialer, world.controllers, timeout)

    await world.join(2)
    found = await compared()
    assert found.agrees and len(found.replicas) == 3 and found.gid == 0
    assert len({document.combined for document in found.replicas.values()}) == 1
    odd = next(process for process in world.of(0) if not process.raft.is_leader)
    machine = odd.raft.machine
    machine._next_shard += 1  # type: ignore[attr-defined]
    odd.server._digest = (0, b"")  # type: ignore[union-attr]
    found = await compared()
    (difference,) = found.differences()
    assert difference.outliers == (odd.address,) and not found.agrees
    await world.crash(odd)
    began = asyncio.get_running_loop().time()
    found = await compared(3.0)
    assert asyncio.get_running_loop().time() - began < 10
    assert odd.address in found.not_compared and not found.agrees and not list(found.differences())
    await world.start(odd)
    await world.converge(60.0)
    assert (await compared()).agrees, "replaying the log has restored the right state"


# ---- With real processes


@pytest.fixture(scope="module")
def cluster() -> Iterator[LiveCluster]:
    with LiveCluster(groups=2, replicas=3, controllers=1, shards=4) as cluster:
        with cluster.clerk() as clerk, clerk.batch() as batch:
            for n in range(2000):
                batch.put(bytes([0x21 + n % 90]) + b"/%d" % n, b"%d" % n * 10)
        yield cluster


def check(cluster: LiveCluster, *arguments: str) -> tuple[int, Any, str]:
    done = attempt(cluster, "admin", "check", *arguments, "-o", "json")
    return done.returncode, json.loads(done.stdout) if done.stdout else None, done.stderr


@pytest.mark.processes
def test_check_of_a_healthy_cluster_exits_with_0(cluster: LiveCluster) -> None:
    status, document, _ = check(cluster)
    assert status == 0 and document["ok"] and [group["gid"] for group in document["groups"]] == [0, 1, 2]
    assert [r["verdict"] for r in document["groups"].pop(0)["replicas"].values()] == [
        "only replica: nothing to compare with"
    ]
    for group in document["groups"]:
        assert len(group["replicas"]) == 3 and len({r["digest"] for r in group["replicas"].values()}) == 1
        assert all(replica["verdict"] == "agrees" for replica in group["replicas"].values())
    keys = sum(next(iter(group["replicas"].values()))["keys"] for group in document["groups"])
    assert keys == 2000
    table = attempt(cluster, "admin", "check", "2")
    assert table.returncode == 0 and table.stdout.count("agrees") == 3
    none = attempt(cluster, "admin", "check", "9")
    assert none.returncode == 1 and "there is no group 9" in none.stderr


@pytest.mark.processes
def test_a_value_that_one_replica_has_wrong_is_found_and_named(cluster: LiveCluster) -> None:
    """All checksums of the replica's database match: a person or a bug wrote a wrong value."""
    groups = check(cluster, "1", "2")[1]["groups"]
    gid = next(group["gid"] for group in groups if any(r["keys"] for r in group["replicas"].values()))
    leader = cluster.leader(gid)
    running = cluster.cluster()
    victim = next(p for p in running.processes if (p.role, p.gid) == ("group", gid) and p.index != leader.index)
    running.stop([victim])
    silent = check(cluster, str(gid), "--patience", "1")
    assert silent[0] == 1 and "not_compared" in silent[1]["groups"][0]["replicas"][victim.address]
    key = overwrite_one(Path(victim.data))
    cluster.up()
    status, document, error = check(cluster)
    assert status == 1 and f"group {gid}" in error, error
    (difference,) = [found for group in document["groups"] for found in group["differences"]]
    starts = {shard["id"]: start_of(shard) for shard in cluster.json("admin", "query")["shards"]}
    owner = max((shard for shard in starts if starts[shard] <= key), key=lambda shard: starts[shard])
    assert difference["shard"] == owner and difference["odd"] == [victim.address]
    table = attempt(cluster, "admin", "check")
    assert table.returncode == 1 and "DIFFERS from the others" in table.stdout
    assert f"shard {owner}" in table.stdout and victim.address in table.stdout
    assert "copy its directory, and then `shardkv admin member replace` it" in table.stdout
    assert attempt(cluster, "admin", "check", str(3 - gid)).returncode == 0


def start_of(shard: dict[str, Any]) -> bytes:
    start = shard["start"]
    return start.encode() if isinstance(start, str) else base64.b64decode(start["base64"])


def overwrite_one(data: Path) -> bytes:
    """Write another value for one key into a stopped replica's database. Returns the key."""
    engine = RocksEngine(data / "rocks")
    key, value = next(engine.scan(b"d", b"e"))
    assert value != b"another"
    engine.write([], {key: b"another"}, engine.applied)
    engine.close()
    return key[1:]


@in_world(groups=(1,), controllers=1, shards=1)
async def test_a_view_of_a_check_outlives_the_check(world: World) -> None:
    """A backup still reads the view after the caller that compared the replicas has closed the check."""
    await world.clerk().put(b"k", b"v")
    group = (await world.leader(1)).group

    async def call(method: str, request: pb.CheckRequest | pb.ViewRequest) -> tuple[Code, bytes]:
        return parse_reply(await group.handle(method, request.SerializeToString()))

    begun = pb.CheckReply.FromString((await call("kv.check", pb.CheckRequest()))[1])
    view = pb.ViewReply.FromString((await call("kv.view", pb.ViewRequest(check=begun.id)))[1])
    await call("kv.check", pb.CheckRequest(id=begun.id, close=True))
    code, body = await call("kv.view", pb.ViewRequest(id=view.id))
    assert code is Code.OK and pb.ViewReply.FromString(body).page == view.page
    await call("kv.view", pb.ViewRequest(id=view.id, close=True))
    assert (await call("kv.view", pb.ViewRequest(id=view.id)))[0] is Code.RETRY
