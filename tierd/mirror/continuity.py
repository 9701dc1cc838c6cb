"""The continuity rule: a mirror appends to a partition only after checking that the source continues the stored log.

A mirror copies the partitions of a Kafka cluster, the *source*, to logs with the same offsets. Such a *stored log* is
on the local disk and in the bucket, which together are the *archive*. It normally grows by fetching at its end offset.
A *gap* is a recorded range of offsets that it lacks, such as those that expired in the source before they were fetched.

The threat
----------
An unclean leader election can truncate the source's log below the stored end, and producers then reuse those offsets. A
mirror that simply continued would skip their records, and would join two histories into one log that never existed:

    offset          0 1 2 3 4 5 6
    stored          a b c d e         the mirror has fetched up to offset 5
    source, later   a b c X Y Z W     truncated to offset 3, and written again
    wrong result    a b c d e Z W     X and Y are missing, and nothing reports it

Truncating the stored log, as a Kafka follower would, is wrong too, because it has the last copy of d and e. So the
mirror must do neither, and must report the offsets that it could not check. The exception is an idle partition whose
records have all expired in the source, which is too common to report. The mirror must also not take retention,
compaction, a clean election or an outage for a truncation, because stopping needs an operator.

When the check runs
-------------------
It runs before the first fetch and after every interruption of fetching: an error, a leader change, a restart. It
queries only the leader, because a follower may lag. Between checks, each Fetch request names the leader's epoch and,
if it is known, that of the last fetched batch. So an election causes an error, and thereby a new check.

The evidence
------------
tierd replaces the leader epoch of each stored batch with its own. The source's epoch is known only for the *tail*: the
header of the last fetched batch. It is saved periodically, so after a crash it may be that of an earlier batch, and
proves less. There are three kinds of evidence.

1. Batches. A truncation removes a suffix of the log. So if the source still has the last stored batch, nothing before
   it was truncated. This is the usual case, and takes one read. Otherwise a search finds the last common batch.
2. Leader epochs. If that batch cannot be compared, as after compaction, the leader is asked where the tail's epoch ends
   in its log. If that is below the tail's end, the log was truncated. Otherwise it is intact up to the tail's end.
   This needs a source that supports Fetch v12.
3. No election. If the leader epoch is that of the last completed check, or of the last matching batch, nothing can
   have been truncated since.

A topic that is deleted and created again repeats its epochs. So if the source has no topic ids, (2) can prove a
truncation but not continuity, and (3) counts only together with a matching batch.

The outcomes
------------
An *unverified range* is a durable note that tierd cannot tell whether some offsets are right. Their records stay
readable, and `tierd status` reports the range. The first row that applies decides:

    Finding                                              Outcome
    ---------------------------------------------------  --------------------------------------------------------------
    The source has expired every stored offset           Continue at its log start. The stored offsets are unverified if
                                                         an election and an expiry may have followed the last check,
                                                         and the source's high watermark is above the stored end.
    A batch differs, the tail's epoch ends too early,    Stop (`Truncated`). The leader's log ends there if a fetch at
    or the leader's log ends below the stored end        or below the stored end is out of range, and has not expired.
    The last batch is not found, and a fetch succeeds    Retry without limit (`NotFetchable`). The leader's log has the
    with a high watermark below the stored end           offset, and a new leader's high watermark can lag.
    Two headers differ, and the stored records that      Retry a few times. Then continue; the offsets after the last
    would decide cannot be read                          matching batch are unverified.
    Evidence 1, 2 or 3 covers the whole stored log       Continue.
    Anything else                                        Continue; the offsets that no evidence covers are unverified.
                                                         If a batch was unavailable, first retry a few times, and
                                                         for as long as the next batch to fetch is unavailable too.

A failed request also means a retry. Nothing is appended while a check is retried. An unverified range is durable before
any later record is appended. A stop deletes nothing and lasts across restarts, until the operator runs
`tierd refetch`, which keeps the stored log in the archive and fetches the topic again as a separate history.

The modules
-----------
    compared_logs.py      queries the leader, reads single batches from both logs, and compares them by their records
    batch_comparison.py   collects evidence 1: chooses the offsets to read, and compares the batch headers
    resume_check.py       calls this check, records unverified ranges, and runs the other checks before a fetch
    partition.py          two of those: whether compaction may have removed a tombstone before it was fetched, and
                          whether a truncation may have discarded the records that compaction has kept
    partition_task.py     retries, stops or fetches
    broker_fetcher.py     handles a fetched batch that begins below the stored end
"""

