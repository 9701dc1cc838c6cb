"""Ends an archive of mirror or watch mode at the cut, before own mode claims it. Blocking.

A promotion keeps the topic ids and the prefix, so it cannot simply leave the later records out, as a restore does: new
records get their offsets. Two things must never happen. A record must not be deleted before another object has it, and
clients must not be served from logs of which only some are cut. The steps are:

1. Check that the archive has a cut and that the keys to read it are there. Until now, nothing is written.
2. Write a fence, after which the mirror or the watch mode nodes add nothing.
3. Plan the cut with the write-ahead log, as a restore does, but from the end of each partition (`planner.py`).
4. Copy the records after the cut to displaced topics, from the bucket and the mirror's disk (`keep_displaced`).
5. Write the *cut record* (`remote/format/claims.py`). It has the end offsets and the group offsets.
6. Truncate the logs in the bucket (`truncate_logs`), and have the caller remove the local logs that are too long.
7. Write a claim whose first appends are the end offsets. Readers and later runs then ignore whatever an earlier run has
   at or after them, also in the write-ahead log.

An attempt that ends before step 5 has changed no log, and the next one plans again. After it, the next one continues at
step 6, even on another host. After step 7, the ordinary startup finds a bucket that ends at the cut, and takes the
group offsets from the record.
"""

