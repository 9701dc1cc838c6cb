"""Appends the batches of a source's Fetch responses at their own offsets (ENGINE.md, "Mirroring")."""

import logging
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from itertools import accumulate
from operator import attrgetter
from typing import NamedTuple

from tierd.base.errors import CorruptFile, DiskFull
from tierd.base.files import path_exists
from tierd.base.text import format_topic_command
from tierd.config.topic_names import is_repartition_topic
from tierd.storage.compaction.batch_cleaner import BatchEraser
from tierd.storage.compaction.erased_keys import ErasedKeys
from tierd.storage.errors import CorruptBatch, MarkerInDoubt, OffsetsSkipped, StorageFailed, UnsupportedBatch
from tierd.storage.format.batch import ControlType, batch_size_at, encode_control_batch, parse_marker
from tierd.storage.format.batch_header import (
    HEADER_BYTES,
    MAGIC,
    MAGIC_AT,
    TRANSACTIONAL,
    BatchHeader,
    check_crc,
    parse_header,
)
from tierd.storage.format.batch_walk import prepare_plain_run, walk_headers
from tierd.storage.format.file_names import Suffix
from tierd.storage.format.indexes import MAX_RELATIVE
from tierd.storage.log.log import Log
from tierd.storage.log.remote_seed import SeedFiles, parse_remote_snapshot, reset_log
from tierd.storage.log.roll import new_segment
from tierd.storage.recovery.segment_recovery import load_producers_at
from tierd.storage.state.fetched_outcomes import FetchedOutcome, Transaction, is_mirrored
from tierd.storage.state.producer_state import ProducerStateManager
from tierd.storage.state.segment_inventory import write_inventory

log = logging.getLogger(__name__)

_MAX_OFFSET = 2**63 - 1
_MIN_PRUNED_ENTRIES = 1024
_NEXT_OFFSET = attrgetter("next_offset")
_COUNT = attrgetter("count")

SkipCheck = Callable[[Sequence[BatchHeader]], bool]
"""Returns whether these batches may be appended, although compaction has removed records among them."""


