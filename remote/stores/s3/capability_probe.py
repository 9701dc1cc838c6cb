"""The capability probe: finds out what a server supports, and configures an S3Store's requests accordingly.

Each check tests the positive and the negative case of its feature on keys of its own, and deletes them. A transient
error is no result: the check raises, and runs again when its result is next needed. A store from `open_store` runs the
checks that a write depends on before that write, so a process that only reads never probes. The checks
are independent of each other, and run in parallel to keep that delay short.
"""

import itertools
import logging
import secrets
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from functools import partial
from typing import Any

from tierd.base.clock import Clock, SystemClock
from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.remote import crc
from tierd.remote.errors import NotFound, PreconditionFailed, RequestRefused, TransferCorrupted
from tierd.remote.object_keys import PROBE_PREFIX
from tierd.remote.store import ObjectInfo, ObjectStore, Upload
from tierd.remote.stores.s3.capabilities import S3Features, Support
from tierd.remote.stores.s3.error_mapping import UnexplainedRefusal
from tierd.remote.stores.s3.responses import content_md5
from tierd.remote.stores.s3.store import PutRequest, S3Store, S3Upload
from tierd.remote.transfer.priority import Priority
from tierd.remote.transfer.scheduler import TransferScheduler

log = logging.getLogger(__name__)


_BODY = b"tierd capability probe: version 1\n"
_SECOND = b"tierd capability probe: version 2\n"
_THIRD = b"tierd capability probe: version 3\n"
"""Each write to a key has different bytes, because a retry that finds its own bytes counts as a success."""
_CRC = crc.crc32c(_BODY)
_WRONG_CRC = {"ChecksumCRC32C": crc.to_header(_CRC ^ 1)}
_WRONG_ETAG = f'"{"0" * 32}"'
_MD5_ONLY = S3Features(put_checksums=False, part_checksums=False)
_CRC_ONLY = S3Features(put_md5=False, part_md5=False)
_RANGE_ATTEMPTS = 3
"""A range has no checksum, so wrong bytes in one response may be corruption in transit."""
MULTIPART_RETRY_MS = 60_000
"""After an inconclusive multipart check, uploads use Content-MD5 for this long before it is repeated."""

_FEATURES = (
    ("create_if_absent", "create if absent", "two owners of one prefix are not detected"),
    ("compare_and_swap", "compare and swap", "two owners may overwrite each other's partition metadata"),
    ("checksum_stored", "CRC-32C stored", "only `tierd verify --deep` detects corrupt objects"),
    ("checksum_verified", "CRC-32C verified", "uploads are sent with Content-MD5 instead, which costs more CPU"),
    ("ranges", "ranges", "tierd cannot read from this bucket, so no local segment is evicted"),
    ("range_if_match", "ranges with If-Match", "a replaced object is detected only by its batches' CRCs"),
    ("multipart", "multipart", "segments above the part size cannot be uploaded"),
    ("deletes", "deletes", "expired segments stay in the bucket; their deletion is retried once a day"),
    ("part_checksums", "CRC-32C of parts", "parts are sent with Content-MD5 instead, which costs more CPU"),
)
"""Field of ProbeReport, display name, and the consequence if the server lacks it."""
_MD5_IGNORED = ("Content-MD5 verified", False, "corruption during an upload is not detected; run `tierd verify --deep`")


@dataclass(frozen=True, slots=True, kw_only=True)
class ProbeReport:
    create_if_absent: bool
    """PUT with If-None-Match: * succeeds if, and only if, the key is free."""
    compare_and_swap: bool
    """PUT with If-Match succeeds if, and only if, the object has that ETag."""
    checksum_stored: bool
    """The CRC-32C of an object is stored and returned."""
    checksum_verified: bool
    """An object whose bytes do not have the CRC-32C sent with it is refused."""
    ranges: bool
    range_if_match: bool
    """A range of an object that changed is refused."""
    multipart: bool
    part_checksums: bool
    """CRC-32C of parts and of the whole multipart object."""
    deletes: bool = True
    """Objects may be deleted."""

    @property
    def one_writer(self) -> bool:
        """Whether the server enforces conditional writes, which fencing needs to keep a second writer out."""
        return self.create_if_absent and self.compare_and_swap

    @property
    def usable(self) -> bool:
        """Whether tierd can read from this bucket."""
        return self.ranges

    def table(self) -> list[tuple[str, bool, str]]:
        """Return a row for each feature, for printing: (feature, supported, consequence if it is not)."""
        return [(name, getattr(self, field), consequence) for field, name, consequence in _FEATURES]


def probe(store: ObjectStore, folder: str) -> ProbeReport:
    """Run every check on keys below *folder* (which ends in "/"), and configure an S3Store accordingly.

    Raises RemoteUnavailable (or a subclass) when the bucket is unavailable or refuses access.
    """
    return Prober(store, folder, SystemClock()).report()


