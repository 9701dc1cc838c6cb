"""Converts the write-ahead log, and overlays the bucket with the result. Blocking."""

from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path

from tierd.archive.listing.folders import PartitionKey
from tierd.archive.segments.stoppable_group import stoppable_group
from tierd.archive.wal.conversion import convert_wal
from tierd.archive.wal.converted import ConvertedPartition, ConvertedSegment, WalConversion
from tierd.archive.wal.outline import outline_later_records, outline_wal
from tierd.archive.wal.plan import WalPlan, retry_if_changed
from tierd.archive.wal.view.documents import WalDocuments, build_documents, find_logged_ms
from tierd.archive.wal.view.log_cache import StoredLogCache
from tierd.archive.wal.view.partition_objects import build_head_object, derive_etag, list_segment_objects
from tierd.archive.wal.view.report import WalPartition, WalReport
from tierd.archive.wal.view.scope import TopicFilter, ViewScope, WalView
from tierd.archive.wal.view.snapshot import BucketSnapshot, confirm_absence, is_current, take_snapshot
from tierd.base.disk import Disk
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span, merge_spans
from tierd.base.text import counted, printable
from tierd.config.topic_settings import MIB
from tierd.remote.object_keys import HeadKey, SegmentObject, TopicFileKey
from tierd.remote.store_factory import Bucket
from tierd.remote.wrappers.overlay import LocalObject, OverlayStore
from tierd.storage.fs.posix_disk import PosixDisk, make_directory
from tierd.storage.fs.scratch_directory import choose_scratch_parent, open_scratch_directory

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
