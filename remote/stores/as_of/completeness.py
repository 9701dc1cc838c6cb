"""Tells metadata that did not exist yet at a time from metadata whose version of that time has been purged.

A lifecycle rule leaves no record of what it has removed, so the evidence is the next surviving version or file. The
purge record alone refuses no time, because Object Lock may have kept what a purge tried to delete.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cached_property
from itertools import groupby, takewhile
from typing import Any

from tierd.base.clock import format_timestamp
from tierd.base.errors import CorruptFile
from tierd.remote.errors import HistoryUnavailable, NotFound, RequestRefused
from tierd.remote.features.versioning import NULL_VERSION, ObjectVersion, VersionReader
from tierd.remote.format.acl_quota_files import FilePosition, parse_follows_metadata
from tierd.remote.format.claims import ARCHIVE, CLAIM
from tierd.remote.format.documents import DocumentCodec
from tierd.remote.format.notices import NOTICE
from tierd.remote.format.purge_record import PURGE_RECORD, PurgeRecord
from tierd.remote.format.topic_files import TOPIC
from tierd.remote.format.version_links import VersionLink
from tierd.remote.format.wal.objects import WAL_RECORD, read_preamble_with
from tierd.remote.object_keys import (
    WAL_START,
    ArchiveKey,
    CommitFileKey,
    HeadKey,
    KafkaSnapshotKey,
    Keys,
    NodeKey,
    NoticeKey,
    NumberedKey,
    ObjectKind,
    OwnerKey,
    TopicFileKey,
    WalKey,
    WalPosition,
    WalRecordKey,
)
from tierd.remote.stores.as_of.version_index import (
    KeyState,
    VersionIndex,
    iter_key_versions,
    read_document,
    read_head_version,
)

_FIRST_WRITE_LAG_MS = 600_000
"""Without a link, a version counts as its key's first if it was stored this soon after the event that it records."""
_PURGE_RECORD_VERSIONS = 8
"""More than one is read, because the record may be damaged too."""
_ZSTD_MAGIC = b"\x28\xb5\x2f\xfd"
_DATED_DOCUMENTS: dict[type, tuple[DocumentCodec[Any], str]] = {
    ArchiveKey: (ARCHIVE, "created_ms"),
    NoticeKey: (NOTICE, "noticed_ms"),
    OwnerKey: (CLAIM, "claimed_ms"),
    TopicFileKey: (TOPIC, "created_ms"),
    WalRecordKey: (WAL_RECORD, "created_ms"),
}
"""By kind of key: the codec, and the field with a time before which the key did not exist."""


@dataclass(frozen=True, slots=True)
class _Write:
    """What a version of a head or topic file shows about its place among tierd's writes."""

    link: VersionLink | None
    progress: tuple[int, ...]
    """tierd does not lower it, so a version with less than its predecessor is a copy of an old one."""


