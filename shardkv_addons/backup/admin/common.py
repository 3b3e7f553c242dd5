"""What the operations that write, restore and archive backups share."""

from collections.abc import Callable

from shardkv.wire.security.auth import Login, Operator
from shardkv.wire.util.text import format_time
from shardkv_addons.backup.manifest import Manifest
from shardkv_addons.backup.stores.store import Store
from shardkv_ops.admin.session import Session

CONTROLLER_TIMEOUT_SECONDS = 10.0  # The timeout of one request to the controllers.

# Such a function returns the login that encrypts secrets in transit, or None if TLS does that. It is called for
# each use, because the cluster's secret may be renewed during a long operation.
FindLogin = Callable[[], Login | Operator | None]


async def create_store(session: Session, open_for_writing: Callable[[], Store]) -> Store:
    """Open a store for writing, but only once the cluster has replied, so that no empty store is left behind.

    Raises BackupError, ControllerUnavailable.
    """
    await session.controller.query(None, CONTROLLER_TIMEOUT_SECONDS)
    return open_for_writing()


def describe_newer_archive(manifest: Manifest) -> str:
    return f"the archive is newer than backup {manifest.id}, which shows {format_time(manifest.time_ms)}"
