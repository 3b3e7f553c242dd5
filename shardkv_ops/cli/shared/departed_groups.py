"""Prints the groups that have left the map, for `status` and `admin leave`."""

from collections.abc import Collection

from shardkv_ops.cli.shared.options import find_local_cluster
from shardkv_ops.cli.shared.output import print_line
from shardkv_ops.observe.diagnosing.departed import DepartedGroup


def print_departed(departed: Collection[DepartedGroup]) -> None:
    """Print whether each group can be stopped, and for a group of a local cluster, with which command."""
    cluster = find_local_cluster() if departed else None
    for group in departed:
        print_line(str(group))
        if group.can_stop and cluster is not None and group.gid in cluster.gids():
            print_line(f"`{cluster.stop_command(group.gid)}` stops them")
