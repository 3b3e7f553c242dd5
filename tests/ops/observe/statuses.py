"""Builds overviews from status documents, as replicas send them, such as that of a small healthy cluster."""

from collections.abc import Mapping
from typing import Any

from shardkv.shardctrler.shard_map import Config, Group, Shard
from shardkv.wire.status import ReplicaStatus, Statuses
from shardkv.wire.util.document import Json
from shardkv_ops.observe.collecting.overview import Overview

Documents = Mapping[str, Json | None]
CONFIG = Config.of(
    2,
    [Shard(1, b"", b"m", 1, 1, 1), Shard(2, b"m", b"", 2, 2, 2)],
    [Group(1, ("a:1", "d:1")), Group(2, ("b:1",))],
)
FOLLOWER = {"role": "follower", "leader_seconds": 600, "config_num": 2}


def parsed(replicas: Documents) -> Statuses:
    return {address: ReplicaStatus.parse(reply) if reply else None for address, reply in replicas.items()}


def overview_of(config: Config, controllers: Documents, groups: Mapping[int, Documents] = {}) -> Overview:
    return Overview(config, parsed(controllers), {gid: parsed(group) for gid, group in groups.items()})


def totals_of(rows: Mapping[str, Mapping[str, Any]]) -> dict[str, int]:
    return {f"total_{kind}": sum(row.get(kind, 0) for row in rows.values()) for kind in ("reads", "writes")}


def leader(shards: dict[int, dict[str, Any]]) -> dict[str, Any]:
    rows = {str(shard): {"state": "SERVING", "epoch": shard} | row for shard, row in shards.items()}
    return {"role": "leader", "leader_seconds": 600, "config_num": 2, "shards": rows, **totals_of(rows)}


def cluster(**replicas: dict[str, Any] | None) -> Overview:
    """A healthy cluster, except for the given statuses of the replicas a1, a2 and b1."""
    each = {"a1": leader({1: {}}), "a2": FOLLOWER, "b1": leader({2: {}})} | replicas
    groups = {1: {"a:1": each["a1"], "d:1": each["a2"]}, 2: {"b:1": each["b1"]}}
    return overview_of(CONFIG, {"c:1": leader({})}, groups)
