"""A client asks a node for all controllers, if the one that the node names is unreachable."""

import asyncio
import json
from random import Random

import pytest

from shardkv.shardctrler.client import DISCOVERY_INTERVAL_SECONDS, ControllerClient
from shardkv.wire.calls import Unreachable, ok_reply
from tests.doubles import dialer_double
from tests.sim.environment.virtual_time import in_virtual_time

NODE = "n1:7400"
CONTROLLERS = ["n1:7401", "n2:7401"]


def client_of(status):
    async def call(address, method, payload, timeout):
        assert (address, method) == (NODE, "node.status")
        if status is None:
            raise Unreachable("down", was_sent=False)
        return ok_reply(json.dumps(status).encode())

    return ControllerClient([NODE], dialer_double(call), Random(1))


@in_virtual_time
async def test_a_node_is_asked_once_in_an_interval_and_its_own_controller_comes_last():
    client = client_of({"node": {"controllers": CONTROLLERS}})
    assert await client._controllers_known_to(NODE, 0.0) == []
    assert await client._controllers_known_to(NODE, 1.0) == ["n2:7401", "n1:7401"]
    assert set(CONTROLLERS) <= set(client.address_list.with_fallbacks())
    await asyncio.sleep(0.9 * DISCOVERY_INTERVAL_SECONDS)
    assert await client._controllers_known_to(NODE, 1.0) == []
    await asyncio.sleep(0.2 * DISCOVERY_INTERVAL_SECONDS)
    assert await client._controllers_known_to(NODE, 1.0) == ["n2:7401", "n1:7401"]


@pytest.mark.parametrize("status", [None, {}, {"node": {"controllers": ["n2:7401", "no port"]}}])
@in_virtual_time
async def test_a_node_without_a_valid_list_changes_nothing(status):
    client = client_of(status)
    assert await client._controllers_known_to(NODE, 1.0) == []
    assert client.address_list.with_fallbacks() == (NODE,)
