"""Collects the evidence for the pending ranges of repartition topics, and records each as purged or lost.

Both decisions are final. Event loop only.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple, Protocol

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span, covers
from tierd.config.topic_names import is_repartition_topic, is_repartition_topic_of
from tierd.reader.catalog.partition_loader import END_SEGMENTS
from tierd.reader.catalog.segment_totals import HAS_RECORDS
from tierd.remote.format.group_offsets import GroupOffsets, parse_kafka_groups
from tierd.remote.format.heads import Gap
from tierd.remote.format.kafka_snapshots import (
    KafkaTopicFile,
    KafkaTopicSettings,
    list_snapshots,
    parse_kafka_topics,
    read_snapshots,
)
from tierd.remote.format.node_reports import (
    NodeReport,
    find_latest_times,
    find_wal_points,
    read_nodes,
    ungroup_archived_ends,
)
from tierd.remote.object_keys import KafkaSeries
from tierd.remote.stores.factory import Bucket
from tierd.storage.view import PartitionView
from tierd.tiering.context.tierer_context import MAX_PENDING_MS, TiererContext
from tierd.tiering.interface.command_results import CommandOutcome, CommandResult
from tierd.tiering.repair.gap_manager import GapManager

log = logging.getLogger(__name__)

_RETRY_S = 3
_POLL_TIMEOUT_MS = 60_000
_POLLS_FOR_LOSS = 2
"""A transaction's offsets become visible shortly after its commit, which the purge may follow at once."""


class SnapshotWriter(Protocol):
    async def complete_copy(self, result: CommandResult, timeout_ms: int | None, *, required: bool) -> CommandResult:
        """Archive Kafka's current group offsets and topic settings."""


@dataclass(slots=True)
class _Inquiry:
    """The check of one pending range."""

    view: PartitionView
    span: Span
    archived_ms: int
    """When the last archived record was appended, or 0."""
    deadline_ms: int
    """Monotonic."""
    polls: int = 0
    """The number of complete snapshots since Kafka is known to have deleted the range."""


class _Point(NamedTuple):
    """A recovery point, and the end of the segments or of the write-ahead log on which it rests."""

    part: PartitionId
    time_ms: int
    end: int


@dataclass(frozen=True, slots=True)
class _StoredEvidence:
    groups: Sequence[GroupOffsets] = ()
    topic_files: Sequence[KafkaTopicFile] = ()
    """Newest first."""
    points: Sequence[_Point] = ()

    def find_last_point_ms(self, part: PartitionId, offset: int, now_ms: int) -> int | None:
        """Return the latest recovery point of the partition that covers no record from *offset* on."""
        earlier = (point.time_ms for point in self.points if point.part == part and point.end <= offset)
        return max((time_ms for time_ms in earlier if time_ms <= now_ms), default=None)

    def find_offsets(self, part: PartitionId) -> dict[str, int]:
        return {
            group.group: entry.offset
            for group in self.groups
            for entry in group.offsets
            if (entry.topic_id, entry.partition) == (part.topic_id, part.partition)
        }

    def list_settings(self, part: PartitionId, since_ms: int) -> list[KafkaTopicSettings]:
        found: list[KafkaTopicSettings] = []
        for file in self.topic_files:
            found += (topic for topic in file.topics if topic.topic_id == part.topic_id)
            if file.taken_ms <= since_ms:
                break
        return found


def _read_evidence(bucket: Bucket, since_ms: int) -> _StoredEvidence:
    """Read the newest offsets and recovery points, and the settings from *since_ms* on. Blocking. Raises TierdError."""
    store, keys = bucket.store, bucket.keys
    newest = next(read_snapshots(store, list_snapshots(store, keys, KafkaSeries.GROUPS), parse_kafka_groups), None)
    if newest is None:
        return _StoredEvidence()
    topic_files = []
    for file in read_snapshots(store, list_snapshots(store, keys, KafkaSeries.TOPICS), parse_kafka_topics):
        topic_files.append(file)
        if file.taken_ms <= since_ms:
            break
    share_groups = () if newest.inventory is None else newest.inventory.share_groups
    return _StoredEvidence((*newest.offsets.groups, *share_groups), topic_files, _read_points(bucket))