@dataclass(frozen=True)
class CompletenessCheck:
    """Raises HistoryUnavailable for metadata whose version of the index's time is gone. Thread-safe."""

    index: VersionIndex
    keys: Keys
    url: str

    def check(self, state: KeyState) -> None:
        if state.key == self.keys.wal_record and state.before is not None and self._has_purged_wal_end:
            raise self.refusal(f"the newest object in {self.keys.wal_folder}")
        if state.after is None:
            return
        is_gone = self._has_existed if state.before is None else self._skips_version
        if is_gone(state, state.after):
            self._refuse_unless_kept(state.key)
        if state.visible is not None and isinstance(self.keys.parse(state.key), TopicFileKey):
            self._check_deleted_heads(state)

    def check_series(self, states: Iterable[KeyState]) -> Iterator[KeyState]:
        """Pass on a listing, and check that each series of snapshots in it has the file that was its newest."""
        last: dict[str, FilePosition] = {}
        following: dict[str, tuple[FilePosition, ObjectVersion]] = {}
        for state in states:
            name = self.keys.parse(state.key) if state.key.startswith(self.keys.own_folder) else None
            if isinstance(name, NumberedKey | KafkaSnapshotKey):
                folder = state.key.rpartition("/")[0]
                position = (name.epoch if isinstance(name, NumberedKey) else 0, name.sequence)
                if state.before is not None:
                    last[folder] = position
                    following.pop(folder, None)
                elif state.after is not None:
                    following.setdefault(folder, (position, state.after))
            yield state
        for folder, (position, version) in following.items():
            if not self._is_next_file(version, position, last.get(folder)):
                self._refuse_unless_kept(f"the newest file in {folder}/")

    def refusal(self, what: str) -> HistoryUnavailable:
        return HistoryUnavailable(
            f"cannot read the archive as of {format_timestamp(self.index.time_ms)}: the version of {what} from that"
            " time is gone, because of `tierd sweep --purge-versions`, a lifecycle rule or suspended versioning;"
            " choose a later time"
        )

    def refuse_after_purge(self, what: str) -> None:
        """Raise HistoryUnavailable if a purge has tried to delete the versions of the time."""
        if not self._purge_record.is_complete_at(self.index.time_ms):
            raise self.refusal(what)

    def is_in_kept_window(self) -> bool:
        """Return whether purges keep the versions of the time, because of damage."""
        return any(item.kept_from_ms <= self.index.time_ms <= item.last_ms for item in self._purge_record.damage)

    @cached_property
    def _has_purged_wal_end(self) -> bool:
        """An erasure also removes WAL objects, and must not make the segments of a recent time unreadable."""
        if self._purge_record.is_complete_at(self.index.time_ms):
            return False
        return may_lack_last_objects(self.index, self.keys, self.index.find(self.keys.wal_record))

    def _refuse_unless_kept(self, what: str) -> None:
        """Around damage, a purge keeps a window of versions and removes later ones, whose absence proves nothing.

        A lifecycle rule has not reached that window while the damaged object still has its version.
        """
        for damage in self._purge_record.damage:
            if damage.kept_from_ms <= self.index.time_ms <= damage.last_ms:
                versions = iter_key_versions(self.index.reader, damage.key)
                if any(not version.marker and version.modified_ms < damage.first_ms for version in versions):
                    return
        raise self.refusal(what)

    def _may_follow_purged_version(self, after: ObjectVersion) -> bool:
        """Return whether a purge may have removed the predecessor of *after*, and kept an earlier version.

        Without a link in *after*, that one would seem to have been current at the time.
        """
        record, time_ms = self._purge_record, self.index.time_ms
        if record.is_complete_at(time_ms) or record.is_complete_at(after.modified_ms - 1):
            return False
        return any(damage.last_ms < time_ms for damage in record.damage)

    @cached_property
    def _purge_record(self) -> PurgeRecord:
        versions = self.index.find(self.keys.purge_record).newest[:_PURGE_RECORD_VERSIONS]
        records = (read_document(self.index.reader, PURGE_RECORD, version)[0] for version in versions)
        own = (record for record in records if record is not None and record.url == self.url)
        return max(own, key=lambda record: record.searched_to_ms, default=PurgeRecord(url=self.url))

    def _check_deleted_heads(self, topic_file: KeyState) -> None:
        """Check a topic that was deleted later. Once its heads are purged, only the tombstone shows that it had any."""
        later = (version for version in topic_file.newest if version.modified_ms > self.index.time_ms)
        last = next(filter(None, (read_document(self.index.reader, TOPIC, version)[0] for version in later)), None)
        if last is None or last.deleted_ms is None or last.deleted_ms <= self.index.time_ms:
            return
        surviving = {state.key for state in self.index.scan(self.keys.heads_folder(last.topic, last.topic_id))}
        expected = {self.keys.head(last.topic, last.topic_id, number) for number in last.deleted_offsets or ()}
        if gone := expected - surviving:
            self._refuse_unless_kept(min(gone))

    def _is_next_file(self, version: ObjectVersion, position: FilePosition, last: FilePosition | None) -> bool:
        """Return whether *version* is the file that tierd wrote after *last*, and not a replacement of that file."""
        (epoch, sequence), reader = position, self.index.reader
        if version.marker:
            return False
        try:
            magic = reader.get(version.key, 0, len(_ZSTD_MAGIC), version_id=version.version_id)
            if sequence:
                previous: FilePosition | None = (epoch, sequence - 1)
            else:
                previous = parse_follows_metadata(reader.head(version.key, version_id=version.version_id).metadata)
        except NotFound, RequestRefused:
            return False
        has_gap = previous is not None and (last is None or last < previous)
        return magic == _ZSTD_MAGIC and not has_gap

    def _skips_version(self, state: KeyState, after: ObjectVersion) -> bool:
        """Return whether a version between those on both sides of the time is gone."""
        if not isinstance(self.keys.parse(state.key), HeadKey | TopicFileKey):
            return False  # an older version of these is out of date, but not wrong
        write = self._read_write(after)
        if write is None or write.link is None:
            if after.version_id == NULL_VERSION:  # it may have replaced another null version
                return True
            return write is not None and self._may_follow_purged_version(after) and not self._is_old_copy(state, after)
        # A link to an older version than the last one is not enough, because that may have been put back in between.
        follows_directly = state.before is not None and write.link.names(state.before.etag)
        if write.link.replaced_etag is None or follows_directly or self._is_old_copy(state, after):
            return False
        previous = None if state.before is None else self._read_write(state.before)
        return previous is None or write.progress >= previous.progress

    def _is_old_copy(self, state: KeyState, after: ObjectVersion) -> bool:
        """Return whether *after* repeats an earlier version. If that hid other content, a purge keeps it as damage."""
        older = (version for version in self.index.list_all(state) if version.modified_ms <= self.index.time_ms)
        return any(old.etag == after.etag for old in older)

    def _read_write(self, version: ObjectVersion) -> _Write | None:
        if isinstance(self.keys.parse(version.key), HeadKey):
            head = read_head_version(self.index.reader, version)
            return None if head is None else _Write(head.link, (head.updated_ms,))
        file, link = read_document(self.index.reader, TOPIC, version)
        if file is None or self.keys.topic_file(file.topic, file.topic_id) != version.key:
            return None
        return _Write(link, (file.deleted_ms or 0, file.epoch, file.partitions, sum(file.revisions.values())))

    def _has_existed(self, state: KeyState, oldest: ObjectVersion) -> bool:
        """Return whether a key may have existed at the time, although its *oldest* version is later."""
        name = self.keys.parse(state.key)
        if isinstance(name, HeadKey):
            if oldest.marker and is_unwritten_head(self.index, self.keys, name, state, self._purge_record):
                return False
            return self._has_head_existed(name, oldest)
        if isinstance(name, CommitFileKey):
            return oldest.marker and name.time_ms <= self.index.time_ms
        if isinstance(name, NodeKey) or state.key == self.keys.coverage:
            return oldest.marker
        if type(name) not in _DATED_DOCUMENTS:
            return False
        codec, field = _DATED_DOCUMENTS[type(name)]
        document, link = read_document(self.index.reader, codec, oldest)
        if document is None:
            return True
        created_ms: int = getattr(document, field)
        if link is not None and link.replaced_etag is not None:
            return created_ms <= self.index.time_ms
        may_be_put_back = link is None or isinstance(name, ArchiveKey)  # the others can wait for a bucket outage
        return may_be_put_back and self._is_rewrite(oldest, created_ms)

    def _has_head_existed(self, name: HeadKey, oldest: ObjectVersion) -> bool:
        head = read_head_version(self.index.reader, oldest)
        if head is not None and head.link is not None and head.link.replaced_etag is None:
            return self._is_rewrite(oldest, head.updated_ms)
        segment = next(self.index.peek(self.keys.partition_folder(name.topic, name.topic_id, name.partition)), None)
        may_be_first = head is not None and head.link is None and not head.released_to
        if segment is not None:
            return not may_be_first or self._is_rewrite(oldest, segment.modified_ms)
        if may_be_first:
            return False
        file = self.index.find(self.keys.topic_file(name.topic, name.topic_id))  # its segments may be purged too
        return file.before is not None or file.after is None or self._has_existed(file, file.after)

    def _is_rewrite(self, version: ObjectVersion, event_ms: int) -> bool:
        """Return whether *version* is too late to be the first record of an event before the time."""
        return event_ms <= self.index.time_ms and version.modified_ms - event_ms > _FIRST_WRITE_LAG_MS


