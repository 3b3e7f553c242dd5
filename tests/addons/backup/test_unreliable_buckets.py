"""S3 stores that execute a failed deletion later, or that end a listing early."""

import asyncio
from unittest import mock
from urllib.parse import parse_qs, urlsplit

import pytest

from shardkv_addons.backup.archiving.archiver import Archiver
from shardkv_addons.backup.archiving.watermarks import NAMES_PER_ROUND
from shardkv_addons.backup.manifest import BackupError
from shardkv_addons.backup.restoring.restore_point import LATEST, choose_restore_point
from shardkv_addons.backup.retention import catalog
from shardkv_addons.backup.retention.removal_notices import AnnouncedRemovals
from shardkv_addons.backup.stores import object_store
from shardkv_addons.backup.stores.encryption import BackupKey, EncryptedStore, check_store_key
from shardkv_addons.backup.stores.object_store import PAGE_OBJECTS, RETRIES
from tests.addons.backup.archived_logs import Cluster, made, puts, single_group_log
from tests.addons.backup.large_cluster import LargeCluster
from tests.addons.backup.object_servers import NAMES, Bucket, serving
from tests.addons.backup.s3_stores import (
    patient,  # noqa: F401
    store_at,
)
from tests.helpers.runners import on_a_real_loop

pytestmark = [pytest.mark.costly, pytest.mark.versions]

DELETE_MARKER = None


class VersionedBucket(Bucket):
    """Like SeaweedFS 4.18, it counts delete markers toward a page, and takes a short page for the last one."""

    def do_GET(self):
        query = {name: value for name, (value,) in parse_qs(urlsplit(self.path).query).items()}
        if "list-type" not in query:
            return super().do_GET()
        prefix, after = query["prefix"], query.get("continuation-token", "")
        objects = {path.removeprefix("/bucket/"): data for path, data in list(self.kept.items())}
        names = sorted(name for name in objects if name.startswith(prefix) and name > after)
        page = [name for name in names[:PAGE_OBJECTS] if objects[name] is not DELETE_MARKER]
        if "delimiter" in query:
            found = {prefix + name.removeprefix(prefix).partition("/")[0] for name in names}
            body = "".join(f"<CommonPrefixes><Prefix>{name}/</Prefix></CommonPrefixes>" for name in found)
        else:
            modified = "<LastModified>2026-11-25T00:00:00.000Z</LastModified>"
            body = "".join(f"<Contents><Key>{name}</Key><Size>1</Size>{modified}</Contents>" for name in page)
            if len(page) == PAGE_OBJECTS:
                body += f"<NextContinuationToken>{page[-1]}</NextContinuationToken>"
            self.on_page()
        self._answer(200, f"<ListBucketResult>{body}</ListBucketResult>".encode())

    def on_page(self): ...


# ---- Deletions that arrive late


@pytest.mark.parametrize("status", [None, 429, 500, 503, 504, "no reply"])
@pytest.mark.parametrize("is_encrypted", [False, True])
def test_a_deletion_outlasts_an_error_and_backups_then_avoid_that_chunk(status, is_encrypted, monkeypatch):
    monkeypatch.setattr(object_store, "RETRIES", RETRIES)
    monkeypatch.setattr(catalog, "CHUNKS_PER_NOTICE", 1)
    failures = [status] if status else []

    class FailingOnce(VersionedBucket):
        def do_DELETE(self):
            if not (self.path.endswith(NAMES[1]) and failures):
                super().do_DELETE()
            elif failures.pop() != "no reply":
                self._answer(status)

    async def scenario(store):
        await check_store_key(store, writing=True)
        for name in NAMES:
            await store.put(name, b"unneeded")
        assert await catalog.collect_garbage(store) == (len(NAMES), 0)
        return (await AnnouncedRemovals.read(store)).digest_starts

    kept = {}
    with serving(kept, bucket=FailingOnce) as port:
        store = EncryptedStore(store_at(port), BackupKey(bytes(32))) if is_encrypted else store_at(port)
        assert asyncio.run(scenario(store)) == ({"010101"} if status else set())
    assert not any("/chunks/" in name for name in kept)


# ---- Listings that end early


