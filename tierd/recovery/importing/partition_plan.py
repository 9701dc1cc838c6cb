"""Compares a source partition with its archived segments and decides what to upload. Reads only the source."""

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.base.offset_ranges import Span, covers, uncovered
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.schema import CatalogSegment, CopyState
from tierd.recovery.importing.source_logs import Notice, SourceLog, SourcePartition, SourceSegment, find_tiered_start
from tierd.recovery.importing.staging import Upload, Workspace
from tierd.remote.format.rewrites import is_thinned
from tierd.storage.format.file_names import MAX_OFFSET
from tierd.tiering.interface.command_results import CommandOutcome


@dataclass(frozen=True, slots=True)
class ArchivedLog:
    """The segments of a partition that are already in the bucket."""

    log_start: int = 0
    segments: Sequence[CatalogSegment] = ()
    """Ascending and without overlap."""
    damaged: Collection[Uuid] = ()
    """The segments whose objects are missing or have the wrong size."""
    erased_to: int = 0
    """`tierd erase` has erased the offsets below this one, so they are never imported."""

    def spans(self, *, dense: bool = False) -> list[Span]:
        """The intact ranges; with *dense*, only those that have a record at every offset."""
        intact = (row for row in self.segments if row.remote.segment_id not in self.damaged)
        return [(row.remote.base, row.remote.next_base) for row in intact if not dense or row.has_all_records]

    @property
    def complete_to(self) -> int:
        """The first offset at or after the log start that the archive may lack."""
        return uncovered(self.spans(dense=True), self.log_start, MAX_OFFSET)[0][0]


def read_archived_log(catalog: Catalog, part: PartitionId) -> ArchivedLog:
    row = catalog.partition(part)
    log_start, segments = 0 if row is None else row.log_start or 0, catalog.segments(part, CopyState.COPY_FINISHED)
    return ArchivedLog(log_start, segments, erased_to=catalog.erased.of(part))


@dataclass(slots=True)
class PartitionImportPlan:
    log_start: int
    uploads: list[Upload] = field(default_factory=list)
    """Ascending."""
    errors: list[str] = field(default_factory=list)
    """Why records are missing from the archive even after the uploads."""
    deferred: list[str] = field(default_factory=list)
    """Why closed segments are left for a later import."""
    lost: list[Span] = field(default_factory=list)
    """Offsets that the source is proven to have lost, and that the archive does not have."""
    intact: list[Span] = field(default_factory=list)
    """Offsets of which the archive has every record after the uploads, unless compaction removed it."""
    tiered: Span | None = None
    """Offsets before the archive that only Kafka's tiered storage may have."""
    blocked_by_transaction: bool = False
    may_be_compacted: bool = False
    """Whether the source or an earlier source of the archive was compacted."""
    warnings: list[str] = field(default_factory=list)


def plan_partition(
    partition: SourcePartition, log: SourceLog, archived: ArchivedLog, workspace: Workspace
) -> PartitionImportPlan:
    """Decide which offset ranges of the source *log* to upload, given the *archived* segments.

    Raises CorruptFile if a batch spans the boundary of an archived segment or the source is damaged, OSError.
    """
    start = max(log.start, archived.erased_to)
    plan = PartitionImportPlan(
        max(archived.log_start, archived.erased_to) if archived.segments else start, errors=list(log.errors)
    )
    if log.start < archived.erased_to:
        plan.warnings.append(
            f"offsets below {archived.erased_to} are not imported: they were erased with `tierd erase`"
        )
    is_sparse = any(row.records is not None and not row.has_all_records for row in archived.segments)
    plan.may_be_compacted = partition.was_cleaned or is_sparse
    segments = _importable(partition, log, archived, workspace, plan)
    if archived.segments and (bases := log.files.bases) and bases[0] > (end := archived.segments[-1].remote.next_base):
        plan.errors.append(f"offsets {end} to {bases[0] - 1} were deleted before they were imported")
        return plan
    if archived.segments and segments:
        _extend_backwards(start, segments, archived, plan)
    segments = [segment for segment in segments if segment.next_base > plan.log_start]
    plan.uploads = _additions(segments, archived, plan.log_start)
    plan.uploads += _replacements(partition, segments, archived, plan.log_start)
    plan.uploads.sort(key=lambda upload: upload.start)
    if not (archived.segments or plan.uploads) and log.files.bases:
        # Watch mode would continue at the log start offset, which can be within a batch.
        plan.log_start = max(log.files.bases[0], archived.erased_to)
    plan.intact = [*archived.spans(dense=True), *((segment.base, segment.extent.next_offset) for segment in segments)]
    _report_holes(partition, log, archived, plan)
    _report_tiered(partition, log, archived, plan)
    return plan


