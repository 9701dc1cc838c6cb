"""Classifies the offsets of a partition that the source has and the archive lacks. No I/O.

The archive must have been read before the source. Since then, the source's log start offset and high watermark can
only have risen, and neither makes anything missing.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace

from tierd.archive.listing.vanished_partitions import VANISHED
from tierd.archive.verify.findings import Verdict
from tierd.base.offset_ranges import Span, intersect, merge_spans, uncovered
from tierd.remote.metadata.loss_map import LossMap
from tierd.tools.source_check.inputs import ArchivedLog, ArchiveSummary, Origin, ReadFailure, SourceLog, SourceTopic
from tierd.tools.source_check.results import SourceFinding, State

_NEVER_ARCHIVED = (
    "the source has records before the archive's start, and nothing shows that they were removed on purpose"
)
_LIVE_KEYS = (
    "the topic is only compacted, so the records before the archive's start can be the last values of their keys; "
    "no instance reports a retention limit for this topic"
)
_UNEXPLAINED_START = (
    "the archive starts later than the source, and no instance reports a retention limit for this topic"
)
_NO_HEAD = "the archive starts later than the source, and has lost the head that would show whether retention did that"
_REUSED = (
    "Kafka has assigned these erased offsets again; their new records go to a displaced topic, which is not compared"
)
_UNKNOWN_POLICY = "the archive starts later than the source, which is a loss if the topic is only compacted"
_AHEAD = "the archive has offsets beyond the source's end, so the source was truncated; --deep compares the others"


@dataclass(frozen=True, slots=True)
class Suspicion:
    """Offsets that are missing unless the source has no committed record there, as after compaction."""

    start: int
    stop: int
    detail: str
    if_empty: SourceFinding | None = None

    def resolve(self, topic: SourceTopic, first_offset: int | ReadFailure | None) -> SourceFinding | None:
        """Return the finding for this range, now that the source has been read.

        *first_offset* is that of the first committed record in the range, or None if it is proven to have none.
        """
        if first_offset is None:
            return self.if_empty
        if not isinstance(first_offset, ReadFailure):
            return _missing(self.start, self.stop, f"{self.detail} (first record: offset {first_offset})")
        if topic.may_be_compacted:
            detail = f"not in the archive, and the source cannot be read: {first_offset.reason}"
            return SourceFinding(State.UNKNOWN, Verdict.FAILURE, detail, self.start, self.stop)
        return _missing(self.start, self.stop, f"{self.detail} (the source cannot be read: {first_offset.reason})")


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicComparison:
    """What applies to all partitions of a topic."""

    topic: SourceTopic
    archive: ArchiveSummary
    is_limited: bool
    """Whether an instance reports that a retention limit has applied to the topic."""
    unarchived: SourceFinding
    """What the records after the archive's end mean."""

    def compare(self, source: SourceLog, log: ArchivedLog) -> list[SourceFinding | Suspicion]:
        """Return all that is not equal. Offsets that both sides have are taken as equal."""
        if log.has_vanished and not log.stop and source.start < source.stop:
            return [SourceFinding(State.UNKNOWN, Verdict.FAILURE, VANISHED, source.start, source.stop)]
        found = [*self._check_start(source, log), *_check_gaps(source, log), *self._check_end(source, log)]
        if log.stop > source.stop:
            found.append(SourceFinding(State.UNKNOWN, Verdict.WARNING, _AHEAD, source.stop, log.stop))
        return found

    def _check_start(self, source: SourceLog, log: ArchivedLog) -> Iterator[SourceFinding | Suspicion]:
        def select(start: int, stop: int) -> list[Span]:
            return intersect([(start, stop)], source.start, source.stop)

        erased_to = log.erased_to if log.reused_from is None else log.reused_from
        for span in select(0, erased_to):
            yield SourceFinding(State.REMOVED, Verdict.OK, "erased by `tierd erase`", *span)
        for span in select(erased_to, log.erased_to):
            yield SourceFinding(State.UNKNOWN, Verdict.WARNING, _REUSED, *span)
        begun_at = min(max(log.begun_at or 0, log.erased_to), log.start)
        for start, stop in select(log.erased_to, begun_at):
            yield from (Suspicion(*span, _NEVER_ARCHIVED) for span in uncovered(_list_gaps(log), start, stop))
        for span in select(begun_at, log.start):
            yield self._explain_start(log, *span)

    def _explain_start(self, log: ArchivedLog, start: int, stop: int) -> SourceFinding | Suspicion:
        """Classify offsets below the archive's log start offset, which retention moves."""
        expired = SourceFinding(State.REMOVED, Verdict.OK, "expired by the archive's retention", start, stop)
        origin = self.archive.origin
        if log.lacks_head and self.is_limited:
            return SourceFinding(State.UNKNOWN, Verdict.WARNING, _NO_HEAD, start, stop)
        if log.lacks_head:
            return Suspicion(start, stop, _NEVER_ARCHIVED)
        if self.is_limited:
            return expired
        if self.topic.is_only_compacted:
            return Suspicion(start, stop, _NEVER_ARCHIVED if origin is Origin.IMPORT else _LIVE_KEYS)
        if origin is Origin.IMPORT:
            return Suspicion(start, stop, _NEVER_ARCHIVED)
        if self.topic.cleanup_policy is None:
            return SourceFinding(State.UNKNOWN, Verdict.WARNING, _UNKNOWN_POLICY, start, stop)
        # A mirror begins at the source's log start offset, so only retention moves its own past that.
        is_released = log.begun_at is not None or (origin is Origin.MIRROR and not self.archive.selections)
        return (
            expired if is_released else SourceFinding(State.UNKNOWN, Verdict.WARNING, _UNEXPLAINED_START, start, stop)
        )

    def _check_end(self, source: SourceLog, log: ArchivedLog) -> Iterator[SourceFinding | Suspicion]:
        first_expected = source.start if log.expected_from is None else min(log.expected_from, source.start)
        end = log.stop or first_expected
        promised_to = min(max(end, log.promised_to), source.stop)
        gaps = _list_gaps(log)
        for start, stop in uncovered(gaps, end, promised_to):
            detail = "the source had these offsets before the archive's recovery point"
            if start < source.start:
                yield _missing(start, min(stop, source.start), f"{detail}, and has deleted them")
            for span in intersect([(start, stop)], source.start, stop):
                yield Suspicion(*span, detail, if_empty=self._describe_unarchived(source, log, *span))
        for start, stop in uncovered(gaps, promised_to, source.stop):
            if start < source.start and self.archive.origin is Origin.IMPORT:
                yield _describe_unimported(log, start, min(stop, source.start))
                start = source.start
            if start < stop:
                yield self._describe_unarchived(source, log, start, stop)

    def _describe_unarchived(self, source: SourceLog, log: ArchivedLog, start: int, stop: int) -> SourceFinding:
        finding = replace(self.unarchived, start=start, stop=stop)
        if finding.state is not State.BEHIND:
            return finding
        notes = [finding.detail]
        if start < source.start:
            notes.append(f"the source has deleted those below {source.start}, so at most the daemon has them")
        if source.has_open_transaction and source.stable < stop:
            notes.append(f"a transaction is open at offset {source.stable}")
        since_ms = log.complete_ms or finding.since_ms
        detail = "; ".join(filter(None, notes))
        return replace(
            finding, detail=detail, behind_by=stop - start, since_ms=since_ms, is_at_risk=start < source.start
        )


