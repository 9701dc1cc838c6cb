"""The verification checkpoint: a file with the progress and results so far, from which the next run resumes."""

from dataclasses import dataclass
from pathlib import Path

from tierd.base.disk import Disk, publish
from tierd.remote.documents import Document, Id
from tierd.tiering.verify.verdicts import Finding, Range, Verdict, worst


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
    ranges: tuple[Range, ...]

    @property
    def verdict(self) -> Verdict:
        return worst(offsets.verdict for offsets in self.ranges)


@dataclass(frozen=True, slots=True, kw_only=True)
class Cursor:
    """The resume position. Earlier partitions, and this one's segments before *offset*, have been verified."""

    topic: str
    topic_id: Id
    partition: int
    offset: int
    looked_into: int = 0
    findings: tuple[Finding, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Standing:
    """The state of one pass over a bucket. *turn* numbers the passes from 0, and each uses a different sample."""

    url: str
    deep: bool
    percent: float
    turn: int = 0
    requests: int = 0
    bytes: int = 0
    reports: tuple[PartitionReport, ...] = ()
    cursor: Cursor | None = None
    """Where the next run resumes. None if the pass is complete or has not started."""


STANDING = Document(Standing)


def load(path: Path) -> Standing | None:
    """Return None if there is no checkpoint. Raises CorruptFile."""
    try:
        return STANDING.parse(path.read_bytes(), str(path))
    except FileNotFoundError:
        return None


def keep(disk: Disk, path: Path, checkpoint: Standing) -> None:
    publish(disk, path, STANDING.encode(checkpoint))


def begin(saved: Standing | None, fresh: Standing, *, anew: bool) -> Standing:
    """Resume the *saved* pass if it has the same parameters and is unfinished; otherwise start the next one. With
    *anew*, an unfinished pass starts again from the beginning."""
    same = saved is not None and (saved.url, saved.deep, saved.percent) == (fresh.url, fresh.deep, fresh.percent)
    if saved is None or not same:
        return fresh
    if saved.cursor is not None and not anew:
        return saved
    return Standing(
        url=fresh.url,
        deep=fresh.deep,
        percent=fresh.percent,
        turn=saved.turn if saved.cursor is not None else saved.turn + 1,
    )
