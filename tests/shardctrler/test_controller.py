"""Tests the shard controller with the scenarios of MIT 6.824 lab 4A, and with bad input."""

import asyncio
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shardkv import shardkv_pb2 as kv
from shardkv.shardctrler import history, planner
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import AdminRefused, ControllerClient, ControllerUnavailable
from shardkv.shardctrler.codec import change_from_pb, change_to_pb, config_to_pb, decode_config
from shardkv.shardctrler.history import PAGE_BYTES
from shardkv.shardctrler.planner import plan
from shardkv.shardctrler.rejections import AdminRejection
from shardkv.shardctrler.shard_map import Change, Config, Group
from shardkv.state.machine import ShardMachine
from shardkv.wire.calls import Unreachable, ok_reply
from shardkv.wire.sessions import DEFAULT_TTL_MS, SessionEntry
from shardkv.wire.util.steps import run_at_once
from tests.doubles import dialer_double
from tests.doubles.dialling import Scripted, gone
from tests.helpers.cases import examples
from tests.helpers.runners import on_a_real_loop
from tests.shardctrler.machines import AppliedRequests
from tests.shardctrler.sample_messages import LONG_ADDRESSES, far_group
from tests.sim.environment.network import SimDialer
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import run
from tests.sim.world import World, in_world


def group(gid: int) -> Group:
    return Group(gid, (f"h{gid}:1",))


def config_with(gids: list[int], shards: int = 10) -> Config:
    config = Config()
    change = planner.initialize(config, shards)
    assert change is not None
    config.apply(change)
    if gids:
        config.apply(planner.join(config, [group(gid) for gid in gids]))
    return config


def join_request(*gids: int) -> pb.AdminRequest:
    groups = [pb.Group(gid=gid, addresses=[f"h{gid}:1"]) for gid in gids]
    return pb.AdminRequest(join=pb.Join(groups=groups))


def level(config: Config) -> bool:
    counts = config.counts().values()
    return not counts or max(counts) - min(counts) <= 1


@pytest.mark.costly
@in_world(groups=(), shards=10)
async def test_many_admins_join_and_leave_at_once(world: World) -> None:
    admins = [
        ControllerClient(world.controllers, SimDialer(world.network, f"admin-{n}:1"), Random(n))
        for n in range(8)
    ]

    async def scenario(n: int, admin: ControllerClient) -> None:
        await admin.admin(join_request(n + 1, n + 101), 60)
        await admin.admin(pb.AdminRequest(leave=pb.Leave(gids=[n + 101])), 60)

    tasks = [asyncio.ensure_future(scenario(n, admin)) for n, admin in enumerate(admins)]
    await asyncio.sleep(0.05)
    await world.restart(await world.leader(0))
    await asyncio.gather(*tasks)
    config = await world.config()
    assert sorted(config.groups) == list(range(1, 9)), "the map has exactly the requested groups"
    assert level(config) and all(shard.gid in config.groups for shard in config.by_id.values())
    assert config.num == 1 + 16, "each request is applied once, however often it was retried"
    encoded = config_to_pb(config).SerializeToString()
    for process in world.of(0):
        await world.crash(process)
    await world.start_all()
    assert config_to_pb(await world.config()).SerializeToString() == encoded, (
        "the map is the same after a restart"
    )
    await asyncio.sleep(1.0)
    for process in world.of(0):
        assert config_to_pb(process.controller.machine.config).SerializeToString() == encoded, (
            "the map is the same on every replica"
        )


@in_world(groups=(), shards=5)
async def test_history_does_not_change(world: World) -> None:
    admin = world.controller
    for request in (join_request(1), join_request(2, 3), pb.AdminRequest(leave=pb.Leave(gids=[1]))):
        await admin.admin(request, 60)
    configs = [config_to_pb(await world.config(n)) for n in range(5)]
    assert [config.num for config in configs] == list(range(5))
    await admin.admin(join_request(9), 60)
    for process in world.of(0):
        await world.restart(process)
    assert [config_to_pb(await world.config(n)) for n in range(5)] == configs


