"""Uploads have a checksum if the bucket asks for one, as with Object Lock, and only then."""

import asyncio
from base64 import b64encode
from hashlib import sha256
from urllib.parse import parse_qs, urlsplit

import pytest

from shardkv_addons.backup.manifest import BackupError
from tests.addons.backup.object_servers import NAMES, Bucket, serving
from tests.addons.backup.s3_stores import patient, store_at  # noqa: F401

pytestmark = pytest.mark.versions

REJECTION = (
    b'<?xml version="1.0" encoding="UTF-8"?>\n<Error><Code>InvalidRequest</Code><Message>Content-MD5 OR '
    b"x-amz-checksum- HTTP header is required for Put Object requests with Object Lock parameters</Message>"
    b"</Error>"
)


class LockedBucket(Bucket):
    """It keeps each part of a multipart upload, and each rejected upload, as an object of its own."""

    def do_PUT(self):
        data = self.rfile.read(int(self.headers["Content-Length"]))
        if self.headers["x-amz-checksum-sha256"] != b64encode(sha256(data).digest()).decode():
            self.kept[f"rejected {self.path}"] = b""
            self._answer(400, REJECTION)
        elif self.headers["If-None-Match"] and self.path in self.kept:
            self._answer(412)
        else:
            self.kept[self.path] = data
            self._answer(200)

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"] or 0))
        is_completion = "uploadId" in parse_qs(urlsplit(self.path).query)
        self._answer(200, b"<R><ETag>x</ETag></R>" if is_completion else b"<R><UploadId>1</UploadId></R>")


class BucketWithoutChecksums(Bucket):
    def do_PUT(self):
        if any("checksum" in header for header in self.headers):
            self.errors.append((400, "InvalidArgument"))
        super().do_PUT()


def test_a_locked_bucket_rejects_only_the_first_upload():
    async def scenario(store):
        assert await store.put_new(NAMES[0], b"first")
        assert not await store.put_new(NAMES[0], b"again")
        await store.put(NAMES[1], b"second")

    kept = {}
    with serving(kept, bucket=LockedBucket) as port:
        asyncio.run(scenario(store_at(port)))
    assert list(kept.values()) == [b"", b"first", b"second"]


@pytest.mark.costly
@pytest.mark.parametrize(
    ("bucket", "size"), [(LockedBucket, 1), (LockedBucket, 6 << 20), (BucketWithoutChecksums, 1)]
)
def test_concurrent_first_uploads_succeed(bucket, size):
    async def scenario(store):
        await asyncio.gather(*(store.put(name, bytes(size)) for name in NAMES))

    kept = {}
    with serving(kept, bucket=bucket) as port:
        asyncio.run(scenario(store_at(port)))
    assert sum(map(len, kept.values())) == size * len(NAMES)


def test_a_store_that_rejects_the_checksum_too_fails_with_its_reason():
    with serving({}, errors=[(400, "MissingContentMD5")] * 2) as port, pytest.raises(BackupError, match="MD5"):
        asyncio.run(store_at(port).put(NAMES[0], b""))
