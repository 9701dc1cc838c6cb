"""Ends the logs of `tierd replay` at the cut, where `tierd restore` would. Blocking.

tierd/recovery/restore/cut/consistent.py explains the cut. A replay adds one problem: a later run may continue
the same target up to a later cut, and must then neither lose records nor change their order.

The replay sends only committed records, so it skips a transaction that is open at the cut. Suppose that T is such a
transaction, and that the records x and y are committed:

    source     x  T  y  T | cut        a restore gives x and y

- A normal run sends x and y, and T is *left out*. If T commits later, it can no longer be put before y. The
  *checkpoint*, which is the replay's record of its progress in the target, therefore names T. A later run is refused
  unless T was aborted, or is open at that run's cut too.
- A `--standby` run ends the partition before T, so it can always be continued. It sends only x, and reports that the
  target is not consistent yet.
- If no record to replay follows the first one of T, every run ends before T, and nothing is left out.

Records cannot be taken back from a target. If an earlier run has sent records after the cut, or a part of T, the
partition does not continue, and the cut is reported as not guaranteed.
"""

from collections.abc import Collection, Container, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

from tierd.base.errors import StartRefused, UsageError
from tierd.base.ids import PartitionId, Uuid
from tierd.query.archive_reader import ArchiveReader
from tierd.query.records.events import UNREADABLE, MissingRecords
from tierd.query.records.plan import PartitionCut, PartitionLog, load_partition_log
from tierd.query.records.selection import Selection
from tierd.query.records.transactions import TransactionOutcomes
from tierd.reader.inventory.archive_contents import ArchiveContents
from tierd.reader.inventory.partition_scanner import FOR_TABLES
from tierd.reader.segments.transactions import TransactionOutcome
from tierd.recovery.replay.progress import Progress
from tierd.recovery.replay.request import is_filtered
from tierd.recovery.restore.archived_metadata import ArchivedMetadata
from tierd.recovery.restore.cut.consistent import ConsistentCut, CutPlanner
from tierd.recovery.restore.cut.log_scanner import read_producers_after
from tierd.recovery.restore.cut.recovery_point import list_names
from tierd.recovery.restore.cut.report import CutReport
from tierd.recovery.restore.journal import ConsistentTime, InexactReason, RestoreRequest
from tierd.recovery.restore.plan import PartitionRestorePlan, RestorePlan, plan_topics
from tierd.recovery.restore.topic_selection import TopicSelection, find_named_ids, omit_topics
from tierd.remote.format.views import ArchivedTopic
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.snapshot_file import open_transactions


class LeftOut(NamedTuple):
    """A transaction that is open at a cut. It equals the plain tuple that `Progress.left_out` stores."""

    partition: int
    first_offset: int
    producer_id: int


@dataclass(frozen=True, slots=True)
class ReplayCutReport(CutReport):
    """Also has the limit that only a replay can have, and that does not depend on transactions."""

    duplicates: Sequence[str] = ()
    """The reasons why the target may have records twice."""

    def document(self) -> dict[str, Any]:
        document = super().document()
        limits = [*document["limits"], *self.duplicates]
        return document | {"guaranteed": not limits, "limits": limits}

    def lines(self) -> Iterator[str]:
        yield from super().lines()
        yield from (f"WARNING: {limit}" for limit in self.duplicates)


