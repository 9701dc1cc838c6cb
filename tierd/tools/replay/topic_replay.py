"""One topic of a replay: its own checks, its progress, and what is done with each block of its records. Blocking."""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent.futures import Future
from contextlib import closing
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from tierd.archive.catalog.catalog import ARCHIVE_ID
from tierd.archive.records.archive_reader import ArchiveReader
from tierd.archive.records.batch_builder import BatchRules
from tierd.archive.records.events import Event, MissingRecords, RecordBlock
from tierd.archive.records.partition_log import PartitionLog
from tierd.archive.records.reader import RecordReader
from tierd.archive.records.selection import Selection
from tierd.base.clock import Clock
from tierd.base.errors import StartRefused
from tierd.base.text import counted
from tierd.config.topic_names import SCHEMAS_TOPIC
from tierd.tools.replay import schema_records, target_policy
from tierd.tools.replay.group_offsets import GroupOutcome, GroupResult, TopicOffsets, translate_offsets
from tierd.tools.replay.offset_translation import SourceOffset, Translation, cut_points
from tierd.tools.replay.progress import Progress, ReplayKey, TargetHistory
from tierd.tools.replay.record_checker import RecordChecker
from tierd.tools.replay.request import ReplayRequest, ReplayResult
from tierd.tools.replay.source_metadata import SourceMetadata
from tierd.tools.replay.target_cluster import TargetCluster
from tierd.tools.replay.target_policy import TargetTopic
from tierd.tools.replay.target_records import read_records
from tierd.tools.replay.topic_writer import TopicWriter
from tierd.tools.replay.writer import Writer
from tierd.tools.restore.access_policy import ArchivedAccess
from tierd.tools.restore.archived_metadata import ArchivedMetadata
from tierd.tools.restore.purged_records import ReplayPurges

if TYPE_CHECKING:
    from tierd.tools.replay.consistent_cut import LeftOut, ReplayCut
    from tierd.tools.schemas.decoder import RecordDecoder

_FILLED = "the gap has been filled since; only a replay into a new target can include them"


@dataclass(frozen=True, slots=True)
class ReplayContext:
    """What all topics of a run share."""

    archive: ArchiveReader
    cluster: TargetCluster
    request: ReplayRequest
    cut: "ReplayCut | None"
    metadata: Future[ArchivedMetadata] | None
    """None with a cut, which decides the time of the group offsets."""
    access: Future[ArchivedAccess]
    clock: Clock
    warn: Callable[[str], None]
    new_decoder: Callable[[str], "RecordDecoder"] | None = None
    """Set if the filters see decoded records. It takes the name that a topic had in Kafka."""