def test_a_move_stays_until_a_rebalancing_needs_it() -> None:
    config = config_with([1, 2], shards=4)
    shard = next(shard for shard in config.by_id.values() if shard.gid == 1)
    config.apply(planner.move(config, shard.id, 2))
    assert config.by_id[shard.id].gid == 2 and config.num == 3
    assert config.counts() == {1: 1, 2: 3}
    config.apply(planner.join(config, [group(3)]))
    assert level(config)


def test_joins_and_leaves_move_the_fewest_shards() -> None:
    config = config_with([1, 2, 3], shards=12)
    change = planner.join(config, [group(4)])
    assert len(change.moves) == 3 and all(move.target and move.target.gid == 4 for move in change.moves)
    config.apply(change)
    leaving = {shard.id for shard in config.by_id.values() if shard.gid == 2}
    change = planner.leave(config, [2])
    assert {move.shard for move in change.moves} == leaving


@pytest.mark.costly
@given(
    st.dictionaries(st.integers(1, 40), st.integers(0, 8), max_size=40),
    st.sets(st.integers(1, 8), min_size=1),
)
@settings(max_examples=examples(300), deadline=None)
def test_plans_are_even_minimal_and_deterministic(owners: dict[int, int], live: set[int]) -> None:
    moves = plan(owners, live)
    after = owners | moves
    counts = dict.fromkeys(live, 0)
    for gid in after.values():
        counts[gid] += 1
    assert max(counts.values()) - min(counts.values()) <= 1
    assert all(owners[shard] != gid for shard, gid in moves.items()), "no shard moves to its current owner"
    # No plan can move fewer shards: every unowned one must move, and every one above the best targets.
    held = sorted((sum(1 for g in owners.values() if g == gid) for gid in live), reverse=True)
    least, extra = divmod(len(owners), len(live))
    above = sum(max(0, have - (least + (rank < extra))) for rank, have in enumerate(held))
    homeless = sum(1 for gid in owners.values() if gid not in live)
    assert len(moves) == homeless + above
    assert plan(dict(reversed(owners.items())), sorted(live, reverse=True)) == moves


def test_the_last_group_leaves_and_its_data_stays_known() -> None:
    config = config_with([1], shards=3)
    config.apply(planner.leave(config, [1], force=True))
    assert all(shard.gid == 0 and shard.holder == 1 for shard in config.by_id.values())
    change = planner.join(config, [group(2)])
    assert all(move.source and move.source.gid == 1 for move in change.moves), "the data comes from group 1"
    back = planner.join(config, [group(1)])
    assert not any(move.starts_migration for move in back.moves), "a group's own data needs no migration"
    config.apply(back)
    config.check()


def test_some_groups_get_no_shard_if_there_are_too_few() -> None:
    config = config_with([1, 2, 3, 4, 5], shards=3)
    assert sorted(config.counts().values()) == [0, 0, 1, 1, 1]


