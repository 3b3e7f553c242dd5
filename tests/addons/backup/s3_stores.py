"""Opens backup stores at a local S3 server (`object_servers.py`), with test credentials and short retries."""

import pytest

from shardkv_addons.backup.stores import object_store
from shardkv_addons.backup.stores.open import open_store
from shardkv_addons.backup.stores.store import Store


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """This applies to all tests of a module that imports it."""
    for name in ("ACCESS_KEY_ID", "SECRET_ACCESS_KEY"):
        monkeypatch.setenv(f"AWS_{name}", "test")
    monkeypatch.setattr(object_store, "RETRIES", {"max_retries": 0})
    monkeypatch.setattr(object_store, "RETRY_SECONDS", 0.01)


def store_at(port: int, scheme: str = "http") -> Store:
    return open_store("s3://bucket/place", f"{scheme}://127.0.0.1:{port}", "us-east-1")
