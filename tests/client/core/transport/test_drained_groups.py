"""Once a drained group's machines are off, the first call of an idle client succeeds soon."""

import asyncio

import pytest

from shardkv import shardkv_pb2 as pb
from tests.gateway.grpc_world import FrontEnd, service_at
from tests.helpers import clerk_methods
from tests.helpers.clerk_methods import METHODS, result_of
from tests.sim.loop import world_time
from tests.sim.world import World, in_world

OTHER_KEY = b"\xf0"  # This is not in the drained group, which has the keys that begin with a digit.
GROUPS = (1, 2, 3)
TIMEOUT = 4.0


async def transact(clerk, prefix):
    async with clerk.transaction() as transaction:
        await transaction.get(prefix + b"k")
        transaction.put(prefix + b"k", "1")
        transaction.put(OTHER_KEY + prefix, "1")


async def commit_across_groups(clerk, prefix):
    await clerk.atomic().put(prefix + b"k", "1").put(OTHER_KEY + prefix, "1").commit()


async def lock(clerk, prefix):
    async with clerk.lock(prefix + b"lock"):
        pass


async def take(clerk, prefix):
    await clerk.queue(prefix + b"jobs").take(wait=0)


async def watch(clerk, prefix):
    async with clerk.watch(prefix=prefix) as events:
        await anext(events)


async def snapshot(clerk, prefix):
    async with await clerk.snapshot(prefix=prefix) as frozen:
        await frozen.get(prefix + b"k")


async def put_many(clerk, prefix):
    """Most of these writes are still queued in the clerk while the first ones wait for a connection."""
    await asyncio.gather(*(clerk.put(prefix + b"%d" % number, "1") for number in range(700)))


async def get_at_any_replica(clerk, prefix):
    await clerk.get(prefix + b"k", consistency="any")


def sample_call(method):
    async def call(clerk, prefix):
        samples = {
            clerk_methods.KEY: prefix + b"k",
            clerk_methods.KEYS: [prefix + b"k", OTHER_KEY],
            clerk_methods.VALUE: b"0",
            clerk_methods.START: prefix,
            clerk_methods.END: prefix + b"z",
            clerk_methods.PREFIX: prefix,
        }
        await result_of(method.call(clerk, samples))

    return call


FURTHER_CALLS = transact, commit_across_groups, lock, take, watch, snapshot, put_many, get_at_any_replica
# A group with retained changes stays needed, and so is not switched off.
CALLS = {method.name: sample_call(method) for method in METHODS if method.name not in ("history", "undo")}
CALLS |= {call.__name__: call for call in FURTHER_CALLS}


async def drain(world: World, gid: int, is_silent: bool, while_it_serves=None) -> None:
    """Drain a group, and switch it off. Its machines then refuse connections, or are silent."""
    if while_it_serves is None:
        await world.leave(gid)
    else:
        targets = [process for other in GROUPS if other != gid for process in world.of(other)]
        links = {(target.address, source.address) for target in targets for source in world.of(gid)}
        world.network.may_connect = lambda *link: link not in links
        await world.leave(gid)
        await asyncio.sleep(1)
        await while_it_serves()
        world.network.may_connect = lambda *link: True
    await world.settle()
    addresses = {process.address for process in world.of(gid)}
    for process in world.of(gid):
        world.kill(process)
    if is_silent:
        world.network.may_connect = lambda source, target: target not in addresses


@pytest.mark.parametrize("is_silent", [True, False], ids=["silent", "refusing"])
@pytest.mark.parametrize("is_redirected", [True, False], ids=["old redirect", "old map"])
@in_world(groups=GROUPS, controllers=1, shards=3)
async def test_the_first_call_of_every_kind_succeeds_soon(world: World, *, is_redirected, is_silent):
    await world.wait_for_levels()
    gid = (await world.config()).lookup(b"0").gid
    clerks = {name: world.clerk(TIMEOUT) for name in CALLS}
    # One of these forwards its calls even after the drain.
    servers = [(await world.leader(other)).group for other in GROUPS if other != gid]
    gateways = [FrontEnd(service_at(world, each, f"gateway-{n}:1")) for n, each in enumerate(servers)]
    seconds = {}

    async def put_over_grpc():
        request = pb.PutRequest(key=b"0", value=b"1")
        await asyncio.gather(*(gateway.call("Put", request, TIMEOUT) for gateway in gateways))

    async def use_all():
        await asyncio.gather(put_over_grpc(), *(clerk.put(b"0", "1") for clerk in clerks.values()))
        await asyncio.sleep(2)  # The refreshes of the map end.

    async def time(name, call):
        began = world_time()
        await call
        seconds[name] = round(world_time() - began, 2)

    if is_redirected:
        await drain(world, gid, is_silent, while_it_serves=use_all)
    else:
        await use_all()
        await drain(world, gid, is_silent)
    calls = [time(name, CALLS[name](clerk, b"0%b/" % name.encode())) for name, clerk in clerks.items()]
    await asyncio.gather(time("gRPC", put_over_grpc()), *calls)
    assert not {name: each for name, each in seconds.items() if each > 1.5}


@in_world(groups=(1, 2), replicas=1, controllers=1, shards=2)
async def test_only_a_clerk_whose_calls_wait_refreshes_its_map_and_only_once_at_a_time(world: World):
    gid = (await world.config()).lookup(b"0").gid
    idle, busy = world.clerk(), world.clerk()
    await asyncio.gather(idle.put("0", "1"), busy.put("0", "1"))
    await asyncio.sleep(2)
    sources = []
    world.network.on_arrival = lambda what, source, *_: what == "ctl.changes" and sources.append(source)
    await drain(world, gid, is_silent=True)
    await put_many(busy, b"0")
    await asyncio.sleep(2)
    assert world.host_of(idle).name not in sources
    assert 0 < sources.count(world.host_of(busy).name) <= 3
