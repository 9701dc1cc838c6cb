"""One topic of a replay: where it resumes, and what is done with its records. Blocking.

See `progress.py` for the whole rule and its terms. This module keeps the positions true: a position passes an offset
only if its record was given to the writer, is not selected, or is listed as skipped in the same checkpoint. The
exception is the start of a repartition topic, whose purged records are left out (`ReplayPurges`).

The reader reports the offsets that it cannot read as `MissingRecords`. What follows depends on the range:

- If an operator has accepted the gap, or with `--skip-missing`, the partition continues. The range is stored with the
  first position after it. No later run sends those records, even if they return, and each one reports them.
- Otherwise the partition *stops* there, and the next run tries again. A group's offset beyond the stop is not set.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import Future
from contextlib import closing
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import TYPE_CHECKING, Concatenate

from tierd.base.clock import Clock
from tierd.base.errors import StartRefused
from tierd.base.text import counted
from tierd.config.topic_names import SCHEMAS_TOPIC
from tierd.query.archive_reader import ArchiveReader
from tierd.query.records.batch_builder import BatchRules, PreparedBatch
from tierd.query.records.events import Event, MissingRecords, RecordBlock
from tierd.query.records.not_covered import describe_earlier_doubts, has_failure
from tierd.query.records.plan import PartitionLog, ReadPlan
from tierd.query.records.reader import RecordReader, reassess_skipped
from tierd.query.records.selection import Selection
from tierd.reader.catalog.catalog import ARCHIVE_ID
from tierd.recovery.replay import schema_logs, target_settings
from tierd.recovery.replay.group_offsets import (
    GroupOutcome,
    GroupResult,
    SourceOffset,
    TopicOffsets,
    Translation,
    cut_points,
    translate_offsets,
)
from tierd.recovery.replay.progress import PlainWrites, Progress, ReplayKey, TargetHistory
from tierd.recovery.replay.record_checker import RecordChecker, SparseTail, Tail
from tierd.recovery.replay.request import ReplayRequest, ReplayResult
from tierd.recovery.replay.schema_logs import SchemaLogKind, describe_final_marker
from tierd.recovery.replay.source_metadata import SourceMetadata
from tierd.recovery.replay.target_cluster import TargetCluster, TargetError, find_final_marker, read_from, read_records
from tierd.recovery.replay.target_history import concurrency_warnings, describe_unknown_records
from tierd.recovery.replay.target_settings import TargetTopic
from tierd.recovery.replay.topic_writer import TopicWriter, to_span
from tierd.recovery.replay.writer import Writer
from tierd.recovery.restore.archived_metadata import ArchivedMetadata
from tierd.recovery.restore.lost_ranges import ReplayPurges
from tierd.tiering.snapshots.restore_policy import ArchivedAccess

if TYPE_CHECKING:
    from tierd.query.schemas.decoder import RecordDecoder
    from tierd.recovery.replay.consistent_cut import LeftOut, ReplayCut


@dataclass(frozen=True, slots=True)
class ReplayContext:
    """What all topics of a run share."""

    archive: ArchiveReader
    cluster: TargetCluster
    request: ReplayRequest
    cut: ReplayCut | None
    """With `--consistent`, where each partition ends. It is unrelated to the `cuts` at which spans end."""
    metadata: Future[ArchivedMetadata] | None
    """None with a cut, which decides the time of the group offsets."""
    access: Future[ArchivedAccess]
    clock: Clock
    warn: Callable[[str], None]
    new_decoder: Callable[[str], RecordDecoder] | None = None
    """Set if the filters see decoded records. It takes the name that a topic had in Kafka."""


class TopicReplay:
    """The state of one topic during a run. The methods raise TierdError, and are called in this order:

    `check_target`, `resume`, `read_tails`, `prepare`, `begin`, `send` for each event, `end_read`, `end`, `wait`,
    `check_log_end`, `translate_offsets`.
    """

    def __init__(self, context: ReplayContext, result: ReplayResult, metadata: SourceMetadata) -> None:
        archive = context.archive
        selection = context.request.selection
        self._context = context
        self._archive = archive
        self._request = context.request
        self.result = result

        # What the archive has.
        self.source = archive.topic(result.topic)
        self.key = ReplayKey(
            archive_id=archive.inventory.catalog.get(ARCHIVE_ID),
            topic_id=str(self.source.topic_id),
            target=result.target,
            selection=selection,
            as_of_ms=archive.inventory.bucket.as_of_ms,
        )
        result.transactional_id = self.key.transactional_id
        self._decoder = context.new_decoder(result.topic) if context.new_decoder else None
        self.reader = self._read(selection, {})
        """Reads what remains to be sent."""
        self._all_plans = self.reader.plans
        """The plan for each selected partition, including what earlier runs have sent."""
        self.settings = metadata.settings(self.source)
        partitions = {plan.log.partition for plan in self._all_plans}
        consistent_stops = context.cut.stops(self.source) if context.cut else {}
        self.offsets = metadata.offsets(self.source, partitions, consistent_stops)
        """The group offsets to translate."""
        resumed = ((entry.group, entry.partition, entry.offset) for entry in self.offsets)
        self._purges = ReplayPurges((plan.log for plan in self._all_plans), resumed)
        self._cuts = cut_points(self.offsets)
        self.schema_log: SchemaLogKind | None = None
        self.is_transactional = False
        """Whether the records are sent in transactions. The planner sets it and `schema_log`."""

        # What the target has. Set by `check_target` and `resume`.
        self.target: TargetTopic
        self.history = TargetHistory()
        self._progress = Progress()
        """That of this replay. It is an element of `history`, and the writer adds each commit to it."""
        self._earlier_bytes = 0
        self._had_doubts = False
        """Whether the records of earlier runs suggest a mistake in `--where`."""
        self._starts: Mapping[int, int] = {}
        """Where this run begins in each partition that it does not read from the start."""
        self._left_out: Collection[LeftOut] = ()
        self._tails: dict[int, Tail] = {}
        """By partition, those that are not proven yet."""
        self._unknown: UnknownRecords
        """Set by `read_tails`."""

        # What this run has done.
        self.writer: TopicWriter | None = None
        """None in a dry run."""
        self._checker: RecordChecker
        self.rules: BatchRules
        """For the batches that `send` gets."""
        self._extended: set[int] = set()
        """The partitions that get records in this run."""
        self._stops: dict[int, int] = {}
        """The offsets at which missing records have ended partitions."""
        self._pending_skips: dict[int, list[MissingRecords]] = defaultdict(list)
        """By partition, the missing ranges that were passed and that the writer has not got yet."""
        self.is_scanning = False
        self.is_read = False

    def _read(self, selection: Selection, starts: Mapping[int, int], progress: Progress | None = None) -> RecordReader:
        progress = progress or Progress()
        return self._archive.read(
            self.result.topic,
            selection,
            starts,
            decoder=self._decoder,
            epochs=progress.epochs,
            bounds=progress.bounds,
            skipped=progress.skipped,
        )

    @property
    def _replays(self) -> dict[ReplayKey, Progress]:
        """All replays of this topic into the target, whatever their filters."""
        return {key: progress for key, progress in self.history.replays.items() if key.topic_id == self.key.topic_id}

    @property
    def only_plan(self) -> ReadPlan | None:
        """The plan for the whole selection, if the topic has one partition."""
        return self._all_plans[0] if len(self.source.partitions) == 1 and self._all_plans else None

    @property
    def source_logs(self) -> list[PartitionLog]:
        return [plan.log for plan in self._all_plans]

    @property
    def plain_writes(self) -> PlainWrites | None:
        """Those of an interrupted run, which this one has to compare."""
        return None if self._request.at_least_once else self._progress.plain

    @property
    def committed_partitions(self) -> Collection[int]:
        """Those to which this run has added records in a transaction."""
        return self._extended if self.is_transactional and self.writer is not None else ()

    @property
    def has_schemas(self) -> bool:
        return self.schema_log is SchemaLogKind.REGISTRY or self.source.original_name == SCHEMAS_TOPIC

    def check_target(self, target: TargetTopic) -> None:
        self.target = target
        target_settings.check_target(target, self._all_plans, self._request.selection)
        for warning in target_settings.target_warnings(target, len(self.source.partitions), self.settings.values):
            self._context.warn(warning)
        if self.has_schemas and not target.is_planned:
            self._check_schemas()

    def _check_schemas(self) -> None:
        """Refuse a Schema Registry's topic whose existing schema ids conflict with the archived ones."""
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
            schema_logs.check_schema_ids(archived, existing, name)
        if count := schema_logs.count_ignored_versions(existing):
            self._context.warn(
                f"Redpanda's schema registry ignores {counted(count, 'schema')} in {name} whose `seq` is not "
                "their offset; if an earlier release of tierd replayed them, delete that topic and repeat the command"
            )

    def resume(self, history: TargetHistory) -> None:
        """Plan to continue after the progress in *history*. A replay without checkpoints resumes from nothing."""
        self.history = history
        self._progress = history.replays.setdefault(self.key, Progress())
        self._check_passed_offsets()
        self._check_left_out_transactions()
        self._report_earlier_runs()
        self._plan_remaining_read()
        self.is_transactional &= self.plain_writes is None
        self.check_oldest_records()

    def _check_passed_offsets(self) -> None:
        """Refuse if earlier runs have passed deleted records that this run includes. They cannot be inserted now."""
        progress = self._progress
        first_sent = {span.partition: span.source_start for span in reversed(progress.spans)}
        first_offsets = progress.positions | first_sent
        self._archive.check_resumable(
            self.result.topic, self._request.selection, first_offsets, decoder=self._decoder, bounds=progress.bounds
        )

    def _check_left_out_transactions(self) -> None:
        """Check the source transactions that `--consistent` has left out, and find those that it leaves out now."""
        cut = self._context.cut
        if cut or self._progress.left_out:
            from tierd.recovery.replay.consistent_cut import check_left_out  # slow to import

            self._left_out = check_left_out(self._archive, self.source, self._progress, cut)
        other_replays = (progress for key, progress in self._replays.items() if key != self.key)
        if cut and any(progress.spans for progress in other_replays):
            cut.appended.add(self.source.name)

    def _report_earlier_runs(self) -> None:
        """Start the result with what the checkpoints say, so that a resumed run reports the whole replay."""
        result = self.result
        progress = self._progress
        result.earlier_records = progress.records
        result.altered = progress.altered.copy()
        result.earlier_unevaluated = progress.unevaluated
        self._had_doubts = bool(progress.has_doubts)
        self._earlier_bytes = sum(span.size_bytes for span in progress.spans)
        result.missing = list(reassess_skipped(self.reader, self._all_plans, progress.skipped))
        result.skipped_earlier = tuple(result.missing)
        result.is_restarted |= self.history.is_restarted

    def _plan_remaining_read(self) -> None:
        progress = self._progress
        after_purges = {} if self._archive.include_deleted else self._purges.find_starts()
        self._starts = after_purges | progress.positions  # a begun partition continues without a hole
        if not progress.checkpoints and not self._starts:
            return  # the first reader has the whole selection
        selection = self._request.selection
        if selection.limit is not None:
            selection = replace(selection, limit=max(0, selection.limit - progress.records))
        self.reader = self._read(selection, self._starts, progress)

    def read_tails(self) -> None:
        """Read the plain records that earlier runs have stored after their last checkpoint."""
        self._unknown = UnknownRecords(self._context.cluster, self.target, self._find_unknown_offsets())
        if (plain := self.plain_writes) is None:
            return
        ends = self.history.end_offsets
        starts = self._progress.find_tail_starts(log.partition for log in self.source_logs)
        starts = {partition: start for partition, start in starts.items() if start < ends.get(partition, 0)}
        kind = SparseTail if plain.is_sparse else Tail
        self._tails = {number: kind(self.target, number, start, ends[number]) for number, start in starts.items()}
        for partition, record in read_from(self._context.cluster, self.target, starts) if starts else ():
            self._tails[partition].add(record)

    def _find_unknown_offsets(self) -> dict[int, range]:
        """Return the target offsets between the last span of each partition and its tail or its end."""
        stops = self.history.end_offsets
        if self.plain_writes is not None:  # --append has accepted the records before a partition's first tail
            stops = self._progress.find_tail_starts(self._progress.spans_by_partition())
        elif not self.history.has_unknown_records:
            return {}
        starts = self.history.find_span_ends()
        return {partition: range(starts.get(partition, 0), stop) for partition, stop in stops.items()}

    def check_oldest_records(self) -> None:
        """Refuse before anything is written if a partition starts with records that are too old for the target."""
        selection = self._request.selection
        max_age = self.target.max_age
        if max_age is None or selection.limit is not None or selection.latest_per_key:
            return
        max_age_ms, _ = max_age
        since_ms = max(1, selection.since_ms or 0)
        until_ms = self._context.clock.now_ms() - max_age_ms
        if selection.until_ms is not None:
            until_ms = min(until_ms, selection.until_ms)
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
        is_compressed = codecs != {"none"}
        return RecordChecker(
            self.source.name,
            self.target,
            self._progress.spans,
            context.clock,
            context.warn,
            is_compressed=is_compressed,
        )

    def prepare(self, on_progress: Callable[[], None]) -> None:
        """Scan the keys, if the selection needs that."""
        self.is_scanning = True
        self.reader.prepare(on_progress)
        self.is_scanning = False

    def begin(self, writer: Writer) -> None:
        """Start writing, and set `rules`."""
        self._checker = self._new_checker()
        for notice in self.reader.notices():
            self._context.warn(notice)
        if self.writer is not None:
            is_plain = not (self.is_transactional or self._request.at_least_once)
            self.writer.begin(
                self.target,
                self._progress,
                self.history.stale_keys,
                self._cuts,
                find_epochs=self.reader.find_epochs,
                left_out=self._left_out,
                bounds=self.reader.bounds,
                starts=self._starts,  # or a later run without --groups would send the purged records
                plain_ends=self.history.end_offsets if is_plain else None,
            )
        self.rules = self._checker.batch_rules(
            encodes=writer.librdkafka_property is None,
            max_batch_bytes=writer.max_batch_bytes,
            records_per_s=None if self._request.dry_run else self._request.records_per_s,
            bytes_per_s=None if self._request.dry_run else self._request.bytes_per_s,
            cuts=self._cuts,
        )

    def send(self, event: Event) -> None:
        """Pass the next event of the reader to the writer. In a dry run, only check and count its records."""
        if isinstance(event, MissingRecords):
            self._add_missing(event)
            return
        partition = event.partition
        if self.writer is not None:
            self.writer.has_doubts = self._had_doubts or self.reader.has_doubts
        self._count_unevaluated(partition)
        self._record_skips(event)
        self._send_batches(event)
        self._call_writer(partition, TopicWriter.advance, partition, event.next_offset, ())  # passes unselected offsets

    def _call_writer[**P](
        self, partition: int, method: Callable[Concatenate[TopicWriter, P], None], *args: P.args, **kwargs: P.kwargs
    ) -> None:
        """Call the writer, if there is one. No checkpoint may describe a partition before its tail is proven."""
        if self.writer is None:
            return
        if (tail := self._tails.get(partition)) is None:
            method(self.writer, *args, **kwargs)
        else:
            tail.deferred.append(partial(method, self.writer, *args, **kwargs))

    def _count_unevaluated(self, partition: int) -> None:
        """Count the records that the reader has passed since the last block because `--where` cannot be evaluated."""
        new_count = self.reader.unevaluated - self.result.unevaluated
        if new_count > 0:
            self._call_writer(partition, TopicWriter.count_unevaluated, partition, new_count)
        self.result.unevaluated = self.reader.unevaluated

    def _record_skips(self, block: RecordBlock) -> None:
        """Give the writer the missing ranges that precede *block*."""
        skipped = self._pending_skips.pop(block.partition, None)
        if skipped:
            # The range and a position after it share a checkpoint, which precedes any later record.
            position = block.records.offsets[0] if block.records else block.next_offset
            self._call_writer(block.partition, TopicWriter.advance, block.partition, position, skipped)

    def _send_batches(self, block: RecordBlock) -> None:
        batches = block.batches
        if self.has_schemas:
            batches = schema_logs.remove_sequence_numbers(batches, self.rules, self._context.warn)
        for batch in batches:
            if (tail := self._tails.get(block.partition)) is None:
                self._send_batch(batch, None)
                continue
            for part, offsets in tail.split(batch, self.rules):
                self._send_batch(part, offsets)
            if tail.is_proven:
                self._accept_tail(block.partition)

    def _send_batch(self, batch: PreparedBatch, stored_at: range | None) -> None:
        """Only count the batch if an earlier run has stored it at the target offsets *stored_at*."""
        result, partition = self.result, batch.partition
        altered = self._checker.check(batch)
        if stored_at is None:
            self._unknown.check(batch)
            if self.writer is not None:
                self.writer.after_unknown = self._unknown.may_be_repeated
            self._call_writer(partition, TopicWriter.write, batch, altered)
            result.records += batch.count
            result.size_bytes += batch.size_bytes
        else:
            self._call_writer(
                partition, TopicWriter.count_stored, to_span(batch, stored_at.start, stored_at.stop), altered
            )
            result.earlier_records += batch.count
            self._earlier_bytes += batch.size_bytes
        self._extended.add(partition)
        result.altered.update(altered)

    def _accept_tail(self, partition: int) -> None:
        """Pass what a proven tail has deferred to the writer. Raises UnprovenTail."""
        tail = self._tails.pop(partition)
        tail.finish()
        if tail.has_unknown_records:
            self._context.warn(describe_unknown_records([self.target.name]))
        for call in tail.deferred:
            call()

    def _add_missing(self, missing: MissingRecords) -> None:
        if missing not in self.result.missing:
            self.result.missing.append(missing)
        may_continue = self._request.skip_missing or missing.is_accepted
        if not may_continue:
            self._stop_at(missing)
        elif missing.stop is not None:
            self._pending_skips[missing.partition].append(missing)

    def _stop_at(self, missing: MissingRecords) -> None:
        """Record where the reader stops. With a limit, it does not read the later partitions either."""
        if self._request.selection.limit is not None:
            unread = (plan for plan in self.reader.plans if plan.log.partition > missing.partition)
            self._stops |= {plan.log.partition: plan.start for plan in unread}
        self._stops[missing.partition] = missing.start

    def end_read(self) -> None:
        """Record that `send` has got every event. Raises UnprovenTail."""
        for partition in sorted(self._tails.keys() - self._stops.keys()):
            self._accept_tail(partition)
        self._stops = {
            n: 0 if n in self._tails else stop for n, stop in self._stops.items()
        }  # its records have no spans
        if self.writer is not None and not self._stops:  # a fenced run may have read further
            self.writer.confirm_tails()
        self.result.not_covered = notes = self.reader.not_covered()
        if self._had_doubts and not self.reader.has_doubts:
            notes.append(describe_earlier_doubts(self.result.topic))
        self.result.has_failed_read = has_failure(self.result.not_covered, self.reader.selection)
        self.result.unverified = self.reader.unverified()
        self.result.undecodable = self._decoder.finish() if self._decoder else 0
        self._report_unknown_records()
        self.is_read = True

    def _report_unknown_records(self) -> None:
        unknown, cut = self._unknown, self._context.cut
        unknown.finish()
        if unknown.repeated:
            self._context.warn(
                f"the replay repeats {counted(unknown.repeated, 'record')} that {self.target.name} already had after "
                "its last checkpoint"
            )
        if cut is None:
            return
        if unknown.may_be_repeated or self._progress.after_unknown:
            cut.with_duplicates.add(self.source.name)
        elif unknown.unchecked and self._request.at_least_once:
            cut.with_unknown_end.add(self.source.name)

    def end(self) -> None:
        """Start the last commit."""
        if self.writer is not None:
            self.writer.end()

    def wait(self) -> None:
        """Wait for the last commit, and reduce the counts to what is committed."""
        result = self.result
        self._assess_purges()
        if self.writer is None:
            return
        try:
            self.writer.wait()
        finally:
            result.records = max(0, self._progress.records - result.earlier_records)
            result.size_bytes = max(0, sum(span.size_bytes for span in self._progress.spans) - self._earlier_bytes)
            for warning in concurrency_warnings(self.key, self.history):
                self._context.warn(warning)
        if isinstance(result.error, StartRefused) and self._progress.records:
            replayed = counted(self._progress.records, "record is", "records are")
            raise StartRefused(f"{result.error}. So far, {replayed} replayed; the same command resumes")

    def check_log_end(self) -> None:
        """Find out whether a schema log ends with a marker, as after a replay by an earlier release."""
        will_grow = self._request.dry_run and bool(self._extended)
        if self.schema_log is None or self.target.is_planned or will_grow:
            return
        self.result.final_marker = find_final_marker(self._context.cluster, self.target, 0)
        if self.result.final_marker is not None:
            self._context.warn(describe_final_marker(self.target.name, self.result.final_marker))

    def _assess_purges(self) -> None:
        """Report the purged ranges that a group still needs as losses, although the read has passed them."""
        result = self.result
        accepted = [missing for missing in result.missing if missing.is_accepted]
        result.purge_losses = [missing for missing in self._purges.assess(accepted) if not missing.is_accepted]
        assessed = self._purges.assess(result.missing)
        result.missing = sorted(assessed, key=lambda missing: (missing.partition, missing.start))

    def find_ends_before_markers(self) -> dict[int, int]:
        """Return the end of the last span in each partition of the target in which a marker may follow it."""
        span_ends, ends = self.history.find_span_ends(), self.history.end_offsets
        has_more = (number for number, end in ends.items() if end > span_ends.get(number, 0))
        return {number: span_ends.get(number, 0) for number in (*has_more, *self.committed_partitions)}

    def translate_offsets(self, marker_ends: Mapping[int, int] | None = None) -> TopicOffsets:
        """Return the offsets to commit. Those after missing records are added to the result instead.

        *marker_ends* are the offsets for the groups that have read all replayed records.
        """
        incomplete = {offset for offset in self.offsets if self._is_beyond_stop(offset)}
        self.result.groups = [GroupResult(offset, None, GroupOutcome.INCOMPLETE) for offset in incomplete]
        translations: dict[SourceOffset, Translation | None] = dict.fromkeys(set(self.offsets) - incomplete)
        # A dry run has no spans for the records that it would send, so it cannot translate in their partitions.
        unsent_partitions = self._extended if self._request.dry_run else set()
        translatable = [offset for offset in translations if offset.partition not in unsent_partitions]
        translations |= translate_offsets(
            self._archive, self.result.topic, self._replays, translatable, self.history.start_offsets, marker_ends or {}
        )
        return TopicOffsets(self.key, self.target, self.history, translations)

    def _is_beyond_stop(self, source: SourceOffset) -> bool:
        """The translation of such an offset would be too low until the missing records are replayed."""
        stop = self._stops.get(source.partition)
        return stop is not None and source.offset > stop