def _describe_unimported(log: ArchivedLog, start: int, stop: int) -> SourceFinding:
    """An import without uploads does not record the source's log start offset."""
    if log.stop:
        return _missing(start, stop, "the source has deleted them since the last import")
    return SourceFinding(
        State.UNKNOWN, Verdict.WARNING, "the source has deleted them, before or after the import", start, stop
    )


def _check_gaps(source: SourceLog, log: ArchivedLog) -> Iterator[SourceFinding | Suspicion]:
    for start, stop in LossMap(tuple(log.accepted)).list_unaccepted(log.lost):
        remains = (
            "no longer has them" if stop <= source.start else f"still has those from {max(start, source.start)} on"
        )
        yield _missing(start, stop, f"the archive has a gap, and the source {remains}")
    first = max(source.start, log.erased_to if log.begun_at == log.start else log.start)
    for gap in log.accepted:
        for span in intersect([(gap.start, gap.stop)], first, source.stop):
            detail = f"accepted as lost, although the source still has them: {gap.reason}"
            yield SourceFinding(State.REMOVED, Verdict.WARNING, detail, *span)
    for start, stop in intersect(log.empty, max(source.start, log.start), source.stop):
        for span in uncovered(_list_gaps(log), start, stop):
            yield Suspicion(*span, "the archive states that these offsets have no record")


def _list_gaps(log: ArchivedLog) -> list[Span]:
    return merge_spans([*log.lost, *((gap.start, gap.stop) for gap in log.accepted)])


def list_common_ranges(source: SourceLog, log: ArchivedLog) -> list[Span]:
    """Return the stable offsets for which both sides should have the same committed records."""
    absent = [*_list_gaps(log), *log.empty]
    return uncovered(absent, max(source.start, log.start), min(source.stable, log.stop))


def _missing(start: int, stop: int, detail: str) -> SourceFinding:
    return SourceFinding(State.MISSING, Verdict.FAILURE, detail, start, stop)
