"""A client keeps to the founding of the controllers that first gave it a current reply."""

from random import Random

import pytest

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import ControllerClient
from shardkv.wire.calls import HandshakeFailed, Unreachable
from shardkv.wire.rpc.handshake import Authenticator, Channel, ClientHandshake, FoundingId
from tests.helpers.runners import run_with
from tests.wire.founded_controllers import call, dialer_and_servers
from tests.wire.streams import A, cut, run_scenario


@run_with(run_scenario)
async def test_a_client_and_its_clones_reject_another_founding_and_accept_servers_without_one():
    async with dialer_and_servers(1, 2, 0) as (dialer, own, other, released):
        for server in (other, own):
            await call(dialer, server)
        dialer.adopt_founding(own.address)
        dialer.adopt_founding(other.address)
        await call(dialer, released)
        clone = dialer.clone()
        try:
            await call(clone, own)
            with pytest.raises(HandshakeFailed, match="founded anew"):
                await call(clone, other)
        finally:
            await clone.close()
        with pytest.raises(Unreachable):  # Its earlier stream to that server is closed too.
            await call(dialer, other)


@run_with(run_scenario)
async def test_a_controller_without_a_quorum_does_not_decide_the_founding():
    async with dialer_and_servers(1) as (dialer, server):
        client = ControllerClient([server.address], dialer, Random(1))
        for may_be_outdated, founding in ((True, 0), (False, 1)):
            server.reply.may_be_outdated = may_be_outdated
            await client._changes(pb.ChangesRequest(), 0.0, 10.0)
            assert dialer.founding.value == founding


@pytest.mark.parametrize(
    ("server", "client", "is_rejected"), [(1, 2, True), (1, 1, False), (1, 0, False), (0, 2, False)]
)
def test_the_server_itself_rejects_a_client_of_another_founding(server, client, is_rejected):
    hello = ClientHandshake(None, "c", "127.0.0.1:1", None, founding=FoundingId(client)).begin(Channel())
    greeting = Authenticator(A, founding=FoundingId(server)).greet(*cut(hello), Channel())
    assert ("founded anew" in greeting.rejection) == is_rejected


@pytest.mark.parametrize(("name", "founding"), [("earlier", 0), ("c", 2)])
def test_a_clerk_of_an_earlier_cluster_learns_what_helps(name, founding):
    hello = ClientHandshake(None, name, "127.0.0.1:1", None, founding=FoundingId(founding)).begin(Channel())
    greeting = Authenticator(A, founding=FoundingId(1)).greet(*cut(hello), Channel())
    assert greeting.rejection.endswith("restart the program or create a new clerk")
