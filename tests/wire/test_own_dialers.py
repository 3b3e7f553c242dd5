"""A program may give a clerk its own dialer, which needs none of the optional methods."""

import asyncio
import sys

import pytest

from shardkv.wire.rpc.attempts import is_connected
from shardkv.wire.rpc.dialer import TcpDialer, start_call_of, withdraw_unsent_of


class Echoing:
    async def call(self, address, method, payload, timeout):
        return payload


class Wrapper(Echoing):
    """It has its own `call`, and takes everything else from another dialer."""

    def __getattr__(self, name):
        return getattr(TcpDialer, name)


class OptingOut(Echoing):
    start_call = withdraw_unsent = None


# Before Python 3.12, a protocol's check uses `__getattr__`, so a wrapper does have the callback method there.
WITHOUT_CALLBACKS = [OptingOut, Wrapper] if sys.version_info >= (3, 12) else [OptingOut]


@pytest.mark.parametrize("dialer_class", WITHOUT_CALLBACKS)
def test_a_dialer_without_its_own_callback_method_sees_the_calls(dialer_class):
    dialer = dialer_class()

    async def scenario():
        reply = asyncio.get_running_loop().create_future()
        start_call_of(dialer)("server:1", "echo", b"payload", 1.0, reply.set_result)
        withdraw_unsent_of(dialer)("server:1")
        return await reply

    assert asyncio.run(scenario()) == b"payload"


def test_an_unrelated_attribute_does_not_make_a_dialer_an_observing_one():
    dialer = Echoing()
    dialer.is_connected = False
    assert is_connected(dialer, "server:1")
