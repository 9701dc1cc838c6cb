"""PutObject with checksums and conditions, in the form that the server accepts."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from tierd.remote.errors import ConditionalWritesRejected, NotFound, PreconditionFailed, RemoteUnavailable
from tierd.remote.s3_body import body_of
from tierd.remote.s3_checksums import checksum_params
from tierd.remote.s3_features import S3Features, Support
from tierd.remote.s3_responses import is_same_etag
from tierd.remote.store import ObjectInfo

if TYPE_CHECKING:
    from tierd.remote.s3 import S3Store


@dataclass(frozen=True, slots=True)
class PutRequest:
    """The arguments of `ObjectStore.put`."""

    key: str
    body: memoryview
    crc32c: int
    metadata: Mapping[str, str] = field(default_factory=dict)
    if_none_match: bool = False
    if_match: str | None = None

    def condition_holds(self, current: ObjectInfo | None) -> bool:
        """*current* is the object that is stored under the key now, if any."""
        if self.if_none_match and current is not None:
            return False
        return self.if_match is None or (current is not None and is_same_etag(current.etag, self.if_match))


def put(store: "S3Store", request: PutRequest, features: S3Features, *, allow_unconditional: bool) -> ObjectInfo:
    """See `ObjectStore.put`.

    A condition that the server does not enforce is checked by a read before the write, which is not atomic.
    Raises ConditionalWritesRejected if the server rejects conditions, unless *allow_unconditional*.
    """
    used = [features.if_none_match] if request.if_none_match else []
    if request.if_match is not None:
        used.append(features.if_match)
    headers = {"If-None-Match": features.if_none_match, "If-Match": features.if_match}
    rejected = [header for header, support in headers.items() if support is Support.REJECTED]
    if used and rejected and not allow_unconditional:  # either header, so that it is the claim that fails
        raise ConditionalWritesRejected(store.bucket, " and ".join(rejected))
    if request.if_match == "" and features.if_match is Support.ENFORCED:
        raise PreconditionFailed(request.key, "the object's ETag is unknown; read the object again")
    if any(support is not Support.ENFORCED for support in used):
        current, _ = _read_current(store, request.key)
        if not request.condition_holds(current):
            raise PreconditionFailed(request.key, "the condition does not hold")
    return send(store, request, features, confirm_conflict=True)


def send(store: "S3Store", request: PutRequest, features: S3Features, *, confirm_conflict: bool) -> ObjectInfo:
    """Send the PUT, with retries.

    With *confirm_conflict*, a 412 is reported as PreconditionFailed only if a read confirms that the condition does not
    hold. Otherwise it is no evidence of another writer, and counts as a transient error.
    """
    key = request.key
    params: dict[str, Any] = {"Key": key, "Metadata": dict(request.metadata), **_conditions(request, features)}
    params |= checksum_params(
        key, request.body, request.crc32c, send_crc=features.put_checksums, send_md5=features.put_md5
    )

    def attempt(failures: int) -> ObjectInfo:
        try:
            response = store.call(key, store.client.put_object, Body=body_of(request.body, store.limits), **params)
        except (PreconditionFailed, NotFound) as refused:  # AWS answers If-Match on a missing key with NoSuchKey
            if failures or confirm_conflict:
                current, body = _read_current(store, key)
                if failures and current is not None and body == request.body:
                    return current  # an earlier attempt succeeded, and its response was lost
                if confirm_conflict and request.condition_holds(current):
                    raise RemoteUnavailable(f"{refused}; the server refused a write whose condition holds") from refused
            if isinstance(refused, NotFound):
                raise PreconditionFailed(key, "the object does not exist") from refused
            raise
        return store.stored(key, response, request.body.nbytes, request.crc32c, request.metadata)

    return store.retrier.run(attempt)


def _conditions(request: PutRequest, features: S3Features) -> dict[str, str]:
    conditions = {}
    if request.if_none_match and features.if_none_match is not Support.REJECTED:
        conditions["IfNoneMatch"] = "*"
    if request.if_match and features.if_match is not Support.REJECTED:
        conditions["IfMatch"] = request.if_match.strip('"') if features.unquoted_if_match else request.if_match
    return conditions


def _read_current(store: "S3Store", key: str) -> tuple[ObjectInfo | None, bytes]:
    try:
        return store.get_with_info(key)
    except NotFound:
        return None, b""
