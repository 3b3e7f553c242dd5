"""Implements `store.Store` for S3-compatible object stores, with the package obstore (Rust's object_store).

obstore retries a request for a few seconds after a transient failure. An outage may last longer, so this module
keeps retrying if the store has replied before. A store that has never replied probably has a wrong address, so
its error is raised at once. Only this module retries the deletion of a single object, because a failed attempt
may still take effect later, and obstore would not report that there was one.

A bucket with Object Lock rejects uploads without a checksum, whereas some other stores reject the header
`x-amz-checksum-sha256`. So uploads have that header only once the store has asked for a checksum.

Only `open.open_store` imports this file.
"""

import asyncio
import os
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from math import inf
from typing import Any, TypeVar

import obstore
from obstore.exceptions import AlreadyExistsError, BaseError, GenericError, NotFoundError, PreconditionError
from obstore.store import S3Store

from shardkv.wire.util.address import without_credentials
from shardkv_addons.backup.manifest import BackupError, Damaged, Missing
from shardkv_addons.backup.stores.aws_session import aws_session, find_credentials, find_endpoint
from shardkv_addons.backup.stores.store import (
    MAX_OBJECT_BYTES,
    STORE_ADVICE,
    ObjectInfo,
    Store,
    StoreFull,
    is_backup_object,
)

T = TypeVar("T")
# The timeout of one request, in obstore's notation.
REQUEST_TIMEOUT = "60s"
# obstore's own retries take about three seconds.
RETRIES = {"max_retries": 5, "retry_timeout": timedelta(seconds=30)}
# After obstore gives up, a request is retried for this long, at the interval below.
OUTAGE_SECONDS = 300.0
RETRY_SECONDS = 1.0
S3_ENDPOINT_VARIABLE = "AWS_ENDPOINT_URL_S3"
PAGE_OBJECTS = 1000  # One reply to a listing has at most this many objects.
MISSING = (NotFoundError, FileNotFoundError)  # obstore may raise either.
EXISTS = (AlreadyExistsError, PreconditionError, FileExistsError)
# A retry would not help with these errors.
PERMANENT_ERROR = re.compile(r"status code: 4\d\d|InvalidCertificate")
NOT_IMPLEMENTED = re.compile(r"status code: 501\b")  # Unlike the other statuses 5xx, this one is permanent.
# S3 has no standard error for a full bucket. These cover HTTP's Insufficient Storage, and exceeded quotas.
STORE_FULL = re.compile(r"status code: 507\b|<Code>\w*(QuotaExceeded|StorageFull)")
# Replies by which a store asks for a retry, mostly with a 4xx status. obstore has no attribute for either code.
RETRY_REQUESTED = re.compile(
    r"status code: "
    r"(408|429|503)\b|<Code>(RequestTimeout|IncompleteBody|SlowDown|Throttling|RequestLimitExceeded"
    r"|PriorRequestNotComplete|OperationAborted|ConditionalRequestConflict)"
)
# Amazon S3 says "Content-MD5 OR x-amz-checksum- HTTP header is required", with a generic error code.
CHECKSUM_REQUIRED = re.compile(r"status code: 400\b.*<Error\b.*(Content-?MD5|checksum)", re.I | re.S)


class ChecksumRequired(BackupError, kind="ChecksumRequired"):
    """The store has rejected an upload for its missing or unsuitable checksum."""


class _OutageDeadline:
    """The time until which one call is retried. The time in which a listing makes progress does not count."""

    def __init__(self) -> None:
        self._now = asyncio.get_running_loop().time
        self._last_event_at = self._now()
        self._deadline = inf  # It is set by the first failure of an outage.
        self._pages = self._max_pages = 0  # The pages of the present attempt, and of the longest one.

    def on_attempt(self) -> None:
        self._last_event_at, self._pages = self._now(), 0

    def on_page(self) -> None:
        self._pages += 1
        if self._pages > self._max_pages:
            self._deadline, self._max_pages = inf, self._pages
        else:
            # A retry repeats the earlier pages. If they ended the outage, a bad page would be tried for ever.
            self._deadline += self._now() - self._last_event_at
        self._last_event_at = self._now()

    def may_retry(self) -> bool:
        """Call this after a failure."""
        self._deadline = min(self._deadline, self._now() + OUTAGE_SECONDS)
        return self._now() <= self._deadline


