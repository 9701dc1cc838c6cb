"""Hashes record keys, and packs the hashes of many ranges into slices (remote/LAYOUT.md, "Key index"). No I/O.

Hashes are passed as bytes that hold native 32-bit integers. tierd/native/key_index.c has the same functions.
"""

import struct
from array import array
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate

from tierd import native

HASH_BYTES = 4
_HASH_BITS = 32
_PRECISION_BITS = 17
"""A range falsely appears to have a key in fewer than one of 2 ** 17 lookups, and a hash takes under 3 bytes."""
_U64 = (1 << 64) - 1


def hash_key(key: bytes, secret: bytes) -> int:
    """Return the upper 32 bits of SipHash-2-4. *secret* has 16 bytes."""
    k0, k1 = struct.unpack("<QQ", secret)
    v0, v1, v2, v3 = k0 ^ 0x736F6D6570736575, k1 ^ 0x646F72616E646F6D, k0 ^ 0x6C7967656E657261, k1 ^ 0x7465646279746573
    padded = key + bytes(7 - len(key) % 8) + bytes([len(key) & 0xFF])
    for word in (*struct.unpack(f"<{len(padded) // 8}Q", padded), None):
        v2, v3 = (v2 ^ 0xFF, v3) if word is None else (v2, v3 ^ word)
        for _ in range(4 if word is None else 2):
            v0, v2 = (v0 + v1) & _U64, (v2 + v3) & _U64
            v1, v3 = (v1 << 13 & _U64 | v1 >> 51) ^ v0, (v3 << 16 & _U64 | v3 >> 48) ^ v2
            v0, v2 = ((v0 << 32 | v0 >> 32) + v3) & _U64, (v2 + v1) & _U64
            v1, v3 = (v1 << 17 & _U64 | v1 >> 47) ^ v2, (v3 << 21 & _U64 | v3 >> 43) ^ v0
            v2 = v2 << 32 & _U64 | v2 >> 32
        v0 ^= word or 0
    return int(v0 ^ v1 ^ v2 ^ v3) >> 32


def hash_keys(keys: Iterable[bytes | None], secret: bytes) -> bytes:
    """Return the hashes of the keys that are not null, in any order and possibly repeated."""
    hash_one = hash_key if native.compiled is None else native.compiled.hash_key
    return array("I", [hash_one(key, secret) for key in set(keys) if key is not None]).tobytes()


def sort_distinct(hashes: bytes) -> bytes:
    if native.compiled is not None:
        return bytes(native.compiled.sort_distinct_hashes(hashes))
    return array("I", sorted(set(array("I", hashes)))).tobytes()


class Slicing:
    """How the hashes of ranges with *counts* hashes each are stored in 2 ** *bits* slices.

    The first *bits* of a hash select its slice. There, each range owns consecutive slots, and the next bits select one
    of them. A range with more keys has more slots, so ranges of any size can share an object, and merging objects
    loses nothing. A slice lists the distances between its occupied slots as varints.
    """

    def __init__(self, counts: Sequence[int], bits: int) -> None:
        self._counts, self._bits = counts, bits
        self._slot_bits = [min(count.bit_length() + _PRECISION_BITS, _HASH_BITS) - bits for count in counts]
        self._first_slots = [0, *accumulate(1 << slot_bits for slot_bits in self._slot_bits)]

    def slice_of(self, key_hash: int) -> int:
        return key_hash >> _HASH_BITS - self._bits

    def pack(self, hashes: Sequence[bytes]) -> list[bytes]:
        """Return the slices, given the ascending hashes of each range."""
        if native.compiled is not None:
            return list(native.compiled.pack_hashes(tuple(hashes), bytes(self._slot_bits), self._bits))
        slices, last_slots = [bytearray() for _ in range(1 << self._bits)], [0] * (1 << self._bits)
        for number, of_range in enumerate(hashes):
            for key_hash in array("I", of_range):
                at, slot = self.slice_of(key_hash), self._slot_of(number, key_hash)
                distance, last_slots[at] = slot - last_slots[at], slot
                while distance > 0x7F:
                    slices[at].append(distance & 0x7F | 0x80)
                    distance >>= 7
                slices[at].append(distance)
        return list(map(bytes, slices))

    def unpack(self, slices: Sequence[bytes]) -> list[bytes]:
        """Reverse `pack`, except that the unused bits of each hash are zero. Raises ValueError."""
        if native.compiled is not None:
            counts = array("I", self._counts).tobytes()
            found = native.compiled.unpack_hashes(tuple(slices), bytes(self._slot_bits), self._bits, counts)
            if found is not None:
                return list(found)
        hashes = [array("I") for _ in self._counts]
        for at, data in enumerate(slices):
            for number, slot in self._iter_slots(data):
                prefix = at << self._slot_bits[number] | slot - self._first_slots[number]
                hashes[number].append(prefix << _HASH_BITS - self._bits - self._slot_bits[number])
        if list(map(len, hashes)) != list(self._counts):
            raise ValueError("the slices and the header have different numbers of hashes")
        return [of_range.tobytes() for of_range in hashes]

    def find(self, data: bytes, key_hash: int) -> set[int]:
        """Return the numbers of the ranges that may have *key_hash*, given its slice. Raises ValueError."""
        return {number for number, slot in self._iter_slots(data) if slot == self._slot_of(number, key_hash)}

    def _slot_of(self, number: int, key_hash: int) -> int:
        slot_bits = self._slot_bits[number]
        return self._first_slots[number] + (key_hash >> _HASH_BITS - self._bits - slot_bits) % (1 << slot_bits)

    def _iter_slots(self, data: bytes) -> Iterator[tuple[int, int]]:
        slot = shift = 0
        for byte in data:
            slot += (byte & 0x7F) << shift
            shift = shift + 7 if byte > 0x7F else 0
            if slot >= self._first_slots[-1] or shift > 49:
                raise ValueError("a slice has a slot beyond the last range")
            if not shift:
                yield bisect_right(self._first_slots, slot) - 1, slot
        if shift:
            raise ValueError("a slice is truncated")
