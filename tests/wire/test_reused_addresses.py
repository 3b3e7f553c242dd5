"""A caller leaves a process that has taken over the IP address of a name, once the name server is correct."""

import asyncio
from contextlib import suppress
from functools import partial
from math import inf
from random import Random

import pytest

from shardkv.client.core.transport.router import Router
from shardkv.client.snapshots.calls import GroupCalls, Retriable, SnapshotOptions
from shardkv.gateway.clerks import BorrowedDialer
from shardkv.gateway.forwarding import Forwarder
from shardkv.gateway.principal import Principal
from shardkv.server.peers import PeerClient
from shardkv.shardctrler.client import ControllerClient
from shardkv.wire.calls import NOT_A_CONTROLLER, Code, Unreachable, ok_reply, reject
from shardkv.wire.kv import frames
from shardkv.wire.rpc import resolver
from shardkv.wire.rpc.dialer import LOOKUP_SECONDS, TcpDialer
from shardkv.wire.rpc.handshake import Authenticator, Channel
from shardkv.wire.rpc.resolver import OPTIONS
from shardkv.wire.rpc.stream import CALL, RECORD, REPLY, Parser
from shardkv.wire.util.tasks import cancel_and_wait
from tests.sim.environment.name_server import NO_SUCH_NAME, OUTAGE, NameServer
from tests.sim.loop import run
from tests.wire.streams import A, Memory

HOST, ADDRESS, OLD, NEW = "kv", "kv:1", "127.0.0.1", "127.0.0.2"
WRONG_GROUP = ok_reply(frames.pack_reply(0, [frames.pack_section_rejection(frames.SectionStatus.WRONG_GROUP)]))
REDIRECT = reject(Code.NOT_LEADER, ADDRESS)


class Process(Memory):
    """The server's end of a stream to a replica of group `A.group`, which gives one reply to every call."""

    def __init__(self, protocol, ip, reply):
        self.ip, self._reply, self._parser, self._is_welcomed = ip, reply, Parser(), False
        super().__init__(protocol)

    def write(self, data):
        self._parser.feed(data)
        if not self._is_welcomed:
            self._is_welcomed = True
            self._send(Authenticator(A).greet(*self._parser.hello(), Channel()).reply)
        for kind, number, _, _ in self._parser.records():
            if kind == CALL:
                self._send(RECORD.pack(REPLY, number, 0, len(self._reply)) + self._reply)

    def _send(self, data):
        asyncio.get_running_loop().call_soon(self._protocol.data_received, data)


def after_a_change(monkeypatch, call, reply, lookup=(NEW,)):
    """Keep calling for 3 s while lookups give `OLD`, and then until they have given `lookup` for a while.

    Returns the addresses that were dialled, and the number of lookups in those 3 s.
    """

    async def scenario():
        server, dialer, processes = NameServer(0.001), TcpDialer(), []
        server.default = [OLD]
        monkeypatch.setattr(resolver, "_shared", server.new_resolver())

        async def connect(factory, ip, port):
            processes.append(Process(factory(), ip, reply))

        async def keep_calling():
            while True:
                with suppress(Unreachable, Retriable):
                    await call(dialer)
                await asyncio.sleep(0.1)

        asyncio.get_running_loop().create_connection = connect
        calling = asyncio.create_task(keep_calling())
        await asyncio.sleep(3 * LOOKUP_SECONDS)
        lookups = server.lookups[HOST]
        server.default = lookup if isinstance(lookup, Exception) else list(lookup)
        await asyncio.sleep(2 * OPTIONS.missing_seconds if lookup is NO_SUCH_NAME else 2 * LOOKUP_SECONDS)
        assert not calling.done() and not processes[-1].closed
        await cancel_and_wait(calling)
        await dialer.close()
        return [process.ip for process in processes], lookups

    return run(scenario())


async def any_call(dialer):
    await dialer.call(ADDRESS, "kv.read", b"", 1.0)


@pytest.mark.parametrize("reply", [REDIRECT, reject(Code.BAD_REQUEST, NOT_A_CONTROLLER)])
def test_a_redirect_causes_one_lookup_a_second_and_a_new_stream_once_the_name_has_moved(monkeypatch, reply):
    assert after_a_change(monkeypatch, any_call, reply) == ([OLD, NEW], 1 + 3)


@pytest.mark.parametrize("lookup", [(OLD,), (NEW, OLD), OUTAGE, NO_SUCH_NAME])
def test_a_redirect_closes_no_stream_unless_its_name_has_other_addresses(monkeypatch, lookup):
    ips, _ = after_a_change(monkeypatch, any_call, REDIRECT, lookup)
    assert ips == [OLD]


def router_of(dialer, gid):
    router = Router(ControllerClient(["127.0.0.1:2"], dialer, Random(1)))
    router.refresh = lambda: None
    router.learn_addresses(gid, (ADDRESS,))
    return router


async def clerk(gid, dialer):
    await any_call(dialer)
    router_of(dialer, gid).on_wrong_group(1, gid, 0, ())


async def snapshot(gid, dialer):
    calls = GroupCalls(dialer, router_of(dialer, gid), Random(1), SnapshotOptions())
    await calls.call(gid, ADDRESS, "kv.snapshot", b"", inf)


async def gateway(gid, dialer):
    forwarder = Forwarder(["127.0.0.1:2"], lambda login: BorrowedDialer(dialer), Random(1))
    await forwarder.call(Principal(), gid, ADDRESS, "kv.read", frames.pack_frame(frames.READ, 0, 0, []), 1.0)


async def other_group(gid, dialer):
    await PeerClient(dialer, Random(1)).call(gid, [ADDRESS], "shard.settle", b"")


@pytest.mark.parametrize("caller", [clerk, snapshot, gateway, other_group])
def test_a_caller_reconnects_only_if_another_group_has_answered(monkeypatch, caller):
    ips, _ = after_a_change(monkeypatch, partial(caller, A.group + 1), WRONG_GROUP)
    assert ips == [OLD, NEW]
    assert after_a_change(monkeypatch, partial(caller, A.group), WRONG_GROUP) == ([OLD], 1)
