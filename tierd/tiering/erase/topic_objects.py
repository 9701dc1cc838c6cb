"""Finds and deletes a topic's segment objects by listing them, so that outdated metadata cannot hide one. Blocking."""

import os
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import batched, chain, groupby
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, Uuid
from tierd.base.text import counted, printable
from tierd.config.topic_settings import MAX_PARTITIONS
from tierd.reader.catalog.segment_loader import entry_of_manifest, to_segment_view
from tierd.reader.catalog.status_queries import BatchRefusal
from tierd.remote.errors import AccessRefused, NotFound, RequestRefused
from tierd.remote.features.not_checked import UNREADABLE_VERSIONS, VersionsUnreadable
from tierd.remote.features.server import ServerKind, as_protected_store, as_server_store, backend_of
from tierd.remote.features.versioning import ObjectVersion, VersionedStore, as_version_reader, as_versioned_store
from tierd.remote.format.head_pages import HeadEntry
from tierd.remote.format.heads import Expiry
from tierd.remote.format.notices import list_notices
from tierd.remote.format.segment.manifest import from_metadata, parse_manifest
from tierd.remote.format.topic_files import displaced_name, displaced_prefix, is_displaced_from, read_topic
from tierd.remote.object_keys import HeadKey, IndexKey, NoticeKey, ObjectKind, SegmentName, SegmentObject, TopicFileKey
from tierd.remote.store import DeleteOutcome, UploadInfo
from tierd.remote.stores.as_of.version_index import READ_PERMISSION, naming_permission
from tierd.remote.stores.factory import Bucket
from tierd.remote.stores.file.store import FileStore
from tierd.storage.format.batch_header import HEADER_BYTES, parse_header
from tierd.storage.view import SegmentView
from tierd.tiering.erase.plan import EraseTarget, Remainder, RemainderKind, is_older
from tierd.tiering.sweep.old_versions import OldVersions, index_refused, purge_versions

# --- Lists what a bucket keeps apart from its objects: old versions, multipart uploads and retained blobs. Blocking.
_SOFT_DELETE = (
    "Google Cloud Storage keeps deleted objects restorable, by default for 7 days, unless the bucket's soft delete"
    " policy was turned off before the erasure"
)


