"""The status that each watch mode instance or mirror reports to operators in `tierd/nodes/<node id>.json`."""

import logging
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import NamedTuple

from tierd.base.clock_guard import CLOCK_LIMIT_MS
from tierd.base.errors import CorruptFile, RemoteUnavailable
from tierd.base.ids import PartitionId, Uuid
from tierd.config.source_cluster import is_archived_by_name
from tierd.config.topic_names import SCHEMAS_TOPIC
from tierd.remote.errors import NotFound, PreconditionFailed
from tierd.remote.features.server import DirectoryStore, backend_of
from tierd.remote.format.commit_history import CommitCoverage
from tierd.remote.format.documents import DocumentCodec, Id
from tierd.remote.object_keys import Keys, NodeKey
from tierd.remote.store import ObjectInfo, ObjectStore

log = logging.getLogger(__name__)

# --- How far an archive may be behind its Kafka cluster before a person must act. `status` and `verify --source` use
# it.
#
# Each node reports the intervals that its settings allow, so a reader needs no settings. docs/operate/monitoring.md
# documents the bound.
MARGIN_MS = 5 * 60_000
"""For what no setting bounds: an upload, a node report, a transaction, and the restart of a broker or of tierd."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchiveIntervals:
    """The longest times for which a node's settings keep a change out of the bucket."""

    records_ms: int | None
    """None if a topic has no `tierd.archive.max.age.ms`."""
    groups_ms: int


def find_max_record_lag_ms(nodes: Iterable[ArchiveIntervals | None]) -> int | None:
    """Return the largest normal age of a recovery point, or None if a node has no limit or does not report it."""
    return _add_margin([None if node is None else node.records_ms for node in nodes])


def find_max_group_lag_ms(nodes: Iterable[ArchiveIntervals | None]) -> int | None:
    return _add_margin([None if node is None else node.groups_ms for node in nodes])


def _add_margin(intervals_ms: list[int | None]) -> int | None:
    known_ms = [interval_ms for interval_ms in intervals_ms if interval_ms is not None]
    return max(known_ms) + MARGIN_MS if known_ms and len(known_ms) == len(intervals_ms) else None


# --- The recovery points that a mirror's segments and write-ahead log reach together. No I/O.
class WalPoint(NamedTuple):
    """A recovery point that holds for a log which reaches the offset `end`."""

    time_ms: int
    end: int
    topic: str


