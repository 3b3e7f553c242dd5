"""Arranges and inspects the model of a cluster of nodes, in which every step succeeds at once."""

from collections import Counter

from bench.node_planner import Model
from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.state import RUNNING, changed
from shardkv_ops.planning.options import REPLACE_AFTER_SECONDS

DEAD = REPLACE_AFTER_SECONDS
State = pb.Assignment


def settled(slots, zones=()):
    model = Model(slots, zones)
    model.settle()
    return model


def running(model):
    return [each for each in model.table.replicas.values() if each.state in RUNNING]


def loads(model):
    counts = Counter(each.node for each in running(model) if each.gid)
    return [counts[id] for id in model.nodes]


def joining(model):
    return [each for each in running(model) if each.state == pb.Assignment.JOINING]


def fix_groups(model, count):
    model.table.settings = changed(model.table.settings, groups=count)


def abandon(model, node, **fields):
    """Add a replica of group 1 that was given up on this node."""
    number = model.table.settings.next_replica
    kept = State(gid=1, replica=number, node=node, address=f"n{node}:7499", state=State.KEPT, **fields)
    settings = changed(model.table.settings, next_replica=number + 1)
    model.table.apply(pb.NodeChange(replicas=[kept], settings=settings), 0)
    return kept
