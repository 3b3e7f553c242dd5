"""The command `serve redis`."""

from functools import partial
from typing import Any

import click

from shardkv_addons.proxy.cli import proxy_address_options, serve_proxy
from shardkv_addons.resp import PREFIX
from shardkv_ops.cli.interface import Invocation, server_command
from shardkv_ops.cli.shared.common import (
    PrintableText,
    Seconds,
)


@click.command()
@proxy_address_options(default_port=6379)
@click.option(
    "--prefix",
    type=PrintableText(),
    default=PREFIX,
    show_default=True,
    help="Prefix of the keys of Redis clients in the cluster. The number of the database follows it.",
)
@click.option(
    "--timeout",
    type=Seconds(),
    default=4.0,
    show_default=True,
    help=(
        "Timeout of each command in seconds. Keep it below the clients' socket_timeout, after which they retry."
    ),
)
@server_command
def redis(invocation: Invocation, prefix: str, **options: Any) -> None:
    """Run the Redis proxy, so that Redis clients can use the cluster.

    Consecutive commands of a pipeline share round trips. At SIGTERM, the proxy replies to the commands that
    have arrived, and then exits, which takes at most 8 seconds.

    In a transaction, each key counts as at most one read and one write. So a transaction can set 16,000 keys
    across two groups, or increment 8,192 keys in one group.

    DEL can have any size. It is atomic up to about 8,000 keys with 64 MiB of values, and its count is always
    exact.

    \b
    Example, beside an application:
      shardkv serve redis --port 6379 --controllers c1:7400,c2:7400,c3:7400
    """
    from shardkv_addons.resp.proxy import RedisProxy

    serve_proxy(invocation, "Redis", partial(RedisProxy, prefix=prefix), **options)