class Prober:
    """Probes which S3 features a server supports. It runs each check until it has a result, and keeps the results.
    Thread-safe.

    Methods that run checks raise RemoteUnavailable, and RequestRefused if the server refuses even a plain PUT.
    Concurrent callers share one run of a check, including its failure. Without *transfers*, checks run in sequence.
    """

    def __init__(
        self, store: ObjectStore, folder: str, clock: Clock, transfers: TransferScheduler | None = None
    ) -> None:
        self._transfers = transfers
        self._store = store
        self._folder = folder
        self._clock = clock
        self._lock = threading.Lock()
        self._done: set[str] = set()
        self._running: dict[str, Future[None]] = {}
        self._results: Mapping[str, bool] = {}
        self._multipart_retry_at_ms: int | None = None

    def report(self) -> ProbeReport:
        """Run the checks that have no result yet."""
        self._require("checksums", "conditions", "reads", "multipart")
        known = {field.name for field in fields(ProbeReport)}
        return ProbeReport(**{name: result for name, result in self._results.items() if name in known})

    def table(self) -> list[tuple[str, bool, str]]:
        """Like `ProbeReport.table`, for the results so far. Sends no request."""
        results = self._results
        rows = [(name, results[field], consequence) for field, name, consequence in _FEATURES if field in results]
        return rows if results.get("md5_verified", True) else [*rows, _MD5_IGNORED]

    def has_conditional_writes(self) -> bool:
        self._require("checksums", "conditions")
        return self._results["create_if_absent"] and self._results["compare_and_swap"]

    def has_ranged_reads(self) -> bool:
        self._require("checksums", "reads")
        return self._results["ranges"]

    def result(self, field: str) -> bool | None:
        """The result for a field of ProbeReport; None if it is not known yet. Sends no request."""
        return self._results.get(field)

    def prepare_put(self, *, conditional: bool) -> None:
        """Run the checks that decide how a PUT is sent."""
        self._require("checksums", *(("conditions",) if conditional else ()))

    def prepare_upload(self) -> bool:
        """Run the checks that decide how a multipart upload is sent. Return False if they have no result yet."""
        if "checksums" in self._done:
            self._try_multipart()
        else:
            _run_together(self._transfers, partial(self._require, "checksums"), self._try_multipart)
        return "multipart" in self._done

    def _try_multipart(self) -> None:
        retry_at_ms = self._multipart_retry_at_ms
        if retry_at_ms is None or self._clock.monotonic_ms() >= retry_at_ms:
            try:
                self._require("multipart")
            except RemoteUnavailable as error:
                if self._multipart_retry_at_ms == retry_at_ms:  # log a shared failure once
                    self._multipart_retry_at_ms = self._clock.monotonic_ms() + MULTIPART_RETRY_MS
                    log.warning("multipart uploads use Content-MD5 until the capability probe succeeds: %s", error)

    def _require(self, *names: str) -> None:
        if self._done.issuperset(names):
            return
        with self._lock:
            running = [self._running[name] for name in names if name in self._running]
            missing = [name for name in names if name not in self._done and name not in self._running]
        _run_together(self._transfers, *(partial(self._run_once, name) for name in missing))
        for outcome in running:
            outcome.result()

    def _run_once(self, name: str) -> None:
        """Run a check, or wait for the thread that is running it."""
        own: Future[None] = Future()
        with self._lock:
            if name in self._done:
                return
            outcome = self._running.setdefault(name, own)
        if outcome is not own:
            outcome.result()
            return
        try:
            self._run(name)
            own.set_result(None)
        except BaseException as error:
            own.set_exception(error if isinstance(error, Exception) else RemoteUnavailable("the probe was interrupted"))
            raise
        finally:
            with self._lock:
                del self._running[name]

    def _run(self, name: str) -> None:
        is_put_form_known = "checksums" in self._done
        trial = _Trial(self._store, f"{self._folder}{PROBE_PREFIX}{secrets.token_hex(8)}", self._transfers)
        if not is_put_form_known:  # every server accepts Content-MD5
            trial.features = replace(trial.features, put_checksums=False, put_md5=True)
        try:
            results = _CHECKS[name](trial)
        finally:
            deleted = trial.clean_up()
        with self._lock:
            self._results = {**self._results, **results, "deletes": self._results.get("deletes", True) and deleted}
            if isinstance(self._store, S3Store):
                self._store.features = replace(self._store.features, **trial.selected)
            self._done.add(name)