class ObjectStore(Store):
    """A backup store in an S3 bucket."""

    def __init__(
        self, url: str, inner: Any, with_checksums: Any = None, bulk: Any = None, without_retries: Any = None
    ) -> None:
        """`inner` is obstore's client, and the others are variants of it. `with_checksums` sends a checksum
        with each upload, and `bulk` deletes many objects with one request.
        """
        super().__init__(url)
        self._inner = inner
        self._with_checksums = with_checksums or inner
        self._without_retries = without_retries or inner
        self._bulk = bulk or inner
        self._single_deletions_left = 0  # This many objects are deleted singly before the next bulk request.
        self._has_replied = False

    async def put(self, name: str, data: bytes) -> None:
        try:
            await self._request_upload(name, data)
        except MISSING:
            # If the reply to the last request of a multipart upload is lost, obstore repeats that request, and
            # the store no longer knows the upload. A single request can be repeated safely.
            await self._upload(name, data, use_multipart=False)

    async def put_new(self, name: str, data: bytes) -> bool:
        try:
            # Use a single request, because a multipart upload does not check whether the object exists.
            await self._upload(name, data, mode="create", use_multipart=False)
        except EXISTS:
            return False
        return True

    async def _upload(self, name: str, data: bytes, **options: Any) -> None:
        """Like `_request_upload`, but a missing bucket raises BackupError."""
        try:
            await self._request_upload(name, data, **options)
        except MISSING as error:
            raise BackupError(f"{self.url}: {name} was not written: {cause_of(error)}") from None

    async def _request_upload(self, name: str, data: bytes, **options: Any) -> None:
        def put() -> Awaitable[Any]:
            return obstore.put_async(self._inner, name, data, **options)

        try:
            await self._request(name, "not written", put)
        except ChecksumRequired:
            self._inner = self._with_checksums
            await self._request(name, "not written", put)

    async def get(self, name: str) -> bytes:
        async def read() -> bytes:
            result = await obstore.get_async(self._inner, name)
            if result.meta["size"] > MAX_OBJECT_BYTES:
                raise Damaged(
                    f"{self.url}: {name} has {result.meta['size']:,} bytes, which is more than any object of "
                    "a backup"
                )
            return bytes(await result.bytes_async())

        try:
            return await self._request(name, "not read", read)
        except MISSING:
            raise Missing(f"{self.url}: {name} is missing") from None

    async def delete(self, name: str) -> None:
        async def delete_once() -> None:
            try:
                await obstore.delete_async(self._without_retries, name)
            except MISSING:
                pass  # Another run has already deleted it.
            except BaseError, OSError:
                self.unconfirmed_deletions += 1
                raise

        await self._request(name, "not deleted", delete_once)

    async def delete_some(self, names: Sequence[str]) -> int:
        if not self._single_deletions_left:
            try:
                await obstore.delete_async(self._bulk, list(names))
                return len(names)
            except BaseError, OSError:
                # Stores without bulk deletion reply in various ways, and a request can also fail for only some
                # objects. Single deletions work everywhere, outlast an outage, and name the object that fails.
                self._single_deletions_left = len(names)
        self._single_deletions_left -= 1
        return await super().delete_some(names)

    async def list(self, prefix: str) -> AsyncIterator[ObjectInfo]:
        found: dict[str, ObjectInfo] = {}

        def add(item: Any) -> None:
            found[item["path"]] = ObjectInfo(item["path"], item["size"], item["last_modified"])

        await self._visit_objects(prefix, add)
        for info in found.values():
            yield info

    async def directories(self, prefix: str) -> set[str]:
        listed = await self._request(
            prefix, "not listed", lambda: obstore.list_with_delimiter_async(self._inner, prefix)
        )
        self.foreign.update(item["path"] for item in listed["objects"] if not is_backup_object(item["path"]))
        return {path.rpartition("/")[2] for path in listed["common_prefixes"]}

    async def visit_names(self, prefix: str, visit: Callable[[str], None], offset: str = "") -> None:
        await self._visit_objects(prefix, lambda item: visit(item["path"]), offset)

    async def _visit_objects(self, prefix: str, visit: Callable[[Any], None], offset: str = "") -> None:
        deadline = _OutageDeadline()

        # A retry starts again at `offset`, because not every store lists in order.
        async def visit_all() -> None:
            deadline.on_attempt()
            async for page in obstore.list(self._inner, prefix, offset=offset or None):
                deadline.on_page()
                for item in page:
                    if is_backup_object(item["path"]):
                        visit(item)
                    else:
                        self.foreign.add(item["path"])

        await self._request(prefix, "not listed", visit_all, deadline)

    async def first_name_after(self, prefix: str, offset: str) -> str:
        async def read_first() -> str:
            async for page in obstore.list(self._inner, prefix, offset=offset, chunk_size=1):
                return str(page[0]["path"])
            return ""

        return await self._request(prefix, "not listed", read_first)

    async def check_listing(self, prefix: str, last_name: str) -> int:
        # SeaweedFS 4.18 counts delete markers toward a page's size, and takes the short page for the last one.
        # Pruning leaves them only before all other names, so a listing that gets past one page is complete.
        async def read_start() -> set[str]:
            names = set[str]()
            async for page in obstore.list(self._inner, prefix):
                names.update(item["path"] for item in page)
                if len(names) > PAGE_OBJECTS:
                    break
            return names

        names = await self._request(prefix, "not listed", read_start)
        if last_name not in names and len(names) <= PAGE_OBJECTS:
            with suppress(Missing):  # `backup delete` has just pruned it.
                await self.get(last_name)
                raise BackupError(
                    f"{self.url}: the store's listing of {prefix} ends early, so a restore would miss the "
                    "newest segments. SeaweedFS does this after many deletions in a bucket with versioning: "
                    "use a bucket without versioning"
                )
        return len(names)

    async def _request(
        self, name: str, what: str, work: Callable[[], Awaitable[T]], deadline: _OutageDeadline | None = None
    ) -> T:
        """Run a request, with retries during an outage. Raises BackupError, or one of MISSING and EXISTS."""
        deadline = deadline or _OutageDeadline()
        has_notified = False
        while True:
            try:
                result = await work()
                self._has_replied = True
                return result
            except (BaseError, OSError) as error:
                is_requested = bool(RETRY_REQUESTED.search(str(error)))
                self._has_replied |= is_requested
                # obstore reports every 409 as "already exists", also one that only asks for a retry.
                if isinstance(error, (*MISSING, *EXISTS)) and not is_requested:
                    self._has_replied = True
                    raise
                message = f"{self.url}: {name} was {what}: {cause_of(error)}"
                if STORE_FULL.search(str(error)):
                    raise StoreFull(message) from None
                if NOT_IMPLEMENTED.search(str(error)):
                    raise BackupError(f"{message}. The store lacks a feature. {STORE_ADVICE}") from None
                if CHECKSUM_REQUIRED.search(str(error)) and not is_requested:
                    raise ChecksumRequired(message) from None
                is_transient = is_requested or (
                    isinstance(error, GenericError) and not PERMANENT_ERROR.search(str(error))
                )
                if not (is_transient and self._has_replied) or not deadline.may_retry():
                    raise BackupError(message) from None
            if not has_notified:
                self.on_wait(f"{message}. Trying again for {OUTAGE_SECONDS / 60:.0f} minutes")
                has_notified = True
            await asyncio.sleep(RETRY_SECONDS)


