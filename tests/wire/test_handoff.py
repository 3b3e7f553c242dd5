"""One process passes a connection to another: the acceptor's two hooks, and the channel between them."""

import asyncio
import socket
from contextlib import closing
from unittest import mock

import pytest

from shardkv.wire.rpc import handoff
from shardkv.wire.rpc.handoff import HandoffReceiver, HandoffSender
from shardkv.wire.rpc.stream import MAGIC
from tests.helpers.runners import run_with
from tests.helpers.waiting import eventually
from tests.wire import streams
from tests.wire.acceptor_scene import Scene, run_scenario
from tests.wire.raw_records import anonymous_hello

HELLO = anonymous_hello("c")


async def first_reply(connection: socket.socket) -> bytes:
    return await asyncio.get_running_loop().sock_recv(connection, len(MAGIC))


# ---- The acceptor


@run_with(run_scenario)
async def test_an_adopted_connection_is_served_and_counted_like_an_accepted_one(scene: Scene) -> None:
    await scene.open()
    with socket.create_server(("127.0.0.1", 0)) as other_port:
        scene.port = other_port.getsockname()[1]
        client, (accepted, _) = scene.connect(), other_port.accept()
    scene.listener.acceptor.adopt(accepted)
    status = scene.listener.acceptor.status()
    assert (status.accepted, status.strangers) == (1, 1) and not accepted.getblocking()
    client.send(HELLO)
    assert await first_reply(client) == MAGIC


@run_with(run_scenario)
async def test_an_adopted_connection_without_a_peer_is_closed(scene: Scene) -> None:
    await scene.open()
    with socket.socket() as unconnected:
        scene.listener.acceptor.adopt(unconnected)
        assert unconnected.fileno() == -1 and not scene.listener.acceptor.status().accepted


@run_with(run_scenario)
async def test_a_connection_that_is_not_diverted_is_served(scene: Scene) -> None:
    peeked = []

    async def divert(connection: socket.socket) -> bool:
        peeked.append(connection.recv(1000, socket.MSG_PEEK))
        return False

    await scene.open()
    scene.listener.acceptor.divert = divert
    (client := scene.connect()).send(HELLO)
    assert await first_reply(client) == MAGIC and peeked == [HELLO]


@pytest.mark.parametrize("fails", [False, True])
@run_with(run_scenario)
async def test_a_diverted_connection_frees_its_slot_and_its_descriptor_and_stays_unread(
    scene: Scene, *, fails: bool
) -> None:
    diverted = asyncio.get_running_loop().create_future()

    async def divert(connection: socket.socket) -> bool:
        diverted.set_result((connection, connection.dup()))
        if fails:
            raise ConnectionResetError
        return True

    await scene.open()
    scene.listener.acceptor.divert = divert
    scene.connect().send(HELLO)
    own, passed_on = await diverted
    with passed_on:
        assert own.fileno() == -1 and scene.listener.acceptor.status().strangers == 0
        assert passed_on.recv(1000) == HELLO


@run_with(run_scenario)
async def test_a_connection_that_waits_to_be_diverted_can_be_evicted(scene: Scene) -> None:
    diverting = asyncio.get_running_loop().create_future()

    async def divert(connection: socket.socket) -> bool:
        diverting.set_result(asyncio.current_task())
        return await asyncio.Event().wait()

    await scene.open()
    scene.listener.acceptor.divert = divert
    (client := scene.connect()).send(HELLO)
    task = await diverting
    scene.listener.acceptor.evict_all("a test")
    assert await scene.is_closed(client)
    await eventually(task.cancelled)


# ---- The channel


