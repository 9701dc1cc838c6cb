"""Converts the write-ahead log, and overlays the bucket with the result. Blocking."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.base.files import Disk
from tierd.base.ids import ID_BYTES, PartitionId, Uuid
from tierd.base.offset_ranges import Span, intersect, merge_spans
from tierd.base.text import counted, printable
from tierd.config.topic_settings import MIB
from tierd.reader.catalog.overlap_resolution import limit_to_own_run, list_run_starts
from tierd.reader.catalog.segment_loader import to_head_entry
from tierd.reader.listing.folders import PartitionKey, list_topics
from tierd.reader.listing.reported_coverage import ignoring_unreadable, list_credible_points, read_coverage_report
from tierd.reader.segments.log_stream import stoppable_group
from tierd.reader.segments.replacements import SegmentReplaced
from tierd.reader.versions.later_changes import describe_purged_wal_end
from tierd.reader.wal.conversion import convert_wal, outline_later_records, outline_wal
from tierd.reader.wal.converted import ConvertedPartition, ConvertedSegment, WalConversion
from tierd.reader.wal.group_offsets import read_wal_groups
from tierd.reader.wal.mirror_section_reader import (
    build_node_reports,
    build_source_files,
    find_coverage,
    find_sections,
    may_lack_snapshots,
)
from tierd.reader.wal.plan import PartitionPlan, WalChanged, WalPlan, build_plan, read_plan, retry_if_changed
from tierd.reader.wal.stored_logs import StoredLog
from tierd.reader.wal.tail import is_void, list_wal_objects, read_first_needed
from tierd.reader.wal.view_scope import (
    LoggedOffsets,
    StoredLogCache,
    TopicFilter,
    ViewScope,
    WalPartition,
    WalReport,
    WalView,
)
from tierd.remote.errors import HistoryUnavailable
from tierd.remote.format.claims import is_mirror_run
from tierd.remote.format.documents import NewerFormat
from tierd.remote.format.head_pages import HeadEntry
from tierd.remote.format.heads import HEAD, Head, load_head_as, read_page, with_erased_to, with_fitted_expiry
from tierd.remote.format.node_reports import COVERAGE, group_recovery_points, is_future_time
from tierd.remote.format.rewrites import is_rewritten
from tierd.remote.format.segment.chunk_index import plain_chunks
from tierd.remote.format.segment.manifest import Manifest, encode_manifest
from tierd.remote.format.wal.tables import PartitionState
from tierd.remote.object_keys import (
    SEQUENCE_DIGITS,
    HeadKey,
    KafkaSeries,
    Keys,
    ObjectKind,
    SegmentName,
    SegmentObject,
    Series,
    TopicFileKey,
    WalPosition,
)
from tierd.remote.store import ObjectInfo, ObjectStore
from tierd.remote.stores.factory import Bucket
from tierd.remote.wrappers.overlay import LocalObject, OverlayStore
from tierd.storage.fs.posix_disk import PosixDisk, make_directory
from tierd.storage.fs.temporary_directories import choose_scratch_parent, open_scratch_directory

_MIN_SYNCED_BYTES = 4 * MIB
_MAX_LISTED_DAMAGE = 5
_MAX_MESSAGE_CHARS = 1000


@contextmanager
def open_converted_view(
    bucket: Bucket, scope: ViewScope, parent: Path | None, on_progress: Callable[[int, int], None]
) -> Iterator[WalView]:
    """See `open_wal_view`."""
    disk = PosixDisk()
    if parent is not None:
        make_directory(disk, parent)
    with ExitStack() as scratch:

        def convert(plan: WalPlan) -> WalConversion:
            scratch.close()  # that of the previous attempt
            directory = scratch.enter_context(open_scratch_directory(parent or choose_scratch_parent()))
            if not scope.has_records:
                return outline_wal(bucket, plan, directory)
            later = {} if scope.until_ms is None else outline_later_records(plan, scope.until_ms, directory, disk)
            rest = replace(plan, partitions={p: item for p, item in plan.partitions.items() if p not in later})
            with nullcontext(lambda _: None) if parent is None else _sync_in_background(bucket, disk) as sync:
                converted = convert_wal(bucket, rest, directory, disk, on_segment=sync, on_progress=on_progress)
            return replace(converted, plan=plan, partitions={**converted.partitions, **later})

        view, _ = retry_if_changed(lambda: build_view(bucket, scope, convert))
        yield view


def build_view(
    bucket: Bucket, scope: ViewScope, convert: Callable[[WalPlan], WalConversion], cache: StoredLogCache | None = None
) -> tuple[WalView, WalConversion]:
    """Make one attempt at a view. Raise WalChanged, the bucket's errors, and those of *convert*.

    With a *cache*, each scan gets a new view. Its heads then have ETags, so that the scan skips the unchanged ones.
    """
    snapshot = take_snapshot(bucket, scope.wants, has_groups=scope.has_groups, cache=cache)
    plan = snapshot.plan
    if (numbers := scope.partitions) is not None:
        plan = replace(plan, partitions={p: item for p, item in plan.partitions.items() if p.partition in numbers})
    with stoppable_group(snapshot.bucket) as (pinned, group):
        building = group.submit(build_documents, pinned, plan, scope.wants, has_groups=scope.has_groups)
        conversion = convert(plan)
        documents = building.result()
    if documents.failures or documents.warnings:
        confirm_absence(bucket, snapshot.first_needed)
    overlay = _build_overlay(snapshot, conversion, documents, scope.wants, None if cache is None else cache.heads)
    unknown_end = bucket.keys.wal_object(plan.tail.last) if plan.has_unknown_end else None
    return WalView(overlay, _build_report(conversion, documents), unknown_end), conversion


@contextmanager
def _sync_in_background(bucket: Bucket, disk: Disk) -> Iterator[Callable[[ConvertedSegment], None]]:
    """Write large segments to the disk during the conversion, so that the fsync of a restore has little left to do.

    The kernel reports a write error to only one fsync, so the end of the block raises it.
    """
    syncs: list[Future[None]] = []
    with bucket.transfers.group(max_running=2) as group:

        def start(segment: ConvertedSegment) -> None:
            if segment.entry.size_bytes >= _MIN_SYNCED_BYTES:
                syncs.append(group.submit(disk.fsync_file, segment.log_path))

        yield start
        for sync in syncs:
            sync.result()


def _build_overlay(
    snapshot: BucketSnapshot,
    conversion: WalConversion,
    documents: WalDocuments,
    wants: TopicFilter,
    head_etags: Mapping[PartitionKey, str] | None,
) -> Bucket:
    """Each partition's end is fixed, also if the WAL is an earlier run's: the running daemon may be about to log."""
    bucket, plan = snapshot.bucket, snapshot.plan
    has_current_cut = is_current(plan)
    fixed = {
        part: item
        for part, item in conversion.partitions.items()
        if has_current_cut or part in snapshot.partitions or _is_changed(item)  # any other may have been deleted since
    }
    fixed |= {part: ConvertedPartition(plan=item) for part, item in snapshot.outside_state.items()}
    stored_ms = find_logged_ms(plan)
    now_ms = bucket.store.now_ms() or stored_ms
    objects = [LocalObject.of_bytes(key, raw, stored_ms) for key, raw in documents.logged.items()]
    objects += [LocalObject.of_bytes(key, raw, now_ms) for key, raw in documents.reports.items()]
    for part, partition in fixed.items():
        etag = "" if head_etags is None else derive_etag(plan, partition, head_etags.get(partition.plan.key))
        objects.append(build_head_object(bucket, plan, partition, etag, has_head=part in snapshot.with_head))
        for segment in partition.segments:
            objects += list_segment_objects(bucket.keys, segment, stored_ms)

    def is_new(topic: str, part: PartitionId) -> bool:
        return part not in snapshot.partitions and part not in fixed and wants(topic, part.topic_id)

    def is_later(key: str) -> bool:
        match bucket.keys.parse(key):
            case SegmentObject(name=name):
                part = PartitionId(name.topic_id, name.partition)
                return name.base >= fixed[part].plan.stored.end if part in fixed else is_new(name.topic, part)
            case HeadKey() as head:
                return is_new(head.topic, PartitionId(head.topic_id, head.partition))
            case TopicFileKey() as file:
                return file.topic_id not in snapshot.topics and wants(file.topic, file.topic_id)
        return False

    lost = {part: merge_spans([*item.lost, *item.plan.stored.unexplained]) for part, item in fixed.items()}
    return replace(bucket, store=OverlayStore(bucket.store, objects, is_later), lost_in_wal=lost)


def _is_changed(partition: ConvertedPartition) -> bool:
    plan = partition.plan
    return bool(partition.segments) or plan.end > plan.stored.end or plan.log_start > plan.stored.log_start


def _build_report(conversion: WalConversion, documents: WalDocuments) -> WalReport | None:
    plan = conversion.plan
    affected = [item for item in conversion.partitions.values() if item.segments or item.lost or item.plan.unlogged]
    warnings, failures = [*_list_warnings(conversion), *documents.warnings], list(documents.failures)
    if plan.has_unknown_end:
        failures.append(
            f"the end of every partition is unknown, because the newest WAL object ({plan.tail.last}) is missing or "
            "corrupt; any records after the last readable object are left out"
        )
    report = WalReport(
        cut_ms=plan.cut_ms,
        partitions=tuple(map(_describe_partition, sorted(affected, key=lambda item: item.plan.key))),
        warnings=tuple(printable(text, _MAX_MESSAGE_CHARS) for text in warnings),
        failures=tuple(printable(text, _MAX_MESSAGE_CHARS) for text in failures),
    )
    has_cut = is_current(plan) and plan.cut_ms is not None
    return report if has_cut or report.partitions or report.warnings or report.failures else None


def _describe_partition(partition: ConvertedPartition) -> WalPartition:
    plan = partition.plan
    converted = ((segment.entry.base, segment.entry.next_base) for segment in partition.segments)
    return WalPartition(
        topic=plan.topic,
        topic_id=str(plan.part.topic_id),
        partition=plan.part.partition,
        start=max(plan.stored.end, plan.log_start),
        stop=plan.end,
        bytes=sum(segment.entry.size_bytes for segment in partition.segments),
        filled=tuple(span for span in converted if span[1] <= plan.stored.end),
        lost=tuple(partition.lost),
        unlogged=plan.unlogged,
    )


def _list_warnings(conversion: WalConversion) -> Iterator[str]:
    if (loss := conversion.describe_loss()) is not None:
        yield loss
    plans = {f"{item.topic}-{part.partition}": item for part, item in conversion.plan.partitions.items()}
    if unlogged := {name: item.unlogged for name, item in plans.items() if item.unlogged}:
        yield (
            f"the write-ahead log is incomplete: {_name_ranges(unlogged)} had not reached the bucket, so transactions "
            "and group offsets may be ahead of these partitions"
        )
    if reused := {name: item.reused for name, item in plans.items() if item.reused}:
        yield f"the WAL's {_name_ranges(reused)} are left out, because an earlier release has assigned them again"
    yield from conversion.damage[:_MAX_LISTED_DAMAGE]
    if more := len(conversion.damage[_MAX_LISTED_DAMAGE:]):
        yield f"`tierd verify` lists {counted(more, 'more damaged WAL object')}"


def _name_ranges(ranges: Mapping[str, Span]) -> str:
    name, (start, stop) = min(ranges.items())
    more = f" and offsets of {counted(len(ranges) - 1, 'more partition')}" if len(ranges) > 1 else ""
    return f"offsets {start} to {stop - 1} of {name}{more}"


# --- The group offsets and recovery points of the write-ahead log, as ordinary documents. Blocking.
_LAST_SEQUENCE = 10**SEQUENCE_DIGITS - 1


@dataclass(slots=True)
class WalDocuments:
    logged: dict[str, bytes] = field(default_factory=dict)
    """The files that the WAL contains, by key. Readers check their times against the time of the cut."""
    reports: dict[str, bytes] = field(default_factory=dict)
    """The stored reports with the WAL's points added, by key. Their points are checked, and can be after the cut."""
    failures: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    """A mirror's lost offsets are no failure, because its recovery points fall back with them."""


