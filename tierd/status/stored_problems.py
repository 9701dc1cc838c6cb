"""Derives a partition's problems from what is recorded about it. No I/O.

A running daemon, a stopped one and `tierd status --remote` all use `find_stored_problems`, so they agree.
"""

from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass

from tierd.base.ids import TopicPartition
from tierd.base.offset_ranges import Span, merge_spans, subtract
from tierd.config.topic_names import is_repartition_topic
from tierd.remote.format.views import RemotePartition, describe_holders
from tierd.status.problems import Problem, ProblemKind

LOGGED_GAP_REMEDY = "restart tierd to recover them from the write-ahead log"


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredOffsets:
    """What the local log, the catalog or the bucket records about the offsets of one partition."""

    name: TopicPartition
    remote: RemotePartition | None
    local_start: int
    gaps: Sequence[Span] = ()
    """The offsets that are missing from the local log."""
    unresolved: Sequence[Span] = ()
    """Those of `gaps` that have not been compared with the bucket yet."""
    logged: Sequence[Span] = ()
    """Those of `unresolved` with offsets that only the write-ahead log has."""
    undecided: Sequence[Span] = ()
    """Each range is from the first offset of a transaction to the gap in which its outcome was lost."""
    accepted_locally: Sequence[Span] = ()
    """Those of `gaps` that were accepted before the partition was archived. The bucket gets them with its uploads."""
    is_mirrored: bool = False
    is_bucket_only: bool = False
    """Whether tierd has no log of its own from which it could upload lost segments again."""
    is_upload_disabled: bool = False
    awaited_starts: Container[int] = ()
    """In watch and archive mode, the start offsets of those lost ranges at which consumers wait."""
    is_tiered: bool = True

    @property
    def accepted(self) -> Sequence[Span]:
        return (*self.accepted_locally, *(() if self.remote is None else self.remote.accepted))

    def without_purged(self, spans: Iterable[Span]) -> list[Span]:
        """Return *spans* without the offsets that an application has purged, or for which that is being checked."""
        remote = self.remote
        excused = [] if remote is None else list(remote.purged)
        if self.gaps and self.is_mirrored and self.is_tiered:
            decided = (*self.unresolved, *(() if remote is None else (*remote.accepted, *remote.never_uploaded)))
            copied_to = None if remote is None else remote.copied_to
            excused += find_pending_purges(self.name.topic, self.gaps, decided, copied_to)
        return subtract(spans, excused)


def find_pending_purges(topic: str, gaps: Iterable[Span], decided: Iterable[Span], copied_to: int | None) -> list[Span]:
    """Return the parts of *gaps* that may still turn out to be purged. Uploads pass a range only after the decision."""
    return subtract(gaps, [(0, copied_to or 0), *decided]) if is_repartition_topic(topic) else []


def find_stored_problems(stored: StoredOffsets) -> Iterator[Problem]:
    name = stored.name
    remote = stored.remote
    gaps = merge_spans((*stored.gaps, *(() if remote is None else remote.never_uploaded)))
    for span in subtract(stored.without_purged(gaps), (*stored.unresolved, *stored.accepted)):
        detail = describe_lost_offsets(*span, is_mirrored=stored.is_mirrored)
        yield Problem.of_partition(ProblemKind.LOST, name, detail, span)
        yield from _list_undecided(span, stored)
    for span in stored.unresolved:
        yield Problem.of_partition(ProblemKind.UNDECIDED, name, _describe_unresolved(*span, stored), span)
    if remote is None:
        return
    for span in subtract(remote.lost, (*remote.accepted, *remote.purged)):
        yield Problem.of_partition(ProblemKind.LOST_IN_BUCKET, name, _describe_remote_loss(*span, stored), span)
    if remote.rotten_head is not None:
        detail = f"cannot read its metadata in the bucket: {remote.rotten_head}; rewriting it"
        yield Problem.of_partition(ProblemKind.ROTTEN_HEAD, name, detail)


def _list_undecided(gap: Span, stored: StoredOffsets) -> Iterator[Problem]:
    for first, stop in stored.undecided:
        if gap[0] <= stop < gap[1]:
            detail = (
                f"the outcome of a transaction in offsets {first} to {stop - 1} was lost with the offsets after them, "
                "so it counts as aborted; read_uncommitted consumers still get its records"
            )
            yield Problem.of_partition(ProblemKind.LOST, stored.name, detail, (first, stop))


def _describe_unresolved(start: int, stop: int, stored: StoredOffsets) -> str:
    """Describe a range of offsets that is missing locally and may be in the bucket, and what delays that check.

    Consumers of that range may wait for a long time.
    """
    if (start, stop) in stored.logged:
        return f"the disk has lost offsets {start} to {stop - 1}, and reads and uploads wait there; {LOGGED_GAP_REMEDY}"
    begin = stored.local_start
    remote = stored.remote
    is_uploaded = remote is not None and start < (remote.copied_to or 0)
    other_copy = "source" if stored.is_mirrored and not is_uploaded else "bucket"
    reason = f"the disk has lost offsets {start} to {stop - 1}, and reads there wait until the {other_copy} is checked"
    below = [] if remote is None else [lost for lost in remote.lost if lost[0] < stop and begin < lost[1]]
    if not below:
        return reason
    reason += f": the bucket must cover the log up to the gap, but has lost offsets {below[0][0]} to {below[0][1] - 1}"
    if stored.is_upload_disabled:
        return f"{reason}, which are not uploaded again as long as remote.log.copy.disable=true"
    return f"{reason}; they will be uploaded again if they are intact on the disk"


def describe_lost_offsets(start: int, stop: int, *, is_mirrored: bool = False) -> str:
    cause = ", probably because the source deleted them before they were fetched"
    return f"offsets {start} to {stop - 1} are lost{cause if is_mirrored else ''}; see `tierd gaps accept`"


def _describe_remote_loss(start: int, stop: int, stored: StoredOffsets) -> str:
    known = () if stored.remote is None else stored.remote.holders
    if holders := [holder for holder in known if start <= holder.start < stop]:
        return f"offsets {start} to {stop - 1} are not in the bucket yet: {describe_holders(start, stop, holders)}"
    if start in stored.awaited_starts:
        return (
            f"offsets {start} to {stop - 1} are not in the bucket: consumers wait there until they seek to offset "
            f"{stop}, the objects are put back, or a tierd that owns the bucket runs `tierd gaps accept`"
        )
    if stored.is_bucket_only:
        return f"offsets {start} to {stop - 1} are lost in the bucket, so consumers do not get them"
    on_disk = start >= stored.local_start
    refetch = "run `tierd refetch` if the source has them, " if stored.is_mirrored else ""
    remedy = (
        f"the disk does not have them either; restore the objects from a backup, {refetch}or run `tierd gaps accept`, "
        "which is refused if tierd can rebuild them from the write-ahead log"
    )
    outcome = "they will be uploaded again from the disk" if on_disk else remedy
    return f"offsets {start} to {stop - 1} were uploaded but are now missing or damaged in the bucket: {outcome}"
