"""Keeps the archived records that a truncation in Kafka has displaced (remote/PROTOCOLS.md, "Displaced records").

They are copied to a topic of their own before the partition's head drops them. All progress is in the bucket, so any
later leader resumes an interrupted copy. Blocking.
"""

import logging
import os
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from typing import Any

from tierd.base.errors import CorruptFile, RemoteUnavailable, TierdError
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.base.offset_ranges import covers, uncovered
from tierd.base.text import format_topic_command
from tierd.config.topic_settings import MIB
from tierd.reader.catalog.overlap_resolution import epoch_at
from tierd.reader.catalog.partition_loader import LoadedPartition
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.schema import CatalogSegment
from tierd.reader.catalog.segment_loader import to_head_entry
from tierd.remote.crc import crc32c
from tierd.remote.errors import ClaimLost, NotFound, ObjectArchived, TransferCorrupted
from tierd.remote.format.documents import retry_if_corrupt
from tierd.remote.format.heads import Gap, Head, load_head, load_head_as, update_head, with_erased_to
from tierd.remote.format.notices import Displacement, Notice, create_notice, list_notices, read_notices
from tierd.remote.format.rewrites import RewriteState, is_rewritten
from tierd.remote.format.segment.manifest import replace_topic
from tierd.remote.format.topic_files import TopicFile, displaced_id, displaced_name, put_topic, read_topic
from tierd.remote.format.views import EpochStart
from tierd.remote.object_keys import NoticeKey, ObjectKind, SegmentName
from tierd.remote.store import PART_BYTES, ObjectInfo
from tierd.remote.stores.factory import Bucket
from tierd.remote.transfer.priority import Priority
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.erase.topic_objects import TopicObjects
from tierd.watch.model.head_coverage import is_batch_full, is_divergent

log = logging.getLogger(__name__)

_NEVER_ARCHIVED = "not in the bucket when Kafka truncated its log"


@dataclass(frozen=True, slots=True, kw_only=True)
class DisplacedRecords:
    """The unexpired records of a partition's archive that Kafka's log no longer has."""

    name: TopicPartition
    part: PartitionId
    start: int
    """The first displaced offset. The first segment may also have earlier ones, which are valid or expired."""
    rows: tuple[CatalogSegment, ...]
    """Ascending, and not empty."""
    preceding: tuple[CatalogSegment, ...]
    """The unexpired segments before them."""
    election_epoch: int
    """The first leader epoch that the archive did not know."""
    head: Head | None
    """The partition's head before the takeover."""

    @property
    def stop(self) -> int:
        return self.rows[-1].remote.next_base

    @property
    def last_segment_id(self) -> Uuid:
        return self.rows[-1].remote.segment_id

    @property
    def size_bytes(self) -> int:
        return sum(row.remote.log_bytes for row in self.rows)


def find_displaced(
    name: TopicPartition,
    part: PartitionId,
    head: Head | None,
    archived: Sequence[CatalogSegment],
    diverges_at: int,
    epochs: Sequence[EpochStart],
) -> DisplacedRecords | None:
    """Return the live and kept records of the *archived* segments from *diverges_at* on, or None if there are none.

    *head* must have the stored log start offset. *epochs* are the new leader's.
    """
    stored_from = 0 if head is None else head.stored_from
    start = max(diverges_at, stored_from)
    rows = tuple(row for row in archived if row.remote.next_base > start)
    if not any(row.remote.size_bytes for row in rows):
        return None
    history = head.lineage if head is not None and head.lineage else rows[-1].remote.epochs
    known_epoch = history[-1].epoch if history else -1
    return DisplacedRecords(
        name=name,
        part=part,
        start=max(start, rows[0].remote.base),
        rows=rows,
        preceding=tuple(row for row in archived if stored_from < row.remote.next_base <= start),
        election_epoch=next((entry.epoch for entry in epochs if entry.epoch > known_epoch), epochs[-1].epoch),
        head=head,
    )