def _read_points(bucket: Bucket) -> list[_Point]:
    """Read the recovery points from the node reports, or return none if that fails.

    They only date a purge, so a failure must not make it count as a loss. Blocking.
    """
    try:
        return list(_iter_points(read_nodes(bucket.store, bucket.keys)))
    except TierdError as error:
        log.warning("cannot read the recovery points before purged records: %s", error)
        return []


def _iter_points(reports: Iterable[NodeReport]) -> Iterator[_Point]:
    """Yield the points of repartition topics, those of the segments and those of the write-ahead log."""
    for report in reports:
        if report.archived_ends is None:  # from release 0.2.0
            continue
        ends = {part: end for part, (_, end) in ungroup_archived_ends(report.archived_ends).items()}
        reported = (point for point in report.recovery_points or () if is_repartition_topic(point.topic))
        for part, time_ms in find_latest_times(reported).items():
            yield _Point(part, time_ms, ends.get(part, 0))
        for part, point in find_wal_points([report.wal]).items():
            if is_repartition_topic(point.topic):
                yield _Point(part, point.time_ms, point.end)


@dataclass(slots=True)
class PurgeCheck:
    context: TiererContext
    gaps: GapManager
    writer: SnapshotWriter
    write_report: Callable[[], Awaitable[object]]
    resume_uploads: Callable[[PartitionId], Awaitable[None]]
    _inquiries: dict[tuple[PartitionId, Span], _Inquiry] = field(default_factory=dict)

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            pending = await self.context.purges.wait_for_pending()
            self._inquiries = {(view.id, span): self._open_inquiry(view, span) for view, span in pending}
            await self._check(list(self._inquiries.values()))
            if self._inquiries:
                await asyncio.sleep(_RETRY_S)

    def _open_inquiry(self, view: PartitionView, span: Span) -> _Inquiry:
        if (known := self._inquiries.get((view.id, span))) is not None:
            return known
        last = self.context.catalog.find_last(view.id, condition=HAS_RECORDS, limit=END_SEGMENTS)
        archived = (segment.append_ms for segment in last)
        return _Inquiry(view, span, max(archived, default=0), self.context.clock.monotonic_ms() + MAX_PENDING_MS)

    async def _check(self, inquiries: Sequence[_Inquiry]) -> None:
        context = self.context
        deleted = [item for item in inquiries if item.span[1] <= context.purges.source_starts.get(item.view.id, 0)]
        if deleted and await self._archive_snapshots():
            for inquiry in deleted:
                inquiry.polls += 1
        if not context.held or context.outages.current() is not None:
            for inquiry in inquiries:
                inquiry.deadline_ms = context.clock.monotonic_ms() + MAX_PENDING_MS
            return
        if not (due := [item for item in inquiries if item.polls or self._is_overdue(item)]):
            return
        await self.write_report()  # the write-ahead log may have later recovery points than the last report
        try:
            since_ms = min(inquiry.archived_ms for inquiry in due)
            stored = await context.blocking(partial(_read_evidence, context.bucket, since_ms))
        except (TierdError, OSError) as error:
            log.warning("cannot read the evidence for purged records: %s", error)
            stored = _StoredEvidence()
            due = list(filter(self._is_overdue, due))
        await context.bucket.transfers.for_each(due, partial(self._decide, stored))

    async def _archive_snapshots(self) -> bool:
        result = await self.writer.complete_copy(
            CommandResult(outcome=CommandOutcome.DONE), _POLL_TIMEOUT_MS, required=True
        )
        return result.outcome is CommandOutcome.DONE

    def _is_overdue(self, inquiry: _Inquiry) -> bool:
        return self.context.clock.monotonic_ms() >= inquiry.deadline_ms

    async def _decide(self, stored: _StoredEvidence, inquiry: _Inquiry) -> None:
        context, part = self.context, inquiry.view.id
        view = context.views.get(part)
        if view is None or not covers(context.purges.list_in(view), *inquiry.span):
            return
        evidence = PurgeEvidence(
            topic=view.name.topic,
            source_start=context.purges.source_starts.get(part, 0),
            offsets=stored.find_offsets(part),
            settings=stored.list_settings(part, inquiry.archived_ms),
        )
        verdict = judge_purge(evidence, inquiry.span[1])
        try:
            if isinstance(verdict, Purged):
                await self._record_purge(inquiry, verdict, stored)
            elif inquiry.polls >= _POLLS_FOR_LOSS or self._is_overdue(inquiry):
                self._record_loss(inquiry, verdict)
            else:
                return
        except (TierdError, OSError) as error:
            log.warning("cannot record a gap: %s", error, extra={"partition": str(view.name)})
            return
        del self._inquiries[part, inquiry.span]
        await self.resume_uploads(part)

    async def _record_purge(self, inquiry: _Inquiry, verdict: Purged, stored: _StoredEvidence) -> None:
        start, stop = inquiry.span
        now_ms = self.context.clock.now_ms()
        gap = Gap(
            start=start,
            stop=stop,
            reason=f"group {verdict.group} had consumed and purged them before they were archived",
            who="tierd",
            accepted_ms=now_ms,
            purged_by=verdict.group,
            not_before_ms=stored.find_last_point_ms(inquiry.view.id, start, now_ms),
        )
        await self.gaps.write_gaps(inquiry.view.id, [gap])

    def _record_loss(self, inquiry: _Inquiry, verdict: Unexplained) -> None:
        start, stop = inquiry.span
        self.context.purges.record_loss(inquiry.view.id, inquiry.span)
        self.context.notify_broker(inquiry.view.id)
        fields = {"partition": str(inquiry.view.name), "start": start, "stop": stop}
        log.error("missing offsets of a repartition topic count as lost: %s", verdict.why, extra=fields)


