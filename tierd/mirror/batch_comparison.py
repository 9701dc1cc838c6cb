"""Compares the source's batches with the stored ones, which is evidence 1 of continuity.py.

A `DivergenceSearch` chooses the offsets. For each, this module reads both logs and reports one of three results: the
batches match, they differ, or they prove nothing. The third exists because compaction can leave so little of a batch
that it could be the remainder of either history.

    The source's batch                                   Decided by
    ---------------------------------------------------  --------------------------------------------------------------
    does not exist                                       nothing: compaction may have removed it
    exists, but no batch is stored from there on         its existence: the logs differ
    has the stored offsets, producer and CRC             the headers: the batches match
    could be the stored batch after compaction           further header fields (`_compare_compacted`)
    is a transaction marker with another header          the headers (`DivergenceSearch.compare_headers`)
    is any other batch with another header               the records, because the server may have rebuilt the batch
"""

from dataclasses import dataclass, replace

from tierd.mirror.compared_logs import (
    BatchUnavailable,
    DecodedBatch,
    LeaderLog,
    Match,
    StoredLog,
    contradicts_header,
    is_from_other_leader,
    match_records,
)
from tierd.mirror.partition import MirroredPartition
from tierd.storage.format.batch_header import BatchHeader


class RecordsUnavailable(BatchUnavailable):
    """The headers of two batches differ, and the stored records that would show the reason cannot be read."""


@dataclass(frozen=True, slots=True)
class BatchComparison:
    """Compares the two logs of one partition. The methods raise BatchUnavailable, another TierdError or OSError."""

    partition: MirroredPartition
    leader_log: LeaderLog
    stored_log: StoredLog

    async def run(self, search: DivergenceSearch) -> None:
        """Run *search* to its end. After an error, it has the results so far."""
        while (offset := search.next_offset) is not None:
            await self._compare_at(search, offset)

    async def matches_first_batch(self, source: BatchHeader) -> bool:
        """Return whether the stored log has *source*, the leader's first batch from the stored log start offset on."""
        stored = await self.stored_log.read_header(source.base_offset)
        if stored is None:
            return False
        if not _may_be_rebuilt(source, stored):
            return is_same_batch(source, stored)
        log_start = self.partition.local.log.log_start
        search = DivergenceSearch(log_start, stored.next_offset)
        await self._compare_records(search, log_start, source.size_bytes)
        return search.last_match is not None

    async def _compare_at(self, search: DivergenceSearch, offset: int) -> None:
        """Compare the source's first batch at or after *offset* with the stored batch at its position."""
        stored = await self.stored_log.read_header(offset)
        expected_bytes = 1 if stored is None else stored.size_bytes
        source = await self.leader_log.read_header(offset, expected_bytes)
        if source is None or source.base_offset >= search.stop:
            search.skip(offset)
            return

        # If compaction has removed the stored batch from the source, the leader has returned a later one.
        if stored is not None and stored.next_offset <= source.base_offset:
            stored = await self.stored_log.read_header(source.base_offset)

        erased_to = self.partition.local.log.compaction.erased_keys_to
        if stored is None:
            search.compare_headers(offset, source, None)
        elif source.next_offset <= min(stored.base_offset, erased_to):  # The bucket serves no emptied batch.
            search.skip(min(offset, source.base_offset))
        elif _may_be_rebuilt(source, stored):
            await self._compare_records(search, offset, source.size_bytes)
        elif source.crc != stored.crc and is_same_batch(source, stored):
            self._compare_compacted(search, offset, source, stored)
        else:
            search.compare_headers(offset, source, stored)

    def _compare_compacted(
        self, search: DivergenceSearch, offset: int, source: BatchHeader, stored: BatchHeader
    ) -> None:
        """Decide about two batches whose difference compaction would explain.

        What compaction has left of another leader's batch at the same offsets can look the same, so a match needs more.
        """
        if stored is self.partition.tail:  # Only this header has the source's leader epoch, which decides.
            has_same_epoch = source.leader_epoch == stored.leader_epoch
            search.compare_headers(offset, source, stored if has_same_epoch else None)
            return
        has_producer_sequence = source.base_sequence >= 0  # `is_same_batch` has compared it
        has_same_timestamp = source.max_timestamp_ms == stored.max_timestamp_ms
        is_from_confirmed_leader = source.leader_epoch <= self.partition.confirmed_epoch
        if has_producer_sequence or has_same_timestamp or is_from_confirmed_leader:
            search.compare_headers(offset, source, stored)
        else:
            search.skip(min(offset, source.base_offset))

    async def _compare_records(self, search: DivergenceSearch, offset: int, expected_bytes: int) -> None:
        """Read the source's batch at *offset* again, with its records, and compare those."""
        async with self.leader_log.leader.comparisons:
            source = await self.leader_log.read_records(offset, expected_bytes)
            await self._compare_decoded(search, offset, source)

    async def _compare_decoded(self, search: DivergenceSearch, offset: int, source: DecodedBatch) -> None:
        """Compare *source* with the stored batch that should have its last record in the searched range."""
        tail = self.partition.tail
        source_start = min(offset, source.header.base_offset)
        has_replaced_tail = is_from_other_leader(source.header, tail)

        searched_offsets = [record.offset for record in source.records if search.is_searching(record.offset)]
        if not searched_offsets:
            if has_replaced_tail:
                search.diverge(source_start)
            else:
                search.skip(source_start)
            return

        last_offset = max(searched_offsets)
        try:
            stored = await self.stored_log.read_records(last_offset)
        except BatchUnavailable as error:
            # Without the stored records, the tail can still show a difference, but nothing can show a match.
            contradicts_tail = tail is not None and contradicts_header(source, tail)
            if not (has_replaced_tail or contradicts_tail):
                raise RecordsUnavailable(str(error)) from error
            search.diverge(source_start)
            return

        if stored is None or stored.header.base_offset > last_offset:  # The mirror never fetched that record.
            search.diverge(source_start)
            return

        match = match_records(source, stored)
        if match is Match.SAME:
            search.agree(offset, _describe_match(source.header, stored.header, search.stop))
        elif match is Match.DIFFERENT or has_replaced_tail:
            search.diverge(max(source_start, stored.header.base_offset))
        else:
            search.skip(source_start)


