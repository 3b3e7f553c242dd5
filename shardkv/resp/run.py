"""Runs a Redis proxy in the foreground, until SIGTERM or Ctrl-C."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from shardkv.proxy.run import CannotOpen as CannotOpen
from shardkv.proxy.run import run_proxy
from shardkv.resp.proxy import RedisProxy
from shardkv.wire.security.tls import Tls


def run(
    controllers: Sequence[str],
    host: str,
    port: int,
    timeout: float,
    prefix: str,
    tls: Tls | None,
    on_open: Callable[[int], object],
    *,
    is_plaintext: bool = False,
    metrics: str | None = None,
) -> None:
    """Run a Redis proxy as `run_proxy` does."""
    create = partial(RedisProxy, controllers, timeout, prefix)
    run_proxy(create, host, port, tls, on_open, is_plaintext=is_plaintext, metrics=metrics)
