"""A call that never left the process was not applied, so refused connections and queued calls have a known
outcome.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from random import Random
from types import SimpleNamespace

import pytest

from shardkv.client import AsyncShardClerk
from shardkv.client.core.operations import Operation, Session
from shardkv.client.core.transport.batcher import Batcher
from shardkv.client.core.transport.options import BatcherOptions
from shardkv.client.core.transport.replica_selector import ReplicaSelector
from shardkv.client.errors import ClerkClosed, DeadlineExceeded, OutcomeUnknown
from shardkv.wire.calls import Unreachable
from shardkv.wire.kv import frames
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv.wire.rpc.interface import Dialer
from tests.client.one_group import OneGroup
from tests.helpers.runners import on_a_real_loop
from tests.sim.environment.network import NetworkFaults
from tests.sim.loop import run
from tests.sim.world import World, in_world
from tests.wire.streams import Server


async def unreachable_error(dialer: TcpDialer, address: str, timeout: float) -> Unreachable:
    with pytest.raises(Unreachable) as error:
        await dialer.call(address, "echo", b"x", timeout)
    return error.value


@on_a_real_loop
async def test_the_dialer_reports_whether_a_call_was_sent() -> None:
    dialer = TcpDialer()
    with socket.create_server(("127.0.0.1", 0)) as mute:
        address = f"127.0.0.1:{mute.getsockname()[1]}"
        silence = await unreachable_error(dialer, address, 0.05)
        assert "no reply within" in str(silence)
        assert not silence.was_sent
    refused = await unreachable_error(dialer, address, 5.0)
    assert not refused.was_sent

    server = await Server().open()
    try:
        assert await dialer.call(server.address, "echo", b"x", 5.0) == b"\0x"

        def never(*_: object) -> None:
            """The call arrives, and its stream breaks before the reply."""
            server.streams[-1].abort()

        server.streams[-1]._start_call = never
        lost = await unreachable_error(dialer, server.address, 5.0)
        assert lost.was_sent
    finally:
        server.close()
        await dialer.close()


@on_a_real_loop
async def test_a_call_that_times_out_in_the_queue_is_never_sent() -> None:
    """Otherwise the server would apply a write that was reported to its caller as not applied."""
    server = await Server().open()
    dialer = TcpDialer()
    try:
        await dialer.call(server.address, "echo", b"first", 5.0)
        stream = dialer._connection(server.address)._stream
        stream.pause_writing()  # Simulate a full link.
        late = await unreachable_error(dialer, server.address, 0.01)
        assert not late.was_sent
        assert stream.queued_bytes == 0
        stream.resume_writing()
        await dialer.call(server.address, "echo", b"last", 5.0)
        assert [payload for _, payload in server.calls] == [b"first", b"last"]
    finally:
        server.close()
        await dialer.close()


@on_a_real_loop
async def test_sent_calls_are_not_withdrawn_with_the_queued_ones() -> None:
    """While the stream of a new login starts, the old one still has calls in flight, which the server
    applies.
    """
    server = await Server().open()
    dialer = TcpDialer()
    replies: list[bytes | Unreachable] = []
    try:
        await dialer.call(server.address, "echo", b"first", 5.0)
        dialer.start_call(server.address, "slow", b"out", 5.0, replies.append)
        dialer.log_in_again()
        dialer.start_call(server.address, "echo", b"waits", 5.0, replies.append)
        dialer.withdraw_unsent(server.address)
        (taken,) = replies
        assert isinstance(taken, Unreachable) and not taken.was_sent
        server.may_answer.set()
        await dialer.call(server.address, "echo", b"last", 5.0)
        while len(replies) < 2:
            await asyncio.sleep(0.01)
        assert replies[1] == b"\0out"
        assert sorted(payload for _, payload in server.calls) == [b"first", b"last", b"out"]
    finally:
        server.close()
        await dialer.close()


# The network has no delay. Otherwise a call could time out while it waits for one more rejection, and its
# outcome would be unknown.
@in_world(groups=(1,), replicas=1, controllers=1, shards=1, network_faults=NetworkFaults(delay=(0, 0)))
async def test_writes_to_a_group_that_is_down_have_a_known_outcome(world: World) -> None:
    clerk = world.clerk(2.0)
    await clerk.put("k", "before")
    (group,) = world.of(1)
    world.kill(group)
    for call in (lambda: clerk.incr("n"), lambda: clerk.put("k", "never")):
        with pytest.raises(DeadlineExceeded, match="connection refused") as error:
            await call()
        assert not isinstance(error.value, OutcomeUnknown)
    await world.start(group)
    assert await clerk.get("k") == b"before"
    assert await clerk.incr("n") == 1


def with_unresponsive_host(
    scenario: Callable[[AsyncShardClerk, TcpDialer], Awaitable[None]],
) -> Callable[[], None]:
    """A host without power refuses no connection, so attempts continue after their callers have timed out.

    The scenario runs in virtual time. That loop never polls a socket, so no attempt to connect ends.
    """

    async def main() -> None:
        alive, tcp = OneGroup(cuts=[b"m"]), TcpDialer()
        ask_alive = alive.start_call
        with socket.create_server(("127.0.0.1", 0)) as mute:
            address = f"127.0.0.1:{mute.getsockname()[1]}"

            class MixedDialer(Dialer):
                call, close = staticmethod(alive.call), staticmethod(tcp.close)

                def start_call(self, to: str, *arguments: object) -> None:
                    if to == "g:2":
                        tcp.start_call(address, *arguments)
                    else:
                        ask_alive(to, *arguments)

                def withdraw_unsent(self, to: str) -> None:
                    if to == "g:2":
                        tcp.withdraw_unsent(address)

            dialer = MixedDialer()
            async with AsyncShardClerk(["c:1"], dialer=dialer) as clerk:
                await clerk.put("a", "first")
                await scenario(clerk, tcp)

    return lambda: run(main())


@with_unresponsive_host
async def test_writes_to_an_unresponsive_host_have_a_known_outcome(
    clerk: AsyncShardClerk, tcp: TcpDialer
) -> None:
    writes = [clerk.put("x", "never", timeout=0.05), clerk.incr("y", timeout=0.2)]
    for error in await asyncio.gather(*writes, return_exceptions=True):
        assert isinstance(error, DeadlineExceeded) and not isinstance(error, OutcomeUnknown)
        assert "cannot connect" in str(error)
    assert not any(each.has_calls for each in tcp._connections.values()), (
        "queued writes would still arrive later"
    )
    last = asyncio.create_task(clerk.put("x", "never"))
    await asyncio.sleep(0.05)
    await clerk.close()
    with pytest.raises(ClerkClosed) as closed:
        await last
    assert not isinstance(closed.value, OutcomeUnknown)


@with_unresponsive_host
async def test_unsent_writes_of_several_frames_all_have_a_known_outcome(
    clerk: AsyncShardClerk, tcp: TcpDialer
) -> None:
    """The frames' failures are handled one after the other, and the later ones must not come too late."""
    writes = []
    for key in ("x", "y", "z"):
        writes.append(asyncio.create_task(clerk.put(key, "never", timeout=0.1)))
        await asyncio.sleep(0.002)
    errors = await asyncio.gather(*writes, return_exceptions=True)
    assert not any(isinstance(error, OutcomeUnknown) for error in errors), errors