@dataclass(frozen=True, slots=True)
class DisplacedKeeper:
    """Copies displaced records to their topic. Usable from any thread.

    *now_ms* returns the bucket's time. *check_stop* raises a TierdError if nothing may be uploaded any more.
    """

    bucket: Bucket
    now_ms: Callable[[], int]
    check_stop: Callable[[], None] = lambda: None

    def keep(self, records: DisplacedRecords) -> None:
        """Return once a displaced topic has the *records*, or they have expired or been erased there.

        Raises RemoteUnavailable, ClaimLost and other TierdErrors. A repeated call resumes.
        """
        earlier = self.find_earlier_attempt(records)
        kept = (earlier and earlier.displaced) or self._begin(records)
        head = self._update_head(records, kept, ())
        listed = {entry.segment_id for entry in head.entries}
        # An earlier leader may have begun at a lower offset, because its log differed from this one's.
        missing = [row for row in (*records.preceding, *records.rows) if row.remote.segment_id not in listed]
        for batch in _split_into_batches([row for row in missing if row.remote.next_base > head.log_start]):
            if not (wanted := [row for row in batch if row.remote.next_base > head.erased_end]):
                continue
            self._copy(wanted, kept)
            head = self._update_head(records, kept, wanted)
            if wanted[0].remote.base < head.erased_end:  # the erasure may have listed the folder before the copy
                spared = {entry.segment_id for entry in head.entries}
                part = PartitionId(kept.topic_id, head.partition)
                TopicObjects(self.bucket, kept.topic).erase(part, head.erased_end, (), spared)

    def find_kept(
        self,
        name: TopicPartition,
        part: PartitionId,
        superseded: Sequence[CatalogSegment],
        epochs: Sequence[EpochStart],
    ) -> set[Uuid]:
        """Return the ids of the *superseded* segments whose records are all displaced, and were copied.

        *epochs* are the leader's. Raises RemoteUnavailable.
        """
        remotes = (row.remote for row in superseded if row.remote.epochs)
        discarded = [remote for remote in remotes if is_divergent(epochs, remote.base, remote.epochs[0].epoch)]
        found: set[Uuid] = set()
        for notice, head in self._read_displacements(name, part) if discarded else ():
            expired_to = min(head.log_start, notice.stop)
            found.update(
                remote.segment_id
                for remote in discarded
                if _has_records_of(head, remote) or notice.start < remote.next_base <= expired_to
            )
        return found

    def find_unrestored_prefix(self, head: Head, loaded: LoadedPartition) -> tuple[CatalogSegment, int] | None:
        """Return the segment that the last truncation has split and the end of its valid records, unless they are back.

        *head* is the partition's. Its leader may have crashed or been replaced before it uploaded them again.
        """
        end = max([head.log_start, head.copied_to or 0, *(row.remote.next_base for row in loaded.authoritative[-1:])])
        if not (following := {row.remote.segment_id: row for row in loaded.superseded if row.remote.base == end}):
            return None
        found = self._read_displacements(
            TopicPartition(head.topic, head.partition), PartitionId(head.topic_id, head.partition)
        )
        applied = [(notice, kept) for notice, kept in found if kept.epoch <= head.epoch and kept.entries]
        if not applied:
            return None
        notice, kept = max(applied, key=lambda item: (item[1].epoch, -item[0].start))
        row = following.get(kept.entries[0].segment_id)
        return None if row is None or row.remote.base >= notice.start else (row, notice.start)

    def _read_displacements(self, name: TopicPartition, part: PartitionId) -> Iterator[tuple[Notice, Head]]:
        """Yield the partition's notices of displaced segments, each with the head of its displaced topic."""
        for notice in read_notices(self.bucket.store, self.bucket.keys, name.topic, part):
            kept = notice.displaced
            if kept is None or kept.last_segment_id is None:
                continue
            if (head := self._read_head(kept, part)) is not None:
                yield notice, head

    def find_earlier_attempt(self, records: DisplacedRecords) -> Notice | None:
        """Return the notice of a copy that was begun for the same log, and that includes the *records*."""
        for notice in read_notices(self.bucket.store, self.bucket.keys, records.name.topic, records.part):
            kept = notice.displaced
            if kept is not None and kept.last_segment_id == records.last_segment_id and notice.start <= records.start:
                return notice
        return None

    def _begin(self, records: DisplacedRecords) -> Displacement:
        """Create the displaced topic, its head and the notice, in this order."""
        name, part = records.name, records.part
        kept = self._choose_topic(records)
        write_displaced_topic_file(self.bucket, name.topic, part, kept, records.rows[0].remote.append_ms)
        self._update_head(records, kept, (), is_new=True)
        write_displacement_notice(self.bucket, name.topic, part, (records.start, records.stop), kept, self.now_ms())
        fields = {"partition": str(name), "start": records.start, "stop": records.stop, "kept_as": kept.topic}
        log.warning("Kafka has truncated archived records; keeping them as another topic", extra=fields)
        return kept

    def _choose_topic(self, records: DisplacedRecords) -> Displacement:
        """Return the first displaced topic of this election in which the partition is unused."""
        store, keys, name, part = self.bucket.store, self.bucket.keys, records.name, records.part
        listed = list_notices(store, keys, keys.notices_prefix(name.topic, part.topic_id, part.partition))
        used = {key.notice_id for info in listed if isinstance(key := keys.parse(info.key), NoticeKey)}
        for attempt in count():
            topic_id = displaced_id(part.topic_id, records.election_epoch, attempt)
            topic = displaced_name(name.topic, topic_id)
            kept = Displacement(topic=topic, topic_id=topic_id, last_segment_id=records.last_segment_id)
            if topic_id not in used and _is_unused(self._read_head(kept, part)):
                break
        return kept

    def _copy(self, rows: Sequence[CatalogSegment], kept: Displacement) -> None:
        def copy(row: CatalogSegment) -> None:
            target = replace(row.remote.name, topic=kept.topic, topic_id=kept.topic_id)
            copy_segment(self.bucket, row.remote, target, self.check_stop)

        try:
            with self.bucket.transfers.group(Priority.BULK) as group:
                list(group.imap_unordered(copy, (row for row in rows if row.remote.size_bytes)))
        except ObjectArchived as error:
            raise TierdError(
                f"cannot keep the records that a truncation in Kafka displaced, because {error.key} is in an archive "
                f"storage class; run `tierd restore --thaw`, or give them up with "
                f"{format_topic_command('erase', kept.topic)}"
            ) from error

    def _update_head(
        self, records: DisplacedRecords, kept: Displacement, copied: Sequence[CatalogSegment], *, is_new: bool = False
    ) -> Head:
        """Add the *copied* segments to the displaced topic's head, and apply any new erasure of the origin.

        An erasure finds every head that exists once it is recorded. If it was recorded earlier, it is seen here.
        """
        store, keys, part = self.bucket.store, self.bucket.keys, records.part
        origin_key = keys.head(records.name.topic, part.topic_id, part.partition)
        erased_to, _ = load_head_as(store, origin_key, lambda head: head.erased_end, lambda raw, why: None)

        def change(current: Head | None) -> Head:
            if is_new and not _is_unused(current):
                raise ClaimLost(f"{records.name}: another instance is keeping the displaced records")
            head = _first_head(records, kept) if current is None or is_new else current
            head = _with_segments(with_erased_to(head, min(erased_to or 0, records.stop)), copied)
            if head == current:
                return head
            return replace(head, incarnation=Uuid(os.urandom(16)), updated_ms=self.now_ms())

        return update_head(
            store,
            keys,
            change,
            topic=kept.topic,
            topic_id=kept.topic_id,
            partition=part.partition,
            on_rotten=lambda raw, why: None,
        ).head

    def _read_head(self, kept: Displacement, part: PartitionId) -> Head | None:
        key = self.bucket.keys.head(kept.topic, kept.topic_id, part.partition)
        return load_head(self.bucket.store, self.bucket.keys, key, lambda raw, why: None)[0]


