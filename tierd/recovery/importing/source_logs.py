"""The topics and partitions that an import reads, and the part of each that may be archived. Blocking."""

import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from pathlib import Path

from tierd.base.errors import CorruptFile, StartRefused, UsageError
from tierd.base.files import match_paths, path_exists
from tierd.base.ids import TopicPartition, Uuid
from tierd.config.cleanup_policy import CleanupPolicy
from tierd.config.topic_names import matches_any
from tierd.config.topic_precedence import LOCAL_ONLY_TOPICS, Source, TopicDefaults
from tierd.config.topic_settings import TopicSettings
from tierd.config.validation import Protection
from tierd.reader.catalog.catalog import Catalog
from tierd.recovery.restore.kafka_target import ACL, METADATA, SCRAM_CREDENTIAL, find_record_type
from tierd.remote.format.kafka_snapshots import (
    AccessTable,
    KafkaAccessFile,
    ReadState,
    encode_kafka_access,
    parse_kafka_access,
)
from tierd.remote.object_keys import KafkaSeries
from tierd.remote.stores.factory import Bucket
from tierd.storage.errors import UnknownFormat
from tierd.storage.format import file_names
from tierd.storage.format.metadata_files import read_checkpoint
from tierd.storage.format.records import iter_records
from tierd.storage.format.segment_scan import SegmentScan
from tierd.storage.fs.node_and_topic_ids import kafka_cluster_id, read_topic_id
from tierd.storage.recovery.directory_inspection import (
    Hole,
    LogDirectoryListing,
    PartitionContents,
    ResolvedFiles,
    SegmentExtent,
    inspect_partition,
    list_log_directory,
    position_of,
    resolve_files,
)
from tierd.storage.view import SegmentView
from tierd.tiering.snapshots.kafka_series import SnapshotSeries
from tierd.tiering.topic_ids import TopicIdResolution, resolve_topic_id
from tierd.watch.kafka_checkpoints import read_epochs

CLEANUP_POLICY = "cleanup.policy"
_LISTINGS = 3


@dataclass(frozen=True, slots=True)
class Notice:
    name: TopicPartition
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class SourcePartition:
    name: TopicPartition
    directory: Path
    kafka_topic_id: Uuid | None
    cluster_id: str | None
    settings: TopicSettings
    cleanup_policy: str | None
    """As the user configured it. Log directories do not record it."""
    was_cleaned: bool
    """Whether Kafka's log cleaner has processed the partition."""
    log_start: int | None
    safe_end: int | None
    """The offset up to which the checkpoints show it as flushed and replicated; None if they do not list it."""
    include_active: bool
    """Whether Kafka was shut down cleanly, so that the active segment is complete and does not change."""


@dataclass(frozen=True, slots=True)
class Sources:
    partitions: tuple[SourcePartition, ...]
    warnings: tuple[Notice, ...]
    protection: Protection


def is_selected(patterns: Sequence[str], topic: str) -> bool:
    return topic not in LOCAL_ONLY_TOPICS and (not patterns or matches_any(topic, patterns))


def find_sources(
    log_dirs: Sequence[Path],
    patterns: Sequence[str],
    defaults: TopicDefaults,
    *,
    requires_shutdown: bool = False,
    may_be_empty: bool = False,
) -> Sources:
    """List the partitions of the topics that match one of *patterns*, or of all topics.

    Raises StartRefused without a clean shutdown if it *requires_shutdown*, UsageError if a partition is in two
    directories or nothing matches, CorruptFile if a checkpoint that limits the import is damaged, OSError.
    """
    wanted = partial(is_selected, patterns)
    found: dict[TopicPartition, SourcePartition] = {}
    ignored: list[Notice] = []
    for log_dir in log_dirs:
        listing = list_log_directory(log_dir)
        include_active = path_exists(log_dir / file_names.CLEAN_SHUTDOWN)
        if requires_shutdown and not include_active:
            raise StartRefused(
                f"{log_dir}: cannot import active segments: Kafka was not shut down cleanly "
                f"({file_names.CLEAN_SHUTDOWN} is missing), so they may still change; stop Kafka or omit --active"
            )
        directories = {name: path for name, path in listing.partitions.items() if wanted(name.topic)}
        for partition in _describe(log_dir, directories, defaults, include_active):
            if (other := found.setdefault(partition.name, partition)) is not partition:
                raise UsageError(f"{other.name} is in {other.directory.parent} and in {log_dir}: import one at a time")
        ignored += (notice for notice in _without_directory(log_dir, listing) if wanted(notice.name.topic))
    if not found and not may_be_empty:
        raise UsageError(
            f"{', '.join(map(str, log_dirs))}: there is no partition to import; check the directories and --topic"
        )
    warnings = [notice for notice in ignored if notice.name not in found]
    for name in [name for name, partition in found.items() if not partition.settings.remote_storage_enable]:
        warnings.append(Notice(name, "not imported because of remote.storage.enable=false"))
        del found[name]
    return Sources(tuple(found.values()), tuple(warnings), find_source_protection(log_dirs))


