"""`tierd replay --consistent`: ends the logs where `tierd restore --consistent` would. Blocking.

A transaction that is open at the cut is *left out* if records to replay follow its first one. It cannot be sent later
without changing the order of the partition. The checkpoint that passes it therefore names it, and a later run is
refused unless it leaves that transaction out too. A standby run ends each partition before its open transactions, so
it leaves none out.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import replace

from tierd.archive.records.archive_reader import ArchiveReader
from tierd.archive.records.events import UNREADABLE, MissingRecords
from tierd.archive.records.partition_log import PartitionCut, PartitionLog, load_partition_log
from tierd.archive.records.selection import Selection
from tierd.archive.records.transactions import TransactionOutcomes
from tierd.archive.segments.transaction_history import TransactionOutcome
from tierd.base.errors import CorruptFile, StartRefused, UsageError
from tierd.base.ids import PartitionId, Uuid
from tierd.remote.errors import NotFound
from tierd.remote.status.views import ArchivedTopic
from tierd.remote.store_factory import Bucket
from tierd.storage.format.snapshot_file import open_transactions
from tierd.tiering.download.segment_prefix import producers_after
from tierd.tools.replay.progress import Progress
from tierd.tools.restore.archived_metadata import ArchivedMetadata
from tierd.tools.restore.cut.consistent.cut_finder import explain_unreadable
from tierd.tools.restore.cut.consistent.cut_planner import plan_consistent_cut
from tierd.tools.restore.cut.consistent.cut_report import CutReport
from tierd.tools.restore.cut.consistent.recovery_point import list_names
from tierd.tools.restore.journal import ConsistentTime, InexactReason, RestoreRequest
from tierd.tools.restore.plan import PartitionRestorePlan, RestorePlan, plan_topics
from tierd.tools.restore.topic_selection import TopicSelection

LeftOut = tuple[int, int, int]
"""The partition, first offset and producer id of a transaction."""


class ReplayCut:
    """Look up the topics in `archive`, which replaces the given reader. Then call `apply` once."""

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

        Raises UsageError if *selection* has a filter, which would split transactions.
        """
        if replace(selection, until_ms=None) != Selection():
            raise UsageError("--consistent replays whole topics, so it cannot be combined with any filter but --until")
        self._bucket = archive.inventory.bucket
        self._is_standby, self._is_at_least_once = standby, at_least_once
        self._request = RestoreRequest(
            url=self._bucket.url,
            wanted=wanted,
            excluded=excluded,
            until_ms=selection.until_ms and int(selection.until_ms),
            consistent=True,
            assumed_archived=tuple(sorted(set(assumed))),
        )
        self._falls_back = not skip_missing
        self._cuts: dict[PartitionId, PartitionCut] = {}
        self.archive = ArchiveReader(
            archive.inventory,
            include_deleted=archive.include_deleted,
            scan_options=replace(archive.scan_options, rebuilds_pages=True),
            read_depth=None,
            cuts=self._cuts,
        )
        """After `apply`, its reads end at the cut."""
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
        self._resumed: set[str] = set()
        """The topics of which an earlier run without transactions may have sent more than its checkpoints count."""
        self.appended: set[str] = set()
        """The topics whose target also has the records of a replay with filters. The caller adds them."""

    @property
    def groups_ms(self) -> int:
        """The time of the group offsets that match the cut."""
        return self.time.offsets_ms

    def stops(self, topic: ArchivedTopic) -> dict[int, int]:
        """Return the offset before which each partition ends."""
        return {n: self._cuts[PartitionId(topic.topic_id, n)].stop for n in range(len(topic.partitions))}

    def apply(self, topics: Sequence[ArchivedTopic]) -> None:
        """Make all later reads of *topics* end at the cut. Raises as `plan_consistent_cut` does."""
        bucket = self._bucket
        cut = plan_consistent_cut(bucket, self._request, lambda: self._list_logs(topics), falls_back=self._falls_back)
        self.metadata, self.time = cut.metadata, cut.time
        topics = [planned.topic for planned in cut.plan.topics]
        contents = self.archive.contents(topic.name for topic in topics)
        parts = list(cut.plan.partitions)
        logs = [load_partition_log(contents, item, n) for item in topics for n in range(len(item.partitions))]
        with bucket.transfers.group() as group:
            found = group.imap(lambda at: set(_find_open(bucket, parts[at], logs[at])), range(len(parts)))
            for part, log, transactions in zip(parts, logs, found, strict=True):
                self.open.setdefault(part.source.topic_id, set()).update(transactions)
                firsts = {producer_id: first for _, first, producer_id in transactions}
                self._cuts[part.source] = PartitionCut(part.log_end if part.is_cut else log.log_end, firsts)
        for topic in topics:
            self._stop_before_open(topic)

    def _list_logs(self, topics: Sequence[ArchivedTopic]) -> RestorePlan:
        """Scan again, because the scan that found *topics* is older than the node reports."""
        self.archive.rescan()
        contents = self.archive.contents(topic.name for topic in topics)
        listed = [self.archive.topic(topic.name) for topic in topics]
        for checked, current in zip(topics, listed, strict=True):
            if current.topic_id != checked.topic_id:  # the checks of the target apply to the earlier one
                raise StartRefused(f"topic {checked.name} was replaced in the archive just now; repeat the command")
        return plan_topics(contents, self._request, TopicSelection(listed, frozenset()))

    def _stop_before_open(self, topic: ArchivedTopic) -> None:
        """End each partition before the open transactions that no record follows, or in a standby run before all."""
        firsts = {number: first for number, first, _ in sorted(self.open.get(topic.topic_id, ()), reverse=True)}
        if not firsts:
            return
        reader = self.archive.read(topic.name, Selection(partitions=tuple(firsts)), firsts)
        needed = dict(firsts)
        with closing(reader.events(skip_missing=True)) as events:
            for event in events:
                if isinstance(event, MissingRecords):
                    needed[event.partition] = event.stop or event.start
                elif event.records:
                    needed[event.partition] = event.records.offsets[-1] + 1
        for number, first in sorted(firsts.items()):
            part = PartitionId(topic.topic_id, number)
            cut, lowest = self._cuts[part], first if self._is_standby else needed[number]
            stop = min((offset for offset in cut.left_out.values() if offset >= lowest), default=cut.stop)
            self._cuts[part] = PartitionCut(stop, cut.left_out)
            if needed[number] > first:
                (self._held_back if self._is_standby else self._interleaved).add(f"{topic.name}-{number}")

    def resume(self, topic: ArchivedTopic, progress: Progress) -> set[LeftOut]:
        """Note where *progress* is past the cut, and return the transactions that this run may leave out.

        A partition does not continue if an earlier run has begun to send a transaction that is open at the cut.
        """
        transactions, cuts = self.open.get(topic.topic_id, set()), self._cuts
        begun = {n for n, first, _ in transactions - progress.left_out if first < progress.positions.get(n, 0)}
        sent_to = {span.partition: span.source_stop for span in progress.spans}
        for number in range(len(topic.partitions)):
            part = PartitionId(topic.topic_id, number)
            if number in begun or sent_to.get(number, 0) > cuts[part].stop:
                self._past.add(f"{topic.name}-{number}")
                cuts[part] = PartitionCut(min(cuts[part].stop, progress.positions[number]), cuts[part].left_out)
        if self._is_at_least_once and progress.checkpoints:
            self._resumed.add(topic.name)
        return {item for item in transactions if item[0] not in begun}

    def record_approximate(self, groups: Iterable[str]) -> None:
        """Name the *groups* whose offsets could not be translated exactly."""
        self.time = self.time.with_inexact(groups, InexactReason.TRANSLATION, None)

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
        """*incomplete* names the topics that failed or lack records, and *with_gaps* partitions with accepted gaps."""
        reasons = (
            ("the replay of {} is incomplete", incomplete),
            ("an earlier run has replayed records after the cut in {}", self._past),
            ("an interrupted run with --at-least-once may have sent other records of {}", self._resumed),
            ("the target also has what a replay with filters has selected of {}", self.appended),
            ("--standby stopped early in {}; make the last run without it", self._held_back),
        )
        limits = [text.format(list_names(sorted(names))) for text, names in reasons if names]
        return CutReport(self.time, self._request, with_gaps, limits, "replayed", has_groups, can_skip_missing=True)