# --- Recognizes the delete marker of a head that was never written.
# tierd deletes the head of every partition of a deleted topic, and S3 adds a marker even if the key has no object. The
# same marker remains if the head did exist and its versions were removed. The tombstone alone cannot tell these apart,
# because up to release 0.4.0 it also omits a partition whose records had all expired.
def is_unwritten_head(index: VersionIndex, keys: Keys, name: HeadKey, state: KeyState, record: PurgeRecord) -> bool:
    """Return whether the head's oldest version is a delete marker that hid nothing.

    That requires that the partition has no trace of records, and that a version under the marker would still exist.
    """
    marker = state.after
    if state.before is not None or marker is None or not marker.marker:
        return False
    if not record.is_complete_at(marker.modified_ms - 1):  # an interrupted purge leaves the markers
        return False
    if any(version.version_id == NULL_VERSION for version in index.list_all(state)):  # it may have replaced the head
        return False
    return _follows_empty_tombstone(index, keys, name, marker.modified_ms) and not _may_have_commit(index, keys, name)


def _follows_empty_tombstone(index: VersionIndex, keys: Keys, name: HeadKey, marker_ms: int) -> bool:
    """Return whether the topic had a tombstone without the partition by then, which no lifecycle rule has reached.

    Such a rule would expire the topic file that the tombstone replaced no later than a head that was deleted after it.
    """
    versions = index.list_all(index.find(keys.topic_file(name.topic, name.topic_id)))
    stored = [version for version in versions if not version.marker and version.modified_ms <= marker_ms]
    for position, version in enumerate(stored):
        file, link = read_document(index.reader, TOPIC, version)
        if file is None or file.topic_id != name.topic_id or file.deleted_ms is None:
            continue
        is_empty = file.deleted_offsets is not None and name.partition not in file.deleted_offsets
        is_first = link is not None and link.replaced_etag is None
        return is_empty and (is_first or position + 1 < len(stored))
    return False


