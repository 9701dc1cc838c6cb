"""The S3 implementation of `ObjectStore`, on boto3.

tierd does its own retries, checksums and error mapping, because botocore's use twice the CPU, and sends the frequent
requests through `DirectClient`. Writes are sent in the form that the capability probe selected (`S3Features`). Reads
cannot depend on the probe, which writes, so they stop using an optional header once the server has refused it.
"""

import os
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import groupby, islice
from types import MappingProxyType
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from botocore.exceptions import ClientError

from tierd.base.clock import Clock
from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.config.bucket import CUSTOMER, FROZEN
from tierd.remote import crc
from tierd.remote.errors import (
    AccessRefused,
    ConditionalWritesRejected,
    NotFound,
    PreconditionFailed,
    RequestRefused,
    Throttled,
    TransferCorrupted,
)
from tierd.remote.features.bucket_config import (
    S3_TAG_PERMISSION,
    BucketConfig,
    advise_on_denied_tag,
    is_segment_data,
)
from tierd.remote.features.not_checked import VersionsUnreadable
from tierd.remote.features.server import ServerKind, identify_s3_server, is_documented_class, may_be_frozen_in_s3
from tierd.remote.features.versioning import ColdObject, GlacierState, GlacierStatus, ObjectVersion, probe_state
from tierd.remote.object_keys import check_object_size
from tierd.remote.store import PART_BYTES, DeleteOutcome, ObjectInfo, UploadData, UploadInfo, http_range, size_of
from tierd.remote.stores.http.retry import (
    ConditionalPut,
    CredentialsUnavailable,
    EndpointNotice,
    Retrier,
    RetryPolicy,
    ServerClock,
    is_on_this_host,
    is_same_etag,
    read_current,
    retry_put,
)
from tierd.remote.stores.http.watchdog import (
    RETRY_WINDOW_TIMEOUTS,
    S3Body,
    Watchdog,
    body_size,
    create_upload_body,
    extend_deadline,
    range_ignored_error,
    stream_body,
)
from tierd.remote.stores.s3.capabilities import S3Features, Support
from tierd.remote.stores.s3.client import S3Options
from tierd.remote.stores.s3.config_reader import read_config
from tierd.remote.stores.s3.credential_reloader import CredentialReloader, find_credential_files
from tierd.remote.stores.s3.credentials import CredentialCache
from tierd.remote.stores.s3.direct_client import DirectClient
from tierd.remote.stores.s3.error_mapping import BODY_READ_ERRORS, UnexplainedRefusal, map_error
from tierd.remote.stores.s3.hedged_get import HedgePolicy
from tierd.remote.stores.s3.responses import (
    DeleteTarget,
    check_response,
    checksum_params,
    etag_of,
    http_headers,
    parse_delete_errors,
    parse_object_info,
    parse_restore,
    parse_versioning,
    parse_versions,
    to_ms,
)
from tierd.remote.transfer.concurrency import ConcurrencyLimiter
from tierd.remote.wrappers.metering import UsageMeter
from tierd.remote.wrappers.rate_limits import RateLimits

if TYPE_CHECKING:
    from mypy_boto3_s3 import S3Client

    from tierd.remote.stores.s3.capability_probe import Prober

NO_PARAMS: Mapping[str, Any] = MappingProxyType({})
MAX_VERSIONS_PER_KEY = 100_000
"""A listing returns only this many of a key's newest versions. A frequently rewritten document may have millions."""
_DELETE_BATCH_KEYS = 1000
_MAX_LOCK_LOOKUPS = 3
"""The Object Lock expiry is looked up for this many of the refused keys in a delete batch."""
_PARTIAL_CONTENT = 206
_SLOW_OPERATIONS = ("complete_multipart_upload", "copy_object")
"""These operations can take minutes, during which the server sends only whitespace."""
_UPLOADS = ("put_object", "create_multipart_upload")
_INTELLIGENT_TIERING = "INTELLIGENT_TIERING"
"""Listings do not show the archive tiers of this class, and an object restored from them stays readable."""
_SSE_C_HINT = (
    "; new AWS buckets refuse SSE-C until it is removed from their BlockedEncryptionTypes (PutBucketEncryption)"
)


