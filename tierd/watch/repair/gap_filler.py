"""Uploads records kept on this broker that the partition's leader will not upload (PROTOCOLS.md, "Filling gaps").

This happens if the leader's tierd was down for longer than Kafka's retention, if a partition was reassigned or deleted
during a bucket outage, or if the cluster is gone.
"""

import asyncio
import logging
import os
import random
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from enum import Enum
from functools import partial
from pathlib import Path

from tierd.base.errors import TierdError
from tierd.base.files import path_exists
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.base.offset_ranges import Span, covers, intersect, merge_spans, uncovered
from tierd.base.text import counted
from tierd.reader.catalog.catalog import IN_MEMORY, Catalog
from tierd.reader.catalog.overlap_resolution import OverlapCriteria, select_segments
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.segment_loader import list_partition, load_rows, row_from_head, to_head_entry
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.inventory.head_summary import HeadSummary
from tierd.remote.errors import ClaimLost
from tierd.remote.format.failures import Operation
from tierd.remote.format.head_pages import HeadEntry
from tierd.remote.format.heads import ALL_OFFSETS, Gap, Head, read_head, update_head
from tierd.remote.format.node_reports import read_recovery_points
from tierd.remote.format.notices import UnverifiedOffsets, UnverifiedReason
from tierd.remote.format.topic_files import is_displaced
from tierd.remote.object_keys import SegmentName
from tierd.remote.transfer.priority import Priority
from tierd.storage.format import file_names
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.view import SegmentView
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.upload.archive_history import ArchiveHistory
from tierd.tiering.upload.batch_validator import open_log
from tierd.tiering.upload.runner import must_stop
from tierd.tiering.upload.segment_slice import ConfirmedPrefix, KafkaLog
from tierd.tiering.upload.segment_slicer import SegmentSlicer
from tierd.tiering.upload.segment_uploader import SegmentUploader, UploadResources, WriterIdentity
from tierd.watch.broker_state import BrokerState
from tierd.watch.bucket_owner_check import require_unclaimed
from tierd.watch.kafka_checkpoints import read_epochs
from tierd.watch.leader.due_uploads import build_view, segment_spanning
from tierd.watch.leader.upload_checks import CompactionCheck, find_skipped
from tierd.watch.model.head_coverage import (
    ErasedRecords,
    LastRecord,
    are_in_order,
    describe_first_head,
    has_other_history,
    is_batch_full,
    is_divergent,
    list_with_gaps,
    missing_ranges,
    unrecorded_gaps,
    with_begun_at,
    with_entries,
    with_entry_epochs,
    with_gaps,
    with_lower_log_start,
)
from tierd.watch.model.replicas import EndOffsets, FirstUpload, PinnedSegments, Replica, Subscription
from tierd.watch.pins.erased_pins import ErasedPins, ReusedArchive
from tierd.watch.pins.pin_store import PinStore
from tierd.watch.pins.pinned_epochs import read_history, select_contiguous
from tierd.watch.pins.release_check import DroppedPins
from tierd.watch.pins.stranded_pins import UnconnectedPins
from tierd.watch.repair.pin_destinations import Destination, FillPlan, PinDestinations, plan_fill

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class GapFiller:
    """Uploads records of one partition that the bucket lacks and that only this instance's pinned segments may have.

    Blocking. After a TierdError or OSError, a repeated call resumes.
    """

    context: TiererContext
    resources: UploadResources
    on_copied: Callable[[int], None]
    """Receives the size of each uploaded segment."""
    choose_log_start: Callable[[TopicPartition, PartitionId, int], int]
    """See `ArchiveScope`."""
    name: TopicPartition
    part: PartitionId
    kafka_log: KafkaLog
    first_start: int = 0
    """See `FirstStartOffsets`."""
    discarded: Sequence[Span] = ()
    """The offsets of this node's confirmed pins that an election has discarded from the partition."""

    def fill(self, pinned: PinnedSegments, *, beyond_end: bool, within: Span = (0, ALL_OFFSETS)) -> list[Span]:
        """Upload the batches of *pinned* that start *within* a range and that the bucket lacks (see `missing_ranges`).

        It may only have stable segments and confirmed prefixes. Return the offsets that were left out, because they may
        be of another history than the archive.
        """
        bucket, part = self.context.bucket, self.part
        if not (held := intersect(pinned.spans, *(_find_next_batch(pinned, offset) for offset in within))):
            return []
        stored = read_head(bucket.store, bucket.keys, self.name.topic, part.topic_id, part.partition)
        head = self._first_head(max(held[0][0], self.first_start)) if stored is None else stored.head
        find_missing = partial(missing_ranges, held=held, beyond_end=beyond_end, first_start=self.first_start)
        if self._is_foreign(head) and find_missing(head):
            head = self._adopt_imported(head)
        unconnected: list[Span] = []
        while missing := [rest for span in find_missing(head) for rest in uncovered(unconnected, *span)]:
            archived = self._list_archived(head, missing[0][0])
            start, stop = _align_to_batches(head, pinned, missing[0])
            plan = self._plan(head, pinned, archived, (start, stop))
            if plan.unverified is not None:
                self._store_unverified(plan.unverified, UnverifiedReason.CONTINUITY)
            if plan.reservation is not None:
                head = self._update_head(head, partial(_with_filling, head.filling, plan.reservation))
                continue
            stop = self._find_divergence(head, pinned, archived, (start, plan.stop))
            if start < stop:
                head = self._fill_batch(head, pinned, archived, (start, stop))
            else:
                unconnected.append(missing[0])
        return unconnected

    def fill_displaced(
        self, destination: Destination | None, pinned: PinnedSegments, origin: PartitionId
    ) -> list[Span]:
        """Like `fill`, but to a displaced topic of *origin*, whose erasures of keys apply to it."""
        if destination is None:
            return []
        list_erasures = self.resources.list_key_erasures
        resources = replace(self.resources, list_key_erasures=lambda part: list_erasures(part) + list_erasures(origin))
        filler = replace(self, resources=resources, name=destination.name, part=destination.part, first_start=0)
        return filler.fill(pinned, beyond_end=True, within=destination.span)

    def record(self, dropped: Sequence[Gap]) -> None:
        """Record in the head why the *dropped* offsets are missing, to the extent that they still are."""
        self._update_head(None, lambda current: with_gaps(current, dropped))

    def _plan(self, head: Head, pinned: PinnedSegments, archived: Sequence[RemoteSegment], span: Span) -> FillPlan:
        """A displaced topic has only one history."""
        if span[0] >= span[1] or is_displaced(head.topic, head.topic_id):
            return FillPlan(span[1])
        run = select_contiguous(pinned.closed, span[0])
        epochs = read_history(pinned.directory, run, read_epochs(pinned.directory))
        continues = covers(merge_spans([*pinned.spans, *self.discarded]), span[1], span[1] + 1)
        return plan_fill(head, archived, epochs, span, continues=continues)

    def _find_divergence(
        self, head: Head, pinned: PinnedSegments, archived: Sequence[RemoteSegment], span: Span
    ) -> int:
        """Return the start of the first segment in *span* that contradicts the head or the archive, or else its end."""
        if is_displaced(head.topic, head.topic_id):
            return _find_out_of_order(pinned, archived, span)
        for segment in pinned.closed:
            start, stop = max(span[0], segment.base), min(span[1], segment.next_base)
            if start < stop and self._is_divergent(pinned.directory, replace(segment, next_base=stop), head, archived):
                return start
        return span[1]

    def _check_compaction(
        self, head: Head, pinned: PinnedSegments, archived: Sequence[RemoteSegment], span: Span
    ) -> None:
        earlier = [segment for segment in archived if segment.size_bytes and segment.base < span[0]]
        if not earlier or not self.kafka_log.may_be_compacted:
            return
        now_ms = self.context.clock.now_ms()
        check = CompactionCheck(self.context.bucket, self.part, self.kafka_log, earlier[-1].append_ms, now_ms)
        is_end = span[0] >= (head.copied_to or 0)
        removed = check.find_removed(pinned.directory, pinned.closed, span, earlier[0], is_end=is_end)
        if removed is not None:
            self._store_unverified(removed, UnverifiedReason.TOMBSTONES)

    def _check_discarded_values(self, head: Head, pinned: PinnedSegments, span: Span) -> None:
        """Like `UploadChecks.check_discarded_values`. A follower can have been truncated by the last election too."""
        if not self.kafka_log.may_be_compacted:
            return
        epochs = (*head.lineage, *read_epochs(pinned.directory))  # retention can have raised an epoch's start in either
        last_start = min(epochs, key=lambda entry: (-entry.epoch, entry.start)).start if epochs else 0
        skipped = find_skipped(pinned.directory, pinned.closed, (span[0], min(span[1], last_start)))
        bucket = self.context.bucket
        if skipped is not None and self.part in read_recovery_points(bucket.store, bucket.keys):
            self._store_unverified(skipped, UnverifiedReason.CONTINUITY)

    def _store_unverified(self, span: Span, reason: UnverifiedReason) -> None:
        self.context.unverified.store_now(UnverifiedOffsets(self.name.topic, self.part, *span, reason))

    def _fill_batch(self, head: Head, pinned: PinnedSegments, archived: Sequence[RemoteSegment], span: Span) -> Head:
        if span[0] < head.log_start:  # lower the log start offset first, or the uploads would be deleted
            return self._update_head(head, lambda current: with_lower_log_start(current, span[0]))
        if span[0] == head.begun_at and (header := _read_spanning_batch(pinned, span[0])) is not None:
            span = header.base_offset, span[1]  # the log starts inside a batch
        entries: list[HeadEntry] = []
        for piece in self._trimmed_segments(pinned, span):
            self._check_compaction(head, pinned, archived, (piece.base, piece.next_base))
            self._check_discarded_values(head, pinned, (piece.base, piece.next_base))
            entries.append(self._upload(pinned.directory, piece, head, entries))
            self.on_copied(entries[-1].size_bytes)
            if is_batch_full([entry.size_bytes for entry in entries]):
                break
        fields = {"partition": str(self.name), "start": span[0], "stop": entries[-1].next_base}
        log.info("uploaded pinned records that the leader does not have", extra=fields)

        def add_entries(latest: Head) -> Head:
            # A new leader has made its own decision about these segments, and may have started to delete them.
            filled = with_entries(latest, entries if latest.epoch == head.epoch else ())
            return with_entry_epochs(filled) if is_displaced(head.topic, head.topic_id) else filled

        return self._update_head(head, add_entries)

    def _trimmed_segments(self, pinned: PinnedSegments, span: Span) -> Iterator[SegmentView]:
        """Yield the segments that cover *span*, sliced to fit."""
        start, end = span
        for segment in pinned.closed:
            stop = min(segment.next_base, end)
            if not segment.base <= start < stop:
                continue
            is_whole = (start, stop) == (segment.base, segment.next_base) and not isinstance(segment, ConfirmedPrefix)
            if is_whole and not _has_torn_batch(pinned.directory, segment):
                yield segment
            else:
                yield SegmentSlicer(pinned.directory, segment).slice(start, stop)
            start = stop

    def _upload(self, directory: Path, segment: SegmentView, head: Head, added: Sequence[HeadEntry]) -> HeadEntry:
        """Upload without a catalog row. The leader loads committed segments and sweeps incomplete ones.

        *added* are committed, but not in the head yet.
        """
        context, piece = self.context, PinnedSegments(directory, (segment,))
        ends = EndOffsets(high_watermark=segment.next_base, last_stable=segment.next_base, leader_epoch=head.epoch)
        settings = context.options.topics.resolve(self.name.topic, adopted=True)
        view = build_view(self.name, self.part, piece, ends, settings, head.log_start, self.kafka_log)
        covering = partial(self._find_segment, (*head.entries, *added))
        with closing(Catalog.open(IN_MEMORY)) as scratch:
            uploader = SegmentUploader(
                replace(self.resources, catalog=scratch),
                WriterIdentity(epoch=head.epoch, incarnation=None),
                view,
                segment,
                stopping=partial(must_stop, context, view, segment),
                history=ArchiveHistory(context.bucket, context.clock, view, segment, covering),
            )
            return to_head_entry(uploader.run())

    def _find_segment(self, entries: Iterable[HeadEntry], offset: int) -> RemoteSegment | None:
        if (entry := next((entry for entry in entries if entry.base <= offset < entry.next_base), None)) is None:
            return None
        name = SegmentName(self.name.topic, self.part.topic_id, self.part.partition, entry.base, entry.segment_id)
        return row_from_head(self.context.bucket.keys, name, entry).remote

    def _list_archived(self, head: Head, gap_start: int) -> list[RemoteSegment]:
        """Return the authoritative segments. From the gap on, they include those that the head does not list."""
        bucket, named = self.context.bucket, {entry.segment_id for entry in head.entries}
        start = max((entry.next_base for entry in head.entries if entry.next_base <= gap_start), default=0)
        listed = list_partition(bucket, self.name.topic, self.part, start)
        rows = load_rows(bucket, (found for found in listed if found.name.segment_id not in named), head)
        return [row.remote for row in select_segments(rows, OverlapCriteria.of(head, ())).authoritative]

    def _is_divergent(
        self, directory: Path, segment: SegmentView, head: Head, archived: Sequence[RemoteSegment]
    ) -> bool:
        if (last := _read_last_record(directory, segment.base, segment.next_base)) is None:
            return False
        return is_divergent(head.lineage, *last) or has_other_history(
            head, archived, read_epochs(directory), segment.next_base
        )

    def _first_head(self, first_offset: int) -> Head:
        start = self.choose_log_start(self.name, self.part, first_offset)
        head = describe_first_head(self.name, self.part, self.context.node, start)
        return self._update_head(head, lambda current: current)

    def _is_foreign(self, head: Head) -> bool:
        """Return whether the head was written outside watch mode. That of a displaced topic never has a node."""
        return head.node is None and not is_displaced(head.topic, head.topic_id)

    def _adopt_imported(self, head: Head) -> Head:
        """Continue the head of an import, which no leader has replaced, like a first head. Raises StartRefused."""
        require_unclaimed(self.context.bucket)  # `serve --recover` also writes heads without a node
        adopted = replace(with_begun_at(head), epoch=-1, node=self.context.node)
        return self._update_head(head, lambda current: adopted if current == head else current, imported=head)

    def _update_head(self, head: Head | None, change: Callable[[Head], Head], *, imported: Head | None = None) -> Head:
        """Apply *change* to the current head, or to *head* if there is none. The new incarnation alerts the leader."""

        def changed(current: Head | None) -> Head:
            if current is not None and self._is_foreign(current) and current != imported:
                raise ClaimLost(f"{self.name}: the partition's head was not written in watch mode")
            if (old := current or head) is None:
                raise TierdError(f"{self.name}: the partition's head has been deleted from the bucket")
            now_ms = self.context.clock.now_ms()
            return replace(change(old), incarnation=Uuid(os.urandom(16)), updated_ms=now_ms)

        store, keys = self.context.bucket.store, self.context.bucket.keys
        return update_head(
            store, keys, changed, topic=self.name.topic, topic_id=self.part.topic_id, partition=self.part.partition
        ).head