@dataclass(frozen=True, slots=True, kw_only=True)
class WalTopicPoints:
    topic: str
    topic_id: Id
    points: tuple[tuple[int, int, int], ...]
    """Each partition's number, time and end offset."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WalCoverage:
    node: int
    written_ms: int
    topics: tuple[WalTopicPoints, ...]
    commit_history: CommitCoverage | None = None
    """Its points may depend on the commits in a WAL object."""


def group_wal_points(points: Mapping[PartitionId, WalPoint]) -> tuple[WalTopicPoints, ...]:
    rows: dict[tuple[str, Uuid], list[tuple[int, int, int]]] = defaultdict(list)
    for part, point in points.items():
        rows[point.topic, part.topic_id].append((part.partition, point.time_ms, point.end))
    return tuple(WalTopicPoints(topic=name, topic_id=key, points=tuple(row)) for (name, key), row in rows.items())


def find_wal_points(coverages: Iterable[WalCoverage | None]) -> dict[PartitionId, WalPoint]:
    """Return the latest point of each partition."""
    found: dict[PartitionId, WalPoint] = {}
    for topic in (topic for coverage in coverages if coverage is not None for topic in coverage.topics):
        for number, time_ms, end in topic.points:
            part = PartitionId(topic.topic_id, number)
            if part not in found or found[part].time_ms < time_ms:
                found[part] = WalPoint(time_ms, end, topic.topic)
    return found


def drop_future_wal_points(coverage: WalCoverage, stored_ms: int | None) -> WalCoverage | None:
    """Omit the points that were written while a clock was ahead. Return None if *coverage* itself was."""
    if is_future_time(coverage.written_ms, stored_ms):
        return None
    points = find_wal_points([coverage])
    credible = {part: point for part, point in points.items() if not is_future_time(point.time_ms, stored_ms)}
    return coverage if len(credible) == len(points) else replace(coverage, topics=group_wal_points(credible))


# --- The report and its parts.
STALE_AFTER_MS = 180_000
"""A running instance rewrites its report at least once a minute."""
MAX_CLOCK_SKEW_MS = 500
"""The difference between the brokers' clocks that a consistent restore allows for."""
_AMEND_ATTEMPTS = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class StoppedTopic:
    """A topic that has records in the bucket, and that still existed at *seen_ms* without being uploaded."""

    topic: str
    topic_id: Id
    reason: str
    seen_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryPoint:
    """States that the bucket has every record that was committed to these partitions before a point in time."""

    topic: str
    topic_id: Id
    partitions: tuple[int, ...]
    time_ms: int
    """On the clock of the reporting host. A record is committed once it is below the high watermark."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionCount:
    """States that a topic had at most this many partitions at a time, so that the others had no records by then."""

    topic_id: Id
    partitions: int
    time_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ReportedWait:
    """What keeps a partition's recovery point from advancing. Only `tierd status` uses it."""

    topic_id: Id
    partition: int
    reason: str
    detail: str

    @property
    def part(self) -> PartitionId:
        return PartitionId(self.topic_id, self.partition)


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchivedEnds:
    """States that these partitions had segments in the bucket. It remains as evidence if their objects are deleted."""

    topic: str
    topic_id: Id
    ends: Mapping[int, int]
    """By partition, the end offset of the last segment that has objects."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HeldRange:
    """Offsets [start, stop) that the bucket lacks, and that may survive only in this node's hard links to Kafka's
    segments (pins)."""

    topic_id: Id
    partition: int
    start: int
    stop: int
    stable: bool
    """Whether the instance will upload them: the cluster has confirmed them, and no gap fill has left them out."""
    epochs: tuple[int, int] | None = None
    """The leader epochs in which the first and the last segment of a stable range end."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReportedSelection:
    """What an instance is configured to leave out of the archive."""

    include: tuple[str, ...]
    exclude: tuple[str, ...]
    compacted: bool
    """Whether compacted topics are archived. Only a release up to 0.4.0 can leave them out."""
    untiered: tuple[str, ...] = ()
    """The topics that have `remote.storage.enable=false`."""
    limited: tuple[Id, ...] = ()
    """The topics to which a total retention limit applies, or has applied."""

    def explain_exclusion(self, topic: str, *, is_compacted: bool) -> str | None:
        """Return why the instance leaves a topic out, or None if it does not."""
        if not is_archived_by_name(topic, self.include, self.exclude):
            return "the include and exclude patterns leave it out"
        if is_compacted and not self.compacted and topic != SCHEMAS_TOPIC:
            return "it is compacted, and a node runs a release that leaves such topics out"
        return "remote.storage.enable is false" if topic in self.untiered else None


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeReport:
    node: int
    """The id of the watched Kafka broker."""
    host: str
    tierd: str
    """The tierd version."""
    written_ms: int
    """The time of the report on the instance's own clock."""
    partitions: int
    """The number of partitions being uploaded: those that the broker leads and that have a closed segment."""
    waiting_segments: int
    """The number of closed segments that are not in the bucket yet."""
    waiting_bytes: int
    oldest_waiting_ms: int | None
    """The modification time of the oldest waiting segment."""
    only_here_bytes: int
    """The size of the pinned segments that Kafka has deleted and that are not in the bucket yet."""
    trouble: str | None = None
    """A summary of the instance's archiving failures and warnings, or None if there are none."""
    held_ranges: tuple[HeldRange, ...] = ()
    held_ranges_omitted: int = 0
    """The number of further ranges, which were left out to limit the size of the report."""
    unarchived_since_ms: int | None = None
    """When the oldest record that is not in the bucket was appended, active segments included. None if there is no
    such record, or if the report is from a release that did not track it."""
    recovery_points: tuple[RecoveryPoint, ...] | None = None
    """For the partitions that the broker leads or recently led, idle and empty ones included. Several nodes may report
    a partition, and the latest time applies. None if the report is from a release that did not track them."""
    partition_counts: tuple[PartitionCount, ...] = ()
    """The last time of each recent count. They are written before a partition is added, so no reader lacks them."""
    waits: tuple[ReportedWait, ...] | None = None
    """For a few partitions whose recovery points are missing or the oldest. None from an earlier release."""
    stopped_topics: tuple[StoppedTopic, ...] = ()
    mirror: bool = False
    """Whether a mirror wrote it. `node` is then its own id, and `partitions` includes the empty ones."""
    archived_ends: tuple[ArchivedEnds, ...] | None = None
    """For the partitions that the instance uploads or recently uploaded. None from a release that did not list them."""
    selection: ReportedSelection | None = None
    """None if the report is from a release that did not record it."""
    new_topics: tuple[str, ...] = ()
    """The topics of the cluster that have no head, and that a snapshot of Kafka's settings may not list yet."""
    commit_history: CommitCoverage | None = None
    """None if the report is from a release that did not archive `__consumer_offsets`."""
    wal: WalCoverage | None = None
    """How far a mirror's write-ahead log reaches. The other fields describe only the segments."""
    intervals: ArchiveIntervals | None = None
    """None if the report is from a release that did not record them."""
    has_problem: bool = False
    """Whether `trouble` has more than notes."""
    reads_rewrites: bool = False
    """Whether the release understands rewritten segments. Watch mode writes none until every node does."""
    erases_keys: bool = False
    """Whether the release applies the erasures of keys in watch mode. None is recorded until every node does."""