def build_documents(bucket: Bucket, plan: WalPlan, wants: TopicFilter, *, has_groups: bool = True) -> WalDocuments:
    """Build the metadata objects that the write-ahead log adds to the bucket.

    *bucket* must have no report that is newer than the cut. Raise its errors or NewerFormat.
    """
    found = WalDocuments()
    unselected = {part.topic_id for part, state in plan.tail.state.items() if not wants(state.topic, part.topic_id)}
    try:
        sections = find_sections(plan.tail)
        if has_groups and sections is not None:
            found.logged |= build_source_files(bucket, sections)
        if has_groups and may_lack_snapshots(bucket, plan.tail, plan.claims):
            found.warnings.append(
                f"the newest WAL object ({plan.tail.last}) is missing or corrupt, and may have had later group offsets;"
                " groups may resume too early"
            )
        coverage = find_coverage(sections, plan.tail.stored_ms)
        found.reports |= build_node_reports(bucket, coverage, lambda part: part.topic_id not in unselected)
    except NewerFormat:
        raise
    except CorruptFile as error:
        if has_groups:  # otherwise, the older recovery points only understate how recent the records are
            what = "the group offsets and recovery points in the write-ahead log"
            found.failures.append(f"{what} are unreadable: {error}")
    if has_groups and (groups := read_wal_groups(bucket, plan.tail, plan.claims)) is not None:
        found.logged[bucket.keys.numbered(Series.GROUPS, groups.epoch, _LAST_SEQUENCE)] = groups.encode()
        if not groups.is_complete:
            found.failures.append("offset commits were in a missing or corrupt WAL object; groups may resume too early")
    if plan.cut_ms is not None and not is_mirrored(plan) and not is_future_time(plan.cut_ms, plan.tail.stored_ms):
        found.reports[bucket.keys.coverage] = _encode_coverage(bucket, plan, plan.cut_ms)
    return found


