"""Finds tierd's own changes of metadata after a time, so that a copy of the earlier objects can repeat them. Blocking.

These are DeleteRecords, topic deletions and changes of topic settings. docs/recover/damaged-bucket.md uses this through
`tierd ls --as-of TIME --json`.
"""

import json
from bisect import bisect_right
from collections.abc import Mapping
from dataclasses import dataclass, replace

from tierd.reader.versions.changes import HeadHistory, History, iter_changes, read_document
from tierd.remote.features.versioning import VersionReader, as_version_reader
from tierd.remote.format.heads import HEAD, Head, with_fitted_expiry
from tierd.remote.format.topic_files import TOPIC, TopicFile
from tierd.remote.object_keys import HeadKey, TopicFileKey
from tierd.remote.stores.as_of.completeness import may_lack_last_objects
from tierd.remote.stores.as_of.version_index import VersionIndex
from tierd.remote.stores.factory import Bucket

_DELETION_FIELDS = ("log_start", "begun_at", "expiry", "kept_from")


@dataclass(frozen=True, slots=True, kw_only=True)
class LaterChange:
    key: str
    """That of a head or a topic file, relative to the archive's prefix."""
    fields: Mapping[str, object]
    """The values to set in its content of that time. If they include `version`, they are the whole object."""


def list_later_changes(bucket: Bucket) -> list[LaterChange]:
    """List tierd's own changes of heads and topic files after the time that *bucket* shows.

    *bucket* must show an earlier time. Raise RemoteUnavailable or HistoryUnavailable.
    """
    keys, time_ms, reader = bucket.keys, bucket.as_of_ms, as_version_reader(bucket.store)
    assert reader is not None
    assert time_ms is not None

    def describe(newest_first: History) -> LaterChange | None:
        history, key = newest_first[::-1], newest_first[0].key
        earlier = bisect_right(history, time_ms, key=lambda version: version.modified_ms)
        if earlier == len(history):
            return None
        since_then = history[max(earlier - 1, 0) :]
        match keys.parse(key):
            case HeadKey():
                fields = _find_deleted_records(bucket, reader, since_then, has_existed=earlier > 0)
            case TopicFileKey():
                fields = _find_topic_changes(reader, since_then, has_existed=earlier > 0)
            case _:
                return None
        return LaterChange(key=key.removeprefix(keys.prefix), fields=fields) if fields else None

    histories = (
        item for folder in (keys.partitions_folder, keys.topics_folder) for item in reader.list_versions(folder)
    )
    with bucket.transfers.group() as group:
        return list(filter(None, group.imap(describe, histories)))


def _find_deleted_records(
    bucket: Bucket, reader: VersionReader, history: History, *, has_existed: bool
) -> dict[str, object]:
    """tierd does not take a final deletion back, so only the last head before each foreign change is read."""
    breaks = HeadHistory(reader, bucket.keys, history).breaks
    foreign = {change.new for change in breaks}
    run_ends = (version for version in (history[-1], *(change.old for change in breaks)) if version not in foreign)
    heads = filter(None, (read_document(reader, HEAD, version) for version in run_ends))
    later = max(heads, key=_find_final_end, default=None)
    if later is None or not _find_final_end(later):
        return {}
    if not has_existed or read_document(reader, HEAD, history[0]) is None:
        return dict(json.loads(HEAD.encode(later)))
    head, _ = HEAD.get(bucket.store, history[0].key)  # with the later erasures
    stop = _find_final_end(later)
    if stop <= _find_final_end(head):
        return {}
    expiry = head.expiry and head.expiry.finalize_below(stop)
    head = with_fitted_expiry(replace(head, log_start=max(head.log_start, stop), begun_at=None, expiry=expiry))
    document = json.loads(HEAD.encode(head))
    return {name: document.get(name) for name in _DELETION_FIELDS}


def _find_final_end(head: Head) -> int:
    """Return the offset below which the deletion cannot be taken back. Watch mode has no DeleteRecords."""
    if head.node is not None:
        return 0
    return head.log_start if head.expiry is None else head.expiry.start


def _find_topic_changes(reader: VersionReader, history: History, *, has_existed: bool) -> dict[str, object]:
    """The epoch stays, because the claims return to that time too. A later one would fence the next owner."""
    from tierd.reader.versions.damage_search import DOCUMENT_KINDS, find_foreign_rewrites

    changes = find_foreign_rewrites(reader, DOCUMENT_KINDS[TopicFileKey], list(iter_changes(history)))
    foreign = {change.new for change in changes}
    newest_first = (read_document(reader, TOPIC, version) for version in reversed(history) if version not in foreign)
    later = max(filter(None, newest_first), key=_rank_topic_file, default=None)
    if later is None:
        return {}
    earlier = read_document(reader, TOPIC, history[0]) if has_existed else None
    later = replace(later, epoch=0 if earlier is None else earlier.epoch)
    return {} if later == earlier else dict(json.loads(TOPIC.encode(later)))


def _rank_topic_file(file: TopicFile) -> tuple[int, ...]:
    """An old copy that replaces a corrupt version looks like a repair, but ranks lower."""
    return file.deleted_ms or 0, file.retired_ms or 0, file.partitions, sum(file.revisions.values())


# --- Tells whether a bucket's earlier state may lack the end of its write-ahead log. Blocking.
_PURGED_END = (
    "records and group offsets from up to a minute before the time of --as-of may be missing, because later WAL objects"
    " have been deleted with all their versions, as by a sweep or `tierd erase`; a later time has those that were"
    " not erased"
)


def describe_purged_wal_end(bucket: Bucket) -> str | None:
    """Return a warning if *bucket* shows an earlier time whose last WAL objects may be gone. Raise RemoteUnavailable.

    The WAL record of that time does not name them yet, so to a recovery they look unwritten.
    """
    reader = as_version_reader(bucket.store)
    if bucket.as_of_ms is None or reader is None:
        return None
    index = VersionIndex(reader, bucket.as_of_ms)
    record = index.find(bucket.keys.wal_record)
    may_lack_end = record.before is not None and may_lack_last_objects(index, bucket.keys, record)
    return _PURGED_END if may_lack_end else None