def _without_directory(log_dir: Path, listing: LogDirectoryListing) -> Iterator[Notice]:
    """The partitions that have traces in *log_dir*, with the warning that applies if they have no regular directory.

    A checkpoint entry proves no loss, because Kafka 2.8 keeps those of deleted topics.
    """
    marked = {TopicPartition(mark.topic, mark.partition) for mark in listing.marked.values()}
    for name, end in _optional_checkpoint(log_dir / file_names.RECOVERY_POINT_CHECKPOINT).items():
        if end and name not in marked:
            yield Notice(name, f"the partition is listed in the checkpoint of {log_dir}, but its directory is missing")
    for path, mark in listing.marked.items():
        if mark.mark is not file_names.DirectoryMark.DELETE:
            name = TopicPartition(mark.topic, mark.partition)
            yield Notice(name, f"{path} is not imported; rename it to {name} if it is the only copy")


def _describe(
    log_dir: Path, directories: Mapping[TopicPartition, Path], defaults: TopicDefaults, include_active: bool
) -> Iterator[SourcePartition]:
    # Partition directories that were copied out of a log directory have no checkpoints.
    limits = [
        read_checkpoint(log_dir / name) or {}
        for name in (file_names.RECOVERY_POINT_CHECKPOINT, file_names.REPLICATION_CHECKPOINT)
    ]
    starts = _optional_checkpoint(log_dir / file_names.LOG_START_CHECKPOINT)
    cleaned = _optional_checkpoint(log_dir / file_names.CLEANER_CHECKPOINT)
    cluster_id = kafka_cluster_id(log_dir)
    for name, directory in directories.items():
        yield SourcePartition(
            name=name,
            directory=directory,
            kafka_topic_id=read_topic_id(directory),
            cluster_id=cluster_id,
            settings=defaults.resolve(name.topic, adopted=True),
            cleanup_policy=_configured_policy(defaults, name.topic),
            was_cleaned=name in cleaned,
            log_start=starts.get(name),
            safe_end=min((limit[name] for limit in limits if name in limit), default=None),
            include_active=include_active,
        )


def _optional_checkpoint(path: Path) -> Mapping[TopicPartition, int]:
    """Read an offset checkpoint file; return no offsets if it is missing or damaged.

    Without these checkpoints more is imported, never less, so a damaged one is ignored as it is by `serve`.
    """
    try:
        return read_checkpoint(path) or {}
    except CorruptFile:
        return {}


def _configured_policy(defaults: TopicDefaults, topic: str) -> str | None:
    setting = next(setting for setting in defaults.in_force(topic) if setting.name == CLEANUP_POLICY)
    return None if setting.source is Source.BUILT_IN else setting.text


