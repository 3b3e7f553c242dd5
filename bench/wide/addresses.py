"""Where a store's interfaces listen."""

from __future__ import annotations

from typing import NamedTuple

HOST = "127.0.0.1"
TIMEOUT_SECONDS = 60.0  # Of each call that has none by default.


class Site(NamedTuple):
    leader: str  # Of etcd, or of the first group.
    controllers: str = ""  # They are separated by commas. etcd has none.
    groups: int = 1
    http_port: int = 0
    redis_port: int = 0