def _importable(
    partition: SourcePartition, log: SourceLog, archived: ArchivedLog, workspace: Workspace, plan: PartitionImportPlan
) -> list[SourceSegment]:
    """The segments that are flushed, replicated and before every open transaction."""
    if partition.settings.remote_log_copy_disable:
        plan.deferred.append("remote.log.copy.disable=true")
        return []
    segments, spans = list(log.segments), archived.spans()

    def stop_before(offset: int) -> SourceSegment | None:
        """Drop the segments that end after *offset*, and return the first of them that is not archived."""
        at = bisect_right(segments, offset, key=lambda segment: segment.next_base)
        dropped, segments[at:] = segments[at:], []
        return next((segment for segment in dropped if not covers(spans, segment.base, segment.next_base)), None)

    if partition.safe_end is not None and (excluded := stop_before(partition.safe_end)):
        plan.deferred.append(
            f"offsets from {excluded.base} on are not yet flushed and replicated, according to Kafka's checkpoints"
        )
    if not segments:
        return segments
    # If a transaction is open where records are lost, its outcome is unknown, so none of its records may be archived.
    lost_at = [hole.start for hole in log.holes if hole.evidence and not covers(spans, hole.start, hole.stop)]
    for offset in (*(start for start in lost_at if start < segments[-1].next_base), segments[-1].next_base):
        if transactions := workspace.open_transactions(offset):
            first, producer = transactions[0]
            if excluded := stop_before(first):
                reason = f"a transaction of producer {producer} is open at offset {first}"
                plan.deferred.append(f"offsets from {excluded.base} on are not imported: {reason}")
                plan.blocked_by_transaction = True
            break
    return segments


def _extend_backwards(
    start: int, segments: Sequence[SourceSegment], archived: ArchivedLog, plan: PartitionImportPlan
) -> None:
    """Lower the archive's log start if the source has older records, unless a client deleted them."""
    if start >= archived.log_start:
        return
    older = f"offsets {start} to {min(archived.log_start, segments[-1].next_base) - 1} are not imported"
    first = archived.segments[0].remote.base
    if first < archived.log_start:
        plan.warnings.append(f"{older}: they were deleted with DeleteRecords before an earlier import")
    elif segments[-1].next_base < first:
        plan.errors.append(f"{older}: the archive starts at offset {first}, and the offsets between are missing")
    else:
        plan.log_start = start


def _additions(segments: Sequence[SourceSegment], archived: ArchivedLog, log_start: int) -> list[Upload]:
    """The ranges that no archived segment covers."""
    spans = [(row.remote.base, row.remote.next_base) for row in archived.segments]
    uploads = []
    for segment in segments:
        at = bisect_right(spans, segment.base, key=lambda span: span[1])
        nearby = spans[at : bisect_left(spans, (segment.next_base,))]
        for start, stop in uncovered(nearby, segment.base, segment.next_base):
            if stop > log_start:
                uploads.append(Upload.of([segment], max(start, archived.erased_to), stop))
    return uploads


def _replacements(
    partition: SourcePartition, segments: Sequence[SourceSegment], archived: ArchivedLog, log_start: int
) -> list[Upload]:
    """The archived segments that are damaged, or of whose range the source may have more records.

    One from which a rewrite has removed records is never replaced, because the source may have erased keys.
    """
    uploads = []
    for row in archived.segments:
        start, stop, damaged = row.remote.base, row.remote.next_base, row.remote.segment_id in archived.damaged
        if stop <= log_start or (row.has_all_records and not damaged) or is_thinned(row.remote.segment_id):
            continue
        at = bisect_right(segments, start, key=lambda segment: segment.next_base)
        sources = segments[at : bisect_left(segments, stop, key=lambda segment: segment.base)]
        complete = covers(((segment.base, segment.next_base) for segment in sources), start, stop)
        upload = Upload.of(sources, start, stop, replaces=row, merge=not damaged)
        may_have_more = upload.size_bytes > (row.remote.size_bytes if complete else 0)
        # A smaller segment can still have other records. If the cleaner made it smaller, it is not worth a download.
        may_have_more |= 0 < upload.size_bytes < row.remote.size_bytes and not partition.was_cleaned
        if complete if damaged else may_have_more:
            uploads.append(upload)
    return uploads


