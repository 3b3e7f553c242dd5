"""Connections without an `Acceptor`, so that no limit applies to them."""

import asyncio

from shardkv.wire.rpc.acceptor import OPTIONS, Inbound
from shardkv.wire.rpc.server_stream import ServerStream
from shardkv.wire.security.auth import AuthState


class Untracked:
    """Stands in for the `Acceptor` of a connection."""

    is_memory_tight = False
    free_bytes = OPTIONS.max_buffered_bytes

    def set_auth_state(self, inbound: Inbound, auth_state: AuthState, owner: str) -> None:
        inbound.auth_state = auth_state

    def set_descriptors(self, inbound: Inbound, descriptors: int) -> None:
        pass

    def set_buffered_bytes(self, inbound: Inbound, buffered: int) -> None:
        inbound.buffered_bytes = buffered

    def on_closed(self, inbound: Inbound) -> None:
        pass

    def has_quota(self, user: str) -> bool:
        return False


def untracked_stream(authenticator, handler, on_message, authorizer=None, audit=None) -> ServerStream:
    inbound = Inbound("?", "?", asyncio.get_running_loop().time(), Untracked())
    return ServerStream(authenticator, handler, on_message, authorizer, inbound, audit)