class ReplayCut:
    """Look up the topics in `archive`, which replaces the given reader. Then call `apply` once.

    With `--live-only`, `select_live` precedes it.
    """

    def __init__(
        self,
        archive: ArchiveReader,
        selection: Selection,
        assumed: Iterable[str] = (),
        *,
        wanted: tuple[str, ...] = (),
        excluded: tuple[str, ...] = (),
        standby: bool = False,
        at_least_once: bool = False,
        skip_missing: bool = False,
    ) -> None:
        """*wanted* and *excluded* are the command's topic patterns.

        Raises UsageError if *selection* has a filter, which would split transactions, and RemoteUnavailable.
        """
        if is_filtered(selection):
            raise UsageError("--consistent replays whole topics, so it cannot be combined with any filter but --until")
        self._bucket = archive.inventory.bucket
        self._is_standby = standby
        self._is_at_least_once = at_least_once
        self._request = RestoreRequest(
            url=self._bucket.url,
            wanted=wanted,
            excluded=excluded,
            until_ms=None if selection.until_ms is None else int(selection.until_ms),
            consistent=True,
            assumed_archived=tuple(sorted(set(assumed))),
        )
        self._planner = CutPlanner(self._bucket, self._request, falls_back=not skip_missing)
        self._cuts: dict[PartitionId, PartitionCut] = {}
        self.archive = ArchiveReader(
            archive.inventory,
            include_deleted=archive.include_deleted,
            scan_options=archive.scan_options,
            read_depth=FOR_TABLES,
            cuts=self._cuts,
        )
        """It is new, so its first listing follows the node reports. After `apply`, its reads end at the cut."""
        self.live_ids: set[Uuid] = set()
        """Set by `select_live`, even if it then refuses the cut."""
        self._live_cut: ConsistentCut | None = None
        self.time: ConsistentTime
        self.metadata: ArchivedMetadata
        """The settings, and the group offsets at the cut."""
        self.open: dict[Uuid, set[LeftOut]] = {}
        """By topic id, the transactions that are open at the cut and not known to have been aborted after it."""
        self._held_back: set[str] = set()
        """The partitions that --standby has ended before records that a restore would have."""
        self._interleaved: set[str] = set()
        """The partitions in which this run leaves a transaction out."""
        self._past: set[str] = set()
        """The partitions that an earlier run has replayed beyond the cut."""
        self.with_unknown_end: set[str] = set()
        """The topics whose target may end with later records of a run without transactions. The caller adds them."""
        self.appended: set[str] = set()
        """The topics whose target also has the records of a replay with filters. The caller adds them."""
        self.with_duplicates: set[str] = set()
        """The topics of which a run may have repeated records that no checkpoint counts. The caller adds them."""

    @property
    def groups_ms(self) -> int:
        """The time of the group offsets that match the cut."""
        return self.time.offsets_ms

    def stops(self, topic: ArchivedTopic) -> dict[int, int]:
        """Return the offset before which each partition ends."""
        numbers = range(len(topic.partitions))
        return {number: self._cuts[PartitionId(topic.topic_id, number)].stop for number in numbers}

    def select_live(self, topics: Sequence[ArchivedTopic], selected_earlier: Container[str]) -> None:
        """Set `live_ids` to those of *topics* that existed at the cut, and plan it. Raises as `CutPlanner.plan` does.

        The topics with the ids *selected_earlier* stay too, unless another one had their name at the cut.
        """
        contents, selection = self._list_topics(topics)

        def omit(absent_ids: frozenset[Uuid]) -> RestorePlan:
            taken = {topic.original_name for topic in topics if topic.topic_id not in absent_ids}
            earlier = (topic for topic in topics if str(topic.topic_id) in selected_earlier)
            kept_ids = {topic.topic_id for topic in earlier if topic.original_name not in taken}
            left_out_ids = absent_ids - kept_ids
            live = omit_topics(selection, left_out_ids - find_named_ids(selection, left_out_ids, self._request))
            self.live_ids = {topic.topic_id for topic in live.topics}
            return plan_topics(contents, self._request, live)

        self._live_cut = self._planner.plan_live(plan_topics(contents, self._request, selection), omit)

    def apply(self, topics: Sequence[ArchivedTopic]) -> None:
        """Make all later reads of *topics* end at the cut. Raises as `CutPlanner.plan` does."""
        cut = self._live_cut
        if cut is None or not self.live_ids.issuperset(topic.topic_id for topic in topics):
            contents, selection = self._list_topics(topics)
            cut = self._planner.plan(plan_topics(contents, self._request, selection))
        self.time = cut.time
        self.metadata = cut.metadata
        self._install_cuts(cut.plan)
        for planned in cut.plan.topics:
            self._stop_before_open(planned.topic)

    def _list_topics(self, topics: Sequence[ArchivedTopic]) -> tuple[ArchiveContents, TopicSelection]:
        """The caller's lookups may have needed several scans. The ends must be of the one that has the segments."""
        contents = self.archive.contents(topic.name for topic in topics)
        return contents, TopicSelection([self.archive.topic(topic.name) for topic in topics], frozenset())

    def _install_cuts(self, plan: RestorePlan) -> None:
        """End the reads where the truncated *plan* ends, and make them skip the transactions that are open there."""
        topics = [planned.topic for planned in plan.topics]
        contents = self.archive.contents(topic.name for topic in topics)
        partitions = list(plan.partitions)
        logs = [
            load_partition_log(contents, topic, number) for topic in topics for number in range(len(topic.partitions))
        ]
        with self._bucket.transfers.group() as group:
            found = group.imap(lambda pair: _find_open(self._bucket, *pair), list(zip(partitions, logs, strict=True)))
            for partition, log, transactions in zip(partitions, logs, found, strict=True):
                self.open.setdefault(partition.source.topic_id, set()).update(transactions)
                stop = partition.log_end if partition.is_cut else log.log_end
                first_offsets = {txn.producer_id: txn.first_offset for txn in transactions}
                self._cuts[partition.source] = PartitionCut(stop, first_offsets)

    def _stop_before_open(self, topic: ArchivedTopic) -> None:
        """End each partition before the open transactions that no record follows, or in a standby run before all."""
        transactions = sorted(self.open.get(topic.topic_id, ()), reverse=True)
        first_open = {txn.partition: txn.first_offset for txn in transactions}  # the lowest comes last, and stays
        if not first_open:
            return
        record_ends = self._find_record_ends(topic, first_open)
        for number, first_offset in sorted(first_open.items()):
            partition = PartitionId(topic.topic_id, number)
            cut = self._cuts[partition]
            lowest_stop = first_offset if self._is_standby else record_ends[number]
            stop = min((offset for offset in cut.left_out.values() if offset >= lowest_stop), default=cut.stop)
            self._cuts[partition] = PartitionCut(stop, cut.left_out)
            has_later_records = record_ends[number] > first_offset
            if has_later_records and self._is_standby:
                self._held_back.add(f"{topic.name}-{number}")
            elif has_later_records:
                self._interleaved.add(f"{topic.name}-{number}")

    def _find_record_ends(self, topic: ArchivedTopic, starts: dict[int, int]) -> dict[int, int]:
        """Return the offset after each partition's last record to replay from *starts* on. Missing records count."""
        reader = self.archive.read(topic.name, Selection(partitions=tuple(starts)), starts)
        ends = dict(starts)
        with closing(reader.events(skip_missing=True)) as events:
            for event in events:
                if isinstance(event, MissingRecords):
                    ends[event.partition] = event.stop or event.start
                elif event.records:
                    ends[event.partition] = event.records.offsets[-1] + 1
        return ends

    def resume(self, topic: ArchivedTopic, progress: Progress) -> set[LeftOut]:
        """Stop the partitions in which *progress* is past the cut. Return the transactions that may be left out."""
        transactions = self.open.get(topic.topic_id, set())
        not_left_out = (txn for txn in transactions if txn not in progress.left_out)
        partly_sent = {
            txn.partition for txn in not_left_out if txn.first_offset < progress.positions.get(txn.partition, 0)
        }
        sent_to = {span.partition: span.source_stop for span in progress.spans}
        for number in range(len(topic.partitions)):
            partition = PartitionId(topic.topic_id, number)
            cut = self._cuts[partition]
            if number in partly_sent or sent_to.get(number, 0) > cut.stop:
                self._past.add(f"{topic.name}-{number}")
                self._cuts[partition] = PartitionCut(min(cut.stop, progress.positions[number]), cut.left_out)
        return {txn for txn in transactions if txn.partition not in partly_sent}

    def record_approximate(self, groups: Iterable[str]) -> None:
        """Name the *groups* whose offsets could not be translated exactly."""
        self.time = self.time.with_inexact(groups, InexactReason.TRANSLATION, None)

    def may_move(self, *, omits_topics: bool, skips_missing: bool) -> bool:
        """Return whether a run with these changes may find another cut in the same archive."""
        return omits_topics or (skips_missing and self.time.fallback_from_ms is not None)

    def list_interleaved_topics(self) -> set[str]:
        """Return the topics whose targets cannot be continued to another cut."""
        return {name.rpartition("-")[0] for name in self._interleaved}

    def notes(self) -> Iterator[str]:
        if self._interleaved:
            yield (
                f"the cut leaves out transactions between the records of {list_names(sorted(self._interleaved))}, so "
                "the target cannot be continued to a later cut, which --standby would keep possible. If this run is "
                f"interrupted while the archive grows, resume it with --until {self.time.time_ms}"
            )

    def report(
        self, incomplete: Collection[str] = (), with_gaps: Collection[str] = (), *, has_groups: bool = True
    ) -> CutReport:
        """Return the report on the cut, with the reasons why the result is not exact.

        *incomplete* names the topics that failed or lack records, and *with_gaps* partitions with accepted gaps.
        """
        reasons = (
            ("the replay of {} is incomplete", incomplete),
            ("an earlier run has replayed records after the cut in {}", self._past),
            ("no checkpoint describes the last records of {}, which may be later than the cut", self.with_unknown_end),
            ("the target also has what a replay with filters has selected of {}", self.appended),
            ("--standby stopped early in {}; make the last run without it", self._held_back),
        )
        limits = [text.format(list_names(sorted(names))) for text, names in reasons if names]
        return ReplayCutReport(
            self.time,
            self._request,
            with_losses=with_gaps,
            other_limits=limits,
            has_other_records=bool(self._past or (self.with_duplicates and not self._is_at_least_once)),
            duplicates=list(self._describe_duplicates()),
            participle="replayed",
            has_groups=has_groups,
            can_skip_missing=True,
        )

    def _describe_duplicates(self) -> Iterator[str]:
        if self.with_duplicates:
            remedy = "" if self._is_at_least_once else "; replay into a new topic, or accept them with --at-least-once"
            yield (
                f"the target may have duplicates of {list_names(sorted(self.with_duplicates))}, because a run has "
                f"continued after records without a checkpoint{remedy}"
            )