def _report_holes(partition: SourcePartition, log: SourceLog, archived: ArchivedLog, plan: PartitionImportPlan) -> None:
    dense = archived.spans(dense=True)
    present = [*archived.spans(), *((upload.start, upload.stop) for upload in plan.uploads)]
    compacted = partition.was_cleaned or partition.cleanup_policy is not None
    for hole in log.holes:
        for start, stop in uncovered(dense, max(hole.start, plan.log_start), hole.stop):
            if hole.evidence is not None:
                plan.errors.append(f"offsets {start} to {stop - 1} are missing from the source: {hole.evidence}")
                plan.lost.append((start, stop))
            elif not compacted:
                plan.warnings.append(
                    f"the source has no records at offsets {start} to {stop - 1}; that is normal for a compacted topic"
                )
    if archived.segments:
        for start, stop in uncovered([*present, *plan.lost], plan.log_start, archived.segments[-1].remote.next_base):
            plan.errors.append(
                f"offsets {start} to {stop - 1} are missing from the bucket, and this source cannot supply them;"
                " import a replica that has them"
            )


def _report_tiered(
    partition: SourcePartition, log: SourceLog, archived: ArchivedLog, plan: PartitionImportPlan
) -> None:
    if (tiered_start := find_tiered_start(partition, log)) is None:
        return
    start, stop = max(tiered_start, archived.erased_to), min(log.start, plan.log_start)
    if start < stop:
        plan.tiered = start, stop
        plan.errors.append(
            f"offsets {start} to {stop - 1} are not imported: the directory lacks them, but Kafka may have them in its "
            "tiered storage; archive the topic with a mirror before you remove the cluster"
        )


# --- The result of an import or of its dry run.
@dataclass(slots=True)
class ImportReport:
    outcome: CommandOutcome = CommandOutcome.DONE
    """The result of the transfer. It can be DONE although there are `errors` in the source."""
    detail: str = ""
    segments: int = 0
    size_bytes: int = 0
    replaced: int = 0
    """How many of the segments replace an archived one."""
    active_segments: int = 0
    active_bytes: int = 0
    groups: int = 0
    """The consumer groups whose offsets in the bucket are now those of the source."""
    group_offsets: int = 0
    errors: list[Notice] = field(default_factory=list)
    """Records that are not archived and need the user's attention."""
    deferred: list[Notice] = field(default_factory=list)
    """Records that a later import may find ready."""
    warnings: list[Notice] = field(default_factory=list)
    undeleted: str | None = None
    """Why superseded objects remain in the bucket. This is not a failure."""
    planned: dict[TopicPartition, list[Upload]] = field(default_factory=dict)
    """Only in a dry run."""

    def add_plan(self, name: TopicPartition, log: SourceLog, plan: PartitionImportPlan) -> None:
        self.errors += (Notice(name, reason) for reason in plan.errors)
        self.deferred += (Notice(name, reason) for reason in plan.deferred)
        self.warnings += (Notice(name, reason) for reason in plan.warnings)
        self.active_segments += bool(log.active_bytes)
        self.active_bytes += log.active_bytes
        if plan.blocked_by_transaction and self.outcome is CommandOutcome.DONE:
            self.outcome, self.detail = CommandOutcome.PINNED, f"{name}: {plan.deferred[-1]}"

    def fail(self, outcome: CommandOutcome, detail: str) -> None:
        """Record a failed transfer; the first one is kept."""
        if self.outcome in (CommandOutcome.DONE, CommandOutcome.PINNED):
            self.outcome, self.detail = outcome, detail
