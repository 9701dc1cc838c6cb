"""The verification checkpoint: a file with the progress and results so far, from which the next run resumes."""

from dataclasses import dataclass, replace
from pathlib import Path

from tierd.archive.listing.folders import PartitionKey
from tierd.archive.verify.findings import Finding, FindingKind, RangeVerdict, Verdict, worst_verdict
from tierd.base.disk import Disk, write_atomically
from tierd.base.errors import StartRefused
from tierd.base.ids import Uuid
from tierd.config.times import describe_as_of
from tierd.remote.metadata.json_document import DocumentCodec, Id
from tierd.remote.object_keys import WAL_START, WalPosition
from tierd.remote.object_limits import MAX_PROGRESS_BYTES


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionReport:
    """The results for the part of a partition that has been verified."""

    topic: str
    topic_id: Id
    partition: int
    log_start: int | None
    copied_to: int | None
    segments: int
    """The number of authoritative segments."""
    looked_into: int
    """The number of segments that were checked individually. The others were not in the sample."""
    ranges: tuple[RangeVerdict, ...]

    @property
    def verdict(self) -> Verdict:
        return worst_verdict(offsets.verdict for offsets in self.ranges)


@dataclass(frozen=True, slots=True, kw_only=True)
class Cursor:
    """The resume position. Earlier partitions, and this one's segments before *offset*, have been verified."""

    topic: str
    topic_id: Id
    partition: int
    offset: int
    looked_into: int = 0
    findings: tuple[Finding, ...] = ()


AFTER_PARTITIONS = PartitionKey("~", Uuid(bytes(16)), 0)
"""The position of the cursor while the WAL is verified. It sorts after every partition."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WalPartitionCursor:
    topic: str
    topic_id: Id
    partition: int
    since: WalPosition
    expected: tuple[tuple[int, int], ...]
    """The offsets that only the WAL had when the pass reached it."""
    found: tuple[tuple[int, int], ...] = ()

    @property
    def key(self) -> PartitionKey:
        return PartitionKey(self.topic, self.topic_id, self.partition)


@dataclass(frozen=True, slots=True, kw_only=True)
class WalCursor:
    """The WAL objects that follow *after*, up to *last*, remain to be verified."""

    after: WalPosition = WAL_START
    last: WalPosition
    partitions: tuple[WalPartitionCursor, ...]
    damage: tuple[tuple[WalPosition, str], ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class VerifyCheckpoint:
    """The state of one pass over a bucket. *turn* numbers the passes from 0, and each uses a different sample."""

    url: str
    deep: bool
    percent: float
    turn: int = 0
    started_ms: int = 0
    """When the first run of the pass started. 0 if it was that of an earlier release."""
    requests: int = 0
    bytes: int = 0
    reports: tuple[PartitionReport, ...] = ()
    cursor: Cursor | None = None
    """Where the next run resumes. None if the pass is complete or has not started."""
    has_kinds: bool = False
    """False in a file of release 0.2.0 or earlier, whose findings have only their text."""
    as_of_ms: int | None = None
    wal: WalCursor | None = None


CHECKPOINT = DocumentCodec(VerifyCheckpoint, MAX_PROGRESS_BYTES)
_OLD_TEXTS = {
    "not checked: ": FindingKind.NOT_CHECKED,
    "their loss was recorded when": FindingKind.RECORDED_LOSS,
    "no transaction index lists it": FindingKind.UNINDEXED_TRANSACTION,
}


def load_checkpoint(path: Path) -> VerifyCheckpoint | None:
    """Return None if there is no checkpoint. Raises CorruptFile."""
    try:
        checkpoint = CHECKPOINT.load(path)
    except FileNotFoundError:
        return None
    return checkpoint if checkpoint.has_kinds else _add_kinds(checkpoint)


def _add_kinds(old: VerifyCheckpoint) -> VerifyCheckpoint:
    def convert(report: PartitionReport) -> PartitionReport:
        ranges = (
            replace(item, kinds=tuple(dict.fromkeys(map(_infer_old_kind, item.reasons)))) for item in report.ranges
        )
        return replace(report, ranges=tuple(ranges))

    cursor = old.cursor
    if cursor is not None:
        findings = (replace(finding, kind=_infer_old_kind(finding.reason)) for finding in cursor.findings)
        cursor = replace(cursor, findings=tuple(findings))
    return replace(old, reports=tuple(map(convert, old.reports)), cursor=cursor)


def _infer_old_kind(reason: str) -> FindingKind:
    return next((kind for text, kind in _OLD_TEXTS.items() if text in reason), FindingKind.OTHER)


def save_checkpoint(disk: Disk, path: Path, checkpoint: VerifyCheckpoint) -> None:
    write_atomically(disk, path, CHECKPOINT.encode_within_limits(replace(checkpoint, has_kinds=True), str(path)))


def starting_checkpoint(
    saved: VerifyCheckpoint | None, fresh: VerifyCheckpoint, *, start_over: bool
) -> VerifyCheckpoint:
    """Resume the *saved* pass if it has the same parameters and is unfinished; otherwise start the next one. With
    *start_over*, an unfinished pass starts again from the beginning.

    Raise StartRefused if an unfinished pass has read the bucket as of another time.
    """
    same = saved is not None and (saved.url, saved.deep, saved.percent) == (fresh.url, fresh.deep, fresh.percent)
    if saved is None or not same:
        return fresh
    if saved.as_of_ms != fresh.as_of_ms:
        if saved.cursor is not None and not start_over:
            raise StartRefused(f"the saved run was started {describe_as_of(saved.as_of_ms)}: repeat it, or add --anew")
        return fresh
    if saved.cursor is not None and not start_over:
        return saved
    turn = saved.turn if saved.cursor is not None else saved.turn + 1
    return replace(fresh, turn=turn)