def check_left_out(
    archive: ArchiveReader, topic: ArchivedTopic, progress: Progress, cut: ReplayCut | None
) -> Collection[LeftOut]:
    """Return the transactions that this run's checkpoints must name once they pass them. Call it before reading.

    Raises StartRefused if the run would silently lack a transaction that an earlier one left out.
    """
    open_at_cut = () if cut is None else cut.open.get(topic.topic_id, ())
    for txn in map(LeftOut._make, sorted(progress.left_out.difference(open_at_cut))):
        log = load_partition_log(archive.contents([topic.name]), topic, txn.partition)
        if not _is_aborted(archive.inventory.bucket, log, txn):
            raise StartRefused(
                f"an earlier run without --standby left out the transaction at offset {txn.first_offset} of "
                f"{topic.name}-{txn.partition}, which cannot be added after the records that follow it. If clients "
                "already use the target, stop replaying into it. To finish an interrupted run, add "
                "the --until that it printed. To replay to a later point, delete the target topic, or use --restart"
            )
    return cut.resume(topic, progress) if cut else ()


def _find_open(bucket: Bucket, partition: PartitionRestorePlan, log: PartitionLog) -> set[LeftOut]:
    """Return the transactions that are open at the end of the truncated *partition*, unless *log* aborts them later."""
    may_have_open = partition.is_cut or partition.open_from is not None
    if not partition.prefixes or not may_have_open:
        return set()
    producers = read_producers_after(bucket, partition, len(partition.prefixes) - 1)
    found = (LeftOut(log.partition, first, producer_id) for first, producer_id in open_transactions(producers))
    return {txn for txn in found if not _is_aborted(bucket, log, txn)}


def _is_aborted(bucket: Bucket, log: PartitionLog, txn: LeftOut) -> bool:
    """Return False if the outcome is unreadable or not archived, because the transaction may have been committed."""
    with bucket.transfers.group() as group, suppress(*UNREADABLE):
        for row in log.segments.rows(txn.first_offset, txn.first_offset + 1):
            outcomes = TransactionOutcomes(bucket, group, log).in_segment(row.remote)
            return outcomes.of(txn.producer_id, txn.first_offset) is TransactionOutcome.ABORTED
    return False