def _run_together[T](transfers: TransferScheduler | None, *steps: Callable[[], T]) -> list[T]:
    """Run *steps* in parallel and return their results. After an error, do not wait for the others.

    This thread runs every step that has not started elsewhere, because all threads may be waiting for the probe.
    """
    if transfers is None or not steps:
        return [step() for step in steps]
    group = transfers.group(Priority.METADATA)
    others = [(step, group.submit(step)) for step in steps[1:]]
    try:
        return [steps[0](), *(step() if future.cancel() else future.result() for step, future in others)]
    finally:
        group.shutdown(wait=False, cancel_futures=True)


class _Trial:
    """One run of one check: its keys, and the features selected so far.

    Requests name their features explicitly, so the store's other users see only the final selection.
    """

    def __init__(self, store: ObjectStore, key_prefix: str, transfers: TransferScheduler | None) -> None:
        self.transfers = transfers
        self.selected: dict[str, Any] = {}
        self.store = store
        self.s3 = store if isinstance(store, S3Store) else None
        self.features = S3Features() if self.s3 is None else self.s3.features
        self._key_prefix = key_prefix
        self._keys: list[str] = []
        self._numbers = itertools.count()
        self._has_written = False

    def new_key(self) -> str:
        self._keys.append(key := f"{self._key_prefix}-{next(self._numbers)}")
        return key

    def select(self, **changes: Any) -> None:
        self.selected |= changes
        self.features = replace(self.features, **changes)

    def put(self, key: str, body: bytes, features: S3Features | None = None, **condition: Any) -> ObjectInfo:
        if self.s3 is None:
            info = self.store.put(key, body, crc32c=crc.crc32c(body), **condition)
        else:
            request = PutRequest(key, memoryview(body), crc.crc32c(body), **condition)
            info = self.s3.send_put(request, features or self.features, confirm_conflict=False)
        self._has_written = True
        return info

    def begin_upload(self, key: str, features: S3Features) -> Upload:
        upload = self.store.begin_upload(key) if self.s3 is None else self.s3.create_upload(key, None, features)
        self._has_written = True
        return upload

    def clean_up(self) -> bool:
        """Delete the keys. False if the server refused. The sweep deletes whatever remains."""
        if not self._has_written:
            return True
        try:
            return all(outcome.refused is None for outcome in self.store.delete(self._keys))
        except TierdError as error:
            log.warning("cannot delete the capability probe's objects; the sweep of orphaned objects will: %s", error)
            return isinstance(error, RemoteUnavailable)


def _is_accepted(request: Callable[[], object], control: Callable[[], object]) -> bool:
    """Whether the server accepts *request*, which differs from *control* in one feature.

    Some servers answer 500 to a header that they do not know. That counts as a refusal only if it happens both before
    and after a successful *control*. Throttling and access errors say nothing about a feature, and are raised.
    """
    for is_last in (False, True):
        try:
            request()
        except RequestRefused, PreconditionFailed, NotFound, TransferCorrupted:
            return False
        except RemoteUnavailable as error:
            if type(error) is not RemoteUnavailable:
                raise
            if not is_last:
                control()
        else:
            return True
    return False


def _rejects_corrupt_body(store: S3Store, method: Callable[..., Any], key: str, **params: Any) -> bool:
    """Send a body with the wrong checksum in *params*. The expected refusal is not retried."""

    def attempt(failures: int) -> bool:
        try:
            store.call(key, method, Key=key, Body=bytearray(_BODY), **params)
        except TransferCorrupted, RequestRefused:
            return True
        return False

    try:
        return store.retrier.run(attempt)
    except RemoteUnavailable as error:
        if type(error) is not RemoteUnavailable:
            raise
    next(store.list(key), None)  # raises during an outage
    return False  # the server fails only on the wrong checksum, which proves nothing


def _check_checksums(trial: _Trial) -> dict[str, bool]:
    key = trial.new_key()

    def put_with_md5() -> None:
        trial.put(trial.new_key(), _BODY, _MD5_ONLY)

    accepted = _is_accepted(lambda: trial.put(key, _BODY, _CRC_ONLY), put_with_md5)
    if not accepted:
        put_with_md5()
    stored, verified = _run_together(
        trial.transfers,
        lambda: accepted and trial.store.head(key).crc32c == _CRC,
        lambda: accepted and _verifies_crc(trial),
    )
    results = {"checksum_stored": stored, "checksum_verified": verified}
    if results["checksum_verified"] or trial.s3 is None:
        trial.select(put_checksums=True, put_md5=False)
        return results
    both = stored and _is_accepted(lambda: trial.put(trial.new_key(), _BODY, S3Features()), put_with_md5)
    trial.select(put_checksums=both, put_md5=True)
    s3, wrong_md5 = trial.s3, content_md5(_SECOND)
    return results | {
        "md5_verified": _rejects_corrupt_body(s3, s3.client.put_object, trial.new_key(), ContentMD5=wrong_md5)
    }


