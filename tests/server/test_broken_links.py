"""Work between groups goes on while links between their replicas stay broken, and no leadership moves."""

import asyncio
from collections import Counter
from itertools import product

import pytest

from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.locating.whereabouts import poll_groups
from shardkv.state.ownership import State
from shardkv.wire.calls import Code, HandshakeFailed, parse_reply
from shardkv.wire.kv import frames, transactions
from shardkv.wire.kv.transactions import Body, ParticipantList, Prepare, pack_prepare
from shardkv.wire.rpc.relayed_calls import FORWARD, RELAY, RelayedCall
from tests.helpers.waiting import eventually
from tests.server.migration.migrations import freeze, state_at
from tests.sim.world import World, in_world

SOURCE, TARGET, CONTROLLERS = 1, 2, 0
GIDS = (CONTROLLERS, SOURCE, TARGET)


def addresses(world: World, *gids: int) -> list[str]:
    return [process.address for gid in gids for process in world.of(gid)]


def terms(world: World, gids=GIDS) -> dict[int, int]:
    return {gid: max(each.raft.term for each in world.of(gid) if each.server) for gid in gids}


def count_calls(world: World) -> Counter[str]:
    """Count the requests that arrive from now on, by method."""
    calls = Counter[str]()
    world.network.on_arrival = lambda method, *_: calls.update([method])
    return calls


async def key_of(world: World, gid: int) -> tuple[int, bytes]:
    shard = next(shard for shard in (await world.config()).in_order if shard.gid == gid)
    return shard.id, shard.start + b"1/"


async def links_of(world: World, fault: str) -> set[tuple[str, str]]:
    """The links that a fault breaks, each in one direction."""
    controller, source, target = [(await world.leader(gid)).address for gid in GIDS]
    source_to_group = set(product([source], addresses(world, TARGET)))
    target_to_group = set(product([target], addresses(world, SOURCE)))
    return {
        "leader-leader": {(source, target)},
        "source-group": source_to_group,
        "target-group": target_to_group,
        "both-groups": source_to_group | target_to_group,
        "leaders-controllers": set(product([source, target], addresses(world, CONTROLLERS))),
        "leaders-controller": set(product([source, target], [controller])),
        "controller-groups": set(product([controller], addresses(world, SOURCE, TARGET))),
        "leaders-everything": {
            (leader, other)
            for gid, leader in zip(GIDS, (controller, source, target), strict=True)
            for other in addresses(world, *set(GIDS) - {gid})
        },
    }[fault]


async def break_links(world: World, fault: str, direction: str = "both") -> None:
    links = await links_of(world, fault)
    reversed_links = {(b, a) for a, b in links}
    world.network.blocked_links = {"out": links, "in": reversed_links, "both": links | reversed_links}[
        direction
    ]


async def move_under_writes(world: World, begin_fault=None) -> None:
    """Move a shard while it is written, so that the move has every phase. The fault begins during the copy."""
    shard, key = await key_of(world, SOURCE)
    clerk, written = world.clerk(), {}
    for number in range(4):
        await clerk.put(key + b"large%d" % number, bytes(100_000))
    await world.controller.admin(ctl.AdminRequest(set_move_rate={"bytes_per_second": 100_000}), 60)
    await world.move(shard, TARGET)
    if begin_fault is not None:
        await eventually(lambda: State.PULLING in state_at(world, TARGET, shard))
        await begin_fault()
    async with asyncio.timeout(30):
        while state_at(world, TARGET, shard) != {State.SERVING} or world.leftovers():
            written[key + b"%d" % len(written)] = b"v"
            await clerk.put(next(reversed(written)), b"v")
            await asyncio.sleep(0.2)
    assert {each: await clerk.get(each) for each in written} == written


BETWEEN_GROUPS = ("leader-leader", "source-group", "target-group", "both-groups")
TO_CONTROLLERS = ("leaders-controllers", "leaders-controller", "controller-groups")
ALL = "leaders-everything"


def case(*values, is_quick):
    return pytest.param(*values, marks=() if is_quick else pytest.mark.more_cases)