BAD_REQUESTS = [
    ("DuplicateGroup", join_request(1)),
    ("DuplicateGroup", join_request(7, 7)),
    ("BadRequest", pb.AdminRequest(join=pb.Join())),
    ("BadRequest", pb.AdminRequest(join=pb.Join(groups=[pb.Group(gid=9)]))),
    ("BadRequest", pb.AdminRequest(join=pb.Join(groups=[pb.Group(gid=9, addresses=["nonsense"])]))),
    ("BadRequest", pb.AdminRequest(join=pb.Join(groups=[pb.Group(gid=9, addresses=["h1:1"])]))),
    ("BadRequest", pb.AdminRequest(join=pb.Join(groups=[pb.Group(gid=0, addresses=["h:9"])]))),
    ("UnknownGroup", pb.AdminRequest(leave=pb.Leave(gids=[9]))),
    ("BadRequest", pb.AdminRequest(leave=pb.Leave())),
    ("LastGroup", pb.AdminRequest(leave=pb.Leave(gids=[1, 2]))),
    ("LastGroup", pb.AdminRequest(leave=pb.Leave(gids=[2, 1, 2]))),
    ("UnknownGroup", pb.AdminRequest(move=pb.MoveShard(shard=1, gid=9))),
    ("UnknownShard", pb.AdminRequest(move=pb.MoveShard(shard=99, gid=1))),
    ("UnknownShard", pb.AdminRequest(split=pb.SplitShard(shard=99, key=b"k"))),
    ("KeyOutsideShard", pb.AdminRequest(split=pb.SplitShard(shard=1, key=b"\xff"))),
    ("KeyOutsideShard", pb.AdminRequest(split=pb.SplitShard(shard=1, key=b""))),
    ("UnknownShard", pb.AdminRequest(merge=pb.MergeShard(shard=99))),
    ("NoNeighbour", pb.AdminRequest(merge=pb.MergeShard(shard=4))),
    ("BadRequest", pb.AdminRequest()),
]


@in_world(groups=(), shards=4)
async def test_bad_requests_are_rejected_and_change_nothing(world: World) -> None:
    await world.controller.admin(join_request(1, 2), 60)
    before = await world.config()
    for kind, request in BAD_REQUESTS:
        with pytest.raises(AdminRefused) as refused:
            await world.controller.admin(request, 60)
        assert refused.value.kind == kind, request
        assert config_to_pb(await world.config()) == config_to_pb(before), request


def test_merging_across_groups_is_rejected() -> None:
    config = config_with([1, 2], shards=2)
    with pytest.raises(AdminRejection, match="move one of them first"):
        planner.merge(config, 1)


@pytest.mark.parametrize("moved", [1, 2], ids=["left", "right"])
def test_a_merged_shard_has_the_later_epoch_of_its_halves(moved: int) -> None:
    """The group chooses that epoch too, and `status` counts a shard as served only if the two agree."""
    config = config_with([1, 2], shards=2)
    config.apply(planner.move(config, moved, config.by_id[3 - moved].gid))
    later_epoch = config.by_id[moved].epoch
    assert later_epoch > config.by_id[3 - moved].epoch
    config.apply(planner.merge(config, 1))
    assert config.by_id[1].epoch == later_epoch


def test_a_rejected_split_reports_the_key_range_of_the_shard() -> None:
    config = config_with([1], shards=1)
    config.apply(planner.split(config, 1, b"m", 2))
    for shard, key, advice in ((1, b"x", "after '' and before 'm'"), (2, b"a", "after 'm'")):
        with pytest.raises(AdminRejection, match=f"choose a key {advice}$"):
            planner.split(config, shard, key, 3)


@given(st.lists(st.tuples(st.sampled_from("jlmsgr"), st.integers(0, 50), st.binary(max_size=3)), max_size=40))
@settings(max_examples=examples(200), deadline=None)
def test_ranges_cover_all_keys_after_any_history(steps: list[tuple[str, int, bytes]]) -> None:
    config = config_with([1], shards=4)
    changes: list[Change] = []
    next_shard = 100
    for kind, number, key in steps:
        shard = sorted(config.by_id)[number % len(config.by_id)]
        gid = number % 6 + 1
        try:
            match kind:
                case "j":
                    change = planner.join(config, [group(gid)])
                case "l":
                    change = planner.leave(config, [gid], force=True)
                case "m":
                    change = planner.move(config, shard, gid)
                case "s":
                    change = planner.split(config, config.lookup(key).id, key, next_shard)
                    next_shard += 1
                case "g":
                    change = planner.merge(config, shard)
                case _:
                    change = planner.rebalance(config)
        except AdminRejection:
            continue
        assert change_from_pb(change_to_pb(change)) == change, "a change survives its encoding"
        config.apply(change)
        changes.append(change)
        config.check()
        if kind in "jlr":
            assert level(config)
    for key in (b"\x00", b" ", b"m", b"\xff\xff"):
        assert config.lookup(key).contains(key)
    again = config_with([1], shards=4)
    for change in changes:
        again.apply(change)
    decoded = run_at_once(decode_config(config_to_pb(config)))
    assert again == config == decoded, "the changes are the whole history"