from dataclasses import dataclass

from tierd.base.errors import TierdError
from tierd.base.ids import NO_ID
from tierd.base.offset_ranges import Span
from tierd.base.text import format_topic_command
from tierd.broker.common.ports import RemoteTier
from tierd.kafka_client.source_cluster import FetchPosition, OffsetKind
from tierd.mirror.batch_comparison import BatchComparison, DivergenceSearch, RecordsUnavailable
from tierd.mirror.compared_logs import BatchUnavailable, LeaderLog, LeaderQueries, StoredLog
from tierd.mirror.partition import MirroredPartition, NotFetchable, create_source_error
from tierd.protocol.codes import ErrorCode
from tierd.storage.format.batch_header import BatchHeader


class Truncated(TierdError):
    """From *offset* on, the source no longer has the records that were fetched, or has others at their offsets."""

    def __init__(self, message: str, offset: int, unverified: Span | None) -> None:
        super().__init__(message)
        self.offset = offset
        self.unverified = unverified
        """The offsets below *offset* that could not be compared, if the truncation may begin among them."""


@dataclass(slots=True, kw_only=True)
class _Evidence:
    """What one comparison has found."""

    archive_start: int
    """The offset at which the stored log began, before any of it expired. No unverified range starts below it."""
    search_start: int
    """The first offset that both logs still have, and so the first that can be compared."""
    log_end: int
    """The end offset of the stored log."""
    search: DivergenceSearch
    unavailable_batch: BatchUnavailable | None
    """The error that ended the search early, if any."""
    epochs_agree_to: int = 0
    """The offset below which the leader epochs exclude a truncation."""

    @property
    def match_at_end(self) -> BatchHeader | None:
        """The source's batch that matches the last stored one, if it was found."""
        return self.search.last_match if self.search.agreed_to == self.log_end else None

    @property
    def batches_agree_to(self) -> int:
        """The offset below which a matching batch excludes a truncation."""
        last_match = self.search.last_match
        return self.archive_start if last_match is None else last_match.next_offset