def _with_filling(expected: tuple[int, int] | None, last: tuple[int, int], head: Head) -> Head:
    """Reserve the end of the archive, unless another node has just done so."""
    return replace(head, filling=(last[0], last[1])) if head.filling == expected else head


def _find_out_of_order(pinned: PinnedSegments, archived: Sequence[RemoteSegment], span: Span) -> int:
    """Return the start of the first segment in *span* that would make the leader epochs decrease, or else its end.

    This is the check for a displaced topic. Its lineage is no evidence, because it was read from the pins of the first
    node to upload. If these have a gap or were compacted, an epoch can be missing or have the wrong start offset.
    """
    nonempty = (segment for segment in archived if segment.size_bytes and segment.epochs)
    known = [LastRecord(segment.next_base - 1, segment.epochs[-1].epoch) for segment in nonempty]
    for segment in pinned.closed:
        start, stop = max(span[0], segment.base), min(span[1], segment.next_base)
        last = _read_last_record(pinned.directory, segment.base, stop) if start < stop else None
        if last is None or last.offset < start:
            continue
        if not all(are_in_order(last, other) for other in known):
            return start
        known.append(last)
    return span[1]


def _read_last_record(directory: Path, base: int, stop: int) -> LastRecord | None:
    """Return the end of a segment's last batch below offset *stop*, unless it has no leader epoch."""
    with open_log(directory, base) as file:
        end = file.find_boundary(stop)
    return None if end is None or end.leader_epoch < 0 else LastRecord(end.offset - 1, end.leader_epoch)


