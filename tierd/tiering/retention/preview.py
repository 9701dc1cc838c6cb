"""The retention preview of `tierd retention`: which segments will be deleted from which tier, when and why.

It uses the same functions as real retention, changes nothing, and works with or without a running daemon.
"""

from bisect import insort
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from itertools import accumulate, chain
from pathlib import Path
from typing import Any, NamedTuple, Self

from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.base.offset_ranges import covers, merge_spans
from tierd.config.cleanup_policy import SourcePolicy
from tierd.config.topic_precedence import TopicDefaults
from tierd.config.topic_settings import TopicSettings
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.lost_segments import is_only_copy
from tierd.reader.catalog.schema import CatalogPartition, CatalogSegment, CopyState
from tierd.reader.catalog.segment_scans import iter_future_timestamps, iter_rows, iter_summary
from tierd.reader.listing.page_loader import BlockingRead
from tierd.remote.format.views import ArchivedTopic
from tierd.storage.retention import (
    RetainedSegment,
    RetentionRule,
    SegmentRemoval,
    active_has_expired,
    plan_local_retention,
    plan_total_retention,
)
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.context.expiry_plan import (
    as_unexpired,
    delete_delay_ms,
    find_expired,
    find_local_base,
    iter_expiring,
)

LOCAL, REMOTE = "local", "remote"
DELETED_TOPIC = "topic deleted"
FAILED_COPY = "failed copy"
"""The upload was never committed, or another copy of its range superseded it."""
MAX_PARTITION_ROWS = 1_000
"""Limits the listed rows only. The totals include all rows."""
MAX_TOTAL_ROWS = 20_000


@dataclass(frozen=True, slots=True, kw_only=True)
class PreviewRow:
    """The deletion of one segment from one tier."""

    tier: str
    start: int
    stop: int  # exclusive
    bytes: int
    """Locally, the size of the `.log` file. In the bucket, the size of all of the segment's objects."""
    rule: str
    """A retention rule, DELETED_TOPIC or FAILED_COPY."""
    at_ms: int | None
    """Wall clock time from which the next retention run deletes it. None if only the bucket's owner can know."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RetentionPreview:
    """The preview of one partition."""

    part: PartitionId
    topic: str
    log_start: int | None
    log_start_then: int | None
    log_bytes: int
    """The bytes that expire from the log, counted once even if both tiers have them."""
    rows: tuple[PreviewRow, ...] = ()
    more: int = 0
    """The number of omitted rows."""
    local_bytes: int = 0
    remote_bytes: int = 0
    first_retained: RetainedSegment | None = None
    future_segments: int = 0
    """Segments with a timestamp in the future. They expire by their last append time instead."""
    future_ms: int | None = None
    """The latest of these timestamps."""

    def document(self) -> dict[str, Any]:
        """Return the partition's entry in `tierd retention --json`."""
        retained = self.first_retained
        return {
            "topic": self.topic,
            "topic_id": str(self.part.topic_id),
            "partition": self.part.partition,
            "log_start": self.log_start,
            "log_start_then": self.log_start_then,
            "log_bytes": self.log_bytes,
            "local_bytes": self.local_bytes,
            "remote_bytes": self.remote_bytes,
            "rows": [asdict(row) for row in self.rows],
            "more": self.more,
            "future_segments": self.future_segments,
            "future_ms": self.future_ms,
            "stays": None
            if retained is None
            else {
                "start": retained.segment.base,
                "stop": retained.segment.next_base,
                "bytes": retained.segment.size_bytes,
                "due_ms": retained.due_ms,
                "rule": retained.rule,
                "copied": retained.copied,
            },
        }

    @property
    def is_stuck(self) -> bool:
        """Whether the oldest local segment is past local retention but cannot be evicted because it is not uploaded."""
        return (
            self.first_retained is not None
            and self.first_retained.due_ms is not None
            and not self.first_retained.copied
        )

    @property
    def is_empty(self) -> bool:
        return not (self.rows or self.is_stuck or self.future_segments)

    @property
    def without_rows(self) -> RetentionPreview:
        return replace(self, rows=(), more=self.more + len(self.rows))


