"""Reads the state of a topic: the last record of each key, without deleted keys. Blocking.

The range is read twice. A scan finds the offsets of these records, and an ordinary read then returns them, with the
filters on headers and values. Whether a record is in the state depends only on later ones, so a resumed run scans only
the rest, up to the end offsets of the first run. Partitions that turn out to have keys in common are scanned once more,
together and from the start (`key_scan.py`).

A missing range may replace or delete any earlier record. It is therefore reported before all records of its partition,
so that a caller which stops at it has written none of them. A range that a run has passed stays out of the state even
if it becomes readable, or a key could be returned twice.
"""

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from itertools import chain
from typing import Any

from tierd.base.errors import DiskFull
from tierd.base.offset_ranges import Span, intersect, uncovered
from tierd.base.text import counted
from tierd.query.latest.key_scan import KeyScan
from tierd.query.records.events import Event, FieldDecoder, MissingCause, MissingRecords, RecordBlock
from tierd.query.records.not_covered import NotCovered, NotCoveredKind, name_partitions
from tierd.query.records.packed_records import take, view_offsets
from tierd.query.records.plan import PartitionCut, PartitionLog, ReadPlan, SegmentRead, find_time_bounds, plan_partition
from tierd.query.records.reader import RecordReader
from tierd.query.records.resume_epochs import ResumeEpoch, StateBounds
from tierd.query.records.selection import Selection
from tierd.query.records.time_order import Renderer
from tierd.reader.key_index import ExcludedRanges
from tierd.remote.store import ByteRange
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.record_columns import RecordColumns
from tierd.storage.fs.temporary_directories import choose_scratch_parent

_PROBED_OFFSETS = 100
_PROBED_BYTES = 64 * 1024
_ENDS_EARLIER = "the archive had the data in the first run, but now ends before it"
_MAY_BE_WRONG = "any key of this partition may be missing or outdated"
_MOVED_KEYS = (
    "some keys are in several partitions, and it is unknown which record is the latest, so the result may have "
    "outdated or deleted keys; select one --partition, or see a key's history with `tierd cat --key KEY --order time`"
)