def check_left_out(
    archive: ArchiveReader, topic: ArchivedTopic, progress: Progress, cut: ReplayCut | None
) -> Collection[LeftOut]:
    """Return the transactions that this run's checkpoints must name once they pass them. Call it before reading.

    Raises StartRefused if the run would silently lack a transaction that an earlier one left out.
    """
    for item in sorted(progress.left_out.difference(cut.open.get(topic.topic_id, ()) if cut else ())):
        log = load_partition_log(archive.contents([topic.name]), topic, item[0])
        if not _is_aborted(archive.inventory.bucket, log, item):
            raise StartRefused(
                f"an earlier run without --standby left out the transaction at offset {item[1]} of "
                f"{topic.name}-{item[0]}, which cannot be added after the records that follow it. If clients already "
                "use the target, stop replaying into it. To finish an interrupted run, use --consistent with the "
                "--until that it printed. To replay to a later point, delete the target topic, or use --restart"
            )
    return cut.resume(topic, progress) if cut else ()


def _find_open(bucket: Bucket, part: PartitionRestorePlan, log: PartitionLog) -> Iterator[LeftOut]:
    if not part.prefixes or not (part.is_cut or part.open_from is not None):
        return
    try:
        producers = producers_after(bucket, part.prefixes, len(part.prefixes) - 1).entries()
    except (NotFound, CorruptFile) as error:
        raise explain_unreadable(part, error) from error
    found = ((log.partition, first, producer_id) for first, producer_id in open_transactions(producers))
    yield from (item for item in found if not _is_aborted(bucket, log, item))


def _is_aborted(bucket: Bucket, log: PartitionLog, transaction: LeftOut) -> bool:
    _, first, producer_id = transaction
    with bucket.transfers.group() as group, suppress(*UNREADABLE):
        for row in log.segments.rows(first, first + 1):
            outcomes = TransactionOutcomes(bucket, group, log).in_segment(row.remote)
            return outcomes.of(producer_id, first) is TransactionOutcome.ABORTED
    return False