class _ExpiryTotals(NamedTuple):
    """The sum of a plan of total retention."""

    log_start: int
    log_bytes: int
    leaving: Sequence[SegmentRemoval]
    """The removals that reach the local log."""

    @classmethod
    def of(cls, view: PartitionView, expiring: Iterable[SegmentRemoval]) -> Self:
        log_start, log_bytes, leaving = view.log_start, 0, []
        for removal in expiring:
            log_start, log_bytes = removal.segment.next_base, log_bytes + removal.segment.size_bytes
            if log_start > find_local_base(view):
                leaving.append(removal)
        return cls(log_start, log_bytes, leaving)


def _build_preview(
    view: PartitionView,
    expiry: _ExpiryTotals,
    local: tuple[Sequence[SegmentRemoval], RetainedSegment | None],
    remote: Iterable[PreviewRow],
    remote_future: Iterable[tuple[int, int]],
    *,
    now_ms: int,
) -> RetentionPreview:
    """*local* is the plan of local retention. *remote_future* is the result of `iter_future_timestamps`."""
    evicted, retained = local
    latest = {segment.base: segment.largest_timestamp_ms for segment in view.closed} | dict(remote_future)
    future = [at_ms for at_ms in latest.values() if at_ms is not None and at_ms > now_ms]
    preview = RetentionPreview(
        part=view.id,
        topic=view.name.topic,
        log_start=view.log_start,
        log_start_then=expiry.log_start,
        log_bytes=expiry.log_bytes,
        first_retained=retained,
        future_segments=len(future),
        future_ms=max(future, default=None),
    )
    return _with_rows(chain(map(_local_row, evicted), remote), preview)


def preview_untiered(
    view: PartitionView, expiring: Sequence[SegmentRemoval], *, now_ms: int, within_ms: int
) -> RetentionPreview:
    """Preview a partition that is not tiered, so that local retention settings do not apply."""
    local, _ = plan_local_retention(view, (), now_ms=now_ms, until_ms=now_ms + within_ms, leaving=expiring)
    return _build_preview(view, _ExpiryTotals.of(view, expiring), (local, None), (), (), now_ms=now_ms)


def limit_rows(previews: Sequence[RetentionPreview]) -> tuple[RetentionPreview, ...]:
    """Omit the rows of the partitions that would exceed MAX_TOTAL_ROWS, so that a reply stays small."""
    totals = accumulate(len(preview.rows) for preview in previews)
    return tuple(
        preview if total <= MAX_TOTAL_ROWS else preview.without_rows
        for preview, total in zip(previews, totals, strict=True)
    )


def _with_rows(rows: Iterable[PreviewRow], preview: RetentionPreview) -> RetentionPreview:
    listed: list[PreviewRow] = []
    count, by_tier = 0, {LOCAL: 0, REMOTE: 0}
    for count, row in enumerate(rows, 1):
        by_tier[row.tier] += row.bytes
        if count <= MAX_PARTITION_ROWS:
            listed.append(row)
    more = count - len(listed)
    return replace(preview, rows=tuple(listed), more=more, local_bytes=by_tier[LOCAL], remote_bytes=by_tier[REMOTE])


def _local_row(deletion: SegmentRemoval) -> PreviewRow:
    segment = deletion.segment
    return PreviewRow(
        tier=LOCAL,
        start=segment.base,
        stop=segment.next_base,
        bytes=segment.size_bytes,
        rule=deletion.rule,
        at_ms=deletion.at_ms,
    )


def _remote_rows(
    log_start: int,
    expiring: Iterable[SegmentRemoval],
    remote: Iterable[CatalogSegment],
    delay_ms: int,
    *,
    released: str = RetentionRule.LOG_START,
) -> Iterator[PreviewRow]:
    """*remote* must ascend by end offset."""
    remaining = iter(expiring)
    current = next(remaining, None)
    for row in remote:
        while current is not None and current.segment.next_base < row.remote.next_base:
            current = next(remaining, None)
        if row.state is CopyState.DELETE_STARTED:
            yield _remote_row(row, FAILED_COPY if row.released_ms is None else released, row.due_ms or row.released_ms)
        elif row.state is not CopyState.COPY_FINISHED:
            continue
        elif row.released_ms is not None:
            yield _remote_row(row, released, row.released_ms + delay_ms)
        elif row.remote.next_base <= log_start:
            yield _remote_row(row, released, None)
        elif current is not None:
            yield _remote_row(row, current.rule, current.at_ms + delay_ms)


