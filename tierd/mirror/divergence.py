"""Compares batch headers, and searches for the last batch that the source and the stored log have in common. No I/O.

This is a part of the rule in continuity.py. A truncation replaces a suffix of a log, so the batches match up to some
offset and none matches after it. That offset can therefore be found by bisection.
"""

from dataclasses import dataclass

from tierd.storage.format.batch_header import BatchHeader


def is_same_batch(first: BatchHeader, second: BatchHeader) -> bool:
    """Return whether both headers can be those of one batch, from which compaction may have removed different records.

    Kafka's compaction keeps a batch's offset range and producer. It changes the record count and the CRC, and can lower
    the largest timestamp but never raise it. Either copy may be the more compacted one, because each replica compacts
    on its own. Leader epochs are ignored, because stored batches have tierd's. Other servers change more than Kafka
    does, which record_match.py allows for.
    """
    if not _has_same_origin(first, second):
        return False

    if first.count != second.count:
        smaller, larger = sorted((first, second), key=lambda batch: batch.count)
        # An emptied batch keeps the timestamp of records that the other copy may have lost, so it can be the later one.
        if smaller.count == 0 and _has_lost_records(larger):
            return True
        return smaller.max_timestamp_ms <= larger.max_timestamp_ms

    if first.crc == second.crc:
        return True
    # With equal counts, the bytes can differ only if compaction has removed records or has set a delete horizon.
    has_delete_horizon = first.delete_horizon or second.delete_horizon
    was_compacted = _has_lost_records(first) or has_delete_horizon
    return was_compacted and first.max_timestamp_ms == second.max_timestamp_ms


def _has_same_origin(first: BatchHeader, second: BatchHeader) -> bool:
    """Compare the fields that Kafka's compaction never changes."""
    return (
        first.base_offset == second.base_offset
        and first.last_offset == second.last_offset
        and first.producer_id == second.producer_id
        and first.base_sequence == second.base_sequence
        and first.control == second.control
    )


def _has_lost_records(batch: BatchHeader) -> bool:
    """Return whether the batch has fewer records than offsets."""
    return batch.count < batch.last_offset_delta + 1


def _may_be_replaced_marker(source: BatchHeader, stored: BatchHeader) -> bool:
    """Return whether two transaction markers may differ because the mirror wrote the stored one itself.

    It replaces a marker that compaction has emptied, or that contradicts the outcome that the source reported earlier
    (storage/ENGINE.md, "Mirroring").
    """
    if not (source.control and stored.control):
        return False
    is_emptied = source.count == 0
    return is_emptied or source.producer_id == stored.producer_id


@dataclass(slots=True)
class DivergenceSearch:
    """A search of the offsets [agreed_to, stop). The caller reads `next_offset` and reports the result, until None.

    A match raises `agreed_to`, and any other result lowers `stop`. The search starts at the last offset, because that
    usually matches. It then takes growing steps back, and bisects once a step would pass the middle of the range.

    It can end with `agreed_to` below the first `stop` and without `has_diverged`. The offsets in between then showed
    neither a match nor a difference.
    """

    agreed_to: int
    """The logs agree below this offset, or cannot be compared there."""
    stop: int
    """From this offset on, the source has no batch that is known to match."""
    has_diverged: bool = False
    """Whether a difference was found that only a truncation explains."""
    last_match: BatchHeader | None = None
    """The source's last batch that matches."""
    _step: int = 1

    @property
    def next_offset(self) -> int | None:
        """The offset to read from the source next, or None if the search is over."""
        if self.agreed_to >= self.stop:
            return None
        middle = (self.agreed_to + self.stop) // 2
        return max(self.stop - self._step, middle)

    def is_searching(self, offset: int) -> bool:
        return self.agreed_to <= offset < self.stop

    def skip(self, offset: int) -> None:
        """Continue below *offset*, because the source has nothing from there on that proves anything."""
        self._step *= 2
        self.stop = offset

    def diverge(self, offset: int) -> None:
        """Continue below *offset*, because the logs differ there."""
        self.has_diverged = True
        self.skip(offset)

    def agree(self, offset: int, match: BatchHeader) -> None:
        """Note that the records that were read for *offset* agree up to the end of *match*."""
        self._accept(match)
        if self.agreed_to <= offset:  # The search would read *offset* again and learn nothing more, so it ends.
            self.stop = self.agreed_to

    def compare_headers(self, offset: int, source: BatchHeader, stored: BatchHeader | None) -> None:
        """Decide by the headers alone.

        *source* is the source's first batch at or after *offset*, and starts below `stop`. *stored* is the stored batch
        at its position, or None if no stored batch can be the same.
        """
        source_start = min(offset, source.base_offset)
        if stored is None:
            self.diverge(source_start)
        elif is_same_batch(source, stored):
            self._step *= 2
            self._accept(source)
        elif _may_be_replaced_marker(source, stored):
            self.skip(source_start)
        else:
            self.diverge(source_start)

    def _accept(self, match: BatchHeader) -> None:
        self.agreed_to = match.next_offset
        self.last_match = match