@pytest.mark.parametrize(
    ("fault", "direction", "is_during"),
    [
        *(
            case(fault, "both", False, is_quick=fault == ALL)
            for fault in (*BETWEEN_GROUPS, *TO_CONTROLLERS, ALL)
        ),
        *(case(fault, "both", True, is_quick=fault == "leader-leader") for fault in BETWEEN_GROUPS),
        *(case(*each, False, is_quick=False) for each in product(("leader-leader", ALL), ("in", "out"))),
    ],
)
@in_world()
async def test_a_move_ends_without_an_election(world: World, *, fault, direction, is_during):
    before = terms(world)
    if is_during:
        await move_under_writes(world, lambda: break_links(world, fault, direction))
    else:
        await break_links(world, fault, direction)
        await move_under_writes(world)
    assert terms(world) == before


@in_world()
async def test_a_move_ends_while_the_link_between_the_machines_of_the_leaders_is_broken(world: World) -> None:
    def machine_of(address: str) -> str:
        return address.partition("-")[2]

    source, target = await world.leader(SOURCE), await world.leader(TARGET)
    if source.replica == target.replica:
        target.raft.node.transfer_leadership(target.replica % 3 + 1)
        await asyncio.sleep(1)
        target = await world.leader(TARGET)
    machines = [
        [address for address in world.processes if machine_of(address) == machine_of(leader.address)]
        for leader in (source, target)
    ]
    world.network.partition(*machines)
    await move_under_writes(world)
    assert source.raft.is_leader and target.raft.is_leader


@in_world()
async def test_a_frozen_shard_is_handed_over_and_released(world: World) -> None:
    shard, keys, values = await freeze(world)
    await break_links(world, "both-groups")
    await eventually(lambda: state_at(world, TARGET, shard) == {State.SERVING} and not world.leftovers(), 15)
    assert await world.clerk().get(keys[0]) == values[keys[0]]


@pytest.mark.parametrize("fault", [case(each, is_quick=each == ALL) for each in (*BETWEEN_GROUPS, ALL)])
@in_world()
async def test_the_keys_of_a_dead_coordinator_are_unlocked(world: World, *, fault):
    places = {gid: await key_of(world, gid) for gid in (SOURCE, TARGET)}
    keys = sorted(key for _, key in places.values())
    participants = ParticipantList(1, tuple((key, key + b"\0") for key in keys))
    await world.wait_for_levels()
    await break_links(world, fault)
    before = terms(world)
    for gid, (shard, key) in places.items():
        leader = (await world.leader(gid)).group
        now_ms = leader.now_ms()
        body = transactions.pack(Body(writes=((frames.PUT, key, b"committed"),)))
        value = pack_prepare(Prepare(now_ms, participants, body))
        kinds = bytes([frames.PREPARE])
        section = frames.pack_section(shard, bytes(range(16)), 0, kinds, [keys.index(key) + 1], [key], [value])
        await leader.write(
            frames.pack_frame(frames.WRITE, 0, now_ms, [section], now_ms, frames.version_for(kinds))
        )
    assert world.undecided()
    await eventually(lambda: not world.undecided(), 15)
    assert [await world.clerk().get(key) for key in keys] == [b"committed"] * 2
    assert terms(world) == before


@in_world(groups=(1,))
async def test_a_group_joins_although_the_leader_of_the_controllers_cannot_reach_it(world: World) -> None:
    await world.start_group(TARGET)
    await break_links(world, ALL)
    before = terms(world)
    await world.join(TARGET)
    await world.settle(30)
    assert (await world.leader(TARGET)).group.machine.ownership.joins[0]
    assert terms(world) == before


@in_world(auto="dry-run", users=True)
async def test_reports_users_and_statuses_pass_between_groups_and_controllers(world: World) -> None:
    await break_links(world, ALL)
    await asyncio.sleep(30)
    before, calls = terms(world), count_calls(world)
    controller = (await world.leader(CONTROLLERS)).controller
    groups = (await world.config()).groups.values()

    async def sees_both_leaders() -> None:
        while len(await poll_groups(controller.outward_dialer, groups)) < 2:
            await asyncio.sleep(0.1)

    await asyncio.wait_for(sees_both_leaders(), 5)
    user = ctl.SetUser(name="root", create=True, role="admin", verifier=bytes(64))
    await world.controller.admin(ctl.AdminRequest(set_user=user), 60)
    version = controller.machine.accounts.version
    replicas = [*world.of(SOURCE), *world.of(TARGET)]
    await eventually(lambda: all(each.group.host.users_version() == version for each in replicas), 2)

    reporters = set()
    report = controller._balancer.report
    controller._balancer.report = lambda load: reporters.add(load.gid) or report(load)
    await eventually(lambda: reporters == {SOURCE, TARGET}, 60)
    assert calls[FORWARD] and terms(world) == before


