"""Pruning deletes an archive's segments in bulk, and copes with stores that fail for some or all of them."""

import asyncio
import re
from unittest import mock

import pytest

from shardkv_addons.backup.manifest import BackupError
from shardkv_addons.backup.retention import catalog
from shardkv_addons.backup.stores import store as stores
from shardkv_addons.backup.stores.encryption import BackupKey, EncryptedStore
from tests.addons.backup.object_servers import Bucket, serving
from tests.addons.backup.s3_stores import (
    patient,  # noqa: F401
    store_at,
)

pytestmark = pytest.mark.versions


def segments(count):
    return [f"archive/c/1-a/{n:04x}-{n:04x}-ab" for n in range(count)]


def objects(names):
    return {f"/bucket/place/{name}": b"" for name in names}


def prune(store, names):
    """Return how often the lock was checked, which is once for each request that has succeeded."""
    lock = mock.AsyncMock()
    asyncio.run(catalog._delete_segments(store, names, lock))
    return lock.check.await_count


def bulk_bucket(failing=None, is_permanent=False):
    """A bucket with bulk deletion, in which the object `failing` has an error."""

    class Bulk(Bucket):
        def do_POST(self):
            body = self.rfile.read(int(self.headers["Content-Length"])).decode()
            results = ""
            for key in re.findall("<Key>(.*?)</Key>", body):
                if key == f"place/{failing}":
                    results += f"<Error><Key>{key}</Key><Code>InternalError</Code><Message>No</Message></Error>"
                else:
                    self.kept.pop(f"/bucket/{key}", None)
                    results += f"<Deleted><Key>{key}</Key></Deleted>"
            self._answer(200, f"<DeleteResult>{results}</DeleteResult>".encode())

        def do_DELETE(self):
            if is_permanent and self.path.endswith(failing):
                self._answer(403, b"<Error><Code>AccessDenied</Code><Message>Denied</Message></Error>")
            else:
                super().do_DELETE()

    return Bulk


@pytest.mark.parametrize(("count", "requests"), [(0, 0), (1000, 1), (1001, 2)])
def test_one_request_deletes_a_thousand_segments(count, requests):
    *unneeded, needed = names = segments(count + 1)
    kept = objects(names)
    with serving(kept, bucket=bulk_bucket()) as port, mock.patch.object(Bucket, "do_DELETE") as single:
        assert prune(EncryptedStore(store_at(port), BackupKey(bytes(32))), unneeded) == requests
    assert kept == objects([needed]) and not single.called


def test_a_store_without_bulk_deletion_is_pruned_one_segment_at_a_time():
    kept = objects(segments(5))
    with serving(kept) as port:
        assert prune(store_at(port), segments(5)) == 5
    assert not kept


def test_only_the_batch_that_has_partly_failed_is_repeated_singly(monkeypatch):
    monkeypatch.setattr(catalog, "MAX_BULK_DELETE", 4)
    names = segments(12)
    kept = objects(names)
    with serving(kept, bucket=bulk_bucket(names[1])) as port:
        assert prune(store_at(port), names) == 4 + 2
    assert not kept


def test_an_error_names_the_segment_that_cannot_be_deleted():
    names = segments(3)
    with (
        serving(objects(names), bucket=bulk_bucket(names[1], is_permanent=True)) as port,
        pytest.raises(BackupError, match=f"{names[1]} was not deleted.*Denied"),
    ):
        prune(store_at(port), names)


def test_a_directory_is_synced_once_and_a_failed_deletion_can_be_repeated(tmp_path):
    store = stores.DirectoryStore(f"file://{tmp_path}", create=False)
    first, blocked, last = names = segments(3)
    (tmp_path / blocked).mkdir(parents=True)
    for name in (first, last):
        asyncio.run(store.put(name, b""))
    with pytest.raises(BackupError, match=f"{blocked} was not deleted"):
        prune(store, names)
    (tmp_path / blocked).rmdir()
    with mock.patch.object(stores, "sync_directory") as sync:
        assert prune(store, names) == 1
    assert sync.call_count == 1 and not any((tmp_path / first).parent.iterdir())
