"""Finds damage in a versioned bucket: the deletes and overwrites that tierd cannot prove to be its own.

The search needs only the bucket, so every instance and command gets the same result. It needs all versions of the
period that it covers, so it continues from the purge record. Calls block, and raise the bucket's errors.
"""

from bisect import bisect_right
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache, cached_property, lru_cache, partial
from itertools import chain, dropwhile, filterfalse, groupby, islice, zip_longest
from typing import Any

from tierd.base.clock import END_OF_TIME_MS
from tierd.config.topic_settings import HOUR_MS
from tierd.reader.versions.changes import (
    UNREADABLE,
    Change,
    HeadHistory,
    History,
    MissingEvidence,
    has_same_content,
    iter_changes,
    list_history,
    read_document,
    read_version,
)
from tierd.remote.features.versioning import ObjectVersion, VersionReader
from tierd.remote.format.claims import ARCHIVE, CLAIM, CUT_RECORD, Archive
from tierd.remote.format.documents import DocumentCodec
from tierd.remote.format.heads import Head
from tierd.remote.format.kafka_snapshots import KEEP_HOURS, KEEP_NEWEST
from tierd.remote.format.node_reports import COVERAGE, NODE, CoverageReport, NodeReport, find_latest_times
from tierd.remote.format.notices import NOTICE, Notice
from tierd.remote.format.purge_record import PURGE_RECORD, Damage, PurgeRecord, merge_damage
from tierd.remote.format.segment.manifest import parse_manifest, replace_data_key
from tierd.remote.format.topic_files import TOPIC, TOPIC_IDS, WATCH_SCOPE, TopicFile, TopicIdFile
from tierd.remote.format.version_links import VersionLink, parse_link_metadata
from tierd.remote.format.wal.objects import WAL_RECORD
from tierd.remote.object_keys import (
    WAL_START,
    ArchiveKey,
    CommitFileKey,
    CoverageKey,
    CutRecordKey,
    HeadKey,
    IndexKey,
    KafkaSnapshotKey,
    KeyErasureKey,
    Keys,
    NodeKey,
    NoticeKey,
    NumberedKey,
    ObjectKind,
    OwnerKey,
    PageKey,
    PurgeRecordKey,
    SegmentName,
    SegmentObject,
    TopicFileKey,
    TopicIdsKey,
    WalKey,
    WalPosition,
    WalRecordKey,
    WatchScopeKey,
)
from tierd.remote.stores.factory import Bucket

_HISTORY_VERSIONS = 1_000
"""A key with more versions is checked in pieces, which bounds memory and lets them run in parallel."""

_Check = Callable[[], Iterable[Change]]
"""Returns the changes that are damage, among those of one key or folder."""


def read_purge_record(bucket: Bucket, reader: VersionReader) -> tuple[PurgeRecord, str | None]:
    """Return the record that reaches furthest, and the ETag of the current object, if there is one.

    All versions count, because another client may have damaged the record too.
    """
    history = list_history(reader, bucket.keys.purge_record)
    best = PurgeRecord(url=bucket.url)
    with bucket.transfers.group() as group:
        records = group.imap(partial(read_document, reader, PURGE_RECORD), history)
        for version, record in zip(history, records, strict=True):
            if record is not None and record.url == bucket.url:
                searched_to_ms = min(record.searched_to_ms, version.modified_ms)  # in case a clock was ahead
                if searched_to_ms >= best.searched_to_ms:
                    best = replace(record, searched_to_ms=searched_to_ms)
    return best, history[-1].etag if history and not history[-1].marker else None


def find_damage(
    bucket: Bucket, reader: VersionReader, since_ms: int = 0, until_ms: int = END_OF_TIME_MS
) -> list[Damage]:
    """Return the damage after *since_ms*, up to and including *until_ms*, in ascending order."""
    checks = _Search(reader, bucket.keys, since_ms, until_ms).iter_checks(bucket.keys.prefix)
    with bucket.transfers.group() as group:
        return merge_damage(chain.from_iterable(group.imap_unordered(_run_check, checks)))


def iter_foreign_changes(
    bucket: Bucket, reader: VersionReader, prefixes: Iterable[str], since_ms: int = 0
) -> Generator[list[Change]]:
    """Lazily yield the single changes that `find_damage` merges: a possibly empty list for each key or folder checked.

    Each of the *prefixes* must cover whole folders.
    """
    search = _Search(reader, bucket.keys, since_ms, END_OF_TIME_MS)
    with bucket.transfers.group() as group:
        yield from group.imap(lambda check: list(check()), chain.from_iterable(map(search.iter_checks, prefixes)))


