"""Runs a Redis proxy or an HTTP proxy in the foreground, until SIGTERM or Ctrl-C."""

import asyncio
import signal
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any

import uvloop

from shardkv import Tls
from shardkv.access.audit import AuditLog
from shardkv.wire.rpc.resolver import is_loopback
from shardkv.wire.security.auth import Audit
from shardkv.wire.security.proxy_tls import ProxyTlsFiles
from shardkv.wire.util.address import split_address
from shardkv_addons.proxy.server import Proxy
from shardkv_ops.admin.errors import Failed

ProxyFactory = Callable[..., Proxy[Any]]  # It takes the keywords of `Security`.


def run_proxy(
    create: ProxyFactory,
    host: str,
    port: int,
    tls: Tls | None,
    on_open: Callable[[int], object],
    *,
    is_plaintext: bool = False,
    is_open: bool = False,
    metrics: str | None = None,
) -> None:
    """Serve until a signal arrives. Raises Failed, BadCertificate.

    `on_open` is called with the port. `metrics` is the address of the port for monitoring.
    """
    if is_plaintext and not is_loopback(host):
        raise Failed(f"--plaintext would expose tokens and data at {host}: use it with --host 127.0.0.1")
    if tls is not None:
        problem = ProxyTlsFiles.describe_user_certificate(tls)
        if problem:
            raise Failed(problem)

    async def listen(proxy: Proxy[Any]) -> None:
        with _opening(f"{host}:{port}"):
            await proxy.open(host, port, is_plaintext, is_open)
        if metrics:
            with _opening(metrics):
                await proxy.monitoring.open(*split_address(metrics))
        on_open(proxy.port)

    with closing(AuditLog(None)) as audit, asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(_serve(create, listen, tls, audit))


@contextmanager
def _opening(address: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise Failed(f"cannot listen at {address}: {error.strerror or error}") from None


async def _serve(
    create: ProxyFactory, listen: Callable[[Proxy[Any]], Awaitable[None]], tls: Tls | None, audit: Audit
) -> None:
    loop = asyncio.get_running_loop()
    stopped = asyncio.Event()
    certificates: ProxyTlsFiles | None = None
    watching: asyncio.Task[None] | None = None  # It reloads the TLS files when they change, and at SIGHUP.
    if tls is not None:
        certificates = ProxyTlsFiles(tls)
        certificates.audit = audit
        watching = loop.create_task(certificates.watch())
        loop.add_signal_handler(signal.SIGHUP, certificates.wake)
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stopped.set)
    proxy = create(certificates=certificates, audit=audit)
    try:
        await listen(proxy)
        await stopped.wait()
    finally:
        await proxy.close()
    if watching is not None:
        watching.cancel()
