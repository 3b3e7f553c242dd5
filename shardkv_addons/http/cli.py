"""The command `serve http`."""

from functools import partial
from importlib.util import find_spec
from typing import Any

import click

from shardkv.wire.util.address import HTTP_PORT
from shardkv.wire.util.extras import install_advice
from shardkv_addons.proxy.cli import proxy_address_options, serve_proxy
from shardkv_ops.admin.errors import Failed
from shardkv_ops.cli.interface import Invocation, server_command
from shardkv_ops.cli.shared.common import (
    PrintableText,
    Seconds,
)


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
@server_command
def http(invocation: Invocation, host_names: tuple[str, ...], **options: Any) -> None:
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

    serve_proxy(invocation, "HTTP", partial(HttpProxy, host_names=(options["host"], *host_names)), **options)
