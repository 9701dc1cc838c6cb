"""Recognizes tierd's own changes to a partition's segments and head pages, by the heads of that time.

The current head cannot decide this. After a repair or an expiry, it no longer lists what another client deleted.
"""

from contextlib import suppress
from functools import cached_property

from tierd.archive.versions.changes import UNREADABLE, Change, list_history, read_document, read_version
from tierd.archive.versions.head_history import HeadHistory, MissingEvidence
from tierd.config.topic_settings import HOUR_MS
from tierd.remote.features.versioning import VersionReader
from tierd.remote.metadata.heads import Head
from tierd.remote.metadata.topic_files import TOPIC
from tierd.remote.object_keys import HeadKey, Keys, ObjectKind, PageKey, SegmentName, SegmentObject
from tierd.remote.segment.manifest import parse_manifest, replace_data_key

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
