"""A read of a group's log outlasts the end of its connection, as after the revocation of an old certificate."""

import asyncio

import pytest

from shardkv.wire.calls import ConnectionBroken, Unreachable, ok_reply
from shardkv.wire.rpc.interface import Dialer
from shardkv_addons.backup.source import CallLost, call_replica

BROKEN, REPLY = ConnectionBroken("the connection broke"), ok_reply(b"entries")


class ScriptedDialer(Dialer):
    def __init__(self, *results):
        self.results = list(results)

    async def call(self, address, method, payload, timeout):
        result = self.results.pop(0)
        if isinstance(result, Exception):
            raise result
        return result


def read(*results):
    return asyncio.run(call_replica(ScriptedDialer(*results), "a:1", "kv.log", b""))


def test_a_call_is_repeated_once_after_its_connection_broke():
    assert read(BROKEN, REPLY) == b"entries"
    with pytest.raises(CallLost):
        read(BROKEN, BROKEN, REPLY)


def test_a_call_is_not_repeated_after_a_timeout():
    with pytest.raises(CallLost):
        read(Unreachable("no reply"), REPLY)
