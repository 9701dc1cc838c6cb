"""The claims of a bucket (its writers' fencing records). Every restart adds one, so they can be read on demand."""

import threading
from collections.abc import Sequence

from tierd.archive.catalog.overlap_resolution import RunStart, list_run_starts
from tierd.archive.inventory.document_cache import DocumentCache
from tierd.base.ids import PartitionId
from tierd.remote.metadata.claims import CLAIM, OwnerClaim
from tierd.remote.object_keys import OwnerKey
from tierd.remote.store import ObjectInfo
from tierd.remote.store_factory import Bucket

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
