"""Reads the archive id, the claims, the topic files and the heads for each scan of a bucket. Blocking."""

import logging
import threading
from collections.abc import Callable, Collection, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, Uuid
from tierd.config.topic_settings import MAX_PARTITIONS
from tierd.reader.catalog.catalog import ARCHIVE_ID, Catalog
from tierd.reader.catalog.overlap_resolution import RunStart, list_run_starts
from tierd.reader.inventory.head_summary import HeadSummary, SpillFile, load_summary
from tierd.reader.inventory.partition_scanner import ScanDepth
from tierd.remote.errors import NotFound
from tierd.remote.format.claims import CLAIM, Archive, OwnerClaim, check_archive, read_archive
from tierd.remote.format.documents import retry_if_corrupt
from tierd.remote.format.topic_files import TOPIC, TopicFile, displaced_prefix, is_displaced_from
from tierd.remote.object_keys import HeadKey, Keys, OwnerKey, PageKey, TopicFileKey
from tierd.remote.store import ObjectInfo
from tierd.remote.stores.factory import Bucket
from tierd.remote.transfer.task_group import TaskGroup

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class BucketMetadata:
    files: Sequence[TopicFile]
    heads: Mapping[PartitionId, HeadSummary]

    @property
    def tombstones(self) -> tuple[TopicFile, ...]:
        return tuple(file for file in self.files if file.deleted_ms is not None)

    @property
    def deleted_ids(self) -> set[Uuid]:
        return {file.topic_id for file in self.tombstones}


class MetadataReader:
    """Keeps the bucket's metadata objects between scans, so that unchanged ones are read once."""

    def __init__(self, bucket: Bucket, catalog: Catalog, spill: SpillFile) -> None:
        self._bucket = bucket
        self._catalog = catalog
        self.claims = ClaimCache(bucket)
        self._files = DocumentCache(lambda key: TOPIC.get(bucket.store, key)[0])
        self._heads = DocumentCache(partial(self._read_head, spill))
        self._depth: ScanDepth | None = None
        self._suspect_heads: set[str] = set()
        """The keys of the heads in which a page was found corrupt. They are read with all pages."""
        self.unscanned_displaced: frozenset[str] = frozenset()
        """The names that the last scan has left out, although they keep displaced records of its topics."""

    def begin_scan(self, depth: ScanDepth | None) -> None:
        if self._depth is not None and depth is None:
            self._heads = DocumentCache(self._heads.read)  # their pages have not been checked
        self._depth = depth

    def get_etag(self, head: HeadSummary) -> str | None:
        return self._heads.etag(self._bucket.keys.head(head.topic, head.topic_id, head.partition))

    def list_corrupt_heads(self) -> list[PartitionId]:
        return [key.part for key in map(self._bucket.keys.parse, self._heads.unreadable) if isinstance(key, HeadKey)]

    def read(self, group: TaskGroup, names: Collection[str] | None) -> BucketMetadata:
        """Check the archive id and refresh the claims. Return the topic files and the heads."""
        keys = self._bucket.keys
        archive = group.submit(read_archive, self._bucket.store, keys)
        claims = group.submit(self._listed, keys.owner_folder, OwnerKey, self.claims.documents)
        files = group.submit(self._list_topic_files, names)
        heads = group.submit(self._listed, keys.partitions_folder, HeadKey, self._heads, names)
        self._check_archive(archive.result())
        is_lazy = self._depth is not None and not self._depth.is_serving
        read_claims = group.submit(self.claims.refresh, claims.result(), is_lazy=is_lazy)
        read_files = group.submit(self._files.refresh, files.result(), group)
        read_heads = self._heads.refresh(heads.result(), group)
        read_claims.result()
        return _select_valid(keys, read_files.result(), read_heads)

    def suspect_page(self, key: str) -> bool:
        """Have the head of a corrupt page read again. Return False if *key* is no page, or that has not helped."""
        keys = self._bucket.keys
        if not isinstance(page := keys.parse(key), PageKey):
            return False
        head_key = keys.head(page.topic, page.topic_id, page.partition)
        is_new = head_key not in self._suspect_heads
        self._suspect_heads.add(head_key)
        self._heads.forget(head_key)
        return is_new

    @property
    def topics_with_file(self) -> set[Uuid]:
        """The topics whose file the last scan listed, even if it failed to parse."""
        return {key.topic_id for key in map(self._bucket.keys.parse, self._files) if isinstance(key, TopicFileKey)}

    @property
    def unreadable(self) -> tuple[str, ...]:
        """The keys of the claims, topic files and heads that failed to parse in the last scan."""
        return (*self.claims.documents.unreadable, *self._files.unreadable, *self._heads.unreadable)

    def _read_head(self, spill: SpillFile, key: str) -> HeadSummary | None:
        depth, before = self._depth, self._heads.last(key)
        is_followed = depth is not None and depth.is_serving and before is not None
        return load_summary(
            self._bucket,
            key,
            spill,
            before,
            is_lazy=depth is not None and not is_followed and key not in self._suspect_heads,
        )

    def _check_archive(self, found: Archive | None) -> None:
        known = self._catalog.get(ARCHIVE_ID)
        check_archive(found, None if known is None else Uuid.parse(known), self._bucket.url)
        if found is not None and known is None:
            self._catalog.put(ARCHIVE_ID, str(found.archive_id))

    def _listed(
        self, folder: str, kind: type, known: Container[str], names: Collection[str] | None = None
    ) -> list[ObjectInfo]:
        store, keys = self._bucket.store, self._bucket.keys
        if names is None:
            return [info for info in store.list(folder) if info.key in known or isinstance(keys.parse(info.key), kind)]
        return [
            info
            for name in names
            for info in store.list(keys.name_prefix(folder, name))
            if isinstance(key := keys.parse(info.key), HeadKey) and key.topic == name
        ]

    def _list_topic_files(self, names: Collection[str] | None) -> list[ObjectInfo]:
        """The same requests show whether the named topics have displaced records, and set `unscanned_displaced`."""
        store, keys = self._bucket.store, self._bucket.keys
        if names is None:
            self.unscanned_displaced = frozenset()
            return self._listed(keys.topics_folder, TopicFileKey, self._files)
        files, displaced = [], set()
        for name in names:
            for info in store.list(keys.topics_folder + displaced_prefix(name)):
                if not isinstance(key := keys.parse(info.key), TopicFileKey):
                    continue
                if key.topic == name:
                    files.append(info)
                elif key.topic not in names and is_displaced_from(name, key.topic, key.topic_id):
                    displaced.add(key.topic)
        self.unscanned_displaced = frozenset(displaced)
        return files


