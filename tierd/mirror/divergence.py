"""Finds the offset from which the source's log differs from the stored one. No I/O.

Stored batches carry tierd's leader epochs, so their contents are compared instead. If the source's last batch below the
mirror's position is the stored one, so are those before it.
"""

from dataclasses import dataclass

from tierd.storage.format.batch_header import BatchHeader


def is_same_batch(first: BatchHeader, second: BatchHeader) -> bool:
    """Return whether both are one batch, of which compaction may have removed different records.

    Kafka's compaction keeps a batch's offset range and producer, and can only lower its largest timestamp. Other
    servers change more, which `record_match` allows for.
    """
    origins = {(b.base_offset, b.last_offset, b.producer_id, b.base_sequence, b.control) for b in (first, second)}
    if len(origins) > 1:
        return False
    fewer, more = sorted((first, second), key=lambda batch: batch.count)
    if not fewer.count and more.count:
        return fewer.max_timestamp_ms <= more.max_timestamp_ms or more.count <= more.last_offset_delta
    if fewer.count < more.count:
        return fewer.max_timestamp_ms <= more.max_timestamp_ms
    is_cleaned = fewer.count <= fewer.last_offset_delta or first.delete_horizon or second.delete_horizon
    return first.crc == second.crc or (is_cleaned and first.max_timestamp_ms == second.max_timestamp_ms)


def _may_be_replaced_marker(source: BatchHeader, stored: BatchHeader) -> bool:
    """The log writes its own marker over one that compaction has emptied, or that contradicts the fetched outcome."""
    return source.control and stored.control and (not source.count or source.producer_id == stored.producer_id)


@dataclass(slots=True)
class DivergenceSearch:
    """A search of offsets [agreed, stop) that starts at the end, takes growing steps back, and then bisects."""

    agreed: int
    """The logs agree below this offset, or cannot be compared there."""
    stop: int
    """From here on, the source has no batch that matches."""
    has_diverged: bool = False
    last_match: BatchHeader | None = None
    """The source's batch that ends at `agreed`."""
    _step: int = 1

    @property
    def next_offset(self) -> int | None:
        """The offset to read from the source next, or None if the search is over."""
        return max(self.stop - self._step, (self.agreed + self.stop) // 2) if self.agreed < self.stop else None

    def skip(self, offset: int) -> None:
        """Continue below *offset*, because the batch there proves nothing."""
        self.add(offset, None, None)

    def agree(self, offset: int, match: BatchHeader) -> None:
        """Note that the records agree up to the end of *match*. If that is below *offset*, the rest proves nothing."""
        self.agreed, self.last_match = match.next_offset, match
        if self.agreed <= offset:
            self.stop = self.agreed

    def diverge(self, offset: int) -> None:
        """Continue below *offset*, because the records differ there."""
        self.has_diverged = True
        self.skip(offset)

    def add(self, offset: int, source: BatchHeader | None, stored: BatchHeader | None) -> None:
        """*source* is the source's first batch at or after *offset*, if it starts below `stop`. *stored* is the first
        stored batch at or after its base offset."""
        self._step *= 2
        if source is None:
            self.stop = offset
        elif stored is not None and is_same_batch(source, stored):
            self.agreed, self.last_match = source.next_offset, source
        else:
            self.has_diverged |= stored is None or not _may_be_replaced_marker(source, stored)
            self.stop = min(offset, source.base_offset)


def describe_truncation(topic: str, agreed: int, position: int) -> str:
    offsets = f"offsets {agreed} to {position - 1}" if agreed < position else f"its log below offset {position}"
    return (
        f"the source has truncated {offsets}, which the mirror had fetched; run `tierd refetch {topic}` to keep "
        "them in the archive and fetch the topic again as a new history"
    )