class ErasableObjects:
    """The base class for the objects of one erasure, whose keys start with *prefix*. It records denied listings."""

    def __init__(self, bucket: Bucket, prefix: str) -> None:
        self._bucket = bucket
        self._unchecked: dict[str, str] = {}
        """The error of each kind of listing that the bucket has denied."""
        self._has_versions = False
        """Whether the bucket has confirmed that it keeps versions."""
        self._has_unreadable_versions = False
        self._versioned = self._find_versioned_store()
        self._protected = as_protected_store(bucket.store)
        self._protection = (
            {} if self._protected is None else self._protected.read_protection(bucket.keys.own_folder).describe()
        )
        self._uploads: defaultdict[str, list[UploadInfo]] = defaultdict(list)
        try:
            for upload in bucket.store.list_uploads(prefix):
                self._uploads[upload.key.rpartition("/")[0] + "/"].append(upload)
        except (AccessRefused, RequestRefused) as error:
            self._record_denial("multipart uploads (in S3, s3:ListBucketMultipartUploads)", error)

    @property
    def remainders(self) -> list[Remainder]:
        """What could not be listed so far, and what no listing shows."""
        details = (f"cannot list {what}: {error}" for what, error in self._unchecked.items())
        url = self._bucket.url
        found = [Remainder(kind=RemainderKind.UNCHECKED, where=url, detail=d, failed=True) for d in details]
        if self._has_unreadable_versions:
            detail = UNREADABLE_VERSIONS.advice
            found.append(Remainder(kind=RemainderKind.UNCHECKED, where=url, detail=detail, failed=True, final=True))
        server = as_server_store(self._bucket.store)
        if server is not None and server.server_kind is ServerKind.GOOGLE:
            found.append(Remainder(kind=RemainderKind.BACKUPS, where=url, detail=_SOFT_DELETE))
        if unknown := [name for name, effect in self._protection.items() if effect is None]:
            detail = f"cannot find out whether the account has {' or '.join(unknown)}; the erasure lists what it keeps"
            found.append(Remainder(kind=RemainderKind.UNCHECKED, where=url, detail=detail))
        if effects := "; ".join(filter(None, self._protection.values())):
            found.append(Remainder(kind=RemainderKind.BACKUPS, where=url, detail=effects))
        return found

    def _describe_retained(self, folder: str, is_selected: Callable[[str], bool]) -> list[Remainder]:
        """Describe the deleted objects that Azure can still restore. A listing shows them whatever the settings are."""
        retained = set() if self._protected is None else set(filter(is_selected, self._protected.list_retained(folder)))
        if not retained:
            return []
        detail = (
            f"{counted(len(retained), 'deleted object')} can still be restored; wait until soft delete expires, and"
            " delete any previous versions in Azure"
        )
        return [Remainder(kind=RemainderKind.BACKUPS, where=folder, detail=detail, failed=True)]

    def _abort_uploads(self, uploads: Sequence[UploadInfo]) -> dict[str, DeleteOutcome]:
        """Return the refusals by key."""
        store, refused = self._bucket.store, {}
        for upload in uploads:
            try:
                store.abort_upload(upload.key, upload.upload_id)
                self._uploads[upload.key.rpartition("/")[0] + "/"].remove(upload)
            except AccessRefused as error:
                if not error.denied:
                    raise
                refused[upload.key] = DeleteOutcome(upload.key, f"cannot abort a multipart upload: {error}")
        return refused

    def _find_versioned_store(self) -> VersionedStore | None:
        """Return the store unless it is known to keep no versions."""
        store = as_versioned_store(self._bucket.store)
        try:
            self._has_versions = store is not None and store.keeps_versions()
        except RequestRefused:
            return store  # an access point, for example, refuses only this request
        except AccessRefused as error:
            if not error.denied:
                raise
            return store
        return store if self._has_versions else None

    def _list_histories(self, folder: str) -> Iterator[Sequence[ObjectVersion]]:
        listed = () if self._versioned is None else self._versioned.list_versions(folder)
        try:
            yield from listed
        except VersionsUnreadable as error:
            if error.may_hide_versions(is_versioned=self._has_versions):
                self._has_unreadable_versions = True
        except (AccessRefused, RequestRefused) as error:
            self._record_denial("old object versions (s3:ListBucketVersions)", error)

    def _record_denial(self, what: str, error: AccessRefused | RequestRefused) -> None:
        if isinstance(error, AccessRefused) and not error.denied:
            raise error
        self._unchecked.setdefault(what, printable(str(error)))


def select_all_versions(versions: Sequence[ObjectVersion]) -> OldVersions:
    return OldVersions(
        key=versions[0].key,
        versions=tuple(version.version_id for version in versions if not version.marker),
        markers=tuple(version.version_id for version in versions if version.marker),
        bytes=sum(version.size for version in versions),
        why="erased",
        deletable=True,
    )


# --- The objects of all topics with one name.
_MAX_PASSES = 3
"""An upload of another node may add objects while they are being deleted."""
_MAX_REPORTED_KEYS = 6
_BATCH_SIZE = 1_000
"""The number of segments, or of keys with versions, that are deleted together."""


@dataclass(slots=True)
class ListedObjects:
    """Objects of one partition's folder."""

    current: dict[str, int] = field(default_factory=dict)
    """The size of each object."""
    versions: dict[str, OldVersions] = field(default_factory=dict)
    """All versions and delete markers of each key, including the current ones."""
    names: dict[str, SegmentName] = field(default_factory=dict)
    """The segment of each of these keys, and of each key with a multipart upload."""
    unknown: list[str] = field(default_factory=list)
    """The keys that belong to no segment."""

    def measure(self, is_selected: Callable[[SegmentName], bool]) -> tuple[int, int]:
        """Return the number of selected segments, and the size of their objects with all versions."""
        keys = [key for key, name in self.names.items() if is_selected(name)]
        sizes = (self.versions[key].bytes if key in self.versions else self.current.get(key, 0) for key in keys)
        return len({self.names[key] for key in keys}), sum(sizes)


