"""Plans where own mode continues the logs of a Kafka cluster, and at which offsets its groups do. Blocking."""

from base64 import b64encode
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from typing import NamedTuple

from tierd.base.clock import END_OF_TIME_MS
from tierd.base.errors import CorruptFile, StartRefused, WrongStartOptions
from tierd.base.ids import PartitionId, Uuid
from tierd.base.text import counted, list_some
from tierd.config.topic_precedence import is_internal
from tierd.reader.catalog.partition_loader import END_SEGMENTS
from tierd.reader.inventory.archive_contents import ArchiveContents, SnapshotCounts
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.inventory.head_summary import HeadSummary
from tierd.reader.inventory.partition_scanner import FOR_READING, FOR_TABLES
from tierd.reader.inventory.recovery_point import include_wal
from tierd.reader.inventory.recovery_time import MAX_LAG_MS
from tierd.recovery.restore.archived_metadata import read_archived_groups
from tierd.recovery.restore.coordinator_logs import clamp_to_partition
from tierd.recovery.restore.cut.consistent import ConsistentCut, CutPlanner
from tierd.recovery.restore.cut.recovery_point import NoCut, choose_time, find_absent_ids
from tierd.recovery.restore.cut.report import CutReport
from tierd.recovery.restore.journal import RestoreRequest
from tierd.recovery.restore.plan import PartitionRestorePlan, RestorePlan, plan_topics
from tierd.recovery.restore.planner import check_keys
from tierd.recovery.restore.topic_selection import TopicSelection
from tierd.remote.errors import KeyMissing
from tierd.remote.format.claims import CutRecord, EndedTopic, TopicStart, TruncatedLog
from tierd.remote.format.group_offsets import GroupFile, GroupOffset, GroupOffsets, encode_groups
from tierd.remote.format.kafka_snapshots import read_kafka_topic_settings
from tierd.remote.format.node_reports import NodeReport, read_nodes
from tierd.remote.format.topic_files import is_displaced
from tierd.remote.format.views import ArchivedTopic
from tierd.remote.stores.factory import Bucket
from tierd.storage.view import PartitionView
from tierd.tiering.snapshots.resume_point import describe_unsupported_groups

LOOK_BACK_MS = MAX_LAG_MS + 3_600_000
"""A cut depends only on the segments of this time before it: a missing one may move it back by `MAX_LAG_MS`, and it
reads some minutes of markers before that."""
_EXPECTED_LAG_MS = 3_600_000
"""If the cut is further before the newest recovery point, it is planned again with more segments."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Tail:
    """The offsets of a partition from the cut on."""

    topic: str
    part: PartitionId
    start: int
    archived: PartitionRestorePlan | None
    """The log in the bucket, without the cut. None if only the mirror's disk has the partition."""
    local: PartitionView | None

    @property
    def archived_end(self) -> int:
        return self.start if self.archived is None else self.archived.log_end

    @property
    def has_unlisted(self) -> bool:
        return self.archived is not None and any(stop > self.start for _, stop in self.archived.prefixes.table.unlisted)

    @property
    def stop(self) -> int:
        return max(self.archived_end, 0 if self.local is None else self.local.log_end)


class KeptTail(NamedTuple):
    displaced_topic: str
    segment_ids: tuple[Uuid, ...]
    """The archived segments that were copied."""
    has_losses: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class PlannedCut:
    cut: ConsistentCut
    tails: Sequence[Tail]
    ended: Sequence[ArchivedTopic]
    notes: Sequence[str]


class _Topics:
    """The topics of the archive that own mode may continue. *views* are the mirror's logs.

    The segments are listed from *since_ms* on, and as far as those logs reach back, because a log may be removed only
    if the bucket has its records.
    """

    def __init__(self, inventory: BucketInventory, views: Sequence[PartitionView], since_ms: int) -> None:
        self._request = _build_request(inventory)
        local_starts = {view.id: view.local_start for view in views}
        self._contents = contents = scan_recent(inventory, since_ms, local_starts)
        untiered = {view.id.topic_id for view in views if not view.settings.remote_storage_enable}
        self.all = [
            topic
            for topic in contents.live.values()
            if topic.topic_id not in untiered and not is_displaced(topic.original_name, topic.topic_id)
        ]
        self.known_ids = frozenset({*(topic.topic_id for topic in contents.live.values()), *contents.tombstones})
        ids = {topic.topic_id for topic in self.all}
        self._local_names = {view.name.topic for view in views if view.id.topic_id not in ids}
        """The names of the topics that only the mirror's disk has, which cannot give way to an earlier one."""

    def plan_logs(self, topics: Sequence[ArchivedTopic]) -> RestorePlan:
        """The newest claim is left out, because the fence of an earlier attempt does not end the recovery points."""
        selection = TopicSelection(topics, frozenset())
        return replace(plan_topics(self._contents, self._request, selection), newest_claim=None)

    def plan_continued(self, absent_ids: frozenset[Uuid]) -> RestorePlan:
        """Plan the topics that existed at the cut, under the names that they had then."""
        existing = (topic for topic in self.all if topic.topic_id not in absent_ids)
        free = (topic for topic in existing if topic.original_name not in self._local_names)
        return self.plan_logs([replace(topic, name=topic.original_name) for topic in free])


