"""The state machine of a migration's source, and the requests with which a target pulls from it."""

from shardkv import shardkv_pb2 as pb
from shardkv.state.codec import cursor_to_pb
from shardkv.wire.kv import frames
from shardkv.wire.kv.features import LEVEL
from tests.state.one_machine import write
from tests.state.source_group import Source

ITEMS = [b"da", b"db", b"dc", b"dd", b"de", b"df"]


def request_from(cursor, **fields):
    fields = {"shard": 1, "epoch": 2, "gid": 1, "joined": 1, "can_finish": True, "level": LEVEL, **fields}
    return pb.PullRequest(**fields, **{"from": cursor_to_pb(cursor)})


def with_changes(*keys, level=0):
    """The machine of a source that had `ITEMS` when the migration began, and has written these keys since."""
    group = Source(len(ITEMS), level)
    group.apply([write(seq, frames.PUT, key, b"new") for seq, key in enumerate(keys, 100)])
    return group.machine
