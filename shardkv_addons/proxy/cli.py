"""What the commands `serve redis` and `serve http` share: their options, their start and their first output."""

from collections.abc import Callable
from functools import partial
from typing import Any

import click

from shardkv.wire.rpc.resolver import is_loopback
from shardkv.wire.security.other_machines import OPEN_VARIABLE
from shardkv.wire.util.address import bare_host, single_address
from shardkv_ops.cli.interface import Invocation
from shardkv_ops.cli.shared.common import (
    parsed_with,
)


def _parse_host(context: click.Context, parameter: click.Parameter, value: str) -> str:
    """Validate a host. Reject an empty one, as from an unset variable, which would mean every interface."""
    try:
        return bare_host(value)
    except ValueError as error:
        raise click.BadParameter(f"{error}; 0.0.0.0 is every interface") from None


def proxy_address_options(default_port: int) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """The options that both proxies begin with: where they listen, and where the cluster is."""
    port_option = click.option(
        "--port",
        type=click.IntRange(0, 65535),
        default=default_port,
        show_default=True,
        # Kubernetes sets SHARDKV_REDIS_PORT to a URL if there is a service `shardkv-redis`, and so for HTTP.
        allow_from_autoenv=False,
        help="Port to listen on.",
    )
    host_option = click.option(
        "--host",
        default="127.0.0.1",
        callback=_parse_host,
        show_default=True,
        help="Address to listen on. Without TLS, tokens and data travel unencrypted.",
    )
    controllers_option = click.option(
        "--controllers",
        envvar="SHARDKV_CONTROLLERS",
        metavar="HOST:PORT,…",
        help="Addresses of the controllers. By default ./data/cluster.json names them.",
    )
    plaintext_option = click.option(
        "--plaintext",
        is_flag=True,
        help="Serve clients without TLS, and use it only to the cluster. --host must be a loopback address.",
    )
    metrics_option = click.option(
        "--metrics",
        callback=parsed_with(lambda address: address and single_address(address)),
        metavar="HOST:PORT",
        help="Serve /metrics, /ready and /health at this address, without TLS or a login.",
    )
    open_option = click.option(
        "--no-access-control",
        is_flag=True,
        envvar=OPEN_VARIABLE,
        help=f"Serve other machines even while access control is off. {OPEN_VARIABLE}=1 does the same.",
    )
    return lambda command: port_option(
        host_option(controllers_option(plaintext_option(open_option(metrics_option(command)))))
    )


def serve_proxy(
    invocation: Invocation,
    protocol: str,
    create: Callable[..., Any],
    *,
    host: str,
    port: int,
    plaintext: bool,
    no_access_control: bool,
    metrics: str | None,
) -> None:
    """Run the proxy that `create` makes from the controllers and the timeout. The keywords are its options."""
    from shardkv_addons.proxy.run import run_proxy

    invocation.prepare_server()
    tls = invocation.tls
    run_proxy(
        partial(create, invocation.controllers, invocation.timeout),
        host,
        port,
        tls,
        partial(_announce, protocol, host, tls is not None, no_access_control, invocation.output),
        is_plaintext=plaintext,
        is_open=no_access_control,
        metrics=metrics,
    )


def _announce(protocol: str, host: str, has_tls: bool, is_open: bool, output: str, port: int) -> None:
    """Print a proxy's address, and warn if other machines can reach it."""
    at = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    click.echo(f"{protocol} clients are served at {at}", err=output == "json")
    if is_loopback(host):
        return
    if not has_tls:
        click.echo(
            f"! {at} is open to other machines WITHOUT TLS, so anyone on the network path can read tokens "
            "and data: start it with --tls-cert, --tls-key and --tls-ca",
            err=True,
        )
    if is_open:
        click.echo(
            f"! anyone who reaches {at} can read and change everything while access control is off: "
            "`shardkv admin access enable` switches it on",
            err=True,
        )
