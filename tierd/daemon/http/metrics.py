"""Prometheus metrics: their definitions and samples.

`METRICS` is the complete list. docs/reference/metrics.md is generated from it, and other metrics are rejected.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum

from tierd.broker.common.counters import Counters
from tierd.status.document import PartitionRow


class MetricType(StrEnum):
    GAUGE = "gauge"
    COUNTER = "counter"
    HISTOGRAM = "histogram"


@dataclass(frozen=True, slots=True)
class MetricRule:
    """The definition of a metric. Counter names omit the `_total` suffix."""

    name: str
    kind: MetricType
    doc: str
    labels: tuple[str, ...] = ()


_GAUGE, _COUNTER = MetricType.GAUGE, MetricType.COUNTER
_PARTITION, _OPERATION, _DIRECTORY = ("topic", "partition"), ("topic", "operation"), ("directory",)
_CLAIM_DOC = (
    "1 for the current state of the claim on the bucket: `held`, `pending` (not confirmed yet), `lost` (fenced by "
    "another instance) or `none` (archive mode and watch mode)."
)
_PROBLEMS_DOC = (
    "Current problems; `tierd status` lists them. `offline`: the partition's data directory is offline. `failed`: the "
    "log rejects writes until a restart. `waiting`: not served until the bucket responds. "
    "`unreadable`: a read has found a corrupt local file, or a corrupt or missing object in the bucket. "
    "`frozen`: a consumer needs a segment in an archive storage class, which must be thawed. "
    "`lost`: offsets are permanently lost. `undecided`: offsets are missing locally, and reads "
    "wait until the bucket is checked. `lost in bucket`: offsets are missing or corrupt in the bucket. `rotten head`: "
    "the partition's metadata object in the bucket is corrupt and will be rewritten. `refused`: remote reads are "
    "rejected because the bucket is unresponsive. `uncleanable`: compaction failed. `unidentified`: a partition "
    "directory has no topic id. `unarchived`: a partition cannot be uploaded. `failing`: an operation keeps failing. "
    "`displaced`: Kafka has truncated archived records, and that is not acknowledged. "
    "`wal`: the write-ahead log is failing or stalled. "
    "`login`: Kafka refuses new connections, or the changed client properties. "
    "`setting`: a setting is unsafe or removed, and the daemon runs without it. "
    "`recovery point`: it is absent, or older than the settings explain. "
    "In mirror mode, `not fetched`: a topic or partition cannot be fetched at present. `stopped`: fetching has ended "
    "until an operator acts. `expiring`: offsets may expire in the source before they are fetched."
)
_FAILURES_DOC = (
    "Operations that keep failing; see `tierd status`. `archive` counts partitions that cannot be uploaded, "
    "`refused_delete` deletes that the server declined (normal under Object Lock), and `head`, `*_file`, "
    "`kafka_metadata` and "
    "`node_report` writes of metadata objects. `wal` counts partitions that the write-ahead log cannot read."
)

METRICS: tuple[MetricRule, ...] = (
    MetricRule("tierd_up", _GAUGE, "1 while the broker process responds."),
    MetricRule("tierd_build_info", _GAUGE, "Always 1; the version is in the label.", ("version",)),
    MetricRule(
        "tierd_recovery_point_timestamp_seconds",
        _GAUGE,
        "Mirror and watch mode: Unix time to which a consistent recovery of the whole cluster would return, or 0 if it "
        "would be refused. It keeps its value during a bucket outage. Absent until the bucket has a topic.",
    ),
    MetricRule(
        "tierd_group_snapshot_timestamp_seconds",
        _GAUGE,
        "Mirror and watch mode: Unix time of the last snapshot of group offsets. An idle cluster needs no new one.",
    ),
    MetricRule("tierd_wal_interval_seconds", _GAUGE, "remote.wal.interval.ms. If it is 0, no `tierd_wal_*` exists."),
    MetricRule(
        "tierd_wal_last_cut_timestamp_seconds",
        _GAUGE,
        "Unix time of the last object that this run has uploaded to the write-ahead log. An idle daemon uploads none.",
    ),
    MetricRule(
        "tierd_wal_at_risk_seconds",
        _GAUGE,
        "Upper bound of the age of the records that would be lost with the host now. Absent if unknown.",
    ),
    MetricRule("tierd_wal_behind_partitions", _GAUGE, "Partitions with a backlog that the write-ahead log lacks."),
    MetricRule("tierd_owner_epoch", _GAUGE, "Current leader epoch, which increases at each startup."),
    MetricRule("tierd_claim", _GAUGE, _CLAIM_DOC, ("state",)),
    MetricRule("tierd_tierer_up", _GAUGE, "1 while the tierer process is responsive. Absent without a bucket."),
    MetricRule("tierd_tierer_silent_seconds", _GAUGE, "How long the tierer has been unresponsive."),
    MetricRule(
        "tierd_bucket_silent_seconds", _GAUGE, "How long all requests to the bucket have been failing or unanswered."
    ),
    MetricRule("tierd_tierer_starts", _COUNTER, "Starts of the tierer process, including the first."),
    MetricRule("tierd_copies_paused", _GAUGE, "1 while uploads are paused by `tierd pause`."),
    MetricRule("tierd_source_up", _GAUGE, "Mirror mode: 1 while the source cluster responds and is the expected one."),
    MetricRule("tierd_source_fetched_bytes", _COUNTER, "Mirror mode: bytes of record batches fetched from the source."),
    MetricRule(
        "tierd_source_throttle_seconds", _COUNTER, "Mirror mode: time for which the source's quotas delayed it."
    ),
    MetricRule("tierd_pinned_bytes", _GAUGE, "Watch mode: size of segments deleted by Kafka and kept until uploaded."),
    MetricRule(
        "tierd_pin_space_low",
        _GAUGE,
        "Watch mode: 1 if pins will soon fill the file system of this log directory, or reach a limit that drops them.",
        _DIRECTORY,
    ),
    MetricRule(
        "tierd_pin_time_left_seconds",
        _GAUGE,
        "Watch mode: estimated time until pins fill the file system or reach a limit. Absent unless they are growing.",
        _DIRECTORY,
    ),
    MetricRule(
        "tierd_bucket_requests",
        _COUNTER,
        "Bucket requests since the tierer started, including retries. Claims and bucket-wide listings have no topic.",
        _OPERATION,
    ),
    MetricRule("tierd_bucket_sent_bytes", _COUNTER, "Request body bytes sent to the bucket.", _OPERATION),
    MetricRule("tierd_bucket_received_bytes", _COUNTER, "Response body bytes received from the bucket.", _OPERATION),
    MetricRule(
        "tierd_s3_request_duration_seconds",
        MetricType.HISTOGRAM,
        "Duration of each attempt of an S3 or Azure request, failed ones included. A download counts until its headers "
        "arrive. Absent for a `file:` bucket.",
        ("operation",),
    ),
    MetricRule("tierd_upload_failures", _COUNTER, "Failed attempts to upload a segment. Each is retried."),
    MetricRule(
        "tierd_last_verify_success_timestamp_seconds",
        _GAUGE,
        "Unix time at which scheduled verification, or `tierd verify` with this state directory, last completed a pass "
        "over the bucket without a failure. Absent if none has.",
    ),
    MetricRule("tierd_connections", _GAUGE, "Open client connections."),
    MetricRule("tierd_requests", _COUNTER, "Kafka requests, by API name.", ("api",)),
    MetricRule("tierd_bad_requests", _COUNTER, "Malformed requests. Their connections were closed."),
    MetricRule("tierd_tls_handshake_failures", _COUNTER, "Failed TLS handshakes. The log has the reasons."),
    MetricRule(
        "tierd_tls_certificate_expiry_timestamp_seconds",
        _GAUGE,
        "Unix time at which the certificate for new connections expires.",
        ("listener",),
    ),
    MetricRule("tierd_authentication_failures", _COUNTER, "Failed SASL authentications. The log has the reasons."),
    MetricRule("tierd_expired_sessions", _COUNTER, "Connections closed because the client did not reauthenticate."),
    MetricRule("tierd_denied", _COUNTER, "Operations denied by ACLs."),
    MetricRule("tierd_throttled_requests", _COUNTER, "Requests that were throttled because of a client quota."),
    MetricRule("tierd_throttle_seconds", _COUNTER, "Total throttle time imposed by client quotas."),
    MetricRule("tierd_produced_bytes", _COUNTER, "Bytes of record batches appended."),
    MetricRule("tierd_commits", _COUNTER, "Flushes that have committed appends to the disk."),
    MetricRule("tierd_committed_requests", _COUNTER, "Appends acknowledged after a flush that they waited for."),
    MetricRule("tierd_cleanings", _COUNTER, "Completed compaction runs, each of one partition."),
    MetricRule("tierd_cleaning_failures", _COUNTER, "Failed compaction runs. The log has the reasons."),
    MetricRule("tierd_cleaned_bytes", _COUNTER, "Bytes of segments read by compaction."),
    MetricRule("tierd_kept_bytes", _COUNTER, "Bytes of segments that remained after compaction."),
    MetricRule("tierd_fetched_bytes", _COUNTER, "Bytes sent to consumers, from `local` or `remote`.", ("tier",)),
    MetricRule("tierd_fetch_sessions", _GAUGE, "Cached incremental fetch sessions."),
    MetricRule("tierd_fetch_session_partitions", _GAUGE, "Partitions in all cached fetch sessions."),
    MetricRule("tierd_fetch_session_evictions", _COUNTER, "Fetch sessions evicted because the cache was full."),
    MetricRule("tierd_remote_read_failures", _COUNTER, "Failed reads from the bucket."),
    MetricRule("tierd_disk_free_bytes", _GAUGE, "Free space on a data directory's file system.", _DIRECTORY),
    MetricRule(
        "tierd_disk_free_after_eviction_bytes",
        _GAUGE,
        "Free space plus the segments that tierd would upload and evict on a low disk. Absent if that is turned off, "
        "paused or failing.",
        _DIRECTORY,
    ),
    MetricRule("tierd_disk_evict_threshold_bytes", _GAUGE, "The effective `tierd.disk.evict.bytes`.", _DIRECTORY),
    MetricRule(
        "tierd_disk_pause_seconds",
        _GAUGE,
        "Throttle delay after each Produce, or a mirror's Fetch, because disk space is low.",
        _DIRECTORY,
    ),
    MetricRule("tierd_directory_offline", _GAUGE, "1 for a data directory whose disk has failed.", _DIRECTORY),
    MetricRule("tierd_problems", _GAUGE, _PROBLEMS_DOC, ("kind",)),
    MetricRule("tierd_archiving_failures", _GAUGE, _FAILURES_DOC, ("operation",)),
    MetricRule("tierd_moves", _GAUGE, "Partitions that are being moved to another data directory."),
    MetricRule("tierd_partitions", _GAUGE, "Partitions served."),
    MetricRule(
        "tierd_log_start_offset", _GAUGE, "First offset of the log, on local disk or in the bucket.", _PARTITION
    ),
    MetricRule("tierd_local_start_offset", _GAUGE, "First offset on local disk.", _PARTITION),
    MetricRule("tierd_copied_to_offset", _GAUGE, "End offset in the bucket. Absent before any upload.", _PARTITION),
    MetricRule("tierd_log_end_offset", _GAUGE, "Offset of the next record to be appended.", _PARTITION),
    MetricRule("tierd_lost_offsets", _GAUGE, "Offsets that recovery found missing inside the log.", _PARTITION),
    MetricRule("tierd_local_bytes", _GAUGE, "Size of the log on local disk.", _PARTITION),
    MetricRule("tierd_remote_bytes", _GAUGE, "Size of the log in the bucket. Absent if unknown.", _PARTITION),
    MetricRule(
        "tierd_oldest_uncopied_seconds",
        _GAUGE,
        "Age of the oldest local data that is in no uploaded segment, even if the write-ahead log has it; in watch "
        "mode, of closed segments only. Absent if there is none or the topic is not archived.",
        _PARTITION,
    ),
    MetricRule(
        "tierd_oldest_unarchived_seconds",
        _GAUGE,
        "Age of the oldest record that is in no uploaded segment, active segment included. Absent if there is none or "
        "the topic is not archived. In watch mode, only the partition's leader reports it. In mirror mode, it includes "
        "the records that are only in the source.",
        _PARTITION,
    ),
    MetricRule("tierd_source_lag_offsets", _GAUGE, "Mirror mode: stable offsets that are not fetched yet.", _PARTITION),
    MetricRule("tierd_dirty_ratio", _GAUGE, "Compacted topics: share of cleanable bytes not yet cleaned.", _PARTITION),
    MetricRule("tierd_dirty_bytes", _GAUGE, "Compacted topics: cleanable bytes not yet cleaned.", _PARTITION),
    MetricRule(
        "tierd_last_cleaned_timestamp_seconds",
        _GAUGE,
        "Unix time of the last compaction run. Absent if there was none since startup.",
        _PARTITION,
    ),
    MetricRule("tierd_uncleanable", _GAUGE, "1 if the partition's last compaction run failed, else 0.", _PARTITION),
)


@dataclass(frozen=True, slots=True)
class Distribution:
    """The value of a histogram. *counts* is not cumulative, and its last element counts what exceeds all *bounds*."""

    bounds: Sequence[float]
    counts: Sequence[int]
    total: float


@dataclass(frozen=True, slots=True)
class Sample:
    """One value at scrape time, with label values in the order of its definition. A value of None is omitted."""

    name: str
    value: float | Distribution | None
    labels: tuple[str, ...] = ()


def to_seconds(value_ms: int | None) -> float | None:
    return None if value_ms is None else value_ms / 1000


def partition_samples(row: PartitionRow) -> Iterator[Sample]:
    """Yield the samples for one partition row of `tierd status --json`."""
    labels = (row["topic"], str(row["partition"]))
    yield Sample("tierd_log_start_offset", row["log_start"], labels)
    yield Sample("tierd_local_start_offset", row["local_start"], labels)
    yield Sample("tierd_copied_to_offset", row["copied_to"], labels)
    yield Sample("tierd_log_end_offset", row["log_end"], labels)
    yield Sample("tierd_local_bytes", row["local_bytes"], labels)
    yield Sample("tierd_remote_bytes", row["remote_bytes"], labels)
    yield Sample("tierd_oldest_uncopied_seconds", to_seconds(row["oldest_uncopied_ms"]), labels)
    yield Sample("tierd_oldest_unarchived_seconds", to_seconds(row["oldest_unarchived_ms"]), labels)
    if (source := row["source"]) is not None:
        yield Sample("tierd_source_lag_offsets", source["lag_offsets"], labels)
    yield Sample("tierd_lost_offsets", sum(stop - start for start, stop in row["gaps"]), labels)
    if (compaction := row["compaction"]) is not None:
        yield Sample("tierd_dirty_ratio", compaction["dirty_ratio"], labels)
        yield Sample("tierd_dirty_bytes", compaction["dirty_bytes"], labels)
        yield Sample("tierd_last_cleaned_timestamp_seconds", to_seconds(compaction["finished_ms"]), labels)
        yield Sample("tierd_uncleanable", int(compaction["problem"] is not None), labels)


def broker_samples(counters: Counters, api_name: Callable[[int], str]) -> Iterator[Sample]:
    yield from (Sample("tierd_requests", count, (api_name(key),)) for key, count in sorted(counters.requests.items()))
    yield Sample("tierd_bad_requests", counters.bad_requests)
    yield Sample("tierd_tls_handshake_failures", counters.handshakes_failed)
    yield Sample("tierd_authentication_failures", counters.authentications_failed)
    yield Sample("tierd_expired_sessions", counters.sessions_expired)
    yield Sample("tierd_denied", counters.denied)
    yield Sample("tierd_throttled_requests", counters.throttled)
    yield Sample("tierd_throttle_seconds", counters.throttled_ms / 1000)
    yield Sample("tierd_cleanings", counters.cleanings)
    yield Sample("tierd_cleaning_failures", counters.cleanings_failed)
    yield Sample("tierd_cleaned_bytes", counters.cleaned_bytes)
    yield Sample("tierd_kept_bytes", counters.kept_bytes)
    yield Sample("tierd_produced_bytes", counters.produced_bytes)
    yield Sample("tierd_commits", counters.commits)
    yield Sample("tierd_committed_requests", counters.committed_requests)
    yield Sample("tierd_fetched_bytes", counters.fetched_bytes - counters.fetched_remote_bytes, ("local",))
    yield Sample("tierd_fetched_bytes", counters.fetched_remote_bytes, ("remote",))
    yield Sample("tierd_remote_read_failures", counters.remote_reads_failed)


# --- The health of the daemon, as /health and `tierd status` report it.
class HealthState(StrEnum):
    OK = "ok"
    DEGRADED = "degraded"
    """Clients are served, but something needs attention, such as an unreachable bucket or a restarting tierer."""
    FAILING = "failing"
    """Writes are rejected (fenced, or a full disk in own mode) or tierd is shutting down. The HTTP status is 503."""


@dataclass(frozen=True, slots=True)
class Health:
    state: HealthState
    reasons: tuple[str, ...] = ()
    """Why the state is not ok, one sentence per cause."""
    details: Mapping[str, object] = field(default_factory=dict)
    """Further fields of the JSON response: version, epoch and claim."""
