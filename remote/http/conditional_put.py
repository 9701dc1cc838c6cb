"""Retries a PUT, and finds out what the failure of its condition means."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from tierd.base.errors import RemoteUnavailable
from tierd.remote.errors import NotFound, PreconditionFailed, TransferCorrupted
from tierd.remote.http.retry import Retrier
from tierd.remote.store import FileRange, ObjectInfo, ObjectStore, UploadData
from tierd.remote.upload_data import verified_pieces


@dataclass(frozen=True, slots=True)
class ConditionalPut:
    """The arguments of `ObjectStore.put`."""

    key: str
    body: UploadData
    crc32c: int
    metadata: Mapping[str, str] = field(default_factory=dict)
    if_none_match: bool = False
    if_match: str | None = None

    def condition_holds(self, current: ObjectInfo | None) -> bool:
        """Return whether the PUT's conditions hold for *current*, the object now stored under the key, if any."""
        if self.if_none_match and current is not None:
            return False
        return self.if_match is None or (current is not None and is_same_etag(current.etag, self.if_match))

    def has_content(self, content: bytes) -> bool:
        """Return whether *content* equals the PUT's body."""
        if not isinstance(self.body, FileRange):
            return content == memoryview(self.body)
        return content == b"".join(verified_pieces(self.key, self.body, self.crc32c))


def is_same_etag(one: str, other: str) -> bool:
    """Compare without quotes, which some servers omit in some responses."""
    return one.strip('"') == other.strip('"')


def retry_put(
    store: ObjectStore,
    retrier: Retrier,
    request: ConditionalPut,
    send: Callable[[], ObjectInfo],
    *,
    confirm_conflict: bool,
) -> ObjectInfo:
    """Call *send*, which makes one attempt, with retries. A retry that finds its own bytes succeeds.

    With *confirm_conflict*, PreconditionFailed is raised only if a read confirms that the condition does not hold.
    Otherwise the refusal is no evidence of another writer, and counts as a transient error.
    """

    def attempt(failures: int) -> ObjectInfo:
        try:
            return send()
        except (PreconditionFailed, NotFound) as error:  # AWS answers If-Match on a missing key with NoSuchKey
            if failures or confirm_conflict:
                current, content = read_current(store, request.key)
                if failures and current is not None and _has_body_of(store, request, current, content):
                    return current  # an earlier attempt succeeded, and its response was lost
                if confirm_conflict and request.condition_holds(current):
                    raise RemoteUnavailable(f"{error}; the server refused a write whose condition holds") from error
            if isinstance(error, NotFound):
                raise PreconditionFailed(request.key, "the object does not exist") from error
            raise

    return retrier.run(attempt)


def read_current(store: ObjectStore, key: str) -> tuple[ObjectInfo | None, bytes]:
    try:
        return store.get_with_info(key)
    except NotFound:
        return None, b""


def _has_body_of(store: ObjectStore, request: ConditionalPut, current: ObjectInfo, content: bytes) -> bool:
    """Return whether *current*, which was read as *content*, has the body of *request*.

    Without a stored checksum, only a second read can tell another writer's data from corruption in transit. Raise
    TransferCorrupted if the two reads differ.
    """
    if request.has_content(content):
        return True
    if current.crc32c is None and read_current(store, request.key)[1] != content:
        raise TransferCorrupted(f"{request.key}: two reads of the object returned different data")
    return False