class LatestReader(RecordReader):
    """Call `prepare` before any method that reads records."""

    def __init__(
        self,
        bucket: Bucket,
        logs: Sequence[PartitionLog],
        selection: Selection,
        resume_at: Mapping[int, int],
        *arguments: Any,
        decoder: FieldDecoder | None,
        epochs: Mapping[int, ResumeEpoch],
        bounds: StateBounds | None,
        skipped: Sequence[MissingRecords],
    ) -> None:
        """*bounds* are those of the first run. *skipped* are the ranges that earlier runs have reported and passed."""
        self._archived = [plan_partition(log, selection) for log in logs]
        """The plans of a first run that began now."""
        if bounds is not None:
            logs = [log.with_cut(PartitionCut(bounds.end_offsets.get(log.partition, 0), {})) for log in logs]
        super().__init__(bucket, logs, selection, resume_at, *arguments, decoder=decoder, epochs=epochs)
        self.bounds: StateBounds = bounds or StateBounds({plan.log.partition: plan.stop for plan in self.plans})
        self._is_first_run = bounds is None
        self._decoder = decoder
        self._skipped = _group_spans(skipped)
        self._scan = KeyScan(decoder)
        self._scanned_missing: dict[int, list[Span]] = {}
        self._undecided: set[int] = set()
        """The partitions that share keys, if any of them has a missing range that a later run may be able to read."""
        self._compared_late: set[int] = set()
        """Those that share keys, if an earlier run has written one of them before it could know that."""

    def stop_counting(self) -> None:
        super().stop_counting()
        self._scan.is_counting = False

    def plan_scans(self) -> list[RecordReader]:
        """Return the read of all records that can decide the state, and a probe for compaction after them.

        Compaction can remove a record of the range for one after it. If it has removed all such records of a segment,
        the scan skips that segment, so the probe reads its start.
        """
        scan = self._plan_scan([plan.log for plan in self.plans], self._resume_at)
        exposed = [plan for plan in scan.plans if _is_exposed_to_compaction(plan, self.selection)]
        probe = RecordReader(self.bucket, [plan.log for plan in exposed], Selection(read_committed=False), {})
        probe.plans = [replace(plan, fixed_steps=list(_plan_probe(plan))) for plan in exposed]
        return [scan, probe, self._plan_comparison(), self._plan_rescan()]

    def _plan_scan(self, logs: Sequence[PartitionLog], resume_at: Mapping[int, int]) -> RecordReader:
        ranges = replace(self.selection, headers=(), grep=None, where=None, limit=None)
        return RecordReader(self.bucket, logs, ranges, resume_at)

    def _plan_comparison(self) -> RecordReader:
        """Return the scan of the partitions that are known to share keys, unless earlier runs have finished them."""
        plans = [plan for plan in self.plans if plan.log.partition in self.bounds.compared]
        is_finished = all(plan.start >= plan.stop for plan in plans)
        return self._plan_scan([] if is_finished else [plan.log for plan in plans], {})

    def _plan_rescan(self) -> RecordReader:
        """Return the scan of all partitions from their start, if keys that the first run has missed may be shared."""
        is_needed = self.bounds.had_missing and not self._is_first_run and len(self.plans) > 1
        return self._plan_scan([plan.log for plan in self.plans] if is_needed else [], {})

    def _rescan(self, rescan: RecordReader, on_progress: Callable[[RecordReader], None]) -> set[int]:
        """Return the partitions that share keys, including those that earlier runs have finished."""
        keys = KeyScan(self._decoder)
        keys.is_counting = False
        with closing(rescan.events(skip_missing=True)) as events:
            keys.run(map(self._drop_skipped, events), len(rescan.plans), lambda: on_progress(rescan))
        begun = {
            plan.log.partition for plan in self._archived if plan.start < self._resume_at.get(plan.log.partition, 0)
        }
        if begun & keys.sharing.difference(self.bounds.compared):
            self._compared_late = keys.sharing
        return keys.sharing

    def _compare(self, on_progress: Callable[[RecordReader], None]) -> set[int]:
        """Decide the state of the partitions that share keys, and return those with an ambiguous one."""
        scan = self._plan_comparison()
        if not (partitions := {plan.log.partition for plan in scan.plans}):
            return set()
        with closing(scan.events(skip_missing=True)) as events:
            unskipped = map(self._drop_skipped, events)
            ambiguous, missing = self._scan.compare(unskipped, partitions, lambda: on_progress(scan))
        if any(_subtract(item, self._skipped) for item in missing if self._is_in_state(item) and not item.is_accepted):
            self._undecided = partitions
        return ambiguous

    def prepare(self, on_progress: Callable[[], None] = lambda: None) -> None:
        """Scan the keys, with the progress in `done_bytes`. Raises RemoteUnavailable and DiskFull."""
        if self.selection.limit == 0:
            return
        scan, probe, _, rescan = self.plan_scans()

        def show_progress(reader: RecordReader) -> None:
            self.done_bytes = reader.done_bytes
            on_progress()

        try:
            with closing(scan.events(skip_missing=True)) as events:
                self._scan.run(map(self._drop_skipped, events), len(scan.plans), lambda: show_progress(scan))
            sharing = self._scan.sharing | (self._rescan(rescan, show_progress) if rescan.plans else set())
            self.bounds = replace(self.bounds, compared=sorted({*self.bounds.compared, *sharing}))
            ambiguous = self._compare(show_progress)
        except OSError as error:
            raise DiskFull(
                f"cannot keep the keys for --latest-per-key in {choose_scratch_parent()}: {error.strerror}; "
                "free space there, or set TMPDIR to another directory"
            ) from None
        missing = list(chain.from_iterable(map(self._find_scanned_missing, self._scan.latest)))
        self.bounds = replace(
            self.bounds,
            compacted=sorted({*self.bounds.compacted, *_find_compacted(scan, probe)}),
            undecodable=sorted({*self.bounds.undecodable, *self._scan.undecodable}),
            sharing_keys=sorted({*self.bounds.sharing_keys, *ambiguous}),
            had_missing=self.bounds.had_missing or any(not item.is_accepted for item in missing),
        )
        self._scanned_missing = _group_spans(missing)
        self.plans = [replace(p, log=replace(p.log, latest=self._scan.latest[p.log.partition])) for p in self.plans]
        self.done_bytes = 0

    def read_partition(
        self, plan: ReadPlan, *arguments: Any, skip_missing: bool, **options: Any
    ) -> Iterator[Event | None]:
        partition = plan.log.partition
        assert plan.log.latest is not None
        if missing := self._list_missing(plan):
            yield RecordBlock(partition, RecordColumns(), self._resume_at.get(partition, plan.start))
            yield from missing
            if not (skip_missing or all(item.is_accepted for item in missing)):
                self._unfinished.discard(partition)
                return
        if partition in self._undecided and not skip_missing:
            yield RecordBlock(partition, RecordColumns(), self._resume_at.get(partition, plan.start))
            self._unfinished.discard(partition)
            return
        yield from super().read_partition(plan, *arguments, skip_missing=skip_missing, **options)

    def merge_by_time(self, render: Renderer) -> Generator[list[bytes] | MissingRecords]:
        for plan in self.plans:
            yield from self._list_missing(plan)
        yield from super().merge_by_time(render)

    def not_covered(self) -> list[NotCovered]:
        return [*super().not_covered(), *self._describe_state()]

    def _list_compacted(self) -> Sequence[int]:
        """The scan also finds compaction in segments without a record count. A dry run has no scan."""
        if self._scan.latest:
            return self.bounds.compacted
        return sorted({*self.bounds.compacted, *super()._list_compacted()})

    def _read_steps(self, *arguments: Any) -> Iterator[Event | None]:
        for event in super()._read_steps(*arguments):
            yield from self._select_unreported(event) if isinstance(event, MissingRecords) else (event,)

    def _requested_of(self, log: PartitionLog) -> Selection:
        """The end offsets of the first run are not the user's choice, so they hide no note."""
        return self.selection

    def _drop_skipped(self, event: Event) -> Event:
        if isinstance(event, MissingRecords) or not event.records:
            return event
        offsets = view_offsets(event.records)
        if not (spans := intersect(self._skipped.get(event.partition, ()), offsets[0], offsets[-1] + 1)):
            return event
        kept = [at for at, offset in enumerate(offsets) if not any(start <= offset < stop for start, stop in spans)]
        return RecordBlock(event.partition, take(event.records, kept), event.next_offset)

    def _find_scanned_missing(self, partition: int) -> list[MissingRecords]:
        return list(filter(self._is_in_state, self._scan.missing[partition]))

    def _is_in_state(self, item: MissingRecords) -> bool:
        """A range after the end of the state is left to the second pass, unless that end itself is unknown."""
        end = self.bounds.end_offsets.get(item.partition, 0)
        return item.start < end or (item.stop is None and item.start == end)

    def _list_missing(self, plan: ReadPlan) -> list[MissingRecords]:
        """Return the missing ranges that can change the state, except those that an earlier run has passed."""
        log = plan.log
        missing = self._find_scanned_missing(log.partition)
        end = self.bounds.end_offsets.get(log.partition, 0)
        if plan.stop < end:
            missing.append(MissingRecords(log.topic, log.partition, plan.stop, end, MissingCause.GAP, _ENDS_EARLIER))
        unreported = (rest for item in missing for rest in _subtract(item, self._skipped))
        return [replace(item, detail=f"{item.detail}; {_MAY_BE_WRONG}") for item in unreported]

    def _select_unreported(self, missing: MissingRecords) -> Iterator[MissingRecords]:
        if missing.stop is not None or missing not in self._find_scanned_missing(missing.partition):
            yield from _subtract(missing, self._scanned_missing)

    def _describe_state(self) -> Iterator[NotCovered]:
        if not self._archived:
            return
        topic = self._archived[0].log.topic

        def note(kind: NotCoveredKind, partitions: Sequence[int], text: str) -> NotCovered:
            message = f"{name_partitions(topic, partitions)}: {text}"
            return NotCovered(kind=kind, topic=topic, partitions=tuple(partitions), message=message)

        if grown := [plan.log.partition for plan in self._archived if self._has_grown(plan)]:
            text = "records that were archived after the first run are left out; only a new target gets a later state"
            yield note(NotCoveredKind.FIXED_END, grown, text)
        if self.bounds.undecodable:
            text = "keys that cannot be decoded are compared as bytes, so a key may also appear with an outdated record"
            yield note(NotCoveredKind.UNDECODABLE_KEYS, self.bounds.undecodable, text)
        if moved := sorted({*self.bounds.sharing_keys, *self._undecided}):
            yield note(NotCoveredKind.MOVED_KEYS, moved, _MOVED_KEYS)
        if self._compared_late:
            text = (
                "keys that the first run could not read are in several partitions, so its records may be outdated; "
                "only a new target gets the right state"
            )
            yield note(NotCoveredKind.MOVED_KEYS, sorted(self._compared_late), text)
        if keyless := self._scan.keyless:
            text = f"{counted(keyless.total(), 'record without a key is', 'records without a key are')} left out"
            yield note(NotCoveredKind.NO_KEY, sorted(keyless), text)

    def _has_grown(self, plan: ReadPlan) -> bool:
        end = self.bounds.end_offsets.get(plan.log.partition, 0)
        return end < plan.stop and any(replace(plan, start=max(end, plan.start)).steps)