def _align_to_batches(head: Head, pinned: PinnedSegments, span: Span) -> Span:
    """Return the part of *span* that consists of whole batches. Only the archive's first batch may begin before it."""
    start, stop = span
    if start > head.log_start or head.log_start != head.begun_at:
        start = _find_next_batch(pinned, start)
    if (header := _read_spanning_batch(pinned, stop)) is not None:
        stop = header.base_offset
    return start, stop


def _read_spanning_batch(pinned: PinnedSegments, offset: int) -> BatchHeader | None:
    if (segment := segment_spanning(pinned.closed, offset)) is None:
        return None
    with open_log(pinned.directory, segment.base) as file:
        header = file.read_header(file.find_position(offset))
    return header if header is not None and header.base_offset < offset else None


def _without_prefixes(pinned: PinnedSegments) -> PinnedSegments:
    return replace(pinned, closed=tuple(item for item in pinned.closed if not isinstance(item, ConfirmedPrefix)))


def _has_torn_batch(directory: Path, segment: SegmentView) -> bool:
    """Return whether Kafka was appending to the file when it removed the log. Only an active pin has no index."""
    was_active = not path_exists(directory / file_names.index_file(segment.base))
    return was_active and (directory / file_names.log_file(segment.base)).stat().st_size > segment.size_bytes