def find_logged_ms(plan: WalPlan) -> int:
    """Return the time at which the `logged` files count as stored. A fast clock has dated the cut later."""
    return min(plan.cut_ms or 0, plan.tail.stored_ms or 0)


def overlay_logged_files(bucket: Bucket) -> LoggedOffsets:
    """Return a view of *bucket* with the `logged` files. Raise its errors or NewerFormat."""
    plan = read_plan(bucket, wants=lambda topic, part: False)
    documents = build_documents(bucket, plan, lambda topic, topic_id: False)
    objects = [LocalObject.of_bytes(key, raw, find_logged_ms(plan)) for key, raw in documents.logged.items()]
    warnings = list(filter(None, [*documents.warnings, describe_purged_wal_end(bucket)]))
    return LoggedOffsets(replace(bucket, store=OverlayStore(bucket.store, objects)), warnings, documents.failures)


def _encode_coverage(bucket: Bucket, plan: WalPlan, cut_ms: int) -> bytes:
    """The cut is a recovery point of each partition that reaches it. Readers use a partition's latest point."""
    stored = read_coverage_report(bucket)
    complete = (item for item in plan.partitions.values() if not (item.unlogged or item.reused))
    points = group_recovery_points({item.part: (item.topic, cut_ms) for item in complete})
    return COVERAGE.encode(replace(stored.content, recovery_points=(*list_credible_points(stored), *points)))


