"""Reads the segments of a restore, and finds the transactions in them. Both kinds of cut use it. Blocking.

A Kafka transaction writes records to several partitions, and then ends with a COMMIT or ABORT *marker* in each. A cut
must see every transaction that is open at its end, even one that began many segments earlier. Each scan therefore
starts from the *producer snapshot* that is archived with the previous segment, which lists the open transactions.

This module sees one partition at a time. `commit_boundaries.py` and `until.py` decide
which parts belong together.
"""

import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.reader.segments.log_stream import Batches, remote_batches
from tierd.reader.segments.prefix import producers_before
from tierd.reader.segments.transactions import TransactionOutcome, read_marker
from tierd.recovery.restore.plan import PartitionRestorePlan
from tierd.recovery.restore.restorer import RestoreProgress
from tierd.remote.errors import ObjectArchived
from tierd.remote.format.node_reports import MAX_CLOCK_SKEW_MS
from tierd.remote.stores.factory import Bucket
from tierd.remote.transfer.task_group import TaskGroup
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.file_names import MAX_OFFSET
from tierd.storage.format.snapshot_file import ProducerEntry

MAX_DELAY_MS = 15 * 60_000
"""How long a transaction is assumed to stay open at most: Kafka's longest transaction timeout."""
SPREAD_MS = 60_000
"""The markers of a transaction are no further apart than this, unless a partition is offline."""
SIMULTANEOUS_MS = 5
"""Markers that are this close belong to the same transaction, regardless of record timestamps."""


class CutPointUnreadable(TierdError):
    """A segment that decides where a log must end is missing or corrupt."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Transaction:
    """The part of a transaction that is in one partition: its records from offset *first* on, and its marker."""

    partition: PartitionId
    producer_id: int
    epoch: int
    """The producer epoch of its records."""
    first: int
    open_ms: int
    """The timestamp of a record that was written while it was open."""
    began_ms: int | None = None
    """The timestamp of the first record, if that was read. It comes from the client's clock or the application."""
    not_before_ms: int = -1
    """A time on the broker's clock at which the first record had not been appended yet."""
    marker_offset: int = MAX_OFFSET
    """Beyond every log end while the transaction is open. The fields below are set only after it has ended."""
    marker_ms: int = -1
    marker_epoch: int = -1
    bumps_epoch: bool = False
    """Whether the marker has another epoch than the records, so that no later transaction can have theirs."""
    is_commit: bool = False
    has_broker_time: bool = True
    """False if the marker has exactly the timestamp of the last record. A mirror gives that client's time to a marker
    that it writes in place of one that compaction has removed."""
    may_be_dated_late: bool = False
    """Whether the last record is dated well after the marker. The marker may then be a mirror's replacement, which has
    the time of its writing if the record's is in the future."""

    @property
    def is_open(self) -> bool:
        return self.marker_offset == MAX_OFFSET

    def is_cut_at(self, offset: int) -> bool:
        """Return whether a log that ends at *offset* lacks all or part of the transaction."""
        return self.marker_offset >= offset

    def with_marker(self, offset: int, time_ms: int, epoch: int, *, is_commit: bool = False) -> Transaction:
        return replace(
            self,
            marker_offset=offset,
            marker_ms=time_ms,
            marker_epoch=epoch,
            bumps_epoch=epoch != self.epoch,
            is_commit=is_commit,
        )


