"""Decides which files belong to an ephemeral local cluster, and deletes only those.

Two records decide that. The manifest lists the files that existed before the cluster (`Cluster.earlier_files`).
A replica's identity names its cluster and its engine, so it also protects data that has arrived later, or that
a manifest of 0.15 does not list.
"""

import os
import shutil
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from shardkv.wire.util.bounded_json import parse_json
from shardkv_ops.local.cluster import Cluster
from shardkv_ops.local.errors import ClusterError
from shardkv_ops.process.file_names import IDENTITY, LOG_FILE
from shardkv_ops.process.secret_file import MANIFEST, SECRET

# A proxy leaves only these files, and so does a replica that has failed to start.
FILES_WITHOUT_DATA = {LOG_FILE, f"{LOG_FILE}.1", ".lock"}


def record_earlier_files(cluster: Cluster, directories: Iterable[Path]) -> None:
    """Record what the new processes' directories have. Raises ClusterError for another cluster's replica."""
    for directory in filter(Path.exists, directories):
        if _has_other_replica(cluster, directory):
            raise ClusterError(
                f"{directory} has the data of another cluster: give the ephemeral cluster another --data"
            )
        cluster.earlier_files += [directory.name, *map(_name_in_manifest, directory.iterdir())]


def delete_own_files(cluster: Cluster) -> None:
    """Delete the files that a stopped cluster has created."""
    for process in cluster.processes:
        if not process.started_as:  # Keep the data of a process that a user started by hand.
            _clean_directory(cluster, Path(process.data))
    (cluster.directory / MANIFEST).unlink()
    has_other_replicas = any(_has_other_replica(cluster, path) for path in cluster.directory.glob("*/"))
    if SECRET not in cluster.earlier_files and not has_other_replicas:  # Those may need the secret.
        cluster.secret_file.unlink(missing_ok=True)


def _clean_directory(cluster: Cluster, directory: Path) -> None:
    with suppress(OSError):  # The directory may be missing, or keep earlier files.
        created = [path for path in directory.iterdir() if _name_in_manifest(path) not in cluster.earlier_files]
        has_data = any(path.name not in FILES_WITHOUT_DATA for path in created)
        if has_data and not _has_own_replica(cluster, directory):
            return
        for path in created:
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            else:
                path.unlink()
        if directory.name not in cluster.earlier_files:
            directory.rmdir()


def _name_in_manifest(path: Path) -> str:
    """The name of a file in a process's directory. It stays valid when the cluster is moved."""
    return f"{path.parent.name}/{path.name}"


def _has_own_replica(cluster: Cluster, directory: Path) -> bool:
    try:
        identity = parse_json((directory / IDENTITY).read_bytes())
        return bool(identity["cluster"] == cluster.cluster and identity["engine"] == "memory")
    except OSError, ValueError, KeyError, TypeError:
        return False


def _has_other_replica(cluster: Cluster, directory: Path) -> bool:
    return os.path.exists(directory / IDENTITY) and not _has_own_replica(cluster, directory)
