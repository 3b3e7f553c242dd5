"""Builds overviews of two groups with one replica each, whose statuses may differ from the map."""

from shardkv.shardctrler.shard_map import Config, Group, Shard
from tests.ops.observe.statuses import overview_of

CONFIG = Config.of(
    2, [Shard(1, b"", b"m", 1, 1, 1), Shard(2, b"m", b"", 2, 2, 2)], [Group(1, ("a:1",)), Group(2, ("b:1",))]
)


def row(state, start=None, end=b"", **fields):
    span = {} if start is None else {"start": start.hex(), "end": end.hex()}
    return {"state": state} | span | fields


def leader(shards, **fields):
    return {"role": "leader", "config_num": 2, "shards": {str(id): shards[id] for id in shards}} | fields


def cluster(first, second):
    return overview_of(CONFIG, {"c:1": leader({})}, {1: {"a:1": first}, 2: {"b:1": second}})