# --- The head and the segment objects that a partition would have if its converted segments were uploaded.
def list_segment_objects(keys: Keys, segment: ConvertedSegment, stored_ms: int) -> Iterator[LocalObject]:
    entry, part = segment.entry, segment.part
    if not entry.size_bytes:
        return
    stem = keys.stem(SegmentName(segment.topic, part.topic_id, part.partition, entry.base, entry.segment_id))
    manifest = Manifest(
        topic=segment.topic,
        topic_id=part.topic_id,
        partition=part.partition,
        segment_id=entry.segment_id,
        base=entry.base,
        next_base=entry.next_base,
        largest_timestamp_ms=entry.largest_timestamp_ms,
        node_id=0,
        written_ms=entry.append_ms or 0,
        epochs=entry.epochs,
        chunks=plain_chunks(entry.size_bytes),
        layout=segment.layout,
        transactions_empty=segment.layout.transaction is None,
    )
    info = partial(ObjectInfo, etag=str(entry.segment_id), modified_ms=stored_ms)
    yield LocalObject(info(key=stem + ObjectKind.LOG, size=entry.size_bytes), segment.log_path)
    yield LocalObject(info(key=stem + ObjectKind.INDEXES, size=segment.layout.size_bytes), segment.indexes_path)
    yield LocalObject.of_bytes(stem + ObjectKind.MANIFEST, encode_manifest(manifest), stored_ms)


