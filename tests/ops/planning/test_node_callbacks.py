"""What the controllers' leader learns about a node's certificate by calling the node."""

import asyncio

import pytest

from shardkv.wire.calls import HandshakeFailed, ok_reply
from shardkv_ops.planning.callbacks import call_back
from shardkv_ops.planning.monitor import Callee, Monitor
from shardkv_ops.planning.options import NodeOptions
from tests.doubles.dialling import Scripted, gone


def expired(address, method, payload):
    raise HandshakeFailed(f"{address}: certificate verify failed: certificate has expired")


def healthy(address, method, payload):
    return ok_reply(b"")


@pytest.mark.parametrize("later", [healthy, gone])
def test_a_certificate_fault_is_recorded_until_a_call_ends_differently(later):
    options = NodeOptions()
    monitor = Monitor(0.0, options)

    def fault_after(script):
        asyncio.run(call_back(Scripted(script), monitor, [Callee(4, "d:1")], options))
        return monitor.certificate_faults.get(4)

    assert fault_after(expired) == "has expired"
    assert not fault_after(later)