def _has_records_of(head: Head, segment: RemoteSegment) -> bool:
    """Return whether *head* lists the records of *segment*, even in the segments on the other side of a rewrite.

    Logs that have the same leader epoch at an offset are equal up to there.
    """
    last = segment.next_base - 1
    entries = [entry for entry in head.entries if segment.base < entry.next_base and entry.base <= last]
    if not covers([(entry.base, entry.next_base) for entry in entries], segment.base, segment.next_base):
        return False
    return epoch_at(entries[-1].epochs, last) == epoch_at(segment.epochs, last)


def write_displaced_topic_file(
    bucket: Bucket, topic: str, part: PartitionId, kept: Displacement, created_ms: int
) -> None:
    """Give the topic *kept* the settings of its origin and a partition for *part*. *created_ms* is a fallback."""
    try:
        origin = read_topic(bucket.store, bucket.keys, topic, part.topic_id)
    except CorruptFile:
        origin = None
    file = TopicFile(
        topic=kept.topic,
        topic_id=kept.topic_id,
        partitions=part.partition + 1,
        config={} if origin is None else origin.config,
        created_ms=created_ms if origin is None else origin.created_ms,
        epoch=0,
        adopted=True,
    )
    put_topic(bucket.store, bucket.keys, file, on_rotten=lambda raw, why: None)


