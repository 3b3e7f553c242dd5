"""The table of nodes, which `status` and `admin node list` print."""

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.wire.util.text import format_size
from shardkv_ops.cli.shared.output import print_table
from shardkv_ops.observe.diagnosing.node_summary import node_rows

HEADERS = ("node", "state", "zone", "slots", "leaders", "controller", "spare disk", "id")


def print_nodes(listed: pb.NodeList) -> None:
    """Print the table of nodes, if there are any."""
    rows = [
        (
            row["address"],
            row["state"],
            row["zone"] or "-",
            f"{row['used_slots']} of {row['slots']}",
            row["leaders"],
            "yes" if row["has_controller"] else "-",
            format_size(row["spare_bytes"]) if row["is_reachable"] else "-",
            row["id"],
        )
        for row in node_rows(listed)
    ]
    if rows:
        print_table(HEADERS, rows)
