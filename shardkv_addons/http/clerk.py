"""The HTTP proxy's clerk for one login."""

from shardkv.gateway.proxy_service import ServiceClerk
from shardkv_addons.proxy.clerk import LoginClerk


class HttpClerk(LoginClerk, ServiceClerk):
    """Its `service` is the gRPC service `KV`, which acts for its login."""
