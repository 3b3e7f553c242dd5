"""Tells apart the clusters whose backups share a store.

A name is not enough, because a cluster that is founded again with the same certificates has the same name. So a
cluster is identified by the random incarnations of its groups.

Clusters with the same name are *namesakes*. Two backups with one cluster name are of the same cluster if they
share a group. If they share none, the groups' registrations of their joins in the later backup's shard map
decide: they also list the groups that the cluster once had.

Operators select a cluster by its *label*: NAME, or NAME/INCARNATION if it has a namesake.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass

from google.protobuf.message import DecodeError

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.machine import ANY_INCARNATION
from shardkv_addons.backup.manifest import Damaged, Manifest
from shardkv_addons.backup.stores.store import Store

GroupIdentity = tuple[int, int]  # A group's number and its incarnation.


@dataclass
class BackedUpCluster:
    """One cluster, and its backups in a store."""

    name: str
    backups: list[Manifest]  # The oldest comes first.
    groups: set[GroupIdentity]  # The groups of all these backups.
    has_namesake: bool = False  # Whether the store has another cluster with this name.

    @property
    def label(self) -> str:
        """The text that selects only this cluster in its store."""
        if not self.has_namesake:
            return self.name
        first_group = min(self.groups, default=(0, 0))
        return self._long_label(first_group)

    def is_called(self, label: str) -> bool:
        """A long label is accepted even without a namesake, so that it outlives the namesake's backups."""
        return label == self.name or label in map(self._long_label, self.groups)

    def _long_label(self, group: GroupIdentity) -> str:
        _, incarnation = group
        return f"{self.name}/{incarnation:016x}"


def groups_of(manifest: Manifest) -> set[GroupIdentity]:
    return {(gid, int(group.incarnation, 16)) for gid, group in manifest.all_groups()}


def registered_groups(config: pb.Config) -> set[GroupIdentity]:
    """The groups that a cluster has or once had. The result is empty for a state that 0.8 has exported."""
    return {
        (record.gid, record.incarnation)
        for record in config.claims
        if record.incarnation not in (0, ANY_INCARNATION)
    }


async def group_by_cluster(store: Store, manifests: Iterable[Manifest]) -> list[BackedUpCluster]:
    """Assign each backup to its cluster. Raises BackupError."""
    clusters: list[BackedUpCluster] = []
    # In this order, a backup shares a group with its predecessor, unless all groups were replaced in between.
    for manifest in sorted(manifests, key=lambda each: (each.config_num, each.time_ms)):
        namesakes = [cluster for cluster in clusters if cluster.name == manifest.cluster]
        owner = await _find_owner(store, manifest, namesakes)
        if owner is None:
            owner = BackedUpCluster(manifest.cluster, [], set())
            clusters.append(owner)
        owner.backups.append(manifest)
        owner.groups |= groups_of(manifest)
    name_counts = Counter(cluster.name for cluster in clusters)
    for cluster in clusters:
        cluster.backups.sort(key=lambda each: each.time_ms)
        cluster.has_namesake = name_counts[cluster.name] > 1
    return clusters


async def cluster_labels(store: Store, manifests: Iterable[Manifest]) -> dict[str, str]:
    """The label of each backup's cluster, by the backup's id. Raises BackupError."""
    clusters = await group_by_cluster(store, manifests)
    return {manifest.id: cluster.label for cluster in clusters for manifest in cluster.backups}


async def _find_owner(
    store: Store, manifest: Manifest, namesakes: list[BackedUpCluster]
) -> BackedUpCluster | None:
    """The cluster among `namesakes` to which the backup belongs, or None if it is of a new one."""
    for cluster in namesakes:
        if cluster.groups & groups_of(manifest):
            return cluster
    for cluster in namesakes:
        if _has_replaced_groups(cluster, manifest, await read_config(store, manifest)):
            return cluster
    return None


def _has_replaced_groups(cluster: BackedUpCluster, manifest: Manifest, config: pb.Config) -> bool:
    """Whether a backup that has none of a cluster's known groups is of that cluster nevertheless."""
    if config.claims:
        return bool(cluster.groups & registered_groups(config))
    # Controllers up to 0.8 export no former groups. But replacements have joined after the previous backup,
    # whereas a new cluster numbers its configurations, and usually its groups, from 1 again.
    previous = cluster.backups[-1]
    if manifest.time_ms <= previous.time_ms or manifest.config_num <= previous.config_num:
        return False
    if config.groups:
        return all(group.joined > previous.config_num for group in config.groups)
    return manifest.groups.keys().isdisjoint(previous.groups)


async def had_left_before(store: Store, manifest: Manifest, gid: int, joined: int) -> bool:
    """Whether a group that this backup lacks had left by then, and so was drained. Raises BackupError.

    `joined` is the configuration of the group's last join.
    """
    if joined > manifest.config_num:
        return False
    # A backup also lacks a group of its map that has not registered its join yet.
    config = await read_config(store, manifest)  # It is empty if it is unreadable, which proves nothing.
    return bool(config.groups) and all((group.gid, group.joined) != (gid, joined) for group in config.groups)


async def read_config(store: Store, manifest: Manifest) -> pb.Config:
    """The shard map in a backup, or an empty one if it is absent or corrupt."""
    if not manifest.controllers:
        return pb.Config()
    try:
        return pb.ExportedState.FromString(await store.get_chunk(manifest.controllers)).config
    except Damaged, DecodeError:
        return pb.Config()