@dataclass(frozen=True, slots=True)
class SourceSegment:
    """A segment with offsets [base, next_base). The range includes a following hole that compaction may have left."""

    extent: SegmentExtent
    next_base: int

    @property
    def base(self) -> int:
        return self.extent.base

    def byte_range(self, start: int, stop: int) -> tuple[int, int]:
        """The positions of its batches with offsets in [start, stop). Raises CorruptFile, OSError."""
        return position_of(self.extent, start), position_of(self.extent, stop)

    def view(self) -> SegmentView:
        return SegmentView(
            base=self.base,
            next_base=self.next_base,
            size_bytes=self.extent.valid_bytes,
            largest_timestamp_ms=self.extent.largest_timestamp_ms,
            append_ms=self.extent.append_ms,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceLog:
    """The state of one partition directory at one moment."""

    files: ResolvedFiles
    start: int
    """The log start offset."""
    segments: tuple[SourceSegment, ...]
    """The closed segments, and the active one after a clean shutdown. They end before one of an unknown format."""
    holes: tuple[Hole, ...]
    active_bytes: int = 0
    """The size of the active segment if it is excluded."""
    errors: tuple[str, ...] = ()
    """Data that cannot be read and whose offsets are unknown."""


def read_log(partition: SourcePartition, *, deep_from: int | None = None) -> SourceLog:
    """Inspect the partition's directory, and return its segments and missing offset ranges.

    Segments with offsets from *deep_from* on are read completely, the others only at their end. Raises OSError.
    """
    files, contents = _inspect(partition.directory, deep_from)
    extents = contents.segments
    lost_start = _lost_start(partition, files)
    if not extents:
        start = lost_start[0].start if lost_start else partition.log_start or 0
        return SourceLog(files=files, start=start, segments=(), holes=lost_start)
    start = lost_start[0].start if lost_start else max(partition.log_start or 0, extents[0].base)
    last = extents[-1]
    holes = [*lost_start, *(_apply_policy(partition, hole) for hole in contents.holes)]
    lost_at = {hole.start for hole in holes if hole.evidence is not None}
    segments = [
        SourceSegment(extent, extent.next_offset if extent.next_offset in lost_at else following.base)
        for extent, following in pairwise(extents)
    ]
    errors = []
    if partition.include_active:
        segments.append(SourceSegment(last, last.next_offset))
        expected = max(last.indexed_to, partition.safe_end or 0)
        if expected > last.next_offset:
            evidence = f"{last.files.path()} ends before the offset that its indexes or the checkpoints record"
            holes.append(Hole(last.next_offset, expected, str(last.damage or evidence)))
        elif last.damage is not None:
            errors.append(f"cannot read the records from offset {last.next_offset} on: {last.damage}")
    if unknown := next((s for s in segments if isinstance(s.extent.damage, UnknownFormat)), None):
        errors = [f"offsets from {unknown.base} on are not imported: {unknown.extent.damage}"]
        segments = segments[: segments.index(unknown)]
        holes = [hole for hole in holes if hole.stop <= unknown.base]
    return SourceLog(
        files=files,
        start=start,
        segments=tuple(segment for segment in segments if segment.next_base > segment.base),
        holes=tuple(hole for hole in holes if hole.stop > start),
        active_bytes=0 if partition.include_active else last.valid_bytes,
        errors=tuple(errors),
    )


def find_tiered_start(partition: SourcePartition, log: SourceLog) -> int | None:
    """Return Kafka's log start offset if it precedes the directory's files, as with tiered storage.

    The checkpoint of log start offsets can be out of date, but retention trims the leader epochs at once.
    """
    epochs = read_epochs(partition.directory)
    if partition.log_start is None or not epochs:
        return None
    start = max(partition.log_start, epochs[0].start)
    return start if start < log.start else None


def _lost_start(partition: SourcePartition, files: ResolvedFiles) -> tuple[Hole, ...]:
    """The offsets before the first `.log`, or of a directory without any, that are proven to be lost."""
    log_start, first_index = partition.log_start or 0, min(files.vanished, default=None)
    if not files.bases:  # Kafka always keeps an active segment
        start = max(log_start, first_index or 0)
        stop = max(partition.safe_end or 0, max(files.vanished, default=-1) + 1)
        return (Hole(start, stop, f"{files.directory} has no .log file"),) if start < stop else ()
    if first_index is None or max(log_start, first_index) >= files.bases[0]:
        return ()
    evidence = f"{files.segment(first_index).path()} is missing, but its index files exist"
    return (Hole(max(log_start, first_index), files.bases[0], evidence),)


def _inspect(directory: Path, deep_from: int | None) -> tuple[ResolvedFiles, PartitionContents]:
    """List the segment files in *directory* and inspect their contents.

    A listing can miss a file that a running broker renames, so a hole is accepted only if it is listed twice.
    """
    files = resolve_files(directory)
    for _ in range(_LISTINGS):
        contents = inspect_partition(files, deep_from=deep_from)
        if not contents.holes or (again := resolve_files(directory)).bases == files.bases:
            return files, contents
        files = again
    raise FileNotFoundError(f"the segments of {directory} keep changing; run the import again")


def _apply_policy(partition: SourcePartition, hole: Hole) -> Hole:
    if hole.evidence is None and CleanupPolicy.parse(partition.cleanup_policy) is CleanupPolicy.DELETE:
        return replace(hole, evidence="no segment has them, and cleanup.policy=delete rules out compaction")
    return hole


@dataclass(frozen=True, slots=True)
class SourceTopic:
    name: str
    kafka_topic_id: Uuid | None
    partitions: Sequence[SourcePartition]

    def resolve_id(self, bucket: Bucket, now_ms: int, *, dry_run: bool) -> TopicIdResolution:
        """Find or assign the id under which the topic is archived. Raises RemoteUnavailable, CorruptFile, OSError."""
        return resolve_topic_id(
            bucket,
            self.name,
            {partition.name.partition: partition.directory for partition in self.partitions},
            now_ms=now_ms,
            cluster_id=self.partitions[0].cluster_id,
            kafka_topic_id=self.kafka_topic_id,
            dry_run=dry_run,
        )

    def new_history_warning(self, resolution: TopicIdResolution) -> list[Notice]:
        if not resolution.is_new or resolution.reason is None:
            return []
        return [Notice(self.partitions[0].name, f"the topic is archived under a new id because {resolution.reason}")]


def group_by_topic(partitions: Iterable[SourcePartition]) -> list[SourceTopic]:
    """Group the partitions by topic name and id.

    As in `serve`, a partition without an id takes that of the other partitions if they agree.
    """
    by_name: dict[str, dict[Uuid | None, list[SourcePartition]]] = {}
    for partition in partitions:
        by_name.setdefault(partition.name.topic, {}).setdefault(partition.kafka_topic_id, []).append(partition)
    for by_id in by_name.values():
        if len(by_id) == 2 and (without_id := by_id.pop(None, None)):
            next(iter(by_id.values())).extend(without_id)
    return [SourceTopic(name, topic_id, group) for name, by_id in by_name.items() for topic_id, group in by_id.items()]


# --- Finds ACLs and SCRAM users in the metadata log of a KRaft broker, and records in the bucket that there are some.
# A daemon that serves the import then keeps its anonymous listeners closed (`config/validation.py`). The rows
# themselves are not archived. A ZooKeeper broker's directories have no such evidence. Blocking.
def find_source_protection(log_dirs: Iterable[Path]) -> Protection:
    """An ACL or a user counts even if a later record removes it. Raises OSError."""
    types: set[int | None] = set()
    for log_dir in log_dirs:
        for path in (
            *match_paths(log_dir / METADATA, "[0-9]*.checkpoint"),
            *match_paths(log_dir / METADATA, "[0-9]*.log"),
        ):
            with suppress(FileNotFoundError):  # a running broker has replaced it with a snapshot
                types.update(_read_record_types(path))
    return Protection(source_has_acls=ACL in types, source_needs_login=SCRAM_CREDENTIAL in types)


def _read_record_types(path: Path) -> Iterator[int | None]:
    """Read a segment or a snapshot, whose offsets begin at 0, up to its first invalid batch."""
    base = int(path.stem) if path.stem.isdecimal() else 0
    with path.open("rb") as file:
        scan = SegmentScan(lambda at, size: os.pread(file.fileno(), size, at), path.stat().st_size, base, str(path))
        for _, header in scan:
            if not header.control:
                yield from map(find_record_type, iter_records(scan.batch(header), header))


def archive_protection(bucket: Bucket, catalog: Catalog, found: Protection, now_ms: int) -> None:
    """Add *found* to the newest access file. ACLs that a daemon has read stay. Raises the bucket's errors."""
    if not (found.source_has_acls or found.source_needs_login):
        return
    series = SnapshotSeries(bucket, catalog, KafkaSeries.ACCESS, parse_kafka_access, encode_kafka_access)
    loaded = series.load()
    unread = ReadState.UNSUPPORTED
    file = loaded.content or KafkaAccessFile(
        taken_ms=now_ms, acls=AccessTable(unread), quotas=AccessTable(unread), users=AccessTable(unread)
    )
    if found.source_has_acls and file.acls.read_ms is None:
        file = replace(file, acls=AccessTable(ReadState.NOT_IMPORTED))
    file = replace(file, needs_login=file.needs_login or found.source_needs_login)
    if file != loaded.content or loaded.is_damaged:
        series.write(loaded, file)