def check_cut(inventory: BucketInventory, views: Sequence[PartitionView]) -> int | None:
    """Return the highest leader epoch of the archive, or None if it has no topics. It downloads no records.

    Raises WrongStartOptions if it has no cut, and StartRefused if the key of a recent segment is missing.
    """
    bucket = inventory.bucket
    reports = include_wal(bucket, list(read_nodes(bucket.store, bucket.keys)))
    topics = _Topics(inventory, views, _guess_since_ms(reports))
    if not topics.all:
        return None
    settings = read_kafka_topic_settings(bucket.store, bucket.keys)
    search = SnapshotCounts(bucket).find_times_before_addition
    logs, request = topics.plan_logs(topics.all), _build_request(inventory)
    try:
        choose_time(logs, reports, settings, request, search)
    except NoCut as error:
        raise _advise_no_cut(error) from error
    try:
        check_keys(bucket, topics.plan_continued(find_absent_ids(logs, reports, settings, request, search)))
    except KeyMissing as error:
        raise StartRefused(str(error)) from error
    return max((entry.epoch for partition in logs.partitions for entry in partition.epochs), default=-1)


def plan_cut(inventory: BucketInventory, views: Sequence[PartitionView]) -> PlannedCut:
    """No writer may be active. *views* are the mirror's logs. Raises as `CutPlanner.plan` does."""
    bucket, request = inventory.bucket, _build_request(inventory)
    planner = CutPlanner(bucket, request)
    since_ms = _guess_since_ms(planner.node_reports)
    while True:
        topics = _Topics(inventory, views, since_ms)
        try:
            cut = planner.plan_live(topics.plan_logs(topics.all), topics.plan_continued)
        except NoCut as error:
            raise _advise_no_cut(error) from error
        planned = _describe_cut(bucket, request, topics, cut, views)
        needed_ms = min(cut.time.time_ms, cut.time.end_ms or cut.time.time_ms) - LOOK_BACK_MS
        if any(tail.has_unlisted for tail in planned.tails):
            since_ms = -END_OF_TIME_MS  # append times are wrong
        elif since_ms > needed_ms:
            since_ms = needed_ms - _EXPECTED_LAG_MS
        else:
            return planned


def _guess_since_ms(reports: Sequence[NodeReport]) -> int:
    points_ms = (point.time_ms for report in reports for point in report.recovery_points or ())
    return max(points_ms, default=END_OF_TIME_MS) - _EXPECTED_LAG_MS - LOOK_BACK_MS


def _describe_cut(
    bucket: Bucket, request: RestoreRequest, topics: _Topics, cut: ConsistentCut, views: Sequence[PartitionView]
) -> PlannedCut:
    with_losses = [str(partition.name) for partition in cut.plan.partitions if partition.missing]
    groups = read_archived_groups(bucket, cut.time.offsets_ms).inventory
    notes = [
        *CutReport(cut.time, request, with_losses, participle="recovered").summarize(),
        *describe_unsupported_groups(groups),
        *groups.describe_unarchived(),
    ]
    if cut.metadata.are_offsets_unreadable:
        notes.append("Kafka's group offsets are in the bucket, but are unreadable")
    continued = {planned.topic.topic_id: planned.topic.name for planned in cut.plan.topics}
    ended = [topic for topic in topics.all if topic.topic_id not in continued]
    successors = [topic for topic in ended if topic.name in continued.values() and topic.ended_ms is None]
    if deleted := sorted(topic.name for topic in ended if topic not in successors):
        notes.append(f"these topics were deleted in Kafka, and stay only in the bucket: {list_some(deleted)}")
    tails = list(_list_tails(topics, cut.plan, successors, views))
    return PlannedCut(cut=cut, tails=tails, ended=ended, notes=notes)


def _build_request(inventory: BucketInventory) -> RestoreRequest:
    return RestoreRequest(url=inventory.bucket.url, consistent=True)


def _advise_no_cut(error: NoCut) -> WrongStartOptions:
    consequence = "To continue after all records instead, so that applications may process some twice"
    return WrongStartOptions(
        f"cannot end the logs at a cut: {'; '.join(error.causes)}. {consequence}", ["--no-consistent"]
    )