def cause_of(error: Exception) -> str:
    """Extract the deeply nested cause from obstore's error, whose first line only counts the retries."""
    text = str(error).strip() or type(error).__name__
    first = text.splitlines()[0]
    where = re.search(r"https?://[^/\s]+", first)
    at = f"{where[0]}: " if where else ""
    bad_certificate = re.search(r"InvalidCertificate\(\s*(\w+)", text)
    if bad_certificate:
        return (
            f"{at}the server's certificate is not trusted ({bad_certificate[1]}): "
            "SSL_CERT_FILE can name a file with its authority's certificate"
        )
    messages = re.findall(r'(?:message|error): "([^"]+)"', text)
    if messages:
        return at + messages[-1]
    s3_message = re.search(r"<Message>([^<]+)", text)  # S3's XML error document has this element.
    if s3_message:
        return at + s3_message[1]
    if "TimedOut" in text:
        return f"{at}no reply in time"
    return at + re.split(r" in [\d.]+\w+,? .*?- ", first)[-1]


def open_object_store(url: str, endpoint: str, region: str) -> ObjectStore:
    """Open an `s3://` URL for `open.open_store`. Raises BackupError."""
    with aws_session(region) as session:
        endpoint, region = find_endpoint(session, endpoint), session.get_config_variable("region")
        options: dict[str, Any] = {"credential_provider": find_credentials(session)}
    if endpoint:
        if not re.match(r"https?://[^/\s]+\S*$", endpoint):
            raise BackupError(
                f"the S3 endpoint {without_credentials(endpoint)!r} is not an http:// or https:// URL"
            )
        # Self-hosted servers may have no TLS, and need the bucket in the path.
        options |= {"endpoint": endpoint, "virtual_hosted_style_request": False}
    if region:
        options["region"] = region
    client = {"allow_http": endpoint.startswith("http://"), "timeout": REQUEST_TIMEOUT}
    connect = partial(S3Store.from_url, url, **options, client_options=client, retry_config=RETRIES)
    # obstore would delete even one object with a bulk request, which not every store supports.
    connect_singly = partial(connect, disable_bulk_delete=True)
    # obstore would prefer this variable to --endpoint, and has no option that overrides it.
    hidden = os.environ.pop(S3_ENDPOINT_VARIABLE, None)
    try:
        return ObjectStore(
            url,
            connect_singly(),
            with_checksums=connect_singly(checksum_algorithm="SHA256"),
            bulk=connect(),
            without_retries=connect_singly(retry_config={"max_retries": 0}),
        )
    except (BaseError, ValueError) as error:
        raise BackupError(f"{url}: {error}") from None
    finally:
        if hidden is not None:
            os.environ[S3_ENDPOINT_VARIABLE] = hidden
