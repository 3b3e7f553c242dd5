"""Commands, clerks and controllers whose name server is slow or fails, in a simulated cluster."""

import asyncio
from math import inf

import pytest

from shardkv.client import DeadlineExceeded
from shardkv.wire.status import START_SECONDS
from shardkv.wire.util.address import host_of
from shardkv_ops.admin.errors import UNREACHABLE
from tests.cluster.sharded_data import shards_of
from tests.helpers.cases import cases
from tests.majority.cells import Condition, Kind
from tests.majority.cluster import CommandFailed
from tests.majority.simulated import CLIENT, SimulatedByHand
from tests.sim.environment.name_server import NO_SUCH_NAME, OUTAGE, NameServer
from tests.sim.loop import world_time
from tests.sim.nodes.node_world import with_nodes
from tests.sim.workloads.console import Console
from tests.sim.world import in_world

pytestmark = pytest.mark.costly

GIVING_UP = ("--data-is-lost", "recover", "shardkv init", "member replace")
SLOW_SECONDS = 5.0  # glibc waits this long for a dead name server.


def name_server_of(world, *addresses, seconds=0.001) -> NameServer:
    server = NameServer(seconds)
    world.network.name_servers |= dict.fromkeys(addresses, server)
    return server


def hosts_of(processes):
    return [host_of(process.address) for process in processes]


async def status(world, *options):
    done = await Console(world).type("status", *options)
    return " ".join(done.output.split())


def assert_all_reply(output):
    assert "4 of 4 shards serve" in output and "no answer" not in output and "lookup" not in output, output


def assert_blames_only_the_lookup(output):
    assert "name server" in output, output
    assert not [words for words in (*GIVING_UP, "no leader", "is down", "are down") if words in output], output


# ---- Commands


@in_world()
async def test_status_waits_for_slow_lookups_and_makes_them_together(world):
    name_server_of(world, "console:1", seconds=SLOW_SECONDS)
    began = world_time()
    assert_all_reply(await status(world))
    assert world_time() - began < 2 * SLOW_SECONDS + 2  # Only the controllers can name the replicas.


@in_world()
async def test_the_timeout_of_a_command_limits_its_wait_for_lookups(world):
    server = name_server_of(world, "console:1", seconds=15.0)
    assert_all_reply(await status(world, "--timeout", "20"))
    server.seconds = inf
    began = world_time()
    done = await Console(world).type("status", "--timeout", "3")
    assert done.exit_code == UNREACHABLE and world_time() - began < 3.1
    assert_blames_only_the_lookup(done.output)
    assert "Check this machine's name servers" in " ".join(done.output.split())


@in_world()
async def test_a_default_timeout_ends_the_wait_for_a_name_server_that_hangs(world):
    name_server_of(world, "console:1", seconds=inf)
    began = world_time()
    done = await Console(world).type("admin", "query")
    assert done.exit_code == UNREACHABLE and world_time() - began == pytest.approx(10.0)
    assert_blames_only_the_lookup(done.output)


