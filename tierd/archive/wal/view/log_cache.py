"""Keeps what one view has read of each partition for the next one, so that idle partitions cost no request. Blocking.

A partition is read again if its head, its topic file, its row in the WAL's state or the claims have changed. A segment
that no head lists yet can be ignored, because the WAL keeps its records until one does.
"""

from collections.abc import Collection, Hashable, Iterable, Sequence

from tierd.archive.listing.folders import PartitionKey, list_partitions
from tierd.archive.wal.presence import read_intact_claim
from tierd.archive.wal.stored_logs import StoredLog, read_stored_logs
from tierd.archive.wal.tail import WalTail
from tierd.base.ids import PartitionId, Uuid
from tierd.remote.metadata.claims import OwnerClaim
from tierd.remote.object_keys import HeadKey, OwnerKey, TopicFileKey
from tierd.remote.store import ObjectInfo
from tierd.remote.store_factory import Bucket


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
