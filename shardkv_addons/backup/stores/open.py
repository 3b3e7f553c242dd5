"""Opens a backup store by its URL."""

import os

from shardkv.wire.util.address import without_credentials
from shardkv.wire.util.extras import install_advice
from shardkv_addons.backup.manifest import BackupError
from shardkv_addons.backup.stores.store import DirectoryStore, Store


def open_store(url: str, endpoint: str = "", region: str = "", create: bool = True) -> Store:
    """Open the store at `file:///…`, at a path like `./backups`, or at `s3://bucket/prefix`.

    A bare name means a directory if one with that name exists. With `create`, a missing directory is created;
    commands that only read pass False. The store is not encrypted: encryption.py wraps it for that.
    Raises BackupError.
    """
    url = normalize_url(url)
    if url.startswith("file://"):
        return DirectoryStore(url, create)
    if not url.startswith("s3://"):
        raise BackupError(f"{url!r} is not the place of a backup: {_suggest_location(url)}")
    if without_credentials(url) != url:
        raise BackupError("the address has a login: AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY take it")
    try:
        # Imported here, because the packages are large and most commands do not need them.
        from shardkv_addons.backup.stores.object_store import open_object_store
    except ImportError:
        raise BackupError(describe_missing_packages()) from None
    return open_object_store(url, endpoint, region)


def describe_missing_packages() -> str:
    return f"backups need the packages obstore and boto3: {install_advice('backup')}"


def normalize_url(url: str) -> str:
    """Convert the path of a directory to an absolute `file://` URL."""
    url = url.rstrip("\r")  # The URL may come from an environment file with Windows line endings.
    is_path = url.startswith(("/", "./", "../")) or ("://" not in url and os.path.isdir(url))
    return f"file://{os.path.abspath(url)}" if is_path else url


def _suggest_location(typed: str) -> str:
    """Suggest a valid location for one that lacks a scheme or a leading path."""
    if not typed or ":" in typed or typed.startswith("~"):
        return "use /directory, ./directory or s3://bucket/prefix"
    return f"use ./{typed} for a directory, or s3://{typed} for a bucket"
