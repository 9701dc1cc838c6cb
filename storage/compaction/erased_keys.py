"""Selects the records that `tierd erase --key` removes, without holding their keys. No I/O."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from hashlib import blake2b
from typing import Final

from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.records import iter_records

SALT_BYTES: Final = 16
_DIGEST_BYTES: Final = 16


def hash_erased_key(key: bytes, salt: bytes) -> bytes:
    return blake2b(key, digest_size=_DIGEST_BYTES, salt=salt).digest()


@dataclass(frozen=True, slots=True)
class ErasedKeys:
    """The erased keys of one partition. A record is selected if its offset is below the end of its key."""

    ends: Mapping[bytes, Mapping[bytes, int]]
    """By salt and digest. The erasures of a topic normally share one salt, so that a key is hashed once."""
    stop: int
    """The largest end."""

    @classmethod
    def of(cls, erasures: Iterable[tuple[bytes, Iterable[bytes], int]]) -> ErasedKeys:
        """Combine erasures, each of which is a salt, the digests of its keys, and its end offset."""
        ends: dict[bytes, dict[bytes, int]] = {}
        stop = 0
        for salt, digests, stop in sorted(erasures, key=lambda erasure: erasure[2]):
            ends.setdefault(salt, {}).update(dict.fromkeys(digests, stop))
        return cls(ends, stop)

    def selects(self, offset: int, key: bytes | None) -> bool:
        if key is not None:
            for salt, ends in self.ends.items():
                if offset < ends.get(hash_erased_key(key, salt), 0):
                    return True
        return False

    def are_in(self, batch: bytes | memoryview, header: BatchHeader, where: str) -> bool:
        """Return whether the batch has a selected record. Raises CorruptFile."""
        if header.control or header.base_offset >= self.stop:
            return False
        return any(self.selects(record.offset, record.key) for record in iter_records(batch, header, where))
