"""Hashes record keys, and packs the hashes of many ranges into slices (remote/LAYOUT.md, "Key index"). No I/O.

Hashes are passed as bytes that hold native 32-bit integers. Cython compiles this module (see `tierd.native`).
"""

import struct
from array import array
from collections.abc import Buffer, Sequence
from itertools import accumulate, pairwise

import cython

HASH_BYTES = 4
_HASH_BITS = cython.declare(cython.int, 32)
_PRECISION_BITS = 17
"""A range falsely appears to have a key in fewer than one of 2 ** 17 lookups, and a hash takes under 3 bytes."""
_U64 = cython.declare(cython.ulonglong, 2**64 - 1)
_SEED_0 = cython.declare(cython.ulonglong, 0x736F6D6570736575)
_SEED_1 = cython.declare(cython.ulonglong, 0x646F72616E646F6D)
_SEED_2 = cython.declare(cython.ulonglong, 0x6C7967656E657261)
_SEED_3 = cython.declare(cython.ulonglong, 0x7465646279746573)
_unpack_secret = struct.Struct("<QQ").unpack


def hash_keys(keys: list[bytes | None], secret: bytes) -> bytes:
    """Return the upper 32 bits of SipHash-2-4 for each key that is not null. *secret* has 16 bytes."""
    hashes = []
    k0: cython.ulonglong
    k1: cython.ulonglong
    k0, k1 = _unpack_secret(secret)
    mask: cython.ulonglong = _U64
    key: bytes | None
    for key in keys:
        if key is None:
            continue
        v0: cython.ulonglong = k0 ^ _SEED_0
        v1: cython.ulonglong = k1 ^ _SEED_1
        v2: cython.ulonglong = k0 ^ _SEED_2
        v3: cython.ulonglong = k1 ^ _SEED_3
        at: cython.Py_ssize_t = 0
        length: cython.Py_ssize_t = len(key)
        # The last word has the remaining bytes and the length. One more step without a word finalizes the hash.
        left: cython.Py_ssize_t = length
        while left >= -8:
            word: cython.ulonglong = length & 0xFF if 0 <= left < 8 else 0
            word <<= 56
            for place in range(min(left, 8)):
                byte: cython.ulonglong = key[at + place]
                word |= byte << 8 * place
            v2 ^= 0xFF if left < 0 else 0
            v3 ^= word
            for _ in range(4 if left < 0 else 2):
                v0, v2 = (v0 + v1) & mask, (v2 + v3) & mask
                v1, v3 = (v1 << 13 | v1 >> 51) & mask ^ v0, (v3 << 16 | v3 >> 48) & mask ^ v2
                v0, v2 = ((v0 << 32 | v0 >> 32) + v3) & mask, (v2 + v1) & mask
                v1, v3 = (v1 << 17 | v1 >> 47) & mask ^ v2, (v3 << 21 | v3 >> 43) & mask ^ v0
                v2 = (v2 << 32 | v2 >> 32) & mask
            v0 ^= word
            at, left = at + 8, left - 8
        hashes.append((v0 ^ v1 ^ v2 ^ v3) >> 32)
    return array("I", hashes).tobytes()


def hash_key(key: bytes, secret: bytes) -> int:
    return array("I", hash_keys([key], secret))[0]


def sort_distinct(hashes: bytes) -> bytes:
    """A radix sort, with one pass for each byte."""
    result = array("I", hashes)
    source: cython.uint[::1] = result
    target: cython.uint[::1] = array("I", hashes)
    places: cython.uint[::1] = array("I", [0]) * 257
    distinct: cython.Py_ssize_t = 0
    shift: cython.int
    with cython.nogil:
        for shift in range(0, 32, 8):
            for byte in range(257):
                places[byte] = 0
            for number in range(len(source)):
                places[(source[number] >> shift & 0xFF) + 1] += 1
            for byte in range(256):
                places[byte + 1] += places[byte]
            for number in range(len(source)):
                item: cython.uint = source[number]
                target[places[item >> shift & 0xFF]] = item
                places[item >> shift & 0xFF] += 1
            source, target = target, source
        for number in range(len(source)):
            if not distinct or source[number] != source[distinct - 1]:
                source[distinct] = source[number]
                distinct += 1
    return result[:distinct].tobytes()


