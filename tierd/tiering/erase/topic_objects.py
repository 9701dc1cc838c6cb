"""Finds and deletes a topic's segment objects by listing them, so that outdated metadata cannot hide one. Blocking."""

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from itertools import batched, chain, groupby

from tierd.archive.catalog.refused_deletes import BatchRefusal
from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, Uuid
from tierd.base.text import counted, printable
from tierd.config.topic_settings import MAX_PARTITIONS
from tierd.remote.backends import backend_of
from tierd.remote.file.store import FileStore
from tierd.remote.metadata.displaced_topics import displaced_name, displaced_prefix, is_displaced_from
from tierd.remote.metadata.notices import list_notices
from tierd.remote.metadata.topic_files import read_topic
from tierd.remote.object_keys import HeadKey, IndexKey, NoticeKey, ObjectKind, SegmentName, SegmentObject, TopicFileKey
from tierd.remote.store import DeleteOutcome
from tierd.remote.store_factory import Bucket
from tierd.tiering.erase.erasable_objects import ErasableObjects, select_all_versions
from tierd.tiering.model.erasure import EraseTarget, Remainder, RemainderKind
from tierd.tiering.sweep.old_versions import OldVersions, purge_versions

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

        Their key index is deleted too. A segment counts as erased only once a listing no longer shows it.
        """

        def is_selected(name: SegmentName) -> bool:
            return name.segment_id not in kept and (name.base < stop or name.segment_id in strays)

        def is_selected_key(key: str) -> bool:
            return isinstance(parsed := self._bucket.keys.parse(key), SegmentObject) and is_selected(parsed.name)

        refused: dict[str, DeleteOutcome] = {}
        is_done = any(not self._delete(self._folder(part), is_selected_key, refused) for _ in range(_MAX_PASSES))
        found = ListedObjects() if is_done and not refused else self.scan(part, is_selected)
        remainders = self._erase_index(part, None if strays else stop)
        remainders += self._describe_retained(self._folder(part), is_selected_key)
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

    def _erase_index(self, part: PartitionId, stop: int | None) -> list[Remainder]:
        """Delete the objects of the key index that start below *stop*, or all. Call it after deleting the segments."""
        store, keys = self._bucket.store, self._bucket.keys
        folder = keys.index_prefix(self._topic, part.topic_id, part.partition)

        def is_selected(key: str) -> bool:
            return isinstance(name := keys.parse(key), IndexKey) and (stop is None or name.first < stop)

        outcomes = store.delete([info.key for info in store.list(folder) if is_selected(info.key)])
        refused = {outcome.key: outcome for outcome in outcomes if outcome.refused is not None}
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
            refused |= {outcome.key: outcome for outcome in outcomes if outcome.refused is not None}
        if self._versioned is not None:
            versions = (old for old in self._list_versions(folder) if is_due(old.key))
            for due in batched(versions, _BATCH_SIZE, strict=False):
                has_found = True
                refused |= purge_versions(self._versioned, due)
        return has_found

    def _list_versions(self, folder: str) -> Iterator[OldVersions]:
        return map(select_all_versions, self._list_histories(folder))
