"""Keeps a second cluster from writing to a location.

The first backup or archived log records its cluster, because it names the random incarnations of the groups. So
the locations of earlier releases have an owner too. One that two clusters have shared accepts both.
"""

from collections.abc import Iterable, Set
from contextlib import suppress

from shardkv_addons.backup.history.archive import ArchivedGroup, list_series, read_all_ends
from shardkv_addons.backup.manifest import BackupError, Damaged
from shardkv_addons.backup.retention import catalog
from shardkv_addons.backup.stores.clusters import GroupIdentity, groups_of
from shardkv_addons.backup.stores.store import Store


class ForeignArchive(BackupError, kind="ForeignArchive"):
    """The store has the backups or the archive of another cluster."""

    def __init__(self, store: Store, what: str, incarnations: Set[GroupIdentity]) -> None:
        reason = f"{store.url}: {what}: use a separate URL for each cluster, also for a restored one"
        if not incarnations:
            reason += ". If the controllers have lost the map, run `shardkv admin rebuild-map` first"
        super().__init__(reason)


def has_own_group(archived: Iterable[ArchivedGroup], incarnations: Set[GroupIdentity]) -> bool:
    """Whether these groups are of the cluster that has these incarnations.

    Incarnations are random, so one match identifies the cluster. The others need not match, because `admin
    rebuild-map` forgets the groups that had left.
    """
    return any((group.gid, int(group.incarnation, 16)) in incarnations for group in archived)


async def check_own_location(store: Store, cluster: str, incarnations: Set[GroupIdentity]) -> None:
    """Raise ForeignArchive if the store has only another cluster's backups or logs. Raises BackupError."""
    if has_own_group(await list_series(store, cluster), incarnations):
        return
    foreign = ""
    for name in sorted(await catalog.manifest_names(store), reverse=True):
        with suppress(Damaged):  # A corrupt manifest must not prevent the backup that replaces it.
            manifest = await catalog.read_manifest(store, name)
            if not groups_of(manifest).isdisjoint(incarnations):
                return
            foreign = foreign or f"backup {manifest.id} belongs to another cluster, named {manifest.cluster!r}"
    for name in sorted(await store.directories("archive/")):
        archived = await read_all_ends(store, name)
        if has_own_group(archived, incarnations):
            return  # This cluster's archiver has written its first object since the first listing.
        if archived:
            foreign = foreign or f"the archive belongs to another cluster, named {name!r}"
    if foreign:
        raise ForeignArchive(store, foreign, incarnations)