class MirrorAppender:
    """The only writer of one mirrored log. Event loop thread only."""

    __slots__ = ("_lacks_offsets", "_log", "_prune_at", "_wanted_bytes", "erased_keys", "in_source")

    def __init__(self, target: Log) -> None:
        self._log = target
        self._lacks_offsets = False
        self._prune_at = _MIN_PRUNED_ENTRIES
        self._wanted_bytes = 1
        self.erased_keys: ErasedKeys | None = None
        """The source still has their records, which must not return when offsets are fetched again."""
        self.in_source: Collection[Transaction] = ()
        """Open transactions of which the source has been seen to have a batch since fetching last resumed."""

    def list_unknown(self) -> dict[Transaction, int]:
        """Return the open transactions without a stored outcome, with their last offsets. Raises DiskFull, OSError."""
        return self._list_last_offsets(FetchedOutcome.UNKNOWN)

    def list_committed(self) -> dict[Transaction, int]:
        """Like `list_unknown`, for those that the source has committed."""
        return self._list_last_offsets(FetchedOutcome.COMMITTED)

    def _list_last_offsets(self, wanted: FetchedOutcome) -> dict[Transaction, int]:
        if self._log.first_open is None:
            return {}
        last_offsets = {producer.producer_id: producer.last_offset or 0 for producer in self._log.producers}
        found = (key for key, outcome in self._list_open().items() if outcome is wanted)
        return {key: max(key[1], last_offsets[key[0]]) for key in found}

    @property
    def has_space(self) -> bool:
        """Whether the disk has space above its reserve, and enough for an append that it has refused."""
        return self._log._context.reserve._has_space(self._wanted_bytes)

    def plan_first_sync(self) -> Callable[[], None]:
        """Return the fsync of the first append at the log end, to run in any thread. Both raise DiskFull, OSError."""
        target = self._log
        return partial(target._load_outcomes().sync_name, target.directory, target._context.disk)

    def append(
        self,
        records: memoryview,
        aborted: Sequence[Transaction],
        *,
        fetch_offset: int,
        high_watermark: int,
        first_offset: int | None = None,
        allows_skips: SkipCheck | None = None,
        keeps_markers: bool = False,
        allows_early_commits: bool = True,
    ) -> int:
        """Append the complete batches of a read_committed response, and return their size. *records* may be changed.

        A *fetch_offset* above the log end means that the offsets in between have expired. A new log starts at
        *first_offset*, or else at the fetch offset. Raises OffsetsSkipped before any change, unless *allows_skips*.
        *keeps_markers* states that the source cannot have removed the markers of `in_source` since they were seen.
        Unless *allows_early_commits*, raises MarkerInDoubt instead of ending a transaction that may continue.
        Raises CorruptBatch and UnsupportedBatch after appending the batches before the bad one. After DiskFull,
        StorageFailed or OSError, some batches may be appended too.
        """
        target = self._log
        self._wanted_bytes = max(records.nbytes, 1)
        target._check_appendable(records.nbytes, internal=False)
        self._wanted_bytes = 1
        if fetch_offset == target.log_end and self._append_if_plain(records):
            return records.nbytes
        headers, problem = _read_headers(records)
        skipped = bisect_right(headers, max(fetch_offset, target.log_end), key=_NEXT_OFFSET)
        start = min(fetch_offset, headers[skipped].base_offset) if skipped < len(headers) else fetch_offset
        if allows_skips and _lacks_records(headers[skipped:], start) and not allows_skips(headers[skipped:]):
            raise OffsetsSkipped(f"compaction has removed records after offset {start}")
        # Only a batch or the end of the source's log shows that no batch spans the fetch offset.
        if start > target.log_end and (skipped < len(headers) or fetch_offset >= high_watermark):
            self._start_new_log(start if first_offset is None else min(start, first_offset))
            if start > target.log_end:
                self._skip_to(start)
        size_bytes = 0
        if start <= target.log_end:
            target._load_outcomes()
            if skipped < len(headers):
                writable = memoryview(bytearray(records)) if records.readonly else records
                may_follow = headers[-1].next_offset < high_watermark
                continuing = [producer_id for producer_id, _ in self.in_source] if may_follow and keeps_markers else []
                if may_follow and not allows_early_commits:
                    self._refuse_early_commit(headers[skipped:], continuing)
                size_bytes = self._append(writable, headers, skipped, aborted, continuing)
                self._note_in_source(headers[skipped].base_offset)
        if problem is not None:
            raise problem
        return size_bytes

    def end_transactions(self) -> None:
        """End the open transactions with their stored outcomes, in a log that will get no more batches.

        Raises DiskFull, StorageFailed, OSError.
        """
        target = self._log
        for (producer_id, _), outcome in self._list_open().items() if target.first_open is not None else ():
            target._check_appendable(HEADER_BYTES, internal=True)
            self._write_marker(SubstituteMarker(target.log_end, producer_id, outcome))

    def _append_if_plain(self, records: memoryview) -> bool:
        """The fast path: append all batches if they are plain and fit the active segment, or else return False."""
        target, active = self._log, self._log._segments.active
        if target.first_open is not None or records.nbytes > self._measure_segment_space() or self._find_erased():
            return False
        assert active.builder is not None
        run = prepare_plain_run(
            records,
            active.builder.state,
            offset=target.log_end,
            position=active.size_bytes,
            epoch=target.leader_epoch,
            interval_bytes=target.settings.index_interval_bytes,
        )
        if run is None:
            return False
        self._store_outcomes({})
        target._append_plain_run(records, run)
        self.in_source = ()
        return True

    def _find_erased(self) -> ErasedKeys | None:
        """Return the erased keys that the next batches may have."""
        keys = self.erased_keys
        return keys if keys is not None and self._log.log_end < keys.stop else None

    def _measure_segment_space(self) -> int:
        """Return how many more bytes the active segment takes. The result may be negative."""
        active, settings = self._log._segments.active, self._log.settings
        assert active.builder is not None
        limit_bytes = 0 if active.builder.full(settings.segment_index_bytes) else settings.roll_bytes
        return limit_bytes - active.size_bytes

    def _refuse_early_commit(self, headers: Sequence[BatchHeader], continuing: Collection[int]) -> None:
        """Raise MarkerInDoubt if an offset between the batches is free for a COMMIT marker that nothing confirms."""
        committed = {key[0] for key, outcome in self._list_open().items() if outcome is FetchedOutcome.COMMITTED}
        doubtful = committed.difference(continuing)
        if not doubtful:
            return
        doubtful -= {header.producer_id for header in headers if header.transactional}
        used_offsets = sum(header.next_offset - header.base_offset for header in headers)
        has_free_offset = used_offsets < headers[-1].next_offset - self._log.log_end
        if doubtful and has_free_offset:
            raise MarkerInDoubt(f"compaction may have removed the marker of producer {min(doubtful)}")

    def _note_in_source(self, start: int) -> None:
        """Update `in_source` after the batches from offset *start* on were appended."""
        still_open = self._list_open()
        begun = (key for key, outcome in still_open.items() if key[1] >= start and outcome is FetchedOutcome.COMMITTED)
        self.in_source = {*begun, *(key for key in self.in_source if key in still_open)}

    def _append(
        self,
        records: memoryview,
        headers: list[BatchHeader],
        skipped: int,
        listed: Sequence[Transaction],
        continuing: Collection[int],
    ) -> int:
        target, first = self._log, headers[skipped]
        if first.base_offset < target.log_end:
            raise UnsupportedBatch(
                f"the source's batch with offsets {first.base_offset} to {first.last_offset} overlaps the fetched "
                f"records, which end at offset {target.log_end - 1}; "
                f"run {format_topic_command('refetch', target.name.topic)}"
            )
        positions = [0, *accumulate(header.size_bytes for header in headers)]
        markers, aborted = list[SubstituteMarker](), dict[Transaction, FetchedOutcome]()
        if target.first_open is not None or any(header.attributes & TRANSACTIONAL for header in headers):
            markers, aborted = self._plan(_classify(records, headers, positions, listed)[skipped:], listed, continuing)
        self._store_outcomes(aborted)
        at = skipped
        for marker in markers:
            stop = bisect_left(headers, marker.offset + 1, key=_NEXT_OFFSET)
            self._write(records, headers, positions, at, stop)
            self._write_marker(marker)
            at = stop + (headers[stop].base_offset <= marker.offset)
        self._write(records, headers, positions, at, len(headers))
        return positions[-1] - positions[skipped]

    def _plan(
        self, batches: Sequence[FetchedBatch], listed: Sequence[Transaction], continuing: Collection[int]
    ) -> tuple[list[SubstituteMarker], dict[Transaction, FetchedOutcome]]:
        """Return the markers to write, and the outcomes to store before that."""
        stored, log_end, topic = self._list_open(), self._log.log_end, self._log.name.topic
        settled = settle_outcomes(stored, batches, listed, log_end, self.in_source)
        for key, outcome in settled.items() - stored.items():
            self._log_outcome(key, outcome)
        by_producer = {producer_id: outcome for (producer_id, _), outcome in settled.items()}
        plan = MarkerPlan(
            by_producer, batches, listed, log_end, topic=topic, lacks_offsets=self._lacks_offsets, continuing=continuing
        )
        self._lacks_offsets = plan.lacks_offsets
        return plan.markers, dict(settled.items() - stored.items()) | plan.aborted

    def _log_outcome(self, transaction: Transaction, outcome: FetchedOutcome) -> None:
        fields = {"partition": str(self._log.name), "producer": transaction[0], "first": transaction[1]}
        log.warning("a transaction whose outcome was lost is taken as %s", outcome.name.lower(), extra=fields)

    def _list_open(self) -> dict[Transaction, FetchedOutcome]:
        """Return the open transactions, oldest first, with their stored outcomes."""
        entries = self._log._load_outcomes().entries
        return {key: entries.get(key, FetchedOutcome.COMMITTED) for key in self._log._producers._open.items()}

    def _store_outcomes(self, new: dict[Transaction, FetchedOutcome]) -> None:
        """Durably add *new*. A long file first loses the transactions that no power failure can open again."""
        target, outcomes = self._log, self._log._load_outcomes()
        if len(outcomes.entries) >= self._prune_at and (needed := self._list_revocable()) is not None:
            outcomes.prune(target.directory, target._context.disk, needed, target.recovery_point)
            self._prune_at = 2 * len(outcomes.entries) + _MIN_PRUNED_ENTRIES
        outcomes.add(target.directory, target._context.disk, new)

    def _list_revocable(self) -> set[Transaction] | None:
        """Return the open transactions and those with an unflushed ABORT marker, or None until a flush has finished."""
        target = self._log
        active = target._segments.active
        if target.recovery_point < active.base or active.aborted is None:
            return None
        unflushed = active.aborted.since(target.recovery_point)
        return {*target._producers._open.items(), *((entry.producer_id, entry.first_offset) for entry in unflushed)}

    def _start_new_log(self, offset: int) -> None:
        """Durably move the start and the end of a new log to *offset*. One that was seen empty at 0 is not new."""
        target = self._log
        if offset and not target.log_end and not is_mirrored(target.directory):
            target._context.persist_start(target.name, offset)
            target.log_start, target.start_known = offset, True
            reset_log(target, offset, None, over=False)

    def _skip_to(self, offset: int) -> None:
        """Record a gap that ends at *offset*, and end the open transactions in it."""
        target = self._log
        start, still_open = target.log_end, sorted(self._list_open().items(), key=lambda item: item[1])
        self._store_outcomes({})
        target._gaps._lose((start, offset))
        for at, ((producer_id, _), outcome) in zip(range(start, offset), still_open, strict=False):
            self._write_marker(SubstituteMarker(at, producer_id, outcome))
        self._lacks_offsets = target.first_open is not None
        target._segments.active.handle.writer().fsync()  # recovery cannot tell that a marker in a gap is lost
        if target.log_end < offset:
            target.roll()  # an empty segment has no objects, so the bucket shows the gap before a head records it
            target._continue_at(offset)
        fields = {"partition": str(target.name), "start": start, "stop": offset}
        # In a repartition topic, the tierer decides whether this is a loss, and logs that.
        level = logging.INFO if is_repartition_topic(target.name.topic) else logging.ERROR
        log.log(level, "the source deleted offsets before they were fetched", extra=fields)

    def _write_marker(self, marker: SubstituteMarker) -> None:
        target = self._log
        producer = target._producers._producers[marker.producer_id]
        raw = encode_control_batch(
            marker.offset,
            ControlType.COMMIT if marker.outcome is FetchedOutcome.COMMITTED else ControlType.ABORT,
            producer_id=marker.producer_id,
            producer_epoch=producer.epoch,
            # A consistent restore takes a marker's time for a broker's, so it must not follow a client into the future.
            timestamp_ms=min(producer.timestamp_ms, target._context.clock.now_ms()),
            coordinator_epoch=producer.coordinator_epoch or 0,
        )
        if marker.outcome is FetchedOutcome.UNKNOWN:
            self._log_outcome((marker.producer_id, producer.txn_first_offset or 0), FetchedOutcome.ABORTED)
        self._write(memoryview(bytearray(raw)), [parse_header(raw)], [0, len(raw)], 0, 1)

    def _write(self, records: memoryview, headers: list[BatchHeader], positions: list[int], at: int, stop: int) -> None:
        """Append the batches with indexes [at, stop), with one write per segment."""
        target = self._log
        if at < stop and (keys := self._find_erased()) is not None:
            eraser, where = BatchEraser(keys), str(target.name)
            kept = [eraser.clean(records[positions[i] : positions[i + 1]], headers[i], where) for i in range(at, stop)]
            records, headers = memoryview(bytearray().join(kept)), [parse_header(batch) for batch in kept]
            positions, at, stop = [0, *accumulate(map(len, kept))], 0, len(kept)
        while at < stop:
            active, first = target._segments.active, headers[at]
            by_size = bisect_right(positions, positions[at] + self._measure_segment_space(), hi=stop + 1) - 1
            by_offset = bisect_right(headers, active.base + MAX_RELATIVE + 1, at, stop, key=_NEXT_OFFSET)
            end = min(by_offset, max(by_size, at + (not active.size_bytes)))
            if end > at:
                target._append_fetched(records[positions[at] : positions[end]], headers[at:end])
                at = end
            elif first.last_offset - target.log_end > MAX_RELATIVE:
                target._continue_at(first.base_offset)
            else:  # Recovery relies on a segment that ends where the next one begins.
                target._roll_for_append(target.log_end)


