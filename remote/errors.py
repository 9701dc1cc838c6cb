"""Errors of remote storage. There is one class for each case that callers handle differently.

Every backend maps its own failures to these classes. RemoteUnavailable and its subclasses may be retried later. All
other errors are final.
"""

from tierd.base.errors import Archived, ArchiveNotFound, RemoteUnavailable, StartRefused, TierdError


class NotFound(TierdError):
    """No object has this key, or no multipart upload has this id."""

    def __init__(self, key: str, response: str = "") -> None:
        """*response* is the server's error code and message, if there is one."""
        super().__init__(f"{key}: no such object in the bucket" + (f" ({response})" if response else ""))
        self.key = key


class PreconditionFailed(TierdError):
    """A conditional request failed: the object already exists, or its ETag has changed. Read it again."""

    def __init__(self, key: str, detail: str) -> None:
        super().__init__(f"{key}: {detail}")
        self.key = key


class RequestRefused(TierdError):
    """The backend rejected the request permanently. A retry would fail in the same way.

    A read raises it only for a response about the object. Errors of a proxy, of a credential source or of the whole
    bucket are RemoteUnavailable.
    """

    is_server_wide = False
    """True for the one exception, a server that ignores Range headers. That says nothing about the object."""

    def __init__(self, key: str, code: str, message: str) -> None:
        super().__init__(f"{key}: {code}: {message}")
        self.key = key
        self.code = code
        self.message = message


class ObjectArchived(RequestRefused, Archived):
    """The object is in an archive storage class such as Glacier, and must be restored before it can be read."""


class Throttled(RemoteUnavailable):
    """The server is rate limiting requests. Back off for longer than usual."""


class RequestTimedOut(RemoteUnavailable):
    """The server did not respond in time, or the transfer stalled."""


class AccessRefused(RemoteUnavailable):
    """The credentials are missing, expired or lack a permission. This is retriable, because they may be renewed."""

    at_once = True
    """Whether the first attempt was refused. If False, an earlier attempt may have taken effect."""
    denied = False
    """The credentials are valid but lack the permission, so renewing them does not help."""
    is_clock_skewed = False
    """The server rejects the signature because the local clock is wrong."""


class BucketMissing(RemoteUnavailable):
    """The bucket or its directory does not exist. The operator must create it or correct the URL."""

    at_once = True
    """See `AccessRefused.at_once`."""


class KeyMissing(RemoteUnavailable):
    """The segment's encryption key is not in remote.encryption.key.files. Reads succeed once it is added."""


class KeyMismatch(KeyMissing):
    """The configured key of that id does not decrypt a data key. It is another key, or the manifest is damaged."""


class BucketFull(RemoteUnavailable):
    """The bucket is at its quota, or its disk is full. Writes succeed again once there is space; deletes still work."""


class TransferCorrupted(RemoteUnavailable):
    """The checksum or length of the transferred data is wrong. Upload or download it again."""


class SourceChanged(TransferCorrupted):
    """The local data of an upload is unreadable, too short or does not match its CRC-32C. Read it again first."""


class ClaimLost(TierdError):
    """A writer with a later epoch has fenced this process, which must stop writing to the bucket (PROTOCOLS.md, "Claims
    and fencing")."""


class EpochTaken(TierdError):
    """Another start of tierd has claimed this writer epoch. Try a higher one, or refuse to start if that start was on
    another data directory."""

    def __init__(self, epoch: int, detail: str) -> None:
        super().__init__(f"epoch {epoch} is already claimed: {detail}")
        self.epoch = epoch


class ConditionalWritesRejected(StartRefused):
    """The server rejects conditional writes, and the operator has not allowed tierd to run without them."""

    def __init__(self, bucket: str, headers: str) -> None:
        super().__init__(
            f"the server of bucket {bucket} rejects conditional writes (PUT with {headers}), which tierd uses to keep"
            " two instances from writing to one prefix. If only one instance will ever write there, set"
            " remote.s3.allow.unconditional.writes=true"
        )


class ClaimMissing(RemoteUnavailable):
    """The claim that this run has written is no longer in the bucket."""


class WrongBucket(ArchiveNotFound):
    """The state directory belongs to another bucket or prefix: the random ids that identify their archives differ."""


class HistoryUnavailable(ArchiveNotFound):
    """The bucket cannot be read as of a time: it had no archive then, or the metadata of that time is gone."""


def check_read(key: str, etag: str, size: int, start: int | None, if_match: str | None) -> None:
    """Refuse a GET as S3 does, for a store that has the object in memory."""
    if if_match and if_match != etag:
        raise PreconditionFailed(key, f"the object does not have ETag {if_match}")
    if start is not None and start >= size:
        raise RequestRefused(key, "InvalidRange", f"position {start} is beyond the object's {size} bytes")
