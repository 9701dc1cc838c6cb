"""The records of key erasures in the bucket, and the keys that they select. Blocking, and thread-safe."""

import logging
import threading
from collections.abc import Callable, Iterable

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, Uuid
from tierd.remote.format.documents import NewerFormat, retry_if_corrupt
from tierd.remote.format.key_erasures import KEY_ERASURE, KeyErasure
from tierd.remote.object_keys import KeyErasureKey
from tierd.remote.stores.factory import Bucket
from tierd.storage.compaction.erased_keys import ErasedKeys

log = logging.getLogger(__name__)


def select_keys(erasures: Iterable[KeyErasure], find_stop: Callable[[KeyErasure], int]) -> ErasedKeys | None:
    """Combine the *erasures*, each up to the offset that *find_stop* returns. Return None if all of those are 0."""
    selected = [
        (bytes.fromhex(erasure.salt), map(bytes.fromhex, erasure.digests), stop)
        for erasure in erasures
        if (stop := find_stop(erasure))
    ]
    return ErasedKeys.of(selected) if selected else None


class KeyErasureRecords:
    """Reads the records on first use, when the claim must be held. Methods raise the bucket's errors."""

    def __init__(self, bucket: Bucket) -> None:
        self._bucket = bucket
        self._lock = threading.Lock()
        self._records: dict[Uuid, KeyErasure] | None = None

    def read_all(self) -> tuple[KeyErasure, ...]:
        with self._lock:
            return tuple(self._load().values())

    def store(self, erasure: KeyErasure) -> None:
        with self._lock:
            if self._load().get(erasure.erasure_id) != erasure:
                key = self._bucket.keys.key_erasure(KeyErasureKey(erasure.topic, erasure.erasure_id))
                KEY_ERASURE.put(self._bucket.store, key, erasure)
                self._load()[erasure.erasure_id] = erasure

    def find_keys(self, part: PartitionId, offset: int) -> ErasedKeys | None:
        """Return the keys that complete erasures have removed from *offset* on. No upload may have them."""
        complete = (item for item in self.read_all() if item.is_complete and offset < item.find_stop(part))
        return select_keys(complete, lambda erasure: erasure.find_stop(part))

    def _load(self) -> dict[Uuid, KeyErasure]:
        if self._records is None:
            keys = self._bucket.keys
            listed = (info.key for info in self._bucket.store.list(keys.key_erasures_folder))
            found = (self._read(key) for key in list(listed) if isinstance(keys.parse(key), KeyErasureKey))
            self._records = {erasure.erasure_id: erasure for erasure in found if erasure is not None}
        return self._records

    def _read(self, key: str) -> KeyErasure | None:
        """A corrupt record counts as missing, so that the broker stores it again from its journal."""
        try:
            return retry_if_corrupt(lambda: KEY_ERASURE.get(self._bucket.store, key))[0]
        except NewerFormat:
            raise
        except CorruptFile as error:
            log.error("the record of a key erasure is corrupt; repeat `tierd erase` with its keys: %s", error)
            return None