def _lacks_records(headers: Sequence[BatchHeader], start: int) -> bool:
    """Return whether any offset from *start* to the end of the batches has no record."""
    return bool(headers) and sum(map(_COUNT, headers)) < headers[-1].next_offset - start


def _read_headers(records: memoryview) -> tuple[list[BatchHeader], CorruptBatch | UnsupportedBatch | None]:
    """Return the headers of the leading valid batches, and what is wrong with the next one unless it is partial."""
    headers = list(walk_headers(records, 0, _MAX_OFFSET))
    at = sum(header.size_bytes for header in headers)
    while at + MAGIC_AT < records.nbytes:
        offset, size_bytes = int.from_bytes(records[at : at + 8], signed=True), batch_size_at(records, at)
        if at + size_bytes > records.nbytes:
            break
        if (magic := records[at + MAGIC_AT]) < MAGIC and check_crc(records, at, size_bytes):
            return headers, UnsupportedBatch(
                f"the source has message format v{magic} at offset {offset}, and a mirror needs v2; archive this topic "
                "with `tierd import`, or exclude it until these messages have expired"
            )
        if magic != MAGIC or size_bytes < HEADER_BYTES or not check_crc(records, at, size_bytes):
            return headers, CorruptBatch(f"the source's batch at offset {offset} is corrupt or has an unknown format")
        header = parse_header(records, at)
        if not (headers[-1].next_offset if headers else 0) <= offset <= header.last_offset < _MAX_OFFSET:
            return headers, CorruptBatch(f"the source's batch at offset {offset} is out of order")
        headers.append(header)
        at += size_bytes
    return headers, None