# ---- Changes of any size


def test_a_late_retry_gets_the_outcome_of_its_request() -> None:
    """The request is too old to start, but it was executed. If it were rejected as too old, an operator would
    repeat it.
    """
    asked = AppliedRequests(shards=1)
    first = asked.ask(pb.AdminRequest(join=pb.Join(groups=[far_group(1)])))
    assert not first.refusal and asked.ask_again(clock_ms=2 * DEFAULT_TTL_MS) == first


def test_a_controller_drops_all_expired_sessions_at_once() -> None:
    machine = AppliedRequests(shards=1).machine
    machine._sessions |= {b"%016d" % n: SessionEntry(used_ms=machine.clock.now_ms) for n in range(5000)}
    for is_kept in True, True, False:
        machine._advance_clock(machine.clock.now_ms + DEFAULT_TTL_MS // 2)
        assert bool(machine._sessions) == is_kept


def test_a_controller_drops_replies_that_the_caller_has_acknowledged() -> None:
    asked = AppliedRequests(shards=1)
    for n in range(2, 9):
        asked.ask(pb.AdminRequest(acked_below=n, split=pb.SplitShard(shard=1, key=b"%d" % n)))
    assert asked.machine._sessions[bytes(16)].count == 1


@pytest.mark.costly
def test_changes_are_paged_by_bytes_and_all_arrive() -> None:
    """66 changes of 2,048 moves with long addresses do not fit into one reply."""
    asked = AppliedRequests(shards=2048)
    asked.ask(pb.AdminRequest(join=pb.Join(groups=[far_group(1)])))
    for _ in range(4):
        asked.ask(pb.AdminRequest(join=pb.Join(groups=[far_group(2)])))
        asked.ask(pb.AdminRequest(leave=pb.Leave(gids=[1])))
        asked.ask(pb.AdminRequest(join=pb.Join(groups=[far_group(1)])))
        asked.ask(pb.AdminRequest(leave=pb.Leave(gids=[2])))
    known, pages = 0, 0
    while page := asked.machine.changes_since(known, 256):
        assert [change.num for change in page] == list(range(known + 1, known + 1 + len(page)))
        assert sum(change.ByteSize() for change in page) <= PAGE_BYTES or len(page) == 1
        known, pages = page[-1].num, pages + 1
    assert known == asked.machine.config.num == 18 and pages > 4
    assert any(change.ByteSize() > PAGE_BYTES for change in asked.machine.changes_since(1, 1)), (
        "one change is larger than a page, and gets its own"
    )


@pytest.mark.costly
def test_a_change_that_is_too_large_to_send_is_rejected_and_changes_nothing() -> None:
    asked = AppliedRequests(shards=4096)
    group = pb.Group(gid=1, addresses=[f"{n}-{address}" for n in range(5) for address in LONG_ADDRESSES])
    before = asked.machine.dump()
    reply = asked.ask(pb.AdminRequest(join=pb.Join(groups=[group])))
    assert reply.refusal == "TooLarge" and reply.num == asked.machine.config.num == 1
    assert not asked.machine.changes_since(1, 1) and not asked.machine.config.groups
    assert pb.State.FromString(before).config == pb.State.FromString(asked.machine.dump()).config
    assert not asked.ask(pb.AdminRequest(join=pb.Join(groups=[far_group(1)]))).refusal


@pytest.mark.costly
@in_world(groups=(), shards=256, replicas=1, controllers=1)
async def test_groups_learn_large_changes_page_by_page(world: World) -> None:
    """The group was down for many changes. Pages and changes have an eighth of their maximum size."""
    page_bytes = PAGE_BYTES // 8
    await world.start_group(1)
    groups = [pb.Group(gid=gid, addresses=far_group(gid).addresses) for gid in (2, 3)]
    first = pb.Group(gid=1, addresses=[process.address for process in world.of(1)])
    await world.controller.admin(pb.AdminRequest(join=pb.Join(groups=[first])), 60)
    process = world.of(1)[0]
    await world.crash(process)
    for _ in range(3):
        await world.controller.admin(pb.AdminRequest(join=pb.Join(groups=groups)), 60)
        await world.controller.admin(pb.AdminRequest(leave=pb.Leave(gids=[2, 3])), 60)
    latest = (await world.config()).num
    learns: list[int] = []
    apply = ShardMachine._learn

    def learn(self: ShardMachine, message: kv.Learn, index: int):  # type: ignore[no-untyped-def]
        learns.append(message.ByteSize())
        return apply(self, message, index)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ShardMachine, "_learn", learn)
        patch.setattr(history, "PAGE_BYTES", page_bytes)
        await world.start(process)
        async with asyncio.timeout(60):
            while process.server is None or process.group.machine.ownership.config_num < latest:
                await asyncio.sleep(0.05)
    assert len(learns) > 1 and max(learns) < 2 * page_bytes


