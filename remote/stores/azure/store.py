"""The Azure Blob Storage implementation of `ObjectStore`, with block blobs.

The server verifies the Content-MD5 of each write, which is computed from bytes that match the caller's CRC-32C. It
stores an MD5 only for a blob that was written in one request, and no CRC-32C. An ETag changes with every write.
"""

import base64
import hashlib
import os
import secrets
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from types import MappingProxyType
from xml.etree.ElementTree import Element

from tierd.base.clock import Clock
from tierd.base.errors import DiskFull, RemoteUnavailable, StartRefused
from tierd.config.model import RemoteSettings
from tierd.remote import crc
from tierd.remote.errors import AccessRefused, NotFound, PreconditionFailed, RequestRefused, TransferCorrupted
from tierd.remote.features.bucket_config import AZURE_TAG_PERMISSION, ENCODED_TAG, advise_on_denied_tag, is_segment_data
from tierd.remote.features.server import AZURE_ONLINE_TIERS, Protection, ServerKind
from tierd.remote.features.versioning import AZURE_ARCHIVE, ColdObject, GlacierState, GlacierStatus, probe_state
from tierd.remote.object_keys import check_object_size
from tierd.remote.store import (
    PART_BYTES,
    DeleteOutcome,
    FileRange,
    ObjectInfo,
    UploadData,
    UploadInfo,
    http_range,
    size_of,
)
from tierd.remote.stores.azure import responses
from tierd.remote.stores.azure.client import BlobClient, find_account
from tierd.remote.stores.azure.responses import UnexplainedRefusal, parse_written, to_metadata_headers
from tierd.remote.stores.http.retry import ConditionalPut, CredentialsUnavailable, Retrier, RetryPolicy, retry_put
from tierd.remote.stores.http.watchdog import (
    RETRY_WINDOW_TIMEOUTS,
    create_upload_body,
    range_ignored_error,
    verified_md5,
)
from tierd.remote.transfer.scheduler import TransferScheduler
from tierd.remote.wrappers.metering import UsageMeter
from tierd.remote.wrappers.rate_limits import RateLimits

Fields = Mapping[str, str]

_NONE: Fields = MappingProxyType({})
_PAGE_ENTRIES = 1000
"""As on S3, which request budgets and cost forecasts assume."""
_PARTIAL_CONTENT = 206
_TAGS = "x-ms-tags"
_NOT_REPORTED = (AccessRefused, UnexplainedRefusal)
"""The errors of a request for properties that leave them unknown."""
_IMMUTABILITY = ("has-immutability-policy", "has-legal-hold", "immutable-storage-with-versioning-enabled")


