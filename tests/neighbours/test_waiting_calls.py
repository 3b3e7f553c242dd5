"""Many gRPC calls wait for a simulated group: what they cost, and how they end."""

import asyncio

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.gateway import open_calls
from shardkv.gateway.executor import STALE_READ, Call, KeyOperation, WriteIdentity, _Execution
from shardkv.gateway.open_calls import LIMITS
from shardkv.gateway.principal import Principal
from shardkv.wire.calls import Code, reject
from shardkv.wire.kv.frames import GET
from shardkv.wire.util.tasks import cancel_and_wait
from tests.gateway.grpc_world import failure, lock_keys
from tests.neighbours.ways import Grpc
from tests.neighbours.world import DOOMED, FAR, NEAR, TROUBLED, make_world, now
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import run

pytestmark = pytest.mark.costly


class Outage:
    """A channel, and a group that has no leader until `end`."""

    async def begin(self):
        self.world = await make_world()
        self.way, self.attempts = Grpc(self.world), 0
        await self.way.put(DOOMED, b"0")
        self._leader = self.world.network._processes["g3-1:1"]
        self._handler, self._leader.handler = self._leader.handler, self._reject
        return self

    async def _reject(self, method, payload):
        self.attempts += method in ("kv.read", "kv.any", "kv.write")
        return reject(Code.NOT_LEADER, "")

    def end(self):
        self._leader.handler = self._handler

    def start(self, count, method="Get", seconds=60.0, **fields):
        request = getattr(pb, f"{method}Request")(key=DOOMED, **fields)
        return [asyncio.create_task(self.way.front.call(method, request, seconds)) for _ in range(count)]


@pytest.mark.parametrize(("count", "recovery_seconds"), [(1, 0.1), (10, 0.3), (500, 0.3)])
@in_virtual_time
async def test_waiting_calls_share_their_retries_and_all_follow_the_first_success(count, recovery_seconds):
    outage = await Outage().begin()
    calls = outage.start(count)
    await asyncio.sleep(30)
    outage.attempts = 0
    await asyncio.sleep(10)
    assert 150 < outage.attempts < 300
    outage.end()
    await asyncio.wait_for(asyncio.gather(*calls), recovery_seconds)
    assert not outage.way.service._executor.pacer._sleepers


@in_virtual_time
async def test_a_call_that_joins_an_outage_makes_few_attempts():
    outage, calls = await Outage().begin(), []
    for _ in range(300):
        calls += outage.start(1, "Put", seconds=10.0)
        await asyncio.sleep(1 / 150)
    await asyncio.gather(*calls, return_exceptions=True)
    assert outage.attempts < 7 * len(calls)


@pytest.mark.parametrize("seconds", [0.02, 0.3, 1.0, 2.0, 4.0])
@pytest.mark.parametrize("count", [3, 30, 100])
@in_virtual_time
async def test_calls_end_soon_after_an_outage_of_any_length(count, seconds):
    outage = await Outage().begin()
    calls = outage.start(count)
    await asyncio.sleep(seconds)
    outage.end()
    await asyncio.wait_for(asyncio.gather(*calls), 0.3)


@in_virtual_time
async def test_a_brief_lock_is_not_waited_for_longer_because_others_wait_in_its_group():
    world = await make_world()
    way = Grpc(world)
    await lock_keys(world, TROUBLED, DOOMED)
    world.kill(world.of(3)[0])
    crowd = asyncio.gather(*(way.get(TROUBLED) for _ in range(50)))
    await asyncio.sleep(0.5)
    writer = world.clerk()
    await writer.atomic().put(NEAR, "old").put(FAR, "old").commit()
    world.network.slow["g2-1:1", writer._core._dialer._address] = 0.1
    commit = asyncio.create_task(writer.atomic().put(NEAR, "new").put(FAR, "new").commit())
    await asyncio.sleep(0.02)
    began = now()
    await way.get(NEAR)
    assert 0.05 < now() - began < 0.3
    await cancel_and_wait(crowd, commit)


@pytest.mark.parametrize("returns", [False, True])
@in_virtual_time
async def test_each_of_many_calls_tries_until_shortly_before_its_deadline(returns):
    outage = await Outage().begin()
    calls, deadline = outage.start(100, "Put", seconds=10.0), now() + 10
    await asyncio.sleep(9.6)
    assert not any(call.done() for call in calls)
    if returns:
        outage.end()
        await asyncio.gather(*calls)
    else:
        assert {await failure(call) for call in calls} == {("UNAVAILABLE", "not-reachable")}
    assert now() < deadline - 0.15


@in_virtual_time
async def test_many_waiting_calls_fail_before_their_process_has_stopped():
    outage = await Outage().begin()
    calls = outage.start(300)
    await asyncio.sleep(20)
    outage.way.front.interceptor.calls.begin_stop()
    async with asyncio.timeout(LIMITS.call_grace_seconds + 0.5):
        assert {await failure(call) for call in calls} == {("UNAVAILABLE", "not-reachable")}


def test_a_pause_fails_no_call_of_a_burst_beyond_the_limit(monkeypatch):
    monkeypatch.setattr(open_calls, "LIMITS", open_calls.CallLimits(calls_per_owner=200))

    async def scenario():
        outage = await Outage().begin()
        outage.end()
        host = outage.world.network._processes["g3-1:1"].host
        host.pause()
        calls = outage.start(1000, "Incr", seconds=120.0, by=1)
        await asyncio.sleep(8)
        host.resume()
        assert sorted([(await call).value for call in calls]) == list(range(1, len(calls) + 1))

    run(scenario())


@in_virtual_time
async def test_healthy_calls_pass_while_40_calls_a_second_go_to_a_dead_group_for_a_minute():
    outage, calls = await Outage().begin(), []
    outage.world.kill(outage.world.of(3)[0])
    for _ in range(60):
        calls += outage.start(40, "Put", seconds=120.0)
        await asyncio.wait_for(outage.way.get(NEAR), 0.1)
        await asyncio.sleep(1)
    assert not any(call.done() for call in calls)
    await cancel_and_wait(*calls)


@in_virtual_time
async def test_a_call_that_makes_progress_yields_between_its_rounds_and_outlasts_a_partition():
    executor = Grpc(await make_world()).service._executor
    execution = _Execution(executor, Call.begin(Principal(), 10), STALE_READ, WriteIdentity(b"", 0))
    events = []

    async def serve_one(target, frame):
        frame.operations[0].is_done = True
        events.append("round")
        asyncio.get_running_loop().call_soon(events.append, "others")

    execution._send, execution._is_probably_partitioned = serve_one, lambda: True
    await execution.run([KeyOperation(GET, FAR), KeyOperation(GET, FAR)])
    assert events == ["round", "others", "round"]