class Pair:
    """Both ends of a channel in one process."""

    def __init__(self) -> None:
        self.is_usable, self.adopted = True, asyncio.Queue[socket.socket]()
        self.sender = HandoffSender()
        descriptor = self.sender.replica_end.fileno()
        self.receiver = HandoffReceiver(descriptor, lambda: self.is_usable, self.adopted.put_nowait)

    async def send(self) -> bool:
        with socket.socket() as connection:
            return await self.sender.send(connection)

    async def send_first(self) -> None:
        """Repeat a handoff until the sender has received the replica's first reply."""
        while not await self.send():
            await asyncio.sleep(0)


@pytest.fixture
def long_timeout(monkeypatch):
    """A busy machine must not make a replica count as unusable."""
    monkeypatch.setattr(handoff, "REPLY_SECONDS", 60.0)


@pytest.mark.usefixtures("long_timeout")
@run_with(streams.run_scenario)
async def test_the_replica_is_asked_before_each_handoff() -> None:
    pair = Pair()
    with closing(pair.sender):
        await pair.send_first()
        for is_usable in (False, True):
            pair.is_usable = is_usable
            assert await pair.send() == is_usable
        for _ in range(2):
            with await pair.adopted.get() as connection:
                assert not connection.get_inheritable()
        assert pair.adopted.empty()
        await pair.receiver.close()


@pytest.mark.usefixtures("long_timeout")
@run_with(streams.run_scenario)
async def test_a_handoff_that_waits_for_a_hung_replica_ends_when_the_channel_is_closed() -> None:
    pair = Pair()
    await pair.send_first()
    await pair.receiver.close()
    sending = asyncio.create_task(pair.send())
    await asyncio.sleep(0)
    pair.sender.close()
    assert not await sending and not await pair.send()
    assert pair.sender.replica_end.fileno() == -1
    while not pair.adopted.empty():
        pair.adopted.get_nowait().close()


@pytest.mark.usefixtures("long_timeout")
@run_with(streams.run_scenario)
async def test_a_full_channel_fails_a_handoff_instead_of_blocking_the_supervisor() -> None:
    with closing(HandoffSender()) as sender, socket.socket() as connection:

        async def send_to_a_replica_that_never_reads() -> bool:
            sending = asyncio.create_task(sender.send(connection))
            await asyncio.sleep(0)
            sender.replica_end.send(handoff.USABLE)
            return await sending

        await send_to_a_replica_that_never_reads()  # A replica's first reply answers no query.
        await asyncio.sleep(0)
        sent = 0
        while await send_to_a_replica_that_never_reads():
            sent += 1
        assert sent >= handoff.MAX_HANDOFFS


@pytest.mark.usefixtures("long_timeout")
@run_with(streams.run_scenario)
async def test_a_restarted_replica_gets_connections_over_a_channel_that_reuses_the_descriptors() -> None:
    for _ in range(2):
        pair = Pair()
        await pair.send_first()
        (await pair.adopted.get()).close()
        await pair.receiver.close()
        pair.sender.close()


@run_with(streams.run_scenario)
async def test_each_end_releases_the_channel_when_it_is_closed() -> None:
    with closing(sender := HandoffSender()):
        inherited = sender.replica_end.dup()
    with inherited:
        assert inherited.recv(1, socket.MSG_DONTWAIT) == b""

    supervisor, replica = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with supervisor:
        with replica:
            receiver = HandoffReceiver(replica.fileno(), lambda: False, lambda connection: None)
        await receiver.close()
        assert [supervisor.recv(1, socket.MSG_DONTWAIT) for _ in range(2)] == [handoff.UNUSABLE, b""]


@run_with(streams.run_scenario)
async def test_a_replica_stops_reading_the_channel_once_its_supervisor_has_gone() -> None:
    supervisor, replica = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with supervisor, replica:
        receiver = HandoffReceiver(replica.fileno(), lambda: True, lambda connection: None)
        assert supervisor.recv(1) == handoff.USABLE
    with mock.patch.object(socket, "recv_fds", wraps=socket.recv_fds) as read:
        for _ in range(10):
            await asyncio.sleep(0)
    await receiver.close()
    assert read.call_count == 1
