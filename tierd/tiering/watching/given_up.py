"""Records the offsets whose pins were dropped for lack of disk space."""

import threading

from tierd.base.ids import PartitionId
from tierd.remote.heads import Gap
from tierd.tiering.catalog import Catalog
from tierd.tiering.dropped import DroppedOffsets

_DROPPED_KEY = "given_up"


class DroppedPins:
    """Offsets whose pins were dropped for lack of space, kept until the bucket has them or records the loss.
    Thread-safe. Changes are durable on return, and may raise DiskFull."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._offsets = DroppedOffsets(catalog.get(_DROPPED_KEY))
        self._lock = threading.Lock()

    def __bool__(self) -> bool:
        return bool(self._offsets)

    def of(self, part: PartitionId) -> tuple[Gap, ...]:
        return self._offsets.of(part)

    def add(self, part: PartitionId, gap: Gap) -> None:
        with self._lock:
            self._save(self._offsets.json_with(part, gap))

    def forget(self, part: PartitionId) -> None:
        with self._lock:
            self._save(self._offsets.json_without(part))

    def _save(self, text: str) -> None:
        self._catalog.put(_DROPPED_KEY, text)
        self._offsets.load(text)
