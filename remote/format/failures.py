"""Archiving failures: data that should be in the bucket and is not, and bucket operations that keep failing.

`tierd status`, `tierd why`, /health, the metrics and `tierd copy --wait` all report these values.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum

from tierd.base.errors import CorruptFile, RemoteUnavailable
from tierd.base.offset_ranges import Span
from tierd.base.text import printable
from tierd.remote.errors import (
    AccessRefused,
    BucketFull,
    BucketMissing,
    KeyMissing,
    NotFound,
    PreconditionFailed,
    RequestRefused,
    SourceChanged,
)

BUCKET_ERRORS = (RemoteUnavailable, RequestRefused, NotFound, PreconditionFailed, CorruptFile)
"""Everything that a request to the bucket, or parsing its response, can raise."""

_NEEDS_OPERATOR = (AccessRefused, BucketFull, BucketMissing, KeyMissing)
_FREE_SPACE = (
    "to free space, lower retention.ms or retention.bytes and tierd.delete.delay.ms of a topic;"
    " do not delete the archive's objects by hand"
)


class Operation(StrEnum):
    """The kind of bucket operation that failed. The values appear in JSON and as metric labels."""

    ARCHIVE = "archive"
    """A partition that should be archived is not, for a reason other than a failing request."""
    UPLOAD = "upload"
    DELETE = "delete"
    REFUSED_DELETE = "refused_delete"
    """The server declined to delete specific objects, which is normal under Object Lock."""
    HEAD = "head"
    TOPIC_FILE = "topic_file"
    GROUP_FILE = "group_file"
    ACCESS_FILE = "access_file"
    KAFKA_METADATA = "kafka_metadata"
    NODE_REPORT = "node_report"
    CLAIM = "claim"
    RETENTION = "retention"
    SWEEP = "sweep"
    KEY_INDEX = "key_index"
    WAL = "wal"
    """One partition cannot be written to the write-ahead log."""
    MAINTENANCE = "maintenance"
    """Any other background task."""


_SUMMARIES = {
    Operation.ARCHIVE: "not archived",
    Operation.UPLOAD: "cannot upload a segment",
    Operation.DELETE: "cannot delete objects",
    Operation.REFUSED_DELETE: "delete refused",
    Operation.HEAD: "cannot write the partition head",
    Operation.TOPIC_FILE: "cannot write the topic file",
    Operation.GROUP_FILE: "cannot write consumer group offsets",
    Operation.ACCESS_FILE: "cannot write ACLs and quotas",
    Operation.KAFKA_METADATA: "cannot write Kafka's group offsets and topic settings",
    Operation.NODE_REPORT: "cannot write the node report",
    Operation.CLAIM: "cannot read or write the claim",
    Operation.RETENTION: "cannot apply retention",
    Operation.SWEEP: "cannot sweep orphaned objects",
    Operation.KEY_INDEX: "cannot extend the key index",
    Operation.WAL: "left out of the write-ahead log",
    Operation.MAINTENANCE: "a background task failed",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Failure:
    """One archiving failure. Without a partition it concerns the whole topic, and without a topic the whole bucket."""

    operation: Operation
    error: str
    """The server's most recent error, or the reason that the partition is not archived."""
    topic: str | None = None
    partition: int | None = None
    attempts: int | None = None
    """Consecutive failed attempts; None for a condition that is not the result of an attempt."""
    awaits_bucket: bool = False
    """Whether the bucket's unavailability caused it. An outage is then reported in its place."""
    offsets: Span | None = None
    """Those that cannot be uploaded, such as a corrupt local segment's."""
    pin_folder: str | None = None
    """In watch mode, where these offsets are kept until the operator vouches for them."""

    @property
    def where(self) -> str:
        return describe_place(self.topic, self.partition)

    @property
    def detail(self) -> str:
        """What failed and why, as one bounded line that is safe for a terminal."""
        attempts = f" ({self.attempts} attempts)" if self.attempts is not None and self.attempts > 1 else ""
        return f"{_SUMMARIES[self.operation]}{attempts}: {printable(self.error)}"

    def affects(self, topic: str, partition: int) -> bool:
        return self.topic in (None, topic) and self.partition in (None, partition)

    def row(self) -> dict[str, object]:
        """Return the failure in the form used for JSON output."""
        return {
            "operation": self.operation.value,
            "topic": self.topic,
            "partition": self.partition,
            "attempts": self.attempts,
            "offsets": None if self.offsets is None else list(self.offsets),
            "pin_folder": self.pin_folder,
            "error": self.error,
            "where": self.where,
            "detail": self.detail,
        }

    def __str__(self) -> str:
        return f"{self.where}: {self.detail}"


def describe_place(topic: str | None, partition: int | None) -> str:
    if topic is None:
        return "bucket"
    return topic if partition is None else f"{topic}-{partition}"


def is_unavailability(error: BaseException | None) -> bool:
    """Whether *error*, from a call to the bucket, ends with an outage. Others concern one object or a local file."""
    return isinstance(error, RemoteUnavailable) and not isinstance(error, BucketFull | KeyMissing | SourceChanged)


def is_permanent(error: BaseException) -> bool:
    """Whether an immediate retry is pointless, because the cause needs an operator."""
    return isinstance(error, _NEEDS_OPERATOR) or not isinstance(error, RemoteUnavailable)


def error_text(error: BaseException) -> str:
    """The message of *error*, followed by the remedy if the bucket is full."""
    return f"{error}; {_FREE_SPACE}" if isinstance(error, BucketFull) else str(error)


def summarize(failures: Iterable[Failure], limit: int = 5) -> list[str]:
    """One line for each of the first *limit* failures of an operation, and one that counts the rest."""
    counts: Counter[Operation] = Counter()
    lines = []
    for failure in failures:
        counts[failure.operation] += 1
        if counts[failure.operation] <= limit:
            lines.append(str(failure))
    return lines + [f"{count - limit} more: {_SUMMARIES[name]}" for name, count in counts.items() if count > limit]
