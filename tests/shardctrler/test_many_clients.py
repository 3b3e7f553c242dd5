"""Tests that many clients at once cost a controller one encoding of the map, and few replies per step."""

import asyncio
from random import Random
from unittest import mock

import pytest

from shardkv.client.core.transport.router import Router
from shardkv.gateway.controller_handlers import QUERY_SLOTS, ControllerHandlers
from shardkv.gateway.errors import CallFailed
from shardkv.raft.errors import Busy
from shardkv.shardctrler import client, codec
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.queries.map_replies import OPTIONS, MapReplies
from shardkv.shardctrler.queries.reply_pacer import REPLY_COST_BYTES, ReplyPacer
from shardkv.shardctrler.queries.shared_map import SharedMap
from shardkv.shardctrler.shard_map import Change, Config
from shardkv.wire.calls import parse_reply, retry_after
from shardkv.wire.rpc.fairness import OWNER
from shardkv.wire.util.steps import BYTES_PER_STEP
from tests.gateway.grpc_world import Context
from tests.shardctrler.machines import SHARDS, large_machine, split
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import run
from tests.sim.world import in_world

LATEST = pb.QueryRequest(latest=True)


def decoded(reply):
    return pb.Config.FromString(parse_reply(reply)[1])


def expected_config(machine, without_shards=False):
    message = codec.config_to_pb(machine.config, without_shards)
    message.claims.extend(machine.join_records())
    return message


@in_virtual_time
async def test_callers_share_one_reply_and_only_changed_shards_are_encoded_again(monkeypatch):
    machine, encoded, encode = large_machine(), [], codec.shard_to_pb
    replies = MapReplies(machine, ReplyPacer())
    monkeypatch.setattr(codec, "shard_to_pb", lambda shard: encoded.append(shard) or encode(shard))
    first, *others = await asyncio.gather(*(replies.reply(LATEST, True) for _ in range(50)))
    assert all(reply is first for reply in others)
    split(machine)
    reply = await replies.reply(LATEST, True)
    assert len(encoded) == SHARDS + 2
    assert decoded(reply) == expected_config(machine)


@in_virtual_time
async def test_each_user_sees_its_own_part_of_the_retention_rule():
    replies = MapReplies(large_machine(4), ReplyPacer())
    for sight, seen in [([], [b"a", b"b"]), ([b"a"], [b"a"]), ([b"c"], []), ([], [b"a", b"b"])]:
        reply = await replies.reply(pb.QueryRequest(latest=True, sight=sight), True)
        assert decoded(reply).retention.prefixes == seen


@pytest.mark.costly
@pytest.mark.parametrize("without_shards", [False, True])
@in_virtual_time
async def test_a_change_during_an_encoding_gives_each_caller_the_right_version(without_shards):
    machine = large_machine()
    replies = MapReplies(machine, ReplyPacer())
    whole, before = expected_config(machine), expected_config(machine, without_shards)
    numbered = pb.QueryRequest(num=before.num, without_shards=without_shards)
    waiting = asyncio.gather(replies.reply(LATEST, True), replies.reply(numbered, True))
    await asyncio.sleep(0)
    split(machine)
    for request in (pb.QueryRequest(latest=True), pb.QueryRequest(num=before.num + 1)):
        request.without_shards = without_shards
        assert decoded(await replies.reply(request, True)) == expected_config(machine, without_shards)
    assert list(map(decoded, await waiting)) == [whole, before]
    assert await replies.reply(pb.QueryRequest(num=before.num + 2), True) is None


def test_a_query_is_shed_before_its_caller_would_send_it_to_other_controllers():
    async def scenario():
        pacer = ReplyPacer()
        pacer.admit = lambda size_bytes: asyncio.sleep(0.6 * OPTIONS.max_queue_seconds)
        replies = MapReplies(large_machine(4), pacer)
        calls = [replies.reply(LATEST, may_shed) for may_shed in (True, True, True, False)]
        calls.append(replies.reply(pb.QueryRequest(latest=True, without_shards=True), True))
        results = await asyncio.gather(*calls, return_exceptions=True)
        assert list(map(type, results)) == [bytes, bytes, Busy, bytes, bytes]
        assert retry_after(str(results[2])) > 0

    assert OPTIONS.max_queue_seconds < client.ATTEMPT_SECONDS
    run(scenario())


async def most_per_iteration(calls):
    """The highest number of the calls that end in one iteration of the event loop."""
    tasks = [asyncio.ensure_future(call) for call in calls]
    most = 0
    while tasks:
        await asyncio.sleep(0)
        most = max(most, len([task.result() for task in tasks if task.done()]))
        tasks = [task for task in tasks if not task.done()]
    return most


@pytest.mark.parametrize(("size_bytes", "most"), [(0, 32), (REPLY_COST_BYTES, 16), (2 * BYTES_PER_STEP, 1)])
@in_virtual_time
async def test_the_pacer_limits_the_bytes_of_each_iteration(size_bytes, most):
    pacer = ReplyPacer()
    assert await most_per_iteration(pacer.admit(size_bytes) for _ in range(100)) == most