def _run_check(check: _Check) -> list[Damage]:
    return merge_damage(map(_to_damage, check()))


def _to_damage(change: Change) -> Damage:
    why = "deleted" if change.is_delete else "overwritten"
    return Damage(first_ms=change.time_ms, last_ms=change.time_ms, key=change.key, why=why)


@dataclass(frozen=True, slots=True)
class _Search:
    """Lists the bucket once, and selects the evidence for each kind of key."""

    reader: VersionReader
    keys: Keys
    since_ms: int
    until_ms: int

    def iter_checks(self, prefix: str) -> Iterator[_Check]:
        for path, folder in groupby(self._iter_histories(prefix), lambda history: history[0].key.rpartition("/")[0]):
            is_wal = f"{path}/" == self.keys.wal_folder
            yield from (self._iter_wal_checks if is_wal else self._iter_folder_checks)(folder)

    def _iter_wal_checks(self, folder: Iterable[History]) -> Iterator[_Check]:
        evidence = WalEvidence(self.reader, self.keys)
        objects = (history for history in folder if isinstance(self.keys.parse(history[0].key), WalKey))
        changes = chain.from_iterable(map(iter_changes, objects))
        while batch := list(islice(changes, _HISTORY_VERSIONS)):
            yield partial(evidence.find_foreign_changes, batch)

    def _iter_folder_checks(self, folder: Iterable[History]) -> Iterator[_Check]:
        series: list[History] = []
        partition: list[History] = []
        for history in folder:
            match name := self.keys.parse(history[0].key):
                case None | IndexKey() | KeyErasureKey() | PurgeRecordKey():
                    pass  # no read or restore depends on these
                case NumberedKey() | KafkaSnapshotKey() | CommitFileKey():
                    series.append(history)
                case SegmentObject() | PageKey():
                    partition.append(history)
                case _ if len(history) == 1:
                    pass
                case HeadKey():
                    yield partial(self._check_head, name, history)
                case _:
                    changes = list(iter_changes(history))
                    yield partial(find_foreign_rewrites, self.reader, DOCUMENT_KINDS[type(name)], changes)
        if changes := _list_changes(series):
            yield partial(self._check_series, series, changes)
        if changes := _list_changes(partition):
            yield partial(self._check_partition, changes, _find_commit_times(partition, changes))

    def _iter_histories(self, prefix: str) -> Iterator[History]:
        """Yield each key's versions that were current during the period. Adjacent pieces share a version."""
        for _, versions in groupby(self.reader.iter_versions(prefix), lambda version: version.key):
            newest_first: list[ObjectVersion] = []
            for version in dropwhile(lambda version: version.modified_ms > self.until_ms, versions):
                if len(newest_first) == _HISTORY_VERSIONS:
                    yield newest_first[::-1]
                    del newest_first[:-1]
                newest_first.append(version)
                if version.modified_ms <= self.since_ms:
                    break
            if newest_first:
                yield newest_first[::-1]

    def _check_head(self, name: HeadKey, history: History) -> Iterator[Change]:
        evidence = PartitionEvidence(self.reader, self.keys, name, self.since_ms)
        return filterfalse(evidence.follows_tombstone, HeadHistory(self.reader, self.keys, history).breaks)

    def _check_series(self, series: Sequence[History], changes: Sequence[Change]) -> Iterator[Change]:
        yield from find_foreign_deletes(self.keys, series, (change for change in changes if change.is_delete))
        yield from (change for change in changes if not change.is_delete and not has_same_content(self.reader, change))

    def _check_partition(self, changes: Sequence[Change], commit_times: Mapping[str, int]) -> Iterator[Change]:
        key = self.keys.parse(changes[0].key)
        assert isinstance(key, SegmentObject | PageKey)
        name = key.name if isinstance(key, SegmentObject) else key
        evidence = PartitionEvidence(self.reader, self.keys, name, self.since_ms)
        for change in changes:
            is_own = evidence.is_own(change, commit_times.get(_manifest_key(change.key)))
            if not is_own and not has_same_content(self.reader, change):
                yield change


def _list_changes(histories: Iterable[History]) -> list[Change]:
    return [change for history in histories for change in iter_changes(history)]


def _find_commit_times(folder: Iterable[History], changes: Iterable[Change]) -> dict[str, int]:
    """Return when the manifest of each changed segment was written, by its key."""
    manifests = {_manifest_key(change.key) for change in changes}
    newest_first = (version for history in folder if history[0].key in manifests for version in reversed(history))
    return {version.key: version.modified_ms for version in newest_first if not version.marker}