@dataclass(slots=True)
class TransactionScan:
    """Follows the transactions of a partition through consecutive batches."""

    partition: PartitionId
    open: dict[int, Transaction] = field(default_factory=dict)
    """By producer id."""
    ended: list[Transaction] = field(default_factory=list)
    """In the order of their markers."""
    last_marker_ms: int = -1
    """The time of the latest marker of any producer, or -1. All later batches were appended after it."""
    _last_record_ms: dict[int, int] = field(default_factory=dict)
    """By producer id, the timestamp of the last batch of its open transaction."""

    def load(self, producers: Iterable[ProducerEntry]) -> TransactionScan:
        """Start from the state in a producer snapshot."""
        for entry in producers:
            if entry.txn_first_offset is not None:
                self._last_record_ms[entry.producer_id] = entry.timestamp_ms
                self.open[entry.producer_id] = Transaction(
                    partition=self.partition,
                    producer_id=entry.producer_id,
                    epoch=entry.epoch,
                    first=entry.txn_first_offset,
                    open_ms=entry.timestamp_ms,
                )
            elif entry.coordinator_epoch is not None:  # its last batch is a marker
                self.last_marker_ms = max(self.last_marker_ms, entry.timestamp_ms)
        return self

    def add(self, header: BatchHeader, batch: bytes | memoryview) -> bool:
        """Apply the next batch. Return whether it begins a transaction."""
        if header.control:
            self._add_marker(header, batch)
            return False
        if not header.transactional:
            return False
        self._last_record_ms[header.producer_id] = header.max_timestamp_ms
        if header.producer_id in self.open:
            return False
        # Compaction replaces the base timestamp with the delete horizon.
        began_ms = None if header.delete_horizon else min(header.base_timestamp_ms, header.max_timestamp_ms)
        self.open[header.producer_id] = Transaction(
            partition=self.partition,
            producer_id=header.producer_id,
            epoch=header.producer_epoch,
            first=header.base_offset,
            open_ms=header.max_timestamp_ms,
            began_ms=began_ms,
            not_before_ms=self.last_marker_ms,
        )
        return True

    def _add_marker(self, header: BatchHeader, batch: bytes | memoryview) -> None:
        self.last_marker_ms = header.max_timestamp_ms
        outcome = read_marker(header, batch).outcome
        if outcome is TransactionOutcome.UNKNOWN:
            return
        txn = self.open.pop(header.producer_id, None)
        if txn is None:
            return  # the transaction has no records in this partition
        lead_ms = self._last_record_ms.pop(header.producer_id, -1) - header.max_timestamp_ms
        txn = replace(txn, has_broker_time=lead_ms != 0, may_be_dated_late=lead_ms > MAX_CLOCK_SKEW_MS)
        is_commit = outcome is TransactionOutcome.COMMITTED
        self.ended.append(
            txn.with_marker(header.base_offset, header.max_timestamp_ms, header.producer_epoch, is_commit=is_commit)
        )


class CutSegmentReader:
    """Opens segments for a scan, and sends the number and size of those read so far to *report*. Thread-safe."""

    def __init__(self, bucket: Bucket, report: Callable[[RestoreProgress], None]) -> None:
        self._bucket = bucket
        self._report = report
        self._lock = threading.Lock()
        self._segments = 0
        self._bytes = 0

    @contextmanager
    def open(self, plan: PartitionRestorePlan, index: int, transactions: TransactionScan) -> Iterator[Batches]:
        """Load the producer state before `plan.prefixes[index]` into *transactions*, and yield the segment's batches.

        Raises NotFound, CorruptFile, KeyMissing, RemoteUnavailable.
        """
        prefix = plan.prefixes[index]
        transactions.load(producers_before(self._bucket, plan.prefixes, index).entries())
        with remote_batches(self._bucket, prefix.segment, prefix.size_bytes) as batches:
            yield batches
        with self._lock:
            self._segments += 1
            self._bytes += prefix.size_bytes
            detail = f"finding the restore point of {plan.name}"
            self._report(RestoreProgress(self._segments, self._segments, self._bytes, self._bytes, detail))


def read_each[T](group: TaskGroup, read: Callable[[T], object], items: Iterable[T]) -> None:
    """Read *items* in parallel. ObjectArchived is raised last, so that one round of `--thaw` finds all frozen ones."""

    def attempt(item: T) -> ObjectArchived | None:
        try:
            read(item)
        except ObjectArchived as error:
            return error
        return None

    errors = [error for error in group.imap(attempt, items) if error is not None]
    if errors:
        raise errors[0]


def has_transactional_producer(producers: Iterable[ProducerEntry]) -> bool:
    """Return whether a producer has written a marker or has an open transaction."""
    return any(entry.coordinator_epoch is not None or entry.txn_first_offset is not None for entry in producers)
