"""Makes the transaction index and producer snapshot of a segment from Kafka agree with the archive. Blocking.

Kafka's files describe one replica, which may lack records that the archive has: the cleaner has removed them, or the
replica began after them. So every segment of a compacted log is corrected, and others until the replica agrees.
"""

import logging
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from tierd.base.clock import Clock
from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, Uuid
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.segments.local_files import read_snapshot
from tierd.reader.segments.log_stream import iter_batches
from tierd.reader.segments.transactions import (
    Decision,
    OpenTransaction,
    RangeTransactions,
    SegmentLookup,
    TransactionOutcome,
    continue_history,
    follow_transactions,
    list_open,
    merge_entries,
    read_producers,
    with_open,
    written_by_ms,
)
from tierd.remote.errors import KeyMissing, NotFound, RequestRefused
from tierd.remote.format.segment.manifest import IndexFiles
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.file_names import log_file
from tierd.storage.format.indexes import AbortedEntry, encode_txn_index
from tierd.storage.format.segment_scan import scan_segment
from tierd.storage.format.snapshot_file import ENTRY_BYTES, HEAD_BYTES, ProducerEntry, encode_snapshot, parse_snapshot
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.upload.batch_validator import BatchValidator
from tierd.tiering.upload.index_files import read_source_aborts
from tierd.tiering.upload.segment_slice import KafkaLog, KafkaLogView, locate_data

log = logging.getLogger(__name__)

_UNREADABLE = (CorruptFile, KeyMissing, NotFound, RequestRefused)
_OWN_MARKER_RETENTION_MS = 2**63
"""tierd's own cleaner keeps every marker of a partition that has remote segments."""


class LastUpload(NamedTuple):
    """What the latest check of a partition has found."""

    segment_id: Uuid | None
    open_producers: list[ProducerEntry]
    """Those whose transactions are open after that segment."""
    agreed_epoch: int | None
    """The leader epoch in which the replica knew all of them."""


_NO_UPLOAD = LastUpload(None, [], None)