def _group_spans(ranges: Iterable[MissingRecords]) -> dict[int, list[Span]]:
    spans: dict[int, list[Span]] = {}
    for item in ranges:
        if item.stop is not None:
            spans.setdefault(item.partition, []).append((item.start, item.stop))
    return spans


def _subtract(missing: MissingRecords, spans: Mapping[int, Sequence[Span]]) -> list[MissingRecords]:
    if missing.stop is None:
        return [missing]
    rest = uncovered(spans.get(missing.partition, ()), missing.start, missing.stop)
    return [replace(missing, start=start, stop=stop) for start, stop in rest]


def _find_compacted(scan: RecordReader, probe: RecordReader) -> list[int]:
    """Perform the *probe* after the *scan*, and return those of its partitions that may have lost records."""
    unreadable = {event.partition for event in probe.events(skip_missing=True) if isinstance(event, MissingRecords)}
    compacted = scan.compacted_partitions | probe.compacted_partitions | unreadable
    return [plan.log.partition for plan in probe.plans if plan.log.partition in compacted]


def _is_exposed_to_compaction(plan: ReadPlan, selection: Selection) -> bool:
    """Whether the selection leaves out the newest records of a partition that may have been compacted."""
    log = plan.log
    until_ms = selection.until_ms
    if log.compacted_below <= plan.start:
        return False
    is_cut_by_time = until_ms is not None and until_ms <= find_time_bounds(log, plan.start, plan.stop)[1]
    is_cut_by_offset = selection.to_offset is not None and selection.to_offset < log.log_end
    return is_cut_by_time or is_cut_by_offset


def _plan_probe(plan: ReadPlan) -> Iterator[SegmentRead]:
    """Yield the read of the first offsets after the last segment that may be before the end of *plan*."""
    unindexed = replace(plan.log, excluded=ExcludedRanges())
    earlier = replace(plan, log=unindexed, selection=replace(plan.selection, since_ms=None))
    start = max((step.stop for step in earlier.steps), default=plan.start)
    for row in plan.log.segments.rows(start, min(start + 1, plan.stop)):
        segment = row.remote
        stop = min(start + _PROBED_OFFSETS, segment.next_base)
        yield SegmentRead(row, start, stop, byte_range=ByteRange(0, min(_PROBED_BYTES, segment.size_bytes)))