def _find_next_batch(pinned: PinnedSegments, offset: int) -> int:
    """Return *offset*, or the end of the pinned batch that spans it."""
    header = _read_spanning_batch(pinned, offset)
    return offset if header is None else header.next_offset


class _Delay(Enum):
    """The minimum and maximum delay before acting on a gap, in rounds of head write and bucket scan.

    The delay is random because several instances may have the records and one upload is enough. Filling comes before
    recording a loss, so that an instance that has the records acts before one that dropped them.
    """

    AS_LEADER = (0, 0)
    TO_FILL = (1, 3)
    TO_RECORD = (4, 5)


_GapKey = tuple[PartitionId, int, _Delay]
"""The partition, the first offset of the gap, and the action."""
_Work = Callable[[], None]


@dataclass(slots=True)
class GapFillScheduler:
    """Finds the gaps that this instance can fill or explain, and retries after failures. Event loop only."""

    context: TiererContext
    broker: BrokerState
    pins: PinStore
    erased: ErasedPins
    unconnected: UnconnectedPins
    dropped: DroppedPins
    inventory: BucketInventory
    filler: Callable[[TopicPartition, PartitionId], GapFiller]
    random_between: Callable[[float, float], float] = random.uniform
    _due_ms: dict[_GapKey, float] = field(default_factory=dict)
    _lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    _changes: Subscription = field(init=False)
    _leaderless: set[PartitionId] = field(default_factory=set)
    """The partitions that have pins and no known leader."""
    _with_gaps: tuple[object, set[PartitionId]] = field(default_factory=lambda: (None, set()))
    """The heads of the last scan, and those with a gap. All other active pins are left to their leaders."""
    _reused_since_ms: dict[PartitionId, int] = field(default_factory=dict)
    """By displaced topic, the monotonic time since which an active pin has had unarchived records for it."""
    _kept_to: dict[PartitionId, int] = field(default_factory=dict)
    """By displaced topic, the end of this run's uploads of reused offsets, which the last bucket scan may not show."""

    def __post_init__(self) -> None:
        self._changes = self.broker.changes.subscribe()

    async def run_once(self) -> None:
        found = self._to_fill() | self._to_record() | self._to_keep(flush=False)
        now_ms, round_ms = self.context.clock.monotonic_ms(), self.context.options.remote.round_ms
        self._due_ms = {
            gap_key: self._due_ms.get(gap_key, now_ms + round_ms * self.random_between(*gap_key[2].value))
            for gap_key in found
        }
        self.context.failures.retain(Operation.UPLOAD, found)

        async def attempt(gap_key: _GapKey, work: _Work) -> None:
            if not self._may_copy:
                return
            del self._due_ms[gap_key]
            try:
                await self._perform(work)
            except (TierdError, OSError) as error:
                fields = {"partition": str(gap_key[0]), "start": gap_key[1]}
                log.warning("cannot fill a gap in the bucket; will retry: %s", error, extra=fields)
                self._record_failure(gap_key, error)
            else:
                self.context.failures.succeeded(Operation.UPLOAD, gap_key)

        for action in _Delay:
            due = {key: work for key, work in found.items() if key[2] is action and self._due_ms[key] <= now_ms}
            await self._run_all(due, attempt)

    def _record_failure(self, gap_key: _GapKey, error: Exception) -> None:
        part = gap_key[0]
        name, head = self.pins.name_of(part), self.inventory.heads.get(part)
        topic = name.topic if name is not None else head.topic if head is not None else None
        self.context.failures.failed(Operation.UPLOAD, error, gap_key, topic=topic, partition=part.partition)

    async def fill_now(self) -> None:
        """Fill the gaps that the last bucket scan found, without the delay. Raises TierdError, OSError."""
        if self.context.held:
            await self._fill_without_delay(self._to_fill() | self._to_keep(flush=True))

    async def fill_owned_now(self, parts: Iterable[PartitionId]) -> None:
        """Fill the gaps that the catalog shows in *parts*, which this instance owns. Raises TierdError, OSError.

        A takeover leaves such a gap if a segment loses an overlap to a shorter one. The last bucket scan may be older.
        """
        found: dict[_GapKey, _Work] = {}
        for part in parts:
            name, pinned = self.pins.name_of(part), self.pins.segments(part)
            if name is not None and pinned is not None and (missing := self._uncommitted(part, pinned.stable.spans)):
                fill = partial(self._fill, self.filler(name, part), pinned.stable, beyond_end=False)
                found[part, missing[0][0], _Delay.TO_FILL] = fill
        await self._fill_without_delay(found)

    def _uncommitted(self, part: PartitionId, spans: Iterable[Span]) -> list[Span]:
        """Return the parts of *spans* below the remote end offset that no committed segment in the catalog has."""
        catalog, missing = self.context.catalog, []
        end, committed = catalog.copied_to(part), catalog.list_spans(part)
        for start, stop in merge_spans(spans):
            missing += uncovered(committed, start, min(stop, end))
        return missing

    async def _fill_without_delay(self, gaps: Mapping[_GapKey, _Work]) -> None:
        async def attempt(_: _GapKey, work: _Work) -> None:
            if not self._may_copy:
                raise TierdError(f"cannot upload pinned records: {self.context.paused}")
            await self._perform(work)

        await self._run_all(gaps, attempt)

    async def _perform(self, work: _Work) -> None:
        """The unverified ranges go first, because the pins may have records that Kafka has never acknowledged."""
        await self.context.unverified.flush()
        await self.context.blocking(work, Priority.BULK)

    async def wait_until_idle(self) -> None:
        """Wait for the uploads in progress."""
        async with self._lock:
            return

    def list_first_uploads(self) -> list[FirstUpload]:
        """Return the partitions without a head whose pins this instance is waiting to upload in place of a leader."""
        found = []
        for part, start, action in self._due_ms:
            is_first = part not in self.inventory.heads and self.pins.origin_of(part) is None
            if action is _Delay.TO_FILL and is_first and (name := self.pins.name_of(part)) is not None:
                found.append(FirstUpload(name, part, max(start, self.pins.first_starts.of(part))))
        return found

    def notes(self) -> list[str]:
        due = ((part, start) for part, start, action in self._due_ms if action is _Delay.TO_FILL)
        parts = {part for part, start in due if not self.unconnected.is_left_out(part, start)}
        names = sorted(str(name) for name in map(self.pins.name_of, parts) if name is not None)
        others = f" and {counted(len(names) - 1, 'other partition')}" if names[1:] else ""
        return [f"{names[0]}{others}: this node will upload pinned records in place of a leader"] if names else []

    @property
    def _may_copy(self) -> bool:
        return self.context.held and self.context.paused is None

    async def _run_all(
        self, due: Mapping[_GapKey, _Work], attempt: Callable[[_GapKey, _Work], Awaitable[None]]
    ) -> None:
        """Pass the work of different partitions to *attempt*, in parallel. Each reads its partition's complete head."""
        if due:
            async with self._lock:
                at_once = self.inventory.count_at_once(part for part, _, _ in due)
                limit = min(at_once, self.context.options.remote.copy_limit or at_once)
                await self.context.bucket.transfers.for_each(due, lambda key: attempt(key, due[key]), limit)

    def _to_fill(self) -> dict[_GapKey, _Work]:
        with self._changes.take() as parts:
            self._leaderless -= parts
            self._leaderless |= {part for part in parts if self.pins.has_pins(part) and self.broker.is_leaderless(part)}
        if (heads := self.inventory.heads) is not self._with_gaps[0]:
            self._with_gaps = heads, list_with_gaps(heads)
        found: dict[_GapKey, _Work] = {}
        for part in {*self.pins.parts, *self._leaderless, *self._with_gaps[1]}:
            name, head = self.pins.name_of(part), self.inventory.heads.get(part)
            if name is None or not self.broker.is_selected(name.topic):
                continue
            if (pinned := self._find_confirmed(name, part, head)) is None:
                continue
            is_leaderless, origin = self.broker.is_leaderless(part), self.pins.origin_of(part)
            held = intersect(
                pinned.spans, 0 if origin is None else self.erased.find_erased_end(part, None), ALL_OFFSETS
            )
            if head is None:
                missing = held if is_leaderless else []
            else:
                first_start = self.pins.first_starts.of(part)
                missing = missing_ranges(head, held, beyond_end=is_leaderless, first_start=first_start)
            if not missing:
                continue
            filler = self.filler(name, part)
            if origin is None:
                delay = _Delay.AS_LEADER if part in self.pins.final_logs else _Delay.TO_FILL
                found[part, missing[0][0], delay] = partial(self._fill, filler, pinned, beyond_end=is_leaderless)
            else:
                found[part, missing[0][0], _Delay.TO_FILL] = partial(self._fill_discarded, filler, origin, pinned)
        self.unconnected.retain({part for part, _, _ in found})
        return found

    def _fill(self, filler: GapFiller, pinned: PinnedSegments, *, beyond_end: bool) -> None:
        """Fill the partition's gaps from *pinned*, and record what was left out. Blocking."""
        filler = replace(filler, discarded=self.pins.list_discarded(filler.part))
        left_out, head = filler.fill(pinned, beyond_end=beyond_end), self.inventory.heads.get(filler.part)
        passed_to = ALL_OFFSETS if not beyond_end else 0 if head is None else head.end_offset
        self.unconnected.record(filler.part, left_out, passed_to)

    def _fill_discarded(self, filler: GapFiller, origin: PartitionId, pinned: PinnedSegments) -> None:
        """Upload vouched pins that an election discarded from *origin*, except what was erased there. Blocking."""
        epochs = self.erased.read_epochs(filler.part, None)
        destinations = PinDestinations(self.context.bucket, filler.name, origin, epochs, self.context.now_ms())
        destination = destinations.prepare_discarded(filler.part, pinned.closed[-1].next_base)
        if refused := filler.fill_displaced(destination, pinned, origin):
            raise TierdError(
                f"{filler.name}: the pinned records from offset {refused[0][0]} on contradict the leader epochs of "
                f"their displaced topic, so they stay in {pinned.directory}"
            )

    def _to_keep(self, *, flush: bool) -> dict[_GapKey, _Work]:
        """Find the unarchived records at erased offsets. With *flush*, those of an active segment are due at once."""
        found: dict[_GapKey, _Work] = {}
        before, self._reused_since_ms = self._reused_since_ms, {}
        now_ms = self.context.clock.monotonic_ms()
        for part in self.inventory.erased_heads:
            name, replica = self.pins.name_of(part), self.broker.replicas.get(part)
            if name is None or not self.broker.is_selected(name.topic):
                continue
            max_age_ms = self.context.options.topics.resolve_watched(name.topic).tierd_archive_max_age_ms
            is_leader = replica is not None and self.broker.leads(replica)
            for archive in self.erased.find_reused(part, replica):
                if (pinned := self._list_confirmed(part)) is None or self._find_unkept(archive, pinned) is None:
                    continue
                since_ms = self._reused_since_ms[archive.part] = before.get(archive.part, now_ms)
                is_old = max_age_ms is not None and now_ms >= since_ms + max_age_ms
                is_complete = pinned.closed[-1].next_base >= archive.reused.stop or self.broker.is_leaderless(part)
                due = pinned if flush or is_old or is_complete else _without_prefixes(pinned)
                if (start := self._find_unkept(archive, due)) is not None:
                    filler = self.filler(name, part)
                    work = partial(self._keep_reused, filler, replica, archive, due)
                    found[archive.part, start, _Delay.AS_LEADER if is_leader else _Delay.TO_FILL] = work
        return found

    def find_reused_end(self, replica: Replica, known: ErasedRecords | None) -> int | None:
        """Return the erased offset from which the replica's new records are not archived, or None if there is none."""
        for part, reused in self.erased.find_reused(replica.id, replica, known):
            head = self.inventory.heads.get(part)
            end = max(reused.start, self._kept_to.get(part, 0), 0 if head is None else head.copied_to or 0)
            if end < reused.stop:
                return end
        return None

    def _find_unkept(self, archive: ReusedArchive, pinned: PinnedSegments) -> int | None:
        """Return the first offset of *pinned* that the *archive* lacks."""
        head = self.inventory.heads.get(archive.part)
        held = intersect(pinned.spans, archive.reused.start, archive.reused.stop)
        missing = held if head is None else missing_ranges(head, held, beyond_end=True)
        return missing[0][0] if missing else None

    def _keep_reused(
        self, origin: GapFiller, replica: Replica | None, expected: ReusedArchive, pinned: PinnedSegments
    ) -> None:
        """Upload the new records at erased offsets that *expected* describes, unless they were erased too. Blocking."""
        epochs = self.erased.read_epochs(origin.part, replica)
        destinations = PinDestinations(self.context.bucket, origin.name, origin.part, epochs, self.context.now_ms())
        if (destination := destinations.prepare_reused(expected.reused.epoch)) is not None:
            origin.fill_displaced(destination, pinned, origin.part)
            self._kept_to[destination.part] = min(pinned.closed[-1].next_base, destination.span[1])
        self._reused_since_ms.pop(expected.part, None)

    def _find_confirmed(
        self, name: TopicPartition, part: PartitionId, head: HeadSummary | None
    ) -> PinnedSegments | None:
        """Return the stable segments and the confirmed prefixes, except those that a leader has yet to reach."""
        may_pass_end = self.broker.is_leaderless(part)
        if may_pass_end and self.broker.is_led_elsewhere(name.topic, part):
            return self._list_confirmed(part, 0 if head is None else head.copied_to or 0)
        return self._list_confirmed(part)

    def _list_confirmed(self, part: PartitionId, prefixes_to: int = ALL_OFFSETS) -> PinnedSegments | None:
        """Return the stable segments, and the confirmed prefixes that end at or below *prefixes_to*."""
        closed, tail = self.pins.segments(part), self.pins.tail(part)
        if tail is None:
            return None
        prefixes = (prefix for prefix in tail.prefixes if prefix.next_base <= prefixes_to)
        segments = [*(() if closed is None else closed.stable.closed), *prefixes]
        return PinnedSegments(tail.directory, tuple(sorted(segments, key=lambda segment: segment.base)))

    def _to_record(self) -> dict[_GapKey, _Work]:
        found: dict[_GapKey, _Work] = {}
        for part, head in self.inventory.heads.items() if self.dropped else ():
            gaps = self.dropped.of(part)
            if missing := unrecorded_gaps(head, gaps):
                filler = self.filler(TopicPartition(head.topic, head.partition), part)
                found[part, missing[0].start, _Delay.TO_RECORD] = partial(filler.record, gaps)
            elif gaps and max(gap.stop for gap in gaps) <= (head.copied_to or 0):
                self.dropped.forget(part)
        return found