def build_head_object(
    bucket: Bucket, wal: WalPlan, partition: ConvertedPartition, etag: str, *, has_head: bool
) -> LocalObject:
    """A stored head is read again each time, so that a reader can tell expired segments from lost ones.

    It is listed with *etag*. If that is empty, no scan relies on an earlier one.
    """
    plan = partition.plan
    key = bucket.keys.head(plan.topic, plan.part.topic_id, plan.part.partition)
    extend = partial(_extend_head, bucket, wal, partition)
    may_exist = has_head or plan.stored.end > 0

    def encode() -> bytes:
        try:
            head = load_head_as(bucket.store, key, extend)[0] if may_exist else None
        except CorruptFile, HistoryUnavailable:  # the reader repairs or reports it, and lists the converted segments
            return bucket.store.get(key)
        return HEAD.encode(head or extend(_create_head(wal, partition)))

    return LocalObject(ObjectInfo(key=key, size=0, etag=etag, modified_ms=wal.cut_ms or 0), encode)


def derive_etag(wal: WalPlan, partition: ConvertedPartition, stored_etag: str | None) -> str:
    """Return a value that changes with each input of the partition's head. *stored_etag* is None without a head."""
    plan = partition.plan
    uploaded = tuple(row.remote.segment_id for row in plan.stored.segments)
    converted = tuple(segment.entry.segment_id for segment in partition.segments)
    runs, epoch = list_run_starts(wal.claims, plan.part), wal.tail.state_position.epoch
    inputs = stored_etag, plan.log_start, plan.stored.end, plan.end, uploaded, converted, runs, epoch
    return "" if stored_etag == "" or plan.stored.holes else f"view-{hash(inputs)}"


def _create_head(wal: WalPlan, partition: ConvertedPartition) -> Head:
    plan = partition.plan
    return Head(
        topic=plan.topic,
        topic_id=plan.part.topic_id,
        partition=plan.part.partition,
        epoch=wal.tail.state_position.epoch,
        incarnation=Uuid(bytes(ID_BYTES)),
        updated_ms=wal.cut_ms or 0,
    )


def _extend_head(bucket: Bucket, wal: WalPlan, partition: ConvertedPartition, head: Head) -> Head:
    """Return the stored object *head* with the converted segments in place of any later uploads.

    Raises SegmentReplaced if a rewrite has joined one of those to earlier segments, which would leave a gap.
    """
    plan = partition.plan
    head = limit_to_own_run(head, list_run_starts(wal.claims, plan.part))
    converted = [segment.entry for segment in partition.segments]
    listed_to = min(plan.stored.end, head.end_offset)
    unchanged_to = min([listed_to, *(entry.base for entry in converted)])
    pages = tuple(page for page in head.pages if page.stop <= unchanged_to)
    paged = [entry for page in head.pages[len(pages) :] for entry in read_page(bucket.store, bucket.keys, head, page)]
    for entry in (*paged, *head.entries):
        if is_rewritten(entry.segment_id) and entry.base < plan.stored.end < entry.next_base <= head.end_offset:
            raise SegmentReplaced(f"{plan.key} was rewritten while its write-ahead log was read; repeat the command")
    listed = (entry for entry in (*paged, *head.entries) if entry.next_base <= listed_to)
    uploaded = (to_head_entry(row) for row in plan.stored.segments if row.remote.next_base > listed_to)
    extended = replace(
        head,
        epoch=max(head.epoch, wal.tail.state_position.epoch),
        log_start=min(max(head.log_start, plan.log_start), plan.end),
        copied_to=plan.end,
        pages=pages,
        entries=_add_where_free(_add_where_free(converted, uploaded), listed),
    )
    return with_fitted_expiry(with_erased_to(extended, head.erased_to))


