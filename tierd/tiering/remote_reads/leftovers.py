"""Keeps the bytes that a download received beyond its extent, so that the next extent need not download them again.

They are the start of an incomplete batch, and the rest of a compressed or encrypted chunk. They are validated as part
of the extent that takes them.
"""

from collections import OrderedDict

from tierd.base.ids import Uuid
from tierd.config.topic_settings import MIB

MAX_CHUNK_BYTES = 4 * MIB
"""The rest of a larger chunk is not kept."""
_MAX_BYTES = 16 * MIB
_MAX_ENTRIES = 4096


class Leftovers:
    """Decoded bytes by segment and position, of which the oldest are discarded first. Event loop only."""

    def __init__(self) -> None:
        self._entries: OrderedDict[tuple[Uuid, int], bytes] = OrderedDict()
        self._size_bytes = 0

    def put(self, segment_id: Uuid, position: int, data: bytes) -> None:
        self.take(segment_id, position)
        self._entries[segment_id, position] = data
        self._size_bytes += len(data)
        while self._size_bytes > _MAX_BYTES or len(self._entries) > _MAX_ENTRIES:
            self.take(*next(iter(self._entries)))

    def length(self, segment_id: Uuid, position: int) -> int:
        return len(self._entries.get((segment_id, position), b""))

    def take(self, segment_id: Uuid, position: int) -> bytes:
        """Remove and return the bytes from *position* on. They are empty if there are none."""
        data = self._entries.pop((segment_id, position), b"")
        self._size_bytes -= len(data)
        return data

    @property
    def segment_ids(self) -> set[Uuid]:
        return {segment_id for segment_id, _ in self._entries}

    def forget(self, segment_id: Uuid) -> None:
        for key in [key for key in self._entries if key[0] == segment_id]:
            self.take(*key)