def _remote_row(row: CatalogSegment, rule: str, at_ms: int | None) -> PreviewRow:
    remote = row.remote
    return PreviewRow(
        tier=REMOTE,
        start=remote.base,
        stop=remote.next_base,
        bytes=remote.log_bytes + remote.indexes_bytes + row.manifest_bytes,
        rule=rule,
        at_ms=at_ms,
    )


def intact_copies(catalog: Catalog, view: PartitionView, lost: Collection[Uuid]) -> list[SegmentView]:
    """Return the committed copies of the local closed segments, except the *lost* ones."""
    if not view.closed:
        return []
    committed = catalog.in_range(view.id, view.closed[0].base, view.closed[-1].next_base)
    return [segment.view for segment in committed if segment.segment_id not in lost]


def preview_partition(
    catalog: Catalog,
    view: PartitionView,
    copied: Iterable[SegmentView],
    *,
    now_ms: int,
    within_ms: int,
    truncated_end: int = 0,
    kept_from: int | None = None,
) -> RetentionPreview:
    """Preview a partition. *copied* is the result of `intact_copies`. *kept_from* is for the catalog of a scan.

    Only the segments that are deleted or kept are read, one window at a time. Raises NotLoaded.
    """
    settings, until_ms = view.settings, now_ms + within_ms
    forecast = partial(iter_expiring, catalog, now_ms=now_ms, until_ms=until_ms)
    expiring = _ExpiryTotals.of(view, forecast(view))
    ranges = [(segment.base, segment.next_base) for segment in copied]
    local = plan_local_retention(
        view, ranges, now_ms=now_ms, until_ms=until_ms, given_up=truncated_end, leaving=expiring.leaving
    )
    delay_ms = delete_delay_ms(catalog.partition(view.id))
    if (expiry := catalog.expiries.get(view.id)) is not None:
        expiry = expiry.fit_to(view.log_start, catalog.erased.of(view.id))
        kept_from = find_expired(catalog, as_unexpired(view, expiry.start, expiry.stop), now_ms=now_ms).stop
    kept = as_unexpired(view, view.log_start if kept_from is None else kept_from, view.log_start)
    is_limited = settings.retention_ms is not None or settings.retention_bytes is not None
    rows = _iter_affected(catalog, view.id, expiring.log_start if is_limited else 0)
    remote = _remote_rows(view.log_start, forecast(view), _forecast_kept(kept, forecast(kept), rows, now_ms), delay_ms)
    future = iter_future_timestamps(catalog, view.id, now_ms) if is_limited else ()
    return _build_preview(view, expiring, local, remote, future, now_ms=now_ms)


def _forecast_kept(
    kept: PartitionView, expiring: Iterator[SegmentRemoval], rows: Iterable[CatalogSegment], now_ms: int
) -> Iterator[CatalogSegment]:
    """Yield *rows*, but of the *kept* offsets only those that are *expiring* again, with that time of release."""
    current = next(expiring, None)
    for row in rows:
        end = row.remote.next_base
        while current is not None and current.segment.next_base < end:
            current = next(expiring, None)
        if row.state is not CopyState.COPY_FINISHED or not kept.log_start < end <= kept.last_stable:
            yield replace(row, released_ms=now_ms) if row.is_kept else row
        elif current is not None and current.segment.next_base == end:
            yield replace(row, released_ms=current.at_ms)


def remote_only_view(
    partition_id: PartitionId, name: TopicPartition, settings: TopicSettings, log_start: int, log_end: int
) -> PartitionView:
    """Describe a partition that is stored only in the bucket, as input for the upload and retention policies.

    The view has no local segments. It assumes that all data is flushed and that no transaction is open.
    """
    return PartitionView(
        name=name,
        id=partition_id,
        directory=Path(),
        settings=settings,
        log_start=log_start,
        local_start=log_end,
        log_end=log_end,
        last_stable=log_end,
        recovery_point=log_end,
        leader_epoch=0,
        closed=(),
        active_base=log_end,
        active_bytes=0,
        active_append_ms=None,
    )


