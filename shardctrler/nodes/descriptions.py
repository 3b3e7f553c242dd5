"""What any controller tells an operator about the nodes, from the replicated state alone."""

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.balance.state import BALANCER_USER
from shardkv.shardctrler.nodes.constants import CONTROLLERS
from shardkv.shardctrler.nodes.state import RUNNING, NodeTable, changed


def controller_nodes(table: NodeTable) -> list[str]:
    """The addresses of the nodes that run the controllers."""
    own = (each for each in table.replicas.values() if each.gid == CONTROLLERS and each.state in RUNNING)
    return sorted({table.nodes[each.node].address for each in own if each.node in table.nodes})


def encoded_events(table: NodeTable, with_users: bool) -> list[bytes]:
    """The history of the nodes. The planner's own name is shown to everyone."""
    encoded = []
    for event in table.events:
        if not with_users and event.user != BALANCER_USER:
            event = changed(event, user="")
        encoded.append(event.SerializeToString())
    return encoded


def leave_note(before: pb.Settings, after: pb.Settings) -> str:
    """Say if a leave has fixed the number of groups (`NodeTable.record_leave`), and how to undo that."""
    was_fixed_there = before.HasField("groups") and before.groups == after.groups
    if not after.HasField("groups") or was_fixed_there:
        return ""
    effect = "restores the number" if before.groups else "lets it follow the slots again"
    return (
        f"the planner stops adding groups, because the number of groups is now fixed at {after.groups}: "
        f"`shardkv admin node groups {before.groups}` {effect}"
    )
