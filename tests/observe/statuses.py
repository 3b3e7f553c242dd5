"""Builds overviews from status documents, as replicas send them."""

from __future__ import annotations

from collections.abc import Mapping

from shardkv.observe.collecting.overview import Overview
from shardkv.shardctrler.shard_map import Config
from shardkv.wire.status import ReplicaStatus, Statuses
from shardkv.wire.util.document import Json

Documents = Mapping[str, Json | None]


def parsed(replicas: Documents) -> Statuses:
    return {address: ReplicaStatus.parse(reply) if reply else None for address, reply in replicas.items()}


def overview_of(config: Config, controllers: Documents, groups: Mapping[int, Documents] = {}) -> Overview:
    return Overview(config, parsed(controllers), {gid: parsed(group) for gid, group in groups.items()})
