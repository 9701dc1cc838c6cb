"""Reads the partitions of a stopped daemon from its databases and data directories, without changing them.

The databases are the registry, which has the topics, and the catalog, which has the remote segments. The log end offset
is found by scanning the valid batches after the last index entry.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from pathlib import Path

from tierd.base.errors import CorruptFile, TierdError, UsageError
from tierd.base.files import is_directory, path_exists
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.broker.partitions.registry import Registry, TopicRow
from tierd.config.cleanup_policy import SourcePolicy
from tierd.config.model import Settings
from tierd.config.modes import find_stored_mode
from tierd.config.state_files import ARCHIVE_DATA, CATALOG, REGISTRY
from tierd.config.topic_settings import TopicSettings
from tierd.daemon.registry_state import stored_remote
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.lost_segments import LostSegments
from tierd.reader.catalog.status_queries import read_scanned_partition, read_uploaded_partition
from tierd.remote.format.views import RemotePartition, Waiting, WaitReason
from tierd.storage.format import file_names
from tierd.storage.format.indexes import TimeIndex
from tierd.storage.format.metadata_files import read_checkpoint
from tierd.storage.fs.database import DatabaseDamaged
from tierd.storage.fs.node_and_topic_ids import read_topic_id
from tierd.storage.recovery.directory_inspection import SegmentFiles, list_log_directory, measure_segment, resolve_files
from tierd.storage.segment.segment_list import estimate_first_append_ms
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.context.source_policies import load_policies
from tierd.tiering.retention.preview import remote_only_view

STOPPED = Waiting(WaitReason.UNKNOWN, "tierd is not running")
ASSUMED_DEFAULTS = (
    "settings that a topic does not set itself are assumed from this command's configuration; "
    "the daemon may be started with another file or with --set"
)
"""What a command assumes without a daemon, because the registry and the bucket have only each topic's own settings."""
_UNKNOWN_TOPIC_ID = Uuid(bytes(16))
"""Placeholder for a missing topic id. The catalog has no rows under it."""
_RESCANS = 5


@dataclass(frozen=True, slots=True)
class LocalSegment:
    files: SegmentFiles
    size_bytes: int
    append_ms: int

    @property
    def base(self) -> int:
        return self.files.base


@dataclass(frozen=True, slots=True)
class LocalPartition:
    """The files of a partition in one data directory. It has at least one segment, ordered by base offset."""

    segments: tuple[LocalSegment, ...]
    topic_id: Uuid | None
    log_start: int | None
    log_end: int
    directory: Path


@dataclass(frozen=True, slots=True)
class StoredPartition:
    """A partition's settings and its contents in both tiers. An offset that is unknown is None."""

    name: TopicPartition
    topic_id: Uuid | None
    settings: TopicSettings
    local: LocalPartition | None
    remote: RemotePartition | None

    @property
    def copied_to(self) -> int | None:
        return self.remote.copied_to if self.remote else None

    @property
    def log_end(self) -> int | None:
        return self.local.log_end if self.local else self.copied_to

    @property
    def local_start(self) -> int | None:
        return max(self.local.segments[0].base, self.log_start or 0) if self.local else self.log_end

    def find_unarchived_age_ms(self, now_ms: int) -> int | None:
        """Return the age of the oldest local record that is not in the bucket, or None if there is none."""
        if (local := self.local) is None or not self.settings.remote_storage_enable:
            return None
        start = max(self.copied_to or 0, self.log_start or 0)
        for segment, stop in zip(local.segments, [*(s.base for s in local.segments[1:]), local.log_end], strict=True):
            if stop > start and segment.size_bytes:
                directory = local.directory / str(self.name)
                return max(0, now_ms - estimate_first_append_ms(directory, segment.base, segment.append_ms))
        return None

    @property
    def log_start(self) -> int | None:
        """The larger of the log start offsets recorded locally and in the bucket, or else the first stored offset."""
        local, remote = self.local, self.remote
        if local is not None and not self.settings.remote_storage_enable and (remote is None or remote.start is None):
            return max(local.log_start or 0, local.segments[0].base)
        recorded = (local.log_start if local else None, remote.log_start if remote else None)
        stored = (local.segments[0].base if local else None, remote.start if remote else None)
        latest = max((offset for offset in recorded if offset is not None), default=None)
        return min((offset for offset in stored if offset is not None), default=None) if latest is None else latest

    def view(self) -> PartitionView | None:
        """Return the partition as the upload and retention policies see it, or None if neither tier has it."""
        if self.log_end is None:
            return None
        partition_id = PartitionId(self.topic_id or _UNKNOWN_TOPIC_ID, self.name.partition)
        view = remote_only_view(partition_id, self.name, self.settings, self.log_start or 0, self.log_end)
        if self.local is None:
            return view
        segments, active = self.local.segments, self.local.segments[-1]
        return replace(
            view,
            directory=self.local.directory / str(self.name),
            local_start=max(segments[0].base, view.log_start),
            closed=tuple(_segment_view(segment, following.base) for segment, following in pairwise(segments)),
            active_base=active.base,
            active_bytes=active.size_bytes,
            active_append_ms=active.append_ms if active.size_bytes else None,
        )