@dataclass(frozen=True, slots=True)
class ArchiveHistory:
    """The archived segments around one *segment* of *view* that is being uploaded."""

    bucket: Bucket
    clock: Clock
    view: PartitionView
    segment: SegmentView
    covering: SegmentLookup
    cache: dict[PartitionId, LastUpload] = field(default_factory=dict)

    @property
    def _source(self) -> KafkaLog:
        if isinstance(self.view, KafkaLogView):
            return self.view.kafka_log
        directory = None if self.view.lost else self.view.directory  # a marker after a gap may end a later transaction
        return KafkaLog(directory=directory, delete_retention_ms=_OWN_MARKER_RETENTION_MS)

    def is_needed(self, files: IndexFiles, validator: BatchValidator) -> bool:
        """Return whether *files* may disagree with the archive. *validator* has read the segment. Makes no request."""
        source, view, snapshot = self._source, self.view, files.producer_snapshot
        if validator.has_cleaned_marker or not isinstance(view, KafkaLogView):
            return validator.has_cleaned_marker
        if source.may_be_compacted or validator.records < self.segment.next_base - self.segment.base:
            return True
        if validator.has_transactions and len(snapshot) <= HEAD_BYTES:  # the replica started again at this offset
            return True
        if (last := self.cache.get(view.id, _NO_UPLOAD)).agreed_epoch == view.leader_epoch:
            return False
        if validator.has_transactions or last.open_producers or list_open(parse_snapshot(snapshot)):
            return True
        previous = self._find_before(self.segment.base)
        if previous is not None and previous.layout.producer_snapshot.length - len(snapshot) >= ENTRY_BYTES:
            return True  # the replica does not know one of the producers
        self._remember(None, [], is_agreed=True)
        return False

    def reconcile(self, files: IndexFiles, validator: BatchValidator, segment_id: Uuid) -> IndexFiles:
        """Return the corrected *files*. Earlier segments must be committed. Raises TierdError, OSError."""
        previous, producers = self._find_before(self.segment.base), parse_snapshot(files.producer_snapshot)
        carried = [] if previous is None else self._read_open(previous)
        in_source = {transaction.producer_id: transaction for transaction in list_open(producers)}
        if carried or in_source or validator.has_transactions:
            found = self._scan(self.segment.base if previous is None else previous.next_base)
            before, indexed = list_open(carried), read_source_aborts(self.view.directory, self.segment)
            kept = [] if previous is None else self._find_kept(found, before, previous)
            entries, after = continue_history(found, before, indexed, kept, in_source.keys())
            entries = merge_entries([*entries, *self._decide_by_later_segments(after.values())])
            if previous is None and found.first_hole is None:  # the gap before it may be filled later
                after |= in_source
            corrected = with_open([*found.list_producers(), *carried, *producers], after)
            if set(corrected) != set(producers):
                producers, files = corrected, replace(files, producer_snapshot=encode_snapshot(corrected))
            files = replace(files, transaction=encode_txn_index(entries) or None)
        is_agreed = set(list_open(producers)) == set(in_source.values())
        self._remember(segment_id, _only_open(producers), is_agreed=is_agreed)
        return files

    def read_archived_snapshot(self, offset: int) -> bytes | None:
        """Return the bucket's producer snapshot at *offset*, if it has a readable one. Raises RemoteUnavailable.

        For Kafka's log, return None. `is_needed` must see what the replica itself knows.
        """
        previous = self._find_before(offset)
        if previous is None or previous.next_base > offset or isinstance(self.view, KafkaLogView):
            return None
        try:
            return encode_snapshot(read_producers(self.bucket, previous))
        except _UNREADABLE as error:
            log.error("cannot rebuild a lost producer snapshot; earlier transactions will appear closed: %s", error)
            return None

    def _remember(self, segment_id: Uuid | None, open_producers: list[ProducerEntry], *, is_agreed: bool) -> None:
        """A segment that Kafka no longer has shows nothing about the replica, which may have begun again since."""
        path = self.view.directory / log_file(locate_data(self.segment)[0])
        agreed_epoch = self.view.leader_epoch if is_agreed and self._source.has_file(path) else None
        self.cache[self.view.id] = LastUpload(segment_id, open_producers, agreed_epoch)

    def _find_before(self, offset: int) -> RemoteSegment | None:
        """Return the last segment before *offset* that is not empty, unless a gap follows it."""
        previous = self.covering(offset - 1)
        while previous is not None and not previous.size_bytes:
            previous = self.covering(previous.base - 1)
        return previous

    def _read_open(self, previous: RemoteSegment) -> list[ProducerEntry]:
        if (last := self.cache.get(self.view.id, _NO_UPLOAD)).segment_id == previous.segment_id:
            return last.open_producers
        try:
            return _only_open(read_producers(self.bucket, previous))
        except _UNREADABLE as error:
            log.warning("cannot read the open transactions of the previous remote segment; using Kafka's: %s", error)
            return _only_open(
                parse_snapshot(read_snapshot(self.view.directory, self.segment.base) or encode_snapshot([]))
            )

    def _scan(self, start: int) -> RangeTransactions:
        found, (base, position) = RangeTransactions(start), locate_data(self.segment)
        with (self.view.directory / log_file(base)).open("rb", buffering=0) as file:
            scan = scan_segment(file.fileno(), position + self.segment.size_bytes, base, str(file.name), start=position)
            for _, header, batch in iter_batches(scan):
                found.add(header, batch)
        found.skip_to(self.segment.next_base)
        return found

    def _find_kept(
        self, found: RangeTransactions, before: list[OpenTransaction], previous: RemoteSegment
    ) -> list[OpenTransaction]:
        """Return those of *before* whose markers Kafka cannot have removed."""
        source, written_ms = self._source, written_by_ms(previous.view)
        if found.keeps_markers(written_ms, self.clock.now_ms(), source.find_retention_ms(written_ms)):
            return before
        doubtful = (item for item in before if found.decide(item, is_marker_kept=False) is TransactionOutcome.UNKNOWN)
        return [
            transaction
            for transaction in doubtful
            if source.find_outcome(transaction) is not TransactionOutcome.UNKNOWN
        ]

    def _decide_by_later_segments(self, still_open: Iterable[OpenTransaction]) -> list[AbortedEntry]:
        """Return the entries that later segments lack, because they were archived without this one's records."""
        source, transactions = self._source, list(still_open)
        retention_ms = source.find_retention_ms(written_by_ms(self.segment))
        try:
            decisions = follow_transactions(
                self.bucket, self.segment, transactions, self.covering, retention_ms=retention_ms
            )
        except _UNREADABLE as error:
            log.warning("cannot read the transaction markers in a later remote segment: %s", error)
            decisions = dict.fromkeys(transactions, Decision(TransactionOutcome.UNKNOWN, is_indexed=False))
        outcomes = {
            transaction: source.find_outcome(transaction) if outcome is TransactionOutcome.UNKNOWN else outcome
            for transaction, (outcome, is_indexed) in decisions.items()
            if not is_indexed
        }
        return [
            item.markerless_entry(outcome)
            for item, outcome in outcomes.items()
            if outcome is not TransactionOutcome.COMMITTED
        ]


def _only_open(producers: Iterable[ProducerEntry]) -> list[ProducerEntry]:
    return [entry for entry in producers if entry.txn_first_offset is not None]