import logging
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from tierd.base.clock import Clock
from tierd.base.errors import CorruptFile, StartRefused
from tierd.base.files import Disk
from tierd.base.ids import ID_BYTES, PartitionId, TopicPartition, Uuid
from tierd.base.offset_ranges import intersect, subtract, uncovered
from tierd.config.topic_settings import TopicSettings
from tierd.reader.catalog.catalog import IN_MEMORY, Catalog
from tierd.reader.catalog.overlap_resolution import find_unique_offsets
from tierd.reader.catalog.segment_loader import ListedSegment, list_partition, load_row, to_head_entry
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.inventory.segment_list import SegmentTable
from tierd.reader.segment_download import fetch_segment
from tierd.reader.segments.prefix import SegmentPrefix, producers_before, whole_segment
from tierd.reader.wal.tail import read_intact_claim, read_wal_tail
from tierd.reader.wal.view_scope import open_wal_view
from tierd.recovery.promotion.planner import (
    LOOK_BACK_MS,
    KeptTail,
    PlannedCut,
    Tail,
    build_record,
    check_cut,
    plan_cut,
    scan_recent,
)
from tierd.remote.errors import NotFound
from tierd.remote.format import claims
from tierd.remote.format.claims import (
    CUT_RECORD,
    CutRecord,
    EndedTopic,
    OwnerClaim,
    TopicStart,
    TruncatedLog,
    check_archive,
    read_archive,
    read_cut_record,
)
from tierd.remote.format.documents import NewerFormat
from tierd.remote.format.head_pages import HeadEntry
from tierd.remote.format.heads import Gap, Head, update_head
from tierd.remote.format.notices import Displacement
from tierd.remote.format.rewrites import create_rewritten_id, is_rewritten, is_thinned, read_generation
from tierd.remote.format.topic_files import cut_id, displaced_name, put_topic, read_topic
from tierd.remote.format.views import ArchivedPartition, EpochStart
from tierd.remote.object_keys import ObjectKind, SegmentName
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.file_names import LEADER_EPOCH_CHECKPOINT, Suffix, log_file, segment_file
from tierd.storage.format.metadata_files import EpochEntry, encode_epochs
from tierd.storage.format.snapshot_file import encode_snapshot
from tierd.storage.fs.temporary_directories import open_scratch_directory
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.interface.options import OpenRequest, TiererOptions
from tierd.tiering.startup.owner_check import check_mode, check_owner
from tierd.tiering.upload.log_object import UploadWindow
from tierd.tiering.upload.segment_slicer import SegmentSlicer
from tierd.tiering.upload.segment_uploader import SegmentUploader, UploadResources, WriterIdentity
from tierd.watch.leader.displaced_records import write_displaced_topic_file

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class InPlaceCut:
    """One attempt. *request* describes the startup, and its views are the mirror's logs."""

    bucket: Bucket
    disk: Disk
    clock: Clock
    options: TiererOptions
    request: OpenRequest
    remove_local_logs: Callable[[CutRecord], None]
    check_stop: Callable[[], None]
    """Raises to end the attempt."""

    def run(self) -> bool:
        """Return False if the archive has no topic to cut. Raises TierdError and OSError."""
        store, keys = self.bucket.store, self.bucket.keys
        epochs = claims.list_claimed_epochs(store, keys)
        made = list(filter(None, self.bucket.transfers.map(partial(read_intact_claim, self.bucket), epochs)))
        archive = read_archive(store, keys)
        if archive is not None:
            check_archive(archive, self.request.archive_id, self.bucket.url)
        check_mode(self.bucket, archive, made, self.request)
        check_owner(self.bucket, made[-1] if made else None, self.request)
        log_epoch = self.request.local_epoch
        if read_cut_record(store, keys) is None:
            with closing(Catalog.open(IN_MEMORY)) as catalog:
                archived_epoch = check_cut(BucketInventory(self.bucket, catalog), self.request.views)
            if archived_epoch is None:
                return False
            self._require_wal_key(made)
            log_epoch = max(log_epoch, archived_epoch)
        fence = self._write_fence(epochs, claims.next_epoch(epochs, None, [log_epoch]))
        with (
            open_scratch_directory(self.options.state_dir) as scratch,
            closing(Catalog.open(IN_MEMORY)) as catalog,
        ):
            uploader = self._create_uploader(fence, catalog, scratch)
            record = read_cut_record(store, keys) or self._decide(uploader)
            truncate_logs(uploader, record)
        self.remove_local_logs(record)
        wal_last = read_wal_tail(self.bucket, [*made, fence]).last
        self._require_fence(fence)
        claims.put_claim(store, keys, replace(fence, epoch=fence.epoch + 1, topics=record.topics, wal_last=wal_last))
        return True

    def _require_wal_key(self, made: Sequence[OwnerClaim]) -> None:
        preamble = read_wal_tail(self.bucket, made).preamble
        encryption = None if preamble is None else preamble.header.encryption
        if encryption is not None and encryption.key_id not in self.bucket.ring.ids:
            raise StartRefused(
                f"the write-ahead log in {self.bucket.url} is encrypted with the key {encryption.key_id!r}; add its "
                "file to remote.encryption.key.files"
            )

    def _write_fence(self, known_epochs: Sequence[int], epoch: int) -> OwnerClaim:
        store, keys, identity = self.bucket.store, self.bucket.keys, self.request.identity
        fence = OwnerClaim(
            epoch=epoch,
            incarnation=Uuid(os.urandom(ID_BYTES)),
            holder=identity.holder,
            host=identity.host,
            claimed_ms=self.clock.now_ms(),
            writes_wal=False,
        )
        self.check_stop()
        claims.put_claim(store, keys, fence)
        if set(claims.list_claimed_epochs(store, keys)) - {*known_epochs, epoch}:
            raise StartRefused(f"another tierd has claimed {self.bucket.url} meanwhile: stop it, and start again")
        time.sleep(self.options.fence_wait_ms / 1000)
        return fence

    def _require_fence(self, fence: OwnerClaim) -> None:
        self.check_stop()
        claims.check_not_fenced(self.bucket.store, self.bucket.keys, fence.epoch)

    def _create_uploader(self, fence: OwnerClaim, catalog: Catalog, scratch: Path) -> SliceUploader:
        window = UploadWindow(self.bucket.transfers, lambda: self.options.remote)
        return SliceUploader(
            bucket=self.bucket,
            disk=self.disk,
            resources=UploadResources(self.bucket, catalog, self.clock, self.options, window),
            fence=fence,
            require_owned=partial(self._require_fence, fence),
            scratch=scratch,
        )

    def _decide(self, uploader: SliceUploader) -> CutRecord:
        """Steps 3 to 5."""
        with open_wal_view(self.bucket, parent=uploader.scratch) as view, closing(Catalog.open(IN_MEMORY)) as catalog:
            planned = plan_cut(BucketInventory(view.bucket, catalog), self.request.views)
            log.info("ending the logs at the cut", extra={"partitions_with_later_records": len(planned.tails)})
            kept = keep_displaced(uploader, view.bucket, planned)
            record = build_record(planned, kept, wal_failures=() if view.report is None else view.report.failures)
        uploader.require_owned()
        CUT_RECORD.put(self.bucket.store, self.bucket.keys.cut_record, record, if_none_match=True)
        return record