def find_partitions(bucket: Bucket, topic: str) -> set[PartitionId]:
    """Return the partitions of every topic that has had this name, if the bucket has any trace of them."""
    store, keys = bucket.store, bucket.keys
    found: set[PartitionId] = set()
    prefixes = (
        keys.name_prefix(folder, topic) for folder in (keys.topics_folder, keys.partitions_folder, keys.index_folder)
    )
    listed = chain.from_iterable(map(store.list, prefixes))
    for key in (keys.parse(info.key) for info in listed):
        if isinstance(key, HeadKey | IndexKey) and key.topic == topic:
            found.add(PartitionId(key.topic_id, key.partition))
        elif isinstance(key, TopicFileKey) and key.topic == topic:
            found.update(PartitionId(key.topic_id, number) for number in range(_count_partitions(bucket, key)))
    for folder in list(store.list_folders(keys.name_prefix(keys.prefix, topic))):
        if (named := keys.parse_topic_folder(folder)) is not None and named[0] == topic:
            numbers = (child[len(folder) : -1] for child in store.list_folders(folder))
            found.update(PartitionId(named[1], int(n)) for n in numbers if n.isascii() and n.isdigit() and len(n) < 10)
    return found


def find_displaced_topics(bucket: Bucket, target: EraseTarget) -> tuple[EraseTarget, ...]:
    """Return the topics that keep records which a truncation in Kafka displaced from *target*."""
    store, keys = bucket.store, bucket.keys
    if target.topic_id is None:
        folders = store.list_folders(keys.partitions_folder + displaced_prefix(target.topic))
        named = filter(None, (keys.parse_topic_folder(folder, keys.partitions_folder) for folder in folders))
        found = {(topic, topic_id) for topic, topic_id in named if is_displaced_from(target.topic, topic, topic_id)}
    else:  # only the notices name the origin's id, and nothing is copied before there is one
        listed = list_notices(store, keys, keys.notices_prefix(target.topic, target.topic_id))
        ids = (key.notice_id for info in listed if isinstance(key := keys.parse(info.key), NoticeKey))
        found = {(displaced_name(target.topic, topic_id), topic_id) for topic_id in ids}
        found = {item for item in found if any(store.list(keys.heads_folder(*item)))}
    return tuple(EraseTarget(*item) for item in sorted(found))


def _count_partitions(bucket: Bucket, key: TopicFileKey) -> int:
    try:
        file = read_topic(bucket.store, bucket.keys, key.topic, key.topic_id)
    except CorruptFile:
        return 0  # the heads and folders still show its partitions
    return 0 if file is None else min(file.partitions, MAX_PARTITIONS)