NODE = DocumentCodec(NodeReport)


def is_stale(report: NodeReport, now_ms: int) -> bool:
    """Whether the report is too old to be trusted, or so far in the future that its age is unknown."""
    return abs(now_ms - report.written_ms) > STALE_AFTER_MS


def drop_future_points(points: Iterable[RecoveryPoint], now_ms: int | None) -> tuple[RecoveryPoint, ...]:
    """Omit the points that were written while a clock was ahead. They would cover records that are not uploaded."""
    return tuple(point for point in points if not is_future_time(point.time_ms, now_ms))


def get_report(store: ObjectStore, key: str) -> NodeReport:
    """Return the report without the points of a fast clock. Raise NotFound, CorruptFile or RemoteUnavailable."""
    return _drop_future_times(read_stored_document(store, key, NODE.parse))


def _drop_future_times(stored: StoredDocument[NodeReport]) -> NodeReport:
    report, stored_ms = stored.content, stored.stored_ms
    if report.recovery_points is not None:
        report = replace(report, recovery_points=drop_future_points(report.recovery_points, stored_ms))
    counts = tuple(count for count in report.partition_counts if not is_future_time(count.time_ms, stored_ms))
    report = replace(report, partition_counts=counts)
    if report.wal is not None:
        report = replace(report, wal=drop_future_wal_points(report.wal, stored_ms))
    return report


def find_latest_times(points: Iterable[RecoveryPoint]) -> dict[PartitionId, int]:
    """Return the recovery point of each partition, given the points of several nodes."""
    times: dict[PartitionId, int] = {}
    for point in points:
        for part in (PartitionId(point.topic_id, number) for number in point.partitions):
            times[part] = max(point.time_ms, times.get(part, 0))
    return times


def put_node(store: ObjectStore, keys: Keys, report: NodeReport) -> None:
    NODE.put(store, keys.node(report.node), report)


def amend_node(store: ObjectStore, keys: Keys, node: int, change: Callable[[NodeReport], NodeReport]) -> None:
    """Apply *change* to the node's report, if it has a readable one. Raise RemoteUnavailable.

    The report keeps its time, so only the link of a conditional write tells this from an edit by another client.
    """
    key = keys.node(node)
    for _ in range(_AMEND_ATTEMPTS):
        try:
            stored = read_stored_document(store, key, NODE.parse)
        except NotFound, CorruptFile:
            return
        current = _drop_future_times(stored)
        with suppress(PreconditionFailed):
            if (report := change(current)) != current:
                NODE.put(store, key, report, if_match=stored.etag)
            return
    raise RemoteUnavailable(f"cannot update {key}: another instance keeps rewriting it")


def read_node(store: ObjectStore, keys: Keys, node: int) -> NodeReport | None:
    """Return the node's report, or None if it has no readable one. Raise RemoteUnavailable."""
    try:
        return get_report(store, keys.node(node))
    except NotFound, CorruptFile:
        return None