# --- Applies a cut record to the segments, heads and topic files of the bucket. Blocking, and idempotent.
# In each partition, the part of a segment before the cut is uploaded first, then the head is replaced, and only then
# are the later segments deleted.
def truncate_logs(uploader: SliceUploader, record: CutRecord) -> None:
    """Raises TierdError and OSError."""
    bucket = uploader.bucket
    for retired_ms, changed in ((record.time_ms, record.ended_topics), (None, record.topics)):
        with bucket.transfers.group() as group:
            list(group.imap(partial(_set_retired, uploader, retired_ms), changed))
    if not record.truncated:
        return
    with closing(Catalog.open(IN_MEMORY)) as catalog:
        ends = {item.part: item.end for item in record.truncated}
        since_ms = record.time_ms - LOOK_BACK_MS
        contents = scan_recent(BucketInventory(bucket, catalog), since_ms, ends)
        views = {view.remote.id: view for topic in contents.live.values() for view in topic.partitions}
        tables = contents.load_tables(contents.live.values())
    found = [(item, views[item.part], tables[item.part]) for item in record.truncated if item.part in views]
    with bucket.transfers.group(max_running=MAX_PARALLEL_PARTITIONS) as group:
        list(group.imap(lambda arguments: _truncate(uploader, *arguments), found))


def _set_retired(uploader: SliceUploader, retired_ms: int | None, topic: EndedTopic | TopicStart) -> None:
    """Retire the *topic*, or with None, revive one that the mirror has retired after the cut."""
    store, keys = uploader.bucket.store, uploader.bucket.keys
    file = read_topic(store, keys, topic.topic, topic.topic_id)
    if file is not None and (file.retired_ms is None) != (retired_ms is None):
        uploader.require_owned()
        put_topic(store, keys, replace(file, retired_ms=retired_ms))


def _truncate(uploader: SliceUploader, item: TruncatedLog, view: ArchivedPartition, table: SegmentTable) -> None:
    bucket, end, rows = uploader.bucket, item.end, list(table.rows)
    listed_from = table.unlisted[-1][1] if table.unlisted else 0
    entries = [to_head_entry(row) for row in rows if row.remote.next_base <= end]
    prefixes = [whole_segment(row.remote) for row in rows]
    for at, prefix in enumerate(prefixes):
        if max(prefix.base, view.log_start) < end < prefix.stop:
            with uploader.download(bucket, prefixes, at, view.epochs) as slicer:
                entries.append(
                    uploader.upload(slicer, prefix.base, end, item.topic, item.part, prefix.segment.segment_id)
                )
    first_head = Head(
        topic=item.topic,
        topic_id=item.topic_id,
        partition=item.partition,
        epoch=0,
        incarnation=uploader.fence.incarnation,
        updated_ms=0,
        log_start=min(view.log_start if rows else 0, end),
    )
    now_ms = uploader.resources.clock.now_ms()
    uploader.require_owned()
    update_head(
        bucket.store,
        bucket.keys,
        lambda head: replace(_end_head(head or first_head, entries, end), updated_ms=now_ms),
        topic=item.topic,
        topic_id=item.topic_id,
        partition=item.partition,
        on_rotten=lambda raw, why: log.error("replacing a corrupt head: %s", why),
        omits=lambda page: page.stop <= listed_from,
    )
    _delete_kept_segments(bucket, item, listed_from)


def _end_head(head: Head, live: list[HeadEntry], end: int) -> Head:
    """Return *head* without its offsets from *end* on. *live* are the listed segments that remain."""
    live_from = live[0].base if live else end
    entries = (*(entry for entry in head.entries if entry.next_base <= live_from), *live)
    copied_to = max([min(head.copied_to or 0, end), *(entry.next_base for entry in live)])
    return replace(
        head,
        entries=entries,
        copied_to=copied_to or None,
        lineage=tuple(entry for entry in head.lineage if entry.start < end),
        gaps=tuple(replace(gap, stop=min(gap.stop, end)) for gap in head.gaps if gap.start < end),
        lost=tuple(intersect(head.lost, 0, end)),
        purged_to=min(head.purged_to, end),
        filling=None,
        ended_at=None,
        ended_ms=None,
    )


def _delete_kept_segments(bucket: Bucket, item: TruncatedLog, from_base: int) -> None:
    """Manifests go first, so that no committed segment is left incomplete. A refused delete only leaves a duplicate."""
    listed = list_partition(bucket, item.topic, PartitionId(item.topic_id, item.partition), from_base)
    kept_ids = set(item.kept_segments)
    kept = [found for found in listed if found.name.segment_id in kept_ids]
    rewritten = [found.name for found in kept if found.name.base < item.end and is_rewritten(found.name.segment_id)]

    def is_superseded(name: SegmentName) -> bool:
        """The sources of a rewritten segment with the cut may await their delete. Its slice is a later generation."""
        generation = read_generation(name.segment_id)
        is_source = any(cut.base <= name.base and generation < read_generation(cut.segment_id) for cut in rewritten)
        return name.segment_id not in kept_ids and (name.base >= item.end or is_source)

    later = [found for found in listed if is_superseded(found.name)]
    objects = [entry for found in (*_select_duplicates(bucket, later, kept), *kept) for entry in found.objects.items()]
    manifests = [info.key for kind, info in objects if kind is ObjectKind.MANIFEST]
    others = [info.key for kind, info in objects if kind is not ObjectKind.MANIFEST]
    for batch in filter(None, (manifests, others)):
        if refused := [outcome for outcome in bucket.store.delete(batch) if outcome.refused is not None]:
            log.warning(
                "the bucket refused to delete %s, which is after the cut: %s", refused[0].key, refused[0].refused
            )
            return


