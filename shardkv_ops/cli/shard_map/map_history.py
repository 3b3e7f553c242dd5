"""The command `admin history`, which shows the last changes of the shard map."""

from dataclasses import asdict

import click

from shardkv_ops.admin.shard_map.map_history import read_history
from shardkv_ops.cli.shared.options import cluster_options
from shardkv_ops.cli.shared.output import (
    print_json,
    print_table,
)
from shardkv_ops.cli.shared.session import with_session

# The default number of changes that `history` shows.
DEFAULT_HISTORY_LENGTH = 20


@click.command()
@click.option(
    "--last",
    type=click.IntRange(1, 10_000),
    default=DEFAULT_HISTORY_LENGTH,
    show_default=True,
    help="Number of changes to show.",
)
@cluster_options("changes (a list of at_ms, by, num, what, why; at_ms is null and by empty if unknown)")
def history(last: int, timeout: float, output: str) -> None:
    """Show the last changes of the map, with time and user. Automatic changes have their reasons.

    In a cluster of nodes, this includes the planner's last steps, which have no configuration number.

    \b
    Example:
      shardkv admin history --last 5
    """
    entries = with_session(lambda session: read_history(session, last, timeout))
    if output == "json":
        print_json({"changes": [asdict(entry) for entry in entries]})
        return
    print_table(
        ("configuration", "when", "user", "change", "reason"),
        [(each.num or "-", each.when, each.by or "-", each.what, each.why) for each in entries],
    )
