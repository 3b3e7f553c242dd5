"""Creates a blocking clerk that is configured from the command's options."""

from __future__ import annotations

from shardkv.cli.options import find_controllers, find_login, find_tls
from shardkv.client import ShardClerk


def open_clerk(controllers: str | None, timeout: float) -> ShardClerk:
    """Create a blocking clerk from the command's options."""
    return ShardClerk(find_controllers(controllers), timeout=timeout, tls=find_tls(), login=find_login())