class TopicObjects(ErasableObjects):
    """The segment objects of all topics with one name, for one planning or one erasure. Thread-safe.

    The constructor and all methods send requests, and raise RemoteUnavailable.
    """

    def __init__(self, bucket: Bucket, topic: str) -> None:
        super().__init__(bucket, bucket.keys.name_prefix(bucket.keys.prefix, topic))
        self._topic = topic

    def scan(self, part: PartitionId, is_selected: Callable[[SegmentName], bool] = lambda _: True) -> ListedObjects:
        """List the partition's folder, and return the objects of the selected segments."""
        keys, found = self._bucket.keys, ListedObjects()
        folder = self._folder(part)
        names: dict[SegmentName, SegmentName] = {}  # a segment's objects share one

        def select(key: str) -> bool:
            parsed = keys.parse(key)
            if isinstance(parsed, SegmentObject) and is_selected(parsed.name):
                found.names[key] = names.setdefault(parsed.name, parsed.name)
            return key in found.names

        for info in self._bucket.store.list(folder):
            if select(info.key):
                found.current[info.key] = info.size
            elif keys.parse(info.key) is None and info.size:
                found.unknown.append(info.key)
        found.versions = {old.key: old for old in self._list_versions(folder) if select(old.key)}
        for upload in self._uploads.get(folder, ()):
            select(upload.key)
        return found

    def erase(self, part: PartitionId, stop: int, strays: Collection[Uuid], kept: Collection[Uuid]) -> list[Remainder]:
        """Delete the *strays* and the segments that start below *stop*, except those in *kept*. Return what remains.

        Their key index is deleted too.
        """
        return self.erase_segments(part, stop, strays, kept) + self.erase_index(part, None if strays else stop)

    def erase_segments(
        self, part: PartitionId, stop: int, strays: Collection[Uuid], kept: Collection[Uuid]
    ) -> list[Remainder]:
        """Like `erase`, without the key index. A segment counts as erased only once a listing no longer shows it."""

        def is_selected(name: SegmentName) -> bool:
            return name.segment_id not in kept and (name.base < stop or name.segment_id in strays)

        def is_selected_key(key: str) -> bool:
            return isinstance(parsed := self._bucket.keys.parse(key), SegmentObject) and is_selected(parsed.name)

        refused: dict[str, DeleteOutcome] = {}
        is_done = any(not self._delete(self._folder(part), is_selected_key, refused) for _ in range(_MAX_PASSES))
        found = ListedObjects() if is_done and not refused else self.scan(part, is_selected)
        remainders = self._describe_retained(self._folder(part), is_selected_key)
        if not found.names:
            return remainders
        refusal = BatchRefusal.of(refused[key] for key in found.names if key in refused)
        segments, size_bytes = found.measure(is_selected)
        why = "they are still listed after their deletion" if refusal is None else printable(refusal.why)
        names = sorted(key.rpartition("/")[2] for key in found.names)
        listed = ", ".join(names[:_MAX_REPORTED_KEYS])
        if unlisted := names[_MAX_REPORTED_KEYS:]:
            listed += f" and {counted(len(unlisted), 'more object')}"
        remainder = Remainder(
            kind=RemainderKind.REFUSED,
            where=self._folder(part),
            detail=f"{counted(segments, 'segment')} ({size_bytes} bytes in {listed}) could not be deleted: {why}",
            failed=True,
            until_ms=None if refusal is None else refusal.until_ms,
            segments=segments,
        )
        return [remainder, *remainders]

    def erase_index(self, part: PartitionId, stop: int | None, kept: Collection[str] = ()) -> list[Remainder]:
        """Delete the objects of the key index that start below *stop*, or all, but not *kept*. Segments go first."""
        store, keys = self._bucket.store, self._bucket.keys
        folder = keys.index_prefix(self._topic, part.topic_id, part.partition)

        def is_selected(key: str) -> bool:
            name = keys.parse(key)
            return isinstance(name, IndexKey) and (stop is None or name.first < stop) and key not in kept

        refused = index_refused(store.delete([info.key for info in store.list(folder) if is_selected(info.key)]))
        if self._versioned is not None:
            refused |= purge_versions(
                self._versioned, [old for old in self._list_versions(folder) if is_selected(old.key)]
            )
        retained = self._describe_retained(folder, is_selected)
        if (refusal := BatchRefusal.of(refused.values())) is None:
            return retained
        detail = f"{counted(len(refused), 'object')} with hashes of erased keys could not be deleted: "
        detail += printable(refusal.why)
        return [
            Remainder(kind=RemainderKind.REFUSED, where=folder, detail=detail, failed=True, until_ms=refusal.until_ms),
            *retained,
        ]

    def remove_temporary_files(self) -> None:
        """Delete the temporary files that crashed writers have left in a `file:` bucket.

        Nothing shows which topic such a file is from.
        """
        store = backend_of(self._bucket.store, for_writing=True)
        if isinstance(store, FileStore):
            store.remove_abandoned_files()

    def describe_unknown(self, part: PartitionId, found: ListedObjects) -> list[Remainder]:
        """Describe the objects in the partition's folder that tierd did not write, and therefore never deletes."""
        if not found.unknown:
            return []
        objects = counted(len(found.unknown), "object")
        detail = f"{objects} that tierd did not write, such as {printable(found.unknown[0])}"
        return [Remainder(kind=RemainderKind.UNKNOWN_OBJECT, where=self._folder(part), detail=detail)]

    def describe_unlisted(
        self, part: PartitionId, found: ListedObjects, stop: int, in_log: Collection[Uuid]
    ) -> list[Remainder]:
        """Describe the segments from *stop* on that are not *in_log*, so that their timestamps are unknown."""
        segments, _ = found.measure(lambda name: name.base >= stop and name.segment_id not in in_log)
        if not segments:
            return []
        what = counted(segments, "superseded or uncommitted segment")
        detail = f"{what} from offset {stop} on may include older records"
        return [Remainder(kind=RemainderKind.LATER_SEGMENTS, where=self._folder(part), detail=detail)]

    def _folder(self, part: PartitionId) -> str:
        return self._bucket.keys.partition_folder(self._topic, part.topic_id, part.partition)

    def _delete(self, folder: str, is_selected: Callable[[str], bool], refused: dict[str, DeleteOutcome]) -> bool:
        """Delete the selected objects as they are listed, manifests first, and then their versions.

        A locked version so ends up behind a delete marker, where no reader finds it. Skip the keys in *refused*, and
        add the new refusals to it. Return whether there was anything to delete.
        """
        store, skipped = self._bucket.store, set(refused)

        def is_due(key: str) -> bool:
            return key not in skipped and is_selected(key)

        uploads = [upload for upload in self._uploads.get(folder, ()) if is_due(upload.key)]
        refused |= self._abort_uploads(uploads)
        has_found = bool(uploads)
        listed = filter(is_due, (info.key for info in store.list(folder)))
        segments = (list(keys) for _, keys in groupby(listed, lambda key: key.rpartition(".")[0]))
        for batch in batched(segments, _BATCH_SIZE, strict=False):
            has_found, keys = True, list(chain.from_iterable(batch))
            outcomes = store.delete([key for key in keys if key.endswith(ObjectKind.MANIFEST)])
            outcomes += store.delete([key for key in keys if not key.endswith(ObjectKind.MANIFEST)])
            refused |= index_refused(outcomes)
        if self._versioned is not None:
            versions = (old for old in self._list_versions(folder) if is_due(old.key))
            for due in batched(versions, _BATCH_SIZE, strict=False):
                has_found = True
                refused |= purge_versions(self._versioned, due)
        return has_found

    def _list_versions(self, folder: str) -> Iterator[OldVersions]:
        return map(select_all_versions, self._list_histories(folder))


