"""Builds the groups and revocations that tests send to the controllers."""

from __future__ import annotations

from shardkv.shardctrler import shardctrler_pb2 as pb

LONG_ADDRESSES = [f"{'a' * 240}-{n}.example:7400" for n in range(8)]


def far_group(gid: int) -> pb.Group:
    return pb.Group(gid=gid, addresses=[f"{gid}-{address}" for address in LONG_ADDRESSES])


def request(*numbers, user="", **fields):
    return pb.Revoke(certificates=[pb.Revocation(id=n.to_bytes(16), user=user) for n in numbers], **fields)