def _classify(
    records: memoryview, headers: Sequence[BatchHeader], positions: Sequence[int], listed: Sequence[Transaction]
) -> list[FetchedBatch]:
    """Add each batch's outcome, as a read_committed consumer derives it from the aborted list."""
    waiting, aborting = sorted(listed, key=lambda transaction: -transaction[1]), set[int]()
    batches: list[FetchedBatch] = []
    for header, position in zip(headers, positions, strict=False):
        outcome = None
        if header.transactional and header.has_producer:
            while waiting and waiting[-1][1] <= header.last_offset:
                aborting.add(waiting.pop()[0])
            if not header.control:
                outcome = FetchedOutcome.ABORTED if header.producer_id in aborting else FetchedOutcome.COMMITTED
            elif (outcome := _read_marker(header, records[position : position + header.size_bytes])) is not None:
                aborting.discard(header.producer_id)
        batches.append((header, outcome))
    return batches


def _read_marker(header: BatchHeader, batch: memoryview) -> FetchedOutcome | None:
    """Return None for a control batch of another type."""
    if not header.count:
        return FetchedOutcome.UNKNOWN
    try:
        marker = parse_marker(header, batch)
    except CorruptFile:
        return FetchedOutcome.UNKNOWN
    return None if marker is None else FetchedOutcome(marker.kind)


