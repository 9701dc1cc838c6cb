"""What a mirror remembers across restarts, in the registry. Without it, more offsets can be unverified."""

import asyncio
import json
from collections.abc import Iterable
from typing import NamedTuple

from tierd.base.ids import Uuid
from tierd.broker.partitions.registry import Registry
from tierd.mirror.partition import DoubtfulBacklog, MirroredPartition
from tierd.storage.format.batch_header import encode_header, parse_header

_STATE_KEY, _TAILS_KEY, _EVIDENCE_KEY = "mirror.state", "mirror.tails", "mirror.evidence"


class PendingRefetch(NamedTuple):
    """A history that `tierd refetch` has ended, until the next one is created. The lists are by partition."""

    topic_id: str
    first_offsets: list[int]
    """Where the next history starts."""
    missing_offsets: list[int]
    """From where on the ended history lacks the source's records."""


class AwaitedTopic(NamedTuple):
    name: str
    partitions: int
    cluster_id: str | None = None
    """Set if the topic was listed before the cluster was accepted as the source."""


class SavedState:
    """Partitions are keyed by the text of their PartitionId. The methods raise DiskFull or OSError."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._lock = asyncio.Lock()
        self._saved = {key: registry.get(key) or "{}" for key in (_STATE_KEY, _TAILS_KEY, _EVIDENCE_KEY)}
        self._saves = self._durable_saves = 0
        document = json.loads(self._saved[_STATE_KEY])
        self.stopped: dict[str, str] = document.get("stopped", {})
        """The message of each partition that the source has truncated. The source may later delete the evidence."""
        self.truncated_at: dict[str, int] = document.get("truncated_at", {})
        """For the same partitions, the first offset that differs in the source."""
        self.retired = {Uuid.parse(text) for text in document.get("retired", ())}
        """The histories that must never be appended to again."""
        self.source_ids = {Uuid.parse(key): Uuid.parse(text) for key, text in document.get("source_ids", {}).items()}
        """The source's topic id by the id of a history. It is NO_ID until the source has given the topic one."""
        self.first_offsets: dict[str, list[int | None]] = document.get("first_offsets", {})
        """`MirroredPartition.first_offset` of each partition, by the id of a history. Any other starts at 0."""
        self.refetches = {name: PendingRefetch(*fields) for name, fields in document.get("refetches", {}).items()}
        """By topic name."""
        self.awaited = {key: AwaitedTopic(*fields) for key, fields in document.get("awaited", {}).items()}
        """By the source's topic id. See `AwaitedTopics`."""
        self.earlier_topics: dict[str, bool] | None = document.get("earlier_topics")
        """See `StartOffsets`. None if the source's topics have not been listed."""
        self.first_ends: dict[str, int] = document.get("first_ends", {})
        """The source's last stable offset before the first fetch of each compacted partition. Any other has 0."""
        self._doubtful = {key: DoubtfulBacklog(*fields) for key, fields in document.get("doubtful", {}).items()}
        self._tails: dict[str, str] = json.loads(self._saved[_TAILS_KEY])
        """The header of each partition's last batch. Idle partitions have it only in the bucket otherwise."""
        self._evidence: dict[str, list[int | None]] = json.loads(self._saved[_EVIDENCE_KEY])
        """The confirmed leader epoch and log start offset, the log end offset, and the tombstone window's start."""

    async def save(self) -> None:
        """Make everything but the evidence durable. Concurrent calls share a write."""
        self._saves += 1
        number = self._saves
        await asyncio.sleep(0)  # the other partitions of the same response save too
        async with self._lock:
            if number <= self._durable_saves:
                return
            number = self._saves
            document = {
                "stopped": self.stopped,
                "truncated_at": self.truncated_at,
                "retired": sorted(map(str, self.retired)),
                "source_ids": {str(key): str(source_id) for key, source_id in self.source_ids.items()},
                "first_offsets": self.first_offsets,
                "refetches": self.refetches,
                "awaited": self.awaited,
                "earlier_topics": self.earlier_topics,
                "first_ends": self.first_ends,
                "doubtful": self._doubtful,
            }
            await self._put(_STATE_KEY, document)
            self._durable_saves = number

    async def save_doubtful(self, partition: MirroredPartition, doubtful: DoubtfulBacklog | None) -> None:
        """Durably change `MirroredPartition.doubtful`."""
        key = str(partition.local.id)
        if doubtful is None:
            self._doubtful.pop(key, None)
        else:
            self._doubtful[key] = doubtful
        await self.save()
        partition.doubtful = doubtful

    def load_evidence(self, partition: MirroredPartition) -> None:
        """Give a new *partition* what the last run knew about the end of its log."""
        key = str(partition.local.id)
        partition.doubtful = self._doubtful.get(key)
        if (raw := self._tails.get(key)) is not None:
            partition.tail = parse_header(bytes.fromhex(raw))
        epoch, log_start, log_end, since_ms = self._evidence.get(key, (None, None, None, None))
        partition.confirmed_epoch = epoch or 0
        if log_end is not None and log_end <= partition.local.log.log_end:  # a power failure may have shortened it
            partition.confirmed_log_start = log_start
            partition.tombstones.advance(since_ms)

    async def save_evidence(self, partitions: Iterable[MirroredPartition], local_parts: Iterable[str]) -> None:
        """Save the evidence of *partitions*, and keep that of the other *local_parts*, which are not followed now."""
        for partition in partitions:
            key = str(partition.local.id)
            if partition.tail is not None:
                self._tails[key] = encode_header(partition.tail).hex()
            else:
                self._tails.pop(key, None)
            log_end, since_ms = partition.local.log.log_end, partition.tombstones.since_ms
            self._evidence[key] = [partition.confirmed_epoch, partition.confirmed_log_start, log_end, since_ms]
        kept = set(local_parts)
        self._tails = {key: raw for key, raw in self._tails.items() if key in kept}
        self._evidence = {key: values for key, values in self._evidence.items() if key in kept}
        self.first_ends = {key: offset for key, offset in self.first_ends.items() if key in kept}
        self._doubtful = {key: doubtful for key, doubtful in self._doubtful.items() if key in kept}
        async with self._lock:
            await self._put(_TAILS_KEY, self._tails)
            await self._put(_EVIDENCE_KEY, self._evidence)

    async def _put(self, key: str, document: object) -> None:
        if (text := json.dumps(document)) != self._saved[key]:
            await asyncio.to_thread(self._registry.put, key, text)
            self._saved[key] = text