def _may_be_rebuilt(source: BatchHeader, stored: BatchHeader) -> bool:
    """Return whether the headers differ, and only the records can tell why. No server rebuilds a control batch."""
    return not source.control and not is_same_batch(source, stored)


def _describe_match(source: BatchHeader, stored: BatchHeader, search_stop: int) -> BatchHeader:
    """Return a header for the matching records. It has the source's leader epoch, and can become the tail.

    A rebuilt batch may continue after the compared offsets. The result does not, because the rest is not verified.
    """
    compared_to = min(search_stop, stored.next_offset)
    if source.next_offset <= compared_to:
        return source
    return replace(stored, leader_epoch=source.leader_epoch, last_offset_delta=compared_to - 1 - stored.base_offset)


# --- Compares batch headers, and searches for the last batch that the source and the stored log have in common. No I/O.
# This is a part of the rule in continuity.py. A truncation replaces a suffix of a log, so the batches match up to some
# offset and none matches after it. That offset can therefore be found by bisection.
def is_same_batch(first: BatchHeader, second: BatchHeader) -> bool:
    """Return whether both headers can be those of one batch, from which compaction may have removed different records.

    Kafka's compaction keeps a batch's offset range and producer. It changes the record count and the CRC, and can lower
    the largest timestamp but never raise it. Either copy may be the more compacted one, because each replica compacts
    on its own. Leader epochs are ignored, because stored batches have tierd's. Other servers change more than Kafka
    does, which compared_logs.py allows for.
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
