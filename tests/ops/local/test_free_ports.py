"""The ports that a search has found stay reserved until the servers of the new cluster bind them."""

import socket

import pytest

from shardkv_ops.local.ports import check_free, free_port_base


def test_a_later_search_skips_ports_that_are_not_bound_yet() -> None:
    """Searches of one process start at the same port, as those of two processes may."""
    ports = [port for base in [free_port_base(3) for _ in range(4)] for port in range(base, base + 3)]
    assert len(set(ports)) == 12


def test_a_reserved_port_refuses_connections_and_a_server_can_bind_it() -> None:
    port = free_port_base(1)
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", port))
    check_free([f"127.0.0.1:{port}"])
    socket.create_server(("127.0.0.1", port)).close()
