"""Runs a Redis proxy or an HTTP proxy in the foreground, until SIGTERM or Ctrl-C."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable, Sequence
from functools import partial

import uvloop

from shardkv.resp.proxy import Proxy, RedisProxy
from shardkv.resp.tls_files import ProxyTlsFiles, describe_user_certificate
from shardkv.wire.security.tls import Tls

ProxyFactory = Callable[[ProxyTlsFiles | None], Proxy]


class CannotOpen(Exception):
    """The proxy cannot start. The message gives the reason in one line."""


def run(
    controllers: Sequence[str],
    host: str,
    port: int,
    timeout: float,
    prefix: str,
    tls: Tls | None,
    on_open: Callable[[int], object],
) -> None:
    """Run a Redis proxy as `run_proxy` does."""
    run_proxy(partial(RedisProxy, controllers, timeout, prefix), host, port, tls, on_open)


def run_proxy(
    create: ProxyFactory, host: str, port: int, tls: Tls | None, on_open: Callable[[int], object]
) -> None:
    """Serve until a signal arrives. `on_open` is called with the port. Raises CannotOpen, BadCertificate."""
    if tls is not None:
        problem = describe_user_certificate(tls)
        if problem:
            raise CannotOpen(problem)
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(_serve(create, host, port, tls, on_open))


async def _serve(
    create: ProxyFactory, host: str, port: int, tls: Tls | None, on_open: Callable[[int], object]
) -> None:
    loop = asyncio.get_running_loop()
    stopped = asyncio.Event()
    certificates: ProxyTlsFiles | None = None
    watching: asyncio.Task[None] | None = None  # It reloads the TLS files when they change, and at SIGHUP.
    if tls is not None:
        certificates = ProxyTlsFiles(tls)
        watching = loop.create_task(certificates.watch())
        loop.add_signal_handler(signal.SIGHUP, certificates.wake)
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stopped.set)
    proxy = create(certificates)
    try:
        await proxy.open(host, port)
    except OSError as error:
        raise CannotOpen(f"cannot listen at {host}:{port}: {error.strerror or error}") from None
    on_open(proxy.port)
    await stopped.wait()
    await proxy.close()
    if watching is not None:
        watching.cancel()
