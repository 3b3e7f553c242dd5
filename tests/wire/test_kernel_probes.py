"""The kernel's probes of an idle connection find a machine that is gone, and tolerate lost packets."""

import errno
import socket
import sys
import time
from types import SimpleNamespace

import pytest

from shardkv.wire.rpc.stream import KERNEL_TIMEOUT_SECONDS, set_tcp_timeouts
from shardkv.wire.util.platform import tcp_info
from tests.wire.packet_loss import lose_all, lose_no_more

TCP_ESTABLISHED = 1


class IdleConnection:
    """A client's connection, whose probes are lost from the start."""

    def __init__(self, listener):
        self.client = socket.create_connection(listener.getsockname())
        self.server, _ = listener.accept()
        lose_all(self.server)
        set_tcp_timeouts(SimpleNamespace(get_extra_info=lambda name: self.client), KERNEL_TIMEOUT_SECONDS)

    @property
    def is_open(self):
        return tcp_info(self.client, 4)[0] == TCP_ESTABLISHED

    @property
    def unanswered_probes(self):
        return tcp_info(self.client, 4)[3]

    def wait_while_open(self, condition):
        while self.is_open and not condition():
            time.sleep(0.02)

    def close(self):
        self.client.close()
        self.server.close()


@pytest.mark.costly
@pytest.mark.skipif(sys.platform != "linux", reason="Linux can drop the packets for one socket")
def test_an_idle_connection_survives_a_lost_probe_but_not_a_dead_machine():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        lossy, dead = IdleConnection(listener), IdleConnection(listener)
    try:
        lossy.wait_while_open(lambda: lossy.unanswered_probes > 0)
        lose_no_more(lossy.server)
        lossy.wait_while_open(lambda: lossy.unanswered_probes == 0)
        dead.wait_while_open(lambda: False)
        assert lossy.is_open
        assert dead.client.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == errno.ETIMEDOUT
    finally:
        lossy.close()
        dead.close()