class Archive:
    """The archive of one group in a versioned bucket."""

    def __init__(self, port, kept):
        self._cluster, self._kept = LargeCluster(1), kept
        self.store = store_at(port)

    async def start(self):
        self._archiver = Archiver(self._cluster.controller, self._cluster, self.store)
        await self._archiver.start()

    async def run_round(self):
        self._cluster.last[1] += 1
        assert self._archiver.is_complete(await self._archiver.run_round())

    def prepend(self, markers, segments=0):
        """Add delete markers and then segments, all before the archiver's own."""
        (watermark,) = (name for name in self._kept if name.endswith("/watermark"))
        for number, data in enumerate([DELETE_MARKER] * markers + [b""] * segments):
            self._kept[watermark.replace("watermark", f"{0:016x}-{0:016x}-{number:064x}")] = data


@pytest.fixture
def archive():
    kept = {}
    with serving(kept, bucket=VersionedBucket) as port:
        yield Archive(port, kept)


@pytest.mark.parametrize(("markers", "segments"), [(1100, 0), (3, 2500)])
@on_a_real_loop
async def test_the_archiver_fails_with_the_cause_if_its_newest_segment_is_not_listed(
    archive, markers, segments
):
    await archive.start()
    await archive.run_round()
    archive.prepend(markers, segments)
    for step in archive.run_round, archive.run_round, archive.start:
        with pytest.raises(BackupError, match=r"listing of archive/.* ends early.*without versioning"):
            await step()


@pytest.mark.parametrize(("markers", "segments"), [(900, 0), (0, 995), (0, 996), (0, 997)])
@on_a_real_loop
async def test_a_complete_listing_fails_no_round(archive, markers, segments):
    await archive.start()
    await archive.run_round()
    archive.prepend(markers, segments)
    await archive.run_round()


@on_a_real_loop
async def test_a_large_archive_costs_two_pages_in_about_a_hundred_rounds(archive):
    await archive.start()
    await archive.run_round()
    archive.prepend(0, 5000)
    with mock.patch.object(VersionedBucket, "on_page") as on_page:
        await archive.run_round()
        archive.prepend(1100)
        for _ in range(PAGE_OBJECTS // NAMES_PER_ROUND):
            await archive.run_round()
    assert on_page.call_count == 2
    with pytest.raises(BackupError, match="ends early"):
        for _ in range(10):
            await archive.run_round()


@on_a_real_loop
async def test_the_latest_restore_point_is_refused_if_the_listing_hides_the_archive(archive):
    cluster = Cluster(single_group_log())
    backup = await made(archive.store, cluster.log)
    puts(cluster.log, "later", 3)
    await cluster.archive(archive.store)
    assert (await choose_restore_point(archive.store, "", LATEST)).time_ms > backup.time_ms
    archive.prepend(1100)
    with pytest.raises(BackupError, match="ends early"):
        await choose_restore_point(archive.store, "", LATEST)
    assert (await choose_restore_point(archive.store, "", None)).time_ms == backup.time_ms


def test_a_series_that_has_just_been_pruned_is_no_fault_of_the_store(archive):
    assert asyncio.run(archive.store.check_listing("archive/c/1-a/", "archive/c/1-a/watermark")) == 0


class BucketThatLosesCompletions(Bucket):
    """It has forgotten each multipart upload at its last request, as if that were repeated."""

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"] or 0))
        if "uploadId" in self.path:
            self._answer(404, b"<Error><Code>NoSuchUpload</Code></Error>")
        else:
            self._answer(200, b"<R><UploadId>1</UploadId></R>")


def test_a_large_upload_survives_the_loss_of_its_last_reply():
    kept, data = {}, bytes(6 << 20)
    with serving(kept, bucket=BucketThatLosesCompletions) as port:
        asyncio.run(store_at(port).put(NAMES[0], data))
    assert list(map(len, kept.values())) == [len(data)]


@pytest.mark.parametrize("method", ["put", "put_new"])
def test_an_upload_to_a_missing_bucket_fails_with_the_reason(method):
    errors = [(404, "NoSuchBucket")] * 2
    with serving({}, errors=errors) as port, pytest.raises(BackupError, match=r"not written: .*NoSuchBucket"):
        asyncio.run(getattr(store_at(port), method)(NAMES[0], b""))