def preview_archived(
    catalog: Catalog, topic: ArchivedTopic, settings: TopicSettings, *, read: BlockingRead, now_ms: int, within_ms: int
) -> Iterator[RetentionPreview]:
    """Preview the partitions of a topic from a scan of the bucket, without their local logs."""
    preview = partial(preview_partition, catalog, now_ms=now_ms, within_ms=within_ms)
    for number, partition in enumerate(topic.partitions):
        part, name = PartitionId(topic.topic_id, number), TopicPartition(topic.name, number)
        view = remote_only_view(part, name, settings, partition.log_start, partition.log_end)
        yield read(partial(preview, view, (), kept_from=partition.kept_from))


def preview_watched(
    catalog: Catalog,
    topic: ArchivedTopic,
    defaults: TopicDefaults,
    policy: SourcePolicy,
    *,
    read: BlockingRead,
    now_ms: int,
    within_ms: int,
) -> Iterator[RetentionPreview]:
    """Like `preview_archived`, with the settings that a leader in watch mode applies. Kafka must have the topic."""
    settings = defaults.apply_source_policy(topic.name, defaults.resolve_watched(topic.name), policy)
    if settings.remote_storage_enable and topic.name == topic.original_name:
        yield from preview_archived(catalog, topic, settings, read=read, now_ms=now_ms, within_ms=within_ms)


def preview_released(catalog: Catalog, row: CatalogPartition, *, deleted: bool) -> RetentionPreview:
    """Preview a partition whose topic is *deleted* or no longer tiered: only its released segments are pending."""
    rule = DELETED_TOPIC if deleted else RetentionRule.LOG_START
    rows = _remote_rows(0, (), _iter_affected(catalog, row.part, 0), delete_delay_ms(row), released=rule)
    preview = RetentionPreview(part=row.part, topic=row.topic, log_start=None, log_start_then=None, log_bytes=0)
    return _with_rows(rows, preview)


def _iter_affected(catalog: Catalog, part: PartitionId, below: int) -> Iterator[CatalogSegment]:
    """Yield the rows that start before *below*, and the later ones that are pending deletion, by end offset."""
    blocks = (block for block in catalog.list_blocks(part) if block.live < block.rows or block.start < below)
    waiting: list[CatalogSegment] = []
    for block in blocks:
        stop = block.stop if block.live < block.rows else min(block.stop, below)
        for row in iter_rows(catalog, part, (block.start, stop)):
            while waiting and waiting[0].remote.next_base <= row.remote.base:
                yield waiting.pop(0)
            is_pending = row.state is CopyState.DELETE_STARTED or (row.released_ms is not None and not row.is_kept)
            if (is_pending or row.remote.base < below) and not is_only_copy(catalog, row):
                insort(waiting, row, key=lambda item: item.remote.next_base)
    yield from waiting


# --- Previews the records that a change to a topic deletes or evicts, with the planners of real retention.
# The preview does not depend on the progress of uploads or transactions, because those only delay a removal.
@dataclass(frozen=True, slots=True)
class ChangedLog:
    """A partition whose *view* has the proposed settings. *active* is None while the active segment is empty."""

    view: PartitionView
    active: SegmentView | None


@dataclass(frozen=True, slots=True, kw_only=True)
class RemovedRange:
    """The offsets [start, stop) of a partition, and the size of their segments in each tier."""

    partition: int
    start: int
    stop: int
    local_bytes: int
    remote_bytes: int
    local_only_bytes: int
    """The part of `local_bytes` that is not in the bucket, and that will not be uploaded before its removal."""
    min_timestamp_ms: int | None = None
    """The smallest timestamp of the first segment. It is recorded only for uploaded segments."""
    max_timestamp_ms: int | None


@dataclass(frozen=True, slots=True)
class ChangePreview:
    deleted: RemovedRange | None
    """The records that are deleted from both tiers."""
    evicted: RemovedRange | None
    """The records that are deleted from the local disk once they are uploaded, and stay readable."""