# --- Decides whether missing offsets were consumed and purged by the application that owns their topic. Pure.
_WITHOUT_EXPIRY = {"cleanup.policy": "delete", "retention.ms": "-1", "retention.bytes": "-1"}
"""With these settings, only a DeleteRecords request removes records."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PurgeEvidence:
    """What is known about one partition."""

    topic: str
    source_start: int
    """Kafka's log start offset."""
    offsets: Mapping[str, int]
    """The archived offset of each group that has one in the partition."""
    settings: Sequence[KafkaTopicSettings]
    """The topic in each snapshot that may have applied since the last archived record."""


@dataclass(frozen=True, slots=True)
class Purged:
    group: str


@dataclass(frozen=True, slots=True)
class Unexplained:
    why: str


def judge_purge(evidence: PurgeEvidence, stop: int) -> Purged | Unexplained:
    """Judge the missing offsets that end at *stop*.

    A consumer that finds its records deleted resets its offset, so an offset after them does not prove that they were
    read. It counts only for the group that requests the deletions, and only if retention cannot have made them.
    """
    owners = [group for group in evidence.offsets if is_repartition_topic_of(evidence.topic, group)]
    if not owners:
        return Unexplained("the archive has no offset of the application's group")
    owner = max(owners, key=len)
    if others := evidence.offsets.keys() - {owner}:
        return Unexplained(f"group {min(others)!r} also reads the partition, and may have needed them")
    if evidence.offsets[owner] < stop:
        return Unexplained(f"the archived offset of group {owner!r} is only {evidence.offsets[owner]}")
    if evidence.source_start < stop:
        return Unexplained("Kafka is not known to have deleted them")
    known = [settings.effective for settings in evidence.settings if settings.overrides is not None]
    if not known:
        return Unexplained("the topic's retention is unknown; grant DescribeConfigs on it")
    for values in known:
        for name, required in _WITHOUT_EXPIRY.items():
            if values.get(name) != required:
                return Unexplained(f"they may have expired, because the topic's {name} is or was not {required}")
    return Purged(owner)