class StoredState:
    """The registry and data directories, read once. Raises StartRefused if the registry cannot be read."""

    def __init__(self, settings: Settings, registry_copy: Path | None = None) -> None:
        self.topics, url = read_registry(registry_copy or settings.state_dir / REGISTRY)
        self.mode = find_stored_mode(settings)
        has_bucket = (url or settings.remote.url) is not None
        self.defaults = replace(settings.topic_defaults, tiering=has_bucket, mirrored=self.mode.mirrors_cluster)
        self.directories: dict[Path, dict[TopicPartition, LocalPartition]] = {}
        self.errors: dict[Path, OSError] = {}
        """Why a data directory could not be read. Such a directory is listed without partitions."""
        for path in data_dirs_of(settings):
            try:
                self.directories[path] = dict(scan_data_directory(path))
            except OSError as error:
                self.directories[path], self.errors[path] = {}, error

    def partitions(self, catalog: Catalog | None) -> Iterator[StoredPartition]:
        """Yield every partition that is registered or stored locally, in name order."""
        topics = {row.name: row for row in self.topics}
        on_disk = {name: local for directory in self.directories.values() for name, local in directory.items()}
        registered = {TopicPartition(row.name, number) for row in self.topics for number in range(row.partitions)}
        read_remote = None if catalog is None else self._create_remote_reader(catalog)
        policies = load_policies(catalog)
        for name in sorted(on_disk.keys() | registered):
            topic, local = topics.get(name.topic), on_disk.get(name)
            topic_id = topic.id if topic else local.topic_id if local else None
            remote = read_remote(PartitionId(topic_id, name.partition)) if read_remote and topic_id else None
            adopted = topic is None or topic.adopted
            settings = self.defaults.resolve(name.topic, topic.config if topic else {}, adopted=adopted)
            if topic is not None and self.mode.mirrors_cluster:
                policy = policies.get(topic.id, SourcePolicy.UNKNOWN)
                settings = self.defaults.apply_source_policy(name.topic, settings, policy)
            yield StoredPartition(name, topic_id, settings, local, remote)

    def _create_remote_reader(self, catalog: Catalog) -> Callable[[PartitionId], RemotePartition]:
        if not self.mode.owns_logs:
            return partial(read_scanned_partition, catalog)
        return partial(read_uploaded_partition, catalog, LostSegments(catalog))


@contextmanager
def open_catalog(settings: Settings, name: str = CATALOG) -> Iterator[Catalog | None]:
    """Open the catalog, if there is one. Raise TierdError if it is corrupt, and StartRefused if it cannot be used."""
    path = settings.state_dir / name
    try:
        catalog = Catalog.open(path) if path_exists(path) else None
    except DatabaseDamaged as error:
        raise TierdError(f"{error}; tierd rebuilds it at the next startup") from error
    try:
        yield catalog
    finally:
        if catalog is not None:
            catalog.close()


def read_registry(path: Path) -> tuple[list[TopicRow], str | None]:
    """Return the registered topics and the bucket URL."""
    if not path_exists(path):
        return [], None
    with closing(Registry.open(path)) as registry:
        return registry.topics(), stored_remote(registry)


def require_directories(directories: Iterable[Path]) -> None:
    """Raise UsageError for a missing directory, so that a mistyped path is not reported as empty."""
    for path in directories:
        if not is_directory(path):
            raise UsageError(f"{path}: no such directory")


def data_dirs_of(settings: Settings) -> tuple[Path, ...]:
    """Return the configured data directories, or else the one that the state directory implies."""
    if not settings.data_dirs and is_directory(settings.state_dir / ARCHIVE_DATA):
        return (settings.state_dir / ARCHIVE_DATA,)
    if settings.data_dirs or settings.state_dir.suffix != ".tierd":
        return settings.data_dirs
    return (settings.state_dir.with_suffix(""),)  # the default state directory is <data>.tierd


def scan_data_directory(directory: Path) -> Iterator[tuple[TopicPartition, LocalPartition]]:
    """Yield the partitions that have segments. Raise OSError if the directory cannot be read."""
    try:
        log_starts: Mapping[TopicPartition, int] = read_checkpoint(directory / file_names.LOG_START_CHECKPOINT) or {}
    except CorruptFile:
        log_starts = {}  # the daemon also ignores a corrupt checkpoint at startup
    for name, path in list_log_directory(directory).partitions.items():
        if (partition := _scan_partition(path, log_starts.get(name), directory)) is not None:
            yield name, partition


def _scan_partition(path: Path, log_start: int | None, directory: Path) -> LocalPartition | None:
    """Read a partition's folder. Start again if a running broker deletes a segment meanwhile."""
    for _ in range(_RESCANS):
        with suppress(FileNotFoundError):
            return _scan_partition_once(path, log_start, directory)
    return _scan_partition_once(path, log_start, directory)


def _scan_partition_once(path: Path, log_start: int | None, directory: Path) -> LocalPartition | None:
    files = resolve_files(path)
    if not (bases := files.bases):
        return None
    # Only the active segment is read. Kafka and tierd trim a preallocated file when they close it.
    active = measure_segment(files.segment(bases[-1]))
    segments = [_closed_segment(files.segment(base)) for base in bases[:-1]]
    segments.append(LocalSegment(active.files, active.valid_bytes, active.append_ms))
    return LocalPartition(tuple(segments), read_topic_id(path), log_start, active.next_offset, directory)


def _closed_segment(files: SegmentFiles) -> LocalSegment:
    stat = files.path().stat()
    return LocalSegment(files, stat.st_size, stat.st_mtime_ns // 1_000_000)


def _segment_view(segment: LocalSegment, next_base: int) -> SegmentView:
    try:
        last = TimeIndex(segment.files.path(file_names.Suffix.TIME_INDEX).read_bytes(), segment.base).last
    except FileNotFoundError, CorruptFile:
        last = None
    return SegmentView(
        base=segment.base,
        next_base=next_base,
        size_bytes=segment.size_bytes,
        largest_timestamp_ms=None if last is None or last.timestamp_ms < 0 else last.timestamp_ms,
        append_ms=segment.append_ms,
    )