def _list_tails(
    topics: _Topics, truncated: RestorePlan, successors: Sequence[ArchivedTopic], views: Sequence[PartitionView]
) -> Iterator[Tail]:
    """The *successors* have taken the name of a topic after the cut, so all their records follow it.

    A recovery point waits for the topic files, so a local partition that the bucket does not show began later.
    """
    local = {
        view.id: view for view in views if view.settings.remote_storage_enable and not is_internal(view.name.topic)
    }
    ends = {kept.source: kept.log_end for kept in truncated.partitions}
    logs = topics.plan_logs([*(planned.topic for planned in truncated.topics), *successors])
    tails = []
    for whole in logs.partitions:
        start, view = ends.get(whole.source, whole.log_start), local.pop(whole.source, None)
        tails.append(Tail(topic=whole.name.topic, part=whole.source, start=start, archived=whole, local=view))
    planned_ids = {planned.topic.topic_id for planned in logs.topics}
    for part, view in local.items():
        if part.topic_id in planned_ids or part.topic_id not in topics.known_ids:
            tails.append(Tail(topic=view.name.topic, part=part, start=view.log_start, archived=None, local=view))
    return (tail for tail in tails if tail.start < tail.stop)


def build_record(planned: PlannedCut, kept: Mapping[PartitionId, KeptTail], wal_failures: Sequence[str]) -> CutRecord:
    """No I/O."""
    cut = planned.cut
    starts = tuple(
        TopicStart(
            topic=item.topic.name,
            topic_id=item.topic.topic_id,
            first_append={part.name.partition: part.log_end for part in item.partitions if part.log_end},
        )
        for item in cut.plan.topics
    )
    truncated = tuple(
        TruncatedLog(
            topic=tail.topic,
            topic_id=tail.part.topic_id,
            partition=tail.part.partition,
            end=tail.start,
            kept_segments=kept[tail.part].segment_ids,
            has_losses=kept[tail.part].has_losses or bool(wal_failures),
        )
        for tail in planned.tails
    )
    notes = [*planned.notes, *wal_failures]
    if planned.tails:
        offsets = counted(sum(tail.stop - tail.start for tail in planned.tails), "offset")
        names = list_some(sorted({item.displaced_topic for item in kept.values()}))
        notes.append(f"kept {offsets} after the cut in {names}")
    offsets_file = cut.metadata.offsets
    return CutRecord(
        time_ms=cut.time.time_ms,
        topics=starts,
        truncated=truncated,
        ended_topics=tuple(EndedTopic(topic=item.original_name, topic_id=item.topic_id) for item in planned.ended),
        groups=None if offsets_file is None else b64encode(_encode_offsets(offsets_file, cut)).decode(),
        notes=tuple(notes),
    )


def _encode_offsets(file: GroupFile, cut: ConsistentCut) -> bytes:
    """Fit the offsets to the truncated logs, as a restore does. Those of other partitions stay as they are."""
    by_id = {plan.source: plan for plan in cut.plan.partitions}
    by_name = {(plan.name.topic, plan.name.partition): plan for plan in cut.plan.partitions}

    def fit(group: str, entry: GroupOffset) -> GroupOffset:
        plan = by_name.get((entry.topic, entry.partition))
        if entry.topic_id is not None:
            plan = by_id.get(PartitionId(entry.topic_id, entry.partition))
        return entry if plan is None else clamp_to_partition(group, entry, plan, cut.time.offsets_ms).entry

    groups = (GroupOffsets(item.group, tuple(fit(item.group, entry) for entry in item.offsets)) for item in file.groups)
    return encode_groups(file.taken_ms, groups)


# --- Lists only the end of each long partition, which is all that a cut reads and changes. Blocking.
# The older offsets that a head lists count as present. The new owner lists them after it has started, and reports what
# is lost, as after any recovery. Their pages stay in the head as they are.
def scan_recent(inventory: BucketInventory, since_ms: int, offsets: Mapping[PartitionId, int]) -> ArchiveContents:
    """Return a scan whose tables have at least the segments that were appended from *since_ms* on, and those from each
    partition's offset in *offsets* on. If a page of these is corrupt, the tables are complete.
    """

    def find_start(head: HeadSummary) -> int:
        return _find_start(head, since_ms, offsets.get(PartitionId(head.topic_id, head.partition), head.end_offset))

    try:
        contents = ArchiveContents(inventory, depth=FOR_READING)
        contents.load_tables(contents.live.values(), find_start=find_start)
    except CorruptFile:
        return ArchiveContents(inventory, depth=FOR_TABLES)
    return contents


def _find_start(head: HeadSummary, since_ms: int, offset: int) -> int:
    """Include some earlier segments, because their producer snapshots give the state at the start."""

    def is_recent(append_ms: int | None) -> bool:
        return append_ms is None or append_ms >= since_ms

    live = (block for block in head.blocks if block.overlaps(head.log_start, offset))
    blocks = (block for block in live if is_recent(block.totals.append_ms))
    entries = (entry for block in blocks for entry in block.read_entries() if entry.next_base > head.log_start)
    recent = next((entry.base for entry in entries if entry.size_bytes and is_recent(entry.append_ms)), offset)
    start = min(recent, offset)
    earlier = (entry.base for entry in head.read_backwards(start) if entry.size_bytes and entry.next_base <= start)
    return next(islice(earlier, END_SEGMENTS - 1, None), 0)