def write_displacement_notice(
    bucket: Bucket, topic: str, part: PartitionId, span: tuple[int, int], kept: Displacement, now_ms: int
) -> None:
    notice = Notice(
        topic=topic,
        topic_id=part.topic_id,
        partition=part.partition,
        notice_id=kept.topic_id,
        start=span[0],
        stop=span[1],
        noticed_ms=now_ms,
        displaced=kept,
    )
    create_notice(bucket.store, bucket.keys, notice)


def _is_unused(head: Head | None) -> bool:
    return head is None or (head.copied_to is None and not head.erased_all)


def _first_head(records: DisplacedRecords, kept: Displacement) -> Head:
    """Return a head without segments. It has no node, so that no release takes it for a topic that Kafka deleted."""
    origin = records.head
    accepted = [] if origin is None else [gap for gap in origin.gaps if gap.stop > records.start]
    present = [(row.remote.base, row.remote.next_base) for row in records.rows]
    holes = uncovered([*present, *((gap.start, gap.stop) for gap in accepted)], records.start, records.stop)
    unfillable = [Gap(start=start, stop=stop, reason=_NEVER_ARCHIVED) for start, stop in holes]
    return Head(
        topic=kept.topic,
        topic_id=kept.topic_id,
        partition=records.part.partition,
        epoch=records.election_epoch,
        incarnation=Uuid(bytes(16)),
        updated_ms=0,
        lineage=() if origin is None else origin.lineage,
        log_start=records.start,
        begun_at=records.start,
        gaps=tuple(sorted((*accepted, *unfillable), key=lambda gap: gap.start)),
        lost=() if origin is None else tuple(span for span in origin.lost if span[1] > records.start),
        compacted_below=None if origin is None else origin.compacted_below,
    )


def _with_segments(head: Head, rows: Sequence[CatalogSegment]) -> Head:
    if not rows:
        return head
    by_base = {entry.base: entry for entry in (*map(to_head_entry, rows), *head.entries)}
    entries = (entry for _, entry in sorted(by_base.items()) if entry.next_base > head.erased_end)
    if any(is_rewritten(row.remote.segment_id) for row in rows):
        head = replace(head, rewrites=RewriteState(has_rewritten=True))
    return replace(head, entries=tuple(entries), copied_to=max(head.copied_to or 0, rows[-1].remote.next_base))


def _split_into_batches(rows: Sequence[CatalogSegment]) -> Iterator[list[CatalogSegment]]:
    batch: list[CatalogSegment] = []
    for row in rows:
        batch.append(row)
        if is_batch_full([item.remote.log_bytes for item in batch]):
            yield batch
            batch = []
    if batch:
        yield batch


# --- Schedules the copying of displaced records, so that a large archive delays no other partition. Event loop only.
_MAX_AWAITED_SEGMENTS = 64
_MAX_AWAITED_BYTES = 16 * MIB


@dataclass(slots=True)
class DisplacedCopies:
    """A takeover waits for a small copy. It is repeated after a large one, which runs in the background."""

    context: TiererContext
    spawn: Callable[[Coroutine[Any, Any, None]], None]
    on_kept: Callable[[], Awaitable[None]] | None = None
    _running: set[PartitionId] = field(default_factory=set)
    _finished: dict[PartitionId, Uuid] = field(default_factory=dict)
    """The last segment of each background copy that has succeeded."""
    _errors: dict[PartitionId, TierdError] = field(default_factory=dict)

    def is_running(self, part: PartitionId) -> bool:
        return part in self._running

    async def require_kept(self, records: DisplacedRecords) -> None:
        """Return if the *records* are kept. Otherwise raise a TierdError that says why the takeover must wait."""
        part = records.part
        is_small = len(records.rows) <= _MAX_AWAITED_SEGMENTS and records.size_bytes <= _MAX_AWAITED_BYTES
        if is_small or self._finished.pop(part, None) == records.last_segment_id:
            await self.keep(records)
            return
        self._running.add(part)
        self.spawn(self._keep_in_background(records))
        raise self._errors.pop(part, None) or TierdError(
            f"a truncation in Kafka displaced offsets {records.start} to {records.stop - 1}; uploads continue once "
            f"their {records.size_bytes} bytes are copied within the bucket"
        )

    async def keep(self, records: DisplacedRecords) -> None:
        """Copy the *records* now. Raises TierdError."""
        self._check_stop()
        keeper = DisplacedKeeper(self.context.bucket, self.context.now_ms, self._check_stop)
        await self.context.blocking(partial(keeper.keep, records), Priority.BULK)
        if self.on_kept is not None:
            await self.on_kept()

    async def _keep_in_background(self, records: DisplacedRecords) -> None:
        try:
            await self.keep(records)
        except TierdError as error:
            self._errors[records.part] = error
        else:
            self._finished[records.part] = records.last_segment_id
        finally:
            self._running.remove(records.part)

    def _check_stop(self) -> None:
        if self.context.stopping or self.context.paused is not None:
            reason = self.context.paused or "tierd is stopping"
            raise TierdError(f"cannot copy the records that a truncation in Kafka displaced: {reason}")