# --- Finds the timestamps of expired segments that can still be recovered, so that `--before` spares newer ones.
# Blocking.
#
# Neither the catalog nor the head lists an expired segment that was just put back, or that has only old versions.
def read_expired_segments(
    bucket: Bucket,
    found: ListedObjects,
    expiry: Expiry | None,
    *,
    listed: Sequence[SegmentView],
    listed_ids: Collection[Uuid],
    before_ms: int,
) -> dict[Uuid, SegmentView]:
    """Return the segments in *found* that *expiry* recognizes, other than the ascending *listed* ones.

    Old versions do not count if the first listed segment is to be erased, because they must not prevent that. Raises
    the bucket's errors.
    """
    if expiry is None or not expiry.archived:
        return {}
    first = next((segment for segment in listed if segment.size_bytes), None)
    with_versions = first is None or not is_older(first, before_ms)
    keys = [
        key
        for key, name in found.names.items()
        if key.endswith(ObjectKind.MANIFEST) and name.base < expiry.stop and name.segment_id not in listed_ids
        if with_versions or key in found.current
    ]
    with bucket.transfers.group() as group:
        entries = filter(None, group.imap(partial(_read_entry, bucket, found), keys))
        return {entry.segment_id: to_segment_view(entry) for entry in entries if expiry.recognizes(entry)}


def _read_entry(bucket: Bucket, found: ListedObjects, key: str) -> HeadEntry | None:
    """Read the current manifest, or else its newest version. Return None if that is gone or corrupt."""
    reader, old = as_version_reader(bucket.store), found.versions.get(key)
    with suppress(NotFound, CorruptFile):
        if key in found.current or reader is None or old is None or not old.versions:
            info, raw = bucket.store.get_with_info(key)
        else:
            with naming_permission(READ_PERMISSION):
                info, raw = reader.get_with_info(key, version_id=old.versions[0])
        return entry_of_manifest(parse_manifest(raw, key), from_metadata(info.metadata))
    return None


# --- Checks the age of a log file by its batch headers, because a time index can be corrupt. Blocking.
def has_only_older_batches(path: Path, before_ms: int) -> bool:
    """Return whether the log file is complete, and each batch has a timestamp below *before_ms*. Raises OSError."""
    with path.open("rb") as file:
        position, size_bytes = 0, os.fstat(file.fileno()).st_size
        while position < size_bytes:
            try:
                header = parse_header(os.pread(file.fileno(), HEADER_BYTES, position))
            except CorruptFile:
                return False
            if not 0 <= header.max_timestamp_ms < before_ms:
                return False
            position += header.size_bytes
    return position == size_bytes
