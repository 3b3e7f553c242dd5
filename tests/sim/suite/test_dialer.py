"""The simulated dialer's calls with a callback behave like those of `TcpDialer`."""

import asyncio
from random import Random

from shardkv.wire.calls import Unreachable
from tests.sim import loop
from tests.sim.environment.network import IS_BULK, NetworkFaults, SimDialer, SimNetwork
from tests.sim.loop import Host, world_time

ONE_WAY_SECONDS = 0.125


def with_echo_server(scenario):
    """Run `scenario` with a network, and a dialer of a client in it. The payload says how long to wait."""

    async def echo(method, payload):
        await asyncio.sleep(float(payload))
        return payload

    async def main():
        network = SimNetwork(Random(0), NetworkFaults(delay=(ONE_WAY_SECONDS, ONE_WAY_SECONDS)))
        network.listen(Host("server:1"), echo)
        await scenario(network, SimDialer(network, "client:1", Host("client:1")))

    return lambda: loop.run(main())


@with_echo_server
async def test_the_request_leaves_at_once_and_without_a_task(network, dialer):
    tasks, replies = asyncio.all_tasks(), asyncio.Queue()
    dialer.start_call("server:1", "echo", b"0", 1.0, replies.put_nowait)
    assert asyncio.all_tasks() == tasks
    dialer.host.alive = False  # This would stop a request that had not left yet.
    assert await replies.get() == b"0" and world_time() == 2 * ONE_WAY_SECONDS


@with_echo_server
async def test_a_call_that_fails_at_once_is_completed_in_a_later_iteration(network, dialer):
    replies = []
    dialer.host.alive = False
    dialer.start_call("server:1", "echo", b"0", 1.0, replies.append)
    assert not replies
    await asyncio.sleep(0)
    assert isinstance(replies[0], Unreachable) and not replies[0].was_sent


@with_echo_server
async def test_a_call_is_completed_once_at_its_timeout(network, dialer):
    results = []
    dialer.start_call("server:1", "echo", b"2", 1.0, lambda reply: results.append((type(reply), world_time())))
    await asyncio.sleep(5.0)
    assert results == [(Unreachable, 1.0)]


@with_echo_server
async def test_a_paused_caller_gets_its_reply_after_the_pause(network, dialer):
    replies = []
    dialer.host.context.run(dialer.start_call, "server:1", "echo", b"0", 5.0, replies.append)
    dialer.host.pause()
    await asyncio.sleep(1.0)
    assert not replies
    dialer.host.resume()
    await asyncio.sleep(0)
    assert replies == [b"0"]


@with_echo_server
async def test_a_scenario_can_delay_a_bulk_call_and_the_next_call_is_no_bulk_call(network, dialer):
    call, kinds, replies = network.call, [], asyncio.Queue()

    async def delayed(*arguments):
        await asyncio.sleep(0)
        await asyncio.sleep(1.0)
        kinds.append(IS_BULK.get())
        return await call(*arguments)

    def call_again(reply):
        dialer.start_call("server:1", "echo", reply, 1.0, replies.put_nowait)

    network.call = delayed
    dialer.start_bulk_call("server:1", "echo", b"0", 1.0, call_again)
    assert await replies.get() == b"0" and kinds == [True, False]