def _verifies_crc(trial: _Trial) -> bool:
    if trial.s3 is not None:
        return _rejects_corrupt_body(trial.s3, trial.s3.client.put_object, trial.new_key(), **_WRONG_CRC)
    try:
        trial.store.put(trial.new_key(), _BODY, crc32c=_CRC ^ 1)
    except TransferCorrupted:
        return True
    return False


def _check_conditions(trial: _Trial) -> dict[str, bool]:
    trial.select(if_none_match=Support.ENFORCED, if_match=Support.ENFORCED, unquoted_if_match=False)
    create, swap = _run_together(
        trial.transfers, lambda: _if_none_match_support(trial), lambda: _if_match_support(trial, trial.features)
    )
    if swap is Support.REJECTED and trial.s3 is not None:
        swap = _if_match_support(trial, replace(trial.features, unquoted_if_match=True))
        trial.select(unquoted_if_match=swap is not Support.REJECTED)
    trial.select(if_none_match=create, if_match=swap)
    return {"create_if_absent": create is Support.ENFORCED, "compare_and_swap": swap is Support.ENFORCED}


def _if_none_match_support(trial: _Trial) -> Support:
    key = trial.new_key()
    if not _succeeds(lambda: trial.put(key, _BODY, if_none_match=True)):
        return Support.REJECTED
    return Support.IGNORED if _succeeds(lambda: trial.put(key, _SECOND, if_none_match=True)) else Support.ENFORCED


def _if_match_support(trial: _Trial, features: S3Features) -> Support:
    key = trial.new_key()
    etag = trial.put(key, _BODY).etag or trial.store.head(key).etag
    if not etag or not _succeeds(lambda: trial.put(key, _SECOND, features, if_match=etag)):
        return Support.REJECTED
    return Support.IGNORED if _succeeds(lambda: trial.put(key, _THIRD, features, if_match=etag)) else Support.ENFORCED


def _succeeds(request: Callable[[], object]) -> bool:
    """Run *request*, and return False if the server refuses it permanently. Transient errors are raised."""
    try:
        request()
    except PreconditionFailed, RequestRefused:
        return False
    return True


def _check_reads(trial: _Trial) -> dict[str, bool]:
    key, store = trial.new_key(), trial.store
    etag = trial.put(key, _BODY).etag or store.head(key).etag
    try:
        ranges = any(store.get(key, 6, 10) == _BODY[6:10] for _ in range(_RANGE_ATTEMPTS))
    except RequestRefused, UnexplainedRefusal:
        store.get(key)  # raises if the range was not the cause
        ranges = False
    stop = 4 if ranges else None
    matching = _succeeds(lambda: store.get(key, None, stop, if_match=etag))
    return {
        "ranges": ranges,
        "range_if_match": matching and not _succeeds(lambda: store.get(key, None, stop, if_match=_WRONG_ETAG)),
    }


def _check_multipart(trial: _Trial) -> dict[str, bool]:
    selected: list[S3Features] = []

    def upload_with_crc() -> None:
        key = trial.new_key()
        features = _upload(trial, key, _CRC_ONLY)
        if trial.store.head(key).crc32c == _CRC:
            selected.append(features)

    def upload_with_md5() -> None:
        _upload(trial, trial.new_key(), _MD5_ONLY)

    try:
        if _is_accepted(upload_with_crc, upload_with_md5) and selected:
            trial.select(part_checksums=True, part_md5=selected[0].part_md5)
            return {"multipart": True, "part_checksums": True}
        multipart = _succeeds(upload_with_md5)
    except NotFound:
        multipart = False
    trial.select(part_checksums=False, part_md5=True)
    return {"multipart": multipart, "part_checksums": False}


def _upload(trial: _Trial, key: str, features: S3Features) -> S3Features:
    """Upload an object of one part. Returns *features*, with Content-MD5 added if a wrong CRC-32C was accepted."""
    upload = trial.begin_upload(key, features)
    try:
        if trial.s3 is not None and isinstance(upload, S3Upload) and features.part_checksums:
            part = {"UploadId": upload.upload_id, "PartNumber": 1, **_WRONG_CRC}
            if not _rejects_corrupt_body(trial.s3, trial.s3.client.upload_part, key, **part):
                features = replace(features, part_md5=True)
                upload = S3Upload(trial.s3, key, upload.upload_id, None, features)
        upload.put_part(1, _BODY, crc32c=_CRC)
        upload.complete()
    except TierdError:
        with suppress(TierdError):  # the sweep aborts it otherwise
            upload.abort()
        raise
    return features


_CHECKS: Mapping[str, Callable[[_Trial], dict[str, bool]]] = {
    "checksums": _check_checksums,
    "conditions": _check_conditions,
    "reads": _check_reads,
    "multipart": _check_multipart,
}
