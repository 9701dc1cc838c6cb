"""Recognizes tierd's own rewrites of JSON documents other than heads. It never deletes these documents."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any

from tierd.archive.versions.changes import UNREADABLE, Change
from tierd.remote.features.versioning import ObjectVersion, VersionReader
from tierd.remote.metadata.archive_id import ARCHIVE, Archive
from tierd.remote.metadata.claims import CLAIM
from tierd.remote.metadata.coverage_report import COVERAGE, CoverageReport
from tierd.remote.metadata.cut_record import CUT_RECORD
from tierd.remote.metadata.json_document import DocumentCodec
from tierd.remote.metadata.node_reports import NODE, NodeReport, find_latest_times
from tierd.remote.metadata.notices import NOTICE, Notice
from tierd.remote.metadata.topic_files import TOPIC, TopicFile
from tierd.remote.metadata.topic_ids import TOPIC_IDS, TopicIdFile
from tierd.remote.metadata.version_links import VersionLink, parse_link_metadata
from tierd.remote.metadata.watch_scope import WATCH_SCOPE
from tierd.remote.object_keys import (
    ArchiveKey,
    CoverageKey,
    CutRecordKey,
    NodeKey,
    NoticeKey,
    OwnerKey,
    TopicFileKey,
    TopicIdsKey,
    WalRecordKey,
    WatchScopeKey,
)
from tierd.remote.wal.record import WAL_RECORD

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
