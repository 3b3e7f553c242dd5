"""Both kinds of store tell a lack of space from other failures, so that the schedule can prune."""

import asyncio
import errno
from unittest import mock

import pytest

from shardkv_addons.backup.manifest import BackupError
from shardkv_addons.backup.stores import store
from tests.addons.backup.object_servers import NAMES, serving
from tests.addons.backup.s3_stores import patient, store_at  # noqa: F401


@pytest.mark.parametrize("error", [(507, "Full"), (403, "QuotaExceeded"), (403, "AccessDenied")])
def test_a_full_bucket_fails_at_once(error):
    with serving({}, errors=[error]) as port, pytest.raises(BackupError) as failed:
        asyncio.run(store_at(port).put_new(NAMES[0], b""))
    assert (failed.type is store.StoreFull) == (error[1] != "AccessDenied")


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EDQUOT, errno.EIO])
def test_a_full_directory_is_recognized(number, tmp_path, monkeypatch):
    monkeypatch.setattr(store, "write_atomically", mock.Mock(side_effect=OSError(number, "it has failed")))
    with pytest.raises(BackupError) as failed:
        asyncio.run(store.DirectoryStore(f"file://{tmp_path}", create=False).put(NAMES[0], b""))
    assert (failed.type is store.StoreFull) == (number != errno.EIO)