@pytest.mark.parametrize("fault", ["dead", "frozen", "leaderless", "unreachable"])
@in_world()
async def test_a_source_that_cannot_serve_causes_no_election_and_few_probes(world: World, *, fault):
    shard, _ = await key_of(world, SOURCE)
    leader = await world.leader(SOURCE)
    replicas = sorted(world.of(SOURCE), key=lambda each: each is not leader)
    if fault == "unreachable":
        world.network.partition(addresses(world, SOURCE), addresses(world, TARGET))
    for process in {"dead": replicas, "leaderless": replicas[:2]}.get(fault, ()):
        world.kill(process)
    for process in replicas if fault == "frozen" else ():
        process.host.pause()
    before, calls = terms(world, (CONTROLLERS, TARGET)), count_calls(world)
    await world.move(shard, TARGET)
    await asyncio.sleep(60)
    assert terms(world, (CONTROLLERS, TARGET)) == before
    assert (await world.leader(TARGET)).group.status().shards[shard].stuck_seconds > 50
    assert 0 < calls[RELAY] + calls[FORWARD] < 3 * 60


@in_world(auto="dry-run", users=True)
async def test_no_call_is_relayed_before_a_link_breaks_or_after_it_heals(world: World) -> None:
    calls = count_calls(world)
    await move_under_writes(world)
    await asyncio.sleep(30)
    assert not calls[RELAY] and not calls[FORWARD]

    await break_links(world, ALL)
    await asyncio.sleep(30)
    assert calls[RELAY] and calls[FORWARD]

    world.network.heal()
    await asyncio.sleep(5)
    calls.clear()
    await move_under_writes(world)
    assert not calls[RELAY] and not calls[FORWARD]


@in_world()
async def test_a_move_finds_another_route_when_its_relay_dies(world: World) -> None:
    async def break_links_and_route() -> None:
        relays = []
        world.network.on_arrival = lambda method, _, target, payload: (
            relays.append(target) if method == RELAY and b"shard.pull" in payload[:50] else None
        )
        await break_links(world, "target-group")
        await eventually(lambda: relays, 10)
        world.kill(world.processes[relays[0]])

    await move_under_writes(world, break_links_and_route)


@in_world()
async def test_among_older_replicas_a_move_waits_for_its_link(world: World) -> None:
    for process in (*world.of(SOURCE), *world.of(TARGET)):
        del process.group.handlers[RELAY], process.group.handlers[FORWARD]
    shard, _ = await key_of(world, SOURCE)
    await break_links(world, "target-group")
    await world.move(shard, TARGET)
    await asyncio.sleep(20)
    assert "does not answer" in (await world.leader(TARGET)).group.status().shards[shard].why
    world.network.heal()
    await world.settle(10)


@in_world()
async def test_a_rejected_login_is_not_routed_around(world: World) -> None:
    caller, callee = await world.leader(SOURCE), world.of(TARGET)[0].address
    world.network.revoke(caller.address, callee)
    world.network.is_connected = lambda *link: link != (caller.address, callee)
    calls = count_calls(world)
    for _ in range(20):
        with pytest.raises(HandshakeFailed):
            await caller.group.outward_dialer.call(callee, "shard.serves", b"", 2.0)
        await asyncio.sleep(0.2)
    assert not calls[RELAY]


@in_world()
async def test_a_replica_passes_on_only_calls_between_groups_and_forwards_only_to_its_own(world: World) -> None:
    receiver, own, foreign = world.of(SOURCE)[0], world.of(SOURCE)[1].address, world.of(TARGET)[0].address

    async def code_of(method: str, address: str, inner: str) -> Code:
        code, _ = parse_reply(await receiver.group.handle(method, RelayedCall(address, inner, b"", 1.0).pack()))
        return code

    assert await code_of(FORWARD, own, "shard.serves") is Code.OK
    assert await code_of(FORWARD, foreign, "shard.serves") is Code.RETRY
    assert await code_of(RELAY, foreign, "shard.serves") is Code.OK
    assert await code_of(RELAY, "no port", "shard.serves") is Code.BAD_REQUEST
    for method, inner in [(RELAY, "kv.write"), (RELAY, RELAY), (FORWARD, "kv.write"), (FORWARD, FORWARD)]:
        assert await code_of(method, own, inner) is Code.BAD_REQUEST
