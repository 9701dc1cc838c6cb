"""Lists and reads the objects of the key index. Blocking."""

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import pairwise

from tierd.archive.key_index.format import MAX_HEADER_BYTES, IndexHeader, parse_index_header
from tierd.archive.key_index.hashes import hash_key
from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.base.offset_ranges import Span, covers, merge_spans
from tierd.remote.errors import KeyMissing
from tierd.remote.metadata.corrupt_read_retry import retry_if_corrupt
from tierd.remote.object_keys import IndexKey, Keys
from tierd.remote.segment.keyring import KeyRing
from tierd.remote.store import ObjectInfo
from tierd.remote.store_factory import Bucket

_SECRET_BYTES = 16
_MAX_SLICE_BYTES = 4 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class HashSecret:
    """The SipHash key for the segments of one topic that are encrypted with the key *key_id*, or not at all."""

    key_id: str | None
    value: bytes
    check: bytes
    """Stored in each object, because another key of the same id would miss every record."""

    @staticmethod
    def derive(ring: KeyRing, key_id: str | None, topic_id: Uuid) -> HashSecret:
        """Raises KeyMissing."""
        purpose = b"tierd key index" + topic_id.raw
        derived = hashlib.sha256(purpose).digest() if key_id is None else ring.derive(key_id, purpose)
        return HashSecret(key_id, derived[:_SECRET_BYTES], derived[-8:])

    def __repr__(self) -> str:
        return f"HashSecret({self.key_id})"


@dataclass(frozen=True, slots=True)
class IndexObject:
    """One listed object. Its methods raise CorruptFile and the store's errors."""

    name: IndexKey
    key: str
    size_bytes: int

    def read_header(self, bucket: Bucket) -> IndexHeader | None:
        """Return None for a newer format. Raises KeyMissing if the hashes need a key that the bucket's ring lacks."""

        def read() -> IndexHeader | None:
            with self._reporting_corruption():
                if not 0 < self.name.header_bytes <= min(self.size_bytes, MAX_HEADER_BYTES):
                    raise ValueError("the object is truncated")
                header = parse_index_header(bucket.store.get(self.key, 0, self.name.header_bytes))
                if header is not None and self.name.header_bytes + header.slice_bounds[-1] != self.size_bytes:
                    raise ValueError("the object has the wrong size")
                return header

        header = retry_if_corrupt(read)
        if header is not None and self._secret(bucket, header).check != header.check:
            if header.key_id is None:
                raise CorruptFile(self.key, 0, "the object was built for another topic")
            raise KeyMissing(f"{self.key} was built with another encryption key named {header.key_id!r}")
        return header

    def find(self, bucket: Bucket, header: IndexHeader, record_key: bytes) -> set[int]:
        """Return the numbers of the ranges that may have *record_key*."""
        key_hash = hash_key(record_key, self._secret(bucket, header).value)
        number = header.slicing.slice_of(key_hash)
        start, stop = (self.name.header_bytes + at for at in header.slice_bounds[number : number + 2])

        def read() -> set[int]:
            with self._reporting_corruption():
                if stop - start > _MAX_SLICE_BYTES:
                    raise ValueError(f"slice {number} has {stop - start} bytes")
                data = bucket.store.get(self.key, start, stop) if start < stop else b""
                return header.slicing.find(header.check_slice(number, data), key_hash)

        return retry_if_corrupt(read)

    def read_hashes(self, bucket: Bucket, header: IndexHeader) -> list[bytes]:
        """Return the hashes of each range."""

        def read() -> list[bytes]:
            raw = bucket.store.get(self.key, 0, self.size_bytes)
            bounds = pairwise(self.name.header_bytes + at for at in header.slice_bounds)
            with self._reporting_corruption():
                slices = [header.check_slice(number, raw[start:stop]) for number, (start, stop) in enumerate(bounds)]
                del raw
                return header.slicing.unpack(slices)

        return retry_if_corrupt(read)

    def _secret(self, bucket: Bucket, header: IndexHeader) -> HashSecret:
        return HashSecret.derive(bucket.ring, header.key_id, self.name.topic_id)

    @contextmanager
    def _reporting_corruption(self) -> Iterator[None]:
        try:
            yield
        except ValueError as error:
            raise CorruptFile(self.key, 0, str(error)) from error


def group_index_objects(keys: Keys, listed: Iterable[ObjectInfo]) -> defaultdict[int, list[IndexObject]]:
    """Return the index objects in the listing of one topic, by partition."""
    found: defaultdict[int, list[IndexObject]] = defaultdict(list)
    for info in listed:
        if isinstance(name := keys.parse(info.key), IndexKey):
            found[name.partition].append(IndexObject(name, info.key, info.size))
    return found


def select_current(objects: Iterable[IndexObject], log_start: int) -> list[IndexObject]:
    """Return those of one partition's *objects* that are neither expired nor superseded, oldest first.

    An object is superseded if newer ones span all of its offsets from *log_start* on. Age is a total order, so that two
    concurrent writers never delete each other's objects.
    """
    current: list[IndexObject] = []
    spanned: list[Span] = [(0, log_start)]
    for item in sorted(objects, key=lambda item: (item.name.generation, item.key), reverse=True):
        if not covers(spanned, item.name.first, item.name.last + 1):
            current.append(item)
            spanned = merge_spans([*spanned, (item.name.first, item.name.last + 1)])
    return current[::-1]
