"""States where a recovery has cut the logs, and whether its guarantee holds. No I/O.

The cut is `guaranteed` only if there is no *limit*: no reason why a transaction may be split, and none why an effect
may be kept without its cause. Inexact groups, deleted topics and a fallback to an earlier time are reported too, but
are not limits. `consistent.py` explains the rule.

Every limit fails the command, unless the operator has accepted it: with `tierd gaps accept`, or with an option such as
`--assume-archived`, `--standby` or `--until`.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from tierd.base.clock import format_utc
from tierd.base.text import list_some, printable
from tierd.query.records.not_covered import NotCovered, NotCoveredKind
from tierd.recovery.restore.cut.recovery_point import list_names
from tierd.recovery.restore.cut.transaction_scan import MAX_DELAY_MS
from tierd.recovery.restore.journal import AbsentRange, ConsistentTime, InexactGroup, InexactReason, RestoreRequest
from tierd.remote.format.node_reports import MAX_CLOCK_SKEW_MS
from tierd.status.text import age

_MAX_OMITTED = 50
_MIN_REPORTED_DELAY_MS = 10_000
_DOUBT_ADVICE = (
    "the exit code is 1 because the cut is not guaranteed, which a repetition does not change; check the results of "
    "the applications that use these topics"
)
_SNAPSHOT_REASONS = {
    InexactReason.NO_HISTORY: "its commits up to the cut are not archived",
    InexactReason.HANGING_TRANSACTION: "a hanging transaction has some of its offsets",
    InexactReason.REUSED_NAME: "one of its topics was created again near the cut",
}
_OTHER_REASONS = {
    InexactReason.INPUT_MISSING: "its results include input that is not recovered",
    InexactReason.POSSIBLE_TRUNCATION: "an unclean election may have replaced records below one of its offsets",
    InexactReason.TOPIC_MISSING: (
        "one of its changelog or repartition topics is not recovered, so it would continue without that state; select "
        "the topic if the archive has it, and otherwise reset the application"
    ),
    InexactReason.TRANSLATION: "its offset in the target is only approximate; replay into new topics to avoid that",
}


@dataclass(frozen=True, slots=True)
class CutReport:
    cut: ConsistentTime
    request: RestoreRequest
    with_losses: Collection[str] = ()
    """The partitions in which offsets turned out to be missing after the cut was chosen."""
    other_limits: Sequence[str] = ()
    """The command's own reasons why transactions may be incomplete."""
    has_other_records: bool = False
    """Whether one of them is that the target has records beyond the cut or twice, which no option has allowed."""
    participle: str = "restored"
    has_groups: bool = True
    """Whether the command sets group offsets."""
    can_skip_missing: bool = False
    """Whether the command has --skip-missing."""

    def document(self) -> dict[str, Any]:
        limits = [*self._transaction_limits(), *self._order_limits()]
        return asdict(self.cut) | {"guaranteed": not limits, "limits": limits}

    def lines(self) -> Iterator[str]:
        cut = self.cut
        yield self._describe_end()
        if cut.partition is not None and cut.newest_ms - cut.time_ms >= _MIN_REPORTED_DELAY_MS:
            yield (
                f"{cut.partition} holds the cut back, so the later records of other partitions stay in the bucket; "
                "--no-consistent includes them, inexactly"
            )
        yield from self._describe_fallback()
        yield from self._describe_remaining_absent()
        limits = [f"WARNING: transactions may be incomplete: {limit}" for limit in self._transaction_limits()]
        yield from limits
        if not limits:
            yield f"each transaction is committed in all of its {self.participle} partitions or in none"
        yield from (f"WARNING: {limit}" for limit in self._order_limits())
        if cut.is_in_doubt:
            yield _DOUBT_ADVICE
        if self.has_groups:
            yield from self._describe_groups()
        if cut.deleted_topics:
            names = list_names(cut.deleted_topics)
            yield f"replaced and deleted topics are {self.participle} outside this guarantee: {names}"
        if cut.omitted_topics:
            names = list_some([printable(item.topic) for item in cut.omitted_topics], _MAX_OMITTED)
            yield f"these topics did not exist at the cut, and are not {self.participle}: {names}"

    def summarize(self) -> Iterator[str]:
        """Yield the cut and what limits its guarantee, without advice on options."""
        yield self._describe_end()
        yield from (f"transactions may be incomplete: {limit}" for limit in self._transaction_limits())
        yield from self._order_limits()
        for inexact in self.cut.inexact_groups:
            yield f"group {printable(inexact.group)} is not exact: {_explain_inexact(inexact)}"

    def filter_notes(self, notes: Iterable[NotCovered]) -> list[NotCovered]:
        """Omit the times at which archives end, unless they may be before the cut."""
        uncertain = {*self.request.assumed_archived, *self.cut.deleted_topics}
        return [note for note in notes if note.kind is not NotCoveredKind.ARCHIVE_END or note.topic in uncertain]

    def _describe_end(self) -> str:
        cut = self.cut
        end_ms = min(cut.time_ms, cut.end_ms or cut.time_ms)
        if cut.partition is not None:
            reason = f"the recovery point of {cut.partition}"
        elif cut.moved_for is not None:
            reason = f"the last time for which the archive has {cut.moved_for}"
        elif cut.time_ms == self.request.until_ms:
            reason = "the time requested with --until"
        else:
            reason = "the end of the archive"
        if end_ms < cut.time_ms:
            reason = f"the last consistent point before {reason}"
        newest = f"{age(cut.newest_ms - end_ms)} before the latest recovery point"
        return f"cut at {format_utc(end_ms)} ({end_ms} ms), {reason}, {newest}"

    def _describe_fallback(self) -> Iterator[str]:
        cut = self.cut
        if cut.fallback_from_ms is None:
            return
        avoided = [absent for absent in cut.absent if absent.is_avoided]
        lacking = _list_ranges(avoided) or "the newest offset commits"
        distance = age(max(cut.fallback_from_ms - cut.time_ms, 1000))
        yield (
            f"WARNING: fell back by {distance} to the latest complete point, because the bucket lacks {lacking}. "
            "If it is a copy, copy again to recover later records; otherwise run `tierd verify`"
        )
        if not avoided:
            return
        if self.can_skip_missing:
            flags = "--skip-missing"
        else:
            topics = sorted({absent.partition.rpartition("-")[0] for absent in avoided})
            flags = " ".join(f"--assume-archived {topic}" for topic in topics)
        yield f"to get the later records that the bucket has, without the guarantee, start over with {flags}"

    def _describe_remaining_absent(self) -> Iterator[str]:
        cut = self.cut
        remaining = [absent for absent in cut.absent if not absent.is_avoided and absent.partition in cut.with_gaps]
        if not remaining:
            return
        complete_ms = min(absent.complete_ms or 0 for absent in remaining)
        if complete_ms:
            advice = f"to give up everything after {format_utc(complete_ms)} instead, add --until {complete_ms}"
        else:
            advice = "no complete point is known before them"
        yield f"WARNING: the bucket lacks {_list_ranges(remaining)}; {advice}"

    def _describe_groups(self) -> Iterator[str]:
        cut = self.cut
        for inexact in cut.inexact_groups:
            yield f"WARNING: group {printable(inexact.group)} is not exact: {_explain_inexact(inexact)}"
        if any(item.reason in _SNAPSHOT_REASONS for item in cut.inexact_groups):
            yield "a group with older offsets processes records again, and a stateful application counts them twice"
        elif cut.has_transactions and not cut.has_commit_history:
            yield "offset commits are not archived up to the cut, so a group that had only just started has no offsets"
        elif cut.has_transactions and not cut.inexact_groups:
            yield f"each group has the offsets that its last {self.participle} transaction committed"

    def _transaction_limits(self) -> Iterator[str]:
        """Yield the reasons why a transaction may be split."""
        if self.request.assumed_archived:
            yield f"the archive of {list_names(self.request.assumed_archived)} is only assumed to be complete"
        if self.cut.unarchived_topics:
            yield f"nothing is archived of {list_names(self.cut.unarchived_topics)}, which is selected for archiving"
        gaps = {*self.cut.with_gaps, *self.with_losses}
        if gaps:
            yield f"offsets are missing in {list_names(sorted(gaps))}"
        if self.cut.is_estimate:
            yield "the markers of a producer without epoch bumps could be matched only by their times"
        if self.cut.skewed_clocks:
            yield (
                f"the commits in {list_names(self.cut.skewed_clocks)} are dated out of order, so the brokers' clocks "
                f"differ by over {MAX_CLOCK_SKEW_MS} ms"
            )
        if self.cut.long_transactions:
            yield (
                f"a transaction in {list_names(self.cut.long_transactions)} had been open for over "
                f"{MAX_DELAY_MS // 60_000} minutes, and may be committed in other partitions"
            )
        yield from self.other_limits

    def _order_limits(self) -> Iterator[str]:
        """Yield the reasons why an effect may have been kept without its cause."""
        if self.cut.unreliable:
            yield (
                f"the end of {list_names(self.cut.unreliable)} depends on record timestamps that archived end offsets "
                f"do not confirm: groups may skip input, and a record may be {self.participle} without its cause"
            )
        if not self.cut.is_ordered:
            yield "records that follow a removed commit are kept, and may depend on it"


def _explain_inexact(inexact: InexactGroup) -> str:
    if inexact.reason in _OTHER_REASONS:
        return _OTHER_REASONS[inexact.reason]
    offsets = "unknown" if inexact.age_ms is None else f"up to {age(max(inexact.age_ms, 1000))} older than the cut"
    return f"its offsets are {offsets}, because {_SNAPSHOT_REASONS[inexact.reason]}"


def _list_ranges(ranges: Iterable[AbsentRange]) -> str:
    return list_names([f"offsets {item.start} to {item.stop - 1} of {item.partition}" for item in ranges])
