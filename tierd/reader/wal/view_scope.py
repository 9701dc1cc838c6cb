"""The entry points of every command that reads the write-ahead log, and what such a view includes."""

from collections.abc import Callable, Collection, Container, Hashable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from pathlib import Path

from tierd.base.clock import format_timestamp
from tierd.base.errors import Archived, CorruptFile
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import Span, subtract
from tierd.base.text import counted
from tierd.config.topic_names import matches_any
from tierd.reader.listing.folders import PartitionKey, list_partitions
from tierd.reader.wal.stored_logs import StoredLog, read_stored_logs
from tierd.reader.wal.tail import WalTail, has_wal, read_intact_claim
from tierd.remote.errors import AccessRefused, KeyMissing, RequestRefused
from tierd.remote.format.claims import OwnerClaim
from tierd.remote.object_keys import HeadKey, OwnerKey, TopicFileKey
from tierd.remote.store import ObjectInfo
from tierd.remote.stores.factory import Bucket


# --- What a recovery has taken from the write-ahead log. No I/O. The field names are JSON keys.
@dataclass(frozen=True, slots=True, kw_only=True)
class WalPartition:
    """The WAL continues the partition's segments with offsets [start, stop)."""

    topic: str
    topic_id: str
    partition: int
    start: int
    stop: int
    bytes: int
    filled: tuple[Span, ...] = ()
    """The earlier offsets whose segments are missing, and that the WAL has."""
    lost: tuple[Span, ...]
    unlogged: Span | None
    """Offsets that existed at the cut, but had not reached the bucket."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WalReport:
    """A report of what a recovery has taken from the write-ahead log.

    It covers the selected topics, before any limit such as `--until` applies.
    """

    cut_ms: int | None
    partitions: tuple[WalPartition, ...]
    warnings: tuple[str, ...]
    failures: tuple[str, ...]
    """Why the result is incomplete, other than lost offsets. Those are gaps, which every reader reports."""

    def describe(self) -> str:
        added = [item for item in self.partitions if item.bytes]
        spans = (span for item in added for span in subtract([*item.filled, (item.start, item.stop)], item.lost))
        offsets = sum(stop - start for start, stop in spans)
        content = f"{counted(offsets, 'offset')} of {counted(len(added), 'partition')}" if added else "no records"
        time = "an unknown time" if self.cut_ms is None else format_timestamp(self.cut_ms)
        return f"the write-ahead log adds {content} to the segments; it was last written at {time}"

    def lines(self) -> Iterator[str]:
        if self.cut_ms is not None:
            yield self.describe()
        yield from (f"WARNING: {text}" for text in self.warnings)
        yield from (f"FAILURE: {text}" for text in self.failures)


# --- What a view of the write-ahead log is asked to include, and the view itself. No I/O.
TopicFilter = Callable[[str, Uuid], bool]


@dataclass(frozen=True, slots=True, kw_only=True)
class ViewScope:
    """A view downloads only what its scope needs. It shows everything else as the segments have it."""

    wants: TopicFilter = lambda topic, topic_id: True
    partitions: Container[int] | None = None
    """The wanted partitions of these topics, or None for all."""
    has_records: bool = True
    """If False, the added segments can be listed, but not read (`conversion.py`)."""
    has_groups: bool = False
    until_ms: int | None = None
    """If set, the added segments of a partition whose records are all this late or later cannot be read either."""


@dataclass(frozen=True, slots=True)
class WalView:
    bucket: Bucket
    report: WalReport | None = None
    """None if the bucket has no WAL, or only an earlier run's that adds nothing."""
    lost_end_key: str | None = None
    """The key of the newest object, if its loss makes the end of every partition unknown."""


@dataclass(frozen=True, slots=True)
class LoggedOffsets:
    """A view of a bucket to which only the group offsets of the WAL are added."""

    bucket: Bucket
    warnings: Sequence[str] = ()
    """Why the offsets may be out of date."""
    failures: Sequence[str] = ()
    """Which offsets are known to be missing or unread."""


