"""The type of the document that `tierd status --json` prints. Keys are released; docs/reference/json.md describes them.

End offsets are exclusive, and None means unknown or not applicable.
"""

from collections.abc import Mapping, Sequence
from typing import Any, TypedDict, cast

TIERER_WAIT_S = 5.0
"""How long a report waits for the tierer. Status and metrics matter most when the tierer hangs."""

Row = Mapping[str, Any]
"""An entry that its own module defines and formats, such as a node report."""


class WaitingRow(TypedDict):
    """Why the next segment is not in the bucket."""

    reason: str
    detail: str


class CompactionRow(TypedDict):
    cleaned_to: int | None
    dirty_bytes: int | None
    dirty_ratio: float | None
    running: bool
    finished_ms: int | None
    problem: str | None


class PartitionRow(TypedDict):
    topic: str
    topic_id: str | None
    partition: int
    directory: str | None
    offline: str | None
    """Why its data directory cannot be used."""
    log_start: int | None
    local_start: int | None
    copied_to: int | None
    last_stable: int | None
    log_end: int | None
    open_transaction: str | None
    gaps: list[list[int]]
    """Lost offsets, as [start, stop) pairs."""
    remote_gaps: list[list[int]] | None
    """Offsets that are missing from the bucket, as [start, stop) pairs. The disk may still have them."""
    local_bytes: int | None
    remote_bytes: int | None
    unpublished_log_start: int | None
    oldest_uncopied_ms: int | None
    oldest_unarchived_ms: int | None
    """Unlike `oldest_uncopied_ms`, it includes Kafka's active segment in watch mode, and the source in mirror mode."""
    logged_to: int | None
    """The offset below which the bucket has the log, in segments or in the write-ahead log. None if unknown."""
    logged_bytes: int | None
    """An estimate of what the WAL adds to the segments."""
    at_risk_ms: int | None
    """With a WAL, at least the age of the oldest record that neither has, or 0 without one."""
    source: Row | None
    """In mirror mode, the partition's offsets in the source, and the state of fetching."""
    compaction: CompactionRow | None
    waiting: WaitingRow | None


class ProblemRow(TypedDict):
    kind: str
    where: str
    detail: str
    topic: str | None
    partition: int | None
    offsets: list[int] | None
    operation: str | None
    command: str | None


class DirectoryRow(TypedDict):
    path: str
    id: str | None
    state: str
    reason: str | None
    free_bytes: int | None
    total_bytes: int | None
    partitions: int


class HealthRow(TypedDict):
    status: str
    reasons: list[str]


class BucketRow(TypedDict):
    notes: list[str]
    delete_refused: Sequence[Row]


class WalRow(TypedDict):
    """The write-ahead log in the bucket."""

    interval_ms: int | None
    last_cut_ms: int | None
    last_cut_age_ms: int | None
    at_risk_ms: int | None
    """At least the age of the oldest record of an archived topic that would be lost with the host, or 0 without one."""
    behind: list[Row]
    """The `topic` and `partition` of each log that the last cut does not have completely."""
    error: str | None
    """Why the last upload failed or, without a running daemon, why the WAL cannot be read."""


class FleetStatus(TypedDict):
    """The keys that describe the watch mode nodes or the mirror of a bucket."""

    fleet: Sequence[Row] | None
    unreadable_nodes: Sequence[Row] | None
    fleet_error: str | None


class BrokerStatus(TypedDict):
    """The keys that the broker provides."""

    version: str
    running: bool
    epoch: int | None
    claim: str | None
    tierer_responding: bool | None
    source: Row | None
    directories: list[DirectoryRow]
    set_aside: int | None
    unidentified: list[str] | None
    problems: list[ProblemRow]
    partitions: list[PartitionRow]


class StatusDocument(BrokerStatus, FleetStatus):
    recovery_point: Row | None
    wal: WalRow | None
    starting: bool
    mode: str | None
    health: HealthRow | None
    conditions: list[str] | None
    """The problems of the whole daemon."""
    tierer_error: str | None
    """The one of `conditions` that says why the tierer is not available."""
    outage: str | None
    pause: Row | None
    warnings: list[str] | None
    trouble: str | None
    failures: Sequence[Row] | None
    bucket: BucketRow | None
    deleted_topics: Sequence[Row] | None
    deleted_records: Sequence[Row] | None
    excluded_topics: Sequence[Row] | None
    lost_command: str | None
    """The command that starts the daemon with all offline data directories declared lost."""
    pin_space: Sequence[Row] | None
    unverified: Sequence[Row] | None
    """The unverified ranges that are not acknowledged."""


_UNKNOWN_PARTITION = cast(PartitionRow, dict.fromkeys(PartitionRow.__annotations__))
_UNKNOWN_DAEMON = cast(StatusDocument, dict.fromkeys(StatusDocument.__annotations__))


def create_partition_row(topic: str, topic_id: str | None, partition: int) -> PartitionRow:
    """Return the row of a partition of which nothing else is known."""
    return _UNKNOWN_PARTITION | {"topic": topic, "topic_id": topic_id, "partition": partition, "gaps": []}


def create_document(version: str, *, running: bool) -> StatusDocument:
    """Return the document of a daemon of which nothing else is known."""
    return {
        **_UNKNOWN_DAEMON,
        "version": version,
        "running": running,
        "starting": False,
        "directories": [],
        "problems": [],
        "partitions": [],
    }
