"""The time to live (TTL) of a key as a command-line argument."""

import click

from shardkv.wire.kv.ttl import MAX_TTL_MS, MIN_TTL_MS
from shardkv_ops.cli.shared.common import Duration

TTL_SECONDS = Duration(MIN_TTL_MS / 1000, MAX_TTL_MS // 1000)
ttl_option = click.option(
    "--ttl", type=TTL_SECONDS, help="Time to live: seconds, or a duration such as 250ms, 5m, 12h or 7d."
)