def _may_have_commit(index: VersionIndex, keys: Keys, name: HeadKey) -> bool:
    """Return whether any segment of any time has a manifest, or only delete markers. Others are interrupted uploads."""
    versions = index.reader.iter_versions(keys.partition_folder(name.topic, name.topic_id, name.partition))
    for _, segment in groupby(versions, lambda version: version.key.rpartition(".")[0]):
        stored = [version.key for version in segment if not version.marker]
        if not stored or any(key.endswith(ObjectKind.MANIFEST) for key in stored):
            return True
    return False


# --- Checks the end of the write-ahead log at a time. The WAL record lags, so it does not name the last objects.
def may_lack_last_objects(index: VersionIndex, keys: Keys, record: KeyState) -> bool:
    """Return whether the object after the last known one is gone, so that it may have been stored by the time."""
    last = WAL_START if record.visible is None else _read_last(index.reader, record.visible)
    for state in index.scan(keys.wal_folder, keys.wal_object(last)):
        if isinstance(name := keys.parse(state.key), WalKey):
            if state.before is None and state.after is not None:
                return not _is_next_object(index.reader, state.after, name.position, last)
            last = name.position
    later = takewhile(lambda version: version.modified_ms > index.time_ms, record.newest)
    return any(_read_last(index.reader, version) > last for version in later)


def _read_last(reader: VersionReader, version: ObjectVersion) -> WalPosition:
    record, _ = read_document(reader, WAL_RECORD, version)
    return WAL_START if record is None else record.last


def _is_next_object(reader: VersionReader, version: ObjectVersion, position: WalPosition, last: WalPosition) -> bool:
    """Positions alone do not show this, because a run may skip numbers."""

    def get(start: int, stop: int) -> bytes:
        return reader.get(version.key, start, stop, version_id=version.version_id)

    if version.marker:
        return False
    try:
        previous = read_preamble_with(get, version.key, version.size, position).header.previous
    except NotFound, CorruptFile, RequestRefused:
        return False
    return previous is None or previous <= last