class PutRequest(ConditionalPut):
    """The arguments of `ObjectStore.put`, with their form in an S3 request."""

    def condition_params(self, features: S3Features) -> dict[str, str]:
        params = {}
        if self.if_none_match and features.if_none_match is not Support.REJECTED:
            params["IfNoneMatch"] = "*"
        if self.if_match and features.if_match is not Support.REJECTED:
            params["IfMatch"] = self.if_match.strip('"') if features.unquoted_if_match else self.if_match
        return params


class S3Store:
    """One S3 bucket.

    Implements `ObjectStore`, `ServerStore`, `BucketConfigSource`, `VersionedStore` and `GlacierStore`.
    """

    def __init__(
        self,
        bucket: str,
        options: S3Options,
        *,
        clock: Clock,
        features: S3Features | None = None,
        policy: RetryPolicy | None = None,
        meter: UsageMeter | None = None,
        limits: RateLimits | None = None,
        limiter: ConcurrencyLimiter | None = None,
    ) -> None:
        self._limiter = limiter or ConcurrencyLimiter(clock)
        self._meter = meter or UsageMeter()
        self.limits = limits or RateLimits(clock)
        self.limits.wait_listeners.append(extend_deadline)
        self.features = features or S3Features()
        self.prober: Prober | None = None
        """If set, it selects `features` before the first write that depends on them."""
        self.server_kind = ServerKind.OTHER
        """Known after the first successful response."""
        self._checksum_mode = True
        self._conditional_reads: bool | None = None
        """Whether GET works with If-Match; None until a response has shown it."""
        self.requests: Counter[str] = Counter()
        """The number of requests sent per operation, including retries and hedges."""
        self._options = options
        self.bucket = bucket
        self._hedging = HedgePolicy(clock, self.limits)
        self._credential_cache = CredentialCache(clock)
        self._create_client = partial(
            DirectClient,
            bucket,
            options,
            clock,
            self._hedging,
            partial(self._count, "get_object"),
            self._credential_cache,
        )
        self._direct = self._create_client()
        self.client: S3Client = self._direct.client
        self.endpoint_url = self.client.meta.endpoint_url
        self._host = urlsplit(self.endpoint_url).hostname or ""
        self._clock = ServerClock(clock, is_on_this_host=is_on_this_host(self.endpoint_url))
        self._monotonic_ms = clock.monotonic_ms
        policy = policy or RetryPolicy(limit_ms=RETRY_WINDOW_TIMEOUTS * options.timeout_ms)
        self.retrier = Retrier(policy, clock, limiter=self._limiter)
        self._watchdog = Watchdog(clock, options.timeout_ms)
        self._requests_lock = threading.Lock()
        self._notice = EndpointNotice(self.endpoint_url)
        self._credentials = CredentialReloader(find_credential_files(options, os.environ), self.renew, clock=clock)
        self._credentials.start()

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
        """A condition that the server does not enforce is checked by a read first, which is not atomic.

        Raise ConditionalWritesRejected if the server rejects conditions, unless unconditional writes are allowed.
        """
        if self.prober is not None:
            self.prober.prepare_put(conditional=if_none_match or if_match is not None)
        request = PutRequest(key, data, crc32c, metadata or {}, if_none_match, if_match)
        features = self.features
        used = [features.if_none_match] if request.if_none_match else []
        if request.if_match is not None:
            used.append(features.if_match)
        headers = {"If-None-Match": features.if_none_match, "If-Match": features.if_match}
        rejected = [header for header, support in headers.items() if support is Support.REJECTED]
        if used and rejected and not self._options.allow_unconditional_writes:
            # Fail if either header is rejected, so that the error already occurs when the claim is written.
            raise ConditionalWritesRejected(self.bucket, " and ".join(rejected))
        if request.if_match == "" and features.if_match is Support.ENFORCED:
            raise PreconditionFailed(request.key, "the object's ETag is unknown; read the object again")
        if any(support is not Support.ENFORCED for support in used):
            current, _ = read_current(self, request.key)
            if not request.condition_holds(current):
                raise PreconditionFailed(request.key, "the condition does not hold")
        return self.send_put(request, features, confirm_conflict=True)

    def send_put(self, request: PutRequest, features: S3Features, *, confirm_conflict: bool) -> ObjectInfo:
        """Send a PUT in the form given by *features*. See `retry_put`."""
        key = request.key
        params: dict[str, Any] = {"Key": key, "Metadata": dict(request.metadata), **request.condition_params(features)}
        params |= checksum_params(
            key, request.body, request.crc32c, send_crc=features.put_checksums, send_md5=features.put_md5
        )

        def send() -> ObjectInfo:
            body = create_upload_body(key, request.body, request.crc32c, self.limits)
            response = self.call(key, self.client.put_object, Body=body, **params)
            return self.stored(key, response, size_of(request.body), request.crc32c, request.metadata)

        return retry_put(self, self.retrier, request, send, confirm_conflict=confirm_conflict)

    def stored(
        self, key: str, answer: Mapping[str, Any], size: int, crc32c: int, metadata: Mapping[str, str] | None
    ) -> ObjectInfo:
        """Describe a newly written object. Raise TransferCorrupted if the response reports a different CRC-32C."""
        reported_crc = crc.from_header(answer.get("ChecksumCRC32C"))
        if reported_crc is not None and reported_crc != crc32c:
            raise TransferCorrupted(f"{key}: the CRC-32C of the stored object differs from that of the uploaded data")
        return ObjectInfo(
            key=key,
            size=size,
            etag=etag_of(answer),
            modified_ms=self._clock.now_ms() or 0,
            crc32c=reported_crc,
            metadata={name.lower(): value for name, value in (metadata or {}).items()},
        )

    def _copy(self, source: str, key: str) -> None:
        """Copy an object of up to 5 GiB on the server. Raise NotFound if *source* does not exist."""
        origin = {"Bucket": self.bucket, "Key": source}
        response = self.retried(source, self.client.copy_object, Key=key, CopySource=origin)
        if not response.get("CopyObjectResult"):
            raise RemoteUnavailable(f"{key}: the server did not confirm CopyObject; check the endpoint and any proxy")

    def begin_upload(
        self, key: str, metadata: Mapping[str, str] | None = None, *, part_bytes: int = PART_BYTES
    ) -> S3Upload:
        if self.prober is not None and not self.prober.prepare_upload():
            return self.create_upload(key, metadata, replace(self.features, part_checksums=False))
        return self.create_upload(key, metadata, self.features)

    def create_upload(self, key: str, metadata: Mapping[str, str] | None, features: S3Features) -> S3Upload:
        """Begin a multipart upload in the checksum mode of *features*."""
        params: dict[str, Any] = {"Key": key, "Metadata": dict(metadata or {})}
        if features.part_checksums:
            params |= {"ChecksumAlgorithm": "CRC32C", "ChecksumType": "FULL_OBJECT"}
        response = self.retried(key, self.client.create_multipart_upload, **params)
        return S3Upload(self, key, response["UploadId"], metadata, features)

    def list_uploads(self, prefix: str) -> Iterator[UploadInfo]:
        uploads = tuple(self._list_uploads(prefix))
        if not uploads and prefix and self.server_kind is ServerKind.MINIO:  # it treats the prefix as a complete key
            uploads = tuple(upload for upload in self._list_uploads("") if upload.key.startswith(prefix))
        yield from uploads

    def _list_uploads(self, prefix: str) -> Iterator[UploadInfo]:
        markers: dict[str, Any] = {}
        while True:
            page = self.retried(prefix, self.client.list_multipart_uploads, Prefix=prefix, **markers)
            for entry in page.get("Uploads", ()):
                yield UploadInfo(entry["Key"], entry["UploadId"], to_ms(entry["Initiated"]))
            if not page.get("IsTruncated"):
                return
            markers = {"KeyMarker": page["NextKeyMarker"], "UploadIdMarker": page.get("NextUploadIdMarker", "")}

    def abort_upload(self, key: str, upload_id: str) -> None:
        with suppress(NotFound):
            self.retried(key, self.client.abort_multipart_upload, Key=key, UploadId=upload_id)

    def get(
        self,
        key: str,
        start: int | None = None,
        stop: int | None = None,
        *,
        if_match: str | None = None,
        version_id: str | None = None,
    ) -> bytes:
        params = _get_params(start, stop, if_match) | _version_params(version_id)

        def attempt(failures: int) -> bytes:
            response, body = self._download(key, params)
            _check_range_honored(key, params, response)
            return body

        return self.retrier.run(attempt)

    def pieces[T](
        self,
        key: str,
        start: int,
        stop: int,
        use: Callable[[Iterator[bytes]], T],
        *,
        if_match: str | None = None,
        version_id: str | None = None,
    ) -> T:
        params = _get_params(start, stop, if_match) | _version_params(version_id)

        def attempt(failures: int) -> T:
            response = self._get_object(key, params)
            with response["Body"] as stream:
                _check_range_honored(key, params, response)
                self._meter.received("get_object", key, response["ContentLength"])
                return use(self._stream_body(key, stream, response["ContentLength"]))

        return self.retrier.run(attempt)

    def get_with_info(self, key: str, *, version_id: str | None = None) -> tuple[ObjectInfo, bytes]:
        def attempt(failures: int) -> tuple[ObjectInfo, bytes]:
            response, body = self._download(key, _version_params(version_id))
            return parse_object_info(key, response), body

        return self.retrier.run(attempt)

    def _download(self, key: str, params: Mapping[str, Any]) -> tuple[Mapping[str, Any], bytes]:
        """Send one GET and read its body. Check the length and, for a complete object, the checksum."""
        response = self._get_object(key, params)
        try:
            with response["Body"] as stream:
                check_object_size(key, response["ContentLength"])
                body = self._read_body(key, stream, response["ContentLength"])
        except BODY_READ_ERRORS as error:
            raise map_error(key, error) from error
        if len(body) != response["ContentLength"]:
            raise TransferCorrupted(f"{key}: received {len(body)} of {response['ContentLength']} bytes")
        self._meter.received("get_object", key, len(body))
        stored_crc = crc.from_header(http_headers(response).get("x-amz-checksum-crc32c"))
        if "Range" not in params and stored_crc is not None and stored_crc != crc.crc32c(body):
            raise TransferCorrupted(f"{key}: the downloaded data does not match the stored CRC-32C")
        return response, body

    def _get_object(self, key: str, params: Mapping[str, Any]) -> Any:
        """Send one GET. If the server refuses If-Match even for the right ETag, compare the ETag here instead."""
        etag = params.get("IfMatch")
        if etag is None:
            return self._send_read(key, self.client.get_object, params)
        if self._conditional_reads is not False:
            try:
                response = self._send_read(key, self.client.get_object, params)
            except PreconditionFailed, RequestRefused, UnexplainedRefusal:
                if self._conditional_reads:
                    raise
            else:
                self._conditional_reads = True
                return response
        unconditional = {name: value for name, value in params.items() if name != "IfMatch"}
        response = self._send_read(key, self.client.get_object, unconditional)
        if etag_of(response) and not is_same_etag(etag_of(response), etag):
            response["Body"].close()
            raise PreconditionFailed(key, f"the object does not have ETag {etag}")
        self._conditional_reads = False
        return response

    def _send_read(self, key: str, method: Callable[..., Any], params: Mapping[str, Any]) -> Any:
        """Send one GET or HEAD that requests the stored checksum, unless the server refuses that header."""
        if self._checksum_mode:
            try:
                return self.call(key, method, Key=key, ChecksumMode="ENABLED", **params)
            except (RequestRefused, UnexplainedRefusal) as error:
                if "checksum" not in error.message.lower():
                    raise
            self._checksum_mode = False
        return self.call(key, method, Key=key, **params)

    def _read_body(self, key: str, stream: Any, length: int) -> bytes:
        if self.limits.downloads_limited:
            return b"".join(self._stream_body(key, stream, length))
        with self._watchdog.reading(length):
            body: bytes = stream.read()
        self._limiter.record_bytes(len(body))
        return body

    def _stream_body(self, key: str, stream: Any, length: int) -> Iterator[bytes]:
        try:
            yield from stream_body(key, stream.read, length, self.limits, self._watchdog, self._limiter)
        except BODY_READ_ERRORS as error:
            raise map_error(key, error) from error

    def head(self, key: str, *, version_id: str | None = None) -> ObjectInfo:
        return parse_object_info(key, self.head_object(key, version_id=version_id))

    def head_object(self, key: str, *, version_id: str | None = None) -> Mapping[str, Any]:
        """Send HEAD, with retries. Raise NotFound only if the server reports NoSuchKey.

        An error response to HEAD has no body. A 404 may come from a proxy or mean a missing bucket, and a 400 or 403
        has many causes. A GET of one byte retrieves the real error.
        """
        params = _version_params(version_id)

        def attempt(failures: int) -> Mapping[str, Any]:
            try:
                response: Mapping[str, Any] = self._send_read(key, self.client.head_object, params)
            except CredentialsUnavailable:
                raise
            except (NotFound, AccessRefused, RequestRefused, UnexplainedRefusal) as error:
                try:
                    self._send_read(key, self.client.get_object, params | {"Range": "bytes=0-0"})["Body"].close()
                except RequestRefused:  # an empty or archived object, or the same refusal
                    if not isinstance(error, NotFound):
                        raise error from None
                raise RemoteUnavailable(f"{key}: HEAD failed although the object exists: {error.__cause__}") from error
            return response

        return self.retrier.run(attempt)

    def delete(self, keys: Sequence[str]) -> tuple[DeleteOutcome, ...]:
        return self.delete_versions([(key, None) for key in keys])

    def delete_versions(self, targets: Sequence[DeleteTarget]) -> tuple[DeleteOutcome, ...]:
        """Return one outcome per target, in order. Raise RemoteUnavailable if any target has a transient error."""
        outcomes = []
        for start in range(0, len(targets), _DELETE_BATCH_KEYS):
            batch = targets[start : start + _DELETE_BATCH_KEYS]
            refused = self._delete_batch(batch)
            expiry = {target: self._lock_expiry_ms(target) for target in islice(refused, _MAX_LOCK_LOOKUPS)}
            outcomes += [DeleteOutcome(target[0], refused.get(target), expiry.get(target)) for target in batch]
        return tuple(outcomes)

    def _delete_batch(self, targets: Sequence[DeleteTarget]) -> dict[DeleteTarget, str]:
        """Return the error text of each target that the server refused to delete."""
        request = {"Objects": [_target_params(target) for target in targets], "Quiet": True}

        def attempt(failures: int) -> dict[DeleteTarget, str]:
            return parse_delete_errors(targets, self.call(targets[0][0], self.client.delete_objects, Delete=request))

        try:
            return self.retrier.run(attempt)
        except AccessRefused as error:
            if not error.denied:
                raise
            return dict.fromkeys(targets, str(error))
        except RequestRefused, UnexplainedRefusal:  # servers without DeleteObjects refuse it with various codes
            return {target: text for target in targets if (text := self._delete_object(target)) is not None}

    def _delete_object(self, target: DeleteTarget) -> str | None:
        """Delete one object with DeleteObject. Return the error text if the server refuses."""
        try:
            with suppress(NotFound):
                self.retried(target[0], self.client.delete_object, **_target_params(target))
        except AccessRefused as error:
            if not error.denied:
                raise
            return str(error)
        except RequestRefused as error:
            return str(error)
        return None

    def _lock_expiry_ms(self, target: DeleteTarget) -> int | None:
        """Return the time at which the Object Lock on *target* expires, or None if there is none or it is unknown."""
        try:
            response = self.retried(target[0], self.client.head_object, **_target_params(target))
        except TierdError:
            return None  # the caller reports the refused delete in any case
        until = response.get("ObjectLockRetainUntilDate")
        return None if until is None else to_ms(until)

    def list_versions(self, prefix: str) -> Iterator[tuple[ObjectVersion, ...]]:
        for _, versions in groupby(self.iter_versions(prefix), lambda version: version.key):
            newest = islice(versions, MAX_VERSIONS_PER_KEY)
            yield tuple(sorted(newest, key=lambda version: (version.current, version.modified_ms), reverse=True))

    def iter_versions(
        self, prefix: str, start_after: str | None = None, *, first_page: int | None = None
    ) -> Iterator[ObjectVersion]:
        for page in self.list_version_pages(prefix, {"KeyMarker": start_after} if start_after else {}, first_page):
            yield from parse_versions(page)

    def list_version_folders(self, prefix: str) -> Iterator[str]:
        for page in self.list_version_pages(prefix, {"Delimiter": "/"}):
            yield from (entry["Prefix"] for entry in page.get("CommonPrefixes", ()))

    def list_version_pages(
        self, prefix: str, params: dict[str, str], first_page: int | None = None
    ) -> Iterator[Mapping[str, Any]]:
        """Yield each page of a ListObjectVersions request. Any final refusal of it raises VersionsUnreadable."""
        markers: dict[str, Any] = {} if first_page is None else {"MaxKeys": first_page}
        while True:
            try:
                page = self.retried(prefix, self.client.list_object_versions, Prefix=prefix, **(params | markers))
            except RequestRefused as error:
                raise VersionsUnreadable(prefix, error.code) from error
            yield page
            if not page.get("IsTruncated"):
                return
            markers = {"KeyMarker": page["NextKeyMarker"]}
            if page.get("NextVersionIdMarker"):
                markers["VersionIdMarker"] = page["NextVersionIdMarker"]

    def keeps_versions(self) -> bool:
        return parse_versioning(self.retried("", self.client.get_bucket_versioning)) != ""

    def facts(self) -> BucketConfig:
        """Read the bucket's configuration, omitting what the server does not support or denies access to."""
        return read_config(self, tags_segments=self._options.tags_segments)

    def list_cold(self, prefix: str) -> Iterator[ColdObject]:
        """Yield the objects whose storage class may require an S3 restore."""
        for page in self.pages(prefix):
            for entry in page.get("Contents", ()):
                storage_class = entry.get("StorageClass", "STANDARD")
                if may_be_frozen_in_s3(storage_class, self.server_kind):
                    yield ColdObject(key=entry["Key"], size=entry["Size"], storage_class=storage_class)

    def thawing(self, key: str, *, version_id: str | None = None) -> GlacierStatus:
        """Return the object's S3 restore status. If its headers leave a doubt, read its first byte."""
        response = self.head_object(key, version_id=version_id)
        storage_class = response.get("StorageClass", "STANDARD")
        probe = partial(probe_state, lambda: self.get(key, 0, 1, version_id=version_id))
        is_archived = storage_class in FROZEN or "ArchiveStatus" in response
        if not is_archived and is_documented_class(storage_class, self.server_kind):
            return GlacierStatus(GlacierState.READABLE, storage_class)
        if not is_archived and "Restore" not in response:
            return GlacierStatus(probe(), storage_class)
        status = parse_restore(response)
        if status.may_have_expired(self.now_ms()) and probe() is GlacierState.FROZEN:
            return GlacierStatus(GlacierState.FROZEN, storage_class)
        return status

    def thaw(self, key: str, storage_class: str, days: int, tier: str, *, version_id: str | None = None) -> None:
        """Request an S3 restore of an object in an archive storage class."""
        request: dict[str, Any] = {"GlacierJobParameters": {"Tier": tier}}
        if storage_class != _INTELLIGENT_TIERING:
            request["Days"] = days
        try:
            self.retried(
                key, self.client.restore_object, Key=key, RestoreRequest=request, **_version_params(version_id)
            )
        except (RequestRefused, RemoteUnavailable) as error:
            cause = error.__cause__
            code = cause.response.get("Error", {}).get("Code") if isinstance(cause, ClientError) else None
            if code != "RestoreAlreadyInProgress":
                raise

    def list(self, prefix: str, start_after: str | None = None) -> Iterator[ObjectInfo]:
        for page in self.pages(prefix, {} if start_after is None else {"StartAfter": start_after}):
            for entry in page.get("Contents", ()):
                yield ObjectInfo(
                    key=entry["Key"],
                    size=entry["Size"],
                    etag=etag_of(entry),
                    modified_ms=to_ms(entry["LastModified"]),
                    storage_class=sys.intern(entry.get("StorageClass") or "STANDARD"),
                )

    def list_folders(self, prefix: str) -> Iterator[str]:
        for page in self.pages(prefix, {"Delimiter": "/"}):
            yield from (entry["Prefix"] for entry in page.get("CommonPrefixes", ()))

    def pages(self, prefix: str, wanted: Mapping[str, Any] = NO_PARAMS) -> Iterator[Mapping[str, Any]]:
        """Yield each page of a ListObjectsV2 request with the additional parameters *wanted*."""
        params = wanted
        while True:
            page = self.retried(prefix, self.client.list_objects_v2, Prefix=prefix, **params)
            yield page
            if not page.get("IsTruncated"):
                return
            params = {**wanted, "ContinuationToken": page["NextContinuationToken"]}

    def now_ms(self) -> int | None:
        return self._clock.now_ms()

    @property
    def shares_host_clock(self) -> bool:
        return self._clock.is_shared

    @property
    def credential_source(self) -> str:
        """botocore's name for where it found the credentials, such as `env` or `iam-role`."""
        return self._direct.credential_source

    def renew(self) -> None:
        """Reload credentials and certificates for later requests. On UsageError, the old client stays in use.

        The previous credentials are used until new ones have been obtained.
        """
        old, self._direct = self._direct, self._create_client()
        self.client = self._direct.client
        old.drain()

    def close(self) -> None:
        self._credentials.close()
        self.limits.close()
        self.retrier.close()
        self._watchdog.close()
        self._notice.cancel()
        self._direct.close()

    def retried(self, key: str, method: Callable[..., Any], **params: Any) -> Any:
        """Like `call`, with retries. The request must be safe to repeat."""
        return self.retrier.run(lambda failures: self.call(key, method, **params))

    def call(self, key: str, method: Callable[..., Any], **params: Any) -> Any:
        """Send one request and map its errors. Repeat it only if access is refused and there are new credentials."""
        while True:
            client = self.client
            try:
                return self._send(key, client, method.__name__, params)
            except AccessRefused as error:
                are_keys_refused = not error.denied and not isinstance(error, CredentialsUnavailable)
                reload_credentials = self._credentials.refused if are_keys_refused else self._credentials.look
                if not reload_credentials() and self.client is client:
                    is_upload_denied = error.denied and method.__name__ in _UPLOADS
                    if is_upload_denied and self._options.tags_segments and is_segment_data(key):
                        error.args = (f"{error}; {advise_on_denied_tag(S3_TAG_PERMISSION)}",)
                    if is_upload_denied and self._options.sse == CUSTOMER:
                        error.args = (f"{error}{_SSE_C_HINT}",)
                    if are_keys_refused and (failure := self._credential_cache.explain_failed_renewal()):
                        raise CredentialsUnavailable(f"{failure}; the previous ones are refused: {error}") from error
                    raise
            if isinstance(body := params.get("Body"), S3Body):
                body.seek(0)

    def _send(self, key: str, client: S3Client, operation: str, params: Mapping[str, Any]) -> Any:
        """Send one rate-limited, metered and watched request, and record the server time from its response."""
        self.limits.request()
        if isinstance(small_body := params.get("Body"), bytearray):
            self.limits.upload(len(small_body))
        sent_bytes, direct = body_size(params.get("Body")), self._direct
        self._count(operation, key, sent_bytes)
        self._notice.start()
        sent_ms = self._monotonic_ms()
        try:
            with self._watchdog.request(sent_bytes, may_be_quiet=operation in _SLOW_OPERATIONS):
                if direct.client is client:
                    response = direct.send(operation, params)
                else:
                    response = getattr(client, operation)(Bucket=self.bucket, **params)
        except ClientError as error:
            self._notice.cancel()
            self._clock.saw(http_headers(error.response).get("date"))
            if isinstance(mapped := map_error(key, error), Throttled):
                self._hedging.record_throttling()
            raise mapped from error
        except VersionsUnreadable:
            self._notice.cancel()
            raise
        except TierdError:
            raise
        except Exception as error:  # botocore's parsers also raise built-in exceptions
            raise map_error(key, error) from error
        finally:
            self._meter.finished(operation, self._monotonic_ms() - sent_ms)
        self._notice.cancel()
        check_response(key, operation, response)
        headers = http_headers(response)
        self._clock.saw(headers.get("date"))
        self.server_kind = identify_s3_server(self._host, headers)
        if sent_bytes:
            self._limiter.record_bytes(sent_bytes)
        elif operation == "get_object":
            self._limiter.record_latency(self._monotonic_ms() - sent_ms)
        return response

    def _count(self, operation: str, key: str, sent_bytes: int = 0) -> None:
        with self._requests_lock:
            self.requests[operation] += 1
        self._meter.sent(operation, key, sent_bytes)