def _select_duplicates(
    bucket: Bucket, superseded: Sequence[ListedSegment], kept: Sequence[ListedSegment]
) -> Iterator[ListedSegment]:
    """Yield the *superseded* segments that have only records of the *kept* ones. Alone, they would look unique."""
    load = partial(load_row, bucket.store, bucket.keys, head_entries={})
    originals = list(filter(None, map(load, kept))) if superseded else []
    for found in superseded:
        if (row := load(found)) is not None and not find_unique_offsets(row, originals, 0, follows_elections=False):
            yield found


# --- Copies the records after the cut to displaced topics (remote/PROTOCOLS.md, "Displaced records"). Blocking.
# They keep their partitions and offsets. The ids of these topics follow from the cut, so an attempt that plans the same
# cut again replaces the copies of an earlier one.
MAX_PARALLEL_PARTITIONS = 8
"""Each has one segment on the disk at a time."""
_ABSENT = "they were not archived when the logs were cut"


def keep_displaced(uploader: SliceUploader, source: Bucket, planned: PlannedCut) -> dict[PartitionId, KeptTail]:
    """*source* is the bucket with its write-ahead log. Raises TierdError and OSError."""
    time_ms = planned.cut.time.time_ms
    topics: dict[Uuid, Displacement] = {}
    for tail in sorted(planned.tails, key=lambda tail: -tail.part.partition):  # the first decides the partition count
        if tail.part.topic_id not in topics:
            topic_id = cut_id(tail.part.topic_id, time_ms)
            kept = topics[tail.part.topic_id] = Displacement(
                topic=displaced_name(tail.topic, topic_id), topic_id=topic_id
            )
            write_displaced_topic_file(uploader.bucket, tail.topic, tail.part, kept, time_ms)

    def keep(tail: Tail) -> tuple[PartitionId, KeptTail]:
        return tail.part, _keep_tail(uploader, source, tail, topics[tail.part.topic_id])

    with uploader.bucket.transfers.group(max_running=MAX_PARALLEL_PARTITIONS) as group:
        return dict(group.imap(keep, planned.tails))


def _keep_tail(uploader: SliceUploader, source: Bucket, tail: Tail, kept: Displacement) -> KeptTail:
    part = PartitionId(kept.topic_id, tail.part.partition)
    upload = partial(uploader.upload, topic=kept.topic, part=part)
    entries: list[HeadEntry] = []
    copied: list[Uuid] = []
    archived = tail.archived
    has_losses = archived is not None and bool(archived.missing)
    for at, prefix in enumerate(() if archived is None else archived.prefixes):
        if archived is None or prefix.stop <= tail.start:
            continue
        try:
            with uploader.download(source, archived.prefixes, at, archived.epochs) as slicer:
                entries.append(
                    upload(slicer, max(prefix.base, tail.start), prefix.stop, source_id=prefix.segment.segment_id)
                )
        except (NotFound, CorruptFile) as error:
            if prefix.base < tail.start or isinstance(error, NewerFormat):
                raise
            log.error("cannot copy a damaged segment after the cut; its objects stay where they are: %s", error)
            has_losses = True
        else:
            copied.append(prefix.segment.segment_id)
    for slicer in () if tail.local is None else _list_local_segments(tail.local):
        if (start := max(slicer.segment.base, tail.archived_end)) < slicer.segment.next_base:
            entries.append(upload(slicer, start, slicer.segment.next_base))

    holes = uncovered(((entry.base, entry.next_base) for entry in entries), tail.start, tail.stop)
    purged = [] if archived is None else [gap for gap in archived.purged if gap.start >= tail.start]
    absent = subtract(holes, [(gap.start, gap.stop) for gap in purged])
    gaps = [*purged, *(Gap(start=start, stop=stop, reason=_ABSENT) for start, stop in absent)]
    head = Head(
        topic=kept.topic,
        topic_id=kept.topic_id,
        partition=part.partition,
        epoch=uploader.fence.epoch,
        incarnation=uploader.fence.incarnation,
        updated_ms=uploader.resources.clock.now_ms(),
        log_start=tail.start,
        begun_at=tail.start,
        copied_to=tail.stop,
        gaps=tuple(sorted(gaps, key=lambda gap: gap.start)),
        compacted_below=None if archived is None else archived.evidence.compacted_below,
        entries=tuple(entries),
    )
    uploader.require_owned()
    store, keys = uploader.bucket.store, uploader.bucket.keys
    update_head(store, keys, lambda _: head, topic=kept.topic, topic_id=kept.topic_id, partition=part.partition)
    return KeptTail(kept.topic, tuple(copied), has_losses)