# --- Plans the markers that a mirror writes in place of those that its source has removed (ENGINE.md, "Mirroring").
# With them, the markers of a mirrored log agree with the aborted lists that came with its records. No I/O.
FetchedBatch = tuple[BatchHeader, FetchedOutcome | None]
"""A batch with the outcome of its transaction, or None outside of one. An emptied marker has UNKNOWN."""


class SubstituteMarker(NamedTuple):
    """A transaction marker that a mirror writes in place of one that its source has removed.

    It replaces the fetched batch that has its offset, if there is one.
    """

    offset: int
    producer_id: int
    outcome: FetchedOutcome


def settle_outcomes(
    stored: Mapping[Transaction, FetchedOutcome],
    batches: Sequence[FetchedBatch],
    listed: Sequence[Transaction],
    log_end: int,
    in_source: Collection[Transaction],
) -> dict[Transaction, FetchedOutcome]:
    """Return the outcomes of the open transactions: those *stored*, completed from a response and its aborted list.

    The source still has a batch of those *in_source*, so it lists them if they are aborted.
    """
    first_listed, settled = dict(sorted(listed, reverse=True)), dict(stored)
    for key, outcome in stored.items():
        producer_id, first = key
        if first_listed.get(producer_id, log_end) < (log_end if outcome is FetchedOutcome.UNKNOWN else first + 1):
            settled[key] = FetchedOutcome.ABORTED
        elif outcome is FetchedOutcome.UNKNOWN:
            settled[key] = FetchedOutcome.COMMITTED if key in in_source else _follow(producer_id, batches, log_end)
    return settled