# --- Copies a remote segment to another topic of the same bucket. Blocking.
# The stored bytes are not decoded, so no encryption key is needed, and damage is preserved instead of ending the copy.
def copy_segment(bucket: Bucket, segment: RemoteSegment, target: SegmentName, check_stop: Callable[[], None]) -> None:
    """Copy those of the segment's objects that exist, the manifest last. A repeated call writes the same bytes.

    *check_stop* is called before each part, and may raise. Raises RemoteUnavailable, ObjectArchived, RequestRefused.
    """
    for kind, crc in ((ObjectKind.LOG, segment.log_crc), (ObjectKind.INDEXES, segment.indexes_crc)):
        with suppress(NotFound):
            source = bucket.store.head(segment.stem + kind)
            _copy_checked(bucket, source, bucket.keys.segment(target, kind), crc, check_stop)
    with suppress(NotFound):
        _copy_manifest(bucket, segment.manifest_key, target)


def _copy_checked(
    bucket: Bucket, source: ObjectInfo, key: str, recorded_crc: int | None, check_stop: Callable[[], None]
) -> None:
    """A download with a wrong CRC-32C is repeated. If the result is the same, the stored object is damaged."""
    crc = _copy_object(bucket, source, key, check_stop)
    expected = source.crc32c if recorded_crc is None else recorded_crc
    if expected in (None, crc):
        return
    repeated = _copy_object(bucket, source, key, check_stop)
    if repeated == crc:
        log.error("a damaged object was copied as it is", extra={"key": source.key, "copy": key})
    elif repeated != expected:
        raise TransferCorrupted(f"{source.key}: two downloads differ from each other and from the recorded CRC-32C")


def _copy_object(bucket: Bucket, source: ObjectInfo, key: str, check_stop: Callable[[], None]) -> int:
    """Return the CRC-32C of the copied bytes."""
    store = bucket.store
    check_stop()
    with bucket.transfers.memory.reserve(min(source.size, PART_BYTES)):
        if source.size <= PART_BYTES:
            data = store.get(source.key, 0, source.size) if source.size else b""
            crc = crc32c(data)
            store.put(key, data, crc32c=crc, metadata=source.metadata)
            return crc
        crc = 0
        upload = store.begin_upload(key, source.metadata)
        try:
            for number, start in enumerate(range(0, source.size, PART_BYTES), 1):
                check_stop()
                data = store.get(source.key, start, min(start + PART_BYTES, source.size))
                crc = crc32c(data, crc)
                upload.put_part(number, data, crc32c=crc32c(data))
            upload.complete()
        except Exception:
            with suppress(RemoteUnavailable):
                upload.abort()
            raise
        return crc


def _copy_manifest(bucket: Bucket, source_key: str, target: SegmentName) -> None:
    def read() -> tuple[ObjectInfo, bytes]:
        info, raw = bucket.store.get_with_info(source_key)
        return info, replace_topic(raw, source_key, target.topic, target.topic_id)

    try:
        info, raw = retry_if_corrupt(read)
    except CorruptFile as error:
        log.error("a damaged manifest was copied as it is: %s", error)
        info, raw = bucket.store.get_with_info(source_key)
    bucket.store.put(bucket.keys.segment(target, ObjectKind.MANIFEST), raw, crc32c=crc32c(raw), metadata=info.metadata)