class Slicing:
    """How the hashes of ranges with *counts* hashes each are stored in 2 ** *bits* slices.

    The first *bits* of a hash select its slice. There, each range owns consecutive slots, and the next bits select one
    of them. A range with more keys has more slots, so ranges of any size can share an object, and merging objects
    loses nothing. A slice lists the distances between its occupied slots as varints.
    """

    def __init__(self, counts: Sequence[int], bits: int) -> None:
        self._counts, self._bits = counts, bits
        self._slot_bits = [min(count.bit_length() + _PRECISION_BITS, _HASH_BITS) - bits for count in counts]
        self._first_slots = array("q", accumulate([2**slot_bits for slot_bits in self._slot_bits], initial=0))
        if not 0 <= bits <= _PRECISION_BITS:
            raise ValueError(f"invalid number of slice bits: {bits}")

    def slice_of(self, key_hash: int) -> int:
        return key_hash >> _HASH_BITS - self._bits

    def pack(self, hashes: Sequence[bytes]) -> list[bytes]:
        """Return the slices, given the ascending hashes of each range."""
        sizes = array("q", [0]) * 2**self._bits
        self._write_slices(hashes, bytearray(), sizes)
        starts = list(accumulate(sizes, initial=0))
        data = bytearray(starts[len(sizes)])
        self._write_slices(hashes, data, array("q", starts))
        return [bytes(memoryview(data)[start:stop]) for start, stop in pairwise(starts)]

    def _write_slices(self, hashes: Sequence[bytes], data: bytearray, positions: array[int]) -> None:
        """Write each slice at its position, and advance that. With empty *data*, this only measures them."""
        out: cython.uchar[::1] = data
        ends: cython.longlong[::1] = positions
        last_slots: cython.longlong[::1] = array("q", [0]) * len(positions)
        one: cython.longlong = 1
        for number, of_range in enumerate(hashes):
            items: cython.const_uint[::1] = memoryview(of_range).cast("I")
            first_slot: cython.longlong = self._first_slots[number]
            slot_bits: cython.int = self._slot_bits[number]
            unused_bits: cython.int = _HASH_BITS - self._bits - slot_bits
            for index in range(len(items)):
                prefix: cython.longlong = items[index] >> unused_bits
                at: cython.Py_ssize_t = prefix >> slot_bits
                slot: cython.longlong = first_slot + (prefix & (one << slot_bits) - 1)
                distance: cython.longlong = slot - last_slots[at]
                last_slots[at] = slot
                end: cython.Py_ssize_t = ends[at]
                while True:
                    if len(out):
                        out[end] = distance & 0x7F | (0x80 if distance > 0x7F else 0)
                    end += 1
                    distance >>= 7
                    if distance <= 0:
                        break
                ends[at] = end

    def unpack(self, slices: Sequence[bytes]) -> list[bytes]:
        """Reverse `pack`, except that the unused bits of each hash are zero. Raises ValueError."""
        starts = array("q", accumulate(self._counts, initial=0))
        hashes = array("I", [0]) * min(sum(self._counts), sum(map(len, slices)))  # the counts may be corrupt
        view: cython.uint[::1] = hashes
        ends: cython.longlong[::1] = starts[:]
        first_slots: cython.const_longlong[::1] = self._first_slots
        slot_bits: cython.const_uchar[::1] = bytes(self._slot_bits)
        prefix_bits: cython.int = _HASH_BITS - self._bits
        at: cython.longlong
        for at, data in enumerate(slices):
            slots: _SlotReader = _SlotReader(data, self._first_slots)
            while slots.advance():
                number: cython.Py_ssize_t = slots.number
                prefix: cython.longlong = at << slot_bits[number] | slots.slot - first_slots[number]
                if ends[number] < len(view):
                    view[ends[number]] = prefix << prefix_bits - slot_bits[number]
                ends[number] += 1
        if [ends[number] for number in range(len(self._counts))] != starts[1:].tolist():
            raise ValueError("the slices and the header have different numbers of hashes")
        return [memoryview(hashes)[start:stop].tobytes() for start, stop in pairwise(starts)]

    def find(self, data: bytes, key_hash: int) -> set[int]:
        """Return the numbers of the ranges that may have *key_hash*, given its slice. Raises ValueError."""
        slots: _SlotReader = _SlotReader(data, self._first_slots)
        found = set()
        while slots.advance():
            if slots.slot == self._slot_of(slots.number, key_hash):
                found.add(slots.number)
        return found

    def _slot_of(self, number: int, key_hash: int) -> int:
        slot_bits = self._slot_bits[number]
        return self._first_slots[number] + (key_hash >> _HASH_BITS - self._bits - slot_bits) % (1 << slot_bits)


@cython.final
@cython.cclass
class _SlotReader:
    """Reads the occupied slots of a slice, each with the number of its range."""

    data: cython.const_uchar[::1]
    at: cython.Py_ssize_t
    first_slots: cython.const_longlong[::1]
    slot: cython.longlong
    number: cython.Py_ssize_t

    def __init__(self, data: bytes, first_slots: Buffer) -> None:
        self.data, self.first_slots = data, first_slots
        self.at = self.slot = self.number = 0

    @cython.cfunc
    @cython.inline
    @cython.exceptval(-1)
    def advance(self) -> cython.bint:
        """Return False at the end. Raises ValueError."""
        shift: cython.int = 0
        while self.at < len(self.data):
            byte: cython.longlong = self.data[self.at]
            self.at += 1
            self.slot += (byte & 0x7F) << shift
            shift = shift + 7 if byte > 0x7F else 0
            if self.slot >= self.first_slots[len(self.first_slots) - 1] or shift > 49:
                raise ValueError("a slice has a slot beyond the last range")
            if not shift:
                while self.slot >= self.first_slots[self.number + 1]:
                    self.number += 1
                return True
        if shift:
            raise ValueError("a slice is truncated")
        return False
