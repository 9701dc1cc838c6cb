"""The records of key erasures in the bucket, and the keys that they select. Blocking, and thread-safe."""

import logging
import os
import threading
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

from tierd.base.clock import Clock
from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, Uuid
from tierd.remote.errors import PreconditionFailed
from tierd.remote.format.documents import NewerFormat, retry_if_corrupt
from tierd.remote.format.key_erasures import (
    KEY_ERASURE,
    EndProgress,
    EndState,
    ErasureEnd,
    KeyErasure,
    PartitionErasures,
)
from tierd.remote.object_keys import KeyErasureKey
from tierd.remote.stores.factory import Bucket
from tierd.storage.compaction.erased_keys import SALT_BYTES, ErasedKeys, hash_erased_key
from tierd.tiering.interface.options import ERASURE_CHECK_INTERVAL_MS

log = logging.getLogger(__name__)


def hash_keys(topic: str, keys: Iterable[bytes], earlier: Iterable[KeyErasure]) -> tuple[str, tuple[str, ...]]:
    """Return the salt and the digests of a new erasure. It reuses the salt of the topic's *earlier* ones."""
    salt = next((erasure.salt for erasure in earlier if erasure.topic == topic), os.urandom(SALT_BYTES).hex())
    return salt, tuple(sorted({hash_erased_key(key, bytes.fromhex(salt)).hex() for key in keys}))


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
            found = (
                _read_record(self._bucket, key) for key in list(listed) if isinstance(keys.parse(key), KeyErasureKey)
            )
            self._records = {erasure.erasure_id: erasure for erasure in found if erasure is not None}
        return self._records


class SharedKeyErasures:
    """The records of a bucket that several nodes write without a claim. Methods raise the bucket's errors.

    A record that has become missing or corrupt stays in effect for the rest of the run.
    """

    def __init__(self, bucket: Bucket, clock: Clock) -> None:
        self._bucket = bucket
        self._clock = clock
        self._lock = threading.Lock()
        self._listed_ms: int | None = None
        self._etags: dict[str, str] = {}
        self._records: dict[Uuid, KeyErasure] = {}
        self._by_part: Mapping[PartitionId, PartitionErasures] = {}

    def read_all(self, max_age_ms: int = 0) -> tuple[KeyErasure, ...]:
        with self._lock:
            self._refresh(max_age_ms)
            return tuple(self._records.values())

    def list_for(self, part: PartitionId) -> PartitionErasures:
        """Return the partition's erasures, complete or not, as of at most `ERASURE_CHECK_INTERVAL_MS` ago."""
        with self._lock:
            self._refresh(ERASURE_CHECK_INTERVAL_MS)
            return self._by_part.get(part, ())

    def find_keys(self, part: PartitionId, offset: int) -> ErasedKeys | None:
        """Return the keys that are erased from *offset* on. No rewritten segment may have them."""
        erasures = (erasure for erasure, end in self.list_for(part) if offset < end.stop)
        return select_keys(erasures, lambda erasure: erasure.find_stop(part))

    def create(self, erasure: KeyErasure) -> None:
        KEY_ERASURE.put(self._bucket.store, self._key(erasure), erasure)
        with self._lock:
            self._remember(erasure)

    def update(self, erasure: KeyErasure, passes: Mapping[PartitionId, EndProgress]) -> None:
        """Add the results of *passes* to the record, which other nodes may be updating too."""
        store, key = self._bucket.store, self._key(erasure)
        while True:
            stored, etag = KEY_ERASURE.now(store, key, lambda raw, why: None)
            current = stored or erasure
            ends = tuple(_with_pass(end, passes.get(end.part)) for end in current.ends)
            is_complete = all(end.progress.state is EndState.SETTLED for end in ends)
            updated = replace(current, ends=ends, is_complete=is_complete, revision=current.revision + 1)
            try:
                KEY_ERASURE.put(store, key, updated, if_match=etag, if_none_match=etag is None)
            except PreconditionFailed:
                continue
            with self._lock:
                return self._remember(updated)

    def _key(self, erasure: KeyErasure) -> str:
        return self._bucket.keys.key_erasure(KeyErasureKey(erasure.topic, erasure.erasure_id))

    def _refresh(self, max_age_ms: int) -> None:
        keys, now_ms = self._bucket.keys, self._clock.monotonic_ms()
        if self._listed_ms is not None and now_ms - self._listed_ms < max_age_ms:
            return
        for info in list(self._bucket.store.list(keys.key_erasures_folder)):
            is_known = bool(info.etag) and self._etags.get(info.key) == info.etag
            if not is_known and isinstance(keys.parse(info.key), KeyErasureKey):
                if (erasure := _read_record(self._bucket, info.key)) is not None:
                    self._remember(erasure)
                self._etags[info.key] = info.etag
        self._listed_ms = now_ms

    def _remember(self, erasure: KeyErasure) -> None:
        self._records[erasure.erasure_id] = erasure
        by_part: defaultdict[PartitionId, list[tuple[KeyErasure, ErasureEnd]]] = defaultdict(list)
        for record in self._records.values():
            for end in record.ends:
                by_part[end.part].append((record, end))
        self._by_part = {part: tuple(found) for part, found in by_part.items()}


def _with_pass(end: ErasureEnd, result: EndProgress | None) -> ErasureEnd:
    before = end.progress
    if result is None or before.state is EndState.SETTLED:
        return end
    result = replace(result, segments=before.segments + result.segments, records=before.records + result.records)
    if result.state is not EndState.SETTLED:
        result = replace(result, clean_segments=before.clean_segments, clean_index=before.clean_index)
    return replace(end, progress=result)


def _read_record(bucket: Bucket, key: str) -> KeyErasure | None:
    """A corrupt record counts as missing, so that a broker stores it again from its journal."""
    try:
        return retry_if_corrupt(lambda: KEY_ERASURE.get(bucket.store, key))[0]
    except NewerFormat:
        raise
    except CorruptFile as error:
        log.error("the record of a key erasure is corrupt; repeat `tierd erase` with its keys: %s", error)
        return None
