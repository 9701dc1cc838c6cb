"""What a mirror remembers across restarts, in the registry. A lost disk costs nothing but reads of the bucket."""

import asyncio
import json
from collections.abc import Mapping

from tierd.base.ids import Uuid
from tierd.broker.partitions.registry import Registry
from tierd.storage.format.batch_header import BatchHeader, encode_header, parse_header

_STATE_KEY, _TAILS_KEY = "mirror.state", "mirror.tails"


class SavedState:
    """Partitions are keyed by the text of their PartitionId. The methods raise DiskFull or OSError."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._lock = asyncio.Lock()
        document = json.loads(registry.get(_STATE_KEY) or "{}")
        self.stopped: dict[str, str] = document.get("stopped", {})
        """The message of each partition that the source has truncated. The source may later delete the evidence."""
        self.retired = {Uuid.parse(text) for text in document.get("retired", ())}
        """The histories that must never be appended to again."""
        self.first_offsets: dict[str, list[int]] = document.get("first_offsets", {})
        """`MirroredPartition.first_offset` of each partition, by the id of a history that a refetch has started."""
        self._saved_tails = registry.get(_TAILS_KEY) or "{}"
        self.tails = {part: parse_header(bytes.fromhex(raw)) for part, raw in json.loads(self._saved_tails).items()}
        """The last batch of each partition when it was saved. Idle partitions have it only in the bucket otherwise."""

    async def save(self) -> None:
        """Make everything but the tails durable."""
        async with self._lock:
            retired = sorted(map(str, self.retired))
            document = {"stopped": self.stopped, "retired": retired, "first_offsets": self.first_offsets}
            await asyncio.to_thread(self._registry.put, _STATE_KEY, json.dumps(document))

    async def save_tails(self, tails: Mapping[str, BatchHeader]) -> None:
        text = json.dumps({part: encode_header(header).hex() for part, header in tails.items()})
        if text != self._saved_tails:
            await asyncio.to_thread(self._registry.put, _TAILS_KEY, text)
            self._saved_tails = text