def _add_where_free(entries: Sequence[HeadEntry], others: Iterable[HeadEntry]) -> tuple[HeadEntry, ...]:
    taken = merge_spans((entry.base, entry.next_base) for entry in entries)
    free = (entry for entry in others if not intersect(taken, entry.base, entry.next_base))
    return tuple(sorted((*entries, *free), key=lambda entry: entry.base))


# --- Chooses the instant that a view shows, although a daemon may be writing to the bucket. Blocking.
# Reports and group offsets are read before the WAL, so that they are not ahead of its cut. The segments are read after
# it, because its state relies on them.
#
# In the meantime, the daemon may store newer reports and group offsets, which the view hides, and delete the objects
# that they replace. The view would then have neither, so `confirm_absence` makes it start over.
@dataclass(frozen=True, slots=True, kw_only=True)
class BucketSnapshot:
    bucket: Bucket
    """Its reports, group files and Kafka snapshots are those from before the cut."""
    first_needed: WalPosition
    """What those files lack is in the objects from this position on."""
    plan: WalPlan
    topics: Set[Uuid]
    partitions: Set[PartitionId]
    """The selected partitions that had any object before the cut. `topics` also has those of the WAL's state."""
    with_head: Set[PartitionId]
    outside_state: Mapping[PartitionId, PartitionPlan]
    """The live partitions that have segments, but are not in the WAL's state."""


def is_current(plan: WalPlan) -> bool:
    """Return whether the last run that could append has written the WAL's state."""
    return not any(claim.topics and claim.epoch > plan.tail.state_position.epoch for claim in plan.claims)


def is_mirrored(plan: WalPlan) -> bool:
    return is_mirror_run(plan.claims, plan.tail.state_position.epoch)


def take_snapshot(
    bucket: Bucket, wants: TopicFilter, *, has_groups: bool = True, cache: StoredLogCache | None = None
) -> BucketSnapshot:
    """Raise the bucket's errors or NewerFormat. *cache* has what an earlier snapshot has read."""
    cache = cache or StoredLogCache(bucket)
    first_needed = read_first_needed(bucket)
    pinned = _pin_documents(bucket, has_groups)  # early, because a report is only true of a later listing
    with bucket.transfers.group() as group:
        listing = group.submit(cache.list_documents)
        topics = [topic for topic in list_topics(bucket) if wants(*topic)]
        listing.result()
    with_objects, with_head, topic_ids = cache.list_folders(topics), set(cache.heads), set(cache.topic_files)
    existing = [key for key in with_objects | with_head if wants(key.topic, key.topic_id)]
    plan = _plan_cut(bucket, wants, existing, cache)
    if plan.tail.preamble is None or plan.has_unknown_end:
        confirm_absence(bucket, first_needed)
    return BucketSnapshot(
        bucket=pinned,
        first_needed=first_needed,
        plan=plan,
        topics=topic_ids | {key.topic_id for key in existing} | {part.topic_id for part in plan.tail.state},
        partitions={key.part for key in existing},
        with_head={key.part for key in with_head},
        outside_state=_plan_outside_state(plan, existing),
    )


def confirm_absence(bucket: Bucket, first_needed: WalPosition) -> None:
    """Call this if a view lacks an object's sections. Raise WalChanged if objects were released since it began."""
    if read_first_needed(bucket) > first_needed:
        raise WalChanged("objects of the write-ahead log were deleted while it was being read; try again")