def _select_valid(keys: Keys, files: Mapping[str, TopicFile], heads: Mapping[str, HeadSummary]) -> BucketMetadata:
    """Omit the documents whose content does not match their key, and the heads of impossible partitions."""
    return BucketMetadata(
        files=[file for key, file in files.items() if key == keys.topic_file(file.topic, file.topic_id)],
        heads={
            PartitionId(head.topic_id, head.partition): head
            for key, head in heads.items()
            if key == keys.head(head.topic, head.topic_id, head.partition) and head.partition < MAX_PARTITIONS
        },
    )


# --- The claims of a bucket (its writers' fencing records). Every restart adds one, so they can be read on demand.
_READ_IN_ADVANCE = 4


class ClaimCache:
    """Holds the newest claims, as far back as any caller has needed them. Thread-safe. Raises RemoteUnavailable."""

    def __init__(self, bucket: Bucket) -> None:
        self._bucket, self._lock = bucket, threading.Lock()
        self._listed: list[ObjectInfo] = []
        self._unread = 0
        """The number of the oldest claims that have not been read."""
        self.documents: DocumentCache[OwnerClaim] = DocumentCache(lambda key: CLAIM.get(bucket.store, key)[0])
        self.known: Sequence[OwnerClaim] = ()
        """Replaced only when the claims change, so that identity shows whether they have."""

    def refresh(self, listed: Sequence[ObjectInfo], *, is_lazy: bool) -> None:
        """Replace the claims with the *listed* ones, and read all of them, or with *is_lazy* only a few."""
        with self._lock:
            self._listed = sorted(listed, key=lambda info: info.key)
            self._unread = len(listed)
            self._read_from(max(0, len(listed) - _READ_IN_ADVANCE) if is_lazy else 0)

    def runs_after(self, part: PartitionId, epoch: int) -> Sequence[RunStart]:
        """Return the partition's runs, at least those after *epoch*."""
        with self._lock:
            first = self._unread
            while first and self._is_after(self._listed[first - 1], epoch):
                first -= 1
            if first < self._unread:
                self._read_from(first)
            return list_run_starts(self.known, part)

    def _is_after(self, info: ObjectInfo, epoch: int) -> bool:
        key = self._bucket.keys.parse(info.key)
        return isinstance(key, OwnerKey) and key.epoch > epoch

    def _read_from(self, first: int) -> None:
        with self._bucket.transfers.group() as group:
            found = list(self.documents.refresh(self._listed[first:], group).values())
        self._unread = first
        if found != self.known:
            self.known = found


# --- A cache of the bucket's small metadata objects, each of which is read again only if its ETag changes. Blocking.
@dataclass(slots=True)
class DocumentCache[T]:
    """Parsed objects of one kind, by key. If *read* raises CorruptFile, the previous value is kept."""

    read: Callable[[str], T | None]
    unreadable: tuple[str, ...] = ()
    """The keys that failed to parse in the last refresh. Every refresh retries them."""
    _entries: dict[str, tuple[str | None, T | None]] = field(default_factory=dict)
    """The ETag and value of each object. The ETag is None if the object failed to parse."""

    def __contains__(self, key: object) -> bool:
        return key in self._entries

    def __iter__(self) -> Iterator[str]:
        return iter(self._entries)

    def refresh(self, listed: Sequence[ObjectInfo], group: TaskGroup) -> dict[str, T]:
        """Return the values of the *listed* objects, and forget all others. Raises RemoteUnavailable.

        The new and changed objects are read in parallel in *group*.
        """
        changed = [info for info in listed if not info.etag or info.etag != self.etag(info.key)]  # "" proves nothing
        loaded = {info.key: entry for info, entry in zip(changed, group.imap(self._load, changed), strict=True)}
        current = {info.key: loaded.get(info.key) or self._entries[info.key] for info in listed}
        self._entries, self.unreadable = current, tuple(key for key, (etag, _) in current.items() if etag is None)
        return {key: value for key, (_, value) in current.items() if value is not None}

    def forget(self, key: str) -> None:
        self._entries.pop(key, None)

    def last(self, key: str) -> T | None:
        """Return the most recently read value of *key*."""
        return self._entries.get(key, ("", None))[1]

    def etag(self, key: str) -> str | None:
        found = self._entries.get(key)
        return None if found is None else found[0]

    def _load(self, info: ObjectInfo) -> tuple[str | None, T | None]:
        try:
            return info.etag, retry_if_corrupt(lambda: self.read(info.key))
        except NotFound:
            return info.etag, None
        except CorruptFile as error:
            if info.key not in self.unreadable:
                log.error("cannot parse a metadata object: %s", error)
            return None, self.last(info.key)
