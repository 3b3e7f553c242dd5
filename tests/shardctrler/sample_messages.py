"""Builds the groups, revocations and rebuilt maps that tests send to the controllers."""

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.recovery.rebuild import plan_with_reassignment

LONG_ADDRESSES = [f"{'a' * 240}-{n}.example:7400" for n in range(8)]


def far_group(gid: int) -> pb.Group:
    return pb.Group(gid=gid, addresses=[f"{gid}-{address}" for address in LONG_ADDRESSES])


def request(*numbers, user="", **fields):
    return pb.Revoke(certificates=[pb.Revocation(id=n.to_bytes(16), user=user) for n in numbers], **fields)


def plan(found, num, next_shard) -> pb.Rebuild:
    """The log command that rebuilds the map from what the groups hold."""
    message, _ = plan_with_reassignment(found, num, next_shard, data_is_lost=False)
    return message