class ContinuityCheck:
    """One check of one partition. Nothing may append to the partition meanwhile.

    *tier* reads the stored batches that are only in the bucket. *may_retry* says what an unavailable batch causes if
    no other evidence replaces it: an error, so that the caller retries, or else an unverified range.
    """

    def __init__(
        self, partition: MirroredPartition, leader: LeaderQueries, tier: RemoteTier | None, *, may_retry: bool
    ) -> None:
        self.partition = partition
        self.leader = leader
        self.leader_log = LeaderLog(partition, leader)
        self.may_retry = may_retry
        self.unverified: Span | None = None
        """The stored offsets that `find_position` could not verify. The caller must record them before it appends."""
        self.has_match = False
        """Whether `find_position` has found any stored records in the source."""
        self._batches = BatchComparison(partition, self.leader_log, StoredLog(partition, tier))

    async def refresh_offsets(self) -> None:
        """Update the source's offsets in the partition from its leader."""
        partition = self.partition
        partition.log_start = await self.leader.list_offset(partition, OffsetKind.LOG_START)
        partition.last_stable = await self.leader.list_offset(partition, OffsetKind.LAST_STABLE)
        may_have_been_lowered = (partition.high_watermark or 0) > partition.last_stable  # by an unclean election
        if may_have_been_lowered:
            partition.high_watermark = await self.leader.list_offset(partition, OffsetKind.HIGH_WATERMARK)

    async def find_position(self) -> FetchPosition:
        """Apply the table of outcomes, return where to fetch, and set `unverified`. Call `refresh_offsets` first.

        Raise Truncated if the partition must stop. Any other TierdError or OSError means that the check must be
        repeated.
        """
        partition = self.partition
        local_log = partition.local.log
        source_start = partition.start  # The lowest offset that can be fetched now.
        log_end = local_log.log_end
        # Offsets that have expired in the archive count too: the source can reuse them for records that have not.
        archive_start = min(local_log.log_start, partition.first_offset or 0)
        self.unverified = None

        has_no_common_offsets = source_start >= log_end
        if has_no_common_offsets:
            has_fetched_before = archive_start < log_end
            if has_fetched_before and await self._may_retention_hide_truncation():
                self.unverified = (archive_start, log_end)
            # If this skips offsets, the append records them as a gap.
            return FetchPosition(source_start, partition.metadata.leader_epoch)

        evidence = await self._collect_evidence(archive_start, source_start, log_end)
        if evidence.search.has_diverged or self.leader_log.ends_below_stored_log:
            raise self._describe_truncation(evidence)

        match_at_end = evidence.match_at_end
        if match_at_end is None and self.leader_log.has_low_high_watermark:
            raise NotFetchable(f"the leader's high watermark is below offset {log_end}")

        self.has_match = evidence.search.last_match is not None
        unverified = self._find_unverified(evidence)
        if unverified is not None and evidence.unavailable_batch is not None:
            if self.may_retry:
                raise evidence.unavailable_batch
            await self.leader_log.read_header(log_end)  # raises if giving up would not let anything be fetched
        self.unverified = unverified

        last_fetched_epoch = None
        if match_at_end is not None:
            partition.tail = match_at_end
            if match_at_end.leader_epoch >= 0:
                last_fetched_epoch = match_at_end.leader_epoch
        return FetchPosition(log_end, partition.metadata.leader_epoch, last_fetched_epoch)

    async def _may_retention_hide_truncation(self) -> bool:
        """Return whether the source, which has expired every stored offset, may first have reused some of them.

        That requires a possible election, an expiry since the last check or fetch, and records after the stored end.
        """
        partition = self.partition
        log_end = partition.local.log.log_end
        if self._has_had_no_election(last_match=None):
            return False
        has_expired_since = partition.log_start != partition.confirmed_log_start
        if not has_expired_since:
            return False
        # An idle partition whose records have expired is routine, also across elections, and is not reported. So a
        # truncation stays undetected if exactly as many records were written again, and all of them have expired.
        high_watermark = await self.leader.list_offset(partition, OffsetKind.HIGH_WATERMARK)
        return high_watermark > log_end

    async def _collect_evidence(self, archive_start: int, source_start: int, log_end: int) -> _Evidence:
        """Compare the batches. If that does not decide, check the end of the leader's log and its leader epochs."""
        search_start = self._find_search_start(source_start, log_end)
        search = DivergenceSearch(search_start, log_end)
        unavailable_batch = None
        try:
            await self._batches.run(search)
        except BatchUnavailable as error:
            unavailable_batch = error
        evidence = _Evidence(
            archive_start=archive_start,
            search_start=search_start,
            log_end=log_end,
            search=search,
            unavailable_batch=unavailable_batch,
        )
        have_batches_decided = evidence.match_at_end is not None or search.has_diverged
        if not have_batches_decided:
            await self.leader_log.probe(log_end)  # shows whether the leader's log ends below the stored one
            await self._compare_epochs(evidence)
        return evidence

    def _find_search_start(self, source_start: int, log_end: int) -> int:
        """Return the offset from which the source and the stored log both have all offsets up to *log_end*."""
        local_log = self.partition.local.log
        stored_start = local_log.log_start  # The lowest stored offset that has not expired.
        tail = self.partition.current_tail
        if tail is not None:  # This header can be compared even after its batch has expired in the archive.
            stored_start = min(stored_start, tail.base_offset)
        # A new leader may still have the offsets of a gap, which the previous one had expired. That is no divergence.
        gap_ends = [stop for _, stop in local_log.gaps]
        common_start = max(source_start, stored_start, *gap_ends)
        return min(common_start, log_end)

    async def _compare_epochs(self, evidence: _Evidence) -> None:
        """Add evidence 2: fetch after the tail with its leader epoch, which the leader compares with its own log.

        Only an epoch that ends before the tail does is a truncation. That the leader lacks the tail's epoch is none: a
        replica that copied a compacted log may have none of that epoch's batches.
        """
        search = evidence.search
        tail = self.partition.tail
        if tail is None or tail.leader_epoch < 0:
            return
        can_verify_more = search.agreed_to < tail.next_offset <= evidence.log_end
        if not can_verify_more:
            return

        fetched = await self.leader.probe(self.partition, tail.next_offset, 1, last_epoch=tail.leader_epoch)
        if fetched.error not in (ErrorCode.NONE, ErrorCode.OFFSET_OUT_OF_RANGE):
            raise create_source_error(fetched.error)

        # This is the leader's last epoch that is not above the tail's, with the offset at which it ends.
        epoch_end = fetched.diverging_epoch
        if epoch_end is not None and epoch_end.offset is not None and epoch_end.offset < tail.next_offset:
            search.has_diverged = True
            if epoch_end.leader_epoch == tail.leader_epoch:  # Otherwise the logs may differ from an earlier offset on.
                search.agreed_to = max(search.agreed_to, epoch_end.offset)
            return

        has_leader_compared = self.leader.checks_epochs and not fetched.error
        if has_leader_compared and self._has_topic_id():
            evidence.epochs_agree_to = tail.next_offset

    def _describe_truncation(self, evidence: _Evidence) -> Truncated:
        truncated_from = evidence.search.agreed_to
        if truncated_from < evidence.log_end:
            offsets = f"offsets {truncated_from} to {evidence.log_end - 1}"
        else:
            offsets = f"its log below offset {evidence.log_end}"
        message = (
            f"the source has truncated {offsets}, which the mirror had fetched; run "
            f"{format_topic_command('refetch', self.partition.key.topic)} to keep them in the archive and fetch the "
            "topic again as a new history"
        )
        has_found_no_agreement = evidence.search.last_match is None and truncated_from == evidence.search_start
        has_uncompared_offsets = evidence.archive_start < evidence.search_start
        if has_found_no_agreement and has_uncompared_offsets:
            return Truncated(message, truncated_from, unverified=(evidence.archive_start, evidence.search_start))
        return Truncated(message, truncated_from, unverified=None)

    def _find_unverified(self, evidence: _Evidence) -> Span | None:
        """Return the stored offsets that a truncation may have replaced, although none was found."""
        has_unexplained_difference = isinstance(evidence.unavailable_batch, RecordsUnavailable)
        if has_unexplained_difference:  # Leader epochs (evidence 2 and 3) do not outweigh headers that differ.
            return (evidence.batches_agree_to, evidence.log_end)
        verified_to = max(evidence.batches_agree_to, evidence.epochs_agree_to)
        if verified_to >= evidence.log_end:
            return None
        if self._has_had_no_election(evidence.search.last_match):
            return None
        return (verified_to, evidence.log_end)

    def _has_had_no_election(self, last_match: BatchHeader | None) -> bool:
        """Evidence 3: return whether the leader epoch is that of the last completed check, or that of *last_match*."""
        current_epoch = self.partition.metadata.leader_epoch
        is_unchanged_since_check = current_epoch == self.partition.confirmed_epoch
        if last_match is None:  # Then only an id shows that the topic was not created again.
            return is_unchanged_since_check and self._has_topic_id()
        return is_unchanged_since_check or current_epoch == last_match.leader_epoch

    def _has_topic_id(self) -> bool:
        return self.partition.key.topic_id != NO_ID

    async def agrees_at_log_start(self) -> bool:
        """Return whether the source's first batch in the stored log matches, so that no offset below it was reused."""
        local_log = self.partition.local.log
        source = await self.leader_log.read_header(local_log.log_start)
        if source is None:
            return False
        if not local_log.log_start <= source.base_offset < local_log.log_end:
            return False
        return await self._batches.matches_first_batch(source)