class AzureStore:
    """One container. Implements `ObjectStore`, `ServerStore`, `ProtectedStore` and `GlacierStore`."""

    server_kind = ServerKind.AZURE

    def __init__(
        self,
        container: str,
        settings: RemoteSettings,
        clock: Clock,
        meter: UsageMeter,
        limits: RateLimits,
        transfers: TransferScheduler,
    ) -> None:
        """Raise UsageError if the environment has no usable account, or ImportError without the SDK."""
        timeout_ms, limiter = settings.request_timeout_ms, transfers.concurrency
        account = find_account(settings.azure.account_url, os.environ, timeout_ms)
        self.credential_source, self.endpoint_url = account.source, account.url
        self.token_expiry_ms = account.expiry_ms
        self._container, self._clock, self._limits, self._transfers = container, clock, limits, transfers
        self._client = BlobClient(account, timeout_ms, clock, meter, limits, limiter)
        self._retrier = Retrier(RetryPolicy(limit_ms=RETRY_WINDOW_TIMEOUTS * timeout_ms), clock, limiter=limiter)
        self._is_hierarchical: bool | None = None
        self._tags_segments = settings.tags_segments

    def put(
        self,
        key: str,
        data: UploadData,
        *,
        crc32c: int,
        metadata: Mapping[str, str] | None = None,
        if_none_match: bool = False,
        if_match: str | None = None,
    ) -> ObjectInfo:
        if if_match == "":
            raise PreconditionFailed(key, "the object's ETag is unknown; read the object again")
        request = ConditionalPut(key, data, crc32c, metadata or {}, if_none_match, if_match)
        headers = {"x-ms-blob-type": "BlockBlob", **self.build_blob_headers(key, request.metadata)}
        headers |= {"If-None-Match": "*"} if if_none_match else {}
        headers |= {"If-Match": if_match} if if_match else {}
        attempt = self._prepare_write("PutBlob", key, _NONE, data, crc32c, headers)

        def send() -> ObjectInfo:
            return responses.parse_written(key, attempt(), size_of(data), request.metadata)

        return retry_put(self, self._retrier, request, send, confirm_conflict=True)

    def begin_upload(
        self, key: str, metadata: Mapping[str, str] | None = None, *, part_bytes: int = PART_BYTES
    ) -> BlockUpload:
        return BlockUpload(self, key, metadata or {})

    def list_uploads(self, prefix: str) -> Iterator[UploadInfo]:
        """List the blobs that have only uncommitted blocks.

        Only a listing of all blobs shows uncommitted ones, and only a read tells them from empty blobs.
        """
        for entry in self._list_entries(prefix, "Blob", {"include": "uncommittedblobs"}):
            if entry.findtext("Properties/Content-Length", "0") == "0":
                key = responses.name_of(entry)
                try:
                    self.head(key)
                except NotFound:
                    date = entry.findtext("Properties/Last-Modified") or entry.findtext("Properties/Creation-Time")
                    with responses.parsing(key):
                        started_ms = responses.to_ms(date) if date else self._clock.now_ms()
                    yield UploadInfo(key, "uncommitted", started_ms)

    def abort_upload(self, key: str, upload_id: str) -> None:
        discard_blocks(self, key)

    def get(self, key: str, start: int | None = None, stop: int | None = None, *, if_match: str | None = None) -> bytes:
        return self._download(key, http_range(start, stop), if_match, _join)[1]

    def pieces[T](
        self, key: str, start: int, stop: int, use: Callable[[Iterator[bytes]], T], *, if_match: str | None = None
    ) -> T:
        return self._download(key, http_range(start, stop), if_match, lambda info, pieces: use(pieces))

    def get_with_info(self, key: str) -> tuple[ObjectInfo, bytes]:
        return self._download(key, None, None, _join)

    def head(self, key: str) -> ObjectInfo:
        return responses.parse_headers(key, self.call("GetBlobProperties", key, "HEAD"))

    def list(self, prefix: str, start_after: str | None = None) -> Iterator[ObjectInfo]:
        """List the objects under *prefix*.

        The result is filtered again, because `startFrom` includes its own name, and some servers ignore it.
        """
        query = {"startFrom": start_after} if start_after and start_after.startswith(prefix) else {}
        listed = map(responses.parse_entry, self._list_entries(prefix, "Blob", query))
        return (info for info in listed if start_after is None or info.key > start_after)

    def list_folders(self, prefix: str) -> Iterator[str]:
        return map(responses.name_of, self._list_entries(prefix, "BlobPrefix", {"delimiter": "/"}))

    def delete(self, keys: Sequence[str]) -> tuple[DeleteOutcome, ...]:
        """Deletes are free, so each key has its own request. A blob with snapshots is refused, and keeps them."""
        with self._transfers.group() as group:
            return tuple(group.imap(self._delete, keys))

    def read_protection(self, prefix: str) -> Protection:
        """The blob service does not report whether versioning is on, but then gives each new blob a version id."""
        days = versioning = immutability = None
        with suppress(*_NOT_REPORTED):
            query = {"restype": "service", "comp": "properties"}
            raw = self._request("GetBlobServiceProperties", "the account", "GET", "", query)[1]
            service = responses.parse_document("the account", raw, "StorageServiceProperties")
            is_enabled = service.findtext("DeleteRetentionPolicy/Enabled") == "true"
            with responses.parsing("the account"):
                days = int(service.findtext("DeleteRetentionPolicy/Days", "")) if is_enabled else 0
        with suppress(*_NOT_REPORTED):
            headers = self._read_properties("GetContainerProperties", {"restype": "container"})
            immutability = any(headers.get(f"x-ms-{name}") == "true" for name in _IMMUTABILITY)
        with suppress(*_NOT_REPORTED):
            if blobs := next(self._list_pages(prefix, {"include": "versions"})).findall("Blobs/Blob"):
                versioning = any(blob.findtext("VersionId") for blob in blobs)
        return Protection(soft_delete_days=days, versioning=versioning, immutability=immutability)

    def list_retained(self, prefix: str) -> Iterator[str]:
        for entry in self._list_entries(prefix, "Blob", {"include": "deleted,snapshots,versions"}):
            is_previous = entry.findtext("VersionId") and entry.findtext("IsCurrentVersion") != "true"
            if is_previous or entry.findtext("Deleted") == "true":
                yield responses.name_of(entry)

    def list_cold(self, prefix: str) -> Iterator[ColdObject]:
        """A blob stays in the archive tier until its rehydration is complete."""
        for info in self.list(prefix):
            if info.storage_class is not None and info.storage_class not in AZURE_ONLINE_TIERS:
                yield ColdObject(key=info.key, size=info.size, storage_class=info.storage_class)

    def thawing(self, key: str) -> GlacierStatus:
        headers = self.call("GetBlobProperties", key, "HEAD")
        tier = headers.get("x-ms-access-tier", "")
        if not tier or tier in AZURE_ONLINE_TIERS:
            return GlacierStatus(GlacierState.READABLE, tier)
        if headers.get("x-ms-archive-status", "").startswith("rehydrate-pending"):
            return GlacierStatus(GlacierState.UNDER_WAY, tier)
        state = GlacierState.FROZEN if tier == AZURE_ARCHIVE else probe_state(lambda: self.get(key, 0, 1))
        return GlacierStatus(state, tier)

    def thaw(self, key: str, storage_class: str, days: int, tier: str) -> None:
        """Rehydrate the blob to the hot tier, the only one without a minimum duration. *days* does not apply."""
        priority = "High" if tier == "Expedited" else "Standard"
        headers = {"x-ms-access-tier": "Hot", "x-ms-rehydrate-priority": priority}
        try:
            self._request("SetBlobTier", key, "PUT", f"{self._container}/{key}", {"comp": "tier"}, headers)
        except RequestRefused as error:
            if error.code != "BlobBeingRehydrated":
                raise

    def now_ms(self) -> int | None:
        return self._client.server_clock.now_ms()

    @property
    def shares_host_clock(self) -> bool:
        return self._client.server_clock.is_shared

    def close(self) -> None:
        self._limits.close()
        self._retrier.close()
        self._client.close()

    def build_blob_headers(self, key: str, metadata: Fields) -> Fields:
        """Return the headers with the metadata and the index tag of a new blob. Raise RequestRefused."""
        tags = {_TAGS: ENCODED_TAG} if self._tags_segments and is_segment_data(key) else {}
        return responses.to_metadata_headers(key, metadata) | tags

    def call(self, operation: str, key: str, method: str, headers: Fields = _NONE) -> Fields:
        """Send a request without a body for a blob, with retries, and return the headers of its response."""
        return self._request(operation, key, method, f"{self._container}/{key}", _NONE, headers)[0]

    def write(
        self, operation: str, key: str, query: Fields, data: UploadData, crc32c: int, headers: Fields = _NONE
    ) -> Fields:
        """Like `call`, for a PUT that is safe to repeat."""
        attempt = self._prepare_write(operation, key, query, data, crc32c, headers)
        return self._retrier.run(lambda failures: attempt())

    def _copy(self, source: str, key: str) -> None:
        """Copy a blob through a temporary file, because Copy Blob shows an incomplete blob while it is pending."""

        def spool(info: ObjectInfo, pieces: Iterator[bytes]) -> tuple[FileRange, int]:
            checksum = 0
            file.seek(0)
            for piece in pieces:
                file.write(piece)
                checksum = crc.crc32c(piece, checksum)
            file.flush()
            return FileRange(file.fileno(), 0, info.size), checksum

        try:
            with tempfile.TemporaryFile() as file:
                data, checksum = self._download(source, None, None, spool)
                self.put(key, data, crc32c=checksum)
        except OSError as error:
            raise DiskFull(f"{tempfile.gettempdir()}: {error.strerror}; set TMPDIR or free space") from error

    def _request(
        self, operation: str, key: str, method: str, path: str, query: Fields, headers: Fields = _NONE
    ) -> tuple[Fields, bytes]:
        def attempt(failures: int) -> tuple[Fields, bytes]:
            with self._client.request(operation, key, method, path, query, headers) as response:
                return response.headers, self._client.read_document(key, response)

        return self._retrier.run(attempt)

    def _read_properties(self, operation: str, query: Fields) -> Fields:
        return self._request(operation, self._container, "GET", self._container, query)[0]

    def _prepare_write(
        self, operation: str, key: str, query: Fields, data: UploadData, crc32c: int, headers: Fields
    ) -> Callable[[], Fields]:
        """Return a function that makes one attempt. Raise SourceChanged."""
        self._require_flat_namespace()
        path, headers = f"{self._container}/{key}", {**headers, "Content-MD5": verified_md5(key, data, crc32c)}

        def attempt() -> Fields:
            body = create_upload_body(key, data, crc32c, self._limits)
            try:
                with self._client.request(operation, key, "PUT", path, query, headers, body) as response:
                    self._client.read_document(key, response)
                    return response.headers
            except AccessRefused as error:
                if error.denied and _TAGS in headers:
                    error.args = (f"{error}; {advise_on_denied_tag(AZURE_TAG_PERMISSION)}",)
                raise

        return attempt

    def _download[T](
        self, key: str, byte_range: str | None, etag: str | None, use: Callable[[ObjectInfo, Iterator[bytes]], T]
    ) -> T:
        """Pass the body to *use*, with a description whose size is that of the body."""
        headers = {name: value for name, value in (("x-ms-range", byte_range), ("If-Match", etag)) if value}

        def attempt(failures: int) -> T:
            with self._client.request("GetBlob", key, "GET", f"{self._container}/{key}", _NONE, headers) as response:
                info = responses.parse_headers(key, response.headers)
                pieces = self._client.stream_blob(key, response, info.size)
                if byte_range is None:
                    return use(info, _check_md5(key, pieces, response.headers.get("Content-MD5")))
                if not info.size:  # Azurite does not refuse a range that starts at the end
                    raise RequestRefused(key, "InvalidRange", "the range starts at the end of the blob")
                if response.status_code != _PARTIAL_CONTENT:
                    raise range_ignored_error(key)
                return use(info, pieces)

        try:
            return self._retrier.run(attempt)
        except PreconditionFailed:
            self.head(key)  # If-Match also fails for a missing blob, which must raise NotFound
            raise

    def _delete(self, key: str) -> DeleteOutcome:
        try:
            with suppress(NotFound):
                self.call("DeleteBlob", key, "DELETE")
        except (AccessRefused, RequestRefused) as error:
            if isinstance(error, AccessRefused) and not error.denied:
                raise
            return DeleteOutcome(key, str(error).removeprefix(f"{key}: "))
        return DeleteOutcome(key, None)

    def _list_entries(self, prefix: str, tag: str, query: Fields) -> Iterator[Element]:
        for page in self._list_pages(prefix, query):
            yield from page.iterfind(f"Blobs/{tag}")

    def _list_pages(self, prefix: str, query: Fields) -> Iterator[Element]:
        """A page can be short or empty although more follow. Only an empty marker ends the listing."""
        self._require_flat_namespace()
        query = {"restype": "container", "comp": "list", "maxresults": str(_PAGE_ENTRIES), **query}
        query |= {"prefix": prefix} if prefix else {}
        label = prefix or self._container
        while True:
            raw = self._request("ListBlobs", label, "GET", self._container, query)[1]
            page = responses.parse_document(label, raw, "EnumerationResults")
            if page.find("Blobs/*/Properties[ResourceType='directory']") is not None:
                self._is_hierarchical = True
                self._require_flat_namespace()
            yield page
            if not (marker := page.findtext("NextMarker")):
                return
            if marker == query.get("marker"):
                raise RemoteUnavailable(f"{label}: the listing does not advance; check the account URL and any proxy")
            query["marker"] = marker

    def _require_flat_namespace(self) -> None:
        """Ask once. If the credentials may not ask, only a directory in a listing reveals a hierarchical namespace."""
        if self._is_hierarchical is None:
            try:
                headers = self._read_properties("GetAccountInformation", {"restype": "account", "comp": "properties"})
            except CredentialsUnavailable:
                raise
            except _NOT_REPORTED:
                headers = _NONE
            self._is_hierarchical = self._is_hierarchical or headers.get("x-ms-is-hns-enabled") == "true"
        if self._is_hierarchical:
            raise StartRefused(
                f"{self.endpoint_url} has a hierarchical namespace (Data Lake Storage), which lists blobs in another"
                " order and keeps empty directories: use a storage account without it"
            )


