"""A gateway that cannot reach a group's leader forwards reads to one of its followers."""

from random import Random
from unittest import mock

import pytest

from shardkv.gateway.forwarding import FOLLOWER_READ, READ, Forwarder
from shardkv.gateway.principal import Principal
from shardkv.wire.calls import Code, Unreachable, ok_reply, reject
from shardkv.wire.kv import frames
from tests.doubles import dialer_double
from tests.sim.loop import run

LEADER, FIRST, SECOND = REPLICAS = ("a:1", "b:1", "c:1")
SERVED = ok_reply(frames.pack_reply(0, []))


@pytest.mark.parametrize(
    ("first_reply", "server"),
    [(SERVED, FIRST), (reject(Code.STOPPED, ""), SECOND), (reject(Code.NOT_LEADER, ""), SECOND)],
    ids=["served", "stopped", "no leader"],
)
def test_the_follower_that_names_the_leader_serves_the_read_unless_it_fails(first_reply, server):
    calls = []

    async def call(address, method, payload, timeout):
        calls.append((address, method))
        if address == LEADER:
            raise Unreachable("no route", was_sent=False)
        if method == READ:
            return reject(Code.NOT_LEADER, LEADER)
        return first_reply if address == FIRST else SERVED

    async def scenario():
        forwarder, rng = Forwarder(["controller:1"], lambda login: dialer_double(call), Random(1)), Random(1)
        router = forwarder._router
        router.refresh = mock.Mock()
        router.learn_addresses(1, REPLICAS)
        router.leader(1, rng).on_reply(FIRST)

        async def read():
            return await forwarder.call(Principal(), 1, "", READ, frames.pack_frame(frames.READ, 0, 0, []), 1.0)

        assert await read() == reject(Code.NOT_LEADER, LEADER)
        with pytest.raises(Unreachable):
            await read()
        assert await read() == first_reply
        assert await read() == SERVED

    run(scenario())
    assert calls == [(FIRST, READ), (LEADER, READ), (FIRST, FOLLOWER_READ), (server, FOLLOWER_READ)]
