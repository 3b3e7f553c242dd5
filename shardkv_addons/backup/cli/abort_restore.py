"""The command `admin abort-restore`. It is not in `restore.py`, which needs the servers' packages to load."""

import click

from shardkv.wire.util.text import plural
from shardkv_ops.cli.shared.options import cluster_options
from shardkv_ops.cli.shared.output import print_result
from shardkv_ops.cli.shared.session import with_session


@click.command("abort-restore")
@cluster_options("ok, shards", has_timeout=False)
def abort_restore(output: str) -> None:
    """Delete what an interrupted restore has written. Then open the shards to clients.

    \b
    Example:
      shardkv admin abort-restore
    """
    from shardkv_addons.backup.restoring.cluster_writer import abort

    shards = with_session(lambda session: abort(session.controller, session.dialer))
    line = f"{plural(shards, 'shard is', 'shards are')} empty and open to clients"
    print_result(output, {"ok": True, "shards": shards}, line if shards else "no restore is under way")