@on_a_real_loop
async def test_an_error_names_each_controller_once() -> None:
    client = ControllerClient(["10.0.0.1:1", "10.0.0.2:2"], Scripted(gone), Random(1))
    with pytest.raises(ControllerUnavailable) as error:
        await client.query(None, 0.1)
    expected = (
        "no controller replied within 0.1 s (10.0.0.1:1: connection refused; 10.0.0.2:2: connection refused)"
    )
    assert str(error.value) == expected


@in_virtual_time
async def test_an_error_names_the_whole_timeout_of_an_admin_request_that_was_sent_twice() -> None:
    """The first reply only supplies the controllers' time, and arrives when the timeout has nearly passed."""

    async def call(address: str, method: str, payload: bytes, timeout: float) -> bytes:
        await asyncio.sleep(9.8)
        return ok_reply(pb.AdminReply(refusal="SessionExpired", clock_ms=1 << 40).SerializeToString())

    client = ControllerClient(["10.0.0.1:1"], dialer_double(call), Random(1))
    with pytest.raises(ControllerUnavailable, match="no controller replied within 10 s"):
        await client.change(pb.AdminRequest(rebalance=pb.Rebalance()), 10)
    assert asyncio.get_running_loop().time() == pytest.approx(10)


def test_an_error_reports_the_rejection_even_if_the_last_attempt_timed_out() -> None:
    """The timeout of a last attempt that had only milliseconds left must not hide the real reason."""
    asked: list[float] = []

    async def call(address: str, method: str, payload: bytes, timeout: float) -> bytes:
        asked.append(timeout)
        if len(asked) > 1:
            await asyncio.sleep(timeout)
            raise Unreachable(f"{address}: no reply within {timeout:.3g} s")
        raise Unreachable(f"{address}: it may use TLS")

    async def main() -> None:
        client = ControllerClient(["10.0.0.1:1"], dialer_double(call), Random(1))
        with pytest.raises(ControllerUnavailable, match="it may use TLS"):
            await client.query(None, 0.1)

    run(main())
    assert len(asked) > 1


@in_world(groups=(), controllers=1)
async def test_a_controller_that_stops_while_it_initialises_leaves_nothing_behind(world: World) -> None:
    """A proposal that fails during shutdown must not leave an unretrieved task exception."""
    (process,) = world.of(0)
    world.wipe_group(0)
    await world.start(process)
    while (task := process.controller._initializing) is None:
        await asyncio.sleep(0.001)
    await process.controller.stop()
    assert task.done()
