"""Where a store's interfaces listen."""

from pathlib import Path
from typing import Any, NamedTuple

from shardkv_ops.process.secret_file import SECRET

HOST = "127.0.0.1"
TIMEOUT_SECONDS = 60.0  # Of each call that has none by default.


class Site(NamedTuple):
    leader: str  # Of etcd, or of the first group.
    controllers: str = ""  # They are separated by commas. etcd has none.
    groups: int = 1
    http_port: int = 0
    redis_port: int = 0
    secret_file: str = ""  # Backups and restores need it.

    @classmethod
    def of_cluster(cls, manifest: dict[str, Any]) -> Site:
        """What a command needs to know of the cluster with this cluster.json."""
        secret_file = str(Path(manifest["directory"], SECRET))
        return cls("", ",".join(manifest["controllers"]), len(manifest["groups"]), secret_file=secret_file)
