"""Predicts the missing ranges of an export. Blocking.

Records are downloaded only where a transaction is open at a gap, because only they show which offsets it has.
"""

from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from itertools import groupby

from tierd.archive.records.archive_reader import ArchiveReader
from tierd.archive.records.events import UNREADABLE, MissingCause, MissingRecords
from tierd.archive.records.plan import ReadPlan
from tierd.archive.records.reader import RecordReader
from tierd.archive.segments.open_transactions import read_producers
from tierd.storage.format.snapshot_file import open_transactions
from tierd.tools.export.exporter import may_skip


def predict_missing(
    archive: ArchiveReader, reader: RecordReader, *, skip_missing: bool
) -> Iterator[tuple[MissingRecords, bool]]:
    """Yield the ranges that the export of *reader* would report, and whether it would skip each."""
    plans = {plan.log.partition: plan for plan in reader.plans}
    for partition, group in groupby(reader.gaps(), lambda gap: gap.partition):
        gaps = list(group)
        cut = [item for gap in gaps for item in _read_cut_transactions(archive, reader, plans[partition], gap.start)]
        for item in sorted({*cut, *gaps}, key=lambda item: item.start):
            is_skipped = may_skip(item, skip_missing=skip_missing)
            yield item, is_skipped
            if not is_skipped:
                break


def _read_cut_transactions(
    archive: ArchiveReader, reader: RecordReader, plan: ReadPlan, gap_start: int
) -> Iterator[MissingRecords]:
    log, selection = plan.log, plan.selection
    before = next((row.remote for row in log.segments.rows(gap_start - 1, gap_start)), None)
    if before is None or gap_start <= plan.start or not selection.read_committed:
        return
    try:
        first_offsets = [first for first, _ in open_transactions(read_producers(reader.bucket, before))]
    except UNREADABLE:
        return
    if not first_offsets:
        return
    start = max(min(first_offsets), plan.start)
    narrowed = replace(selection, partitions=(log.partition,), from_offset=start, to_offset=gap_start)
    narrowed = replace(narrowed, limit=None, where=None, latest_per_key=False, decoding=())
    with closing(archive.read(log.topic, narrowed).events(skip_missing=True)) as events:
        missing = (event for event in events if isinstance(event, MissingRecords))
        yield from (item for item in missing if item.cause is MissingCause.TRANSACTION_UNKNOWN)