def _follow(producer_id: int, batches: Sequence[FetchedBatch], log_end: int) -> FetchedOutcome:
    """Return the outcome of the producer's next batch, or ABORTED if a marker before it may have been removed."""
    for header, outcome in batches:
        is_next = outcome is not None and header.producer_id == producer_id
        if header.base_offset > log_end or is_next:
            return (
                FetchedOutcome.COMMITTED
                if (header.base_offset, outcome) == (log_end, FetchedOutcome.COMMITTED)
                else FetchedOutcome.ABORTED
            )
        log_end = header.next_offset
    return FetchedOutcome.UNKNOWN


def _find_doubtful(
    outcomes: Mapping[int, FetchedOutcome],
    batches: Sequence[FetchedBatch],
    listed: Sequence[Transaction],
    log_end: int,
    continuing: Collection[int],
) -> list[int]:
    """Return the producers whose marker the source may have removed, the most urgent first.

    The source keeps a marker while it has a batch of the transaction, and lists the transaction if that is aborted.
    """
    following = {batch[0].producer_id: batch for batch in reversed(batches) if batch[1] is not None}
    still_listed = {producer_id for producer_id, first in listed if first < log_end}
    ranks = {}
    for producer_id, outcome in outcomes.items():
        header, following_outcome = following.get(producer_id, (None, None))
        if header is None:
            has_marker = producer_id in (still_listed if outcome is FetchedOutcome.ABORTED else continuing)
            if not has_marker:
                ranks[producer_id] = (2 + outcome, 0)
        elif following_outcome not in (outcome, FetchedOutcome.UNKNOWN):
            ranks[producer_id] = (outcome, header.base_offset)
    return sorted(ranks, key=ranks.__getitem__)


class MarkerPlan:
    """The markers and the new outcomes of one response. Raises UnsupportedBatch if no marker fits where one must be.

    *outcomes* has the open transactions by producer id, oldest first. *lacks_offsets* is from the previous plan.
    The source is known to have the markers of the *continuing* producers. An earlier one would split a transaction.
    """

    def __init__(
        self,
        outcomes: Mapping[int, FetchedOutcome],
        batches: Sequence[FetchedBatch],
        listed: Sequence[Transaction],
        log_end: int,
        *,
        topic: str,
        lacks_offsets: bool,
        continuing: Collection[int] = (),
    ) -> None:
        self._topic = topic
        self.markers: list[SubstituteMarker] = []
        self.aborted: dict[Transaction, FetchedOutcome] = {}
        """The aborted transactions that begin in the response."""
        self.lacks_offsets = lacks_offsets
        """Whether offsets were missing, but too few for all transactions whose marker may have been among them."""
        self._open = dict(outcomes)
        self._doubtful = _find_doubtful(outcomes, batches, listed, log_end, continuing)
        free = log_end
        for header, outcome in batches:
            if free < header.base_offset:
                self.lacks_offsets = True
                for offset, producer_id in zip(range(free, header.base_offset), list(self._doubtful), strict=False):
                    self._end(producer_id, offset)
            free = header.next_offset
            if outcome is not None:
                self._add(header, outcome)
        self.lacks_offsets &= bool(self._doubtful)

    def _end(self, producer_id: int, offset: int) -> None:
        self.markers.append(SubstituteMarker(offset, producer_id, self._open.pop(producer_id)))
        if producer_id in self._doubtful:
            self._doubtful.remove(producer_id)

    def _add(self, header: BatchHeader, outcome: FetchedOutcome) -> None:
        producer_id = header.producer_id
        known = self._open.get(producer_id)
        if known is None and header.control:
            if self.lacks_offsets and self._doubtful:  # this marker ends nothing
                self._end(self._doubtful[0], header.last_offset)
        elif known is None:
            self._open[producer_id] = outcome
            if outcome is FetchedOutcome.ABORTED:
                self.aborted[producer_id, header.base_offset] = outcome
        elif known is outcome is not FetchedOutcome.UNKNOWN:
            if header.control:
                del self._open[producer_id]
        elif header.control or outcome is FetchedOutcome.ABORTED or not header.count:
            self._end(producer_id, header.last_offset)
        else:
            raise UnsupportedBatch(
                f"the source has removed the marker of an aborted transaction of producer {producer_id}, and no offset "
                f"is free for another one before that producer's committed records at offset {header.base_offset}; "
                f"run {format_topic_command('refetch', self._topic)}"
            )