@with_unresponsive_host
async def test_a_write_that_waits_at_a_previous_owner_has_a_known_outcome(
    clerk: AsyncShardClerk, tcp: TcpDialer
) -> None:
    write = asyncio.ensure_future(clerk.put("x", "never", timeout=0.04))
    await asyncio.sleep(0.01)
    router = clerk._core._router
    shard, _ = router.locate(b"x")
    router._redirects[shard] = 1
    with pytest.raises(DeadlineExceeded) as error:
        await write
    assert not isinstance(error.value, OutcomeUnknown)


@with_unresponsive_host
async def test_the_dialer_knows_whether_calls_wait_for_a_connection(
    clerk: AsyncShardClerk, tcp: TcpDialer
) -> None:
    write = asyncio.ensure_future(clerk.put("x", "never", timeout=0.1))
    await asyncio.sleep(0.01)
    (address,) = tcp._connections
    assert tcp.has_unsent(address)
    await asyncio.gather(write, return_exceptions=True)
    assert not tcp.has_unsent(address)
    await tcp.close()
    assert not tcp.has_unsent(address) and not tcp._connections


@pytest.mark.parametrize("timeout", [0.01, 0.05, 0.1, 0.2, 0.21, 1.0])
@pytest.mark.parametrize("pause", [0.0, 0.0001, 0.02, 0.0499])
def test_a_transaction_with_an_unresponsive_host_locks_no_keys(timeout: float, pause: float) -> None:
    """The pause shifts the transaction's deadline against the clerk's periodic sweep."""

    @with_unresponsive_host
    async def scenario(clerk: AsyncShardClerk, tcp: TcpDialer) -> None:
        await asyncio.sleep(pause)
        with pytest.raises(DeadlineExceeded) as error:
            await clerk.atomic().put("a", "never").put("x", "never").commit(timeout=timeout)
        assert not isinstance(error.value, OutcomeUnknown)
        assert not any("never" in repr(each._stream._queued) for each in tcp._connections.values())
        assert await clerk.get("a", timeout=0.2) == b"first"

    scenario()


