"""A short hash that identifies a segment in the key index, and whose sum identifies the segments of a head page."""

import hashlib
import struct
from typing import Protocol

from tierd.base.ids import Uuid

TAG_BYTES = 6
TAG_MODULUS = 1 << 8 * TAG_BYTES


class SegmentIdentity(Protocol):
    @property
    def segment_id(self) -> Uuid: ...
    @property
    def base(self) -> int: ...
    @property
    def next_base(self) -> int: ...
    @property
    def size_bytes(self) -> int: ...


def segment_tag(segment: SegmentIdentity) -> int:
    identity = segment.segment_id.raw + struct.pack("<qqq", segment.base, segment.next_base, segment.size_bytes)
    return int.from_bytes(hashlib.blake2b(identity, digest_size=TAG_BYTES).digest(), "little")
