"""The command `serve http`."""

from functools import partial
from importlib.util import find_spec

import click

from shardkv.wire.util.address import HTTP_PORT
from shardkv.wire.util.extras import install_advice
from shardkv_addons.proxy.cli import announce_proxy, proxy_address_options, rotate_proxy_log
from shardkv_ops.admin.errors import Failed, convert_errors
from shardkv_ops.cli.shared.common import (
    PrintableText,
    Seconds,
    handle_errors,
    output_option,
)
from shardkv_ops.cli.shared.options import find_controllers, find_tls, tls_options


@click.command()
@proxy_address_options(default_port=HTTP_PORT)
@click.option(
    "--allow-host",
    "host_names",
    type=PrintableText(),
    multiple=True,
    metavar="NAME",
    help="Host name under which clients reach the proxy without TLS, besides localhost. Repeat it for several.",
)
@click.option(
    "--timeout",
    type=Seconds(),
    default=10.0,
    show_default=True,
    help="Timeout in seconds of each request that has no header Connect-Timeout-Ms.",
)
@tls_options
@output_option
@handle_errors
def http(
    port: int,
    host: str,
    controllers: str | None,
    plaintext: bool,
    no_access_control: bool,
    metrics: str | None,
    host_names: tuple[str, ...],
    timeout: float,
    output: str,
) -> None:
    """Run the HTTP proxy, so that HTTP clients can use the cluster.

    It serves keys at /v1/kv/KEY, and every method of the gRPC service KV by the Connect protocol. The routes
    are described at /v1/openapi.json.

    \b
    Example, beside an application:
      shardkv serve http --port 7480 --controllers c1:7400,c2:7400,c3:7400
    """
    if find_spec("aiohttp") is None:
        raise Failed(f"the HTTP proxy needs the package aiohttp: {install_advice('web')}")
    from shardkv_addons.http.proxy import HttpProxy
    from shardkv_addons.proxy.run import CannotOpen, run_proxy

    rotate_proxy_log()
    tls = find_tls()
    create = partial(HttpProxy, find_controllers(controllers), timeout, (host, *host_names))
    announce = partial(announce_proxy, "HTTP", host, tls is not None, no_access_control, output)
    with convert_errors(CannotOpen, Failed):
        run_proxy(
            create,
            host,
            port,
            tls,
            announce,
            is_plaintext=plaintext,
            is_open=no_access_control,
            metrics=metrics,
        )