def test_only_a_default_timeout_allows_for_lookups_that_cannot_overlap(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with SimulatedByHand(Kind.BY_HAND, Condition.SLOW_DNS) as cluster:
        cluster.impair()
        cluster.run("put k v")
        with pytest.raises(CommandFailed, match="no reply from the name server"):
            cluster.run("put k v --timeout 10")


def test_the_error_for_a_slow_lookup_does_not_give_the_timeout_of_one_attempt(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with SimulatedByHand(Kind.BY_HAND, Condition.SLOW_DNS) as cluster:
        cluster.impair()
        cluster.world.network.name_servers[CLIENT].default = OUTAGE
        with pytest.raises(CommandFailed, match="name server") as failed:
            cluster.run("get a")
        assert "name server within" not in str(failed.value)


@pytest.mark.parametrize("error", [OUTAGE, NO_SUCH_NAME])
def test_status_reports_no_outage_if_only_its_own_lookups_fail(error):
    @in_world()
    async def by_hand(world):
        server = name_server_of(world, "console:1")
        follower = next(each for each in world.of(1) if not each.server.replica.is_leader)
        for unknown in (world.of(1), [each for each in world.of(1) if each is not follower], [follower]):
            server.results = dict.fromkeys(hosts_of(unknown), error)
            output = await status(world)
            assert_blames_only_the_lookup(output)
            assert output.count("lookup failed") == len(unknown) and "does not answer" not in output

    @with_nodes()
    async def of_nodes(world):
        server = name_server_of(world, "console:1")
        for known in world.nodes:  # One of them has no leader of the controllers, and so cannot show the map.
            server.results = {host_of(node.address): error for node in world.nodes if node is not known}
            assert_blames_only_the_lookup(await status(world))

    by_hand()
    of_nodes()


@pytest.mark.parametrize(("error", "advises_recovery"), [(OUTAGE, False), (NO_SUCH_NAME, True)])
def test_only_names_that_are_gone_count_as_lost_machines(error, advises_recovery):
    @in_world()
    async def by_hand(world):
        server = name_server_of(world, "console:1")
        for gid in (1, 0):
            lost = world.of(gid)[1:]
            server.results = dict.fromkeys(hosts_of(lost), error)
            for process in lost:
                world.kill(process)
            await asyncio.sleep(START_SECONDS + 5.0)
            output = await status(world)
            assert ("shardkv recover" in output) == advises_recovery and "name server" in output, output

    @with_nodes()
    async def of_nodes(world):
        name_server_of(world, "console:1").results = dict.fromkeys(hosts_of(world.nodes[1:]), error)
        for node in world.nodes[1:]:
            world.crash_node(node)
        await asyncio.sleep(START_SECONDS + 5.0)
        output = await status(world)
        assert ("shardkv recover" in output) == advises_recovery and "name server" in output, output

    by_hand()
    of_nodes()


@in_world()
async def test_a_dead_replica_is_still_reported_if_its_lookup_is_slow_or_its_leader_misses_it(world):
    dead = world.of(1)[0]
    world.kill(dead)
    await asyncio.sleep(5.0)
    server = name_server_of(world, "console:1", seconds=SLOW_SECONDS)
    output = await status(world)
    assert f"{dead.address} does not answer" in output and "name server" not in output
    server.results[host_of(dead.address)] = OUTAGE
    assert f"{dead.address} does not answer" in await status(world)


# ---- Clerks


@with_nodes()
async def test_a_new_clerk_looks_up_all_names_at_once(world):
    name_server_of(world, f"clerk-{len(world.clerks)}:1", seconds=SLOW_SECONDS)
    began = world_time()
    await world.clerk(timeout=10.0).put(b"k", b"v")
    assert world_time() - began < SLOW_SECONDS + 2


@pytest.mark.parametrize("seconds", cases([inf, 0.001, SLOW_SECONDS], fast=2))
@in_world(groups=(1,))
async def test_a_clerk_fails_over_to_replicas_that_it_has_never_dialled_during_an_outage(world, *, seconds):
    server = name_server_of(world, f"clerk-{len(world.clerks)}:1")
    clerk = world.clerk(timeout=4.0)
    await clerk.put(b"k", b"v")
    server.default, server.seconds = OUTAGE, seconds
    for process in world.of(1):
        world.kill(process)
        await clerk.put(b"k", process.address.encode())
        await world.start(process)
        await asyncio.sleep(3.0)


@in_world(groups=(1,))
async def test_the_error_of_a_clerk_names_the_failed_lookup(world):
    server = name_server_of(world, f"clerk-{len(world.clerks)}:1")
    server.results = dict.fromkeys(hosts_of(world.of(1)), OUTAGE)
    with pytest.raises(DeadlineExceeded, match=r"the name server did not resolve g1-\d \(Temporary failure"):
        await world.clerk(timeout=2.0).get(b"k")


# ---- Servers


def stop_and_give_name_server(world, gid) -> NameServer:
    server = name_server_of(world, *(process.address for process in world.of(gid)))
    for process in world.of(gid):
        world.kill(process)
    return server


@in_world()
async def test_the_controllers_give_up_no_group_that_they_cannot_look_up(world):
    server = stop_and_give_name_server(world, 0)
    server.results = dict.fromkeys(hosts_of(world.of(1)), OUTAGE)
    await world.start_all()
    leave = ("admin", "leave", "1", "--data-is-lost")
    done = await Console(world).type(*leave, "--yes")
    assert done.exit_code and "repair the name server" in " ".join(done.output.split())
    server.results = dict.fromkeys(hosts_of(world.of(1)), NO_SUCH_NAME)
    assert "is LOST" in (await Console(world).type(*leave)).output


@in_world()
async def test_a_rebuild_suggests_no_loss_of_a_group_that_the_controllers_cannot_look_up(world):
    server = name_server_of(world, *world.controllers)
    server.results = dict.fromkeys(hosts_of(world.of(1)), OUTAGE)
    await world.lose_group(0)
    await asyncio.sleep(15.0)
    done = await Console(world).type("admin", "rebuild-map", "--yes")
    assert done.exit_code and "repair the name server" in " ".join(done.output.split())
    assert "--data-is-lost" not in done.output


@in_world()
async def test_a_move_that_waits_for_a_lookup_does_not_suggest_that_its_source_is_lost(world):
    assert await shards_of(world, 1)
    server = stop_and_give_name_server(world, 2)
    server.results = dict.fromkeys(hosts_of(world.of(1)), OUTAGE)
    await world.start_all()
    await world.leave(1)
    await asyncio.sleep(30.0)
    output = await status(world)
    assert "Check the name servers on the machines of group 2" in output and "--data-is-lost" not in output
