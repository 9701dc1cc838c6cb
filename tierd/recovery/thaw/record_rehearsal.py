"""Rehearses a read of records: runs the `RecordReader` with a stand-in for its `SegmentReader`. Blocking."""

from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial
from typing import Any

from tierd.query.records.downloads import ReadAhead, needs_indexes
from tierd.query.records.events import UNREADABLE, Event, MissingCause, MissingRecords, RecordBlock
from tierd.query.records.plan import SegmentRead, latest_record_ms
from tierd.query.records.reader import RecordReader
from tierd.query.records.segment_reader import SegmentReader
from tierd.recovery.thaw.needed_objects import NeededObjects
from tierd.storage.format.record_columns import RecordColumns

_PLACEHOLDERS_PER_BLOCK = 10_000


def rehearse_read(
    needed: NeededObjects,
    reader: RecordReader,
    *,
    skip_missing: bool = True,
    last: int | None = None,
    by_time: bool = False,
) -> None:
    """Add what the unused *reader* would read. *last* is as for `keep_newest`. Raises RemoteUnavailable."""
    if scans := reader.plan_scans():
        for scan in scans:
            rehearse_read(needed, scan)
        return
    reader.stop_counting()
    if last is not None:
        reader.open_segment = partial(_SegmentRehearsal, needed=needed, count=last, is_backward=True)
        reader.keep_newest(last)
    limit = reader.selection.limit
    reader.open_segment = partial(_SegmentRehearsal, needed=needed, count=limit)
    is_merged = by_time and limit is not None  # without a limit, both orders read the same segments
    with closing(reader.merge_by_time(_render) if is_merged else reader.events(skip_missing=skip_missing)) as items:
        for item in items:
            if isinstance(item, MissingRecords) and item.cause is not MissingCause.GLACIER and not item.is_accepted:
                needed.problems.append(str(item))
    reader.describe_split_transactions()  # the bucket records the frozen indexes


def list_download_keys(read: SegmentRead) -> Iterator[str]:
    """Yield the keys that a `SegmentDownload` reads."""
    segment = read.row.remote
    yield segment.log_key
    if segment.stored_bytes is not None:
        yield segment.manifest_key
    if needs_indexes(read):
        yield segment.indexes_key


def _render(partition: int, records: RecordColumns) -> list[bytes]:
    return [b""] * len(records)


class _SegmentRehearsal(SegmentReader):
    """Adds its objects to *needed*, and downloads them only if their records may end the read.

    *count* is the number of records after which the read ends. A frozen range is assumed to consist of selected
    records, so that a later segment is requested only if this one cannot have enough.
    """

    def __init__(
        self, *arguments: Any, needed: NeededObjects, count: int | None, is_backward: bool = False, **options: Any
    ) -> None:
        super().__init__(*arguments, **options)
        self._needed, self._count, self._is_backward = needed, count, is_backward

    def events(self, downloads: ReadAhead) -> Iterator[Event]:
        if not self._segment.size_bytes:
            yield from super().events(downloads)
            return
        self._needed.planned.update(list_download_keys(self._read))
        if self._selection.read_committed:
            with suppress(*UNREADABLE):  # the bucket records the frozen indexes
                self._transactions.in_segment(self._segment)
        lacks_key = self._segment.key_id is not None and self._segment.key_id not in self._bucket.ring.ids
        if self._count is not None or self._may_reach_horizon or lacks_key:  # without the key, it only reports that
            yield from self._download()

    @property
    def _may_reach_horizon(self) -> bool:
        horizon_ms = self._selection.horizon_ms
        return horizon_ms is not None and (self._segment.largest_timestamp_ms or -1) >= horizon_ms

    def _download(self) -> Iterator[Event]:
        """The reader's own downloads are not used, because they would reach segments that are not needed."""
        with self._bucket.transfers.group() as group:
            for event in super().events(ReadAhead(self._bucket, group, [self._read], lambda _: None)):
                if isinstance(event, MissingRecords) and event.cause is MissingCause.GLACIER:
                    yield from self._make_placeholders(range(event.start, event.stop or event.start))
                    self.is_past_horizon = self._may_reach_horizon
                else:
                    yield event

    def _make_placeholders(self, frozen: range) -> Iterator[RecordBlock]:
        """Their timestamp displaces the fewest records of other partitions, or each of those would take a round."""
        segment, records = self._segment, self._read.row.records
        time_ms = (segment.smallest_timestamp_ms or -1) if self._is_backward else latest_record_ms(segment)
        offsets = frozen[:records][: self._count or 0]
        for at in range(0, len(offsets), _PLACEHOLDERS_PER_BLOCK):
            block = list(offsets[at : at + _PLACEHOLDERS_PER_BLOCK])
            count = len(block)
            columns = RecordColumns(block, [time_ms] * count, [None] * count, [None] * count, [()] * count)
            yield RecordBlock(self._log.partition, columns, block[-1] + 1)