# --- Ends a mirrored log before offsets that it has lost, so that they are fetched again (ENGINE.md, "Lost files").
def rewind_log(target: Log, offset: int, seed: SeedFiles | None) -> None:
    """Quarantine the segments from *offset* on, which is in a gap, and continue there. *seed* is the bucket's state if
    that ends at *offset*. Event loop thread only.

    After CorruptFile or OSError nothing has changed. After StorageFailed, a restart finishes the work.
    """
    if seed is not None:
        producers = parse_remote_snapshot(seed.snapshot, target._context.clock.now_ms())
    elif offset <= target.log_start:
        producers = ProducerStateManager()
    else:
        producers = load_producers_at(target.directory, offset)
    fields = {"partition": str(target.name), "start": offset, "stop": target.log_end}
    log.warning("fetching offsets again, because the disk has lost some of them", extra=fields)
    try:
        _replace_tail(target, offset, producers)
    except (CorruptFile, DiskFull, OSError) as error:
        target.failed = f"cannot quarantine the segments from offset {offset} on: {error}"
        raise StorageFailed(target.failed) from error
    target._producers = producers
    target._outcomes = None
    target.log_end = offset
    target.high_watermark = min(target.high_watermark, offset)
    target._update_last_stable()
    target.durability.rewind(offset)
    target.last_stable = min(target.last_stable, target._stable)
    target._update_visible_offsets()


def _replace_tail(target: Log, offset: int, producers: ProducerStateManager) -> None:
    """Work from the newest segment back, so that a crash leaves a log that merely ends earlier."""
    context, segments = target._context, target._segments
    kept = [segment for segment in segments if segment.base < offset]
    write_inventory(context.disk, target.directory, zip(kept[:-1], (later.base for later in kept[1:]), strict=True))
    for segment in reversed(segments.since(len(kept))):
        context.indexes.forget(segment)
        segment.handle.drop()
        target._snapshots.forget(segment.base)
        for path in segment.files():
            if path_exists(path) and path.suffix in (Suffix.INDEX, Suffix.TIME_INDEX):
                context.disk.unlink(path)  # they can be rebuilt, and are large while they are preallocated
            elif path_exists(path):
                context.set_aside.move(target.name, path)
    context.disk.fsync_dir(target.directory)
    target._gaps.forget_found_from(offset)
    target._epoch_cache.cut_end(offset)
    target._epoch_cache.note(target.leader_epoch, offset)
    target._epoch_cache.save()
    fresh = new_segment(segments.active, offset, context.fds, context.disk, target.settings)
    target._snapshots.write(offset, producers)
    segments.replace_from(len(kept), fresh)
    if kept:
        kept[-1].view = None
        context.indexes.forget(kept[-1])  # its transaction index may have the aborts of the lost segment
    write_inventory(context.disk, target.directory, segments.ranges())