def read_nodes(
    store: ObjectStore, keys: Keys, on_unreadable: Callable[[int, str], None] | None = None
) -> Iterator[NodeReport]:
    """Yield every readable report. Raise RemoteUnavailable.

    *on_unreadable* receives the node id and the error of each other report. Without it, they are logged.
    """
    for info in store.list(keys.nodes_folder):
        if isinstance(key := keys.parse(info.key), NodeKey):
            try:
                yield get_report(store, info.key)
            except NotFound:
                continue  # deleted since the listing
            except CorruptFile as error:  # the next report replaces it
                if on_unreadable is None:
                    log.warning("skipping an unreadable node report: %s", error)
                else:
                    on_unreadable(key.node, str(error))


def read_recovery_points(store: ObjectStore, keys: Keys) -> dict[PartitionId, int]:
    """Return the recovery point of each partition, according to all nodes. Raise RemoteUnavailable."""
    return find_latest_times(point for report in read_nodes(store, keys) for point in report.recovery_points or ())


# --- Detects the times that a writer recorded while its clock was ahead.
# Such a time would be a recovery point for records that were never uploaded. It is compared with the time at which the
# bucket stored its object. The current time would not do, because it eventually passes the wrong one.
@dataclass(frozen=True, slots=True)
class StoredDocument[T_co]:
    """A document as its writer stored it. The times in `content` have not been checked."""

    content: T_co
    etag: str
    stored_ms: int | None


def read_stored_document[T](store: ObjectStore, key: str, parse: Callable[[bytes, str], T]) -> StoredDocument[T]:
    """Raise NotFound, RemoteUnavailable or the errors of *parse*."""
    info, raw = store.get_with_info(key)
    return StoredDocument(parse(raw, key), info.etag, find_stored_ms(store, info))


def find_stored_ms(store: ObjectStore, info: ObjectInfo) -> int | None:
    """Return the bucket's time by which it had stored the object.

    The time of a file proves nothing, because it comes from the writer's clock, a file server's or a copy tool.
    """
    return store.now_ms() if isinstance(backend_of(store), DirectoryStore) else info.modified_ms


def is_future_time(time_ms: int, now_ms: int | None) -> bool:
    """Return whether *time_ms* is later than *now_ms*, the bucket's time when it stored the object."""
    return now_ms is not None and time_ms > now_ms + CLOCK_LIMIT_MS


# --- Coverage reports: through which time each partition is archived, and which topics are no longer archived.
# Own mode writes one (remote/LAYOUT.md, "Coverage report"). In watch mode, the node reports have the same fields.
@dataclass(frozen=True, slots=True, kw_only=True)
class CoverageReport:
    recovery_points: tuple[RecoveryPoint, ...] = ()
    stopped_topics: tuple[StoppedTopic, ...] = ()
    archived_ends: tuple[ArchivedEnds, ...] | None = None


COVERAGE = DocumentCodec(CoverageReport)


def group_recovery_points(points: Mapping[PartitionId, tuple[str, int]]) -> tuple[RecoveryPoint, ...]:
    """Convert each partition's topic name and time. The partitions of a topic that have the same time share a point."""
    grouped: dict[tuple[str, Uuid, int], list[int]] = defaultdict(list)
    for part, (topic, time_ms) in points.items():
        grouped[topic, part.topic_id, time_ms].append(part.partition)
    return tuple(
        RecoveryPoint(topic=topic, topic_id=topic_id, partitions=tuple(sorted(numbers)), time_ms=time_ms)
        for (topic, topic_id, time_ms), numbers in grouped.items()
    )


def group_archived_ends(ends: Mapping[PartitionId, tuple[str, int]]) -> tuple[ArchivedEnds, ...]:
    """Convert each partition's topic name and end offset."""
    grouped: dict[tuple[str, Uuid], dict[int, int]] = defaultdict(dict)
    for part, (topic, end) in sorted(ends.items()):
        grouped[topic, part.topic_id][part.partition] = end
    return tuple(ArchivedEnds(topic=topic, topic_id=topic_id, ends=row) for (topic, topic_id), row in grouped.items())


def ungroup_archived_ends(topics: Iterable[ArchivedEnds]) -> dict[PartitionId, tuple[str, int]]:
    """The inverse of `group_archived_ends`. Of several entries for a partition, the highest offset applies."""
    rows = ((end, PartitionId(item.topic_id, n), item.topic) for item in topics for n, end in item.ends.items())
    return {part: (topic, end) for end, part, topic in sorted(rows)}