def _list_local_segments(view: PartitionView) -> Iterator[SegmentSlicer]:
    yield from (SegmentSlicer(view.directory, segment) for segment in view.closed)
    if view.active_bytes:
        active = SegmentView(
            base=view.active_base,
            next_base=view.log_end,
            size_bytes=view.active_bytes,
            largest_timestamp_ms=None,
            append_ms=(view.directory / log_file(view.active_base)).stat().st_mtime_ns // 1_000_000,
        )
        yield SegmentSlicer(view.directory, active)


# --- Uploads a range of an archived or local segment as a new segment, compressed and encrypted like any. Blocking.
@dataclass(frozen=True, slots=True, kw_only=True)
class SliceUploader:
    """It writes under the epoch of *fence*. Usable from any thread. The methods raise TierdError and OSError."""

    bucket: Bucket
    disk: Disk
    resources: UploadResources
    fence: OwnerClaim
    require_owned: Callable[[], None]
    scratch: Path

    @contextmanager
    def download(
        self, source: Bucket, prefixes: Sequence[SegmentPrefix], at: int, epochs: Sequence[EpochStart]
    ) -> Iterator[SegmentSlicer]:
        """Yield a local copy of `prefixes[at]`. Raises NotFound or CorruptFile if the segment is incomplete."""
        prefix = prefixes[at]
        folder = Path(tempfile.mkdtemp(dir=self.scratch))
        try:
            fetch_segment(source, self.disk, folder, prefixes, at, lambda _: None)
            producers = encode_snapshot(producers_before(source, prefixes, at).entries())
            self.disk.write_new(folder / segment_file(prefix.base, Suffix.SNAPSHOT), producers)
            checkpoint = encode_epochs([EpochEntry(item.epoch, item.start) for item in epochs])
            self.disk.write_new(folder / LEADER_EPOCH_CHECKPOINT, checkpoint)
            segment = SegmentView(
                base=prefix.base,
                next_base=prefix.stop,
                size_bytes=prefix.size_bytes,
                largest_timestamp_ms=prefix.segment.largest_timestamp_ms,
                append_ms=prefix.segment.append_ms,
            )
            yield SegmentSlicer(folder, segment)
        finally:
            shutil.rmtree(folder, ignore_errors=True)

    def upload(
        self, slicer: SegmentSlicer, start: int, stop: int, topic: str, part: PartitionId, source_id: Uuid | None = None
    ) -> HeadEntry:
        """Commit the offsets [start, stop) as a segment of *part*. *source_id* is that of an archived segment.

        The slice of a rewritten segment is a later rewrite, so that it still explains the offsets without a record.
        """
        piece = slicer.slice(start, stop)
        view = PartitionView(
            name=TopicPartition(topic, part.partition),
            id=part,
            directory=slicer.directory,
            settings=TopicSettings(),
            log_start=start,
            local_start=start,
            log_end=stop,
            last_stable=stop,
            recovery_point=stop,
            leader_epoch=self.fence.epoch,
            closed=(piece,),
            active_base=stop,
            active_bytes=0,
            active_append_ms=None,
        )
        writer = WriterIdentity(epoch=self.fence.epoch, incarnation=self.fence.incarnation)
        create = partial(SegmentUploader, self.resources, writer, view, piece, require_owned=self.require_owned)
        if source_id is None or not is_rewritten(source_id):
            return to_head_entry(create().run())
        now_ms = self.resources.clock.now_ms()
        uploader = create(rewritten_id=create_rewritten_id([source_id], now_ms, is_thinned=is_thinned(source_id)))
        uploader.stage()
        uploader.write_manifest()
        self.resources.catalog.commit_rewrite((), [uploader.row], due_ms=now_ms)
        return to_head_entry(uploader.row)
