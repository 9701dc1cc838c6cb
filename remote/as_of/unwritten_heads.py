"""Recognizes the delete marker of a head that was never written.

tierd deletes the head of every partition of a deleted topic, and S3 adds a marker even if the key has no object. The
same marker remains if the head did exist and its versions were removed. The tombstone alone cannot tell these apart,
because up to release 0.4.0 it also omits a partition whose records had all expired.
"""

from itertools import groupby

from tierd.remote.as_of.version_index import KeyState, VersionIndex
from tierd.remote.as_of.version_reads import read_document
from tierd.remote.features.versioning import NULL_VERSION
from tierd.remote.metadata.purge_record import PurgeRecord
from tierd.remote.metadata.topic_files import TOPIC
from tierd.remote.object_keys import HeadKey, Keys, ObjectKind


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