class TopicReplay:
    """Call `check_target` and `resume` before the other methods. All of them raise TierdError."""

    def __init__(self, context: ReplayContext, result: ReplayResult, metadata: SourceMetadata) -> None:
        archive, selection = context.archive, context.request.selection
        self._context, self._archive, self._request, self.result = context, archive, context.request, result
        self.source = source = archive.topic(result.topic)
        archive_id, as_of_ms = archive.inventory.catalog.get(ARCHIVE_ID), archive.inventory.bucket.as_of_ms
        self.key = ReplayKey(archive_id, str(source.topic_id), result.target, selection, as_of_ms)
        result.transactional_id = self.key.transactional_id
        self._decoder = context.new_decoder(source.original_name) if context.new_decoder else None
        self.reader = self._read(selection, {})
        """Reads what remains to be sent."""
        self._all_plans = self.reader.plans
        self.settings = metadata.settings(source)
        partitions = {plan.log.partition for plan in self._all_plans}
        self.offsets = metadata.offsets(source, partitions, context.cut.stops(source) if context.cut else {})
        resumed = ((entry.group, entry.partition, entry.offset) for entry in self.offsets)
        self._purges = ReplayPurges((plan.log for plan in self._all_plans), resumed)
        self._starts: Mapping[int, int] = {}
        """Where this run begins in each partition that it does not read from the start."""
        self._cuts = cut_points(self.offsets)
        self.target: TargetTopic
        self.history, self._progress = TargetHistory(), Progress()
        self.writer: TopicWriter | None = None
        """None in a dry run."""
        self._earlier_bytes, self.is_read = 0, False
        self._checker: RecordChecker
        self._rules: BatchRules
        self._left_out: Collection[LeftOut] = ()
        self._extended: set[int] = set()
        """The partitions that get records in this run."""
        self._stops: dict[int, int] = {}
        """The offsets at which missing records have ended partitions."""
        self._passed: dict[int, list[MissingRecords]] = defaultdict(list)
        self.is_scanning = False

    def _read(self, selection: Selection, starts: Mapping[int, int], progress: Progress | None = None) -> RecordReader:
        progress = progress or Progress()
        return self._archive.read(
            self.result.topic,
            selection,
            starts,
            decoder=self._decoder,
            bounds=progress.bounds,
            skipped=progress.skipped,
        )

    @property
    def _replays(self) -> dict[ReplayKey, Progress]:
        """All replays of this topic into the target, whatever their filters."""
        return {key: item for key, item in self.history.replays.items() if key.topic_id == self.key.topic_id}

    @property
    def first_offsets(self) -> dict[int, int]:
        """By partition, the target's offset of the first record that any run has replayed from this topic."""
        starts = [(span.partition, span.target_start) for item in self._replays.values() for span in item.spans]
        return dict(sorted(starts, reverse=True))

    @property
    def has_schemas(self) -> bool:
        return self.source.original_name == SCHEMAS_TOPIC

    def check_target(self, target: TargetTopic) -> None:
        self.target = target
        target_policy.check_target(target, self._all_plans, self._request.selection)
        for warning in target_policy.target_warnings(target, len(self.source.partitions), self.settings.values):
            self._context.warn(warning)
        if self.has_schemas and not target.is_planned:
            self._check_schemas()

    def _check_schemas(self) -> None:
        name = self.target.name
        existing = read_records(self._context.cluster, self.target)
        if not existing:
            return
        reader = self._read(self._request.selection, {})
        reader.stop_counting()
        reader.prepare()
        with closing(reader.events(skip_missing=True)) as events:
            blocks = (event.records for event in events if isinstance(event, RecordBlock))
            archived = (row for block in blocks for row in zip(block.offsets, block.keys, block.values, strict=True))
            schema_records.check_schema_ids(archived, existing, name)
        if count := schema_records.count_ignored_versions(existing):
            self._context.warn(
                f"Redpanda's registry ignores {counted(count, 'schema')} in {name} whose `seq` is not their offset; "
                "if an earlier release of tierd replayed them, delete that topic and repeat the command"
            )

    def resume(self, history: TargetHistory) -> None:
        """Plan to continue after the progress in *history*."""
        result, selection = self.result, self._request.selection
        self.history, self._progress = history, history.replays.setdefault(self.key, Progress())
        progress = self._progress
        first_offsets = {span.partition: span.source_start for span in reversed(progress.spans)}
        first_offsets = progress.positions | first_offsets
        self._archive.check_resumable(
            result.topic, selection, first_offsets, decoder=self._decoder, bounds=progress.bounds
        )
        if self._context.cut or progress.left_out:
            from tierd.tools.replay.consistent_cut import check_left_out  # slow to import

            self._left_out = check_left_out(self._archive, self.source, progress, self._context.cut)
        if self._context.cut and any(item.spans for key, item in self._replays.items() if key != self.key):
            self._context.cut.appended.add(self.source.name)
        result.earlier_records, result.altered = progress.records, progress.altered.copy()
        result.earlier_unevaluated = progress.unevaluated
        self._earlier_bytes = sum(span.size_bytes for span in progress.spans)
        logs = {plan.log.partition: plan.log for plan in self._all_plans}
        result.missing = [now for then in progress.skipped for now in _reassess(then, logs.get(then.partition))]
        result.skipped_earlier = tuple(result.missing)
        result.is_restarted |= history.is_restarted
        after_purges = {} if self._archive.include_deleted else self._purges.find_starts()
        self._starts = after_purges | progress.positions  # a begun partition continues without a hole
        if progress.checkpoints or self._starts:
            if selection.limit is not None:
                selection = replace(selection, limit=max(0, selection.limit - progress.records))
            self.reader = self._read(selection, self._starts, progress)
        self.check_oldest_records()

    def check_oldest_records(self) -> None:
        """Refuse before anything is written if a partition starts with records that are too old for the target."""
        selection, max_age = self._request.selection, self.target.max_age
        if max_age is None or selection.limit is not None or selection.latest_per_key:
            return
        since_ms, until_ms = max(1, selection.since_ms or 0), self._context.clock.now_ms() - max_age[0]
        until_ms = until_ms if selection.until_ms is None else min(until_ms, selection.until_ms)
        if since_ms >= until_ms:
            return
        oldest = replace(selection, since_ms=since_ms, until_ms=until_ms, max_lateness_ms=0, limit=1)
        reader = self._read(oldest, self._starts)
        reader.stop_counting()
        with closing(reader.events()) as events:
            for event in events:
                if isinstance(event, RecordBlock) and event.records:
                    self._new_checker().check_timestamps(event.partition, event.records)

    def _new_checker(self) -> RecordChecker:
        context = self._context
        codecs = {context.cluster.properties.get(name, "none") for name in ("compression.type", "compression.codec")}
        arguments = self.source.name, self.target, self._progress.spans, context.clock, context.warn
        return RecordChecker(*arguments, is_compressed=codecs != {"none"})

    def prepare(self, on_progress: Callable[[], None]) -> None:
        """Scan the keys, if the selection needs that."""
        self.is_scanning = True
        self.reader.prepare(on_progress)
        self.is_scanning = False

    def begin(self, writer: Writer) -> BatchRules:
        """Start writing, and return the rules for the batches that `send` gets."""
        self._checker = self._new_checker()
        for notice in self.reader.notices():
            self._context.warn(notice)
        if self.writer is not None:
            stale_keys = self.history.stale_keys
            self.writer.begin(self.target, self._progress, stale_keys, self._cuts, self._left_out, self.reader.bounds)
            # Even if no record follows, or a later run without --groups would send the purged ones.
            for partition, start in self._starts.items():
                self.writer.advance(partition, start, ())
        self._rules = self._checker.batch_rules(
            encodes=writer.librdkafka_property is None,
            max_batch_bytes=writer.max_batch_bytes,
            records_per_s=None if self._request.dry_run else self._request.records_per_s,
            bytes_per_s=None if self._request.dry_run else self._request.bytes_per_s,
            cuts=self._cuts,
        )
        return self._rules

    def send(self, event: Event) -> None:
        if isinstance(event, MissingRecords):
            self._add_missing(event)
            return
        result, writer, partition = self.result, self.writer, event.partition
        if writer is not None and self.reader.unevaluated > result.unevaluated:
            writer.count_unevaluated(partition, self.reader.unevaluated - result.unevaluated)
        result.unevaluated = self.reader.unevaluated
        if writer is not None and (passed := self._passed.pop(partition, None)):
            # The range and a position after it share a checkpoint, which precedes any later record.
            writer.advance(partition, event.records.offsets[0] if event.records else event.next_offset, passed)
        batches = event.batches
        if self.has_schemas:
            batches = schema_records.remove_sequence_numbers(batches, self._rules, self._context.warn)
        for batch in batches:
            altered = self._checker.check(batch)
            if writer is not None:
                writer.write(batch, altered)
            self._extended.add(partition)
            result.records += batch.count
            result.size_bytes += batch.size_bytes
            result.altered.update(altered)
        if writer is not None:
            writer.advance(partition, event.next_offset, ())

    def _add_missing(self, missing: MissingRecords) -> None:
        if missing not in self.result.missing:
            self.result.missing.append(missing)
        if not (self._request.skip_missing or missing.is_accepted):
            unread = [] if self._request.selection.limit is None else self.reader.plans  # a limit ends the whole read
            self._stops |= {plan.log.partition: plan.start for plan in unread if plan.log.partition > missing.partition}
            self._stops[missing.partition] = missing.start
        elif missing.stop is not None:
            self._passed[missing.partition].append(missing)

    def end_read(self) -> None:
        """Record that `send` has got every event."""
        self.result.not_covered = self.reader.not_covered()
        self.result.unverified = self.reader.unverified()
        self.result.undecodable = self._decoder.finish() if self._decoder else 0
        self.is_read = True

    def end(self) -> None:
        """Start the last commit."""
        if self.writer is not None:
            self.writer.end()

    def wait(self) -> None:
        """Wait for the last commit, and reduce the counts to what is committed."""
        result = self.result
        passed = [item for item in result.missing if item.is_accepted]
        result.purge_losses = [item for item in self._purges.assess(passed) if not item.is_accepted]
        result.missing = sorted(self._purges.assess(result.missing), key=lambda item: (item.partition, item.start))
        if self.writer is None:
            return
        try:
            self.writer.wait()
        finally:
            result.records = self._progress.records - result.earlier_records
            result.size_bytes = sum(span.size_bytes for span in self._progress.spans) - self._earlier_bytes
        if isinstance(result.error, StartRefused) and self._progress.records:
            replayed = counted(self._progress.records, "record is", "records are")
            raise StartRefused(f"{result.error}. So far, {replayed} replayed; the same command resumes")

    def translate_offsets(self) -> TopicOffsets:
        """Return the offsets to commit. Those after missing records are added to the result instead."""
        request, result, stops = self._request, self.result, self._stops
        # Such an offset would be too low until the missing records are replayed.
        incomplete = {entry for entry in self.offsets if entry.offset > stops.get(entry.partition, entry.offset)}
        result.groups = [GroupResult(entry, None, GroupOutcome.INCOMPLETE) for entry in incomplete]
        translations: dict[SourceOffset, Translation | None] = dict.fromkeys(set(self.offsets) - incomplete)
        known = [entry for entry in translations if not (request.dry_run and entry.partition in self._extended)]
        translations |= translate_offsets(self._archive, result.topic, self._replays, known, self.history.start_offsets)
        return TopicOffsets(self.key, self.target, self.history, translations)


def _reassess(skipped: MissingRecords, log: PartitionLog | None) -> Iterator[MissingRecords]:
    """Yield a range that an earlier run has passed. It may have been accepted since, or filled by a watch mode node."""
    if log is None or skipped.stop is None:
        yield skipped
    elif not skipped.is_accepted:
        yield from log.report_missing(skipped.start, skipped.stop, skipped.cause, skipped.detail)
    elif skipped.stop <= log.log_start or log.corrupt_head is not None:
        yield skipped
    else:
        yield from log.report_missing(max(skipped.start, log.log_start), skipped.stop, skipped.cause, _FILLED)
