"""What an upload needs to know about a log that Kafka's cleaner may have compacted. Blocking."""

import os
from bisect import bisect_right
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, fields
from pathlib import Path

from tierd.archive.segments.remote_batches import iter_batches
from tierd.archive.segments.transaction_history import OpenTransaction, TransactionOutcome, read_marker
from tierd.base.errors import CorruptFile
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.file_names import Mark, Suffix, log_file, parse_segment_file
from tierd.storage.format.segment_scan import scan_segment
from tierd.storage.view import PartitionView


@dataclass(frozen=True, slots=True, kw_only=True)
class KafkaLog:
    directory: Path | None = None
    """Kafka's own partition directory. tierd's hard links may be from different passes of the cleaner."""
    may_be_compacted: bool = False
    delete_retention_ms: int | None = None
    """The current value, or None if it is unknown."""
    find_earlier_retention_ms: Callable[[int], int | None] = field(default=lambda since_ms: None, compare=False)
    """See `DeleteRetentionHistory.find_lowest_ms`."""

    def find_retention_ms(self, since_ms: int) -> int | None:
        """Return the lowest `delete.retention.ms` since *since_ms*, or None if unknown. Raises the bucket's errors."""
        if self.delete_retention_ms is None:
            return None
        earlier_ms = self.find_earlier_retention_ms(since_ms)
        return self.delete_retention_ms if earlier_ms is None else min(earlier_ms, self.delete_retention_ms)

    def has_file(self, path: Path) -> bool:
        """Return whether *path* is a link to one of the log's current files."""
        try:
            return self.directory is not None and path.samefile(self.directory / path.name)
        except FileNotFoundError:
            return False

    def find_outcome(self, transaction: OpenTransaction) -> TransactionOutcome:
        """Return the outcome if the log still has a batch of *transaction*, because it then has its marker too."""
        producer_id, first_offset, last_offset = transaction
        has_batch = False
        with suppress(FileNotFoundError, CorruptFile):  # the cleaner or retention is replacing the files
            for header, batch in self._batches_from(first_offset):
                if header.base_offset > last_offset and not has_batch:
                    break
                if header.producer_id != producer_id or header.next_offset <= first_offset:
                    continue
                if header.control and header.base_offset > last_offset:
                    return read_marker(header, batch).outcome
                has_batch = header.transactional and not header.control
        return TransactionOutcome.UNKNOWN

    def _batches_from(self, offset: int) -> Iterator[tuple[BatchHeader, bytes | memoryview]]:
        if self.directory is None:
            return
        files = filter(None, map(parse_segment_file, os.listdir(self.directory)))
        bases = sorted(file.offset for file in files if file.suffix is Suffix.LOG and file.mark is Mark.NONE)
        for base in bases[max(0, bisect_right(bases, offset) - 1) :]:
            with (self.directory / log_file(base)).open("rb", buffering=0) as file:
                scan = scan_segment(file.fileno(), os.fstat(file.fileno()).st_size, base)
                yield from ((header, batch) for _, header, batch in iter_batches(scan))


@dataclass(frozen=True, slots=True, kw_only=True)
class KafkaLogView(PartitionView):
    """The view of a partition in watch mode or an import."""

    kafka_log: KafkaLog

    @classmethod
    def of(cls, view: PartitionView, kafka_log: KafkaLog) -> KafkaLogView:
        return cls(**{item.name: getattr(view, item.name) for item in fields(PartitionView)}, kafka_log=kafka_log)