@with_unresponsive_host
async def test_a_transaction_that_only_probes_an_unresponsive_host_ends_at_its_deadline(
    clerk: AsyncShardClerk, tcp: TcpDialer
) -> None:
    now = asyncio.get_running_loop().time
    for _ in range(2):  # The first transaction finds that the group is unreachable.
        began = now()
        with pytest.raises(DeadlineExceeded) as error:
            await clerk.atomic().put("a", "never").put("x", "never").commit(timeout=1.01)
    assert "group 2 does not answer" in str(error.value) and not isinstance(error.value, OutcomeUnknown)
    assert now() - began == pytest.approx(1.01)


@on_a_real_loop
async def test_a_long_queue_rejects_only_writes_that_were_never_sent() -> None:
    """A write whose outcome is unknown may have been applied, so it must not be reported as rejected."""
    refused: list[Operation] = []
    table = SimpleNamespace(shed=lambda operation, why, at: refused.append(operation))
    owner = SimpleNamespace(operations=table)
    batcher = Batcher(
        owner, 1, frames.WRITE, None, Random(1), ReplicaSelector(Random(1), "kv.write"), BatcherOptions()
    )
    batcher.flow.shed_threshold, batcher.flow.throughput, batcher.flow.expected_latency = 0, 1.0, 10.0
    batcher._is_flush_scheduled = True
    soon = asyncio.get_running_loop().time() + 1.0
    new, in_doubt = (Operation(frames.PUT, b"k", b"v", soon, asyncio.Future()) for _ in range(2))
    Session(b"clerk", 1).assign_numbers([in_doubt])
    batcher.enqueue(new)
    batcher.enqueue(in_doubt)
    assert refused == [new] and list(batcher.queue) == [in_doubt]


@in_world(groups=(1,), replicas=3, controllers=1, shards=1)
async def test_a_short_first_call_leaves_a_replica_that_does_not_connect(world: World) -> None:
    settled = world.clerk(30.0)
    await settled.put("k", "before")
    inner, waiting = settled._core._dialer, []
    send = inner.start_call

    class FirstReplicaIsOff(Dialer):
        call = staticmethod(inner.call)

        def start_call(self, address, method, payload, timeout, done) -> None:
            if method == "kv.write" and not waiting:
                waiting.append(done)
            else:
                send(address, method, payload, timeout, done)

        def withdraw_unsent(self, address: str) -> None:
            waiting[0](Unreachable(f"{address}: cannot connect", was_sent=False))

        async def close(self) -> None: ...

    async with AsyncShardClerk(settled._core._controller.addresses, 1.0, dialer=FirstReplicaIsOff()) as clerk:
        assert await clerk.incr("n") == 1
    assert waiting