def _plan_cut(bucket: Bucket, wants: TopicFilter, existing: Sequence[PartitionKey], cache: StoredLogCache) -> WalPlan:
    """Plan what to take from the write-ahead log, without segments that are later than its last object.

    In own mode, a segment that follows a later cut may have only some of a transaction's COMMIT markers.

    The first plan is not shortened, because that could drop a segment which was uploaded before the command began.
    """
    for _ in range(2):
        claims = cache.read_claims()
        read_logs = partial(cache.read_logs, claims)
        plan = read_plan(bucket, lambda topic, part: wants(topic, part.topic_id), claims, existing, read_logs)
        _confirm_newest_run(bucket, plan)
        ends = {part: max(state.log_end, state.logged_end) for part, state in plan.tail.state.items()}
        is_overtaken = any(item.stored.end > ends[part] for part, item in plan.partitions.items())
        has_exact_cut = is_current(plan) and not is_mirrored(plan) and not plan.tail.has_unknown_end
        if not (is_overtaken and has_exact_cut and list_wal_objects(bucket, after=plan.tail.last)):
            return plan
        cache.forget([*plan.partitions, *plan.outside_state])
    stored = {part: _drop_later_segments(item.stored, ends[part]) for part, item in plan.partitions.items()}
    return build_plan(plan.tail, plan.claims, {**stored, **plan.outside_state})


def _confirm_newest_run(bucket: Bucket, plan: WalPlan) -> None:
    """Raise WalChanged if a later run than that of the plan's cut has begun to log. Its segments may be in the plan."""
    if is_current(plan):
        return
    later = list_wal_objects(bucket, after=plan.tail.last)
    if not all(is_void(position, plan.claims) for position in later):
        raise WalChanged("the daemon has restarted while its write-ahead log was being read; try again")


def _drop_later_segments(stored: StoredLog, cut: int) -> StoredLog:
    """Raise WalChanged if *stored* does not reach back to the *cut*."""
    if stored.end <= cut:
        return stored
    kept = [row for row in stored.segments if row.remote.next_base <= cut]
    end = min([cut, *(row.remote.base for row in stored.segments if row.remote.next_base > cut)])
    if not kept and end > stored.log_start:
        raise WalChanged("segments were uploaded faster than the write-ahead log could be read; try again")
    return replace(stored, end=end, segments=kept, holes=intersect(stored.holes, 0, end))


def _plan_outside_state(plan: WalPlan, existing: Sequence[PartitionKey]) -> Mapping[PartitionId, PartitionPlan]:
    others = [key for key in existing if key.part in plan.outside_state]
    empty = partial(PartitionState, log_start=0, logged_end=0, log_end=0, leader_epoch=-1)
    tail = replace(plan.tail, state={key.part: empty(part=key.part, topic=key.topic) for key in others})
    return build_plan(tail, plan.claims, plan.outside_state).partitions


def _pin_documents(bucket: Bucket, has_groups: bool) -> Bucket:
    """Later files are hidden. The newest of each series is kept in memory, because the daemon prunes them."""
    store, keys = bucket.store, bucket.keys
    groups = (keys.numbered_folder(Series.GROUPS), keys.kafka_folder(KafkaSeries.GROUPS)) if has_groups else ()
    series = (*groups, keys.kafka_folder(KafkaSeries.TOPICS))
    replaced = (keys.nodes_folder, keys.coverage)

    def list_keys(prefix: str) -> list[str]:
        return [info.key for info in store.list(prefix) if keys.parse(info.key) is not None]

    with bucket.transfers.group() as group:
        reports = [key for found in group.imap(list_keys, replaced) for key in found]
        objects = list(group.imap(partial(_read_object, store), reports))
        files = list(group.imap(list_keys, series))
        objects += group.imap(partial(_read_object, store), [found[-1] for found in files if found])
    known = set(reports).union(*files)
    prefixes = (*series, *replaced)
    overlay = OverlayStore(store, filter(None, objects), lambda key: key.startswith(prefixes) and key not in known)
    return replace(bucket, store=overlay)


def _read_object(store: ObjectStore, key: str) -> LocalObject | None:
    """An unreadable object is left to the code that needs it."""
    with ignoring_unreadable():
        return LocalObject(*store.get_with_info(key))
    return None
