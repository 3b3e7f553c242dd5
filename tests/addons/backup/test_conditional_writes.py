"""An S3 store without conditional writes is refused at once, whether it rejects or ignores them."""

import asyncio

import pytest

from shardkv_addons.backup.manifest import BackupError
from shardkv_addons.backup.retention.reserve import RESERVE_BYTES, write_reserve
from tests.addons.backup.object_servers import NAMES, Bucket, serving
from tests.addons.backup.s3_stores import patient, store_at  # noqa: F401


class IgnoringBucket(Bucket):
    def do_PUT(self):
        del self.headers["If-None-Match"]
        super().do_PUT()


def test_the_status_501_is_not_an_outage():
    async def scenario(store):
        await store.visit_names("chunks/", print)  # Only a store that has replied can have an outage.
        store.on_wait = pytest.fail
        await store.put_new(NAMES[0], b"")

    errors = [(501, "NotImplemented")] * 100
    with serving({}, errors=errors) as port, pytest.raises(BackupError, match="conditional writes"):
        asyncio.run(scenario(store_at(port)))


def test_a_store_that_ignores_the_condition_is_refused_each_time():
    with serving({}, bucket=IgnoringBucket) as port:
        for _ in range(2):
            with pytest.raises(BackupError, match=r"ignores.*conditional writes"):
                asyncio.run(write_reserve(store_at(port)))


def test_a_store_that_checks_the_condition_gets_its_reserve():
    kept = {}
    with serving(kept) as port:
        for _ in range(2):
            asyncio.run(write_reserve(store_at(port)))
    assert [len(data) for data in kept.values()] == [RESERVE_BYTES]