def _join(info: ObjectInfo, pieces: Iterator[bytes]) -> tuple[ObjectInfo, bytes]:
    check_object_size(info.key, info.size)
    return info, b"".join(pieces)


def _check_md5(key: str, pieces: Iterator[bytes], expected: str | None) -> Iterator[bytes]:
    digest = hashlib.md5(usedforsecurity=False)
    for piece in pieces:
        digest.update(piece)
        yield piece
    if expected and base64.b64encode(digest.digest()).decode() != expected:
        raise TransferCorrupted(f"{key}: the downloaded data does not match the stored MD5")


# --- A multipart upload as the uncommitted blocks of a block blob.
_MAX_BLOCKS = 50_000
_ABORTED = "tierd-aborted"


class BlockUpload:
    """Azure has no upload ids: all uploads to a key share its uncommitted blocks, and any commit discards the others.

    Block ids are unique to this upload, so it then fails instead of committing the blocks of another. Thread-safe.
    """

    def __init__(self, store: AzureStore, key: str, metadata: Mapping[str, str]) -> None:
        self._store, self._key, self._metadata = store, key, metadata
        self._headers = store.build_blob_headers(key, metadata)
        self._id = secrets.token_hex(8)
        self._sizes: dict[int, int] = {}
        self._completed: ObjectInfo | None = None

    def put_part(self, number: int, data: UploadData, *, crc32c: int) -> None:
        if not 1 <= number <= _MAX_BLOCKS:
            raise RequestRefused(self._key, "BlockCountExceedsLimit", f"a blob has at most {_MAX_BLOCKS} blocks")
        if size := size_of(data):  # Azure refuses an empty block
            self._store.write("PutBlock", self._key, {"comp": "block", "blockid": self._block_id(number)}, data, crc32c)
        self._sizes[number] = size

    def complete(self) -> ObjectInfo:
        if self._completed is None:  # another commit would change the ETag
            sizes = dict(sorted(self._sizes.items()))
            if not sizes or max(sizes) != len(sizes):
                raise RequestRefused(self._key, "InvalidPart", "parts are missing")
            ids = [self._block_id(number) for number, size in sizes.items() if size]
            response = _commit(self._store, self._key, ids, self._headers)
            self._completed = parse_written(self._key, response, sum(sizes.values()), self._metadata)
        return self._completed

    def abort(self) -> None:
        discard_blocks(self._store, self._key)

    def _block_id(self, number: int) -> str:
        """All ids of a blob must have the same length."""
        return base64.b64encode(f"{self._id}{number:05}".encode()).decode()


def discard_blocks(store: AzureStore, key: str) -> None:
    """Discard the uncommitted blocks of a key that has no blob.

    Azure has no request for that, and a plain delete would also remove a blob that has just been committed. So this
    commits an empty blob unless one exists, and deletes exactly that one. Its marker identifies it after a retry.
    """
    with suppress(PreconditionFailed):
        _commit(store, key, [], {"If-None-Match": "*", **to_metadata_headers(key, {_ABORTED: "true"})})
    with suppress(NotFound, PreconditionFailed):
        info = store.head(key)
        if not info.size and _ABORTED in (info.metadata or {}):
            store.call("DeleteBlob", key, "DELETE", headers={"If-Match": info.etag})


def _commit(store: AzureStore, key: str, ids: list[str], headers: Mapping[str, str]) -> Mapping[str, str]:
    """Commit the blocks *ids* as the blob.

    `Latest` also finds committed blocks, so a retry after a lost response succeeds.
    """
    blocks = "".join(f"<Latest>{block_id}</Latest>" for block_id in ids)
    body = f'<?xml version="1.0" encoding="utf-8"?><BlockList>{blocks}</BlockList>'.encode()
    return store.write("PutBlockList", key, {"comp": "blocklist"}, body, crc.crc32c(body), headers)