def _manifest_key(key: str) -> str:
    return key.rpartition(".")[0] + ObjectKind.MANIFEST


# --- Recognizes tierd's own rewrites of JSON documents other than heads. It never deletes these documents.
_LATE_WRITE_MS = 5 * 60_000
"""A report whose PUT timed out can still arrive, and replace one that is this much newer."""


@dataclass(frozen=True, slots=True)
class DocumentKind[T]:
    codec: DocumentCodec[T]
    is_successor: Callable[[T, T], bool]
    """Whether the second document can follow the first. It decides for a version without a link."""
    is_always_linked: bool = True
    """Whether all rewrites are conditional. A version without a link then cannot follow one with a link."""


def _is_later_report(old: NodeReport, new: NodeReport) -> bool:
    is_edited = new.written_ms == old.written_ms
    return new.node == old.node and not is_edited and new.written_ms >= old.written_ms - _LATE_WRITE_MS


def _is_later_coverage(old: CoverageReport, new: CoverageReport) -> bool:
    """The report has no time of its own. A single point can move back, as after a takeover, but not the latest."""
    before, after = find_latest_times(old.recovery_points), find_latest_times(new.recovery_points)
    common = before.keys() & after.keys()
    return not common or max(after.values()) >= max(before[part] for part in common) - _LATE_WRITE_MS


def _is_bound_archive(old: Archive, new: Archive) -> bool:
    return replace(new, kafka_cluster=None) == old


def _is_acknowledged(old: Notice, new: Notice) -> bool:
    return replace(new, acknowledged=None) == old


def _is_later_topic(old: TopicFile, new: TopicFile) -> bool:
    is_same_live_topic = new.topic_id == old.topic_id and old.deleted_ms is None
    return is_same_live_topic and new.epoch >= old.epoch and new.partitions >= old.partitions


def _has_all_histories(old: TopicIdFile, new: TopicIdFile) -> bool:
    return {item.topic_id for item in old.histories} <= {item.topic_id for item in new.histories}


DOCUMENT_KINDS: dict[type, DocumentKind[Any]] = {
    NodeKey: DocumentKind(NODE, _is_later_report, is_always_linked=False),
    CoverageKey: DocumentKind(COVERAGE, _is_later_coverage, is_always_linked=False),
    ArchiveKey: DocumentKind(ARCHIVE, _is_bound_archive, is_always_linked=False),
    NoticeKey: DocumentKind(NOTICE, _is_acknowledged),
    TopicFileKey: DocumentKind(TOPIC, _is_later_topic),
    TopicIdsKey: DocumentKind(TOPIC_IDS, _has_all_histories),
    WatchScopeKey: DocumentKind(WATCH_SCOPE, lambda old, new: new.created_ms == old.created_ms),
    WalRecordKey: DocumentKind(WAL_RECORD, lambda old, new: new.first >= old.first and new.last >= old.last),
    CutRecordKey: DocumentKind(CUT_RECORD, lambda old, new: False),
    OwnerKey: DocumentKind(CLAIM, lambda old, new: False),
}
"""By the type of the parsed key."""


def find_foreign_rewrites[T](
    reader: VersionReader, kind: DocumentKind[T], changes: Sequence[Change]
) -> Iterator[Change]:
    """Yield those of one key's consecutive *changes* that are not proven to be tierd's. Each version is read once."""

    @lru_cache(maxsize=2)
    def read(version: ObjectVersion) -> tuple[T | None, VersionLink | None]:
        try:
            info, raw = reader.get_with_info(version.key, version_id=version.version_id)
            return kind.codec.parse(raw, version.key), parse_link_metadata(info.metadata)
        except UNREADABLE:
            return None, None

    def is_own(change: Change) -> bool:
        old, old_link = read(change.old)
        new, new_link = read(change.new)
        if new is None:
            return False
        if old is None or old == new:  # a repair, or a repeated write
            return True
        if new_link is not None:
            return new_link.names(change.old.etag)
        has_lost_link = kind.is_always_linked and old_link is not None
        return not has_lost_link and kind.is_successor(old, new)

    return (change for change in changes if change.is_delete or not is_own(change))


# --- Recognizes tierd's own changes to a partition's segments and head pages, by the heads of that time.
# The current head cannot decide this. After a repair or an expiry, it no longer lists what another client deleted.
_HEAD_LAG_MS = 60_000
"""A head that is written this long after a delete has the log start offset that allowed it."""