class S3Upload:
    """A multipart upload. It keeps the checksum mode that it was created with, even if the store's mode changes."""

    def __init__(
        self, store: S3Store, key: str, upload_id: str, metadata: Mapping[str, str] | None, features: S3Features
    ) -> None:
        self.key = key
        self.upload_id = upload_id
        self._store = store
        self._metadata = metadata
        self._features = features
        self._parts: dict[int, tuple[dict[str, Any], int, int]] = {}
        """By part number: the part's entry in the completion request, its CRC-32C and its size."""
        self._lock = threading.Lock()

    def put_part(self, number: int, data: UploadData, *, crc32c: int) -> None:
        store = self._store
        checksums = checksum_params(
            self.key, data, crc32c, send_crc=self._features.part_checksums, send_md5=self._features.part_md5
        )
        params = {"Key": self.key, "UploadId": self.upload_id, "PartNumber": number, **checksums}
        response = store.retrier.run(
            lambda failures: store.call(
                self.key,
                store.client.upload_part,
                Body=create_upload_body(self.key, data, crc32c, store.limits),
                **params,
            )
        )
        entry = {"PartNumber": number, "ETag": response["ETag"]}
        if "ChecksumCRC32C" in checksums:
            entry["ChecksumCRC32C"] = checksums["ChecksumCRC32C"]
        with self._lock:
            self._parts[number] = (entry, crc32c, size_of(data))

    def complete(self) -> ObjectInfo:
        with self._lock:
            parts = [self._parts[number] for number in sorted(self._parts)]
        entries = [entry for entry, _, _ in parts]
        if not parts or [entry["PartNumber"] for entry in entries] != list(range(1, len(parts) + 1)):
            raise RequestRefused(self.key, "InvalidPart", "parts are missing")
        checksum = crc.combine_all((part_crc, size) for _, part_crc, size in parts)
        size = sum(part_size for _, _, part_size in parts)
        params: dict[str, Any] = {"Key": self.key, "UploadId": self.upload_id, "MultipartUpload": {"Parts": entries}}
        if self._features.part_checksums:
            params |= {"ChecksumCRC32C": crc.to_header(checksum), "ChecksumType": "FULL_OBJECT"}
        try:
            response = self._store.retried(self.key, self._store.client.complete_multipart_upload, **params)
        except NotFound:  # aborted, or completed by an attempt whose response was lost
            return self._find_completed(checksum, size)
        info = self._store.stored(self.key, response, size, checksum, self._metadata)
        if not info.etag:  # Ceph RGW omits it here
            with suppress(TierdError):  # the upload is complete; its ETag stays unknown
                return replace(info, etag=self._find_completed(checksum, size).etag)
        return info

    def _find_completed(self, checksum: int, size: int) -> ObjectInfo:
        """Return the object that this upload created. Raise NotFound if the key holds no such object."""
        info = self._store.head(self.key)
        if info.size != size or info.crc32c not in (None, checksum):
            raise NotFound(f"{self.key} (upload {self.upload_id})")
        return info

    def abort(self) -> None:
        self._store.abort_upload(self.key, self.upload_id)


def _get_params(start: int | None, stop: int | None, if_match: str | None) -> dict[str, Any]:
    params = {"IfMatch": if_match, "Range": http_range(start, stop)}
    return {name: value for name, value in params.items() if value}


def _target_params(target: DeleteTarget) -> dict[str, Any]:
    key, version_id = target
    return {"Key": key} | _version_params(version_id)


def _version_params(version_id: str | None) -> dict[str, Any]:
    return {} if version_id is None else {"VersionId": version_id}


def _check_range_honored(key: str, params: Mapping[str, Any], response: Mapping[str, Any]) -> None:
    if "Range" in params and response["ResponseMetadata"]["HTTPStatusCode"] != _PARTIAL_CONTENT:
        raise range_ignored_error(key)