def preview_change(log: ChangedLog, remote: Sequence[SegmentView], *, now_ms: int, delete_all: bool) -> ChangePreview:
    """Return what retention removes now, or with *delete_all*, the whole log. *remote* must be complete."""
    view = log.view
    expired_to = _find_end(view, plan_total_retention(view, remote, now_ms=now_ms, below=view.log_end))
    return _preview(log, remote, expired_to, now_ms, delete_all=delete_all)


def preview_stored_change(catalog: Catalog, log: ChangedLog, *, now_ms: int, delete_all: bool) -> ChangePreview:
    """Like `preview_change`, but read only the expiring segments and totals of the others. Raises NotLoaded."""
    view = log.view
    expiring = () if delete_all else iter_expiring(catalog, view, now_ms=now_ms, below=view.log_end)
    expired_to = _find_end(view, expiring)
    remote_only_to = min(find_local_base(view), view.local_start, view.log_end)
    joinable = [(view.log_start, min(expired_to, remote_only_to)), (expired_to, remote_only_to)]
    remote = list(iter_summary(catalog, view.id, view.log_start, joinable))
    return _preview(log, remote, expired_to, now_ms, delete_all=delete_all)


def _find_end(view: PartitionView, expiring: Iterable[SegmentRemoval]) -> int:
    last = deque(expiring, maxlen=1)
    return last[0].segment.next_base if last else view.log_start


def _preview(
    log: ChangedLog, remote: Sequence[SegmentView], expired_to: int, now_ms: int, *, delete_all: bool
) -> ChangePreview:
    view = log.view
    is_active_oldest = all(segment.next_base <= expired_to for segment in (*remote, *view.closed))
    deletes_active = delete_all or (is_active_oldest and _active_expires(log, now_ms, tiered=False))
    deleted_to = view.log_end if deletes_active else expired_to
    deleted = _measure(log, remote, view.log_start, deleted_to)
    if delete_all or not view.settings.remote_storage_enable:
        return ChangePreview(deleted, None)
    evicted = _measure(log, remote, max(deleted_to, view.local_start), _evicted_to(log, remote, now_ms))
    return ChangePreview(deleted, evicted and replace(evicted, remote_bytes=0))


def _evicted_to(log: ChangedLog, remote: Sequence[SegmentView], now_ms: int) -> int:
    view = log.view
    uploaded = [(segment.base, segment.next_base) for segment in remote]
    if not view.settings.remote_log_copy_disable:
        uploaded = [(0, view.log_end)]
    evicted, retained = plan_local_retention(view, uploaded, now_ms=now_ms)
    if retained is None and _active_expires(log, now_ms, tiered=True):
        return view.log_end
    return evicted[-1].segment.next_base if evicted else view.local_start


def _active_expires(log: ChangedLog, now_ms: int, *, tiered: bool) -> bool:
    """Whether retention rolls and then removes the active segment once all older segments are gone."""
    alone = replace(log.view, closed=())
    return log.active is not None and active_has_expired(alone, log.active, None, tiered=tiered, now_ms=now_ms)


def _measure(log: ChangedLog, remote: Sequence[SegmentView], start: int, stop: int) -> RemovedRange | None:
    if start >= stop:
        return None
    stored = log.view.closed if log.active is None else (*log.view.closed, log.active)
    local, uploaded = ([s for s in tier if start < s.next_base <= stop] for tier in (stored, remote))
    spans = merge_spans((segment.base, segment.next_base) for segment in remote)
    if log.view.settings.is_uploaded:
        spans = [(0, log.view.log_end)]
    timestamps = (segment.largest_timestamp_ms for segment in (*local, *uploaded))
    return RemovedRange(
        partition=log.view.name.partition,
        start=start,
        stop=stop,
        local_bytes=sum(segment.size_bytes for segment in local),
        remote_bytes=sum(segment.size_bytes for segment in uploaded),
        local_only_bytes=sum(s.size_bytes for s in local if not covers(spans, max(s.base, start), s.next_base)),
        max_timestamp_ms=max((at_ms for at_ms in timestamps if at_ms is not None), default=None),
    )