class PartitionEvidence:
    """Judges the changes after *since_ms* in one partition. It reads only what it needs. Not thread-safe."""

    def __init__(self, reader: VersionReader, keys: Keys, name: HeadKey | PageKey | SegmentName, since_ms: int) -> None:
        self._reader = reader
        self._keys = keys
        self._head_key = keys.head(name.topic, name.topic_id, name.partition)
        self._topic_key = keys.topic_file(name.topic, name.topic_id)
        self._since_ms = since_ms

    def follows_tombstone(self, change: Change) -> bool:
        """Return whether *change* deletes an object of a topic that was deleted then, whatever happened later."""
        if not change.is_delete:
            return False
        earlier = (is_tombstone for stored_ms, is_tombstone in self._topic_files if stored_ms <= change.time_ms)
        return next(earlier, False)

    def is_own(self, change: Change, committed_ms: int | None) -> bool:
        """Judge a change to a page or a segment object. *committed_ms* is the time of its manifest, if it had one."""
        with suppress(MissingEvidence, *UNREADABLE):
            if self._is_explained_by_heads(change, committed_ms):
                return True
        return self.follows_tombstone(change)

    def _is_explained_by_heads(self, change: Change, committed_ms: int | None) -> bool:
        match self._keys.parse(change.key):
            case PageKey() as page if change.is_delete:
                return self._was_page_unused(page, change.time_ms)
            case SegmentObject(name=name) if change.is_delete:
                return self._was_segment_unused(name, change, committed_ms)
            case SegmentObject(name=name, kind=ObjectKind.MANIFEST):
                return self._is_key_rotation(name, change)
        return False

    def _was_page_unused(self, name: PageKey, time_ms: int) -> bool:
        index = self._heads.index_at(time_ms)
        return index < 0 or all(page.page_id != name.page_id for page in self._heads.read(index).pages)

    def _was_segment_unused(self, name: SegmentName, change: Change, committed_ms: int | None) -> bool:
        """Return whether the segment was released, superseded or uncommitted at the time of the *change*.

        The head that releases a segment follows its delete, and is late if the daemon stopped in between. A late head
        can also record a later expiry, which has then deleted the object once more.
        """
        heads = self._heads
        if not heads.versions:
            return committed_ms is None
        index = heads.index_at(change.time_ms)
        next_hour_ms = ((change.time_ms + _HEAD_LAG_MS) // HOUR_MS + 1) * HOUR_MS  # an hour's deletes share their reads
        timely, late = (min(heads.index_at(next_hour_ms) + step, heads.find_run_end(index)) for step in (0, 1))
        if not self._is_unused_in(heads.read(late), name, index, committed_ms):
            return False
        with suppress(MissingEvidence):
            if self._is_unused_in(heads.read(timely), name, index, committed_ms):
                return True
        return not any(
            item.marker and item.modified_ms > next_hour_ms for item in list_history(self._reader, change.key)
        )

    def _is_unused_in(self, later_head: Head, name: SegmentName, index: int, committed_ms: int | None) -> bool:
        """Judge by *later_head*. *index* is that of the head which was current at the delete."""
        heads = self._heads
        released_to = max(later_head.stored_from, later_head.erased_end)
        entry = heads.find_entry(later_head, name.base)
        if entry is not None and entry.segment_id == name.segment_id:
            return entry.next_base <= released_to
        if name.base < released_to or committed_ms is None:
            return True
        entry = heads.find_entry(heads.read(index), name.base)
        if entry is not None:
            return entry.segment_id != name.segment_id
        return heads.versions[index].modified_ms > committed_ms  # an earlier head could not have listed it

    def _is_key_rotation(self, name: SegmentName, change: Change) -> bool:
        """Return whether only the wrapped key has changed, and the head confirms that this was no rollback."""
        old_raw, new_raw = read_version(self._reader, change.old), read_version(self._reader, change.new)
        old, new = parse_manifest(old_raw, change.key).encryption, parse_manifest(new_raw, change.key).encryption
        if old is None or new is None or old.key_id == new.key_id or replace_data_key(old_raw, new.data_key) != new_raw:
            return False
        heads = self._heads
        last_head = heads.read(heads.find_run_end(heads.index_at(change.time_ms)))
        entry = heads.find_entry(last_head, name.base)
        return entry is None or entry.key_id != old.key_id

    @cached_property
    def _heads(self) -> HeadHistory:
        versions = list_history(self._reader, self._head_key)
        earlier = sum(version.modified_ms <= self._since_ms for version in versions)
        return HeadHistory(self._reader, self._keys, versions[max(earlier - 1, 0) :])

    @cached_property
    def _topic_files(self) -> list[tuple[int, bool]]:
        """The time at which each readable topic file was stored, and whether it is a tombstone, newest first."""
        return [
            (version.modified_ms, file.deleted_ms is not None)
            for version in reversed(list_history(self._reader, self._topic_key))
            if (file := read_document(self._reader, TOPIC, version)) is not None
        ]


# --- Recognizes tierd's pruning of a series of files: the files that outlived the delete must allow it. No I/O.
_CLOCK_ERROR_MS = 60_000
"""How far a writer's idea of a file's time may be from the listed time."""


@dataclass(frozen=True, slots=True)
class _File:
    key: str
    """Later files of a series have higher keys."""
    written_ms: int
    ended_ms: int | None
    """When this version ceased to be current."""


def find_foreign_deletes(keys: Keys, series: Iterable[History], deletes: Iterable[Change]) -> Iterator[Change]:
    """Yield the *deletes* that pruning does not explain. *series* has the versions of all keys in their folder."""
    unwritten = sorted(_iter_replacements(keys, series), key=lambda file: file.written_ms, reverse=True)
    existing: list[_File] = []
    for delete in sorted(deletes, key=lambda change: change.time_ms):
        while unwritten and unwritten[-1].written_ms <= delete.time_ms:
            existing.append(unwritten.pop())
        existing = [file for file in existing if file.ended_ms is None or file.ended_ms > delete.time_ms]
        if not _is_pruned(keys, delete, [file for file in existing if file.key > delete.key]):
            yield delete


def _iter_replacements(keys: Keys, series: Iterable[History]) -> Iterator[_File]:
    """Yield the files that can make earlier ones obsolete. In the commit history, only checkpoints can."""
    for history in series:
        name = keys.parse(history[0].key)
        if isinstance(name, CommitFileKey) and not name.is_checkpoint:
            continue
        for version, successor in zip_longest(history, history[1:]):
            if not version.marker:
                yield _File(version.key, version.modified_ms, None if successor is None else successor.modified_ms)


def _is_pruned(keys: Keys, delete: Change, later: Sequence[_File]) -> bool:
    name, written_ms = keys.parse(delete.key), delete.old.modified_ms
    expired_to_ms = delete.time_ms - KEEP_HOURS * HOUR_MS + _CLOCK_ERROR_MS
    if isinstance(name, CommitFileKey):
        return any(checkpoint.written_ms <= expired_to_ms for checkpoint in later)
    error_ms = _CLOCK_ERROR_MS if isinstance(name, NumberedKey) else 0  # Kafka snapshots are pruned by listed times
    hour = (written_ms + error_ms) // HOUR_MS
    is_last_of_hour = all((file.written_ms - error_ms) // HOUR_MS > hour for file in later)
    return len(later) >= KEEP_NEWEST and (written_ms <= expired_to_ms or not is_last_of_hour)


# --- Recognizes tierd's deletes of WAL objects: the WAL record of that time must have released them. Blocking.
class WalEvidence:
    """The versions of the WAL record, which are listed on first use. Thread-safe."""

    def __init__(self, reader: VersionReader, keys: Keys) -> None:
        self._reader = reader
        self._keys = keys
        self._read_first_once = cache(self._read_first)

    def find_foreign_changes(self, changes: Iterable[Change]) -> Iterator[Change]:
        """Yield the *changes* of objects that were still needed. One read of the record explains many of them."""
        first = WAL_START
        for change in sorted(changes, key=lambda change: change.time_ms):
            name = self._keys.parse(change.key)
            assert isinstance(name, WalKey)
            if name.position >= first:
                first = self.find_first_needed(change.time_ms)
            if name.position >= first and not has_same_content(self._reader, change):
                yield change

    def find_first_needed(self, time_ms: int) -> WalPosition:
        """Return `first` of the last readable record up to *time_ms*."""
        count = bisect_right(self._history, time_ms, key=lambda version: version.modified_ms)
        found = (self._read_first_once(self._history[index]) for index in reversed(range(count)))
        return next(filter(None, found), WAL_START)

    @cached_property
    def _history(self) -> History:
        return list_history(self._reader, self._keys.wal_record)

    def _read_first(self, version: ObjectVersion) -> WalPosition | None:
        record = read_document(self._reader, WAL_RECORD, version)
        return None if record is None else record.first