# --- Finds out whether a run repeats records that the target has after its last spans. Blocking.
# See `progress.py` for the whole rule and its terms. No checkpoint describes these records. They are another
# producer's, or those of a run whose checkpoint was lost or never written. Only their contents tell these cases apart,
# because a lost checkpoint leaves no trace in the progress topic.
_MAX_RECORDS = 500_000
"""Their digests take about 80 MB of memory."""


class UnknownRecords:
    """The committed records at the offsets *ranges*, by partition. They are read when the first batch is checked."""

    def __init__(self, cluster: TargetCluster, target: TargetTopic, ranges: Mapping[int, range]) -> None:
        self._cluster, self._target = cluster, target
        self._ranges = {partition: offsets for partition, offsets in ranges.items() if offsets}
        self.unchecked = set(self._ranges)
        """The partitions that may have such records, and of which no batch was checked."""
        self.repeated = 0
        """The number of checked records that are among them."""
        self.may_be_repeated = False
        """Whether there is such a record, or a batch could not be compared."""

    def check(self, batch: PreparedBatch) -> None:
        """Compare a batch that is about to be sent."""
        digests, partition = self._digests, batch.partition
        if partition not in self._ranges:
            return
        self.unchecked.discard(partition)
        if digests:
            records = batch.records
            for time_ms, key, value in zip(records.timestamps, records.keys, records.values, strict=True):
                # A replay may replace a timestamp that is not positive.
                digest = hash((partition, key, value, max(time_ms, 0)))
                if digests[digest]:
                    digests[digest] -= 1
                    self.repeated += 1
        self.may_be_repeated = digests is None or self.repeated > 0

    def finish(self) -> None:
        """Free the digests. No batch is checked afterwards."""
        self._digests = None

    @cached_property
    def _digests(self) -> Counter[int] | None:
        """Each record is counted with its timestamp, and with 0. None if they are too many or cannot be read."""
        if sum(map(len, self._ranges.values())) > _MAX_RECORDS:
            return None
        digests = Counter[int]()
        starts = {partition: offsets.start for partition, offsets in self._ranges.items()}
        try:
            for partition, record in read_from(self._cluster, self._target, starts) if starts else ():
                if record.offset in self._ranges[partition]:
                    digests.update({hash((partition, record.key, record.value, ms)) for ms in (record.timestamp_ms, 0)})
        except TargetError:  # resuming must not need the permission to read the target
            return None
        return digests