@in_virtual_time
async def test_users_take_turns_at_the_pacer_and_a_cancelled_call_is_skipped():
    pacer, order = ReplyPacer(), []

    async def call(owner):
        OWNER.set(owner)
        await pacer.admit(BYTES_PER_STEP)
        order.append(owner)

    tasks = [asyncio.create_task(call(owner)) for owner in "aaaacb"]
    await asyncio.sleep(0)
    tasks[4].cancel()
    await asyncio.wait(tasks)
    assert "".join(order) == "aabaa"


@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_polls_for_changes_and_users_are_paced(world):
    server = world.of(0)[0].controller
    for method in ("ctl.changes", "ctl.accounts"):
        assert await most_per_iteration(server.handle(method, b"") for _ in range(100)) <= 32


@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_a_change_of_the_map_wakes_only_the_polls_that_follow_it(world):
    server, checks = world.of(0)[0].controller, []
    poll = asyncio.create_task(server._long_polls.poll(lambda: not checks.append(1), 60_000))
    await asyncio.sleep(0)
    checks.clear()
    await world.controller.admin(pb.AdminRequest(split=pb.SplitShard(shard=1, key=b"m")), 10)
    assert not checks
    await world.controller.admin(pb.AdminRequest(set_user=pb.SetUser(name="a", role="admin", create=True)), 10)
    assert checks
    poll.cancel()


@in_virtual_time
async def test_unread_grpc_replies_hold_back_only_the_queries_of_their_user():
    class Service:
        async def Query(self, request, context):
            return b"map"

    handlers, is_read = ControllerHandlers(Service(), Random(1)), asyncio.Event()

    async def call(owner, is_slow=False):
        OWNER.set(owner)
        reply = await handlers.query(LATEST, Context(5))
        if is_slow:
            await is_read.wait()
        return reply

    slow = asyncio.gather(*(call("a", is_slow=True) for _ in range(QUERY_SLOTS // 2)))
    with pytest.raises(CallFailed, match="still reading"):
        await asyncio.create_task(call("a"))
    assert await asyncio.create_task(call("b")) == b"map"
    asyncio.get_running_loop().call_later(1, is_read.set)
    assert await asyncio.create_task(call("a")) == b"map"
    await slow


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, replicas=1, shards=2)
async def test_routers_that_share_a_map_fetch_it_once_and_then_only_its_changes(world):
    shared = SharedMap()
    first, second, late = routers = [Router(world.controller) for _ in range(3)]
    for router in routers:
        router.share_map(shared)
    with mock.patch.object(client, "decode_config", wraps=codec.decode_config) as decode:
        await asyncio.gather(first.load(10), second.load(10))
        assert decode.call_count == 1
    first._redirects[1] = 7
    await world.join(2)
    await late.load(10)
    assert late.config is first.config and late.config == await world.config()
    assert first.addresses(2)
    first.learn_addresses(9, ("from-a-token:1",))
    assert not second.addresses(9)
    await first._refresh()
    assert first.lookup(b"")[1] == 1, "a change that another router has fetched ends the redirects too"
    for router in routers:
        await router.close()


class SlowControllers:
    """Each page has ten changes, and the whole map takes a second."""

    def __init__(self):
        self.num, self.fetched = 0, []

    async def query_groups(self, timeout):
        return Config(self.num)

    async def query(self, num, timeout):
        self.fetched.append("map")
        return await asyncio.sleep(1, Config(self.num))

    async def changes(self, since, wait, timeout):
        self.fetched.append("page")
        return await asyncio.sleep(0, [Change(num + 1) for num in range(since, self.num)][:10])


@pytest.mark.parametrize(("behind", "fetched"), [(0, []), (10, ["page"]), (11, ["page", "map"])])
@in_virtual_time
async def test_one_caller_updates_a_shared_map_for_all(behind, fetched):
    shared, controllers = SharedMap(), SlowControllers()
    config = await shared.update(controllers, 5)
    controllers.num = behind
    await asyncio.gather(*(shared.update(controllers, 5) for _ in range(3)))
    assert (config.num, controllers.fetched[1:]) == (behind, fetched)


@in_virtual_time
async def test_the_wait_for_another_caller_of_a_shared_map_is_bounded():
    shared, controllers = SharedMap(), SlowControllers()
    updates = [shared.update(controllers, timeout) for timeout in (5, 0.5)]
    results = await asyncio.gather(*updates, return_exceptions=True)
    assert list(map(type, results)) == [Config, client.ControllerUnavailable]


def test_the_outline_of_a_change_has_the_same_fields():
    for field in pb.ChangeOutline.DESCRIPTOR.fields:
        original = pb.Change.DESCRIPTOR.fields_by_name[field.name]
        assert (field.number, field.type) == (original.number, original.type)