# --- Keeps what one view has read of each partition for the next one, so that idle partitions cost no request.
# Blocking.
#
# A partition is read again if its head, its topic file, its row in the WAL's state or the claims have changed. A
# segment that no head lists yet can be ignored, because the WAL keeps its records until one does.
class StoredLogCache:
    """Reads the claims, the partition folders and the stored logs for one view at a time.

    A new cache reads everything. Call `list_documents` first for each view. The methods raise the bucket's errors.
    """

    def __init__(self, bucket: Bucket) -> None:
        self._bucket = bucket
        self.heads: dict[PartitionKey, str] = {}
        """The ETag of each listed head."""
        self.topic_files: dict[Uuid, str] = {}
        self._claims: dict[tuple[int, str], OwnerClaim | None] = {}
        self._folders: dict[tuple[str, Uuid], tuple[Hashable, set[PartitionKey]]] = {}
        self._logs: dict[PartitionId, tuple[Hashable, StoredLog | None]] = {}

    def forget(self, parts: Iterable[PartitionId]) -> None:
        """Have *parts* read again, although nothing shows a change."""
        for part in parts:
            self._logs.pop(part, None)

    def list_documents(self) -> None:
        keys = self._bucket.keys
        with self._bucket.transfers.group() as group:
            files, heads = group.imap(self._list, (keys.topics_folder, keys.partitions_folder))
        self.topic_files = {key.topic_id: info.etag for key, info in files if isinstance(key, TopicFileKey)}
        self.heads = {
            PartitionKey(key.topic, key.topic_id, key.partition): info.etag
            for key, info in heads
            if isinstance(key, HeadKey)
        }

    def list_folders(self, topics: Collection[tuple[str, Uuid]]) -> set[PartitionKey]:
        """Return the partitions of *topics* that have a folder. A new one is found once its topic has a new head."""
        with_head: dict[Uuid, set[int]] = {}
        for key in self.heads:
            with_head.setdefault(key.topic_id, set()).add(key.partition)

        def find(topic: tuple[str, Uuid]) -> tuple[Hashable, set[PartitionKey]]:
            version = frozenset(with_head.get(topic[1], ())) or object()
            known = self._folders.get(topic)
            return known if known and known[0] == version else (version, set(list_partitions(self._bucket, *topic)))

        with self._bucket.transfers.group() as group:
            self._folders = dict(zip(topics, group.imap(find, topics), strict=True))
        return {key for _, found in self._folders.values() for key in found}

    def read_claims(self) -> list[OwnerClaim]:
        """Return the intact claims, oldest first."""
        listed = self._list(self._bucket.keys.owner_folder)
        versions = sorted((key.epoch, info.etag) for key, info in listed if isinstance(key, OwnerKey))

        def read(version: tuple[int, str]) -> OwnerClaim | None:
            known = self._claims.get(version) if version[1] else None
            return known or read_intact_claim(self._bucket, version[0])

        with self._bucket.transfers.group() as group:
            self._claims = dict(zip(versions, group.imap(read, versions), strict=True))
        return list(filter(None, self._claims.values()))

    def read_logs(
        self, claims: Sequence[OwnerClaim], partitions: Sequence[PartitionKey], tail: WalTail
    ) -> dict[PartitionId, StoredLog]:
        """Like `read_stored_logs`. A log with missing offsets is always read again, because they may be put back."""
        claims_version = hash(tuple(self._claims))
        versions = {key: self._describe(tail, claims_version, key) for key in partitions}
        outdated = [key for key in partitions if self._logs.get(key.part, (None,))[0] != versions[key]]
        read = read_stored_logs(self._bucket, outdated, claims)
        logs = {key.part: self._logs.get(key.part, (None, None)) for key in partitions}
        for key in outdated:
            log = read.get(key.part)
            logs[key.part] = object() if log is not None and log.holes else versions[key], log
        self._logs = logs
        return {part: log for part, (_, log) in logs.items() if log is not None}

    def _describe(self, tail: WalTail, claims: Hashable, key: PartitionKey) -> Hashable:
        """Return what the partition's log depends on. An empty ETag proves nothing, and nor does a missing head."""
        head_etag, has_folder = self.heads.get(key), key in self._folders.get((key.topic, key.topic_id), (0, ()))[1]
        file_etag = self.topic_files.get(key.topic_id)
        if head_etag == "" or file_etag == "" or (head_etag is None and has_folder):
            return object()
        return head_etag, file_etag, tail.state.get(key.part), claims

    def _list(self, folder: str) -> list[tuple[object, ObjectInfo]]:
        return [(self._bucket.keys.parse(info.key), info) for info in self._bucket.store.list(folder)]


# --- The entry points of every command that reads the write-ahead log. Without a WAL, they cost three requests.
UNREADABLE_WAL = (AccessRefused, Archived, CorruptFile, KeyMissing, RequestRefused)
"""The errors of a view despite which the segments may be readable."""


def open_wal_view(
    bucket: Bucket,
    wanted: Sequence[str] = (),
    excluded: Sequence[str] = (),
    *,
    parent: Path | None = None,
    on_progress: Callable[[int, int], None] = lambda done_bytes, total_bytes: None,
) -> AbstractContextManager[WalView]:
    """Like `open_scoped_view`, for a recovery: with the group offsets, and the topics that match the patterns."""

    def wants(topic: str, topic_id: Uuid) -> bool:
        is_wanted = not wanted or matches_any(topic, wanted) or matches_any(f"{topic}.{topic_id}", wanted)
        return is_wanted and not matches_any(topic, excluded)

    return open_scoped_view(bucket, ViewScope(wants=wants, has_groups=True), parent=parent, on_progress=on_progress)


@contextmanager
def open_scoped_view(
    bucket: Bucket,
    scope: ViewScope,
    *,
    parent: Path | None = None,
    on_progress: Callable[[int, int], None] = lambda done_bytes, total_bytes: None,
) -> Iterator[WalView]:
    """Convert the WAL within *scope*, in a scratch directory in *parent*. Blocking. Without a WAL, yield *bucket*.

    Pass *parent* only to link the segments into it, because they are then written to the disk early.
    The view of these topics does not change with later uploads, but it does show later deletions. Raise the bucket's
    errors, KeyMissing, DiskFull or OSError.
    """
    if not has_wal(bucket):
        yield WalView(bucket)
        return
    from tierd.reader.wal.view import open_converted_view  # slow to import

    with open_converted_view(bucket, scope, parent, on_progress) as view:
        yield view


def add_logged_offsets(bucket: Bucket) -> LoggedOffsets:
    """Blocking; downloads no batches. Raise RemoteUnavailable or NewerFormat."""
    if not has_wal(bucket):
        return LoggedOffsets(bucket)
    from tierd.reader.wal.view import overlay_logged_files  # slow to import

    try:
        return overlay_logged_files(bucket)
    except (Archived, AccessRefused, RequestRefused) as error:
        return LoggedOffsets(bucket, (), [f"cannot read the write-ahead log, which may have newer offsets: {error}"])
